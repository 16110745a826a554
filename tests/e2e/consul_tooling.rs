//! The behaviour that configuration management roles, container images and their users rely on.

use std::fs;
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use lictor_tests::{NodeConfig, Server, ServerOptions, binary, join_address, skip, wait_until};
use serde_json::{Value, json};

const ACL: &str = r#"acl { enabled = true default_policy = "deny" tokens { initial_management = "root" default = "root" } }"#;
const ENTRYPOINT: &str = "docker-entrypoint.sh";

/// Runs the binary under the name `program`, and returns its exit code and its output.
fn run_as(program: &str, line: &str, env: &[(&str, &str)]) -> Result<(i32, String)> {
    let mut command = Command::new(binary()?);
    let output = command
        .arg0(program)
        .args(line.split(' '))
        .envs(env.iter().copied())
        .output()?;
    Ok((
        output.status.code().unwrap_or(-1),
        String::from_utf8([output.stdout, output.stderr].concat())?,
    ))
}

fn start_with_client(hcl: &str) -> Result<(Server, Server)> {
    let options = || ServerOptions {
        hcl: hcl.to_owned(),
        ..ServerOptions::default()
    };
    let server = Server::start_with(options())?;
    let node_config = Some(NodeConfig {
        name: "app".to_owned(),
        retry_join: vec![join_address(server.node_config())],
        ..NodeConfig::standalone()?
    });
    let client = Server::start_with(ServerOptions {
        client: true,
        node_config,
        ..options()
    })?;
    Ok((server, client))
}

#[test]
fn version_begins_as_consuls_if_invoked_as_consul() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul has one name");
    }
    let json: Value = serde_json::from_str(&run_as("consul", "version -format=json", &[])?.1)?;
    for line in ["version", "--version", "-version", "-v"] {
        let (code, output) = run_as("/usr/local/bin/consul", line, &[])?;
        let lines: Vec<_> = output.lines().collect();

        assert_eq!(
            (code, lines[0].strip_prefix("Consul v")),
            (0, json["Version"].as_str()),
            "{line}"
        );
        assert!(lines[1].contains("Lictor v"), "{output}");
        assert!(run_as("lictor", line, &[])?.1.starts_with("Lictor v"));
    }
    Ok(())
}

#[test]
fn help_flag_before_a_command_describes_that_command() -> Result<()> {
    for (line, usage) in [
        ("--help members", "Usage: consul members"),
        ("-h kv", "Usage: consul kv"),
        ("-help kv put", "Usage: consul kv put"),
        (
            "--help operator raft list-peers",
            "Usage: consul operator raft list-peers",
        ),
        ("--help", "Usage: consul "),
    ] {
        let (code, output) = run_as("consul", line, &[])?;
        assert!(code == 0 && output.contains(usage), "{line}: {output}");
    }
    let (code, output) = run_as("consul", "--help sh", &[])?;
    assert!(code == 127 && !output.contains("consul sh"), "{output}");
    Ok(())
}

#[test]
fn info_works_at_a_client_agent() -> Result<()> {
    let (_server, client) = start_with_client(ACL)?;

    let (code, output) = run_as("consul", &format!("info -http-addr={}", client.http_addr()), &[])?;

    assert_eq!(code, 0, "{output}");
    for line in [
        "\tacl = enabled",
        "\tknown_servers = 1",
        "\tserver = false",
        "serf_lan:",
    ] {
        assert!(output.lines().any(|found| found == line), "{line}: {output}");
    }
    assert!(!output.contains("raft:"), "{output}");
    Ok(())
}

#[test]
fn node_services_is_an_empty_list_if_a_filter_matches_nothing() -> Result<()> {
    for hcl in ["", ACL] {
        let server = Server::start_with(ServerOptions {
            hcl: hcl.to_owned(),
            ..ServerOptions::default()
        })?;
        server.put(
            "/v1/catalog/register",
            r#"{"Node": "bare", "Address": "192.0.2.1"}"#,
        )?;
        server.put(
            "/v1/catalog/register",
            r#"{"Node": "web", "Address": "192.0.2.2", "Service": {"Service": "web"}}"#,
        )?;

        for (target, expected) in [
            ("web?filter=Port==1", json!([])),
            ("bare?filter=Port==1", json!([])),
            ("bare", Value::Null),
            ("bare?filter=", Value::Null),
            ("missing?filter=Port==1", Value::Null),
        ] {
            let response = server
                .get(&format!("/v1/catalog/node-services/{target}"))?
                .json()?;
            assert_eq!(response["Services"], expected, "{target} {hcl}");
        }
    }
    Ok(())
}

