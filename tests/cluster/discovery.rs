//! Agents find each other through DNS names, providers and address templates.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use lictor_tests::{NodeConfig, Server, ServerOptions, binary, node_config, skip, wait_until};
use serde_json::json;
use tempfile::TempDir;

const TIMEOUT: Duration = Duration::from_secs(60);

fn launch(node_config: &NodeConfig, retry_join: &[&str], options: ServerOptions) -> Result<Server> {
    let mut node_config = node_config.clone();
    node_config.retry_join = retry_join.iter().map(|&entry| entry.to_owned()).collect();
    Server::launch(ServerOptions {
        client: node_config.bootstrap_expect == 0,
        node_config: Some(node_config),
        ..options
    })
}

fn await_log(server: &Server, text: &str) -> Result<()> {
    wait_until(text, TIMEOUT, || {
        ensure!(server.log().contains(text), "{}", server.log_tail());
        Ok(Some(()))
    })
}

/// A private `/etc/hosts`, and a script that runs the binary with it and without DNS.
struct Hosts(TempDir);

impl Hosts {
    /// Returns `None` if mount namespaces are not permitted.
    fn new() -> Result<Option<Self>> {
        if !Command::new("unshare")
            .args(["--mount", "true"])
            .output()?
            .status
            .success()
        {
            return Ok(None);
        }
        let hosts = Self(TempDir::new()?);
        let dir = hosts.0.path();
        hosts.set("")?;
        fs::write(dir.join("nsswitch.conf"), "hosts: files\n")?;
        let script = format!(
            "#!/bin/sh\nRESOLV_MULTI=on exec unshare --mount sh -ec 'for file in hosts nsswitch.conf; do \
             mount --bind {}/$file /etc/$file; done; exec \"$0\" \"$@\"' {} \"$@\"\n",
            dir.display(),
            binary()?.display()
        );
        // A child writes the script. A process that another test forks could inherit a writable descriptor of this
        // process, and the script could not be executed meanwhile.
        Command::new("sh")
            .args(["-c", "printf %s \"$0\" >\"$1\"", &script])
            .arg(hosts.script())
            .status()?;
        fs::set_permissions(hosts.script(), fs::Permissions::from_mode(0o755))?;
        Ok(Some(hosts))
    }

    fn script(&self) -> PathBuf {
        self.0.path().join("lictor")
    }

    /// Gives the name `servers.test` the space-separated `addresses`.
    fn set(&self, addresses: &str) -> Result<()> {
        let lines: Vec<_> = addresses
            .split_whitespace()
            .map(|ip| format!("{ip} servers.test\n"))
            .collect();
        Ok(fs::write(self.0.path().join("hosts"), lines.concat())?)
    }

    fn launch(&self, node_config: &NodeConfig, retry_join: &[&str]) -> Result<Server> {
        let options = ServerOptions {
            program: Some(self.script()),
            ..ServerOptions::default()
        };
        launch(node_config, retry_join, options)
    }
}

/// Returns the configuration of an agent at `127.0.0.(number + 1)`. With `expect` 0, it is a client agent.
fn agent_at(number: u8, expect: usize, serf_lan_port: u16) -> Result<NodeConfig> {
    Ok(NodeConfig {
        serf_lan_port,
        ..node_config(number.into(), Ipv4Addr::new(127, 0, 0, number + 1), expect)?
    })
}

#[test]
#[ignore = "needs root to mount a file system"]
fn all_addresses_of_a_name_are_joined_once_it_resolves() -> Result<()> {
    let Some(hosts) = Hosts::new()? else {
        return skip("needs root to mount a file system");
    };
    let port = lictor_tests::free_port()?;
    // Only the first server knows the name, and its first address is that server's own.
    let mut agents = vec![
        hosts.launch(&agent_at(0, 3, port)?, &["servers.test"])?,
        hosts.launch(&agent_at(1, 3, port)?, &[])?,
        hosts.launch(&agent_at(2, 3, port)?, &[])?,
        hosts.launch(&agent_at(3, 0, port)?, &["servers.test"])?,
    ];
    for number in [0, 3] {
        await_log(&agents[number], "failed to resolve servers.test")?;
    }

    hosts.set("127.0.0.1 ::1 127.0.0.2 127.0.0.3")?;

    for agent in &mut agents {
        agent.await_ready()?;
    }
    await_log(&agents[0], &format!("[::1]:{port}"))
}

