//! Blocking queries: which changes wake a query, and which do not.

use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use lictor_tests::{Response, Server, exchange};
use serde_json::json;

fn join_query(watch: JoinHandle<Result<Response>>) -> Result<Response> {
    watch.join().map_err(|_| anyhow!("the watcher thread panicked"))?
}

/// Starts a blocking query at the current index of `path`, and returns after a later request has completed.
/// The query has usually begun to wait by then, and its index makes it report the next change in any case.
fn start_query(server: &Server, path: &str) -> Result<(u64, JoinHandle<Result<Response>>)> {
    let index = server.get(path)?.index()?;
    let separator = if path.contains('?') { '&' } else { '?' };
    let mut stream = server.send_get(&format!("{path}{separator}index={index}&wait=60s"))?;
    stream.set_read_timeout(Some(Duration::from_secs(120)))?;
    server.get(path)?;
    Ok((index, std::thread::spawn(move || exchange(&mut stream, b""))))
}

#[test]
fn write_wakes_query_with_new_value() -> Result<()> {
    let server = Server::start()?;
    server.put("/v1/kv/k", "old")?;
    let (index, watch) = start_query(&server, "/v1/kv/k")?;

    server.put("/v1/kv/k", "new")?;

    let response = join_query(watch)?;
    assert_eq!(response.value()?, b"new");
    assert!(response.index()? > index);
    // The header is set even though this server has not served a `?stale` read yet.
    assert_eq!(response.header("X-Consul-Knownleader"), Some("true"));
    Ok(())
}

#[test]
fn unrelated_and_no_op_writes_do_not_wake_query() -> Result<()> {
    let server = Server::start()?;
    server.put("/v1/kv/k", "old")?;
    let (_, watch) = start_query(&server, "/v1/kv/k")?;

    for key in ["j", "k/below", "kk", "l"] {
        server.put(&format!("/v1/kv/{key}"), "x")?;
    }
    assert!(
        server.put("/v1/kv/k", "old")?.is_true(),
        "rewriting the same value should succeed"
    );
    assert!(server.put("/v1/kv/k?cas=1", "x")?.is_false());
    server.put("/v1/txn", json!([{"KV": {"Verb": "set", "Key": "k", "Value": "dg=="}}, {"KV": {"Verb": "get", "Key": "missing"}}]).to_string())?;
    let before = server.get("/v1/kv/k")?.index()?;
    server.put("/v1/kv/k", "new")?;

    let response = join_query(watch)?;
    assert_eq!(
        response.value()?,
        b"new",
        "the query should block until the value changes"
    );
    assert!(response.index()? > before);
    Ok(())
}

#[test]
fn delete_wakes_query_with_404() -> Result<()> {
    let server = Server::start()?;
    server.put("/v1/kv/k", "x")?;
    let (index, watch) = start_query(&server, "/v1/kv/k")?;

    server.delete("/v1/kv/k")?;

    let response = join_query(watch)?;
    assert_eq!(response.status, 404);
    assert!(response.index()? > index);
    Ok(())
}

#[test]
fn list_query_wakes_on_any_change_under_its_prefix() -> Result<()> {
    let server = Server::start()?;
    server.put("/v1/kv/p/a", "1")?;

    let (_, query) = start_query(&server, "/v1/kv/p/?keys")?;
    server.put("/v1/kv/p/a", "2")?;
    assert_eq!(
        join_query(query)?.json()?,
        json!(["p/a"]),
        "a value change should wake a ?keys query too"
    );

    let (_, query) = start_query(&server, "/v1/kv/p/?recurse")?;
    server.put("/v1/kv/p/b/c", "3")?;
    assert_eq!(join_query(query)?.json()?.as_array().map(Vec::len), Some(2));

    let (_, query) = start_query(&server, "/v1/kv/p/?recurse")?;
    server.delete("/v1/kv/p/?recurse")?;
    assert_eq!(join_query(query)?.status, 404);
    Ok(())
}

