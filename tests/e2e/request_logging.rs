//! The log lines for requests, in the agent's log and in `monitor`.

use std::io::{BufRead as _, BufReader, Write as _};
use std::time::Duration;

use anyhow::{Result, ensure};
use lictor_tests::{Server, ServerOptions, skip, wait_until};

const SECRET: &str = "5ec2e700-1111-4222-8333-444444444444";

#[test]
fn monitor_shows_requests_and_registrations_without_tokens() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul words its log lines differently");
    }
    let server = Server::start_with(ServerOptions {
        hcl: format!(r#"acl {{ enabled = true tokens {{ initial_management = "{SECRET}" }} }}"#),
        ..ServerOptions::default()
    })?;
    let mut stream = server.client().connect()?;
    write!(
        stream,
        "GET /v1/agent/monitor?loglevel=debug&token={SECRET} HTTP/1.0\r\n\r\n"
    )?;
    let (mut stream, mut log) = (BufReader::new(stream), String::new());
    stream.read_line(&mut log)?;

    for target in [
        "kv/k?%74oken=",
        "kv/k?raw?token=",
        "kv/k?raw;token=",
        "acl/token/",
        "%61cl/token/",
        "acl/info/",
        "/acl/token/",
    ] {
        server.get(&format!("/v1/{target}{SECRET}"))?;
    }
    server.put("/v1/agent/service/register", r#"{"Name": "web"}"#)?;
    server.get(&format!("/v1/kv/last?stale&token={SECRET}"))?;

    let last =
        r#"Request finished: method=GET url="/v1/kv/last?stale&token=<hidden>" from=127.0.0.1 status=404"#;
    while !(log.contains(last) && log.contains("service web")) {
        ensure!(stream.read_line(&mut log)? > 0, "{log}");
    }
    assert!(log.contains("method=PUT url=/v1/agent/service/register"), "{log}");
    assert!(!log.contains(SECRET), "{log}");
    assert!(!server.log().contains("Request finished"));
    Ok(())
}

#[test]
fn request_error_is_logged_with_its_cause() -> Result<()> {
    let server = Server::start()?;

    // The line is rate-limited, so an error during startup can suppress it.
    wait_until("the error to be logged", Duration::from_secs(60), || {
        assert_eq!(server.put("/v1/kv/k?dc=elsewhere", "v")?.status, 500);
        let has_cause =
            |line: &str| line.contains("Request error") && line.contains(r#"error="No path to datacenter""#);
        Ok(server.log().lines().any(has_cause).then_some(()))
    })
}

/// Waits for a line of the log that contains all of `parts`.
fn await_line(server: &Server, parts: &[&str]) -> Result<()> {
    wait_until(&format!("a line with {parts:?}"), Duration::from_secs(60), || {
        let is_match = |line: &str| parts.iter().all(|part| line.contains(part));
        Ok(server.log().lines().any(is_match).then_some(()))
    })
}

#[test]
fn refusal_logs_the_client_and_the_limit_but_not_every_time() -> Result<()> {
    let server = Server::start_with(ServerOptions {
        hcl: r#"limits { http_max_conns_per_client = 20 kv_max_value_size = 1024 }
                http_config { block_endpoints = ["/v1/event"] }"#
            .to_owned(),
        ..ServerOptions::default()
    })?;
    let started = std::time::Instant::now();

    for _ in 0..50 {
        let response = server.get("/v1/event/list")?;
        assert_eq!((response.status, response.header("X-Lictor-Limit")), (403, None));
    }
    assert_eq!(server.put("/v1/kv/k", vec![0; 2000])?.status, 413);
    let _connections = (0..21)
        .map(|_| server.client().connect())
        .collect::<Result<Vec<_>>>()?;

    for limit in [
        "block_endpoints",
        "kv_max_value_size",
        "http_max_conns_per_client",
    ] {
        await_line(&server, &["refused an HTTP client", "client=127.0.0.1", limit])?;
    }
    let lines = server.log().matches("http_config.block_endpoints").count() as u64;
    assert!(lines <= 1 + started.elapsed().as_secs() / 10, "{}", server.log());
    Ok(())
}

#[test]
fn status_that_is_an_endpoints_normal_response_is_no_error() -> Result<()> {
    let server = Server::start()?;
    for (name, status) in [("down", "critical"), ("slow", "warning")] {
        let service = format!(r#"{{"Name": "{name}", "Check": {{"TTL": "1h", "Status": "{status}"}}}}"#);
        server.put("/v1/agent/service/register", service)?;
    }
    let post = |target| server.client().request("POST", target, &[], b"");
    assert_eq!(post("/mod/v2/lock/l?ttl=600")?.status, 200);

    for (path, status) in [
        ("name/down", 503),
        ("id/down?format=text", 503),
        ("name/slow", 429),
    ] {
        let response = server.get(&format!("/v1/agent/health/service/{path}"))?;
        assert_eq!(
            (response.status, response.header("X-Lictor-Expected")),
            (status, None)
        );
    }
    assert_eq!(post("/mod/v2/lock/l?ttl=600&timeout=0")?.status, 500);

    // This line follows any that the requests above have caused.
    server.put("/v1/kv/last", vec![0; 600_000])?;
    await_line(&server, &["kv_max_value_size"])?;
    let metrics = server.get("/v1/agent/metrics?format=prometheus")?.text();
    for route in ["/v1/agent/health/service/", "/mod/v2/lock"] {
        assert!(!server.log().contains(route), "{}", server.log());
        let counted = |line: &&str| line.contains(route) && line.contains("status=") && !line.ends_with(" 0");
        let series: Vec<_> = metrics.lines().filter(counted).collect();
        assert!(
            series.iter().any(|line| line.contains(r#"status="expected""#)),
            "{series:?}"
        );
        assert!(
            !series.iter().any(|line| line.contains(r#"status="5"#)),
            "{series:?}"
        );
    }
    Ok(())
}

#[test]
fn streaming_responses_tell_proxies_not_to_buffer() -> Result<()> {
    let server = Server::start()?;

    for (target, accept) in [
        ("agent/monitor", "*/*"),
        ("kv/k", "text/event-stream"),
        ("snapshot?log", "*/*"),
    ] {
        let mut stream = server.client().connect()?;
        write!(stream, "GET /v1/{target} HTTP/1.0\r\nAccept: {accept}\r\n\r\n")?;
        let lines = BufReader::new(stream).lines();
        let head: Vec<_> = lines
            .map_while(Result::ok)
            .take_while(|line| !line.is_empty())
            .collect();

        let is_unbuffered = head
            .iter()
            .any(|line| line.eq_ignore_ascii_case("X-Accel-Buffering: no"));
        assert!(head[0].contains(" 200 ") && is_unbuffered, "{target}: {head:?}");
    }
    Ok(())
}
