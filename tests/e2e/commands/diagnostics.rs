//! Tests of Lictor's CLI extensions: JSON output, `kv du`, TTLs, units, warnings and confirmations.

use anyhow::{Context as _, Result};
use lictor_tests::{Cli, Server, ServerOptions, Terminal};
use serde_json::{Value, json};

use crate::session_endings::{MANAGEMENT, create_token, manage, start_with_acls};

/// Runs a command that must succeed. Returns its standard output and standard error.
fn run(cli: &Cli, line: &str) -> Result<(String, String)> {
    let output = cli.run(&line.split(' ').collect::<Vec<_>>())?;
    let errors = String::from_utf8(output.stderr)?;
    anyhow::ensure!(output.status.success(), "{line}: {errors}");
    Ok((String::from_utf8(output.stdout)?, errors))
}

fn json_of(cli: &Cli, line: &str) -> Result<Value> {
    let (output, _) = run(cli, &format!("{line} -format=json"))?;
    serde_json::from_str(&output).with_context(|| format!("{line}: {output}"))
}

#[test]
fn commands_that_read_print_json() -> Result<()> {
    let server = Server::start_with(ServerOptions {
        hcl: r#"encrypt = "MDEyMzQ1Njc4OWFiY2RlZg==""#.to_owned(),
        ..ServerOptions::default()
    })?;
    let (cli, node) = (Cli::lictor(&server)?, server.node());
    for line in [
        "kv retention set -max-age=7d -max-bytes=1GiB app/",
        "kv put app/a one",
        "kv put -ttl=7d app/a two",
        "kv put app/gone",
        "kv delete app/gone",
        "services register -name=web -tag=v1",
        "maint -enable -service=web -reason=disk",
    ] {
        run(&cli, line)?;
    }

    for (line, pointer, expected) in [
        ("kv get app/a", "/TTL", json!("168h0m0s")),
        ("kv get -recurse app/", "/0/Value", json!("dHdv")),
        ("kv get -recurse none/", "", json!([])),
        ("kv get -keys", "", json!(["app/"])),
        ("kv export", "/0/key", json!("app/a")),
        ("kv history app/a", "/1/Value", json!("b25l")),
        ("kv history -deleted app/", "/0/Key", json!("app/gone")),
        ("kv history -deleted app/none", "", json!([])),
        ("kv retention list", "/0/MaxAge", json!("168h0m0s")),
        ("kv retention list", "/0/MaxBytes", json!(1 << 30)),
        ("watch -type=key -key=app/a", "/Key", json!("app/a")),
        ("locks", "", json!([])),
        ("info", "/build/lictor_version", json!(lictor_cli::VERSION)),
        ("members", "/0/Name", json!(node)),
        ("catalog datacenters", "", json!(["dc1"])),
        ("catalog nodes", "/0/Node", json!(node)),
        ("catalog nodes -service=none", "", json!([])),
        ("catalog services", "/web", json!(["v1"])),
        ("maint", "/0/Notes", json!("disk")),
        ("keyring -list", "/0/NumNodes", json!(1)),
        (&format!("rtt {node}"), "/Nodes", json!([node, node])),
        ("operator raft list-peers", "/0/Alive", json!(true)),
        (
            "operator autopilot get-config",
            "/CleanupDeadServers",
            json!(true),
        ),
        ("operator usage instances", "/dc1/Nodes", json!(1)),
        ("operator version", "/Servers/0/Node", json!(node)),
    ] {
        let printed = json_of(&cli, line)?;
        assert_eq!(printed.pointer(pointer), Some(&expected), "{line}: {printed}");
    }
    Ok(())
}

#[test]
fn lictors_version_is_shown_only_on_request() -> Result<()> {
    let server = Server::start()?;
    let cli = Cli::lictor(&server)?;

    for command in ["info", "members"] {
        let version = format!(" {}", lictor_cli::VERSION);
        assert!(!run(&cli, command)?.0.contains(&version), "{command}");
        assert!(
            run(&cli, &format!("{command} -lictor-version"))?
                .0
                .contains(&version),
            "{command}"
        );
    }
    Ok(())
}

