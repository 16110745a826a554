//! TTLs and renewals.

use lictor_proto::limits::SESSION_TTL_MULTIPLIER;
use lictor_proto::{MonoTime, SessionId};

use crate::agenda::Agenda;
use crate::stall::Stall;
use crate::{PROPOSE_AGAIN_MS, slot};

/// The answer to a renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Renewal {
    /// It lives for two more TTLs, or one if that is exact.
    Renewed,
    /// It has no timer here: it has no TTL, or does not exist. The state knows which.
    Untimed,
    /// It ran out and its end is being proposed: wait for that, then answer as for one that does not exist.
    Ending,
}

/// The TTL of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ttl {
    /// In milliseconds; 0 for a session that does not expire.
    pub ms: u64,
    /// Whether the session ends one TTL after its last renewal, and not two as Consul's do.
    pub is_exact: bool,
}

impl From<u64> for Ttl {
    /// As Consul's.
    fn from(ms: u64) -> Self {
        Self { ms, is_exact: false }
    }
}

impl Ttl {
    /// The deadline of a session that was renewed just now (Consul: sessions expire after two TTLs).
    fn full(self, now: MonoTime) -> MonoTime {
        let ttls = if self.is_exact { 1 } else { SESSION_TTL_MULTIPLIER };
        now.plus_ms(self.ms.saturating_mul(u64::from(ttls)))
    }
}

/// The sessions that have a TTL.
#[derive(Debug)]
pub(crate) struct Sessions {
    /// Each is looked at by its deadline at the latest.
    by_id: Agenda<SessionId, Session>,
    stall: Stall,
}

#[derive(Debug)]
struct Session {
    ttl: Ttl,
    /// When it ends unless it is renewed.
    deadline: MonoTime,
    ending: bool,
}

impl Sessions {
    /// Arms sessions whose last renewal is not known as if they had been renewed just now. Clients that count on two TTLs
    /// may be silent for longer than one: Patroni is, with its defaults.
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

    /// For how many milliseconds a session still lives, 0 if its end is due; `None` for one without a timer.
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
