//! Configuration reload in a running agent.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use lictor_tests::{Server, ServerOptions, skip, wait_until};
use rustix::process::Signal;

const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(20);

fn started_with(file: &Path, text: &str) -> Result<Server> {
    fs::write(file, text)?;
    let args = vec!["-config-file".to_owned(), file.display().to_string()];
    Server::start_with(ServerOptions {
        args,
        ..ServerOptions::default()
    })
}

#[test]
fn reload_applies_reloadable_settings_and_logs_the_rest() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul reloads a different subset of http_config");
    }
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("a.hcl");
    let server = started_with(&file, "node_meta = { rack = \"1\" }\nservice { name = \"a\" }\n")?;
    fs::write(
        &file,
        "node_meta = { rack = \"2\" }\nservice { name = \"b\" }\nmax_query_time = \"5s\"\n\
         http_config { block_endpoints = [\"/v1/event\"] response_headers = { X-A = \"b\" } }\n",
    )?;

    assert_eq!(server.put("/v1/agent/reload", "")?.status, 200);

    assert_eq!(server.get("/v1/event/list")?.status, 403);
    assert_eq!(server.get("/v1/status/leader")?.header("X-A"), Some("b"));
    wait_until(
        "the reloaded services and node metadata to reach the catalog",
        TIMEOUT,
        || {
            let node = server
                .get(&format!("/v1/catalog/node/{}", server.node()))?
                .json()?;
            let is_new = node["Node"]["Meta"]["rack"] == "2" && node["Services"].get("b").is_some();
            Ok((is_new && node["Services"].get("a").is_none()).then_some(()))
        },
    )?;
    let log = server.log();
    let warning = log
        .lines()
        .find(|line| line.contains("restart the agent to apply them"));
    let warning = warning.context("the log does not name the settings that require a restart")?;
    assert!(
        warning.contains("max_query_time") && !warning.contains("node_meta"),
        "{warning}"
    );
    Ok(())
}

#[test]
fn invalid_reload_changes_nothing() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul applies part of an invalid reload");
    }
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("a.hcl");
    let server = started_with(&file, "node_meta = { rack = \"1\" }\nservice { name = \"a\" }\n")?;
    for invalid in [
        "nope = 1",
        "check { name = \"c\" ttl = \"9s\" service_id = \"nobody\" }",
        "check { name = \"c\" args = [\"true\"] interval = \"9s\" }",
    ] {
        let text = format!(
            "node_meta = {{ rack = \"2\" }}\nlog_level = \"err\"\nservice {{ name = \"b\" }}\n{invalid}\n"
        );
        fs::write(&file, text)?;

        let rejected = server.put("/v1/agent/reload", "")?;

        assert_eq!(rejected.status, 500, "{invalid}: {}", rejected.text());
        assert_eq!(rejected.text().trim().lines().count(), 1);
        let services = server.get("/v1/agent/services")?.json()?;
        assert!(
            services.get("a").is_some() && services.get("b").is_none(),
            "{services}"
        );
        assert_eq!(server.get("/v1/agent/self")?.json()?["Meta"]["rack"], "1");
    }
    server.signal(Signal::HUP)?;
    wait_until("the failed reload to be logged", TIMEOUT, || {
        Ok(server
            .log()
            .contains("failed to reload configuration")
            .then_some(()))
    })
}

#[test]
fn invalid_reload_keeps_the_agent_tokens() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul applies part of an invalid reload");
    }
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("a.hcl");
    let acl = |default: &str| {
        let tokens = format!(r#"tokens {{ initial_management = "root" default = "{default}" }}"#);
        format!(r#"acl {{ enabled = true default_policy = "deny" {tokens} }}"#)
    };
    let server = started_with(&file, &acl("root"))?;
    fs::write(
        &file,
        acl("unknown") + r#" check { name = "c" ttl = "9s" service_id = "nobody" }"#,
    )?;

    assert_eq!(server.put("/v1/agent/reload?token=root", "")?.status, 500);

    assert!(
        lictor_tests::Client::new(server.http_addr())
            .put("/v1/kv/k", "v")?
            .is_true()
    );
    Ok(())
}

#[test]
fn ignored_settings_are_named_once() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul implements these settings");
    }
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("a.hcl");
    fs::write(
        &file,
        "gossip_wan { probe_interval = \"1s\" } disable_remote_exec = false raft_protocol = 3",
    )?;
    let server = Server::start_with(ServerOptions {
        hcl: "gossip_wan { gossip_nodes = 4 } limits { rpc_max_conns_per_client = 9 }".to_owned(),
        args: vec![
            format!("-config-file={}", file.display()),
            "-raft-protocol=3".to_owned(),
        ],
        ..ServerOptions::default()
    })?;

    assert_eq!(server.put("/v1/agent/reload", "")?.status, 200);

    let log = server.log();
    for key in [
        "gossip_wan",
        "disable_remote_exec",
        "raft_protocol",
        "limits.rpc_max_conns_per_client",
    ] {
        assert_eq!(log.matches(key).count(), 1, "{key}: {log}");
    }
    Ok(())
}

#[test]
fn watch_handlers_run_on_change_and_are_reloaded() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (file, output_file) = (dir.path().join("a.hcl"), dir.path().join("seen"));
    let watch = |key: &str| {
        let program = format!("(cat; echo $CONSUL_INDEX) >> {}", output_file.display());
        format!("watches = [{{ type = \"key\" key = \"{key}\" args = [\"sh\", \"-c\", \"{program}\"] }}]\n")
    };
    let server = started_with(&file, &watch("w/a"))?;
    let await_value = |value: &str| {
        wait_until(value, TIMEOUT, || {
            let text = fs::read_to_string(&output_file).unwrap_or_default();
            Ok(text.contains(&format!("\"Value\":\"{value}\"")).then_some(()))
        })
    };

    server.put("/v1/kv/w/a", "one")?;
    await_value("b25l")?;

    fs::write(&file, watch("w/b"))?;
    assert_eq!(server.put("/v1/agent/reload", "")?.status, 200);
    server.put("/v1/kv/w/a", "two")?;
    server.put("/v1/kv/w/b", "three")?;
    await_value("dGhyZWU=")?;
    assert!(!fs::read_to_string(&output_file)?.contains("dHdv"));
    Ok(())
}
