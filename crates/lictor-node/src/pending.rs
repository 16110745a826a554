//! Tracks in-flight proposals and limits their number and total size (backpressure).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use lictor_proto::LogIndex;
use lictor_raft::ProposalId;
use lictor_state::Outcome;
use lictor_telemetry::{Counter, journey};
use parking_lot::Mutex;
use slab::Slab;
use smallvec::SmallVec;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use crate::ProposeError;

/// Maximum number of in-flight client proposals. Each counts as at least [`UNIT_BYTES`] toward the byte
/// limit.
const LIMIT_ENTRIES: usize = 8192;
/// Maximum total size of in-flight client proposals.
const LIMIT_BYTES: usize = 32 * 1024 * 1024;
/// Number of bytes per semaphore permit, chosen so that one semaphore enforces both limits.
const UNIT_BYTES: usize = LIMIT_BYTES / LIMIT_ENTRIES;
/// Maximum number of permits for [`ProposalClass::Internal`].
const OWN_ENTRIES: usize = 1024;

pub(crate) type Answer = Result<Outcome, ProposeError>;

/// The log index of a proposal's entry (0 if it has none), and its result.
pub(crate) type Told = (LogIndex, Answer);

/// How much detail the result of a proposal contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Telling {
    /// Only whether the command succeeded.
    Whether,
    /// Also the command's effect, or the reason why it failed.
    Why,
}

/// Selects the capacity limit against which a proposal counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Room {
    /// Client proposals. At the limit they wait briefly and are then rejected.
    Clients,
    /// Proposals that maintain the cluster, such as membership changes. They have their own limit, so that
    /// client load cannot block them.
    Leader,
}

/// An in-flight proposal: the channel for its result, and the capacity that it holds until then.
#[derive(Debug)]
struct Slot {
    answer: oneshot::Sender<Told>,
    telling: Telling,
    _permit: OwnedSemaphorePermit,
}

/// The table of proposals that are waiting for their result.
#[derive(Debug)]
pub(crate) struct Pending {
    slots: Mutex<Slab<Slot>>,
    bound: Arc<Semaphore>,
    own_bound: Arc<Semaphore>,
    /// Number of proposals since startup that requested an explained result. While it is 0, the apply stage
    /// skips the lookup.
    asked_why: AtomicU64,
    refused: Counter,
}

impl Pending {
    pub(crate) fn new() -> Self {
        Self {
            slots: Mutex::new(Slab::new()),
            bound: Arc::new(Semaphore::new(LIMIT_ENTRIES)),
            own_bound: Arc::new(Semaphore::new(OWN_ENTRIES)),
            asked_why: AtomicU64::new(0),
            refused: Counter::new(),
        }
    }

    /// Returns the used and total capacity for client proposals, in permits.
    pub(crate) fn room(&self) -> (usize, usize) {
        (LIMIT_ENTRIES - self.bound.available_permits(), LIMIT_ENTRIES)
    }

    /// Returns the number of proposals rejected for lack of capacity since startup.
    pub(crate) fn refused(&self) -> u64 {
        self.refused.get()
    }

    /// Reserves capacity for a command of `bytes`, waiting briefly if the limit is reached. Cancel safe.
    pub(crate) async fn reserve(
        &self,
        room: Room,
        bytes: usize,
    ) -> Result<OwnedSemaphorePermit, ProposeError> {
        if let Ok(permit) = self.take(room, bytes) {
            return Ok(permit);
        }
        let acquire = Arc::clone(self.bound_of(room)).acquire_many_owned(units(room, bytes)?);
        let from = Instant::now();
        let acquired = tokio::time::timeout(crate::node::OVERLOAD_WAIT, acquire).await;
        journey::add(journey::Stage::Room, from.elapsed());
        match acquired {
            Ok(Ok(permit)) => Ok(permit),
            Ok(Err(_)) => Err(ProposeError::Stopping),
            Err(_) => {
                self.refused.one();
                Err(ProposeError::Overloaded)
            }
        }
    }

    fn take(&self, room: Room, bytes: usize) -> Result<OwnedSemaphorePermit, ProposeError> {
        let permit = Arc::clone(self.bound_of(room)).try_acquire_many_owned(units(room, bytes)?);
        permit.map_err(|_| ProposeError::Overloaded)
    }

    fn bound_of(&self, room: Room) -> &Arc<Semaphore> {
        match room {
            Room::Clients => &self.bound,
            Room::Leader => &self.own_bound,
        }
    }

    /// Registers a proposal. Returns its ID and the receiver of its result.
    pub(crate) fn enter(
        &self,
        permit: OwnedSemaphorePermit,
        telling: Telling,
    ) -> (ProposalId, oneshot::Receiver<Told>) {
        let (answer, receiver) = oneshot::channel();
        if telling == Telling::Why {
            self.asked_why.fetch_add(1, Ordering::Relaxed);
        }
        let key = self.slots.lock().insert(Slot {
            answer,
            telling,
            _permit: permit,
        });
        (ProposalId(key as u64), receiver)
    }

