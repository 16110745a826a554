//! Data directories that Consul has used. The files have the layout of Consul 1.14.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Result;
use lictor_tests::{NodeConfig, Server, ServerOptions, join_address, skip, wait_until};
use serde_json::{Value, json};

use crate::data_dir::read_files;

const NODE_ID: &str = "0b5c8f3e-6f1d-4c57-9a34-7d1e2f3a4b5c";
const KEY: &str = "MDEyMzQ1Njc4OWFiY2RlZg==";
const TOKEN: &str = "5ec2e700-1111-4222-8333-444444444444";

#[test]
fn raft_data_is_rejected_with_the_migration_steps() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul reads its own Raft data");
    }
    let (dir, logs) = (tempfile::tempdir()?, tempfile::tempdir()?);
    write(dir.path(), "raft/raft.db", "bolt")?;
    let before = read_files(dir.path())?;
    let log_file = logs.path().join("agent.log");

    let mut server = Server::launch(ServerOptions {
        data_dir: Some(dir.path().to_owned()),
        args: vec![format!("-log-file={}", log_file.display())],
        ..ServerOptions::default()
    })?;

    assert_eq!(server.await_exit()?.code(), Some(1));
    for log in [server.log(), fs::read_to_string(log_file)?] {
        assert!(
            log.contains("Consul's Raft data") && log.contains("consul snapshot save"),
            "{log}"
        );
    }
    assert_eq!(read_files(dir.path())?, before);
    Ok(())
}

fn write(dir: &Path, name: &str, text: &str) -> Result<()> {
    let path = dir.join(name);
    fs::create_dir_all(path.parent().unwrap_or(dir))?;
    Ok(fs::write(path, text)?)
}

fn write_client_files(dir: &Path) -> Result<()> {
    let record = |kind: &str, number: u8, value: Value| {
        write(dir, &format!("{kind}/{number:064x}"), &value.to_string())
    };
    write(dir, "node-id", NODE_ID)?;
    write(dir, "serf/local.keyring", &json!([KEY]).to_string())?;
    write(
        dir,
        "acl-tokens.json",
        &json!({"default": TOKEN, "agent_master": "recovery"}).to_string(),
    )?;
    let service = json!({
        "ID": "w1", "Service": "web", "Tags": ["a"], "Address": "", "Meta": null, "Port": 80,
        "Weights": {"Passing": 1, "Warning": 1}, "EnableTagOverride": false,
        "Proxy": {"Mode": "", "MeshGateway": {}, "Expose": {}}, "Connect": {}, "PeerName": "", "CreateIndex": 0,
    });
    record(
        "services",
        1,
        json!({"Token": "", "Service": service, "Source": "remote"}),
    )?;
    record("services", 2, json!("corrupt"))?;
    let ttl = json!({"CheckID": "", "ScriptArgs": null, "HTTP": "", "Interval": 0, "TTL": 3_600_000_000_000_i64, "ProxyHTTP": ""});
    let alias = json!({"AliasService": "w1"});
    let checks = [
        ("fresh", &ttl),
        ("expired", &ttl),
        ("_service_maintenance:w1", &Value::Null),
        ("alias", &alias),
    ];
    for (number, (id, kind)) in (1..).zip(checks) {
        let service = if id == "alias" { "" } else { "w1" };
        let check =
            json!({"CheckID": id, "Name": id, "Status": "critical", "ServiceID": service, "Definition": {}});
        record(
            "checks",
            number,
            json!({"Check": check, "ChkType": kind, "Token": "", "Source": "remote"}),
        )?;
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
    for (number, id, expires) in [(1, "fresh", now + 3000), (2, "expired", now - 60)] {
        record(
            "checks/state",
            number,
            json!({"CheckID": id, "Output": "ok", "Status": "passing", "Expires": expires}),
        )?;
    }
    Ok(())
}

#[test]
fn client_agent_keeps_its_id_key_token_and_registrations() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("the test's files are not named by the hashes that Consul expects");
    }
    let acl = r#"acl { enabled = true default_policy = "deny" enable_token_persistence = true }"#;
    let server = Server::start_with(ServerOptions {
        hcl: format!("{acl} encrypt = \"{KEY}\" acl {{ tokens {{ initial_management = \"{TOKEN}\" }} }}"),
        token: TOKEN.to_owned(),
        ..ServerOptions::default()
    })?;
    let dir = tempfile::tempdir()?;
    write_client_files(dir.path())?;

    let mut client = Server::start_with(ServerOptions {
        client: true,
        hcl: acl.to_owned(),
        data_dir: Some(dir.path().to_owned()),
        node_config: Some(NodeConfig {
            name: "app".to_owned(),
            retry_join: vec![join_address(server.node_config())],
            ..NodeConfig::standalone()?
        }),
        ..ServerOptions::default()
    })?;

    let instance = wait_until(
        "the service and its checks to be synced",
        Duration::from_secs(30),
        || {
            let instance = client.get("/v1/health/service/web")?.entry()?;
            let is_complete = instance["Checks"]
                .as_array()
                .is_some_and(|checks| checks.len() == 5);
            let checks = client.get("/v1/agent/checks")?.json()?;
            Ok(
                (is_complete && checks["expired"]["Status"] == "critical" && checks["alias"]["Output"] != "")
                    .then_some(instance),
            )
        },
    )?;
    assert_eq!(instance["Node"]["ID"], NODE_ID);
    assert_eq!(
        (&instance["Service"]["Port"], &instance["Service"]["Tags"]),
        (&json!(80), &json!(["a"]))
    );
    let checks = client.get("/v1/agent/checks")?.json()?;
    assert_eq!(checks["fresh"]["Status"], "passing");
    assert_eq!(checks["_service_maintenance:w1"]["Status"], "critical");

    assert_eq!(client.put("/v1/agent/service/deregister/w1", "")?.status, 200);
    client.crash_and_restart()?;
    assert_eq!(
        client.get("/v1/agent/services")?.json()?,
        json!({}),
        "the import was repeated"
    );
    Ok(())
}

#[test]
fn encrypt_key_that_consul_had_retired_causes_a_warning() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul prefers its keyring");
    }
    let dir = tempfile::tempdir()?;
    write(dir.path(), "serf/local.keyring", &json!([KEY]).to_string())?;

    let server = Server::start_with(ServerOptions {
        hcl: format!("encrypt = \"{}=\"", "A".repeat(43)),
        data_dir: Some(dir.path().to_owned()),
        ..ServerOptions::default()
    })?;

    assert!(server.log().contains("the encrypt key is not in Consul's"));
    Ok(())
}
