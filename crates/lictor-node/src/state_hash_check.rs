//! Consistency check: compares the hashes of all servers' state machines. A server whose hash differs from
//! the majority's is rebuilt from the others.
//!
//! ```text
//! leader: proposes ComputeStateHash ──log──> every server hashes its state as of that entry, in the background
//!         requests their hashes <───────────────┘
//!         a quorum of voters agrees ──> notifies each server whose hash differs
//! notified server: requests its rebuild ──> restarts ──> rejoins as a learner
//! ```
//! The hash is computed from a copy-on-write clone of the state, on a thread with a 20 % duty cycle, so it
//! does not delay the apply stage and uses little CPU.
//!
//! The hash that a majority of voters reports counts as correct, even if the leader's hash differs. Otherwise
//! a leader would spread its own corrupt data to all servers. If no hash has a majority, the leader only logs
//! an error.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_core::{ClusterMembership, ProposeError};
use lictor_proto::v1::{ComputeStateHash, StateHashReply, StateHashRequest};
use lictor_proto::{CLUSTER_VERSION_MAX, Command, LogIndex, RaftId};
use lictor_state::State;
use prost::Message as _;
use tokio::sync::watch;

use crate::published_state::Replica;
use crate::published_state::rebuild_request::RebuildReason;
use crate::transport::{Transport, rpc_kind};
use crate::write::Proposer;

/// Minimum interval between consistency checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Interval between consistency checks while there are no writes.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(3600);
/// The interval between consistency checks is at least this multiple of the time that computing the last
/// state hash took.
const INTERVAL_FACTOR: u32 = 100;
/// Interval at which the leader tests whether a consistency check is due.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for computing a state hash and for the RPCs of the consistency check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(120);
/// The hashing thread sleeps for this multiple of the time that it works.
const SLEEP_FACTOR: u32 = 4;

/// SHA-256 hash of the contents of a server's state machine.
type StateHash = [u8; 32];

/// The hash of this server's state as of one log entry.
#[derive(Debug, Clone, Copy)]
struct ComputedHash {
    index: LogIndex,
    hash: StateHash,
    duration: Duration,
}

/// Computes this server's state hashes and holds the latest one.
#[derive(Debug, Default)]
struct StateHasher(watch::Sender<HasherStatus>);

#[derive(Debug, Default, Clone, Copy)]
struct HasherStatus {
    last: Option<ComputedHash>,
    /// Whether a hash is being computed.
    is_busy: bool,
}

/// The result of a consistency check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConsistencyReport {
    /// Log index as of which the states were compared.
    pub index: LogIndex,
    /// Servers whose state hash differs from that of a quorum of voters. Each was notified.
    pub differing: Vec<RaftId>,
    /// Time that this server took to compute its state hash.
    pub duration: Duration,
}

impl StateHasher {
    /// Marks a hash as being computed. Returns `false` if one already is.
    fn try_begin(&self) -> bool {
        self.0
            .send_if_modified(|latest| !std::mem::replace(&mut latest.is_busy, true))
    }

    fn finish(&self, computed: Option<ComputedHash>) {
        self.0.send_modify(|latest| {
            latest.is_busy = false;
            latest.last = computed.or(latest.last);
        });
    }

    /// Waits until no state hash is being computed and returns the latest one. The apply stage starts hashing
    /// before reporting the `ComputeStateHash` entry as applied. A caller that waited for that entry
    /// therefore gets the hash as of that entry.
    async fn wait_for_hash(&self) -> Option<ComputedHash> {
        let mut latest = self.0.subscribe();
        let idle = latest.wait_for(|latest| !latest.is_busy);
        tokio::time::timeout(CHECK_TIMEOUT, idle).await.ok()?.ok()?.last
    }

    fn last(&self) -> Option<ComputedHash> {
        self.0.borrow().last
    }
}

