//! What the target takes over from the source beside rows: higher indexes, and at the switch the sessions with their locks.

use serde_json::{Value, json};

use super::side::Trouble;
use super::{Mirror, Outcome};
use crate::client::Call;
use crate::commands::Ui;

/// How far above the source's indexes those of the target begin: as much as a source can write in years. It goes on until the
/// switch.
const AHEAD: u64 = 1_000_000_000_000;
/// Rows that are sent at a time: half of what a server takes, with the longest names.
const ROWS_MAX: usize = 500;

impl Mirror {
    /// Has the target tell higher indexes than the source from here on. A client that moves brings one of the source, and what
    /// it waits for may have changed on the way: so it is answered at once.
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

    /// Brings over the sessions of the source with their ids and locks, so that their holders go on at the target.
    pub(super) async fn adopt_sessions(&mut self) -> Result<(), Trouble> {
        if !self.parts.with_sessions {
            return Ok(());
        }
        let sessions = self.source.list("session/list", "session").await?;
        let sessions: Vec<Value> = serde_json::from_value(sessions.unwrap_or_default().0).unwrap_or_default();
        let ids = sessions.iter().filter_map(|session| session["ID"].as_str());
        self.adopted = ids.map(str::to_owned).collect();
        // A session that ended took its locks along, and maybe keys.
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

    /// Ends the sessions that were brought over, after a switch that was not done. One that is left ends by its TTL.
    pub(super) async fn give_back(&mut self) {
        for id in std::mem::take(&mut self.adopted) {
            let path = format!("session/destroy/{id}");
            if self.target.client.send(Call::put(&path, "")).await.is_err() {
                break;
            }
        }
        // Keys may have gone with them.
        self.since = 0;
    }

    async fn adopt(&mut self, what: Value) -> Result<(), Trouble> {
        let call = Call::put("operator/adopt", what.to_string());
        Ok(self.target.client.send(call).await.map(drop)?)
    }
}
