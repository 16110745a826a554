//! Requests that the agent and the commands send to other services: redirects, credentials, proxies and CAs.

use std::fs;
use std::io::{BufRead as _, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Server, ServerOptions, binary, is_consul, skip, wait_until};
use rcgen::{CertificateParams, KeyPair};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::{Value, json};

use crate::acl::{AclServer, TIMEOUT};

/// `user:p@ss` in basic authentication, in lower case like all recorded requests.
const BASIC_AUTH: &str = "authorization: basic dxnlcjpwqhnz\r\n";

/// An HTTP server that runs until the test process exits. It redirects a target that contains `redirect=` to
/// the text after that. Otherwise it responds with the request's head.
struct EchoServer {
    port: u16,
    /// The head of each request in lower case, followed by the SNI name if there was one.
    requests: Arc<Mutex<Vec<String>>>,
}

impl EchoServer {
    fn start(tls: Option<ServerConfig>) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let (port, requests) = (listener.local_addr()?.port(), Arc::new(Mutex::default()));
        let (recorded, tls) = (Arc::clone(&requests), tls.map(Arc::new));
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // Ignore errors, because a client that rejects the certificate disconnects.
                let _ = serve(stream, tls.clone(), &recorded);
            }
        });
        Ok(Self { port, requests })
    }

    /// Starts an HTTPS server, and writes its self-signed certificate to `pem_file`.
    fn with_tls(names: &[&str], pem_file: &Path) -> Result<Self> {
        let key = KeyPair::generate()?;
        let names: Vec<_> = names.iter().map(ToString::to_string).collect();
        let certificate = CertificateParams::new(names)?.self_signed(&key)?;
        fs::write(pem_file, certificate.pem())?;
        let secret = PrivatePkcs8KeyDer::from(key.serialize_der());
        let config = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(vec![certificate.der().clone()], secret.into())?;
        Self::start(Some(config))
    }

    fn url(&self, target: &str) -> String {
        format!("http://127.0.0.1:{}{target}", self.port)
    }

    /// Returns the requests that start with `prefix`.
    fn received(&self, prefix: &str) -> Vec<String> {
        let requests = self.requests.lock().unwrap_or_else(PoisonError::into_inner);
        requests
            .iter()
            .filter(|head| head.starts_with(prefix))
            .cloned()
            .collect()
    }

    fn await_request(&self, prefix: &str) -> Result<String> {
        let request = wait_until(prefix, TIMEOUT, || Ok(self.received(prefix).pop()));
        request.with_context(|| format!("received {:?}", self.received("")))
    }
}

fn serve(mut stream: TcpStream, tls: Option<Arc<ServerConfig>>, requests: &Mutex<Vec<String>>) -> Result<()> {
    let Some(config) = tls else {
        return respond(stream, "", requests);
    };
    let mut connection = ServerConnection::new(config)?;
    connection.complete_io(&mut stream)?;
    let name = connection.server_name().unwrap_or_default().to_owned();
    respond(StreamOwned::new(connection, stream), &name, requests)
}

fn respond(stream: impl Read + Write, server_name: &str, requests: &Mutex<Vec<String>>) -> Result<()> {
    let (mut reader, mut head) = (BufReader::new(stream), String::new());
    while !head.ends_with("\r\n\r\n") {
        ensure!(reader.read_line(&mut head)? > 0, "the client disconnected");
    }
    let head = head.to_lowercase() + server_name;
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    reader.read_exact(&mut vec![0; length.unwrap_or(0)])?;
    requests
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .push(head.clone());
    let target = head.split(' ').nth(1).context("the request has no target")?;
    let status = match target.split_once("redirect=") {
        Some((_, location)) => format!("302 Found\r\nLocation: {location}"),
        None => "200 OK".to_owned(),
    };
    let length = head.len();
    let response =
        format!("HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{head}");
    reader.get_mut().write_all(response.as_bytes())?;
    Ok(reader.get_mut().flush()?)
}

/// Starts a server that has the given proxy and CA variables, and none from the test's environment.
fn server_with_env(env: &[(&str, &str)]) -> Result<Server> {
    let cleared = [
        "HTTP_PROXY",
        "http_proxy",
        "HTTPS_PROXY",
        "https_proxy",
        "NO_PROXY",
        "no_proxy",
    ];
    let env = cleared
        .map(|name| (name, ""))
        .into_iter()
        .chain(env.iter().copied());
    Server::start_with(ServerOptions {
        env: env
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect(),
        ..ServerOptions::default()
    })
}

/// Registers a check, and returns whether its first run passed and that run's output.
fn run_check(server: &Server, mut definition: Value) -> Result<(bool, String)> {
    definition["Name"] = json!("outbound");
    definition["Interval"] = json!("1s");
    definition["Timeout"] = json!("30s");
    let response = server.put("/v1/agent/check/register", definition.to_string())?;
    ensure!(response.status == 200, "{}", response.text());
    let result = wait_until("the check to run", TIMEOUT, || {
        let check = &server.get("/v1/agent/checks")?.json()?["outbound"];
        let output = check["Output"].as_str().filter(|output| !output.is_empty());
        Ok(output.map(|output| (check["Status"] == "passing", output.to_owned())))
    })?;
    ensure!(server.put("/v1/agent/check/deregister/outbound", "")?.status == 200);
    Ok(result)
}

