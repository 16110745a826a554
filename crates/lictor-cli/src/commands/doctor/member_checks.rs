//! `doctor` checks for the settings of each server and client agent, as `/v1/operator/security` reports them.

use std::collections::BTreeMap;

use lictor_peer::Weakness;
use serde::Deserialize;

use super::Severity::{self, Critical, Note, Warning};
use super::cluster_checks::ANONYMOUS_PROBES;
use super::{Findings, RENEWAL_REMEDY, expiry_problem, list_names};

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Member {
    node: String,
    server: bool,
    /// `None` if the member is unreachable.
    settings: Option<Settings>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Settings {
    #[serde(rename = "ACLsEnabled")]
    acls_enabled: bool,
    #[serde(rename = "ACLDefaultPolicy")]
    default_policy: String,
    /// Servers of release 0.1.0 omit it.
    #[serde(default, rename = "ACLPrimary")]
    acl_primary: String,
    default_token_permissions: Vec<String>,
    script_checks: bool,
    plaintext_address: String,
    peer_weakness: String,
    certificates_expire_at: Option<i64>,
    duplicate: Option<Duplicate>,
}

/// A second running process with a member's identity.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Duplicate {
    original_address: String,
    address: String,
}

impl Settings {
    fn access_control(&self) -> AccessControl {
        match (self.acls_enabled, self.default_policy.as_str()) {
            (false, _) => AccessControl::Disabled,
            (true, "deny") => AccessControl::DefaultDeny,
            (true, _) => AccessControl::DefaultAllow,
        }
    }
}

/// A member's ACL settings, from weakest to strongest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum AccessControl {
    Disabled,
    DefaultAllow,
    DefaultDeny,
}

/// Adds one finding per problem, which names the members that have it. `now` is Unix time in seconds.
pub(super) fn run_checks(members: &[Member], now: i64, findings: &mut Findings) {
    let servers = members.iter().filter(|member| member.server);
    let strongest = servers
        .filter_map(|server| Some(server.settings.as_ref()?.access_control()))
        .max();
    // Every server of a cluster that relies on its key has this weakness, so the finding names none.
    let key_holders = Weakness::KeyHolders;
    let mut settings = members.iter().filter_map(|member| member.settings.as_ref());
    if settings.any(|settings| settings.peer_weakness == key_holders.as_str()) {
        findings.add(
            Severity::of(key_holders),
            format!("With the servers' settings, {key_holders}."),
        );
    }
    check_same_primary(members, findings);
    let mut affected = BTreeMap::<_, Vec<_>>::new();
    for member in members {
        for problem in problems(member, strongest, now) {
            affected.entry(problem).or_default().push(member.node.as_str());
        }
    }
    for ((severity, text), names) in affected {
        findings.add(severity, format!("On {}: {text}.", list_names(&names)));
    }
}

/// Reports servers that disagree about `primary_datacenter`. Only the leader's setting decides where ACLs are
/// replicated from, so the mistake would go unnoticed until another server is elected.
fn check_same_primary(members: &[Member], findings: &mut Findings) {
    let mut by_primary = BTreeMap::<_, Vec<_>>::new();
    for server in members.iter().filter(|member| member.server) {
        let Some(settings) = &server.settings else {
            continue;
        };
        let primary = Some(&*settings.acl_primary).filter(|name| !name.is_empty());
        by_primary
            .entry(primary.unwrap_or("their own"))
            .or_default()
            .push(server.node.as_str());
    }
    if by_primary.len() > 1 {
        let groups = by_primary
            .iter()
            .map(|(primary, names)| format!("{primary} on {}", list_names(names)));
        let groups = groups.collect::<Vec<_>>().join("; ");
        let text = format!(
            "The servers have different primary datacenters: {groups}. Give all of them the same primary_datacenter."
        );
        findings.add(Critical, text);
    }
}

