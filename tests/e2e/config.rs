//! Configuration loading. An invalid configuration is rejected with a one-line error and exit code 1.

use std::fs;
use std::process::Output;

use anyhow::{Context, Result};
use lictor_tests::{Server, ServerOptions, free_port, run_binary, skip};
use rustix::process::Signal;

fn combined_output(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
}

/// Runs an agent that must fail to start, and returns its output.
fn startup_error(args: &[&str]) -> Result<String> {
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
    let output = run_binary(&all)?;
    let message = combined_output(&output);
    assert_eq!(output.status.code(), Some(1), "{args:?}: {message}");
    assert!(!message.contains("panicked"), "{message}");
    Ok(message)
}

#[test]
fn unknown_key_is_named_in_the_error() -> Result<()> {
    assert!(startup_error(&["-hcl", "no_such_key = 1"])?.contains("no_such_key"));
    assert!(startup_error(&["-hcl", "ports {\n htttp = 1\n}"])?.contains("htttp"));
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("c.json");
    fs::write(&file, r#"{"datacentre": "dc1"}"#)?;
    assert!(
        startup_error(&[
            "-config-file",
            file.to_str().context("the path is not valid UTF-8")?
        ])?
        .contains("datacentre")
    );
    Ok(())
}

#[test]
fn unreadable_or_invalid_file_is_named_in_the_error() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("broken.json");
    fs::write(&file, "{\"ports\": ")?;

    assert!(
        startup_error(&[
            "-config-file",
            file.to_str().context("the path is not valid UTF-8")?
        ])?
        .contains("broken.json")
    );
    assert!(startup_error(&["-config-file", "/nonexistent/here.json"])?.contains("/nonexistent/here.json"));
    Ok(())
}

#[test]
fn invalid_service_definition_fails_before_data_dir_is_created() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (file, data) = (dir.path().join("web.json"), dir.path().join("data"));
    for (definition, expected) in [
        (r#""prot": 1"#, "unknown configuration key \"service.prot\""),
        (r#""port": "80""#, "service.port must be an integer, not \"80\""),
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
            let output = run_binary(args)?;

            let message = combined_output(&output);
            assert_eq!(output.status.code(), Some(1), "{args:?}: {message}");
            assert!(
                message.contains("web.json: line 2, column ") && message.contains(expected),
                "{message}"
            );
        }
        assert!(!data.exists());
    }
    Ok(())
}

#[test]
fn values_of_wrong_type_are_rejected() -> Result<()> {
    for hcl in [
        "ports {\n http = \"many\"\n}",
        "limits {\n http_max_conns_per_client = \"x\"\n}",
        "server = 7",
    ] {
        startup_error(&["-hcl", hcl])?;
    }
    Ok(())
}

#[test]
fn invalid_or_unsupported_security_settings_fail_startup() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul supports some of these security settings");
    }
    for (hcl, expected) in [
        (
            "acl { enabled = true default_policy = \"closed\" }",
            "acl.default_policy: invalid value \"closed\"",
        ),
        ("verify_incoming = true", "verify_incoming requires ca_file"),
        (
            "serf_lan_allowed_cidrs = [\"10.0.0.0/8\"]",
            "serf_lan_allowed_cidrs: not supported, so agents from any network",
        ),
        ("auto_config { enabled = true }", "auto_config.enabled: "),
    ] {
        assert!(startup_error(&["-hcl", hcl])?.contains(expected), "{hcl}");
        let development = run_binary(&["agent", "-dev", "-hcl", hcl])?;
        assert_eq!(development.status.code(), Some(1), "{hcl}");
        assert!(
            combined_output(&development).contains(expected),
            "{}",
            combined_output(&development)
        );
    }
    Ok(())
}

#[test]
fn unknown_flag_is_named_in_the_error() -> Result<()> {
    let output = run_binary(&["agent", "-no-such-flag"])?;

    assert_ne!(output.status.code(), Some(0));
    assert!(
        combined_output(&output).contains("no-such-flag"),
        "{}",
        combined_output(&output)
    );
    Ok(())
}

#[test]
fn agent_without_data_dir_is_rejected() -> Result<()> {
    let output = run_binary(&["agent", "-server", "-bootstrap-expect=1", "-bind", "127.0.0.1"])?;

    assert_eq!(output.status.code(), Some(1));
    assert!(
        combined_output(&output).contains("data"),
        "{}",
        combined_output(&output)
    );
    Ok(())
}

