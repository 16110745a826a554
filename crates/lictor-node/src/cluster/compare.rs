//! Consistency check: compares the state hashes of all servers and resyncs any server whose state differs.
//!
//! ```text
//! leader: proposes ComputeStateHash ──log──> every server hashes its state as of that entry, in the background
//!         requests their hashes <───────────────┘
//!         a quorum of voters agrees ──> notifies each server whose hash differs
//! notified server: stops serving and applying ──> fetches the state from another server ──> resumes
//! ```
//! The hash is computed from a copy-on-write clone of the state, on a thread with a 20 % duty cycle, so it
//! does not delay the apply stage and uses little CPU. A resync leaves the Raft log untouched: the server
//! still has every entry that it acknowledged, and only the state derived from the entries was wrong.
//!
//! The majority decides, not the leader. Otherwise a leader with a corrupt state would spread it to all
//! servers. If there is no majority, the leader only logs an error.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_core::Event;
use lictor_peer::BulkStream;
use lictor_proto::v1::{CompareStates, DigestOf, DigestReply};
use lictor_proto::{Command, LEVEL_MAX, LogIndex, RaftId};
use lictor_state::State;
use prost::Message as _;
use tokio::sync::{oneshot, watch};

use super::{kind, snapshots};
use crate::node::Shared;
use crate::pipeline::ApplyWork;
use crate::{Node, ProposeError};

/// Minimum interval between consistency checks.
const EVERY: Duration = Duration::from_secs(60);
/// Interval between consistency checks while there are no writes.
const EVERY_IDLE: Duration = Duration::from_secs(3600);
/// The interval between checks is at least this multiple of the time that the last state hash took.
const SHARE: u32 = 100;
/// Interval at which the leader tests whether a consistency check is due.
const LOOK: Duration = Duration::from_secs(1);
/// Timeout for computing a state hash and for the RPCs of the consistency check.
const PATIENCE: Duration = Duration::from_secs(120);
/// The hashing thread sleeps for this multiple of the time that it works.
const REST: u32 = 4;
/// Delay before retrying when no server provided its state.
const AGAIN: Duration = Duration::from_secs(1);

/// SHA-256 hash of a state.
type Digest = [u8; 32];

/// The hash of this server's state as of one log entry.
#[derive(Debug, Clone, Copy)]
struct Taken {
    index: LogIndex,
    digest: Digest,
    took: Duration,
}

/// Computes this server's state hashes and holds the latest one.
#[derive(Debug, Default)]
pub(crate) struct Digests(watch::Sender<Latest>);

#[derive(Debug, Default, Clone, Copy)]
struct Latest {
    last: Option<Taken>,
    /// Whether a hash is being computed.
    is_busy: bool,
}

/// The result of a consistency check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Comparison {
    /// Log index as of which the states were compared.
    pub index: LogIndex,
    /// Servers whose state differs from that of a quorum of voters. They were asked to resync.
    pub differing: Vec<RaftId>,
    /// Time that this server took to compute its state hash.
    pub took: Duration,
}

impl Digests {
    /// Starts hashing `state` on a new thread. Does nothing if an earlier hash is still being computed.
    /// Called by the apply thread.
    pub(crate) fn take(shared: &Arc<Shared>, state: State) {
        let begin = |latest: &mut Latest| !std::mem::replace(&mut latest.is_busy, true);
        if !shared.digests.0.send_if_modified(begin) {
            return;
        }
        let of = Arc::downgrade(shared);
        let compute = move || {
            let index = state.applied().0;
            let started = Instant::now();
            let mut slice = Instant::now();
            let digest = state.digest(|| {
                if of.upgrade().is_none_or(|shared| shared.progress.is_stopping()) {
                    return ControlFlow::Break(());
                }
                std::thread::sleep(slice.elapsed() * REST);
                slice = Instant::now();
                ControlFlow::Continue(())
            });
            let took = started.elapsed();
            let taken = digest.map(|digest| Taken { index, digest, took });
            tracing::debug!(?taken, "took a digest of the state");
            if let Some(shared) = of.upgrade() {
                shared.digests.end(taken);
            }
        };
        let thread = std::thread::Builder::new().name("state-hash".to_owned());
        if let Err(error) = thread.spawn(compute) {
            tracing::warn!(%error, "failed to spawn state hash thread; skipping this consistency check");
            shared.digests.end(None);
        }
    }

