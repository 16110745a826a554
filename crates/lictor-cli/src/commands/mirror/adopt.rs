//! Uses the target's `operator/adopt` endpoint to keep clients working across the cutover: raises the
//! target's indexes above the source's, and imports the source's sessions and locks.

use serde_json::{Value, json};

use super::side::Trouble;
use super::{Mirror, Outcome};
use crate::client::Call;
use crate::commands::Ui;

/// Margin by which the target's indexes start above the source's. The source keeps accepting writes until the
/// cutover, and would need years to close this gap.
const AHEAD: u64 = 1_000_000_000_000;
/// Sessions or locks per request. Even with the longest names, a batch is about half of the server's request
/// limit.
const ROWS_MAX: usize = 500;

impl Mirror {
    /// Rebases the target's indexes above the source's current index.
    ///
    /// After the cutover, a client's blocking query still carries an index from the source. With a higher
    /// index on the target, that query returns immediately and the client cannot miss a change.
    pub(super) async fn rise(&mut self, ui: &mut Ui<'_>) -> Outcome {
        let index = self.source.index().await?;
        if self.writer.position.index_above > index {
            return Ok(());
        }
        match self.adopt(json!({"IndexAbove": index + AHEAD})).await {
            Ok(()) => self.writer.position.index_above = index + AHEAD,
            Err(Trouble::Passes(why)) => return Err(super::Failure(why)),
            Err(Trouble::Stays(why)) => ui.warn(format_args!(
                "Warning: failed to raise the target's indexes above the source's, so a blocking \
                 query may miss a change at cutover until it is reissued: {why}"
            ))?,
        }
        Ok(())
    }

    /// Imports the source's sessions, with their IDs and locks, so that lock holders keep their locks on the
    /// target.
    pub(super) async fn adopt_sessions(&mut self) -> Result<(), Trouble> {
        if !self.parts.with_sessions {
            return Ok(());
        }
        let sessions = self.source.list("session/list", "session").await?;
        let sessions: Vec<Value> = serde_json::from_value(sessions.unwrap_or_default().0).unwrap_or_default();
        let ids = sessions.iter().filter_map(|session| session["ID"].as_str());
        self.adopted = ids.map(str::to_owned).collect();
        // Copy keys again whose lock holder no longer exists: invalidating the session released or deleted
        // them.
        let lives = |holder: &String| holder.is_empty() || self.adopted.contains(holder);
        let locks = self.locks.iter().filter(|(_, (holder, _))| !lives(holder));
        let lost: Vec<String> = locks.map(|(name, _)| name.clone()).collect();
        self.copy_keys(lost, 0).await?;
        self.writer.settle().await?;
        for sessions in sessions.chunks(ROWS_MAX) {
            let adopted = self.adopt(json!({"Sessions": sessions})).await;
            adopted.map_err(|(Trouble::Passes(why) | Trouble::Stays(why))| {
                Trouble::Passes(format!(
                    "Failed to import sessions into the target (their nodes and checks must exist \
                     there): {why}"
                ))
            })?;
        }
        let locks: Vec<Value> = self
            .locks
            .iter()
            .map(|(name, (session, index))| {
                json!({"Key": self.target.full(name), "Session": session, "LockIndex": index})
            })
            .collect();
        for locks in locks.chunks(ROWS_MAX) {
            self.adopt(json!({"Locks": locks})).await?;
        }
        Ok(())
    }

    /// Destroys the imported sessions after a failed cutover. Stops at the first error and leaves the
    /// remaining sessions to expire by TTL.
    pub(super) async fn give_back(&mut self) {
        for id in std::mem::take(&mut self.adopted) {
            let path = format!("session/destroy/{id}");
            if self.target.client.send(Call::put(&path, "")).await.is_err() {
                break;
            }
        }
        // Destroying a session can delete keys on the target, so force a full comparison.
        self.since = 0;
    }

    async fn adopt(&mut self, what: Value) -> Result<(), Trouble> {
        let call = Call::put("operator/adopt", what.to_string());
        Ok(self.target.client.send(call).await.map(drop)?)
    }
}
