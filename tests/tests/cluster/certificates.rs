//! Mutual TLS between agents.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use lictor_tests::{Cluster, binary, join_address, until};
use tempfile::TempDir;

use crate::forming::{await_line, await_peers};
use crate::{QUICK, skip};

/// A certificate authority in a temporary directory.
struct Authority(TempDir);

impl Authority {
    fn new() -> Result<Self> {
        let authority = Self(tempfile::tempdir()?);
        authority.tls(&["ca", "create"])?;
        Ok(authority)
    }

    fn tls(&self, words: &[&str]) -> Result<()> {
        let output = Command::new(binary()?)
            .arg("tls")
            .args(words)
            .current_dir(self.0.path())
            .output()?;
        ensure!(
            output.status.success(),
            "{words:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(())
    }

    /// Issues the next server certificate and returns the HCL that uses it. `number` is the sequence number
    /// in its file name.
    fn issue(&self, number: usize) -> Result<String> {
        self.issue_for("server", number)
    }

    /// Issues the next certificate for `role` (`server` or `client`) and returns the HCL that uses it.
    fn issue_for(&self, role: &str, number: usize) -> Result<String> {
        self.tls(&["cert", "create", &format!("-{role}")])?;
        let file = |name: String| -> Result<PathBuf> {
            let path = self.0.path().join(name);
            ensure!(path.exists(), "{} is missing", path.display());
            Ok(path)
        };
        Ok(hcl(
            &file("lictor-agent-ca.pem".to_owned())?,
            &file(format!("dc1-{role}-lictor-{number}.pem"))?,
            &file(format!("dc1-{role}-lictor-{number}-key.pem"))?,
        ))
    }
}

fn hcl(ca: &Path, certificate: &Path, key: &Path) -> String {
    let files = [("ca_file", ca), ("cert_file", certificate), ("key_file", key)];
    let files = files.map(|(name, file)| format!("{name} = \"{}\"\n", file.display()));
    format!(
        "tls {{ internal_rpc {{\n{}verify_incoming = true\nverify_outgoing = true\nverify_server_hostname = true\n}} }}\n{QUICK}",
        files.concat()
    )
}

/// Three servers each have their own certificate. A fourth is rejected if its certificate is from another CA
/// or missing.
#[test]
fn servers_with_certificates_of_one_authority_form_a_cluster_and_refuse_all_others() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    let (authority, other) = (Authority::new()?, Authority::new()?);
    Cluster::plan(4, 3)?.trial(|cluster| {
        for number in 0..3 {
            cluster.set_hcl(&authority.issue(number)?);
            cluster.launch(number)?;
        }
        cluster.await_ready()?;
        let leader = cluster.leader(&[0, 1, 2])?;
        for number in 0..3 {
            let key = format!("/v1/kv/{number}");
            ensure!(cluster.server(number).put(&key, "v")?.is_true());
        }
        ensure!(cluster.same(&[0, 1, 2])?.len() == 3);
        let log = cluster.server(leader).log();
        ensure!(!log.contains("the port for other servers is open"), "{log}");

        let contact = join_address(cluster.server(0).seat());
        for (config, seen) in [(other.issue(0)?, "certificate"), (String::new(), "certificates")] {
            let stranger = Cluster::of(vec![cluster.seat_mut(3).clone()]).with_hcl(&config);
            stranger.trial(|stranger| {
                stranger.seat_mut(0).join = vec![contact.clone()];
                stranger.launch(0)?;
                await_line(stranger.server(0), &["WARN", "no cluster yet", "certificate"])?;
                Ok(())
            })?;
            await_line(
                cluster.server(0),
                &["WARN", "refused a connection of another server", seen],
            )?;
            await_peers(cluster.server(0), 3)?;
        }

        // Failover and rejoin also work over TLS.
        cluster.server_mut(leader).kill()?;
        let next = cluster.leader(&cluster.others(leader))?;
        ensure!(cluster.server(next).put("/v1/kv/after", "v")?.is_true());
        cluster.server_mut(leader).relaunch()?;
        cluster.await_ready()?;
        cluster.same(&[0, 1, 2]).map(|_| ())
    })
}

