//! The command line in a federation: `init`, `doctor`, and `-datacenter`.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Cli, NodeConfig, Server, ServerOptions, run_binary, skip, wait_until};

use super::{OPEN, federated, on_loopback};
use crate::TIMEOUT;

/// A datacenter of one server that runs from the files of `lictor init`, on ports of its own.
struct Initialized {
    server: Server,
    ca_file: String,
    /// The management token, which only the first datacenter has.
    token: String,
    /// The commands that `init` asks the user to run against the first datacenter.
    steps: Vec<String>,
}

impl Initialized {
    fn start(dir: &Path, name: &str, flags: &[&str]) -> Result<Self> {
        let out = dir.join(name).display().to_string();
        let (dc, out_flag) = (format!("-dc={name}"), format!("-out={out}"));
        let output = run_binary(&[&["init", "-in-place", &dc, &out_flag], flags].concat())?;
        let printed = String::from_utf8_lossy(&output.stdout);
        let mut lines = printed.lines();
        let token = lines.find_map(|line| line.trim().strip_prefix("export CONSUL_HTTP_TOKEN="));
        ensure!(output.status.success(), "{output:?}");
        let steps = printed.lines().map(str::trim);
        let steps = steps.filter(|line| line.starts_with("lictor acl ") && line.contains(" create "));
        let node = NodeConfig::standalone()?;
        let ports = format!(
            "ports {{ https = {} server = {} serf_lan = {} serf_wan = {} dns = -1 }}",
            node.http_port, node.server_port, node.serf_lan_port, node.serf_wan_port
        );
        std::fs::write(format!("{out}/server-1/ports.hcl"), ports)?;
        let server = Server::launch(ServerOptions {
            node_config: Some(node),
            command_line: Some(vec!["agent".to_owned(), format!("-config-dir={out}/server-1")]),
            ..ServerOptions::default()
        })?;
        Ok(Self {
            server,
            ca_file: format!("{out}/ca.pem"),
            token: token.unwrap_or_default().to_owned(),
            steps: steps.map(str::to_owned).collect(),
        })
    }

    /// Runs a command that must succeed against this datacenter's server, and returns its output.
    fn run(&self, token: &str, arguments: &[&str]) -> Result<String> {
        let mut command = Cli::lictor(&self.server)?.command(arguments);
        command
            .env("CONSUL_HTTP_SSL", "true")
            .env("CONSUL_CACERT", &self.ca_file);
        let output = command.env("CONSUL_HTTP_TOKEN", token).output()?;
        ensure!(output.status.success(), "{arguments:?}: {output:?}");
        Ok(String::from_utf8(output.stdout)?)
    }
}

#[test]
fn datacenters_from_init_federate_with_tls_and_grant_a_remote_lock() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul has no init command");
    }
    let dir = tempfile::tempdir()?;
    let east = Initialized::start(dir.path(), "east", &[])?;
    let first = format!("-federate-with={}", dir.path().join("east").display());
    let west = Initialized::start(dir.path(), "west", &[&first])?;
    wait_until("the first datacenter", TIMEOUT, || {
        east.run(&east.token, &["acl", "token", "list"]).map(Some)
    })?;
    ensure!(west.run(&east.token, &["kv", "put", "a"]).is_err() && west.steps.len() == 3);
    for step in &west.steps {
        let step = step.replace("'acl = \"write\"'", "acl=\"write\"");
        east.run(&east.token, &step.split(' ').skip(1).collect::<Vec<_>>())?;
    }

    for (origin, destination, flag) in [
        (&east, &west, "-datacenter=west"),
        (&west, &east, "-datacenter=east"),
    ] {
        wait_until("a write in the other datacenter", TIMEOUT, || {
            origin
                .run(
                    &east.token,
                    &["kv", "put", flag, "from", flag.trim_start_matches('-')],
                )
                .map(Some)
        })
        .with_context(|| origin.server.log_tail())?;
        let job = ["lock", flag, "job", "echo $LICTOR_FENCING_TOKEN"];
        let fencing_token: u64 = origin.run(&east.token, &job)?.trim().parse()?;

        ensure!(fencing_token > 0);
        ensure!(destination.run(&east.token, &["kv", "get", "from"])?.trim() == &flag[1..]);
        let report = origin.run(&east.token, &["doctor"])?;
        ensure!(report.contains("are reachable and have a leader"), "{report}");
    }
    Ok(())
}

