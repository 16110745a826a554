//! Reads of the catalog while there is no leader or no server: `?max_stale`, `discovery_max_stale` and `?cached`.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Cluster, Response, Server, skip, wait_until};
use serde_json::{Value, json};

use crate::client_agent_acl::{MANAGEMENT_TOKEN, create_token, request_with_token};
use crate::{FAST_PROMOTION_HCL, TIMEOUT};

const WEB: &str = "/v1/health/service/web";
const CACHED: &str = "/v1/health/service/web?cached";
/// Lets the reads that must fail do so after one second.
const SHORT_HOLD: &str = r#"performance { rpc_hold_timeout = "1s" }"#;
const READ_WEB: &str = r#"service "web" { policy = "read" } node_prefix "" { policy = "read" }"#;

fn with_servers(count: usize, hcl: &str, test: impl FnOnce(&mut Cluster) -> Result<()>) -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    let cluster = Cluster::new(count, count)?.with_hcl(&format!("{FAST_PROMOTION_HCL} {SHORT_HOLD} {hcl}"));
    cluster.with_token(MANAGEMENT_TOKEN).run_test(|cluster| {
        cluster.start()?;
        let web = json!({"Node": "n1", "Address": "10.0.0.1", "Service": {"Service": "web"}});
        manage(cluster.server(0), "PUT", "/v1/catalog/register", &web)?;
        manage(cluster.server(0), "PUT", "/v1/kv/k", &json!(1))?;
        for number in cluster.all() {
            manage(cluster.server(number), "GET", "/v1/kv/k", &Value::Null)?;
        }
        test(cluster)
    })
}

fn acl_hcl(down_policy: &str) -> String {
    format!(
        r#"acl {{ enabled = true default_policy = "deny" down_policy = "{down_policy}" token_ttl = "1s"
        tokens {{ initial_management = "{MANAGEMENT_TOKEN}" agent = "{MANAGEMENT_TOKEN}" }} }}"#
    )
}

fn manage(server: &Server, method: &str, target: &str, body: &Value) -> Result<Response> {
    let response = request_with_token(server, MANAGEMENT_TOKEN, method, target, body)?;
    ensure!(response.status == 200, "{target}: {}", response.text());
    Ok(response)
}

fn read(server: &Server, token: &str, target: &str) -> Result<Response> {
    request_with_token(server, token, "GET", target, &Value::Null)
}

fn lists_web(response: &Response) -> bool {
    response.status == 200 && response.text().contains("10.0.0.1")
}

/// Kills the leader of two servers, and returns the other one after it has had no contact for two seconds.
fn follower_without_leader(cluster: &mut Cluster) -> Result<&Server> {
    let leader = cluster.await_leader(&[0, 1])?;
    cluster.server_mut(leader).kill()?;
    let follower = cluster.server(1 - leader);
    wait_until("the follower's data to be two seconds old", TIMEOUT, || {
        let response = follower.get(&format!("{WEB}?stale"))?;
        let age_ms: u64 = response
            .header("X-Consul-Lastcontact")
            .context("no header")?
            .parse()?;
        Ok((age_ms > 2000).then_some(()))
    })?;
    Ok(follower)
}

#[test]
fn max_stale_bounds_catalog_and_health_reads_but_not_keys() -> Result<()> {
    with_servers(2, "", |cluster| {
        let follower = follower_without_leader(cluster)?;

        for path in [
            WEB,
            "/v1/catalog/service/web",
            "/v1/catalog/nodes",
            "/v1/catalog/node/n1",
        ] {
            assert_eq!(
                follower.get(&format!("{path}?max_stale=1s"))?.text(),
                "No cluster leader",
                "{path}"
            );
            ensure!(
                lists_web(&follower.get(&format!("{path}?max_stale=1h"))?),
                "{path}"
            );
        }
        assert_eq!(follower.get("/v1/kv/k?max_stale=1s")?.value()?, b"1");
        Ok(())
    })
}

