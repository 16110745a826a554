//! The workload for fair locks, which are etcd-style FIFO locks with a TTL. A client queues for a lock,
//! renews its TTL, and then releases the lock or stops renewing. Between locks, it writes keys with a TTL.

use bytes::Bytes;
use lictor_proto::Command;
use lictor_proto::v1::{FairLockAcquire, FairLockRelease, FairLockRenew, KvSet, KvSetTtl};
use lictor_state::{Outcome, QueueOutcome};

use super::ClientContext;
use crate::invariants::CheckResult;
use crate::request::{Reply, Request};

const NAMES: u64 = 2;
const KEYS: u64 = 3;

/// A simulated client that acquires fair locks (etcd-style FIFO locks with a TTL).
#[derive(Debug, Default)]
pub(crate) struct FairLockClient {
    /// A random number that the client may send as the lock's value, so that the server recognizes its place
    /// in the lock's queue on a retry. Zero until it is assigned.
    number: u64,
    held: Option<HeldLock>,
    pending: Option<(PendingFairLockRequest, u64)>,
    /// The client simulates a crash by sending no requests until this time.
    silent_until: u64,
}

/// A fair lock (etcd-style FIFO lock with a TTL) that the client believes it holds.
#[derive(Debug, Clone)]
struct HeldLock {
    name: Bytes,
    waiter: u64,
    ttl_ms: u64,
}

#[derive(Debug)]
enum PendingFairLockRequest {
    Enter(Bytes, u64),
    Renew,
    Other,
}

impl FairLockClient {
    pub(super) fn next_request(&mut self, context: &mut ClientContext<'_>) -> Option<Request> {
        if context.now_ms < self.silent_until {
            return None;
        }
        if self.number == 0 {
            self.number = context.random.next_u64() | 1;
        }
        let (pending, command) = match (&self.held, context.random.below(100)) {
            (None, 0..30) => (PendingFairLockRequest::Other, write_ttl_key(context)),
            (None, _) => self.enter(context),
            (Some(held), 0..35) => {
                context.queues.on_release_requested(held.waiter);
                let release = FairLockRelease {
                    name: held.name.clone(),
                    index: Some(held.waiter),
                    value: None,
                };
                self.held = None;
                (PendingFairLockRequest::Other, Command::FairLockRelease(release))
            }
            (Some(held), 35..45) => {
                // Simulate a client crash by no longer renewing the lock. Either the lock's TTL elapses, or
                // the client resumes first and may reacquire the lock with a shorter TTL.
                context.queues.on_lease_abandoned(held.waiter);
                self.silent_until = context.now_ms + context.random.below(2 * held.ttl_ms);
                self.held = None;
                return None;
            }
            (Some(held), _) => {
                let renew = FairLockRenew {
                    name: held.name.clone(),
                    index: Some(held.waiter),
                    value: None,
                    ttl_ms: held.ttl_ms,
                };
                (PendingFairLockRequest::Renew, Command::FairLockRenew(renew))
            }
        };
        self.pending = Some((pending, context.now_ms));
        Some(Request::Write(Box::new(command)))
    }

    fn enter(&self, context: &mut ClientContext<'_>) -> (PendingFairLockRequest, Command) {
        let name = Bytes::from(format!("fair/{}", context.random.below(NAMES)));
        let ttl_ms = 500 + context.random.below(1500);
        let value =
            (context.random.below(2) == 0).then(|| Bytes::copy_from_slice(&self.number.to_be_bytes()));
        let enter = FairLockAcquire {
            name: name.clone(),
            value,
            ttl_ms,
            request_id: Bytes::copy_from_slice(&context.random.next_u64().to_be_bytes()),
            no_wait: context.random.below(8) == 0,
        };
        (
            PendingFairLockRequest::Enter(name, ttl_ms),
            Command::FairLockAcquire(enter),
        )
    }

    pub(super) fn on_reply(&mut self, reply: &Reply, context: &mut ClientContext<'_>) -> CheckResult {
        let Some((pending, sent)) = self.pending.take() else {
            return Ok(());
        };
        let result = match reply {
            Reply::Done(outcome) => match **outcome {
                Outcome::Queue(result) => Some(result),
                _ => None,
            },
            _ => None,
        };
        match (pending, result) {
            (
                PendingFairLockRequest::Enter(name, ttl_ms),
                Some(QueueOutcome::Granted { index } | QueueOutcome::AlreadyHeld { index }),
            ) => {
                self.held = Some(HeldLock {
                    name,
                    waiter: index,
                    ttl_ms,
                });
            }
            (PendingFairLockRequest::Renew, Some(QueueOutcome::Done)) => {
                if let Some(held) = &self.held {
                    context.queues.on_lease_renewed(held.waiter, held.ttl_ms, sent)?;
                }
            }
            (PendingFairLockRequest::Renew, Some(_)) => self.held = None,
            _ => {}
        }
        Ok(())
    }
}

/// Returns a write with a TTL, or a plain write that clears the key's TTL.
fn write_ttl_key(context: &mut ClientContext<'_>) -> Command {
    let set = KvSet {
        key: Bytes::from(format!("ttl/{}", context.random.below(KEYS))),
        value: Bytes::copy_from_slice(&context.random.next_u64().to_be_bytes()),
        ..KvSet::default()
    };
    if context.random.below(4) == 0 {
        return Command::KvSet(set);
    }
    Command::KvSetTtl(KvSetTtl {
        set: Some(set),
        ttl_ms: 300 + context.random.below(1500),
    })
}