    /// Returns the level of detail that a pending proposal requested. The relaxed load is safe, because the
    /// table lock or the mailbox that delivered the proposal orders it after the increment.
    pub(crate) fn telling(&self, ProposalId(id): ProposalId) -> Telling {
        if self.asked_why.load(Ordering::Relaxed) == 0 {
            return Telling::Whether;
        }
        let slots = self.slots.lock();
        let slot = usize::try_from(id).ok().and_then(|key| slots.get(key));
        slot.map_or(Telling::Whether, |slot| slot.telling)
    }

    /// Completes one proposal and frees its ID.
    pub(crate) fn answer(&self, id: ProposalId, answer: Answer) {
        self.answer_all(std::iter::once((id, LogIndex(0), answer)));
    }

    /// Completes a batch of proposals with one lock acquisition.
    pub(crate) fn answer_all(&self, answers: impl Iterator<Item = (ProposalId, LogIndex, Answer)>) {
        let mut slots = self.slots.lock();
        let take = |(ProposalId(id), index, answer)| {
            let slot = usize::try_from(id).ok().and_then(|key| slots.try_remove(key))?;
            Some((slot, (index, answer)))
        };
        let answers: SmallVec<[(Slot, Told); 16]> = answers.filter_map(take).collect();
        drop(slots);
        // The lock is released first, because a woken client may immediately propose its next command.
        for (slot, answer) in answers {
            // Sending fails if the client has disconnected. The write still takes effect.
            let _ = slot.answer.send(answer);
        }
    }

    /// Fails all pending proposals with `error` and rejects new ones. Called after the pipeline has stopped.
    pub(crate) fn answer_rest(&self, error: &ProposeError) {
        self.bound.close();
        self.own_bound.close();
        for slot in self.slots.lock().drain() {
            // Sending fails only if the client has disconnected.
            let _ = slot.answer.send((LogIndex(0), Err(error.clone())));
        }
    }
}

fn units(room: Room, bytes: usize) -> Result<u32, ProposeError> {
    let units = bytes.div_ceil(UNIT_BYTES).max(1);
    let units = match room {
        Room::Clients => units,
        // Cap the permits, so that an oversized command runs alone instead of waiting forever.
        Room::Leader => units.min(OWN_ENTRIES),
    };
    u32::try_from(units).map_err(|_| ProposeError::TooLarge(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn proposals_over_the_bound_are_refused_after_the_wait() {
        tokio::time::pause();
        let pending = Pending::new();
        let _held = pending.reserve(Room::Clients, LIMIT_BYTES).await.unwrap();

        let refused = pending.reserve(Room::Clients, 1).await;

        assert!(matches!(refused, Err(ProposeError::Overloaded)));
        assert_eq!(
            (pending.refused(), pending.room()),
            (1, (LIMIT_ENTRIES, LIMIT_ENTRIES))
        );
    }

    #[tokio::test]
    async fn what_the_leader_proposes_has_room_while_clients_take_all_of_theirs() {
        let pending = Pending::new();
        let _held = pending.reserve(Room::Clients, LIMIT_BYTES).await.unwrap();

        let end = pending.take(Room::Leader, 30);
        let long_list = pending.take(Room::Leader, 2 * LIMIT_BYTES);

        assert!(end.is_ok());
        assert!(matches!(long_list, Err(ProposeError::Overloaded)));
        drop(end);
        assert!(pending.take(Room::Leader, 2 * LIMIT_BYTES).is_ok());
    }

    #[tokio::test]
    async fn an_answer_frees_its_share_of_the_bound() {
        let pending = Pending::new();
        let permit = pending.reserve(Room::Clients, LIMIT_BYTES).await.unwrap();
        let (id, receiver) = pending.enter(permit, Telling::Whether);

        pending.answer(id, Ok(Outcome::Bool(true)));

        assert!(matches!(receiver.await.unwrap().1, Ok(Outcome::Bool(true))));
        assert_eq!(pending.bound.available_permits(), LIMIT_ENTRIES);
    }

    #[tokio::test]
    async fn the_end_of_the_pipeline_answers_everybody() {
        let pending = Pending::new();
        let permit = pending.reserve(Room::Clients, 1).await.unwrap();
        let (_, receiver) = pending.enter(permit, Telling::Whether);

        pending.answer_rest(&ProposeError::OutcomeUnknown);

        assert!(matches!(
            receiver.await.unwrap().1,
            Err(ProposeError::OutcomeUnknown)
        ));
        assert!(matches!(
            pending.reserve(Room::Clients, LIMIT_BYTES + 1).await,
            Err(ProposeError::Stopping)
        ));
    }
}
