//! `/mod/v2/lock` and `/mod/v2/leader`: fair locks (FIFO locks with a TTL) and leader election, following the
//! API of etcd's former lock and leader modules.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use lictor_tests::{Response, Server, ServerOptions, is_consul, skip, wait_until};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(20);
const FORM: (&str, &str) = ("Content-Type", "application/x-www-form-urlencoded");

/// Runs a test on a new server. Skips it for Consul, which has no fair locks.
fn with_server(test: impl FnOnce(&mut Server) -> Result<()>) -> Result<()> {
    if is_consul()? {
        return skip("Consul has no fair locks");
    }
    let options = ServerOptions {
        hcl: "limits { http_max_conns_per_client = 5000 }".to_owned(),
        ..ServerOptions::default()
    };
    test(&mut Server::start_with(options)?)
}

/// Sends a request under `/mod/v2/` with a form body, like `curl -X METHOD URL -d FORM`.
fn mod_request(server: &Server, method: &str, path: &str, form: &str) -> Result<Response> {
    let mut client = server.client().with_timeout(Duration::from_secs(120));
    client.request(method, &format!("/mod/v2/{path}"), &[FORM], form.as_bytes())
}

fn acquire(server: &Server, path: &str, form: &str) -> Result<Response> {
    mod_request(server, "POST", &format!("lock/{path}"), form)
}

/// Returns the index that identifies the fair lock's new holder, from a successful acquire response.
fn granted_index(response: &Response) -> Result<u64> {
    ensure!(response.status == 200, "{} {}", response.status, response.text());
    let index = response
        .text()
        .parse()
        .context("the acquire response is not a lock index")?;
    ensure!(index > 0, "the lock index should be positive");
    Ok(index)
}

/// A blocking request that runs on a background thread.
struct PendingRequest(JoinHandle<Result<Response>>);

impl PendingRequest {
    fn spawn(server: &Server, method: &'static str, path: &str, form: &str) -> Self {
        let mut client = server.client().with_timeout(Duration::from_secs(300));
        let (path, form) = (format!("/mod/v2/{path}"), form.to_owned());
        Self(thread::spawn(move || {
            client.request(method, &path, &[FORM], form.as_bytes())
        }))
    }

    /// Sends an acquire request, and returns once the server lists it as a waiter.
    fn enqueue(server: &Server, path: &str, form: &str) -> Result<Self> {
        let before = waiter_count(server)?;
        let pending = Self::spawn(server, "POST", &format!("lock/{path}"), form);
        await_waiter_count(server, before + 1)?;
        Ok(pending)
    }

    fn join(self) -> Result<Response> {
        self.0.join().map_err(|_| anyhow!("the client thread panicked"))?
    }

    fn is_finished(&self) -> bool {
        self.0.is_finished()
    }
}

fn entries(server: &Server) -> Result<Vec<Value>> {
    let list = server.get("/v1/fair-locks")?.json()?;
    Ok(list
        .as_array()
        .context("the response is not a JSON array")?
        .clone())
}

/// Returns the number of waiters across all fair locks.
fn waiter_count(server: &Server) -> Result<usize> {
    let entries = entries(server)?;
    Ok(entries.iter().filter(|entry| entry["Holds"] == false).count())
}

fn await_waiter_count(server: &Server, count: usize) -> Result<()> {
    wait_until(&format!("the number of waiters to be {count}"), TIMEOUT, || {
        Ok((waiter_count(server)? == count).then_some(()))
    })
}

fn holder(server: &Server, name: &str) -> Result<String> {
    let response = mod_request(server, "GET", &format!("lock/{name}"), "")?;
    ensure!(response.status == 200, "{} {}", response.status, response.text());
    Ok(response.text())
}

