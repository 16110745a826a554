//! Tests Raft streams and bulk streams.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_peer::{
    BULK_CHUNK_MAX_BYTES, BULK_HEADER_MAX_BYTES, ConnectionClass, Limits, NotSentReason, RaftSendError,
    Security,
};
use lictor_proto::RaftId;
use tokio::io::{copy, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::test_server::{ECHO, HandlerEvent, TEST_TIMEOUT, TestServer, TestServerConfig};

fn large_append() -> Bytes {
    let mut message = b"append".to_vec();
    message.resize(256 * 1024, 0);
    message.into()
}

async fn connected_pair(limits: Limits) -> (TestServer, TestServer) {
    let mut config = TestServerConfig::new(1);
    config.limits = limits;
    let (a, b) = (config.start().await, TestServerConfig::new(2).start().await);
    a.connect_to(&b);
    (a, b)
}

/// Sends large Raft messages until the transport rejects one. Returns the number queued and the error.
fn fill(a: &TestServer, to: RaftId) -> (usize, RaftSendError) {
    let message = large_append();
    let mut queued = 0;
    loop {
        match a.peers.send_raft(to, false, message.clone()) {
            Ok(()) => queued += 1,
            Err(error) => return (queued, error),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn urgent_message_overtakes_blocked_appends() {
    let (a, mut b) = connected_pair(Limits::default()).await;
    b.handler.set_gate_open(false);

    let (queued, error) = fill(&a, b.id);
    a.peers.send_raft(b.id, true, "heartbeat".into()).unwrap();

    assert_eq!(error, RaftSendError::QueueFull);
    assert_eq!(b.raft_message().await.1, "heartbeat");
    b.handler.set_gate_open(true);
    for _ in 0..queued {
        assert_eq!(b.raft_message().await.1.len(), 256 * 1024);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn full_queue_drops_messages_and_disconnect_reports_unreachable() {
    let limits = Limits {
        raft_queue_max_len: 8,
        ..Limits::default()
    };
    let (mut a, b) = connected_pair(limits).await;
    b.handler.set_gate_open(false);
    // Keep refilling the send queue until it stops draining, which means that the socket buffers are full
    // too.
    while fill(&a, b.id).0 > 0 {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    a.peers.remove(b.id);

    let lost = |event| (event == HandlerEvent::Unreachable(RaftId(2))).then_some(());
    a.event(lost).await;
    assert_eq!(
        a.peers.send_raft(b.id, true, Bytes::new()),
        Err(RaftSendError::UnknownPeer)
    );
}

#[tokio::test]
async fn messages_arrive_intact_and_in_order() {
    let (a, mut b) = connected_pair(Limits::default()).await;
    let messages: Vec<Bytes> = (0..300usize)
        .map(|number| {
            let mut message = number.to_le_bytes().to_vec();
            message.resize(8 + number * 97, 7);
            message.into()
        })
        .collect();

    for message in &messages {
        a.peers.send_raft(b.id, false, message.clone()).unwrap();
    }

    for message in messages {
        assert_eq!(b.raft_message().await, (a.id, message));
    }
}

#[tokio::test]
async fn oversized_message_is_dropped() {
    let (a, b) = connected_pair(Limits::default()).await;
    let message = Bytes::from(vec![0; Limits::default().raft_message_max_bytes + 1]);

    assert_eq!(
        a.peers.send_raft(b.id, false, message),
        Err(RaftSendError::TooLarge)
    );
}

#[tokio::test]
async fn messages_to_a_stopped_peer_are_dropped() {
    let (a, b) = connected_pair(Limits::default()).await;
    a.call(b.id, ECHO, b"connected").await.unwrap();
    b.peers.stop().await;

    while a.peers.send_raft(b.id, true, "x".into()) != Err(RaftSendError::Unreachable) {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn bulk_stream_applies_backpressure() {
    const CHUNKS: usize = 192;
    /// A generous upper bound on the chunks that the socket and TLS buffers of both sides can hold.
    const AHEAD_MAX: usize = 64;
    let key = || Security::cluster_key(&[3; 32]).unwrap();
    for security in [[Security::plaintext(), Security::plaintext()], [key(), key()]] {
        let [one, other] = security;
        let (a, mut b) = (
            TestServerConfig::secured(1, one).start().await,
            TestServerConfig::secured(2, other).start().await,
        );
        a.connect_to(&b);
        let written = Arc::new(AtomicUsize::new(0));

        let mut stream = a.peers.open_bulk_stream(b.id, 5, b"head").await.unwrap();
        let progress = Arc::clone(&written);
        let writing = tokio::spawn(async move {
            let chunk = vec![1; BULK_CHUNK_MAX_BYTES];
            for _ in 0..CHUNKS {
                stream.writer.write(&chunk).await.unwrap();
                progress.fetch_add(1, SeqCst);
            }
            stream.writer.finish().await.unwrap();
            stream.reader.read().await.unwrap()
        });
        let (kind, header, mut stream) = b.bulk.recv().await.unwrap();
        let mut read = 0;
        while let Some(chunk) = stream.reader.read().await.unwrap() {
            assert_eq!(chunk.len(), BULK_CHUNK_MAX_BYTES);
            read += 1;
            let ahead = written.load(SeqCst).saturating_sub(read);
            assert!(
                ahead <= AHEAD_MAX,
                "the writer is {ahead} chunks ahead of the reader"
            );
        }
        stream.writer.write(b"thanks").await.unwrap();

        assert_eq!((kind, &header[..], read), (5, &b"head"[..], CHUNKS));
        assert_eq!(writing.await.unwrap().unwrap(), "thanks");
        assert!(stream.reader.read().await.unwrap().is_none());
    }
}

#[tokio::test]
async fn truncated_bulk_stream_is_an_error() {
    let (a, mut b) = connected_pair(Limits::default()).await;

    let mut stream = a.peers.open_bulk_stream(b.id, 5, b"").await.unwrap();
    stream.writer.write(b"half").await.unwrap();
    drop(stream);
    let (_, _, mut stream) = b.bulk.recv().await.unwrap();

    assert_eq!(stream.reader.read().await.unwrap().unwrap(), "half");
    assert!(stream.reader.read().await.is_err());
}

#[tokio::test]
async fn bulk_stream_rejects_unknown_peer_and_oversized_header() {
    let (a, b) = connected_pair(Limits::default()).await;

    let unknown = a.peers.open_bulk_stream(RaftId(9), 5, b"").await.unwrap_err();
    let long = a
        .peers
        .open_bulk_stream(b.id, 5, &vec![0; BULK_HEADER_MAX_BYTES + 1])
        .await
        .unwrap_err();

    assert_eq!(unknown, NotSentReason::UnknownPeer);
    assert!(matches!(long, NotSentReason::TooLarge { .. }));
}

/// During a bootstrap or a join, one server learns the membership first, and dials servers that do not know it yet.
#[tokio::test]
async fn server_that_connects_before_it_is_a_member_is_treated_as_one_afterwards() {
    let config = TestServerConfig::new(2);
    let budget = config.limits.connections.clone();
    let (a, mut b) = (TestServerConfig::new(1).start().await, config.start().await);
    let await_counted = async |expected: usize| {
        let deadline = Instant::now() + TEST_TIMEOUT;
        while budget.usage(ConnectionClass::Heartbeat).open != expected {
            let usage = budget.usage(ConnectionClass::Heartbeat);
            assert!(Instant::now() < deadline, "expected {expected}: {usage:?}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    a.connect_to(&b);
    await_counted(3).await;

    // This listener never responds, so only the earlier connections can record contact.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    b.peers
        .set_address(a.id, &silent.local_addr().unwrap().to_string());

    await_counted(0).await;
    a.peers.send_raft(b.id, true, "vote".into()).unwrap();
    assert_eq!(b.raft_message().await, (a.id, "vote".into()));
    assert!(b.peers.health_of(a.id).unwrap().last_contact.is_some());
}

/// After an outage, the Raft streams must reconnect about as fast as the RPC stream. If they took a second longer, the follower
/// would miss heartbeats and start an election.
#[tokio::test]
async fn backoff_of_raft_streams_does_not_grow_with_each_ping_timeout() {
    /// The three streams reconnect four times each. After that, a growing backoff would delay the Raft streams by at least 150
    /// ms more than the RPC stream.
    const EARLY_CONNECTIONS: usize = 12;
    let millis = Duration::from_millis;
    let limits = Limits {
        ping_interval: millis(50),
        ping_timeout: millis(700),
        backoff: (millis(100), millis(500)),
        ..Limits::default()
    };
    let config = TestServerConfig {
        limits,
        ..TestServerConfig::new(1)
    };
    let (a, b) = (config.start().await, TestServerConfig::new(2).start().await);
    let relay = TcpListener::bind("127.0.0.1:0").await.unwrap();
    a.peers
        .set_address(b.id, &relay.local_addr().unwrap().to_string());

    // The three streams connect through a relay. It passes responses only for 300 ms, so their pings then time out and they
    // reconnect.
    let accept = async || {
        let (mut inbound, _) = relay.accept().await.unwrap();
        let mut outbound = TcpStream::connect(b.address).await.unwrap();
        tokio::spawn(async move {
            let _ = timeout(millis(300), copy_bidirectional(&mut inbound, &mut outbound)).await;
            copy(&mut inbound, &mut outbound).await
        });
        Instant::now()
    };
    let two_prompt_rounds = async {
        let mut accepted_at = Vec::new();
        let is_prompt = |round: &&[Instant]| round[2] - round[0] < millis(100);
        while accepted_at
            .windows(3)
            .skip(EARLY_CONNECTIONS)
            .filter(is_prompt)
            .count()
            < 2
        {
            accepted_at.push(accept().await);
        }
    };

    timeout(TEST_TIMEOUT, two_prompt_rounds)
        .await
        .expect("all streams should reconnect together");
}
