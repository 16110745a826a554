//! Repairs single values whose stored replicas are corrupt or missing, with the replicas of other servers.
//!
//! ```text
//! read, snapshot or scrub fails ──> finding ──FETCH_VALUE──> each other server, until one sends a value with the digest
//!                                      ^                          │ sent: replace the stored replica, and serve the reader
//!                                      └── the scrubber retries ──┘ not sent: the read fails
//! ```
//! The digest is part of the replicated row, so any server's replica will do, whatever its role or applied index. A repair
//! therefore needs no leader, and writes nothing to the Raft log.

pub(crate) mod scrub;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use lictor_proto::v1::{CorruptValue, ValueHealth, ValueReply, ValueRequest};
use lictor_proto::{RaftId, Sha256};
use lictor_raft::DiskStatus;
use lictor_state::{CachePolicy, KvRow, ValueError, ValueRepair};
use lictor_telemetry::{Counter, LogLimiter, MetricKind, MetricsEncoder};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::Semaphore;

use crate::clock::now;
use crate::published_state::Replica;
use crate::transport::{Transport, rpc_kind};

/// Timeout for the request to one server.
const RPC_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of values that are read for other servers at a time. Further requests wait.
const PEER_READS_MAX: usize = 8;
/// Maximum number of values that are fetched at a time. Further repairs wait.
const FETCHES_MAX: usize = 32;
/// Maximum number of corrupt values that a [`ValueHealth`] lists.
const LISTED_VALUES_MAX: usize = 1000;
/// A failing disk can have many corrupt values, so each message is logged at most once in this time.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Finds and repairs this server's corrupt values, and provides values to other servers.
#[derive(Debug)]
pub(crate) struct ValueRepairer {
    replica: Arc<Replica>,
    transport: Arc<Transport>,
    /// The corrupt values that have not been repaired, each with whether it is lost: every other server has responded
    /// that it has no replica. The scrubber removes a finding once its value is readable or deleted.
    findings: Mutex<BTreeMap<ValueId, bool>>,
    /// Set by each new finding, and cleared by the scrubber.
    has_new_finding: AtomicBool,
    /// Whether a value was repaired since the scrubber last flushed the store.
    needs_flush: AtomicBool,
    scrub: Mutex<ScrubStatus>,
    peer_reads: Semaphore,
    fetches: Semaphore,
    repaired: Counter,
    fetched_bytes: Counter,
    scrubbed_bytes: Counter,
    finding_log: LogLimiter,
    repair_log: LogLimiter,
    failure_log: LogLimiter,
}

/// Identifies a value on any server. Unlike a row, it does not keep a deleted value on disk.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct ValueId {
    key: Bytes,
    len_bytes: usize,
    sha256: [u8; 32],
}

#[derive(Debug, Default, Clone, Copy)]
struct ScrubStatus {
    is_enabled: bool,
    last_completed: Option<Instant>,
}

/// The reason why no server provided a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
enum FetchError {
    #[error("no other server has an intact replica")]
    Lost,
    #[error("no reachable server has an intact replica")]
    Unreachable,
}

impl ValueId {
    fn of(row: &KvRow) -> Self {
        Self {
            key: Bytes::copy_from_slice(row.key()),
            len_bytes: row.value().len(),
            sha256: row.value().sha256(),
        }
    }
}

impl ValueRepairer {
    pub(crate) fn new(replica: &Arc<Replica>, transport: &Arc<Transport>) -> Arc<Self> {
        Arc::new(Self {
            replica: Arc::clone(replica),
            transport: Arc::clone(transport),
            findings: Mutex::default(),
            has_new_finding: AtomicBool::new(false),
            needs_flush: AtomicBool::new(false),
            scrub: Mutex::default(),
            peer_reads: Semaphore::new(PEER_READS_MAX),
            fetches: Semaphore::new(FETCHES_MAX),
            repaired: Counter::new(),
            fetched_bytes: Counter::new(),
            scrubbed_bytes: Counter::new(),
            finding_log: LogLimiter::new(1, LOG_INTERVAL),
            repair_log: LogLimiter::new(1, LOG_INTERVAL),
            failure_log: LogLimiter::new(1, LOG_INTERVAL),
        })
    }

    /// Returns the handle for readers on blocking threads.
    pub(crate) fn blocking(self: &Arc<Self>) -> Arc<dyn ValueRepair> {
        Arc::<Self>::clone(self)
    }

