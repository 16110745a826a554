//! `doctor` checks of each server's scrub and corrupt values, as `/v1/operator/values` reports them.

use std::collections::BTreeSet;

use serde::Deserialize;

use super::Findings;
use super::Severity::{Critical, Note, Warning};

/// Maximum number of keys that one finding names.
const KEYS_MAX: usize = 10;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Server {
    node: String,
    /// `None` if the server is unreachable.
    values: Option<Values>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Values {
    scrub_enabled: bool,
    scrub_age_seconds: Option<u64>,
    repaired: u64,
    corrupt: u64,
    lost: u64,
    /// Omits the keys that the token cannot read.
    keys: Vec<CorruptKey>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct CorruptKey {
    key: String,
    modify_index: u64,
    history: bool,
    lost: bool,
}

/// Reports corrupt values. Also reports the scrubs if the cluster `has_large_values`.
pub(super) fn run_checks(servers: &[Server], has_large_values: bool, findings: &mut Findings) {
    let reached = || {
        servers
            .iter()
            .filter_map(|server| Some((&server.node, server.values.as_ref()?)))
    };
    if let Some(count @ 1..) = reached().map(|(_, values)| values.lost).max() {
        let keys = reached().flat_map(|(_, values)| &values.keys);
        let text = format!(
            "No server can read {}, so snapshots fail and no server can join. Write each key again or delete it, \
             and remove old versions with `lictor kv retention purge PREFIX`.",
            describe(count, keys.filter(|key| key.lost))
        );
        findings.add(Critical, text);
    }
    for (node, values) in reached() {
        if values.corrupt > values.lost {
            let text = format!(
                "Server {node} has not yet repaired {}. It needs a running server with an intact replica, and free \
                 disk space.",
                describe(
                    values.corrupt - values.lost,
                    values.keys.iter().filter(|key| !key.lost)
                )
            );
            findings.add(Critical, text);
        }
        if values.repaired > 0 {
            let text = format!(
                "Server {node} has repaired {} since it started. Check its disk.",
                describe(values.repaired, [].iter())
            );
            findings.add(Warning, text);
        }
    }
    let scrubs: Vec<_> = reached()
        .map(|(node, values)| match values.scrub_age_seconds {
            _ if !values.scrub_enabled => format!("disabled on {node}"),
            None => format!("none on {node} since it started"),
            Some(seconds @ ..120) => format!("{seconds} s ago on {node}"),
            Some(seconds @ ..7200) => format!("{} min ago on {node}", seconds / 60),
            Some(seconds) => format!("{} h ago on {node}", seconds / 3600),
        })
        .collect();
    if has_large_values {
        findings.add(
            Note,
            format!(
                "Last complete scrub of the values on disk: {}.",
                scrubs.join(", ")
            ),
        );
    }
}

/// Returns a phrase such as `2 corrupt values ("a", "b" at index 7)`.
fn describe<'a>(count: u64, keys: impl Iterator<Item = &'a CorruptKey>) -> String {
    let names = keys.map(|key| {
        if key.history {
            format!("the old version of {:?} at index {}", key.key, key.modify_index)
        } else {
            format!("{:?}", key.key)
        }
    });
    let names: BTreeSet<_> = names.collect();
    let count = count.max(names.len() as u64);
    let values = format!("{count} corrupt value{}", if count == 1 { "" } else { "s" });
    let shown: Vec<_> = names.into_iter().take(KEYS_MAX).collect();
    match count - shown.len() as u64 {
        _ if shown.is_empty() => values,
        0 => format!("{values} ({})", shown.join(", ")),
        more => format!(
            "{values} ({}, and {more} more; see /v1/operator/values)",
            shown.join(", ")
        ),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn check(servers: Value, has_large_values: bool) -> Vec<String> {
        let (servers, mut findings): (Vec<Server>, _) =
            (serde_json::from_value(servers).unwrap(), Findings::default());
        run_checks(&servers, has_large_values, &mut findings);
        let lines = findings
            .0
            .iter()
            .map(|it| format!("{:?} {}", it.severity, it.text));
        lines.collect()
    }

    fn server(
        node: &str,
        age: Option<u64>,
        (repaired, corrupt, lost): (u64, u64, u64),
        keys: &[Value],
    ) -> Value {
        let values = json!({
            "ScrubEnabled": true, "ScrubAgeSeconds": age, "Repaired": repaired, "Corrupt": corrupt, "Lost": lost,
            "Keys": keys,
        });
        json!({"Node": node, "Values": values})
    }

    fn key(key: &str, history: bool, lost: bool) -> Value {
        json!({"Key": key, "ModifyIndex": 7, "History": history, "Lost": lost})
    }

    #[test]
    fn scrubs_are_listed_only_if_there_are_large_values() {
        let servers = json!([
            server("a", Some(600), (0, 0, 0), &[]),
            server("b", None, (0, 0, 0), &[]),
            {"Node": "c", "Values": null},
        ]);

        assert_eq!(check(servers.clone(), false), [""; 0]);
        assert_eq!(
            check(servers, true),
            ["Note Last complete scrub of the values on disk: 10 min ago on a, none on b since it started."]
        );
    }

    #[test]
    fn lost_keys_are_named_once_and_apart_from_pending_repairs() {
        let lost = [key("x", false, true), key("y", true, true)];
        let servers = json!([
            server("a", None, (0, 3, 3), &lost),
            server(
                "b",
                None,
                (1, 2, 1),
                &[key("x", false, true), key("z", false, false)]
            ),
        ]);

        let found = check(servers, false);

        let expected = [
            r#"Critical No server can read 3 corrupt values ("x", the old version of "y" at index 7, and 1 more;"#,
            r#"Critical Server b has not yet repaired 1 corrupt value ("z")."#,
            "Warning Server b has repaired 1 corrupt value since",
        ];
        assert_eq!(found.len(), expected.len(), "{found:?}");
        for (text, start) in found.iter().zip(expected) {
            assert!(text.starts_with(start), "{text}");
        }
    }
}
