//! A semaphore with several holders. Each contender acquires its own key with its session. The lock key lists
//! the current holders and is updated with check-and-set.

use std::collections::{BTreeMap, BTreeSet};

use lictor_client::KvEntry;
use lictor_client::{ApiRequest, ApiResponse, Client};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::LockError;
use super::contender::{BLOCKING_WAIT, Cleanup, until};
use super::monitor;

/// KV flags value that identifies the keys of a semaphore. Consul's client library sets and checks the same
/// value.
const SEMAPHORE_FLAGS: u64 = 0xe0f6_9a2b_aa41_4de0;

/// JSON value of the semaphore's lock key.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SemaphoreLock {
    limit: u64,
    holders: BTreeMap<String, bool>,
}

/// State of the semaphore as of one read.
#[derive(Debug)]
struct SemaphoreState {
    /// Current holders, excluding those whose sessions no longer exist.
    holders: SemaphoreLock,
    /// `ModifyIndex` of the lock key, or 0 if the key does not exist.
    modify_index: u64,
    /// `X-Consul-Index` of the response, for the next blocking query.
    index: Option<u64>,
}

#[derive(Debug)]
pub(super) struct Semaphore {
    client: Client,
    /// API path of the semaphore's key prefix, with a trailing slash.
    prefix: String,
    session: String,
    limit: u64,
    /// When the last request that could acquire a slot, or show it as acquired, was sent.
    pub(super) attempted_at: Instant,
    /// Why the last attempt did not acquire a slot.
    pub(super) obstacle: Option<String>,
}

impl Semaphore {
    pub(super) fn new(client: Client, prefix: &str, session: String, limit: u64) -> Self {
        Self {
            client,
            prefix: format!("kv/{prefix}"),
            session,
            limit,
            attempted_at: Instant::now(),
            obstacle: None,
        }
    }

    pub(super) fn with_client(&self, client: Client) -> Self {
        Self {
            client,
            prefix: self.prefix.clone(),
            session: self.session.clone(),
            limit: self.limit,
            attempted_at: self.attempted_at,
            obstacle: None,
        }
    }

    fn contender_path(&self) -> String {
        format!("{}{}", self.prefix, self.session)
    }

    fn lock_path(&self) -> String {
        format!("{}.lock", self.prefix)
    }

    pub(super) async fn acquire(&mut self, deadline: Option<Instant>) -> Result<bool, LockError> {
        let path = self.contender_path();
        let request = ApiRequest::put(&path, "")
            .with("acquire", &self.session)
            .with("flags", SEMAPHORE_FLAGS.to_string());
        let created = self.client.send(request).await;
        if !created
            .map_err(LockError::context("make contender entry"))?
            .is_true()
        {
            return Err(LockError::ContenderEntryFailed);
        }
        let mut index = None;
        loop {
            let request = ApiRequest::get(&self.prefix)
                .with("recurse", "")
                .with("wait", BLOCKING_WAIT)
                .with_optional("index", index.map(|index: u64| index.to_string()));
            self.attempted_at = Instant::now();
            // Only a query with an index waits for other holders.
            let Some(response) = until(index.and(deadline), self.client.send(request)).await else {
                return Ok(false);
            };
            let mut state = self.parse_state(&response.map_err(LockError::context("read lock"))?)?;
            // An earlier attempt may have succeeded although its response was lost.
            if state.holders.holders.contains_key(&self.session) {
                return Ok(true);
            }
            let held = u64::try_from(state.holders.holders.len()).unwrap_or(u64::MAX);
            if held >= self.limit {
                let holders: Vec<_> = state.holders.holders.into_keys().collect();
                self.obstacle = Some(format!(
                    "all {held} slots are held, by the sessions {}",
                    holders.join(", ")
                ));
                index = state.index;
                continue;
            }
            state.holders.holders.insert(self.session.clone(), true);
            self.attempted_at = Instant::now();
            if self.write(&state).await? {
                return Ok(true);
            }
            index = None;
        }
    }

    /// Monitors the semaphore with blocking queries. Returns when this session's slot is lost or the state
    /// can no longer be read.
    pub(super) async fn watch(self, retries: u32) {
        let request = ApiRequest::get(&self.prefix).with("recurse", "");
        let is_held = |response: &ApiResponse| {
            self.parse_state(response)
                .is_ok_and(|state| state.holders.holders.contains_key(&self.session))
        };
        monitor::wait_for_loss(
            self.client.with_new_connection(),
            request,
            self.attempted_at,
            retries,
            is_held,
        )
        .await;
    }

    pub(super) async fn release(&mut self) -> Result<(), LockError> {
        // The connection has been idle since the acquisition, and may have vanished unnoticed.
        self.client.disconnect();
        loop {
            let mut state = self.read().await?;
            if state.holders.holders.remove(&self.session).is_none() || self.write(&state).await? {
                break;
            }
        }
        let path = self.contender_path();
        let removed = self.client.send(ApiRequest::delete(&path)).await;
        removed.map_err(LockError::context(
            "remove this session's contender key from the semaphore",
        ))?;
        Ok(())
    }

