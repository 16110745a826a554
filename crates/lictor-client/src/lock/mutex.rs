//! A lock with one holder: a key that the holder's session acquires.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep};

use super::LockError;
use super::claim::{Acquisition, Attempt, Recipe, until};
use crate::clock::BootTime;
use crate::session::{LATE_AFTER, RETRY_INTERVAL};
use crate::{ApiRequest, ApiResponse, KvEntry, Loss, kv};

/// The flags that identify a key as a lock. Consul's client library sets and checks the same value.
pub(super) const LOCK_FLAGS: u64 = 0x2ddc_cbc0_58a5_0c18;
/// The `wait` of a request in the lock's queue.
const QUEUE_WAIT: Duration = Duration::from_secs(300);
/// Time after which a second request enters the lock's queue, shortly before the first one times out. A session keeps
/// its position only while one of its requests is open, so they must overlap.
const QUEUE_OVERLAP_AFTER: Duration = Duration::from_secs(270);

pub(super) async fn acquire(
    attempt: &mut Attempt<'_>,
    is_fair: bool,
) -> Result<Option<Acquisition>, LockError> {
    let (mut index, mut refused_at) = (None, None);
    loop {
        let Some((mut entries, next)) = attempt.read(index).await? else {
            return Ok(None);
        };
        let entry = entries.pop();
        let version = entry.as_ref().map(|entry| entry.modify_index);
        if entry.as_ref().is_some_and(|entry| entry.flags != LOCK_FLAGS) {
            return Err(LockError::KeyConflict);
        }
        if let Some(holder) = entry
            .and_then(|entry| entry.session)
            .filter(|holder| holder != attempt.session)
        {
            *attempt.obstacle = Some(held_by(&holder));
            if !is_fair {
                index = next;
                continue;
            }
        }
        // If the last attempt was refused and the key has not changed since, the lock is in a lock-delay. The end of a
        // lock-delay does not wake blocking queries, so poll instead.
        if refused_at == Some(version) && until(attempt.deadline, sleep(RETRY_INTERVAL)).await.is_none() {
            return Ok(None);
        }
        let (sent_at, response) = if is_fair {
            wait_in_queue(attempt).await?
        } else {
            send_acquire(attempt.recipe, attempt.session, None).await?
        };
        if is_fair && response.fencing_token.is_none() && response.refusal.is_none() {
            return Err(LockError::NoQueues);
        }
        if response.is_true() {
            let fencing_token = response.fencing_token;
            return Ok(Some(Acquisition {
                sent_at,
                fencing_token,
            }));
        }
        let obstacle = response.explain_refusal();
        *attempt.obstacle = obstacle.or_else(|| Some("the lock is held, or in a lock-delay".to_owned()));
        if attempt
            .deadline
            .is_some_and(|deadline| deadline <= Instant::now())
        {
            return Ok(None);
        }
        (index, refused_at) = (None, Some(version));
    }
}

/// Waits in the lock's queue, with overlapping requests. Returns when one of them gets the lock, or when all have been refused.
async fn wait_in_queue(attempt: &Attempt<'_>) -> Result<(BootTime, ApiResponse), LockError> {
    let mut open = FuturesUnordered::new();
    loop {
        let remaining = (attempt.deadline).map(|deadline| deadline.saturating_duration_since(Instant::now()));
        let wait = remaining.unwrap_or(QUEUE_WAIT).min(QUEUE_WAIT);
        open.push(send_acquire(attempt.recipe, attempt.session, Some(wait)));
        let overlap_at = Some(Instant::now() + QUEUE_OVERLAP_AFTER);
        while let Some(Some(result)) = until(overlap_at, open.next()).await {
            let (sent_at, response) = result?;
            if response.is_true() || open.is_empty() {
                return Ok((sent_at, response));
            }
        }
    }
}

/// Sends one request for the lock, which waits in its queue if `wait` is set. Returns the response with the time of the request.
async fn send_acquire(
    recipe: &Recipe,
    session: &str,
    wait: Option<Duration>,
) -> Result<(BootTime, ApiResponse), LockError> {
    let mut request = ApiRequest::put(&kv::path(&recipe.key), recipe.value.clone())
        .with("acquire", session)
        .with("flags", LOCK_FLAGS.to_string())
        .with("explain", "");
    if let Some(wait) = wait {
        // Add a millisecond, because a `wait` of zero would select the server's default.
        request = request
            .with("queue", "")
            .with("wait", format!("{}ms", wait.as_millis() + 1));
    }
    let sent_at = BootTime::now();
    let response = recipe.client.send(request.idempotent()).await;
    Ok((sent_at, response.map_err(LockError::context("acquire lock"))?))
}

pub(super) async fn release(recipe: &Recipe, session: &str) -> Result<(), LockError> {
    let request = ApiRequest::put(&kv::path(&recipe.key), "")
        .with("flags", LOCK_FLAGS.to_string())
        .with("release", session);
    // A response of `false` only means that the session did not hold the lock.
    let response = recipe.client.send_hedged(request, LATE_AFTER).await;
    response.map(drop).map_err(LockError::context("release lock"))
}

pub(super) fn loss(entry: Option<&KvEntry>, session: &str) -> Option<Loss> {
    match entry.map(|entry| entry.session.as_deref()) {
        None => Some(Loss::KeyDeleted),
        Some(None) => Some(Loss::Released),
        Some(Some(holder)) => (holder != session).then(|| Loss::Taken(holder.to_owned())),
    }
}

pub(super) fn is_unused(entry: &KvEntry) -> bool {
    entry.session.is_none() && entry.flags == LOCK_FLAGS
}

impl ApiResponse {
    /// Converts the [`refusal`](Self::refusal) of an acquisition into text for a message to the user.
    pub fn explain_refusal(&self) -> Option<String> {
        let refusal = self.refusal.as_deref()?;
        Some(match refusal.split_once('=') {
            Some(("held; session", session)) => held_by(session),
            Some(("lock-delay; remaining", time)) => {
                format!(
                    "the holder's session has ended, and its lock-delay had {time} left at the last attempt"
                )
            }
            Some(("queued; waiting", sessions)) => {
                format!("the lock is reserved for the sessions in its queue, of which there are {sessions}")
            }
            _ => refusal.to_owned(),
        })
    }
}

fn held_by(session: &str) -> String {
    format!("the lock is held by session {session}")
}
