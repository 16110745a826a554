//! This server's lag behind the leader, as the leader's probes show it.
//!
//! Probes are handled on the transport's runtime, not on the Raft thread. If that thread stalls, for example on a frozen file
//! system, it misses elections and may still believe that it leads. The probes then still show who the leader is.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use lictor_core::FollowerLag;
use lictor_proto::v1::ProbeRequest;
use lictor_proto::{LogIndex, RaftId, Term};
use parking_lot::Mutex;
use tokio::sync::futures::OwnedNotified;
use tokio::sync::{Notify, watch};

use crate::clock::now;
use crate::published_state::{RPC_HOLD_TIMEOUT, Replica};

/// The Raft thread counts as stalled if it has work, and has not run a step for this long.
const RAFT_STALL_MS: u64 = 200;

/// The results of the leader's probes.
#[derive(Debug, Default)]
pub(crate) struct Lag {
    probes: Mutex<Probes>,
    /// Whether the latest probe found this server lagging.
    is_lagging: AtomicBool,
    /// The applied index in the latest probe.
    leader_applied: AtomicU64,
    /// The start of the write to the Raft log that is in progress, as elapsed time.
    log_write_since: Mutex<Option<Duration>>,
    /// Notified by each probe that finds this server lagging.
    found_lagging: Arc<Notify>,
    /// The sender of the latest probe.
    pub(crate) prober: watch::Sender<Option<RaftId>>,
}

#[derive(Debug, Default)]
struct Probes {
    lag: FollowerLag,
    term: Term,
    last_at: Option<Instant>,
}

/// A future that completes when this server lags behind the leader.
#[derive(Debug)]
pub struct LagSignal(Option<Pin<Box<OwnedNotified>>>);

impl Future for LagSignal {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        self.0
            .as_mut()
            .map_or(Poll::Ready(()), |found| found.as_mut().poll(cx))
    }
}

impl Replica {
    /// Records a probe from `leader`. An empty one, from below cluster version 2, has no effect.
    pub(crate) fn record_probe(&self, leader: RaftId, probe: ProbeRequest) {
        let (lag, term) = (&self.lag, Term(probe.term));
        let mut probes = lag.probes.lock();
        if probe.term == 0 || term < probes.term || !self.may_be_leader(leader, term) {
            return;
        }
        let applied = self.raft_status.applied_index();
        if term > probes.term
            && let Some(since) = *lag.log_write_since.lock()
        {
            probes.lag.backdate(LogIndex(probe.applied), since);
        }
        (probes.term, probes.last_at) = (term, Some(now()));
        let is_lagging = probes
            .lag
            .observe(LogIndex(probe.applied), applied, self.clock.elapsed());
        lag.leader_applied.store(probe.applied, Ordering::Relaxed);
        lag.prober
            .send_if_modified(|prober| prober.replace(leader) != Some(leader));
        let was_lagging = lag.is_lagging.swap(is_lagging, Ordering::SeqCst);
        drop(probes);
        if is_lagging {
            lag.found_lagging.notify_waiters();
        }
        match (was_lagging, is_lagging) {
            (false, true) => tracing::warn!(
                applied = applied.0,
                leader_applied = probe.applied,
                "this server lags behind the leader, and forwards requests to it; check this server's disk and CPU"
            ),
            (true, false) => {
                tracing::info!("this server has caught up with the leader, and serves requests again");
            }
            _ => {}
        }
    }

    /// Records the start or the end of a write to the Raft log. If a write is still in progress at a new leader's first probe,
    /// this server counts as lagging since the start of that write.
    pub(crate) fn set_writing_log(&self, is_writing: bool) {
        *self.lag.log_write_since.lock() = is_writing.then(|| self.clock.elapsed());
    }

    /// Returns whether to accept a probe from `server`, which claims to be the leader in `term`.
    ///
    /// Normally, only the leader that Raft has accepted counts. Raft rejects a leader with a diverged log, such as one that a
    /// cloned server has helped to elect. While the Raft thread is stalled, any server with a current or later term counts.
    fn may_be_leader(&self, server: RaftId, term: Term) -> bool {
        let status = &self.raft_status;
        let is_stalled =
            || self.clock.now().ms_since(status.stepped_at()) >= RAFT_STALL_MS && self.inbox.depth().0 > 0;
        let is_known = term == status.term() && self.leader() == Some(server);
        !status.has_diverged() && (is_known || term >= status.term() && is_stalled())
    }

    /// Returns the leader if this server trails it by more than about half a second.
    pub(crate) fn lags_behind(&self) -> Option<RaftId> {
        if !self.lag.is_lagging.load(Ordering::SeqCst) || self.raft_status.has_diverged() {
            return None;
        }
        let is_current = self.time_since_probe().is_some_and(|age| age < RPC_HOLD_TIMEOUT);
        (*self.lag.prober.borrow()).filter(|_| is_current)
    }

    /// Returns whether this server trails the leader by more than about half a second.
    pub fn is_lagging(&self) -> bool {
        self.lags_behind().is_some()
    }

    /// Returns the age of the latest probe, or `None` if this server has become the leader since then.
    pub(crate) fn time_since_probe(&self) -> Option<Duration> {
        let probes = self.lag.probes.lock();
        if self
            .raft_status
            .serving_term()
            .is_some_and(|term| term > probes.term)
        {
            return None;
        }
        Some(probes.last_at.map_or(Duration::MAX, |at| now() - at))
    }

    /// Returns a future that completes once this server lags. It is already complete while [`Self::is_lagging`] holds.
    pub fn lag_signal(&self) -> LagSignal {
        let found = Arc::clone(&self.lag.found_lagging).notified_owned();
        LagSignal(self.lags_behind().is_none().then(|| Box::pin(found)))
    }

    /// Returns the highest index that this server knows to be committed, if its cluster deduplicates writes.
    pub(crate) fn writes_since(&self) -> Option<LogIndex> {
        let reported = LogIndex(self.lag.leader_applied.load(Ordering::Relaxed));
        // Deduplication needs cluster version 2. A lagging server may not have applied that version yet, but a probe with an
        // index proves it, because older clusters send empty probes.
        let is_supported = reported.0 > 0 || self.membership.load().cluster_version() >= 2;
        // The commit index is 0 until the Raft thread has published it, but the state that was loaded at startup is committed.
        let known = self
            .raft_status
            .commit_index()
            .max(self.raft_status.applied_index());
        is_supported.then_some(known.max(reported))
    }
}
