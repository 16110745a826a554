//! Waits in lock queues on behalf of this server's API clients, for both fair locks (etcd-style FIFO locks
//! with a TTL) and KV locks (Consul's session locks).
//!
//! ```text
//! client ──> acquire_or_wait ──enqueue command──> log ──> apply: grants the lock or adds a queue entry
//!              │ LockAttempt: registered with the watch registry, counted in `LocalWaiters`
//!              ├ granted by apply ───────────> woken, responds to the client
//!              └ disconnected or timed out ──> leaves ──> the leader removes the entry once all its waiters have left
//! A fair lock is held by the entry at the head of its queue. A KV lock is held by a session, and the
//! session's entry leaves the queue when the lock is granted. The state machine therefore does not record the
//! result of a KV lock request. Instead, the apply stage delivers the result to the waiting HTTP request
//! before making the new state visible.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lictor_core::{AttemptEnd, ProposeError, WriteAttempts};
use lictor_proto::limits::LOCK_WAITER_TTL;
use lictor_proto::v1::{EvictQueueEntries, FairLockAcquire, KvLock, KvLockEnqueue};
use lictor_proto::{Command, LogIndex, SessionId, WriteId};
use lictor_state::{ApplyError, KvWriteDetails, Outcome, QueueOutcome, State, WatchScope};
use lictor_watch::{TooManyWaiters, Topic, Waiter};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::clock::now;
use crate::lock_queue::LockQueues;
use crate::lock_queue::waiters::has_queue_entry;
use crate::published_state::{LEADER_RETRY_DELAY, RPC_HOLD_TIMEOUT};
use crate::read::Consistency;
use crate::write::Precondition;
use crate::write::identity::{QueueAttempt, RequestWrite};
use crate::write::pending_proposals::ResultDetail;
use crate::write::repetition::Write;

/// How long an API client that gives up on a fair (FIFO) lock waits for its lock queue entry to be removed.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay between attempts to find the lock queue entry of a lock request whose outcome is unknown.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The lock that a client wants to acquire.
#[derive(Debug)]
pub enum LockRequest {
    /// A fair lock (etcd-style FIFO lock with a TTL). This server generates the request ID.
    Fair(FairLockAcquire),
    /// A KV lock, acquired for a session.
    Key(KvLock),
}

/// One open HTTP request for a lock. Dropping this value gives up the request's position in the lock queue,
/// unless other requests wait on the same queue entry.
#[derive(Debug)]
pub struct LockAttempt {
    queues: Arc<LockQueues>,
    /// Name of the fair (FIFO) lock, or the key of the KV lock.
    name: Bytes,
    /// Session that acquires the KV lock; `None` for a fair (FIFO) lock, which has no session.
    session: Option<String>,
    request: Bytes,
    /// Log index at which the whole state was last replaced, for example by a snapshot restore, when this
    /// lock request started.
    replaced_at: LogIndex,
    /// The outcome, if the lock request completed without joining the lock queue.
    immediate_outcome: Option<Outcome>,
    /// Index that identifies the lock queue entry, if the request was queued.
    index: u64,
    /// Whether this request is counted in `LocalWaiters` as waiting on its lock queue entry.
    is_waiting: bool,
    waiter: Option<Waiter>,
}

impl LockQueues {
    /// Acquires a lock or joins its queue. The queue entry is kept as long as the returned [`LockAttempt`]
    /// exists. Cancelling this future also gives up the entry.
    pub async fn acquire_or_wait(
        self: &Arc<Self>,
        precondition: Option<Box<Precondition<'static>>>,
        lock_request: LockRequest,
    ) -> Result<LockAttempt, ProposeError> {
        let (sender, receiver) = oneshot::channel();
        let (queues, request) = (Arc::clone(self), RequestWrite::take());
        let identity = request
            .as_ref()
            .map_or_else(|| Some(QueueAttempt::only()), |request| request.queue_attempt());
        let identity = identity.ok_or(ProposeError::OutcomeUnknown)?;
        let attempts = request.as_ref().map(|request| request.attempts());
        if attempts.is_some_and(|attempts| attempts.lock().start(self.replica.writes_since()).is_none()) {
            return Err(ProposeError::NoLeader);
        }
        // Propose from a task that outlives the HTTP request. A command that was sent takes effect even if
        // the client disconnects. The task must then remove the lock queue entry that the command created.
        self.transport.spawn(async move {
            queues
                .enqueue_lock_request(precondition.as_deref(), lock_request, identity, sender)
                .await;
        });
        let result = receiver.await.unwrap_or(Err(ProposeError::OutcomeUnknown));
        if let Some(attempts) = attempts {
            attempts.lock().finish(match &result {
                Ok(_) => AttemptEnd::Completed,
                Err(ProposeError::OutcomeUnknown) => AttemptEnd::Lost,
                Err(ProposeError::NoLeader | ProposeError::Stopping) => AttemptEnd::Declined,
                Err(_) => AttemptEnd::Refused,
            });
        }
        result
    }