#[test]
fn acquire_release_and_session_destroy_wake_query() -> Result<()> {
    let server = Server::start()?;
    let session = server.create_session(r#"{"LockDelay":"0s"}"#)?;
    server.put("/v1/kv/l", "free")?;

    let (_, query) = start_query(&server, "/v1/kv/l")?;
    server.put(&format!("/v1/kv/l?acquire={session}"), "free")?;
    assert_eq!(join_query(query)?.entry()?["Session"], json!(session));

    let (_, query) = start_query(&server, "/v1/kv/l")?;
    server.put(&format!("/v1/kv/l?release={session}"), "free")?;
    assert!(join_query(query)?.entry()?.get("Session").is_none());

    server.put(&format!("/v1/kv/l?acquire={session}"), "free")?;
    let (_, query) = start_query(&server, "/v1/kv/l")?;
    server.put(&format!("/v1/session/destroy/{session}"), "")?;
    assert!(join_query(query)?.entry()?.get("Session").is_none());
    Ok(())
}

#[test]
fn session_destroy_deletes_its_keys_and_wakes_queries() -> Result<()> {
    let server = Server::start()?;
    let session = server.create_session(r#"{"Behavior":"delete"}"#)?;
    server.put(&format!("/v1/kv/l?acquire={session}"), "x")?;
    let (_, key_query) = start_query(&server, "/v1/kv/l")?;
    let (_, session_query) = start_query(&server, &format!("/v1/session/info/{session}"))?;

    server.put(&format!("/v1/session/destroy/{session}"), "")?;

    assert_eq!(join_query(key_query)?.status, 404);
    assert_eq!(join_query(session_query)?.json()?, json!([]));
    Ok(())
}

#[test]
fn timed_out_query_returns_same_index() -> Result<()> {
    let server = Server::start()?;
    server.put("/v1/kv/k", "x")?;
    let index = server.get("/v1/kv/k")?.index()?;

    let start = Instant::now();
    let response = server.get(&format!("/v1/kv/k?index={index}&wait=1s"))?;

    let took = start.elapsed();
    assert_eq!((response.status, response.index()?), (200, index));
    assert!(
        took >= Duration::from_secs(1) && took < Duration::from_secs(10),
        "{took:?}"
    );
    Ok(())
}

/// A blocking query returns immediately if its `?index` is not above the index up to which tombstones have
/// been garbage-collected, because the client may have missed a delete.
#[test]
fn index_1_on_missing_key_returns_immediately() -> Result<()> {
    let server = Server::start()?;
    server.put("/v1/kv/other", "x")?;

    // The client would time out if the query waited.
    let response = server.get("/v1/kv/missing?index=1&wait=10m")?;

    assert_eq!(response.status, 404);
    Ok(())
}

#[test]
fn zero_or_old_index_never_blocks() -> Result<()> {
    let server = Server::start()?;
    server.put("/v1/kv/k", "x")?;
    server.put("/v1/kv/k", "y")?;
    let index = server.get("/v1/kv/k")?.index()?;

    // The client would time out if a query waited.
    for old_index in ["0".to_owned(), String::new(), (index - 1).to_string()] {
        assert_eq!(
            server
                .get(&format!("/v1/kv/k?index={old_index}&wait=10m"))?
                .value()?,
            b"y"
        );
    }

    assert_eq!(server.get("/v1/kv/k?index=x")?.status, 400);
    assert_eq!(server.get("/v1/kv/k?index=1&wait=10")?.status, 400);
    Ok(())
}

/// A client that always passes the last index reaches the final value, and never gets the same index twice.
#[test]
fn watch_loop_sees_increasing_indexes_and_final_value() -> Result<()> {
    let server = Server::start()?;
    server.put("/v1/kv/k", "0")?;

    std::thread::scope(|scope| {
        let writer = scope.spawn(|| -> Result<()> {
            let mut client = server.client();
            for n in 1..=500 {
                client.put("/v1/kv/k", n.to_string())?;
            }
            Ok(())
        });
        let mut client = server.client();
        let (mut index, mut last) = (0, 0);
        while last < 500 {
            let response = client.get(&format!("/v1/kv/k?index={index}&wait=20s"))?;
            let value = String::from_utf8(response.value()?)?.parse::<u32>()?;
            assert!(
                response.index()? > index,
                "the query returned without a newer index at value {value}"
            );
            assert!(value > last || last == 0);
            (index, last) = (response.index()?, value);
        }
        writer.join().map_err(|_| anyhow!("a client thread panicked"))?
    })
}

#[test]
fn write_wakes_hundreds_of_queries_on_one_key() -> Result<()> {
    let server = Server::start_with(lictor_tests::ServerOptions {
        hcl: "limits {\n http_max_conns_per_client = 2000\n}\n".to_owned(),
        ..Default::default()
    })?;
    server.put("/v1/kv/k", "old")?;
    let index = server.get("/v1/kv/k")?.index()?;
    let watches: Vec<_> = (0..400)
        .map(|_| server.spawn_get(format!("/v1/kv/k?index={index}&wait=60s")))
        .collect();
    server.await_waiting_requests(400)?;

    server.put("/v1/kv/k", "new")?;

    for watch in watches {
        assert_eq!(join_query(watch)?.value()?, b"new");
    }
    Ok(())
}

/// A blocking query on a prefix without keys must return when other keys change. Spring Cloud Consul clients
/// poll their prefixes one after another, and would otherwise be stuck on the empty one.
#[test]
fn query_on_empty_prefix_wakes_on_other_writes() -> Result<()> {
    let server = Server::start()?;
    server.put("/v1/kv/config/a/x", "1")?;
    let absent = server.get("/v1/kv/config/b/?recurse")?;
    ensure!(absent.status == 404, "{}", absent.status);
    let index = absent.index()?;
    let watch = server.spawn_get(format!("/v1/kv/config/b/?recurse&index={index}&wait=10m"));
    server.await_waiting_requests(1)?;

    server.put("/v1/kv/config/a/x", "2")?;
    let response = watch
        .join()
        .map_err(|_| anyhow::anyhow!("a client thread panicked"))??;

    ensure!(response.status == 404 && response.index()? > index);
    Ok(())
}

/// Checks only a lower bound on the younger watcher's delay, because load on the machine can lengthen a delay but never
/// shorten it.
#[test]
fn oldest_watcher_of_a_released_or_deleted_lock_gets_a_head_start() -> Result<()> {
    if lictor_tests::is_consul()? {
        return lictor_tests::skip("Consul wakes all watchers at once");
    }
    let server = Server::start()?;
    let (session, mut client) = (server.create_session("{}")?, server.client());
    for (method, target) in [
        ("PUT", format!("/v1/kv/lock?release={session}")),
        ("DELETE", "/v1/kv/lock".to_owned()),
    ] {
        for _ in 0..20 {
            ensure!(
                client
                    .put(&format!("/v1/kv/lock?acquire={session}"), "")?
                    .is_true()
            );
            let query = format!("/v1/kv/lock?index={}", client.get("/v1/kv/lock")?.index()?);
            server.await_waiting_requests(0)?;
            let oldest = server.spawn_get(query.clone());
            server.await_waiting_requests(1)?;
            let mut younger = server.send_get(&query)?;
            server.await_waiting_requests(2)?;

            let released = Instant::now();
            ensure!(client.request(method, &target, &[], b"")?.is_true());
            let response = exchange(&mut younger, b"")?;

            let took = released.elapsed();
            ensure!(
                took >= Duration::from_millis(4),
                "the younger watcher responded after {took:?}"
            );
            assert_eq!(response.text(), join_query(oldest)?.text());
            ensure!(!response.text().contains(&session));
        }
    }
    Ok(())
}
