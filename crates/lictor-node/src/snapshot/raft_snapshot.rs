//! Streams a Raft snapshot to a follower that is too far behind to catch up from the log.
//!
//! ```text
//! leader                                                follower
//! Raft requests a snapshot ─> apply clones its state
//!                     SnapshotReady{id} ─ Raft message ─> Install{id} ─> opens a stream for that ID
//! cloned state ─> frames ──────────────── bulk stream ──> verified rows ─> apply replaces its state
//! SnapshotSent ─> Raft                                    Installed ─> Raft
//! ``` The leader retains ("pins") a copy-on-write clone of its state machine for the follower, so writes
//! continue. The leader releases the snapshot when the transfer ends or stalls, when the follower does not
//! start it within a minute, or when the leader steps down. The follower also aborts a stalled transfer,
//! because it accepts no entries while installing, which can block the quorum.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_core::{ClusterMembership, Event};
use lictor_peer::BulkStream;
use lictor_proto::RaftId;
use lictor_proto::v1::SnapshotDescriptor;
use lictor_raft::{Input, LogPosition};
use lictor_state::State;
use lictor_state::snapshot::LoadedSnapshot;
use parking_lot::Mutex;
use prost::Message as _;

use crate::published_state::Replica;
use crate::published_state::value_loading::LOAD_RETRY_DELAY;
use crate::transport::Transport;
use crate::transport::state_stream::{SnapshotThrottle, stream_state};
use crate::value_repair::ValueRepairer;

/// Delay before a transfer from a server that has not repaired all of its values.
const CORRUPT_VALUE_DELAY: Duration = Duration::from_secs(5);

/// A Raft snapshot that the leader retains for a follower: the follower's ID, the state and the encoded
/// membership.
type PinnedSnapshot = (RaftId, State, Vec<u8>);

/// Sends Raft snapshots as the leader, and fetches them as a follower.
#[derive(Debug)]
pub(crate) struct RaftSnapshots {
    replica: Arc<Replica>,
    transport: Arc<Transport>,
    values: Arc<ValueRepairer>,
    /// The snapshots that followers may fetch, by ID.
    pinned: Mutex<BTreeMap<u64, PinnedSnapshot>>,
}

impl RaftSnapshots {
    pub(crate) fn new(
        replica: &Arc<Replica>,
        transport: &Arc<Transport>,
        values: &Arc<ValueRepairer>,
    ) -> Arc<Self> {
        Arc::new(Self {
            replica: Arc::clone(replica),
            transport: Arc::clone(transport),
            values: Arc::clone(values),
            pinned: Mutex::default(),
        })
    }

    /// Retains a copy of the state machine and the encoded membership in memory, until a lagging follower has
    /// fetched them as the Raft snapshot with this ID. `to` is the follower's Raft ID.
    pub(crate) fn pin(&self, snapshot_id: u64, to: RaftId, state: State, members: Vec<u8>) {
        self.pinned.lock().insert(snapshot_id, (to, state, members));
    }

    /// Stops retaining a Raft snapshot and returns it, so that the caller chooses the thread that frees it.
    pub(crate) fn unpin(&self, snapshot_id: u64) -> Option<PinnedSnapshot> {
        self.pinned.lock().remove(&snapshot_id)
    }

    /// Looks up the Raft snapshot that the leader retains for a follower, by the ID in the follower's stream
    /// header. Marks the transfer as started. Returns the ID, the copy of the state machine and the encoded
    /// membership.
    pub(crate) fn start_transfer(&self, follower: RaftId, head: &[u8]) -> Option<(u64, State, Vec<u8>)> {
        let snapshot_id = SnapshotDescriptor::decode(head).ok()?.id;
        let (_, state, members) = self
            .pinned
            .lock()
            .get(&snapshot_id)
            .filter(|(to, ..)| *to == follower)?
            .clone();
        self.replica.notify(Event::SnapshotFetchStarted(snapshot_id));
        Some((
            snapshot_id,
            state.with_value_repair(self.values.blocking()),
            members,
        ))
    }

