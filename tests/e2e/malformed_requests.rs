//! Malformed and abusive requests: the sender gets an error, and other clients are unaffected.

use std::io::{Read as _, Write as _};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lictor_tests::{Server, ServerOptions, skip, wait_until};

/// Checks that the server still has its data and accepts writes.
fn ensure_healthy(server: &Server) -> Result<()> {
    ensure!(
        server.get("/v1/kv/kept?raw")?.body == b"kept",
        "the existing value was lost"
    );
    ensure!(
        server.put("/v1/kv/after", "x")?.is_true(),
        "the server no longer accepts writes"
    );
    Ok(())
}

fn start() -> Result<Server> {
    let server = Server::start()?;
    server.put("/v1/kv/kept", "kept")?;
    Ok(server)
}

/// Sends raw bytes and returns everything received until the server closes the connection.
fn send_raw(server: &Server, bytes: &[u8]) -> Result<String> {
    let mut stream = server.client().connect()?;
    stream.set_read_timeout(Some(Duration::from_secs(15)))?;
    // The server may close the connection before all bytes are written.
    let _ = stream.write_all(bytes);
    let _ = stream.shutdown(std::net::Shutdown::Write);
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response);
    Ok(String::from_utf8_lossy(&response).into_owned())
}

#[test]
fn malformed_http_is_rejected() -> Result<()> {
    let server = start()?;

    for bytes in [
        &b"\r\n\r\n\r\n"[..],
        b"GARBAGE\r\n\r\n",
        b"GET\r\n\r\n",
        b"GET /v1/kv/kept HTTP/9.9\r\nHost: x\r\n\r\n",
        b"GET /v1/kv/kept HTTP/1.1\r\nHost x\r\n\r\n",
        b"GET /v1/kv/kept HTTP/1.1\r\nHost: x\r\nBad\x00Name: y\r\n\r\n",
        b"PUT /v1/kv/kept HTTP/1.1\r\nHost: x\r\nContent-Length: -1\r\n\r\nx",
        b"PUT /v1/kv/kept HTTP/1.1\r\nHost: x\r\nContent-Length: 99999999999999999999\r\n\r\nx",
        b"PUT /v1/kv/kept HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\nZZ\r\nx\r\n0\r\n\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
        b"\x00\xff\xfe\xfd",
    ] {
        let response = send_raw(&server, bytes)?;
        assert!(
            !response.starts_with("HTTP/1.1 2"),
            "malformed request {:?} succeeded: {response}",
            String::from_utf8_lossy(bytes)
        );
    }

    ensure_healthy(&server)
}

#[test]
fn truncated_body_is_not_stored() -> Result<()> {
    let server = start()?;

    send_raw(
        &server,
        b"PUT /v1/kv/kept HTTP/1.1\r\nHost: x\r\nContent-Length: 10\r\n\r\nhalf",
    )?;
    send_raw(
        &server,
        b"PUT /v1/kv/new HTTP/1.1\r\nHost: x\r\nContent-Length: 10\r\n\r\nhalf",
    )?;

    assert_eq!(server.get("/v1/kv/new")?.status, 404);
    ensure_healthy(&server)
}

#[test]
fn server_survives_randomly_mutated_requests() -> Result<()> {
    let server = start()?;
    let valid = b"PUT /v1/kv/fuzz?flags=1&cas=0 HTTP/1.1\r\nHost: x\r\nContent-Length: 3\r\nAccept-Encoding: gzip\r\n\r\nabc";
    let mut state = 0x1234_5678_9abc_def1_u64;
    let mut below = |bound: usize| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        usize::try_from(state >> 33).unwrap_or(0) % bound
    };

    for _ in 0..300 {
        let mut bytes = valid.to_vec();
        for _ in 0..=below(6) {
            let at = below(bytes.len());
            match below(3) {
                0 => bytes[at] = u8::try_from(below(256))?,
                1 => bytes.truncate(at + 1),
                _ => bytes.insert(at, u8::try_from(below(256))?),
            }
        }
        send_raw(&server, &bytes)?;
    }

    ensure_healthy(&server)
}

