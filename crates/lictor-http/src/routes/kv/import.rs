//! Many keys from one body, in the form of `lictor kv export`: read as it comes, written in transactions.
//!
//! ```text
//! body ──pieces──> Objects ──one object at a time──> batch of sets ──full──> transaction ──> the next
//! ```
//! Only one batch is in memory, beside the pieces that wait. What was written before a failure stays, and the answer
//! says how much that is.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use hyper::StatusCode;
use lictor_proto::v1::{self, KvVerb, txn_op};
use lictor_proto::{Command, Objects, go};
use lictor_state::Outcome;
use serde::Deserialize;
use tokio::sync::mpsc;

use crate::answer::error::ApiError;
use crate::answer::reply::Reply;
use crate::request::acl::{Access, Resource};
use crate::request::body;
use crate::request::ctx::Ctx;

/// Pieces of the body that wait while a batch is written.
const PIECES_MAX: usize = 8;
/// Keys of one transaction.
const BATCH_KEYS: usize = 128;
/// Keys and values of one transaction, in bytes, beside its last one.
const BATCH_BYTES: usize = 256 * 1024;
/// What an object may have beside its value.
const OBJECT_SLACK_BYTES: usize = 128 * 1024;

/// One key of the array. Other members are left out, as the command line does it.
#[derive(Debug, Deserialize)]
struct Imported {
    #[serde(alias = "Key")]
    key: String,
    #[serde(default, alias = "Flags")]
    flags: u64,
    #[serde(default, alias = "Value")]
    value: Option<String>,
}

/// `PUT /v1/kv/PREFIX?import`: the prefix goes before each key.
pub(super) async fn put(mut ctx: Ctx) -> Result<Reply, ApiError> {
    ctx.check_datacenter()?;
    let Some(body) = ctx.take_body() else {
        return Err(ApiError::bad_request("Missing body\n"));
    };
    let (sender, pieces) = mpsc::channel(PIECES_MAX);
    let mut import = Import {
        ctx: &ctx,
        batch: Vec::new(),
        batch_bytes: 0,
        done: 0,
    };
    let pouring = body::pour(body, ctx.shared.limits.body_grace, ctx.route, sender);
    let (poured, written) = tokio::join!(pouring, import.write_all(pieces));
    // If the client broke off there is no end of the array either; why there is none says more.
    match poured.and(written) {
        Ok(()) => Ok(Reply::json_bytes(format!("{{\"Imported\":{}}}", import.done))),
        Err(error) => Err(error.prefixed(format_args!("Import failed after {} keys: ", import.done))),
    }
}

struct Import<'a> {
    ctx: &'a Ctx,
    batch: Vec<v1::TxnOp>,
    batch_bytes: usize,
    /// Keys that are written for good.
    done: usize,
}

impl Import<'_> {
    async fn write_all(&mut self, mut pieces: mpsc::Receiver<Bytes>) -> Result<(), ApiError> {
        let value_max_bytes = self.ctx.shared.limits.kv_value_max_bytes;
        let mut objects = Objects::new(value_max_bytes.div_ceil(3) * 4 + OBJECT_SLACK_BYTES);
        while let Some(piece) = pieces.recv().await {
            let mut rest = &piece[..];
            while let Some(object) = objects.next(&mut rest).map_err(ApiError::bad_request)? {
                self.add(&object)?;
                if self.batch.len() == BATCH_KEYS || self.batch_bytes >= BATCH_BYTES {
                    self.write_batch().await?;
                }
            }
        }
        objects.end().map_err(ApiError::bad_request)?;
        self.write_batch().await
    }

    fn add(&mut self, object: &[u8]) -> Result<(), ApiError> {
        let bad = |why: String| ApiError::bad_request(format!("{why}\n"));
        let imported: Imported = serde_json::from_slice(object).map_err(|error| bad(error.to_string()))?;
        let key = [self.ctx.param(), imported.key.as_bytes()].concat();
        let named = |why: &str| format!("key {}: {why}", go::quote(&key));
        if key.is_empty() {
            return Err(bad("key must not be empty".to_owned()));
        }
        let value = imported.value.unwrap_or_default();
        let value = go::decode_base64(&value, |text| STANDARD.decode(text));
        let value = value.map_err(|error| bad(named(&error.to_string())))?;
        let limit_bytes = self.ctx.shared.limits.kv_value_max_bytes;
        if value.len() > limit_bytes {
            let why = format!(
                "value of {} bytes exceeds kv_max_value_size ({limit_bytes} bytes)",
                value.len()
            );
            return Err(ApiError::too_large(format!("{}\n", named(&why))));
        }
        self.ctx.authorize(Resource::Key(&key), Access::Write)?;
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
        if self.batch.is_empty() {
            return Ok(());
        }
        self.batch_bytes = 0;
        let ops = std::mem::take(&mut self.batch);
        // The body may have taken a while.
        self.ctx.reader().refresh()?;
        for op in &ops {
            if let Some(txn_op::Op::Kv(op)) = &op.op {
                self.ctx.authorize(Resource::Key(&op.key), Access::Write)?;
            }
        }
        let count = ops.len();
        let txn = v1::Txn {
            ops,
            checked_at: 0,
            author: None,
        };
        let command = self.ctx.signed(Command::Txn(txn));
        match self.ctx.shared.node.propose(command).await? {
            Outcome::Txn(outcome) if outcome.errors.is_empty() => {
                self.done += count;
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