    async fn enqueue_lock_request(
        self: &Arc<Self>,
        precondition: Option<&Precondition<'_>>,
        lock_request: LockRequest,
        identity: QueueAttempt,
        sender: oneshot::Sender<Result<LockAttempt, ProposeError>>,
    ) {
        let (name, session, ttl_ms) = match &lock_request {
            LockRequest::Fair(enter) => (&enter.name, None, enter.ttl_ms),
            LockRequest::Key(lock) => {
                let ttl_ms = u64::try_from(LOCK_WAITER_TTL.as_millis()).unwrap_or(u64::MAX);
                (&lock.key, Some(lock.session.clone()), ttl_ms)
            }
        };
        let request = Bytes::copy_from_slice(&identity.id.0);
        // Track the request ID before proposing, because the apply stage may grant the lock before the
        // proposal returns.
        self.waiters.track_request(request.clone());
        let mut attempt = LockAttempt {
            queues: Arc::clone(self),
            name: name.clone(),
            session,
            request: request.clone(),
            replaced_at: self.replica.view().replaced_at(),
            immediate_outcome: None,
            index: 0,
            is_waiting: false,
            waiter: None,
        };
        let command = match lock_request {
            LockRequest::Fair(enter) => Command::FairLockAcquire(FairLockAcquire {
                request_id: request,
                earlier_request_ids: identity.earlier_ids,
                ..enter
            }),
            LockRequest::Key(lock) => {
                let lock = Some(lock);
                Command::KvLockEnqueue(KvLockEnqueue {
                    lock,
                    request_id: request,
                    earlier_request_ids: identity.earlier_ids,
                })
            }
        };
        let attempts = Mutex::new(identity.attempts);
        let is_cancelled = || sender.is_closed();
        let sent = self
            .propose_until_known(identity.id, &attempts, precondition, &command, &is_cancelled)
            .await;
        let outcome = match sent {
            Err(ProposeError::OutcomeUnknown) => attempt.granted().ok_or(ProposeError::OutcomeUnknown),
            outcome => outcome,
        };
        match outcome {
            Ok(Outcome::Queue(QueueOutcome::Granted { index, .. } | QueueOutcome::Waiting { index })) => {
                attempt.register_waiter(index, ttl_ms);
            }
            Ok(outcome) => attempt.immediate_outcome = Some(outcome),
            Err(error) => {
                let may_be_queued = matches!(error, ProposeError::OutcomeUnknown);
                drop((sender.send(Err(error)), command));
                if may_be_queued && let Some(index) = self.find_queue_entry(&attempt).await {
                    attempt.register_waiter(index, ttl_ms);
                }
                // Returning drops `attempt`, which gives up its place in the lock queue.
                return;
            }
        }
        // If the client has disconnected, the attempt is dropped here, which leaves the queue.
        let _ = sender.send(Ok(attempt));
    }

