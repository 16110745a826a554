//! Expiry timers (leases) of lock queue entries: the holders and waiters of fair locks (etcd-style FIFO locks
//! with a TTL), and the waiters for a KV lock.
//!
//! A waiting entry stays alive while some server reports a client waiting on it. An entry that holds the lock
//! lives for its TTL, whether or not a client is connected.
//!
//! Several requests can wait on one entry. The entry counts them, and each server reports how many of its own
//! left without acquiring the lock. Once all have left, the entry is *abandoned*: no client can be waiting or
//! believe that it holds the lock, so the entry is evicted immediately, even after a leader change.

use lictor_proto::limits::FAIR_LOCK_WAITER_TTL;
use lictor_proto::v1::{LeaseHandover, QueueEntryRef};
use lictor_proto::{MonoTime, RaftId};
use lictor_state::QueueLease;

use crate::deadline_queue::{DeadlineQueue, NEVER};
use crate::stall_detector::StallDetector;
use crate::{NAMES_MAX_BYTES, PROPOSAL_RETRY_MS, round_up_deadline};

/// The expiry timers of all lock queue entries, both holders and waiters.
#[derive(Debug)]
pub(crate) struct QueueLeases {
    /// The timers, keyed by the index that identifies the lock queue entry. A renewal does not move a timer
    /// in the queue, so it may come due before its real deadline.
    entries: DeadlineQueue<u64, LeaseTimer>,
    stall: StallDetector,
}

#[derive(Debug)]
struct LeaseTimer {
    lease: QueueLease,
    /// For each server, how many of its requests stopped waiting on this lock queue entry without acquiring
    /// the lock. A server reports the count when its last request leaves.
    departed: Vec<(RaftId, u64)>,
    /// When the lock queue entry expires unless it is renewed.
    deadline: MonoTime,
    /// Whether the lease has been started or renewed since the election.
    is_restarted: bool,
}

impl LeaseTimer {
    fn full_deadline(&self, now: MonoTime) -> MonoTime {
        match (self.lease.ttl_ms, self.lease.is_holder) {
            (0, true) => NEVER,
            (0, false) => {
                let wait_ms = u64::try_from(FAIR_LOCK_WAITER_TTL.as_millis()).unwrap_or(u64::MAX);
                now.plus_ms(wait_ms)
            }
            (ttl_ms, _) => now.plus_ms(ttl_ms),
        }
    }

    /// Returns `true` if every request that waited on this lock queue entry has left without acquiring the
    /// lock.
    fn is_abandoned(&self) -> bool {
        let departed: u64 = self.departed.iter().map(|(_, callers)| *callers).sum();
        departed >= self.lease.request_count
    }

    fn to_eviction(&self) -> QueueEntryRef {
        let is_abandoned = self.is_abandoned();
        QueueEntryRef {
            name: self.lease.name.clone(),
            index: self.lease.index,
            // Make the eviction conditional. An expired entry is evicted only if it has not been renewed
            // meanwhile. An entry whose requests have all left is evicted, even if it acquires the lock,
            // unless a new request joins it.
            lease: (!is_abandoned).then_some(self.lease.lease),
            request_count: is_abandoned.then_some(self.lease.request_count),
        }
    }
}

impl QueueLeases {
    /// Creates timers for the existing lock queue entries. Each runs for its full duration, because a new
    /// leader does not know when it started.
    pub(crate) fn from_leases(now: MonoTime, leases: impl IntoIterator<Item = QueueLease>) -> Self {
        let mut queues = Self {
            entries: DeadlineQueue::from_items([]),
            stall: StallDetector::new(now),
        };
        for lease in leases {
            let mut entry = LeaseTimer {
                lease,
                departed: Vec::new(),
                deadline: NEVER,
                is_restarted: false,
            };
            if !entry.is_abandoned() {
                entry.deadline = entry.full_deadline(now);
            }
            queues.schedule(entry);
        }
        queues
    }

    /// Returns the time that each lease had left at `measured_at`, for the next leader.
    pub(crate) fn hand_over(&self, measured_at: MonoTime) -> impl Iterator<Item = LeaseHandover> {
        // Leave out the entries whose requests have all left. They are due at once, but a new request may join one before the
        // next leader applies the hand-over, and would then be evicted. That leader finds abandoned entries by itself.
        let running = self.entries.iter().filter(move |(_, entry)| {
            !entry.is_abandoned() && entry.deadline < entry.full_deadline(measured_at)
        });
        running.map(move |(index, entry)| LeaseHandover {
            index: *index,
            lease: entry.lease.lease,
            is_holder: entry.lease.is_holder,
            remaining_ms: entry.deadline.ms_since(measured_at),
        })
    }

