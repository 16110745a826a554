//! The leader's expiry timers for sessions, lock-delays, keys with a TTL, tombstones and lock queue entries.

use lictor_proto::v1::{KvTtlOver, LockDelayOver, QueueDrop, QueueForget, ReapTombstones, SessionDestroy};
use lictor_proto::{Command, MonoTime};
use lictor_session::{Armed, SessionManager};
use lictor_state::State;
use parking_lot::Mutex;

use crate::{Moment, Reign};

/// Maximum number of expiries proposed in one step, so that a mass expiry does not starve client writes.
const EXPIRIES_MAX: usize = 256;
/// Maximum number of lock-delays that one command expires.
const DELAYS_MAX: usize = 1024;
/// Maximum number of lock queue entries that one command removes.
const QUEUE_DROPS_MAX: usize = 4096;

/// Holds the session manager while this server is the leader.
///
/// The server core sets its lifetime and polls it for expiries. The apply stage updates it, and request
/// handlers use it to renew sessions and check lock-delays.
#[derive(Debug, Default)]
pub struct Timers(Mutex<Guarded>);

#[derive(Debug, Default)]
struct Guarded {
    reign: Reign,
    manager: Option<SessionManager>,
}

impl Timers {
    /// Executes [`crate::Action::ArmTimers`] with the apply stage's current state. Does nothing if `epoch`
    /// has ended.
    pub fn arm(&self, reign: Reign, state: &State, now: MonoTime) {
        let manager = SessionManager::new(now, Armed::of(state));
        let mut guarded = self.0.lock();
        if guarded.reign == reign {
            guarded.manager = Some(manager);
        }
    }

    /// Runs `work` on the session manager. Returns `None` if this server is not the leader.
    ///
    /// A caller that moves a deadline earlier, other than by applying an entry, must send
    /// [`crate::Event::TimerDue`].
    pub fn with<T>(&self, work: impl FnOnce(&mut SessionManager) -> T) -> Option<T> {
        self.0.lock().manager.as_mut().map(work)
    }

    /// Removes and returns the session manager. Afterwards, the timers can be armed only for `epoch`.
    pub(crate) fn clear_for(&self, reign: Reign) -> Option<SessionManager> {
        std::mem::replace(&mut *self.0.lock(), Guarded { reign, manager: None }).manager
    }

    /// Returns the expiry commands that are due, if `may_propose` is set, and the next deadline. Never
    /// blocks: if the manager is locked, the next deadline is in 1 ms.
    pub(crate) fn due(
        &self,
        now: MonoTime,
        may: bool,
        moment: Moment<'_>,
    ) -> (Vec<Command>, Option<MonoTime>) {
        let mut guarded = self.0.try_lock();
        let Some(manager) = guarded.as_mut().and_then(|guarded| guarded.manager.as_mut()) else {
            return (Vec::new(), Some(now.plus_ms(1)));
        };
        let next = manager.next_deadline();
        if next.is_none_or(|next| next > now) {
            return (Vec::new(), next);
        }
        if !may {
            // Waiting for a quorum is not a stall of this server, so it must not extend the clients'
            // deadlines.
            manager.awake(now);
            return (Vec::new(), next);
        }
        (take_due(manager, now, moment), manager.next_deadline())
    }
}

/// Returns the commands for all due timers. A timer whose command is lost becomes due again after a delay.
fn take_due(manager: &mut SessionManager, now: MonoTime, moment: Moment<'_>) -> Vec<Command> {
    let expired = manager
        .expired(now, EXPIRIES_MAX)
        .into_iter()
        .map(|id| id.0.to_vec().into());
    let mut due: Vec<_> = expired
        .map(|id| Command::SessionDestroy(SessionDestroy { id, author: None }))
        .collect();
    let delays = manager.delays_over(now, DELAYS_MAX);
    if !delays.is_empty() {
        due.push(Command::LockDelayOver(LockDelayOver { delays }));
    }
    let ttls = manager.kv_ttls_over(now, EXPIRIES_MAX);
    if !ttls.is_empty() {
        due.push(Command::KvTtlOver(KvTtlOver { ttls }));
    }
    let entries = manager.queues_expired(now, QUEUE_DROPS_MAX, moment.is_waited_for);
    if !entries.is_empty() {
        due.push(Command::QueueDrop(QueueDrop { entries }));
    }
    match manager.reap_due(now) {
        Some(index) if moment.is_disk_full => manager.tombstone(index, now),
        Some(index) => due.push(Command::ReapTombstones(ReapTombstones { index: index.0 })),
        None => {}
    }
    match manager.free_queues_due(now) {
        Some(index) if moment.is_disk_full => manager.queue_free(index, now),
        Some(index) => due.push(Command::QueueForget(QueueForget { index: index.0 })),
        None => {}
    }
    due
}
