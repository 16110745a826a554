//! The audit log on servers and client agents.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Cluster, until};
use serde_json::Value;

use crate::agent_access::{MANAGEMENT, call, token};
use crate::{LONG, QUICK, skip};

#[test]
fn whoever_is_asked_tells_the_index_of_the_write() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("audit logging requires Consul Enterprise");
    }
    let dir = tempfile::tempdir()?;
    let log = dir.path().join("audit.json");
    // All agents append to the same file.
    let hcl = format!(
        "{QUICK}\naudit {{ enabled = true sink \"all\" {{ path = \"{}\" }} }}",
        log.display()
    );
    Cluster::plan(3, 3)?.with_hcl(&hcl).trial(|cluster| {
        cluster.start()?;
        let agent = cluster.client_agent("web-1")?;
        let mut indexes = Vec::new();
        for server in [cluster.server(0), cluster.server(1), cluster.server(2), &agent] {
            let key = format!("/v1/kv/{}", server.node());
            ensure!(server.put(&key, "x")?.is_true());
            let row = server.get(&key)?.entry()?;
            indexes.push((key, row["ModifyIndex"].clone()));
        }

        let told = until("all audit records to be written", LONG, || {
            let text = fs::read_to_string(&log)?;
            let lines: Result<Vec<Value>, _> = text.lines().map(serde_json::from_str).collect();
            let lines = lines.unwrap_or_default();
            let of_keys = |line: &&Value| {
                let endpoint = line["payload"]["request"]["endpoint"].as_str();
                endpoint.is_some_and(|endpoint| endpoint.starts_with("/v1/kv/"))
            };
            let told: Vec<_> = lines
                .iter()
                .filter(of_keys)
                .map(|line| line["payload"].clone())
                .collect();
            Ok((told.len() == 5).then_some(told))
        })?;

        for (key, index) in indexes {
            let line = told
                .iter()
                .find(|line| line["request"]["endpoint"] == *key && line["response"]["index"] == index);
            line.with_context(|| format!("no audit record for {key} at index {index}: {told:?}"))?;
        }
        let sources: Vec<_> = told.iter().map(|line| &line["request"]["remote_addr"]).collect();
        ensure!(sources.contains(&&Value::from("agent web-1")), "{sources:?}");
        Ok(())
    })
}

#[test]
fn all_servers_know_who_wrote_a_key_through_any_of_them() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul has no ModifiedBy field");
    }
    let hcl = format!(
        r#"{QUICK} audit {{ modified_by = true }}
        acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{MANAGEMENT}" }} }}"#
    );
    let cluster = Cluster::plan(3, 3)?.with_hcl(&hcl).with_token(MANAGEMENT);
    cluster.trial(|cluster| {
        cluster.start()?;
        let agent = cluster.client_agent("web-1")?;
        let rules = r#"key_prefix "" { policy = "write" }"#;
        let (one, by_one) = token(cluster.server(0), "one", rules)?;
        let (two, by_two) = token(cluster.server(0), "two", rules)?;
        let servers = [cluster.server(0), cluster.server(1), cluster.server(2), &agent];

        for (at, server) in servers.into_iter().enumerate() {
            let (token, accessor) = if at % 2 == 0 {
                (&one, &by_one)
            } else {
                (&two, &by_two)
            };
            let key = format!("/v1/kv/{at}");
            let wrote = call(server, token, "PUT", &key, &Value::from(at))?;
            ensure!(wrote.is_true(), "{}", wrote.text());
            for other in servers {
                let row = call(other, &one, "GET", &format!("{key}?explain"), &Value::Null)?.entry()?;
                ensure!(
                    row["ModifiedBy"] == **accessor && row["ModifiedAt"].is_string(),
                    "key {at} has a wrong ModifiedBy on {}: {row}",
                    other.node()
                );
            }
        }
        Ok(())
    })
}
