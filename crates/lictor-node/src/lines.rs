//! Waits in lock queues on behalf of this server's clients, for both fair locks and KV locks.
//!
//! ```text
//! client ──> acquire_or_wait ──enqueue command──> log ──> apply: grants the lock or adds a queue entry
//!              │ LockAttempt: registered with the watch registry, counted in `LocalWaiters`
//!              ├ granted by apply ───────────> woken, responds to the client
//!              └ disconnected or timed out ──> leaves ──> the leader removes the entry once all its waiters have left
//! ```
//! A fair lock is held by the entry at the head of its queue. A KV lock is held by a session, whose entry
//! leaves the queue when the lock is granted. The state therefore does not record the result of a KV lock
//! request, so the apply stage delivers it to the local waiters before it publishes the new state.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lictor_proto::limits::LOCK_WAIT_TTL;
use lictor_proto::v1::{KvLock, KvLockEnter, QueueDrop, QueueEnter};
use lictor_proto::{Command, ConsulIndex, LogIndex, SessionId};
use lictor_state::{ApplyError, Area, Explained, Outcome, QueueAnswer, State};
use tokio::sync::oneshot;
use uuid::Uuid;

use crate::node::{LEADER_WAIT, RETRY_PAUSE, Shared};
use crate::pending::Telling;
use crate::pipeline::now;
use crate::queues::is_place;
use crate::{Consistency, Node, ProposeError, TooManyWaiters, Topic, Waiter};

/// How long a client that stops waiting for a fair lock waits for its queue entry to be removed.
const LEAVE_WAIT: Duration = Duration::from_secs(1);

/// Delay between attempts to find the queue entry of a request whose outcome is unknown.
const LOOK_AGAIN: Duration = Duration::from_millis(250);

/// The lock that a client wants to acquire.
#[derive(Debug)]
pub enum Ask {
    /// A fair lock. The node generates the request ID.
    Fair(QueueEnter),
    /// A KV lock, acquired for a session.
    Key(KvLock),
}

/// One client's pending request for a lock. Dropping it gives up the queue entry, unless other clients share
/// that entry.
#[derive(Debug)]
pub struct Attempt {
    shared: Arc<Shared>,
    /// Name of the fair lock, or the key.
    name: Bytes,
    /// Session that acquires the KV lock; `None` for a fair lock.
    session: Option<String>,
    request: Bytes,
    /// Index at which the state was last replaced as a whole, as of the start of the attempt.
    replaced_at: LogIndex,
    /// The outcome, if the command completed without queueing.
    answer: Option<Outcome>,
    /// Index of the queue entry, if the request was queued.
    index: u64,
    /// Whether this attempt is counted as a local waiter on that entry.
    stands: bool,
    waiter: Option<Waiter>,
}

impl Node {
    /// Acquires a lock or joins its queue. The queue entry is kept as long as the returned [`LockAttempt`]
    /// exists. Cancelling this future also gives up the entry.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Self::propose`].
    pub async fn stand_in_line(&self, ask: Ask) -> Result<Attempt, ProposeError> {
        let (tell, told) = oneshot::channel();
        let node = self.clone();
        // Use a task that outlives the client: a command that was sent still takes effect, and its queue
        // entry must then be removed.
        self.shared().spawn(async move {
            node.enter(ask, tell).await;
        });
        told.await.unwrap_or(Err(ProposeError::Stopping))
    }