/// Responds to every request with `body`, and returns the URL.
fn serve_forever(body: String) -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let url = format!("http://{}", listener.local_addr()?);
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            lines.take_while(|line| !line.is_empty()).for_each(drop);
            // The agent may have exited.
            let _ = write!(
                &stream,
                "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}",
                body.len()
            );
        }
    });
    Ok(url)
}

#[test]
fn provider_is_used_beside_broken_entries_whose_secrets_stay_hidden() -> Result<()> {
    let localhost = Ipv4Addr::LOCALHOST;
    let configs = [
        node_config(0, localhost, 2)?,
        node_config(1, localhost, 2)?,
        node_config(2, localhost, 0)?,
    ];
    let pods = configs[..2].iter().map(|config| {
        json!({
            "metadata": {"annotations": {"consul.hashicorp.com/auto-join-port": config.serf_lan_port.to_string()}},
            "status": {"phase": "Running", "podIP": "127.0.0.1"},
        })
    });
    let url = serve_forever(json!({"items": pods.collect::<Vec<_>>()}).to_string())?;
    let dir = TempDir::new()?;
    let kubeconfig =
        json!({"clusters": [{"cluster": {"server": url}}], "users": [{"user": {"token": "s3cret"}}]});
    fs::write(dir.path().join("config"), kubeconfig.to_string())?;
    let entries = [
        "provider=azure secret_access_key=s3cret",
        "provider=aws secret_access_key=s3cret=s3cret",
        "provider=aws region=r endpoint=http://127.0.0.1:1 access_key_id=id secret_access_key=s3cret session_token=s3cret",
        &format!(
            "provider=k8s kubeconfig={:?}",
            dir.path().join("config").display().to_string()
        ),
    ];
    let options = ServerOptions {
        hcl: r#"log_level = "debug""#.to_owned(),
        ..ServerOptions::default()
    };

    let agents = configs
        .iter()
        .map(|config| launch(config, &entries, options.clone()));
    for agent in &mut agents.collect::<Result<Vec<_>>>()? {
        agent.await_ready()?;
        for text in [
            "unknown provider",
            "setting 2 is not KEY=VALUE",
            "failed to list EC2 instances",
        ] {
            await_log(agent, text)?;
        }
        let visible = format!("{}{}", agent.log(), agent.get("/v1/agent/self")?.text());
        ensure!(!visible.contains("s3cret"), "{visible}");
    }
    Ok(())
}

#[test]
fn templates_work_in_flags() -> Result<()> {
    let template = r#"{{ GetAllInterfaces | include "network" "127.0.0.0/8" | limit 1 | attr "address" }}"#;
    let offset = |by: u8| template.replace("limit 1", &format!(r#"limit 1 | math "address" "+{by}""#));
    let server = Server::start()?;
    let join = format!("{template}:{}", server.node_config().serf_lan_port);
    let options = ServerOptions {
        args: vec![
            format!("-advertise={}", offset(6)),
            format!("-advertise-wan={}", offset(7)),
        ],
        ..ServerOptions::default()
    };

    let mut agent = launch(&node_config(1, Ipv4Addr::LOCALHOST, 0)?, &[&join], options)?;

    agent.await_ready()?;
    let node = &server.get("/v1/catalog/node/server-1")?.json()?["Node"];
    assert_eq!(node["Address"], "127.0.0.7");
    assert_eq!(node["TaggedAddresses"]["wan_ipv4"], "127.0.0.8");
    Ok(())
}
