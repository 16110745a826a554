//! Stores the writes of a rollback, groups them into transactions and sends them with check-and-set.

use std::fmt::Display;
use std::io::{self, BufRead as _, BufReader, Seek as _, Write as _};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::StatusCode;
use lictor_client::{ApiRequest, Client, ClientError};
use lictor_proto::limits::{TXN_BODY_MAX_BYTES, TXN_OPS_MAX};
use serde::{Deserialize, Serialize};
use tempfile::SpooledTempFile;

use super::comparison::Difference;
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

impl From<Difference> for Operation {
    fn from(difference: Difference) -> Self {
        let (verb, index, entry) = match difference {
            Difference::Deleted(target) => (Verb::Cas, 0, target),
            Difference::Modified { target, current } => (Verb::Cas, current.modify_index, target),
            Difference::Created(current) => (Verb::DeleteCas, current.modify_index, current),
        };
        let value = if verb == Verb::Cas {
            entry.base64()
        } else {
            String::new()
        };
        let kv = KvOperation {
            verb,
            key: entry.key,
            value,
            flags: entry.flags,
            index,
        };
        Self { kv }
    }
}

/// The writes of a rollback, grouped within the default limits of a transaction.
#[derive(Debug)]
pub(super) struct Plan {
    /// One line for each request, with its operations separated by commas. A dry run only counts, and has no file.
    file: Option<SpooledTempFile>,
    requests: usize,
    /// The number of operations in the last request, and the size of its body.
    last_operations: usize,
    last_bytes: usize,
    restores: usize,
    deletes: usize,
}

impl Plan {
    pub(super) fn new(is_dry_run: bool) -> Self {
        Self {
            file: (!is_dry_run).then(|| SpooledTempFile::new(MEMORY_MAX_BYTES)),
            requests: 0,
            last_operations: 0,
            last_bytes: 0,
            restores: 0,
            deletes: 0,
        }
    }

    /// Returns the number of requests, each of which is atomic.
    pub(super) fn requests(&self) -> usize {
        self.requests
    }

    pub(super) fn restores(&self) -> usize {
        self.restores
    }

    pub(super) fn deletes(&self) -> usize {
        self.deletes
    }

    /// Adds the write that undoes `difference`.
    pub(super) fn push(&mut self, difference: Difference) -> CommandResult {
        let operation = Operation::from(difference);
        match operation.kv.verb {
            Verb::Cas => self.restores += 1,
            Verb::DeleteCas => self.deletes += 1,
        }
        let json = serde_json::to_vec(&operation).map_err(file_failed)?;
        // Each operation is followed by a comma or by the closing bracket.
        let bytes = json.len() + 1;
        let fits = self.last_operations < TXN_OPS_MAX && self.last_bytes + bytes <= TXN_BODY_MAX_BYTES;
        let separator = match self.requests {
            0 => "",
            _ if fits => ",",
            _ => "\n",
        };
        if separator != "," {
            self.requests += 1;
            (self.last_operations, self.last_bytes) = (0, "[".len());
        }
        self.last_operations += 1;
        self.last_bytes += bytes;
        match &mut self.file {
            Some(file) => file
                .write_all(&[separator.as_bytes(), &json].concat())
                .map_err(file_failed),
            None => Ok(()),
        }
    }

    /// Sends the requests in the order of their keys, and stops at the first one that fails.
    pub(super) async fn apply(self, client: &Client, ui: &mut Ui<'_>) -> CommandResult {
        let Some(mut file) = self.file else { return Ok(()) };
        file.rewind().map_err(file_failed)?;
        let mut progress = Progress {
            written: 0,
            total: self.restores + self.deletes,
            last_key: String::new(),
            may_be_atomic: self.requests == 1,
        };
        let bar = progress_bar(ui, Some(progress.total), "keys");
        for line in BufReader::new(file).lines() {
            let operations = line
                .and_then(|line| {
                    serde_json::from_str::<Vec<_>>(&format!("[{line}]")).map_err(io::Error::from)
                })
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
        "Failed to store the rollback's writes in a temporary file: {error}. Nothing was written. Set TMPDIR to a \
         directory with enough free space."
    ))
}

