//! Requests that move to another server, because theirs lags, pauses or stops. They must behave as if they had stayed.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use lictor_tests::{Cluster, Server, wait_until};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::client_agent_acl::{MANAGEMENT_TOKEN, create_token, request_with_token};
use crate::client_agent_faults::{Pending, await_waiter, upstream};
use crate::single_faults::{SERVERS, with_stallable_disks};
use crate::{TIMEOUT, with_cluster};

const SESSION: &str = r#"{"LockDelay":"0s","NodeChecks":[]}"#;

pub(crate) fn with_acls() -> Result<Cluster> {
    let hcl = format!(
        r#"acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{MANAGEMENT_TOKEN}" }} }}"#
    );
    Ok(Cluster::new(3, 3)?.with_token(MANAGEMENT_TOKEN).with_hcl(&hcl))
}

/// Starts a client agent. Returns it, the number of its server, which is a follower, and the number of the leader.
pub(crate) fn agent_at_follower(cluster: &Cluster) -> Result<(Server, usize, usize)> {
    let agent = cluster.start_client_agent("web-1")?;
    let (follower, leader) = wait_until("the agent to use a follower", TIMEOUT, || {
        let (server, leader) = (upstream(cluster, &agent)?, cluster.await_leader(&SERVERS)?);
        if server == leader {
            agent.client().request(
                "POST",
                "/v1/operator/raft/transfer-leader",
                &[("X-Consul-Token", MANAGEMENT_TOKEN)],
                b"",
            )?;
        }
        Ok((server != leader).then_some((server, leader)))
    })?;
    Ok((agent, follower, leader))
}

/// A KV lock and a fair lock with one name. Each has a holder and a waiter.
struct ContendedLocks {
    name: &'static str,
    holder: String,
    kv_waiter: Pending,
    fair_waiter: Pending,
}

impl ContendedLocks {
    fn new(name: &'static str, leader: &Server, waiters_at: &Server) -> Result<Self> {
        let (holder, waiter) = (leader.create_session(SESSION)?, leader.create_session(SESSION)?);
        ensure!(
            leader
                .put(&format!("/v1/kv/{name}?acquire={holder}"), "")?
                .is_true()
        );
        let fair = |via, value: &str| {
            Pending::send(via, "POST", &format!("/mod/v2/lock/{name}?ttl=600&value={value}"))
        };
        ensure!(fair(leader, "holder").join()?.0.status == 200);
        let locks = Self {
            name,
            holder,
            kv_waiter: Pending::send(
                waiters_at,
                "PUT",
                &format!("/v1/kv/{name}?acquire={waiter}&queue&wait=35s"),
            ),
            fair_waiter: fair(waiters_at, &waiter),
        };
        await_waiter(leader, "/v1/locks", &waiter)?;
        await_waiter(leader, "/v1/fair-locks", &waiter)?;
        Ok(locks)
    }

    fn release(&self, via: &Server) -> Result<()> {
        let Self { name, holder, .. } = self;
        ensure!(via.put(&format!("/v1/kv/{name}?release={holder}"), "")?.is_true());
        ensure!(via.delete(&format!("/mod/v2/lock/{name}?value=holder"))?.status == 200);
        Ok(())
    }

    fn expect_grants(self) -> Result<()> {
        for waiter in [self.kv_waiter, self.fair_waiter] {
            let (response, _) = waiter.join()?;
            let (status, text) = (response.status, response.text());
            ensure!(
                status == 200 && !response.is_false(),
                "{}: {status} {text}",
                self.name
            );
        }
        Ok(())
    }
}

#[test]
fn waiters_older_than_the_hold_timeout_survive_a_stalled_disk() -> Result<()> {
    with_stallable_disks(Cluster::new(3, 3)?, |shim, cluster| {
        let (agent, follower, leader) = agent_at_follower(cluster)?;
        let leader = cluster.server(leader);
        let locks = [
            ContendedLocks::new("direct", leader, cluster.server(follower))?,
            ContendedLocks::new("forwarded", leader, &agent)?,
        ];
        sleep(Duration::from_secs(8));

        shim.set(&follower.to_string(), true)?;
        // This write returns once the follower has noticed that it lags.
        ensure!(cluster.server(follower).put("/v1/kv/other", "")?.is_true());
        for locks in locks {
            locks.release(leader)?;
            locks.expect_grants()?;
        }
        shim.set(&follower.to_string(), false)
    })
}

#[test]
fn waiters_at_an_agent_survive_the_shutdown_of_its_server() -> Result<()> {
    with_cluster(3, |cluster| {
        let (agent, follower, leader) = agent_at_follower(cluster)?;
        let locks = ContendedLocks::new("lock", cluster.server(leader), &agent)?;

        cluster.server(follower).signal(Signal::TERM)?;
        cluster.server_mut(follower).await_exit()?;

        locks.release(&agent)?;
        locks.expect_grants()
    })
}

#[test]
fn grant_to_a_waiter_on_a_paused_server_is_not_applied_again() -> Result<()> {
    with_cluster(3, |cluster| {
        let (agent, follower, leader) = agent_at_follower(cluster)?;
        let leader = cluster.server(leader);
        let locks = ContendedLocks::new("lock", leader, &agent)?;

        // Pause the agent too, so that it repeats the request only after the key has changed.
        agent.pause()?;
        cluster.server(follower).pause()?;
        locks.release(leader)?;
        ensure!(leader.put("/v1/kv/lock", "newer")?.is_true());
        agent.signal(Signal::CONT)?;

        locks.expect_grants()?;
        assert_eq!(leader.get("/v1/kv/lock?raw")?.text(), "newer");
        Ok(())
    })
}

