//! CORS, `Host` and `Origin` checks, and additional listen addresses.

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::Result;
use lictor_tests::{Client, Server, ServerOptions, free_port, is_consul, run_binary, skip};

const ALLOW_ORIGIN: &str = "Access-Control-Allow-Origin";

fn started_with(args: &[&str]) -> Result<Server> {
    Server::start_with(ServerOptions {
        args: args.iter().map(ToString::to_string).collect(),
        ..ServerOptions::default()
    })
}

#[test]
fn wildcard_cors_header_is_set_on_every_response() -> Result<()> {
    if is_consul()? {
        return skip("Consul has no -cors flag");
    }
    for flag in ["-cors=*", "--cors=*"] {
        let server = started_with(&[flag])?;
        let mut client = server.client();
        for (target, status) in [("/v1/kv/a", 404), ("/v1/kv?x", 307), ("/nope", 404)] {
            let response = client.get(target)?;
            assert_eq!(
                (response.status, response.header(ALLOW_ORIGIN)),
                (status, Some("*")),
                "{target}"
            );
        }
    }
    Ok(())
}

#[test]
fn only_listed_origins_may_write() -> Result<()> {
    if is_consul()? {
        return skip("Consul has no -cors flag");
    }
    let server = started_with(&["-cors", "http://a.example, http://b.example:4001"])?;
    let mut client = server.client();
    for (origin, allowed) in [
        ("http://a.example", true),
        ("http://b.example:4001", true),
        ("http://b.example", false),
        ("HTTP://A.EXAMPLE", false),
    ] {
        let origin_header = [("Origin", origin), ("Access-Control-Request-Method", "PUT")];
        let preflight = client.request("OPTIONS", "/v1/kv/a", &origin_header, b"")?;
        assert_eq!((preflight.status, preflight.body.len()), (200, 0));
        assert_eq!(preflight.header(ALLOW_ORIGIN), allowed.then_some(origin));
        let write_response = client.request("PUT", "/v1/kv/a", &origin_header[..1], b"x")?;
        assert_eq!(write_response.status, if allowed { 200 } else { 403 });
        assert_eq!(write_response.header(ALLOW_ORIGIN), allowed.then_some(origin));
    }
    Ok(())
}

#[test]
fn cross_origin_and_dns_rebinding_requests_are_rejected() -> Result<()> {
    if is_consul()? {
        return skip("Consul does not check the Host and Origin headers");
    }
    let server = Server::start_with(ServerOptions {
        hcl: "http_config { allowed_hosts = [\"*.svc\", \"consul.example.com\"] }".to_owned(),
        ..ServerOptions::default()
    })?;
    let own_host = server.http_addr().to_string();
    let own_origin = format!("http://{own_host}");
    let mut client = server.client();
    for (host, origin, status) in [
        (own_host.as_str(), None, 200),
        (&own_host, Some(own_origin.as_str()), 200),
        ("lictor:8500", None, 200),
        ("lictor-0.lictor.default.svc:8500", None, 200),
        ("consul.example.com", None, 200),
        ("rebound.example:8500", None, 403),
        (&own_host, Some("http://evil.example"), 403),
        (&own_host, Some("null"), 403),
    ] {
        let origin = origin.map_or_else(String::new, |origin| format!("Origin: {origin}\r\n"));
        for request in ["GET /v1/status/leader", "PUT /v1/kv/a", "GET /ui/"] {
            let text = format!("{request} HTTP/1.1\r\nHost: {host}\r\n{origin}Content-Length: 0\r\n\r\n");
            let response = client.send_raw(text.as_bytes())?;
            assert_eq!(response.status, status, "{text}");
        }
    }
    Ok(())
}

#[test]
fn invalid_cors_origin_fails_startup() -> Result<()> {
    if is_consul()? {
        return skip("Consul has no -cors flag");
    }
    let output = run_binary(&[
        "agent",
        "-dev",
        "-http-port=-1",
        "-cors=http://ok.example,http://[::1",
    ])?;

    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("cors: \"http://[::1\""), "{stderr}");
    assert_eq!(stderr.trim_end().lines().count(), 1, "{stderr}");
    Ok(())
}

#[test]
fn api_is_served_on_additional_address() -> Result<()> {
    if is_consul()? {
        return skip("Consul has no -addr flag");
    }
    let port = free_port()?;
    let server = started_with(&["-addr", &format!("localhost:{port}")])?;
    let mut second = Client::new(SocketAddr::from((Ipv4Addr::LOCALHOST, port)));

    assert!(second.put("/v1/kv/a", "x")?.is_true());
    assert_eq!(server.get("/v1/kv/a?raw")?.text(), "x");
    Ok(())
}
