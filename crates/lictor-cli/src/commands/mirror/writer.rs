//! Writes keys to the target in batched, concurrent transactions.
//!
//! Each transaction starts with a `check-index` on the mirror's state key. Rewriting that key therefore
//! fences off all earlier transactions that are still in flight, whether they come from another mirror or
//! from before a connection failure.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::side::{STALL, Side, Trouble, is_plain};
use crate::args::mirror::Part;
use crate::client::{Answer, Call, Client, ClientError};
use crate::commands::kv::Entry;

/// Maximum number of operations per transaction, including the fencing check. Every Consul version accepts
/// this many.
const OPS_MAX: usize = 64;
/// Size at which a batch is sent, in bytes. Half of the server's default transaction size limit.
const BATCH_BYTES: usize = 256 << 10;
/// Maximum number of transactions in flight.
const TXNS_MAX: usize = 32;

/// The mirror's persistent state, stored as JSON in its state key on the target.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Position {
    /// Address of the source. `from_prefix` is the mirrored prefix on the source.
    pub(super) from: String,
    pub(super) from_prefix: String,
    /// The `-exclude` and `-include` settings, which later runs into the same prefix inherit.
    #[serde(default)]
    pub(super) exclude: BTreeSet<String>,
    #[serde(default)]
    pub(super) include: BTreeSet<Part>,
    /// Set if the source's index was ever seen to go backwards. The source then counts as a different
    /// cluster, even after its index catches up.
    #[serde(default)]
    pub(super) fell_to: Option<u64>,
    /// Source index up to which all keys have been copied.
    pub(super) index: u64,
    /// Index above which the target's indexes were rebased, or 0 if they were not rebased.
    #[serde(default)]
    pub(super) index_above: u64,
    /// Address on which the mirror proxies clients. Empty if it runs without a proxy.
    #[serde(default)]
    pub(super) serves: String,
    /// Whether the cutover has completed, making the target independent of the source.
    pub(super) is_switched: bool,
    /// Random ID of the mirror process that owns the target. `turn` counts how often that process has started
    /// a new fencing epoch.
    pub(super) run: String,
    pub(super) turn: u64,
}

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Op<'a> {
    verb: &'a str,
    key: &'a str,
    value: &'a str,
    flags: u64,
    index: u64,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Refusal {
    op_index: usize,
    what: String,
}

#[derive(Debug)]
pub(super) struct Writer {
    client: Client,
    /// Name of the mirror's state key. `modify_index` is its last known `ModifyIndex`.
    pub(super) key: String,
    modify_index: u64,
    pub(super) position: Position,
    /// JSON-encoded operations of the pending batch, each preceded by a comma.
    batch: Vec<u8>,
    count: usize,
    under_way: JoinSet<Result<Client, Trouble>>,
    idle: Vec<Client>,
}

impl Writer {
    pub(super) fn new(client: Client, key: String, position: Position) -> Self {
        Self {
            client,
            key,
            modify_index: 0,
            position,
            batch: Vec::new(),
            count: 0,
            under_way: JoinSet::new(),
            idle: Vec::new(),
        }
    }

    /// Reads the state key and remembers its `ModifyIndex`. Returns `None` if the key does not exist.
    pub(super) async fn found(&mut self) -> Result<Option<Position>, Trouble> {
        let entry = Side::new(self.client.another(), "", &[]).entry(&self.key).await?;
        self.modify_index = entry.as_ref().map_or(0, |entry| entry.modify_index);
        let Some(entry) = entry else {
            return Ok(None);
        };
        let position = entry.bytes().ok();
        let position = position.and_then(|bytes| serde_json::from_slice(&bytes).ok());
        position.map(Some).ok_or_else(|| {
            let text = format!(
                "Key {} on the target does not contain valid mirror state; delete it and restart the mirror",
                self.key
            );
            Trouble::Stays(text)
        })
    }

    /// Discards pending writes and rewrites the state key, which makes the target reject all earlier
    /// in-flight transactions. Call it after [`Self::load_state`] or after a failure.
    pub(super) async fn begin(&mut self) -> Result<(), Trouble> {
        self.under_way = JoinSet::new();
        self.batch.clear();
        self.count = 0;
        if self.position.turn > 0
            && self
                .found()
                .await?
                .is_none_or(|found| found.run != self.position.run)
        {
            return Err(taken_over());
        }
        self.position.turn += 1;
        self.save().await
    }

    /// Saves the mirror's state to the state key with check-and-set.
    pub(super) async fn save(&mut self) -> Result<(), Trouble> {
        let value = serde_json::to_vec(&self.position).map_err(|error| Trouble::Stays(error.to_string()))?;
        let op = Op {
            verb: "cas",
            key: &self.key,
            value: &STANDARD.encode(value),
            index: self.modify_index,
            ..Op::default()
        };
        let mut body = b"[".to_vec();
        push(&mut body, &op)?;
        body.push(b']');
        let done: serde_json::Value = send(&mut self.client, body).await?.json()?;
        let index = done["Results"][0]["KV"]["ModifyIndex"].as_u64();
        self.modify_index = index.ok_or_else(|| {
            Trouble::Passes(format!("Unexpected transaction response from the target: {done}"))
        })?;
        Ok(())
    }

    /// Deletes the mirror's state key.
    pub(super) async fn forget(&mut self) -> Result<(), Trouble> {
        self.client
            .send(Call::delete(&format!("kv/{}", self.key)))
            .await?;
        Ok(())
    }

