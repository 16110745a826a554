//! The Raft status that the pipeline threads publish for request handlers: role, lease and log indexes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};

use lictor_core::{ProposeError, Role};
use lictor_proto::{LogIndex, MonoTime, Term};
use lictor_raft::DiskStatus;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

/// Sentinel for a time or index that is never reached.
const NEVER: u64 = u64::MAX;
/// Minimum number of tasks waiting for a log index to be applied before the cancelled ones are pruned.
const PRUNE_MIN: usize = 1024;

/// The pipeline stopped before it applied the awaited index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stopped;

/// Raft status, written by the pipeline threads. Most fields are atomics that any thread can read without a
/// lock.
#[derive(Debug)]
pub(crate) struct RaftStatus {
    role: watch::Sender<Role>,
    /// The term while the role is [`Role::Leader`], and otherwise 0. Cached for the hot path of each request.
    serving_term: AtomicU64,
    /// Whether the pipeline has been built, so that the Raft thread will process its mailbox.
    is_started: AtomicBool,
    /// The code of the [`DiskStatus`] that limits proposals: this server's, or a quorum's if that is worse.
    disk_status: AtomicU8,
    /// Whether this server's log has diverged from the cluster's, which blocks reads permanently.
    diverged: AtomicBool,
    /// Whether this process is a clone of a running server.
    is_clone: AtomicBool,
    /// End of the leader lease in milliseconds: 0 without a lease, and [`NEVER`] for a sole voter.
    lease_until: AtomicU64,
    /// Time of the last contact with a leader in milliseconds, plus 1; 0 if there was none.
    last_contact: AtomicU64,
    /// Time of the Raft thread's last step in milliseconds.
    stepped_at: AtomicU64,
    term: AtomicU64,
    commit: AtomicU64,
    /// The highest commit index that may have been sent to another member. That member may already serve the
    /// entries up to it to readers.
    exposed_commit: AtomicU64,
    applied: AtomicU64,
    /// Log index that must be applied before stale reads are served: the highest one served before the
    /// restart. If there is none, it is [`NEVER`] until the server has caught up with the leader once.
    stale_reads_from: AtomicU64,
    last: AtomicU64,
    index_waiters: IndexWaiters,
}

/// Tasks that are waiting for an index to be applied.
#[derive(Debug)]
struct IndexWaiters {
    /// The lowest awaited index, or [`NEVER`] if no task is waiting.
    lowest: AtomicU64,
    waiting: Mutex<IndexWaiterMap>,
}

#[derive(Debug, Default)]
struct IndexWaiterMap {
    by_index: BTreeMap<u64, Vec<oneshot::Sender<()>>>,
    count: usize,
    /// When this many tasks are waiting for a log index to be applied, the cancelled ones are pruned.
    prune_at: usize,
}

impl IndexWaiterMap {
    fn add(&mut self, index: LogIndex) -> oneshot::Receiver<()> {
        if self.count >= self.prune_at {
            self.by_index.retain(|_, waiting| {
                waiting.retain(|done| !done.is_closed());
                !waiting.is_empty()
            });
            self.count = self.by_index.values().map(Vec::len).sum();
            self.prune_at = (2 * self.count).max(PRUNE_MIN);
        }
        let (sender, receiver) = oneshot::channel();
        self.by_index.entry(index.0).or_default().push(sender);
        self.count += 1;
        receiver
    }

    /// Removes and returns the tasks that wait for a log index no higher than the applied index. Also returns
    /// the lowest index still awaited.
    fn take(&mut self, applied: LogIndex) -> (Vec<oneshot::Sender<()>>, u64) {
        let later = self.by_index.split_off(&(applied.0 + 1));
        let due: Vec<_> = std::mem::replace(&mut self.by_index, later)
            .into_values()
            .flatten()
            .collect();
        self.count -= due.len();
        (due, self.by_index.keys().next().copied().unwrap_or(NEVER))
    }
}

