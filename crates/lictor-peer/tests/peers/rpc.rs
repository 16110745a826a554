//! Tests RPC deadlines, cancellation, and the outcome reported when a connection closes.

use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_peer::{Limits, NotSentReason, ResponseLost, RpcError, Security};
use lictor_proto::RaftId;

use crate::test_server::{DELAYED, ECHO, HandlerEvent, NEVER, OVERSIZED, TestServer, TestServerConfig};

async fn connected_pair() -> (TestServer, TestServer) {
    let (a, b) = (
        TestServerConfig::new(1).start().await,
        TestServerConfig::new(2).start().await,
    );
    a.connect_to(&b);
    (a, b)
}

fn rpc_started(kind: u16) -> impl Fn(HandlerEvent) -> Option<()> {
    move |event| (event == HandlerEvent::RpcStarted(kind)).then_some(())
}

fn dropped() -> impl Fn(HandlerEvent) -> Option<()> {
    |event| (event == HandlerEvent::Dropped).then_some(())
}

#[tokio::test]
async fn concurrent_rpcs_each_get_their_own_response() {
    let (a, b) = connected_pair().await;
    let deadline = Instant::now() + crate::test_server::TEST_TIMEOUT;

    let calls = (0..2000u32).map(|number| {
        let body = Bytes::from(vec![number.to_le_bytes()[0]; number as usize * 10]);
        let peers = a.peers.clone();
        async move { (peers.call(b.id, ECHO, body.clone(), deadline).await, body) }
    });

    for (response, body) in futures_util::future::join_all(calls).await {
        assert_eq!(response.unwrap(), body);
    }
}

#[tokio::test]
async fn rpc_timeout_aborts_the_handler_and_reports_unknown_outcome() {
    let (a, mut b) = connected_pair().await;
    a.call(b.id, ECHO, b"connected").await.unwrap();

    let deadline = Instant::now() + Duration::from_secs(1);
    let error = a
        .peers
        .call(b.id, NEVER, Bytes::new(), deadline)
        .await
        .unwrap_err();

    assert_eq!(error, RpcError::OutcomeUnknown(ResponseLost::Timeout));
    b.event(dropped()).await;
}

#[tokio::test]
async fn rpc_that_times_out_in_the_queue_is_not_sent() {
    let a = TestServerConfig::new(1).start().await;
    // The kernel completes the TCP handshake through the listen backlog, but the listener never responds.
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peer = RaftId(9);
    a.peers
        .set_address(peer, &silent.local_addr().unwrap().to_string());

    let deadline = Instant::now() + Duration::from_millis(100);
    let error = a
        .peers
        .call(peer, ECHO, Bytes::new(), deadline)
        .await
        .unwrap_err();

    assert_eq!(error, RpcError::NotSent(NotSentReason::Timeout));
}

#[tokio::test]
async fn dropping_an_rpc_cancels_its_handler() {
    let (a, mut b) = connected_pair().await;

    let call = {
        let peers = a.peers.clone();
        let deadline = Instant::now() + crate::test_server::TEST_TIMEOUT;
        tokio::spawn(async move { peers.call(RaftId(2), NEVER, Bytes::new(), deadline).await })
    };
    b.event(rpc_started(NEVER)).await;
    call.abort();

    b.event(dropped()).await;
}

#[tokio::test]
async fn disconnect_after_sending_reports_unknown_outcome() {
    let (a, mut b) = connected_pair().await;

    let peers = a.peers.clone();
    let deadline = Instant::now() + crate::test_server::TEST_TIMEOUT;
    let call = tokio::spawn(async move { peers.call(RaftId(2), NEVER, Bytes::new(), deadline).await });
    b.event(rpc_started(NEVER)).await;
    b.peers.stop().await;

    let error = call.await.unwrap().unwrap_err();
    assert!(
        matches!(error, RpcError::OutcomeUnknown(ResponseLost::Connection(_))),
        "{error:?}"
    );
}

/// A graceful shutdown leaves no outcome unknown: each caller gets a response or can safely retry on another
/// server.
#[tokio::test]
async fn shutdown_completes_running_rpcs_and_rejects_later_ones() {
    for security in [Security::plaintext(), Security::cluster_key(&[7; 32]).unwrap()] {
        let config = |id| TestServerConfig::secured(id, security.clone());
        let (a, mut b) = (config(1).start().await, config(2).start().await);
        a.connect_to(&b);
        let deadline = Instant::now() + crate::test_server::TEST_TIMEOUT;
        let call = |kind, body: &'static [u8]| {
            let peers = a.peers.clone();
            tokio::spawn(async move {
                peers
                    .call(RaftId(2), kind, Bytes::from_static(body), deadline)
                    .await
            })
        };
        let first = call(DELAYED, b"taken");
        b.event(rpc_started(DELAYED)).await;

        let stop = {
            let peers = b.peers.clone();
            tokio::spawn(async move { peers.stop().await })
        };
        let late: Vec<_> = (0..20).map(|_| call(ECHO, b"late")).collect();
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        b.handler.release_delayed.notify_one();

        assert_eq!(first.await.unwrap().unwrap(), "taken");
        for call in late {
            let response = call.await.unwrap();
            assert!(
                !matches!(response, Err(RpcError::OutcomeUnknown(_))),
                "{response:?}"
            );
        }
        stop.await.unwrap();
    }
}

