//! Configures etcd servers, and builds the requests of etcd's gRPC API. Each message type has only the fields that
//! the benchmark uses.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context, Result};
use prost::Message;

use crate::grpc_codec::request;
use crate::http_client::{Connection, Protocol};
use crate::lock_handoff::QueuedLock;
use crate::server_process::Ports;

/// The rule of etcd's tuning guide, for a round-trip time of 10 ms: a heartbeat per round trip, and an election timeout of
/// ten round trips. The guide names no minimum, and counts disk latency as part of a round trip.
pub(crate) const TUNED_FLAGS: [&str; 2] = ["--heartbeat-interval=10", "--election-timeout=100"];
/// The default quota of 2 GiB is too small for the large values.
const BACKEND_QUOTA_BYTES: u64 = 64 << 30;
/// The `target` of a comparison with a key's creation revision.
const COMPARE_CREATE: i32 = 1;

/// Returns the arguments of a server on loopback. `members` is empty for a single server, and includes `own` otherwise.
pub(crate) fn command_line(own: Ports, members: &[Ports], data_dir: &Path, is_tuned: bool) -> Vec<String> {
    let url = |port: u16| format!("http://127.0.0.1:{port}");
    let members = if members.is_empty() { &[own] } else { members };
    let member = |ports: &Ports| format!("bench-{}={}", ports.server, url(ports.server));
    let members: Vec<String> = members.iter().map(member).collect();
    let mut arguments = vec![
        format!("--name=bench-{}", own.server),
        format!("--data-dir={}", data_dir.display()),
        format!("--listen-client-urls={}", url(own.http)),
        format!("--advertise-client-urls={}", url(own.http)),
        format!("--listen-peer-urls={}", url(own.server)),
        format!("--initial-advertise-peer-urls={}", url(own.server)),
        format!("--initial-cluster={}", members.join(",")),
        format!("--quota-backend-bytes={BACKEND_QUOTA_BYTES}"),
    ];
    if is_tuned {
        arguments.extend(TUNED_FLAGS.map(str::to_owned));
    }
    arguments
}

#[derive(Message)]
struct PutRequest {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
    #[prost(int64, tag = "3")]
    lease: i64,
}

/// Also serves as `DeleteRangeRequest`, `WatchCreateRequest` and `UnlockRequest`, which start with the same key.
#[derive(Message)]
struct RangeRequest {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(string, tag = "2")]
    range_end: String,
    #[prost(bool, tag = "7")]
    serializable: bool,
}

#[derive(Message)]
struct RangeResponse {
    #[prost(message, repeated, tag = "2")]
    kvs: Vec<KeyValue>,
}

/// A `RangeResponse` whose entries are skipped instead of decoded.
#[derive(Message)]
struct RangeCount {
    #[prost(uint64, tag = "4")]
    count: u64,
}

#[derive(Message)]
struct KeyValue {
    #[prost(bytes = "vec", tag = "5")]
    value: Vec<u8>,
}

#[derive(Message)]
struct TxnRequest {
    #[prost(message, repeated, tag = "1")]
    compare: Vec<Compare>,
    #[prost(message, repeated, tag = "2")]
    success: Vec<RequestOp>,
}

#[derive(Message)]
struct Compare {
    #[prost(int32, tag = "2")]
    target: i32,
    #[prost(string, tag = "3")]
    key: String,
    #[prost(int64, optional, tag = "5")]
    create_revision: Option<i64>,
}

#[derive(Message)]
struct RequestOp {
    #[prost(message, optional, tag = "2")]
    put: Option<PutRequest>,
}

#[derive(Message)]
struct WatchRequest {
    #[prost(message, optional, tag = "1")]
    create: Option<RangeRequest>,
}

/// A response whose result is the integer after its header. See [`result`].
#[derive(Message)]
struct IntegerResponse {
    #[prost(int64, tag = "2")]
    result: i64,
}

#[derive(Message)]
struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    #[prost(uint64, tag = "4")]
    leader: u64,
}

#[derive(Message)]
struct ResponseHeader {
    #[prost(uint64, tag = "2")]
    member_id: u64,
}

#[derive(Message)]
struct LockRequest {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(int64, tag = "2")]
    lease: i64,
}

#[derive(Message)]
struct LockResponse {
    #[prost(string, tag = "2")]
    key: String,
}

fn single(key: String) -> RangeRequest {
    RangeRequest {
        key,
        ..RangeRequest::default()
    }
}

pub(crate) fn put(key: String, value: Vec<u8>) -> Vec<u8> {
    request("/etcdserverpb.KV/Put", &PutRequest { key, value, lease: 0 })
}

