//! `kv sync`: its result, its atomicity, and the keys that it must not write.

use std::fs;
use std::os::unix::fs::symlink;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use lictor_tests::{Cli, Server, ServerOptions, consul_binary, skip};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::kv_rollback::{outcome, value, with_interference};
use crate::session_endings::{MANAGEMENT, create_token, hold, manage, start_with_acls};

fn directory<N: AsRef<str>, V: AsRef<[u8]>>(files: impl IntoIterator<Item = (N, V)>) -> Result<TempDir> {
    let dir = tempfile::tempdir()?;
    for (name, contents) in files {
        let path = dir.path().join(name.as_ref());
        fs::create_dir_all(path.parent().context("no parent")?)?;
        fs::write(path, contents)?;
    }
    Ok(dir)
}

fn sync_with(cli: &Cli, flags: &[&str], source: &TempDir, prefix: &str) -> Result<(i32, String)> {
    let source = source.path().to_string_lossy();
    outcome(cli, &[&["kv", "sync"], flags, &[&source, prefix]].concat())
}

fn sync(server: &Server, flags: &[&str], source: &TempDir) -> Result<(i32, String)> {
    sync_with(&Cli::lictor(server)?, flags, source, "app")
}

fn put(server: &Server, targets: &[&str]) -> Result<()> {
    for target in targets {
        ensure!(manage(server, &format!("/v1/kv/{target}"), "old")? == true);
    }
    Ok(())
}

fn entry(server: &Server, key: &str) -> Result<Value> {
    server.get(&format!("/v1/kv/{key}"))?.entry()
}

fn check_sync_and_prune(server: &Server) -> Result<()> {
    put(
        server,
        &[
            "app/same?flags=3",
            "app/changed?flags=7",
            "app/extra",
            "app",
            "application/a",
        ],
    )?;
    server.put("/v1/kv/app/db/", "")?;
    let files = [
        ("same", "old"),
        ("changed", "new\n"),
        ("db/pool", ""),
        ("db.url", "x"),
        (".git/config", "secret"),
    ];
    let (source, same) = (directory(files)?, entry(server, "app/same")?);

    let (code, diff) = sync(server, &["-dry-run", "-prune"], &source)?;
    assert_eq!(
        (code, value(server, "app/changed")?.as_deref()),
        (2, Some("old")),
        "{diff}"
    );
    assert!(
        diff.starts_with("update app/changed\n  - old\n  + new\n") && diff.contains("delete app/extra\n"),
        "{diff}"
    );

    let (code, text) = sync(server, &[], &source)?;
    assert!(
        code == 0 && text.contains("wrote 3 keys and deleted 0") && text.contains("Keeping 1 key"),
        "{text}"
    );
    let changed = entry(server, "app/changed")?;
    assert_eq!(
        (&changed["Value"], &changed["Flags"]),
        (&json!(STANDARD.encode("new\n")), &json!(7))
    );
    assert_eq!(
        entry(server, "app/db/pool")?["ModifyIndex"],
        changed["ModifyIndex"]
    );
    assert_eq!(entry(server, "app/same")?, same);
    assert_eq!(sync(server, &["-dry-run"], &source)?.0, 0);
    assert_eq!(sync(server, &["-dry-run", "-prune"], &source)?.0, 2);

    assert_eq!(sync(server, &["-prune"], &source)?.0, 0);
    let keys = json!([
        "app",
        "app/changed",
        "app/db.url",
        "app/db/",
        "app/db/pool",
        "app/same",
        "application/a"
    ]);
    assert_eq!(server.get("/v1/kv/?keys")?.json()?, keys);
    assert_eq!(
        sync(server, &["-dry-run", "-prune"], &source)?,
        (0, "Nothing to write: app/ is up to date.\n".to_owned())
    );
    Ok(())
}

#[test]
fn sync_writes_only_differences_in_one_transaction_and_deletes_only_with_prune() -> Result<()> {
    check_sync_and_prune(&Server::start()?)
}