#[tokio::test]
async fn rpc_to_unreachable_or_unknown_peer_is_not_sent() {
    let (a, b) = connected_pair().await;
    a.call(b.id, ECHO, b"connected").await.unwrap();
    b.peers.stop().await;
    // Until the client detects the disconnect, an RPC may be written and have an unknown outcome. After that,
    // RPCs fail immediately.
    let error = loop {
        match a.call(b.id, ECHO, b"x").await {
            Err(RpcError::NotSent(error)) => break error,
            Err(RpcError::OutcomeUnknown(_)) => {}
            Ok(response) => panic!("received a response from a stopped server: {response:?}"),
        }
    };
    assert!(matches!(error, NotSentReason::Unreachable(_)), "{error:?}");

    a.peers.remove(b.id);
    let unknown = a.call(b.id, ECHO, b"x").await.unwrap_err();
    assert_eq!(unknown, RpcError::NotSent(NotSentReason::UnknownPeer));
}

#[tokio::test]
async fn oversized_requests_and_responses_are_rejected() {
    let (a, b) = connected_pair().await;
    let deadline = Instant::now() + crate::test_server::TEST_TIMEOUT;
    let body = Bytes::from(vec![0; Limits::default().rpc_max_bytes + 1]);

    let call = a.peers.call(b.id, ECHO, body, deadline).await.unwrap_err();
    let response = a.call(b.id, OVERSIZED, b"").await.unwrap_err();

    assert!(matches!(call, RpcError::NotSent(NotSentReason::TooLarge { .. })));
    assert_eq!(response, RpcError::OutcomeUnknown(ResponseLost::ResponseTooLarge));
    assert_eq!(a.call(b.id, ECHO, b"still there").await.unwrap(), "still there");
}

#[tokio::test]
async fn rpcs_over_the_limit_are_rejected_as_not_sent() {
    let limits = Limits {
        inflight_rpcs_max: 2,
        ..Limits::default()
    };
    let (mut config, mut other_config) = (TestServerConfig::new(1), TestServerConfig::new(2));
    (config.limits, other_config.limits) = (limits.clone(), limits);
    let (a, mut b) = (config.start().await, other_config.start().await);
    a.connect_to(&b);
    let deadline = Instant::now() + crate::test_server::TEST_TIMEOUT;
    let call = || {
        let peers = a.peers.clone();
        tokio::spawn(async move { peers.call(RaftId(2), NEVER, Bytes::new(), deadline).await })
    };

    // Two RPCs run on the peer, and two more fill the local queue.
    let running = [call(), call()];
    b.event(rpc_started(NEVER)).await;
    b.event(rpc_started(NEVER)).await;
    let waiting = [call(), call()];
    let refused = loop {
        tokio::task::yield_now().await;
        let short = Instant::now() + Duration::from_millis(50);
        match a.peers.call(b.id, ECHO, Bytes::new(), short).await {
            Err(RpcError::NotSent(NotSentReason::Timeout)) => {}
            other => break other,
        }
    };

    assert_eq!(refused, Err(RpcError::NotSent(NotSentReason::Busy)));
    running
        .iter()
        .chain(&waiting)
        .for_each(tokio::task::JoinHandle::abort);
}

#[tokio::test]
async fn reconnects_to_a_peer_at_its_new_address() {
    let (a, b) = connected_pair().await;
    a.call(b.id, ECHO, b"connected").await.unwrap();
    b.peers.stop().await;

    let mut restarted = TestServerConfig::new(2).start().await;
    assert_ne!(restarted.address, b.address);
    a.connect_to(&restarted);

    assert_eq!(a.call_until_reached(b.id).await, "there?");
    while a.peers.send_raft(b.id, false, "append".into()).is_err() {
        tokio::task::yield_now().await;
    }
    assert_eq!(restarted.raft_message().await.1, "append");
}

#[tokio::test]
async fn health_reports_last_contact_and_round_trip_time() {
    let (a, b) = connected_pair().await;
    assert_eq!(a.peers.health_of(RaftId(9)), None);

    a.call(b.id, ECHO, b"x").await.unwrap();
    let health = loop {
        let health = a.peers.health_of(b.id).unwrap();
        if health.round_trip.is_some() {
            break health;
        }
        tokio::task::yield_now().await;
    };

    assert!(health.connected && health.last_contact.is_some());
    assert_eq!(a.peers.health().len(), 1);
}
