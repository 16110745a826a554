//! A semaphore with several holders. Each contender acquires its own key with its session. The lock key lists
//! the current holders and is updated with check-and-set.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::LockError;
use super::claim::{Acquisition, Attempt, Recipe};
use crate::clock::BootTime;
use crate::{ApiRequest, KvEntry, Loss, kv};

/// The flags that identify the keys of a semaphore. Consul's client library sets and checks the same value.
pub(crate) const SEMAPHORE_FLAGS: u64 = 0xe0f6_9a2b_aa41_4de0;
/// The name of the lock key, under the semaphore's prefix.
const LOCK_KEY: &str = ".lock";

/// The JSON value of the lock key.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Holders {
    limit: u64,
    holders: BTreeMap<String, bool>,
}

pub(super) async fn acquire(attempt: &mut Attempt<'_>, limit: u64) -> Result<Option<Acquisition>, LockError> {
    let (recipe, session) = (attempt.recipe, attempt.session);
    announce(recipe, session).await?;
    let mut index = None;
    loop {
        let sent_at = BootTime::now();
        let Some((entries, next)) = attempt.read(index).await? else {
            return Ok(None);
        };
        let (mut list, modify_index) = live_holders(&entries, &recipe.key, limit)?;
        // An earlier attempt may have succeeded although its response was lost.
        if list.holders.contains_key(session) {
            return Ok(Some(Acquisition {
                sent_at,
                fencing_token: None,
            }));
        }
        // This session's contender key was deleted or released, so write it again first. Other contenders treat a
        // holder without its key as dead, and would take its slot and exceed the limit.
        if entries
            .iter()
            .all(|entry| entry.session.as_deref() != Some(session))
        {
            if let Some(loss) = recipe.client.session_loss(session).await {
                return Err(LockError::SessionLost(loss));
            }
            announce(recipe, session).await?;
            index = None;
            continue;
        }
        let held = list.holders.len() as u64;
        if held >= limit {
            let holders: Vec<_> = list.holders.into_keys().collect();
            *attempt.obstacle = Some(format!(
                "all {held} slots are held, by the sessions {}",
                holders.join(", ")
            ));
            index = next;
            continue;
        }
        list.holders.insert(session.to_owned(), true);
        let sent_at = BootTime::now();
        if write(recipe, &list, modify_index).await? {
            return Ok(Some(Acquisition {
                sent_at,
                fencing_token: None,
            }));
        }
        index = None;
    }
}

/// Writes the key that shows the other contenders that this session is alive.
async fn announce(recipe: &Recipe, session: &str) -> Result<(), LockError> {
    let request = ApiRequest::put(&path(recipe, session), "")
        .with("acquire", session)
        .with("flags", SEMAPHORE_FLAGS.to_string());
    let created = recipe.client.send(request.idempotent()).await;
    if !created
        .map_err(LockError::context("make contender entry"))?
        .is_true()
    {
        return Err(LockError::ContenderEntryFailed);
    }
    Ok(())
}

pub(super) async fn release(recipe: &Recipe, session: &str, limit: u64) -> Result<(), LockError> {
    loop {
        let (mut list, modify_index) = live_holders(&recipe.read().await?, &recipe.key, limit)?;
        if list.holders.remove(session).is_none() || write(recipe, &list, modify_index).await? {
            break;
        }
    }
    let removed = recipe
        .client
        .send(ApiRequest::delete(&path(recipe, session)).idempotent())
        .await;
    (removed.map(drop)).map_err(LockError::context(
        "remove this session's contender key from the semaphore",
    ))
}

pub(super) fn loss(entries: &[KvEntry], prefix: &str, limit: u64, session: &str) -> Option<Loss> {
    match live_holders(entries, prefix, limit) {
        Ok((list, _)) if list.holders.contains_key(session) => None,
        _ if [LOCK_KEY, session]
            .iter()
            .any(|name| find(entries, prefix, name).is_none()) =>
        {
            Some(Loss::KeyDeleted)
        }
        _ => Some(Loss::Released),
    }
}

