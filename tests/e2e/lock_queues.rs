//! Lock queues: with `?acquire=SESSION&queue`, sessions wait for a key's lock in FIFO order.

use std::io::Write as _;
use std::net::TcpStream;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use lictor_tests::{Response, Server, ServerOptions, is_consul, skip, wait_until};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(60);
const NO_DELAY: &str = r#"{"LockDelay":"0s"}"#;

fn with_server(test: impl FnOnce(&mut Server) -> Result<()>) -> Result<()> {
    if is_consul()? {
        return skip("Consul has no lock queues");
    }
    let options = ServerOptions {
        hcl: "limits { http_max_conns_per_client = 5000 }".to_owned(),
        ..ServerOptions::default()
    };
    test(&mut Server::start_with(options)?)
}

fn lock_info(server: &Server) -> Result<Value> {
    let locks = server.get("/v1/locks")?.json()?;
    let mut locks = locks
        .as_array()
        .context("the response is not a JSON array")?
        .iter();
    Ok(locks
        .rfind(|lock| lock["Key"] == "l")
        .cloned()
        .unwrap_or_default())
}

fn await_lock_queue(server: &Server, sessions: &[&str]) -> Result<()> {
    wait_until(&format!("the lock queue to be {sessions:?}"), TIMEOUT, || {
        let found = lock_info(server)?;
        let waiters = found["Waiting"].as_array().cloned().unwrap_or_default();
        ensure!(waiters == sessions, "{found}");
        Ok(Some(()))
    })
}

/// A blocking acquire request that runs on a background thread.
struct PendingAcquire(JoinHandle<Result<Response>>);

impl PendingAcquire {
    fn spawn(server: &Server, session: &str, value: &str, extra_query: &str) -> Self {
        let mut client = server.client().with_timeout(Duration::from_secs(300));
        let target = format!("/v1/kv/l?acquire={session}&queue&wait=120s{extra_query}");
        let value = value.to_owned();
        Self(thread::spawn(move || client.put(&target, value)))
    }

    fn join(self) -> Result<Response> {
        self.0.join().map_err(|_| anyhow!("the client thread panicked"))?
    }

    fn is_finished(&self) -> bool {
        self.0.is_finished()
    }
}

/// Adds the sessions to the lock queue in order. Each uses its session ID as the value.
fn enqueue_all<'a>(server: &Server, sessions: &[&'a str]) -> Result<Vec<(&'a str, PendingAcquire)>> {
    let mut waiting = Vec::new();
    for (at, session) in sessions.iter().enumerate() {
        waiting.push((*session, PendingAcquire::spawn(server, session, session, "")));
        await_lock_queue(server, &sessions[..=at])?;
    }
    Ok(waiting)
}

fn create_sessions<const N: usize>(server: &Server) -> Result<[String; N]> {
    let ids: Vec<_> = (0..N)
        .map(|_| server.create_session(NO_DELAY))
        .collect::<Result<_>>()?;
    ids.try_into()
        .map_err(|_| anyhow!("wrong number of sessions created"))
}

fn send_acquire(server: &Server, session: &str) -> Result<TcpStream> {
    let mut stream = server.client().connect()?;
    let token = server.client().token_header();
    let head = format!(
        "PUT /v1/kv/l?acquire={session}&queue HTTP/1.1\r\nHost: x\r\n{token}Content-Length: 1\r\n\r\nv"
    );
    stream.write_all(head.as_bytes())?;
    Ok(stream)
}

#[test]
fn waiters_acquire_in_order_with_their_values() -> Result<()> {
    with_server(|server| {
        let ids: [String; 4] = create_sessions(server)?;
        let [first, rest @ ..] = &ids;
        ensure!(
            server
                .put(&format!("/v1/kv/l?acquire={first}&queue"), "free")?
                .is_true()
        );
        let waiters = enqueue_all(server, &rest.each_ref().map(String::as_str))?;
        let mut holder = first.as_str();

        for (at, (next, pending)) in waiters.into_iter().enumerate() {
            ensure!(!pending.is_finished());
            let release = server.put(&format!("/v1/kv/l?release={holder}"), "gone")?;
            ensure!(release.is_true());
            let current = server.get("/v1/kv/l")?;
            let entry = current.entry()?;
            assert_eq!(
                (&entry["Session"], &entry["LockIndex"]),
                (&json!(next), &json!(at + 2))
            );
            assert_eq!(current.value()?, next.as_bytes());
            assert!(pending.join()?.is_true());
            holder = next;
        }
        assert!(server.put(&format!("/v1/kv/l?release={holder}"), "")?.is_true());
        Ok(())
    })
}

