//! Why a session ended: in the API, in the log and in `lictor session`.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Cli, Response, Server, ServerOptions, wait_until};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(60);
pub(crate) const MANAGEMENT: &str = "e2d10900-1111-4222-8333-444444444444";

/// Starts a server with ACLs and the default policy `deny`. Its management token is [`MANAGEMENT`].
pub(crate) fn start_with_acls() -> Result<Server> {
    Server::start_with(ServerOptions {
        hcl: format!(
            r#"acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{MANAGEMENT}" }} }}"#
        ),
        token: MANAGEMENT.to_owned(),
        ..ServerOptions::default()
    })
}

/// Sends a PUT request with the management token, and returns the JSON response.
pub(crate) fn manage(server: &Server, target: &str, body: impl AsRef<[u8]>) -> Result<Value> {
    let response =
        server
            .client()
            .request("PUT", target, &[("X-Consul-Token", MANAGEMENT)], body.as_ref())?;
    response.json()
}

/// Creates a token with these rules, and returns its secret.
pub(crate) fn create_token(server: &Server, name: &str, rules: &str) -> Result<String> {
    manage(
        server,
        "/v1/acl/policy",
        json!({"Name": name, "Rules": rules}).to_string(),
    )?;
    let token = json!({"Description": name, "Policies": [{"Name": name}]});
    let token = manage(server, "/v1/acl/token", token.to_string())?;
    Ok(token["SecretID"]
        .as_str()
        .context("the token has no secret")?
        .to_owned())
}

/// Creates a session that holds `keys`.
pub(crate) fn hold(server: &Server, session: &Value, keys: &[&str]) -> Result<String> {
    let session = manage(server, "/v1/session/create", session.to_string())?;
    let id = session["ID"].as_str().context("the session has no ID")?;
    for key in keys {
        ensure!(manage(server, &format!("/v1/kv/{key}?acquire={id}"), "")? == true);
    }
    Ok(id.to_owned())
}

fn ending(server: &Server, id: &str) -> Result<Value> {
    server.get(&format!("/v1/session/ended?session={id}"))?.entry()
}

fn request_as(server: &Server, token: &str, method: &str, target: &str) -> Result<Response> {
    server
        .client()
        .request(method, target, &[("X-Consul-Token", token)], b"")
}

fn register(server: &Server, node: &str, status: &str) -> Result<()> {
    let check = json!({"CheckID": "disk", "Name": "disk", "Status": status, "Output": "97 % full"});
    let body = json!({"Node": node, "Address": "10.0.0.1", "Check": check});
    ensure!(server.put("/v1/catalog/register", body.to_string())?.is_true());
    Ok(())
}

