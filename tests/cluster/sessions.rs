//! Sessions across leader changes: they never expire early, and always expire eventually.

use std::io::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use lictor_tests::{Client, Cluster, Server, skip, wait_until};
use rustix::process::Signal;

use crate::{FAST_PROMOTION_HCL, TIMEOUT};

const TTL: Duration = Duration::from_secs(3);
const LOCK_DELAY: Duration = Duration::from_secs(6);

fn with_short_ttl_cluster(test: impl FnOnce(&mut Cluster) -> Result<()>) -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    let hcl = format!("session_ttl_min = \"1s\"\n{FAST_PROMOTION_HCL}");
    Cluster::new(3, 3)?.with_hcl(&hcl).run_test(|cluster| {
        cluster.start()?;
        test(cluster)
    })
}

fn session_exists(server: &Server, session: &str) -> Result<bool> {
    let response = server.get(&format!("/v1/session/info/{session}?consistent"))?;
    ensure!(response.status == 200, "{} {}", response.status, response.text());
    Ok(!response.json()?.as_array().is_none_or(Vec::is_empty))
}

#[test]
fn session_survives_leader_crash_and_does_not_expire_early() -> Result<()> {
    with_short_ttl_cluster(|cluster| {
        let leader = cluster.await_leader(&[0, 1, 2])?;
        let followers = cluster.others(leader);
        let server = cluster.server(followers[0]);
        let session = server.create_session(r#"{"TTL":"3s","LockDelay":"0s"}"#)?;
        ensure!(
            server
                .put(&format!("/v1/kv/lock?acquire={session}"), "")?
                .is_true()
        );
        let renewed = Instant::now();
        ensure!(server.put(&format!("/v1/session/renew/{session}"), "")?.status == 200);

        cluster.server_mut(leader).kill()?;
        cluster.await_leader(&followers)?;
        let server = cluster.server(followers[1]);
        wait_until("the session to expire", TIMEOUT, || {
            Ok((!session_exists(server, &session)?).then_some(()))
        })?;

        ensure!(
            renewed.elapsed() >= TTL,
            "the session expired early, {:?} after its renewal",
            renewed.elapsed()
        );
        let lock = server.get("/v1/kv/lock")?.entry()?;
        ensure!(lock.get("Session").is_none(), "{lock}");
        let late = server.put(&format!("/v1/session/renew/{session}"), "")?;
        ensure!(late.status == 404, "{} {}", late.status, late.text());
        Ok(())
    })
}

/// Renews a session through several servers until stopped. Each server has its own thread, so an unavailable
/// server delays no other renewal.
struct Renewals {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<Result<()>>>,
}

impl Renewals {
    fn start(servers: Vec<SocketAddr>, session: &str) -> Self {
        let stop = Arc::<AtomicBool>::default();
        let renew = |server: SocketAddr| {
            let (stop, target) = (Arc::clone(&stop), format!("/v1/session/renew/{session}"));
            std::thread::spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    // Renewals fail on a server that is down or has no leader.
                    if let Ok(response) = Client::new(server).put(&target, "") {
                        let text = response.text();
                        ensure!(matches!(response.status, 200 | 500), "{} {text}", response.status);
                    }
                    std::thread::sleep(TTL / 15);
                }
                Ok(())
            })
        };
        let threads = servers.into_iter().map(renew).collect();
        Self { stop, threads }
    }

    fn stop(self) -> Result<()> {
        self.stop.store(true, Ordering::Relaxed);
        let mut threads = self.threads.into_iter();
        threads.try_for_each(|thread| thread.join().map_err(|_| anyhow!("a client thread panicked"))?)
    }
}