    fn end(&self, taken: Option<Taken>) {
        self.0.send_modify(|latest| {
            latest.is_busy = false;
            latest.last = taken.or(latest.last);
        });
    }

    /// Waits until no hash is being computed and returns the latest one. The apply stage starts hashing
    /// before it publishes the entry's index.
    async fn settled(&self) -> Option<Taken> {
        let mut latest = self.0.subscribe();
        let settled = latest.wait_for(|latest| !latest.is_busy);
        tokio::time::timeout(PATIENCE, settled).await.ok()?.ok()?.last
    }

    fn last(&self) -> Option<Taken> {
        self.0.borrow().last
    }
}

/// Runs periodic consistency checks while this server is the leader. Returns when the node stops.
pub(crate) async fn watch_over(shared: Weak<Shared>) {
    let (mut last, mut compared) = (Instant::now(), LogIndex(0));
    let mut pause = EVERY;
    loop {
        tokio::time::sleep(LOOK).await;
        let Some(node) = shared.upgrade().map(Node::of) else {
            return;
        };
        let progress = &node.shared().progress;
        if progress.is_stopping() {
            return;
        }
        let is_quiet = progress.applied_index() <= compared;
        let is_time = last.elapsed() >= if is_quiet { pause.max(EVERY_IDLE) } else { pause };
        if !is_time || !progress.is_serving() || !node.shared().has_others() {
            continue;
        }
        // Different builds may encode the same state differently, so their hashes are not comparable.
        if node.roster().servers().any(|server| server.level != LEVEL_MAX) {
            continue;
        }
        last = Instant::now();
        match node.compare_states().await {
            Ok(comparison) => {
                compared = comparison.index;
                pause = EVERY.max(comparison.took * SHARE);
            }
            Err(error) => tracing::debug!(%error, "failed to run state consistency check"),
        }
    }
}

impl Node {
    /// Runs a consistency check: compares the state hashes of all servers, and asks each server that differs
    /// from a quorum of voters to resync. The leader also does this automatically, at most once a minute.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::NoLeader`] if this server is not the leader, [`ProposeError::Overloaded`] if
    /// it is still computing an earlier hash, and otherwise the same errors as [`Node::propose`].
    pub async fn compare_states(&self) -> Result<Comparison, ProposeError> {
        let shared = self.shared();
        if !shared.progress.is_serving() {
            return Err(ProposeError::NoLeader);
        }
        let before = shared.digests.last().map(|taken| taken.index);
        let compare = Command::CompareStates(CompareStates {});
        self.propose_in(shared.progress.term(), compare).await?;
        let taken = shared.digests.settled().await;
        // No new hash exists if an earlier one was still being computed.
        let taken = taken
            .filter(|taken| Some(taken.index) > before)
            .ok_or(ProposeError::Overloaded)?;
        let roster = self.roster();
        let others = roster
            .servers()
            .map(|server| RaftId(server.raft_id))
            .filter(|id| *id != self.raft_id());
        let asked = others.map(|id| async move { (id, self.digest_of(id, taken.index).await) });
        let mut found: BTreeMap<_, _> = futures_util::future::join_all(asked).await.into_iter().collect();
        found.insert(self.raft_id(), Some(taken.digest));
        let voters: Vec<RaftId> = roster.members().voters().collect();
        let differing = if let Ok((digest, differing)) = decide(&found, &voters) {
            self.tell(taken.index, digest, &differing).await;
            differing
        } else {
            tracing::error!(
                index = %taken.index,
                found = ?readable(&found),
                "the states of the servers differ, and no majority agrees on one: compare what they hold, and wipe \
                 the data directory of the wrong one"
            );
            Vec::new()
        };
        Ok(Comparison {
            index: taken.index,
            differing,
            took: taken.took,
        })
    }

    /// Requests the hash of a server's state as of `index`.
    async fn digest_of(&self, server: RaftId, index: LogIndex) -> Option<Digest> {
        let question = DigestOf {
            index: index.0,
            ..DigestOf::default()
        };
        let body = question.encode_to_vec().into();
        let deadline = Instant::now() + PATIENCE;
        let answer = self
            .peers()?
            .call(server, kind::DIGEST, body, deadline)
            .await
            .ok()?;
        DigestReply::decode(answer).ok()?.digest[..].try_into().ok()
    }

