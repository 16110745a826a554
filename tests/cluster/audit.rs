//! The audit log on servers and client agents.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Cluster, skip, wait_until};
use serde_json::Value;

use crate::client_agent_acl::{MANAGEMENT_TOKEN, create_token, request_with_token};
use crate::{FAST_PROMOTION_HCL, TIMEOUT};

#[test]
fn audit_log_records_write_index_on_every_agent() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("audit logging requires Consul Enterprise");
    }
    let dir = tempfile::tempdir()?;
    let log = dir.path().join("audit.json");
    // All agents append to the same file.
    let hcl = format!(
        "{FAST_PROMOTION_HCL}\naudit {{ enabled = true sink \"all\" {{ path = \"{}\" }} }}",
        log.display()
    );
    Cluster::new(3, 3)?.with_hcl(&hcl).run_test(|cluster| {
        cluster.start()?;
        let agent = cluster.start_client_agent("web-1")?;
        let mut indexes = Vec::new();
        for server in [cluster.server(0), cluster.server(1), cluster.server(2), &agent] {
            let key = format!("/v1/kv/{}", server.node());
            ensure!(server.put(&key, "x")?.is_true());
            let row = server.get(&key)?.entry()?;
            indexes.push((key, row["ModifyIndex"].clone()));
        }

        let records = wait_until("all audit records to be written", TIMEOUT, || {
            let text = fs::read_to_string(&log)?;
            let lines: Result<Vec<Value>, _> = text.lines().map(serde_json::from_str).collect();
            let lines = lines.unwrap_or_default();
            let is_kv_request = |line: &&Value| {
                let endpoint = line["payload"]["request"]["endpoint"].as_str();
                endpoint.is_some_and(|endpoint| endpoint.starts_with("/v1/kv/"))
            };
            let records: Vec<_> = lines
                .iter()
                .filter(is_kv_request)
                .map(|line| line["payload"].clone())
                .collect();
            Ok((records.len() == 5).then_some(records))
        })?;

        for (key, index) in indexes {
            let line = records
                .iter()
                .find(|line| line["request"]["endpoint"] == *key && line["response"]["index"] == index);
            line.with_context(|| format!("no audit record for {key} at index {index}: {records:?}"))?;
        }
        let sources: Vec<_> = records
            .iter()
            .map(|line| &line["request"]["remote_addr"])
            .collect();
        ensure!(sources.contains(&&Value::from("agent web-1")), "{sources:?}");
        Ok(())
    })
}

#[test]
fn modified_by_is_replicated_to_all_servers() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul has no ModifiedBy field");
    }
    let hcl = format!(
        r#"{FAST_PROMOTION_HCL} audit {{ modified_by = true }}
        acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{MANAGEMENT_TOKEN}" }} }}"#
    );
    let cluster = Cluster::new(3, 3)?.with_hcl(&hcl).with_token(MANAGEMENT_TOKEN);
    cluster.run_test(|cluster| {
        cluster.start()?;
        let agent = cluster.start_client_agent("web-1")?;
        let rules = r#"key_prefix "" { policy = "write" }"#;
        let (one, accessor_one) = create_token(cluster.server(0), "one", rules)?;
        let (two, accessor_two) = create_token(cluster.server(0), "two", rules)?;
        let servers = [cluster.server(0), cluster.server(1), cluster.server(2), &agent];

        for (at, server) in servers.into_iter().enumerate() {
            let (token, accessor) = if at % 2 == 0 {
                (&one, &accessor_one)
            } else {
                (&two, &accessor_two)
            };
            let key = format!("/v1/kv/{at}");
            let write_response = request_with_token(server, token, "PUT", &key, &Value::from(at))?;
            ensure!(write_response.is_true(), "{}", write_response.text());
            for other in servers {
                let row = request_with_token(other, &one, "GET", &format!("{key}?explain"), &Value::Null)?
                    .entry()?;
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
