//! `kv rollback`: its result, its atomicity, and the keys that it must not write.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use anyhow::{Context, Result, ensure};
use lictor_tests::Server;
use serde_json::json;

use super::Cli;
use super::kv_history::{put, start};
use crate::acl::{AclServer, MANAGEMENT_TOKEN};

/// Rolls back `app/`.
fn rollback(cli: &Cli, to: u64, flags: &[&str]) -> Result<(i32, String)> {
    let to = format!("-to={to}");
    outcome(
        cli,
        &[&["kv", "rollback", "-recurse", &to], flags, &["app/"]].concat(),
    )
}

/// Runs a command. Returns the exit code, and stdout followed by stderr.
pub(super) fn outcome(cli: &Cli, args: &[&str]) -> Result<(i32, String)> {
    let output = cli.run(args)?;
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    Ok((output.status.code().context("the command was killed")?, text))
}

/// Returns the names, flags and values of the keys under `app/`.
fn contents(server: &Server) -> Result<String> {
    Cli::lictor(server)?.output(&["kv", "export", "app/"])
}

pub(super) fn value(server: &Server, key: &str) -> Result<Option<String>> {
    let response = server.get(&format!("/v1/kv/{key}?raw"))?;
    Ok((response.status == 200).then(|| response.text()))
}

/// Writes the keys `app/key 000` and so on, and returns the index of the last write.
fn put_many(server: &Server, count: usize, value: &str) -> Result<u64> {
    server.put_all((0..count).map(|number| (format!("app/key {number:03}"), value)))?;
    server.get("/v1/kv/app/?keys")?.index()
}

fn rollback_with_interference(
    server: &Server,
    to: u64,
    request: (&str, usize),
    interfere: impl Fn() -> Result<()> + Sync,
) -> Result<(i32, String)> {
    with_interference(server, |cli| rollback(cli, to, &[]), request, interfere)
}

/// Runs a command through a proxy that calls `interfere` before it forwards the `nth` request, counted from 0, whose
/// request line contains `pattern`.
pub(super) fn with_interference(
    server: &Server,
    command: impl Fn(&Cli) -> Result<(i32, String)> + Sync,
    (pattern, nth): (&str, usize),
    interfere: impl Fn() -> Result<()> + Sync,
) -> Result<(i32, String)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let cli = Cli {
        address: listener.local_addr()?.to_string(),
        ..Cli::lictor(server)?
    };
    let (matches, is_finished) = (AtomicUsize::new(0), AtomicBool::new(false));
    let relay = |mut client: TcpStream, mut upstream: &TcpStream| -> Result<()> {
        let mut buffer = vec![0; 64 * 1024];
        // The client waits for each response, so a request line is always at the start of a read.
        while let Ok(len @ 1..) = client.read(&mut buffer) {
            let text = String::from_utf8_lossy(&buffer[..len]);
            let is_match = text.lines().next().is_some_and(|line| line.contains(pattern));
            if is_match && matches.fetch_add(1, Ordering::Relaxed) == nth {
                interfere()?;
            }
            upstream.write_all(&buffer[..len])?;
        }
        Ok(())
    };
    thread::scope(|scope| {
        let command = scope.spawn(|| {
            let result = command(&cli);
            is_finished.store(true, Ordering::Relaxed);
            // This unblocks `accept`.
            let _ = TcpStream::connect(&cli.address);
            result
        });
        let mut relays = Vec::new();
        while let (client, _) = listener.accept()?
            && !is_finished.load(Ordering::Relaxed)
        {
            let upstream = TcpStream::connect(server.http_addr())?;
            let (mut responses, mut to_client) = (upstream.try_clone()?, client.try_clone()?);
            scope.spawn(move || io::copy(&mut responses, &mut to_client));
            relays.push(scope.spawn(move || {
                let relayed = relay(client, &upstream);
                let _ = upstream.shutdown(Shutdown::Both);
                relayed
            }));
        }
        let result = command.join().ok().context("the command's thread panicked")??;
        for relay in relays {
            relay.join().ok().context("a relay's thread panicked")??;
        }
        ensure!(
            matches.load(Ordering::Relaxed) > nth,
            "the command sent too few requests with {pattern}: {result:?}"
        );
        Ok(result)
    })
}

