//! A member whose security settings differ from the cluster's does not go unnoticed.

use anyhow::{Result, ensure};
use lictor_tests::{Cluster, Server, ServerOptions, run_binary, skip, wait_until};
use serde_json::{Value, json};

use crate::client_agent_acl::{MANAGEMENT_TOKEN, create_token, request_with_token};
use crate::{FAST_PROMOTION_HCL, TIMEOUT};

const KEY: &str = "c2l4dGVlbiBieXRlIGtleQ==";

fn acl_hcl(policy: &str) -> String {
    format!(
        r#"{FAST_PROMOTION_HCL} encrypt = "{KEY}"
        acl {{ enabled = true default_policy = "{policy}" tokens {{ initial_management = "{MANAGEMENT_TOKEN}" }} }}"#
    )
}

fn with_secured_cluster(test: impl FnOnce(&mut Cluster) -> Result<()>) -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    let cluster = Cluster::new(1, 1)?.with_hcl(&acl_hcl("deny"));
    cluster.with_token(MANAGEMENT_TOKEN).run_test(|cluster| {
        cluster.start()?;
        test(cluster)
    })
}

#[test]
fn weaker_members_are_reported_through_any_server() -> Result<()> {
    with_secured_cluster(|cluster| {
        let address = format!("-http-addr={}", cluster.server(0).http_addr());
        let doctor = || {
            let output = run_binary(&["doctor", &address, &format!("-token={MANAGEMENT_TOKEN}")])?;
            anyhow::Ok(String::from_utf8(output.stdout)?)
        };
        let agent = cluster.start_client_agent("web-1")?;
        wait_until("doctor to accept both members", TIMEOUT, || {
            Ok(Some(doctor()?).filter(|output| output.starts_with("NOTE") && !output.contains(" On ")))
        })?;

        let without_acls = format!(r#"{FAST_PROMOTION_HCL} encrypt = "{KEY}""#);
        for hcl in [without_acls, acl_hcl("allow")] {
            let number = cluster.add_server()?;
            cluster.launch_with(number, |options| options.hcl = hcl)?;
        }
        let token = json!({"Token": MANAGEMENT_TOKEN});
        ensure!(
            request_with_token(&agent, MANAGEMENT_TOKEN, "PUT", "/v1/agent/token/default", &token)?.status
                == 200
        );

        let expected = [
            "CRITICAL  On server-1: ACLs are disabled, unlike on other servers",
            "CRITICAL  On server-2: the ACL default policy is \"allow\", unlike on other servers",
            "CRITICAL  On web-1: requests without a token can create an ACL management token",
        ];
        let output = wait_until("doctor to name the weaker members", TIMEOUT, || {
            Ok(Some(doctor()?).filter(|output| expected.iter().all(|line| output.contains(line))))
        })?;
        ensure!(!output.contains("On server-0"), "{output}");
        let settings = request_with_token(
            &agent,
            MANAGEMENT_TOKEN,
            "GET",
            "/v1/operator/security",
            &Value::Null,
        )?;
        ensure!(
            settings.status == 200 && !settings.text().contains(MANAGEMENT_TOKEN),
            "{settings:?}"
        );
        wait_until("the server to log the error", TIMEOUT, || {
            let log = cluster.server(1).log();
            let is_error =
                |line: &str| line.contains("[ERROR]") && line.contains("ACLs are disabled on this server");
            Ok(log.lines().any(is_error).then_some(()))
        })
    })
}

#[test]
fn only_server_logs_an_error_after_losing_its_acl_block() -> Result<()> {
    with_secured_cluster(|cluster| {
        create_token(
            cluster.server(0),
            "reader",
            r#"key_prefix "" { policy = "read" }"#,
        )?;
        cluster.server_mut(0).kill()?;

        let open = Server::start_with(ServerOptions {
            node_config: Some(cluster.server(0).node_config().clone()),
            data_dir: Some(cluster.server(0).data_dir().to_owned()),
            ..ServerOptions::default()
        })?;

        wait_until("the server to log the error", TIMEOUT, || {
            Ok(open
                .log()
                .contains("were enabled in this cluster before")
                .then_some(()))
        })
    })
}

#[test]
fn listing_cluster_keys_requires_write_permission() -> Result<()> {
    with_secured_cluster(|cluster| {
        let server = cluster.server(0);
        for (policy, status) in [("read", 403), ("write", 200)] {
            let (token, _) = create_token(server, policy, &format!(r#"keyring = "{policy}""#))?;

            let listed = request_with_token(server, &token, "GET", "/v1/operator/keyring", &Value::Null)?;

            ensure!(
                listed.status == status && listed.text().contains(KEY) == (status == 200),
                "{listed:?}"
            );
        }
        Ok(())
    })
}
