//! The DNS interface of real agents, queried with `dig`: client agents, ACLs, outages, ports and reloads.

use std::fs;
use std::net::{Ipv4Addr, UdpSocket};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{
    Cluster, NodeConfig, Server, ServerOptions, free_port, is_consul, join_address, skip, wait_until,
};
use serde_json::{Value, json};

use crate::TIMEOUT;

const WEB: &str = "web.service.consul";
/// Keeps ACLs disabled even if `$LICTOR_TEST_ACLS` is set.
const OPEN: &str = "acl { enabled = false }";
const MANAGEMENT: &str = "d0000000-1111-4222-8333-444444444444";

/// An agent with its DNS port.
struct Agent {
    process: Server,
    port: u16,
}

impl Agent {
    fn launch(mut options: ServerOptions) -> Result<Self> {
        let port = free_port()?;
        options.hcl = format!("{} ports {{ dns = {port} }}", options.hcl);
        let process = Server::launch(options)?;
        Ok(Self { process, port })
    }

    fn start(options: ServerOptions) -> Result<Self> {
        let mut agent = Self::launch(options)?;
        agent.process.await_ready()?;
        Ok(agent)
    }

    /// Starts a client agent of `server`.
    fn start_client(server: &Server, name: &str, mut options: ServerOptions) -> Result<Self> {
        let mut node_config = NodeConfig::standalone()?;
        name.clone_into(&mut node_config.name);
        node_config.retry_join = vec![join_address(server.node_config())];
        (options.node_config, options.client) = (Some(node_config), true);
        Self::start(options)
    }

    fn expect(&self, arguments: &str, expected: &str) -> Result<()> {
        await_answer(self.port, arguments, expected).with_context(|| self.process.log_tail())
    }
}

/// A process that is killed on drop.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn hcl(text: &str) -> ServerOptions {
    ServerOptions {
        hcl: text.to_owned(),
        ..ServerOptions::default()
    }
}

/// Runs `dig`, and returns the sorted answers as `TTL DATA`, or else the response code.
fn dig(port: u16, arguments: &str) -> Result<String> {
    dig_at(Ipv4Addr::LOCALHOST, port, arguments)
}

/// Like [`dig`], for an agent at any address.
pub(crate) fn dig_at(address: Ipv4Addr, port: u16, arguments: &str) -> Result<String> {
    let output = Command::new("dig")
        .args([
            "-r",
            &format!("@{address}"),
            "-p",
            &port.to_string(),
            "+tries=1",
            "+time=30",
        ])
        .args(["+noall", "+comments", "+answer"])
        .args(arguments.split(' '))
        .output()
        .context("failed to run dig; install it with scripts/install-deps test")?;
    let text = String::from_utf8(output.stdout)?;
    let records = text
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with(';'));
    let mut answers: Vec<_> = records
        .map(|line| {
            let fields: Vec<_> = line.split_whitespace().collect();
            [&fields[1..2], &fields[4..]].concat().join(" ")
        })
        .collect();
    answers.sort();
    if !answers.is_empty() {
        return Ok(answers.join(", "));
    }
    let status = text
        .split("status: ")
        .nth(1)
        .and_then(|rest| rest.split(',').next());
    Ok(status.with_context(|| format!("no response: {text}"))?.to_owned())
}

fn await_answer(port: u16, arguments: &str, expected: &str) -> Result<()> {
    wait_until(&format!("{arguments} to give {expected}"), TIMEOUT, || {
        let answer = dig(port, arguments)?;
        ensure!(answer == expected, "the last answer was {answer}");
        Ok(Some(()))
    })
}

fn send(server: &Server, method: &str, target: &str, body: &Value) -> Result<Value> {
    let token = [("X-Consul-Token", MANAGEMENT)];
    let response = (server.client()).request(method, target, &token, body.to_string().as_bytes())?;
    ensure!(response.status == 200, "{target}: {}", response.text());
    Ok(response.json().unwrap_or_default())
}

/// Registers an instance of `service` on the node `nN` at 10.0.0.N, with a check of this status.
fn register(server: &Server, service: &str, n: u8, status: &str) -> Result<()> {
    let body = json!({
        "Node": format!("n{n}"),
        "Address": format!("10.0.0.{n}"),
        "Service": {"Service": service, "Port": 80, "Tags": [if n == 1 { "primary" } else { "replica" }]},
        "Check": {"Name": service, "ServiceID": service, "Status": status},
    });
    send(server, "PUT", "/v1/catalog/register", &body).map(drop)
}

/// Reports a skip and returns `true` if the binary under test is Consul.
fn is_skipped() -> Result<bool> {
    let is_skipped = is_consul()?;
    if is_skipped {
        skip("this test is specific to Lictor servers")?;
    }
    Ok(is_skipped)
}

