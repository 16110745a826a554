//! Plants a marker in every kind of secret, and searches everything that an operator or another token can read for it.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use lictor_tests::{Cli, skip, wait_until};
use serde_json::{Value, json};

use crate::acl::{AclServer, MANAGEMENT_TOKEN, TIMEOUT};

/// Every secret starts with this text, which is also valid in a UUID.
const MARKER: &str = "5ec2e7ed";
const TOKEN: &str = "5ec2e7ed-1111-4222-8333-444444444444";
const UNKNOWN_TOKEN: &str = "5ec2e7ed-0000-4222-8333-444444444444";
/// The marker and one more character in Base64, as the API shows a value.
const MARKER_BASE64: &str = "NWVjMmU3ZWQt";
const ENCRYPTION_KEY: &str = "5ec2e7edAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=";

/// Runs a command with the management token. Returns its output and errors, whether or not it succeeds.
fn run(cli: &Cli, args: &[&str]) -> Result<String> {
    let output = cli
        .command(args)
        .env("CONSUL_HTTP_TOKEN", MANAGEMENT_TOKEN)
        .output()?;
    Ok(String::from_utf8([output.stdout, output.stderr].concat())?)
}

fn use_secrets_in_requests(acl: &mut AclServer) -> Result<()> {
    let value = format!("{MARKER}-value");
    for token in [TOKEN, UNKNOWN_TOKEN, MANAGEMENT_TOKEN] {
        for target in [
            "/v1/kv/app/k",
            "/v1/kv/app/k?cas=1",
            "/v1/kv/app/k?cas=x",
            "/v1/event/fire/deploy",
        ] {
            acl.request(token, "PUT", target, &value)?;
        }
        acl.request("", "GET", &format!("/v1/kv/app/k?token={token}"), "")?;
        for verb in ["set", "cas", "lock", "unknown"] {
            let txn = json!([{"KV": {"Verb": verb, "Key": "app/k", "Value": MARKER_BASE64, "Index": 1}}]);
            acl.request(token, "PUT", "/v1/txn", &txn.to_string())?;
        }
        // Provoke two errors that might quote the secret: the first secret is already in use, and the second is not a UUID.
        for secret in [TOKEN, &value] {
            acl.request(
                token,
                "PUT",
                "/v1/acl/token",
                &json!({"SecretID": secret}).to_string(),
            )?;
        }
        acl.request(token, "GET", &format!("/v1/acl/token/{TOKEN}"), "")?;
        acl.request(
            token,
            "PUT",
            "/v1/agent/token/dns",
            &json!({"Token": UNKNOWN_TOKEN}).to_string(),
        )?;
        let query = json!({"Name": "q", "Token": TOKEN, "Service": {"Service": "web"}});
        acl.request(token, "POST", "/v1/query", &query.to_string())?;
        acl.request(token, "GET", "/v1/query/q/execute", "")?;
    }
    Ok(())
}

fn use_secrets_in_checks(acl: &mut AclServer) -> Result<()> {
    let closed = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
    for (name, address) in [("up", acl.server.http_addr()), ("down", closed)] {
        let check = json!({
            "Name": name,
            "HTTP": format!("http://user:{MARKER}-password@{address}/v1/status/leader"),
            "Header": {"X-Api-Key": [format!("{MARKER}-header")]},
            "Body": format!("{MARKER}-body"),
            "Interval": "1s",
        });
        acl.admin_request("PUT", "/v1/agent/check/register", &check)?;
        wait_until("the check to run", TIMEOUT, || {
            let checks = acl.admin_request("GET", "/v1/agent/checks", &Value::Null)?;
            Ok((checks[name]["Output"] != "").then_some(()))
        })?;
    }
    // When a check invalidates a session, the record of that session includes the check's output. The URL's query must
    // not leak there.
    let url = format!("http://{closed}/health?token={MARKER}-query");
    let check = json!({"Name": "query", "HTTP": url, "Interval": "3s", "Status": "passing", "FailuresBeforeCritical": 2});
    acl.admin_request("PUT", "/v1/agent/check/register", &check)?;
    acl.admin_request("PUT", "/v1/session/create", &json!({"NodeChecks": ["query"]}))?;
    wait_until("the check to end the session", TIMEOUT, || {
        let endings = acl.admin_request("GET", "/v1/session/ended", &Value::Null)?;
        Ok(endings.to_string().contains("/health").then_some(()))
    })?;
    // Remove the check before the search for secrets. As in Consul, the check's own output contains the whole URL.
    acl.admin_request("PUT", "/v1/agent/check/deregister/query", &Value::Null)
        .map(drop)
}

fn use_secrets_in_commands(acl: &mut AclServer, cli: &Cli) -> Result<String> {
    let (assignment, flag) = (format!("PASSWORD={MARKER}"), format!("--password={MARKER}"));
    let mut printed = run(
        cli,
        &["lock", "-verbose", "jobs/x", &format!("{assignment} true {flag}")],
    )?;
    printed += &run(cli, &["lock", "-shell=false", "-n=2", "jobs/y", "false", &flag])?;
    printed += &run(cli, &["lock", "-shell=false", "jobs/z", "no-such-program", &flag])?;
    // Consul's `lock` puts the whole command line into the name.
    let name = format!("Consul lock for '{assignment} dump {flag}' at 'jobs/consul/.lock'");
    let session = acl.admin_request("PUT", "/v1/session/create", &json!({"Name": name}))?;
    let id = session["ID"].as_str().unwrap_or_default();
    acl.admin_request(
        "PUT",
        &format!("/v1/kv/jobs/consul/.lock?acquire={id}"),
        &Value::Null,
    )?;
    acl.admin_request("PUT", &format!("/v1/session/destroy/{id}"), &Value::Null)?;
    Ok(printed)
}