/// The writes that have committed.
struct Progress {
    written: usize,
    total: usize,
    last_key: String,
    /// Whether the user still expects a single transaction.
    may_be_atomic: bool,
}

impl Progress {
    fn stopped(&self, reason: impl Display) -> CommandError {
        let state = match self.written {
            0 => "No key was rolled back before that.".to_owned(),
            written => format!(
                "Before that, it rolled back {written} of {}, up to and including {}.",
                count(self.total, "key"),
                printable(&self.last_key)
            ),
        };
        CommandError::error(format_args!("The rollback stopped: {reason}\n{state}"))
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
                    ui.warn(
                        "Warning: The rollback is not atomic, because it exceeds the server's limits for one \
                         transaction. Other clients can see its intermediate states.",
                    )?;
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
    #[error("the server rejected a transaction, and applied none of its writes.\n{}", .0.join("\n"))]
    Rejected(Vec<String>),
    #[error("{0}{note}", note = if .0.is_retryable() { "\nThe failed request may have been applied." } else { "" })]
    Request(ClientError),
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct TxnErrors {
    errors: Vec<TxnError>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct TxnError {
    op_index: usize,
    what: String,
}

/// Sends one atomic request. A single value that is too large for a transaction, which encodes it in Base64, is
/// written with a plain check-and-set.
async fn send(batch: &[Operation], client: &Client) -> Result<(), Failure> {
    let body = serde_json::to_vec(batch).map_err(invalid)?;
    let single_write = match batch {
        [Operation { kv }] if kv.verb == Verb::Cas => Some(kv),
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
            let describe = |error: TxnError| match batch.get(error.op_index) {
                Some(Operation { kv }) if error.what.ends_with("index is stale") => conflict(kv),
                Some(Operation { kv }) => format!("  {}: {}", printable(&kv.key), error.what),
                None => format!("  {}", error.what),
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
        "  {}: conflict: the key was {change} after the rollback started",
        printable(&operation.key)
    )
}

fn is_too_large(error: &ClientError) -> bool {
    matches!(error, ClientError::Status { status, .. } if *status == StatusCode::PAYLOAD_TOO_LARGE)
}

fn invalid(error: impl Display) -> Failure {
    Failure::Request(ClientError::InvalidResponse(error.to_string()))
}

#[cfg(test)]
mod tests {
    use lictor_client::KvEntry;

    use super::*;

    /// Returns the number of operations and the body size of each request for keys that are longer by these lengths.
    fn requests(extra_lens: &[usize]) -> Vec<(usize, usize)> {
        let mut plan = Plan::new(false);
        for len in extra_lens {
            let entry = KvEntry {
                key: format!("a\nb{}", "A".repeat(*len)),
                ..KvEntry::default()
            };
            plan.push(Difference::Deleted(entry))
                .expect("the plan should fit in memory");
        }
        let mut file = plan.file.expect("a plan that is no dry run should have a file");
        file.rewind().expect("failed to rewind the plan");
        let lines = BufReader::new(file).lines().map_while(Result::ok);
        let requests: Vec<_> = lines
            .map(|line| (line.matches("KV").count(), line.len() + 2))
            .collect();
        assert_eq!(requests.len(), plan.requests);
        requests
    }

    #[test]
    fn a_request_is_filled_exactly_to_the_limits_of_a_transaction() {
        let counts = |lens: &[usize]| -> Vec<_> { requests(lens).iter().map(|request| request.0).collect() };
        let free_bytes = TXN_BODY_MAX_BYTES - requests(&[0, 0])[0].1;

        assert_eq!(counts(&[0; TXN_OPS_MAX]), [TXN_OPS_MAX]);
        assert_eq!(counts(&[0; TXN_OPS_MAX + 1]), [TXN_OPS_MAX, 1]);
        assert_eq!(requests(&[0, free_bytes]), [(2, TXN_BODY_MAX_BYTES)]);
        assert_eq!(counts(&[0, free_bytes + 1]), [1, 1]);
        assert_eq!(counts(&[0, TXN_BODY_MAX_BYTES, 0, 0]), [1, 1, 2]);
    }
}