#[test]
fn plain_acquire_does_not_bypass_the_queue() -> Result<()> {
    with_server(|server| {
        let first = server.create_session(r#"{"LockDelay":"3s"}"#)?;
        let [second, other] = &create_sessions(server)?;
        server.put(&format!("/v1/kv/l?acquire={first}"), "v")?;
        let pending = enqueue_all(server, &[second])?.remove(0).1;

        let destroyed_at = Instant::now();
        server.put(&format!("/v1/session/destroy/{first}"), "")?;
        wait_until("the lock to be granted to the first waiter", TIMEOUT, || {
            let rejected = server.put(&format!("/v1/kv/l?acquire={other}&explain"), "mine")?;
            ensure!(rejected.is_false(), "a plain acquire bypassed the lock queue");
            let reason = rejected.header("X-Lictor-Refused").unwrap_or_default().to_owned();
            let known_reasons = ["lock-delay; ", "queued; waiting=1", "held; session="];
            ensure!(
                known_reasons.iter().any(|known| reason.starts_with(known)),
                "{reason}"
            );
            Ok(reason.starts_with("held").then_some(()))
        })?;

        assert!(pending.join()?.is_true());
        assert!(
            destroyed_at.elapsed() >= Duration::from_secs(3),
            "the waiter should not acquire the lock during the lock-delay"
        );
        assert_eq!(lock_info(server)?["Session"], json!(second));
        Ok(())
    })
}

#[test]
fn timed_out_waiter_gets_reason_and_is_removed() -> Result<()> {
    with_server(|server| {
        let [first, second] = &create_sessions(server)?;
        server.put(&format!("/v1/kv/l?acquire={first}"), "v")?;
        let start = Instant::now();

        let rejected = server.put(
            &format!("/v1/kv/l?acquire={second}&queue&wait=1s&explain"),
            "mine",
        )?;

        assert!(rejected.is_false(), "{} {}", rejected.status, rejected.text());
        assert!(start.elapsed() >= Duration::from_secs(1));
        assert_eq!(
            rejected.header("X-Lictor-Refused"),
            Some(&format!("held; session={first}")[..])
        );
        await_lock_queue(server, &[])?;
        server.put(&format!("/v1/kv/l?release={first}"), "free")?;
        let current = server.get("/v1/kv/l")?;
        assert_eq!(
            (current.value()?, current.entry()?.get("Session")),
            (b"free".to_vec(), None)
        );
        Ok(())
    })
}

#[test]
fn waiter_is_removed_when_client_disconnects() -> Result<()> {
    with_server(|server| {
        let [first, disconnecting, third] = &create_sessions(server)?;
        server.put(&format!("/v1/kv/l?acquire={first}"), "v")?;
        let stream = send_acquire(server, disconnecting)?;
        await_lock_queue(server, &[disconnecting])?;
        let pending = PendingAcquire::spawn(server, third, "third", "");
        await_lock_queue(server, &[disconnecting, third])?;

        drop(stream);

        await_lock_queue(server, &[third])?;
        server.put(&format!("/v1/kv/l?release={first}"), "")?;
        assert!(pending.join()?.is_true());
        Ok(())
    })
}

#[test]
fn destroyed_session_leaves_queue_and_passes_lock_to_next_waiter() -> Result<()> {
    with_server(|server| {
        let [first, destroyed, third] = &create_sessions(server)?;
        server.put(&format!("/v1/kv/l?acquire={first}"), "v")?;
        let mut waiting = enqueue_all(server, &[destroyed, third])?.into_iter();

        server.put(&format!("/v1/session/destroy/{destroyed}"), "")?;
        let response = waiting.next().context("the first waiter is missing")?.1.join()?;
        assert_eq!(
            (response.status, response.text()),
            (500, format!("raft apply failed: invalid session \"{destroyed}\""))
        );
        server.put(&format!("/v1/session/destroy/{first}"), "")?;

        assert!(
            waiting
                .next()
                .context("the second waiter is missing")?
                .1
                .join()?
                .is_true()
        );
        assert_eq!(lock_info(server)?["Session"], json!(third));
        Ok(())
    })
}

#[test]
fn grant_is_explained_and_delete_passes_lock_on() -> Result<()> {
    with_server(|server| {
        let [first, second, third] = &create_sessions(server)?;
        server.put(&format!("/v1/kv/l?acquire={first}"), "v")?;
        let pending = PendingAcquire::spawn(server, second, "second", "&explain");
        await_lock_queue(server, &[second])?;
        server.put(&format!("/v1/kv/l?release={first}"), "")?;
        let response = pending.join()?;
        assert_eq!(response.header("X-Lictor-Lock-Index"), Some("2"));
        let current = server.get("/v1/kv/l")?.entry()?["ModifyIndex"].to_string();
        assert_eq!(response.header("X-Lictor-Modify-Index"), Some(&current[..]));
        let pending = enqueue_all(server, &[third])?.remove(0).1;

        assert!(server.delete("/v1/kv/l?recurse")?.is_true());

        assert!(pending.join()?.is_true());
        assert_eq!(server.get("/v1/kv/l")?.value()?, third.as_bytes());
        Ok(())
    })
}

#[test]
fn invalid_queue_requests_are_rejected_without_changes() -> Result<()> {
    with_server(|server| {
        for (query, status) in [
            ("queue", 400),
            ("queue&release=x", 400),
            ("queue&acquire=x&cas=1", 400),
            ("queue&acquire=x&ttl=5s", 400),
            ("queue&acquire=x&wait=junk", 400),
            ("queue&acquire=x", 500),
            ("queue&acquire=", 500),
        ] {
            let response = server.put(&format!("/v1/kv/l?{query}"), "v")?;
            assert_eq!(response.status, status, "{query}: {}", response.text());
        }
        assert_eq!(server.get("/v1/kv/l")?.status, 404);
        Ok(())
    })
}

#[test]
fn lock_queue_survives_crash_for_sessions_that_retry() -> Result<()> {
    with_server(|server| {
        let ids: [String; 3] = create_sessions(server)?;
        let [first, second, third] = ids.each_ref().map(String::as_str);
        server.put(&format!("/v1/kv/l?acquire={first}"), "v")?;
        let lost = enqueue_all(server, &[second, third])?;

        server.crash_and_restart()?;

        for (_, lost) in lost {
            assert!(
                lost.join().is_err(),
                "the request should fail when the server crashes"
            );
        }
        let again = PendingAcquire::spawn(server, second, "again", "");
        wait_until("the session to rejoin the lock queue", TIMEOUT, || {
            let waiters = lock_info(server)?["Waiting"].clone();
            let last = waiters.as_array().and_then(|waiters| waiters.last().cloned());
            Ok((last == Some(json!(second))).then_some(()))
        })?;
        server.put(&format!("/v1/kv/l?release={first}"), "")?;
        assert!(again.join()?.is_true());
        assert_eq!(server.get("/v1/kv/l")?.value()?, b"again");
        // The third session's client does not reconnect, so its place in the lock queue expires.
        await_lock_queue(server, &[])?;
        Ok(())
    })
}

#[test]
fn release_wakes_one_of_many_waiters_with_one_log_entry() -> Result<()> {
    const CLIENTS: usize = 200;
    with_server(|server| {
        let first = server.create_session(NO_DELAY)?;
        server.put(&format!("/v1/kv/l?acquire={first}"), "v")?;
        let mut streams = Vec::new();
        for _ in 0..CLIENTS {
            streams.push(send_acquire(server, &server.create_session(NO_DELAY)?)?);
        }
        let next = wait_until("all sessions to join the lock queue", TIMEOUT, || {
            let found = lock_info(server)?;
            let waiters = found["Waiting"]
                .as_array()
                .context("the lock has no Waiting list")?;
            Ok((waiters.len() == CLIENTS).then(|| waiters[0].clone()))
        })?;
        let write_marker = |value: &str| {
            server.put("/v1/kv/marker", value)?;
            server.get("/v1/kv/marker")?.index()
        };
        let before = write_marker("before")?;

        server.put(&format!("/v1/kv/l?release={first}"), "")?;

        assert_eq!(lock_info(server)?["Session"], next);
        assert_eq!(
            write_marker("after")?,
            before + 2,
            "one entry should lie between the markers"
        );
        // Exactly one connection has a response to read.
        let has_response = |stream: &TcpStream| -> Result<bool> {
            stream.set_nonblocking(true)?;
            let peeked = stream.peek(&mut [0; 1]);
            Ok(peeked.is_ok())
        };
        let count = || {
            streams
                .iter()
                .filter(|s| has_response(s).unwrap_or(false))
                .count()
        };
        wait_until("the next waiter to receive a response", TIMEOUT, || {
            Ok((count() > 0).then_some(()))
        })?;
        assert_eq!(count(), 1);
        Ok(())
    })
}
