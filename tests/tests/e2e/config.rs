//! Configuration loading. An invalid configuration is rejected with a one-line error and exit code 1.

use std::fs;
use std::process::Output;

use anyhow::{Context, Result};
use lictor_tests::{Options, Server, free_port, run};

fn said(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
}

/// Runs an agent that must fail to start, and returns its output.
fn refused(args: &[&str]) -> Result<String> {
    let dir = tempfile::tempdir()?;
    let data = dir.path().join("data");
    let data = data.to_str().context("the path is not valid UTF-8")?;
    let port = free_port()?.to_string();
    let mut all = vec![
        "agent",
        "-server",
        "-bootstrap-expect=1",
        "-bind",
        "127.0.0.1",
        "-data-dir",
        data,
        "-http-port",
        &port,
    ];
    all.extend(args);
    let output = run(&all)?;
    let said = said(&output);
    assert_eq!(output.status.code(), Some(1), "{args:?}: {said}");
    assert!(!said.contains("panicked"), "{said}");
    Ok(said)
}

#[test]
fn an_unknown_key_is_named() -> Result<()> {
    assert!(refused(&["-hcl", "no_such_key = 1"])?.contains("no_such_key"));
    assert!(refused(&["-hcl", "ports {\n htttp = 1\n}"])?.contains("htttp"));
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("c.json");
    fs::write(&file, r#"{"datacentre": "dc1"}"#)?;
    assert!(
        refused(&[
            "-config-file",
            file.to_str().context("the path is not valid UTF-8")?
        ])?
        .contains("datacentre")
    );
    Ok(())
}

#[test]
fn what_does_not_parse_names_the_file() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("broken.json");
    fs::write(&file, "{\"ports\": ")?;

    assert!(
        refused(&[
            "-config-file",
            file.to_str().context("the path is not valid UTF-8")?
        ])?
        .contains("broken.json")
    );
    assert!(refused(&["-config-file", "/nonexistent/here.json"])?.contains("/nonexistent/here.json"));
    Ok(())
}

#[test]
fn definitions_are_read_before_anything_is_touched() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (file, data) = (dir.path().join("web.json"), dir.path().join("data"));
    for (definition, wanted) in [
        (r#""prot": 1"#, "unknown configuration key \"service.prot\""),
        (
            r#""port": "80""#,
            "service.port must be a whole number, not \"80\"",
        ),
        (
            r#""check": {"script": "x", "interval": "1s"}"#,
            "\"service.check.script\"",
        ),
        (r#""check": {"http": "http://a"}"#, "Interval must be > 0"),
        (
            r#""check": {"ttl": "1s", "interval": "1s"}"#,
            "Interval and TTL cannot both",
        ),
        (
            r#""kind": "connect-proxy""#,
            "Port or SocketPath must be set for a connect-proxy; ",
        ),
    ] {
        let text = format!(
            r#"{{"server": true, "bootstrap": true, "data_dir": {data:?}, "bind_addr": "127.0.0.1",
                "service": {{"name": "web", {definition}}}}}"#
        );
        fs::write(&file, text)?;
        let path = file.to_str().context("the path is not valid UTF-8")?;

        for args in [&["validate", path][..], &["agent", "-config-file", path]] {
            let output = run(args)?;

            let said = said(&output);
            assert_eq!(output.status.code(), Some(1), "{args:?}: {said}");
            assert!(
                said.contains("web.json: line 2, column ") && said.contains(wanted),
                "{said}"
            );
        }
        assert!(!data.exists());
    }
    Ok(())
}

#[test]
fn values_of_the_wrong_kind_are_refused() -> Result<()> {
    for hcl in [
        "ports {\n http = \"many\"\n}",
        "limits {\n http_max_conns_per_client = \"x\"\n}",
        "server = 7",
    ] {
        refused(&["-hcl", hcl])?;
    }
    Ok(())
}

#[test]
fn what_would_be_unsafe_to_overlook_ends_the_start() -> Result<()> {
    if lictor_tests::is_consul()? {
        return crate::skip("Consul supports some of these security settings");
    }
    for (hcl, wanted) in [
        (
            "acl { enabled = true default_policy = \"closed\" }",
            "acl.default_policy: \"closed\" is neither",
        ),
        ("verify_incoming = true", "verify_incoming needs ca_file"),
        (
            "serf_lan_allowed_cidrs = [\"10.0.0.0/8\"]",
            "serf_lan_allowed_cidrs: agents of every network",
        ),
        ("auto_config { enabled = true }", "auto_config.enabled: "),
    ] {
        assert!(refused(&["-hcl", hcl])?.contains(wanted), "{hcl}");
        let development = run(&["agent", "-dev", "-hcl", hcl])?;
        assert_eq!(development.status.code(), Some(1), "{hcl}");
        assert!(said(&development).contains(wanted), "{}", said(&development));
    }
    Ok(())
}

#[test]
fn an_unknown_flag_is_named() -> Result<()> {
    let output = run(&["agent", "-no-such-flag"])?;

    assert_ne!(output.status.code(), Some(0));
    assert!(said(&output).contains("no-such-flag"), "{}", said(&output));
    Ok(())
}