#[test]
fn rollback_is_one_transaction_that_leaves_equal_keys_alone() -> Result<()> {
    let (server, cli) = start("")?;
    for target in [
        "app/deleted?flags=18446744073709551615",
        "app/flags?flags=1",
        "app/rewritten",
        "app/value",
    ] {
        put(&server, target, "old")?;
    }
    let to = put(&server, "app/binary", b"\xff\x00")?;
    let expected = contents(&server)?;
    server.delete("/v1/kv/app/deleted")?;
    for target in ["app/binary", "app/created", "app/rewritten", "app/value", "apple"] {
        put(&server, target, "new")?;
    }
    put(&server, "app/flags?flags=2", "old")?;
    let rewritten = put(&server, "app/rewritten", "old")?;

    let dry_run = rollback(&cli, to, &["-dry-run"])?;
    let differences = "update app/binary\n  binary value: 3 bytes -> 2 bytes\ndelete app/created\n  - new\n\
        create app/deleted\n  flags: 0 -> 18446744073709551615\n  + old\nupdate app/flags\n  flags: 2 -> 1\n\
        update app/value\n  - new\n  + old\n\
        Dry run: the rollback would restore 4 keys and delete 1 key. Nothing was written.\n";
    assert_eq!(dry_run, (0, differences.to_owned()));
    assert_eq!(server.get("/v1/kv/app/?keys")?.index()?, rewritten);

    let success = format!("Success! Rolled back to index {to}: restored 4 keys and deleted 1 key.\n");
    assert_eq!(rollback(&cli, to, &[])?, (0, success));
    assert_eq!(contents(&server)?, expected);
    let index = |key: &str| server.get(&format!("/v1/kv/app/{key}"))?.index();
    assert_eq!(index("binary")?, index("value")?);
    assert_eq!(index("rewritten")?, rewritten);
    assert_eq!(value(&server, "apple")?.as_deref(), Some("new"));
    assert_eq!(
        rollback(&cli, to, &[])?,
        (0, format!("Nothing differs from index {to}.\n"))
    );
    Ok(())
}

#[test]
fn rollback_without_recurse_affects_one_key() -> Result<()> {
    let (server, cli) = start("")?;
    put(&server, "app/", "")?;
    let to = format!("-to={}", put(&server, "app/a", "old")?);
    for key in ["app/a", "app/ab"] {
        put(&server, key, "new")?;
    }

    for (key, is_prefix) in [("app/", true), ("app/x", true), ("app/a", false)] {
        let output = cli.run(&["kv", "rollback", &to, key])?;
        assert!(output.status.success());
        assert_eq!(
            String::from_utf8(output.stderr)?.contains("use -recurse"),
            is_prefix
        );
    }
    assert_eq!(
        cli.output(&["kv", "get", "-recurse", "app/"])?,
        "app/:\napp/a:old\napp/ab:new\n"
    );
    server.delete("/v1/kv/app/a")?;
    cli.output(&["kv", "rollback", &to, "app/a"])?;
    cli.output(&["kv", "rollback", &to, "app/ab"])?;
    assert_eq!(
        cli.output(&["kv", "get", "-recurse", "app/"])?,
        "app/:\napp/a:old\n"
    );
    Ok(())
}

#[test]
fn a_large_rollback_reads_pages_and_says_that_it_is_not_atomic() -> Result<()> {
    let (server, cli) = start("")?;
    put_many(&server, 300, "old")?;
    // In Base64, this value exceeds the limit of a transaction.
    let to = put(&server, "app/large?flags=5", vec![b'x'; 512 * 1024])?;
    let expected = contents(&server)?;
    server.delete("/v1/kv/app/?recurse")?;
    put_many(&server, 100, "new")?;

    for flags in [&["-dry-run"][..], &[]] {
        let (code, text) = rollback(&cli, to, flags)?;
        assert!(
            code == 0 && text.contains("not atomic, because it needs 4 transactions"),
            "{flags:?}"
        );
    }
    ensure!(contents(&server)? == expected);
    Ok(())
}