    /// Returns the value of `row` from another server, and replaces the stored replica if the disk allows it. `cause`
    /// describes the corruption. Cancel safe: the scrubber completes the repair.
    pub(crate) async fn repair(&self, row: &KvRow, cause: String) -> Result<Bytes, ValueError> {
        let id = self.record_finding(row, &cause);
        let fetched = self.fetch(&id).await;
        if let Some(is_lost) = self.findings.lock().get_mut(&id) {
            *is_lost = fetched == Err(FetchError::Lost);
        }
        let stored = match &fetched {
            Ok(contents) => self.store(row, contents.clone()).await,
            Err(error) => Err(error.to_string()),
        };
        match stored {
            Ok(is_replaced) => {
                self.findings.lock().remove(&id);
                // Of concurrent repairs, only one replaces the replica.
                self.repaired.add(is_replaced.into());
                if is_replaced && let Some(suppressed) = self.repair_log.try_acquire(now()) {
                    tracing::warn!(
                        suppressed,
                        "repaired a corrupt value with an intact replica; check the disk"
                    );
                }
            }
            Err(error) => {
                if let Some(suppressed) = self.failure_log.try_acquire(now()) {
                    tracing::error!(
                        error,
                        suppressed,
                        "failed to repair a corrupt value; will retry. `lictor doctor` lists the keys"
                    );
                }
            }
        }
        fetched.map_err(|error| ValueError::Corrupt(format!("{cause}; {error}")))
    }

    /// Handles [`rpc_kind::FETCH_VALUE`]. It never asks a third server, so requests cannot form a cycle.
    pub(crate) async fn handle_fetch(&self, request: ValueRequest) -> Bytes {
        let _permit = self.peer_reads.acquire().await;
        self.find_local_replica(request).await.encode_to_vec().into()
    }

    /// Returns whether a snapshot would probably fail, because a corrupt value has not been repaired.
    pub(crate) fn has_findings(&self) -> bool {
        !self.findings.lock().is_empty()
    }

    /// Reads the rows of the key that have the value. Versions of a key can have separate replicas of it.
    async fn find_local_replica(&self, request: ValueRequest) -> ValueReply {
        let state = self.replica.view.load_full();
        let read = move || {
            let (mut reply, mut corrupt) = (ValueReply::default(), None);
            reply.has_no_replica = true;
            for row in state.rows_with_value(&request.key, request.len_bytes as usize, &request.sha256) {
                match read_and_verify(row) {
                    Ok(value) => {
                        (reply.value, reply.has_no_replica) = (value, false);
                        break;
                    }
                    Err(ValueError::Corrupt(cause)) => corrupt = Some((row.clone(), cause)),
                    Err(_) => reply.has_no_replica = false,
                }
            }
            (reply, corrupt)
        };
        let (reply, corrupt) = self.replica.clock.unblock(read).await.unwrap_or_default();
        if let Some((row, cause)) = corrupt {
            self.record_finding(&row, &cause);
        }
        reply
    }

    /// Returns the condition of this server's values. Does no I/O.
    pub(crate) fn health(&self) -> ValueHealth {
        let listed: Vec<_> = {
            let findings = self.findings.lock();
            let first = findings.iter().take(LISTED_VALUES_MAX);
            first.map(|(id, is_lost)| (id.clone(), *is_lost)).collect()
        };
        let state = self.replica.view();
        let describe = |(id, is_lost): (ValueId, bool)| {
            let row = state.rows_with_value(&id.key, id.len_bytes, &id.sha256).next()?;
            let current = state.kv_get(&id.key).map(KvRow::modify_index);
            Some(CorruptValue {
                key: id.key.clone(),
                modify_index: row.modify_index(),
                is_history: current != Some(row.modify_index()),
                is_lost,
            })
        };
        ValueHealth {
            values: listed.into_iter().filter_map(describe).collect(),
            ..self.counts()
        }
    }

    /// Returns the name and the [`Self::health`] of each server, ordered by name.
    pub(crate) async fn collect_health(&self) -> Vec<(String, Option<ValueHealth>)> {
        let membership = self.replica.membership();
        let request = async |id: RaftId| {
            if id == self.replica.me {
                return Some(self.health());
            }
            let response = self.call(id, rpc_kind::VALUE_HEALTH, Bytes::new()).await?;
            ValueHealth::decode(response).ok()
        };
        let reports = join_all(membership.servers().map(|server| request(RaftId(server.raft_id)))).await;
        let mut reports: Vec<_> = membership
            .servers()
            .map(|server| server.name.clone())
            .zip(reports)
            .collect();
        reports.sort_by(|a, b| a.0.cmp(&b.0));
        reports
    }

    pub(crate) fn encode_metrics(&self, encoder: &mut MetricsEncoder) {
        let health = self.counts();
        encoder.gauge(
            "lictor.values.corrupt",
            "Number of values on disk that are known to be corrupt or missing, and have not been repaired yet.",
            health.corrupt,
        );
        encoder.gauge(
            "lictor.values.lost",
            "Number of corrupt or missing values of which no other server has an intact replica either.",
            health.lost,
        );
        encoder.counter(
            "lictor.values.repaired_total",
            "Total number of corrupt or missing values that were replaced with an intact replica.",
            health.repaired,
        );
        encoder.counter(
            "lictor.values.fetched_bytes_total",
            "Total length of the values that were fetched from other servers for repairs.",
            self.fetched_bytes.get(),
        );
        encoder.counter(
            "lictor.values.scrubbed_bytes_total",
            "Total length of the values on disk that the scrub has checked.",
            self.scrubbed_bytes.get(),
        );
        let age = encoder.family(
            MetricKind::Gauge,
            "lictor.values.scrub_age_seconds",
            "Time since the last complete scrub of the values on disk ended. Absent until the first one since startup.",
        );
        if let Some(age_ms) = health.scrub_age_ms {
            age.count(&[], age_ms / 1000);
        }
    }

