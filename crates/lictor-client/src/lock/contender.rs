//! Waits for a lock through outages.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::claim::{Attempt, Claim, Recipe, until};
use super::{Cleanup, Guard, LockError};
use crate::Loss;
use crate::session::{RELEASE_TIMEOUT, RETRY_INTERVAL};

/// Time after the end of a wait that a request in flight gets to complete.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);

/// A client's wait for a lock, which returns control after each transient error so that the caller can report it. Most
/// programs call [`Lock::acquire`](super::Lock::acquire) instead.
///
/// Dropping it gives up the wait, as [`Self::withdraw`] does.
#[derive(Debug)]
pub struct Contender {
    claim: Claim,
    obstacle: Option<String>,
    /// Whether the last call of [`Self::wait`] has failed, so that the next one must pause before it retries.
    is_interrupted: bool,
}

/// The result of [`Contender::wait`].
#[derive(Debug)]
pub enum Wait {
    /// The lock is held.
    Acquired(Box<Guard>),
    /// The lock was still unavailable at the deadline.
    TimedOut,
    /// This error has interrupted the wait, and the caller should resume it. A lost session is replaced.
    Interrupted(LockError),
}

impl Contender {
    pub(super) fn new(recipe: Recipe) -> Self {
        Self {
            claim: Claim {
                recipe,
                session: None,
            },
            obstacle: None,
            is_interrupted: false,
        }
    }

    /// Waits for the lock until `deadline`. A request that is in flight at the deadline gets up to 10 seconds more, so
    /// a free lock is acquired even if the deadline has passed. If this future is cancelled, the lock may be held until
    /// the contender is dropped or withdrawn.
    ///
    /// # Errors
    ///
    /// Returns any error until the lock has been found unavailable once. After that, a transient error only interrupts the wait.
    pub async fn wait(&mut self, deadline: Option<Instant>) -> Result<Wait, LockError> {
        if std::mem::take(&mut self.is_interrupted) && until(deadline, sleep(RETRY_INTERVAL)).await.is_none()
        {
            return Ok(Wait::TimedOut);
        }
        let last_deadline = deadline.and_then(|deadline| deadline.checked_add(ATTEMPT_TIMEOUT));
        let error = match until(last_deadline, self.attempt(deadline)).await {
            Some(Ok(Some(guard))) => return Ok(Wait::Acquired(Box::new(guard))),
            None | Some(Ok(None)) => return Ok(Wait::TimedOut),
            Some(Err(error)) => error,
        };
        self.is_interrupted = true;
        if can_resume(&error) && self.obstacle.is_some() {
            return Ok(Wait::Interrupted(error));
        }
        Err(error)
    }

    /// Returns why the lock was last unavailable, as text that can follow a colon in a message.
    pub fn obstacle(&self) -> Option<&str> {
        self.obstacle.as_deref()
    }

    /// Returns whether the contender has a session, which [`Self::withdraw`] would end.
    pub fn has_session(&self) -> bool {
        self.claim.session.is_some()
    }

    /// Releases the lock in case a cancelled request has acquired it, and destroys the session.
    ///
    /// # Errors
    ///
    /// Returns an error if the release fails, or takes 15 seconds. The session then expires instead.
    pub async fn withdraw(&mut self) -> Result<(), LockError> {
        self.claim.give_up().await
    }

    /// Deletes the key of the lock, unless the lock has a holder. Fencing tokens keep increasing nevertheless.
    ///
    /// # Errors
    ///
    /// Returns an error if a request fails, or after 15 seconds.
    pub async fn clean_up(&self) -> Result<Cleanup, LockError> {
        let result = timeout(RELEASE_TIMEOUT, self.claim.recipe.clean_up()).await;
        result.unwrap_or(Err(LockError::ReleaseTimedOut))
    }

    pub(super) async fn acquire(mut self) -> Result<Guard, LockError> {
        loop {
            if let Wait::Acquired(guard) = self.wait_through_outage(None).await? {
                return Ok(*guard);
            }
        }
    }

    pub(super) async fn try_acquire(mut self, timeout: Duration) -> Result<Option<Guard>, LockError> {
        let (deadline, mut last_error) = (Instant::now().checked_add(timeout), LockError::NoResponse);
        loop {
            match self.wait_through_outage(deadline).await? {
                Wait::Acquired(guard) => return Ok(Some(*guard)),
                Wait::TimedOut if self.obstacle.is_some() => return Ok(None),
                Wait::TimedOut => return Err(last_error),
                Wait::Interrupted(error) => (last_error, self.obstacle) = (error, None),
            }
        }
    }

    async fn wait_through_outage(&mut self, deadline: Option<Instant>) -> Result<Wait, LockError> {
        match self.wait(deadline).await {
            Err(error) if can_resume(&error) && self.claim.recipe.client.agents.has_responded() => {
                Ok(Wait::Interrupted(error))
            }
            result => result,
        }
    }

    async fn attempt(&mut self, deadline: Option<Instant>) -> Result<Option<Guard>, LockError> {
        let Claim { recipe, session } = &mut self.claim;
        if let Some(lost) = session.as_ref().filter(|session| !session.lease.is_held()) {
            // The session was lost since the previous attempt. Replace it, unless an operator has destroyed it.
            let error = LockError::SessionLost(lost.lost().await);
            if !can_resume(&error) {
                return Err(error);
            }
            // The old session may still exist on the server, and may have acquired the lock with a request whose
            // response was lost. Release the lock, or the new session would have to wait for the old one to expire.
            recipe.release(lost.id()).await.map_err(|error| match error {
                LockError::Client { error, .. } => LockError::context("replace the expired session")(error),
                other => other,
            })?;
            *session = None;
        }
        let current = match session {
            Some(session) => session,
            None => session.insert(recipe.create_session().await?),
        };
        let attempt = Attempt {
            recipe,
            session: current.id(),
            deadline,
            obstacle: &mut self.obstacle,
        };
        let result = tokio::select! {
            biased;
            loss = current.lost() => return Err(LockError::SessionLost(loss)),
            result = Box::pin(attempt.run()) => result,
        };
        if let Err(LockError::SessionLost(loss)) = &result {
            current.lease.end(loss.clone(), Duration::ZERO);
        }
        if !current.lease.is_held() {
            return Err(LockError::SessionLost(current.lost().await));
        }
        Ok(result?.and_then(|acquisition| Some(Guard::new(recipe.clone(), session.take()?, acquisition))))
    }
}

fn can_resume(error: &LockError) -> bool {
    match error {
        // Operators destroy a waiter's session in order to stop the waiter, so do not replace a destroyed session.
        LockError::SessionLost(Loss::SessionEnded(Some(ending))) => ending.reason != "destroyed",
        LockError::SessionLost(_) => true,
        error => error.is_transient(),
    }
}
