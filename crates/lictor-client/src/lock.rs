//! Locks, semaphores and elections.
//!
//! ```text
//! Lock, Semaphore, Election ─> Contender ── creates a session, and waits ──> Guard ── renews it, and watches the key
//! ```
//!
//! The keys have the layout of Consul's Go client, so its locks and these exclude each other.

mod claim;
mod contender;
mod election;
mod guard;
mod mutex;
pub(crate) mod semaphore;

use std::time::Duration;

use bytes::Bytes;

use self::claim::{Kind, Recipe};
pub use self::contender::{Contender, Wait};
pub use self::election::Election;
pub use self::guard::Guard;
use crate::session::RELEASE_TIMEOUT;
use crate::{Client, ClientError, Loss, SessionOptions};

/// A lock with one holder, who has a [fencing token](Guard::fencing_token).
#[derive(Debug, Clone)]
pub struct Lock(Recipe);

/// A lock with a limited number of holders. All contenders must use the same limit.
#[derive(Debug, Clone)]
pub struct Semaphore(Recipe);

/// The settings of a [`Lock`], [`Semaphore`] or [`Election`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LockOptions {
    /// The settings of the session that each acquisition creates.
    pub session: SessionOptions,
    /// Also gives up a lock whose key cannot be read. By default, a lock is held for as long as its session is renewed and
    /// its key is not seen to change.
    pub confirmation: Option<Confirmation>,
}

/// Makes a holder give up its lock when it can no longer read the lock's key, and so might not notice that the key was
/// deleted. It costs one read per second.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Confirmation {
    /// The lock counts as lost if no read that was sent within this time has confirmed it. Allow about 8 s to survive
    /// an election.
    pub timeout: Duration,
    /// The lock is also lost after this many retries of a failed read, which are one second apart.
    pub retries: u32,
}

/// The result of an attempt to delete the key of a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cleanup {
    /// The key was deleted, or did not exist.
    Done,
    /// The key was kept, because another client is using it.
    InUse,
}

/// A failure to acquire or release a lock. The messages are those of Consul's client where it has one.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum LockError {
    /// A request failed.
    #[error("failed to {operation}: {error}")]
    Client {
        /// The purpose of the request, such as `acquire lock`.
        operation: &'static str,
        /// The cause.
        error: ClientError,
    },
    /// The key exists, and its flags are not those of this kind of lock.
    #[error("Existing key does not match lock use")]
    KeyConflict,
    /// The holders of the semaphore use another limit.
    #[error("semaphore limit conflict (lock: {theirs}, local: {ours})")]
    LimitConflict {
        /// The limit in the semaphore's key.
        theirs: u64,
        /// The limit of this contender.
        ours: u64,
    },
    /// The limit of the semaphore is 0.
    #[error("semaphore limit must be positive")]
    ZeroLimit,
    /// The key that announces a contender of a semaphore could not be acquired.
    #[error("failed to make contender entry")]
    ContenderEntryFailed,
    /// The semaphore's key has a value that cannot be parsed.
    #[error("failed to decode lock value: {0}")]
    InvalidValue(String),
    /// A fair lock was requested from Consul.
    #[error("the server has no lock queues, so it cannot grant a fair lock")]
    NoQueues,
    /// The contender's session was lost, and was not replaced. Operators destroy a session to stop its contender.
    #[error("{0}")]
    SessionLost(Loss),
    /// The wait for the lock has timed out before any response showed whether the lock is free.
    #[error("timed out waiting for a response from the agent")]
    NoResponse,
    /// The cluster did not respond to the release. The lock is freed when its session expires.
    #[error("timed out after {}s while releasing the lock and cleaning up its session and keys", RELEASE_TIMEOUT.as_secs())]
    ReleaseTimedOut,
}