    pub(super) async fn set(&mut self, to: &Side, entry: &Entry) -> Result<(), Trouble> {
        let key = to.full(&entry.key);
        let value = entry.value.as_deref().unwrap_or_default();
        if value.len() > BATCH_BYTES && is_plain(&key) {
            return self.set_alone(&key, entry).await;
        }
        let op = Op {
            verb: "set",
            key: &key,
            value,
            flags: entry.flags,
            index: 0,
        };
        self.add(&op).await
    }

    pub(super) async fn delete(&mut self, to: &Side, name: &str) -> Result<(), Trouble> {
        let op = Op {
            verb: "delete",
            key: &to.full(name),
            ..Op::default()
        };
        self.add(&op).await
    }

    /// Writes a value that is too large for a transaction with a plain `PUT`. The fencing check is sent first
    /// as a separate request, so the two are not atomic.
    async fn set_alone(&mut self, key: &str, entry: &Entry) -> Result<(), Trouble> {
        let value = entry.bytes().map_err(|failure| Trouble::Stays(failure.0))?;
        let check = self.checked(b"")?;
        send(&mut self.client, check).await?;
        let path = format!("kv/{key}");
        let call = Call::put(&path, value).with("flags", entry.flags.to_string());
        self.client.send(call).await?;
        Ok(())
    }

    async fn add(&mut self, op: &Op<'_>) -> Result<(), Trouble> {
        if self.batch.len() + op.key.len() + op.value.len() > BATCH_BYTES {
            self.flush().await?;
        }
        self.batch.push(b',');
        push(&mut self.batch, op)?;
        self.count += 1;
        if self.count + 1 == OPS_MAX {
            self.flush().await?;
        }
        Ok(())
    }

    /// Builds a transaction body from the fencing check and `ops`, in which each operation is preceded by a
    /// comma.
    fn checked(&self, ops: &[u8]) -> Result<Vec<u8>, Trouble> {
        let check = Op {
            verb: "check-index",
            key: &self.key,
            index: self.modify_index,
            ..Op::default()
        };
        let mut body = b"[".to_vec();
        push(&mut body, &check)?;
        body.extend_from_slice(ops);
        body.push(b']');
        Ok(body)
    }

    async fn flush(&mut self) -> Result<(), Trouble> {
        if self.count == 0 {
            return Ok(());
        }
        let body = self.checked(&self.batch)?;
        self.batch.clear();
        self.count = 0;
        if self.under_way.len() == TXNS_MAX {
            self.settle_one().await?;
        }
        let mut client = self.idle.pop().unwrap_or_else(|| self.client.another());
        self.under_way
            .spawn(async move { send(&mut client, body).await.map(|_| client) });
        Ok(())
    }

    async fn settle_one(&mut self) -> Result<(), Trouble> {
        if let Some(done) = self.under_way.join_next().await {
            let client = done.map_err(|error| Trouble::Passes(error.to_string()))??;
            self.idle.push(client);
        }
        Ok(())
    }

    /// Sends the pending batch and waits for all in-flight transactions.
    pub(super) async fn settle(&mut self) -> Result<(), Trouble> {
        self.flush().await?;
        while !self.under_way.is_empty() {
            self.settle_one().await?;
        }
        Ok(())
    }
}

fn taken_over() -> Trouble {
    Trouble::Stays(
        "Another mirror has taken over the target prefix or cut it over, so this mirror is stopping"
            .to_owned(),
    )
}

fn push(body: &mut Vec<u8>, op: &Op<'_>) -> Result<(), Trouble> {
    body.extend_from_slice(b"{\"KV\":");
    serde_json::to_writer(&mut *body, op).map_err(|error| Trouble::Stays(error.to_string()))?;
    body.push(b'}');
    Ok(())
}

/// Sends a transaction. Its first operation must be on the state key, because a failure of that operation is
/// reported as a takeover.
async fn send(client: &mut Client, body: Vec<u8>) -> Result<Answer, Trouble> {
    let sent = timeout(STALL, client.send(Call::put("txn", body))).await;
    match sent.map_err(|_| Trouble::Passes("Transaction on the target timed out".to_owned()))? {
        // A proxy's own 200 response would lack `Results`. Check only the start of the body, because parsing
        // all results would cost more than the copy itself.
        Ok(answer)
            if String::from_utf8_lossy(&answer.body[..answer.body.len().min(32)]).contains("\"Results\"") =>
        {
            Ok(answer)
        }
        Ok(_) => Err(Trouble::Passes(
            "The target's transaction response has no results".to_owned(),
        )),
        Err(ClientError::Refused {
            status: StatusCode::CONFLICT,
            body,
        }) => {
            let refusals: Option<Vec<Refusal>> = serde_json::from_str(&body)
                .ok()
                .and_then(|answer: serde_json::Value| serde_json::from_value(answer["Errors"].clone()).ok());
            match refusals.unwrap_or_default().first() {
                Some(refusal) if refusal.op_index == 0 => Err(taken_over()),
                Some(refusal) => Err(Trouble::Stays(format!(
                    "The target rejected a key: {}",
                    refusal.what
                ))),
                None => Err(Trouble::Stays(format!(
                    "The target rejected a transaction: {body}"
                ))),
            }
        }
        Err(error) => Err(error.into()),
    }
}
