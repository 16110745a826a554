//! Federation beside servers and client agents of the upgrade baseline, which has no federation.

use std::net::Ipv4Addr;

use anyhow::{Result, ensure};
use lictor_tests::{Cli, Federation, Server, free_port, skip, wait_until};
use serde_json::json;

use super::{
    NO_PATH, OPEN, await_datacenters, create_session, expect, federated, on_loopback, put, register_web,
};
use crate::FAST_PROMOTION_HCL;
use crate::TIMEOUT;
use crate::bootstrap::await_log_line;
use crate::dns::dig_at;
use crate::upgrade::{baseline_binary, cluster_version, restart_with_binary};

const NOT_UPGRADED: &str = "datacenter dc1 cannot federate until all of its servers run Lictor 0.2 or later";

/// Checks that `lictor join -wan` fails, and prints `explanation`.
fn expect_refused_join(server: &Server, address: &str, explanation: &str) -> Result<()> {
    let output = Cli::lictor(server)?.run(&["join", "-wan", address])?;
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    ensure!(
        !output.status.success() && text.contains(explanation),
        "expected {explanation:?} from the join of {address}, got {}: {text}",
        output.status
    );
    Ok(())
}

/// Checks that no datacenter lists another, and that each server of `dc1` applies a new write.
fn expect_working_apart(federation: &Federation, value: &str) -> Result<()> {
    for number in 0..3 {
        let server = federation.server(1, number);
        put(server, &format!("/v1/kv/{number}"), value)?;
        expect(
            &server.get(&format!("/v1/kv/{number}?raw&consistent"))?,
            200,
            value,
        )?;
        expect(&server.get(&format!("/v1/kv/{number}?dc=dc2"))?, 500, NO_PATH)?;
        ensure!(server.get("/v1/catalog/datacenters")?.json()? == json!(["dc1"]));
    }
    for other in [2, 3] {
        let listed = federation
            .server(other, 0)
            .get("/v1/catalog/datacenters")?
            .json()?;
        ensure!(listed == json!([format!("dc{other}")]), "{listed}");
    }
    Ok(())
}

/// The join must be retried in both directions: `dc1` has the address of `dc2` in `retry_join_wan`, and `dc3` has one of `dc1`.
#[test]
#[ignore = "needs the upgrade baseline; run `make upgrade-baseline`"]
fn cluster_refuses_to_federate_until_its_version_rises_and_then_joins_by_itself() -> Result<()> {
    let Some(baseline) = baseline_binary() else {
        return skip("needs the upgrade baseline; run `make upgrade-baseline`");
    };
    on_loopback(&[3, 1, 1], |federation| {
        let (upgraded, other) = (federation.wan_address(1, 0), federation.wan_address(2, 0));
        let hcl = format!("{OPEN} {FAST_PROMOTION_HCL} retry_join_wan = [{other:?}]");
        for number in 0..3 {
            federation.cluster_mut(1).launch_with(number, |options| {
                (options.program, options.hcl) = (Some(baseline.clone()), hcl.clone());
            })?;
        }
        federation.launch(2, OPEN)?;
        federation.launch(3, &format!("{OPEN} retry_join_wan = [{upgraded:?}]"))?;
        (1..=3).try_for_each(|datacenter| federation.cluster_mut(datacenter).await_ready())?;
        let initial = cluster_version(federation.server(1, 0))?;

        for number in [0, 1] {
            restart_with_binary(federation.cluster_mut(1), number, None)?;
            let (new, old, two) = (
                federation.server(1, number),
                federation.server(1, 2),
                federation.server(2, 0),
            );
            expect_refused_join(new, &other, NOT_UPGRADED)?;
            expect_refused_join(old, &other, "WAN federation is not supported")?;
            expect_refused_join(two, &federation.wan_address(1, number), NOT_UPGRADED)?;
            // The old release does not listen on the WAN port, so try to join through its server port.
            let server_port = format!("{}:{}", old.node_config().address, old.node_config().server_port);
            expect_refused_join(two, &server_port, "upgrade all servers of its datacenter")?;
            for retrying in [new, federation.server(3, 0)] {
                await_log_line(retrying, &["failed to join another datacenter", NOT_UPGRADED])?;
            }
            expect_working_apart(federation, &format!("after upgrade {number}"))?;
            ensure!(cluster_version(new)? == initial);
        }

        restart_with_binary(federation.cluster_mut(1), 2, None)?;

        federation.await_federated()?;
        ensure!(cluster_version(federation.server(1, 0))? > initial);
        expect(
            &federation.server(3, 0).get("/v1/kv/2?raw&dc=dc1")?,
            200,
            "after upgrade 1",
        )
    })
}

/// Runs a test on two federated datacenters. The test also gets a client agent of `dc1` that runs the baseline, and its DNS port.
fn with_old_agent(test: impl FnOnce(&Federation, &Server, u16) -> Result<()>) -> Result<()> {
    let Some(baseline) = baseline_binary() else {
        return skip("needs the upgrade baseline; run `make upgrade-baseline`");
    };
    federated(&[1, 1], |federation| {
        let dns_port = free_port()?;
        let mut agent = federation.start_client_agent(1, "old", &format!("ports {{ dns = {dns_port} }}"))?;
        agent.kill()?;
        agent.relaunch_as(Some(baseline))?;
        agent.await_ready()?;
        await_datacenters(&agent, &["dc1", "dc2"])?;
        test(federation, &agent, dns_port)
    })
}

