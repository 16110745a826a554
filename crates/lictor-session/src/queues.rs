//! Leases of queue entries: the holders and waiters of fair locks, and the waiters in a key's lock queue.
//!
//! A waiting entry stays alive while some server reports a client waiting on it. An entry that holds the lock
//! lives for its TTL, whether or not a client is connected.
//!
//! Each entry counts the requests that joined it, and each server reports how many of its own left without
//! acquiring the lock. Once all have left, no client can be waiting or believe that it holds the lock, so the
//! entry is evicted immediately, even after a leader change.

use lictor_proto::limits::QUEUE_WAIT_TTL;
use lictor_proto::v1::QueueDropRef;
use lictor_proto::{MonoTime, RaftId};
use lictor_state::QueueLease;

use crate::agenda::{Agenda, NEVER};
use crate::stall::Stall;
use crate::{NAMES_MAX_BYTES, PROPOSE_AGAIN_MS, slot};

/// The lease timers of all queue entries.
#[derive(Debug)]
pub(crate) struct Queues {
    /// The entries by index. Each is scheduled no later than its rounded deadline.
    entries: Agenda<u64, Entry>,
    stall: Stall,
}

#[derive(Debug)]
struct Entry {
    lease: QueueLease,
    /// Per server, the number of its requests that left without the lock, as reported when the last of them
    /// left.
    left: Vec<(RaftId, u64)>,
    /// When the lease expires.
    deadline: MonoTime,
}

impl Entry {
    fn full(&self, now: MonoTime) -> MonoTime {
        match (self.lease.ttl_ms, self.lease.holds) {
            (0, true) => NEVER,
            (0, false) => {
                let wait_ms = u64::try_from(QUEUE_WAIT_TTL.as_millis()).unwrap_or(u64::MAX);
                now.plus_ms(wait_ms)
            }
            (ttl_ms, _) => now.plus_ms(ttl_ms),
        }
    }

    /// Returns `true` if every request that joined this entry has left.
    fn is_abandoned(&self) -> bool {
        let left: u64 = self.left.iter().map(|(_, callers)| *callers).sum();
        left >= self.lease.callers
    }

    fn to_drop(&self) -> QueueDropRef {
        let is_abandoned = self.is_abandoned();
        QueueDropRef {
            name: self.lease.name.clone(),
            index: self.lease.index,
            // An abandoned entry is evicted even if it is granted the lock first, but not if another caller
            // joins first.
            lease: (!is_abandoned).then_some(self.lease.lease),
            callers: is_abandoned.then_some(self.lease.callers),
        }
    }
}

impl Queues {
    /// Creates timers for existing leases. Each runs for its full duration, because its start time is
    /// unknown.
    pub(crate) fn armed(now: MonoTime, leases: impl IntoIterator<Item = QueueLease>) -> Self {
        let mut queues = Self {
            entries: Agenda::of([]),
            stall: Stall::new(now),
        };
        for lease in leases {
            queues.lease(&lease, now);
        }
        queues
    }

    /// Starts or restarts a lease, unless the entry is abandoned.
    pub(crate) fn lease(&mut self, lease: &QueueLease, now: MonoTime) {
        let known = self.entries.remove(&lease.index);
        let (left, deadline) = known.map_or((Vec::new(), NEVER), |entry| (entry.left, entry.deadline));
        let lease = lease.clone();
        let mut entry = Entry {
            lease,
            left,
            deadline,
        };
        if !entry.is_abandoned() {
            entry.deadline = entry.full(now);
        }
        self.arm(entry);
    }

    /// Stops the timer of a removed entry.
    pub(crate) fn gone(&mut self, index: u64) {
        self.entries.remove(&index);
    }

    /// Extends the leases of the given entries that are still waiting, because clients are waiting on them.
    pub(crate) fn waited_for(&mut self, indexes: impl IntoIterator<Item = u64>, now: MonoTime) {
        for index in indexes {
            let found = self.entries.get_mut(&index);
            if let Some(entry) = found.filter(|entry| !entry.lease.holds && !entry.is_abandoned()) {
                // The deadline queue is corrected lazily, when the old deadline comes due.
                entry.deadline = entry.full(now);
            }
        }
    }

    /// Records that all requests that joined the entry through `server`, `callers` in total, have left
    /// without the lock. Returns `true` if the entry is now abandoned.
    pub(crate) fn left(&mut self, server: RaftId, index: u64, callers: u64, now: MonoTime) -> bool {
        let Some(mut entry) = self.entries.remove(&index) else {
            return false;
        };
        // An older report with a lower count may arrive late, so keep the maximum.
        match entry.left.iter_mut().find(|(other, _)| *other == server) {
            Some((_, known)) => *known = callers.max(*known),
            None => entry.left.push((server, callers)),
        }
        let is_going = entry.is_abandoned();
        if is_going {
            entry.deadline = now;
        }
        self.arm(entry);
        is_going
    }

    pub(crate) fn awake(&mut self, now: MonoTime) {
        self.stall.notice(self.entries.first(), now);
    }

    /// Returns up to `max` entries to evict. `has_local_waiter` reports whether a client of this server is
    /// waiting on an entry.
    pub(crate) fn expired(
        &mut self,
        now: MonoTime,
        max: usize,
        is_waited_for: impl Fn(u64) -> bool,
    ) -> Vec<QueueDropRef> {
        let (mut expired, mut names_bytes) = (Vec::new(), 0);
        self.awake(now);
        self.entries.go_through(now, |index, entry| {
            if self.stall.held_until() > now || expired.len() == max || names_bytes > NAMES_MAX_BYTES {
                return None;
            }
            if !entry.lease.holds && !entry.is_abandoned() && is_waited_for(*index) {
                entry.deadline = entry.full(now);
            }
            if entry.deadline > now {
                return Some(slot(entry.deadline));
            }
            names_bytes += entry.lease.name.len();
            expired.push(entry.to_drop());
            Some(slot(now.plus_ms(PROPOSE_AGAIN_MS)))
        });
        expired
    }

    /// Returns the milliseconds until a lock holder's lease expires, or 0 if it is overdue. Returns `None` if
    /// the entry does not hold the lock or has no TTL.
    pub(crate) fn held_for_ms(&self, index: u64, now: MonoTime) -> Option<u64> {
        let entry = self.entries.get(&index)?;
        (entry.lease.holds && entry.deadline != NEVER).then(|| entry.deadline.ms_since(now))
    }

    pub(crate) fn next_deadline(&self) -> Option<MonoTime> {
        self.entries.first().map(|at| at.max(self.stall.held_until()))
    }

    /// Inserts an entry into the deadline queue. An abandoned entry's deadline is not rounded up, so it is
    /// evicted immediately.
    fn arm(&mut self, entry: Entry) {
        let at = if entry.is_abandoned() {
            entry.deadline
        } else {
            slot(entry.deadline)
        };
        self.entries.put(entry.lease.index, at, entry);
    }
}
