//! `doctor` checks for each server's contact with other datacenters, as `/v1/operator/security` reports it.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::Severity::{Critical, Note, Warning};
use super::{Findings, list_names};

/// Part of the error with which a server refuses a second cluster that claims the name of a known datacenter. That
/// error already says how to fix it.
const NAME_CONFLICT: &str = "another cluster is known as datacenter";
const CONNECTION_REMEDY: &str = "Check that its servers run, that TCP port 8302 is open between all servers, and \
                                 that both datacenters have the same cluster key and CA";

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Member {
    node: String,
    /// `None` if the member is unreachable.
    settings: Option<Federation>,
}

/// A server's report on federation. Servers of earlier releases omit both fields.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Federation {
    datacenters: Vec<Contact>,
    #[serde(rename = "WANJoinFailures")]
    join_failures: Vec<JoinFailure>,
}

/// One server's observations of another datacenter.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Contact {
    name: String,
    /// Why the server cannot forward requests to the datacenter, or empty if it can.
    error: String,
    has_leader: Option<bool>,
    round_trip_microseconds: Option<u64>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct JoinFailure {
    /// The address that the server has tried to join. Empty if `retry_join_wan` yields no address.
    address: String,
    error: String,
}

/// Adds findings for each other datacenter that has a problem, and one note for the rest.
pub(super) fn run_checks(members: &[Member], findings: &mut Findings) {
    let (mut datacenters, mut join_failures) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::<_, Vec<_>>::new());
    for Member { node, settings } in members {
        let Some(federation) = settings else { continue };
        for contact in &federation.datacenters {
            datacenters
                .entry(&contact.name)
                .or_default()
                .push((node.as_str(), contact));
        }
        for JoinFailure { address, error } in &federation.join_failures {
            join_failures
                .entry((address, error))
                .or_default()
                .push(node.as_str());
        }
    }
    let mut healthy = Vec::new();
    for (name, contacts) in &datacenters {
        let is_reachable = check_reachable(name, contacts, findings);
        let has_leader = |value| {
            contacts
                .iter()
                .any(|(_, contact)| contact.has_leader == Some(value))
        };
        if has_leader(false) && !has_leader(true) {
            let text = format!(
                "Datacenter {name} has no leader, so only stale reads work there. Run `lictor doctor` against one of its \
                 servers."
            );
            findings.add(Critical, text);
        } else if is_reachable && has_leader(true) {
            let round_trips = contacts
                .iter()
                .filter_map(|(_, contact)| contact.round_trip_microseconds);
            healthy.push(format!(
                "{name} ({} ms)",
                round_trips.max().unwrap_or_default().div_ceil(1000)
            ));
        } else if is_reachable {
            findings.add(
                Note,
                format!("The servers are still connecting to datacenter {name}. Run `lictor doctor` again."),
            );
        }
    }
    if !healthy.is_empty() {
        let healthy = healthy.join(", ");
        let text = format!(
            "Other datacenters that are reachable and have a leader, with their round trip: {healthy}."
        );
        findings.add(Note, text);
    }
    for ((address, error), servers) in join_failures {
        report_join_failure(address, error, &servers, findings);
    }
}

fn report_join_failure(address: &str, error: &str, servers: &[&str], findings: &mut Findings) {
    let servers = list_names(servers);
    let (severity, remedy) = if error.contains(NAME_CONFLICT) {
        (
            Critical,
            "If both clusters are in use, give one of them another name".to_owned(),
        )
    } else if address.is_empty() {
        (
            Warning,
            "Correct the setting. The server's log has the lookup's error".to_owned(),
        )
    } else {
        (
            Warning,
            format!("{CONNECTION_REMEDY}. Remove the address if its server is retired"),
        )
    };
    let target = if address.is_empty() {
        "another datacenter"
    } else {
        address
    };
    findings.add(
        severity,
        format!("On {servers}: retry_join_wan has failed to join {target}: {error}. {remedy}."),
    );
}

