//! [`SessionManager`], which holds all expiry timers of the leader.

use bytes::Bytes;
use lictor_proto::limits::{QUEUE_NAME_BIN, QUEUE_NAME_TTL, TOMBSTONE_BIN, TOMBSTONE_TTL};
use lictor_proto::v1::{KvTtlRef, KvTtlRow, LockDelayRef, LockDelayRow, QueueDropRef};
use lictor_proto::{ConsulIndex, MonoTime, RaftId, SessionId};
use lictor_state::QueueLease;

use crate::bins::Bins;
use crate::keys::Keys;
use crate::queues::Queues;
use crate::sessions::Sessions;
use crate::{Renewal, Ttl};

/// The items for which a new leader must start timers, all read from the state at one applied index.
#[derive(Debug, Clone, Default)]
pub struct Armed {
    /// All sessions, with their TTLs.
    pub sessions: Vec<(SessionId, Ttl)>,
    /// All lock-delay rows.
    pub delays: Vec<LockDelayRow>,
    /// All key TTL rows.
    pub ttls: Vec<KvTtlRow>,
    /// The highest index of any unreaped tombstone.
    pub tombstone: Option<ConsulIndex>,
    /// The leases of all fair lock entries and lock waiters.
    pub queues: Vec<QueueLease>,
    /// The highest index at which the queue of a fair lock became empty.
    pub free_queue: Option<ConsulIndex>,
    /// The client-visible (Consul) index at which the state was read.
    pub index: ConsulIndex,
}

/// Tracks expiry deadlines on the leader.
///
/// The caller must pass in, in log order, the effects of all entries applied after the index given to
/// [`Self::new`].
#[derive(Debug)]
pub struct SessionManager {
    sessions: Sessions,
    delays: Keys,
    ttls: Keys,
    tombstones: Bins,
    queues: Queues,
    free_queues: Bins,
    folded_through: ConsulIndex,
}

/// A view of the remaining lifetimes of sessions, lock-delays and fair locks at one point in time.
#[derive(Debug, Clone, Copy)]
pub struct TimesLeft<'a> {
    manager: &'a SessionManager,
    now: MonoTime,
}

impl TimesLeft<'_> {
    /// Returns the milliseconds until the session expires unless it is renewed, or 0 if it is overdue.
    /// Returns `None` if the session has no TTL or does not exist.
    pub fn session_ms(&self, id: SessionId) -> Option<u64> {
        self.manager.sessions.left_ms(id, self.now)
    }

    /// Returns the milliseconds until the key's lock-delay expires, or `None` if no delay is active.
    pub fn lock_delay_ms(&self, key: &[u8]) -> Option<u64> {
        let left_ms = self.manager.delays.left_ms(key, self.now);
        (left_ms > 0).then_some(left_ms)
    }

    /// Returns the milliseconds until a fair lock holder's lease expires unless it is renewed, or 0 if it is
    /// overdue. Returns `None` if the entry has no TTL, is still waiting, or does not exist.
    pub fn fair_lock_ms(&self, index: u64) -> Option<u64> {
        self.manager.queues.held_for_ms(index, self.now)
    }
}

impl SessionManager {
    /// Creates a manager with a timer for every item in `initial`. Each timer runs for its full duration from
    /// `now`, because the previous leader's deadlines are not replicated.
    pub fn new(now: MonoTime, found: Armed) -> Self {
        let delays = found
            .delays
            .into_iter()
            .map(|row| (row.key, row.set_index, row.delay_ms));
        let ttls = found
            .ttls
            .into_iter()
            .map(|row| (row.key, row.set_index, row.ttl_ms));
        let mut tombstones = Bins::new(TOMBSTONE_TTL, TOMBSTONE_BIN);
        if let Some(index) = found.tombstone {
            tombstones.add(index, now);
        }
        let mut free_queues = Bins::new(QUEUE_NAME_TTL, QUEUE_NAME_BIN);
        if let Some(index) = found.free_queue {
            free_queues.add(index, now);
        }
        let sessions = Sessions::armed(now, found.sessions);
        Self {
            sessions,
            delays: Keys::armed(now, delays),
            ttls: Keys::armed(now, ttls),
            tombstones,
            queues: Queues::armed(now, found.queues),
            free_queues,
            folded_through: found.index,
        }
    }

