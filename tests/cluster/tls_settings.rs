//! Consul's TLS settings as deployments use them: rolling changes, weak settings, `auto_encrypt` and health checks.

use std::fs;
use std::process::{Command, Output};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{
    Cluster, NodeConfig, Server, ServerOptions, free_port, join_address, run_binary, skip, wait_until,
    wipe_data_dir,
};
use rustix::process::Signal;
use serde_json::json;

use crate::bootstrap::await_log_line;
use crate::client_agent_acl::{MANAGEMENT_TOKEN, create_token};
use crate::identity::ensure_fails_with;
use crate::voter_changes::{acquire, ensure_locks_stay_held};
use crate::{FAST_PROMOTION_HCL, TIMEOUT};

pub(crate) const ENCRYPT: &str = "encrypt = \"AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=\"\n";
pub(crate) const STRONG: &str =
    "verify_incoming = true\nverify_outgoing = true\nverify_server_hostname = true\n";

/// Returns the path of a file that `tests/certificates/generate.sh` has made.
pub(crate) fn fixture(name: &str) -> String {
    let path = lictor_tests::repository_path(&format!("tests/certificates/{name}.pem"));
    path.display().to_string()
}

/// Returns the settings for the CA `ca` and, unless it is empty, the certificate `own`.
pub(crate) fn files(ca: &str, own: &str) -> String {
    let identity = format!("cert_file = {0:?}\nkey_file = {0:?}\n", fixture(own));
    format!(
        "ca_file = {:?}\n{}",
        fixture(ca),
        if own.is_empty() { "" } else { &identity }
    )
}

pub(crate) fn run(cluster: Cluster, test: impl FnOnce(&mut Cluster) -> Result<()>) -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    cluster.run_test(test)
}

pub(crate) fn await_write(agent: &Server) -> Result<()> {
    wait_until("a write to succeed", TIMEOUT, || {
        Ok(agent.put("/v1/kv/a", "1")?.is_true().then_some(()))
    })
}

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

/// Starts three servers and a client agent with the first of `steps`, and restarts one at a time with each of the
/// others. After each restart, a write must succeed through every member. Returns after `check` on the result.
fn roll_out(steps: &[String], check: impl FnOnce(&Cluster) -> Result<()>) -> Result<()> {
    run(Cluster::new(4, 3)?.with_hcl(FAST_PROMOTION_HCL), |cluster| {
        let dir = tempfile::tempdir()?;
        let file = dir.path().join("step.hcl");
        fs::write(&file, format!("leave_on_terminate = false\n{}", steps[0]))?;
        cluster.node_config_mut(3).bootstrap_expect = 0;
        for number in 0..4 {
            cluster.launch_with(number, |options| {
                options.args = vec![format!("-config-file={}", file.display())];
                options.client = number == 3;
            })?;
        }
        cluster.await_ready()?;
        for step in &steps[1..] {
            fs::write(&file, format!("leave_on_terminate = false\n{step}"))?;
            for number in 0..4 {
                let server = cluster.server_mut(number);
                server.signal(Signal::TERM)?;
                server.await_exit()?;
                if step.is_empty() {
                    fs::remove_file(server.data_dir().join("KEYRING"))?;
                }
                server.relaunch()?;
                server.await_ready()?;
                (0..4).try_for_each(|number| await_write(cluster.server(number)))?;
            }
        }
        check(cluster)
    })
}

fn encryption_steps() -> Vec<String> {
    vec![
        String::new(),
        format!("{ENCRYPT}encrypt_verify_incoming = false\nencrypt_verify_outgoing = false"),
        format!("{ENCRYPT}encrypt_verify_incoming = false"),
        ENCRYPT.to_owned(),
    ]
}

#[test]
fn encryption_is_enabled_by_rolling_restarts() -> Result<()> {
    roll_out(&encryption_steps(), |cluster| {
        await_log_line(
            cluster.server(0),
            &["WARN", "any host that can reach", "can act as a server"],
        )?;
        let outsider = cluster.launch_client_agent("outsider", "")?;
        await_log_line(&outsider, &["security mode mismatch"]).map(drop)
    })
}

#[test]
fn encryption_is_disabled_by_rolling_restarts() -> Result<()> {
    let steps: Vec<String> = encryption_steps().into_iter().rev().collect();
    roll_out(&steps, |cluster| {
        await_write(&cluster.start_client_agent("web-1")?)
    })
}

