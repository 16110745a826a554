//! Tests cluster key rotation while servers are connected.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use lictor_peer::{Peers, RpcError, Security, SecurityError};
use lictor_proto::RaftId;
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use crate::test_server::{DELAYED, ECHO, HandlerEvent, NEVER, TEST_TIMEOUT, TestServer, TestServerConfig};

fn key(byte: u8) -> Vec<u8> {
    vec![byte; 32]
}

fn keyring_security(keys: &[u8]) -> Security {
    let keys: Vec<_> = keys.iter().map(|byte| key(*byte)).collect();
    Security::keyring(&keys, |_| Ok(())).unwrap()
}

/// Replaces a server's keyring with `keys`, primary first.
fn set_keys(peers: &Peers, keys: &[u8]) {
    let keys = keys.iter().map(|byte| key(*byte)).collect();
    peers
        .update_keys::<SecurityError>(|current| {
            *current = keys;
            Ok(())
        })
        .unwrap();
}

/// Spawns a task that sends an RPC.
fn spawn_rpc(from: &TestServer, to: RaftId, kind: u16) -> JoinHandle<Result<Bytes, RpcError>> {
    let peers = from.peers.clone();
    tokio::spawn(async move {
        let deadline = Instant::now() + TEST_TIMEOUT;
        peers.call(to, kind, Bytes::from_static(b"call"), deadline).await
    })
}

#[tokio::test]
async fn key_rotation_loses_no_rpcs() {
    let a = TestServerConfig::secured(1, keyring_security(&[1])).start().await;
    let mut b = TestServerConfig::secured(2, keyring_security(&[1])).start().await;
    a.connect_to(&b);
    assert_eq!(a.call(b.id, ECHO, b"one").await.unwrap(), "one");
    let slow = spawn_rpc(&a, b.id, DELAYED);
    b.event(|event| (event == HandlerEvent::RpcStarted(DELAYED)).then_some(()))
        .await;

    for keys in [&[1, 2], &[2, 1]] {
        set_keys(&a.peers, keys);
        set_keys(&b.peers, keys);
    }
    // The in-flight RPC completes on the old connection before the client reconnects.
    let next = spawn_rpc(&a, b.id, ECHO);
    b.handler.release_delayed.notify_one();
    assert_eq!(slow.await.unwrap().unwrap(), "call");
    assert_eq!(next.await.unwrap().unwrap(), "call");
    set_keys(&a.peers, &[2]);
    set_keys(&b.peers, &[2]);

    assert_eq!(a.call_until_reached(b.id).await, "there?");
    assert_eq!((a.peers.key_epoch(), a.peers.keys()), (1, Some(vec![key(2)])));
}

#[tokio::test]
async fn slow_rpc_does_not_block_others_during_key_rotation() {
    let a = TestServerConfig::secured(1, keyring_security(&[1])).start().await;
    let mut b = TestServerConfig::secured(2, keyring_security(&[1])).start().await;
    a.connect_to(&b);
    let slow = spawn_rpc(&a, b.id, DELAYED);
    b.event(|event| (event == HandlerEvent::RpcStarted(DELAYED)).then_some(()))
        .await;
    for keys in [&[1, 2], &[2, 1]] {
        set_keys(&a.peers, keys);
        set_keys(&b.peers, keys);
    }

    assert_eq!(a.call(b.id, ECHO, b"meanwhile").await.unwrap(), "meanwhile");

    b.handler.release_delayed.notify_one();
    assert_eq!(slow.await.unwrap().unwrap(), "call");
    set_keys(&a.peers, &[2]);
    set_keys(&b.peers, &[2]);
    assert_eq!(a.call_until_reached(b.id).await, "there?");
}

#[tokio::test]
async fn peer_with_only_a_removed_key_is_disconnected_and_rejected() {
    let a = TestServerConfig::secured(1, keyring_security(&[1])).start().await;
    let mut b = TestServerConfig::secured(2, keyring_security(&[1, 2]))
        .start()
        .await;
    a.connect_to(&b);
    assert_eq!(a.call(b.id, ECHO, b"in").await.unwrap(), "in");
    let pending = spawn_rpc(&a, b.id, NEVER);
    b.event(|event| (event == HandlerEvent::RpcStarted(NEVER)).then_some(()))
        .await;

    set_keys(&b.peers, &[2]);

    let lost = pending.await.unwrap();
    assert!(matches!(lost, Err(RpcError::OutcomeUnknown(_))), "{lost:?}");
    let text = a.expect_rejection(b.address).await;
    assert_eq!(text, "the peer uses a different cluster key");
}

/// Each server presents its own primary key, which is also in the other server's keyring.
#[tokio::test]
async fn servers_with_different_primary_keys_can_connect() {
    let a = TestServerConfig::secured(1, keyring_security(&[1, 2]))
        .start()
        .await;
    let b = TestServerConfig::secured(2, keyring_security(&[2, 1]))
        .start()
        .await;
    a.connect_to(&b);
    b.connect_to(&a);

    assert_eq!(a.call(b.id, ECHO, b"one").await.unwrap(), "one");
    assert_eq!(b.call(a.id, ECHO, b"two").await.unwrap(), "two");
    assert_ne!(a.peers.keyring_hash(), b.peers.keyring_hash());
}

#[tokio::test]
async fn keyring_is_unchanged_if_persisting_fails() {
    let persisted = Arc::new(Mutex::new(Vec::new()));
    let disk = Arc::clone(&persisted);
    let security = Security::keyring(&[key(1)], move |keys| {
        if keys.len() > 2 {
            return Err(std::io::ErrorKind::StorageFull.into());
        }
        *disk.lock() = keys.to_vec();
        Ok(())
    });
    let a = TestServerConfig::secured(1, security.unwrap()).start().await;
    let change = |keys: &[u8]| {
        let keys: Vec<_> = keys.iter().map(|byte| key(*byte)).collect();
        a.peers.update_keys::<SecurityError>(|current| {
            *current = keys;
            Ok(())
        })
    };

    assert!(matches!(change(&[1, 2, 3]), Err(SecurityError::PersistFailed(_))));
    assert!(matches!(change(&[]), Err(SecurityError::KeyCount { .. })));
    assert_eq!(a.peers.keys(), Some(vec![key(1)]));
    assert!(change(&[2, 1]).is_ok());

    assert_eq!(*persisted.lock(), [key(2), key(1)]);
    assert_eq!(a.peers.keys(), Some(vec![key(2), key(1)]));
}
