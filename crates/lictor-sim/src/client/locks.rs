//! The lock workload. A client creates a session, acquires a lock directly or through the lock queue, and
//! renews the session for a while. It then releases the lock, destroys the session or stops renewing.

use bytes::Bytes;
use lictor_proto::v1::{
    KvLock, KvLockEnqueue, KvUnlock, NodeRow, Register, SessionBehavior, SessionCreate, SessionDestroy,
    SessionRow,
};
use lictor_proto::{Command, SessionId};
use lictor_state::{ApplyError, KvWriteDetails, Outcome};

use super::ClientContext;
use crate::invariants::{Acquisition, CheckResult};
use crate::request::{Reply, Request};

const KEYS: u64 = 3;
pub(super) const NODE: &str = "client";

/// A client that acquires locks with a session.
#[derive(Debug, Default)]
pub(crate) struct LockClient {
    session: Option<ClientSession>,
    pending: Option<(PendingLockRequest, u64)>,
    registered: bool,
    /// The client simulates a crash by sending no requests until this time.
    silent_until: u64,
}

#[derive(Debug, Clone)]
struct ClientSession {
    id: SessionId,
    ttl_ms: u64,
    /// The time at which the last acknowledged create or renew request was sent.
    renewed_at: u64,
    held_key: Option<Bytes>,
}

#[derive(Debug, Clone)]
enum PendingLockRequest {
    Register,
    Create(ClientSession),
    Renew,
    Lock(Bytes),
    Unlock,
    Destroy,
}

impl LockClient {
    pub(super) fn next_request(&mut self, context: &mut ClientContext<'_>) -> Option<Request> {
        if context.now_ms < self.silent_until {
            return None;
        }
        let (pending, request) = match &mut self.session {
            None if !self.registered => (PendingLockRequest::Register, register()),
            None => create(context),
            Some(session) if context.now_ms >= session.renewed_at + session.ttl_ms / 3 => {
                (PendingLockRequest::Renew, Request::Renew(session.id))
            }
            Some(session) => match (&session.held_key, context.random.below(100)) {
                (None, _) => lock(session, context),
                (Some(key), 0..30) => {
                    context.locks.on_lock_released(key, session.id);
                    let request = unlock(key, session.id);
                    session.held_key = None;
                    (PendingLockRequest::Unlock, request)
                }
                (_, 30..35) => {
                    context.locks.on_destroy_requested(session.id);
                    (PendingLockRequest::Destroy, destroy(session.id))
                }
                (_, 35..42) => {
                    // Stop renewing, so that the session has to expire.
                    self.silent_until = context.now_ms + context.random.below(3 * session.ttl_ms);
                    self.session = None;
                    return None;
                }
                _ => (PendingLockRequest::Renew, Request::Renew(session.id)),
            },
        };
        self.pending = Some((pending, context.now_ms));
        Some(request)
    }

    pub(super) fn on_reply(&mut self, reply: &Reply, context: &mut ClientContext<'_>) -> CheckResult {
        let Some((pending, sent)) = self.pending.take() else {
            return Ok(());
        };
        let done = match reply {
            Reply::Done(outcome) => match **outcome {
                Outcome::Bool(done) | Outcome::Explained(KvWriteDetails { done, .. }) => Some(done),
                Outcome::Failed(ApplyError::MissingNode) => {
                    self.registered = false;
                    None
                }
                _ => None,
            },
            _ => None,
        };
        match pending {
            PendingLockRequest::Register => self.registered = done == Some(true),
            PendingLockRequest::Create(session) if done == Some(true) => {
                context
                    .locks
                    .on_session_created(session.id, session.ttl_ms, sent)?;
                self.session = Some(ClientSession {
                    renewed_at: sent,
                    ..session
                });
            }
            PendingLockRequest::Renew => match (reply, &mut self.session) {
                (Reply::Renewed(true), Some(session)) => {
                    session.renewed_at = session.renewed_at.max(sent);
                    context.locks.on_session_renewed(session.id, sent)?;
                }
                (Reply::Renewed(false), _) => self.session = None,
                _ => {}
            },
            PendingLockRequest::Lock(key) => match (&mut self.session, done, reply) {
                (Some(session), Some(true), _) => {
                    context
                        .locks
                        .on_lock_acknowledged(&key, session.id, context.now_ms)?;
                    check_fencing_token(&key, session.id, reply, sent, context)?;
                    session.held_key = Some(key);
                }
                // Either the outcome of the lock request is unknown or the session no longer exists, so start
                // over with a new session.
                (_, None, Reply::Unknown | Reply::Done(_)) => self.session = None,
                _ => {}
            },
            PendingLockRequest::Destroy => self.session = None,
            // A release with an unknown outcome may still be applied later, and would then drop a lock that
            // this session has reacquired. Switch to a new session to avoid that.
            PendingLockRequest::Unlock if matches!(reply, Reply::Unknown) => self.session = None,
            PendingLockRequest::Create(_) | PendingLockRequest::Unlock => {}
        }
        Ok(())
    }
}

