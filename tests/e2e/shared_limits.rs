//! One token cannot use up a limit that all callers share.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use anyhow::{Result, bail, ensure};
use lictor_tests::skip;

use crate::acl::{AclServer, MANAGEMENT_TOKEN};

/// Sends a request on a new connection.
fn send(server: &AclServer, token: &str, target: &str) -> Result<TcpStream> {
    let mut stream = server.server.client().connect()?;
    let accept = if target.contains("catalog") {
        "text/event-stream"
    } else {
        "*/*"
    };
    let head = format!(
        "GET {target} HTTP/1.1\r\nHost: localhost\r\nAccept: {accept}\r\nX-Consul-Token: {token}\r\n\r\n"
    );
    stream.write_all(head.as_bytes())?;
    Ok(stream)
}

/// Reads only the status of a response, which keeps the request open.
fn status(mut stream: &TcpStream) -> Result<u16> {
    let mut start = [0; 12];
    stream.read_exact(&mut start)?;
    Ok(std::str::from_utf8(&start[9..])?.parse()?)
}

/// Opens requests in batches until the server responds with 429, and returns those that it accepted.
fn exhaust(server: &AclServer, token: &str, target: &str, limit: usize) -> Result<Vec<TcpStream>> {
    let (mut held, mut is_full) = (Vec::new(), false);
    while !is_full {
        ensure!(
            held.len() <= limit,
            "{target}: the server accepted {} requests",
            held.len()
        );
        let batch: Result<Vec<_>> = (0..limit.min(100)).map(|_| send(server, token, target)).collect();
        for stream in batch? {
            match status(&stream)? {
                200 => held.push(stream),
                429 => is_full = true,
                other => bail!("{target}: {other} after {} requests", held.len()),
            }
        }
    }
    Ok(held)
}

#[test]
fn anonymous_streams_leave_room_for_tokens_and_backups() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul has no event streams");
    }
    if !lictor_tests::has_open_files(16_000) {
        return skip("the test needs a limit of at least 16,000 open files");
    }
    let server = AclServer::start_with("limits { http_max_conns_per_client = 20000 }")?;

    let held = exhaust(&server, "", "/v1/catalog/nodes", 10_000)?;

    // Backups have their own limit, so they also work for a token that has used up its share of the streams.
    let held_by_token = exhaust(&server, MANAGEMENT_TOKEN, "/v1/catalog/nodes", 1000)?;
    for target in ["/v1/snapshot?log", "/v1/snapshot"] {
        assert_eq!(
            status(&send(&server, MANAGEMENT_TOKEN, target)?)?,
            200,
            "{target}"
        );
    }
    assert_eq!((held.len(), held_by_token.len()), (9000, 900));
    Ok(())
}

#[test]
fn one_token_leaves_room_for_other_monitors() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul does not limit the number of monitors");
    }
    let mut server = AclServer::start()?;
    let (token, _) = server.create_token("logs", r#"agent_prefix "" { policy = "read" }"#)?;

    let held = exhaust(&server, &token, "/v1/agent/monitor", 32)?;

    assert_eq!(
        status(&send(&server, MANAGEMENT_TOKEN, "/v1/agent/monitor")?)?,
        200
    );
    let metrics = format!("/v1/agent/metrics?format=prometheus&token={MANAGEMENT_TOKEN}");
    let page = server.server.get(&metrics)?.text();
    let refused = format!(
        "lictor_queue_refused_total{{queue=\"monitors\"}} {}\n",
        32 - held.len()
    );
    assert!(page.contains(&refused), "{page}");
    Ok(())
}