    /// Sends a lagging follower the Raft snapshot that the leader has retained in memory for it.
    pub(crate) async fn send(self: Arc<Self>, to: RaftId, head: Bytes, stream: BulkStream) {
        // Closing the stream signals to the follower that the snapshot is not available.
        let Some((snapshot_id, state, members)) = self.start_transfer(to, &head) else {
            return;
        };
        // The transfer would probably fail at the corrupt value, and the follower would ask again at once.
        if self.values.has_findings() {
            tokio::time::sleep(CORRUPT_VALUE_DELAY).await;
        }
        let started = Instant::now();
        let sent = stream_state(
            SnapshotThrottle::for_replica(&self.replica),
            state,
            members,
            stream.writer,
        )
        .await;
        match &sent {
            Ok(bytes) => tracing::info!(
                peer = self.replica.membership.load().name(to),
                peer_id = %to,
                bytes,
                duration = ?started.elapsed(),
                "sent Raft snapshot"
            ),
            Err(error) => tracing::warn!(
                peer = self.replica.membership.load().name(to),
                peer_id = %to,
                %error,
                "failed to send Raft snapshot"
            ),
        }
        self.replica.metrics.snapshots_sent.record(sent.is_ok());
        self.replica
            .notify(Event::SnapshotFetchFinished(snapshot_id, sent.is_ok()));
    }

    /// Fetches a Raft snapshot and passes it to the apply stage through `deliver`, which returns `false` if that
    /// stage has stopped. `log_bytes` is the size of the uncommitted log entries. Runs on the transport's runtime.
    pub(crate) async fn install(
        self: Arc<Self>,
        from: RaftId,
        position: LogPosition,
        descriptor: Vec<u8>,
        log_bytes: u64,
        deliver: impl FnOnce(State, ClusterMembership) -> bool + Send,
    ) {
        let started = Instant::now();
        let fetched = self.fetch(from, descriptor.into(), log_bytes).await;
        let fetched = fetched.and_then(|received| {
            let members = ClusterMembership::decode(&received.meta.conf_state);
            let (index, term) = received.state.applied();
            match members {
                Some(members) if (LogPosition { index, term }) == position => Ok((received.state, members)),
                Some(_) => Err(io::Error::other(
                    "snapshot ends at a different log position than the leader announced",
                )),
                None => Err(io::Error::other("snapshot contains a corrupt membership record")),
            }
        });
        self.replica.metrics.snapshots_received.record(fetched.is_ok());
        let delivered = match fetched {
            Ok((state, membership)) => {
                self.replica.metrics.snapshot_fetch.observe(started.elapsed());
                tracing::info!(
                    peer = membership.name(from),
                    peer_id = %from,
                    %position,
                    duration = ?started.elapsed(),
                    "received Raft snapshot"
                );
                deliver(state, membership)
            }
            Err(error) => {
                tracing::warn!(
                    peer = self.replica.membership.load().name(from),
                    peer_id = %from,
                    %position,
                    %error,
                    "failed to fetch Raft snapshot"
                );
                self.replica
                    .inbox
                    .push(Input::Installed { position, ok: false }.into())
                    .is_ok()
            }
        };
        if !delivered {
            tracing::debug!("discarding Raft snapshot because the server is shutting down");
        }
    }

    /// Receives the contents of a Raft snapshot, and writes its large values to the value store.
    async fn fetch(&self, from: RaftId, descriptor: Bytes, log_bytes: u64) -> io::Result<LoadedSnapshot> {
        let link = self.transport.link.get();
        let link = link.ok_or_else(|| io::Error::other("peer transport is not configured"))?;
        let values = self.replica.value_loader_replacing(log_bytes);
        let received = link.fetch(from, descriptor, values).await;
        if let Err(error) = &received
            && error.kind() == io::ErrorKind::StorageFull
        {
            tracing::error!(
                %error,
                retry_in = ?LOAD_RETRY_DELAY,
                "failed to store the state of another server; free disk space or enlarge the disk"
            );
            // Raft retries, and each attempt makes the sender read its values again.
            tokio::time::sleep(LOAD_RETRY_DELAY).await;
        }
        received
    }
}