/// Runs a check that must pass, and returns the last request that the [`EchoServer`] received from it.
fn last_request(server: &Server, definition: Value) -> Result<String> {
    let (is_passing, output) = run_check(server, definition)?;
    ensure!(is_passing, "{output}");
    Ok(output
        .split_once("Output: ")
        .context("the output has no body")?
        .1
        .to_owned())
}

#[test]
fn redirect_to_another_host_drops_credentials() -> Result<()> {
    let (server, echo) = (server_with_env(&[])?, EchoServer::start(None)?);
    let header = json!({"Authorization": ["secret"], "Cookie": ["a=secret"], "X-Own": ["kept"]});
    let other = format!("http://localhost:{}", echo.port);

    for (location, secrets) in [
        ("/ok".to_owned(), 2),
        (echo.url("/ok"), 2),
        (format!("{other}/ok"), 0),
    ] {
        let url = echo.url(&format!("/?redirect={location}"));
        let request = last_request(&server, json!({"HTTP": url, "Header": header}))?;

        ensure!(
            request.matches("secret").count() == secrets,
            "{location}: {request}"
        );
        ensure!(request.contains("x-own: kept"), "{location}: {request}");
    }
    Ok(())
}

#[test]
fn custom_host_header_follows_only_relative_redirects() -> Result<()> {
    let (server, echo) = (server_with_env(&[])?, EchoServer::start(None)?);
    let other = format!("localhost:{}", echo.port);

    for (location, host) in [
        ("/ok".to_owned(), "web.test"),
        (format!("http://{other}/ok"), &other),
    ] {
        let url = echo.url(&format!("/?redirect={location}"));
        let request = last_request(&server, json!({"HTTP": url, "Header": {"Host": ["web.test"]}}))?;

        ensure!(
            request.contains(&format!("host: {host}\r\n")),
            "{location}: {request}"
        );
    }
    Ok(())
}

#[test]
fn user_and_password_in_url_become_basic_authentication() -> Result<()> {
    if is_consul()? {
        return skip("Consul shows the password in the check's output");
    }
    let (server, echo) = (server_with_env(&[])?, EchoServer::start(None)?);
    let url = |target: &str| format!("http://user:p%40ss@127.0.0.1:{}{target}", echo.port);

    let (_, output) = run_check(&server, json!({"HTTP": url("/?redirect=/ok")}))?;
    ensure!(output.contains(BASIC_AUTH), "{output}");
    ensure!(
        output.starts_with("HTTP GET http://user:***@127.0.0.1:"),
        "{output}"
    );

    let request = last_request(
        &server,
        json!({"HTTP": url("/"), "Header": {"Authorization": ["own"]}}),
    )?;
    ensure!(
        request.contains("authorization: own") && !request.contains("basic"),
        "{request}"
    );
    let elsewhere = url(&format!("/?redirect=//localhost:{}/ok", echo.port));
    let request = last_request(&server, json!({"HTTP": elsewhere}))?;
    ensure!(!request.contains("authorization"), "{request}");
    Ok(())
}

#[test]
fn relative_locations_are_resolved() -> Result<()> {
    let (server, echo) = (server_with_env(&[])?, EchoServer::start(None)?);
    let mut wrong = Vec::new();

    for (location, target) in [
        ("../ok", "/a/ok"),
        ("?page=1", "/a/b/c?page=1"),
        ("/ok?next=http://example.test/", "/ok?next=http://example.test/"),
    ] {
        let (_, output) = run_check(
            &server,
            json!({"HTTP": echo.url(&format!("/a/b/c?redirect={location}"))}),
        )?;
        if !output.contains(&format!("200 OK Output: get {target} http/1.1")) {
            wrong.push(output);
        }
    }

    ensure!(wrong.is_empty(), "{wrong:#?}");
    Ok(())
}

#[test]
fn tenth_redirect_fails_the_check() -> Result<()> {
    let (server, echo) = (server_with_env(&[])?, EchoServer::start(None)?);
    let chain = |count| json!({"HTTP": echo.url(&format!("{}/ok", "/?redirect=".repeat(count)))});

    last_request(&server, chain(9))?;
    let (is_passing, output) = run_check(&server, chain(10))?;

    ensure!(
        !is_passing && output.ends_with("stopped after 10 redirects"),
        "{output}"
    );
    Ok(())
}