fn ensure_etcd_error(response: &Response, status: u16, code: u64, cause: &str) -> Result<()> {
    let error = response.json()?;
    ensure!(
        response.status == status && error["errorCode"] == code && error["cause"] == cause,
        "got {} {error}, expected {status} {code} {cause}",
        response.status
    );
    ensure!(
        error["message"].is_string() && error["index"].is_number(),
        "{error}"
    );
    ensure!(response.header("Content-Type") == Some("application/json"));
    ensure!(response.header("X-Etcd-Index") == Some(error["index"].to_string().as_str()));
    ensure!(response.body.ends_with(b"}\n"), "{:?}", response.text());
    Ok(())
}

#[test]
fn lock_is_acquired_read_renewed_and_released_by_index() -> Result<()> {
    with_server(|server| {
        let acquired = acquire(server, "customer1?ttl=60", "")?;
        let index = granted_index(&acquired)?;
        assert_eq!(acquired.header("Content-Type"), Some("text/plain; charset=utf-8"));

        assert_eq!(holder(server, "customer1")?, "-");
        assert_eq!(holder(server, "customer1?field=value")?, "-");
        assert_eq!(holder(server, "customer1?field=index")?, index.to_string());
        let renewed = mod_request(server, "PUT", "lock/customer1?ttl=60", &format!("index={index}"))?;
        assert_eq!((renewed.status, renewed.text().as_str()), (200, ""));
        assert_eq!(
            holder(server, "customer1")?,
            "-",
            "a renewal should keep the value"
        );
        let released = mod_request(server, "DELETE", &format!("lock/customer1?index={index}"), "")?;
        assert_eq!((released.status, released.text().as_str()), (200, ""));

        assert_eq!(holder(server, "customer1")?, "");
        assert_eq!(holder(server, "customer1?field=bogus")?, "");
        Ok(())
    })
}

#[test]
fn lock_is_acquired_read_renewed_and_released_by_value() -> Result<()> {
    with_server(|server| {
        let first = granted_index(&acquire(server, "l?ttl=60", "value=bar")?)?;
        assert_eq!(holder(server, "l")?, "bar");
        assert_eq!(
            mod_request(server, "PUT", "lock/l?ttl=60", "value=bar")?.status,
            200
        );
        let renamed = mod_request(
            server,
            "PUT",
            "lock/l?ttl=60",
            &format!("index={first}&value=baz"),
        )?;
        assert_eq!(renamed.status, 200);
        assert_eq!(holder(server, "l")?, "baz");
        assert_eq!(mod_request(server, "DELETE", "lock/l?value=baz", "")?.status, 200);

        let second = granted_index(&acquire(server, "l?ttl=60", "value=bar")?)?;

        assert!(
            second > first,
            "lock indexes should increase: {first}, then {second}"
        );
        Ok(())
    })
}

#[test]
fn form_parameters_take_precedence_over_query() -> Result<()> {
    with_server(|server| {
        for (query, form, value) in [
            ("?ttl=60&value=q", "value=f", "f"),
            ("", "ttl=60&value=f&timeout=2", "f"),
            ("?ttl=60&value=q&timeout=2", "", "q"),
            ("?ttl=60&value=q+%26%2F", "unknown=1", "q &/"),
            ("?ttl=60&Value=q", "", "-"),
        ] {
            let index = granted_index(&acquire(server, &format!("l{query}"), form)?)?;
            assert_eq!(holder(server, "l")?, value, "{query} {form}");
            mod_request(server, "DELETE", &format!("lock/l?index={index}"), "")?;
        }
        let mut client = server.client();
        let json = ("Content-Type", "application/json");
        let index = granted_index(&client.request("POST", "/mod/v2/lock/l?ttl=60", &[json], b"value=no")?)?;
        assert_eq!(
            holder(server, "l")?,
            "-",
            "a body that is not a form should be ignored"
        );
        mod_request(server, "DELETE", &format!("lock/l?index={index}"), "")?;
        let multipart = ("Content-Type", "multipart/form-data; boundary=xyz");
        let body = "--xyz\r\nContent-Disposition: form-data; name=\"value\"\r\n\r\nparts\r\n--xyz--\r\n";
        granted_index(&client.request("POST", "/mod/v2/lock/l?ttl=60", &[multipart], body.as_bytes())?)?;
        assert_eq!(holder(server, "l")?, "parts");
        Ok(())
    })
}

