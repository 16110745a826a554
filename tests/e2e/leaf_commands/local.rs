//! The commands that need no running agent.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Result, ensure};
use lictor_tests::{Client, Server, free_port, wait_until};

use super::user::{Running, TIMEOUT, User};

pub(super) fn offline(user: &mut User) -> Result<()> {
    user.run("version", "Lictor v")?;
    ensure!(user.run("keygen", "=\n")?.len() == 45);
    user.run("completion bash", "complete -F")?;
    user.run("man .", "")?;
    ensure!(fs::read_to_string(user.path("lictor-kv-put.1"))?.contains("Write a key"));
    user.run("tls ca create", "==> Saved consul-agent-ca.pem")?;
    user.run("tls cert create -server", "==> Saved dc1-server-consul-0.pem")?;
    user.run("init -in-place", "Created cluster/")?;
    user.run("validate cluster/server-1", "Configuration is valid!")?;
    // The tests of the Debian package install real bundles, on a private host.
    user.fail("install no-such-bundle", "Nothing was changed.")?;
    user.fail("exec -node=a -verbose uptime -p", "exec is not supported")
}

pub(super) fn servers(user: &mut User) -> Result<()> {
    let (http, rpc, lan, wan) = (free_port()?, free_port()?, free_port()?, free_port()?);
    let ports = format!(
        "-http-port={http} -server-port={rpc} -serf-lan-port={lan} -serf-wan-port={wan} -dns-port -1"
    );
    let agent = user.start(&format!("agent -dev {ports}"))?;
    write_and_interrupt(agent, http, "PUT /v1/kv/k", "v")?;

    let (http, raft) = (free_port()?, free_port()?);
    let demo = user.start(&format!(
        "raft-kv-demo -bootstrap -haddr 127.0.0.1:{http} -raddr 127.0.0.1:{raft}"
    ))?;
    write_and_interrupt(demo, http, "POST /key", r#"{"key":"k","value":"v"}"#)?;

    let mut server = Server::start()?;
    ensure!(server.put("/v1/kv/k", "v")?.is_true());
    server.kill()?;
    user.run(
        &format!("recover '{}'", server.data_dir().display()),
        server.node(),
    )?;
    server.relaunch()?;
    server.await_ready()?;
    ensure!(server.get("/v1/kv/k?raw")?.text() == "v");
    Ok(())
}

/// Waits until a server accepts a write, and ends it with Ctrl-C.
fn write_and_interrupt(server: Running, port: u16, route: &str, body: &str) -> Result<()> {
    let (method, target) = route.split_once(' ').unwrap_or_default();
    wait_until("the server to accept a write", TIMEOUT, || {
        let mut client = Client::new(SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
        Ok((client.request(method, target, &[], body.as_bytes())?.status == 200).then_some(()))
    })?;
    let (code, log, _) = server.interrupt()?.wait()?;
    ensure!(
        code == Some(0) && log.contains("shutting down gracefully"),
        "{code:?}: {log}"
    );
    Ok(())
}
