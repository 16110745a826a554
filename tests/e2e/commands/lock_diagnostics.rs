//! `lictor locks`, and the reasons that `lock` and `kv put -acquire` give.

use anyhow::{Context as _, Result};
use lictor_tests::{Cli, Server, wait_until};
use serde_json::{Value, json};

use super::TIMEOUT;
use crate::session_endings::{MANAGEMENT, create_token, hold, start_with_acls};

/// Waits until `locks` lists `key` with this many waiters, and returns that lock.
fn await_lock(cli: &Cli, key: &str, waiters: usize) -> Result<Value> {
    wait_until("the lock to be listed with its waiters", TIMEOUT, || {
        let locks: Value = serde_json::from_str(&cli.output(&["locks", "-format=json", key])?)?;
        Ok((locks[0]["Waiters"].as_array().map(Vec::len) == Some(waiters)).then(|| locks[0].clone()))
    })
}

#[test]
fn locks_shows_the_holder_and_the_queue_of_a_key() -> Result<()> {
    let server = Server::start()?;
    let cli = Cli::lictor(&server)?;
    let holder = hold(
        &server,
        &json!({"Name": "primary", "TTL": "1h"}),
        &["db/leader", "other"],
    )?;
    let waiter = server.create_session(r#"{"Name": "standby"}"#)?;
    let (mut client, acquire) = (
        server.client(),
        format!("/v1/kv/db/leader?acquire={waiter}&queue&wait=5m"),
    );
    let _waiting = std::thread::spawn(move || client.put(&acquire, ""));

    let lock = await_lock(&cli, "db/", 1)?;

    let token = &server.get("/v1/kv/db/leader?explain")?.entry()?["FencingToken"];
    assert_eq!(
        lock["Holder"],
        json!({"ID": holder, "Name": "primary", "Node": server.node()})
    );
    assert_eq!(
        lock["Waiters"],
        json!([{"ID": waiter, "Name": "standby", "Node": server.node()}])
    );
    assert_eq!(
        (&lock["FencingToken"], &lock["LockDelayMs"]),
        (token, &json!(15_000))
    );
    assert!(lock["TimeLeftMs"].as_u64() > Some(3_600_000), "{lock}");
    let text = cli.output(&["locks", "db/"])?;
    for part in [
        "db/leader",
        &holder,
        server.node(),
        " 15s ",
        "Waiting for db/leader:",
        &waiter,
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
    assert!(!text.contains("other"), "{text}");
    Ok(())
}

#[test]
fn locks_shows_fair_locks_and_waiting_lock_commands() -> Result<()> {
    let server = Server::start()?;
    let cli = Cli::lictor(&server)?;
    server
        .client()
        .request("POST", "/mod/v2/lock/deploy?ttl=600&value=first", &[], b"")?;
    let mut client = server.client();
    let _waiting = std::thread::spawn(move || {
        client.request("POST", "/mod/v2/lock/deploy?ttl=600&value=second", &[], b"")
    });
    // Each command ends with its standard input, when it is dropped.
    let start = || {
        let mut command = cli.command(&["lock", "-pass-stdin", "/jobs//x", "cat"]);
        anyhow::Ok(lictor_tests::RunningCommand::from(
            command.stdin(std::process::Stdio::piped()).spawn()?,
        ))
    };
    let _commands = [start()?, start()?];

    let (fair, job) = (await_lock(&cli, "deploy", 1)?, await_lock(&cli, "jobs/", 1)?);

    let fields = [
        &fair["Type"],
        &fair["Holder"]["Name"],
        &fair["Waiters"][0]["Name"],
    ];
    assert_eq!(json!(fields), json!(["fair", "first", "second"]));
    assert!(
        fair["FencingToken"].is_u64() && fair["TimeLeftMs"].is_u64(),
        "{fair}"
    );
    assert_eq!(job["Key"], "jobs/x/.lock");
    assert_ne!(job["Holder"]["ID"], job["Waiters"][0]["ID"]);
    Ok(())
}

#[test]
fn lock_delay_is_explained_by_every_command_that_meets_it() -> Result<()> {
    let server = Server::start()?;
    let cli = Cli::lictor(&server)?;
    let holder = hold(
        &server,
        &json!({"LockDelay": "60s", "Behavior": "delete"}),
        &["job/.lock"],
    )?;
    let next = format!("-session={}", server.create_session("{}")?);
    let acquire = || cli.failure(&["kv", "put", "-acquire", &next, "job/.lock"]);
    let held = format!("Error! Did not acquire lock\nReason: the lock is held by session {holder}\n");
    assert_eq!(acquire()?, (1, held));

    server.put(&format!("/v1/session/destroy/{holder}"), "")?;

    for (_, errors) in [acquire()?, cli.failure(&["lock", "-timeout=1ms", "job", "true"])?] {
        assert!(
            errors.contains("\nReason: the holder's session has ended, and its lock-delay had "),
            "{errors}"
        );
    }
    let lock = await_lock(&cli, "job", 0)?;
    assert_eq!(
        (&lock["Holder"], &lock["Ending"]["ID"]),
        (&Value::Null, &json!(holder))
    );
    assert!(
        matches!(lock["LockDelayLeftMs"].as_u64(), Some(1..=60_000)),
        "{lock}"
    );
    let text = cli.output(&["locks"])?;
    let cause = format!("job/.lock is in a lock-delay: session {holder} was destroyed by 127.0.0.1");
    assert!(text.contains("s left") && text.contains(&cause), "{text}");
    Ok(())
}

#[test]
fn lock_says_why_it_lost_its_lock() -> Result<()> {
    let server = Server::start()?;
    let cli = Cli::lictor(&server)?;
    let (killed, obedient) = (
        "echo held; exec sleep 120",
        "trap 'exit 0' TERM; echo held; sleep 120 & wait",
    );
    for (prefix, reports_failure, script, expected) in [
        ("a", false, killed, "was destroyed by 127.0.0.1"),
        ("b", true, killed, "its key was deleted"),
        ("c", true, obedient, "its key was deleted"),
    ] {
        let flag = format!("-child-exit-code={reports_failure}");
        let command = cli.start(&["lock", &flag, prefix, script])?;
        wait_until("the job to start", TIMEOUT, || {
            Ok(command.has_printed()?.then_some(()))
        })?;
        let lock = await_lock(&cli, prefix, 0)?;
        let session = lock["Holder"]["ID"].as_str().context("the lock has no holder")?;

        match prefix {
            "a" => server.put(&format!("/v1/session/destroy/{session}"), "")?,
            _ => server.delete(&format!("/v1/kv/{prefix}/.lock"))?,
        };

        let (code, _, errors) = command.wait()?;
        assert_eq!(code, Some(if reports_failure { 2 } else { 0 }), "{errors}");
        assert!(
            errors.starts_with("Lost the lock: ") && errors.contains(expected),
            "{errors}"
        );
        assert!(errors.contains(session), "{errors}");
    }
    Ok(())
}

#[test]
fn child_exit_code_reports_a_lock_that_is_lost_with_its_agent() -> Result<()> {
    let server = Server::start()?;
    let arguments = [
        "lock",
        "-child-exit-code",
        "-monitor-retry=0",
        "a",
        "echo held; exec sleep 120",
    ];
    let command = Cli::lictor(&server)?.start(&arguments)?;
    wait_until("the job to start", TIMEOUT, || {
        Ok(command.has_printed()?.then_some(()))
    })?;

    drop(server);

    let (code, _, errors) = command.wait()?;
    assert_eq!(code, Some(2), "{errors}");
    assert!(errors.contains("Lock release failed"), "{errors}");
    Ok(())
}

#[test]
fn full_semaphore_names_its_holders() -> Result<()> {
    let server = Server::start()?;
    let holders = [
        hold(&server, &json!({}), &["sem/a"])?,
        hold(&server, &json!({}), &["sem/b"])?,
    ];
    let value = json!({"Limit": 2, "Holders": {&holders[0]: true, &holders[1]: true}});
    server.put(
        &format!("/v1/kv/sem/.lock?flags={}", 0xe0f6_9a2b_aa41_4de0_u64),
        value.to_string(),
    )?;

    let (_, errors) = Cli::lictor(&server)?.failure(&["lock", "-n=2", "-timeout=1ms", "sem", "true"])?;

    assert!(errors.contains("Reason: all 2 slots are held"), "{errors}");
    assert!(holders.iter().all(|holder| errors.contains(holder)), "{errors}");
    Ok(())
}

#[test]
fn locks_lists_only_keys_that_the_token_can_read() -> Result<()> {
    let server = start_with_acls()?;
    hold(&server, &json!({"Name": "hidden-name"}), &["app/a", "secret/b"])?;
    let fair_lock = format!("/mod/v2/lock/secret?ttl=600&token={MANAGEMENT}");
    assert_eq!(server.client().request("POST", &fair_lock, &[], b"")?.status, 200);
    let token = create_token(&server, "app", r#"key_prefix "app/" { policy = "read" }"#)?;

    let output = Cli::lictor(&server)?.run(&["locks", "-token", &token])?;

    let (text, errors) = (
        String::from_utf8(output.stdout)?,
        String::from_utf8(output.stderr)?,
    );
    assert!(
        text.contains("app/a") && !text.contains("secret") && !text.contains("hidden-name"),
        "{text}"
    );
    assert!(errors.contains("ACLs hid some results"), "{errors}");
    let rules = r#"key_prefix "app/" { policy = "read" } session_prefix "" { policy = "read" }"#;
    let token = create_token(&server, "all-of-app", rules)?;
    let output = Cli::lictor(&server)?.run(&["locks", "-token", &token, "app/"])?;
    assert_eq!(String::from_utf8(output.stderr)?, "");
    Ok(())
}

#[test]
fn many_long_keys_have_their_times_and_share_one_explanation() -> Result<()> {
    let server = Server::start()?;
    let keys: Vec<_> = (0..130).map(|number| format!("{number:0600}")).collect();
    let holder = hold(
        &server,
        &json!({"LockDelay": "10m"}),
        &keys.iter().map(String::as_str).collect::<Vec<_>>(),
    )?;
    let cli = Cli::lictor(&server)?;
    assert_eq!(await_lock(&cli, &keys[0], 0)?["LockDelayMs"], 60_000);

    server.put(&format!("/v1/session/destroy/{holder}"), "")?;

    let text = cli.output(&["locks"])?;
    assert_eq!(
        (text.matches("s left").count(), text.matches(&holder).count()),
        (130, 1)
    );
    Ok(())
}
