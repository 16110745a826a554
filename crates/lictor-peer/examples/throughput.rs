//! Measures the throughput of the peer transport between two servers in one process, over loopback, both in
//! plaintext and with a cluster key. Reports small Raft messages per second in one direction, and RPCs per
//! second with 64 in flight.
//!
//! ```sh
//! cargo run --release -p lictor-peer --example throughput
//! ```

#![expect(
    clippy::print_stdout,
    clippy::cast_precision_loss,
    reason = "this benchmark prints approximate rates to stdout"
)]

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt as _};
use lictor_peer::{
    AdmitError, BulkStream, ClusterId, Config, Handler, Identity, Limits, Peers, RemotePeer, RpcError,
    Security,
};
use lictor_proto::RaftId;
use tokio::net::TcpListener;
use uuid::Uuid;

const MESSAGES: usize = 500_000;
const CALLERS: usize = 64;
const CALLS_PER_CALLER: usize = 2_000;
const BODY: &[u8] = &[7; 128];

/// Counts Raft messages and echoes RPCs.
#[derive(Default)]
struct CountingHandler {
    messages: AtomicUsize,
}

impl Handler for CountingHandler {
    fn admit(&self, _: &RemotePeer) -> Result<(), AdmitError> {
        Ok(())
    }

    fn on_raft_message(&self, _: RaftId, _: Bytes) {
        self.messages.fetch_add(1, Relaxed);
    }

    fn on_rpc(&self, _: &Arc<RemotePeer>, _: u16, body: Bytes) -> BoxFuture<'static, Bytes> {
        std::future::ready(body).boxed()
    }

    fn on_bulk_stream(&self, _: &Arc<RemotePeer>, _: u16, _: Bytes, _: BulkStream) -> BoxFuture<'static, ()> {
        std::future::ready(()).boxed()
    }

    fn on_connected(&self, _: RaftId) {}

    fn on_unreachable(&self, _: RaftId) {}
}

async fn start(id: u64, security: Security) -> Result<(Peers, Arc<CountingHandler>, String), Box<dyn Error>> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    let config = Config {
        identity: Identity {
            node_id: Uuid::new_v4(),
            raft_id: RaftId(id),
            name: format!("lictor-{id}"),
            address: address.clone(),
            datacenter: "dc1".to_owned(),
            version: "0".to_owned(),
        },
        cluster: Some(ClusterId(Uuid::from_u128(1))),
        security,
        limits: Limits::default(),
    };
    let counter = Arc::new(CountingHandler::default());
    let peers = Peers::new(config, Arc::clone(&counter) as Arc<dyn Handler>);
    peers.serve(listener);
    Ok((peers, counter, address))
}

async fn call(peers: &Peers) -> Result<Bytes, RpcError> {
    let deadline = Instant::now() + Duration::from_secs(10);
    peers.call(RaftId(2), 1, Bytes::from_static(BODY), deadline).await
}

async fn measure(name: &str, security: Security) -> Result<(), Box<dyn Error>> {
    let (a, _, _) = start(1, security.clone()).await?;
    let (b, counter, address) = start(2, security).await?;
    a.set_address(RaftId(2), &address);
    call(&a).await?;

    let started = Instant::now();
    for _ in 0..MESSAGES {
        while a.send_raft(RaftId(2), true, Bytes::from_static(BODY)).is_err() {
            tokio::task::yield_now().await;
        }
    }
    while counter.messages.load(Relaxed) < MESSAGES {
        tokio::task::yield_now().await;
    }
    let raft = MESSAGES as f64 / started.elapsed().as_secs_f64();

    let started = Instant::now();
    let callers: Vec<_> = (0..CALLERS)
        .map(|_| {
            let peers = a.clone();
            tokio::spawn(async move {
                for _ in 0..CALLS_PER_CALLER {
                    call(&peers).await?;
                }
                Ok::<_, RpcError>(())
            })
        })
        .collect();
    for caller in callers {
        caller.await??;
    }
    let calls = (CALLERS * CALLS_PER_CALLER) as f64 / started.elapsed().as_secs_f64();
    println!("{name}: {raft:.0} Raft messages/s, {calls:.0} RPCs/s");
    a.stop().await;
    b.stop().await;
    Ok(())
}

#[tokio::main(worker_threads = 2)]
async fn main() -> Result<(), Box<dyn Error>> {
    measure("plaintext", Security::plaintext()).await?;
    measure("cluster key", Security::cluster_key(&[1; 32])?).await
}