#[test]
fn dev_server_and_client_agent_answer_alike_and_follow_health() -> Result<()> {
    if is_skipped()? {
        return Ok(());
    }
    let server = Agent::start(ServerOptions {
        dev: true,
        ..hcl(OPEN)
    })?;
    let client = Agent::start_client(
        &server.process,
        "client",
        hcl(&format!("{OPEN} alt_domain = \"test\"")),
    )?;
    register(&server.process, "web", 1, "passing")?;
    register(&server.process, "web", 2, "warning")?;
    let query = json!({"Name": "all", "Service": {"Service": "web"}, "DNS": {"TTL": "7s"}});
    send(&server.process, "POST", "/v1/query", &query)?;

    for agent in [&server, &client] {
        agent.expect("consul.service.consul", "0 127.0.0.1")?;
        agent.expect(WEB, "0 10.0.0.1, 0 10.0.0.2")?;
        agent.expect(
            "+tcp primary.web.service.consul SRV",
            "0 1 1 80 n1.node.dc1.consul.",
        )?;
        agent.expect("client.node.consul", "0 127.0.0.1")?;
        agent.expect("all.query.consul", "7 10.0.0.1, 7 10.0.0.2")?;
        agent.expect("-x 10.0.0.2", "0 n2.node.dc1.consul.")?;
        agent.expect("none.service.consul", "NXDOMAIN")?;
        agent.expect("example.com", "REFUSED")?;
    }
    client.expect("replica.web.service.test SRV", "0 1 1 80 n2.node.dc1.test.")?;

    register(&server.process, "web", 1, "critical")?;
    ensure!(dig(server.port, WEB)? == "0 10.0.0.2");
    client.expect(WEB, "0 10.0.0.2")?;
    ensure!(
        server
            .process
            .put("/v1/agent/maintenance?enable=true", "")?
            .status
            == 200
    );
    client.expect("consul.service.consul", "NXDOMAIN")?;

    let metrics = client.process.get("/v1/agent/metrics?format=prometheus")?.text();
    for name in ["consul_dns_domain_query_count", "consul_dns_ptr_query_count"] {
        let line = metrics
            .lines()
            .find(|line| line.starts_with(name))
            .context(name)?;
        ensure!(!line.ends_with(" 0"), "{line}");
    }
    Ok(())
}

