//! The lock queue workload. Several clients contend for one key and hold it for longer than a request may
//! take, so that waiters time out and retry with the same session through another server. Holders also
//! reacquire, overwrite and delete the key.
//!
//! A delayed release can drop a lock that its session has acquired again, so these sessions are not subject
//! to the check for mutual exclusion. They exercise the checks for queue order and fencing tokens.

use bytes::Bytes;
use lictor_proto::v1::{KvDelete, KvLock, KvLockEnqueue, KvSet, SessionCreate, SessionRow};
use lictor_proto::{Command, SessionId};
use lictor_state::Outcome;

use super::ClientContext;
use super::locks::{NODE, check_fencing_token, destroy, register, unlock, write};
use crate::invariants::CheckResult;
use crate::request::{Reply, Request};

const KEY: &[u8] = b"lock/contended";
const SESSION_TTL_MS: u64 = 2500;
const HOLD_MAX_MS: u64 = 2500;

/// A client that repeatedly waits in the lock queue of [`KEY`].
#[derive(Debug, Default)]
pub(crate) struct Contender {
    is_registered: bool,
    session: Option<SessionId>,
    renewed_at: u64,
    /// While the client believes that it holds the lock, the time at which it gives the lock up.
    holds_until: Option<u64>,
    /// The request in flight, and the time at which it was sent.
    pending: Option<(Step, u64)>,
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Register,
    Create(SessionId),
    Renew,
    Acquire(SessionId),
    Other,
}

impl Contender {
    pub(super) fn next_request(&mut self, context: &mut ClientContext<'_>) -> Option<Request> {
        let (now, key) = (context.now_ms, Bytes::from_static(KEY));
        let (step, request) = match (self.session, self.holds_until) {
            (None, _) if !self.is_registered => (Step::Register, register()),
            (None, _) => create(context),
            (Some(id), _) if now >= self.renewed_at + SESSION_TTL_MS / 2 => (Step::Renew, Request::Renew(id)),
            (Some(id), None) => {
                let enqueue = KvLockEnqueue {
                    lock: Some(lock(id)),
                    ..KvLockEnqueue::default()
                };
                (Step::Acquire(id), write(Command::KvLockEnqueue(enqueue)))
            }
            (Some(id), Some(until)) if now < until => match context.random.below(20) {
                0 => (Step::Acquire(id), write(Command::KvLock(lock(id)))),
                1 => {
                    let set = KvSet {
                        key,
                        value: context.sequence.to_string().into(),
                        ..KvSet::default()
                    };
                    (Step::Other, write(Command::KvSet(set)))
                }
                _ => return None,
            },
            (Some(id), Some(_)) => {
                self.holds_until = None;
                let request = match context.random.below(10) {
                    0 => destroy(id),
                    1 => write(Command::KvDelete(KvDelete { key, cas: None })),
                    _ => unlock(&key, id),
                };
                (Step::Other, request)
            }
        };
        self.pending = Some((step, now));
        Some(request)
    }

    pub(super) fn on_reply(&mut self, reply: &Reply, context: &mut ClientContext<'_>) -> CheckResult {
        let Some((step, sent)) = self.pending.take() else {
            return Ok(());
        };
        let outcome = match reply {
            Reply::Done(outcome) => Some(&**outcome),
            _ => None,
        };
        match (step, outcome, reply) {
            (Step::Register, Some(_), _) => self.is_registered = true,
            (Step::Create(id), Some(Outcome::Bool(true)), _) => {
                (self.session, self.renewed_at) = (Some(id), sent);
            }
            (Step::Renew, _, Reply::Renewed(true)) => self.renewed_at = sent,
            (Step::Acquire(id), Some(Outcome::Explained(details)), _) if details.done => {
                let hold_ms = context.random.below(HOLD_MAX_MS);
                self.holds_until.get_or_insert(context.now_ms + hold_ms);
                check_fencing_token(&Bytes::from_static(KEY), id, reply, sent, context)?;
            }
            // The session or its node no longer exists.
            (_, Some(Outcome::Failed(_)), _) | (_, _, Reply::Renewed(false)) => *self = Self::default(),
            _ => {}
        }
        Ok(())
    }
}

fn create(context: &mut ClientContext<'_>) -> (Step, Request) {
    let id = SessionId(u128::from(context.sequence).to_be_bytes());
    let session = Some(SessionRow {
        id: id.0.to_vec().into(),
        node: NODE.to_owned(),
        ttl_ms: SESSION_TTL_MS,
        ..SessionRow::default()
    });
    (
        Step::Create(id),
        write(Command::SessionCreate(SessionCreate { session })),
    )
}

fn lock(session: SessionId) -> KvLock {
    KvLock {
        key: Bytes::from_static(KEY),
        session: session.to_string(),
        ..KvLock::default()
    }
}