#[test]
fn invalid_percent_encoding_is_rejected() -> Result<()> {
    let server = start()?;

    assert_eq!(server.get("/v1/kv/%zz")?.status, 400);
    assert_eq!(server.get("/v1/kv/a%00b")?.status, 400);
    let query = server.get("/v1/kv/kept?x=%zz")?;
    assert_eq!((query.status, query.body.len()), (500, 0));

    ensure_healthy(&server)
}

#[test]
fn oversized_value_gets_413_before_body_is_sent() -> Result<()> {
    let server = start()?;

    let head = "PUT /v1/kv/kept HTTP/1.1\r\nHost: x\r\nContent-Length: 4000000000\r\n\r\n";
    let mut stream = server.client().connect()?;
    stream.write_all(head.as_bytes())?;
    let mut start = [0; 12];
    stream.read_exact(&mut start)?;

    assert_eq!(&start, b"HTTP/1.1 413");
    ensure_healthy(&server)
}

#[test]
fn oversized_headers_are_rejected() -> Result<()> {
    let server = start()?;

    let bytes = format!(
        "GET /v1/kv/kept HTTP/1.1\r\nHost: x\r\nX-Long: {}\r\n\r\n",
        "y".repeat(4 << 20)
    );
    let response = send_raw(&server, bytes.as_bytes())?;

    assert!(
        response.is_empty() || response.starts_with("HTTP/1.1 431") || response.starts_with("HTTP/1.1 400"),
        "{response}"
    );
    ensure_healthy(&server)
}

#[test]
fn header_timeout_closes_the_connection() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul has no header read timeout");
    }
    let server = start()?;
    let started_at = Instant::now();
    let mut stream = server.client().connect()?;
    stream.set_read_timeout(Some(Duration::from_secs(30)))?;
    stream.write_all(b"GET /v1/kv/kept HTTP/1.1\r\nHost: x\r\nX-Slow: ")?;

    let result = stream.read_to_end(&mut Vec::new()).map_err(|error| error.kind());

    assert!(
        matches!(result, Ok(_) | Err(std::io::ErrorKind::ConnectionReset)),
        "{result:?}"
    );
    let took = started_at.elapsed();
    assert!(
        took > Duration::from_secs(5),
        "the connection closed after {took:?}"
    );
    ensure_healthy(&server)
}

#[test]
fn connections_above_per_client_limit_get_429_until_others_close() -> Result<()> {
    let server = Server::start_with(ServerOptions {
        hcl: "limits {\n http_max_conns_per_client = 10\n}\n".to_owned(),
        ..ServerOptions::default()
    })?;
    server.put("/v1/kv/kept", "kept")?;
    let mut held = Vec::new();
    for _ in 0..10 {
        let mut client = server.client();
        if client
            .get("/v1/status/leader")
            .is_ok_and(|response| response.status == 200)
        {
            held.push(client);
        }
    }
    assert!(held.len() >= 8, "only {} connections were accepted", held.len());

    let rejected = wait_until("a connection to be rejected", Duration::from_secs(10), || {
        let mut client = server.client();
        let response = client.get("/v1/status/leader")?;
        held.push(client);
        Ok((response.status != 200).then_some(response))
    })?;
    assert_eq!(rejected.status, 429);
    assert!(
        rejected.text().contains("too many concurrent connections"),
        "{}",
        rejected.text()
    );
    drop(held);

    wait_until(
        "new connections to be accepted again",
        Duration::from_secs(10),
        || Ok((server.get("/v1/kv/kept")?.status == 200).then_some(())),
    )
}

#[test]
fn enterprise_parameters_are_rejected_by_name() -> Result<()> {
    let server = start()?;

    for parameter in ["ns", "partition"] {
        let response = server.get(&format!("/v1/kv/kept?{parameter}=default"))?;
        assert_eq!(response.status, 400);
        assert!(response.text().contains(parameter), "{}", response.text());
    }
    ensure_healthy(&server)
}
