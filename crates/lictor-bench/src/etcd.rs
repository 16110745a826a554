//! Configures a single etcd server, and calls its KV and lock services over gRPC as etcd's own clients do.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use h2::client::SendRequest;
use hyper::Request;
use prost::Message;
use tokio::net::TcpStream;

use crate::lock_handoff::QueuedLock;

/// The default quota of 2 GiB is too small for the large values. Without compaction, it has to cover all of
/// their versions.
const BACKEND_QUOTA_BYTES: u64 = 64 << 30;
/// Longer than any measurement, so that no lease needs a renewal.
const LEASE_TTL_SECONDS: i64 = 3600;
/// A gRPC message starts with a compression flag (1 byte) and its length (4 bytes).
const FRAME_HEADER_BYTES: usize = 5;

/// Returns the arguments of a single-member cluster on loopback.
pub(crate) fn command_line(client_port: u16, peer_port: u16, data_dir: &Path) -> Vec<String> {
    let [client, peer] = [client_port, peer_port].map(|port| format!("http://127.0.0.1:{port}"));
    vec![
        format!("--data-dir={}", data_dir.display()),
        format!("--listen-client-urls={client}"),
        format!("--advertise-client-urls={client}"),
        format!("--listen-peer-urls={peer}"),
        format!("--initial-advertise-peer-urls={peer}"),
        format!("--initial-cluster=default={peer}"),
        format!("--quota-backend-bytes={BACKEND_QUOTA_BYTES}"),
    ]
}

#[derive(Message)]
struct PutRequest {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

#[derive(Message)]
struct RangeRequest {
    #[prost(string, tag = "1")]
    key: String,
}

#[derive(Message)]
struct RangeResponse {
    #[prost(message, repeated, tag = "2")]
    kvs: Vec<KeyValue>,
}

#[derive(Message)]
struct KeyValue {
    #[prost(bytes = "bytes", tag = "5")]
    value: Bytes,
}

#[derive(Message)]
struct LeaseGrantRequest {
    #[prost(int64, tag = "1")]
    ttl: i64,
}

#[derive(Message)]
struct LeaseGrantResponse {
    #[prost(int64, tag = "2")]
    id: i64,
}

#[derive(Message)]
struct LockRequest {
    #[prost(bytes = "bytes", tag = "1")]
    name: Bytes,
    #[prost(int64, tag = "2")]
    lease: i64,
}

#[derive(Message)]
struct LockResponse {
    #[prost(bytes = "bytes", tag = "2")]
    key: Bytes,
}

#[derive(Message)]
struct UnlockRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
}

/// A client of etcd's KV service, with its own connection.
pub(crate) struct EtcdKv(SendRequest<Bytes>);

impl EtcdKv {
    pub(crate) async fn connect(addr: SocketAddr) -> Result<Self> {
        Ok(Self(connect(addr).await?))
    }

    pub(crate) async fn put(&mut self, key: &str, value: &[u8]) -> Result<()> {
        let (key, value) = (key.to_owned(), value.to_vec());
        call(&mut self.0, "etcdserverpb.KV/Put", &PutRequest { key, value }).await
    }

    /// Returns the value of `key`, read linearizably. A missing key is an error.
    pub(crate) async fn get(&mut self, key: &str) -> Result<Bytes> {
        let range = RangeRequest { key: key.to_owned() };
        let mut found: RangeResponse = call(&mut self.0, "etcdserverpb.KV/Range", &range).await?;
        Ok(found.kvs.pop().context("the key does not exist")?.value)
    }
}

/// One client of an etcd lock, with its own connection and lease.
pub(crate) struct EtcdLock {
    sender: SendRequest<Bytes>,
    request: LockRequest,
    /// The key that proves ownership while the lock is held.
    owner_key: Bytes,
}

impl EtcdLock {
    pub(crate) async fn connect(addr: SocketAddr, name: &str) -> Result<Self> {
        let mut sender = connect(addr).await?;
        let grant = LeaseGrantRequest {
            ttl: LEASE_TTL_SECONDS,
        };
        let lease: LeaseGrantResponse = call(&mut sender, "etcdserverpb.Lease/LeaseGrant", &grant).await?;
        Ok(Self {
            sender,
            request: LockRequest {
                name: name.to_owned().into(),
                lease: lease.id,
            },
            owner_key: Bytes::new(),
        })
    }
}

impl QueuedLock for EtcdLock {
    async fn acquire(&mut self) -> Result<()> {
        let granted: LockResponse = call(&mut self.sender, "v3lockpb.Lock/Lock", &self.request).await?;
        self.owner_key = granted.key;
        Ok(())
    }

    async fn release(&mut self) -> Result<()> {
        let key = std::mem::take(&mut self.owner_key);
        call(&mut self.sender, "v3lockpb.Lock/Unlock", &UnlockRequest { key }).await
    }
}

async fn connect(addr: SocketAddr) -> Result<SendRequest<Bytes>> {
    let stream = TcpStream::connect(addr).await?;
    stream.set_nodelay(true)?;
    let (sender, connection) = h2::client::handshake(stream).await?;
    tokio::spawn(connection);
    Ok(sender)
}

/// Makes a unary gRPC call. A failed call has no response message.
async fn call<R: Message + Default>(
    sender: &mut SendRequest<Bytes>,
    method: &str,
    message: &impl Message,
) -> Result<R> {
    let mut frame = BytesMut::new();
    frame.put_u8(0);
    frame.put_u32(u32::try_from(message.encoded_len())?);
    message.encode(&mut frame)?;
    let head = Request::post(format!("http://etcd/{method}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(())?;
    std::future::poll_fn(|cx| sender.poll_ready(cx)).await?;
    let (response, mut upload) = sender.send_request(head, false)?;
    upload.send_data(frame.freeze(), true)?;
    let (head, mut body) = response.await?.into_parts();
    let mut received = BytesMut::new();
    while let Some(data) = body.data().await.transpose()? {
        body.flow_control().release_capacity(data.len())?;
        received.extend_from_slice(&data);
    }
    ensure!(
        received.len() >= FRAME_HEADER_BYTES,
        "etcd rejected {method}: {:?}",
        head.headers.get("grpc-message")
    );
    received.advance(FRAME_HEADER_BYTES);
    Ok(R::decode(received)?)
}