    pub(super) async fn clean_up(&mut self) -> Result<Cleanup, LockError> {
        let state = self.read().await?;
        if state.modify_index == 0 {
            return Ok(Cleanup::Done);
        }
        if !state.holders.holders.is_empty() {
            return Ok(Cleanup::InUse);
        }
        let path = self.lock_path();
        let request = ApiRequest::delete(&path).with("cas", state.modify_index.to_string());
        let removed = self.client.send(request).await;
        let removed = removed.map_err(LockError::context("remove lock"))?;
        Ok(if removed.is_true() {
            Cleanup::Done
        } else {
            Cleanup::InUse
        })
    }

    async fn read(&mut self) -> Result<SemaphoreState, LockError> {
        let request = ApiRequest::get(&self.prefix).with("recurse", "");
        let response = self.client.send(request).await;
        self.parse_state(&response.map_err(LockError::context("read lock"))?)
    }

    /// Writes the holder list with check-and-set. Returns `false` if another client modified it first.
    async fn write(&mut self, state: &SemaphoreState) -> Result<bool, LockError> {
        let body = serde_json::to_vec(&state.holders);
        let body = body.map_err(|error| LockError::InvalidValue(error.to_string()))?;
        let path = self.lock_path();
        let request = ApiRequest::put(&path, body)
            .with("cas", state.modify_index.to_string())
            .with("flags", SEMAPHORE_FLAGS.to_string());
        let written = self.client.send(request).await;
        Ok(written.map_err(LockError::context("update lock"))?.is_true())
    }

    fn parse_state(&self, response: &ApiResponse) -> Result<SemaphoreState, LockError> {
        let entries: Vec<KvEntry> = if response.status.is_success() {
            response.json().map_err(LockError::context("read lock"))?
        } else {
            Vec::new()
        };
        let (holders, modify_index) = live_holders(&entries, &self.lock_path()["kv/".len()..], self.limit)?;
        Ok(SemaphoreState {
            holders,
            modify_index,
            index: response.index,
        })
    }
}

/// Returns the holders that still have a live session, and the `ModifyIndex` of the lock key.
fn live_holders(entries: &[KvEntry], lock: &str, limit: u64) -> Result<(SemaphoreLock, u64), LockError> {
    let Some(entry) = entries.iter().find(|entry| entry.key == lock) else {
        let none = SemaphoreLock {
            limit,
            holders: BTreeMap::new(),
        };
        return Ok((none, 0));
    };
    if entry.flags != SEMAPHORE_FLAGS {
        return Err(LockError::KeyConflict);
    }
    let value = entry
        .bytes()
        .map_err(|error| LockError::InvalidValue(error.to_string()))?;
    let mut holders: SemaphoreLock =
        serde_json::from_slice(&value).map_err(|error| LockError::InvalidValue(error.to_string()))?;
    if holders.limit != limit {
        return Err(LockError::LimitConflict {
            theirs: holders.limit,
            ours: limit,
        });
    }
    let alive: BTreeSet<&str> = entries.iter().map(|entry| entry.session.as_str()).collect();
    holders
        .holders
        .retain(|id, holds| *holds && alive.contains(id.as_str()));
    Ok((holders, entry.modify_index))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(json: &str) -> Vec<KvEntry> {
        serde_json::from_str(json).expect("the fixture should be valid JSON")
    }

    /// A semaphore with limit 2 that lists `s-1` and `s-2` as holders. Only `s-1` has a live session.
    const TWO_HOLDERS: &str = r#"[{"Key":"p/.lock","Flags":16210313421097356768,"LockIndex":0,"CreateIndex":5,"ModifyIndex":7,
        "Value":"eyJMaW1pdCI6MiwiSG9sZGVycyI6eyJzLTEiOnRydWUsInMtMiI6dHJ1ZX19"},
        {"Key":"p/s-1","Flags":16210313421097356768,"LockIndex":1,"CreateIndex":4,"ModifyIndex":4,"Value":null,"Session":"s-1"}]"#;

    #[test]
    fn holders_without_a_session_are_pruned() {
        let (holders, index) =
            live_holders(&entries(TWO_HOLDERS), "p/.lock", 2).expect("the semaphore should be valid");

        assert_eq!(holders.holders.into_keys().collect::<Vec<_>>(), ["s-1"]);
        assert_eq!(index, 7);
    }

    #[test]
    fn limit_and_flag_conflicts_are_rejected() {
        let error = live_holders(&entries(TWO_HOLDERS), "p/.lock", 3)
            .expect_err("a different limit should be rejected");
        assert_eq!(error.to_string(), "semaphore limit conflict (lock: 2, local: 3)");

        let plain = TWO_HOLDERS.replace("16210313421097356768", "0");
        let error = live_holders(&entries(&plain), "p/.lock", 2)
            .expect_err("a key without semaphore flags should be rejected");
        assert_eq!(error.to_string(), "Existing key does not match lock use");
    }

    #[test]
    fn missing_lock_key_has_no_holders() {
        let (holders, index) =
            live_holders(&[], "p/.lock", 2).expect("a missing lock key should not be an error");

        assert_eq!((holders.holders.len(), holders.limit, index), (0, 2, 0));
    }

    #[test]
    fn lock_value_matches_consul_format() {
        let holders = SemaphoreLock {
            limit: 2,
            holders: BTreeMap::from([("s-1".to_owned(), true)]),
        };

        let value = serde_json::to_string(&holders).expect("failed to serialize holders");
        assert_eq!(value, r#"{"Limit":2,"Holders":{"s-1":true}}"#);
    }
}