    /// Proposes a request to join a lock queue, and retries until the outcome is known or the client has disconnected.
    ///
    /// Below cluster version 2, the leader does not deduplicate writes. A retry then becomes a second log entry, which the
    /// state machine recognizes as a duplicate by its request ID.
    async fn propose_until_known(
        &self,
        id: WriteId,
        attempts: &Mutex<WriteAttempts>,
        precondition: Option<&Precondition<'_>>,
        command: &Command,
        is_cancelled: &(dyn Fn() -> bool + Sync),
    ) -> Result<Outcome, ProposeError> {
        let write = || Write {
            id,
            attempts,
            command: Some(command),
            detail: ResultDetail::Plain,
            precondition,
            is_cancelled,
            awaits_local_apply: false,
        };
        let has_identity = attempts.lock().is_relayed() || self.replica.writes_since().is_some();
        let deadline = now() + RPC_HOLD_TIMEOUT;
        let mut result = self.proposer.send(write()).await;
        while matches!(result, Err(ProposeError::OutcomeUnknown))
            && !has_identity
            && now() < deadline
            && !is_cancelled()
        {
            tokio::time::sleep(LEADER_RETRY_DELAY).await;
            *attempts.lock() = WriteAttempts::default();
            let checked = match precondition {
                Some(holds) => self.proposer.check(holds).await,
                None => Ok(()),
            };
            if checked.is_err() {
                break;
            }
            // Even if the retry is rejected, the first attempt may have been committed.
            result = self
                .proposer
                .send(write())
                .await
                .or(Err(ProposeError::OutcomeUnknown));
        }
        result
    }