/// Runs periodic consistency checks while this server is the leader. Returns when the node stops.
pub(crate) async fn run_consistency_checks(weak: Weak<ConsistencyChecker>) {
    let (mut last, mut compared) = (Instant::now(), LogIndex(0));
    let mut interval = CHECK_INTERVAL;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(checker) = weak.upgrade() else {
            return;
        };
        let raft_status = &checker.replica.raft_status;
        if raft_status.is_stopping() {
            return;
        }
        let is_idle = raft_status.applied_index() <= compared;
        let is_due = last.elapsed()
            >= if is_idle {
                interval.max(IDLE_CHECK_INTERVAL)
            } else {
                interval
            };
        if !is_due || !raft_status.is_serving() || !checker.replica.has_peers() {
            continue;
        }
        // Different builds may encode the same state differently, so their hashes are not comparable.
        if checker
            .replica
            .membership()
            .servers()
            .any(|server| server.max_cluster_version != CLUSTER_VERSION_MAX)
        {
            continue;
        }
        last = Instant::now();
        match checker.check_consistency().await {
            Ok(report) => {
                compared = report.index;
                interval = CHECK_INTERVAL.max(report.duration * INTERVAL_FACTOR);
            }
            Err(error) => tracing::debug!(%error, "failed to run state consistency check"),
        }
    }
}

/// Runs consistency checks on the leader. If this server fails a check, requests its rebuild.
#[derive(Debug)]
pub struct ConsistencyChecker {
    replica: Arc<Replica>,
    transport: Arc<Transport>,
    proposer: Arc<Proposer>,
    hasher: StateHasher,
}

impl ConsistencyChecker {
    pub(crate) fn new(
        replica: &Arc<Replica>,
        transport: &Arc<Transport>,
        proposer: &Arc<Proposer>,
    ) -> Arc<Self> {
        Arc::new(Self {
            replica: Arc::clone(replica),
            transport: Arc::clone(transport),
            proposer: Arc::clone(proposer),
            hasher: StateHasher::default(),
        })
    }

    /// Starts hashing `state` on a new thread. Called by the apply thread.
    ///
    /// Does nothing if an earlier hash is still being computed.
    pub(crate) fn start_hash(self: &Arc<Self>, state: State) {
        if !self.hasher.try_begin() {
            return;
        }
        let weak = Arc::downgrade(self);
        let compute = move || {
            let index = state.applied().0;
            let started = Instant::now();
            let mut slice = Instant::now();
            let hash = state.state_hash(|| {
                if weak
                    .upgrade()
                    .is_none_or(|checker| checker.replica.raft_status.is_stopping())
                {
                    return ControlFlow::Break(());
                }
                std::thread::sleep(slice.elapsed() * SLEEP_FACTOR);
                slice = Instant::now();
                ControlFlow::Continue(())
            });
            let duration = started.elapsed();
            let computed = hash.map(|hash| ComputedHash {
                index,
                hash,
                duration,
            });
            tracing::debug!(result = ?computed, "finished computing state hash");
            if let Some(checker) = weak.upgrade() {
                checker.hasher.finish(computed);
            }
        };
        let thread = std::thread::Builder::new().name("state-hash".to_owned());
        if let Err(error) = thread.spawn(compute) {
            tracing::warn!(%error, "failed to spawn state hash thread; skipping this consistency check");
            self.hasher.finish(None);
        }
    }

    /// Runs a consistency check, which compares the state hashes of all servers. A server whose hash differs from that of a
    /// quorum of voters is asked to replace its state machine with the replica of another server. The leader also runs the
    /// check automatically, at most once a minute.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::NoLeader`] if this server is not the leader, [`ProposeError::Overloaded`] if
    /// it is still computing an earlier hash, and otherwise the errors of a proposal.
    pub async fn check_consistency(&self) -> Result<ConsistencyReport, ProposeError> {
        if !self.replica.raft_status.is_serving() {
            return Err(ProposeError::NoLeader);
        }
        let before = self.hasher.last().map(|computed| computed.index);
        let compare = Command::ComputeStateHash(ComputeStateHash {});
        self.proposer
            .propose_in_term(self.replica.raft_status.term(), compare)
            .await?;
        let computed = self.hasher.wait_for_hash().await;
        // Fail if there is no new state hash, which happens if an earlier one was still being computed.
        let computed = computed
            .filter(|computed| Some(computed.index) > before)
            .ok_or(ProposeError::Overloaded)?;
        let membership = self.replica.membership();
        let others = membership
            .servers()
            .map(|server| RaftId(server.raft_id))
            .filter(|id| *id != self.replica.me);
        let requests =
            others.map(|id| async move { (id, self.request_state_hash(id, computed.index).await) });
        let mut hashes: BTreeMap<_, _> = futures_util::future::join_all(requests)
            .await
            .into_iter()
            .collect();
        hashes.insert(self.replica.me, Some(computed.hash));
        let voters: Vec<RaftId> = membership.members().voters().collect();
        let differing = if let Ok((hash, differing)) = find_mismatches(&hashes, &voters) {
            self.notify_mismatch(computed.index, hash, &differing).await;
            differing
        } else {
            tracing::error!(
                index = %computed.index,
                hashes = ?to_hex(&hashes, &membership),
                "state hash mismatch between servers, and no quorum agrees on one hash; compare the servers' \
                 data and wipe the data directory of the corrupt server"
            );
            Vec::new()
        };
        Ok(ConsistencyReport {
            index: computed.index,
            differing,
            duration: computed.duration,
        })
    }