#[test]
fn lock_is_granted_in_fifo_order_to_one_waiter_at_a_time() -> Result<()> {
    with_server(|server| {
        let mut held = granted_index(&acquire(server, "l?ttl=60", "")?)?;
        let mut waiters = Vec::new();
        for _ in 0..6 {
            waiters.push(PendingRequest::enqueue(server, "l?ttl=60", "")?);
        }

        for next in 0..waiters.len() {
            assert!(
                waiters.iter().all(|pending| !pending.is_finished()),
                "no waiter should be granted the lock while it is held"
            );
            mod_request(server, "DELETE", &format!("lock/l?index={held}"), "")?;
            let index = granted_index(&waiters.remove(0).join()?)?;
            assert!(
                index > held,
                "lock index {index} should be above the previous index {held}"
            );
            assert_eq!(
                holder(server, "l?field=index")?,
                index.to_string(),
                "wrong lock holder in round {next}"
            );
            held = index;
            if waiters.is_empty() {
                break;
            }
        }
        Ok(())
    })
}

/// Releasing a fair lock with 1,000 waiters must write one Raft log entry and wake one waiter. The test
/// counts entries with the applied index, and woken waiters by their readable sockets.
#[test]
fn release_wakes_one_of_thousand_waiters_with_one_log_entry() -> Result<()> {
    const CLIENTS: usize = 1000;
    with_server(|server| {
        let held = granted_index(&acquire(server, "l?ttl=60", "")?)?;
        let mut streams = Vec::with_capacity(CLIENTS);
        for _ in 0..CLIENTS {
            let mut stream = server.client().connect()?;
            stream
                .write_all(b"POST /mod/v2/lock/l?ttl=600 HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n\r\n")?;
            streams.push(stream);
        }
        await_waiter_count(server, CLIENTS)?;
        let mut order: Vec<u64> = entries(server)?
            .iter()
            .filter_map(|e| e["Index"].as_u64())
            .collect();
        assert!(order.is_sorted() && order.len() == CLIENTS + 1);
        order.remove(0);

        let before = server.get("/v1/agent/self")?.json()?["Stats"]["raft"]["applied_index"].clone();
        mod_request(server, "DELETE", &format!("lock/l?index={held}"), "")?;
        assert_eq!(holder(server, "l?field=index")?, order[0].to_string());
        let after = server.get("/v1/agent/self")?.json()?["Stats"]["raft"]["applied_index"].clone();
        let number = |value: &Value| value.as_str().and_then(|text| text.parse::<u64>().ok());
        assert_eq!(
            number(&after).context("the response has no applied_index field")?,
            number(&before).context("the response has no applied_index field")? + 1
        );
        assert_eq!(waiter_count(server)?, CLIENTS - 1);
        // Exactly one connection has a response to read.
        let has_response = |stream: &std::net::TcpStream| -> Result<bool> {
            stream.set_nonblocking(true)?;
            let peeked = stream.peek(&mut [0; 1]);
            stream.set_nonblocking(false)?;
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

#[test]
fn requests_with_same_value_share_one_waiter() -> Result<()> {
    with_server(|server| {
        granted_index(&acquire(server, "l?ttl=60", "value=holder")?)?;
        let shared = PendingRequest::enqueue(server, "l?ttl=60", "value=twin")?;
        let behind = PendingRequest::enqueue(server, "l?ttl=60", "value=behind")?;
        let shared_late = PendingRequest::spawn(server, "POST", "lock/l?ttl=60", "value=twin");
        server.await_waiting_requests(3)?;
        let rejected = acquire(server, "l?ttl=60&timeout=0", "value=twin")?;
        assert_eq!(
            (rejected.status, rejected.text().as_str()),
            (500, "failed to acquire lock\n")
        );
        assert_eq!(
            waiter_count(server)?,
            2,
            "a failed try-acquire should not remove the shared waiter"
        );

        mod_request(server, "DELETE", "lock/l?value=holder", "")?;
        let (first, other) = (
            granted_index(&shared.join()?)?,
            granted_index(&shared_late.join()?)?,
        );

        assert_eq!(first, other);
        assert!(!behind.is_finished());
        mod_request(server, "DELETE", "lock/l?value=twin", "")?;
        assert!(granted_index(&behind.join()?)? > first);
        Ok(())
    })
}

#[test]
fn holder_value_renews_immediately_and_dash_is_a_distinct_value() -> Result<()> {
    with_server(|server| {
        let index = granted_index(&acquire(server, "l?ttl=60", "value=me")?)?;
        for timeout in ["", "&timeout=0", "&timeout=5"] {
            assert_eq!(
                granted_index(&acquire(server, &format!("l?ttl=60{timeout}"), "value=me")?)?,
                index
            );
        }

        granted_index(&acquire(server, "anonymous?ttl=60", "")?)?;
        let dash = acquire(server, "anonymous?ttl=60&timeout=0", "value=-")?;
        assert_eq!(
            dash.status,
            500,
            "value=- should not share the lock of an anonymous holder: {}",
            dash.text()
        );
        Ok(())
    })
}

#[test]
fn zero_timeout_fails_immediately_and_leaves_no_waiter() -> Result<()> {
    with_server(|server| {
        let index = granted_index(&acquire(server, "l?ttl=60&timeout=0", "value=first")?)?;

        let rejected = acquire(server, "l?ttl=60&timeout=0", "value=second")?;
        assert_eq!(
            (rejected.status, rejected.text().as_str()),
            (500, "failed to acquire lock\n")
        );
        assert_eq!(rejected.header("Content-Type"), Some("text/plain; charset=utf-8"));

        assert_eq!(entries(server)?.len(), 1);
        mod_request(server, "DELETE", &format!("lock/l?index={index}"), "")?;
        assert_eq!(holder(server, "l")?, "");
        Ok(())
    })
}

#[test]
fn timed_out_waiter_is_removed_before_the_response() -> Result<()> {
    with_server(|server| {
        granted_index(&acquire(server, "l?ttl=60", "value=holder")?)?;
        let last = {
            let middle = PendingRequest::spawn(server, "POST", "lock/l?ttl=60&timeout=5", "value=middle");
            await_waiter_count(server, 1)?;
            let last = PendingRequest::enqueue(server, "l?ttl=60", "value=last")?;
            let closed = middle.join()?;
            assert_eq!(
                (closed.status, closed.text().as_str()),
                (500, "lock watch closed\n")
            );
            last
        };
        let values: Vec<_> = entries(server)?
            .iter()
            .map(|entry| entry["Value"].clone())
            .collect();
        assert_eq!(values, [json!("holder"), json!("last")]);
        assert!(
            !last.is_finished(),
            "removing a waiter should not grant the lock to the next one"
        );

        mod_request(server, "DELETE", "lock/l?value=holder", "")?;

        granted_index(&last.join()?)?;
        Ok(())
    })
}

#[test]
fn waiter_is_removed_when_client_disconnects() -> Result<()> {
    with_server(|server| {
        granted_index(&acquire(server, "l?ttl=60", "value=holder")?)?;
        for form in ["value=gone", ""] {
            let mut stream = server.client().connect()?;
            let head = format!(
                "POST /mod/v2/lock/l?ttl=60 HTTP/1.1\r\nHost: x\r\nContent-Type: {}\r\nContent-Length: {}\r\n\r\n{form}",
                FORM.1,
                form.len()
            );
            stream.write_all(head.as_bytes())?;
            await_waiter_count(server, 1)?;
            drop(stream);
            await_waiter_count(server, 0)?;
        }

        let next = PendingRequest::enqueue(server, "l?ttl=60", "value=next")?;
        mod_request(server, "DELETE", "lock/l?value=holder", "")?;

        granted_index(&next.join()?)?;
        assert_eq!(holder(server, "l")?, "next");
        Ok(())
    })
}

#[test]
fn shared_waiter_is_kept_when_one_request_times_out() -> Result<()> {
    with_server(|server| {
        granted_index(&acquire(server, "l?ttl=60", "value=holder")?)?;
        let remaining = PendingRequest::enqueue(server, "l?ttl=60", "value=twin")?;
        let timed_out = acquire(server, "l?ttl=60&timeout=1", "value=twin")?;
        assert_eq!(
            (timed_out.status, timed_out.text().as_str()),
            (500, "lock watch closed\n")
        );
        assert_eq!(waiter_count(server)?, 1);

        mod_request(server, "DELETE", "lock/l?value=holder", "")?;

        granted_index(&remaining.join()?)?;
        Ok(())
    })
}

#[test]
fn lock_expires_after_ttl_and_next_holder_gets_full_ttl() -> Result<()> {
    with_server(|server| {
        let start = Instant::now();
        let first = granted_index(&acquire(server, "l?ttl=5", "value=a")?)?;
        let next = PendingRequest::enqueue(server, "l?ttl=3", "value=b")?;
        granted_index(&next.join()?)?;
        let handover_time = start.elapsed();
        assert!(handover_time >= Duration::from_secs(5), "{handover_time:?}");
        ensure_etcd_error(
            &mod_request(server, "PUT", "lock/l?ttl=5", &format!("index={first}"))?,
            404,
            100,
            "/mod/v2/lock/l",
        )?;

        wait_until("the second holder's lock to expire", TIMEOUT, || {
            Ok(holder(server, "l")?.is_empty().then_some(()))
        })?;

        let total_time = start.elapsed();
        assert!(total_time >= Duration::from_secs(8), "{total_time:?}");
        Ok(())
    })
}

/// Renewing a fair lock must not pass it to the next waiter. etcd's lock module did so, because it treated
/// any event on the preceding queue entry as a release.
#[test]
fn renewal_does_not_grant_lock_to_next_waiter() -> Result<()> {
    with_server(|server| {
        granted_index(&acquire(server, "l?ttl=2", "value=a")?)?;
        let next = PendingRequest::enqueue(server, "l?ttl=60", "value=b")?;
        let start = Instant::now();
        while start.elapsed() < Duration::from_secs(5) {
            let renewed = mod_request(server, "PUT", "lock/l?ttl=2", "value=a")?;
            ensure!(renewed.status == 200, "{} {}", renewed.status, renewed.text());
            ensure!(
                !next.is_finished() && holder(server, "l")? == "a",
                "a renewal granted the lock to the next waiter"
            );
            thread::sleep(Duration::from_millis(200));
        }

        granted_index(&next.join()?)?;
        Ok(())
    })
}

/// A connected waiter must stay queued beyond its TTL without any Raft log writes. etcd's lock module
/// refreshed the lock's directory instead of the waiter's key, and turned a 1 s TTL into a busy loop.
#[test]
fn waiter_outlives_its_ttl_without_log_writes() -> Result<()> {
    with_server(|server| {
        granted_index(&acquire(server, "l?ttl=60", "value=a")?)?;
        let next = PendingRequest::enqueue(server, "l?ttl=1", "value=b")?;
        let forever = PendingRequest::enqueue(server, "l?ttl=0", "value=c")?;
        let index = server.get("/v1/fair-locks")?.index()?;
        let changed = server.get(&format!("/v1/fair-locks?index={index}&wait=4s"))?;
        assert_eq!(
            changed.index()?,
            index,
            "keeping waiters alive should not change the fair lock index"
        );
        assert!(!next.is_finished());

        mod_request(server, "DELETE", "lock/l?value=a", "")?;
        granted_index(&next.join()?)?;

        granted_index(&forever.join()?)?;
        assert_eq!(holder(server, "l")?, "c");
        Ok(())
    })
}

#[test]
fn waiter_can_be_renewed_and_removed_like_the_holder() -> Result<()> {
    with_server(|server| {
        granted_index(&acquire(server, "l?ttl=60", "value=a")?)?;
        let next = PendingRequest::enqueue(server, "l?ttl=60", "value=b")?;
        let last = PendingRequest::enqueue(server, "l?ttl=60", "value=c")?;
        assert_eq!(
            mod_request(server, "PUT", "lock/l?ttl=60", "value=b")?.status,
            200
        );
        assert!(!next.is_finished());

        assert_eq!(mod_request(server, "DELETE", "lock/l?value=b", "")?.status, 200);
        let closed = next.join()?;
        assert_eq!(
            (closed.status, closed.text().as_str()),
            (500, "lock watch closed\n")
        );

        assert!(
            !last.is_finished() && holder(server, "l")? == "a",
            "removing a waiter granted the lock to another one"
        );
        mod_request(server, "DELETE", "lock/l?value=a", "")?;
        granted_index(&last.join()?)?;
        Ok(())
    })
}

#[test]
fn invalid_requests_return_etcd_error_codes() -> Result<()> {
    with_server(|server| {
        for ttl in ["", "?ttl=abc", "?ttl=60s", "?ttl=1.5", "?ttl=", "?ttl=-1"] {
            ensure_etcd_error(&acquire(server, &format!("l{ttl}"), "")?, 400, 202, "Acquire")?;
            ensure_etcd_error(
                &mod_request(server, "PUT", &format!("lock/l{ttl}"), "index=2")?,
                400,
                202,
                "Renew",
            )?;
        }
        ensure_etcd_error(&acquire(server, "l?ttl=60", "timeout=abc")?, 400, 205, "Acquire")?;
        ensure_etcd_error(&acquire(server, "l?timeout=abc", "")?, 400, 205, "Acquire")?;
        ensure_etcd_error(
            &mod_request(server, "PUT", "lock/l?ttl=60", "")?,
            400,
            207,
            "Renew",
        )?;
        ensure_etcd_error(
            &mod_request(server, "DELETE", "lock/l", "value=a")?,
            400,
            207,
            "Release",
        )?;
        ensure_etcd_error(
            &mod_request(server, "DELETE", "lock/l?index=2&value=a", "")?,
            400,
            208,
            "Release",
        )?;
        ensure_etcd_error(
            &mod_request(server, "GET", "lock/l", "")?,
            404,
            100,
            "/mod/v2/lock/l",
        )?;
        for method in ["POST", "PUT", "DELETE", "GET"] {
            let empty = mod_request(server, method, "lock/?ttl=60", "")?;
            ensure!(
                empty.status == 400 && empty.json()?["errorCode"] == 206,
                "{}",
                empty.text()
            );
        }
        Ok(())
    })
}

#[test]
fn invalid_requests_do_not_change_a_held_lock() -> Result<()> {
    with_server(|server| {
        granted_index(&acquire(server, "l?ttl=60", "value=me")?)?;
        ensure_etcd_error(
            &mod_request(server, "GET", "lock/l?field=bogus", "")?,
            400,
            209,
            "Get",
        )?;
        ensure_etcd_error(
            &mod_request(server, "PUT", "lock/l?ttl=60", "value=x")?,
            404,
            100,
            "Renew",
        )?;
        ensure_etcd_error(
            &mod_request(server, "DELETE", "lock/l?value=x", "")?,
            404,
            100,
            "Release",
        )?;
        for index in ["999999999", "abc", "-1"] {
            let missing = mod_request(server, "DELETE", &format!("lock/l?index={index}"), "")?;
            ensure_etcd_error(&missing, 404, 100, "/mod/v2/lock/l")?;
            ensure!(missing.json()?["index"].as_u64() > Some(0), "{}", missing.text());
        }
        let rejected = mod_request(server, "PATCH", "lock/l?ttl=60", "")?;
        ensure!(rejected.status == 405, "{}", rejected.status);
        assert_eq!(rejected.header("Allow"), Some("OPTIONS,GET,PUT,POST,DELETE"));
        let large = "x".repeat(100_000);
        assert_eq!(
            acquire(server, "l?ttl=60", &format!("value={large}"))?.status,
            413
        );
        assert_eq!(
            holder(server, "l")?,
            "me",
            "an invalid request changed the lock holder"
        );
        Ok(())
    })
}

#[test]
fn names_with_slashes_are_separate_locks_and_not_kv_keys() -> Result<()> {
    with_server(|server| {
        let mut indexes = BTreeSet::new();
        for name in ["team/a", "team/a/b", "team", "team%2Fb", "Team"] {
            indexes.insert(granted_index(&acquire(
                server,
                &format!("{name}?ttl=60&timeout=0"),
                "",
            )?)?);
        }
        assert_eq!(indexes.len(), 5);
        assert_eq!(
            holder(server, "team/a?field=index")?,
            indexes.iter().next().context("no lock was acquired")?.to_string()
        );

        assert_eq!(server.get("/v1/kv/?recurse")?.status, 404);
        assert_eq!(server.get("/v1/kv/?keys")?.json()?, json!([]));
        let names: Vec<_> = entries(server)?
            .iter()
            .map(|entry| entry["Name"].clone())
            .collect();
        assert_eq!(names, ["Team", "team", "team/a", "team/a/b", "team/b"]);
        Ok(())
    })
}

#[test]
fn elected_leader_is_holder_of_lock_with_same_name() -> Result<()> {
    with_server(|server| {
        let path = "leader/order_processing";
        ensure_etcd_error(
            &mod_request(server, "PUT", &format!("{path}?ttl=60"), "")?,
            400,
            206,
            "Set",
        )?;
        ensure_etcd_error(
            &mod_request(server, "DELETE", path, "name=a")?,
            400,
            206,
            "Delete",
        )?;
        ensure_etcd_error(&mod_request(server, "PUT", path, "name=a")?, 400, 202, "Acquire")?;
        ensure_etcd_error(
            &mod_request(server, "GET", path, "")?,
            404,
            100,
            "/mod/v2/lock/order_processing",
        )?;

        let elected = mod_request(server, "PUT", &format!("{path}?ttl=60"), "name=myserver1.foo.com")?;
        let index = granted_index(&elected)?;
        assert_eq!(mod_request(server, "GET", path, "")?.text(), "myserver1.foo.com");
        assert_eq!(holder(server, "order_processing")?, "myserver1.foo.com");
        assert_eq!(holder(server, "order_processing?field=index")?, index.to_string());
        let again = mod_request(server, "PUT", &format!("{path}?ttl=60"), "name=myserver1.foo.com")?;
        assert_eq!(granted_index(&again)?, index);

        ensure_etcd_error(
            &mod_request(server, "DELETE", &format!("{path}?name=other"), "")?,
            404,
            100,
            "Release",
        )?;
        let deleted = mod_request(server, "DELETE", &format!("{path}?name=myserver1.foo.com"), "")?;
        assert_eq!((deleted.status, deleted.text().as_str()), (200, ""));
        let no_leader = mod_request(server, "GET", path, "")?;
        assert_eq!((no_leader.status, no_leader.text().as_str()), (200, ""));
        assert_eq!(mod_request(server, "POST", path, "")?.status, 405);
        Ok(())
    })
}

#[test]
fn next_candidate_is_elected_when_leader_is_deleted_or_expires() -> Result<()> {
    with_server(|server| {
        let path = "leader/l?ttl=60";
        granted_index(&mod_request(server, "PUT", "leader/l?ttl=8", "name=one")?)?;
        let two = PendingRequest::spawn(server, "PUT", path, "name=two");
        await_waiter_count(server, 1)?;
        let two_again = PendingRequest::spawn(server, "PUT", path, "name=two");
        server.await_waiting_requests(2)?;
        let three = PendingRequest::spawn(server, "PUT", path, "name=three");
        await_waiter_count(server, 2)?;
        let try_acquire = mod_request(server, "PUT", &format!("{path}&timeout=0"), "name=four")?;
        assert_eq!(try_acquire.status, 500, "{}", try_acquire.text());

        assert_eq!(granted_index(&two.join()?)?, granted_index(&two_again.join()?)?);
        assert!(!three.is_finished());
        assert_eq!(mod_request(server, "GET", "leader/l", "")?.text(), "two");
        mod_request(server, "DELETE", "leader/l?name=two", "")?;
        granted_index(&three.join()?)?;

        assert_eq!(mod_request(server, "GET", "leader/l", "")?.text(), "three");
        Ok(())
    })
}

#[test]
fn holder_waiters_and_order_survive_crash() -> Result<()> {
    with_server(|server| {
        let first = granted_index(&acquire(server, "l?ttl=600", "value=a")?)?;
        let waiters = ["b", "c", "d"].map(|value| {
            let pending = PendingRequest::enqueue(server, "l?ttl=600", &format!("value={value}"));
            pending.map(|pending| (value, pending))
        });
        let waiters = waiters.into_iter().collect::<Result<Vec<_>>>()?;
        let before = entries(server)?;

        server.crash_and_restart()?;
        for (_, pending) in waiters {
            ensure!(
                pending.join().is_err(),
                "the request should fail when the server crashes"
            );
        }
        assert_eq!(entries(server)?, before);
        assert_eq!(holder(server, "l?field=index")?, first.to_string());
        // Each client gets its old position in the lock queue back, regardless of the order in which the
        // clients reconnect.
        let again = ["d", "b", "c"]
            .map(|value| PendingRequest::spawn(server, "POST", "lock/l?ttl=600", &format!("value={value}")));
        for value in ["a", "b", "c"] {
            assert_eq!(
                mod_request(server, "DELETE", &format!("lock/l?value={value}"), "")?.status,
                200
            );
        }

        assert_eq!(holder(server, "l")?, "d");
        let [d, _, _] = again;
        granted_index(&d.join()?)?;
        Ok(())
    })
}

/// A waiter whose client does not reconnect after a crash expires after its TTL.
#[test]
fn abandoned_waiter_expires_after_restart() -> Result<()> {
    with_server(|server| {
        granted_index(&acquire(server, "l?ttl=600", "value=a")?)?;
        let lost = PendingRequest::enqueue(server, "l?ttl=2", "value=b")?;

        server.crash_and_restart()?;
        ensure!(
            lost.join().is_err(),
            "the request should fail when the server crashes"
        );

        await_waiter_count(server, 0)?;
        assert_eq!(holder(server, "l")?, "a");
        Ok(())
    })
}

/// A graceful shutdown fails pending acquire requests, but their waiters must keep their positions in the
/// lock queue.
#[test]
fn shutdown_fails_pending_requests_but_keeps_waiters() -> Result<()> {
    with_server(|server| {
        granted_index(&acquire(server, "l?ttl=600", "value=a")?)?;
        let pending = PendingRequest::enqueue(server, "l?ttl=600", "value=b")?;

        server.signal(rustix::process::Signal::INT)?;
        let response = pending.join()?;
        ensure!(response.status == 500, "{} {}", response.status, response.text());
        server.await_exit()?;
        server.relaunch()?;
        server.await_ready()?;

        let values: Vec<_> = entries(server)?
            .iter()
            .map(|entry| entry["Value"].clone())
            .collect();
        assert_eq!(values, ["a", "b"]);
        Ok(())
    })
}
