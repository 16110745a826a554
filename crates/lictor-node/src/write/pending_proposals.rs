//! Tracks in-flight proposals and limits their number and total size (backpressure).

use std::sync::Arc;
use std::time::{Duration, Instant};

use lictor_core::ProposeError;
use lictor_proto::LogIndex;
use lictor_raft::ProposalId;
use lictor_state::Outcome;
use lictor_telemetry::{Counter, request_trace};
use parking_lot::Mutex;
use slab::Slab;
use smallvec::SmallVec;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use crate::write::deduplication::Claim;

/// How long a proposal waits for capacity in the proposal queue before it is rejected.
const BACKPRESSURE_TIMEOUT: Duration = Duration::from_millis(50);
/// Maximum number of in-flight client proposals. Each counts as at least [`UNIT_BYTES`] toward the byte
/// limit.
const LIMIT_ENTRIES: usize = 8192;
/// Maximum total size of in-flight client proposals.
const LIMIT_BYTES: usize = 32 * 1024 * 1024;
/// Number of bytes per semaphore permit, chosen so that one semaphore enforces both limits.
const UNIT_BYTES: usize = LIMIT_BYTES / LIMIT_ENTRIES;
/// Capacity, in semaphore permits, for in-flight proposals that maintain the cluster
/// ([`ProposalClass::Internal`]).
const INTERNAL_LIMIT_ENTRIES: usize = 1024;

pub(crate) type ProposalResult = Result<Outcome, ProposeError>;

/// The log index of a proposal's entry (0 if it has none), and its result.
pub(crate) type IndexedResult = (LogIndex, ProposalResult);

/// How much detail the result of a proposal contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResultDetail {
    /// The result shows only whether the command succeeded.
    Plain,
    /// The result also shows the command's effect, or the reason why it failed.
    Explained,
}

/// Selects the capacity limit against which a proposal counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProposalClass {
    /// Client proposals. At the limit they wait briefly and are then rejected.
    Client,
    /// Proposals that maintain the cluster, such as membership changes. They have their own limit, so that
    /// client load cannot block them.
    Internal,
}

/// An in-flight proposal: the channel for its result, and the capacity that it holds until then.
#[derive(Debug)]
struct Slot {
    sender: oneshot::Sender<IndexedResult>,
    _claim: Option<Claim>,
    _permit: OwnedSemaphorePermit,
}

/// The table of proposals that are waiting for their result.
#[derive(Debug)]
pub(crate) struct PendingProposals {
    slots: Mutex<Slab<Slot>>,
    client_permits: Arc<Semaphore>,
    internal_permits: Arc<Semaphore>,
    rejected: Counter,
}

impl PendingProposals {
    pub(crate) fn new() -> Self {
        Self {
            slots: Mutex::new(Slab::new()),
            client_permits: Arc::new(Semaphore::new(LIMIT_ENTRIES)),
            internal_permits: Arc::new(Semaphore::new(INTERNAL_LIMIT_ENTRIES)),
            rejected: Counter::new(),
        }
    }

    /// Returns the used and total capacity for client proposals, in permits.
    pub(crate) fn usage(&self) -> (usize, usize) {
        (
            LIMIT_ENTRIES - self.client_permits.available_permits(),
            LIMIT_ENTRIES,
        )
    }

    /// Returns the number of proposals rejected for lack of capacity since startup.
    pub(crate) fn rejected(&self) -> u64 {
        self.rejected.get()
    }

    /// Reserves capacity for a command of `bytes`, waiting briefly if the limit is reached. Cancel safe.
    pub(crate) async fn reserve(
        &self,
        class: ProposalClass,
        bytes: usize,
    ) -> Result<OwnedSemaphorePermit, ProposeError> {
        if let Ok(permit) = self.try_reserve(class, bytes) {
            return Ok(permit);
        }
        let acquire = Arc::clone(self.semaphore_for(class)).acquire_many_owned(permits_for(class, bytes)?);
        let from = Instant::now();
        let acquired = tokio::time::timeout(BACKPRESSURE_TIMEOUT, acquire).await;
        request_trace::add(request_trace::Stage::Capacity, from.elapsed());
        match acquired {
            Ok(Ok(permit)) => Ok(permit),
            Ok(Err(_)) => Err(ProposeError::Stopping),
            Err(_) => {
                self.rejected.inc();
                Err(ProposeError::Overloaded)
            }
        }
    }

    fn try_reserve(&self, class: ProposalClass, bytes: usize) -> Result<OwnedSemaphorePermit, ProposeError> {
        let permit = Arc::clone(self.semaphore_for(class)).try_acquire_many_owned(permits_for(class, bytes)?);
        permit.map_err(|_| ProposeError::Overloaded)
    }

    fn semaphore_for(&self, class: ProposalClass) -> &Arc<Semaphore> {
        match class {
            ProposalClass::Client => &self.client_permits,
            ProposalClass::Internal => &self.internal_permits,
        }
    }