#[test]
fn each_way_to_end_a_session_is_recorded_and_logged() -> Result<()> {
    let server = Server::start()?;
    let critical =
        r#"{"Node": "NODE", "Address": "10.0.0.1", "Check": {"CheckID": "disk", "Status": "critical"}}"#;
    let critical_txn =
        r#"[{"Check": {"Verb": "set", "Check": {"Node": "NODE", "CheckID": "disk", "Status": "critical"}}}]"#;
    let cases = [
        ("session/destroy/ID", "", "destroyed"),
        ("catalog/register", critical, "check-critical"),
        ("txn", critical_txn, "check-critical"),
        (
            "catalog/deregister",
            r#"{"Node": "NODE", "CheckID": "disk"}"#,
            "check-deregistered",
        ),
        ("catalog/deregister", r#"{"Node": "NODE"}"#, "node-removed"),
        (
            "txn",
            r#"[{"Node": {"Verb": "delete", "Node": {"Node": "NODE"}}}]"#,
            "node-removed",
        ),
    ];

    for (number, (path, body, reason)) in cases.into_iter().enumerate() {
        let (node, key) = (format!("n{number}"), format!("k{number}"));
        register(&server, &node, "passing")?;
        let id = hold(
            &server,
            &json!({"Name": "job", "Node": node, "NodeChecks": ["disk"]}),
            &[&key],
        )?;
        let body = body.replace("NODE", &node);

        let response = server.put(&format!("/v1/{}", path.replace("ID", &id)), body)?;

        ensure!(response.status == 200, "{path}: {}", response.text());
        let ending = ending(&server, &id)?;
        let fields = ["Name", "Node", "Reason", "Locks"].map(|name| ending[name].clone());
        assert_eq!(json!(fields), json!(["job", node, reason, [key]]), "{path}");
        assert_eq!(
            ending["CheckID"] == "disk",
            reason.starts_with("check-"),
            "{ending}"
        );
        assert!(ending["EndTime"].is_string(), "{ending}");
        assert_eq!(server.get(&format!("/v1/session/info/{id}"))?.json()?, json!([]));
        let line = wait_until("the ending to be logged", TIMEOUT, || {
            Ok(server
                .log()
                .lines()
                .find(|line| line.contains(&id))
                .map(str::to_owned))
        })?;
        for text in ["session ended", "job", &node, reason, &key] {
            assert!(line.contains(text), "{text}: {line}");
        }
    }
    Ok(())
}

#[test]
fn failed_transaction_ends_no_session() -> Result<()> {
    let server = Server::start()?;
    register(&server, "n", "passing")?;
    hold(&server, &json!({"Node": "n", "NodeChecks": []}), &["k"])?;
    let destroy = json!({"Node": {"Verb": "delete", "Node": {"Node": "n"}}});
    let fail = json!({"KV": {"Verb": "get", "Key": "missing"}});

    assert_eq!(
        server.put("/v1/txn", json!([destroy, fail]).to_string())?.status,
        409
    );

    assert_eq!(server.get("/v1/session/ended")?.json()?, json!([]));
    Ok(())
}

#[test]
fn expiry_names_the_age_of_the_last_renewal_and_wakes_a_blocking_query() -> Result<()> {
    let server = Server::start_with(ServerOptions {
        hcl: r#"session_ttl_min = "1s""#.to_owned(),
        ..ServerOptions::default()
    })?;
    let forgotten = server.create_session(r#"{"TTL": "1s"}"#)?;
    // A loaded machine may let the session expire before its renewal.
    let renewed = wait_until("a session to be renewed", TIMEOUT, || {
        let id = server.create_session(r#"{"TTL": "1s"}"#)?;
        Ok((server.put(&format!("/v1/session/renew/{id}"), "")?.status == 200).then_some(id))
    })?;

    for (id, expected) in [
        (forgotten, "and never renewed"),
        (renewed, "the last renewal arrived "),
    ] {
        let mut response = server.get(&format!("/v1/session/ended?session={id}"))?;
        while response.json()? == json!([]) {
            response = server.get(&format!(
                "/v1/session/ended?session={id}&index={}",
                response.index()?
            ))?;
        }

        let ending = response.entry()?;
        let detail = ending["Detail"].as_str().unwrap_or_default();
        assert_eq!(ending["Reason"], "expired");
        assert!(
            detail.starts_with("the TTL of 1s expired; ") && detail.contains(expected),
            "{detail}"
        );
    }
    Ok(())
}

#[test]
fn restore_ends_the_sessions_that_the_snapshot_lacks() -> Result<()> {
    let server = Server::start()?;
    let kept = server.create_session("{}")?;
    let snapshot = server.get("/v1/snapshot")?.body;
    let lost = hold(&server, &json!({"Name": "a\u{1b}[2Jb"}), &["k"])?;

    assert_eq!(server.put("/v1/snapshot", snapshot)?.status, 200);

    assert_eq!(ending(&server, &lost)?["Reason"], "restored");
    wait_until("the ending to be logged", TIMEOUT, || {
        Ok(server.log().contains(&lost).then_some(()))
    })?;
    assert!(
        !server.log().contains('\u{1b}'),
        "the log has a control character"
    );
    assert_eq!(
        server.get(&format!("/v1/session/ended?session={kept}"))?.json()?,
        json!([])
    );
    Ok(())
}

#[test]
fn token_sees_only_the_sessions_keys_and_destroyers_that_it_may_read() -> Result<()> {
    let server = start_with_acls()?;
    let sessions = r#"session_prefix "" { policy = "read" }"#;
    let destroyer = create_token(&server, "cleanup", r#"session_prefix "" { policy = "write" }"#)?;
    let id = hold(&server, &json!({}), &["app/a", "secret/b"])?;
    assert!(request_as(&server, &destroyer, "PUT", &format!("/v1/session/destroy/{id}"))?.is_true());
    let read = |name, rules: &str| {
        request_as(
            &server,
            &create_token(&server, name, rules)?,
            "GET",
            "/v1/session/ended",
        )
    };

    let stranger = read("stranger", r#"key_prefix "" { policy = "read" } acl = "read""#)?;
    let limited = read(
        "limited",
        &format!(r#"{sessions} key_prefix "app/" {{ policy = "read" }}"#),
    )?;
    let auditor = read("auditor", &format!(r#"{sessions} acl = "read""#))?.entry()?;

    assert_eq!(stranger.json()?, json!([]));
    assert!(!limited.text().contains("secret") && !limited.text().contains("127.0.0.1"));
    let limited = limited.entry()?;
    assert_eq!(
        (&limited["Locks"], &limited["LocksOmitted"]),
        (&json!(["app/a"]), &json!(true))
    );
    assert_eq!(limited.get("DestroyedBy"), None);
    assert_eq!(auditor["Locks"], json!([]));
    assert_eq!(auditor["DestroyedBy"]["Address"], "127.0.0.1");
    assert_eq!(auditor["DestroyedBy"]["Description"], "cleanup");
    let stranger = create_token(&server, "nobody", "")?;
    let (_, errors) = Cli::lictor(&server)?.failure(&["session", "info", "-token", &stranger, &id])?;
    assert!(errors.contains("ACLs hid some results"), "{errors}");
    assert!(!server.log().contains(&destroyer), "the log has a token's secret");
    Ok(())
}

#[test]
fn log_of_endings_is_rate_limited() -> Result<()> {
    let server = Server::start()?;
    register(&server, "n", "passing")?;
    for _ in 0..100 {
        server.create_session(r#"{"Node": "n", "NodeChecks": ["disk"]}"#)?;
    }

    register(&server, "n", "critical")?;

    let last = hold(&server, &json!({}), &["k"])?;
    server.put(&format!("/v1/session/destroy/{last}"), "")?;
    wait_until("the loss of a lock to be logged", TIMEOUT, || {
        Ok(server.log().contains(&last).then_some(()))
    })?;
    assert_eq!(server.log().matches("check-critical").count(), 10);
    assert_eq!(
        server.get("/v1/session/ended")?.json()?.as_array().map(Vec::len),
        Some(101)
    );
    Ok(())
}

#[test]
fn session_commands_say_why_a_session_ended() -> Result<()> {
    let server = Server::start()?;
    let cli = Cli::lictor(&server)?;
    register(&server, "n", "passing")?;
    let session = json!({"Name": "a\u{1b}[2Jb", "Node": "n", "NodeChecks": ["disk"]});
    let id = hold(&server, &session, &["jobs/x"])?;
    register(&server, "n", "critical")?;

    let info = cli.run(&["session", "info", &id])?;
    let json = cli.run(&["session", "info", "-format=json", &id])?;

    let text = String::from_utf8(info.stdout)?;
    assert_eq!((info.status.code(), json.status.code()), (Some(1), Some(1)));
    for part in ["check disk became critical", "97 % full", "jobs/x", r"a\x1b[2Jb"] {
        assert!(text.contains(part), "{part}: {text}");
    }
    assert_eq!(
        serde_json::from_slice::<Value>(&json.stdout)?,
        ending(&server, &id)?
    );
    let list = cli.output(&["session", "list", "-ended"])?;
    assert!(
        list.contains(&id) && list.contains("check-critical") && list.contains("check disk became critical"),
        "{list}"
    );
    let (_, errors) = cli.failure(&["kv", "put", "-acquire", "-session", &id, "k"])?;
    assert!(
        errors.ends_with("ended because check disk became critical\n"),
        "{errors}"
    );
    let (_, errors) = cli.failure(&["session", "renew", &id])?;
    assert!(
        errors.ends_with("ended because check disk became critical\n"),
        "{errors}"
    );
    Ok(())
}

fn last_holder(server: &Server, key: &str) -> Result<Value> {
    server.get(&format!("/v1/locks/ended?key={key}"))?.entry()
}

#[test]
fn deleted_key_is_the_recorded_cause_even_if_the_next_holder_has_come_and_gone() -> Result<()> {
    let server = Server::start()?;
    for (key, deletion) in [("a", "/v1/kv/a"), ("tree/b", "/v1/kv/tree/?recurse")] {
        let id = hold(&server, &json!({"Name": "job"}), &[key])?;
        assert!(server.client().delete(deletion)?.is_true());
        let deleted = last_holder(&server, key)?;
        let next = hold(&server, &json!({}), &[key])?;
        server.put(&format!("/v1/kv/{key}?release={next}"), "")?;

        for id in [&id, &next] {
            server.put(&format!("/v1/session/destroy/{id}"), "")?;
        }

        assert_eq!(
            (&deleted["Reason"], &deleted["Session"], &deleted["Name"]),
            (&json!("key-deleted"), &json!(id), &json!("job"))
        );
        let (lost, released) = (ending(&server, &id)?, last_holder(&server, key)?);
        assert_eq!(
            (&lost["Reason"], &lost["Locks"]),
            (&json!("key-deleted"), &json!([key]))
        );
        assert_eq!(
            (&released["Reason"], &released["Session"]),
            (&json!("released"), &json!(next))
        );
        assert_eq!(ending(&server, &next)?["Reason"], "destroyed");
    }
    Ok(())
}

#[test]
fn failed_transaction_and_regular_releases_are_not_recorded_as_deletions() -> Result<()> {
    let server = Server::start()?;
    let id = hold(&server, &json!({}), &["k"])?;
    let ops = json!([{"KV": {"Verb": "delete", "Key": "k"}}, {"KV": {"Verb": "get", "Key": "missing"}}]);

    assert_eq!(server.put("/v1/txn", ops.to_string())?.status, 409);
    for slots in ["-n=1", "-n=2"] {
        Cli::lictor(&server)?.output(&["lock", slots, "job", "true"])?;
    }

    assert_eq!(server.get("/v1/locks/ended?key=k")?.json()?, json!([]));
    assert_eq!(server.get("/v1/locks/ended")?.status, 400);
    server.put(&format!("/v1/session/destroy/{id}"), "")?;
    let endings = server.get("/v1/session/ended")?.text();
    assert_eq!(endings.matches("a client destroyed the session").count(), 3);
    assert!(!endings.contains("key-deleted"), "{endings}");
    Ok(())
}

#[test]
fn locks_command_shows_how_the_last_holder_ended() -> Result<()> {
    let server = Server::start()?;
    let cli = Cli::lictor(&server)?;
    let holder = cli.start(&["lock", "-name=backup", "jobs/x", "exec sleep 600"])?;
    wait_until("the lock to be held", TIMEOUT, || {
        Ok(server.get("/v1/locks")?.text().contains("jobs/x").then_some(()))
    })?;
    register(&server, "n", "passing")?;
    hold(
        &server,
        &json!({"Node": "n", "NodeChecks": ["disk"], "LockDelay": "0s"}),
        &["db"],
    )?;

    server.client().delete("/v1/kv/jobs/x/.lock")?;
    holder.wait()?;
    register(&server, "n", "critical")?;
    hold(&server, &json!({}), &["db"])?;

    let deleted = cli.output(&["locks", "jobs/x"])?;
    assert!(
        deleted.starts_with("Last holder of jobs/x/.lock: session ") && deleted.contains("(backup) on "),
        "{deleted}"
    );
    assert!(
        deleted.ends_with(": the key was deleted while it was locked\n"),
        "{deleted}"
    );
    let sessions = cli.output(&["session", "list", "-ended"])?;
    assert!(sessions.contains("the key of its lock was deleted"), "{sessions}");
    let failed = cli.output(&["locks", "db"])?;
    assert!(
        failed.contains("Previous holder of db") && failed.ends_with("check disk became critical\n"),
        "{failed}"
    );
    let listed: Value = serde_json::from_str(&cli.output(&["locks", "-format=json", "db"])?)?;
    assert_eq!(
        listed[0]["LastHolder"]["SessionEnding"]["Reason"],
        "check-critical"
    );
    Ok(())
}

#[test]
fn last_holder_needs_key_read_and_its_session_needs_session_read() -> Result<()> {
    let server = start_with_acls()?;
    let id = hold(&server, &json!({"Name": "private"}), &["k"])?;
    manage(&server, &format!("/v1/session/destroy/{id}"), "")?;
    let read = |name, rules| {
        request_as(
            &server,
            &create_token(&server, name, rules)?,
            "GET",
            "/v1/locks/ended?key=k",
        )
    };

    let stranger = read("sessions", r#"session_prefix "" { policy = "read" }"#)?;
    let reader = read("keys", r#"key "k" { policy = "read" }"#)?;

    assert_eq!((stranger.json()?, stranger.index()?), (json!([]), 1));
    assert_eq!(reader.entry()?["Detail"], "the session ended");
    assert!(!reader.text().contains("private") && !reader.text().contains("Node"));
    Ok(())
}

#[test]
fn restore_is_recorded_as_the_end_of_the_holders_that_it_removes() -> Result<()> {
    let server = Server::start()?;
    let snapshot = server.get("/v1/snapshot")?.body;
    hold(&server, &json!({}), &["k"])?;

    assert_eq!(server.put("/v1/snapshot", snapshot)?.status, 200);

    assert_eq!(last_holder(&server, "k")?["SessionEnding"]["Reason"], "restored");
    Ok(())
}

#[test]
fn deleted_semaphore_and_further_deleted_keys_are_recorded() -> Result<()> {
    let server = Server::start()?;
    let id = hold(&server, &json!({}), &["a/other"])?;
    let slot = format!("/v1/kv/a/{id}?acquire={id}&flags=16210313421097356768");
    assert!(server.put(&slot, "")?.is_true());

    server.delete("/v1/kv/a/?recurse")?;
    server.put(&format!("/v1/session/destroy/{id}"), "")?;

    assert_eq!(last_holder(&server, &format!("a/{id}"))?["Reason"], "key-deleted");
    let ending = ending(&server, &id)?;
    assert_eq!(
        (&ending["Reason"], &ending["LocksOmitted"]),
        (&json!("key-deleted"), &json!(true))
    );
    Ok(())
}

#[test]
fn expiry_during_a_stall_names_the_stall() -> Result<()> {
    let server = Server::start_with(ServerOptions {
        hcl: r#"session_ttl_min = "1s""#.to_owned(),
        ..ServerOptions::default()
    })?;
    let id = server.create_session(r#"{"TTL": "3s"}"#)?;

    server.pause()?;
    // Keep the server paused until the session has expired, and for long enough that the server reports the pause as a stall.
    std::thread::sleep(Duration::from_secs(9));
    server.signal(rustix::process::Signal::CONT)?;

    let ending = wait_until("the session to expire", TIMEOUT, || Ok(ending(&server, &id).ok()))?;
    assert!(
        ending.to_string().contains("the leader was stalled for at least"),
        "{ending}"
    );
    Ok(())
}
