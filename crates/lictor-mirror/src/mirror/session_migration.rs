//! Keeps API clients working when they move from the source cluster to the target cluster. Uses the target's
//! `operator/adopt` endpoint to raise its indexes above the source's, and to import the source's sessions and
//! locks.

use lictor_client::ApiRequest;
use serde_json::{Value, json};

use super::Mirror;
use crate::{Console, MirrorError, StepError};

/// Margin by which the target cluster's `X-Consul-Index` values start above the source cluster's. The source
/// keeps accepting writes until the cutover, and would need years to close this gap.
const INDEX_MARGIN: u64 = 1_000_000_000_000;
/// Maximum number of sessions or locks per import request. Even with the longest names, a batch is about half
/// of the server's request size limit.
const BATCH_MAX_ROWS: usize = 500;

impl Mirror {
    /// Rebases the target's indexes above the source's current index.
    ///
    /// After the cutover, a client's blocking query still carries an index from the source. With a higher
    /// index on the target, that query returns immediately and the client cannot miss a change.
    pub(super) async fn rebase_target_indexes(
        &mut self,
        console: &mut dyn Console,
    ) -> Result<(), MirrorError> {
        let index = self.source.index().await?;
        if self.writer.state.index_above > index {
            return Ok(());
        }
        match self
            .send_adopt_request(json!({"IndexAbove": index + INDEX_MARGIN}))
            .await
        {
            Ok(()) => self.writer.state.index_above = index + INDEX_MARGIN,
            Err(error @ StepError::Transient(_)) => return Err(error.into()),
            Err(StepError::Permanent(reason)) => {
                let text = format!(
                    "Warning: failed to raise the target's indexes above the source's, so a blocking \
                     query may miss a change at cutover until it is reissued: {reason}"
                );
                self.bar.suspend(|| console.warn(&text))?;
            }
        }
        Ok(())
    }

    /// Imports the source's sessions, with their IDs and locks, so that lock holders keep their locks on the
    /// target.
    pub(super) async fn import_sessions(&mut self) -> Result<(), StepError> {
        if !self.resources.with_sessions {
            return Ok(());
        }
        let sessions = self.source.list("session/list", "session").await?;
        let sessions: Vec<Value> = serde_json::from_value(sessions.unwrap_or_default().0).unwrap_or_default();
        let ids = sessions.iter().filter_map(|session| session["ID"].as_str());
        self.imported_sessions = ids.map(str::to_owned).collect();
        // Re-copy the keys whose recorded lock holder is no longer a live session, because the source
        // released or deleted them when it invalidated the session.
        let is_live = |holder: &String| holder.is_empty() || self.imported_sessions.contains(holder);
        let locks = self.locks.iter().filter(|(_, (holder, _))| !is_live(holder));
        let stale_keys: Vec<String> = locks.map(|(name, _)| name.clone()).collect();
        self.copy_keys(stale_keys, 0).await?;
        self.writer.drain().await?;
        for sessions in sessions.chunks(BATCH_MAX_ROWS) {
            let imported = self.send_adopt_request(json!({"Sessions": sessions})).await;
            imported.map_err(|(StepError::Transient(reason) | StepError::Permanent(reason))| {
                StepError::Transient(format!(
                    "Failed to import sessions into the target (their nodes and checks must exist \
                     there): {reason}"
                ))
            })?;
        }
        let locks: Vec<Value> = self
            .locks
            .iter()
            .map(|(name, (session, index))| {
                json!({"Key": self.target.full_key(name), "Session": session, "LockIndex": index})
            })
            .collect();
        let mut batches: Vec<&[Value]> = locks.chunks(BATCH_MAX_ROWS).collect();
        while let Some(batch) = batches.pop() {
            match self.send_adopt_request(json!({"Locks": batch})).await {
                // The target rejects a batch whose keys have too much data in total, so retry it in halves.
                Err(StepError::Permanent(_)) if batch.len() > 1 => {
                    batches.extend(batch.chunks(batch.len().div_ceil(2)));
                }
                result => result?,
            }
        }
        Ok(())
    }

    /// Destroys the imported sessions after a failed cutover. Stops at the first error and leaves the
    /// remaining sessions to expire by TTL.
    pub(super) async fn destroy_imported_sessions(&mut self) {
        for id in std::mem::take(&mut self.imported_sessions) {
            let path = format!("session/destroy/{id}");
            if self.target.client.send(ApiRequest::put(&path, "")).await.is_err() {
                break;
            }
        }
        // Force a comparison of all keys at the next sync, because destroying a session can delete its locked
        // keys in the target cluster.
        self.synced_index = 0;
    }

    async fn send_adopt_request(&mut self, body: Value) -> Result<(), StepError> {
        let request = ApiRequest::put("operator/adopt", body.to_string());
        Ok(self.target.client.send(request).await.map(drop)?)
    }
}
