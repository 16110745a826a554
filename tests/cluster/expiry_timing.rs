//! Sessions, fair locks, lock-delays and key TTLs end neither early nor late when apply stalls, the disk is
//! slow or the leader changes.

use std::io::Write as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Cluster, Response, Server, wait_until};
use serde_json::{Value, json};

use crate::client_agent_acl::{MANAGEMENT_TOKEN, create_token, request_with_token};
use crate::fault_injection_shim::{Shim, with_shim};
use crate::thread_and_clock_stalls::voter_and_learner;
use crate::{TIMEOUT, with_cluster};

/// The time after which the sessions and fair locks in the stall tests expire without a renewal.
const LIFETIME: Duration = Duration::from_secs(4);
const RENEW_INTERVAL: Duration = Duration::from_millis(200);

/// C source of an `LD_PRELOAD` library that blocks the apply thread while the `apply` flag is set. The thread
/// blocks when it orders two keys under `stall/`. It is then inside the state machine, where it holds no lock
/// that another thread waits for. The library sets the `blocked` flag for as long as the thread blocks.
const APPLY_STALL_SHIM: &str = r#"
#include <string.h>
#include <sys/prctl.h>

int memcmp(const void *left, const void *right, size_t len) {
    static int (*real)(const void *, const void *, size_t);
    if (!real) real = dlsym(RTLD_NEXT, "memcmp");
    if (len >= 6 && !real(left, "stall/", 6) && !real(right, "stall/", 6)) {
        char thread[16];
        prctl(PR_GET_NAME, thread);
        if (!strcmp(thread, "apply") && is_on("apply")) {
            char blocked[4096];
            snprintf(blocked, sizeof blocked, "%s/blocked", getenv("SHIM_FILES"));
            fclose(fopen(blocked, "w"));
            while (is_on("apply")) usleep(5 * 1000);
            unlink(blocked);
        }
    }
    return real(left, right, len);
}
"#;

fn manage(server: &Server, method: &str, target: &str, body: &Value) -> Result<Response> {
    let response = request_with_token(server, MANAGEMENT_TOKEN, method, target, body)?;
    ensure!(
        response.status == 200,
        "{target}: {} {}",
        response.status,
        response.text()
    );
    Ok(response)
}

/// Runs a test on a leader (server 0) and a learner (server 1). The shim can stall the apply thread of `stalled`.
fn with_stallable(
    stalled: usize,
    has_acls: bool,
    test: impl FnOnce(&Shim, &mut Cluster) -> Result<()>,
) -> Result<()> {
    let mut planned = voter_and_learner()?.with_token(MANAGEMENT_TOKEN);
    planned.set_hcl(&format!(
        r#"session_ttl_min = "1s"
        autopilot {{ server_stabilization_time = "1h" }}
        acl {{ enabled = {has_acls} default_policy = "deny" tokens {{ initial_management = "{MANAGEMENT_TOKEN}" }} }}"#
    ));
    with_shim(APPLY_STALL_SHIM, planned, |shim, cluster| {
        cluster.launch_with(stalled, |options| options.env = shim.env())?;
        cluster.start()?;
        test(shim, cluster)
    })
}

/// Stalls the apply thread of the server that has the shim, with a committed entry to apply.
fn stall_apply(shim: &Shim, cluster: &Cluster, stalled: usize) -> Result<()> {
    stall_apply_with_write(shim, cluster, stalled, 0, TIMEOUT)
}

/// Calls `prepare` and then stalls the leader's apply thread. Repeats both if the stall's write is not committed
/// in time, because the session or lock that `prepare` created could expire before the stall.
fn stall_leader_after<T>(shim: &Shim, cluster: &Cluster, prepare: impl Fn() -> Result<T>) -> Result<T> {
    let mut attempt = 0;
    wait_until("the leader's apply thread to stall", TIMEOUT, || {
        attempt += 1;
        let prepared = prepare()?;
        let stalled = stall_apply_with_write(shim, cluster, 0, attempt, LIFETIME / 4);
        if stalled.is_err() {
            shim.set("apply", false)?;
        }
        stalled.map(|()| Some(prepared))
    })
}

