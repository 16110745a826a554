//! CORS, `Host` and `Origin` checks, and additional listen addresses.

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::Result;
use lictor_tests::{Client, Options, Server, free_port, is_consul, run};

use crate::skip;

const ALLOW_ORIGIN: &str = "Access-Control-Allow-Origin";

fn started_with(args: &[&str]) -> Result<Server> {
    Server::with(Options {
        args: args.iter().map(ToString::to_string).collect(),
        ..Options::default()
    })
}

#[test]
fn a_star_lets_every_page_read_every_answer() -> Result<()> {
    if is_consul()? {
        return skip("Consul has no -cors flag");
    }
    for flag in ["-cors=*", "--cors=*"] {
        let server = started_with(&[flag])?;
        let mut client = server.client();
        for (target, status) in [("/v1/kv/a", 404), ("/v1/kv?x", 307), ("/nope", 404)] {
            let answer = client.get(target)?;
            assert_eq!(
                (answer.status, answer.header(ALLOW_ORIGIN)),
                (status, Some("*")),
                "{target}"
            );
        }
    }
    Ok(())
}

#[test]
fn a_page_of_a_listed_origin_may_write() -> Result<()> {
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
        let asked = client.call("OPTIONS", "/v1/kv/a", &origin_header, b"")?;
        assert_eq!((asked.status, asked.body.len()), (200, 0));
        assert_eq!(asked.header(ALLOW_ORIGIN), allowed.then_some(origin));
        let wrote = client.call("PUT", "/v1/kv/a", &origin_header[..1], b"x")?;
        assert_eq!(wrote.status, if allowed { 200 } else { 403 });
        assert_eq!(wrote.header(ALLOW_ORIGIN), allowed.then_some(origin));
    }
    Ok(())
}

#[test]
fn a_page_that_somebody_visits_does_not_get_in() -> Result<()> {
    if is_consul()? {
        return skip("Consul does not check the Host and Origin headers");
    }
    let server = Server::with(Options {
        hcl: "http_config { allowed_hosts = [\"*.svc\", \"consul.example.com\"] }".to_owned(),
        ..Options::default()
    })?;
    let own = server.http().to_string();
    let own_page = format!("http://{own}");
    let mut client = server.client();
    for (host, origin, status) in [
        (own.as_str(), None, 200),
        (&own, Some(own_page.as_str()), 200),
        ("lictor:8500", None, 200),
        ("lictor-0.lictor.default.svc:8500", None, 200),
        ("consul.example.com", None, 200),
        ("rebound.example:8500", None, 403),
        (&own, Some("http://evil.example"), 403),
        (&own, Some("null"), 403),
    ] {
        let origin = origin.map_or_else(String::new, |origin| format!("Origin: {origin}\r\n"));
        for request in ["GET /v1/status/leader", "PUT /v1/kv/a", "GET /ui/"] {
            let text = format!("{request} HTTP/1.1\r\nHost: {host}\r\n{origin}Content-Length: 0\r\n\r\n");
            let answer = client.raw(text.as_bytes())?;
            assert_eq!(answer.status, status, "{text}");
        }
    }
    Ok(())
}

#[test]
fn an_origin_that_is_none_ends_the_start_in_one_line() -> Result<()> {
    if is_consul()? {
        return skip("Consul has no -cors flag");
    }
    let output = run(&[
        "agent",
        "-dev",
        "-http-port=-1",
        "-cors=http://ok.example,http://[::1",
    ])?;

    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1), "{said}");
    assert!(said.contains("cors: \"http://[::1\""), "{said}");
    assert_eq!(said.trim_end().lines().count(), 1, "{said}");
    Ok(())
}

#[test]
fn the_same_is_served_on_a_further_address() -> Result<()> {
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