#[test]
fn tls_is_enabled_and_disabled_by_rolling_restarts() -> Result<()> {
    let files = files("consul-ca", "consul-server");
    let unverified = files.clone() + &STRONG.replace("true", "false");
    let steps = [
        "ui = true".to_owned(),
        unverified.clone(),
        files + STRONG,
        unverified,
        "ui = true".to_owned(),
    ];
    roll_out(&steps, |_| Ok(()))
}

#[test]
fn host_certificates_work_and_the_log_and_doctor_say_who_can_act_as_a_server() -> Result<()> {
    let hcl = format!(
        "{}verify_incoming = true\nverify_outgoing = true\n",
        files("ca", "v1")
    );
    run(Cluster::new(2, 2)?.with_hcl(&hcl), |cluster| {
        cluster.start()?;
        let (server, dir) = (cluster.server(0), tempfile::tempdir()?);
        await_write(&cluster.start_client_agent("web-1")?)?;

        let expected = "any holder of a certificate from the CA, whatever its name, can act as a server";
        await_log_line(server, &["WARN", expected])?;
        let file = dir.path().join("server.hcl");
        fs::write(
            &file,
            format!("server = true\nbind_addr = \"127.0.0.1\"\ndata_dir = \"data\"\n{hcl}"),
        )?;
        for argument in [
            format!("-http-addr={}", server.http_addr()),
            file.display().to_string(),
        ] {
            let report = text(&run_binary(&["doctor", &argument])?);
            ensure!(report.contains(expected), "{report}");
        }
        Ok(())
    })
}

#[test]
fn client_agent_needs_only_the_ca_and_follows_a_key_rotation() -> Result<()> {
    let verify = format!("verify_server_hostname = true\n{ENCRYPT}");
    run(
        Cluster::new(1, 1)?.with_hcl(&(files("ca", "wildcard") + &verify)),
        |cluster| {
            cluster.start()?;
            let ca_dir = tempfile::tempdir()?;
            fs::create_dir(ca_dir.path().join("nested"))?;
            fs::copy(fixture("ca"), ca_dir.path().join("nested/ca.crt"))?;
            cluster.set_hcl(&format!("ca_path = \"{}\"\n{verify}", ca_dir.path().display()));
            let agent = cluster.start_client_agent("web-1")?;
            await_write(&agent)?;

            let (old, new) = (
                ENCRYPT.split('"').nth(1).unwrap_or_default(),
                "AgICAgICAgICAgICAgICAg==",
            );
            for (method, key) in [("POST", new), ("PUT", new), ("DELETE", old)] {
                let body = json!({"Key": key}).to_string();
                wait_until("the keyring to change", TIMEOUT, || {
                    let response = cluster.server(0).client().request(
                        method,
                        "/v1/operator/keyring",
                        &[],
                        body.as_bytes(),
                    )?;
                    ensure!(response.status == 200, "{}", response.text());
                    Ok(Some(()))
                })?;
            }

            await_write(&agent)?;
            let outsider = cluster.launch_client_agent("outsider", "")?;
            await_log_line(&outsider, &["different cluster key"]).map(drop)
        },
    )
}

/// Returns the active root of `auto_encrypt`, as the Helm chart fetches it.
pub(crate) fn await_root(agent: &Server) -> Result<String> {
    wait_until("the CA to be ready", TIMEOUT, || {
        let response = agent.get("/v1/agent/connect/ca/roots")?;
        ensure!(!response.text().contains("PRIVATE"), "{}", response.text());
        Ok(response.json()?["Roots"][0]["RootCert"]
            .as_str()
            .map(str::to_owned))
    })
}

