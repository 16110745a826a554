//! Blocking queries, change lists and event streams across restores, wipes and the loss of the leader.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::process::Command;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use lictor_tests::{
    Cluster, Network, Response, Server, ServerOptions, binary, skip, wait_until, wipe_data_dir,
};
use rustix::process::Signal;
use serde_json::json;

use crate::fleet::upstream_of_only_agent;
use crate::single_faults::{SERVERS, with_stallable_disks};
use crate::{TIMEOUT, with_cluster};

/// The requests that return positions and change lists.
const CHANGE_LISTS: [&str; 2] = ["/v1/kv/app/?recurse&changed", "/v1/kv-watch?prefix=app/&changed"];
/// A `wait` that exceeds the client's timeout, so that a query fails the test if it sleeps.
const LONG: &str = "wait=10m";

fn with_server(test: impl FnOnce(&mut Server) -> Result<()>) -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    test(&mut Server::start()?)
}

fn put(server: &Server, key: &str, value: &str) -> Result<()> {
    let response = server.put(&format!("/v1/kv/{key}"), value)?;
    ensure!(response.is_true(), "{} {}", response.status, response.text());
    Ok(())
}

fn restore(server: &Server, snapshot: &[u8]) -> Result<()> {
    let response = server
        .client()
        .with_timeout(TIMEOUT)
        .put("/v1/snapshot", snapshot)?;
    ensure!(response.status == 200, "{} {}", response.status, response.text());
    Ok(())
}

/// Returns the parameter that resumes after `response`: its position if it has one, and otherwise its index.
fn resume(response: &Response) -> Result<String> {
    Ok(match response.header("X-Lictor-Position") {
        Some(position) => format!("position={position}"),
        None => format!("index={}", response.index()?),
    })
}

fn is_full(response: &Response) -> bool {
    response.header("X-Lictor-Full") == Some("true")
}

/// Checks that a query blocks for its whole wait, and returns its response.
fn get_after_wait(server: &Server, target: &str) -> Result<Response> {
    let started = Instant::now();
    let response = server.get(&format!("{target}&wait=200ms"))?;
    ensure!(
        started.elapsed() >= Duration::from_millis(200),
        "{target} did not block"
    );
    Ok(response)
}

fn join<T>(thread: JoinHandle<Result<T>>) -> Result<T> {
    thread.join().map_err(|_| anyhow!("a client thread panicked"))?
}

/// An event stream, requested with HTTP/1.0 as nginx does, so that its body is not chunked.
struct Events {
    reader: BufReader<TcpStream>,
    head: String,
}

impl Events {
    fn open(server: &Server, target: &str, headers: &str) -> Result<Self> {
        let mut stream = server.client().connect()?;
        let request =
            format!("GET {target} HTTP/1.0\r\nHost: localhost\r\nAccept: text/event-stream\r\n{headers}\r\n");
        stream.write_all(request.as_bytes())?;
        let mut events = Self {
            reader: BufReader::new(stream),
            head: String::new(),
        };
        events.head = events.block()?.context("the response has no head")?;
        Ok(events)
    }

    /// Returns the lines up to the next empty one, or `None` at the end of the stream.
    fn block(&mut self) -> Result<Option<String>> {
        let mut block = String::new();
        loop {
            let mut line = String::new();
            if self.reader.read_line(&mut line)? == 0 {
                return Ok(None);
            }
            if line.trim().is_empty() {
                return Ok(Some(block));
            }
            block.push_str(&line);
        }
    }

    /// Returns the first event that contains `text`. Fails after two heartbeats.
    fn event_with(&mut self, text: &str) -> Result<String> {
        let mut heartbeats = 0;
        loop {
            let block = self.block()?.context("the stream ended")?;
            if block.starts_with(':') {
                heartbeats += 1;
                ensure!(
                    heartbeats < 2,
                    "the stream sent heartbeats instead of an event with {text}"
                );
            } else if block.contains(text) {
                return Ok(block);
            }
        }
    }
}

