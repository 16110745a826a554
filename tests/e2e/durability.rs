//! Durability: a restart preserves all keys, indexes, sessions and locks.

use std::time::{Duration, Instant};

use anyhow::Result;
use lictor_tests::{Server, skip, wait_until};
use rustix::process::Signal;
use serde_json::{Value, json};

/// IDs of the sessions that `fill` creates: a lock holder with a lock-delay, a contender, and a session with
/// a TTL.
struct TestSessions {
    holder: String,
    contender: String,
    ttl: String,
}

fn fill(server: &Server) -> Result<TestSessions> {
    for n in 0..50 {
        server.put(&format!("/v1/kv/keep/{n:02}?flags={n}"), format!("value {n}"))?;
    }
    server.delete("/v1/kv/keep/49")?;
    server.put("/v1/kv/tree/a", "x")?;
    server.delete("/v1/kv/tree?recurse")?;
    let sessions = TestSessions {
        holder: server.create_session(r#"{"Name":"holder","LockDelay":"7s"}"#)?,
        contender: server.create_session(r#"{"LockDelay":"0s"}"#)?,
        ttl: server.create_session(r#"{"TTL":"30s","Behavior":"delete"}"#)?,
    };
    server.put(&format!("/v1/kv/lock/held?acquire={}", sessions.holder), "mine")?;
    server.put(&format!("/v1/kv/lock/ttl?acquire={}", sessions.ttl), "mine")?;
    Ok(sessions)
}

/// Returns all keys and sessions that a client can read, with their indexes.
fn visible_state(server: &Server) -> Result<Value> {
    let rows = server.get("/v1/kv/?recurse")?;
    let tree = server.get("/v1/kv/tree?recurse")?;
    let sessions = server.get("/v1/session/list")?;
    Ok(json!([
        rows.json()?,
        rows.index()?,
        tree.index()? > 0,
        sessions.json()?
    ]))
}

#[test]
fn sigkill_preserves_keys_indexes_sessions_and_locks() -> Result<()> {
    let mut server = Server::start()?;
    let sessions = fill(&server)?;
    let before = visible_state(&server)?;

    server.crash_and_restart()?;

    assert_eq!(visible_state(&server)?, before);
    assert!(
        server
            .put(&format!("/v1/kv/lock/held?acquire={}", sessions.contender), "x")?
            .is_false()
    );
    assert!(
        server
            .put(&format!("/v1/kv/lock/held?release={}", sessions.holder), "x")?
            .is_true()
    );
    assert_eq!(
        server
            .put(&format!("/v1/session/renew/{}", sessions.ttl), "")?
            .status,
        200
    );
    let newest = before[1].as_u64().unwrap_or(u64::MAX);
    server.put("/v1/kv/new", "x")?;
    assert!(server.get("/v1/kv/new")?.index()? > newest);
    Ok(())
}

#[test]
fn graceful_shutdown_preserves_state() -> Result<()> {
    let mut server = Server::start()?;
    fill(&server)?;
    let before = visible_state(&server)?;

    server.signal(Signal::INT)?;
    server.await_exit()?;
    server.relaunch()?;
    server.await_ready()?;

    assert_eq!(visible_state(&server)?, before);
    Ok(())
}

/// Lock-delays are part of the replicated state. One that is active during a crash continues after the
/// restart, and then expires.
#[test]
fn lock_delay_survives_crash() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul keeps lock-delays only in memory");
    }
    let mut server = Server::start()?;
    let sessions = fill(&server)?;
    let destroyed_at = Instant::now();
    server.put(&format!("/v1/session/destroy/{}", sessions.holder), "")?;

    server.crash_and_restart()?;

    let acquire = format!("/v1/kv/lock/held?acquire={}", sessions.contender);
    wait_until("the lock-delay to expire", Duration::from_secs(20), || {
        Ok(server.put(&acquire, "x")?.is_true().then_some(()))
    })?;
    assert!(destroyed_at.elapsed() > Duration::from_millis(6_900));
    Ok(())
}

#[test]
fn repeated_restarts_preserve_state() -> Result<()> {
    let mut server = Server::start()?;
    fill(&server)?;
    let before = visible_state(&server)?;

    let restarts = if lictor_tests::is_consul()? { 1 } else { 10 };
    for _ in 0..restarts {
        server.crash_and_restart()?;
        assert_eq!(visible_state(&server)?, before);
    }
    Ok(())
}

/// A server restart counts as a session renewal: each session expires twice its TTL after the restart.
#[test]
fn restart_resets_session_ttls() -> Result<()> {
    let mut server = Server::start()?;
    let session = server.create_session(r#"{"TTL":"10s","LockDelay":"0s"}"#)?;
    server.put(&format!("/v1/kv/l?acquire={session}"), "x")?;

    server.kill()?;
    let killed_at = Instant::now();
    server.relaunch()?;
    server.await_ready()?;
    let ready = Instant::now();
    let index = server.get("/v1/kv/l")?.index()?;
    let watch = server.spawn_get(format!("/v1/kv/l?index={index}&wait=100s"));
    let response = watch
        .join()
        .map_err(|_| anyhow::anyhow!("a client thread panicked"))??;

    assert!(response.entry()?.get("Session").is_none());
    assert!(
        killed_at.elapsed() >= Duration::from_secs(20),
        "the session expired too early, {:?} after the crash",
        killed_at.elapsed()
    );
    assert!(
        ready.elapsed() <= Duration::from_secs(60),
        "the session expired too late, {:?} after the restart",
        ready.elapsed()
    );
    Ok(())
}
