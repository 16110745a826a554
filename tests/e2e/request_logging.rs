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
