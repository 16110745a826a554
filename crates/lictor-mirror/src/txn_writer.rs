//! Writes keys to the target cluster in batched, concurrent transactions.
//!
//! The mirror saves its progress in one key of the target cluster, the state key. Each transaction starts
//! with a `check-index` on that key. Rewriting the key therefore fences off all earlier transactions that are
//! still in flight, whether they come from another mirror or from before a connection failure.

use std::collections::BTreeSet;

use hyper::StatusCode;
use lictor_client::KvEntry;
use lictor_client::{ApiRequest, ApiResponse, Client, ClientError, TxnFailure, TxnOp};
use lictor_kv_diff::{TxnBatch, is_url_safe};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::remote_store::{RESPONSE_TIMEOUT, RemoteStore};
use crate::{MirrorDataKind, StepError};

/// Maximum number of operations per transaction, including the leading `check-index` operation. Every Consul
/// version accepts this many.
const OPS_MAX: usize = 64;
/// Size at which a batch is sent, in bytes. Half of the server's default transaction size limit.
const BATCH_BYTES: usize = 256 << 10;
/// Maximum number of transactions in flight.
const INFLIGHT_TXNS_MAX: usize = 32;

/// The mirror's settings and progress, saved as JSON in one key of the target cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct MirrorState {
    /// Address of the source cluster. `from_prefix` is the mirrored prefix in that cluster.
    pub(crate) from: String,
    pub(crate) from_prefix: String,
    /// The `-exclude` and `-include` settings, which later runs into the same prefix inherit.
    #[serde(default)]
    pub(crate) exclude: BTreeSet<String>,
    #[serde(default)]
    pub(crate) include: BTreeSet<MirrorDataKind>,
    /// The lower value to which the source cluster's KV index fell, if it ever went backwards. The source
    /// then counts as a different cluster, even after its index catches up.
    #[serde(default, rename = "FellTo")]
    pub(crate) regressed_to_index: Option<u64>,
    /// The source cluster's KV index up to which all keys have been copied.
    pub(crate) index: u64,
    /// Value above which the mirror raised the target cluster's indexes, so that they exceed the source's. 0
    /// if they were not raised.
    #[serde(default)]
    pub(crate) index_above: u64,
    /// Address on which the mirror proxies clients. Empty if it runs without a proxy.
    #[serde(default, rename = "Serves")]
    pub(crate) proxy_addr: String,
    /// Whether the cutover has completed, making the target cluster independent of the source cluster.
    pub(crate) is_switched: bool,
    /// Random ID of the mirror process that owns the target prefix. `turn` counts how often that process has
    /// rewritten this state to invalidate its in-flight transactions.
    pub(crate) run: String,
    pub(crate) turn: u64,
}

#[derive(Debug)]
pub(crate) struct TxnWriter {
    client: Client,
    /// The key in the target cluster that holds the mirror's saved state. `modify_index` is its last known
    /// `ModifyIndex`.
    pub(crate) state_key: String,
    modify_index: u64,
    pub(crate) state: MirrorState,
    batch: TxnBatch,
    in_flight: JoinSet<Result<(), StepError>>,
}

impl TxnWriter {
    pub(crate) fn new(client: Client, state_key: String, state: MirrorState) -> Self {
        Self {
            client,
            state_key,
            modify_index: 0,
            state,
            batch: TxnBatch::new(OPS_MAX - 1, BATCH_BYTES),
            in_flight: JoinSet::new(),
        }
    }

    /// Reads the mirror's saved state from the target cluster and remembers the key's `ModifyIndex`. Returns
    /// `None` if no state is saved.
    pub(crate) async fn load_state(&mut self) -> Result<Option<MirrorState>, StepError> {
        let entry = RemoteStore::new(self.client.clone(), "", &[])
            .entry(&self.state_key)
            .await?;
        self.modify_index = entry.as_ref().map_or(0, |entry| entry.modify_index);
        let Some(entry) = entry else {
            return Ok(None);
        };
        let state = entry.json().ok();
        state.map(Some).ok_or_else(|| {
            let text = format!(
                "Key {} on the target does not contain valid mirror state; delete it and restart the mirror",
                self.state_key
            );
            StepError::Permanent(text)
        })
    }

    /// Discards pending writes and makes the target cluster reject all in-flight transactions, by rewriting
    /// the saved-state key whose index each of them checks. Call it after [`Self::load_state`] or after a
    /// failure.
    pub(crate) async fn fence(&mut self) -> Result<(), StepError> {
        self.in_flight = JoinSet::new();
        self.batch.take();
        if self.state.turn > 0
            && self
                .load_state()
                .await?
                .is_none_or(|saved| saved.run != self.state.run)
        {
            return Err(takeover_error());
        }
        self.state.turn += 1;
        self.save_state().await
    }

    /// Saves the mirror's state in the target cluster with check-and-set.
    pub(crate) async fn save_state(&mut self) -> Result<(), StepError> {
        let value = serde_json::to_vec(&self.state).map_err(encoding_failed)?;
        let op = TxnOp::check_and_set(&self.state_key, self.modify_index, value);
        let body = serde_json::to_vec(&[op]).map_err(encoding_failed)?;
        let result: serde_json::Value = send_txn(&self.client, body).await?.json()?;
        let index = result["Results"][0]["KV"]["ModifyIndex"].as_u64();
        self.modify_index = index.ok_or_else(|| {
            StepError::Transient(format!(
                "Unexpected transaction response from the target: {result}"
            ))
        })?;
        Ok(())
    }

