use anyhow::{Context, Result};
use lictor_tests::{Server, skip, wait_until};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::{Cli, TIMEOUT, with_each_cli};

#[test]
fn kv_commands_write_read_and_delete_keys() -> Result<()> {
    with_each_cli(|_, program| {
        assert_eq!(
            program.output(&["kv", "put", "a/b", "1"])?,
            "Success! Data written to: a/b\n"
        );
        assert_eq!(program.output(&["kv", "get", "a/b"])?, "1\n");
        assert_eq!(program.output(&["kv", "get", "-recurse", "a"])?, "a/b:1\n");
        let exported = program.output(&["kv", "export", "a"])?;
        program.output(&["kv", "delete", "-recurse", "a"])?;
        assert_eq!(program.output(&["kv", "import", &exported])?, "Imported: a/b\n");
        let not_found = "Error! No key exists at: none\n".to_owned();
        assert_eq!(program.failure(&["kv", "get", "none"])?, (1, not_found));
        Ok(())
    })
}

/// Lictor's CLI passes keys such as `a/../b` and `a//b` through unchanged. Consul's CLI normalizes them, and
/// so modifies `b` and `a/b` instead.
#[test]
fn keys_with_dot_segments_or_double_slashes_are_not_normalized() -> Result<()> {
    let server = Server::start()?;
    let program = Cli::lictor(&server)?;
    let keys = ["a/../b", "a//b", "a/b", "b"];
    for key in keys {
        program.output(&["kv", "put", key, key])?;
    }
    assert_eq!(server.get("/v1/kv/?keys")?.json()?, json!(keys));

    assert_eq!(program.output(&["kv", "get", "a/../b"])?, "a/../b\n");
    program.output(&["kv", "delete", "a//b"])?;
    program.output(&["kv", "delete", "a/../b"])?;

    assert_eq!(server.get("/v1/kv/?keys")?.json()?, json!(["a/b", "b"]));
    Ok(())
}

#[test]
fn members_info_rtt_and_reload_commands_work() -> Result<()> {
    with_each_cli(|server, program| {
        let members = program.output(&["members"])?;
        let (head, row) = members
            .split_once('\n')
            .context("the members output has no header line")?;
        let head: Vec<_> = head.split_whitespace().collect();
        let names = "Node Address Status Type Build Protocol DC Partition Segment";
        assert_eq!(head, names.split(' ').collect::<Vec<_>>());
        let row: Vec<_> = row.split_whitespace().collect();
        assert_eq!((row[0], row[2], row[3]), (server.node(), "alive", "server"));
        assert!(program.output(&["members", "-detailed"])?.contains("role=consul"));
        assert_eq!(program.failure(&["members", "-status=left"])?, (2, String::new()));

        let info = program.output(&["info"])?;
        assert!(info.starts_with("agent:\n\t"), "{info}");
        assert!(info.contains("\nraft:\n"), "{info}");
        let rtt = program.output(&["rtt", server.node()])?;
        let node = server.node();
        assert!(
            rtt.starts_with(&format!("Estimated {node} <-> {node} rtt: ")),
            "{rtt}"
        );
        let unknown = "Could not find a coordinate for node \"none\"\n".to_owned();
        assert_eq!(program.failure(&["rtt", "none"])?, (1, unknown));
        assert_eq!(program.output(&["reload"])?, "Configuration reload triggered\n");
        Ok(())
    })
}

#[test]
fn event_command_fires_an_event() -> Result<()> {
    with_each_cli(|server, program| {
        let output = program.output(&["event", "-name=deploy", "now"])?;
        let id = output
            .trim()
            .strip_prefix("Event ID: ")
            .context("the output has no event ID")?;
        wait_until("the event to be listed", TIMEOUT, || {
            let events = server.get("/v1/event/list?name=deploy")?.json()?;
            let listed = events[0]["ID"] == id && events[0]["Payload"] == "bm93";
            Ok(listed.then_some(()))
        })
    })
}

#[test]
fn maint_enables_lists_and_disables_maintenance() -> Result<()> {
    with_each_cli(|server, program| {
        assert_eq!(program.output(&["maint"])?, "");
        assert_eq!(
            program.output(&["maint", "-enable", "-reason=new disk"])?,
            "Node maintenance is now enabled\n"
        );
        let node = server.node();
        assert_eq!(
            program.output(&["maint"])?,
            format!("Node:\n  Name:   {node}\n  Reason: new disk\n\n")
        );
        assert_eq!(
            program.output(&["maint", "-disable"])?,
            "Node maintenance is now disabled\n"
        );

        program.output(&["services", "register", "-name=web", "-id=w1"])?;
        assert_eq!(
            program.output(&["maint", "-enable", "-service=w1"])?,
            "Service maintenance is now enabled for \"w1\"\n"
        );
        let output = program.output(&["maint"])?;
        assert!(
            output.starts_with("Service:\n  ID:     w1\n  Reason: "),
            "{output}"
        );
        let (code, text) = program.failure(&["maint", "-enable", "-service=none"])?;
        assert_eq!(code, 1);
        let expected =
            "Error enabling service maintenance: Unexpected response code: 404 (Unknown service ID";
        assert!(text.starts_with(expected), "{text}");
        Ok(())
    })
}

