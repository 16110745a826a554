//! Settings that decide how long an outage is tolerated: `performance.rpc_hold_timeout` and `reconnect_timeout`.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Cluster, skip, wait_until};

use crate::{FAST_PROMOTION_HCL, TIMEOUT};

#[test]
fn hold_timeout_carries_requests_over_an_outage_but_blocking_queries_fail_in_time() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    Cluster::new(2, 2)?
        .with_hcl(FAST_PROMOTION_HCL)
        .run_test(|cluster| {
            let hold = r#"performance { rpc_hold_timeout = "90s" }"#;
            cluster.launch_with(0, |options| options.hcl = format!("{FAST_PROMOTION_HCL} {hold}"))?;
            cluster.start()?;
            let mut agent = cluster.launch_client_agent("agent", hold)?;
            agent.await_ready()?;
            let session = cluster
                .server(0)
                .create_session(r#"{"TTL": "120s", "NodeChecks": []}"#)?;
            ensure!(cluster.server(0).put("/v1/kv/k", "1")?.is_true());
            let index = agent.get("/v1/kv/k")?.index()?;
            cluster.server_mut(1).kill()?;
            wait_until("the leader to step down", TIMEOUT, || {
                Ok((cluster.server(0).get("/v1/status/leader")?.json()? == "").then_some(()))
            })?;

            let send = |(method, target): (&'static str, String)| {
                [cluster.server(0), &agent].map(|endpoint| {
                    let (mut client, target) = (endpoint.client().with_timeout(2 * TIMEOUT), target.clone());
                    std::thread::spawn(move || {
                        anyhow::Ok((client.request(method, &target, &[], b"")?, target))
                    })
                })
            };
            let held = [
                ("PUT", "/v1/kv/other".to_owned()),
                ("PUT", format!("/v1/session/renew/{session}")),
                ("GET", "/v1/kv/k".to_owned()),
            ]
            .map(send);
            // Blocking requests must still fail after the default hold timeout of 7 s. Two rounds of them also show
            // that the requests in `held` wait for longer than that default.
            for _ in 0..2 {
                let started = Instant::now();
                let blocking = [
                    ("GET", format!("/v1/kv/k?index={index}")),
                    ("PUT", format!("/v1/kv/lock?acquire={session}&queue")),
                ];
                for request in blocking.map(send).into_iter().flatten() {
                    let (response, target) = request.join().ok().context("the thread panicked")??;
                    ensure!(response.status == 500, "{target}: {}", response.text());
                }
                ensure!(
                    started.elapsed() < Duration::from_secs(15),
                    "the default lock-delay has passed"
                );
            }
            cluster.server_mut(1).relaunch()?;

            for request in held.into_iter().flatten() {
                let (response, target) = request.join().ok().context("the thread panicked")??;
                ensure!(response.status == 200, "{target}: {}", response.text());
            }
            Ok(())
        })
}

#[test]
fn failed_agent_is_deregistered_after_the_servers_reconnect_timeout() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul's shortest reconnect_timeout is 8 hours");
    }
    Cluster::new(1, 1)?
        .with_hcl(r#"reconnect_timeout = "2s""#)
        .run_test(|cluster| {
            cluster.start()?;
            let is_registered =
                || anyhow::Ok(!cluster.server(0).get("/v1/catalog/node/agent")?.json()?.is_null());
            let mut agent = cluster.start_client_agent("agent")?;
            ensure!(is_registered()?);

            agent.kill()?;

            wait_until("the node to be deregistered", TIMEOUT, || {
                Ok((!is_registered()?).then_some(()))
            })
        })
}
