//! Standing in line on behalf of clients of this server: for fair locks, and for the locks of keys.
//!
//! ```text
//! client ──> stand_in_line ──QueueEnter, KvLockEnter──> log ──> apply: has the lock, or waits
//!              │ Attempt: registered with the watch registry, counted in `queues.rs`
//!              ├ granted by apply ──────────────> woken, answers
//!              └ gone, or out of patience ──────> left ──> the leader ends the place if all who came have left
//! ```
//! A fair lock is had by the place at the head of its line, the lock of a key by a session, which leaves the line with it. So a
//! state does not show any more what a request for such a lock was given; apply tells it to those who asked, before it
//! publishes that state.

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

/// How long somebody who gives up a fair lock waits until that is done.
const LEAVE_WAIT: Duration = Duration::from_secs(1);

/// The pause between two attempts to find out what became of a request.
const LOOK_AGAIN: Duration = Duration::from_millis(250);

/// What a client stands in line for.
#[derive(Debug)]
pub enum Ask {
    /// A fair lock. The request is drawn here.
    Fair(QueueEnter),
    /// The lock of a key, for a session.
    Key(KvLock),
}

/// One client's request for a lock. Dropping it gives its place up, unless others wait there too.
#[derive(Debug)]
pub struct Attempt {
    shared: Arc<Shared>,
    /// Of the fair lock, or the key.
    name: Bytes,
    /// Who is to have the lock of the key.
    session: Option<String>,
    request: Bytes,
    /// As of which whole state it began.
    replaced_at: LogIndex,
    /// What was answered at once.
    answer: Option<Outcome>,
    /// Its place otherwise.
    index: u64,
    /// Whether it is counted there.
    stands: bool,
    waiter: Option<Waiter>,
}

impl Node {
    /// Takes a lock, or stands in line for it. The place is kept as long as the [`Attempt`] is; whoever stops waiting for this
    /// gives it up.
    ///
    /// # Errors
    /// As for [`Self::propose`].
    pub async fn stand_in_line(&self, ask: Ask) -> Result<Attempt, ProposeError> {
        let (tell, told) = oneshot::channel();
        let node = self.clone();
        // Goes on if the client goes: a command that was sent stands, and somebody has to leave the line for it.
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
        // Before it is proposed: apply may give it the lock before the answer is here.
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
                // To drop the attempt leaves the line.
                return;
            }
        }
        // So it does where nobody is there to take it.
        let _ = tell.send(Ok(attempt));
    }

    /// Proposes a command that finds what it did before, and so may be proposed again where that is not known.
    ///
    /// Once its client has given up it is not sent any more: the client may have asked again elsewhere, and this would put an
    /// older TTL or value in the place of a newer one.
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
            // Whatever refuses it now, the first may stand.
            answer = self.at_leader(ask).await.or(Err(ProposeError::OutcomeUnknown));
        }
        answer
    }

    /// The place of a request whose outcome is not known, however long it takes until somebody leads: behind an empty command
    /// the state shows it. No such requests are added while nobody leads.
    async fn find_place(&self, attempt: &Attempt) -> Option<u64> {
        while !self.shared().progress.is_stopping() && !self.was_removed() {
            let empty = Command::QueueDrop(QueueDrop::default());
            // A server that lags answers a command before it shows it.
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

    /// What became of it, as this server sees it; `None` while it waits. The client is told, and keeps by itself what it has.
    ///
    /// A fair lock is [`QueueAnswer::Granted`] or [`QueueAnswer::Held`], else it was not to be had at once or the place is gone.
    /// The lock of a key is [`Outcome::Explained`], or its session [`Outcome::Failed`].
    ///
    /// # Errors
    /// [`ProposeError::OutcomeUnknown`] if the state was replaced as a whole, and the session may have had the lock before.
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
        // What was granted is told before a state shows it.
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

    /// Why a session has left the line for the lock of a key without having been given it.
    fn why_gone(&self, session: &str, state: &State) -> Result<Outcome, ProposeError> {
        let row = state.kv_get(&self.name);
        let holds = row.filter(|row| row.session() == Some(session));
        if let Some(row) = holds {
            // Whoever has a lock and asks for it again is told that he has it.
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
            // Delays are the leader's to know.
            checked_at: u64::MAX,
            ..KvLock::default()
        });
        Ok(Outcome::Explained(Explained::refused(state.why_refused(&lock))))
    }

    /// Resolves when [`Self::outcome`] may have changed since it was last asked for. Cancel safe.
    ///
    /// # Errors
    /// [`TooManyWaiters`] when nobody more can wait on this server.
    pub async fn changed(&mut self) -> Result<(), TooManyWaiters> {
        match &mut self.waiter {
            Some(waiter) => waiter.changed().await,
            // It has to be looked at once more: what happened before was not heard.
            none => {
                let topic = Topic::Row(Area::Queue, &self.index.to_be_bytes());
                *none = Some(self.shared.watches.register(&[topic])?);
            }
        }
        Ok(())
    }

    /// Ends the attempt but keeps the place as long as its lease lasts: the server stops, and the client may ask again
    /// through another.
    pub fn stay(mut self) {
        self.keep();
    }

    fn keep(&mut self) {
        if std::mem::take(&mut self.stands) {
            self.shared.callers.answered(self.index);
        }
    }

    /// Leaves the line, and answers what became of the attempt until then.
    ///
    /// # Errors
    /// [`ProposeError::OutcomeUnknown`] if a session may still get the lock of a key: the end of its place could not be
    /// recorded in time.
    pub async fn leave(mut self) -> Result<Outcome, ProposeError> {
        if let Some(outcome) = self.outcome()? {
            return Ok(outcome);
        }
        self.stands = false;
        let is_going = self.shared.leave_line(self.index);
        let is_fair = self.session.is_none();
        let gone = async {
            // Where others wait for the same fair lock at the same place, it stays.
            if !is_fair || is_going.await.unwrap_or(false) {
                while self.is_there() && self.changed().await.is_ok() {}
            }
        };
        let wait = if is_fair { LEAVE_WAIT } else { LEADER_WAIT };
        let in_time = tokio::time::timeout(wait, gone).await;
        if is_fair {
            // Whatever it is now, the client has waited long enough.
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