#[test]
fn rollback_adapts_to_lower_limits_of_the_server() -> Result<()> {
    let (server, cli) = start("limits { txn_max_ops = 4 txn_max_req_len = 2000 }")?;
    for number in 0..9 {
        put(&server, &format!("app/{number}"), "old")?;
    }
    let to = put(&server, "app/5", vec![b'x'; 3000])?;
    let expected = contents(&server)?;
    server.delete("/v1/kv/app/?recurse")?;

    let (code, text) = rollback(&cli, to, &[])?;

    assert!(code == 0 && text.contains("not atomic"), "{text}");
    assert_eq!(contents(&server)?, expected);
    Ok(())
}

#[test]
fn rollback_never_overwrites_a_concurrent_change() -> Result<()> {
    let (server, cli) = start("")?;
    let session = server.create_session("{}")?;
    put(&server, "app/deleted", "old")?;
    let to = put(&server, "app/modified", "old")?;
    let acquire = format!("?acquire={session}");

    for (method, key, query) in [
        ("PUT", "app/modified", ""),
        ("DELETE", "app/modified", ""),
        ("PUT", "app/deleted", ""),
        ("PUT", "app/created", ""),
        ("PUT", "app/created", &acquire),
    ] {
        assert_eq!(rollback(&cli, to, &[])?.0, 0);
        server.delete("/v1/kv/app/deleted")?;
        put(&server, "app/modified", "new")?;
        put(&server, "app/created", "new")?;
        let after_change = std::sync::OnceLock::new();

        let (code, text) = rollback_with_interference(&server, to, ("PUT /v1/txn", 0), || {
            let target = format!("/v1/kv/{key}{query}");
            ensure!(
                server
                    .client()
                    .request(method, &target, &[], b"concurrent")?
                    .is_true()
            );
            ensure!(after_change.set(contents(&server)?).is_ok());
            Ok(())
        })?;

        assert!(
            code == 1 && text.contains(&format!("{key}: conflict")),
            "{method} {key}: {text}"
        );
        assert!(text.contains("No key was rolled back"), "{text}");
        assert_eq!(Some(&contents(&server)?), after_change.get());
    }
    Ok(())
}

#[test]
fn a_change_between_two_pages_stops_the_rollback_with_a_report() -> Result<()> {
    let (server, _) = start("")?;
    let to = put_many(&server, 300, "old")?;
    put_many(&server, 300, "new")?;

    let (code, text) = rollback_with_interference(&server, to, ("after=", 0), || {
        put(&server, "app/key%20200", "concurrent").map(drop)
    })?;

    assert!(code == 1 && text.contains("app/key 200: conflict"), "{text}");
    assert!(
        text.contains("128 of 300 keys, up to and including app/key 127."),
        "{text}"
    );
    for (number, expected) in [(127, "old"), (128, "new"), (200, "concurrent"), (299, "new")] {
        assert_eq!(
            value(&server, &format!("app/key%20{number}"))?.as_deref(),
            Some(expected)
        );
    }
    Ok(())
}

#[test]
fn a_value_that_is_too_large_for_a_transaction_is_still_checked() -> Result<()> {
    let (server, _) = start("")?;
    let to = put(&server, "app/large", vec![b'x'; 512 * 1024])?;
    server.delete("/v1/kv/app/large")?;

    let (code, text) = rollback_with_interference(&server, to, ("PUT /v1/kv/", 0), || {
        put(&server, "app/large", "concurrent").map(drop)
    })?;

    assert!(code == 1 && text.contains("app/large: conflict"), "{text}");
    assert_eq!(value(&server, "app/large")?.as_deref(), Some("concurrent"));
    Ok(())
}

