//! The leader's expiry timers for sessions, lock-delays, keys with a TTL, tombstones and lock queue entries.

use lictor_proto::v1::{
    EvictQueueEntries, KvExpire, LockDelayExpire, ReapFairLocks, ReapTombstones, SessionDestroy,
};
use lictor_proto::{Command, MonoTime};
use lictor_session::{InitialTimers, SessionManager};
use lictor_state::State;
use parking_lot::Mutex;

use crate::{LeadershipEpoch, StepContext};

/// Maximum number of expiries proposed in one step, so that a mass expiry does not starve client writes.
const EXPIRIES_MAX: usize = 256;
/// Maximum number of lock-delays that one command expires.
const DELAYS_MAX: usize = 1024;
/// Maximum number of lock queue entries that one command removes.
const QUEUE_DROPS_MAX: usize = 4096;

/// Holds the session manager, which tracks all expiry deadlines, while this server is the leader.
///
/// [`crate::Server`] sets its lifetime and polls it for expiries. The apply stage updates it, and request
/// handlers use it to renew sessions and check lock-delays.
#[derive(Debug, Default)]
pub struct Timers(Mutex<TimersInner>);

#[derive(Debug, Default)]
struct TimersInner {
    epoch: LeadershipEpoch,
    manager: Option<SessionManager>,
}

impl Timers {
    /// Starts an expiry timer for every TTL and lock-delay in `state`, as [`crate::Action::ArmTimers`]
    /// requests. Does nothing if the leadership `epoch` has ended.
    pub fn arm(&self, epoch: LeadershipEpoch, state: &State, now: MonoTime) {
        let manager = SessionManager::new(now, InitialTimers::from_state(state));
        let mut inner = self.0.lock();
        if inner.epoch == epoch {
            inner.manager = Some(manager);
        }
    }

    /// Runs `work` on the session manager. Returns `None` if this server is not the leader.
    ///
    /// A caller that moves a deadline earlier, other than by applying an entry, must send
    /// [`crate::Event::TimerDue`].
    pub fn with<T>(&self, work: impl FnOnce(&mut SessionManager) -> T) -> Option<T> {
        self.0.lock().manager.as_mut().map(work)
    }

    /// Removes and returns the session manager. Afterwards, [`Self::arm`] accepts only the leadership `epoch`
    /// given here.
    pub(crate) fn clear_for(&self, epoch: LeadershipEpoch) -> Option<SessionManager> {
        std::mem::replace(&mut *self.0.lock(), TimersInner { epoch, manager: None }).manager
    }

    /// Returns the expiry commands that are due, and the next deadline. Returns no commands unless
    /// `may_propose` is set. Never blocks: if the session manager is locked, the next deadline is in 1 ms.
    pub(crate) fn due(
        &self,
        now: MonoTime,
        may_propose: bool,
        context: StepContext<'_>,
    ) -> (Vec<Command>, Option<MonoTime>) {
        let mut inner = self.0.try_lock();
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
        (take_due(manager, now, context), manager.next_deadline())
    }
}

/// Returns the commands for all due timers. A timer whose command is lost becomes due again after a delay.
fn take_due(manager: &mut SessionManager, now: MonoTime, context: StepContext<'_>) -> Vec<Command> {
    let expired = manager
        .expired_sessions(now, EXPIRIES_MAX)
        .into_iter()
        .map(|id| id.0.to_vec().into());
    let mut due: Vec<_> = expired
        .map(|id| Command::SessionDestroy(SessionDestroy { id, author: None }))
        .collect();
    let delays = manager.expired_lock_delays(now, DELAYS_MAX);
    if !delays.is_empty() {
        due.push(Command::LockDelayExpire(LockDelayExpire { delays }));
    }
    let ttls = manager.expired_keys(now, EXPIRIES_MAX);
    if !ttls.is_empty() {
        due.push(Command::KvExpire(KvExpire { ttls }));
    }
    let entries = manager.expired_queue_entries(now, QUEUE_DROPS_MAX, context.has_local_waiter);
    if !entries.is_empty() {
        due.push(Command::EvictQueueEntries(EvictQueueEntries { entries }));
    }
    match manager.expired_tombstones(now) {
        Some(index) if context.is_disk_full => manager.schedule_tombstone(index, now),
        Some(index) => due.push(Command::ReapTombstones(ReapTombstones { index: index.0 })),
        None => {}
    }
    match manager.expired_empty_queues(now) {
        Some(index) if context.is_disk_full => manager.schedule_empty_queue(index, now),
        Some(index) => due.push(Command::ReapFairLocks(ReapFairLocks { index: index.0 })),
        None => {}
    }
    due
}
