//! A session's claim on a mutex or a semaphore. Dropping the claim releases the lock and destroys the session.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout, timeout_at};

use super::{Cleanup, LockError, LockOptions, mutex, semaphore};
use crate::clock::BootTime;
use crate::session::{LATE_AFTER, RELEASE_TIMEOUT};
use crate::{ApiRequest, ApiResponse, Client, KvEntry, Loss, Session, kv};

/// The `wait` of the blocking queries that wait for a lock to be released.
const BLOCKING_WAIT: &str = "15000ms";
/// If the response that grants a lock takes longer than this, the client acquires the lock again. While the response
/// was delayed, the session may have lost the lock to another client.
const ACQUISITION_AGE_MAX: Duration = Duration::from_secs(4);

/// The description of a lock.
#[derive(Debug, Clone)]
pub(super) struct Recipe {
    pub(super) client: Client,
    /// The key of a mutex, or the prefix of a semaphore with its trailing slash.
    pub(super) key: String,
    pub(super) kind: Kind,
    pub(super) value: Bytes,
    pub(super) options: LockOptions,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Kind {
    Mutex { is_fair: bool },
    Semaphore { limit: u64 },
}

/// One call's attempts to acquire a lock.
pub(super) struct Attempt<'a> {
    pub(super) recipe: &'a Recipe,
    pub(super) session: &'a str,
    /// When to stop waiting for another holder. A lock that is free is acquired even after this time.
    pub(super) deadline: Option<Instant>,
    /// Receives the reason why the lock is unavailable.
    pub(super) obstacle: &'a mut Option<String>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Acquisition {
    /// When the request that acquired the lock, or showed it as acquired, was sent.
    pub(super) sent_at: BootTime,
    pub(super) fencing_token: Option<u64>,
}

/// A session that holds a lock, or may do so.
#[derive(Debug)]
pub(super) struct Claim {
    pub(super) recipe: Recipe,
    pub(super) session: Option<Session>,
}

impl Recipe {
    pub(super) fn new(client: &Client, key: String, kind: Kind) -> Self {
        let mut client = client.clone();
        client.set_stale(false);
        Self {
            client,
            key,
            kind,
            value: Bytes::new(),
            options: LockOptions::default(),
        }
    }

    pub(super) async fn create_session(&self) -> Result<Session, LockError> {
        let mut options = self.options.session.clone();
        match self.kind {
            Kind::Semaphore { limit: 0 } => return Err(LockError::ZeroLimit),
            Kind::Semaphore { .. } => options.deletes_keys = true,
            Kind::Mutex { .. } => {}
        }
        Session::create(&self.client, &options)
            .await
            .map_err(LockError::context("create session"))
    }

    /// Returns the request that reads all keys of the lock.
    pub(super) fn read_request(&self) -> ApiRequest {
        let request = ApiRequest::get(&kv::path(&self.key));
        match self.kind {
            Kind::Mutex { .. } => request,
            Kind::Semaphore { .. } => request.with("recurse", ""),
        }
    }

    /// Returns the loss that a response to [`Self::read_request`] shows, if any.
    pub(super) fn loss(
        &self,
        response: &ApiResponse,
        session: &str,
    ) -> Result<Option<Loss>, crate::ClientError> {
        let entries = response.entries()?;
        Ok(match self.kind {
            Kind::Mutex { .. } => mutex::loss(entries.first(), session),
            Kind::Semaphore { limit } => semaphore::loss(&entries, &self.key, limit, session),
        })
    }

    /// Reads all keys of the lock.
    pub(super) async fn read(&self) -> Result<Vec<KvEntry>, LockError> {
        let response = self.client.send_hedged(self.read_request(), LATE_AFTER).await;
        (response.and_then(|response| response.entries())).map_err(LockError::context("read lock"))
    }

