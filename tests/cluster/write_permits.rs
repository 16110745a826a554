//! Authorization precedes every effect, and permissions hold at the moment of the effect.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Cluster, Response, Server, exchange, skip, wait_until};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::client_agent_acl::{MANAGEMENT_TOKEN, create_token};
use crate::{FAST_PROMOTION_HCL, TIMEOUT};

/// Returns rules that grant `access` to every resource.
fn rules(access: &str) -> String {
    let named = ["key", "node", "service", "session", "agent", "event", "query"];
    let named = named.map(|kind| format!(r#"{kind}_prefix "" {{ policy = "{access}" }}"#));
    let unnamed = ["operator", "keyring", "acl"].map(|kind| format!(r#"{kind} = "{access}""#));
    [named.join("\n"), unnamed.join("\n")].join("\n")
}

fn with_acl_cluster(servers: usize, test: impl FnOnce(&mut Cluster) -> Result<()>) -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    let hcl = format!(
        r#"{FAST_PROMOTION_HCL} acl {{ enabled = true default_policy = "deny" token_ttl = "1s"
        tokens {{ initial_management = "{MANAGEMENT_TOKEN}" }} }}"#
    );
    let cluster = Cluster::new(servers, servers)?
        .with_hcl(&hcl)
        .with_token(MANAGEMENT_TOKEN);
    cluster.run_test(|cluster| {
        cluster.start()?;
        test(cluster)
    })
}

/// Splits a request of the form `METHOD TARGET [BODY]`.
fn parts(request: &str) -> [&str; 3] {
    let mut parts = request.splitn(3, ' ');
    [(); 3].map(|()| parts.next().unwrap_or_default())
}

fn send(server: &Server, token: &str, request: &str) -> Result<Response> {
    let [method, target, body] = parts(request);
    server
        .client()
        .request(method, target, &[("X-Consul-Token", token)], body.as_bytes())
}

fn manage(server: &Server, request: &str) -> Result<Response> {
    let response = send(server, MANAGEMENT_TOKEN, request)?;
    ensure!(response.status == 200, "{request}: {}", response.text());
    Ok(response)
}

fn create(server: &Server, request: &str) -> Result<String> {
    let created = manage(server, request)?.json()?;
    Ok(created["ID"]
        .as_str()
        .context("the response has no ID field")?
        .to_owned())
}

/// Requests that need write permission. `$SESSION` and `$QUERY` exist, and `$ID` does not.
const WRITES: &str = r#"
PUT /v1/kv/a 2
PUT /v1/kv/a?cas=999999 2
PUT /v1/kv/a?ttl=60s 2
PUT /v1/kv/a?acquire=$SESSION
PUT /v1/kv/a?acquire=$SESSION&queue
PUT /v1/kv/a?acquire=$ID&queue
PUT /v1/kv/a?release=$SESSION
DELETE /v1/kv/a
DELETE /v1/kv/missing
DELETE /v1/kv/missing?recurse
PUT /v1/kv-retention/a {"MaxAge":"1h"}
PUT /v1/kv-retention/a?purge
DELETE /v1/kv-retention/a
PUT /v1/txn [{"KV":{"Verb":"get","Key":"a"}},{"KV":{"Verb":"delete","Key":"missing"}}]
PUT /v1/txn [{"KV":{"Verb":"check-not-exists","Key":"missing"}}]
PUT /v1/txn [{"KV":{"Verb":"delete-tree","Key":""}}]
PUT /v1/txn [{"Node":{"Verb":"delete","Node":{"Node":"missing"}}}]
PUT /v1/txn [{"Service":{"Verb":"delete","Node":"n","Service":{"ID":"missing","Service":"db"}}}]
PUT /v1/txn [{"Check":{"Verb":"delete","Check":{"Node":"n","CheckID":"missing"}}}]
POST /mod/v2/lock/l?ttl=60
PUT /mod/v2/lock/l?ttl=60&index=1
DELETE /mod/v2/lock/l?index=1
PUT /mod/v2/leader/l?ttl=60&name=x
DELETE /mod/v2/leader/l?name=x
PUT /v1/session/create
PUT /v1/session/destroy/$SESSION
PUT /v1/session/renew/$SESSION
PUT /v1/catalog/register {"Node":"new","Address":"192.0.2.1"}
PUT /v1/catalog/register {"Node":"n","Address":"192.0.2.1","Service":{"Service":"db"}}
PUT /v1/catalog/register {"Node":"n","Address":"192.0.2.1","Check":{"Name":"c"}}
PUT /v1/catalog/deregister {"Node":"missing"}
PUT /v1/coordinate/update {"Node":"n","Coord":{"Vec":[1,0,0,0,0,0,0,0]}}
PUT /v1/event/fire/e
POST /v1/query {"Service":{"Service":"web"}}
PUT /v1/query/$QUERY {"Name":"q","Service":{"Service":"db"}}
PUT /v1/query/$ID?create {"Name":"r","Service":{"Service":"db"}}
DELETE /v1/query/$QUERY
PUT /v1/agent/service/register {"Name":"db"}
PUT /v1/agent/service/deregister/web
PUT /v1/agent/service/maintenance/web?enable=true
PUT /v1/agent/check/register {"Name":"c","TTL":"600s"}
PUT /v1/agent/check/deregister/service:web
PUT /v1/agent/check/pass/service:web
PUT /v1/agent/check/warn/service:web
PUT /v1/agent/check/fail/service:web
PUT /v1/agent/check/update/service:web {"Status":"passing"}
PUT /v1/agent/maintenance?enable=true
PUT /v1/agent/token/default {"Token":"x"}
PUT /v1/agent/join/127.0.0.1
PUT /v1/agent/force-leave/missing
PUT /v1/agent/reload
PUT /v1/agent/leave
PUT /v1/snapshot x
PUT /v1/operator/adopt {}
PUT /v1/operator/autopilot/configuration {}
PUT /v1/operator/backup {}
POST /v1/operator/keyring {}
PUT /v1/operator/keyring {}
DELETE /v1/operator/keyring {}
DELETE /v1/operator/raft/peer?id=$ID
POST /v1/operator/raft/transfer-leader
PUT /v1/acl/bootstrap
POST /v1/acl/login {"AuthMethod":"missing"}
POST /v1/acl/logout
POST /v1/acl/oidc/auth-url {"AuthMethod":"missing"}
POST /v1/acl/oidc/callback {"AuthMethod":"missing"}
PUT /v1/acl/replication/confirm/$ID
PUT /v1/acl/token {}
PUT /v1/acl/token/$ID {}
PUT /v1/acl/token/$ID/clone {}
DELETE /v1/acl/token/$ID
PUT /v1/acl/policy {"Name":"x"}
PUT /v1/acl/policy/$ID {"Name":"x"}
DELETE /v1/acl/policy/$ID
PUT /v1/acl/role {"Name":"x"}
PUT /v1/acl/role/$ID {"Name":"x"}
DELETE /v1/acl/role/$ID
PUT /v1/acl/auth-method {}
PUT /v1/acl/auth-method/x {}
DELETE /v1/acl/auth-method/x
PUT /v1/acl/binding-rule {}
PUT /v1/acl/binding-rule/$ID {}
DELETE /v1/acl/binding-rule/$ID"#;

/// Requests that change nothing, each after the status with which it responds to a read-only token.
const NO_OPS: &str = r#"
200 PUT /v1/txn []
200 PUT /v1/txn [{}]
200 PUT /v1/txn [{"KV":{"Verb":"get","Key":"a"}}]
409 PUT /v1/txn [{"KV":{"Verb":"check-index","Key":"a","Index":999999}}]
409 PUT /v1/txn [{"Node":{"Verb":"unknown","Node":{"Node":"n"}}}]
200 PUT /v1/session/destroy/$ID
404 PUT /v1/session/renew/$ID
200 PUT /v1/catalog/register {"Node":"n","Address":"192.0.2.1"}
200 PUT /v1/catalog/register {"Node":"n","SkipNodeUpdate":true}
500 PUT /v1/catalog/deregister {"Node":"n","ServiceID":"missing"}
500 PUT /v1/catalog/deregister {"Node":"n","CheckID":"missing"}
500 DELETE /v1/query/$ID
404 PUT /v1/agent/service/deregister/missing
404 PUT /v1/agent/service/maintenance/missing?enable=true
404 PUT /v1/agent/check/deregister/missing
404 PUT /v1/agent/check/pass/missing
404 PUT /v1/agent/check/warn/missing
404 PUT /v1/agent/check/fail/missing
404 PUT /v1/agent/check/update/missing {"Status":"passing"}
200 POST /v1/acl/templated-policy/preview/builtin/node {"Name":"x"}
200 POST /v1/internal/acl/authorize []"#;

/// `docs/reference/compatibility.md` lists the whole route table, which a test in `lictor-http` checks.
#[test]
fn every_route_that_accepts_writes_has_a_sample_request() {
    let no_ops = NO_OPS.lines().filter_map(|line| line.get(4..));
    let samples: Vec<_> = WRITES.lines().chain(no_ops).map(parts).collect();
    let page = include_str!("../../docs/reference/compatibility.md");
    let routes = page
        .lines()
        .filter(|line| line.starts_with("| `/") && !line.contains("not supported"));
    for route in routes {
        let cells: Vec<_> = route
            .split('|')
            .map(|cell| cell.trim_matches([' ', '`']))
            .collect();
        let is_route = |target: &str| match target.strip_prefix(cells[1]) {
            Some(rest) => rest.is_empty() || rest.starts_with('?') || cells[1].ends_with('/'),
            None => false,
        };
        for method in cells[2].split(", ").filter(|method| *method != "GET") {
            let is_covered = samples
                .iter()
                .any(|sample| sample[0] == method && is_route(sample[1]));
            assert!(
                is_covered,
                "add a request for {method} {} to WRITES or NO_OPS",
                cells[1]
            );
        }
    }
}

/// Returns the data that the sample requests could change, including that outside the Raft log.
fn visible_state(agent: &Server) -> Result<Vec<String>> {
    let paths = "kv/?recurse session/list query catalog/node/n acl/policies agent/services agent/checks \
                 event/list coordinate/node/n";
    let read = |path| Ok(manage(agent, &format!("GET /v1/{path}"))?.text());
    paths.split(' ').map(read).collect()
}

#[test]
fn caller_without_write_permission_has_no_effect_on_any_route() -> Result<()> {
    with_acl_cluster(1, |cluster| {
        let (agent, server) = (cluster.start_client_agent("web-1")?, cluster.server(0));
        let (reader, _) = create_token(server, "reader", &rules("read"))?;
        manage(server, "PUT /v1/kv/a 1")?;
        manage(
            server,
            r#"PUT /v1/catalog/register {"Node":"n","Address":"192.0.2.1"}"#,
        )?;
        let session = create(server, "PUT /v1/session/create")?;
        let query = create(
            server,
            r#"POST /v1/query {"Name":"q","Service":{"Service":"web"}}"#,
        )?;
        let last_index = || -> Result<Value> {
            let index =
                manage(server, "GET /v1/agent/self")?.json()?["Stats"]["raft"]["last_log_index"].take();
            ensure!(!index.is_null(), "the response has no log index");
            Ok(index)
        };
        let check = |at: &Server, token: &str, request: &str| -> Result<Response> {
            let request = request.replace("$SESSION", &session).replace("$QUERY", &query);
            let request = request.replace("$ID", "11111111-2222-4333-8444-555555555555");
            // The servers append entries of their own now and then, but not during every attempt.
            for _ in 0..5 {
                let before = last_index()?;
                let response = send(at, token, &request)?;
                if last_index()? == before {
                    return Ok(response);
                }
            }
            anyhow::bail!("{request} at {} appended to the Raft log", at.node())
        };

        for at in [server, &agent] {
            manage(
                at,
                r#"PUT /v1/agent/service/register {"Name":"web","Check":{"TTL":"600s"}}"#,
            )?;
            let before = visible_state(at)?;
            for request in WRITES.lines().skip(1) {
                for token in [&*reader, ""] {
                    let response = check(at, token, request)?;
                    let is_denied = response.status == 403 || response.text().contains("Permission denied");
                    ensure!(is_denied, "{request}: {} {}", response.status, response.text());
                }
            }
            for (status, request) in NO_OPS.lines().filter_map(|line| line.split_once(' ')) {
                check(at, "", request)?;
                let response = check(at, &reader, request)?;
                ensure!(
                    response.status.to_string() == status,
                    "{request}: {} {}",
                    response.status,
                    response.text()
                );
            }
            ensure!(visible_state(at)? == before, "the data at {} changed", at.node());
        }
        Ok(())
    })
}

#[test]
fn transaction_errors_are_in_operation_order() -> Result<()> {
    with_acl_cluster(1, |cluster| {
        let ops = ["set", "unknown", "delete"].map(|verb| json!({"KV": {"Verb": verb, "Key": "a"}}));

        let response = send(cluster.server(0), "", &format!("PUT /v1/txn {}", json!(ops)))?.json()?;

        let order = [0, 1, 2].map(|at| &response["Errors"][at]["OpIndex"]);
        ensure!(json!(order) == json!([0, 1, 2]), "{response}");
        Ok(())
    })
}

/// A request whose handler is waiting for the body.
struct SlowRequest {
    stream: TcpStream,
    body: Vec<u8>,
}

impl SlowRequest {
    fn start(server: &Server, token: &str, [method, target]: [&str; 2], body: &[u8]) -> Result<Self> {
        let mut stream = server.client().connect()?;
        let form = "Content-Type: application/x-www-form-urlencoded";
        let head = format!(
            "{method} {target} HTTP/1.1\r\nHost: localhost\r\nX-Consul-Token: {token}\r\n{form}\r\n\
             Expect: 100-continue\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        stream.write_all(head.as_bytes())?;
        let mut interim = *b"HTTP/1.1 100 Continue\r\n\r\n";
        stream.read_exact(&mut interim)?;
        ensure!(
            interim.starts_with(b"HTTP/1.1 100"),
            "{target}: {}",
            String::from_utf8_lossy(&interim)
        );
        let body = body.to_vec();
        Ok(Self { stream, body })
    }

    fn finish(mut self) -> Result<Response> {
        exchange(&mut self.stream, &self.body)
    }
}

/// Removes all permissions from a token, by deleting either the token or its policy, and waits until `at` knows.
fn revoke(server: &Server, at: &Server, secret: &str, kind: &str) -> Result<()> {
    let token = send(server, secret, "GET /v1/acl/token/self")?.json()?;
    let id = if kind == "token" {
        &token["AccessorID"]
    } else {
        &token["Policies"][0]["ID"]
    };
    manage(
        server,
        &format!("DELETE /v1/acl/{kind}/{}", id.as_str().unwrap_or_default()),
    )?;
    wait_until("the revocation to take effect", TIMEOUT, || {
        Ok((send(at, secret, "GET /v1/agent/self")?.status == 403).then_some(()))
    })
}

#[test]
fn write_is_denied_if_its_permission_is_revoked_during_the_upload() -> Result<()> {
    let requests = [
        "PUT /v1/kv/a 2",
        r#"PUT /v1/txn [{"KV":{"Verb":"delete","Key":"a"}}]"#,
        "POST /mod/v2/lock/l ttl=60",
        "PUT /mod/v2/lock/l ttl=60&index=1",
        "PUT /v1/session/create {}",
        "PUT /v1/event/fire/e x",
        r#"POST /v1/query {"Name":"q","Service":{"Service":"web"}}"#,
        r#"PUT /v1/agent/service/register {"Name":"db"}"#,
        r#"PUT /v1/agent/check/register {"Name":"c","TTL":"600s"}"#,
        r#"PUT /v1/agent/token/agent {"Token":""}"#,
        "PUT /v1/operator/autopilot/configuration {}",
        r#"POST /v1/operator/keyring {"Key":""}"#,
        "PUT /v1/acl/token {}",
        "PUT /v1/snapshot",
    ];
    with_acl_cluster(1, |cluster| {
        let (agent, server) = (cluster.start_client_agent("web-1")?, cluster.server(0));
        let snapshot = manage(server, "GET /v1/snapshot")?.body;
        for (at, kind) in [
            (server, "token"),
            (server, "policy"),
            (&agent, "token"),
            (&agent, "policy"),
        ] {
            let (writer, _) = create_token(server, &format!("{}-{kind}", at.node()), &rules("write"))?;
            let started = requests.map(parts).map(|[method, target, body]| {
                let body = if body.is_empty() {
                    &snapshot
                } else {
                    body.as_bytes()
                };
                SlowRequest::start(at, &writer, [method, target], body)
            });

            revoke(server, at, &writer, kind)?;

            let mut accepted = Vec::new();
            for (request, started) in requests.iter().zip(started) {
                let response = started?.finish()?;
                if response.status != 403 && !response.text().contains("Permission denied") {
                    accepted.push(format!("{request}: {} {}", response.status, response.text()));
                }
            }
            ensure!(
                accepted.is_empty(),
                "at {}, after deleting the {kind}: {accepted:#?}",
                at.node()
            );
        }
        Ok(())
    })
}

#[test]
fn slow_write_at_a_lagging_follower_is_denied_after_revocation() -> Result<()> {
    with_acl_cluster(3, |cluster| {
        // Many rounds, so that some of them complete within a few milliseconds.
        for round in 0..50 {
            let leader = cluster.await_leader(&cluster.all())?;
            let (follower, leader) = (cluster.server(cluster.others(leader)[0]), cluster.server(leader));
            let (writer, accessor) = create_token(leader, &format!("writer-{round}"), &rules("write"))?;
            let mut slow = SlowRequest::start(follower, &writer, ["PUT", "/v1/kv/a"], b"late")?;

            follower.pause()?;
            let revoked = manage(leader, &format!("DELETE /v1/acl/token/{accessor}"));
            let sent = slow.stream.write_all(&std::mem::take(&mut slow.body));
            follower.signal(Signal::CONT)?;
            revoked?;
            sent?;

            let response = slow.finish()?;
            ensure!(response.status != 200, "the write succeeded with a deleted token");
        }
        Ok(())
    })
}

/// Opens a streaming GET request and reads its status line.
fn open_stream(server: &Server, token: &str, target: &str) -> Result<TcpStream> {
    let mut stream = server.client().connect()?;
    write!(
        stream,
        "GET {target} HTTP/1.1\r\nHost: localhost\r\nX-Consul-Token: {token}\r\nConnection: close\r\n\r\n"
    )?;
    let mut status = *b"HTTP/1.1 200";
    stream.read_exact(&mut status)?;
    ensure!(
        &status == b"HTTP/1.1 200",
        "{target}: {}",
        String::from_utf8_lossy(&status)
    );
    Ok(stream)
}

/// Reads a stream to its end. The socket's timeout does not suffice, because an open stream may keep sending.
fn read_until_closed(mut stream: TcpStream) -> Result<Vec<u8>> {
    let (started, mut received, mut buffer) = (Instant::now(), Vec::new(), [0; 4096]);
    while started.elapsed() < TIMEOUT {
        match stream.read(&mut buffer)? {
            0 => return Ok(received),
            length => received.extend_from_slice(&buffer[..length]),
        }
    }
    anyhow::bail!("the stream is still sending after {TIMEOUT:?}")
}

#[test]
fn streams_end_when_their_permission_is_revoked() -> Result<()> {
    with_acl_cluster(1, |cluster| {
        let (agent, server) = (cluster.start_client_agent("web-1")?, cluster.server(0));
        for (at, kind) in [(server, "policy"), (&agent, "policy"), (&agent, "token")] {
            let (token, accessor) = create_token(server, &format!("{}-{kind}", at.node()), &rules("write"))?;
            let policy = manage(server, &format!("GET /v1/acl/token/{accessor}"))?.json()?;
            let id = if kind == "token" {
                Some(&*accessor)
            } else {
                policy["Policies"][0]["ID"].as_str()
            };
            let targets = ["/v1/agent/monitor?loglevel=error", "/v1/snapshot?log"];
            let streams = targets.map(|target| open_stream(at, &token, target));

            // No other request may use the token from here on, because it would refresh the client agent's cache.
            manage(
                server,
                &format!("DELETE /v1/acl/{kind}/{}", id.unwrap_or_default()),
            )?;
            manage(server, "PUT /v1/kv/a written-after-revocation")?;

            for (target, stream) in targets.iter().zip(streams) {
                let received = read_until_closed(stream?);
                let received = received.with_context(|| format!("{target} at {} did not end", at.node()))?;
                ensure!(
                    !String::from_utf8_lossy(&received).contains("written-after-revocation"),
                    "{target}"
                );
            }
        }
        Ok(())
    })
}

#[test]
fn revoked_waiter_does_not_get_a_fair_lock() -> Result<()> {
    with_acl_cluster(3, |cluster| {
        let leader = cluster.await_leader(&cluster.all())?;
        let (follower, leader) = (cluster.server(cluster.others(leader)[0]), cluster.server(leader));
        let (token, accessor) = create_token(leader, "waiter", &rules("write"))?;
        manage(leader, "POST /mod/v2/lock/l?ttl=600&value=holder")?;
        let mut waiter = SlowRequest::start(
            follower,
            &token,
            ["POST", "/mod/v2/lock/l"],
            b"ttl=600&value=revoked",
        )?;
        waiter.stream.write_all(&std::mem::take(&mut waiter.body))?;
        wait_until("the waiter to join the queue", TIMEOUT, || {
            Ok(manage(follower, "GET /v1/fair-locks")?
                .text()
                .contains("revoked")
                .then_some(()))
        })?;

        // The paused follower learns of the revocation and of the grant together.
        follower.pause()?;
        let released = manage(leader, &format!("DELETE /v1/acl/token/{accessor}"))
            .and_then(|_| manage(leader, "DELETE /mod/v2/lock/l?value=holder"));
        follower.signal(Signal::CONT)?;
        released?;

        let response = waiter.finish()?;
        ensure!(response.status == 403, "{} {}", response.status, response.text());
        wait_until("the lock to be free", TIMEOUT, || {
            Ok(manage(leader, "GET /mod/v2/lock/l")?
                .body
                .is_empty()
                .then_some(()))
        })
    })
}

#[test]
fn response_to_a_revoked_waiter_says_whether_its_session_got_the_kv_lock() -> Result<()> {
    with_acl_cluster(3, |cluster| {
        let leader = cluster.await_leader(&cluster.all())?;
        let (follower, leader) = (cluster.server(cluster.others(leader)[0]), cluster.server(leader));
        let (token, accessor) = create_token(leader, "waiter", &rules("write"))?;
        let holder = create(leader, "PUT /v1/session/create {}")?;
        let session = create(leader, "PUT /v1/session/create {}")?;
        manage(leader, &format!("PUT /v1/kv/l?acquire={holder}"))?;
        let target = format!("/v1/kv/l?acquire={session}&queue&wait=5m");
        let mut waiter = SlowRequest::start(follower, &token, ["PUT", &target], b"v")?;
        waiter.stream.write_all(&std::mem::take(&mut waiter.body))?;
        wait_until("the waiter to join the queue", TIMEOUT, || {
            Ok(manage(follower, "GET /v1/locks")?
                .text()
                .contains(&session)
                .then_some(()))
        })?;

        // The paused follower cannot remove the waiter before the lock is freed.
        follower.pause()?;
        let released = manage(leader, &format!("DELETE /v1/acl/token/{accessor}"))
            .and_then(|_| manage(leader, &format!("PUT /v1/kv/l?release={holder}")));
        follower.signal(Signal::CONT)?;
        released?;

        let response = waiter.finish()?;
        let is_held = manage(leader, "GET /v1/kv/l")?.text().contains(&session);
        ensure!(
            response.is_true() == is_held,
            "{} {}, lock held: {is_held}",
            response.status,
            response.text()
        );
        Ok(())
    })
}

#[test]
fn restore_through_a_follower_is_denied_if_revoked_after_the_transfer() -> Result<()> {
    with_acl_cluster(3, |cluster| {
        let leader = cluster.await_leader(&cluster.all())?;
        let others = cluster.others(leader);
        let [leader, follower, slow] = [leader, others[0], others[1]].map(|at| cluster.server(at));
        let (token, accessor) = create_token(leader, "restorer", &rules("write"))?;
        let snapshot = manage(leader, "GET /v1/snapshot")?.body;
        manage(leader, "PUT /v1/kv/after-the-snapshot 1")?;
        let mut restore = SlowRequest::start(follower, &token, ["PUT", "/v1/snapshot"], &snapshot)?;

        // The leader does not propose the restore while it tries to send the file to the paused server.
        slow.pause()?;
        restore.stream.write_all(&std::mem::take(&mut restore.body))?;
        let revoked = wait_until("the leader to receive the file", TIMEOUT, || {
            let files = std::fs::read_dir(leader.data_dir().join("restore"));
            Ok(files.ok().and_then(|mut files| files.next()))
        })
        .and_then(|_| manage(leader, &format!("DELETE /v1/acl/token/{accessor}")));
        slow.signal(Signal::CONT)?;
        revoked?;

        let response = restore.finish()?;
        ensure!(response.status == 403, "{} {}", response.status, response.text());
        manage(leader, "GET /v1/kv/after-the-snapshot").map(drop)
    })
}