fn stall_apply_with_write(
    shim: &Shim,
    cluster: &Cluster,
    stalled: usize,
    attempt: u32,
    timeout: Duration,
) -> Result<()> {
    shim.set("apply", true)?;
    // Use a transaction, because the Raft thread applies a write of a single key by itself. The second
    // operation orders its key after that of the first.
    let key = format!("stall/{attempt}");
    let set = |key: &str| json!({"KV": {"Verb": "set", "Key": key}});
    let body = json!([set(&key), set(&format!("{key}/next"))]).to_string();
    let request = format!(
        "PUT /v1/txn HTTP/1.1\r\nHost: x\r\nX-Consul-Token: {MANAGEMENT_TOKEN}\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let mut stream = cluster.server(0).client().connect()?;
    stream.write_all(request.as_bytes())?;
    let target = format!("/v1/kv/{key}?stale");
    let read = |number| manage(cluster.server(number), "GET", &target, &Value::Null);
    wait_until("the other server to apply the write", timeout, || {
        read(1 - stalled).map(Some)
    })?;
    wait_until("the apply thread to block", timeout, || {
        Ok(shim.is_set("blocked").then_some(()))
    })?;
    ensure!(read(stalled).is_err(), "the apply thread is not stalled");
    Ok(())
}

fn create_session(server: &Server, ttl: Duration) -> Result<String> {
    let body = json!({"TTL": format!("{}s", ttl.as_secs()), "NodeChecks": []});
    let created = manage(server, "PUT", "/v1/session/create", &body)?.json()?;
    Ok(created["ID"]
        .as_str()
        .context("the response has no ID")?
        .to_owned())
}

/// Renews the session through each of `nodes` in turn, for longer than it would live without renewals.
fn keep_renewing(nodes: &[&Server], token: &str, session: &str) -> Result<()> {
    let (from, target) = (Instant::now(), format!("/v1/session/renew/{session}"));
    for node in nodes
        .iter()
        .cycle()
        .take_while(|_| from.elapsed() < LIFETIME * 3 / 2)
    {
        let response = request_with_token(node, token, "PUT", &target, &Value::Null)?;
        let (status, text) = (response.status, response.text());
        ensure!(
            status == 200 && text.contains(session),
            "a renewal through {} returned {status} {text} after {:?}",
            node.node(),
            from.elapsed()
        );
        thread::sleep(RENEW_INTERVAL);
    }
    Ok(())
}

#[test]
fn renewals_do_not_wait_for_the_leaders_apply_thread() -> Result<()> {
    for has_acls in [false, true] {
        with_stallable(0, has_acls, |shim, cluster| {
            let agent = cluster.start_client_agent("web-1")?;
            let (leader, follower) = (cluster.server(0), cluster.server(1));

            let session = stall_leader_after(shim, cluster, || create_session(leader, LIFETIME / 2))?;
            keep_renewing(&[leader, follower, &agent], MANAGEMENT_TOKEN, &session)?;
            shim.set("apply", false)?;

            let info = manage(
                leader,
                "GET",
                &format!("/v1/session/info/{session}"),
                &Value::Null,
            )?;
            ensure!(info.text().contains(&session), "the session has expired");
            Ok(())
        })?;
    }
    Ok(())
}

/// The follower has applied neither the session, nor the creation of one token, nor the deletion of another.
#[test]
fn stalled_follower_forwards_renewals_for_the_leader_to_authorize() -> Result<()> {
    with_stallable(1, true, |shim, cluster| {
        const RULES: &str = r#"session_prefix "" { policy = "write" }"#;
        let (leader, follower) = (cluster.server(0), cluster.server(1));
        let (revoked, accessor) = create_token(leader, "revoked", RULES)?;
        manage(
            follower,
            "GET",
            &format!("/v1/acl/token/{accessor}"),
            &Value::Null,
        )?;

        stall_apply(shim, cluster, 1)?;
        manage(
            leader,
            "DELETE",
            &format!("/v1/acl/token/{accessor}"),
            &Value::Null,
        )?;
        let (token, _) = create_token(leader, "new", RULES)?;
        let session = create_session(leader, LIFETIME / 2)?;

        keep_renewing(&[follower], &token, &session)?;
        let target = format!("/v1/session/renew/{session}");
        for (token, expected) in [
            (&*revoked, "ACL not found"),
            ("", "lacks permission 'session:write'"),
        ] {
            let denied = request_with_token(follower, token, "PUT", &target, &Value::Null)?;
            let (status, text) = (denied.status, denied.text());
            ensure!(status == 403 && text.contains(expected), "{status} {text}");
        }
        shim.set("apply", false)
    })
}

/// With ACLs, the renewal of a fair lock waits for apply before it is proposed, so the eviction must wait too.
#[test]
fn fair_lock_renewed_during_an_apply_stall_is_kept() -> Result<()> {
    with_stallable(0, true, |shim, cluster| {
        let leader = cluster.server(0);
        let target = |ttl: Duration| format!("/mod/v2/lock/l?value=a&ttl={}", ttl.as_secs());

        stall_leader_after(shim, cluster, || {
            manage(leader, "POST", &target(LIFETIME), &Value::Null)
        })?;
        thread::scope(|scope| {
            let renewal = scope.spawn(|| manage(leader, "PUT", &target(TIMEOUT), &Value::Null));
            thread::sleep(LIFETIME + Duration::from_secs(1));
            shim.set("apply", false)?;
            renewal.join().expect("the renewal thread should not panic")
        })?;

        let holder = manage(leader, "GET", "/mod/v2/lock/l", &Value::Null)?.text();
        ensure!(holder == "a", "the lock is held by {holder:?}");
        Ok(())
    })
}

#[test]
fn stalled_follower_keeps_fair_lock_holders_and_waiters_alive() -> Result<()> {
    with_stallable(1, false, |shim, cluster| {
        let (leader, follower) = (cluster.server(0), cluster.server(1));
        let target = |value: &str| format!("/mod/v2/lock/l?value={value}&ttl={}", LIFETIME.as_secs());
        stall_apply(shim, cluster, 1)?;
        manage(leader, "POST", &target("holder"), &Value::Null)?;
        let mut waiter = follower.client().connect()?;
        write!(
            waiter,
            "POST {} HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n\r\n",
            target("waiter")
        )?;

        let from = Instant::now();
        while from.elapsed() < LIFETIME * 3 / 2 {
            manage(follower, "PUT", &target("holder"), &Value::Null)?;
            thread::sleep(RENEW_INTERVAL);
        }

        manage(leader, "DELETE", "/mod/v2/lock/l?value=holder", &Value::Null)?;
        let holder = leader.get("/mod/v2/lock/l")?.text();
        ensure!(holder == "waiter", "the lock is held by {holder:?}");
        shim.set("apply", false)
    })
}

/// C source of an `LD_PRELOAD` library that adds 2 s to every fsync while the `slow` flag is set.
const SLOW_FSYNC_SHIM: &str = r#"
static int slowly(const char *name, int fd) {
    if (is_on("slow")) sleep(2);
    return ((int (*)(int))dlsym(RTLD_NEXT, name))(fd);
}

int fsync(int fd) { return slowly("fsync", fd); }
int fdatasync(int fd) { return slowly("fdatasync", fd); }
"#;

#[test]
fn session_expires_on_time_while_writers_saturate_a_slow_disk() -> Result<()> {
    const WRITERS: usize = 110;
    const TTL: Duration = Duration::from_secs(10);
    with_shim(SLOW_FSYNC_SHIM, Cluster::new(1, 1)?, |disk, cluster| {
        cluster.launch_with(0, |options| options.env = disk.env())?;
        cluster.start()?;
        let (server, stop) = (cluster.server(0), &AtomicBool::new(false));
        disk.set("slow", true)?;
        let info = format!("/v1/session/info/{}?stale", create_session(server, TTL)?);

        thread::scope(|scope| {
            for n in 0..WRITERS {
                scope.spawn(move || {
                    let (mut client, value) = (server.client().with_timeout(TIMEOUT), vec![b'v'; 500_000]);
                    while !stop.load(Ordering::Relaxed) {
                        // The server rejects most writes. Pause, so that the retries do not use all CPUs.
                        let _ = client.put(&format!("/v1/kv/large/{n}"), &value);
                        thread::sleep(Duration::from_millis(500));
                    }
                });
            }
            let expired = wait_until("the session to expire", 3 * TTL, || {
                Ok(server
                    .get(&info)?
                    .json()?
                    .as_array()
                    .filter(|rows| rows.is_empty())
                    .map(drop))
            });
            let written = server.get("/v1/kv/large/?keys&stale");
            stop.store(true, Ordering::Relaxed);
            disk.set("slow", false)?;
            ensure!(written?.status == 200, "no write succeeded on the slow disk");
            expired
        })
    })
}

#[test]
fn failover_neither_restarts_nor_shortens_lock_delays_and_key_ttls() -> Result<()> {
    const DURATION: Duration = Duration::from_secs(15);
    const FAILOVER_AFTER: Duration = Duration::from_secs(10);
    with_cluster(3, |cluster| {
        let leader = cluster.await_leader(&[0, 1, 2])?;
        let survivor = cluster.others(leader)[0];
        let server = cluster.server(survivor);
        let holder = server.create_session(r#"{"LockDelay":"15s","NodeChecks":[]}"#)?;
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
        ensure!(server.put("/v1/kv/brief?ttl=15s", "")?.is_true());

        thread::sleep(FAILOVER_AFTER);
        cluster.server_mut(leader).kill()?;
        let (server, mut delay, mut ttl) = (cluster.server(survivor), None, None);
        let ended = wait_until("the lock-delay and the TTL to end", TIMEOUT, || {
            if server.put(&format!("/v1/kv/lock?acquire={next}"), "")?.is_true() {
                delay.get_or_insert(from.elapsed());
            }
            if server.get("/v1/kv/brief")?.status == 404 {
                ttl.get_or_insert(from.elapsed());
            }
            Ok(delay.zip(ttl))
        })?;

        let expected = DURATION..DURATION + FAILOVER_AFTER;
        ensure!(
            expected.contains(&ended.0) && expected.contains(&ended.1),
            "the lock-delay and the TTL of {DURATION:?} ended after {ended:?}"
        );
        Ok(())
    })
}
