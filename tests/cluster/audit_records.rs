//! The content of audit records: their size, the request as it was parsed, and the accessor ID.

use std::fs;

use anyhow::{Result, ensure};
use lictor_tests::{Cluster, skip, wait_until};
use serde_json::Value;

use crate::client_agent_acl::{MANAGEMENT_TOKEN, create_token, request_with_token};
use crate::{FAST_PROMOTION_HCL, TIMEOUT};

#[test]
fn records_are_bounded_canonical_and_name_the_token() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("audit logging requires Consul Enterprise");
    }
    let dir = tempfile::tempdir()?;
    let log = dir.path().join("audit.json");
    // The server and the client agent append to the same file.
    let hcl = format!(
        r#"{FAST_PROMOTION_HCL} audit {{ enabled = true sink "all" {{ path = "{}" }} }}
        acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{MANAGEMENT_TOKEN}" }} }}"#,
        log.display()
    );
    let cluster = Cluster::new(1, 1)?.with_hcl(&hcl).with_token(MANAGEMENT_TOKEN);
    cluster.run_test(|cluster| {
        cluster.start()?;
        let agent = cluster.start_client_agent("web-1")?;
        let rules = r#"acl = "write" key_prefix "app/" { policy = "write" }"#;
        let long = format!("/v1/kv/{}?flags={}&cas=7", "k".repeat(20_000), "0".repeat(20_000));
        let cut = format!(
            "/v1/kv/{}[truncated]?flags={}[truncated]&cas=7",
            "k".repeat(1017),
            "0".repeat(128)
        );
        // The method, the target, the logged endpoint, and whether the client agent forwards the request.
        let cases = [
            ("DELETE", "/v1/%6bv/app/?%72ecurse", "/v1/kv/app/?recurse", true),
            ("PUT", "/v1/kv/app/a?cas=0&cas=9", "/v1/kv/app/a?cas=0", true),
            ("PUT", &long, &cut, true),
            ("GET", "/v1/kv/other", "/v1/kv/other", true),
            ("GET", "/v1/agent/self", "/v1/agent/self", false),
            ("DELETE", "/v1/acl/token/OWN", "/v1/acl/token/", true),
        ];

        let mut problems = Vec::new();
        for (at, (method, target, endpoint, is_forwarded)) in cases.into_iter().enumerate() {
            // Each request has a token that the client agent has never seen.
            let (token, accessor) = create_token(cluster.server(0), &format!("p{at}"), rules)?;
            request_with_token(
                &agent,
                &token,
                method,
                &target.replace("OWN", &accessor),
                &Value::Null,
            )?;
            request_with_token(&agent, "", "PUT", &format!("/v1/kv/end-{at}"), &Value::Null)?;
            let text = wait_until("both agents to write their records", TIMEOUT, || {
                let text = fs::read_to_string(&log)?;
                Ok((text.matches(&format!("/v1/kv/end-{at}")).count() == 2).then_some(text))
            })?;
            let records = text
                .lines()
                .filter_map(|line| serde_json::from_str::<Value>(line).ok());
            let own = records.filter(|record| record["payload"]["auth"]["accessor_id"] == accessor);
            let logged: Vec<_> = own
                .map(|record| record["payload"]["request"]["endpoint"].clone())
                .collect();
            let is_expected = |logged: &Value| {
                let text = logged.as_str().unwrap_or_default();
                text.replace(&accessor, "").replace("(hidden)", "") == endpoint
            };
            if logged.len() != 1 + usize::from(is_forwarded) || !logged.iter().all(is_expected) {
                problems.push(format!(
                    "{method} {target:.40}: {} records, {:.200}",
                    logged.len(),
                    format!("{logged:?}")
                ));
            }
        }
        ensure!(problems.is_empty(), "{problems:#?}");
        Ok(())
    })
}