/// Returns a read of one key. It is linearizable unless `serializable` is set.
pub(crate) fn get(key: String, serializable: bool) -> Vec<u8> {
    request(
        "/etcdserverpb.KV/Range",
        &RangeRequest {
            serializable,
            ..single(key)
        },
    )
}

/// Returns a linearizable read of all keys under `prefix`, which must end with a slash.
pub(crate) fn list(prefix: &str) -> Vec<u8> {
    // The character `0` follows the slash in ASCII.
    let range_end = format!("{}0", prefix.trim_end_matches('/'));
    request(
        "/etcdserverpb.KV/Range",
        &RangeRequest {
            range_end,
            ..single(prefix.to_owned())
        },
    )
}

pub(crate) fn delete(key: String) -> Vec<u8> {
    request("/etcdserverpb.KV/DeleteRange", &single(key))
}

/// Returns a transaction that writes all `entries`, whose keys must be distinct.
pub(crate) fn put_all(entries: impl Iterator<Item = (String, Vec<u8>)>) -> Vec<u8> {
    let puts = entries.map(|(key, value)| PutRequest { key, value, lease: 0 });
    txn(Vec::new(), puts)
}

/// Returns a transaction that creates `key` under `lease`, unless the key exists.
pub(crate) fn acquire(key: String, lease: i64) -> Vec<u8> {
    let is_absent = Compare {
        target: COMPARE_CREATE,
        key: key.clone(),
        create_revision: Some(0),
    };
    let value = b"holder".to_vec();
    txn(vec![is_absent], std::iter::once(PutRequest { key, value, lease }))
}

fn txn(compare: Vec<Compare>, puts: impl Iterator<Item = PutRequest>) -> Vec<u8> {
    let success = puts.map(|put| RequestOp { put: Some(put) }).collect();
    request("/etcdserverpb.KV/Txn", &TxnRequest { compare, success })
}

/// Returns a call of the lease service. `argument` is the TTL in seconds for `LeaseGrant`, and the lease's ID for
/// `LeaseKeepAlive` and `LeaseRevoke`.
pub(crate) fn lease(method: &str, argument: i64) -> Vec<u8> {
    request(&format!("/etcdserverpb.Lease/{method}"), &argument)
}

/// Returns a call whose first response confirms the watch. Each later response reports a change of `key`.
pub(crate) fn watch(key: String) -> Vec<u8> {
    request(
        "/etcdserverpb.Watch/Watch",
        &WatchRequest {
            create: Some(single(key)),
        },
    )
}

pub(crate) fn status() -> Vec<u8> {
    request("/etcdserverpb.Maintenance/Status", &())
}

/// Returns whether the server that sent this response to [`status`] is the leader.
pub(crate) fn is_leader(response: &[u8]) -> Result<bool> {
    let status = StatusResponse::decode(response)?;
    Ok(status
        .header
        .is_some_and(|header| header.member_id == status.leader))
}

/// Returns the ID of a granted or renewed lease, the number of deleted keys, or 1 for a successful transaction.
pub(crate) fn result(response: &[u8]) -> Result<i64> {
    Ok(IntegerResponse::decode(response)?.result)
}

/// Returns the number of keys in a response to [`get`] or [`list`].
pub(crate) fn count(response: &[u8]) -> Result<usize> {
    Ok(usize::try_from(RangeCount::decode(response)?.count)?)
}

/// Returns the value in a response to [`get`]. A missing key is an error.
pub(crate) fn value(response: &[u8]) -> Result<Vec<u8>> {
    let entry = RangeResponse::decode(response)?.kvs.pop();
    Ok(entry.context("the key does not exist")?.value)
}

/// One client of etcd's lock service, with its own connection and lease.
pub(crate) struct EtcdLock {
    connection: Connection,
    acquire: Vec<u8>,
    /// The key that proves ownership while the lock is held.
    owner_key: String,
}

impl EtcdLock {
    pub(crate) async fn connect(addr: SocketAddr, name: String, lease: String) -> Result<Self> {
        let lease = lease.parse()?;
        Ok(Self {
            connection: Connection::open(addr).await?.with_protocol(Protocol::Grpc),
            acquire: request("/v3lockpb.Lock/Lock", &LockRequest { name, lease }),
            owner_key: String::new(),
        })
    }
}

impl QueuedLock for EtcdLock {
    async fn acquire(&mut self) -> Result<()> {
        let response = self.connection.round_trip(&self.acquire).await?;
        self.owner_key = LockResponse::decode(response.body)?.key;
        Ok(())
    }

    async fn release(&mut self) -> Result<()> {
        let unlock = request(
            "/v3lockpb.Lock/Unlock",
            &single(std::mem::take(&mut self.owner_key)),
        );
        self.connection.round_trip(&unlock).await?;
        Ok(())
    }
}
