//! The expiry timers for sessions, lock-delays, keys with a TTL, tombstones and lock queue entries.

use std::sync::OnceLock;
use std::time::Duration;

use lictor_proto::limits::{CLEANUP_ROWS_MAX, TOMBSTONE_TTL};
use lictor_proto::v1::{
    EvictQueueEntries, KvExpire, LockDelayExpire, ReapFairLocks, ReapTombstones, SessionDestroy,
    TimerHandover,
};
use lictor_proto::{Command, ConsulIndex, MonoTime, Term};
use lictor_session::{InitialTimers, KeyDeadlines, SessionManager};
use lictor_state::{Effect, State};
use parking_lot::Mutex;

use crate::{Event, LeadershipEpoch, StepContext};

/// Maximum number of expiries proposed in one step, so that a mass expiry does not starve client writes.
const EXPIRIES_MAX: usize = 256;
/// Maximum number of lock-delays that one command expires.
const DELAYS_MAX: usize = 1024;
/// Maximum number of lock queue entries that one command removes.
const QUEUE_DROPS_MAX: usize = 4096;
/// Maximum number of effects that the apply stage processes per lock acquisition, so that a large batch does
/// not block renewals or lock requests.
const EFFECTS_PER_LOCK: usize = 256;
/// Interval at which the leader polls lock queue entries whose eviction waits for the apply stage.
const EVICTION_POLL_MS: u64 = 5;

/// Holds this server's expiry timers.
///
/// [`crate::Server`] sets the lifetime of the leader's session manager and polls for expiries. The apply stage
/// updates the timers, and request handlers use them to renew sessions and check lock-delays. The two mutexes
/// are never held together, so work on very many keys does not delay renewals.
#[derive(Debug, Default)]
pub struct Timers {
    leader: Mutex<TimersInner>,
    keys: Mutex<KeyDeadlines>,
    tombstone_ttl: OnceLock<Duration>,
}

#[derive(Debug, Default)]
struct TimersInner {
    epoch: LeadershipEpoch,
    manager: Option<SessionManager>,
    /// The term of the last entry before this leader's own, if it is known.
    previous_term: Option<Term>,
}

/// The conditions under which the leader polls its timers.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Poll {
    pub(crate) now: MonoTime,
    /// Only lock queue entries that had expired by this time are evicted. It is earlier than `now` while renewals may be
    /// waiting for the disk or the apply stage, so that an eviction does not overtake them.
    pub(crate) evict_by: MonoTime,
    /// Whether the leader may propose commands now.
    pub(crate) may_propose: bool,
    /// Whether the cluster version permits ticks of the cluster clock.
    pub(crate) has_clock: bool,
}

impl Timers {
    /// Sets how long tombstones are retained, for timers that are started afterwards. Only the first call has an
    /// effect.
    pub fn set_tombstone_ttl(&self, ttl: Duration) {
        self.tombstone_ttl.get_or_init(|| ttl);
    }

    /// Starts the leader's timers for the sessions and lock queues in `state`, as [`crate::Action::ArmTimers`]
    /// requests. Does nothing if the leadership `epoch` has ended. `previous_term` is the term of the last entry before
    /// this leader's own, if it is known.
    pub fn arm(
        &self,
        epoch: LeadershipEpoch,
        state: &State,
        previous_term: Option<Term>,
        now: impl Fn() -> MonoTime,
    ) {
        self.with_keys(|keys| keys.reconcile(state, now()));
        let initial = InitialTimers::from_state(state);
        let manager = SessionManager::new(now(), initial);
        let mut inner = self.leader.lock();
        if inner.epoch == epoch {
            (inner.manager, inner.previous_term) = (Some(manager), previous_term);
        }
    }

    /// Shortens this leader's timers to the remaining TTLs that the previous leader has sent. Returns the event to send, or
    /// `None` if the hand-over is refused.
    ///
    /// The hand-over is accepted only if the sender's entries directly precede this leader's in the log. A third leader in
    /// between could have acknowledged renewals that the sender does not know, and those sessions would expire early. Such a
    /// leader would show in the log, because a leader serves only after it has committed an entry.
    pub fn inherit(
        &self,
        handover: &TimerHandover,
        state: &State,
        now: impl Fn() -> MonoTime,
    ) -> Option<Event> {
        let mut inner = self.leader.lock();
        let is_accepted = inner.previous_term == Some(Term(handover.term))
            && inner.manager.as_mut()?.inherit(handover, state, now());
        is_accepted.then(|| Event::TimersInherited(inner.epoch, handover.silent_nodes.clone()))
    }

    /// Rebuilds all timers, because `state` was loaded as a whole: at startup, from a Raft snapshot or by a restore.
    pub fn restart(&self, state: &State, now: impl Fn() -> MonoTime) {
        let tombstone_ttl = self.tombstone_ttl.get().copied().unwrap_or(TOMBSTONE_TTL);
        let mut keys = KeyDeadlines::from_state(state, tombstone_ttl, now());
        // Drop the old timers after the mutex is released.
        drop(self.with_keys(|old| {
            keys.keep_earlier(old);
            std::mem::replace(old, keys)
        }));
        // Read the time under the mutex, so that no acknowledged renewal is later.
        self.with(|manager| *manager = SessionManager::new(now(), InitialTimers::from_state(state)));
    }

    /// Updates the timers from the effects of applied log entries. The effects must be in log order and
    /// complete up to `through`.
    pub fn apply_effects(&self, effects: &[Effect], through: ConsulIndex, now: MonoTime) {
        for chunk in effects.chunks(EFFECTS_PER_LOCK) {
            self.with(|manager| manager.apply_effects(chunk, now));
            self.with_keys(|keys| keys.apply_effects(chunk, now));
        }
        self.with_keys(|keys| keys.set_applied_through(through));
    }