impl LockError {
    /// Returns whether another attempt may succeed.
    pub fn is_transient(&self) -> bool {
        match self {
            // An invalid TTL is a permanent error, although servers report it with status 500.
            Self::Client {
                error: ClientError::Status { body, .. },
                ..
            } if body.contains("Invalid Session TTL") => false,
            Self::Client { error, .. } => error.is_transient(),
            _ => matches!(self, Self::NoResponse),
        }
    }

    /// Returns a `map_err` closure that adds the name of the operation to a client error.
    fn context(operation: &'static str) -> impl FnOnce(ClientError) -> Self {
        move |error| Self::Client { operation, error }
    }
}

impl Lock {
    /// Describes the lock on `key`, without sending a request.
    pub fn new(client: &Client, key: &str) -> Self {
        Self(Recipe::new(
            client,
            key.to_owned(),
            Kind::Mutex { is_fair: false },
        ))
    }

    /// Replaces the default settings.
    #[must_use]
    pub fn with_options(mut self, options: LockOptions) -> Self {
        self.0.options = options;
        self
    }

    /// Sets the value that the key has while this client holds it. It is empty by default.
    #[must_use]
    pub fn with_value(mut self, value: impl Into<Bytes>) -> Self {
        self.0.value = value.into();
        self
    }

    /// Waits in Lictor's queue for the key, which grants the lock in order of arrival. A contender that does not use the queue,
    /// such as Consul's Go client, gets the lock only while the queue is empty. On Consul, acquiring fails.
    #[must_use]
    pub fn fair(mut self) -> Self {
        self.0.kind = Kind::Mutex { is_fair: true };
        self
    }

    /// Waits until the lock is acquired. Dropping the future gives up the wait, and the lock if a request has just acquired it.
    ///
    /// # Errors
    ///
    /// Once any request of the client has succeeded, this waits through outages, and returns only errors that a retry cannot fix.
    /// Before that, it returns any error, so that a wrong address is noticed.
    pub async fn acquire(&self) -> Result<Guard, LockError> {
        self.contender().acquire().await
    }

    /// Like [`Self::acquire`], but returns `None` if the lock is still unavailable after `timeout`. A free lock is acquired even
    /// with a timeout of zero, so a request that is in flight gets up to 10 seconds more.
    ///
    /// # Errors
    ///
    /// See [`Self::acquire`]. If the time ends during an outage, returns the last error.
    pub async fn try_acquire(&self, timeout: Duration) -> Result<Option<Guard>, LockError> {
        self.contender().try_acquire(timeout).await
    }

    /// Returns a contender, for a program that reports why it is still waiting.
    pub fn contender(&self) -> Contender {
        Contender::new(self.0.clone())
    }
}

impl Semaphore {
    /// Describes a semaphore with up to `limit` holders, without sending a request. Its keys are `PREFIX/.lock`, and one under
    /// `PREFIX/` for each contender.
    pub fn new(client: &Client, prefix: &str, limit: u64) -> Self {
        let separator = if prefix.is_empty() || prefix.ends_with('/') {
            ""
        } else {
            "/"
        };
        Self(Recipe::new(
            client,
            format!("{prefix}{separator}"),
            Kind::Semaphore { limit },
        ))
    }

    /// Replaces the default settings. A semaphore's session always deletes its keys.
    #[must_use]
    pub fn with_options(mut self, options: LockOptions) -> Self {
        self.0.options = options;
        self
    }

    /// Waits until a slot is acquired.
    ///
    /// # Errors
    ///
    /// See [`Lock::acquire`].
    pub async fn acquire(&self) -> Result<Guard, LockError> {
        self.contender().acquire().await
    }

    /// Like [`Self::acquire`], but returns `None` if all slots are still held after `timeout`.
    ///
    /// # Errors
    ///
    /// See [`Lock::try_acquire`].
    pub async fn try_acquire(&self, timeout: Duration) -> Result<Option<Guard>, LockError> {
        self.contender().try_acquire(timeout).await
    }

    /// Returns a contender, for a program that reports why it is still waiting.
    pub fn contender(&self) -> Contender {
        Contender::new(self.0.clone())
    }
}
