//! KV locks: `acquire`, `release` and lock-delay.

use std::time::{Duration, Instant};

use anyhow::Result;
use lictor_tests::{Server, wait_until};
use serde_json::json;

const NO_DELAY: &str = r#"{"LockDelay":"0s"}"#;

#[test]
fn lock_has_one_holder_until_released() -> Result<()> {
    let server = Server::start()?;
    let (a, b) = (server.create_session(NO_DELAY)?, server.create_session(NO_DELAY)?);

    assert!(server.put(&format!("/v1/kv/l?acquire={a}"), "a")?.is_true());
    assert!(server.put(&format!("/v1/kv/l?acquire={b}"), "b")?.is_false());
    assert!(server.put(&format!("/v1/kv/l?release={b}"), "b")?.is_false());
    let held = server.get("/v1/kv/l")?;
    assert_eq!(
        (
            held.value()?,
            &held.entry()?["Session"],
            &held.entry()?["LockIndex"]
        ),
        (b"a".to_vec(), &json!(a), &json!(1))
    );
    assert!(server.put(&format!("/v1/kv/l?release={a}"), "bye")?.is_true());
    assert!(server.put(&format!("/v1/kv/l?acquire={b}"), "b")?.is_true());

    let entry = server.get("/v1/kv/l")?.entry()?;
    assert_eq!((&entry["Session"], &entry["LockIndex"]), (&json!(b), &json!(2)));
    Ok(())
}

#[test]
fn reacquire_keeps_lock_index_and_can_change_value() -> Result<()> {
    let server = Server::start()?;
    let session = server.create_session(NO_DELAY)?;
    let acquire = format!("/v1/kv/l?acquire={session}");

    assert!(server.put(&acquire, "one")?.is_true());
    let first = server.get("/v1/kv/l")?.index()?;
    assert!(server.put(&acquire, "one")?.is_true());
    assert_eq!(
        server.get("/v1/kv/l")?.index()?,
        first,
        "an identical reacquire should not change the index"
    );
    assert!(server.put(&acquire, "two")?.is_true());

    let response = server.get("/v1/kv/l")?;
    assert_eq!(
        (response.value()?, &response.entry()?["LockIndex"]),
        (b"two".to_vec(), &json!(1))
    );
    Ok(())
}

#[test]
fn acquire_with_invalid_session_returns_consul_error() -> Result<()> {
    let server = Server::start()?;
    let destroyed = server.create_session(NO_DELAY)?;
    server.put(&format!("/v1/session/destroy/{destroyed}"), "")?;

    for (session, text) in [
        (
            destroyed.as_str(),
            format!("raft apply failed: invalid session \"{destroyed}\""),
        ),
        ("junk", "raft apply failed: invalid session \"junk\"".to_owned()),
        ("", "raft apply failed: missing session".to_owned()),
    ] {
        let response = server.put(&format!("/v1/kv/l?acquire={session}"), "x")?;
        assert_eq!(response.status, 500);
        assert!(response.text().contains(&text), "{}", response.text());
    }
    assert!(
        server
            .put(&format!("/v1/kv/l?release={destroyed}"), "x")?
            .is_false()
    );
    assert_eq!(server.get("/v1/kv/l")?.status, 404);
    Ok(())
}

#[test]
fn plain_write_to_locked_key_keeps_the_holder() -> Result<()> {
    let server = Server::start()?;
    let session = server.create_session(NO_DELAY)?;
    server.put(&format!("/v1/kv/l?acquire={session}"), "mine")?;

    assert!(server.put("/v1/kv/l", "theirs")?.is_true());

    let response = server.get("/v1/kv/l")?;
    assert_eq!(
        (response.value()?, &response.entry()?["Session"]),
        (b"theirs".to_vec(), &json!(session))
    );
    assert_eq!(response.entry()?["LockIndex"], json!(0));
    Ok(())
}