    /// Finds the lock queue entry, if any, that a request with an unknown outcome created, and returns its
    /// index. Commits a no-op command as a barrier and then reads the state machine. The wait for a leader
    /// has no timeout. Such waits cannot pile up, because no lock requests are proposed while there is no
    /// leader.
    async fn find_queue_entry(&self, attempt: &LockAttempt) -> Option<u64> {
        while !self.replica.raft_status.is_stopping() && !self.replica.was_removed() {
            let empty = Command::EvictQueueEntries(EvictQueueEntries::default());
            // A lagging server can complete a proposal before applying it, so a linearizable read is also
            // needed.
            if self.proposer.propose(empty).await.is_ok()
                && self.reads.read(Consistency::Default).await.is_ok()
            {
                return self
                    .replica
                    .view()
                    .queue_entry_index(&attempt.name, &attempt.request);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        None
    }
}

impl LockAttempt {
    fn register_waiter(&mut self, index: u64, ttl_ms: u64) {
        self.queues
            .waiters
            .add(&self.name, index, ttl_ms, &self.queues.replica.view.load());
        (self.index, self.is_waiting) = (index, true);
    }

    /// Returns whether the request has an entry in the lock queue. Otherwise [`Self::outcome`] is final.
    pub fn is_waiting(&self) -> bool {
        self.is_waiting
    }

    /// Returns the result of the lock request as seen on this server, or `None` while it is still queued.
    /// Once a result has been returned, the client is responsible for any lock that it holds.
    ///
    /// For a fair (FIFO) lock, the result is an [`Outcome::Queue`]: granted, already held, not immediately
    /// available, or no longer queued. For a KV lock, it is [`Outcome::Explained`], or [`Outcome::Failed`] if
    /// the session is invalid.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::OutcomeUnknown`] if the whole state was replaced, since the session may have
    /// held the lock before that.
    pub fn outcome(&mut self) -> Result<Option<Outcome>, ProposeError> {
        if let Some(result) = self.immediate_outcome.take() {
            return Ok(Some(result));
        }
        let outcome = self.observe()?;
        if outcome.is_some() {
            self.retain_entry();
        }
        Ok(outcome)
    }

    fn observe(&self) -> Result<Option<Outcome>, ProposeError> {
        let (state, index) = (self.queues.replica.view.load(), self.index);
        let is_queued = has_queue_entry(&state, &self.name, index);
        let Some(session) = &self.session else {
            let entry = state.fair_lock_entry(&self.name, index);
            let result = match entry.filter(|entry| entry.granted_index > 0) {
                Some(entry) => state.fair_lock_outcome(entry),
                None if is_queued => return Ok(None),
                None => QueueOutcome::EntryNotFound,
            };
            return Ok(Some(Outcome::Queue(result)));
        };
        // The apply stage records that the lock was acquired before it makes the new state visible, so a
        // successful acquisition cannot be missed here.
        match self.granted() {
            None if is_queued => Ok(None),
            None => self.outcome_after_removal(session, &state).map(Some),
            granted => Ok(granted),
        }
    }

    fn granted(&self) -> Option<Outcome> {
        let granted = self.queues.waiters.granted(&self.request);
        granted.map(Outcome::Explained)
    }

    /// Determines the outcome for a session whose lock queue entry disappeared with no record that it
    /// acquired the lock.
    fn outcome_after_removal(&self, session: &str, state: &State) -> Result<Outcome, ProposeError> {
        if state.kv_get(&self.name).and_then(|row| state.lock_holder(row)) == Some(session) {
            // Acquiring a lock that the session already holds succeeds.
            return Ok(Outcome::Explained(state.grant_details(&self.name)));
        }
        if state.replaced_at() != self.replaced_at {
            return Err(ProposeError::OutcomeUnknown);
        }
        if SessionId::parse(session).is_none_or(|id| state.session(id).is_none()) {
            return Ok(Outcome::Failed(ApplyError::InvalidSession(session.to_owned())));
        }
        let lock = Command::KvLock(KvLock {
            key: self.name.clone(),
            // Only the leader tracks lock-delays, so skip that check.
            checked_at: u64::MAX,
            ..KvLock::default()
        });
        Ok(Outcome::Explained(KvWriteDetails::refused(
            state.refusal_reason(&lock),
        )))
    }

    /// Waits until [`Self::outcome`] may have changed since its last call. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns an error if this server has reached its limit of blocking queries.
    pub async fn changed(&mut self) -> Result<(), TooManyWaiters> {
        match &mut self.waiter {
            Some(waiter) => waiter.changed().await,
            // Return immediately after registering the watch, so that the caller checks the outcome again. A
            // change before the registration would otherwise be missed.
            none => {
                let topic = Topic::Row(WatchScope::QueueEntry, &self.index.to_be_bytes());
                *none = Some(self.queues.replica.watches.register(&[topic])?);
            }
        }
        Ok(())
    }

    /// Stops waiting for the lock, but keeps the lock queue entry until its TTL expires. Used during
    /// shutdown, so that the client can retry through another server without losing its place.
    pub fn detach(mut self) {
        self.retain_entry();
    }

    fn retain_entry(&mut self) {
        if std::mem::take(&mut self.is_waiting) {
            self.queues.waiters.remove_granted(self.index);
        }
    }

    /// Leaves the queue and returns the final outcome of the attempt.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::OutcomeUnknown`] if removal of the queue entry was not confirmed before the
    /// timeout, so that the session may still acquire the KV lock.
    pub async fn leave(mut self) -> Result<Outcome, ProposeError> {
        if let Some(outcome) = self.outcome()? {
            return Ok(outcome);
        }
        self.abandon().await
    }

    /// Leaves the queue like [`Self::leave`], and also gives up a fair lock that has just been granted.
    pub async fn abandon(mut self) -> Result<Outcome, ProposeError> {
        if let Some(outcome) = self.immediate_outcome.take() {
            return Ok(outcome);
        }
        self.is_waiting = false;
        let is_removing = self.queues.leave_lock_queue(self.index);
        let is_fair = self.session.is_none();
        let removal = async {
            // The queue entry of a fair (FIFO) lock stays if other clients are waiting on it. In that case
            // there is no removal to wait for.
            if !is_fair || is_removing.await.unwrap_or(false) {
                while self.is_still_queued() && self.changed().await.is_ok() {}
            }
        };
        let wait = if is_fair { LEAVE_TIMEOUT } else { RPC_HOLD_TIMEOUT };
        let waited = tokio::time::timeout(wait, removal).await;
        if is_fair {
            // The client has given up on the lock, so report its queue entry as gone regardless of the
            // current state.
            return Ok(Outcome::Queue(QueueOutcome::EntryNotFound));
        }
        self.outcome()?.ok_or_else(|| {
            tracing::warn!(
                timed_out = waited.is_err(),
                "failed to confirm removal of lock waiter; its session may still acquire the lock"
            );
            ProposeError::OutcomeUnknown
        })
    }

    fn is_still_queued(&self) -> bool {
        has_queue_entry(&self.queues.replica.view.load(), &self.name, self.index)
    }
}

impl Drop for LockAttempt {
    fn drop(&mut self) {
        self.queues.waiters.untrack_request(&self.request);
        if self.is_waiting {
            self.queues.leave_lock_queue(self.index);
        }
    }
}