/// Returns the output of `lictor debug`, followed by the files that it has captured.
fn capture_debug(cli: &Cli, dir: &Path) -> Result<String> {
    let output = format!("-output={}", dir.display());
    let printed = run(
        cli,
        &[
            "debug",
            "-archive=false",
            "-duration=10s",
            "-interval=5s",
            &output,
        ],
    )?;
    let files = Command::new("grep").args(["-r", ""]).arg(dir).output()?;
    ensure!(files.status.success(), "debug captured nothing: {printed}");
    Ok(printed + &String::from_utf8(files.stdout)?)
}

#[test]
fn no_secret_reaches_logs_metrics_endings_or_diagnostics() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor");
    }
    let mut acl = AclServer::start_with(&format!(
        r#"log_level = "trace" encrypt = "{ENCRYPTION_KEY}"
        acl {{ tokens {{ agent_recovery = "{MARKER}-recovery" replication = "{MARKER}-replication" }} }}
        telemetry {{ circonus_api_token = "{MARKER}-circonus" }}
        watches = [{{ type = "key" key = "app/k" token = "{UNKNOWN_TOKEN}" args = ["true", "{MARKER}-argument"] }},
                   {{ type = "key" key = "app/k" token = "{MANAGEMENT_TOKEN}" args = ["false", "{MARKER}-argument"] }}]"#
    ))?;
    let (cli, dir) = (Cli::lictor(&acl.server)?, tempfile::tempdir()?);
    acl.create_token("app", r#"key_prefix "app/" { policy = "read" }"#)?;
    let mut places = Vec::new();

    acl.admin_request(
        "PUT",
        "/v1/acl/token",
        &json!({"SecretID": TOKEN, "Policies": [{"Name": "app"}]}),
    )?;
    use_secrets_in_requests(&mut acl)?;
    use_secrets_in_checks(&mut acl)?;
    places.push(("lock", use_secrets_in_commands(&mut acl, &cli)?));

    let endings = run(&cli, &["session", "list", "-ended"])?;
    places.extend([
        ("session list", endings.clone()),
        ("doctor", run(&cli, &["doctor"])?),
        ("info", run(&cli, &["info"])?),
    ]);
    for target in [
        "/v1/session/ended",
        "/v1/agent/self",
        "/v1/agent/metrics?format=prometheus",
        "/v1/health/state/any",
    ] {
        let response = acl.request(MANAGEMENT_TOKEN, "GET", target, "")?;
        ensure!(response.status == 200, "{target}: {}", response.text());
        places.push((target, response.text()));
    }
    places.push(("debug", capture_debug(&cli, &dir.path().join("capture"))?));
    places.push(("log", acl.server.log()));

    for (place, text) in places {
        let is_leak = |line: &&str| {
            [MARKER, MARKER_BASE64, MANAGEMENT_TOKEN]
                .iter()
                .any(|secret| line.contains(secret))
        };
        assert_eq!(
            text.lines().filter(is_leak).collect::<Vec<_>>(),
            [""; 0],
            "{place}"
        );
    }
    for name in [
        "Consul lock for 'true' at 'jobs/x",
        "Consul lock for 'dump' at 'jobs/consul/.lock'",
    ] {
        ensure!(endings.contains(name), "{endings}");
    }
    Ok(())
}

#[test]
fn error_in_a_configuration_file_does_not_quote_a_secret() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor");
    }
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("agent.hcl");
    let webhook =
        format!(r#"handler_type = "http" http_handler_config {{ path = "ht tp://user:{MARKER}@host/" }}"#);
    for hcl in [
        format!("acl {{ tokens {{ agent = x{MARKER} }} }}"),
        format!("acl {{ tokens {{ agent \"{MARKER}\" }} }}"),
        format!("acl {{ tokens {{ agent = [\"{MARKER}\", \"\"] }} }}"),
        format!("acl {{ tokens = \"{MARKER}\" }}"),
        format!("encrypt = \"{MARKER}\""),
        format!(r#"watches = [{{ type = "key" key = "k" {webhook} }}]"#),
    ] {
        fs::write(
            &file,
            format!("data_dir = \"data\" bind_addr = \"127.0.0.1\"\n{hcl}\n"),
        )?;

        let output = lictor_tests::run_binary(&["validate", &file.display().to_string()])?;

        let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(
            !output.status.success() && !printed.contains(MARKER),
            "{hcl}: {printed}"
        );
    }
    Ok(())
}

#[test]
fn token_is_created_from_a_file_without_printing_its_secret() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul's -secret takes only the secret itself");
    }
    let (mut acl, dir) = (AclServer::start()?, tempfile::tempdir()?);
    let file = dir.path().join("token");
    fs::write(&file, format!("{TOKEN}\n"))?;
    let secret = format!("-secret=@{}", file.display());

    let printed = run(
        &Cli::lictor(&acl.server)?,
        &["acl", "token", "create", "-templated-policy=builtin/dns", &secret],
    )?;

    ensure!(
        acl.request(TOKEN, "GET", "/v1/acl/token/self", "")?.status == 200,
        "{printed}"
    );
    ensure!(!printed.contains(MARKER), "{printed}");
    Ok(())
}
