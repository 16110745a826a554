//! What the leader ends by the clock: sessions, lock-delays, keys with a TTL, tombstones, places in line.

use lictor_proto::v1::{KvTtlOver, LockDelayOver, QueueDrop, QueueForget, ReapTombstones, SessionDestroy};
use lictor_proto::{Command, MonoTime};
use lictor_session::{Armed, SessionManager};
use lictor_state::State;
use parking_lot::Mutex;

use crate::{Moment, Reign};

/// Expiries proposed in one turn, so that a mass expiry does not starve writes.
const EXPIRIES_MAX: usize = 256;
/// Lock-delays ended by one command.
const DELAYS_MAX: usize = 1024;
/// Entries of fair queues taken out by one command.
const QUEUE_DROPS_MAX: usize = 4096;

/// The session manager of a server, while it leads. The server says when that is and asks what is due. Apply feeds it;
/// requests renew sessions and check lock-delays.
#[derive(Debug, Default)]
pub struct Timers(Mutex<Guarded>);

#[derive(Debug, Default)]
struct Guarded {
    reign: Reign,
    manager: Option<SessionManager>,
}

impl Timers {
    /// Carries out [`crate::Action::Arm`] with the state as apply has it now. Does nothing if that reign is over.
    pub fn arm(&self, reign: Reign, state: &State, now: MonoTime) {
        let manager = SessionManager::new(now, Armed::of(state));
        let mut guarded = self.0.lock();
        if guarded.reign == reign {
            guarded.manager = Some(manager);
        }
    }

    /// Uses the manager; `None` while this server does not lead. Whoever brings a deadline forward, other than by applying
    /// an entry, sends [`crate::Event::Due`].
    pub fn with<T>(&self, work: impl FnOnce(&mut SessionManager) -> T) -> Option<T> {
        self.0.lock().manager.as_mut().map(work)
    }

    /// Takes all timers away. They may be armed for this reign only.
    pub(crate) fn clear_for(&self, reign: Reign) -> Option<SessionManager> {
        std::mem::replace(&mut *self.0.lock(), Guarded { reign, manager: None }).manager
    }

    /// What is due, if it `may` be proposed now, and the next deadline. Never waits for whoever uses the manager.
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
            // However long the voters take, that is no stall of this server, after which clients get more time.
            manager.awake(now);
            return (Vec::new(), next);
        }
        (take_due(manager, now, moment), manager.next_deadline())
    }
}

/// What gets lost on its way is due again after a while.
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