    /// Shortens a lease to `deadline`, unless it has been renewed since the previous leader measured it.
    pub(crate) fn inherit(&mut self, old: &LeaseHandover, deadline: MonoTime) {
        let is_later = self.entries.get(&old.index).is_some_and(|entry| {
            let is_same = (entry.lease.lease, entry.lease.is_holder) == (old.lease, old.is_holder);
            is_same && !entry.is_restarted && entry.deadline > deadline
        });
        if is_later && let Some(entry) = self.entries.remove(&old.index) {
            self.schedule(LeaseTimer { deadline, ..entry });
        }
    }

    /// Starts or restarts the expiry timer of a lock queue entry. An entry whose requests have all left keeps
    /// its deadline.
    pub(crate) fn start_lease(&mut self, lease: &QueueLease, now: MonoTime) {
        let known = self.entries.remove(&lease.index);
        let (departed, deadline) =
            known.map_or((Vec::new(), NEVER), |entry| (entry.departed, entry.deadline));
        let lease = lease.clone();
        let mut entry = LeaseTimer {
            lease,
            departed,
            deadline,
            is_restarted: true,
        };
        if !entry.is_abandoned() {
            entry.deadline = entry.full_deadline(now);
        }
        self.schedule(entry);
    }

    /// Stops the timer of a lock queue entry that was removed.
    pub(crate) fn remove(&mut self, index: u64) {
        self.entries.remove(&index);
    }

    /// Restarts the timers of the given lock queue entries, because clients are still waiting on them. Skips
    /// entries that hold the lock or whose requests have all left.
    pub(crate) fn renew_waiters(&mut self, indexes: impl IntoIterator<Item = u64>, now: MonoTime) {
        for index in indexes {
            let found = self.entries.get_mut(&index);
            if let Some(entry) = found.filter(|entry| !entry.lease.is_holder && !entry.is_abandoned()) {
                // The deadline queue is corrected lazily, when the old deadline comes due.
                (entry.deadline, entry.is_restarted) = (entry.full_deadline(now), true);
            }
        }
    }

    /// Records that all HTTP requests on one server have stopped waiting on a lock queue entry without
    /// getting the lock. `callers` is the number of those requests. Returns `true` if no request on any
    /// server remains.
    pub(crate) fn record_departures(
        &mut self,
        server: RaftId,
        index: u64,
        callers: u64,
        now: MonoTime,
    ) -> bool {
        let Some(mut entry) = self.entries.remove(&index) else {
            return false;
        };
        // An older report with a lower count may arrive late, so keep the maximum.
        match entry.departed.iter_mut().find(|(other, _)| *other == server) {
            Some((_, known)) => *known = callers.max(*known),
            None => entry.departed.push((server, callers)),
        }
        let is_abandoned = entry.is_abandoned();
        if is_abandoned {
            entry.deadline = now;
        }
        self.schedule(entry);
        is_abandoned
    }

    pub(crate) fn record_activity(&mut self, now: MonoTime) {
        self.stall.record_poll(self.entries.next_deadline(), now);
    }

    /// Returns up to `max` lock queue entries that were due for eviction at `due_by`. `has_local_waiter`
    /// reports whether a client of this server is waiting on an entry.
    pub(crate) fn expired(
        &mut self,
        now: MonoTime,
        due_by: MonoTime,
        max: usize,
        has_local_waiter: impl Fn(u64) -> bool,
    ) -> Vec<QueueEntryRef> {
        let (mut expired, mut names_bytes) = (Vec::new(), 0);
        self.record_activity(now);
        self.entries.visit_due(due_by, |index, entry| {
            if self.stall.grace_until() > now || expired.len() == max || names_bytes > NAMES_MAX_BYTES {
                return None;
            }
            if !entry.lease.is_holder && !entry.is_abandoned() && has_local_waiter(*index) {
                (entry.deadline, entry.is_restarted) = (entry.full_deadline(now), true);
            }
            if entry.deadline > due_by {
                return Some(round_up_deadline(entry.deadline));
            }
            names_bytes += entry.lease.name.len();
            expired.push(entry.to_eviction());
            Some(round_up_deadline(now.plus_ms(PROPOSAL_RETRY_MS)))
        });
        expired
    }

    /// Returns the milliseconds until a lock holder's lease expires, or 0 if it is overdue. Returns `None` if
    /// the entry does not hold the lock or has no TTL.
    pub(crate) fn holder_remaining_ms(&self, index: u64, now: MonoTime) -> Option<u64> {
        let entry = self.entries.get(&index)?;
        (entry.lease.is_holder && entry.deadline != NEVER).then(|| entry.deadline.ms_since(now))
    }

    pub(crate) fn next_deadline(&self) -> Option<MonoTime> {
        self.entries
            .next_deadline()
            .map(|at| at.max(self.stall.grace_until()))
    }

    /// Inserts a timer into the deadline queue. If all requests have left the lock queue entry, its deadline
    /// is not rounded up, so that it is evicted immediately.
    fn schedule(&mut self, entry: LeaseTimer) {
        let at = if entry.is_abandoned() {
            entry.deadline
        } else {
            round_up_deadline(entry.deadline)
        };
        self.entries.insert(entry.lease.index, at, entry);
    }
}
