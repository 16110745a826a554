//! The `?import` extension: streams a body in the format of `lictor kv export` and writes its keys in
//! transactions.
//!
//! ```text
//! body ──chunks──> JSON array splitter ──one object at a time──> batch of sets ──full──> transaction ──> next batch
//! ```
//! Memory use is bounded by one batch plus the queued chunks. The import is not atomic: batches written
//! before a failure remain, and the error reports the number of keys written.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use hyper::StatusCode;
use lictor_proto::v1::{self, KvVerb, txn_op};
use lictor_proto::{Command, JsonArraySplitter, JsonSplitError, go_compat};
use lictor_state::Outcome;
use serde::Deserialize;
use tokio::sync::mpsc;

use crate::request::acl::{Permit, Resource};
use crate::request::body;
use crate::request::context::RequestContext;
use crate::response::error::ApiError;
use crate::response::reply::Reply;

/// Maximum number of body chunks queued while a batch is written.
const CHUNKS_MAX: usize = 8;
/// Maximum number of keys in one transaction.
const BATCH_KEYS: usize = 128;
/// A batch is written once its keys and values reach this size in bytes.
const BATCH_BYTES: usize = 256 * 1024;
/// Maximum size of an imported JSON object apart from its value (the key, flags and JSON syntax), in bytes.
const OBJECT_SLACK_BYTES: usize = 128 * 1024;

/// One element of the imported array. Unknown fields are ignored, as by `lictor kv import`.
#[derive(Debug, Deserialize)]
struct ImportEntry {
    #[serde(alias = "Key")]
    key: String,
    #[serde(default, alias = "Flags")]
    flags: u64,
    #[serde(default, alias = "Value")]
    value: Option<String>,
}

/// Handles `PUT /v1/kv/PREFIX?import`. The prefix is prepended to every key.
pub(super) async fn put(mut ctx: RequestContext) -> Result<Reply, ApiError> {
    let Some(body) = ctx.take_body() else {
        return Err(ApiError::bad_request("Missing body\n"));
    };
    let (sender, chunks) = mpsc::channel(CHUNKS_MAX);
    let mut import = Import {
        ctx: &ctx,
        batch: Vec::new(),
        permit: None,
        batch_bytes: 0,
        imported_count: 0,
    };
    let receiving = body::stream_to(body, ctx.api.limits.body_grace, ctx.route.body, sender);
    let (received, written) = tokio::join!(receiving, import.write_all(chunks));
    // If the client disconnects, both receiving the body and parsing the truncated JSON array fail. Report
    // the receive error, which is the root cause.
    match received.and(written) {
        Ok(()) => Ok(Reply::json_bytes(format!(
            "{{\"Imported\":{}}}",
            import.imported_count
        ))),
        Err(error) => Err(error.prefixed(format_args!(
            "Import failed after {} keys: ",
            import.imported_count
        ))),
    }
}

struct Import<'a> {
    ctx: &'a RequestContext,
    batch: Vec<v1::TxnOp>,
    /// The permit for all keys in `batch`, or `None` while it is empty.
    permit: Option<Permit>,
    batch_bytes: usize,
    /// Number of keys committed so far.
    imported_count: usize,
}

impl Import<'_> {
    async fn write_all(&mut self, mut chunks: mpsc::Receiver<Bytes>) -> Result<(), ApiError> {
        let value_max_bytes = self.ctx.size_limits().value_bytes;
        let malformed = |error: JsonSplitError| ApiError::bad_request(format!("{error}\n"));
        let mut objects = JsonArraySplitter::new(value_max_bytes.div_ceil(3) * 4 + OBJECT_SLACK_BYTES);
        while let Some(chunk) = chunks.recv().await {
            let mut rest = &chunk[..];
            while let Some(object) = objects.next(&mut rest).map_err(malformed)? {
                self.add(&object)?;
                if self.batch.len() == BATCH_KEYS || self.batch_bytes >= BATCH_BYTES {
                    self.write_batch().await?;
                }
            }
        }
        objects.finish().map_err(malformed)?;
        self.write_batch().await
    }

    fn add(&mut self, object: &[u8]) -> Result<(), ApiError> {
        let bad = |cause: String| ApiError::bad_request(format!("{cause}\n"));
        let imported: ImportEntry = serde_json::from_slice(object).map_err(|error| bad(error.to_string()))?;
        let key = [self.ctx.param(), imported.key.as_bytes()].concat();
        let with_key = |cause: &str| format!("key {}: {cause}", go_compat::quote(&key));
        if key.is_empty() {
            return Err(bad("key must not be empty".to_owned()));
        }
        let value = imported.value.unwrap_or_default();
        let value = go_compat::decode_base64(&value, |text| STANDARD.decode(text));
        let value = value.map_err(|error| bad(with_key(&error.to_string())))?;
        let limit_bytes = self.ctx.size_limits().value_bytes;
        if value.len() > limit_bytes {
            let cause = format!(
                "value of {} bytes exceeds kv_max_value_size ({limit_bytes} bytes)",
                value.len()
            );
            return Err(ApiError::too_large(format!("{}\n", with_key(&cause))));
        }
        self.ctx.permit(Resource::Key(&key))?.add_to(&mut self.permit);
        self.batch_bytes += key.len() + value.len();
        let op = v1::KvTxnOp {
            verb: KvVerb::Set.into(),
            key: key.into(),
            value: value.into(),
            flags: imported.flags,
            ..v1::KvTxnOp::default()
        };
        self.batch.push(v1::TxnOp {
            op: Some(txn_op::Op::Kv(op)),
        });
        Ok(())
    }

    async fn write_batch(&mut self) -> Result<(), ApiError> {
        let Some(permit) = self.permit.take() else {
            return Ok(());
        };
        self.batch_bytes = 0;
        let ops = std::mem::take(&mut self.batch);
        let count = ops.len();
        let txn = v1::Txn {
            ops,
            checked_at: 0,
            author: None,
            hidden_keys: Vec::new(),
            no_history: false,
        };
        let command = self.ctx.with_author(Command::Txn(txn));
        match self.ctx.api.node.propose(&permit, command).await?? {
            Outcome::Txn(outcome) if outcome.errors.is_empty() => {
                self.imported_count += count;
                Ok(())
            }
            outcome => {
                tracing::error!(?outcome, "failed to apply KV import transaction");
                Err(ApiError::new(
                    StatusCode::INTERNAL_SERVER_ERROR,
                    "unexpected outcome",
                ))
            }
        }
    }
}