/// Returns the problems of one member. ACL settings are compared with the `strongest` of any server, because the
/// check of anonymous access already reports a cluster that is open everywhere.
fn problems(member: &Member, strongest: Option<AccessControl>, now: i64) -> Vec<(Severity, String)> {
    let Some(settings) = &member.settings else {
        return vec![(
            Note,
            "the settings were not checked, because the agent is unreachable".to_owned(),
        )];
    };
    let (mut problems, access_control) = (Vec::new(), settings.access_control());
    if let Some(Duplicate {
        original_address,
        address,
    }) = &settings.duplicate
    {
        let text = format!(
            "the agent at {original_address} has a duplicate at {address}, which the cluster refuses. Stop the \
             duplicate, and give it its own node name and an empty data directory"
        );
        problems.push((Warning, text));
    }
    if Some(access_control) < strongest {
        let cause = match access_control {
            AccessControl::Disabled => "ACLs are disabled",
            _ => "the ACL default policy is \"allow\"",
        };
        let (severity, effect) = if member.server {
            (Critical, "read and modify all data")
        } else {
            (Warning, "change its services and checks, and stop it")
        };
        let remedy = "Use the same acl block on every member";
        problems.push((
            severity,
            format!("{cause}, unlike on other servers, so any caller of the agent can {effect}. {remedy}"),
        ));
    }
    if settings.script_checks && access_control != AccessControl::DefaultDeny {
        let text = "enable_script_checks lets any caller run commands as the agent's user. Use \
                    enable_local_script_checks instead";
        problems.push((Critical, text.to_owned()));
    }
    let granted = ANONYMOUS_PROBES.iter().filter(|(resource, access, _)| {
        settings
            .default_token_permissions
            .contains(&format!("{resource}:{access}"))
    });
    let granted: Vec<_> = granted.map(|(_, _, consequence)| *consequence).collect();
    if !granted.is_empty() && access_control == AccessControl::DefaultDeny {
        let granted = granted.join(", ");
        let text =
            format!("requests without a token can {granted}. Give acl.tokens.default fewer permissions");
        problems.push((Critical, text));
    }
    if !settings.plaintext_address.is_empty() {
        let text = "the HTTP API accepts tokens and values from other hosts unencrypted. Enable ports.https, and \
                    set ports.http = -1 or addresses.http = \"127.0.0.1\"";
        problems.push((Warning, text.to_owned()));
    }
    let weakness =
        Weakness::parse(&settings.peer_weakness).filter(|weakness| *weakness != Weakness::KeyHolders);
    problems.extend(weakness.map(|weakness| (Severity::of(weakness), weakness.to_string())));
    let expiry = settings
        .certificates_expire_at
        .and_then(|at| expiry_problem(at, now));
    problems
        .extend(expiry.map(|(severity, text)| (severity, format!("a certificate {text}. {RENEWAL_REMEDY}"))));
    problems
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const DAY: i64 = 24 * 60 * 60;

    /// Returns the findings for a secure server `a` and the client agents `b0`, `b1`, ... with one other setting.
    fn findings(agents: usize, setting: &str, value: &Value) -> Vec<String> {
        let secure = json!({
            "ACLsEnabled": true, "ACLDefaultPolicy": "deny", "DefaultTokenPermissions": [], "ScriptChecks": true,
            "PlaintextAddress": "", "PeerWeakness": "", "CertificatesExpireAt": 365 * DAY,
        });
        let mut changed = secure.clone();
        changed[setting] = value.clone();
        let agents =
            (0..agents).map(|n| json!({"Node": format!("b{n}"), "Server": false, "Settings": changed}));
        let members: Value = agents
            .chain([json!({"Node": "a", "Server": true, "Settings": secure})])
            .collect();
        let members: Vec<Member> = serde_json::from_value(members).unwrap();
        let mut findings = Findings::default();
        run_checks(&members, 0, &mut findings);
        findings
            .0
            .iter()
            .map(|finding| format!("{:?} {}", finding.severity, finding.text))
            .collect()
    }

    #[test]
    fn each_weak_setting_is_reported_with_its_members() {
        let scripts = "Critical On b0: enable_script_checks lets";
        for (setting, value, expected) in [
            ("ScriptChecks", json!(false), &[][..]),
            (
                "ACLsEnabled",
                json!(false),
                &[scripts, "Warning On b0: ACLs are disabled, unlike"],
            ),
            (
                "ACLDefaultPolicy",
                json!("allow"),
                &[scripts, "Warning On b0: the ACL default policy is"],
            ),
            (
                "DefaultTokenPermissions",
                json!(["key:read"]),
                &["Critical On b0: requests without a token can read any key."],
            ),
            (
                "PlaintextAddress",
                json!("10.0.0.2:8500"),
                &["Warning On b0: the HTTP API accepts"],
            ),
            (
                "CertificatesExpireAt",
                json!(3 * DAY),
                &["Warning On b0: a certificate expires in 3 days."],
            ),
            (
                "CertificatesExpireAt",
                json!(-1),
                &["Critical On b0: a certificate has expired."],
            ),
        ] {
            let found = findings(1, setting, &value);
            assert_eq!(found.len(), expected.len(), "{found:?}");
            assert!(
                found
                    .iter()
                    .zip(expected)
                    .all(|(text, start)| text.starts_with(start)),
                "{found:?}"
            );
        }
    }

    #[test]
    fn members_with_the_same_problem_share_one_finding() {
        let found = findings(100, "PlaintextAddress", &json!("10.0.0.2:8500"));

        assert_eq!(found.len(), 1);
        assert!(
            found[0].starts_with("Warning On b0, b1, b2, b3, b4 and 95 more: "),
            "{found:?}"
        );
    }
}
