//! [`Guard`], which confirms continually that its lock is still held.

use std::time::Duration;

use tokio::task::AbortHandle;
use tokio::time::sleep;

use super::LockError;
use super::claim::{Acquisition, Claim, Kind, Recipe};
use crate::clock::BootTime;
use crate::lease::Lease;
use crate::session::{LATE_AFTER, RETRY_INTERVAL};
use crate::{Loss, Outage, Session, TxnOp};

/// The `wait` of each blocking query on the lock's key. If no response arrives shortly after it, the connection is replaced.
const WAIT: Duration = Duration::from_secs(10);
/// Replaces [`WAIT`] if the lock has a [`Confirmation`](super::Confirmation). It is short, because a response confirms
/// the lock only as of the start of its query. The last confirmation can thus be two waits old when an outage begins.
const CONFIRMATION_WAIT: Duration = Duration::from_secs(1);
/// Stands for no timeout.
const CENTURY: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// A held lock, a slot of a semaphore, or the leadership of an election. Background tasks renew its session and watch its key.
///
/// Stop working as soon as [`Self::lost`] completes. A process can be paused just after it has checked, so a resource that must
/// never have two writers also needs the [fencing token](Self::fencing_token).
///
/// Dropping the guard stops the renewals, and releases the lock in the background. If that fails, or the runtime stops first, the
/// lock is freed when the session expires.
#[derive(Debug)]
#[must_use = "dropping the guard releases the lock"]
pub struct Guard {
    claim: Claim,
    session_id: String,
    session_lease: Lease,
    key_lease: Lease,
    monitor: AbortHandle,
    fencing_token: Option<u64>,
}

impl Guard {
    pub(super) fn new(recipe: Recipe, session: Session, acquisition: Acquisition) -> Self {
        let key_lease = Lease::new(acquisition.sent_at + timeout(&recipe), Loss::Unconfirmed);
        let monitor = tokio::spawn({
            let (recipe, id, lease) = (recipe.clone(), session.id().to_owned(), key_lease.clone());
            async move {
                lease
                    .keep(&recipe.client, &id, monitor(&recipe, &id, &lease))
                    .await;
            }
        });
        Self {
            session_id: session.id().to_owned(),
            session_lease: session.lease.clone(),
            claim: Claim {
                recipe,
                session: Some(session),
            },
            key_lease,
            monitor: monitor.abort_handle(),
            fencing_token: acquisition.fencing_token,
        }
    }

    /// Returns a number that is higher than that of every earlier holder. Send it with each request to the protected
    /// resource, which must reject a token below the highest that it has seen.
    ///
    /// Returns `None` on Consul, and for a semaphore, whose holders overlap.
    pub fn fencing_token(&self) -> Option<u64> {
        self.fencing_token
    }

    /// Returns the ID of the session that holds the lock.
    pub fn session_id(&self) -> &str {
        &self.session_id
    }

    /// Returns whether no loss is known yet.
    pub fn is_held(&self) -> bool {
        self.session_lease.is_held() && self.key_lease.is_held()
    }

    /// Waits until the lock is lost, or may be. Cancel safe. The future does not borrow the guard, and also completes when
    /// that is dropped or released.
    ///
    /// If renewals fail, it completes within one TTL of *sending* the last acknowledged one, while the session lasts for
    /// two. That time includes any suspension of the machine, which is noticed within 100 ms of its end. Other losses, such
    /// as a deleted key, are reported when the watch sees them. Another client can hold the lock by then, and only fencing
    /// covers that gap.
    pub fn lost(&self) -> impl Future<Output = Loss> + Send + use<> {
        let (session, key) = (self.session_lease.clone(), self.key_lease.clone());
        async move {
            tokio::select! {
                biased;
                loss = session.lost() => loss,
                loss = key.lost() => loss,
            }
        }
    }

    /// Returns an operation that makes a [transaction](crate::Client::txn) fail unless the session still holds the lock.
    /// This fences writes to the store itself, on Consul too. For a semaphore, it shows only that the session is alive.
    pub fn check(&self) -> TxnOp {
        let Recipe { key, kind, .. } = &self.claim.recipe;
        match kind {
            Kind::Mutex { .. } => TxnOp::check_session(key, &self.session_id),
            Kind::Semaphore { .. } => {
                TxnOp::check_session(&format!("{key}{}", self.session_id), &self.session_id)
            }
        }
    }

    /// Releases the lock without a lock-delay, and destroys the session. Call it after a loss too, once the work has stopped: the
    /// cluster may still count the lock as held.
    ///
    /// # Errors
    ///
    /// Returns an error if the release fails, or takes 15 seconds. The lock is then freed when the session expires.
    pub async fn release(mut self) -> Result<(), LockError> {
        self.stop_monitoring();
        self.claim.give_up().await
    }

    fn stop_monitoring(&self) {
        self.monitor.abort();
        if self.key_lease.is_held() {
            self.key_lease.end(Loss::Released, Duration::ZERO);
        }
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.stop_monitoring();
    }
}

/// Returns the time for which one read confirms the lock.
fn timeout(recipe: &Recipe) -> Duration {
    (recipe.options.confirmation).map_or(CENTURY, |confirmation| confirmation.timeout)
}

/// Watches the lock until it is lost. Silence proves nothing: the connection may have vanished, or the server may have stalled. A
/// response therefore confirms the lock only from the time at which its query was *sent*.
async fn monitor(recipe: &Recipe, session: &str, lease: &Lease) -> Loss {
    let confirmation = recipe.options.confirmation;
    let wait = confirmation.map_or(WAIT, |_| CONFIRMATION_WAIT);
    let (mut index, mut failures) = (None::<u64>, 0);
    loop {
        let mut query = recipe.read_request().with("consistent", "");
        if let Some(index) = index {
            query = query
                .with("index", index.to_string())
                .with("wait", format!("{}s", wait.as_secs()));
        }
        let sent_at = BootTime::now();
        let response = recipe.client.send_hedged(query, wait + LATE_AFTER).await;
        match response.and_then(|response| Ok((recipe.loss(&response, session)?, response.index))) {
            Ok((Some(loss), _)) => return loss,
            Ok((None, next)) => {
                lease.extend(sent_at + timeout(recipe));
                (index, failures) = (next, 0);
            }
            Err(error) => {
                let outage = Outage::from(&error);
                if confirmation.is_some_and(|limits| !error.is_transient() || failures >= limits.retries) {
                    return Loss::Unconfirmed(outage);
                }
                lease.note(outage);
                (index, failures) = (None, failures.saturating_add(1));
                sleep(RETRY_INTERVAL).await;
            }
        }
    }
}
