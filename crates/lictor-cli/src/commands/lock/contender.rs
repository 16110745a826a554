//! Common interface for contending for a mutex (one holder) or a semaphore (several holders).

use std::time::Duration;

use lictor_client::Client;
use tokio::time::{Instant, timeout_at};

use super::monitor::ACQUISITION_AGE_MAX;
use super::mutex::Mutex;
use super::semaphore::Semaphore;
use super::{LockError, LockOptions, LossMonitor};

/// The `wait` parameter of the blocking queries that wait for the lock to be released.
pub(super) const BLOCKING_WAIT: &str = "15000ms";
/// Delay before retrying when acquisition failed although the lock is free, which means that a lock-delay is
/// in effect.
pub(super) const LOCK_DELAY_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Result of trying to delete the lock key after releasing the lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cleanup {
    /// The key was deleted or did not exist.
    Done,
    /// The key was kept because another client is using it.
    InUse,
}

/// This process's handle on a mutex or semaphore.
#[derive(Debug)]
pub(super) enum Contender {
    Mutex(Mutex),
    Semaphore(Semaphore),
}

impl Contender {
    pub(super) fn new(options: &LockOptions, client: Client, session: String) -> Self {
        if options.limit == 1 {
            Self::Mutex(Mutex::new(client, &options.key(), session))
        } else {
            Self::Semaphore(Semaphore::new(
                client,
                &options.normalized_prefix(),
                session,
                options.limit,
            ))
        }
    }

    /// Waits until the lock is acquired, or returns `false` if it is still unavailable at `deadline`. The
    /// deadline ends only the wait for other holders, so a free lock is always acquired. If this future is
    /// cancelled, the lock may or may not be held.
    pub(super) async fn acquire(&mut self, deadline: Option<Instant>) -> Result<bool, LockError> {
        loop {
            let (is_acquired, attempted_at) = match self {
                Self::Mutex(mutex) => (mutex.acquire(deadline).await?, mutex.attempted_at),
                Self::Semaphore(semaphore) => (semaphore.acquire(deadline).await?, semaphore.attempted_at),
            };
            // The lock may have passed on while a late response was in transit. Acquiring a held lock again does no harm.
            if !is_acquired || attempted_at.elapsed() <= ACQUISITION_AGE_MAX {
                return Ok(is_acquired);
            }
        }
    }

    /// Returns why the last attempt did not acquire the lock.
    pub(super) fn obstacle(&mut self) -> Option<String> {
        match self {
            Self::Mutex(mutex) => mutex.obstacle.take(),
            Self::Semaphore(semaphore) => semaphore.obstacle.take(),
        }
    }

    /// Returns the fencing token of the acquired lock. A semaphore has none, because its holders overlap.
    pub(super) fn fencing_token(&self) -> Option<u64> {
        match self {
            Self::Mutex(mutex) => mutex.fencing_token,
            Self::Semaphore(_) => None,
        }
    }

    /// Spawns a task that detects the loss of the lock.
    pub(super) fn watch(&self, client: Client, retries: u32) -> LossMonitor {
        match self {
            Self::Mutex(mutex) => LossMonitor::new(mutex.with_client(client).watch(retries)),
            Self::Semaphore(semaphore) => LossMonitor::new(semaphore.with_client(client).watch(retries)),
        }
    }

    /// Releases the lock. Does nothing if this session does not hold it.
    pub(super) async fn release(&mut self) -> Result<(), LockError> {
        match self {
            Self::Mutex(mutex) => mutex.release().await,
            Self::Semaphore(semaphore) => semaphore.release().await,
        }
    }

    /// Deletes the lock key unless another session holds the lock.
    pub(super) async fn clean_up(&mut self) -> Result<Cleanup, LockError> {
        match self {
            Self::Mutex(mutex) => mutex.clean_up().await,
            Self::Semaphore(semaphore) => semaphore.clean_up().await,
        }
    }
}

/// Returns the result of `wait`, or `None` if `deadline` passes first.
pub(super) async fn until<T>(deadline: Option<Instant>, wait: impl Future<Output = T>) -> Option<T> {
    match deadline {
        Some(deadline) => timeout_at(deadline, wait).await.ok(),
        None => Some(wait.await),
    }
}