    /// Deletes the mirror's saved state from the target cluster.
    pub(crate) async fn delete_state(&mut self) -> Result<(), StepError> {
        self.client
            .send(ApiRequest::delete(&format!("kv/{}", self.state_key)))
            .await?;
        Ok(())
    }

    pub(crate) async fn set(&mut self, target: &RemoteStore, entry: &KvEntry) -> Result<(), StepError> {
        let key = target.full_key(&entry.key);
        // A transaction encodes the value in Base64.
        let value_bytes = entry.value.len().div_ceil(3) * 4;
        if value_bytes > BATCH_BYTES && is_url_safe(&key) {
            return self.set_large_value(&key, entry).await;
        }
        self.add(&TxnOp::put(&key, &entry.value).with_flags(entry.flags))
            .await
    }

    pub(crate) async fn delete(&mut self, target: &RemoteStore, name: &str) -> Result<(), StepError> {
        let key = target.full_key(name);
        self.add(&TxnOp::delete(&key)).await
    }

    /// Writes a value that is too large for a transaction with a plain `PUT`. The check that this mirror
    /// still owns the target prefix is sent first as a separate request, so the two are not atomic.
    async fn set_large_value(&mut self, key: &str, entry: &KvEntry) -> Result<(), StepError> {
        let check = self.fenced_txn_body(None)?;
        send_txn(&self.client, check).await?;
        let path = format!("kv/{key}");
        let request = ApiRequest::put(&path, entry.value.clone()).with("flags", entry.flags.to_string());
        self.client.send(request).await?;
        Ok(())
    }

    async fn add(&mut self, op: &TxnOp) -> Result<(), StepError> {
        let full = self.batch.push(op).map_err(encoding_failed)?;
        self.send(full).await
    }

    /// Builds a transaction body: a `check-index` on the mirror's saved state, followed by the elements of the JSON array `ops`.
    fn fenced_txn_body(&self, ops: Option<&[u8]>) -> Result<Vec<u8>, StepError> {
        let check = TxnOp::check_index(&self.state_key, self.modify_index);
        let check = serde_json::to_vec(&[check]).map_err(encoding_failed)?;
        Ok(match ops {
            Some(ops) => [&check[..check.len() - 1], b",", &ops[1..]].concat(),
            None => check,
        })
    }

    async fn send(&mut self, ops: Option<Vec<u8>>) -> Result<(), StepError> {
        let Some(ops) = ops else { return Ok(()) };
        let body = self.fenced_txn_body(Some(&ops))?;
        if self.in_flight.len() == INFLIGHT_TXNS_MAX {
            self.wait_for_one().await?;
        }
        let client = self.client.clone();
        self.in_flight
            .spawn(async move { send_txn(&client, body).await.map(drop) });
        Ok(())
    }

    async fn wait_for_one(&mut self) -> Result<(), StepError> {
        if let Some(result) = self.in_flight.join_next().await {
            result.map_err(|error| StepError::Transient(error.to_string()))??;
        }
        Ok(())
    }

    /// Sends the pending batch and waits for all in-flight transactions.
    pub(crate) async fn drain(&mut self) -> Result<(), StepError> {
        let last = self.batch.take();
        self.send(last).await?;
        while !self.in_flight.is_empty() {
            self.wait_for_one().await?;
        }
        Ok(())
    }
}

fn takeover_error() -> StepError {
    StepError::Permanent(
        "Another mirror has taken over the target prefix or cut it over, so this mirror is stopping"
            .to_owned(),
    )
}

fn encoding_failed(error: impl std::fmt::Display) -> StepError {
    StepError::Permanent(error.to_string())
}

/// Sends a transaction to the target cluster. Its first operation must check or update the mirror's saved
/// state, because a failure of that operation is reported as a takeover by another mirror.
async fn send_txn(client: &Client, body: Vec<u8>) -> Result<ApiResponse, StepError> {
    let sent = timeout(RESPONSE_TIMEOUT, client.send(ApiRequest::put("txn", body))).await;
    match sent.map_err(|_| StepError::Transient("Transaction on the target timed out".to_owned()))? {
        // Require `Results` in the body, to detect a 200 response that came from an intermediate proxy
        // instead of the server. Check only the start of the body, because parsing all results would cost
        // more than the copy itself.
        Ok(response)
            if String::from_utf8_lossy(&response.body[..response.body.len().min(32)])
                .contains("\"Results\"") =>
        {
            Ok(response)
        }
        Ok(_) => Err(StepError::Transient(
            "The target's transaction response has no results".to_owned(),
        )),
        Err(ClientError::Status {
            status: StatusCode::CONFLICT,
            body,
        }) => {
            let errors: Option<Vec<TxnFailure>> =
                serde_json::from_str(&body)
                    .ok()
                    .and_then(|response: serde_json::Value| {
                        serde_json::from_value(response["Errors"].clone()).ok()
                    });
            match errors.unwrap_or_default().first() {
                Some(txn_error) if txn_error.position == 0 => Err(takeover_error()),
                Some(txn_error) => Err(StepError::Permanent(format!(
                    "The target rejected a key: {}",
                    txn_error.reason
                ))),
                None => Err(StepError::Permanent(format!(
                    "The target rejected a transaction: {body}"
                ))),
            }
        }
        Err(error) => Err(error.into()),
    }
}