#[test]
#[ignore = "needs the upgrade baseline; run `make upgrade-baseline`"]
fn old_client_agent_never_serves_local_data_for_another_datacenter() -> Result<()> {
    with_old_agent(|federation, agent, dns_port| {
        for number in [1, 2] {
            let server = federation.server(number, 0);
            put(server, &format!("/v1/kv/k/of-dc{number}"), "")?;
            put(server, "/v1/kv/a", format!("of-dc{number}"))?;
            register_web(server, &format!("of-dc{number}"), &format!("10.{number}.0.1"))?;
        }
        for route in [
            "kv/a?raw",
            "kv/k/?recurse&stale",
            "kv/k/?recurse&index=1&wait=1s",
            "catalog/nodes?consistent",
            "health/service/web?cached",
        ] {
            // Alternate between the datacenters twice. If the agent's cache ignored `?dc`, it would return the other
            // datacenter's response.
            for (parameter, own, foreign) in
                [("", "of-dc1", "of-dc2"), ("&dc=dc2", "of-dc2", "of-dc1")].repeat(2)
            {
                let response = agent.get(&format!("/v1/{route}{parameter}"))?;
                expect(&response, 200, own)?;
                ensure!(
                    !response.text().contains(foreign),
                    "{route}{parameter}: {}",
                    response.text()
                );
            }
        }
        // An agent of the old release does not resolve DNS names of other datacenters.
        let dig = |name| dig_at(Ipv4Addr::LOCALHOST, dns_port, name);
        ensure!(dig("web.service.consul")? == "0 10.1.0.1");
        ensure!(dig("web.service.dc2.consul")? == "NXDOMAIN");
        Ok(())
    })
}

#[test]
#[ignore = "needs the upgrade baseline; run `make upgrade-baseline`"]
fn old_client_agent_writes_only_to_the_named_datacenter() -> Result<()> {
    with_old_agent(|federation, agent, _| {
        let node = |name: &str, datacenter: &str| json!({"Node": name, "Address": "10.0.0.1", "Datacenter": datacenter});
        for (target, body, list, name) in [
            ("kv/by-put?dc=dc2", json!(1), "kv/?keys", "by-put"),
            (
                "txn?dc=dc2",
                json!([{"KV": {"Verb": "set", "Key": "by-txn"}}]),
                "kv/?keys",
                "by-txn",
            ),
            (
                "catalog/register?dc=dc2",
                node("by-query", ""),
                "catalog/nodes",
                "by-query",
            ),
            (
                "catalog/register",
                node("by-body", "dc2"),
                "catalog/nodes",
                "by-body",
            ),
            (
                "session/create?dc=dc2",
                json!({"TTL": "10m"}),
                "session/list",
                "old.dc1",
            ),
        ] {
            put(agent, &format!("/v1/{target}"), body.to_string())?;

            expect(&federation.server(2, 0).get(&format!("/v1/{list}"))?, 200, name)?;
            let local = federation.server(1, 0).get(&format!("/v1/{list}"))?.text();
            ensure!(!local.contains(name), "{target} has changed dc1: {local}");
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs the upgrade baseline; run `make upgrade-baseline`"]
fn old_client_agent_sees_and_respects_the_sessions_of_another_datacenter() -> Result<()> {
    with_old_agent(|federation, agent, _| {
        let two = federation.server(2, 0);
        let remote = create_session(two, "dc1", &json!({"TTL": "10m", "LockDelay": "0s"}))?;
        put(two, &format!("/v1/kv/lock?dc=dc1&acquire={remote}"), "")?;
        let own = wait_until("the agent to create a session", TIMEOUT, || {
            agent.create_session("{}").map(Some)
        })?;

        for route in ["session/list", &format!("session/info/{remote}")] {
            expect(&agent.get(&format!("/v1/{route}"))?, 200, "\"server-0.dc2\"")?;
        }
        let lock = agent.get("/v1/kv/lock")?;
        ensure!(lock.entry()?["Session"] == remote);
        ensure!(agent.put(&format!("/v1/kv/lock?acquire={own}"), "")?.is_false());
        expect(
            &agent.put(&format!("/v1/session/renew/{remote}"), "")?,
            200,
            &remote,
        )?;
        // Both sessions are in dc1, so a request for dc2 must find neither.
        for session in [&remote, &own] {
            expect(
                &agent.put(&format!("/v1/session/renew/{session}?dc=dc2"), "")?,
                404,
                "",
            )?;
            put(agent, &format!("/v1/session/destroy/{session}?dc=dc2"), "")?;
            expect(&agent.get(&format!("/v1/session/info/{session}"))?, 200, session)?;
        }
        ensure!(agent.get("/v1/session/list?dc=dc2")?.json()? == json!([]));

        let watcher = agent.spawn_get(format!("/v1/kv/lock?index={}", lock.index()?));
        put(two, &format!("/v1/session/destroy/{remote}?dc=dc1"), "")?;
        let released = watcher
            .join()
            .map_err(|_| anyhow::anyhow!("the watcher panicked"))??;
        ensure!(released.entry()?["Session"].is_null());
        put(agent, &format!("/v1/kv/lock?acquire={own}"), "").map(drop)
    })
}
