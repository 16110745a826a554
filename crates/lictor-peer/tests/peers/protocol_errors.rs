//! Tests with raw sockets that speak another protocol or violate the peer protocol.

use std::time::Duration;

use lictor_peer::{Limits, NotSentReason, RpcError};
use lictor_proto::v1;
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use uuid::Uuid;

use crate::test_server::{TEST_TIMEOUT, TestServer, TestServerConfig};

const RAFT: u8 = 1;
const RPC: u8 = 3;

/// Reads until the remote side closes the connection, and returns the bytes received.
async fn read_until_closed(mut socket: TcpStream) -> Vec<u8> {
    let mut received = Vec::new();
    // A connection reset also counts as a close.
    let _ = tokio::time::timeout(TEST_TIMEOUT, socket.read_to_end(&mut received))
        .await
        .expect("the server should close the connection");
    received
}

async fn send_raw(server: &TestServer, bytes: &[u8]) -> Vec<u8> {
    let mut socket = TcpStream::connect(server.address).await.unwrap();
    socket.write_all(bytes).await.unwrap();
    read_until_closed(socket).await
}

/// Opens a socket and completes the handshake as a member of the cluster.
async fn connect_as_peer(server: &TestServer, stream_kind: u8) -> TcpStream {
    let mut socket = TcpStream::connect(server.address).await.unwrap();
    let preamble = [1, 1, stream_kind, 0];
    socket.write_all(b"LCTR").await.unwrap();
    socket.write_all(&preamble).await.unwrap();
    let hello = v1::PeerHello {
        cluster_id: Uuid::from_u128(1).as_bytes().to_vec().into(),
        node_id: Uuid::from_u128(2).as_bytes().to_vec().into(),
        raft_id: 77,
        name: "raw".to_owned(),
        address: "127.0.0.1:1".to_owned(),
        datacenter: "dc1".to_owned(),
        version: String::new(),
        preamble: preamble.to_vec().into(),
        ..v1::PeerHello::default()
    }
    .encode_to_vec();
    socket
        .write_u32_le(u32::try_from(hello.len()).unwrap())
        .await
        .unwrap();
    socket.write_all(&hello).await.unwrap();
    let mut start = [0; 8];
    socket.read_exact(&mut start).await.unwrap();
    assert_eq!(start[4], 0);
    let length = socket.read_u32_le().await.unwrap();
    let mut response = vec![0; length as usize];
    socket.read_exact(&mut response).await.unwrap();
    let response = v1::PeerHelloReply::decode(&response[..]).unwrap();
    assert_eq!(response.refusal_reason, "");
    socket
}

#[tokio::test]
async fn garbage_input_closes_only_its_own_connection() {
    let (a, b) = (
        TestServerConfig::new(1).start().await,
        TestServerConfig::new(2).start().await,
    );

    assert_eq!(send_raw(&a, b"GET / HTTP/1.1\r\n\r\n").await, b"");
    assert_eq!(send_raw(&a, &[0; 4096]).await, b"");
    // Send a valid preamble, followed by a hello that is malformed, oversized or empty.
    for hello in [
        &b"\x04\0\0\0\xff\xff\xff\xff"[..],
        b"\xff\xff\xff\xff",
        b"\0\0\0\0",
    ] {
        let bytes = [b"LCTR\x01\x01\x03\x00", hello].concat();
        assert_eq!(send_raw(&a, &bytes).await, b"LCTR\0\x01\x01\0");
    }

    assert_eq!(b.echo_once(a.address).await.unwrap().1, "hello");
}

#[tokio::test]
async fn protocol_version_mismatch_is_reported_to_both_sides() {
    let a = TestServerConfig::new(1).start().await;
    let fake = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = fake.local_addr().unwrap();
    let response = tokio::spawn(async move {
        let (mut socket, _) = fake.accept().await.unwrap();
        socket.write_all(b"LCTR\x01\x08\x09\x00").await.unwrap();
        read_until_closed(socket).await
    });

    assert_eq!(
        send_raw(&a, b"LCTR\x08\x09\x03\x00").await,
        b"LCTR\x01\x01\x01\x00"
    );
    let text = a.expect_rejection(address).await;

    assert!(
        text.contains("this server supports versions 1 to 1, the peer supports 8 to 9"),
        "{text}"
    );
    assert_eq!(response.await.unwrap().len(), 8);
}

#[tokio::test]
async fn http_server_is_not_mistaken_for_a_peer() {
    let a = TestServerConfig::new(1).start().await;
    let fake = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = fake.local_addr().unwrap();
    let web = tokio::spawn(async move {
        let (mut socket, _) = fake.accept().await.unwrap();
        socket
            .write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n")
            .await
            .unwrap();
        read_until_closed(socket).await
    });

    let error = a.echo_once(address).await.unwrap_err();

    let RpcError::NotSent(NotSentReason::Unreachable(text)) = error else {
        panic!("{error:?}");
    };
    assert!(text.contains("does not speak Lictor's peer protocol"), "{text}");
    web.await.unwrap();
}

#[tokio::test]
async fn pending_handshakes_time_out_and_are_limited() {
    let mut config = TestServerConfig::new(1);
    config.limits = Limits {
        handshake_timeout: Duration::from_secs(2),
        pending_handshakes_max_per_ip: 2,
        ..Limits::default()
    };
    let a = config.start().await;
    let b = TestServerConfig::new(2).start().await;

    let mut half_open = TcpStream::connect(a.address).await.unwrap();
    let mut slow = TcpStream::connect(a.address).await.unwrap();
    half_open.write_all(b"L").await.unwrap();
    slow.write_all(b"LCTR\x01\x01\x03\x00\x40").await.unwrap();
    let mut response = [0; 8];
    slow.read_exact(&mut response).await.unwrap();
    // The two stalled connections reach the per-IP limit of pending handshakes, so the server closes a third
    // immediately.
    assert_eq!(
        read_until_closed(TcpStream::connect(a.address).await.unwrap()).await,
        b""
    );
    assert_eq!(read_until_closed(half_open).await, b"");
    assert_eq!(read_until_closed(slow).await, b"");

    assert_eq!(b.echo_once(a.address).await.unwrap().1, "hello");
}

#[tokio::test]
async fn oversized_frame_closes_the_connection() {
    let a = TestServerConfig::new(1).start().await;

    for stream_kind in [RAFT, RPC] {
        let mut socket = connect_as_peer(&a, stream_kind).await;
        socket.write_all(&u32::MAX.to_le_bytes()).await.unwrap();
        assert_eq!(read_until_closed(socket).await, b"");
    }
}

#[tokio::test]
async fn unknown_frame_or_duplicate_rpc_id_closes_the_connection() {
    let a = TestServerConfig::new(1).start().await;
    let never = b"\x0f\0\0\0\x01\x07\0\0\0\0\0\0\0\xff\xff\0\0\x02\0";

    for bytes in [&b"\x01\0\0\0\x09"[..], b"\0\0\0\0", &[&never[..], never].concat()] {
        let mut socket = connect_as_peer(&a, RPC).await;
        socket.write_all(bytes).await.unwrap();
        assert_eq!(read_until_closed(socket).await, b"");
    }
}

#[tokio::test]
async fn newer_connection_replaces_the_older_one() {
    let a = TestServerConfig::new(1).start().await;

    let older = connect_as_peer(&a, RAFT).await;
    let newer = connect_as_peer(&a, RAFT).await;

    assert_eq!(read_until_closed(older).await, b"");
    drop(newer);
}