#[test]
fn services_are_registered_listed_and_deregistered() -> Result<()> {
    with_each_cli(|server, program| {
        let dir = tempfile::tempdir()?;
        let file = dir.path().join("web.hcl");
        let text = "services {\n  name = \"web\"\n  id = \"web1\"\n  port = 80\n  tags = [\"b\", \"a\"]\n  \
                    enable_tag_override = true\n  meta {\n    some_key = \"v\"\n  }\n  checks {\n    ttl = \"30s\"\n  }\n}\n";
        std::fs::write(&file, text)?;
        let file = file.display().to_string();

        assert_eq!(
            program.output(&["services", "register", &file])?,
            "Registered service: web\n"
        );
        let service = server.get("/v1/agent/service/web1")?.json()?;
        assert_eq!(service["EnableTagOverride"], json!(true));
        assert_eq!(service["Meta"]["some_key"], json!("v"));
        assert!(server.get("/v1/agent/checks")?.json()?["service:web1"].is_object());
        wait_until("the service to appear in the catalog", TIMEOUT, || {
            let listed = program.output(&["catalog", "services"])?;
            Ok((listed == "consul\nweb\n").then_some(()))
        })?;
        assert_eq!(
            program.output(&["catalog", "services", "-tags"])?,
            "consul      \nweb         a,b\n"
        );
        let nodes = program.output(&["catalog", "nodes", "-service=web"])?;
        assert!(
            nodes.starts_with("Node") && nodes.contains(server.node()),
            "{nodes}"
        );
        assert_eq!(program.output(&["catalog", "datacenters"])?, "dc1\n");
        let no_match = program.run(&["catalog", "nodes", "-service=none"])?;
        assert!(no_match.status.success() && no_match.stdout.is_empty() && !no_match.stderr.is_empty());

        assert_eq!(
            program.output(&["services", "deregister", &file])?,
            "Deregistered service: web1\n"
        );
        assert_eq!(server.get("/v1/agent/services")?.json()?, json!({}));
        Ok(())
    })
}