#[test]
fn renewed_session_survives_successive_failovers() -> Result<()> {
    with_short_ttl_cluster(|cluster| {
        // Create the session without node checks. A killed server is marked as failed before it restarts,
        // which would invalidate a session that depends on its check.
        let session = cluster
            .server(0)
            .create_session(r#"{"TTL":"3s","NodeChecks":[]}"#)?;
        ensure!(
            cluster
                .server(0)
                .put(&format!("/v1/kv/lock?acquire={session}"), "")?
                .is_true()
        );
        let renewals = Renewals::start(cluster.http_addrs(&[0, 1, 2]), &session);
        for _ in 0..3 {
            let leader = cluster.await_leader(&[0, 1, 2])?;
            cluster.server_mut(leader).kill()?;
            // Wait long enough for an unrenewed session to expire.
            std::thread::sleep(2 * TTL);
            cluster.server_mut(leader).relaunch()?;
            cluster.await_ready()?;
        }
        renewals.stop()?;

        let lock = cluster.server(1).get("/v1/kv/lock?consistent")?.entry()?;
        ensure!(lock["Session"] == session.as_str(), "{lock}");
        cluster.await_convergence(&[0, 1, 2]).map(|_| ())
    })
}

/// Returns the remaining time of `name` in the `kind` section of `/v1/locks/times`, in milliseconds.
fn remaining_ms(server: &Server, query: &str, kind: &str, name: &str) -> Result<u64> {
    let response = server.get(&format!("/v1/locks/times?{query}"))?;
    ensure!(response.status == 200, "{} {}", response.status, response.text());
    let remaining = response.json()?[kind][name].as_u64();
    remaining.with_context(|| format!("no remaining time for {name} in {kind}: {}", response.text()))
}

/// Every agent must report the time until sessions and locks expire. Only the leader knows the deadlines, so
/// the other agents forward the request to it.
#[test]
fn every_agent_reports_remaining_session_and_lock_times() -> Result<()> {
    with_short_ttl_cluster(|cluster| {
        let leader = cluster.await_leader(&[0, 1, 2])?;
        let followers = cluster.others(leader);
        let server = cluster.server(followers[0]);
        let session = server.create_session(r#"{"TTL":"1000s"}"#)?;
        let destroyed = server.create_session(r#"{"LockDelay":"60s"}"#)?;
        ensure!(
            server
                .put(&format!("/v1/kv/k?acquire={destroyed}"), "")?
                .is_true()
        );
        ensure!(
            server
                .put(&format!("/v1/session/destroy/{destroyed}"), "")?
                .is_true()
        );
        let held = server
            .client()
            .request("POST", "/mod/v2/lock/f?ttl=500&value=v", &[], b"")?;
        ensure!(held.status == 200, "{} {}", held.status, held.text());
        let query = format!("session={session}&key=k&fair-lock=f");

        let agent = cluster.start_client_agent("web-1")?;
        for node in [&agent, cluster.server(0), cluster.server(1), cluster.server(2)] {
            let session_ms = remaining_ms(node, &query, "Sessions", &session)?;
            ensure!((1_000_000..=2_000_000).contains(&session_ms), "{session_ms}");
            let delay_ms = remaining_ms(node, &query, "LockDelays", "k")?;
            ensure!((1..=60_000).contains(&delay_ms), "{delay_ms}");
            let lease_ms = remaining_ms(node, &query, "FairLocks", "f")?;
            ensure!((1..=500_000).contains(&lease_ms), "{lease_ms}");
        }

        let other = cluster.server(followers[1]);
        let before_ms = wait_until("the session's remaining time to decrease", TIMEOUT, || {
            let left_ms = remaining_ms(other, &query, "Sessions", &session)?;
            Ok((left_ms < 1_999_000).then_some(left_ms))
        })?;
        ensure!(server.put(&format!("/v1/session/renew/{session}"), "")?.status == 200);
        let renewed_ms = remaining_ms(other, &query, "Sessions", &session)?;
        ensure!(
            renewed_ms > before_ms,
            "the renewal did not extend the session: {renewed_ms} ms remain, {before_ms} ms before"
        );

        cluster.server_mut(leader).kill()?;
        cluster.server_mut(followers[1]).kill()?;
        let alone = cluster
            .server(followers[0])
            .get(&format!("/v1/locks/times?{query}"))?;
        ensure!(
            alone.status == 500 && alone.text() == "No cluster leader",
            "{} {}",
            alone.status,
            alone.text()
        );
        Ok(())
    })
}

#[test]
fn lock_delay_survives_leader_crash() -> Result<()> {
    with_short_ttl_cluster(|cluster| {
        let leader = cluster.await_leader(&[0, 1, 2])?;
        let followers = cluster.others(leader);
        let server = cluster.server(followers[0]);
        let holder = server.create_session(r#"{"LockDelay":"6s"}"#)?;
        let next = server.create_session(r#"{"LockDelay":"0s"}"#)?;
        ensure!(
            server
                .put(&format!("/v1/kv/lock?acquire={holder}"), "")?
                .is_true()
        );
        let destroyed_at = Instant::now();
        ensure!(
            server
                .put(&format!("/v1/session/destroy/{holder}"), "")?
                .is_true()
        );

        cluster.server_mut(leader).kill()?;
        cluster.await_leader(&followers)?;
        let server = cluster.server(followers[1]);
        let acquire = format!("/v1/kv/lock?acquire={next}");
        wait_until("the lock-delay to expire", TIMEOUT, || {
            let response = server.put(&acquire, "")?;
            ensure!(response.status == 200, "{} {}", response.status, response.text());
            Ok(response.is_true().then_some(()))
        })?;

        ensure!(
            destroyed_at.elapsed() >= LOCK_DELAY,
            "the lock was granted during the lock-delay, after {:?}",
            destroyed_at.elapsed()
        );
        Ok(())
    })
}

/// The dead server's `serfHealth` check becomes critical, which invalidates only the sessions that depend on
/// it.
#[test]
fn server_failure_invalidates_only_its_own_sessions() -> Result<()> {
    with_short_ttl_cluster(|cluster| {
        let leader = cluster.await_leader(&[0, 1, 2])?;
        let dead = cluster.others(leader)[0];
        let alive = cluster.others(leader)[1];
        let dead_session = cluster.server(dead).create_session(r#"{"LockDelay":"0s"}"#)?;
        let live_session = cluster.server(alive).create_session(r#"{"LockDelay":"0s"}"#)?;

        cluster.server_mut(dead).kill()?;
        let server = cluster.server(alive);
        wait_until("the dead server's session to be invalidated", TIMEOUT, || {
            Ok((!session_exists(server, &dead_session)?).then_some(()))
        })?;

        ensure!(session_exists(server, &live_session)?);
        let health = server.get(&format!("/v1/health/node/server-{dead}"))?.entry()?;
        ensure!(health["Status"] == "critical", "{health}");
        cluster.server_mut(dead).relaunch()?;
        cluster.await_ready()?;
        let server = cluster.server(alive);
        wait_until("the restarted server to become healthy", TIMEOUT, || {
            let health = server.get(&format!("/v1/health/node/server-{dead}"))?.entry()?;
            Ok((health["Status"] == "passing").then_some(()))
        })?;
        ensure!(session_exists(server, &live_session)?);
        Ok(())
    })
}

/// A leader that resumes after a long pause has not heard from any server for the whole failure timeout. It
/// must step down instead of marking them as failed.
#[test]
fn resumed_old_leader_does_not_mark_servers_as_failed() -> Result<()> {
    with_short_ttl_cluster(|cluster| {
        let paused = cluster.await_leader(&[0, 1, 2])?;
        let running = cluster.others(paused);
        let sessions = running
            .iter()
            .map(|&number| cluster.server(number).create_session(r#"{"LockDelay":"0s"}"#))
            .collect::<Result<Vec<_>>>()?;
        let await_health = |server: &Server, expected: &str| {
            wait_until(
                "the paused server to have the expected health status",
                TIMEOUT,
                || {
                    let health = server.get(&format!("/v1/health/node/server-{paused}"))?.entry()?;
                    Ok((health["Status"] == expected).then_some(()))
                },
            )
        };

        cluster.server(paused).pause()?;
        await_health(cluster.server(running[0]), "critical")?;
        cluster.server(paused).signal(Signal::CONT)?;
        await_health(cluster.server(running[0]), "passing")?;

        for (&number, session) in running.iter().zip(&sessions) {
            ensure!(
                session_exists(cluster.server(running[0]), session)?,
                "the session on server {number} was invalidated"
            );
            let check = cluster
                .server(running[0])
                .get(&format!("/v1/health/node/server-{number}"))?
                .entry()?;
            ensure!(
                check["ModifyIndex"] == check["CreateIndex"],
                "the health check of a running server changed: {check}"
            );
        }
        Ok(())
    })
}

/// Sessions must expire on time under write overload. The leader reserves Raft proposal capacity for expiry,
/// so client writes cannot starve it.
#[test]
fn session_expires_on_time_under_write_overload() -> Result<()> {
    const WRITERS: usize = 110;
    with_short_ttl_cluster(|cluster| {
        let leader = cluster.await_leader(&[0, 1, 2])?;
        let http = cluster.server(leader).http_addr();
        let stop = Arc::new(AtomicBool::new(false));
        let write = |n: usize| {
            let stop = Arc::clone(&stop);
            std::thread::spawn(move || {
                let (mut client, value) = (Client::new(http).with_timeout(TIMEOUT), vec![b'v'; 500_000]);
                while !stop.load(Ordering::Relaxed) {
                    // Ignore errors, because the server rejects writes under backpressure.
                    let _ = client.put(&format!("/v1/kv/large/{n}"), &value);
                }
            })
        };
        let writers: Vec<_> = (0..WRITERS).map(write).collect();
        let (mut durations, mut attempts) = (Vec::new(), 0);
        while durations.len() < 3 {
            attempts += 1;
            ensure!(attempts <= 8, "too many leader elections during the measurement");
            let term = crate::term(cluster, leader)?;
            let session = wait_until("a session to be created", TIMEOUT, || {
                Ok(cluster
                    .server(leader)
                    .create_session(r#"{"TTL":"3s","NodeChecks":[]}"#)
                    .ok())
            })?;
            let start = Instant::now();
            wait_until("the session to expire", TIMEOUT, || {
                let info = cluster
                    .server(leader)
                    .get(&format!("/v1/session/info/{session}?stale"))?;
                Ok((info.json()?.as_array().is_none_or(Vec::is_empty)).then_some(()))
            })?;
            // A new leader restarts the TTL, so discard the sample after an election.
            if crate::term(cluster, leader)? == term {
                durations.push(start.elapsed());
            }
        }
        stop.store(true, Ordering::Relaxed);
        for writer in writers {
            writer.join().map_err(|_| anyhow!("a writer thread panicked"))?;
        }

        // Allow twice the TTL, plus the time to commit earlier writes on a loaded machine.
        writeln!(std::io::stderr(), "sessions expired after {durations:?}")?;
        ensure!(
            durations.iter().all(|durations| *durations < 5 * TTL),
            "sessions expired too late, after {durations:?}"
        );
        Ok(())
    })
}
