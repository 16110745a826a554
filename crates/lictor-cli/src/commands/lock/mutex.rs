//! A single-holder lock, implemented as a key that the holder's session acquires.

use lictor_client::KvEntry;
use lictor_client::{ApiRequest, ApiResponse, Client, ClientError};
use tokio::time::{Instant, sleep};

use super::LockError;
use super::contender::{BLOCKING_WAIT, Cleanup, LOCK_DELAY_RETRY_INTERVAL, until};
use super::monitor;

/// KV flags value that identifies a key as a lock. Consul's client library sets and checks the same value.
const LOCK_FLAGS: u64 = 0x2ddc_cbc0_58a5_0c18;

#[derive(Debug)]
pub(super) struct Mutex {
    client: Client,
    path: String,
    session: String,
    /// The fencing token of the last acquisition. Consul returns none.
    pub(super) fencing_token: Option<u64>,
    /// When the last request to acquire the lock was sent.
    pub(super) attempted_at: Instant,
    /// Why the last attempt did not acquire the lock.
    pub(super) obstacle: Option<String>,
}

impl Mutex {
    pub(super) fn new(client: Client, key: &str, session: String) -> Self {
        Self {
            client,
            path: format!("kv/{key}"),
            session,
            fencing_token: None,
            attempted_at: Instant::now(),
            obstacle: None,
        }
    }

    pub(super) fn with_client(&self, client: Client) -> Self {
        Self {
            client,
            path: self.path.clone(),
            session: self.session.clone(),
            fencing_token: self.fencing_token,
            attempted_at: self.attempted_at,
            obstacle: None,
        }
    }

    pub(super) async fn acquire(&mut self, deadline: Option<Instant>) -> Result<bool, LockError> {
        let mut index = None;
        loop {
            let request = ApiRequest::get(&self.path)
                .with("wait", BLOCKING_WAIT)
                .with_optional("index", index.map(|index: u64| index.to_string()));
            // Only a query with an index waits for other holders.
            let Some(response) = until(index.and(deadline), self.client.send(request)).await else {
                return Ok(false);
            };
            let response = response.map_err(LockError::context("read lock"))?;
            let holder = match parse_entry(&response)? {
                Some(entry) if entry.flags != LOCK_FLAGS => return Err(LockError::KeyConflict),
                entry => entry.map(|entry| entry.session),
            };
            if let Some(holder) = holder.filter(|holder| !holder.is_empty() && *holder != self.session) {
                self.obstacle = Some(held_by(&holder));
                index = response.index;
                continue;
            }
            let request = ApiRequest::put(&self.path, "")
                .with("acquire", &self.session)
                .with("flags", LOCK_FLAGS.to_string())
                .with("explain", "");
            self.attempted_at = Instant::now();
            let response = self.client.send(request).await;
            let response = response.map_err(LockError::context("acquire lock"))?;
            if response.is_true() {
                self.fencing_token = response.fencing_token;
                return Ok(true);
            }
            self.obstacle = response.refusal.as_deref().map(explain_refusal);
            // Either another client acquired the lock first, or a lock-delay is in effect.
            index = None;
            let response = self.client.send(ApiRequest::get(&self.path)).await;
            let entry = parse_entry(&response.map_err(LockError::context("read lock"))?)?;
            let is_delayed = entry.is_none_or(|entry| entry.session.is_empty());
            if is_delayed && until(deadline, sleep(LOCK_DELAY_RETRY_INTERVAL)).await.is_none() {
                return Ok(false);
            }
        }
    }

    /// Monitors the lock with blocking queries. Returns when the lock is lost or its state can no longer be
    /// read.
    pub(super) async fn watch(self, retries: u32) {
        let is_held = |response: &ApiResponse| matches!(parse_entry(response), Ok(Some(entry)) if entry.session == self.session);
        monitor::wait_for_loss(
            self.client,
            ApiRequest::get(&self.path),
            self.attempted_at,
            retries,
            is_held,
        )
        .await;
    }

    pub(super) async fn release(&mut self) -> Result<(), LockError> {
        // The connection has been idle since the acquisition, and may have vanished unnoticed.
        self.client.disconnect();
        let request = ApiRequest::put(&self.path, "")
            .with("flags", LOCK_FLAGS.to_string())
            .with("release", &self.session);
        // Ignore the response body: `false` only means that this session did not hold the lock.
        self.client
            .send(request)
            .await
            .map_err(LockError::context("release lock"))?;
        Ok(())
    }

    pub(super) async fn clean_up(&mut self) -> Result<Cleanup, LockError> {
        let response = self.client.send(ApiRequest::get(&self.path)).await;
        let Some(entry) = parse_entry(&response.map_err(LockError::context("read lock"))?)? else {
            return Ok(Cleanup::Done);
        };
        if !entry.session.is_empty() || entry.flags != LOCK_FLAGS {
            return Ok(Cleanup::InUse);
        }
        let request = ApiRequest::delete(&self.path).with("cas", entry.modify_index.to_string());
        let removed = self.client.send(request).await;
        let removed = removed.map_err(LockError::context("remove lock"))?;
        Ok(if removed.is_true() {
            Cleanup::Done
        } else {
            Cleanup::InUse
        })
    }
}

/// Converts the `X-Lictor-Refused` header of an acquisition into a clause.
pub(in crate::commands) fn explain_refusal(refusal: &str) -> String {
    match refusal.split_once('=') {
        Some(("held; session", session)) => held_by(session),
        Some(("lock-delay; remaining", time)) => {
            format!("the holder's session has ended, and its lock-delay had {time} left at the last attempt")
        }
        Some(("queued; waiting", sessions)) => {
            format!("the lock is reserved for the sessions in its queue, of which there are {sessions}")
        }
        _ => refusal.to_owned(),
    }
}

fn held_by(session: &str) -> String {
    format!("the lock is held by session {session}")
}

/// Returns the KV entry in a response, or `None` if the key does not exist.
fn parse_entry(response: &ApiResponse) -> Result<Option<KvEntry>, LockError> {
    if !response.status.is_success() {
        return Ok(None);
    }
    let entries: Result<Vec<KvEntry>, ClientError> = response.json();
    let mut entries = entries.map_err(LockError::context("read lock"))?;
    Ok(entries.pop())
}