    /// Requests the hash of a server's state as of `index`.
    async fn request_state_hash(&self, server: RaftId, index: LogIndex) -> Option<StateHash> {
        let request = StateHashRequest {
            index: index.0,
            ..StateHashRequest::default()
        };
        let body = request.encode_to_vec().into();
        let deadline = Instant::now() + CHECK_TIMEOUT;
        let response = self
            .transport
            .peers()?
            .call(server, rpc_kind::STATE_HASH, body, deadline)
            .await
            .ok()?;
        StateHashReply::decode(response).ok()?.state_hash[..]
            .try_into()
            .ok()
    }

    /// Notifies each listed server that its state hash does not match the hash that a quorum of voters
    /// reported.
    async fn notify_mismatch(&self, index: LogIndex, hash: StateHash, differing: &[RaftId]) {
        // This server stops at its own notification, so that comes last.
        let (own, others): (Vec<RaftId>, Vec<_>) = differing.iter().partition(|id| **id == self.replica.me);
        for server in others.into_iter().chain(own) {
            tracing::error!(
                peer = self.replica.membership().name(server),
                peer_id = %server,
                %index,
                "state hash of server differs from the quorum; requesting its rebuild"
            );
            let mismatch = StateHashRequest {
                index: index.0,
                expected_hash: hash.to_vec().into(),
            };
            if server == self.replica.me {
                self.rebuild_on_mismatch(&mismatch);
                continue;
            }
            let Some(peers) = self.transport.peers() else {
                return;
            };
            let body = mismatch.encode_to_vec().into();
            let result = peers
                .call(
                    server,
                    rpc_kind::STATE_MISMATCH,
                    body,
                    Instant::now() + CHECK_TIMEOUT,
                )
                .await;
            if let Err(error) = result {
                // Do not retry now: the next consistency check detects the mismatch again.
                tracing::warn!(
                    peer = self.replica.membership().name(server),
                    peer_id = %server,
                    %error,
                    "failed to notify peer of state hash mismatch; will retry at the next consistency check"
                );
            }
        }
    }

    /// Handles [`rpc_kind::STATE_HASH`]: returns this server's state hash as of the requested log index.
    pub(crate) async fn handle_state_hash(&self, body: Bytes) -> Bytes {
        let index = LogIndex(StateHashRequest::decode(body).map_or(0, |request| request.index));
        let applied = tokio::time::timeout(CHECK_TIMEOUT, self.replica.raft_status.wait_applied(index)).await;
        let computed = match applied {
            Ok(Ok(())) => self.hasher.wait_for_hash().await,
            _ => None,
        };
        let hash = computed
            .filter(|computed| computed.index == index)
            .map(|computed| computed.hash);
        StateHashReply {
            state_hash: hash.map(|hash| hash.to_vec().into()).unwrap_or_default(),
        }
        .encode_to_vec()
        .into()
    }

    /// Handles [`rpc_kind::STATE_MISMATCH`]: the leader reports that this server's state hash differs from the
    /// quorum's.
    pub(crate) fn handle_mismatch(&self, body: Bytes) -> Bytes {
        if let Ok(mismatch) = StateHashRequest::decode(body) {
            self.rebuild_on_mismatch(&mismatch);
        }
        Bytes::new()
    }