#[test]
fn reload_applies_ttls_and_recursors() -> Result<()> {
    if is_skipped()? {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("dns.hcl");
    fs::write(&file, "")?;
    let recursor = Agent::start(hcl(&format!("{OPEN} domain = \"example.com.\"")))?;
    let server = Agent::start(ServerOptions {
        args: vec![format!("-config-file={}", file.display())],
        ..hcl(OPEN)
    })?;
    register(&server.process, "web", 1, "passing")?;
    server.expect("consul.service.example.com", "REFUSED")?;

    let (closed, open) = (free_port()?, recursor.port);
    let ttl = r#"dns_config { service_ttl { "W*" = "15s" } }"#;
    fs::write(
        &file,
        format!(r#"recursors = ["127.0.0.1:{closed}", "127.0.0.1:{open}"] {ttl}"#),
    )?;
    ensure!(server.process.put("/v1/agent/reload", "")?.status == 200);

    ensure!(dig(server.port, WEB)? == "15 10.0.0.1");
    server.expect("consul.service.example.com", "0 127.0.0.1")?;
    server.expect("+tcp consul.service.example.com", "0 127.0.0.1")?;
    ensure!(!server.process.log().contains("cannot be reloaded"));
    Ok(())
}

/// Checks the answers with the anonymous, the default and the DNS token. `secret` may read only `web` and `n1`.
fn check_token_precedence(agent: &Agent, secret: &str) -> Result<()> {
    let set = |kind: &str, secret: &str| {
        send(
            &agent.process,
            "PUT",
            &format!("/v1/agent/token/{kind}"),
            &json!({"Token": secret}),
        )
    };
    let check = |arguments: &str, expected: &str| {
        let answer = dig(agent.port, arguments)?;
        ensure!(
            answer == expected,
            "{arguments} at {}: {answer}",
            agent.process.node()
        );
        Ok(())
    };
    for question in [WEB, "n1.node.consul", "plain.query.consul"] {
        check(question, "NXDOMAIN")?;
    }
    check("-x 10.0.0.1", "SERVFAIL")?;
    check("own.query.consul", "0 10.0.0.1, 0 10.0.0.2")?;
    set("default", MANAGEMENT)?;
    check(WEB, "0 10.0.0.1, 0 10.0.0.2")?;
    set("dns", "00000000-1111-4222-8333-555555555555")?;
    check(WEB, "SERVFAIL")?;
    set("dns", secret)?;
    for question in [WEB, "n1.node.consul", "plain.query.consul"] {
        check(question, "0 10.0.0.1")?;
    }
    for question in [
        "db.service.consul",
        "n2.node.consul",
        "replica.web.service.consul",
    ] {
        check(question, "NXDOMAIN")?;
    }
    check("-x 10.0.0.2", "SERVFAIL")?;
    Ok(())
}

#[test]
fn acls_hide_the_same_instances_as_in_the_http_api() -> Result<()> {
    if is_skipped()? {
        return Ok(());
    }
    let options = |tokens: &str| ServerOptions {
        token: MANAGEMENT.to_owned(),
        ..hcl(&format!(
            r#"acl {{ enabled = true default_policy = "deny" tokens {{ {tokens} = "{MANAGEMENT}" }} }}"#
        ))
    };
    let server = Agent::start(options("initial_management"))?;
    let client = Agent::start_client(&server.process, "client", options("agent"))?;
    let api = &server.process;
    for (service, n) in [("web", 1), ("web", 2), ("db", 1)] {
        register(api, service, n, "passing")?;
    }
    let rules = r#"service "web" { policy = "read" } node "n1" { policy = "read" }"#;
    let policy = send(
        api,
        "PUT",
        "/v1/acl/policy",
        &json!({"Name": "dns", "Rules": rules}),
    )?;
    let token = send(
        api,
        "PUT",
        "/v1/acl/token",
        &json!({"Policies": [{"ID": policy["ID"]}]}),
    )?;
    let secret = token["SecretID"].as_str().context("the token has no secret")?;
    for (name, token) in [("plain", ""), ("own", MANAGEMENT)] {
        send(
            api,
            "POST",
            "/v1/query",
            &json!({"Name": name, "Token": token, "Service": {"Service": "web"}}),
        )?;
    }
    let over_http = api
        .get(&format!("/v1/health/service/web?token={secret}"))?
        .json()?;
    ensure!(
        over_http[0]["Node"]["Address"] == "10.0.0.1" && over_http[1].is_null(),
        "{over_http}"
    );

    // The client agent comes second, to show that the server does not use its own tokens for it.
    for agent in [&server, &client] {
        check_token_precedence(agent, secret)?;
    }

    let configured = Agent::start_client(api, "configured", options("dns"))?;
    configured.expect("db.service.consul", "0 10.0.0.1")?;
    let accessor = token["AccessorID"]
        .as_str()
        .context("the token has no accessor")?;
    send(api, "DELETE", &format!("/v1/acl/token/{accessor}"), &json!({}))?;
    ensure!(dig(server.port, WEB)? == "SERVFAIL");
    client.expect(WEB, "SERVFAIL")
}

#[test]
fn stale_reads_outlast_the_quorum_and_use_cache_outlasts_the_servers() -> Result<()> {
    if is_skipped()? {
        return Ok(());
    }
    Cluster::new(2, 2)?.with_hcl(OPEN).run_test(|cluster| {
        // The second server has no DNS port, and still serves the lookups of client agents.
        let port = free_port()?;
        cluster.launch_with(0, |options| {
            options.hcl = format!("{OPEN} ports {{ dns = {port} }}");
        })?;
        await_answer(port, "consul", "NOERROR")?;
        ensure!(
            dig(port, WEB)? == "SERVFAIL",
            "a server answered before it had a leader"
        );
        cluster.launch(1)?;
        cluster.await_ready()?;
        register(cluster.server(0), "web", 1, "passing")?;
        let start = |name: &str, setting: &str| {
            let agent = Agent::start_client(
                cluster.server(1),
                name,
                hcl(&format!("{OPEN} dns_config {{ {setting} }}")),
            )?;
            agent.expect(WEB, "0 10.0.0.1").map(|()| agent)
        };
        let (plain, cached) = (start("plain", "")?, start("cached", "use_cache = true")?);
        let strict = [
            start("current", "allow_stale = false")?,
            start("recent", "max_stale = \"200ms\"")?,
        ];
        await_answer(port, WEB, "0 10.0.0.1")?;

        cluster.server_mut(1).kill()?;
        std::thread::scope(|scope| {
            let checks = strict
                .each_ref()
                .map(|agent| scope.spawn(|| agent.expect(WEB, "SERVFAIL")));
            checks
                .into_iter()
                .try_for_each(|check| check.join().ok().context("a check panicked")?)
        })?;
        ensure!(dig(port, WEB)? == "0 10.0.0.1");
        plain.expect(WEB, "0 10.0.0.1")?;
        cached.expect(WEB, "0 10.0.0.1")?;

        cluster.server_mut(0).kill()?;
        wait_until("SERVFAIL before the lookup would time out", TIMEOUT, || {
            let started = Instant::now();
            Ok(
                (dig(plain.port, WEB)? == "SERVFAIL" && started.elapsed() < Duration::from_secs(5))
                    .then_some(()),
            )
        })?;
        cached.expect("n1.node.consul", "SERVFAIL")?;
        ensure!(dig(cached.port, WEB)? == "0 10.0.0.1");
        check_restart_without_quorum(cluster.server_mut(0), port, &cached)
    })
}

/// Checks that a restarted server without a leader serves no stale reads, and that `cached` keeps its last answer.
fn check_restart_without_quorum(server: &mut Server, port: u16, cached: &Agent) -> Result<()> {
    server.relaunch()?;
    wait_until("the client agent to reach the server", TIMEOUT, || {
        Ok((cached.process.get("/v1/status/peers")?.status == 200).then_some(()))
    })?;
    std::thread::scope(|scope| {
        let at_server = scope.spawn(|| dig(port, WEB));
        ensure!(dig(cached.port, WEB)? == "0 10.0.0.1");
        ensure!(at_server.join().ok().context("the query panicked")?? == "SERVFAIL");
        Ok(())
    })
}

#[test]
fn taken_port_prevents_startup_only_if_it_is_configured() -> Result<()> {
    if is_skipped()? {
        return Ok(());
    }
    let taken = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    let mut server = Server::launch(hcl(&format!("ports {{ dns = {} }}", taken.local_addr()?.port())))?;
    ensure!(!server.await_exit()?.success());
    ensure!(
        server.log().contains("failed to listen for DNS"),
        "{}",
        server.log_tail()
    );

    // No other test uses this address. If another process has port 8600 on all addresses, it is taken all the same.
    let ports = NodeConfig::standalone()?;
    let [high, low] = ports.http_port.to_be_bytes();
    let address = Ipv4Addr::new(127, 86, high, low);
    let _taken = UdpSocket::bind((address, 8600));
    // The harness's own arguments would disable DNS.
    let command_line = vec![
        "agent".to_owned(),
        "-dev".to_owned(),
        format!("-hcl=addresses {{ dns = \"{address}\" }}"),
        format!("-node={}", ports.name),
        format!("-http-port={}", ports.http_port),
        format!("-server-port={}", ports.server_port),
        format!("-serf-lan-port={}", ports.serf_lan_port),
    ];
    let agent = Server::start_with(ServerOptions {
        node_config: Some(ports),
        command_line: Some(command_line),
        ..ServerOptions::default()
    })?;
    ensure!(agent.put("/v1/kv/a", "")?.is_true());
    let log = agent.log();
    ensure!(log.contains("failed to bind the default DNS port"), "{log}");
    Ok(())
}

#[test]
fn dnsmasq_forwards_with_the_configuration_in_the_manual() -> Result<()> {
    if is_skipped()? {
        return Ok(());
    }
    let server = Agent::start(hcl(&format!("{OPEN} dns_config {{ enable_truncate = true }}")))?;
    for n in 1..=4 {
        register(&server.process, "web", n, "passing")?;
    }
    let manual = include_str!("../../docs/operations/dns.md");
    let example = manual
        .split("# /etc/dnsmasq.d/10-consul")
        .nth(1)
        .and_then(|rest| rest.split("```").next());
    let example = example.context("the manual has no dnsmasq example")?;
    let (file, port) = (tempfile::NamedTempFile::new()?, free_port()?);
    fs::write(&file, example.replace("#8600", &format!("#{}", server.port)))?;
    let search_path = format!("{}:/usr/sbin:/sbin", std::env::var("PATH")?);
    let _dnsmasq = Command::new("dnsmasq")
        .env("PATH", search_path)
        .args([
            "--no-daemon",
            "--no-resolv",
            "--no-hosts",
            "--bind-interfaces",
            "--listen-address=127.0.0.1",
        ])
        .args([
            format!("--port={port}"),
            format!("--conf-file={}", file.path().display()),
        ])
        .stderr(Stdio::null())
        .spawn()
        .map(Process)
        .context("failed to run dnsmasq; install it with scripts/install-deps test")?;

    await_answer(port, "primary.web.service.consul", "0 10.0.0.1")?;
    await_answer(port, "-x 10.0.0.2", "0 n2.node.dc1.consul.")?;
    await_answer(
        port,
        "+noedns web.service.consul",
        "0 10.0.0.1, 0 10.0.0.2, 0 10.0.0.3, 0 10.0.0.4",
    )?;
    register(&server.process, "web", 1, "critical")?;
    await_answer(port, "primary.web.service.consul", "NXDOMAIN")
}
