//! Alias checks, which mirror the health of another service or node.

use std::pin::Pin;
use std::sync::Arc;

use lictor_proto::v1::CheckRow;

use crate::agent::{Agent, Shared};
use crate::probe::CheckResult;
use crate::service_definition::{Alias, CheckDefinition, CheckKind, Health};
use crate::tokens::Secret;

/// An object that an alias check reads, by name.
#[derive(Debug, Clone, Copy)]
pub enum AliasTarget<'a> {
    /// A node and its node-level checks.
    Node(&'a str),
    /// A service and its checks.
    Service(&'a str),
}

/// Returns whether a token may read an object.
pub type AliasPermissions = Box<dyn Fn(AliasTarget<'_>) -> bool + Send>;

/// Resolves a token's secret to its current permissions, or to the reason why the token is not valid.
pub type AliasAuthorizer =
    Box<dyn Fn(&str) -> Pin<Box<dyn Future<Output = Result<AliasPermissions, String>> + Send>> + Send + Sync>;

impl CheckDefinition {
    /// Limits an alias check to the permissions of the token `secret`. Has no effect on other checks.
    pub fn set_alias_reader(&mut self, secret: &str) {
        if let CheckKind::Alias(alias) = &mut self.kind {
            alias.reader = Some(Secret(secret.to_owned()));
        }
    }
}

impl Agent {
    /// Installs the ACL check for alias checks. Those that have a token do not run before this call. Only the
    /// first call has an effect.
    pub fn set_alias_authorizer(&self, authorizer: AliasAuthorizer) {
        self.shared.alias_authorizer.get_or_init(|| authorizer);
    }
}

impl Shared {
    /// Evaluates the alias check `id` from those health checks of the aliased service or node that its token may
    /// read. Returns `None` if the token cannot be resolved yet.
    pub(crate) fn evaluate_alias(
        &self,
        id: &str,
        alias: &Alias,
    ) -> Option<impl Future<Output = CheckResult> + Send + use<>> {
        let permissions = match &alias.reader {
            Some(reader) => Some(self.alias_authorizer.get()?(&reader.0)),
            None => None,
        };
        let (target, alias) = (self.aliased_rows(id, alias), alias.clone());
        Some(async move {
            let can_read: AliasPermissions = match permissions {
                None => Box::new(|_| true),
                Some(permissions) => match permissions.await {
                    Ok(can_read) => can_read,
                    Err(reason) => {
                        let text =
                            format!("Failed to resolve the token that registered this check: {reason}");
                        return CheckResult::new(Health::Critical, text);
                    }
                },
            };
            // As on the endpoints, the catalog's service checks also require access to their node, and the
            // agent's do not.
            let sees_node = can_read(AliasTarget::Node(&target.node));
            let sees_service = (sees_node || alias.node.is_empty())
                && target
                    .service
                    .is_some_and(|name| can_read(AliasTarget::Service(&name)));
            let checks = target.checks.iter().map(|row| &**row);
            let visible = checks.filter(|row| {
                if row.service_id.is_empty() {
                    sees_node
                } else {
                    sees_service
                }
            });
            aggregate(&alias, visible, sees_service)
        })
    }

    fn aliased_rows(&self, id: &str, alias: &Alias) -> AliasedRows {
        let own_node = &self.node.identity().node;
        let is_local = alias.node.is_empty() || own_node.eq_ignore_ascii_case(&alias.node);
        let is_aliased = |row: &&Arc<CheckRow>| {
            (row.service_id.is_empty() || row.service_id == alias.service)
                && (!is_local || row.check_id != id)
        };
        if alias.node.is_empty() {
            let local = self.local.lock();
            let checks = local.checks().values().map(|check| &check.row);
            return AliasedRows {
                node: own_node.clone(),
                service: local
                    .services()
                    .get(&alias.service)
                    .map(|found| found.row.service.clone()),
                checks: checks.filter(is_aliased).cloned().collect(),
            };
        }
        let view = self.node.view();
        AliasedRows {
            // ACL rules are case-sensitive but node names are not, so use the catalog's spelling.
            node: view
                .node(&alias.node)
                .map_or(&alias.node, |row| &row.node)
                .clone(),
            service: view
                .service(&alias.node, &alias.service)
                .map(|row| row.service.clone()),
            checks: view
                .checks_of_node(&alias.node)
                .filter(is_aliased)
                .cloned()
                .collect(),
        }
    }
}

/// The node, service and checks that an alias check refers to.
struct AliasedRows {
    node: String,
    /// The name of the service, if it exists.
    service: Option<String>,
    checks: Vec<Arc<CheckRow>>,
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
        let Alias { node, service, .. } = alias;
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
            reader: None,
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