#[test]
#[ignore = "needs Consul"]
fn sync_works_with_consul() -> Result<()> {
    let Some(path) = consul_binary()? else {
        return skip("needs Consul");
    };
    check_sync_and_prune(&Server::start_with(ServerOptions {
        program: Some(path),
        node_config: Some(lictor_tests::NodeConfig::standalone()?),
        ..ServerOptions::default()
    })?)
}

#[test]
fn export_is_restored_with_its_flags_and_cannot_reach_beyond_the_prefix() -> Result<()> {
    let server = Server::start()?;
    let cli = Cli::lictor(&server)?;
    put(&server, &["app/a?flags=5", "app/b", "other"])?;
    let export = cli.output(&["kv", "export", "app/"])?;
    put(&server, &["app/a?flags=6", "app/c"])?;
    let run = |export: &str| cli.run_with_stdin(&["kv", "sync", "-prune", "-", "app/"], export);
    let (before, large) = (cli.output(&["kv", "export"])?, STANDARD.encode(vec![0; 500_000]));

    for (invalid, error) in [
        (&export[..export.len() - 3], "Cannot unmarshal"),
        ("[]", "the source has no keys"),
        (
            r#"[{"key": "app/z"}, {"key": "other"}]"#,
            "is not under the prefix",
        ),
        (r#"[{"key": "app/z"}, {"key": "app/z"}]"#, "occurs twice"),
        (r#"[{"key": "app/z", "value": "?"}]"#, "base 64"),
        (r#"[{"key": "app/a", "vaule": "eA=="}]"#, "unknown field"),
        (r#"[{"key": "app/a\ufffd"}]"#, "contains U+FFFD"),
        (
            &json!([{"key": "app/0"}, {"key": "app/z", "value": STANDARD.encode(vec![0; 600_000])}])
                .to_string(),
            "413",
        ),
        (
            &json!([{"key": "app/../other", "value": large}]).to_string(),
            "The sync stopped",
        ),
    ] {
        let output = run(invalid)?;
        let text = String::from_utf8(output.stderr)?;
        assert!(output.status.code() == Some(1) && text.contains(error), "{text}");
        assert_eq!(cli.output(&["kv", "export"])?, before);
    }

    assert!(run(&export)?.status.success());
    assert_eq!(cli.output(&["kv", "export", "app/"])?, export);
    Ok(())
}

#[test]
fn keys_of_running_clients_are_never_changed() -> Result<()> {
    let server = Server::start()?;
    hold(&server, &json!({}), &["app/locked"])?;
    put(
        &server,
        &[
            "app/expiring?ttl=1h",
            "app/slots/.lock?flags=16210313421097356768",
        ],
    )?;
    let before = server.get("/v1/kv/?recurse&explain")?.text();

    for name in ["locked", "expiring", "slots/.lock"] {
        let (code, text) = sync(&server, &["-prune"], &directory([("a", "1"), (name, "new")])?)?;

        assert!(
            code == 1 && text.contains(&format!("Cannot sync app/{name}: it ")),
            "{text}"
        );
        assert_eq!(server.get("/v1/kv/?recurse&explain")?.text(), before);
    }
    let (code, text) = sync(&server, &["-prune"], &directory([("a", "1")])?)?;
    assert_eq!((code, text.matches("Not deleting").count()), (0, 3), "{text}");
    server.delete("/v1/kv/app/a")?;
    assert_eq!(server.get("/v1/kv/?recurse&explain")?.text(), before);
    Ok(())
}

#[test]
fn key_that_is_created_locked_or_modified_during_the_sync_stops_it() -> Result<()> {
    for target in ["app/new", "app/changed?acquire=ID", "app/extra?flags=1"] {
        let server = Server::start()?;
        put(&server, &["app/changed", "app/extra"])?;
        let target = target.replace("ID", &server.create_session("{}")?);
        let source = directory([("a", "1"), ("changed", "1"), ("new", "1")])?;

        let command = |cli: &Cli| sync_with(cli, &["-prune"], &source, "app/");
        let (code, text) = with_interference(&server, command, ("/v1/txn", 0), || put(&server, &[&target]))?;

        assert!(
            code == 1 && text.contains("conflict") && text.contains("No key was synced"),
            "{text}"
        );
        assert_eq!(value(&server, "app/a")?, None);
    }
    Ok(())
}

#[test]
fn sync_warns_exactly_if_it_needs_several_transactions() -> Result<()> {
    for (count, len_bytes, is_atomic) in [
        (128, 1, true),
        (129, 1, false),
        (1, 512 << 10, true),
        (2, 512 << 10, false),
    ] {
        let server = Server::start()?;
        let source = directory((0..count).map(|number| (number.to_string(), vec![0xff; len_bytes])))?;

        let (code, text) = sync(&server, &[], &source)?;

        assert_eq!((code, !text.contains("not atomic")), (0, is_atomic), "{text}");
        assert_eq!(server.get("/v1/kv/app/?recurse&count")?.json()?["Count"], count);
        assert_eq!(sync(&server, &["-dry-run", "-prune"], &source)?.0, 0);
    }
    Ok(())
}

#[test]
fn prune_needs_a_list_that_acls_have_not_filtered() -> Result<()> {
    let server = start_with_acls()?;
    put(&server, &["app/extra", "app/secret"])?;
    let rules = r#"key_prefix "app/" { policy = "write" } key "app/secret" { policy = "deny" }"#;
    let (token, source) = (create_token(&server, "deploy", rules)?, directory([("a", "1")])?);

    for token in [&*token, ""] {
        let (code, text) = sync(&server, &["-prune", &format!("-token={token}")], &source)?;
        assert!(code == 1 && text.contains("Refusing to prune"), "{text}");
    }
    let (code, text) = sync(&server, &["-token", &token], &source)?;

    assert!(code == 0 && text.contains("ACLs hid"), "{text}");
    let keys = Cli::lictor(&server)?.output(&["kv", "get", "-keys", "-token", MANAGEMENT, "app/"])?;
    assert_eq!(keys, "app/a\napp/extra\napp/secret\n");
    Ok(())
}

#[test]
fn doubtful_prefixes_and_sources_are_refused() -> Result<()> {
    let server = Server::start()?;
    let cli = Cli::lictor(&server)?;
    put(&server, &["app/kept"])?;
    let (source, outside) = (
        directory([("a", "1"), (".git/config", "")])?,
        directory([("file", "")])?,
    );
    let refused = |source, prefix, error: &str| -> Result<()> {
        let (code, text) = sync_with(&cli, &["-prune"], source, prefix)?;
        ensure!(code == 1 && text.contains(error), "{prefix}: {text}");
        ensure!(server.get("/v1/kv/?keys")?.json()? == json!(["app/kept"]));
        Ok(())
    };

    for prefix in ["", "//", "app//", "app/x/..", "."] {
        refused(&source, prefix, "Invalid prefix")?;
    }
    let only_git = directory([(".git/config", ""), ("a/.gitkeep", "")])?;
    refused(&only_git, "app/", "the source has no keys")?;
    let link = source.path().join("link");
    for target in [
        outside.path().join("file"),
        ".git/config".into(),
        ".".into(),
        "missing".into(),
    ] {
        symlink(target, &link)?;
        refused(&source, "app/", "link: ")?;
        fs::remove_file(&link)?;
    }

    symlink("a", &link)?;
    put(&server, &["lictor-mirror/"])?;
    assert_eq!(sync_with(&cli, &["-stale"], &source, "/")?.0, 1);
    assert_eq!(sync_with(&cli, &["-prune"], &source, "/")?.0, 0);
    assert_eq!(
        server.get("/v1/kv/?keys")?.json()?,
        json!(["a", "lictor-mirror/", "link"])
    );
    assert_eq!(value(&server, "link")?.as_deref(), Some("1"));
    Ok(())
}