/// As in Consul, session lookup is case-insensitive, but a key stores the ID as the client wrote it, and a
/// release must match it exactly.
#[test]
fn session_id_is_looked_up_in_any_case_and_stored_verbatim() -> Result<()> {
    let server = Server::start()?;
    let session = server.create_session(NO_DELAY)?;
    let uppercase = session.to_uppercase();

    assert!(
        server
            .put(&format!("/v1/kv/l?acquire={uppercase}"), "x")?
            .is_true()
    );

    assert_eq!(server.get("/v1/kv/l")?.entry()?["Session"], json!(uppercase));
    assert!(
        server
            .put(&format!("/v1/kv/l?release={session}"), "x")?
            .is_false()
    );
    assert!(
        server
            .put(&format!("/v1/kv/l?release={uppercase}"), "x")?
            .is_true()
    );
    Ok(())
}

#[test]
fn lock_delay_blocks_only_acquires_until_it_expires() -> Result<()> {
    let server = Server::start()?;
    let (old, new) = (
        server.create_session(r#"{"LockDelay":"2s"}"#)?,
        server.create_session(NO_DELAY)?,
    );
    server.put(&format!("/v1/kv/l?acquire={old}"), "old")?;

    let destroyed_at = Instant::now();
    server.put(&format!("/v1/session/destroy/{old}"), "")?;
    let acquire = format!("/v1/kv/l?acquire={new}");
    assert!(server.put(&acquire, "new")?.is_false());
    assert!(server.put("/v1/kv/l", "plain")?.is_true());
    let txn = json!([{"KV": {"Verb": "lock", "Key": "l", "Value": "dg==", "Session": new}}]).to_string();
    let rejected = server.put("/v1/txn", txn)?;
    assert_ne!(rejected.status, 200, "{}", rejected.text());
    wait_until("the lock-delay to expire", Duration::from_secs(10), || {
        Ok(server.put(&acquire, "new")?.is_true().then_some(()))
    })?;

    let took = destroyed_at.elapsed();
    assert!(took >= Duration::from_millis(1_900), "{took:?}");
    Ok(())
}

#[test]
fn explicit_release_starts_no_lock_delay() -> Result<()> {
    let server = Server::start()?;
    let (a, b) = (server.create_session("")?, server.create_session("")?);
    server.put(&format!("/v1/kv/l?acquire={a}"), "a")?;

    server.put(&format!("/v1/kv/l?release={a}"), "a")?;
    server.put(&format!("/v1/session/destroy/{a}"), "")?;

    assert!(server.put(&format!("/v1/kv/l?acquire={b}"), "b")?.is_true());
    Ok(())
}

#[test]
fn deleting_locked_key_releases_the_lock() -> Result<()> {
    let server = Server::start()?;
    let (a, b) = (server.create_session("")?, server.create_session("")?);
    server.put(&format!("/v1/kv/l?acquire={a}"), "a")?;

    assert!(server.delete("/v1/kv/l")?.is_true());

    assert!(server.put(&format!("/v1/kv/l?acquire={b}"), "b")?.is_true());
    assert_eq!(server.get("/v1/kv/l")?.entry()?["LockIndex"], json!(1));
    Ok(())
}

#[test]
fn exactly_one_concurrent_acquire_succeeds() -> Result<()> {
    let server = Server::start()?;
    let sessions = (0..16)
        .map(|_| server.create_session(NO_DELAY))
        .collect::<Result<Vec<_>>>()?;

    let winners: Vec<&String> = std::thread::scope(|scope| {
        let server = &server;
        let attempts: Vec<_> = sessions
            .iter()
            .map(|id| {
                (
                    id,
                    scope.spawn(move || server.put(&format!("/v1/kv/l?acquire={id}"), id)),
                )
            })
            .collect();
        attempts
            .into_iter()
            .filter_map(|(id, t)| t.join().ok()?.ok()?.is_true().then_some(id))
            .collect()
    });

    let holder = server.get("/v1/kv/l")?.entry()?["Session"].clone();
    assert_eq!(json!(winners), json!([holder]));
    Ok(())
}
