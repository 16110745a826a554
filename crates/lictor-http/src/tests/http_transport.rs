//! Wire-level tests over TCP, TLS and Unix sockets.

use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::pki_types::{PrivateKeyDer, ServerName};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::watch;

use super::raw_http_client::Connection;
use super::{TestServer, agent, serve, wait_until};
use crate::{Limits, Listener};

#[tokio::test]
async fn header_names_are_capitalized_as_in_go() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;
    client.put("/v1/kv/a%2Fb?flags=7", "hello").await;

    let response = client.get("/v1/kv/a/b").await;

    let index = response.index();
    assert_eq!(response.status, 200);
    assert_eq!(response.header("X-Consul-Knownleader"), Some("true"));
    assert_eq!(response.header("X-Consul-Lastcontact"), Some("0"));
    assert_eq!(response.header("X-Consul-Default-Acl-Policy"), Some("allow"));
    assert_eq!(response.header("Vary"), Some("Accept-Encoding"));
    assert_eq!(response.header("Content-Type"), Some("application/json"));
    let row = r#""LockIndex":0,"Key":"a/b","Flags":7,"Value":"aGVsbG8=""#;
    assert_eq!(
        response.text(),
        format!(r#"[{{{row},"CreateIndex":{index},"ModifyIndex":{index}}}]"#)
    );
}

#[tokio::test]
async fn pipelined_responses_are_in_order() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;
    client.put("/v1/kv/a", "1").await;
    client.put("/v1/kv/b", "2").await;

    client
        .send("GET /v1/kv/a?raw HTTP/1.1\r\nHost: x\r\n\r\nGET /v1/kv/b?raw HTTP/1.1\r\nHost: x\r\n\r\n")
        .await;

    assert_eq!(client.read_response().await.text(), "1");
    assert_eq!(client.read_response().await.text(), "2");
}

#[tokio::test]
async fn chunked_and_split_bodies_are_reassembled() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;

    client
        .send("PUT /v1/kv/c HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n")
        .await;
    client.send("7\r\n, world\r\n0\r\n\r\n").await;

    assert_eq!(client.read_response().await.text(), "true");
    assert_eq!(client.get("/v1/kv/c?raw").await.text(), "hello, world");
}

#[tokio::test]
async fn request_targets_may_contain_uri_delimiters() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;
    client.put("/v1/kv/cfg", "as it was").await;
    let pipelined = "PUT /v1/kv/p#1 HTTP/1.1\r\nHost: x\r\nContent-Length: 22\r\n\r\nGET /# HTTP/1.1\r\n\r\n\"#<\
                     GET /v1/kv/p#1?raw HTTP/1.1\r\nHost: x\r\n\r\n";

    for key in ["cfg#1", "cfg#", "#", "a\"b", "<a>", "a`b", "ä#"] {
        assert_eq!(
            client.put(&format!("/v1/kv/{key}"), "#<>").await.text(),
            "true",
            "{key}"
        );
        assert_eq!(
            client.get(&format!("/v1/kv/{key}?raw")).await.text(),
            "#<>",
            "{key}"
        );
    }
    client.send(pipelined).await;

    assert_eq!(client.read_response().await.text(), "true");
    assert_eq!(client.read_response().await.text(), "GET /# HTTP/1.1\r\n\r\n\"#<");
    assert_eq!(client.get("/v1/kv/cfg?raw").await.text(), "as it was");
    let keys = client.get("/v1/kv/?keys").await;
    let keys: Vec<String> = serde_json::from_str(keys.text()).unwrap();
    assert_eq!(
        keys,
        ["#", "<a>", "a\"b", "a`b", "cfg", "cfg#", "cfg#1", "p#1", "ä#"]
    );
    let filtered = client.get("/v1/agent/services?filter=Service==\"web\"").await;
    assert_eq!((filtered.status, filtered.text()), (200, "{}"));
}