#[test]
fn auto_encrypt_survives_renewals_failover_and_restarts() -> Result<()> {
    let common = format!("{STRONG}{ENCRYPT}connect {{ enabled = true }}\n");
    let servers = format!(
        "{}{common}auto_encrypt {{ allow_tls = true cert_ttl = \"4s\" }}",
        files("ca", "wildcard")
    );
    run(Cluster::new(3, 3)?.with_hcl(&servers), |cluster| {
        cluster.start()?;
        let root = await_root(cluster.server(0))?;
        for number in 1..3 {
            ensure!(await_root(cluster.server(number))? == root);
        }
        let port = free_port()?;
        cluster.set_hcl(&format!(
            "{}{common}auto_encrypt {{ tls = true dns_san = [\"web.example\"] ip_san = [\"192.0.2.1\"] }}\n\
             verify_incoming_https = false\nports {{ https = {port} }}",
            files("ca", "")
        ));
        let mut agent = cluster.start_client_agent("web-1")?;
        let root_file = agent.temp_dir().join("root.pem");
        fs::write(&root_file, await_root(&agent)?)?;
        let put_over_https = |name: &str| {
            let (address, ca) = (
                format!("-http-addr=https://127.0.0.1:{port}"),
                format!("-ca-file={}", root_file.display()),
            );
            wait_until("a write over HTTPS", TIMEOUT, || {
                let output = run_binary(&[
                    "kv",
                    "put",
                    &address,
                    &ca,
                    &format!("-tls-server-name={name}"),
                    "a",
                    "1",
                ])?;
                ensure!(output.status.success(), "{}", text(&output));
                Ok(Some(()))
            })
        };

        // The third certificate arrives when the first has expired, or is about to.
        wait_until("two renewals", TIMEOUT, || {
            Ok((agent.log().matches("received a certificate").count() >= 3).then_some(()))
        })?;
        ["localhost", "127.0.0.1", "web.example", "192.0.2.1"]
            .into_iter()
            .try_for_each(put_over_https)?;

        for number in 0..3 {
            cluster.server_mut(number).kill()?;
        }
        fs::remove_file(cluster.server(2).data_dir().join("AUTO_ENCRYPT_CA"))?;
        for number in 1..3 {
            cluster.server_mut(number).relaunch()?;
        }
        ensure!(await_root(cluster.server(2))? == root, "the CA changed");
        put_over_https("localhost")?;
        agent.crash_and_restart()?;
        put_over_https("localhost")
    })
}

#[test]
fn auto_encrypt_agent_joins_a_cluster_that_was_rebuilt_from_a_snapshot() -> Result<()> {
    let servers = format!(
        "{}{STRONG}auto_encrypt {{ allow_tls = true }}",
        files("ca", "wildcard")
    );
    run(Cluster::new(1, 1)?.with_hcl(&servers), |cluster| {
        cluster.start()?;
        cluster.set_hcl(&format!("{}auto_encrypt {{ tls = true }}", files("ca", "")));
        let agent = cluster.start_client_agent("web-1")?;
        acquire(&agent, "lock")?;
        let snapshot = cluster.server(0).get("/v1/snapshot")?.body;
        let unknown = cluster.start_client_agent("web-2")?;

        let server = cluster.server_mut(0);
        server.kill()?;
        wipe_data_dir(server)?;
        server.relaunch()?;
        server.await_ready()?;
        ensure!(server.put("/v1/snapshot", &snapshot)?.status == 200);

        await_write(&agent)?;
        ensure_locks_stay_held(&agent, "lock", Duration::from_secs(1))?;
        ensure_fails_with(&unknown, "does not have this agent's node name and ID")
    })
}

