//! Shares this server's [`RecentWrites`] between the apply stage, which fills it, and the requests that it proposes as the
//! leader.

use std::sync::Arc;
use std::time::Duration;

use lictor_core::{Admission, ProposeError, RecentWrites, RememberedResult};
use lictor_proto::{Command, LogIndex, WriteId};
use lictor_state::Outcome;
use parking_lot::{Mutex, MutexGuard};

/// One attempt of a write, with the fields by which the leader deduplicates its retries.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IdentifiedAttempt {
    pub(crate) id: WriteId,
    /// An index that was committed before the write was first sent.
    pub(crate) since: LogIndex,
    /// Whether another attempt may have arrived, or may still arrive.
    pub(crate) is_repeat: bool,
}

/// The outcomes of the writes that this server has applied recently, shared between threads.
#[derive(Debug, Clone, Default)]
pub(crate) struct Deduplicator(Arc<Mutex<RecentWrites>>);

/// The exclusive right to propose a write. Other attempts wait until it is dropped.
#[derive(Debug)]
pub(crate) struct Claim(Deduplicator, WriteId);

impl Drop for Claim {
    fn drop(&mut self) {
        self.0.lock().release(self.1);
    }
}

impl Deduplicator {
    pub(crate) fn lock(&self) -> MutexGuard<'_, RecentWrites> {
        self.0.lock()
    }

    /// Returns whether the leader must ask the other servers if an earlier attempt was applied. That is so for a retry that is
    /// older than this server's own record of writes.
    pub(crate) fn needs_recall(&self, attempt: IdentifiedAttempt) -> bool {
        attempt.is_repeat && {
            let recent = self.lock();
            !recent.covers(attempt.since) && recent.find(attempt.id, attempt.since).is_none()
        }
    }

    /// Returns the exclusive right to propose the write. If the write has been applied, is in flight or is too old to check,
    /// returns the response for this attempt instead. `commit` is the leader's commit index.
    pub(crate) fn claim(
        &self,
        attempt: IdentifiedAttempt,
        commit: LogIndex,
    ) -> Result<Claim, RememberedResult> {
        let admission = self.lock().admit(attempt.id, attempt.since, commit);
        match admission {
            Admission::Claimed => Ok(Claim(self.clone(), attempt.id)),
            Admission::Applied(result) => Err(result),
            // `NoLeader` makes the sender retry. The retry then finds the result of the attempt that is now in flight.
            Admission::InFlight => Err((LogIndex(0), Err(ProposeError::NoLeader))),
            Admission::Unverifiable => Err((LogIndex(0), Err(ProposeError::Unverifiable))),
        }
    }

    /// If `command` retries a request that waited for a KV lock, and an earlier attempt has been granted the lock, returns that
    /// outcome.
    pub(crate) fn earlier_grant(&self, command: &Command) -> Option<Outcome> {
        let mut earlier = command
            .earlier_request_ids()
            .iter()
            .filter_map(|id| WriteId::from_slice(id));
        earlier.find_map(|id| {
            let outcome = self.lock().find(id, LogIndex(0))?.1.ok()?;
            matches!(&outcome, Outcome::Explained(details) if details.done).then_some(outcome)
        })
    }

    /// Remembers the outcomes of the entries up to `through`, which must be in log order.
    pub(crate) fn record(
        &self,
        applied: &mut Vec<(WriteId, LogIndex, Outcome)>,
        through: LogIndex,
        now: Duration,
    ) {
        let mut recent = self.lock();
        for (id, index, outcome) in &*applied {
            recent.record(*id, *index, outcome, now);
        }
        recent.finish_through(through);
        drop(recent);
        applied.clear();
    }
}