#[test]
fn poll_after_a_restore_returns_at_once_on_every_route_and_server() -> Result<()> {
    with_cluster(3, |cluster| {
        let (first, second) = (cluster.server(0), cluster.server(1));
        put(first, "app/kept", "1")?;
        let snapshot = first.get("/v1/snapshot")?.body;
        let node = json!({"Node": "gone", "Address": "10.0.0.1", "Service": {"Service": "gone"}, "Check": {"Name": "gone"}});
        ensure!(first.put("/v1/catalog/register", node.to_string())?.is_true());
        let session = first.create_session(r#"{"Name": "gone", "NodeChecks": []}"#)?;
        put(first, &format!("app/gone?acquire={session}"), "1")?;
        let query = json!({"Name": "gone", "Service": {"Service": "gone"}});
        ensure!(
            first
                .client()
                .request("POST", "/v1/query", &[], query.to_string().as_bytes())?
                .status
                == 200
        );
        let session_info = format!("/v1/session/info/{session}?");
        let mut polls = Vec::new();
        for target in [
            "/v1/kv/app/gone?",
            "/v1/kv/app/?recurse&",
            "/v1/kv/app/?keys&",
            "/v1/kv-watch?key=app/gone&",
            "/v1/locks?",
            "/v1/session/list?",
            &session_info,
            "/v1/catalog/nodes?",
            "/v1/catalog/services?",
            "/v1/health/service/gone?",
            "/v1/health/state/any?",
            "/v1/query?",
        ] {
            let response = first.get(target)?;
            ensure!(response.text().contains("gone"), "{target}: {}", response.text());
            polls.push((target, response.index()?));
        }

        restore(first, &snapshot)?;
        put(first, "other", "1")?;

        for (target, index) in polls {
            let response = second
                .get(&format!("{target}index={index}&{LONG}"))
                .context(target.to_owned())?;
            ensure!(
                response.status != 500 && !response.text().contains("gone"),
                "{target}: {}",
                response.text()
            );
            // A client that sends the restored index back must not poll in a busy loop. Servers register
            // themselves again after a restore, which can end one wait early.
            wait_until("the query to block", TIMEOUT, || {
                let index = second.get(target)?.index()?;
                get_after_wait(second, &format!("{target}index={index}")).map(Some)
            })?;
        }
        Ok(())
    })
}

#[test]
fn poll_with_a_position_returns_at_once_after_a_restore_into_a_new_cluster() -> Result<()> {
    with_server(|old| {
        put(old, "k", "saved")?;
        let snapshot = old.get("/v1/snapshot")?.body;
        for number in 0..50 {
            put(old, "k", &number.to_string())?;
        }
        let position = resume(&old.get("/v1/kv-watch?key=k")?)?;
        let new = Server::start()?;
        restore(&new, &snapshot)?;

        let restored = new.get(&format!("/v1/kv-watch?key=k&{position}&{LONG}"))?;
        ensure!(restored.entry()?["Value"] == "c2F2ZWQ=", "{}", restored.text());
        Ok(())
    })
}

#[test]
fn change_list_is_full_exactly_once_after_a_restore() -> Result<()> {
    with_server(|server| {
        put(server, "app/a", "1")?;
        let snapshot = server.get("/v1/snapshot")?.body;
        for target in CHANGE_LISTS {
            let before = server.get(target)?;
            restore(server, &snapshot)?;
            for cursor in [format!("index={}", before.index()?), resume(&before)?] {
                let full = server.get(&format!("{target}&{cursor}&wait=1s"))?;
                ensure!(
                    is_full(&full) && full.text().contains("app/a"),
                    "{target}&{cursor}"
                );

                for cursor in [format!("index={}", full.index()?), resume(&full)?] {
                    let next = get_after_wait(server, &format!("{target}&{cursor}"))?;
                    ensure!(
                        !is_full(&next) && next.text() == "[]",
                        "{target}&{cursor}: {}",
                        next.text()
                    );
                }
            }
        }
        ensure!(server.get("/v1/kv-watch?key=a&position=12")?.status == 400);
        Ok(())
    })
}

/// Repeats a write on the server whose result has the lower index, until both have the same. Returns that index.
///
/// `write` gets the server's number and its previous index. It must store that index somewhere, because a write
/// that changes nothing keeps the index.
fn align_indexes(write: impl Fn(usize, u64) -> Result<u64>) -> Result<u64> {
    let mut indexes = [write(0, 0)?, write(1, 0)?];
    while indexes[0] != indexes[1] {
        let behind = usize::from(indexes[1] < indexes[0]);
        indexes[behind] = write(behind, indexes[behind])?;
    }
    Ok(indexes[0])
}

#[test]
fn restored_value_replaces_another_with_the_same_index() -> Result<()> {
    with_server(|server| {
        let other = Server::start()?;
        let index = align_indexes(|number, previous| {
            let (server, value) = [(&*server, "old"), (&other, "new")][number];
            put(server, &format!("k?flags={previous}"), value)?;
            server.get("/v1/kv/k")?.index()
        })?;
        let target = format!("/v1/kv/k?raw&consistent&index={index}");
        ensure!(get_after_wait(server, &target)?.text() == "old");
        let mut stream = Events::open(server, "/v1/kv/k", "")?;
        let event = stream.event_with("b2xk")?;
        let id = event
            .lines()
            .find_map(|line| line.strip_prefix("id: "))
            .context("no event ID")?;

        restore(server, &other.get("/v1/snapshot")?.body)?;

        let response = get_after_wait(server, &target)?;
        ensure!(
            response.text() == "new" && response.index()? == index,
            "{}",
            response.text()
        );
        stream.event_with("bmV3")?;
        Events::open(server, "/v1/kv/k", &format!("Last-Event-ID: {id}\r\n"))?.event_with("bmV3")?;
        Events::open(server, &format!("/v1/kv/k?position={id}"), "")?.event_with("bmV3")?;
        Ok(())
    })
}

#[test]
fn restored_policy_replaces_another_with_the_same_index() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    let start = || {
        Server::start_with(ServerOptions {
            hcl: "acl {\n enabled = true\n default_policy = \"deny\"\n tokens {\n initial_management = \"root\"\n }\n}".into(),
            token: "root".into(),
            ..ServerOptions::default()
        })
    };
    let copy = |from: &Server, to: &Server| {
        let response = to.put(
            "/v1/snapshot?token=root",
            from.get("/v1/snapshot?token=root")?.body,
        )?;
        ensure!(response.status == 200, "{}", response.text());
        Ok(())
    };
    let (server, other) = (start()?, start()?);
    let policy = server
        .put("/v1/acl/policy?token=root", r#"{"Name": "p"}"#)?
        .json()?;
    let token = server
        .put("/v1/acl/token?token=root", r#"{"Policies": [{"Name": "p"}]}"#)?
        .json()?;
    let update = format!(
        "/v1/acl/policy/{}?token=root",
        policy["ID"].as_str().context("no policy ID")?
    );
    let read = format!(
        "/v1/kv/k?token={}",
        token["SecretID"].as_str().context("no secret ID")?
    );
    copy(&server, &other)?;
    align_indexes(|number, previous| {
        let (server, access) = [(&server, "read"), (&other, "deny")][number];
        let rules = format!("key \"k\" {{ policy = \"{access}\" }}");
        let policy = json!({"Name": "p", "Description": previous.to_string(), "Rules": rules});
        let policy = server.put(&update, policy.to_string())?.json()?;
        policy["ModifyIndex"].as_u64().context("no modify index")
    })?;
    ensure!(server.get(&read)?.status == 404);

    copy(&other, &server)?;

    ensure!(
        server.get(&read)?.status == 403,
        "the replaced policy still applies"
    );
    Ok(())
}

/// Reads the change lists, lets `replace` start another history, writes past the old index, and checks that
/// the change lists are sent in full.
fn ensure_new_history(server: &mut Server, replace: impl FnOnce(&mut Server) -> Result<()>) -> Result<()> {
    put(server, "app/a", "1")?;
    let before = [server.get(CHANGE_LISTS[0])?, server.get(CHANGE_LISTS[1])?];

    replace(server)?;
    server.relaunch()?;
    server.await_ready()?;
    for number in 0..before[0].index()? + 5 {
        put(server, "app/b", &number.to_string())?;
    }

    for (target, before) in CHANGE_LISTS.iter().zip(&before) {
        let response = server.get(&format!("{target}&{}&{LONG}", resume(before)?))?;
        ensure!(is_full(&response), "{target}: {}", response.text());
    }
    Ok(())
}

#[test]
fn position_from_before_a_wipe_gets_a_full_response() -> Result<()> {
    with_server(|server| {
        ensure_new_history(server, |server| {
            server.kill()?;
            wipe_data_dir(server)
        })
    })
}

#[test]
fn position_from_before_a_restart_in_development_mode_gets_a_full_response() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    let mut server = Server::start_with(ServerOptions {
        dev: true,
        ..ServerOptions::default()
    })?;
    ensure_new_history(&mut server, Server::kill)
}

#[test]
fn position_from_before_a_recovery_gets_a_full_response() -> Result<()> {
    with_server(|server| {
        ensure_new_history(server, |server| {
            server.kill()?;
            let output = Command::new(binary()?)
                .arg("recover")
                .arg(server.data_dir())
                .output()?;
            ensure!(output.status.success(), "{output:?}");
            Ok(())
        })
    })
}

#[test]
fn position_is_valid_on_all_servers_after_a_raft_snapshot_and_a_restart() -> Result<()> {
    with_cluster(3, |cluster| {
        let target = CHANGE_LISTS[0];
        let leader = cluster.await_leader(&[0, 1, 2])?;
        let behind = cluster.others(leader)[0];
        put(cluster.server(leader), "app/a", "1")?;
        let snapshot = cluster.server(leader).get("/v1/snapshot")?.body;
        put(cluster.server(leader), "app/gone", "1")?;
        let old = resume(&cluster.server(behind).get(target)?)?;
        cluster.server_mut(behind).kill()?;
        // The leader compacts its log up to a restore in the background. Repeat the restore to give it time.
        for _ in 0..3 {
            restore(cluster.server(leader), &snapshot)?;
        }
        let new = resume(&cluster.server(leader).get(target)?)?;
        put(cluster.server(leader), "app/b", "1")?;

        for restarted in [behind, leader] {
            if restarted == leader {
                cluster.server_mut(leader).kill()?;
            }
            cluster.server_mut(restarted).relaunch()?;
            cluster.await_convergence(&[0, 1, 2])?;
            let server = cluster.server(restarted);
            let full = server.get(&format!("{target}&{old}&{LONG}"))?;
            ensure!(is_full(&full) && !full.text().contains("gone"), "{}", full.text());
            let changes = server.get(&format!("{target}&{new}&{LONG}"))?;
            ensure!(
                !is_full(&changes) && changes.entry()?["Key"] == "app/b",
                "{}",
                changes.text()
            );
        }
        Ok(())
    })
}

#[test]
fn stream_whose_reader_paused_during_a_restore_delivers_the_restored_value() -> Result<()> {
    with_server(|server| {
        put(server, "k", "restored")?;
        let snapshot = server.get("/v1/snapshot")?.body;
        put(server, "k", "new")?;
        let mut stream = Events::open(server, "/v1/kv/k", "")?;
        stream.event_with("bmV3")?;

        for number in 0..30 {
            put(server, "k", &format!("{number:04}").repeat(100_000))?;
        }
        restore(server, &snapshot)?;

        stream.event_with("cmVzdG9yZWQ=").map(drop)
    })
}

#[test]
fn stream_disables_proxy_buffering() -> Result<()> {
    with_server(|server| {
        put(server, "app/a", "1")?;

        let list = Events::open(server, "/v1/kv/app/?recurse", "")?;

        ensure!(list.head.contains("X-Accel-Buffering: no"), "{}", list.head);
        Ok(())
    })
}

/// Cuts the server `alone` off from the others while requests wait on it, and checks how each of them ends.
fn lose_leader(cluster: &Cluster, alone: usize) -> Result<()> {
    // Seven seconds and a margin for a loaded machine, but less than the default lock-delay.
    const LIMIT: Duration = Duration::from_secs(13);
    let server = cluster.server(alone);
    let [holder, waiter] = [(); 2].map(|()| server.create_session(r#"{"NodeChecks": []}"#));
    put(server, &format!("lock?acquire={}", holder?), "1")?;
    let watch = format!("/v1/kv/lock?index={}", server.get("/v1/kv/lock")?.index()?);
    let (mut client, waiter) = (server.client(), waiter?);
    let queued =
        std::thread::spawn(move || client.put(&format!("/v1/kv/lock?acquire={waiter}&queue&{LONG}"), ""));
    let mut stream = Events::open(server, "/v1/kv/lock", "")?;
    stream.event_with("data: ")?;
    let spawn_get = |options: &str| {
        let (mut client, target) = (server.client(), format!("{watch}&{options}"));
        std::thread::spawn(move || client.get(&target))
    };
    let stale = server.spawn_get(format!("{watch}&stale&{LONG}"));
    let mut failing = vec![spawn_get(LONG), spawn_get(&format!("consistent&{LONG}"))];
    server.await_waiting_requests(5)?;
    // This wait ends before the leader is considered lost.
    failing.push(spawn_get("wait=5s"));
    server.await_waiting_requests(6)?;

    for other in cluster.others(alone) {
        cluster.server(other).pause()?;
    }
    let started = Instant::now();
    failing.push(spawn_get(LONG));

    for query in failing {
        let response = join(query)?;
        ensure!(
            response.status == 500 && response.text() == "No cluster leader",
            "{response:?}"
        );
        ensure!(
            started.elapsed() > Duration::from_secs(5),
            "a query failed too early"
        );
    }
    let queued = join(queued)?;
    ensure!(
        queued.status == 500 && queued.text().contains("outcome unknown"),
        "{queued:?}"
    );
    stream.event_with("event: error")?;
    ensure!(stream.block()?.is_none(), "the stream did not end");
    ensure!(
        started.elapsed() < LIMIT,
        "the requests ended after {:?}",
        started.elapsed()
    );
    ensure!(!stale.is_finished(), "the stale query ended");

    for other in cluster.others(alone) {
        cluster.server(other).signal(Signal::CONT)?;
    }
    wait_until("a write to succeed", TIMEOUT, || {
        Ok(server.put("/v1/kv/lock", "2")?.is_true().then_some(()))
    })?;
    ensure!(join(stale)?.value()? == b"2");
    Ok(())
}

#[test]
fn waiting_requests_fail_on_a_follower_without_a_leader() -> Result<()> {
    with_cluster(3, |cluster| {
        let leader = cluster.await_leader(&[0, 1, 2])?;
        lose_leader(cluster, cluster.others(leader)[0])
    })
}

#[test]
fn waiting_requests_fail_on_a_former_leader() -> Result<()> {
    with_cluster(3, |cluster| {
        lose_leader(cluster, cluster.await_leader(&[0, 1, 2])?)
    })
}

#[test]
fn waiting_requests_survive_an_election() -> Result<()> {
    with_cluster(3, |cluster| {
        let leader = cluster.await_leader(&[0, 1, 2])?;
        let follower = cluster.others(leader)[0];
        put(cluster.server(leader), "k", "1")?;
        let index = cluster.server(follower).get("/v1/kv/k")?.index()?;
        let query = cluster
            .server(follower)
            .spawn_get(format!("/v1/kv/k?index={index}&wait=10s"));
        cluster.server(follower).await_waiting_requests(1)?;

        cluster.server_mut(leader).kill()?;

        let response = join(query)?;
        ensure!(
            response.status == 200 && response.index()? == index,
            "{response:?}"
        );
        Ok(())
    })
}

#[test]
fn streams_whose_key_and_query_spell_the_same_text_get_their_own_events() -> Result<()> {
    with_server(|server| {
        put(server, "app/keys", "first")?;
        let mut names = Events::open(server, "/v1/kv/app/?keys", "")?;
        let mut entry = Events::open(server, "/v1/kv/app/keys", "")?;

        for value in ["a", "b", "c", "d"] {
            let (listed, read) = (names.event_with("data:")?, entry.event_with("data:")?);
            ensure!(listed.contains(r#"["app/keys"]"#), "{listed}");
            ensure!(read.contains("ModifyIndex"), "{read}");
            put(server, "app/keys", value)?;
        }
        Ok(())
    })
}

/// Opens an event stream at a lagging follower, which forwards it to the leader. Expects the stream to end when the
/// leadership moves. `successor` is the next leader's number relative to the current leader's, where 1 is that follower.
fn expect_forwarded_stream_to_end_under_another_leader(successor: usize) -> Result<()> {
    with_stallable_disks(Cluster::new(3, 3)?, |shim, cluster| {
        let leader = cluster.await_leader(&SERVERS)?;
        let [stalled, successor] = [1, successor].map(|offset| (leader + offset) % SERVERS.len());
        shim.set(&stalled.to_string(), true)?;
        put(cluster.server(leader), "k", "new")?;
        // The follower cannot apply the write, so only the leader can send this event.
        let mut events = Events::open(cluster.server(stalled), "/v1/kv/k", "")?;
        events.event_with("bmV3")?;
        shim.set(&stalled.to_string(), false)?;
        cluster.await_convergence(&SERVERS)?;

        let successor_server = cluster.server(successor);
        let agent = successor_server.get("/v1/agent/self")?.json()?;
        let id = agent["Config"]["NodeID"].as_str().context("no node ID")?;
        wait_until("the leader to change", TIMEOUT, || {
            let target = format!("/v1/operator/raft/transfer-leader?id={id}");
            successor_server.client().request("POST", &target, &[], b"")?;
            Ok((cluster.await_leader(&SERVERS)? == successor).then_some(()))
        })?;

        events.event_with("event: error").map(drop)
    })
}

/// If the stream stayed with the former leader, and that server were cut off, the client would miss changes for seconds.
#[test]
fn stream_that_a_lagging_follower_has_forwarded_ends_when_the_leader_changes() -> Result<()> {
    expect_forwarded_stream_to_end_under_another_leader(2)
}

#[test]
fn stream_that_a_lagging_follower_has_forwarded_ends_when_that_follower_leads() -> Result<()> {
    expect_forwarded_stream_to_end_under_another_leader(1)
}

/// The stream stays at the leader after the follower has caught up, on a connection that carries nothing else.
#[test]
#[ignore = "needs root to create network namespaces"]
fn stream_that_a_lagging_follower_has_forwarded_ends_soon_after_its_connection_vanishes() -> Result<()> {
    let Some(network) = Network::new(3)? else {
        return skip("needs root to create network namespaces");
    };
    with_stallable_disks(network.cluster(3)?, |shim, cluster| {
        let leader = cluster.await_leader(&SERVERS)?;
        let stalled = cluster.others(leader)[0];
        shim.set(&stalled.to_string(), true)?;
        put(cluster.server(leader), "k", "new")?;
        let mut events = Events::open(cluster.server(stalled), "/v1/kv/k", "")?;
        events.event_with("bmV3")?;
        shim.set(&stalled.to_string(), false)?;
        cluster.await_convergence(&SERVERS)?;

        let mut flows = network.flows(stalled)?;
        flows.retain(|flow| flow.peer.ip() == cluster.server(leader).http_addr().ip());
        network.flow_rules("add", &flows)?;
        let vanished = Instant::now();

        events.event_with("event: error")?;
        let took = vanished.elapsed();
        ensure!(took < Duration::from_secs(5), "the stream ended after {took:?}");
        Ok(())
    })
}

/// A server serves a stale stream from its own state. If the stream stayed open while that server's disk is stalled,
/// the client would miss every change until the disk recovers.
#[test]
fn stream_ends_when_its_client_agent_leaves_a_lagging_server() -> Result<()> {
    with_stallable_disks(Cluster::new(3, 3)?, |shim, cluster| {
        let agent = cluster.start_client_agent("web-1")?;
        put(&agent, "k", "old")?;
        let upstream = upstream_of_only_agent(cluster)?;
        let mut events = Events::open(&agent, "/v1/kv/k?stale", "")?;
        events.event_with("b2xk")?;

        shim.set(&upstream.to_string(), true)?;
        put(&agent, "other", "1")?;

        let ended = events.event_with("event: error");
        shim.set(&upstream.to_string(), false)?;
        ended.map(drop)
    })
}
