//! Alias checks, which mirror the health of another service or node.

use lictor_proto::v1::CheckRow;

use crate::agent::Shared;
use crate::probe::CheckResult;
use crate::service_definition::{Alias, Health};

impl Shared {
    /// Evaluates the alias check `id` from the health checks of the aliased service or node.
    pub(crate) fn evaluate_alias(&self, id: &str, alias: &Alias) -> CheckResult {
        if alias.node.is_empty() {
            let local = self.local.lock();
            let others = local.checks().values().map(|check| &*check.row);
            let others = others.filter(|row| row.check_id != id);
            return aggregate(alias, others, local.services().contains_key(&alias.service));
        }
        let view = self.node.view();
        let is_local_node = self.node.identity().node.eq_ignore_ascii_case(&alias.node);
        let others = view.checks_of_node(&alias.node).map(|row| &**row);
        let others = others.filter(|row| !is_local_node || row.check_id != id);
        aggregate(alias, others, view.service(&alias.node, &alias.service).is_some())
    }
}

/// Aggregates the health checks of the aliased node into the alias check's result. `checks` must not include
/// the alias check itself.
fn aggregate<'a>(
    alias: &Alias,
    checks: impl Iterator<Item = &'a CheckRow>,
    service_exists: bool,
) -> CheckResult {
    let mut result = CheckResult::new(Health::Passing, "No checks found.");
    let mut found = false;
    for check in checks {
        let is_target = check.service_id == alias.service;
        if !check.service_id.is_empty() && !is_target {
            continue;
        }
        found |= is_target;
        match Health::parse(&check.status) {
            Some(health @ (Health::Critical | Health::Warning)) => {
                let text = format!("Aliased check {:?} failing: {}", check.name, check.output);
                result = CheckResult::new(health, text);
                if health == Health::Critical {
                    break;
                }
            }
            _ if result.health == Health::Passing => "All checks passing.".clone_into(&mut result.output),
            _ => {}
        }
    }
    if !found && !alias.service.is_empty() && !service_exists {
        let Alias { node, service } = alias;
        let text = format!("Service {service} could not be found on node {node}");
        return CheckResult::new(Health::Critical, text);
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(name: &str, service: &str, status: &str) -> CheckRow {
        CheckRow {
            name: name.into(),
            service_id: service.into(),
            status: status.into(),
            output: "why".into(),
            ..CheckRow::default()
        }
    }

    fn evaluate(service: &str, checks: &[CheckRow], exists: bool) -> (Health, String) {
        let alias = Alias {
            node: String::new(),
            service: service.to_owned(),
        };
        let CheckResult { health, output } = aggregate(&alias, checks.iter(), exists);
        (health, output)
    }

    #[test]
    fn alias_takes_worst_status_of_service_and_node() {
        use Health::{Critical, Passing, Warning};
        let healthy = [
            check("a", "web", "passing"),
            check("n", "", "passing"),
            check("x", "other", "critical"),
        ];
        let slow = [check("a", "web", "warning"), check("b", "web", "passing")];
        let down = [check("a", "web", "warning"), check("n", "", "critical")];

        assert_eq!(
            evaluate("web", &healthy, true),
            (Passing, "All checks passing.".into())
        );
        assert_eq!(
            evaluate("web", &slow, true),
            (Warning, "Aliased check \"a\" failing: why".into())
        );
        assert_eq!(
            evaluate("web", &down, true),
            (Critical, "Aliased check \"n\" failing: why".into())
        );
        assert_eq!(evaluate("web", &[], true), (Passing, "No checks found.".into()));
        let missing = "Service gone could not be found on node ".into();
        assert_eq!(evaluate("gone", &healthy, false), (Critical, missing));
        assert_eq!(
            evaluate("", &healthy, false),
            (Passing, "All checks passing.".into())
        );
    }
}