#[test]
fn snapshots_are_saved_inspected_and_restored() -> Result<()> {
    with_each_cli(|server, program| {
        let dir = tempfile::tempdir()?;
        let file = dir.path().join("backup.snap").display().to_string();
        program.output(&["kv", "put", "a/b", "1"])?;
        let session = server.create_session(r#"{"TTL":"60s"}"#)?;
        let before = (server.get("/v1/kv/a/b")?.text(), session);

        let saved = program.output(&["snapshot", "save", &file])?;
        assert!(
            saved.starts_with("Saved and verified snapshot to index "),
            "{saved}"
        );
        let output = program.output(&["snapshot", "inspect", &file])?;
        assert!(
            ["ID", "Size", "Index", "Term", "Version"]
                .iter()
                .all(|name| output.lines().any(|line| line.trim_start().starts_with(name))),
            "{output}"
        );
        program.output(&["kv", "put", "a/b", "2"])?;
        program.output(&["kv", "put", "c", "3"])?;
        server.put(&format!("/v1/session/destroy/{}", before.1), "")?;
        assert_eq!(
            program.output(&["snapshot", "restore", &file])?,
            "Restored snapshot\n"
        );

        assert_eq!(program.output(&["kv", "get", "-recurse", ""])?, "a/b:1\n");
        assert_eq!(server.get("/v1/kv/a/b")?.text(), before.0);
        let session = server.get(&format!("/v1/session/info/{}", before.1))?.json()?;
        assert_eq!(session[0]["TTL"], json!("60s"));
        std::fs::write(&file, "junk")?;
        let (code, text) = program.failure(&["snapshot", "restore", &file])?;
        assert_eq!(code, 1);
        assert!(text.starts_with("Error restoring snapshot: "), "{text}");
        Ok(())
    })
}

#[test]
fn members_wan_lists_servers_with_datacenter() -> Result<()> {
    with_each_cli(|server, program| {
        let members = program.output(&["members", "-wan"])?;
        let row = members.lines().nth(1).context("the members output has no rows")?;
        let row: Vec<_> = row.split_whitespace().collect();
        let name = format!("{}.dc1", server.node());
        assert_eq!(
            (row[0], row[2], row[3], row[6]),
            (name.as_str(), "alive", "server", "dc1")
        );
        Ok(())
    })
}

#[test]
fn wan_flag_joins_lists_and_removes_another_datacenter() -> Result<()> {
    if lictor_tests::is_consul()? {
        return lictor_tests::skip("Consul takes long to notice a failed datacenter");
    }
    let start = |name: &str| {
        lictor_tests::Server::start_with(lictor_tests::ServerOptions {
            hcl: format!("datacenter = \"{name}\"\nacl {{ enabled = false }}"),
            ..lictor_tests::ServerOptions::default()
        })
    };
    let (near, mut far) = (start("dc1")?, start("dc2")?);
    let (cli, member) = (lictor_tests::Cli::lictor(&near)?, format!("{}.dc2", far.node()));
    let timeout = std::time::Duration::from_secs(60);

    // Retry the join. A new server refuses to federate until its cluster version has reached 2.
    let join = ["join", "-wan", &lictor_tests::wan_address(far.node_config())];
    lictor_tests::wait_until("the join", timeout, || cli.output(&join).map(Some))?;
    assert_eq!(cli.output(&["catalog", "datacenters"])?, "dc1\ndc2\n");

    far.kill()?;
    let is_listed = |status| {
        cli.output(&["members", "-wan", status])
            .map(|list| list.contains(&member))
    };
    lictor_tests::wait_until("the failure", timeout, || {
        Ok(is_listed("-status=failed")?.then_some(()))
    })?;
    cli.output(&["force-leave", "-wan", &member])?;
    assert!(is_listed("-status=left")?);
    assert_eq!(cli.output(&["catalog", "datacenters"])?, "dc1\n");
    cli.output(&["force-leave", "-wan", "-prune", &member])?;
    assert!(!is_listed("-status=.*")?);
    Ok(())
}

const KEY: &str = "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s=";

#[test]
fn keyring_commands_install_list_use_and_remove_keys() -> Result<()> {
    let start = || {
        lictor_tests::Server::start_with(lictor_tests::ServerOptions {
            hcl: format!("encrypt = \"{KEY}\""),
            ..lictor_tests::ServerOptions::default()
        })
    };
    let other = "qxycTi/SsePj/TZzCBmNXw==";
    let scenario = |program: &Cli| -> Result<()> {
        let keyring_listing = |keys: &[&str]| {
            let keys: Vec<_> = keys.iter().map(|key| format!("  {key} [1/1]\n")).collect();
            let keys = keys.concat();
            format!("\nWAN:\n{keys}\ndc1 (LAN):\n{keys}")
        };
        let (install, make_primary, remove) = (
            format!("-install={other}"),
            format!("-use={other}"),
            format!("-remove={KEY}"),
        );
        assert_eq!(
            program.output(&["keyring", &install])?,
            "==> Installing new gossip encryption key...\n"
        );
        let listed = program.output(&["keyring", "-list"])?;
        let gathering = "==> Gathering installed encryption keys...\n";
        let sorted = |text: &str| {
            let mut lines: Vec<_> = text.lines().map(str::to_owned).collect();
            lines.sort_unstable();
            lines
        };
        // Consul lists the keys in arbitrary order.
        assert_eq!(
            sorted(&listed),
            sorted(&format!("{gathering}{}", keyring_listing(&[KEY, other])))
        );
        let (code, output) = program.failure(&["keyring", &remove])?;
        assert_eq!(code, 1);
        assert!(
            output.contains("Removing the primary key is not allowed"),
            "{output}"
        );

        assert_eq!(
            program.output(&["keyring", &make_primary])?,
            "==> Changing primary gossip encryption key...\n"
        );
        assert_eq!(
            program.output(&["keyring", &remove])?,
            "==> Removing gossip encryption key...\n"
        );
        let gathering = "==> Gathering installed primary encryption keys...\n";
        assert_eq!(
            program.output(&["keyring", "-list-primary"])?,
            format!("{gathering}{}", keyring_listing(&[other]))
        );
        let (code, output) = program.failure(&["keyring", "-use=YWJj"])?;
        assert_eq!(code, 1);
        assert!(output.contains("Requested key is not in the keyring"), "{output}");
        Ok(())
    };
    let server = start()?;
    scenario(&Cli::lictor(&server)?).context("failed with Lictor's CLI")?;
    let server = start()?;
    match Cli::consul(&server)? {
        Some(consul) => scenario(&consul).context("failed with Consul's CLI"),
        None => lictor_tests::skip_repetition_with_consul(),
    }
}

#[test]
fn list_peers_shows_the_leader() -> Result<()> {
    with_each_cli(|server, program| {
        let peers = program.output(&["operator", "raft", "list-peers"])?;
        let (head, row) = peers
            .split_once('\n')
            .context("the list-peers output has no header line")?;
        assert!(
            head.starts_with("Node") && head.ends_with("Trails Leader By"),
            "{peers}"
        );
        let row: Vec<_> = row.split_whitespace().collect();
        assert_eq!((row[0], row[3], row[4]), (server.node(), "leader", "true"));
        let (code, _) = program.failure(&["operator", "raft", "remove-peer", "-id=none"])?;
        assert_eq!(code, 1);
        Ok(())
    })
}

#[test]
fn autopilot_config_can_be_read_and_updated() -> Result<()> {
    with_each_cli(|_, program| {
        let changed = program.output(&["operator", "autopilot", "set-config", "-max-trailing-logs=300"])?;
        assert_eq!(changed, "Configuration updated!\n");
        let output = program.output(&["operator", "autopilot", "get-config"])?;
        assert!(
            output.starts_with("CleanupDeadServers = true\n") && output.contains("MaxTrailingLogs = 300\n"),
            "{output}"
        );
        let state = program.output(&["operator", "autopilot", "state", "-format=json"])?;
        let state: Value = serde_json::from_str(&state)?;
        assert_eq!(state["Healthy"], json!(true));
        Ok(())
    })
}

#[test]
fn monitor_streams_logs_until_interrupted() -> Result<()> {
    with_each_cli(|server, program| {
        let (code, output) = program.failure(&["monitor", "-log-level=none"])?;
        assert_eq!(code, 1);
        assert!(output.starts_with("Error starting monitor: "), "{output}");
        let monitor = program.start(&["monitor", "-log-level=trace"])?;
        wait_until("the monitor to print a line", TIMEOUT, || {
            server.get("/v1/status/leader")?;
            Ok(monitor.has_printed()?.then_some(()))
        })?;

        monitor.signal(Signal::INT)?;

        assert_eq!(monitor.wait()?.0, Some(0));
        Ok(())
    })
}

#[test]
fn debug_collects_a_support_bundle() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul's debug bundle takes a minute and contains different files");
    }
    let server = Server::start()?;
    let dir = tempfile::tempdir()?;
    let output = dir.path().join("bundle");
    let name = format!("-output={}", output.display());
    let args = ["debug", "-duration=10s", "-interval=5s", "-archive=false", &name];
    let debug = Cli::lictor(&server)?.start(&args)?;
    super::await_file(&output.join("metrics.json"), "\"Gauges\"")?;
    super::await_file(
        &output.join("metrics-0.prom"),
        "# TYPE lictor_http_requests_total counter",
    )?;

    debug.signal(Signal::INT)?;

    let (code, message, errors) = debug.wait()?;
    assert_eq!(code, Some(0), "{errors}");
    assert!(message.contains("Capture interrupted"), "{message}");
    for file in ["agent.json", "host.json", "members.json", "index.json"] {
        let text = std::fs::read_to_string(output.join(file)).context(file)?;
        serde_json::from_str::<Value>(&text).context(file)?;
    }
    Ok(())
}