#[test]
fn proxy_variables_apply_except_to_loopback_and_no_proxy() -> Result<()> {
    let (proxy, echo) = (EchoServer::start(None)?, EchoServer::start(None)?);
    let address = format!("user:p%40ss@127.0.0.1:{}", proxy.port);
    // Linux connects 0.0.0.0 to the local host, but it is not a loopback address.
    let (proxied, excluded) = (
        format!("0.0.0.0:{}", proxy.port),
        format!("0.0.0.0:{}", echo.port),
    );
    let server = server_with_env(&[
        ("HTTP_PROXY", &address),
        ("https_proxy", &address),
        ("NO_PROXY", &excluded),
    ])?;

    let request = last_request(&server, json!({"HTTP": format!("http://{proxied}/ok")}))?;
    ensure!(
        request.starts_with(&format!("get http://{proxied}/ok ")),
        "{request}"
    );
    ensure!(request.contains(&format!("proxy-{BASIC_AUTH}")), "{request}");

    for url in [
        echo.url("/ok"),
        format!("http://{proxied}/?redirect=http://{excluded}/ok"),
    ] {
        let request = last_request(&server, json!({"HTTP": url}))?;
        ensure!(
            request.starts_with("get /ok ") && !request.contains("authorization"),
            "{request}"
        );
    }

    run_check(
        &server,
        json!({"HTTP": format!("https://{proxied}/"), "TLSSkipVerify": true}),
    )?;
    proxy.await_request(&format!("connect {proxied} ")).map(drop)
}

#[test]
fn certificates_are_verified_with_ssl_cert_dir_and_server_name() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let echo = EchoServer::with_tls(
        &["web.test", "127.0.0.9", "localhost"],
        &dir.path().join("web.pem"),
    )?;
    let server = server_with_env(&[("SSL_CERT_DIR", &format!("/missing:{}", dir.path().display()))])?;
    let address = format!("127.0.0.1:{}", echo.port);
    let check = |name: &str| json!({"HTTP": format!("https://{address}/"), "TLSServerName": name});

    last_request(
        &server,
        json!({"HTTP": format!("https://localhost:{}/", echo.port)}),
    )?;
    last_request(&server, check("127.0.0.9"))?;
    let request = last_request(&server, check("web.test"))?;
    ensure!(request.contains(&format!("host: {address}\r\n")), "{request}");
    ensure!(request.ends_with("\r\n\r\nweb.test"), "wrong SNI name: {request}");

    for name in ["", "other.test", "127.0.0.8"] {
        let (is_passing, output) = run_check(&server, check(name))?;
        ensure!(!is_passing && output.contains("\": tls: "), "{name}: {output}");
    }
    Ok(())
}

#[test]
fn checks_run_on_a_system_without_ca_certificates() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (plain, tls) = (
        EchoServer::start(None)?,
        EchoServer::with_tls(&["127.0.0.1"], &dir.path().join("a.pem"))?,
    );
    let server = server_with_env(&[("SSL_CERT_FILE", "/missing"), ("SSL_CERT_DIR", "/missing")])?;
    let url = format!("https://127.0.0.1:{}/", tls.port);

    last_request(&server, json!({"HTTP": plain.url("/")}))?;
    last_request(&server, json!({"HTTP": url, "TLSSkipVerify": true}))?;
    let (is_passing, output) = run_check(&server, json!({"HTTP": url}))?;

    ensure!(!is_passing && output.contains("tls: "), "{output}");
    Ok(())
}

#[test]
fn jwks_and_watch_handlers_send_credentials_and_follow_redirects() -> Result<()> {
    let echo = EchoServer::start(None)?;
    let url = |name: &str| {
        format!(
            "http://user:p%40ss@127.0.0.1:{}/a/b?redirect=../{name}",
            echo.port
        )
    };
    let mut acl_server = AclServer::start_with(&format!(
        r#"watches = [{{ type = "nodes" handler_type = "http" http_handler_config {{ path = "{}" }} }}]"#,
        url("hook")
    ))?;
    let method = json!({"Name": "sso", "Type": "jwt", "Config": {"JWKSURL": url("keys")}});

    // The request fails, because the response is not a key set.
    let error = acl_server
        .admin_request("PUT", "/v1/acl/auth-method", &method)
        .err();

    for prefix in ["get /keys ", "get /hook "] {
        let request = echo.await_request(prefix)?;
        ensure!(request.contains(BASIC_AUTH), "{request}");
    }
    ensure!(!format!("{error:?}").contains("p%40ss"), "{error:?}");
    Ok(())
}

#[test]
fn s3_requests_use_the_proxy() -> Result<()> {
    if is_consul()? {
        return skip("Consul cannot read snapshots from S3");
    }
    let proxy = EchoServer::start(None)?;
    let endpoint = format!("http://0.0.0.0:{}", proxy.port);

    Command::new(binary()?)
        .args([
            "snapshot",
            "inspect",
            &format!("-aws-s3-endpoint={endpoint}"),
            "s3://bucket/key",
        ])
        .env_clear()
        // Without this variable, `make coverage` leaves a profile in the source tree.
        .envs(std::env::vars_os().filter(|(name, _)| name == "LLVM_PROFILE_FILE"))
        .envs([("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "secret")])
        .env("HTTP_PROXY", proxy.url(""))
        .output()?;

    let requests = proxy.received(&format!("get {endpoint}/bucket/key "));
    ensure!(requests.len() == 1, "{:?}", proxy.received(""));
    Ok(())
}
