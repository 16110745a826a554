//! Session TTL timers and renewals.

use lictor_proto::limits::SESSION_TTL_MULTIPLIER;
use lictor_proto::v1::{SessionHandover, SessionSilence, SilenceStart};
use lictor_proto::{MonoTime, SessionId};

use crate::deadline_queue::DeadlineQueue;
use crate::stall_detector::StallDetector;
use crate::{PROPOSAL_RETRY_MS, round_up_deadline};

/// The result of renewing a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RenewOutcome {
    /// The session was renewed. It now expires after two TTLs, as in Consul, or after one if
    /// [`SessionTtl::is_exact`] is set.
    Renewed,
    /// The session has no timer, because it has no TTL or has been removed. The timer is removed before
    /// the state without the session is published.
    NoTimer,
    /// The session has expired and its destruction is being proposed. The caller should wait for that, and
    /// then respond as for a missing session.
    Expiring,
}

/// The TTL of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SessionTtl {
    /// The TTL in milliseconds, or 0 if the session never expires.
    pub ms: u64,
    /// Whether the session expires one TTL after its last renewal, instead of two as in Consul.
    pub is_exact: bool,
}

impl From<u64> for SessionTtl {
    /// Creates a TTL with Consul's semantics: the session expires after `2 * ms`.
    fn from(ms: u64) -> Self {
        Self { ms, is_exact: false }
    }
}

impl SessionTtl {
    /// Returns the deadline of a session that is renewed at `now`. Consul expires a session after two TTLs.
    fn deadline_from(self, now: MonoTime) -> MonoTime {
        now.plus_ms(self.lifetime_ms())
    }

    fn lifetime_ms(self) -> u64 {
        let ttls = if self.is_exact { 1 } else { SESSION_TTL_MULTIPLIER };
        self.ms.saturating_mul(u64::from(ttls))
    }
}

/// The timers of all sessions that have a TTL.
#[derive(Debug)]
pub(crate) struct SessionTimers {
    /// The timers by session ID. A renewal does not move a timer in the queue, so it may come due before the
    /// session's real deadline.
    by_id: DeadlineQueue<SessionId, SessionTimer>,
    stall: StallDetector,
    /// A lower bound of how long the cluster had no leader before these timers started.
    pub(crate) outage_ms: u64,
}

#[derive(Debug)]
struct SessionTimer {
    ttl: SessionTtl,
    /// When the session expires unless it is renewed.
    deadline: MonoTime,
    since: SilenceStart,
    expiring: bool,
}

impl SessionTimers {
    /// Creates timers as if every session had just been renewed, because the last renewal is unknown. One TTL
    /// would be too short: clients that rely on two, such as Patroni with its defaults, may go longer than
    /// one without renewing.
    pub(crate) fn from_sessions(
        now: MonoTime,
        sessions: impl IntoIterator<Item = (SessionId, SessionTtl)>,
    ) -> Self {
        let timed = sessions.into_iter().filter(|(_, ttl)| ttl.ms > 0);
        Self {
            by_id: DeadlineQueue::from_items(timed.map(|(id, ttl)| {
                (
                    id,
                    (
                        round_up_deadline(ttl.deadline_from(now)),
                        SessionTimer::new(ttl, now, SilenceStart::Takeover),
                    ),
                )
            })),
            stall: StallDetector::new(now),
            outage_ms: 0,
        }
    }

    pub(crate) fn insert(&mut self, id: SessionId, ttl: SessionTtl, now: MonoTime) {
        if ttl.ms > 0 && self.by_id.get(&id).is_none() {
            self.by_id.insert(
                id,
                round_up_deadline(ttl.deadline_from(now)),
                SessionTimer::new(ttl, now, SilenceStart::Creation),
            );
        }
    }

    /// Returns the time that each session had left at `measured_at`, for the next leader. It omits the sessions that still have
    /// their full lifetime.
    pub(crate) fn hand_over(&self, measured_at: MonoTime) -> impl Iterator<Item = SessionHandover> {
        self.by_id.iter().filter_map(move |(id, session)| {
            let remaining_ms = session.deadline.ms_since(measured_at);
            (remaining_ms < session.ttl.lifetime_ms()).then(|| SessionHandover {
                id: id.0.to_vec().into(),
                remaining_ms,
                since: session.since.into(),
            })
        })
    }

    /// Shortens a session's timer to `deadline`, unless the session has been renewed since the election.
    pub(crate) fn inherit(&mut self, id: SessionId, deadline: MonoTime, since: SilenceStart) {
        let is_later =
            |session: &&SessionTimer| session.since == SilenceStart::Takeover && session.deadline > deadline;
        if let Some(session) = self.by_id.get(&id).filter(is_later) {
            let session = SessionTimer {
                deadline,
                since,
                ..*session
            };
            self.by_id.insert(id, round_up_deadline(deadline), session);
        }
    }

    pub(crate) fn remove(&mut self, id: SessionId) {
        self.by_id.remove(&id);
    }

    pub(crate) fn renew(&mut self, id: SessionId, now: MonoTime) -> RenewOutcome {
        match self.by_id.get_mut(&id) {
            None => RenewOutcome::NoTimer,
            Some(session) if session.expiring => RenewOutcome::Expiring,
            Some(session) => {
                session.deadline = session.deadline.max(session.ttl.deadline_from(now));
                session.since = SilenceStart::Renewal;
                RenewOutcome::Renewed
            }
        }
    }

    pub(crate) fn record_activity(&mut self, now: MonoTime) {
        self.stall.record_poll(self.by_id.next_deadline(), now);
    }

    pub(crate) fn expired(&mut self, now: MonoTime, max: usize) -> Vec<SessionId> {
        let mut expired = Vec::new();
        self.record_activity(now);
        self.by_id.visit_due(now, |id, session| {
            if self.stall.grace_until() > now || expired.len() == max {
                return None;
            }
            if session.deadline > now {
                return Some(round_up_deadline(session.deadline));
            }
            session.expiring = true;
            expired.push(*id);
            Some(round_up_deadline(now.plus_ms(PROPOSAL_RETRY_MS)))
        });
        expired
    }

    pub(crate) fn next_deadline(&self) -> Option<MonoTime> {
        self.by_id
            .next_deadline()
            .map(|at| at.max(self.stall.grace_until()))
    }

    /// Returns the milliseconds until the session expires, 0 if it is overdue, or `None` if it has no timer.
    pub(crate) fn remaining_ms(&self, id: SessionId, now: MonoTime) -> Option<u64> {
        self.by_id.get(&id).map(|session| session.deadline.ms_since(now))
    }

    pub(crate) fn silence(&self, id: SessionId, now: MonoTime) -> Option<SessionSilence> {
        self.by_id.get(&id).map(|session| SessionSilence {
            ms: now.plus_ms(session.ttl.lifetime_ms()).ms_since(session.deadline),
            since: session.since.into(),
            outage_ms: if session.since == SilenceStart::Takeover {
                self.outage_ms
            } else {
                0
            },
            stall_ms: (self.stall).stalled_ms_since(MonoTime(
                session.deadline.0.saturating_sub(session.ttl.lifetime_ms()),
            )),
        })
    }

    pub(crate) fn len(&self) -> usize {
        self.by_id.len()
    }
}

impl SessionTimer {
    fn new(ttl: SessionTtl, now: MonoTime, since: SilenceStart) -> Self {
        Self {
            ttl,
            deadline: ttl.deadline_from(now),
            since,
            expiring: false,
        }
    }
}