    /// Runs `work` on the timers of lock-delays and key TTLs.
    pub fn with_keys<T>(&self, work: impl FnOnce(&mut KeyDeadlines) -> T) -> T {
        work(&mut self.keys.lock())
    }

    /// Runs `work` on the session manager. Returns `None` if this server is not the leader.
    ///
    /// A caller that moves a deadline earlier, other than by applying an entry, must send
    /// [`crate::Event::TimerDue`].
    pub fn with<T>(&self, work: impl FnOnce(&mut SessionManager) -> T) -> Option<T> {
        self.leader.lock().manager.as_mut().map(work)
    }

    /// Removes and returns the session manager. Afterwards, [`Self::arm`] accepts only the leadership `epoch`
    /// given here.
    pub(crate) fn clear_for(&self, epoch: LeadershipEpoch) -> Option<SessionManager> {
        let cleared = TimersInner {
            epoch,
            ..TimersInner::default()
        };
        std::mem::replace(&mut *self.leader.lock(), cleared).manager
    }

    /// Returns the commands that are due, and the next deadline.
    ///
    /// Never blocks: if a mutex is locked, the next deadline is in 1 ms. A timer whose command is lost becomes
    /// due again after a delay.
    pub(crate) fn due(&self, poll: Poll, context: StepContext<'_>) -> (Vec<Command>, Option<MonoTime>) {
        let (mut due, next) = self.due_in_manager(poll, context);
        let next_key = self
            .keys
            .try_lock()
            .map_or(Some(poll.now.plus_ms(1)), |mut keys| {
                if poll.may_propose && keys.next_deadline().is_some_and(|next| next <= poll.now) {
                    take_due_keys(&mut keys, poll.now, context, &mut due);
                }
                if poll.may_propose && poll.has_clock {
                    due.extend(keys.due_clock_tick(None, poll.now).map(Command::ClockTick));
                }
                let next_tick = keys.next_clock_tick().filter(|_| poll.has_clock);
                keys.next_deadline().into_iter().chain(next_tick).min()
            });
        (due, next.into_iter().chain(next_key).min())
    }

    /// Returns a tick of the cluster clock if the last one is at least `interval` old. Never blocks.
    pub(crate) fn clock_tick(&self, interval: Duration, now: MonoTime) -> Option<Command> {
        let interval_ms = u64::try_from(interval.as_millis()).ok();
        let tick = self.keys.try_lock()?.due_clock_tick(interval_ms, now);
        tick.map(Command::ClockTick)
    }

    fn due_in_manager(&self, poll: Poll, context: StepContext<'_>) -> (Vec<Command>, Option<MonoTime>) {
        let Poll {
            now,
            evict_by,
            may_propose,
            ..
        } = poll;
        let mut inner = self.leader.try_lock();
        let Some(manager) = inner.as_mut().and_then(|inner| inner.manager.as_mut()) else {
            return (Vec::new(), Some(now.plus_ms(1)));
        };
        let next = manager.next_deadline();
        if next.is_none_or(|next| next > now) {
            return (Vec::new(), next);
        }
        if !may_propose {
            // Record that this server is running. The session manager extends deadlines after a stall, and
            // waiting for a quorum must not count as one.
            manager.record_activity(now);
            return (Vec::new(), next);
        }
        let due = take_due(manager, now, evict_by, context);
        let next = match manager.next_deadline() {
            Some(next) if evict_by < next && next <= now && due.is_empty() => {
                Some(now.plus_ms(EVICTION_POLL_MS))
            }
            next => next,
        };
        (due, next)
    }
}

/// Appends the commands for the timers in `keys` that are due.
fn take_due_keys(keys: &mut KeyDeadlines, now: MonoTime, context: StepContext<'_>, due: &mut Vec<Command>) {
    let delays = keys.expired_lock_delays(now, DELAYS_MAX);
    if !delays.is_empty() {
        due.push(Command::LockDelayExpire(LockDelayExpire { delays }));
    }
    let ttls = keys.expired_keys(now, EXPIRIES_MAX);
    if !ttls.is_empty() {
        due.push(Command::KvExpire(KvExpire { ttls }));
    }
    match keys.expired_tombstones(now) {
        Some(index) if context.is_disk_full => keys.schedule_tombstone(index, now),
        Some(index) => due.push(Command::ReapTombstones(ReapTombstones { index: index.0 })),
        None => {}
    }
    match keys.expired_empty_queues(now) {
        Some(index) if context.is_disk_full => keys.schedule_empty_queue(index, now),
        Some(index) => due.push(Command::ReapFairLocks(ReapFairLocks { index: index.0 })),
        None => {}
    }
}

/// Returns the commands for the session manager's timers that are due.
fn take_due(
    manager: &mut SessionManager,
    now: MonoTime,
    evict_by: MonoTime,
    context: StepContext<'_>,
) -> Vec<Command> {
    let (mut due, mut rows) = (Vec::new(), 0);
    while due.len() < EXPIRIES_MAX
        && rows < CLEANUP_ROWS_MAX
        && let Some(id) = manager.expired_sessions(now, 1).pop()
    {
        let destroy = Command::SessionDestroy(SessionDestroy {
            id: id.0.to_vec().into(),
            restored_index: Some(manager.restored_index()),
            silence: manager.silence(id, now),
            ..SessionDestroy::default()
        });
        rows += (context.estimate_cleanup_rows)(&destroy);
        due.push(destroy);
    }
    let entries = manager.expired_queue_entries(now, evict_by, QUEUE_DROPS_MAX, context.has_local_waiter);
    if !entries.is_empty() {
        due.push(Command::EvictQueueEntries(EvictQueueEntries { entries }));
    }
    due
}