    async fn enter(&self, ask: Ask, tell: oneshot::Sender<Result<Attempt, ProposeError>>) {
        let shared = self.shared();
        let (name, session, ttl_ms) = match &ask {
            Ask::Fair(enter) => (&enter.name, None, enter.ttl_ms),
            Ask::Key(lock) => {
                let ttl_ms = u64::try_from(LOCK_WAIT_TTL.as_millis()).unwrap_or(u64::MAX);
                (&lock.key, Some(lock.session.clone()), ttl_ms)
            }
        };
        let request = Bytes::copy_from_slice(Uuid::new_v4().as_bytes());
        // Register before proposing, because the apply stage may grant the lock before the proposal returns.
        shared.callers.expect(request.clone());
        let mut attempt = Attempt {
            shared: Arc::clone(shared),
            name: name.clone(),
            session,
            request: request.clone(),
            replaced_at: self.view().replaced_at(),
            answer: None,
            index: 0,
            stands: false,
            waiter: None,
        };
        let command = match ask {
            Ask::Fair(enter) => Command::QueueEnter(QueueEnter { request, ..enter }),
            Ask::Key(lock) => {
                let lock = Some(lock);
                Command::KvLockEnter(KvLockEnter { lock, request })
            }
        };
        let outcome = match self.propose_until_known(&command, || tell.is_closed()).await {
            Err(ProposeError::OutcomeUnknown) => attempt.granted().ok_or(ProposeError::OutcomeUnknown),
            outcome => outcome,
        };
        match outcome {
            Ok(Outcome::Queue(QueueAnswer::Granted { index } | QueueAnswer::Waits { index })) => {
                attempt.stand(index, ttl_ms);
            }
            Ok(outcome) => attempt.answer = Some(outcome),
            Err(error) => {
                let may_stand = matches!(error, ProposeError::OutcomeUnknown);
                drop((tell.send(Err(error)), command));
                if may_stand && let Some(index) = self.find_place(&attempt).await {
                    attempt.stand(index, ttl_ms);
                }
                // Dropping the attempt leaves the queue.
                return;
            }
        }
        // If the client has disconnected, the attempt is dropped here, which leaves the queue.
        let _ = tell.send(Ok(attempt));
    }

    /// Proposes an idempotent command and retries while its outcome is unknown.
    ///
    /// Retries stop once the client has disconnected. The client may have sent a newer request through
    /// another server, and a retry would overwrite its TTL or value.
    async fn propose_until_known(
        &self,
        command: &Command,
        is_given_up: impl Fn() -> bool,
    ) -> Result<Outcome, ProposeError> {
        let is_given_up = &is_given_up;
        let ask = |leader, deadline| async move {
            if is_given_up() {
                return Err(ProposeError::Stopping);
            }
            self.propose_at(leader, command, Telling::Whether, deadline).await
        };
        let deadline = now() + LEADER_WAIT;
        let mut answer = self.at_leader(ask).await;
        while matches!(answer, Err(ProposeError::OutcomeUnknown)) && now() < deadline && !is_given_up() {
            tokio::time::sleep(RETRY_PAUSE).await;
            // Even if the retry is rejected, the first attempt may have been committed.
            answer = self.at_leader(ask).await.or(Err(ProposeError::OutcomeUnknown));
        }
        answer
    }

    /// Returns the index of the queue entry of a request whose outcome is unknown, if one exists. It commits
    /// a no-op command as a barrier and then reads the state. It waits for a leader indefinitely, which is
    /// bounded in memory because no such requests are added while there is no leader.
    async fn find_place(&self, attempt: &Attempt) -> Option<u64> {
        while !self.shared().progress.is_stopping() && !self.was_removed() {
            let empty = Command::QueueDrop(QueueDrop::default());
            // A lagging server can complete a proposal before applying it, so a linearizable read is also
            // needed.
            if self.propose(empty).await.is_ok() && self.read(Consistency::Default).await.is_ok() {
                return self.view().place_of(&attempt.name, &attempt.request);
            }
            tokio::time::sleep(LOOK_AGAIN).await;
        }
        None
    }
}

impl Attempt {
    fn stand(&mut self, index: u64, ttl_ms: u64) {
        self.shared
            .callers
            .add(&self.name, index, ttl_ms, &self.shared.view.load());
        (self.index, self.stands) = (index, true);
    }

    /// Returns the result as seen on this server, or `None` while the request is still queued. Once a result
    /// has been returned, the client is responsible for any lock that it holds.
    ///
    /// For a fair lock, the result is an [`Outcome::Queue`]: granted, already held, not immediately
    /// available, or no longer queued. For a KV lock, it is [`Outcome::Explained`], or [`Outcome::Failed`] if
    /// the session is invalid.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::OutcomeUnknown`] if the whole state was replaced, since the session may have
    /// held the lock before that.
    pub fn outcome(&mut self) -> Result<Option<Outcome>, ProposeError> {
        if let Some(answer) = self.answer.take() {
            return Ok(Some(answer));
        }
        let outcome = self.seen()?;
        if outcome.is_some() {
            self.keep();
        }
        Ok(outcome)
    }