#[test]
fn rollback_neither_restores_nor_breaks_a_lock() -> Result<()> {
    let (server, cli) = start("")?;
    let session = server.create_session(r#"{"LockDelay": "0s"}"#)?;
    let acquire = |key: &str, value: &str| put(&server, &format!("{key}?acquire={session}"), value);
    acquire("app/released", "old")?;
    acquire("app/steady", "old")?;
    let to = put(&server, "app/modified", "old")?;
    put(&server, &format!("app/released?release={session}"), "new")?;
    acquire("app/modified", "new")?;
    acquire("app/created", "new")?;
    let before = contents(&server)?;

    let (code, text) = rollback(&cli, to, &[])?;
    assert_eq!((code, contents(&server)?), (1, before), "{text}");
    for key in ["app/modified", "app/created"] {
        assert!(
            text.contains(&format!("{key}: the key is locked by session {session}")),
            "{text}"
        );
    }
    assert!(!text.contains("app/steady"), "{text}");

    let (code, text) = rollback(&cli, to, &["-partial"])?;
    assert!(
        code == 0 && text.contains("except for the skipped keys"),
        "{text}"
    );
    assert!(text.contains("app/released was locked"), "{text}");
    for (key, expected, holder) in [
        ("released", "old", None),
        ("steady", "old", Some(&*session)),
        ("modified", "new", Some(&session)),
        ("created", "new", Some(&session)),
    ] {
        let response = server.get(&format!("/v1/kv/app/{key}"))?;
        assert_eq!(response.value()?, expected.as_bytes(), "{key}");
        assert_eq!(response.entry()?["Session"].as_str(), holder, "{key}");
    }
    Ok(())
}

#[test]
fn changed_keys_whose_names_are_not_utf8_are_reported() -> Result<()> {
    let (server, cli) = start("")?;
    // A page ends within these keys, whose names are all the same in JSON.
    for byte in 0x80..0xd0 {
        put(&server, &format!("app/a%{byte:02X}"), "old")?;
    }
    let to = put(&server, "app/z", "old")?;
    put(&server, "app/z", "new")?;
    assert_eq!(rollback(&cli, to, &[])?.0, 0, "unchanged keys are no obstacle");
    assert_eq!(value(&server, "app/z")?.as_deref(), Some("old"));
    server.delete("/v1/kv/app/a%90")?;
    put(&server, "app/b%FF", "new")?;
    put(&server, "app/z", "new")?;

    for (flags, expected_code, expected) in [(&[][..], 1, "new"), (&["-partial"], 0, "old")] {
        let (code, text) = rollback(&cli, to, flags)?;

        assert_eq!(code, expected_code, "{text}");
        assert!(
            text.contains("app/a\u{fffd}: ") && text.contains("app/b\u{fffd}: "),
            "{text}"
        );
        assert_eq!(value(&server, "app/z")?.as_deref(), Some(expected));
        assert_eq!(value(&server, "app/a%EF%BF%BD")?, None);
    }
    Ok(())
}

#[test]
fn keys_that_acls_hide_or_protect_are_reported() -> Result<()> {
    let mut acl_server = AclServer::start()?;
    let rules = |policy| {
        format!(r#"key_prefix "app/" {{ policy = "write" }} key "app/secret" {{ policy = "{policy}" }}"#)
    };
    let (blind, _) = acl_server.create_token("blind", &rules("deny"))?;
    let (reader, _) = acl_server.create_token("reader", &rules("read"))?;
    let anonymous = json!({"Policies": [{"Name": "blind"}]});
    acl_server.admin_request(
        "PUT",
        "/v1/acl/token/00000000-0000-0000-0000-000000000002",
        &anonymous,
    )?;
    let cli = Cli::lictor(&acl_server.server)?;
    let mut admin = |method, target: &str, body| acl_server.request(MANAGEMENT_TOKEN, method, target, body);
    admin("PUT", "/v1/kv-retention/app/", r#"{"MaxAge": "1h"}"#)?;
    admin("PUT", "/v1/kv/app/open", "old")?;
    admin("PUT", "/v1/kv/app/secret", "old")?;
    let to = admin("GET", "/v1/kv/app/secret", "")?.index()?;
    admin("DELETE", "/v1/kv/app/?recurse", "")?;

    for (token, expected) in [
        (&blind, "the keys that ACLs hide"),
        (&reader, "app/secret: Permission denied"),
    ] {
        let (code, text) = rollback(&cli, to, &["-token", token])?;
        assert!(code == 1 && text.contains(expected), "{text}");
        assert_eq!(admin("GET", "/v1/kv/app/open", "")?.status, 404);
    }
    let (code, text) = rollback(&cli, to, &["-dry-run"])?;
    assert!(
        code == 0 && text.contains("cannot detect keys that ACLs hide"),
        "{text}"
    );

    let (code, text) = rollback(&cli, to, &["-token", &blind, "-partial"])?;
    assert!(
        code == 0 && !text.contains("secret") && !text.contains("cannot detect"),
        "{text}"
    );
    assert_eq!(admin("GET", "/v1/kv/app/open", "")?.value()?, b"old");
    assert_eq!(admin("GET", "/v1/kv/app/secret", "")?.status, 404);
    Ok(())
}