    /// Registers a proposal. Returns its ID and the receiver of its result. `claim`, which keeps retries of the write from
    /// being proposed, is held until that result is known, even if the caller stops waiting for it.
    pub(crate) fn register(
        &self,
        permit: OwnedSemaphorePermit,
        claim: Option<Claim>,
    ) -> (ProposalId, oneshot::Receiver<IndexedResult>) {
        let (sender, receiver) = oneshot::channel();
        let key = self.slots.lock().insert(Slot {
            sender,
            _claim: claim,
            _permit: permit,
        });
        (ProposalId(key as u64), receiver)
    }

    /// Completes one proposal and frees its ID.
    pub(crate) fn complete(&self, id: ProposalId, result: ProposalResult) {
        self.complete_all(std::iter::once((id, LogIndex(0), result)));
    }

    /// Completes a batch of proposals with one lock acquisition.
    pub(crate) fn complete_all(&self, results: impl Iterator<Item = (ProposalId, LogIndex, ProposalResult)>) {
        let mut slots = self.slots.lock();
        let take = |(ProposalId(id), index, result)| {
            let slot = usize::try_from(id).ok().and_then(|key| slots.try_remove(key))?;
            Some((slot, (index, result)))
        };
        let results: SmallVec<[(Slot, IndexedResult); 16]> = results.filter_map(take).collect();
        drop(slots);
        // The lock is released first, because a woken client may immediately propose its next command.
        for (slot, result) in results {
            // Sending fails if the client has disconnected. The write still takes effect.
            let _ = slot.sender.send(result);
        }
    }

    /// Fails all pending proposals with `error` and rejects new ones. Called after the pipeline has stopped.
    pub(crate) fn fail_remaining(&self, error: &ProposeError) {
        self.client_permits.close();
        self.internal_permits.close();
        for slot in self.slots.lock().drain() {
            // Sending fails only if the client has disconnected.
            let _ = slot.sender.send((LogIndex(0), Err(error.clone())));
        }
    }
}

fn permits_for(class: ProposalClass, bytes: usize) -> Result<u32, ProposeError> {
    let units = bytes.div_ceil(UNIT_BYTES).max(1);
    let units = match class {
        ProposalClass::Client => units,
        // Cap the permits, so that an oversized command runs alone instead of waiting forever.
        ProposalClass::Internal => units.min(INTERNAL_LIMIT_ENTRIES),
    };
    u32::try_from(units).map_err(|_| ProposeError::TooLarge(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn proposal_over_limit_is_rejected_after_timeout() {
        tokio::time::pause();
        let pending = PendingProposals::new();
        let _held = pending.reserve(ProposalClass::Client, LIMIT_BYTES).await.unwrap();

        let rejected = pending.reserve(ProposalClass::Client, 1).await;

        assert!(matches!(rejected, Err(ProposeError::Overloaded)));
        assert_eq!(
            (pending.rejected(), pending.usage()),
            (1, (LIMIT_ENTRIES, LIMIT_ENTRIES))
        );
    }

    #[tokio::test]
    async fn internal_proposals_have_capacity_when_client_limit_is_reached() {
        let pending = PendingProposals::new();
        let _held = pending.reserve(ProposalClass::Client, LIMIT_BYTES).await.unwrap();

        let small = pending.try_reserve(ProposalClass::Internal, 30);
        let oversized = pending.try_reserve(ProposalClass::Internal, 2 * LIMIT_BYTES);

        assert!(small.is_ok());
        assert!(matches!(oversized, Err(ProposeError::Overloaded)));
        drop(small);
        assert!(
            pending
                .try_reserve(ProposalClass::Internal, 2 * LIMIT_BYTES)
                .is_ok()
        );
    }

    #[tokio::test]
    async fn completing_a_proposal_releases_its_capacity() {
        let pending = PendingProposals::new();
        let permit = pending.reserve(ProposalClass::Client, LIMIT_BYTES).await.unwrap();
        let (id, receiver) = pending.register(permit, None);

        pending.complete(id, Ok(Outcome::Bool(true)));

        assert!(matches!(receiver.await.unwrap().1, Ok(Outcome::Bool(true))));
        assert_eq!(pending.client_permits.available_permits(), LIMIT_ENTRIES);
    }

    #[tokio::test]
    async fn pipeline_shutdown_fails_all_pending_proposals() {
        let pending = PendingProposals::new();
        let permit = pending.reserve(ProposalClass::Client, 1).await.unwrap();
        let (_, receiver) = pending.register(permit, None);

        pending.fail_remaining(&ProposeError::OutcomeUnknown);

        assert!(matches!(
            receiver.await.unwrap().1,
            Err(ProposeError::OutcomeUnknown)
        ));
        assert!(matches!(
            pending.reserve(ProposalClass::Client, LIMIT_BYTES + 1).await,
            Err(ProposeError::Stopping)
        ));
    }
}
