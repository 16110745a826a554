//! Runs a single etcd server, and calls its lock service over gRPC as etcd's own clients do.

use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use h2::client::SendRequest;
use hyper::Request;
use prost::Message;
use tokio::net::TcpStream;

use crate::http_client::{BlockingConnection, request};
use crate::lock_handoff::QueuedLock;
use crate::server_process::{Ports, Product, create_server_dir};

const START_DEADLINE: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Longer than any measurement, so that no lease needs a renewal.
const LEASE_TTL_SECONDS: i64 = 3600;
/// A gRPC message starts with a compression flag (1 byte) and its length (4 bytes).
const FRAME_HEADER_BYTES: usize = 5;

/// A running etcd server. Dropping it kills the process and removes its data.
pub(crate) struct Etcd {
    child: Child,
    addr: SocketAddr,
    dir: PathBuf,
}

impl Etcd {
    /// Starts a server in a new directory under `parent`, and waits until it is healthy.
    pub(crate) fn start(binary: &Path, parent: &Path) -> Result<Self> {
        let (ports, dir) = (Ports::free()?, create_server_dir(parent, Product::Etcd)?);
        let [client, peer] = [ports.http, ports.server].map(|port| format!("http://127.0.0.1:{port}"));
        let child = Command::new(binary)
            .args([
                "--listen-client-urls",
                &client,
                "--advertise-client-urls",
                &client,
            ])
            .args([
                "--listen-peer-urls",
                &peer,
                "--initial-advertise-peer-urls",
                &peer,
            ])
            .arg(format!("--initial-cluster=default={peer}"))
            .arg("--data-dir")
            .arg(dir.join("data"))
            .stdin(Stdio::null())
            .stderr(File::create(dir.join("log"))?)
            .spawn()
            .with_context(|| format!("failed to start {}", binary.display()))?;
        let addr = SocketAddr::from((Ipv4Addr::LOCALHOST, ports.http));
        let (etcd, started) = (Self { child, addr, dir }, Instant::now());
        let is_healthy = || -> Result<bool> {
            let mut connection = BlockingConnection::open(addr)?;
            Ok(connection.round_trip(&request("GET", "/health", b""))?.status == 200)
        };
        while !is_healthy().unwrap_or(false) {
            ensure!(
                started.elapsed() < START_DEADLINE,
                "timed out waiting for etcd to start"
            );
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(etcd)
    }

    pub(crate) fn addr(&self) -> SocketAddr {
        self.addr
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        // `drop` cannot return errors. At worst, the directory remains under the one chosen with `--dir`.
        let _ = self.child.kill();
        let _ = self.child.wait();
        let _ = fs::remove_dir_all(&self.dir);
    }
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

/// One client of an etcd lock, with its own connection and lease.
pub(crate) struct EtcdLock {
    sender: SendRequest<Bytes>,
    request: LockRequest,
    /// The key that proves ownership while the lock is held.
    owner_key: Bytes,
}

impl EtcdLock {
    pub(crate) async fn connect(addr: SocketAddr, name: &str) -> Result<Self> {
        let stream = TcpStream::connect(addr).await?;
        stream.set_nodelay(true)?;
        let (mut sender, connection) = h2::client::handshake(stream).await?;
        tokio::spawn(connection);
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
