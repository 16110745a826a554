//! [`SessionManager`], which holds the expiry timers that only the leader runs.

use lictor_proto::v1::{QueueEntryRef, SessionSilence};
use lictor_proto::{MonoTime, RaftId, SessionId};
use lictor_state::QueueLease;

use crate::lock_queue_leases::QueueLeases;
use crate::session_timers::SessionTimers;
use crate::{RenewOutcome, SessionTtl};

/// The sessions and lock queue entries for which a new leader must start timers, all read from
/// the state at one applied index.
#[derive(Debug, Clone, Default)]
pub struct InitialTimers {
    /// All sessions, with their TTLs.
    pub sessions: Vec<(SessionId, SessionTtl)>,
    /// The lease (TTL period) of every holder and waiter of a fair lock (FIFO lock with a TTL), and of every
    /// waiter for a KV lock.
    pub queues: Vec<QueueLease>,
    /// The index of the last snapshot restore, or 0.
    pub restored_index: u64,
}

/// Tracks expiry deadlines on the leader.
///
/// The caller must pass in, in log order, the effects of all entries applied after the state from
/// which the [`InitialTimers`] were read.
#[derive(Debug)]
pub struct SessionManager {
    pub(crate) sessions: SessionTimers,
    pub(crate) queues: QueueLeases,
    /// The time at which this leader took over.
    pub(crate) started_at: MonoTime,
    restored_index: u64,
}

/// A view of the time left, at one instant, until sessions and held fair locks (FIFO locks with a TTL)
/// expire.
#[derive(Debug, Clone, Copy)]
pub struct RemainingTtls<'a> {
    manager: &'a SessionManager,
    now: MonoTime,
}

impl RemainingTtls<'_> {
    /// Returns the milliseconds until the session expires unless it is renewed, or 0 if it is overdue.
    /// Returns `None` if the session has no TTL or does not exist.
    pub fn session_ms(&self, id: SessionId) -> Option<u64> {
        self.manager.sessions.remaining_ms(id, self.now)
    }

    /// Returns the milliseconds until the holder of a fair lock (FIFO lock with a TTL) loses it unless it
    /// renews, or 0 if it is overdue. Returns `None` if the lock queue entry `index` has no TTL, is still
    /// waiting, or does not exist.
    pub fn fair_lock_ms(&self, index: u64) -> Option<u64> {
        self.manager.queues.holder_remaining_ms(index, self.now)
    }
}

impl SessionManager {
    /// Creates a manager with a timer for every item in `initial`. Each timer runs for its full duration from
    /// `now`, until [`Self::inherit`] shortens it.
    pub fn new(now: MonoTime, initial: InitialTimers) -> Self {
        Self {
            sessions: SessionTimers::from_sessions(now, initial.sessions),
            queues: QueueLeases::from_leases(now, initial.queues),
            started_at: now,
            restored_index: initial.restored_index,
        }
    }

    /// Returns the index of the last snapshot restore before these timers started, or 0. Session expiries must
    /// carry it, so that they cannot end a session that a later restore has given a new TTL.
    pub fn restored_index(&self) -> u64 {
        self.restored_index
    }

    /// Starts the TTL timer of a new session. Does nothing for a TTL of 0.
    pub fn on_session_created(&mut self, id: SessionId, ttl: impl Into<SessionTtl>, now: MonoTime) {
        self.sessions.insert(id, ttl.into(), now);
    }

    /// Stops the timer of a session that was destroyed, expired or invalidated.
    pub fn on_session_removed(&mut self, id: SessionId) {
        self.sessions.remove(id);
    }

    /// Starts or restarts the expiry timer of a lock queue entry: a holder or waiter of a fair lock (FIFO
    /// lock with a TTL), or a waiter for a KV lock.
    pub fn on_queue_lease(&mut self, lease: &QueueLease, now: MonoTime) {
        self.queues.start_lease(lease, now);
    }