#[test]
fn an_agent_without_a_data_directory_is_refused() -> Result<()> {
    let output = run(&["agent", "-server", "-bootstrap-expect=1", "-bind", "127.0.0.1"])?;

    assert_eq!(output.status.code(), Some(1));
    assert!(said(&output).contains("data"), "{}", said(&output));
    Ok(())
}

#[test]
fn a_port_in_use_is_named() -> Result<()> {
    let taken = std::net::TcpListener::bind("127.0.0.1:0")?;
    let port = taken.local_addr()?.port().to_string();

    assert!(refused(&["-http-port", &port])?.contains(&port));
    Ok(())
}

#[test]
fn later_sources_win_and_directories_are_read_in_order() -> Result<()> {
    let dir = tempfile::tempdir()?;
    fs::write(
        dir.path().join("1.json"),
        r#"{"datacenter": "dc-one", "log_level": "warn"}"#,
    )?;
    fs::write(dir.path().join("2.hcl"), "datacenter = \"dc-two\"\n")?;
    fs::write(dir.path().join("ignored.txt"), "nonsense")?;

    let args = vec!["-config-dir".to_owned(), dir.path().display().to_string()];
    let server = Server::with(Options {
        args,
        ..Options::default()
    })?;

    let this = server.get("/v1/agent/self")?.json()?;
    assert_eq!(this["Config"]["Datacenter"], serde_json::json!("dc-two"));
    Ok(())
}

#[test]
fn definitions_may_be_as_loose_as_consul_reads_them() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let text = r#"{
        "check": [{"id": "only-an-id", "ttl": "60s"}],
        "service": {"name": "web", "port": 80.0, "address": "0.0.0.0", "check": [{"ttl": "60s"}],
            "weights": [{"passing": 3}]}}"#;
    fs::write(dir.path().join("web.json"), text)?;
    let server = Server::with(Options {
        args: vec!["-config-dir".to_owned(), dir.path().display().to_string()],
        ..Options::default()
    })?;

    let web = &server.get("/v1/agent/services")?.json()?["web"];
    let checks = server.get("/v1/agent/checks")?.json()?;

    assert_eq!((&web["Port"], &web["Address"]), (&80.into(), &"0.0.0.0".into()));
    assert_eq!(
        (&web["Weights"]["Passing"], &web["Weights"]["Warning"]),
        (&3.into(), &1.into())
    );
    assert_eq!(checks["only-an-id"]["Name"], "");
    assert_eq!(checks["service:web"]["Status"], "critical");
    Ok(())
}

#[test]
fn the_log_is_written_into_a_folder_and_makes_room() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let folder = format!("{}/", dir.path().display());
    let args = [
        "-log-file",
        &folder,
        "-log-rotate-bytes",
        "150",
        "-log-rotate-max-files",
        "2",
    ];
    let mut server = Server::with(Options {
        args: args.map(str::to_owned).to_vec(),
        ..Options::default()
    })?;
    server.kill()?;

    let names = fs::read_dir(dir.path())?.map(|entry| Ok(entry?.file_name().display().to_string()));
    let mut names = names.collect::<Result<Vec<_>>>()?;
    names.sort();

    assert_eq!(names.len(), 3, "{names:?}");
    assert!(
        names[0].starts_with("consul-") && names[2] == "consul.log",
        "{names:?}"
    );
    Ok(())
}

#[test]
fn keys_with_control_characters_are_reached_where_that_is_allowed() -> Result<()> {
    let strict = Server::start()?;
    assert_eq!(strict.put("/v1/kv/a%01b", "1")?.status, 400);
    let server = Server::with(Options {
        hcl: "disable_http_unprintable_char_filter = true\n".to_owned(),
        ..Options::default()
    })?;

    assert!(server.put("/v1/kv/a%01b", "1")?.is_true());
    assert_eq!(
        server.get("/v1/kv/?keys")?.json()?,
        serde_json::json!(["a\u{1}b"])
    );
    Ok(())
}

#[test]
fn flags_may_have_one_dash_or_two() -> Result<()> {
    let args = vec![
        "--datacenter".to_owned(),
        "dc7".to_owned(),
        "--log-level=info".to_owned(),
    ];
    let server = Server::with(Options {
        args,
        ..Options::default()
    })?;

    assert_eq!(
        server.get("/v1/agent/self")?.json()?["Config"]["Datacenter"],
        serde_json::json!("dc7")
    );
    Ok(())
}

#[test]
fn networks_of_ipv4_alone_are_refused_where_others_could_join_over_ipv6() -> Result<()> {
    if lictor_tests::is_consul()? {
        return crate::skip("Consul enforces serf_lan_allowed_cidrs");
    }
    let file = tempfile::Builder::new().suffix(".hcl").tempfile()?;
    for (bind, more, is_valid) in [
        ("127.0.0.1", "", true),
        ("::1", "", false),
        ("::1", r#""::/0""#, true),
    ] {
        let keys = format!(
            r#"server = true data_dir = "d" bind_addr = "{bind}" serf_lan_allowed_cidrs = ["0.0.0.0/0", {more}]"#
        );
        std::fs::write(&file, &keys)?;

        let ran = lictor_tests::run(&["validate", &file.path().to_string_lossy()])?;

        assert_eq!(ran.status.success(), is_valid, "{keys}: {ran:?}");
    }
    Ok(())
}