#[test]
fn validate_accepts_valid_and_rejects_invalid_config() -> Result<()> {
    with_each_cli(|_, program| {
        let dir = tempfile::tempdir()?;
        std::fs::write(
            dir.path().join("a.json"),
            r#"{"server":true,"bootstrap":true,"data_dir":"d","bind_addr":"127.0.0.1"}"#,
        )?;
        let path = dir.path().display().to_string();
        assert_eq!(program.output(&["validate", &path])?, "Configuration is valid!\n");
        assert_eq!(program.output(&["validate", "-quiet", &path])?, "");
        std::fs::write(dir.path().join("b.json"), r#"{"nope":1}"#)?;
        let (code, output) = program.failure(&["validate", &path])?;
        assert_eq!(code, 1);
        assert!(
            output.starts_with("Config validation failed: ") && output.contains("nope"),
            "{output}"
        );
        Ok(())
    })
}

#[test]
fn commands_work_over_a_unix_socket() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let socket = dir.path().join("http.sock");
    let hcl = format!("addresses {{ http = \"127.0.0.1 unix://{}\" }}", socket.display());
    let mut server = Server::launch(lictor_tests::ServerOptions {
        hcl,
        ..lictor_tests::ServerOptions::default()
    })?;
    server.await_ready()?;
    let program = Cli {
        address: format!("unix://{}", socket.display()),
        ..Cli::lictor(&server)?
    };

    program.output(&["kv", "put", "k", "v"])?;

    assert_eq!(program.output(&["lock", "l", "echo held"])?, "held\n");
    assert!(program.output(&["members"])?.contains(server.node()));
    Ok(())
}

#[test]
fn leave_stops_the_agent() -> Result<()> {
    let mut server = Server::start()?;
    let program = Cli::lictor(&server)?;

    assert_eq!(program.output(&["leave"])?, "Graceful leave complete\n");

    server.await_exit()?;
    Ok(())
}