#[test]
fn discovery_max_stale_applies_to_reads_that_choose_no_mode() -> Result<()> {
    with_servers(2, r#"discovery_max_stale = "1h""#, |cluster| {
        let agent = cluster.start_client_agent("agent")?;
        let follower = follower_without_leader(cluster)?;

        ensure!(lists_web(&follower.get(WEB)?));
        wait_until("the agent to read from the follower", TIMEOUT, || {
            Ok(lists_web(&agent.get(WEB)?).then_some(()))
        })?;
        for query in ["leader", "consistent", "max_stale=1s"] {
            assert_eq!(follower.get(&format!("{WEB}?{query}"))?.status, 500, "{query}");
        }
        assert_eq!(follower.get("/v1/kv/k")?.status, 500);
        Ok(())
    })
}

#[test]
fn server_without_a_quorum_serves_cached_reads_of_services_only() -> Result<()> {
    with_servers(2, "", |cluster| {
        let follower = follower_without_leader(cluster)?;

        let response = follower.get(CACHED)?;
        ensure!(lists_web(&response), "{}", response.text());
        assert_eq!(response.header("X-Cache"), Some("HIT"));
        ensure!(response.header("Age").context("no Age")?.parse::<u64>()? >= 2);
        let limited = follower
            .client()
            .request("GET", CACHED, &[("Cache-Control", "max-age=1")], b"")?;
        assert_eq!(limited.status, 500);
        assert_eq!(follower.get(&format!("{CACHED}&consistent"))?.status, 400);
        for target in ["/v1/kv/k?cached", "/v1/session/list?cached"] {
            assert_eq!(follower.get(target)?.status, 500, "{target}");
        }
        Ok(())
    })
}

#[test]
fn agent_without_servers_serves_its_last_result_and_still_blocks() -> Result<()> {
    with_servers(1, "", |cluster| {
        let agent = cluster.start_client_agent("agent")?;
        let before = agent.get(CACHED)?;
        ensure!(lists_web(&before) && agent.get("/v1/kv/k?cached")?.status == 200);

        // A stalled server accepts requests and never responds. A dead one refuses connections.
        cluster.server(0).pause()?;
        assert_eq!(agent.get(CACHED)?.body, before.body);
        cluster.server_mut(0).kill()?;
        let after = agent.get(CACHED)?;

        assert_eq!((&after.body, after.index()?), (&before.body, before.index()?));
        ensure!(after.header("X-Cache") == Some("HIT") && after.header("Age").is_some());
        let started = Instant::now();
        ensure!(lists_web(
            &agent.get(&format!("{CACHED}&index={}&wait=2s", before.index()?))?
        ));
        ensure!(
            started.elapsed() >= Duration::from_secs(2),
            "the query did not wait"
        );
        for (control, status) in [
            ("max-age=1", 500),
            ("no-cache", 500),
            ("max-age=1, stale-if-error=3600", 200),
        ] {
            let response = agent
                .client()
                .request("GET", CACHED, &[("Cache-Control", control)], b"")?;
            assert_eq!(response.status, status, "{control}");
        }
        assert_eq!(agent.get(&format!("{CACHED}&consistent"))?.status, 400);
        for target in [WEB, "/v1/kv/k?cached", "/v1/health/service/web?cached&tag=other"] {
            assert_eq!(agent.get(target)?.status, 500, "{target}");
        }

        cluster.server_mut(0).relaunch()?;
        cluster.await_ready()?;
        manage(
            cluster.server(0),
            "PUT",
            "/v1/catalog/deregister",
            &json!({"Node": "n1"}),
        )?;
        wait_until("the agent to serve the new result", TIMEOUT, || {
            Ok((agent.get(CACHED)?.json()? == json!([])).then_some(()))
        })
    })
}