#[test]
fn recursive_delete_with_an_unclean_path_is_rejected() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul redirects the delete to a shorter prefix");
    }
    let (server, client) = start_with_client("")?;
    for agent in [&server, &client] {
        assert!(agent.put("/v1/kv/tenants/a/k", "v")?.is_true());
        for path in [
            "tenants//",
            "/tenants/",
            "tenants/.",
            "tenants/./",
            "tenants/b/..",
            "tenants/%2F",
            "tenants/b/%2e%2E/",
        ] {
            for query in ["recurse", "dc=dc1&recurse=true", "%72ecurse"] {
                assert_eq!(
                    agent.delete(&format!("/v1/kv/{path}?{query}"))?.status,
                    400,
                    "{path}?{query}"
                );
            }
        }
        assert_eq!(agent.delete("//v1/kv/tenants/?recurse")?.status, 400);
        assert_eq!(agent.delete("/v1/kv/tenants//b")?.status, 307);
        assert_eq!(agent.get("/v1/kv/tenants//?recurse")?.status, 307);
        assert_eq!(agent.get("/v1/kv/tenants/a/k")?.status, 200);

        assert!(agent.delete("/v1/kv/tenants%2Fa/?recurse")?.is_true());
        assert_eq!(agent.get("/v1/kv/tenants/a/k")?.status, 404);
    }
    Ok(())
}

#[test]
fn limits_above_the_supported_range_are_lowered_with_a_warning() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul has no upper bound for these limits");
    }
    let hcl = "limits { kv_max_value_size = 10485760 txn_max_req_len = 10485760 } check_output_max_size = 10485760 \
               http_config { max_header_bytes = 4194304 } retry_max = -1 license_poll_max_time = \"1h\"";
    let server = Server::start_with(ServerOptions {
        hcl: hcl.to_owned(),
        ..ServerOptions::default()
    })?;

    assert!(server.put("/v1/kv/k", vec![b'x'; 2 << 20])?.is_true());
    assert!(
        server
            .log()
            .contains("limits.kv_max_value_size: 10485760 is outside the supported range; using 2097152")
    );
    Ok(())
}

#[test]
fn container_entrypoint_applies_the_variables_of_consuls_image() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul's entry point is a shell script");
    }
    let dir = tempfile::tempdir()?;
    let path = |name: &str| dir.path().join(name);
    symlink(binary()?, path(ENTRYPOINT))?;
    fs::create_dir(path("config"))?;
    fs::write(
        path("config/a.hcl"),
        r#"node_meta { first = "a" second = "a" } client_addr = "192.0.2.1" bind_addr = "192.0.2.1""#,
    )?;
    fs::write(path("config/z.hcl"), r#"node_meta { third = "z" }"#)?;
    let node = NodeConfig::standalone()?;
    let ports = json!({"http": node.http_port, "server": node.server_port, "serf_lan": node.serf_lan_port, "dns": -1});
    let local =
        json!({"node_name": "local", "ports": ports, "node_meta": {"second": "local", "third": "local"}});
    let env = [
        ("CONSUL_CONFIG_DIR", path("config").display().to_string()),
        ("CONSUL_DATA_DIR", path("data").display().to_string()),
        ("CONSUL_LOCAL_CONFIG", local.to_string()),
        ("CONSUL_BIND_INTERFACE", "lo".to_owned()),
        ("CONSUL_CLIENT_INTERFACE", "lo".to_owned()),
    ];
    let agent = Server::launch(ServerOptions {
        node_config: Some(node),
        program: Some(path(ENTRYPOINT)),
        command_line: Some(
            ["agent", "-server", "-bootstrap", "-node=flag"]
                .map(str::to_owned)
                .into(),
        ),
        env: env.map(|(name, value)| (name.to_owned(), value)).into(),
        ..ServerOptions::default()
    })?;

    let info = wait_until("the agent to respond", Duration::from_secs(30), || {
        ensure!(
            agent.put("/v1/agent/reload", "")?.status == 200,
            "the reload failed"
        );
        agent.get("/v1/agent/self")?.json().map(Some)
    });

    let info = info.map_err(|error| error.context(agent.log_tail()))?;
    let meta = ["first", "second", "third"].map(|name| info["Meta"][name].clone());
    assert_eq!(meta, ["a", "local", "z"]);
    assert_eq!(
        (&info["Config"]["NodeName"], &info["Member"]["Addr"]),
        (&json!("flag"), &json!("127.0.0.1"))
    );
    assert!(path("data/FORMAT").exists());
    Ok(())
}

#[test]
fn container_entrypoint_runs_other_commands_and_reports_a_missing_interface() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul's entry point is a shell script");
    }
    assert!(run_as(ENTRYPOINT, "version", &[])?.1.starts_with("Lictor v"));
    assert!(
        run_as(ENTRYPOINT, "consul version", &[])?
            .1
            .starts_with("Consul v")
    );

    let (code, output) = run_as(ENTRYPOINT, "agent", &[("CONSUL_BIND_INTERFACE", "absent0")])?;
    assert!(
        code == 1 && output.contains(r#"CONSUL_BIND_INTERFACE: interface "absent0""#),
        "{output}"
    );
    Ok(())
}
