//! Waits for a lock through outages of the agent.
//!
//! A command that has found the lock held keeps waiting if a request fails, and replaces its session if that expires
//! meanwhile. Before that point, any error ends the command, so that a wrong address is reported at once.

use lictor_client::Client;
use tokio::time::{Instant, sleep};

use super::contender::{Contender, until};
use super::session::Session;
use super::{LockError, LockOptions, RETRY_INTERVAL, find_ending};
use crate::commands::session::endings;

/// A session, and its claim on the lock.
#[derive(Debug)]
pub(super) struct Waiter {
    pub(super) session: Session,
    pub(super) contender: Contender,
    /// Why the lock was last unavailable. `None` until an attempt has found it so.
    obstacle: Option<String>,
    is_interrupted: bool,
    is_session_lost: bool,
}

/// The result of [`Waiter::wait`].
#[derive(Debug)]
pub(super) enum Wait {
    Acquired,
    /// The deadline has passed, or the session has ended and must not be replaced.
    Abandoned,
    /// The wait was interrupted for this reason, and the caller should resume it.
    Interrupted(String),
}

impl Waiter {
    /// Creates the session.
    pub(super) async fn new(options: &LockOptions, client: &Client) -> Result<Self, LockError> {
        let mut client = client.with_new_connection();
        let session = Session::create(&mut client, &options.session_name(), options.limit > 1).await?;
        Ok(Self {
            contender: Contender::new(options, client, session.id()),
            session,
            obstacle: None,
            is_interrupted: false,
            is_session_lost: false,
        })
    }

    /// Waits for the lock until `deadline`. If this future is cancelled, the lock may or may not be held.
    pub(super) async fn wait(
        &mut self,
        options: &LockOptions,
        client: &Client,
        deadline: Option<Instant>,
    ) -> Result<Wait, LockError> {
        if self.is_interrupted && until(deadline, sleep(RETRY_INTERVAL)).await.is_none() {
            return Ok(Wait::Abandoned);
        }
        let result = self.attempt(options, client, deadline).await;
        self.is_interrupted = true;
        match result {
            Err(error) if error.is_transient() && self.has_waited() => {
                Ok(Wait::Interrupted(error.to_string()))
            }
            result => result,
        }
    }

    async fn attempt(
        &mut self,
        options: &LockOptions,
        client: &Client,
        deadline: Option<Instant>,
    ) -> Result<Wait, LockError> {
        if self.is_session_lost {
            // The old session may still exist, and may have acquired the lock with a request whose response was lost.
            self.contender.release().await.map_err(|error| match error {
                LockError::Client { source, .. } => LockError::context("replace the expired session")(source),
                other => other,
            })?;
            self.session.destroy(client).await;
            let successor = Self::new(options, client).await?;
            *self = Self {
                obstacle: self.obstacle.take(),
                ..successor
            };
        }
        tokio::select! {
            biased;
            () = self.session.lost() => {}
            acquired = self.contender.acquire(deadline) => {
                return Ok(if acquired? { Wait::Acquired } else { Wait::Abandoned });
            }
        }
        let ending = find_ending(client, &self.session).await;
        let reason = (ending.as_ref()).map_or_else(
            || "the lock's session could not be renewed".to_owned(),
            endings::explain,
        );
        // An operator destroys a waiter's session in order to stop the command.
        self.is_session_lost =
            self.has_waited() && ending.is_none_or(|ending| ending["Reason"] != "destroyed");
        if self.is_session_lost {
            return Ok(Wait::Interrupted(reason));
        }
        self.obstacle = Some(reason);
        Ok(Wait::Abandoned)
    }

    /// Returns why the lock was last unavailable.
    pub(super) fn obstacle(&mut self) -> Option<String> {
        self.obstacle = self.contender.obstacle().or(self.obstacle.take());
        self.obstacle.clone()
    }

    fn has_waited(&mut self) -> bool {
        self.obstacle().is_some()
    }
}
