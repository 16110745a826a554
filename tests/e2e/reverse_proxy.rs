//! Reverse proxies on the agent's host. The configurations are those of the manual.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::Ipv4Addr;
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use lictor_tests::{Client, Response, Server, free_port, skip, wait_until};

const HOST: &str = "consul.example.com";

/// A proxy that runs as a single process, which is killed on drop.
struct Proxy {
    process: Child,
    port: u16,
    _dir: tempfile::TempDir,
}

impl Drop for Proxy {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Proxy {
    /// Starts `nginx` or `haproxy` in front of `server`. Returns `None` if the program is not installed.
    fn start(program: &str, config: &str, server: &Server) -> Result<Option<Self>> {
        let (dir, port) = (tempfile::tempdir()?, free_port()?);
        let listen = format!("127.0.0.1:{port}");
        let config = config
            .replace("192.0.2.10:80", &listen)
            .replace("127.0.0.1:8500", &server.http_addr().to_string());
        let mut command = Command::new(program);
        command
            .env("PATH", std::env::var("PATH")? + ":/usr/sbin")
            .current_dir(&dir);
        if program == "nginx" {
            let temp = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
                .map(|name| format!("{name}_temp_path temp;"));
            let main = "daemon off; master_process off; pid pid; error_log stderr; events {}";
            fs::write(
                dir.path().join("config"),
                format!("{main} http {{ access_log off; {}\n{config} }}", temp.concat()),
            )?;
            command
                .args(["-e", "stderr", "-c", "config", "-p"])
                .arg(dir.path());
        } else {
            fs::write(dir.path().join("config"), config)?;
            command.args(["-db", "-n", "100", "-f", "config"]);
        }
        let process = match command.spawn() {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            process => process?,
        };
        let proxy = Self {
            process,
            port,
            _dir: dir,
        };
        wait_until("the proxy to listen", Duration::from_secs(30), || {
            proxy.client().connect().map(Some)
        })?;
        Ok(Some(proxy))
    }

    fn client(&self) -> Client {
        Client::new((Ipv4Addr::LOCALHOST, self.port).into())
    }
}

/// Sends a request as a page from `host` would.
fn send(mut client: Client, host: &str, request: &str, headers: &str, body: &str) -> Result<Response> {
    let head = format!(
        "Host: {host}\r\nOrigin: https://{host}\r\n{headers}Content-Length: {}",
        body.len()
    );
    client.send_raw(format!("{request} HTTP/1.1\r\n{head}\r\n\r\n{body}").as_bytes())
}

fn check_documented_example(program: &str) -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul has no event streams");
    }
    let page = fs::read_to_string(lictor_tests::repository_path("docs/operations/reverse-proxy.md"))?;
    let block = page.split("```").find_map(|block| block.strip_prefix(program));
    let server = Server::start()?;
    let Some(proxy) = Proxy::start(program, block.context("the manual has no example")?, &server)? else {
        return skip(&format!("needs {program}"));
    };
    let token = server.client().token_header();
    let put = |value| send(proxy.client(), HOST, "PUT /v1/kv/k", &token, value);
    assert!(put("one")?.is_true());

    let query = format!(
        "GET /v1/kv/k?raw&wait=5m&index={}",
        server.get("/v1/kv/k")?.index()?
    );
    let (client, headers) = (proxy.client(), token.clone());
    let blocked = std::thread::spawn(move || send(client, HOST, &query, &headers, ""));
    server.await_waiting_requests(1)?;
    assert!(put("two")?.is_true());
    assert_eq!(
        blocked
            .join()
            .map_err(|_| anyhow!("the client thread panicked"))??
            .text(),
        "two"
    );

    // "dGhyZWU=" is "three" in base64.
    for (target, expected) in [
        ("kv/k", "dGhyZWU="),
        ("agent/monitor?loglevel=debug", "method=PUT"),
    ] {
        let mut stream = proxy.client().connect()?;
        write!(stream, "GET /v1/{target} HTTP/1.0\r\nHost: {HOST}\r\n{token}")?;
        let accept = if target == "kv/k" {
            "Accept: text/event-stream\r\n"
        } else {
            ""
        };
        write!(stream, "{accept}\r\n")?;
        let (mut stream, mut text) = (BufReader::new(stream), String::new());
        stream.read_line(&mut text)?;
        assert!(put("three")?.is_true());
        while !text.contains(expected) {
            ensure!(stream.read_line(&mut text)? > 0, "{text}");
        }
    }

    assert_eq!(
        send(proxy.client(), HOST, "DELETE /v1/kv/k//?recurse", &token, "")?.status,
        400
    );
    assert_eq!(
        send(proxy.client(), "rebound.example", "GET /v1/kv/k", &token, "")?.status,
        403
    );
    Ok(())
}

#[test]
#[ignore = "needs nginx"]
fn documented_nginx_configuration_works() -> Result<()> {
    check_documented_example("nginx")
}

#[test]
#[ignore = "needs haproxy"]
fn documented_haproxy_configuration_works() -> Result<()> {
    check_documented_example("haproxy")
}

#[test]
#[ignore = "needs nginx"]
fn nginx_with_http_1_0_needs_no_change() -> Result<()> {
    let server = Server::start()?;
    // HTTP/1.0 is the default of most nginx versions.
    let location = "proxy_pass http://127.0.0.1:8500; proxy_http_version 1.0; proxy_set_header Host $host;";
    let config = format!("server {{ listen 192.0.2.10:80; location / {{ {location} }} }}");
    let Some(proxy) = Proxy::start("nginx", &config, &server)? else {
        return skip("needs nginx");
    };

    assert!(
        send(
            proxy.client(),
            HOST,
            "PUT /v1/kv/k",
            &server.client().token_header(),
            "v"
        )?
        .is_true()
    );
    Ok(())
}

#[test]
fn headers_that_a_page_can_set_do_not_count_as_a_proxy() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul has no protection against DNS rebinding");
    }
    let server = Server::start()?;
    let forged = "X-Forwarded-For: 192.0.2.1\r\nX-Forwarded-Host: localhost\r\nForwarded: for=192.0.2.1\r\n";

    let response = send(
        server.client(),
        "rebound.example",
        "GET /v1/status/leader",
        forged,
        "",
    )?;

    let text = response.text();
    assert!(
        response.status == 403 && text.contains("http_config.allowed_hosts") && text.contains("Via"),
        "{text}"
    );
    Ok(())
}
