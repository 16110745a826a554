//! Leader election: a lock whose value says who holds it.

use bytes::Bytes;

use super::mutex::LOCK_FLAGS;
use super::{Guard, Lock, LockError, LockOptions};
use crate::watch::retry_delay;
use crate::{ApiResponse, Client, ClientError, KvEntry, TxnOp, Watch};

/// An election among the clients that campaign for one key. The leader is the holder of the [`Lock`] on that key.
#[derive(Debug, Clone)]
pub struct Election(Lock);

impl Election {
    /// Describes the election for `key`, without sending a request.
    pub fn new(client: &Client, key: &str) -> Self {
        Self(Lock::new(client, key))
    }

    /// Replaces the default settings.
    #[must_use]
    pub fn with_options(self, options: LockOptions) -> Self {
        Self(self.0.with_options(options))
    }

    /// Elects the candidates in order of arrival. See [`Lock::fair`].
    #[must_use]
    pub fn fair(self) -> Self {
        Self(self.0.fair())
    }

    /// Waits until this client is the leader, and publishes `value`, such as its address. Release the guard to resign.
    ///
    /// # Errors
    ///
    /// See [`Lock::acquire`].
    pub async fn campaign(&self, value: impl Into<Bytes>) -> Result<Guard, LockError> {
        let lock = self.0.clone().with_value(value);
        lock.acquire().await
    }

    /// Replaces the published value without an election. Returns `false` if `guard` no longer leads this election.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Client::txn`].
    pub async fn proclaim(&self, guard: &Guard, value: &[u8]) -> Result<bool, ClientError> {
        let (recipe, session) = (&self.0.0, guard.session_id());
        let write = TxnOp::lock(&recipe.key, session, value).with_flags(LOCK_FLAGS);
        let outcome = recipe
            .client
            .txn(&[TxnOp::check_session(&recipe.key, session), write])
            .await?;
        Ok(outcome.is_committed())
    }

    /// Returns the entry with the leader's value, session and fencing token, or `None` if there is no leader.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Client::send`].
    pub async fn leader(&self) -> Result<Option<KvEntry>, ClientError> {
        let recipe = &self.0.0;
        leader(
            &recipe
                .client
                .send(recipe.read_request().with("explain", ""))
                .await?,
        )
    }

    /// Watches the result of [`Self::leader`].
    pub fn observe(&self) -> Watch<Option<KvEntry>> {
        let recipe = &self.0.0;
        (recipe.client).watch(
            recipe.read_request().with("explain", ""),
            retry_delay,
            |response| leader(&response),
        )
    }
}

/// A key keeps its value when its holder's session ends, so the value alone does not show that there is a leader.
fn leader(response: &ApiResponse) -> Result<Option<KvEntry>, ClientError> {
    Ok(response.entries()?.pop().filter(|entry| entry.session.is_some()))
}