/// Checks the fencing token in the `reply` to a successful lock request.
pub(super) fn check_fencing_token(
    key: &Bytes,
    session: SessionId,
    reply: &Reply,
    sent_ms: u64,
    context: &mut ClientContext<'_>,
) -> CheckResult {
    let token = match reply {
        Reply::Done(outcome) => match &**outcome {
            Outcome::Explained(details) => details.fencing_token,
            _ => None,
        },
        _ => None,
    };
    let acquisition = Acquisition {
        holder: session.to_string(),
        token,
        sent_ms,
        acknowledged_ms: context.now_ms,
    };
    context.histories.fencing.on_acquired(key, acquisition)
}

pub(super) fn write(command: Command) -> Request {
    Request::Write(Box::new(command))
}

pub(super) fn register() -> Request {
    let node = NodeRow {
        node: NODE.to_owned(),
        address: "127.0.0.1".to_owned(),
        ..NodeRow::default()
    };
    write(Command::Register(Box::new(Register {
        node: Some(node),
        ..Register::default()
    })))
}

fn create(context: &mut ClientContext<'_>) -> (PendingLockRequest, Request) {
    let mut id = [0; 16];
    id[..8].copy_from_slice(&context.random.next_u64().to_be_bytes());
    id[8..].copy_from_slice(&context.random.next_u64().to_be_bytes());
    let ttl_ms = 800 + context.random.below(2000);
    let delay_ms = context.random.below(1500);
    let behavior = if context.random.below(2) == 0 {
        SessionBehavior::Release
    } else {
        SessionBehavior::Delete
    };
    let row = SessionRow {
        id: id.to_vec().into(),
        node: NODE.to_owned(),
        lock_delay_ns: i64::try_from(delay_ms * 1_000_000).unwrap_or(0),
        behavior: behavior.into(),
        ttl_ms,
        ..SessionRow::default()
    };
    let session = ClientSession {
        id: SessionId(id),
        ttl_ms,
        renewed_at: context.now_ms,
        held_key: None,
    };
    let create = SessionCreate { session: Some(row) };
    (
        PendingLockRequest::Create(session),
        write(Command::SessionCreate(create)),
    )
}

fn lock(session: &ClientSession, context: &mut ClientContext<'_>) -> (PendingLockRequest, Request) {
    let key = Bytes::from(format!("lock/{}", context.random.below(KEYS)));
    let lock = KvLock {
        key: key.clone(),
        session: session.id.to_string(),
        ..KvLock::default()
    };
    if context.random.below(2) == 0 {
        let enter = KvLockEnqueue {
            lock: Some(lock),
            request_id: Bytes::copy_from_slice(&context.random.next_u64().to_be_bytes()),
            earlier_request_ids: Vec::new(),
        };
        return (
            PendingLockRequest::Lock(key),
            write(Command::KvLockEnqueue(enter)),
        );
    }
    (PendingLockRequest::Lock(key), write(Command::KvLock(lock)))
}

pub(super) fn unlock(key: &Bytes, id: SessionId) -> Request {
    write(Command::KvUnlock(KvUnlock {
        key: key.clone(),
        session: id.to_string(),
        ..KvUnlock::default()
    }))
}

pub(super) fn destroy(id: SessionId) -> Request {
    let id = id.0.to_vec().into();
    write(Command::SessionDestroy(SessionDestroy {
        id,
        ..SessionDestroy::default()
    }))
}
