//! The workload for fair locks, which are etcd-style FIFO locks with a TTL. A client queues for a lock,
//! renews its TTL, and then releases the lock or stops renewing. Between locks, it writes keys with a TTL.
//!
//! Clients draw their values from a small set and choose a new TTL for each request, so that requests with
//! different TTLs share queue entries. A request that fails is retried with the same value.

use bytes::Bytes;
use lictor_proto::Command;
use lictor_proto::v1::{FairLockAcquire, FairLockRelease, FairLockRenew, KvSet, KvSetTtl};
use lictor_state::{Outcome, QueueOutcome};

use super::ClientContext;
use crate::invariants::{Acquisition, CheckResult};
use crate::request::{Reply, Request};

const NAMES: u64 = 2;
const VALUES: u64 = 2;
const KEYS: u64 = 3;

/// A simulated client that acquires fair locks (etcd-style FIFO locks with a TTL).
#[derive(Debug, Default)]
pub(crate) struct FairLockClient {
    /// The lock name and value of the last acquire request, if that request failed or timed out.
    retry: Option<(Bytes, Option<Bytes>)>,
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
    Enter(FairLockAcquire),
    Renew,
    Other,
}

impl FairLockClient {
    pub(super) fn next_request(&mut self, context: &mut ClientContext<'_>) -> Option<Request> {
        if context.now_ms < self.silent_until {
            return None;
        }
        let (pending, command) = match (&self.held, context.random.below(100)) {
            (None, 0..30) if self.retry.is_none() => (PendingFairLockRequest::Other, write_ttl_key(context)),
            (None, _) => self.enter(context),
            (Some(held), 0..35) => {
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

    fn enter(&mut self, context: &mut ClientContext<'_>) -> (PendingFairLockRequest, Command) {
        let (name, value) = self.retry.take().unwrap_or_else(|| {
            let name = format!("fair/{}", context.random.below(NAMES));
            let value = Some(context.random.below(VALUES + 1)).filter(|number| *number < VALUES);
            (name.into(), value.map(|number| number.to_string().into()))
        });
        let enter = FairLockAcquire {
            name,
            value,
            ttl_ms: 500 + context.random.below(1500),
            no_wait: context.random.below(8) == 0,
            ..FairLockAcquire::default()
        };
        (
            PendingFairLockRequest::Enter(enter.clone()),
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
            (PendingFairLockRequest::Enter(enter), None) => self.retry = Some((enter.name, enter.value)),
            (PendingFairLockRequest::Enter(enter), Some(result)) => {
                let Some((index, token)) = result.held() else {
                    return Ok(());
                };
                let acquisition = Acquisition {
                    holder: index.to_string(),
                    token: Some(token),
                    sent_ms: sent,
                    acknowledged_ms: context.now_ms,
                };
                context.histories.fencing.on_acquired(&enter.name, acquisition)?;
                context.queues.leases.on_acknowledged(index)?;
                self.held = Some(HeldLock {
                    name: enter.name,
                    waiter: index,
                    ttl_ms: enter.ttl_ms,
                });
            }
            (PendingFairLockRequest::Renew, Some(result)) if result != QueueOutcome::Done => self.held = None,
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