/// Returns the lock key, and whether it lists no live holder.
pub(super) fn unused_key<'a>(
    entries: &'a [KvEntry],
    prefix: &str,
    limit: u64,
) -> Result<(Option<&'a KvEntry>, bool), LockError> {
    let (list, _) = live_holders(entries, prefix, limit)?;
    Ok((find(entries, prefix, LOCK_KEY), list.holders.is_empty()))
}

/// Writes the list of holders with check-and-set. Returns `false` if another client modified it first.
async fn write(recipe: &Recipe, list: &Holders, modify_index: u64) -> Result<bool, LockError> {
    let body = serde_json::to_vec(list).map_err(|error| LockError::InvalidValue(error.to_string()))?;
    let request = ApiRequest::put(&path(recipe, LOCK_KEY), body)
        .with("cas", modify_index.to_string())
        .with("flags", SEMAPHORE_FLAGS.to_string());
    // The write is safe to retry. If the first attempt was applied, the retry returns `false`, and the caller reads the
    // list again.
    let written = recipe.client.send(request.idempotent()).await;
    Ok(written.map_err(LockError::context("update lock"))?.is_true())
}

fn path(recipe: &Recipe, name: &str) -> String {
    kv::path(&format!("{}{name}", recipe.key))
}

fn find<'a>(entries: &'a [KvEntry], prefix: &str, name: &str) -> Option<&'a KvEntry> {
    entries
        .iter()
        .find(|entry| entry.key.strip_prefix(prefix) == Some(name))
}

/// Returns the holders that still have a live session, and the `ModifyIndex` of the lock key, which is 0 if that does not exist.
fn live_holders(entries: &[KvEntry], prefix: &str, limit: u64) -> Result<(Holders, u64), LockError> {
    let Some(entry) = find(entries, prefix, LOCK_KEY) else {
        let holders = BTreeMap::new();
        return Ok((Holders { limit, holders }, 0));
    };
    if entry.flags != SEMAPHORE_FLAGS {
        return Err(LockError::KeyConflict);
    }
    let mut list: Holders =
        serde_json::from_slice(&entry.value).map_err(|error| LockError::InvalidValue(error.to_string()))?;
    if list.limit != limit {
        return Err(LockError::LimitConflict {
            theirs: list.limit,
            ours: limit,
        });
    }
    let alive: BTreeSet<&str> = entries
        .iter()
        .filter_map(|entry| entry.session.as_deref())
        .collect();
    list.holders
        .retain(|id, holds| *holds && alive.contains(id.as_str()));
    Ok((list, entry.modify_index))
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
            live_holders(&entries(TWO_HOLDERS), "p/", 2).expect("the semaphore should be valid");

        assert_eq!(holders.holders.into_keys().collect::<Vec<_>>(), ["s-1"]);
        assert_eq!(index, 7);
    }

    #[test]
    fn limit_and_flag_conflicts_are_rejected() {
        let error =
            live_holders(&entries(TWO_HOLDERS), "p/", 3).expect_err("a different limit should be rejected");
        assert_eq!(error.to_string(), "semaphore limit conflict (lock: 2, local: 3)");

        let plain = TWO_HOLDERS.replace("16210313421097356768", "0");
        let error = live_holders(&entries(&plain), "p/", 2)
            .expect_err("a key without semaphore flags should be rejected");
        assert_eq!(error.to_string(), "Existing key does not match lock use");
    }

    #[test]
    fn missing_lock_key_has_no_holders() {
        let (holders, index) = live_holders(&[], "p/", 2).expect("a missing lock key should not be an error");

        assert_eq!((holders.holders.len(), holders.limit, index), (0, 2, 0));
    }

    #[test]
    fn lock_value_matches_consul_format() {
        let holders = Holders {
            limit: 2,
            holders: BTreeMap::from([("s-1".to_owned(), true)]),
        };

        let value = serde_json::to_string(&holders).expect("failed to serialize holders");
        assert_eq!(value, r#"{"Limit":2,"Holders":{"s-1":true}}"#);
    }
}
