//! Elections and restarts do not start timers again, and never end them early.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lictor_tests::{Cluster, Server, skip, wait_until};

use crate::TIMEOUT;

/// Runs a test on three servers with the configuration `hcl`.
fn with_servers(hcl: &str, test: impl FnOnce(&mut Cluster) -> Result<()>) -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    Cluster::new(3, 3)?.with_hcl(hcl).run_test(|cluster| {
        cluster.start()?;
        test(cluster)
    })
}

/// Transfers the leadership at each `interval` until `has_ended` holds. A timer that is longer than the interval would
/// never end if each leader started it again.
fn transfer_until(
    cluster: &Cluster,
    interval: Duration,
    mut has_ended: impl FnMut(&Server) -> Result<bool>,
) -> Result<()> {
    let mut transferred_at = Instant::now();
    wait_until("the timer to end despite the elections", TIMEOUT, || {
        if transferred_at.elapsed() >= interval {
            let mut leader = cluster.server(cluster.await_leader(&[0, 1, 2])?).client();
            let response = leader.request("POST", "/v1/operator/raft/transfer-leader", &[], b"")?;
            ensure!(response.status == 200, "{}", response.text());
            transferred_at = Instant::now();
        }
        Ok(has_ended(cluster.server(0))?.then_some(()))
    })
}

#[test]
fn dead_holders_lose_their_locks_despite_frequent_elections() -> Result<()> {
    const LIFETIME: Duration = Duration::from_secs(8);
    with_servers(r#"session_ttl_min = "1s""#, |cluster| {
        let (server, from) = (cluster.server(0), Instant::now());
        let [dead, live] = [(); 2].map(|()| server.create_session(r#"{"TTL":"4s","NodeChecks":[]}"#));
        let (dead, live) = (dead?, live?);
        let fair = server
            .client()
            .request("POST", "/mod/v2/lock/l?value=a&ttl=8", &[], b"")?;
        ensure!(fair.status == 200, "{}", fair.text());

        let (mut session_ended, mut lease_ended) = (None, None);
        transfer_until(cluster, Duration::from_secs(2), |server| {
            assert_ne!(server.put(&format!("/v1/session/renew/{live}"), "")?.status, 404);
            if server
                .get(&format!("/v1/session/info/{dead}"))?
                .json()?
                .as_array()
                .is_some_and(Vec::is_empty)
            {
                session_ended.get_or_insert(from.elapsed());
            }
            let holder = server.get("/mod/v2/lock/l")?;
            if holder.status == 200 && holder.text().is_empty() {
                lease_ended.get_or_insert(from.elapsed());
            }
            Ok(session_ended.is_some() && lease_ended.is_some())
        })?;

        let first = session_ended.min(lease_ended);
        ensure!(first >= Some(LIFETIME), "a lock was released after {first:?}");
        Ok(())
    })
}

#[test]
fn dead_agent_fails_and_is_removed_despite_frequent_elections() -> Result<()> {
    with_servers(r#"reconnect_timeout = "8s""#, |cluster| {
        cluster.start_client_agent("agent")?.kill()?;
        let (from, interval) = (Instant::now(), Duration::from_secs(6));

        transfer_until(cluster, interval, |server| {
            Ok(server.get("/v1/health/node/agent")?.json()?[0]["Status"] == "critical")
        })?;
        let failed = from.elapsed();
        transfer_until(cluster, interval, |server| {
            Ok(server.get("/v1/catalog/node/agent")?.json()?.is_null())
        })?;

        // The bounds are lower than the timeouts, which count from the agent's last heartbeat, up to a second before the kill.
        let removed = from.elapsed();
        ensure!(
            failed.as_secs() >= 8 && removed.as_secs() >= 16,
            "failed after {failed:?}, removed after {removed:?}"
        );
        Ok(())
    })
}

#[test]
fn key_ttl_and_lock_delay_end_despite_frequent_restarts() -> Result<()> {
    const DURATION: Duration = Duration::from_secs(8);
    if lictor_tests::is_consul()? {
        return skip("Consul has no key TTLs");
    }
    let mut server = Server::start()?;
    let holder = server.create_session(r#"{"LockDelay":"8s","NodeChecks":[]}"#)?;
    let next = server.create_session(r#"{"NodeChecks":[]}"#)?;
    ensure!(
        server
            .put(&format!("/v1/kv/lock?acquire={holder}"), "")?
            .is_true()
    );
    let from = Instant::now();
    ensure!(
        server
            .put(&format!("/v1/session/destroy/{holder}"), "")?
            .is_true()
    );
    ensure!(server.put("/v1/kv/brief?ttl=8s", "")?.is_true());

    let (mut started_at, mut delay, mut ttl) = (from, None, None);
    let ended = wait_until("the lock-delay and the TTL to end", TIMEOUT, || {
        if started_at.elapsed() >= DURATION / 2 {
            server.crash_and_restart()?;
            started_at = Instant::now();
        }
        if server.put(&format!("/v1/kv/lock?acquire={next}"), "")?.is_true() {
            delay.get_or_insert(from.elapsed());
        }
        if server.get("/v1/kv/brief")?.status == 404 {
            ttl.get_or_insert(from.elapsed());
        }
        Ok(delay.zip(ttl))
    })?;

    ensure!(
        ended.0.min(ended.1) >= DURATION,
        "the lock-delay and the TTL ended after {ended:?}"
    );
    Ok(())
}