#[test]
fn last_result_is_served_only_to_a_token_that_received_it_and_was_not_denied_since() -> Result<()> {
    with_servers(1, &acl_hcl("extend-cache"), |cluster| {
        let (agent, server) = (cluster.start_client_agent("agent")?, cluster.server(0));
        let [reader, newcomer, deleted, narrowed] =
            ["reader", "newcomer", "deleted", "narrowed"].map(|name| create_token(server, name, READ_WEB));
        let (reader, newcomer, deleted, narrowed) = (reader?.0, newcomer?.0, deleted?, narrowed?);
        for token in [&reader, &deleted.0, &narrowed.0] {
            ensure!(lists_web(&read(&agent, token, CACHED)?));
        }
        let (local, accessor) = create_token(server, "local", READ_WEB)?;
        ensure!(lists_web(&read(&agent, &local, CACHED)?));
        manage(
            server,
            "DELETE",
            &format!("/v1/acl/token/{accessor}"),
            &Value::Null,
        )?;
        wait_until("the agent's own endpoints to deny the token", TIMEOUT, || {
            Ok((read(&agent, &local, "/v1/agent/services")?.status == 403).then_some(()))
        })?;
        manage(
            server,
            "DELETE",
            &format!("/v1/acl/token/{}", deleted.1),
            &Value::Null,
        )?;
        assert_eq!(read(&agent, &deleted.0, "/v1/kv/k")?.status, 403);
        manage(
            server,
            "PUT",
            &format!("/v1/acl/token/{}", narrowed.1),
            &json!({}),
        )?;
        assert_eq!(read(&agent, &narrowed.0, CACHED)?.json()?, json!([]));

        cluster.server_mut(0).kill()?;

        ensure!(lists_web(&read(&agent, &reader, CACHED)?));
        assert_eq!(read(&agent, &narrowed.0, CACHED)?.json()?, json!([]));
        for token in [&newcomer, &deleted.0, &local, "", "unknown"] {
            assert_eq!(read(&agent, token, CACHED)?.status, 500, "{token}");
        }
        Ok(())
    })
}

#[test]
fn last_result_ends_when_its_token_expires() -> Result<()> {
    with_servers(1, &acl_hcl("extend-cache"), |cluster| {
        let (agent, server) = (cluster.start_client_agent("agent")?, cluster.server(0));
        create_token(server, "reader", READ_WEB)?;
        // A minute is the shortest lifetime of a token.
        let (created, lifetime) = (Instant::now(), Duration::from_secs(60));
        let token = json!({"Policies": [{"Name": "reader"}], "ExpirationTTL": "61s"});
        let token = manage(server, "PUT", "/v1/acl/token", &token)?.json()?;
        let token = token["SecretID"].as_str().context("the token has no secret")?;
        ensure!(lists_web(&read(&agent, token, CACHED)?));

        cluster.server_mut(0).kill()?;

        wait_until("the last result to end", lifetime + TIMEOUT, || {
            Ok((read(&agent, token, CACHED)?.status == 500).then_some(()))
        })?;
        ensure!(created.elapsed() >= lifetime, "the result ended before its token");
        Ok(())
    })
}

#[test]
fn down_policy_deny_forbids_last_results() -> Result<()> {
    with_servers(1, &acl_hcl("deny"), |cluster| {
        let agent = cluster.start_client_agent("agent")?;
        ensure!(lists_web(&read(&agent, MANAGEMENT_TOKEN, CACHED)?));

        cluster.server_mut(0).kill()?;

        assert_eq!(read(&agent, MANAGEMENT_TOKEN, CACHED)?.status, 500);
        Ok(())
    })
}

#[test]
fn restore_ends_the_last_results() -> Result<()> {
    with_servers(1, "", |cluster| {
        let (agent, server) = (cluster.start_client_agent("agent")?, cluster.server(0));
        let snapshot = server.get("/v1/snapshot")?.body;
        ensure!(
            agent
                .put("/v1/agent/service/register", r#"{"Name": "db"}"#)?
                .status
                == 200
        );
        wait_until("the agent's service to be in the catalog", TIMEOUT, || {
            Ok(server
                .get("/v1/catalog/service/db")?
                .text()
                .contains("agent")
                .then_some(()))
        })?;
        ensure!(lists_web(&agent.get(CACHED)?));

        // The restore removes the agent's service. When the service is back in the catalog, the agent has noticed the restore.
        ensure!(server.put("/v1/snapshot", &snapshot)?.status == 200);
        wait_until("the agent to notice the restore", TIMEOUT, || {
            Ok(server
                .get("/v1/catalog/service/db")?
                .text()
                .contains("agent")
                .then_some(()))
        })?;
        cluster.server_mut(0).kill()?;

        assert_eq!(agent.get(CACHED)?.status, 500);
        Ok(())
    })
}