/// Adds a finding if a server cannot reach the datacenter. Returns whether all servers can.
fn check_reachable(name: &str, contacts: &[(&str, &Contact)], findings: &mut Findings) -> bool {
    let failed: Vec<_> = contacts
        .iter()
        .filter(|(_, contact)| !contact.error.is_empty())
        .collect();
    let conflict = failed
        .iter()
        .find(|(_, contact)| contact.error.contains(NAME_CONFLICT));
    let Some((server, Contact { error, .. })) = conflict.or(failed.first()) else {
        return true;
    };
    let (severity, servers) = if failed.len() == contacts.len() {
        (Critical, "all servers".to_owned())
    } else {
        (
            Warning,
            list_names(&failed.iter().map(|(server, _)| *server).collect::<Vec<_>>()),
        )
    };
    let remedy = if conflict.is_some() {
        "A replaced cluster is refused, because it would grant the locks that clients still hold".to_owned()
    } else {
        format!(
            "{CONNECTION_REMEDY}. If it is retired, run `lictor force-leave -wan -prune NODE.{name}` for each server"
        )
    };
    let text = format!(
        "Datacenter {name} is unreachable from {servers}, where its requests fail. Server {server} \
         reports: {error}. {remedy}."
    );
    findings.add(severity, text);
    false
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Returns the findings for the servers `s0`, `s1`, ... with these settings.
    fn findings(settings: &[Value]) -> Vec<String> {
        let members = settings.iter().enumerate();
        let members = members.map(|(n, settings)| json!({"Node": format!("s{n}"), "Settings": settings}));
        let members: Vec<Member> =
            serde_json::from_value(members.collect()).expect("the members should be valid");
        let mut findings = Findings::default();
        run_checks(&members, &mut findings);
        let lines = findings.0.iter();
        lines
            .map(|finding| format!("{:?} {}", finding.severity, finding.text))
            .collect()
    }

    fn contact(error: &str, has_leader: Option<bool>) -> Value {
        json!({"Datacenters": [{"Name": "dc2", "Error": error, "HasLeader": has_leader, "RoundTripMicroseconds": 79_500}]})
    }

    #[test]
    fn single_datacenter_has_no_findings() {
        let current = json!({"Datacenters": [], "WANJoinFailures": []});

        assert_eq!(findings(&[current, json!({}), Value::Null]), [""; 0]);
    }

    /// Checks that two servers with these settings have exactly one finding.
    #[track_caller]
    fn expect(settings: [&Value; 2], start: &str, part: &str) {
        let found = findings(&settings.map(Value::clone));
        assert!(
            matches!(&found[..], [text] if text.starts_with(start) && text.contains(part)),
            "{found:?}"
        );
    }

    #[test]
    fn each_state_of_another_datacenter_has_one_finding() {
        let (up, leaderless, down) = (
            contact("", Some(true)),
            contact("", Some(false)),
            contact("timeout", None),
        );
        let (connecting, replaced) = (contact("", None), contact(NAME_CONFLICT, None));

        expect([&up, &up], "Note Other datacenters", ": dc2 (80 ms).");
        expect([&up, &leaderless], "Note Other datacenters", "dc2");
        expect([&connecting; 2], "Note", "still connecting to datacenter dc2");
        expect([&leaderless; 2], "Critical", "dc2 has no leader");
        expect(
            [&up, &down],
            "Warning Datacenter dc2 is unreachable from s1,",
            "s1 reports: timeout. Check",
        );
        expect([&down; 2], "Critical", "dc2 is unreachable from all servers");
        expect([&down, &replaced], "Critical", "s1 reports: another cluster");
    }

    #[test]
    fn each_failure_of_retry_join_wan_has_one_finding() {
        let seed =
            |address: &str, error: &str| json!({"WANJoinFailures": [{"Address": address, "Error": error}]});

        expect(
            [&seed("b:1", "refused"); 2],
            "Warning On s0, s1:",
            "join b:1: refused. Check",
        );
        expect([&seed("b:1", NAME_CONFLICT); 2], "Critical", "another name");
        expect([&seed("", "none"); 2], "Warning", "Correct the setting");
    }
}