    /// Notifies the `differing` servers that their state hash does not match the quorum's.
    async fn tell(&self, index: LogIndex, digest: Digest, differing: &[RaftId]) {
        for &server in differing {
            tracing::error!(%server, %index, "the state of a server is not that of the others: it has to rebuild it");
            let wrong = DigestOf {
                index: index.0,
                digest: digest.to_vec().into(),
                at_least: 0,
            };
            if server == self.raft_id() {
                self.rebuild_if_wrong(&wrong);
                continue;
            }
            let Some(peers) = self.peers() else { return };
            let body = wrong.encode_to_vec().into();
            let told = peers
                .call(server, kind::REBUILD, body, Instant::now() + PATIENCE)
                .await;
            if let Err(error) = told {
                // The next consistency check detects the mismatch again.
                tracing::warn!(%server, %error, "it could not be told");
            }
        }
    }

    /// Handles [`rpc_kind::STATE_HASH`].
    pub(super) async fn take_digest_of(&self, body: Bytes) -> Bytes {
        let index = LogIndex(DigestOf::decode(body).map_or(0, |question| question.index));
        let shared = self.shared();
        let applied = tokio::time::timeout(PATIENCE, shared.progress.applied(index)).await;
        let taken = match applied {
            Ok(Ok(())) => shared.digests.settled().await,
            _ => None,
        };
        let digest = taken
            .filter(|taken| taken.index == index)
            .map(|taken| taken.digest);
        DigestReply {
            digest: digest.map(|digest| digest.to_vec().into()).unwrap_or_default(),
        }
        .encode_to_vec()
        .into()
    }

    /// Handles [`rpc_kind::RESYNC`].
    pub(super) fn take_rebuild(&self, body: Bytes) -> Bytes {
        if let Ok(wrong) = DigestOf::decode(body) {
            self.rebuild_if_wrong(&wrong);
        }
        Bytes::new()
    }

    /// Quarantines this server and starts a resync if its state hash at the given index differs from the
    /// quorum's.
    fn rebuild_if_wrong(&self, wrong: &DigestOf) {
        let shared = self.shared();
        let last = shared.digests.last();
        let is_wrong =
            last.is_some_and(|own| own.index.0 == wrong.index && own.digest[..] != wrong.digest[..]);
        if !is_wrong || wrong.digest.is_empty() || !shared.progress.bar() {
            return;
        }
        tracing::error!(
            index = wrong.index,
            "local state is corrupt: its hash differs from the quorum; not serving reads until it is \
             resynced from another server"
        );
        shared.tell(Event::Wrong);
    }
}

#[derive(Debug, PartialEq, Eq)]
struct Undecided;

/// Returns the hash that a quorum of voters reported, and the servers that reported a different one. Servers
/// that reported no hash are ignored.
fn decide(
    found: &BTreeMap<RaftId, Option<Digest>>,
    voters: &[RaftId],
) -> Result<(Digest, Vec<RaftId>), Undecided> {
    let mut votes: BTreeMap<Digest, usize> = BTreeMap::new();
    for digest in voters.iter().filter_map(|voter| *found.get(voter)?) {
        *votes.entry(digest).or_default() += 1;
    }
    let most = votes.iter().find(|(_, count)| **count * 2 > voters.len());
    let known = || found.iter().filter_map(|(id, digest)| Some((*id, (*digest)?)));
    match most {
        Some((&digest, _)) => {
            let others = known().filter(|(_, other)| *other != digest);
            Ok((digest, others.map(|(id, _)| id).collect()))
        }
        // Too few voters responded to form a quorum, but those that responded agree.
        None if votes.len() <= 1 => {
            let digest = votes.into_keys().next().unwrap_or_default();
            Ok((digest, Vec::new()))
        }
        None => Err(Undecided),
    }
}

fn readable(found: &BTreeMap<RaftId, Option<Digest>>) -> BTreeMap<u64, String> {
    let text = |digest: &Option<Digest>| digest.map(hex::encode).unwrap_or_default();
    found.iter().map(|(id, digest)| (id.0, text(digest))).collect()
}

