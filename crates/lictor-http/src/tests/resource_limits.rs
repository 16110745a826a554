//! Tests that malformed input, slow clients and excess load are rejected without unbounded growth, panics or
//! impact on other clients.

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use lictor_proto::settings::{RateLimitMode, RequestLimits};
use tokio::net::TcpStream;

use super::{TestServer, wait_until};
use crate::Limits;

#[tokio::test]
async fn malformed_requests_are_rejected_and_server_keeps_running() {
    let server = TestServer::start().await;
    for garbage in [
        "\0\0\0\0\r\n\r\n",
        "GET\r\n\r\n",
        "GET /v1/kv/a HTTP/9.9\r\n\r\n",
        "GET /v1/kv/a HTTP/1.1\r\nno colon\r\n\r\n",
        "PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nContent-Length: -1\r\n\r\n",
        "PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\n",
    ] {
        let mut client = server.connect().await;
        client.send(garbage).await;
        assert_eq!(client.read_response().await.status, 400, "{garbage:?}");
        client.closed().await;
    }

    let mut client = server.connect().await;
    for (target, status) in [
        ("/v1/kv/a%zz", 400),
        ("/v1/kv/%0A", 400),
        ("/v1/kv/a?%zz", 500),
        ("/v1/kv/a?raw;keys", 500),
        ("/v1/kv/a?index=99999999999999999999", 400),
        ("/v1/kv/a?index=1&wait=1e9s", 400),
        ("/v1/session/info/%FF%FE", 200),
        ("/v1/kv/a", 404),
    ] {
        assert_eq!(client.get(target).await.status, status, "{target}");
    }
}

#[tokio::test]
async fn invalid_bodies_get_consul_status_codes() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;
    let deep = "[".repeat(200_000);

    assert_eq!(client.put("/v1/txn", &deep).await.status, 400);
    assert_eq!(client.put("/v1/session/create", &deep).await.status, 400);
    assert_eq!(client.put("/v1/txn", "\u{fffd}").await.status, 400);
    assert_eq!(client.put("/v1/snapshot", "garbage").await.status, 500);
}

#[tokio::test]
async fn oversized_value_is_rejected_before_it_is_read() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;

    client
        .send("PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nContent-Length: 524289\r\n\r\n")
        .await;

    let response = client.read_response().await;
    assert_eq!(response.status, 413);
    assert!(
        response
            .text()
            .starts_with("Request body(524289 bytes) too large, max size: 524288 bytes. See https://")
    );
}

#[tokio::test]
async fn oversized_value_gets_no_100_continue() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;
    client
        .send("PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nContent-Length: 524289\r\n\r\n")
        .await;

    assert_eq!(client.read_response().await.status, 413);
    client.closed().await;
}

#[tokio::test]
async fn endless_chunked_body_is_rejected() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;
    client
        .send("PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n")
        .await;

    let chunk = format!("10000\r\n{}\r\n", "x".repeat(0x10000));
    for _ in 0..10 {
        client.send(&chunk).await;
    }

    assert_eq!(client.read_response().await.status, 413);
}

#[tokio::test]
async fn trickled_body_times_out() {
    let limits = Limits {
        body_grace: Duration::from_millis(100),
        ..Limits::default()
    };
    let server = TestServer::with_limits(limits).await;
    for start in [
        "Content-Length: 1000\r\n\r\nx",
        "Transfer-Encoding: chunked\r\n\r\n1\r\nx\r\n",
    ] {
        let mut client = server.connect().await;
        client
            .send(format!("PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\n{start}"))
            .await;

        let response = client.read_response().await;

        assert_eq!(
            (response.status, response.text()),
            (408, "Timeout while reading request body")
        );
        client.closed().await;
    }
    assert_eq!(server.node.view().kv_len(), 0);
}

#[tokio::test]
async fn oversized_headers_are_rejected() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;

    client
        .send(format!(
            "GET /v1/kv/{} HTTP/1.1\r\nHost: x\r\n",
            "k".repeat(70 * 1024)
        ))
        .await;

    let status = client.read_response().await.status;
    assert!(matches!(status, 431 | 414), "{status}");
}

#[tokio::test]
async fn slow_headers_time_out() {
    let timeout = Duration::from_millis(300);
    let server = TestServer::with_limits(Limits {
        header_timeout: timeout,
        ..Limits::default()
    })
    .await;
    let mut client = server.connect().await;
    let started = Instant::now();

    client.send("GET /v1/kv/a HTTP/1.1\r\nHo").await;
    client.closed().await;

    assert!(started.elapsed() >= timeout);
}