impl RaftStatus {
    pub(crate) fn new() -> Self {
        Self {
            role: watch::Sender::new(Role::NoLeader),
            serving_term: AtomicU64::new(0),
            is_started: AtomicBool::new(false),
            disk_status: AtomicU8::new(DiskStatus::Ok.code()),
            diverged: AtomicBool::new(false),
            is_clone: AtomicBool::new(false),
            lease_until: AtomicU64::new(0),
            last_contact: AtomicU64::new(0),
            stepped_at: AtomicU64::new(0),
            term: AtomicU64::new(0),
            commit: AtomicU64::new(0),
            exposed_commit: AtomicU64::new(0),
            applied: AtomicU64::new(0),
            stale_reads_from: AtomicU64::new(NEVER),
            last: AtomicU64::new(0),
            index_waiters: IndexWaiters {
                lowest: AtomicU64::new(NEVER),
                waiting: Mutex::default(),
            },
        }
    }

    /// Returns whether this server is the leader and has applied an entry of its term.
    pub(crate) fn is_serving(&self) -> bool {
        self.serving_term().is_some()
    }

    /// Returns the term in which this server is the leader, once it has applied an entry of that term.
    pub(crate) fn serving_term(&self) -> Option<Term> {
        Some(Term(self.serving_term.load(Ordering::Acquire))).filter(|term| term.0 > 0)
    }

    /// Records that the pipeline has been built.
    pub(crate) fn set_started(&self) {
        self.is_started.store(true, Ordering::Release);
    }

    pub(crate) fn is_started(&self) -> bool {
        self.is_started.load(Ordering::Acquire)
    }

    /// Returns the current role.
    pub(crate) fn role(&self) -> Role {
        *self.role.borrow()
    }

    /// Returns a receiver that is notified of role changes.
    pub(crate) fn subscribe_role(&self) -> watch::Receiver<Role> {
        self.role.subscribe()
    }

    /// Blocks all reads permanently, because this server has applied entries that the cluster does not have.
    pub(crate) fn set_diverged(&self) {
        self.diverged.store(true, Ordering::SeqCst);
    }

    /// Blocks all reads permanently, because this process is a clone of a running server.
    pub(crate) fn set_clone(&self) {
        self.is_clone.store(true, Ordering::SeqCst);
        self.set_diverged();
    }

    pub(crate) fn is_clone(&self) -> bool {
        self.is_clone.load(Ordering::SeqCst)
    }

    pub(crate) fn has_diverged(&self) -> bool {
        self.diverged.load(Ordering::SeqCst)
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.role() == Role::Stopping
    }

    /// Publishes a new role. Called by the Raft thread and on shutdown. [`Role::Stopping`] is final.
    pub(crate) fn set_role(&self, next: Role) {
        if next == Role::Leader {
            self.allow_stale_reads_from(LogIndex(0));
        }
        self.role.send_if_modified(|now| {
            let changes = *now != next && *now != Role::Stopping;
            if changes {
                *now = next;
                let term = if next == Role::Leader {
                    self.term().0.max(1)
                } else {
                    0
                };
                self.serving_term.store(term, Ordering::Release);
            }
            changes
        });
    }

    /// Publishes the end of the leader lease. The Raft thread calls it as soon as the lease changes.
    pub(crate) fn set_lease(&self, until: Option<MonoTime>) {
        self.lease_until
            .store(until.map_or(0, |until| until.0), Ordering::SeqCst);
    }

    /// Returns whether this server is the leader and the only voter, so that its lease never expires.
    pub(crate) fn is_sole_voter(&self) -> bool {
        self.lease_until.load(Ordering::SeqCst) == NEVER
    }

    /// Returns whether the leader lease is currently valid. The closure `now` supplies the time, and is
    /// called only if the lease can expire.
    pub(crate) fn has_lease(&self, now: impl FnOnce() -> MonoTime) -> bool {
        match self.lease_until.load(Ordering::SeqCst) {
            NEVER => true,
            0 => false,
            until => now().0 < until,
        }
    }

    /// Returns the published commit index. The Raft thread publishes it before sending it to any peer, so a
    /// lease read never misses a value that a follower has served.
    pub(crate) fn commit_index(&self) -> LogIndex {
        LogIndex(self.commit.load(Ordering::SeqCst))
    }