/// Fetches a replacement state from any other server and delivers it to the apply stage. `paused_at` yields
/// the index at which the apply stage paused. Runs on the transport's runtime.
pub(crate) async fn rebuild(
    shared: Arc<Shared>,
    held: oneshot::Receiver<LogIndex>,
    deliver: impl FnOnce(ApplyWork) -> bool + Send,
) {
    // The sender is dropped only during shutdown.
    let Ok(at_least) = held.await else { return };
    while !shared.progress.is_stopping() {
        if let Some(state) = fetch_from_any(&shared, at_least).await {
            if !deliver(ApplyWork::Rebuilt(Box::new(state))) {
                tracing::debug!("discarding fetched state because the server is shutting down");
            }
            return;
        }
        tokio::time::sleep(AGAIN).await;
    }
}

/// Asks each other server once for a state that includes the entry at `min_index`.
pub(super) async fn fetch_from_any(shared: &Arc<Shared>, at_least: LogIndex) -> Option<State> {
    for server in sources(shared) {
        match fetch(shared, server, at_least).await {
            Ok(state) => return Some(state),
            Err(why) => tracing::warn!(%server, why, "the state could not be fetched"),
        }
    }
    None
}

/// Returns the servers from which to fetch the state, with the leader first.
fn sources(shared: &Arc<Shared>) -> Vec<RaftId> {
    let node = Node::of(Arc::clone(shared));
    let leader = node.leader();
    let roster = node.roster();
    let mut others: Vec<RaftId> = roster
        .servers()
        .map(|server| RaftId(server.raft_id))
        .filter(|id| *id != shared.me)
        .collect();
    others.sort_by_key(|id| Some(*id) != leader);
    others
}

async fn fetch(shared: &Shared, server: RaftId, at_least: LogIndex) -> Result<State, String> {
    let wanted = DigestOf {
        at_least: at_least.0,
        ..DigestOf::default()
    };
    let link = shared.link.get().ok_or("peer transport is not configured")?;
    let received = link
        .fetch(server, kind::STATE, wanted.encode_to_vec().into())
        .await?;
    let index = received.state.applied().0;
    if index < at_least {
        return Err(format!(
            "fetched state ends at index {index}, before the required index {at_least}"
        ));
    }
    Ok(received.state)
}

/// Sends this server's state to a server that is resyncing.
pub(super) async fn send(shared: Arc<Shared>, to: RaftId, head: Bytes, stream: BulkStream) {
    let Ok(wanted) = DigestOf::decode(head) else {
        return;
    };
    let at_least = LogIndex(wanted.at_least);
    let applied = tokio::time::timeout(PATIENCE, shared.progress.applied(at_least)).await;
    // Closing the stream signals to the peer that no suitable state is available.
    if !matches!(applied, Ok(Ok(()))) || shared.progress.is_barred() {
        return;
    }
    let state = State::clone(&shared.view.load());
    match snapshots::send_rows(snapshots::Pace::of(&shared), state, Vec::new(), stream.writer).await {
        Ok(bytes) => tracing::info!(%to, bytes, "sent the state to a server that rebuilds its own"),
        Err(error) => tracing::warn!(%to, %error, "the state could not be sent"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(digests: &[u8]) -> BTreeMap<RaftId, Option<Digest>> {
        let digest = |byte: &u8| (*byte > 0).then_some([*byte; 32]);
        (1..).map(RaftId).zip(digests.iter().map(digest)).collect()
    }

    fn voters(count: u64) -> Vec<RaftId> {
        (1..=count).map(RaftId).collect()
    }

    #[test]
    fn the_majority_of_the_voters_decides_who_is_wrong() {
        for (digests, count, wrong) in [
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
            let (digest, differing) = decide(&found(digests), &voters(count)).unwrap();

            assert_eq!(digest, [1; 32], "{digests:?}");
            assert_eq!(
                differing,
                wrong.iter().map(|id| RaftId(*id)).collect::<Vec<_>>(),
                "{digests:?}"
            );
        }
    }

    #[test]
    fn without_a_majority_nobody_is_wrong() {
        for (digests, count) in [
            (&[1, 2][..], 2),
            (&[1, 2, 3], 3),
            (&[1, 2, 0], 3),
            (&[1, 1, 2, 2, 0], 5),
        ] {
            assert_eq!(
                decide(&found(digests), &voters(count)),
                Err(Undecided),
                "{digests:?}"
            );
        }
        // A single reported hash cannot be a mismatch.
        assert_eq!(decide(&found(&[1, 0, 0]), &voters(3)).unwrap().1, []);
        // Learners do not count toward the quorum.
        assert_eq!(decide(&found(&[1, 0, 0, 2, 2]), &voters(3)).unwrap().1, []);
    }
}