#[tokio::test]
async fn half_closed_client_still_gets_response() {
    let server = TestServer::start().await;
    for (sent, status, text) in [
        (
            "PUT /v1/kv/h HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n\r\n1",
            200,
            "true",
        ),
        ("GET /v1/kv/h?raw HTTP/1.1\r\nHost: x\r\n\r\n", 200, "1"),
        ("GET /v1/kv/h?raw&index=1 HTTP/1.1\r\nHost: x\r\n\r\n", 200, "1"),
        (
            "PUT /v1/kv/h HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\n1",
            500,
            "unexpected EOF",
        ),
        (
            "PUT /v1/txn HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\n[",
            400,
            "Failed to parse body: unexpected EOF",
        ),
        (
            "PUT /v1/session/create HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\n{",
            400,
            "Request decode failed: unexpected EOF",
        ),
    ] {
        let mut client = server.connect().await;
        client.send(sent).await;
        client.half_close().await;

        let response = client.read_response().await;

        assert_eq!((response.status, response.text()), (status, text), "{sent}");
        client.closed().await;
    }
}

#[tokio::test]
async fn half_close_cancels_blocking_query() {
    let server = TestServer::start().await;
    let waiters = || server.node.watches().waiters();
    // Initially the only watch is the one that the agent holds to detect snapshot restores.
    let before = 1;
    wait_until("the agent has registered its watch", || waiters() == before).await;
    let mut client = server.connect().await;
    client.send_request("GET", "/v1/kv/h?index=1&wait=10m", "").await;
    wait_until("the query is blocking", || waiters() > before).await;
    client.half_close().await;
    client.closed().await;

    wait_until("the blocking query is cancelled", || waiters() == before).await;
}

#[tokio::test]
async fn gzip_is_used_only_if_accepted() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;
    client.put("/v1/kv/big", &"x".repeat(4000)).await;

    client
        .send("GET /v1/kv/big?raw HTTP/1.1\r\nHost: x\r\nAccept-Encoding: gzip\r\n\r\n")
        .await;
    let compressed = client.read_response().await;
    let plain = client.get("/v1/kv/big?raw").await;

    assert_eq!(compressed.header("Content-Encoding"), Some("gzip"));
    assert_eq!(compressed.header("Content-Security-Policy"), Some("sandbox"));
    let mut decompressed = String::new();
    std::io::Read::read_to_string(
        &mut flate2::read::GzDecoder::new(&compressed.body[..]),
        &mut decompressed,
    )
    .unwrap();
    assert_eq!(decompressed, plain.text());
    assert_eq!(plain.header("Content-Encoding"), None);
}

#[tokio::test]
async fn api_is_served_on_unix_socket() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("http.sock");
    let agent = agent().await;
    let handle = serve(
        agent,
        Listener::Unix(UnixListener::bind(&path).unwrap()),
        Limits::default(),
    );

    let mut client = Connection::over(UnixStream::connect(&path).await.unwrap());

    assert_eq!(client.get("/v1/status/leader").await.text(), "\"127.0.0.1:8300\"");
    handle.shutdown().await;
    client.closed().await;
}

pub(super) struct Tls {
    pub(super) server: Arc<rustls::ServerConfig>,
    pub(super) roots: rustls::RootCertStore,
}

pub(super) fn tls() -> Tls {
    let certified = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let key = PrivateKeyDer::Pkcs8(certified.signing_key.serialize_der().into());
    let mut server = rustls::ServerConfig::builder()
        .with_no_client_auth()
        .with_single_cert(vec![certified.cert.der().clone()], key)
        .unwrap();
    server.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let mut roots = rustls::RootCertStore::empty();
    roots.add(certified.cert.der().clone()).unwrap();
    Tls {
        server: Arc::new(server),
        roots,
    }
}

pub(super) async fn tls_stream(
    address: std::net::SocketAddr,
    roots: rustls::RootCertStore,
    protocol: &[u8],
) -> tokio_rustls::client::TlsStream<TcpStream> {
    let mut config = rustls::ClientConfig::builder()
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = vec![protocol.to_vec()];
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    let stream = TcpStream::connect(address).await.unwrap();
    connector
        .connect(ServerName::try_from("localhost").unwrap(), stream)
        .await
        .unwrap()
}

/// An HTTP/2 HEADERS frame cut off after seven bytes, in the middle of its nine-byte frame header.
const PARTIAL_HEADERS_FRAME: &[u8] = b"\0\0\x20\x01\x04\0\0";