    /// Returns [`Self::health`] without the list of values.
    fn counts(&self) -> ValueHealth {
        let (scrub, findings) = (*self.scrub.lock(), self.findings.lock());
        let age_ms = |since: Instant| u64::try_from((now() - since).as_millis()).unwrap_or(u64::MAX);
        ValueHealth {
            scrub_age_ms: scrub.last_completed.map(age_ms),
            is_scrub_enabled: scrub.is_enabled,
            repaired: self.repaired.get(),
            corrupt: findings.len() as u64,
            lost: findings.values().filter(|is_lost| **is_lost).count() as u64,
            values: Vec::new(),
        }
    }

    fn record_finding(&self, row: &KvRow, cause: &str) -> ValueId {
        let id = ValueId::of(row);
        let mut findings = self.findings.lock();
        if !findings.contains_key(&id) {
            findings.insert(id.clone(), false);
            drop(findings);
            self.has_new_finding.store(true, Ordering::Relaxed);
            if let Some(suppressed) = self.finding_log.try_acquire(now()) {
                tracing::error!(
                    cause,
                    suppressed,
                    "a stored value is corrupt or missing; fetching it from another server"
                );
            }
        }
        id
    }

    /// Looks for another replica of a value on this server. Then asks the others, those that were heard from most recently
    /// first.
    async fn fetch(&self, id: &ValueId) -> Result<Bytes, FetchError> {
        let request = ValueRequest {
            key: id.key.clone(),
            len_bytes: u32::try_from(id.len_bytes).unwrap_or(u32::MAX),
            sha256: id.sha256.to_vec().into(),
        };
        let _permit = self.fetches.acquire().await;
        let local = self.find_local_replica(request.clone()).await;
        if !local.value.is_empty() {
            return Ok(local.value);
        }
        let request = Bytes::from(request.encode_to_vec());
        let mut peers: Vec<_> = (self.replica.membership().servers())
            .map(|server| RaftId(server.raft_id))
            .filter(|peer| *peer != self.replica.me)
            .collect();
        peers.sort_by_cached_key(|peer| {
            self.transport
                .link_to(*peer)
                .since_contact
                .unwrap_or(Duration::MAX)
        });
        let mut error = FetchError::Lost;
        for peer in peers {
            let response = self.call(peer, rpc_kind::FETCH_VALUE, request.clone()).await;
            let reply = response.and_then(|response| ValueReply::decode(response).ok());
            match reply {
                Some(reply) if reply.has_no_replica => {}
                Some(reply) if Sha256::digest(&reply.value) == id.sha256 => {
                    self.fetched_bytes.add(reply.value.len() as u64);
                    return Ok(reply.value);
                }
                _ => error = FetchError::Unreachable,
            }
        }
        Err(error)
    }

    async fn call(&self, peer: RaftId, kind: u16, body: Bytes) -> Option<Bytes> {
        let link = self.transport.link.get()?;
        link.call(peer, kind, body, now() + RPC_TIMEOUT).await.ok()
    }

    /// Replaces the stored replica of a value. Returns whether it was still corrupt, or why it cannot be replaced now.
    async fn store(&self, row: &KvRow, contents: Bytes) -> Result<bool, String> {
        // The reserve is for the writes that free space.
        if self.replica.disk.status() != DiskStatus::Ok {
            return Err("the disk is nearly full".to_owned());
        }
        let value = row.large_value().cloned();
        let write = move || value.map_or(Ok(false), |value| value.repair(&contents));
        let written = self.replica.clock.unblock(write).await;
        self.needs_flush.store(true, Ordering::Relaxed);
        let written = written.ok_or("the server is shutting down")?;
        written.map_err(|error| error.to_string())
    }
}

impl ValueRepair for ValueRepairer {
    fn repair_blocking(self: Arc<Self>, row: &KvRow, cause: String) -> Result<Bytes, ValueError> {
        let Some(net) = self.transport.net.get().cloned() else {
            // The simulator cannot block, so it leaves the repair to the scrubber.
            self.record_finding(row, &cause);
            return Err(ValueError::Corrupt(cause));
        };
        let ((sender, repaired), row) = (mpsc::sync_channel(1), row.clone());
        net.runtime.spawn(async move {
            // Sending cannot fail, because the thread is waiting.
            let _ = sender.send(self.repair(&row, cause).await);
        });
        let stopping = |_| Err(ValueError::Read("the server is shutting down".to_owned()));
        repaired.recv().unwrap_or_else(stopping)
    }
}

/// Reads a value and compares it with its digest. The store's own checksum does not cover a value that was corrupt in
/// memory before it was written. Blocks on the disk.
fn read_and_verify(row: &KvRow) -> Result<Bytes, ValueError> {
    let contents = row.value().read(CachePolicy::Bypass)?;
    if Sha256::digest(&*contents) != row.value().sha256() {
        return Err(ValueError::Corrupt(
            "the value does not match its SHA-256 digest".to_owned(),
        ));
    }
    Ok(contents.into_bytes())
}