    /// Deletes the lock's key, unless the lock has a holder.
    pub(super) async fn clean_up(&self) -> Result<Cleanup, LockError> {
        let entries = self.read().await?;
        let (entry, is_unused) = match self.kind {
            Kind::Mutex { .. } => (entries.first(), entries.iter().all(mutex::is_unused)),
            Kind::Semaphore { limit } => semaphore::unused_key(&entries, &self.key, limit)?,
        };
        let Some(entry) = entry else {
            return Ok(Cleanup::Done);
        };
        let request = ApiRequest::delete(&kv::path(&entry.key)).with("cas", entry.modify_index.to_string());
        if is_unused
            && (self.client.send(request.idempotent()).await)
                .map_err(LockError::context("remove lock"))?
                .is_true()
        {
            return Ok(Cleanup::Done);
        }
        Ok(Cleanup::InUse)
    }

    /// Releases the lock. Does nothing if the session does not hold it.
    pub(super) async fn release(&self, session: &str) -> Result<(), LockError> {
        match self.kind {
            Kind::Mutex { .. } => mutex::release(self, session).await,
            Kind::Semaphore { limit } => semaphore::release(self, session, limit).await,
        }
    }

    /// Releases the lock, and then destroys the session. The opposite order would start a lock-delay.
    async fn give_up(&self, session: Session) -> Result<(), LockError> {
        let released = self.release(session.id()).await;
        // Ignore the error: a session that is not destroyed expires after its TTL.
        let _ = session.destroy().await;
        released
    }
}

impl Attempt<'_> {
    /// Waits until the lock is acquired, or returns `None` at the deadline. If this future is cancelled, the lock may be held.
    pub(super) async fn run(mut self) -> Result<Option<Acquisition>, LockError> {
        loop {
            let acquisition = match self.recipe.kind {
                Kind::Mutex { is_fair } => mutex::acquire(&mut self, is_fair).await?,
                Kind::Semaphore { limit } => semaphore::acquire(&mut self, limit).await?,
            };
            // If the response was slow, the lock may have been lost since. Acquire it again, which is harmless if it is
            // still held.
            if acquisition.is_none_or(|acquisition| acquisition.sent_at.elapsed() <= ACQUISITION_AGE_MAX) {
                return Ok(acquisition);
            }
        }
    }

    /// Reads the keys of the lock, and returns them with the response's index. With `after`, this is a blocking query
    /// for a change after that index, and returns `None` at the deadline.
    pub(super) async fn read(
        &self,
        after: Option<u64>,
    ) -> Result<Option<(Vec<KvEntry>, Option<u64>)>, LockError> {
        let request = (self.recipe.read_request().with("wait", BLOCKING_WAIT))
            .with_optional("index", after.map(|index| index.to_string()));
        let response = until(after.and(self.deadline), self.recipe.client.send(request)).await;
        let read =
            response.map(|response| response.and_then(|response| Ok((response.entries()?, response.index))));
        read.transpose().map_err(LockError::context("read lock"))
    }
}

impl Claim {
    /// Releases the lock and destroys the session, if there is one. That continues in the background if this future is dropped.
    pub(super) async fn give_up(&mut self) -> Result<(), LockError> {
        match self.start_giving_up() {
            Some(task) => task.await.unwrap_or(Err(LockError::ReleaseTimedOut)),
            None => Ok(()),
        }
    }

    fn start_giving_up(&mut self) -> Option<tokio::task::JoinHandle<Result<(), LockError>>> {
        let (session, recipe) = (self.session.take()?, self.recipe.clone());
        session.stop_renewing();
        Some(session.runtime.clone().spawn(async move {
            let result = timeout(RELEASE_TIMEOUT, recipe.give_up(session)).await;
            result.unwrap_or(Err(LockError::ReleaseTimedOut))
        }))
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.start_giving_up();
    }
}

/// Returns the result of `wait`, or `None` if `deadline` passes first.
pub(super) async fn until<T>(deadline: Option<Instant>, wait: impl Future<Output = T>) -> Option<T> {
    match deadline {
        Some(deadline) => timeout_at(deadline, wait).await.ok(),
        None => Some(wait.await),
    }
}