/// Waits until the report of `doctor` contains `text`, and returns the report.
fn await_finding(agent: &Server, text: &str) -> Result<String> {
    wait_until(&format!("doctor to report {text:?}"), TIMEOUT, || {
        let output = Cli::lictor(agent)?.run(&["doctor"])?;
        let report = String::from_utf8_lossy(&output.stdout).into_owned();
        ensure!(report.contains(text), "{output:?}");
        Ok(Some(report))
    })
}

#[test]
fn doctor_follows_another_datacenter_from_healthy_to_replaced() -> Result<()> {
    federated(&[2, 2], |federation| {
        let agent = federation.start_client_agent(1, "agent", "")?;
        let report = await_finding(&agent, "have a leader, with their round trip: dc2 (")?;
        ensure!(!report.contains("retry_join_wan"), "{report}");

        federation.server_mut(2, 1).kill()?;
        await_finding(&agent, "CRITICAL  Datacenter dc2 has no leader")?;

        federation.server_mut(2, 0).kill()?;
        await_finding(&agent, "CRITICAL  Datacenter dc2 is unreachable from all servers")?;

        let successor = Server::start_with(ServerOptions {
            node_config: Some(NodeConfig {
                bootstrap_expect: 1,
                retry_join: Vec::new(),
                ..federation.server(2, 0).node_config().clone()
            }),
            hcl: format!(
                "datacenter = \"dc2\"\n{OPEN}\nretry_join_wan = [\"{}\"]",
                federation.wan_address(1, 0)
            ),
            ..ServerOptions::default()
        })?;
        await_finding(&agent, "A replaced cluster is refused")?;
        await_finding(&successor, "give one of them another name")?;
        Ok(())
    })
}

#[test]
fn doctor_reports_retry_join_wan_until_it_succeeds() -> Result<()> {
    on_loopback(&[1, 1], |federation| {
        let address = federation.wan_address(2, 0);
        federation.launch(1, &format!("{OPEN}\nretry_join_wan = [\"{address}\"]"))?;
        await_finding(
            federation.server(1, 0),
            &format!("retry_join_wan has failed to join {address}: "),
        )?;

        federation.launch(2, OPEN)?;

        let report = await_finding(federation.server(1, 0), "dc2 (")?;
        ensure!(!report.contains("retry_join_wan"), "{report}");
        Ok(())
    })
}

#[test]
fn commands_follow_or_reject_another_datacenter() -> Result<()> {
    federated(&[1, 1], |federation| {
        let (one, dir) = (federation.server(1, 0), tempfile::tempdir()?);
        let cli = Cli::lictor(one)?;
        for (command, rest) in [
            ("leave", ""),
            ("reload", ""),
            ("info", ""),
            ("members", ""),
            ("join", "127.0.0.1:1"),
            ("force-leave", "node"),
            ("maint", "-enable"),
            ("services register", "-name=web"),
            ("services deregister", "-id=web"),
            ("keyring", "-list"),
            ("acl set-agent-token", "default secret"),
            ("watch", "-type=event"),
            ("rtt", "node"),
            ("demo", "-duration=1s"),
            ("mirror", "-from=127.0.0.1:1 -dry-run"),
        ] {
            let line = format!("{command} -datacenter=dc2 {rest}");
            let (_, error) = cli.failure(&line.split_whitespace().collect::<Vec<_>>())?;
            ensure!(
                error.contains("cannot be forwarded to datacenter dc2"),
                "{line}: {error}"
            );
        }
        cli.output(&["members", "-datacenter=dc1"])?;

        let file = dir.path().join("all.snap").display().to_string();
        cli.output(&[
            "snapshot",
            "save",
            "-datacenter=dc2",
            "-append-filename=dc",
            &file,
        ])?;
        ensure!(dir.path().join("all-dc2.snap").exists());
        let usage = cli.output(&["operator", "usage", "instances", "-all-datacenters"])?;
        ensure!(
            usage.contains("dc1 Billable") && usage.contains("dc2 Billable"),
            "{usage}"
        );
        let report = String::from_utf8(cli.run(&["doctor", "-datacenter=dc2"])?.stdout)?;
        ensure!(
            report.contains("is not in datacenter dc2") && report.contains("dc1 ("),
            "{report}"
        );
        Ok(())
    })
}