#[test]
fn port_in_use_is_named_in_the_error() -> Result<()> {
    let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
    let port = listener.local_addr()?.port().to_string();

    assert!(startup_error(&["-http-port", &port])?.contains(&port));
    Ok(())
}

#[test]
fn config_dir_is_read_in_order_and_later_files_win() -> Result<()> {
    let dir = tempfile::tempdir()?;
    fs::write(
        dir.path().join("1.json"),
        r#"{"datacenter": "dc-one", "log_level": "warn"}"#,
    )?;
    fs::write(dir.path().join("2.hcl"), "datacenter = \"dc-two\"\n")?;
    fs::write(dir.path().join("ignored.txt"), "nonsense")?;

    let args = vec!["-config-dir".to_owned(), dir.path().display().to_string()];
    let server = Server::start_with(ServerOptions {
        args,
        ..ServerOptions::default()
    })?;

    let info = server.get("/v1/agent/self")?.json()?;
    assert_eq!(info["Config"]["Datacenter"], serde_json::json!("dc-two"));
    Ok(())
}

#[test]
fn definitions_are_parsed_as_leniently_as_in_consul() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let text = r#"{
        "check": [{"id": "only-an-id", "ttl": "60s"}],
        "service": {"name": "web", "port": 80.0, "address": "0.0.0.0", "check": [{"ttl": "60s"}],
            "weights": [{"passing": 3}]}}"#;
    fs::write(dir.path().join("web.json"), text)?;
    let server = Server::start_with(ServerOptions {
        args: vec!["-config-dir".to_owned(), dir.path().display().to_string()],
        ..ServerOptions::default()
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
fn log_file_is_written_to_directory_and_rotated() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let log_dir = format!("{}/", dir.path().display());
    let args = [
        "-log-file",
        &log_dir,
        "-log-rotate-bytes",
        "150",
        "-log-rotate-max-files",
        "2",
    ];
    let mut server = Server::start_with(ServerOptions {
        args: args.map(str::to_owned).to_vec(),
        ..ServerOptions::default()
    })?;
    // SIGKILL could interrupt a rotation.
    server.signal(Signal::TERM)?;
    server.await_exit()?;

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
fn control_characters_in_keys_require_disabling_the_filter() -> Result<()> {
    let strict = Server::start()?;
    assert_eq!(strict.put("/v1/kv/a%01b", "1")?.status, 400);
    let server = Server::start_with(ServerOptions {
        hcl: "disable_http_unprintable_char_filter = true\n".to_owned(),
        ..ServerOptions::default()
    })?;

    assert!(server.put("/v1/kv/a%01b", "1")?.is_true());
    assert_eq!(
        server.get("/v1/kv/?keys")?.json()?,
        serde_json::json!(["a\u{1}b"])
    );
    Ok(())
}

#[test]
fn flags_accept_one_or_two_dashes() -> Result<()> {
    let args = vec![
        "--datacenter".to_owned(),
        "dc7".to_owned(),
        "--log-level=info".to_owned(),
    ];
    let server = Server::start_with(ServerOptions {
        args,
        ..ServerOptions::default()
    })?;

    assert_eq!(
        server.get("/v1/agent/self")?.json()?["Config"]["Datacenter"],
        serde_json::json!("dc7")
    );
    Ok(())
}

#[test]
fn ipv4_only_allowed_cidrs_are_rejected_with_ipv6_bind_address() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul enforces serf_lan_allowed_cidrs");
    }
    let file = tempfile::Builder::new().suffix(".hcl").tempfile()?;
    for (bind, extra_cidr, is_valid) in [
        ("127.0.0.1", "", true),
        ("::1", "", false),
        ("::1", r#""::/0""#, true),
    ] {
        let keys = format!(
            r#"server = true data_dir = "d" bind_addr = "{bind}" serf_lan_allowed_cidrs = ["0.0.0.0/0", {extra_cidr}]"#
        );
        std::fs::write(&file, &keys)?;

        let output = lictor_tests::run_binary(&["validate", &file.path().to_string_lossy()])?;

        assert_eq!(output.status.success(), is_valid, "{keys}: {output:?}");
    }
    Ok(())
}