#[test]
fn auto_encrypt_requires_write_permission_on_the_node() -> Result<()> {
    let acl =
        |tokens: &str| format!("acl {{ enabled = true default_policy = \"deny\" tokens {{ {tokens} }} }}\n");
    let management = acl(&format!("initial_management = \"{MANAGEMENT_TOKEN}\""));
    let hcl = format!(
        "{}{STRONG}{management}auto_encrypt {{ allow_tls = true }}",
        files("ca", "wildcard")
    );
    run(
        Cluster::new(1, 1)?.with_hcl(&hcl).with_token(MANAGEMENT_TOKEN),
        |cluster| {
            cluster.start()?;
            await_root(cluster.server(0))?;
            let (token, _) =
                create_token(cluster.server(0), "web-1", r#"node "web-1" { policy = "write" }"#)?;
            // This agent has no CA file either, and gets the server's.
            cluster.set_hcl(&format!(
                "{}auto_encrypt {{ tls = true }}",
                acl(&format!("agent = \"{token}\""))
            ));

            let other = cluster.launch_client_agent("web-2", "")?;
            let agent = cluster.launch_client_agent("web-1", "")?;

            await_log_line(&agent, &["connected to upstream server"])?;
            await_log_line(
                &other,
                &["failed to get a certificate", "Permission denied", "node:write"],
            )?;
            ensure!(!other.log().contains("received a certificate"));
            Ok(())
        },
    )
}

/// The server checks its own HTTPS listener, which requires a client certificate.
#[test]
fn checks_use_the_certificates_of_the_agent_only_if_enabled() -> Result<()> {
    for is_enabled in [true, false] {
        let port = free_port()?;
        let hcl = format!(
            "{}tls {{ https {{ cert_file = {1:?} key_file = {1:?} verify_incoming = true }} }}\n\
             ports {{ https = {port} }}\nserver_name = \"node-1.example\"\nenable_agent_tls_for_checks = {is_enabled}",
            files("ca", "v1"),
            fixture("host")
        );
        run(Cluster::new(1, 1)?.with_hcl(&hcl), |cluster| {
            cluster.start()?;
            let (server, address) = (cluster.server(0), format!("127.0.0.1:{port}"));
            let url = format!("https://{address}/v1/status/leader");
            for (name, mut check, passes) in [
                ("http", json!({"HTTP": url}), is_enabled),
                (
                    "skip-verify",
                    json!({"HTTP": url, "TLSSkipVerify": true}),
                    is_enabled,
                ),
                (
                    "other-name",
                    json!({"HTTP": url, "TLSServerName": "other.example"}),
                    false,
                ),
                (
                    "h2ping",
                    json!({"H2PING": address, "H2PingUseTLS": true}),
                    is_enabled,
                ),
            ] {
                (check["Name"], check["Interval"], check["Status"]) =
                    (json!(name), json!("1s"), json!("warning"));
                ensure!(server.put("/v1/agent/check/register", check.to_string())?.status == 200);
                wait_until("the result of the check", TIMEOUT, || {
                    let check = server.get("/v1/agent/checks")?.json()?[name].take();
                    ensure!(
                        check["Status"] == if passes { "passing" } else { "critical" },
                        "{check}"
                    );
                    Ok(Some(()))
                })?;
            }
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn https_works_with_version_1_certificates_on_both_sides() -> Result<()> {
    let port = free_port()?;
    let hcl = format!(
        "{}verify_incoming_https = true\nports {{ https = {port} }}",
        files("ca", "v1")
    );
    run(Cluster::new(1, 1)?.with_hcl(&hcl), |cluster| {
        cluster.start()?;
        let url = format!("https://127.0.0.1:{port}/v1/status/leader");
        for version in ["1.2", "1.3"] {
            for (own, is_accepted) in [("v1", true), ("v1-intermediate", true), ("bad-issuer", false)] {
                let mut curl = Command::new("curl");
                curl.args(["-sSfk", "--tls-max", version, "--cert", &fixture(own), &url]);
                let output = curl.output().context("failed to run curl")?;
                ensure!(
                    output.status.success() == is_accepted,
                    "{own}, TLS {version}: {}",
                    text(&output)
                );
            }
        }
        Ok(())
    })
}

/// The server rejects the write as soon as it has the headers, which is often before curl has sent the body.
#[test]
fn client_agent_relays_an_early_rejection_over_http_2() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    let acl = r#"acl { enabled = true default_policy = "deny" tokens { initial_management = "root" } }"#;
    let server = Server::start_with(ServerOptions {
        hcl: acl.to_owned(),
        token: "root".to_owned(),
        ..ServerOptions::default()
    })?;
    let port = free_port()?;
    let _agent = Server::start_with(ServerOptions {
        client: true,
        hcl: format!(
            "{}acl {{ enabled = true tokens {{ agent = \"root\" }} }}\nports {{ https = {port} }}",
            files("ca", "host")
        ),
        token: "root".to_owned(),
        node_config: Some(NodeConfig {
            name: "app".to_owned(),
            retry_join: vec![join_address(server.node_config())],
            ..NodeConfig::standalone()?
        }),
        ..ServerOptions::default()
    })?;

    let url = format!("https://127.0.0.1:{port}/v1/kv/key");
    for _ in 0..40 {
        let mut curl = Command::new("curl");
        curl.args(["-sSk", "--http2", "-X", "PUT", "-d", "value", &url]);
        let output = text(&curl.output().context("failed to run curl")?);
        ensure!(output.contains("Permission denied"), "{output}");
    }
    Ok(())
}