#[tokio::test]
async fn incomplete_http2_preface_or_headers_close_the_connection() {
    let tls = tls();
    let agent = agent().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let limits = Limits {
        header_timeout: Duration::from_millis(50),
        ..Limits::default()
    };
    let _handle = serve(
        agent,
        Listener::Tls(
            listener,
            watch::channel(crate::HttpsConfig::without_client_auth(tls.server)).1,
        ),
        limits,
    );
    let preface: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    let settings: &[u8] = b"\0\0\0\x04\0\0\0\0\0";

    for sent in [
        &preface[..0],
        &preface[..20],
        &[preface, settings, PARTIAL_HEADERS_FRAME].concat(),
    ] {
        let mut stream = tls_stream(address, tls.roots.clone(), b"h2").await;
        stream.write_all(sent).await.unwrap();

        // The server may send SETTINGS and a ping before it closes or resets the connection.
        let mut response = Vec::new();
        while stream.read_buf(&mut response).await.unwrap_or(0) > 0 {}
    }
}

#[tokio::test]
async fn tls_negotiates_http1_or_http2() {
    let tls = tls();
    let agent = agent().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let handle = serve(
        agent,
        Listener::Tls(
            listener,
            watch::channel(crate::HttpsConfig::without_client_auth(tls.server)).1,
        ),
        Limits::default(),
    );

    let mut http1_client = Connection::over(tls_stream(address, tls.roots.clone(), b"http/1.1").await);
    assert_eq!(http1_client.put("/v1/kv/t", "over tls").await.text(), "true");

    let stream = tls_stream(address, tls.roots, b"h2").await;
    let io = TokioIo::new(stream);
    let (mut http2_client, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), io)
        .await
        .unwrap();
    let connection = tokio::spawn(connection);
    let request = hyper::Request::get("https://localhost/v1/kv/t?raw")
        .body(crate::response::body::Body::default())
        .unwrap();
    let response = http2_client.send_request(request).await.unwrap();
    assert_eq!(response.status(), 200);
    let body = http_body_util::BodyExt::collect(response.into_body())
        .await
        .unwrap()
        .to_bytes();
    assert_eq!(body, "over tls");

    handle.shutdown().await;
    connection.await.unwrap().unwrap();
}

#[tokio::test]
async fn stalled_http2_client_is_limited_and_disconnected() {
    const REQUESTS: usize = 40;
    let tls = tls();
    let (node, agent) = agent().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let limits = Limits {
        write_timeout: Duration::from_millis(500),
        ..Limits::default()
    };
    let _handle = serve(
        (node, agent),
        Listener::Tls(
            listener,
            watch::channel(crate::HttpsConfig::without_client_auth(tls.server)).1,
        ),
        limits,
    );
    let mut writer = Connection::over(tls_stream(address, tls.roots.clone(), b"http/1.1").await);
    writer.put("/v1/kv/long", &"x".repeat(500_000)).await;

    let stream = tls_stream(address, tls.roots, b"h2").await;
    let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
    let (client, connection) = handshake.await.unwrap();
    let connection = tokio::spawn(connection);
    let requests: Vec<_> = (0..REQUESTS)
        .map(|_| {
            let request = hyper::Request::get("https://localhost/v1/kv/long?raw")
                .body(crate::response::body::Body::default())
                .unwrap();
            tokio::spawn(client.clone().send_request(request))
        })
        .collect();

    // The client never reads the response bodies. Nine of these 500 kB bodies exceed the connection's 4 MiB
    // limit on unsent bytes, so most requests get no response.
    let mut responses = Vec::new();
    for response in requests {
        responses.extend(response.await.unwrap());
    }
    assert!(responses.len() < 20, "{}", responses.len());
    assert!(connection.await.unwrap().is_err() || responses.len() < REQUESTS);
}

#[tokio::test]
async fn unread_request_body_does_not_close_connection() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;
    let session: serde_json::Value =
        serde_json::from_str(client.put("/v1/session/create", "").await.text()).unwrap();
    let renew = format!(
        "PUT /v1/session/renew/{} HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n",
        session["ID"].as_str().unwrap()
    );

    for _ in 0..200 {
        client.send(&renew).await;
        tokio::task::yield_now().await;
        client.send("{}").await;
        assert_eq!(client.read_response().await.status, 200);
    }
    client
        .send("GET /v1/nowhere HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n")
        .await;
    assert_eq!(client.read_response().await.status, 404);
    client.send("{}").await;
    assert_eq!(client.get("/v1/status/leader").await.status, 200);
}