    fn seen(&self) -> Result<Option<Outcome>, ProposeError> {
        let (state, index) = (self.shared.view.load(), self.index);
        let is_place = is_place(&state, &self.name, index);
        let Some(session) = &self.session else {
            let entry = state.queue_entry(&self.name, index);
            let answer = match entry.filter(|entry| entry.granted_index > 0) {
                Some(_) => QueueAnswer::Granted { index },
                None if is_place => return Ok(None),
                None => QueueAnswer::NoEntry,
            };
            return Ok(Some(Outcome::Queue(answer)));
        };
        // A grant is recorded before the state that reflects it is published, so it cannot be missed here.
        match self.granted() {
            None if is_place => Ok(None),
            None => self.why_gone(session, &state).map(Some),
            granted => Ok(granted),
        }
    }

    fn granted(&self) -> Option<Outcome> {
        let granted = self.shared.callers.granted(&self.request);
        granted.map(Outcome::Explained)
    }

    /// Determines the outcome for a session whose queue entry disappeared without a recorded grant.
    fn why_gone(&self, session: &str, state: &State) -> Result<Outcome, ProposeError> {
        let row = state.kv_get(&self.name);
        let holds = row.filter(|row| row.session() == Some(session));
        if let Some(row) = holds {
            // Acquiring a lock that the session already holds succeeds.
            return Ok(Outcome::Explained(Explained {
                done: true,
                modify_index: Some(ConsulIndex(row.modify_index())),
                lock_index: Some(row.lock_index()),
                refused: None,
            }));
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
        Ok(Outcome::Explained(Explained::refused(state.why_refused(&lock))))
    }

    /// Waits until [`Self::outcome`] may have changed since its last call. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns an error if this server has reached its limit of blocking queries.
    pub async fn changed(&mut self) -> Result<(), TooManyWaiters> {
        match &mut self.waiter {
            Some(waiter) => waiter.changed().await,
            // Return immediately after registering: a change before the registration would otherwise be
            // missed.
            none => {
                let topic = Topic::Row(Area::Queue, &self.index.to_be_bytes());
                *none = Some(self.shared.watches.register(&[topic])?);
            }
        }
        Ok(())
    }

    /// Ends the attempt but keeps the queue entry until its lease expires. Used during shutdown, so that the
    /// client can retry through another server.
    pub fn stay(mut self) {
        self.keep();
    }

    fn keep(&mut self) {
        if std::mem::take(&mut self.stands) {
            self.shared.callers.answered(self.index);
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
        self.stands = false;
        let is_going = self.shared.leave_line(self.index);
        let is_fair = self.session.is_none();
        let gone = async {
            // A fair lock's entry stays if other clients are waiting on it, so there is no removal to wait
            // for.
            if !is_fair || is_going.await.unwrap_or(false) {
                while self.is_there() && self.changed().await.is_ok() {}
            }
        };
        let wait = if is_fair { LEAVE_WAIT } else { LEADER_WAIT };
        let in_time = tokio::time::timeout(wait, gone).await;
        if is_fair {
            // The client's wait has ended, so report no entry regardless of the current state.
            return Ok(Outcome::Queue(QueueAnswer::NoEntry));
        }
        self.outcome()?.ok_or_else(|| {
            tracing::warn!(
                is_late = in_time.is_err(),
                "failed to confirm removal of lock waiter; its session may still acquire the lock"
            );
            ProposeError::OutcomeUnknown
        })
    }

    fn is_there(&self) -> bool {
        is_place(&self.shared.view.load(), &self.name, self.index)
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        self.shared.callers.forget(&self.request);
        if self.stands {
            self.shared.leave_line(self.index);
        }
    }
}
