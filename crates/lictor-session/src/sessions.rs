//! Session TTL timers and renewals.

use lictor_proto::limits::SESSION_TTL_MULTIPLIER;
use lictor_proto::{MonoTime, SessionId};

use crate::agenda::Agenda;
use crate::stall::Stall;
use crate::{PROPOSE_AGAIN_MS, slot};

/// The result of renewing a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Renewal {
    /// The session now expires after two more TTLs, or one if its TTL is exact.
    Renewed,
    /// The session has no timer, because it has no TTL or does not exist. The caller can check the state to
    /// find out which.
    Untimed,
    /// The session has expired and its destruction is being proposed. The caller should wait for that, and
    /// then respond as for a missing session.
    Ending,
}

/// The TTL of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ttl {
    /// The TTL in milliseconds, or 0 if the session never expires.
    pub ms: u64,
    /// Whether the session expires one TTL after its last renewal, instead of two as in Consul.
    pub is_exact: bool,
}

impl From<u64> for Ttl {
    /// Creates a TTL with Consul's semantics: the session expires after `2 * ms`.
    fn from(ms: u64) -> Self {
        Self { ms, is_exact: false }
    }
}

impl Ttl {
    /// Returns the deadline of a session that is renewed at `now`. Consul expires a session after two TTLs.
    fn full(self, now: MonoTime) -> MonoTime {
        let ttls = if self.is_exact { 1 } else { SESSION_TTL_MULTIPLIER };
        now.plus_ms(self.ms.saturating_mul(u64::from(ttls)))
    }
}

/// The timers of all sessions that have a TTL.
#[derive(Debug)]
pub(crate) struct Sessions {
    /// The sessions by ID. Each is scheduled no later than its rounded deadline.
    by_id: Agenda<SessionId, Session>,
    stall: Stall,
}

#[derive(Debug)]
struct Session {
    ttl: Ttl,
    /// When the session expires unless it is renewed.
    deadline: MonoTime,
    ending: bool,
}

impl Sessions {
    /// Creates timers as if every session had just been renewed, because the last renewal is unknown. One TTL
    /// would be too short: clients that rely on two, such as Patroni with its defaults, may go longer than
    /// one without renewing.
    pub(crate) fn armed(now: MonoTime, sessions: impl IntoIterator<Item = (SessionId, Ttl)>) -> Self {
        let timed = sessions.into_iter().filter(|(_, ttl)| ttl.ms > 0);
        Self {
            by_id: Agenda::of(timed.map(|(id, ttl)| (id, (slot(ttl.full(now)), Session::new(ttl, now))))),
            stall: Stall::new(now),
        }
    }

    pub(crate) fn created(&mut self, id: SessionId, ttl: Ttl, now: MonoTime) {
        if ttl.ms > 0 && self.by_id.get(&id).is_none() {
            self.by_id.put(id, slot(ttl.full(now)), Session::new(ttl, now));
        }
    }

    pub(crate) fn gone(&mut self, id: SessionId) {
        self.by_id.remove(&id);
    }

    pub(crate) fn renew(&mut self, id: SessionId, now: MonoTime) -> Renewal {
        match self.by_id.get_mut(&id) {
            None => Renewal::Untimed,
            Some(session) if session.ending => Renewal::Ending,
            Some(session) => {
                session.deadline = session.deadline.max(session.ttl.full(now));
                Renewal::Renewed
            }
        }
    }

    pub(crate) fn awake(&mut self, now: MonoTime) {
        self.stall.notice(self.by_id.first(), now);
    }

    pub(crate) fn expired(&mut self, now: MonoTime, max: usize) -> Vec<SessionId> {
        let mut expired = Vec::new();
        self.awake(now);
        self.by_id.go_through(now, |id, session| {
            if self.stall.held_until() > now || expired.len() == max {
                return None;
            }
            if session.deadline > now {
                return Some(slot(session.deadline));
            }
            session.ending = true;
            expired.push(*id);
            Some(slot(now.plus_ms(PROPOSE_AGAIN_MS)))
        });
        expired
    }

    pub(crate) fn next_deadline(&self) -> Option<MonoTime> {
        self.by_id.first().map(|at| at.max(self.stall.held_until()))
    }

    /// Returns the milliseconds until the session expires, 0 if it is overdue, or `None` if it has no timer.
    pub(crate) fn left_ms(&self, id: SessionId, now: MonoTime) -> Option<u64> {
        self.by_id.get(&id).map(|session| session.deadline.ms_since(now))
    }

    pub(crate) fn len(&self) -> usize {
        self.by_id.len()
    }
}

impl Session {
    fn new(ttl: Ttl, now: MonoTime) -> Self {
        Self {
            ttl,
            deadline: ttl.full(now),
            ending: false,
        }
    }
}