/// Rotation has three steps: trust both CAs, present certificates from the new CA, and remove the old CA. A
/// server that restarts afterwards can reach the others only if they have reloaded each step.
#[test]
fn the_authority_is_changed_for_another_while_the_servers_run() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    let (authority, next) = (Authority::new()?, Authority::new()?);
    let read = |authority: &Authority, name: &str| fs::read_to_string(authority.0.path().join(name));
    let replace = |name: &str, text: String| fs::write(authority.0.path().join(name), text);
    let ca = "lictor-agent-ca.pem";
    Cluster::plan(3, 3)?.trial(|cluster| {
        for number in 0..3 {
            cluster.set_hcl(&authority.issue(number)?);
            cluster.launch(number)?;
            next.issue(number)?;
        }
        cluster.await_ready()?;
        let reload = |cluster: &Cluster| -> Result<()> {
            for number in 0..3 {
                let done = cluster.server(number).put("/v1/agent/reload", "")?;
                ensure!(done.status == 200, "{}", done.text());
            }
            Ok(())
        };

        replace(ca, read(&authority, ca)? + &read(&next, ca)?)?;
        reload(cluster)?;
        for number in 0..3 {
            for end in ["", "-key"] {
                let name = format!("dc1-server-lictor-{number}{end}.pem");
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
        ensure!(!log.contains("count from the next start on"), "{log}");
        Ok(())
    })
}

#[test]
fn a_certificate_that_other_servers_would_refuse_is_refused_at_the_start() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul does not check the name in its own certificate");
    }
    let authority = Authority::new()?;
    let config = authority.issue(0)?;
    Cluster::plan(1, 1)?
        .with_hcl(&format!("{config}\ndatacenter = \"dc2\""))
        .trial(|cluster| {
            cluster.launch(0)?;

            let status = cluster.server_mut(0).await_exit()?;

            ensure!(status.code() == Some(1), "{status}");
            let log = cluster.server(0).log();
            let last = log.lines().last().context("the server log is empty")?;
            ensure!(last.contains("certificates between servers"), "{log}");
            Ok(())
        })
}

/// A client certificate authorizes only the operations of a client agent.
#[test]
fn a_client_agent_shows_a_certificate_of_its_own_kind() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    let (authority, other) = (Authority::new()?, Authority::new()?);
    Cluster::plan(4, 3)?.trial(|cluster| {
        for number in 0..3 {
            cluster.set_hcl(&authority.issue(number)?);
            cluster.launch(number)?;
        }
        cluster.await_ready()?;
        let client = authority.issue_for("client", 0)?;
        cluster.set_hcl(&client);
        let agent = cluster.client_agent("web-1")?;

        ensure!(agent.put("/v1/kv/a", "one")?.is_true());
        let service = r#"{"Name":"web","Check":{"TTL":"60s","Status":"passing"}}"#;
        ensure!(agent.put("/v1/agent/service/register", service)?.status == 200);
        until("the service to appear in the catalog", crate::LONG, || {
            let found = cluster.server(0).get("/v1/health/service/web?passing")?.json()?;
            Ok((found[0]["Node"]["Node"] == "web-1").then_some(()))
        })?;
        for number in 0..3 {
            cluster.server_mut(number).kill()?;
            until("a write through the client agent to succeed", crate::LONG, || {
                Ok(agent.put("/v1/kv/a", "two")?.is_true().then_some(()))
            })?;
            cluster.server_mut(number).relaunch()?;
            cluster.await_ready()?;
        }

        // A server with a client certificate fails to start.
        cluster.launch(3)?;
        ensure!(cluster.server_mut(3).await_exit()?.code() == Some(1));
        let log = cluster.server(3).log();
        ensure!(log.contains("it is one of a client agent"), "{log}");
        let contact = join_address(cluster.server(0).seat());
        let stranger = Cluster::of(vec![cluster.seat_mut(3).clone()]);
        let stranger = stranger.with_hcl(&other.issue_for("client", 0)?);
        stranger.trial(|stranger| {
            stranger.seat_mut(0).join = vec![contact];
            stranger.launch_with(0, |options| options.client = true)?;
            await_line(
                stranger.server(0),
                &["WARN", "no server was found", "certificate"],
            )
            .map(|_| ())
        })
    })
}
