//! Writes into the target, in transactions, several at a time.
//!
//! Each begins with a check of the mirror's own key, which says where the mirror is. Whoever writes that key anew has all
//! earlier writes refused that may still be under way: those of another mirror, and those before a broken connection.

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

/// Operations of one transaction with the check: what every release of Consul takes.
const OPS_MAX: usize = 64;
/// The length from which on a transaction is sent; half of what a server takes by default.
const BATCH_BYTES: usize = 256 << 10;
/// Transactions that are under way at a time.
const TXNS_MAX: usize = 32;

/// What the mirror's own key holds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Position {
    /// The address of the source, and the prefix there.
    pub(super) from: String,
    pub(super) from_prefix: String,
    /// What is left out, and what is copied beside keys. Later mirrors into the same place go on with both.
    #[serde(default)]
    pub(super) exclude: BTreeSet<String>,
    #[serde(default)]
    pub(super) include: BTreeSet<Part>,
    /// The lower index that the source was seen with once. It is another store since, however high its index gets.
    #[serde(default)]
    pub(super) fell_to: Option<u64>,
    /// Up to where the source is copied.
    pub(super) index: u64,
    /// The target's indexes are above this one; 0 if they need not be.
    #[serde(default)]
    pub(super) index_above: u64,
    /// Where the mirror serves clients; "" if it does not.
    #[serde(default)]
    pub(super) serves: String,
    /// Whether the target has been on its own since.
    pub(super) is_switched: bool,
    /// Who copies, and how often it began.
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
    /// The mirror's own key, and its `ModifyIndex`.
    pub(super) key: String,
    modify_index: u64,
    pub(super) position: Position,
    /// The JSON of operations, each with a comma before it.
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

    /// What the mirror's own key says, if it is there.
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

    /// Begins, after [`Self::found`] or a failure. What was under way is refused from here on.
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

    /// Writes down where the mirror is.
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

    /// Removes the mirror's own key.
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

    /// Long values do not fit into a transaction; only a check goes before them.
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

    /// A transaction of these operations, each with a comma before it, behind the check.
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

    /// Sends the rest, and waits until all is written.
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

/// Sends a transaction whose first operation is about the mirror's own key.
async fn send(client: &mut Client, body: Vec<u8>) -> Result<Answer, Trouble> {
    let sent = timeout(STALL, client.send(Call::put("txn", body))).await;
    match sent.map_err(|_| Trouble::Passes("Transaction on the target timed out".to_owned()))? {
        // What a proxy answers in its place has no results. To read them all would cost more than the copy itself.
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