    /// Starts the TTL timer of a new session. Does nothing for a TTL of 0.
    pub fn session_created(&mut self, id: SessionId, ttl: impl Into<Ttl>, now: MonoTime) {
        self.sessions.created(id, ttl.into(), now);
    }

    /// Stops the timer of a session that was destroyed, expired or invalidated.
    pub fn session_gone(&mut self, id: SessionId) {
        self.sessions.gone(id);
    }

    /// Starts a lock-delay. If the key already has one, the later deadline wins.
    pub fn lock_delay_set(&mut self, key: Bytes, set_index: ConsulIndex, delay_ms: u64, now: MonoTime) {
        let delay_ms = delay_ms.max(self.delays.left_ms(&key, now));
        self.delays.set(key, set_index, now.plus_ms(delay_ms));
    }

    /// Removes the lock-delay that was set at `set_index`.
    pub fn lock_delay_gone(&mut self, key: &Bytes, set_index: ConsulIndex) {
        self.delays.gone(key, set_index);
    }

    /// Starts the TTL timer of a key, replacing any earlier one.
    pub fn kv_ttl_set(&mut self, key: Bytes, set_index: ConsulIndex, ttl_ms: u64, now: MonoTime) {
        self.ttls.set(key, set_index, now.plus_ms(ttl_ms));
    }

    /// Removes the key TTL that was set at `set_index`.
    pub fn kv_ttl_gone(&mut self, key: &Bytes, set_index: ConsulIndex) {
        self.ttls.gone(key, set_index);
    }

    /// Schedules a tombstone for reaping. The caller also uses this to reschedule the result of
    /// [`Self::expired_tombstones`] after a failed proposal.
    pub fn tombstone(&mut self, index: ConsulIndex, now: MonoTime) {
        self.tombstones.add(index, now);
    }

    /// Starts or restarts the lease of a fair lock entry or lock waiter.
    pub fn queue_lease(&mut self, lease: &QueueLease, now: MonoTime) {
        self.queues.lease(lease, now);
    }

    /// Stops the timer of a queue entry that was removed.
    pub fn queue_gone(&mut self, index: u64) {
        self.queues.gone(index);
    }

    /// Schedules the cleanup of a fair lock whose queue became empty at `index`. The caller also uses this to
    /// reschedule the result of [`Self::expired_empty_queues`] after a failed proposal.
    pub fn queue_free(&mut self, index: ConsulIndex, now: MonoTime) {
        self.free_queues.add(index, now);
    }

    /// Extends the leases of waiting queue entries for which a server has reported active clients.
    pub fn queue_waited_for(&mut self, indexes: impl IntoIterator<Item = u64>, now: MonoTime) {
        self.queues.waited_for(indexes, now);
    }

    /// Records that all requests that joined a queue entry through `server`, `callers` in total, have left
    /// without acquiring the lock.
    ///
    /// Returns `true` if the entry is now abandoned, so that [`Self::expired_queue_entries`] returns it.
    pub fn queue_left(&mut self, server: RaftId, index: u64, callers: u64, now: MonoTime) -> bool {
        self.queues.left(server, index, callers, now)
    }

    /// Records that all effects up to the visible index `through` have been passed in.
    pub fn folded(&mut self, through: ConsulIndex) {
        self.folded_through = self.folded_through.max(through);
    }

    /// Extends a session's deadline to two TTLs from `now`, as in Consul, or to one TTL if it is exact.
    /// Submit all queued renewals before calling [`Self::expired_sessions`].
    pub fn renew(&mut self, id: SessionId, now: MonoTime) -> Renewal {
        self.sessions.renew(id, now)
    }