    /// Compares the local state hash at the given log index with the quorum's hash. If they differ, requests a
    /// rebuild.
    fn rebuild_on_mismatch(&self, mismatch: &StateHashRequest) {
        let last = self.hasher.last();
        let is_mismatch = last
            .is_some_and(|own| own.index.0 == mismatch.index && own.hash[..] != mismatch.expected_hash[..]);
        if is_mismatch && !mismatch.expected_hash.is_empty() {
            let reason = RebuildReason::StateMismatch(LogIndex(mismatch.index));
            self.replica.rebuild.request(reason);
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
struct NoQuorum;

/// Returns the hash that a quorum of voters reported, and the servers that reported a different one. Servers
/// that reported no hash are ignored.
fn find_mismatches(
    hashes: &BTreeMap<RaftId, Option<StateHash>>,
    voters: &[RaftId],
) -> Result<(StateHash, Vec<RaftId>), NoQuorum> {
    let mut votes: BTreeMap<StateHash, usize> = BTreeMap::new();
    for hash in voters.iter().filter_map(|voter| *hashes.get(voter)?) {
        *votes.entry(hash).or_default() += 1;
    }
    let majority = votes.iter().find(|(_, count)| **count * 2 > voters.len());
    let known = || hashes.iter().filter_map(|(id, hash)| Some((*id, (*hash)?)));
    match majority {
        Some((&hash, _)) => {
            let others = known().filter(|(_, other)| *other != hash);
            Ok((hash, others.map(|(id, _)| id).collect()))
        }
        // Too few voters responded to form a quorum, but those that responded agree.
        None if votes.len() <= 1 => {
            let hash = votes.into_keys().next().unwrap_or_default();
            Ok((hash, Vec::new()))
        }
        None => Err(NoQuorum),
    }
}

/// Returns the hashes in hex, keyed by node name and Raft ID, for logs.
fn to_hex(
    hashes: &BTreeMap<RaftId, Option<StateHash>>,
    membership: &ClusterMembership,
) -> BTreeMap<String, String> {
    let text = |hash: &Option<StateHash>| hash.map(hex::encode).unwrap_or_default();
    let name = |id: RaftId| format!("{} ({})", membership.name(id).unwrap_or("unknown"), id.0);
    hashes.iter().map(|(id, hash)| (name(*id), text(hash))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reported_hashes(hashes: &[u8]) -> BTreeMap<RaftId, Option<StateHash>> {
        let hash = |byte: &u8| (*byte > 0).then_some([*byte; 32]);
        (1..).map(RaftId).zip(hashes.iter().map(hash)).collect()
    }

    fn voters(count: u64) -> Vec<RaftId> {
        (1..=count).map(RaftId).collect()
    }

    #[test]
    fn quorum_of_voters_determines_mismatched_servers() {
        for (hashes, count, mismatch) in [
            (&[1, 1, 1][..], 3, &[][..]),
            (&[1, 1, 2], 3, &[3]),
            // The leader (server 1) can be the one that differs.
            (&[2, 1, 1], 3, &[1]),
            // A server that reported no hash is ignored.
            (&[1, 0, 1], 3, &[]),
            (&[1, 1, 0, 2, 1], 5, &[4]),
            // A learner can differ too.
            (&[1, 1, 1, 2], 3, &[4]),
        ] {
            let (hash, differing) = find_mismatches(&reported_hashes(hashes), &voters(count)).unwrap();

            assert_eq!(hash, [1; 32], "{hashes:?}");
            assert_eq!(
                differing,
                mismatch.iter().map(|id| RaftId(*id)).collect::<Vec<_>>(),
                "{hashes:?}"
            );
        }
    }

    #[test]
    fn no_server_is_mismatched_without_quorum() {
        for (hashes, count) in [
            (&[1, 2][..], 2),
            (&[1, 2, 3], 3),
            (&[1, 2, 0], 3),
            (&[1, 1, 2, 2, 0], 5),
        ] {
            assert_eq!(
                find_mismatches(&reported_hashes(hashes), &voters(count)),
                Err(NoQuorum),
                "{hashes:?}"
            );
        }
        // A single reported hash cannot be a mismatch.
        assert_eq!(
            find_mismatches(&reported_hashes(&[1, 0, 0]), &voters(3))
                .unwrap()
                .1,
            []
        );
        // Servers 4 and 5 agree on a hash, but they are learners and do not count toward the quorum.
        assert_eq!(
            find_mismatches(&reported_hashes(&[1, 0, 0, 2, 2]), &voters(3))
                .unwrap()
                .1,
            []
        );
    }
}
