//! Mutual TLS between agents.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use lictor_tests::{Cluster, binary, join_address, skip, wait_until};
use tempfile::TempDir;

use crate::FAST_PROMOTION_HCL;
use crate::bootstrap::{await_log_line, await_peers};

/// A certificate authority in a temporary directory.
pub(crate) struct TestCa(pub(crate) TempDir);

impl TestCa {
    pub(crate) fn new() -> Result<Self> {
        let ca = Self(tempfile::tempdir()?);
        ca.tls(&["ca", "create"])?;
        Ok(ca)
    }

    fn tls(&self, args: &[&str]) -> Result<()> {
        let output = Command::new(binary()?)
            .arg("tls")
            .args(args)
            .current_dir(self.0.path())
            .output()?;
        ensure!(
            output.status.success(),
            "{args:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(())
    }

    /// Issues the next server certificate and returns the HCL that uses it. `number` is the sequence number
    /// in its file name.
    pub(crate) fn issue(&self, number: usize) -> Result<String> {
        self.issue_for("server", number)
    }

    /// Issues the next certificate for `role` (`server` or `client`) and returns the HCL that uses it.
    pub(crate) fn issue_for(&self, role: &str, number: usize) -> Result<String> {
        self.issue_in("dc1", role, number)
    }

    /// Like [`Self::issue_for`], for any datacenter.
    pub(crate) fn issue_in(&self, datacenter: &str, role: &str, number: usize) -> Result<String> {
        self.tls(&["cert", "create", &format!("-{role}"), "-dc", datacenter])?;
        let file = |name: String| -> Result<PathBuf> {
            let path = self.0.path().join(name);
            ensure!(path.exists(), "{} is missing", path.display());
            Ok(path)
        };
        Ok(hcl(
            &file("consul-agent-ca.pem".to_owned())?,
            &file(format!("{datacenter}-{role}-consul-{number}.pem"))?,
            &file(format!("{datacenter}-{role}-consul-{number}-key.pem"))?,
        ))
    }
}

fn hcl(ca: &Path, certificate: &Path, key: &Path) -> String {
    let files = [("ca_file", ca), ("cert_file", certificate), ("key_file", key)];
    let files = files.map(|(name, file)| format!("{name} = \"{}\"\n", file.display()));
    format!(
        "tls {{ internal_rpc {{\n{}verify_incoming = true\nverify_outgoing = true\nverify_server_hostname = true\n}} }}\n{FAST_PROMOTION_HCL}",
        files.concat()
    )
}

/// Three servers each have their own certificate. A fourth is rejected if its certificate is from another CA
/// or missing.
#[test]
fn servers_accept_only_certificates_from_their_ca() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    let (test_ca, other) = (TestCa::new()?, TestCa::new()?);
    Cluster::new(4, 3)?.run_test(|cluster| {
        for number in 0..3 {
            cluster.set_hcl(&test_ca.issue(number)?);
            cluster.launch(number)?;
        }
        cluster.await_ready()?;
        let leader = cluster.await_leader(&[0, 1, 2])?;
        for number in 0..3 {
            let key = format!("/v1/kv/{number}");
            ensure!(cluster.server(number).put(&key, "v")?.is_true());
        }
        ensure!(cluster.await_convergence(&[0, 1, 2])?.len() == 3);
        let log = cluster.server(leader).log();
        ensure!(!log.contains("the server RPC port is unauthenticated"), "{log}");

        let join_addr = join_address(cluster.server(0).node_config());
        for (config, expected_text) in [(other.issue(0)?, "certificate"), (String::new(), "certificates")] {
            let outsider = Cluster::from_configs(vec![cluster.node_config_mut(3).clone()]).with_hcl(&config);
            outsider.run_test(|outsider| {
                outsider.node_config_mut(0).retry_join = vec![join_addr.clone()];
                outsider.launch(0)?;
                await_log_line(outsider.server(0), &["WARN", "no cluster yet", "certificate"])?;
                Ok(())
            })?;
            await_log_line(
                cluster.server(0),
                &["WARN", "rejected inbound peer connection", expected_text],
            )?;
            await_peers(cluster.server(0), 3)?;
        }

        // Failover and rejoin also work over TLS.
        cluster.server_mut(leader).kill()?;
        let next = cluster.await_leader(&cluster.others(leader))?;
        ensure!(cluster.server(next).put("/v1/kv/after", "v")?.is_true());
        cluster.server_mut(leader).relaunch()?;
        cluster.await_ready()?;
        cluster.await_convergence(&[0, 1, 2]).map(|_| ())
    })
}

