//! Stores the writes of a rollback or a sync, groups them into transactions and sends them with check-and-set.

use std::fmt::Display;
use std::io::{self, BufRead as _, BufReader, Seek as _, Write as _};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::StatusCode;
use lictor_client::{ApiRequest, Client, ClientError, KvEntry, TxnFailure};
use lictor_kv_diff::{Difference, TxnBatch, is_url_safe};
use lictor_proto::limits::{KV_VALUE_MAX_BYTES, TXN_BODY_MAX_BYTES, TXN_OPS_MAX};
use serde::{Deserialize, Serialize};
use tempfile::SpooledTempFile;

use crate::commands::kv::{count, printable, progress_bar};
use crate::commands::{CommandError, CommandResult, Ui};

/// A larger plan moves from memory to an unnamed temporary file, which only its owner can read.
const MEMORY_MAX_BYTES: usize = 16 * 1024 * 1024;

/// One operation, in the format of `/v1/txn`.
#[derive(Debug, Serialize, Deserialize)]
struct Operation {
    #[serde(rename = "KV")]
    kv: KvOperation,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct KvOperation {
    verb: Verb,
    key: String,
    /// The value in Base64.
    value: String,
    flags: u64,
    /// The `ModifyIndex` that the key must have, or 0 if the key must not exist.
    index: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Verb {
    Cas,
    DeleteCas,
}

impl From<&Difference> for Operation {
    fn from(difference: &Difference) -> Self {
        let wanted = difference.wanted();
        let kv = KvOperation {
            verb: wanted.map_or(Verb::DeleteCas, |_| Verb::Cas),
            key: difference.key().to_owned(),
            value: wanted.map(KvEntry::base64).unwrap_or_default(),
            flags: wanted.map_or(0, |entry| entry.flags),
            index: difference.current().map_or(0, |entry| entry.modify_index),
        };
        Self { kv }
    }
}

/// The words with which messages refer to a command.
#[derive(Debug, Clone, Copy)]
pub(super) struct Wording {
    /// Such as "rollback".
    pub(super) noun: &'static str,
    /// Such as "rolled back".
    pub(super) participle: &'static str,
}

/// Writes that are grouped within the default limits of a transaction.
#[derive(Debug)]
pub(super) struct Plan {
    wording: Wording,
    /// The planned requests, one per line, except for the last one. `None` in a dry run, which only counts them.
    file: Option<SpooledTempFile>,
    full_requests: usize,
    last_request: TxnBatch,
    /// The entry with the largest value, if that exceeds the default limit of servers.
    oversized: Option<KvEntry>,
    pub(super) writes: usize,
    pub(super) deletes: usize,
}

impl Plan {
    pub(super) fn new(wording: Wording, is_dry_run: bool) -> Self {
        Self {
            wording,
            file: (!is_dry_run).then(|| SpooledTempFile::new(MEMORY_MAX_BYTES)),
            full_requests: 0,
            last_request: TxnBatch::new(TXN_OPS_MAX, TXN_BODY_MAX_BYTES),
            oversized: None,
            writes: 0,
            deletes: 0,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.writes + self.deletes == 0
    }

    /// Adds the write that removes `difference`.
    pub(super) fn push(&mut self, difference: &Difference) -> CommandResult {
        let operation = Operation::from(difference);
        match operation.kv.verb {
            Verb::Cas => self.writes += 1,
            Verb::DeleteCas => self.deletes += 1,
        }
        let largest_bytes = self
            .oversized
            .as_ref()
            .map_or(KV_VALUE_MAX_BYTES, |entry| entry.value.len());
        if let Some(entry) = difference
            .wanted()
            .filter(|entry| entry.value.len() > largest_bytes)
        {
            self.oversized = Some(entry.clone());
        }
        let full = self.last_request.push(&operation).map_err(file_failed)?;
        self.full_requests += usize::from(full.is_some());
        self.store(full)
    }

    fn store(&mut self, request: Option<Vec<u8>>) -> CommandResult {
        match (&mut self.file, request) {
            (Some(file), Some(mut line)) => {
                line.push(b'\n');
                file.write_all(&line).map_err(file_failed)
            }
            _ => Ok(()),
        }
    }

    /// Warns if the plan exceeds the default limits of a value or a transaction.
    pub(super) fn warn_about_limits(&self, ui: &mut Ui<'_>) -> CommandResult {
        if let Some(KvEntry { key, value, .. }) = &self.oversized {
            ui.warn(format_args!(
                "Warning: {} has {} bytes, which servers refuse unless limits.kv_max_value_size is raised.",
                printable(key),
                value.len()
            ))?;
        }
        if self.full_requests > 0 {
            ui.warn(format_args!(
                "Warning: The {} is not atomic, because it needs {} transactions. Other clients can see its intermediate states.",
                self.wording.noun,
                self.full_requests + 1
            ))?;
        }
        Ok(())
    }

    /// Sends the requests in the order of their keys, and stops at the first one that fails.
    pub(super) async fn apply(mut self, client: &Client, ui: &mut Ui<'_>) -> CommandResult {
        let last = self.last_request.take();
        self.store(last)?;
        let Some(mut file) = self.file else { return Ok(()) };
        file.rewind().map_err(file_failed)?;
        let mut progress = Progress {
            wording: self.wording,
            written: 0,
            total: self.writes + self.deletes,
            last_key: String::new(),
            may_be_atomic: self.full_requests == 0,
        };
        // Test whether the server accepts the largest value before writing anything. If it refused the value halfway
        // through, the keys would stay partly written, and every rerun would fail there too. No key has the index
        // `u64::MAX`, so this check-and-set writes nothing.
        if let Some(entry) = self.oversized.filter(|entry| is_url_safe(&entry.key)) {
            let probe = client.check_and_set(&entry.key, u64::MAX, entry.value).await;
            probe.map_err(|error| progress.stopped(format_args!("{}: {error}", printable(&entry.key))))?;
        }
        let bar = progress_bar(ui, Some(progress.total), "keys");
        for line in BufReader::new(file).lines() {
            let operations = line
                .and_then(|line| serde_json::from_str::<Vec<_>>(&line).map_err(io::Error::from))
                .map_err(|error| {
                    progress.stopped(format_args!("failed to read its temporary file: {error}"))
                })?;
            send_all(&operations, client, &mut progress, ui).await?;
            bar.set_position(progress.written as u64);
        }
        bar.finish_and_clear();
        Ok(())
    }
}

fn file_failed(error: impl Display) -> CommandError {
    CommandError::error(format_args!(
        "Failed to store the writes in a temporary file: {error}. Nothing was written. Set TMPDIR to a \
         directory with enough free space."
    ))
}

/// The writes that have committed.
struct Progress {
    wording: Wording,
    written: usize,
    total: usize,
    last_key: String,
    /// Whether the user still expects a single transaction.
    may_be_atomic: bool,
}

impl Progress {
    fn stopped(&self, reason: impl Display) -> CommandError {
        let Wording { noun, participle } = self.wording;
        let state = match self.written {
            0 => format!("No key was {participle} before that."),
            written => format!(
                "Before that, it {participle} {written} of {}, up to and including {}.",
                count(self.total, "key"),
                printable(&self.last_key)
            ),
        };
        CommandError::error(format_args!("The {noun} stopped: {reason}\n{state}"))
    }
}

/// Sends `operations` as one request, or as several if the server's limits are lower than the defaults.
async fn send_all(
    mut operations: &[Operation],
    client: &Client,
    progress: &mut Progress,
    ui: &mut Ui<'_>,
) -> CommandResult {
    let mut batch_len = operations.len();
    while let Some(batch) = operations.chunks(batch_len.max(1)).next() {
        match send(batch, client).await {
            Ok(()) => {
                progress.written += batch.len();
                progress.last_key.clone_from(&batch[batch.len() - 1].kv.key);
                operations = &operations[batch.len()..];
            }
            Err(Failure::Request(error)) if is_too_large(&error) && batch.len() > 1 => {
                batch_len = batch.len() / 2;
                if std::mem::take(&mut progress.may_be_atomic) {
                    ui.warn(format_args!(
                        "Warning: The {} is not atomic, because it exceeds the server's limits for one \
                         transaction. Other clients can see its intermediate states.",
                        progress.wording.noun
                    ))?;
                }
            }
            Err(failure) => return Err(progress.stopped(failure)),
        }
    }
    Ok(())
}

/// The reason why a request did not commit, or may not have.
#[derive(Debug, thiserror::Error)]
enum Failure {
    /// The server rejected these operations, each described by one line.
    #[error("the server rejected a request, and applied none of its writes.\n{}", .0.join("\n"))]
    Rejected(Vec<String>),
    #[error("{0}{note}", note = if .0.is_retryable() { "\nThe failed request may have been applied." } else { "" })]
    Request(ClientError),
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct TxnErrors {
    errors: Vec<TxnFailure>,
}

/// Sends one atomic request. A single value that is too large for a transaction, which encodes it in Base64, is
/// written with a plain check-and-set.
async fn send(batch: &[Operation], client: &Client) -> Result<(), Failure> {
    let body = serde_json::to_vec(batch).map_err(invalid)?;
    let single_write = match batch {
        // A plain PUT has the key in its URL, so it cannot write a key such as `app/../other`, which the server would normalize.
        [Operation { kv }] if kv.verb == Verb::Cas && is_url_safe(&kv.key) => Some(kv),
        _ => None,
    };
    if let Some(write) = single_write.filter(|_| body.len() > TXN_BODY_MAX_BYTES) {
        return put(write, client).await;
    }
    match (client.send(ApiRequest::put("txn", body)).await, single_write) {
        (Ok(_), _) => Ok(()),
        (Err(error), Some(write)) if is_too_large(&error) => put(write, client).await,
        (Err(ClientError::Status { status, body }), _) if status == StatusCode::CONFLICT => {
            let TxnErrors { errors } = serde_json::from_str(&body).map_err(invalid)?;
            let describe = |error: TxnFailure| match batch.get(error.position) {
                Some(Operation { kv }) if error.reason.ends_with("index is stale") => conflict(kv),
                Some(Operation { kv }) => format!("  {}: {}", printable(&kv.key), error.reason),
                None => format!("  {}", error.reason),
            };
            Err(Failure::Rejected(errors.into_iter().map(describe).collect()))
        }
        (Err(error), _) => Err(Failure::Request(error)),
    }
}

async fn put(write: &KvOperation, client: &Client) -> Result<(), Failure> {
    let path = format!("kv/{}", write.key);
    let request = ApiRequest::put(&path, STANDARD.decode(&write.value).map_err(invalid)?)
        .with("cas", write.index.to_string())
        .with("flags", write.flags.to_string());
    match client.send(request).await {
        Ok(response) if response.is_true() => Ok(()),
        Ok(_) => Err(Failure::Rejected(vec![conflict(write)])),
        Err(error) if error.is_retryable() => Err(Failure::Request(error)),
        Err(error) => Err(Failure::Rejected(vec![format!(
            "  {}: {error}",
            printable(&write.key)
        )])),
    }
}

fn conflict(operation: &KvOperation) -> String {
    let change = if operation.index == 0 {
        "created"
    } else {
        "modified, locked or deleted"
    };
    format!(
        "  {}: conflict: the key was {change} after it was read",
        printable(&operation.key)
    )
}

fn is_too_large(error: &ClientError) -> bool {
    matches!(error, ClientError::Status { status, .. } if *status == StatusCode::PAYLOAD_TOO_LARGE)
}

fn invalid(error: impl Display) -> Failure {
    Failure::Request(ClientError::InvalidResponse(error.to_string()))
}