    /// Stops the expiry timer of a holder or waiter that was removed from its lock queue.
    pub fn on_queue_entry_removed(&mut self, index: u64) {
        self.queues.remove(index);
    }

    /// Restarts the expiry timers of the given lock queue entries, because a server has reported that open
    /// HTTP requests are still waiting on them.
    pub fn renew_waiters(&mut self, indexes: impl IntoIterator<Item = u64>, now: MonoTime) {
        self.queues.renew_waiters(indexes, now);
    }

    /// Records that all HTTP requests on one server have stopped waiting on a lock queue entry without
    /// getting the lock. `callers` is the number of those requests.
    ///
    /// Returns `true` if no request on any server remains, so that [`Self::expired_queue_entries`] returns
    /// the entry for eviction.
    pub fn on_callers_left(&mut self, server: RaftId, index: u64, callers: u64, now: MonoTime) -> bool {
        self.queues.record_departures(server, index, callers, now)
    }

    /// Renews a session: it now expires two TTLs from `now`, as in Consul, or one TTL if
    /// [`SessionTtl::is_exact`] is set. Submit all queued renewals before calling [`Self::expired_sessions`].
    pub fn renew(&mut self, id: SessionId, now: MonoTime) -> RenewOutcome {
        self.sessions.renew(id, now)
    }

    /// Returns a view of the remaining lifetimes at `now`.
    pub fn remaining_ttls(&self, now: MonoTime) -> RemainingTtls<'_> {
        RemainingTtls { manager: self, now }
    }

    /// Records that the process is running although the caller cannot poll for expiries yet. Otherwise the
    /// late poll would look like a process stall and postpone expiries.
    pub fn record_activity(&mut self, now: MonoTime) {
        self.sessions.record_activity(now);
        self.queues.record_activity(now);
    }

    /// Returns up to `max` expired sessions, which the caller must propose to destroy.
    ///
    /// These sessions can no longer be renewed. They are returned again after 2 s unless
    /// [`Self::on_session_removed`] is called.
    pub fn expired_sessions(&mut self, now: MonoTime, max: usize) -> Vec<SessionId> {
        self.sessions.expired(now, max)
    }

    /// Records that the cluster had no leader for at least `lasted_ms` before this leader took over. This only appears in the
    /// result of [`Self::silence`], and changes no deadline.
    pub fn record_outage(&mut self, lasted_ms: u64) {
        self.sessions.outage_ms = self.sessions.outage_ms.max(lasted_ms);
    }

    /// Returns the time since a session's timer last started, or `None` if the session has no timer.
    pub fn silence(&self, id: SessionId, now: MonoTime) -> Option<SessionSilence> {
        self.sessions.silence(id, now)
    }

    /// Returns up to `max` lock queue entries that have expired or that all their requests have left. The
    /// caller must propose an `EvictQueueEntries`.
    ///
    /// Entries that came due after `due_by` are left for a later call. `has_local_waiter` reports whether a
    /// client of this server is waiting on an entry. The entries are returned again after 2 s unless
    /// [`Self::on_queue_entry_removed`] is called.
    pub fn expired_queue_entries(
        &mut self,
        now: MonoTime,
        due_by: MonoTime,
        max: usize,
        has_local_waiter: impl Fn(u64) -> bool,
    ) -> Vec<QueueEntryRef> {
        self.queues.expired(now, due_by, max, has_local_waiter)
    }

    /// Returns the earliest time at which any `expired_*` method may return an item. The time is in the past
    /// if an earlier call left due items unprocessed.
    pub fn next_deadline(&self) -> Option<MonoTime> {
        let deadlines = [self.sessions.next_deadline(), self.queues.next_deadline()];
        deadlines.into_iter().flatten().min()
    }

    /// Returns the number of sessions that have a TTL timer.
    pub fn timed_sessions(&self) -> usize {
        self.sessions.len()
    }
}