    /// Returns the `checked_at` index that a lock command on `key` must carry, or `None` while the key is in
    /// a lock-delay.
    pub fn check_lock(&self, key: &[u8], now: MonoTime) -> Option<ConsulIndex> {
        (self.delays.left_ms(key, now) == 0).then_some(self.folded_through)
    }

    /// Returns the milliseconds until the key's lock-delay expires, or 0 if no delay is active.
    pub fn lock_delay_left_ms(&self, key: &[u8], now: MonoTime) -> u64 {
        self.delays.left_ms(key, now)
    }

    /// Returns a view of the remaining lifetimes at `now`.
    pub fn times_left(&self, now: MonoTime) -> TimesLeft<'_> {
        TimesLeft { manager: self, now }
    }

    /// Records that the caller is running although it cannot poll for expiries yet, so that the gap is not
    /// mistaken for a stall.
    pub fn awake(&mut self, now: MonoTime) {
        self.sessions.awake(now);
        self.queues.awake(now);
    }

    /// Returns up to `max` expired sessions, which the caller must propose to destroy.
    ///
    /// These sessions can no longer be renewed. They are returned again after 2 s unless
    /// [`Self::on_session_removed`] is called.
    pub fn expired(&mut self, now: MonoTime, max: usize) -> Vec<SessionId> {
        self.sessions.expired(now, max)
    }

    /// Returns up to `max` expired lock-delays. The caller must propose a `LockDelayExpire`, so that the next
    /// leader does not impose them again.
    ///
    /// They are returned again after 2 s unless [`Self::on_lock_delay_removed`] is called.
    pub fn delays_over(&mut self, now: MonoTime, max: usize) -> Vec<LockDelayRef> {
        self.delays
            .over(now, max, |key, set_index| LockDelayRef { key, set_index })
    }

    /// Returns up to `max` queue entries that have expired or are abandoned. The caller must propose an
    /// `EvictQueueEntries`.
    ///
    /// `has_local_waiter` reports whether a client of this server is waiting on an entry. The entries are
    /// returned again after 2 s unless [`Self::on_queue_entry_removed`] is called.
    pub fn queues_expired(
        &mut self,
        now: MonoTime,
        max: usize,
        is_waited_for: impl Fn(u64) -> bool,
    ) -> Vec<QueueDropRef> {
        self.queues.expired(now, max, is_waited_for)
    }

    /// Returns the index up to which fair locks with empty queues should now be deleted. Each index is
    /// returned only once.
    pub fn free_queues_due(&mut self, now: MonoTime) -> Option<ConsulIndex> {
        self.free_queues.due(now)
    }

    /// Returns up to `max` keys whose TTL has expired. The caller must propose a `KvExpire`.
    ///
    /// They are returned again after 2 s unless [`Self::on_kv_ttl_removed`] is called.
    pub fn kv_ttls_over(&mut self, now: MonoTime, max: usize) -> Vec<KvTtlRef> {
        self.ttls
            .over(now, max, |key, set_index| KvTtlRef { key, set_index })
    }

    /// Returns the index up to which tombstones should now be reaped. Each index is returned only once.
    pub fn reap_due(&mut self, now: MonoTime) -> Option<ConsulIndex> {
        self.tombstones.due(now)
    }

    /// Returns the earliest time at which any `expired_*` method may return an item. The time is in the past
    /// if an earlier call left due items unprocessed.
    pub fn next_deadline(&self) -> Option<MonoTime> {
        let deadlines = [
            self.sessions.next_deadline(),
            self.delays.next_deadline(),
            self.ttls.next_deadline(),
            self.tombstones.next_deadline(),
            self.queues.next_deadline(),
            self.free_queues.next_deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Returns the number of sessions that have a TTL timer.
    pub fn timed_sessions(&self) -> usize {
        self.sessions.len()
    }
}