/// CA rotation has three steps: trust both CAs, present certificates from the new CA, and remove the old CA.
/// To verify that running servers reloaded each step, the test restarts one server, which must still reach
/// them.
#[test]
fn ca_can_be_rotated_without_restart() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    let (test_ca, next) = (TestCa::new()?, TestCa::new()?);
    let read = |test_ca: &TestCa, name: &str| fs::read_to_string(test_ca.0.path().join(name));
    let replace = |name: &str, text: String| fs::write(test_ca.0.path().join(name), text);
    let ca = "consul-agent-ca.pem";
    Cluster::new(3, 3)?.run_test(|cluster| {
        for number in 0..3 {
            cluster.set_hcl(&test_ca.issue(number)?);
            cluster.launch(number)?;
            next.issue(number)?;
        }
        cluster.await_ready()?;
        let reload = |cluster: &Cluster| -> Result<()> {
            for number in 0..3 {
                let response = cluster.server(number).put("/v1/agent/reload", "")?;
                ensure!(response.status == 200, "{}", response.text());
            }
            Ok(())
        };

        replace(ca, read(&test_ca, ca)? + &read(&next, ca)?)?;
        reload(cluster)?;
        for number in 0..3 {
            for suffix in ["", "-key"] {
                let name = format!("dc1-server-consul-{number}{suffix}.pem");
                replace(&name, read(&next, &name)?)?;
            }
        }
        reload(cluster)?;
        replace(ca, read(&next, ca)?)?;
        reload(cluster)?;

        for number in 0..3 {
            cluster.server_mut(number).kill()?;
            cluster.server_mut(number).relaunch()?;
            cluster.await_ready()?;
            let key = format!("/v1/kv/{number}");
            ensure!(cluster.server(number).put(&key, "v")?.is_true());
        }
        let log = cluster.server(0).log();
        ensure!(!log.contains("restart the agent to apply them"), "{log}");
        Ok(())
    })
}

#[test]
fn certificate_with_wrong_name_fails_startup() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul does not check the name in its own certificate");
    }
    let test_ca = TestCa::new()?;
    let config = test_ca.issue(0)?;
    Cluster::new(2, 2)?
        .with_hcl(&format!("{config}\ndatacenter = \"dc2\""))
        .run_test(|cluster| {
            cluster.launch(0)?;

            let status = cluster.server_mut(0).await_exit()?;

            ensure!(status.code() == Some(1), "{status}");
            let log = cluster.server(0).log();
            let last = log.lines().last().context("the server log is empty")?;
            ensure!(
                last.contains("invalid TLS configuration for peer connections"),
                "{log}"
            );
            Ok(())
        })
}

/// A client certificate authorizes only the operations of a client agent.
#[test]
fn client_certificate_is_valid_only_for_client_agents() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    let (test_ca, other) = (TestCa::new()?, TestCa::new()?);
    Cluster::new(4, 3)?.run_test(|cluster| {
        for number in 0..3 {
            cluster.set_hcl(&test_ca.issue(number)?);
            cluster.launch(number)?;
        }
        cluster.await_ready()?;
        let client = test_ca.issue_for("client", 0)?;
        cluster.set_hcl(&client);
        let agent = cluster.start_client_agent("web-1")?;

        ensure!(agent.put("/v1/kv/a", "one")?.is_true());
        let service = r#"{"Name":"web","Check":{"TTL":"60s","Status":"passing"}}"#;
        ensure!(agent.put("/v1/agent/service/register", service)?.status == 200);
        wait_until("the service to appear in the catalog", crate::TIMEOUT, || {
            let found = cluster.server(0).get("/v1/health/service/web?passing")?.json()?;
            Ok((found[0]["Node"]["Node"] == "web-1").then_some(()))
        })?;
        for number in 0..3 {
            cluster.server_mut(number).kill()?;
            wait_until(
                "a write through the client agent to succeed",
                crate::TIMEOUT,
                || Ok(agent.put("/v1/kv/a", "two")?.is_true().then_some(())),
            )?;
            cluster.server_mut(number).relaunch()?;
            cluster.await_ready()?;
        }

        // A server with a client certificate fails to start.
        cluster.launch(3)?;
        ensure!(cluster.server_mut(3).await_exit()?.code() == Some(1));
        let log = cluster.server(3).log();
        ensure!(log.contains("not valid for a server of this cluster"), "{log}");
        let join_addr = join_address(cluster.server(0).node_config());
        let outsider = Cluster::from_configs(vec![cluster.node_config_mut(3).clone()]);
        let outsider = outsider.with_hcl(&other.issue_for("client", 0)?);
        outsider.run_test(|outsider| {
            outsider.node_config_mut(0).retry_join = vec![join_addr];
            outsider.launch_with(0, |options| options.client = true)?;
            await_log_line(
                outsider.server(0),
                &["WARN", "failed to connect to any server", "certificate"],
            )
            .map(|_| ())
        })
    })
}