    /// Returns whether this server has applied every entry that another member may have served. This always
    /// holds without peers, because no client learns of a commit before it is applied here.
    pub(crate) fn has_applied_exposed(&self) -> bool {
        self.applied_index().0 >= self.exposed_commit.load(Ordering::SeqCst)
    }

    /// Returns the index of the last log entry that is applied and visible to readers.
    pub(crate) fn applied_index(&self) -> LogIndex {
        LogIndex(self.applied.load(Ordering::SeqCst))
    }

    /// Allows stale reads once `index` is applied.
    pub(crate) fn allow_stale_reads_from(&self, index: LogIndex) {
        self.stale_reads_from.store(index.0, Ordering::SeqCst);
    }

    /// Returns the index that must be applied before stale reads are served, or `None` if this server has
    /// never caught up with its cluster.
    pub(crate) fn stale_reads_from(&self) -> Option<LogIndex> {
        let index = self.stale_reads_from.load(Ordering::SeqCst);
        (index != NEVER).then_some(LogIndex(index))
    }

    /// Waits until the log entry at `index` is applied and visible to readers. Cancel safe.
    pub(crate) async fn wait_applied(&self, index: LogIndex) -> Result<(), Stopped> {
        if self.applied_index() >= index {
            return Ok(());
        }
        let done = {
            let mut waiting = self.index_waiters.waiting.lock();
            let receiver = waiting.add(index);
            self.index_waiters.lowest.fetch_min(index.0, Ordering::SeqCst);
            // Check again: the index may have been applied before the apply stage could see that this task is
            // waiting.
            if self.applied_index() >= index {
                return Ok(());
            }
            receiver
        };
        done.await.map_err(|_| Stopped)
    }

    /// Stores the applied index and wakes the tasks that wait for it. The apply stage calls it after making
    /// the new state visible to readers.
    pub(crate) fn set_applied(&self, applied: LogIndex) {
        self.applied.store(applied.0, Ordering::SeqCst);
        if self.index_waiters.lowest.load(Ordering::SeqCst) > applied.0 {
            return;
        }
        let due = {
            let mut waiting = self.index_waiters.waiting.lock();
            let (due, lowest) = waiting.take(applied);
            self.index_waiters.lowest.store(lowest, Ordering::SeqCst);
            due
        };
        for done in due {
            // Sending fails only if the waiting task was cancelled.
            let _ = done.send(());
        }
    }

    /// Fails all tasks that are waiting for a log index to be applied. Called when no more entries will be
    /// applied.
    pub(crate) fn fail_waiters(&self) {
        *self.index_waiters.waiting.lock() = IndexWaiterMap::default();
    }

    /// Returns the milliseconds since this server last heard from a leader or was the leader, or 0 if neither
    /// has happened.
    pub(crate) fn last_contact_ms(&self, now: MonoTime) -> u64 {
        match self.last_contact.load(Ordering::Relaxed) {
            0 => 0,
            contact => now.0.saturating_sub(contact - 1),
        }
    }

    /// Returns the milliseconds for which this server has been without a leader, or `None` if it has had none since its start.
    pub(crate) fn leader_silence_ms(&self, now: MonoTime) -> Option<u64> {
        if self.role() == Role::Leader {
            return Some(0);
        }
        (self.last_contact.load(Ordering::Relaxed) != 0).then(|| self.last_contact_ms(now))
    }

    /// Returns an error if there is no disk space even for essential commands, such as the leader's own.
    pub(crate) fn check_disk(&self) -> Result<(), ProposeError> {
        self.check_disk_for(|| true)
    }

    /// Returns an error if there is no disk space for a command. Only an essential one may use the reserve.
    pub(crate) fn check_disk_for(&self, is_essential: impl FnOnce() -> bool) -> Result<(), ProposeError> {
        match DiskStatus::from_code(self.disk_status.load(Ordering::Relaxed).into()) {
            DiskStatus::Ok => Ok(()),
            DiskStatus::NearlyFull if is_essential() => Ok(()),
            DiskStatus::NearlyFull | DiskStatus::Full => Err(ProposeError::disk_full()),
        }
    }