#[tokio::test]
async fn idle_connection_does_not_time_out() {
    let server = TestServer::with_limits(Limits {
        header_timeout: Duration::from_millis(50),
        ..Limits::default()
    })
    .await;
    let mut client = server.connect().await;
    let mut slow = server.connect().await;
    assert_eq!(client.get("/v1/kv/a").await.status, 404);

    // Use a second, slow connection as a clock: once it has timed out, the idle connection has also been open
    // for longer than the header timeout.
    slow.send("GET /v1/kv/a HTTP/1.1\r\nHo").await;
    slow.closed().await;

    assert_eq!(client.get("/v1/kv/a").await.status, 404);
}

#[tokio::test]
async fn write_timeout_closes_stalled_client_but_not_blocking_query() {
    let server = TestServer::with_limits(Limits {
        write_timeout: Duration::from_millis(50),
        ..Limits::default()
    })
    .await;
    let mut waiter = server.connect().await;
    for at in 0..24 {
        waiter.put(&format!("/v1/kv/l/{at}"), &"x".repeat(500_000)).await;
    }
    let index = waiter.get("/v1/kv/w").await.index();
    waiter
        .send_request("GET", &format!("/v1/kv/w?index={index}"), "")
        .await;
    let stalled = TcpStream::connect(server.address).await.unwrap();

    // Request two 16 MB lists and never read them. They exceed any socket buffer, so the server's write
    // stalls.
    let request = "GET /v1/kv/l/?recurse HTTP/1.1\r\nHost: x\r\n\r\n".repeat(2);
    assert_eq!(stalled.try_write(request.as_bytes()).unwrap(), request.len());
    let is_closed = || {
        stalled
            .try_write(b"x")
            .is_err_and(|error| error.kind() != ErrorKind::WouldBlock)
    };
    wait_until("the connection of the stalled client is closed", is_closed).await;

    server.connect().await.put("/v1/kv/w", "1").await;
    assert_eq!(waiter.read_response().await.status, 200);
}

#[tokio::test]
async fn connections_per_client_are_limited() {
    let server = TestServer::with_limits(Limits {
        connections_per_client: 2,
        ..Limits::default()
    })
    .await;
    let mut first = server.connect().await;
    let mut second = server.connect().await;
    assert_eq!(first.get("/v1/kv/a").await.status, 404);
    assert_eq!(second.get("/v1/kv/a").await.status, 404);

    let mut third = server.connect().await;
    assert_eq!(third.read_response().await.status, 429);
    third.closed().await;

    drop(first);
    // Retry until the server has noticed the closed connection and freed its slot in the per-client limit.
    loop {
        let mut next = server.connect().await;
        next.send_request("GET", "/v1/kv/a", "").await;
        match next.read_response().await.status {
            404 => break,
            status => assert_eq!(status, 429),
        }
    }
}

#[tokio::test]
async fn requests_above_rate_limit_are_rejected() {
    let request_limits = RequestLimits {
        mode: RateLimitMode::Enforcing,
        read_rate: Some(0.3),
        write_rate: Some(0.0),
        ..RequestLimits::default()
    };
    let options = crate::Options {
        request_limits,
        ..crate::Options::default()
    };
    let server = TestServer::with(Limits::default(), options).await;
    let mut client = server.connect().await;

    let mut statuses = Vec::new();
    for _ in 0..4 {
        statuses.push(client.get("/v1/kv/a").await.status);
    }
    assert_eq!(statuses, [404, 404, 404, 429]);
    assert_eq!(client.put("/v1/kv/a", "").await.status, 503);
    let page = client.get("/v1/agent/metrics?format=prometheus").await;
    assert!(
        page.text()
            .contains("consul_rpc_rate_limit_exceeded{limit_type=\"global/read\"} 1\n")
    );
}

#[tokio::test]
async fn connections_and_streamed_responses_have_server_wide_limits() {
    let server = TestServer::with_limits(Limits {
        connections_max: 2,
        streamed_responses_max: 0,
        ..super::streaming_limits()
    })
    .await;
    let mut client = server.connect().await;
    for at in 0..3 {
        client.put(&format!("/v1/kv/l/{at}"), &"x".repeat(300_000)).await;
    }

    let list = client.get("/v1/kv/l/?recurse").await;
    assert_eq!((list.status, list.header("Retry-After")), (429, Some("1")));
    assert_eq!(client.get("/v1/snapshot").await.status, 200);
    assert_eq!(client.get("/v1/kv/l/?keys").await.status, 200);

    let mut second = server.connect().await;
    assert_eq!(second.get("/v1/status/leader").await.status, 200);
    let mut third = server.connect().await;
    assert_eq!(third.read_response().await.status, 429);
}