#[test]
fn du_sums_up_the_readable_keys_of_each_prefix() -> Result<()> {
    let server = start_with_acls()?;
    for (key, len) in [
        ("a/x/1", 10),
        ("a/x/2", 20),
        ("a/y", 1),
        ("b/large", 100_000),
        ("top", 0),
    ] {
        manage(&server, &format!("/v1/kv/{key}"), vec![b'v'; len])?;
    }
    let cli = Cli::lictor(&server)?;
    let reader = create_token(&server, "a", r#"key_prefix "a/" { policy = "read" }"#)?;
    let du = |token: &str, arguments: &str| -> Result<Vec<Value>> {
        let usage = json_of(&cli, &format!("kv du -token={token} {arguments}"))?;
        let rows = usage.as_array().into_iter().flatten();
        Ok(rows
            .map(|row| json!([row["Prefix"], row["Keys"], row["Bytes"]]))
            .collect())
    };

    let (a, b) = (json!(["a/", 3, 44]), json!(["b/", 1, 100_007]));
    let (x, all) = (json!(["a/x/", 2, 40]), json!(["", 5, 100_054]));
    assert_eq!(json!(du(MANAGEMENT, "-depth=0")?), json!([all]));
    assert_eq!(json!(du(MANAGEMENT, "-depth=2")?), json!([b, a, x, all]));
    assert_eq!(json!(du(MANAGEMENT, "a/")?), json!([x, a]));
    assert_eq!(json!(du(MANAGEMENT, "none/")?), json!([["none/", 0, 0]]));
    assert_eq!(json!(du(&reader, "-depth=1")?), json!([a, ["", 3, 44]]));
    let table = "Prefix  Keys  Bytes   Size\nb/      1     100007  97.7 KiB\na/      3     44      44 B\n\
                 Total   5     100054  97.7 KiB\n";
    assert_eq!(
        run(&cli, &format!("kv du -token={MANAGEMENT}"))?,
        (table.to_owned(), String::new())
    );
    Ok(())
}

#[test]
fn lists_warn_when_acls_hide_results_or_no_token_was_sent() -> Result<()> {
    let server = start_with_acls()?;
    manage(&server, "/v1/kv/app/a", "")?;
    manage(&server, "/v1/kv/secret/b", "")?;
    let limited = create_token(&server, "app", r#"key_prefix "app/" { policy = "read" }"#)?;
    let errors = |server: &Server, line: &str| -> Result<String> {
        let output = Cli::lictor(server)?.run(&line.split(' ').collect::<Vec<_>>())?;
        Ok(String::from_utf8(output.stderr)?)
    };
    let permissive = Server::start_with(ServerOptions {
        hcl: "acl { enabled = true }".to_owned(),
        ..ServerOptions::default()
    })?;
    let open = Server::start()?;

    for command in ["kv export", "kv export secret/", "kv du", "members"] {
        assert!(
            errors(&server, command)?.contains("no token was sent"),
            "{command}"
        );
        assert!(
            errors(&permissive, command)?.contains("no token was sent"),
            "{command}"
        );
        let hidden = errors(&server, &format!("{command} -token={limited}"))?;
        assert!(hidden.contains("ACLs hid some results"), "{command}: {hidden}");
        assert_eq!(errors(&server, &format!("{command} -token={MANAGEMENT}"))?, "");
        assert_eq!(errors(&open, command)?, "");
    }
    Ok(())
}

#[test]
fn deleting_all_keys_asks_only_in_a_terminal() -> Result<()> {
    let server = Server::start()?;
    let cli = Cli::lictor(&server)?;
    let exists = || anyhow::Ok(server.get("/v1/kv/k")?.status == 200);

    for (prefix, answer, deletes) in [
        ("", "\n", false),
        ("/", "no\n", false),
        ("", "\x04", false),
        ("", "y\n", true),
    ] {
        server.put("/v1/kv/k", "")?;
        let mut terminal = Terminal::spawn(cli.command(&["kv", "delete", "-recurse", prefix]))?;
        terminal.await_text("Delete ALL keys")?;

        terminal.type_keys(answer)?;

        assert_eq!(
            (terminal.await_exit()?.success(), exists()?),
            (deletes, !deletes),
            "{answer:?}"
        );
    }
    server.put("/v1/kv/k", "")?;
    assert!(
        Terminal::spawn(cli.command(&["kv", "delete", "-recurse", "other/"]))?
            .await_exit()?
            .success()
    );
    run(&cli, "kv delete -recurse")?;
    assert!(!exists()?);
    Ok(())
}

#[test]
fn rollback_warns_before_it_makes_a_key_permanent() -> Result<()> {
    let server = Server::start()?;
    let cli = Cli::lictor(&server)?;
    for line in [
        "retention set -max-age=1h t/",
        "put -ttl=1h t/deleted",
        "put -ttl=1h t/had",
        "put t/has",
        "put t/plain",
    ] {
        run(&cli, &format!("kv {line}"))?;
    }
    let index = server.get("/v1/kv/t/plain")?.index()?;
    for line in [
        "delete t/deleted",
        "put t/had 2",
        "put -ttl=1h t/has 2",
        "put t/plain 2",
        "put -ttl=1h t/new",
    ] {
        run(&cli, &format!("kv {line}"))?;
    }
    let warned = |arguments: &str| -> Result<Vec<String>> {
        let (_, errors) = run(&cli, &format!("kv rollback -to={index} {arguments}"))?;
        let warnings = errors.lines().filter(|line| line.contains("makes it permanent"));
        Ok(warnings
            .filter_map(|line| line.split(' ').nth(1))
            .map(str::to_owned)
            .collect())
    };

    for key in ["t/deleted", "t/had", "t/has"] {
        assert_eq!(warned(&format!("-dry-run {key}"))?, [key]);
    }
    assert_eq!(warned("-recurse t/")?, ["t/deleted", "t/had", "t/has"]);
    Ok(())
}