    /// Publishes the disk status that limits proposals. The Raft thread calls it after each step.
    pub(crate) fn set_disk_status(&self, status: DiskStatus) {
        self.disk_status.store(status.code(), Ordering::Relaxed);
    }

    /// Publishes the Raft status. The Raft thread calls it after each step, before executing the actions. The
    /// `alone` flag means that there is no other member, not even a learner.
    pub(crate) fn set_raft(&self, status: &lictor_raft::Status, alone: bool, now: MonoTime) {
        self.stepped_at.store(now.0, Ordering::Relaxed);
        self.term.store(status.term.0, Ordering::Relaxed);
        self.last.store(status.last.0, Ordering::Relaxed);
        let contact = if status.is_leader {
            Some(now)
        } else {
            status.last_contact
        };
        // While there is no leader, keep the time of the last contact with the previous one.
        if let Some(at) = contact {
            self.last_contact.store(at.0 + 1, Ordering::Relaxed);
        }
        self.commit.store(status.commit.0, Ordering::SeqCst);
        if !alone {
            self.exposed_commit.store(status.commit.0, Ordering::SeqCst);
        }
    }

    pub(crate) fn stepped_at(&self) -> MonoTime {
        MonoTime(self.stepped_at.load(Ordering::Relaxed))
    }

    pub(crate) fn term(&self) -> Term {
        Term(self.term.load(Ordering::Relaxed))
    }

    pub(crate) fn last_index(&self) -> LogIndex {
        LogIndex(self.last.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[tokio::test]
    async fn stopping_role_is_final() {
        let raft_status = RaftStatus::new();
        raft_status.set_role(Role::Stopping);

        raft_status.set_role(Role::Leader);

        assert!(!raft_status.is_serving());
        assert_eq!(raft_status.role(), Role::Stopping);
    }

    #[tokio::test]
    async fn cancelled_waiters_are_pruned_without_any_apply() {
        let raft_status = RaftStatus::new();
        let kept = raft_status.wait_applied(LogIndex(9));
        tokio::pin!(kept);
        assert!(futures_util::poll!(&mut kept).is_pending());

        for _ in 0..20 * PRUNE_MIN {
            let cancelled = raft_status.wait_applied(LogIndex(9));
            tokio::pin!(cancelled);
            assert!(futures_util::poll!(cancelled).is_pending());
        }

        assert!(raft_status.index_waiters.waiting.lock().count <= PRUNE_MIN);
        raft_status.set_applied(LogIndex(9));
        assert!(kept.await.is_ok());
        assert_eq!(raft_status.index_waiters.waiting.lock().count, 0);
    }

    #[tokio::test]
    async fn waiter_is_notified_when_its_index_is_applied() {
        let raft_status = Arc::new(RaftStatus::new());
        let index_waiters = [3, 5, 5, 9].map(|index| {
            let raft_status = Arc::clone(&raft_status);
            tokio::spawn(async move { raft_status.wait_applied(LogIndex(index)).await })
        });
        while raft_status.index_waiters.waiting.lock().count < 4 {
            tokio::task::yield_now().await;
        }

        raft_status.set_applied(LogIndex(5));
        let [three, five, five_too, nine] = index_waiters;
        for done in [three, five, five_too] {
            assert!(done.await.unwrap().is_ok());
        }
        assert!(!nine.is_finished());
        raft_status.fail_waiters();

        assert!(matches!(nine.await.unwrap(), Err(Stopped)));
    }

    #[test]
    fn lease_is_valid_until_its_deadline() {
        let raft_status = RaftStatus::new();
        assert!(!raft_status.has_lease(|| MonoTime(0)));

        raft_status.set_lease(Some(MonoTime(100)));
        assert!(raft_status.has_lease(|| MonoTime(99)));
        assert!(!raft_status.has_lease(|| MonoTime(100)));
        raft_status.set_lease(Some(MonoTime(u64::MAX)));
        assert!(
            raft_status.is_sole_voter()
                && raft_status.has_lease(|| unreachable!("a sole voter's lease must not read the clock"))
        );
    }
}