#[test]
fn lagging_follower_has_the_leader_authorize_requests_and_serves_stale_reads_itself() -> Result<()> {
    with_stallable_disks(with_acls()?, |shim, cluster| {
        const RULES: &str = r#"key_prefix "" { policy = "write" }"#;
        let leader = cluster.await_leader(&SERVERS)?;
        let stalled = cluster.others(leader)[0];
        let (leader, follower) = (cluster.server(leader), cluster.server(stalled));
        let status = |token: &str, method, target| {
            anyhow::Ok(request_with_token(follower, token, method, target, &Value::Null)?.status)
        };
        let (revoked, accessor) = create_token(leader, "revoked", RULES)?;
        ensure!(status(&revoked, "GET", "/v1/kv/k")? == 404);

        shim.set(&stalled.to_string(), true)?;
        let target = format!("/v1/acl/token/{accessor}");
        ensure!(request_with_token(leader, MANAGEMENT_TOKEN, "DELETE", &target, &Value::Null)?.is_true());
        let (new, _) = create_token(leader, "new", RULES)?;

        assert_eq!(status(&new, "PUT", "/v1/kv/k")?, 200);
        assert_eq!(status(&new, "GET", "/v1/kv/k")?, 200);
        assert_eq!(status(&revoked, "GET", "/v1/kv/k")?, 403);
        assert_eq!(status(&revoked, "PUT", "/v1/kv/k")?, 403);
        assert_eq!(status("", "GET", "/v1/kv/k")?, 403);
        assert_eq!(status(MANAGEMENT_TOKEN, "GET", "/v1/kv/k?stale")?, 404);
        shim.set(&stalled.to_string(), false)
    })
}

#[test]
fn writes_that_depend_on_the_state_succeed_at_a_lagging_follower() -> Result<()> {
    with_stallable_disks(with_acls()?, |shim, cluster| {
        let leader = cluster.await_leader(&SERVERS)?;
        let stalled = cluster.others(leader)[0];
        let (leader, follower) = (cluster.server(leader), cluster.server(stalled));
        let put = |token: &str, target, body: Value| {
            let response = request_with_token(follower, token, "PUT", target, &body)?;
            ensure!(
                response.status == 200,
                "{target}: {} {}",
                response.status,
                response.text()
            );
            Ok(())
        };
        let (web, _) = create_token(leader, "web", r#"service "web" { policy = "write" }"#)?;
        let service = json!({"Node": "external", "Address": "192.0.2.1", "Service": {"Service": "web"}});
        put(MANAGEMENT_TOKEN, "/v1/catalog/register", service)?;
        cluster.await_convergence(&SERVERS)?;

        shim.set(&stalled.to_string(), true)?;

        // The follower proposes this write before it notices its lag, and then retries it at the leader. The service is
        // gone by then, so the retry cannot be authorized from it. The client must get a success nevertheless.
        put(
            &web,
            "/v1/catalog/deregister",
            json!({"Node": "external", "ServiceID": "web"}),
        )?;
        put(
            MANAGEMENT_TOKEN,
            "/v1/txn?stale",
            json!([{"KV": {"Verb": "set", "Key": "k"}}]),
        )?;
        shim.set(&stalled.to_string(), false)
    })
}

#[test]
fn readiness_probe_fails_until_a_lagging_follower_has_caught_up() -> Result<()> {
    with_stallable_disks(Cluster::new(3, 3)?, |shim, cluster| {
        let stalled = cluster.others(cluster.await_leader(&SERVERS)?)[0];
        let follower = cluster.server(stalled);
        let probe = || anyhow::Ok(follower.get("/v1/catalog/services?noforward")?.status);

        shim.set(&stalled.to_string(), true)?;
        ensure!(follower.put("/v1/kv/k", "")?.is_true());

        assert_eq!(probe()?, 500);
        shim.set(&stalled.to_string(), false)?;
        assert_eq!(probe()?, 200);
        Ok(())
    })
}

#[test]
fn wait_of_a_forwarded_blocking_query_is_not_logged_as_slow() -> Result<()> {
    with_stallable_disks(Cluster::new(3, 3)?, |shim, cluster| {
        let stalled = cluster.others(cluster.await_leader(&SERVERS)?)[0];
        let follower = cluster.server(stalled);
        shim.set(&stalled.to_string(), true)?;
        ensure!(follower.put("/v1/kv/watched", "")?.is_true());
        let index = follower.get("/v1/kv/watched")?.index()?;

        let response = follower.get(&format!("/v1/kv/watched?index={index}&wait=5s"))?;

        assert_eq!(response.index()?, index);
        shim.set(&stalled.to_string(), false)?;
        wait_until("the server to catch up", TIMEOUT, || {
            Ok(follower.log().contains("has caught up").then_some(()))
        })?;
        ensure!(!follower.log().contains("key=watched status=200 duration_ms=5"));
        Ok(())
    })
}

#[test]
fn rpc_rate_limits_the_transactions_at_a_lagging_follower() -> Result<()> {
    let planned = Cluster::new(3, 3)?.with_hcl("limits { rpc_rate = 1 rpc_max_burst = 100 }");
    with_stallable_disks(planned, |shim, cluster| {
        let stalled = cluster.others(cluster.await_leader(&SERVERS)?)[0];
        let follower = cluster.server(stalled);
        let write = || {
            anyhow::Ok(
                follower
                    .put("/v1/txn", r#"[{"KV":{"Verb":"set","Key":"k"}}]"#)?
                    .status,
            )
        };

        shim.set(&stalled.to_string(), true)?;
        let statuses = (0..300).map(|_| write()).collect::<Result<Vec<_>>>()?;

        ensure!(statuses[0] == 200 && statuses.contains(&429), "{statuses:?}");
        shim.set(&stalled.to_string(), false)
    })
}
