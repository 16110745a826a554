//! Transactions, which apply several operations on keys atomically.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::StatusCode;
use serde::{Deserialize, Serialize};

use crate::{ApiRequest, Client, ClientError, KvEntry};

/// One operation of a [transaction](Client::txn). It serializes to the format of `/v1/txn`.
#[derive(Debug, Clone, Serialize)]
pub struct TxnOp {
    #[serde(rename = "KV")]
    kv: KvOp,
}

#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct KvOp {
    verb: &'static str,
    key: String,
    /// The value in Base64.
    value: String,
    flags: u64,
    index: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    session: String,
}

impl TxnOp {
    /// Reads a key, and fails if it does not exist.
    pub fn get(key: &str) -> Self {
        Self::new("get", key, b"", 0)
    }

    /// Writes a key.
    pub fn put(key: &str, value: impl AsRef<[u8]>) -> Self {
        Self::new("set", key, value.as_ref(), 0)
    }

    /// Writes a key, and fails unless it had this [`KvEntry::modify_index`]. With 0, the key must not exist.
    pub fn check_and_set(key: &str, modify_index: u64, value: impl AsRef<[u8]>) -> Self {
        Self::new("cas", key, value.as_ref(), modify_index)
    }

    /// Deletes a key, if it exists.
    pub fn delete(key: &str) -> Self {
        Self::new("delete", key, b"", 0)
    }

    /// Deletes a key, and fails if it has another [`KvEntry::modify_index`].
    pub fn check_and_delete(key: &str, modify_index: u64) -> Self {
        Self::new("delete-cas", key, b"", modify_index)
    }

    /// Deletes all keys that start with `prefix`.
    pub fn delete_prefix(prefix: &str) -> Self {
        Self::new("delete-tree", prefix, b"", 0)
    }

    /// Fails unless the key has this [`KvEntry::modify_index`].
    pub fn check_index(key: &str, modify_index: u64) -> Self {
        Self::new("check-index", key, b"", modify_index)
    }

    /// Fails if the key exists.
    pub fn check_absent(key: &str) -> Self {
        Self::new("check-not-exists", key, b"", 0)
    }

    /// Fails unless the session with this ID holds the key.
    pub fn check_session(key: &str, session: &str) -> Self {
        Self::new("check-session", key, b"", 0).with_session(session)
    }

    /// Writes a key and acquires it for the session with this ID. Fails if another session holds it.
    pub fn lock(key: &str, session: &str, value: impl AsRef<[u8]>) -> Self {
        Self::new("lock", key, value.as_ref(), 0).with_session(session)
    }

    /// Sets the [`KvEntry::flags`] that a write stores.
    #[must_use]
    pub fn with_flags(mut self, flags: u64) -> Self {
        self.kv.flags = flags;
        self
    }

    fn new(verb: &'static str, key: &str, value: &[u8], index: u64) -> Self {
        let kv = KvOp {
            verb,
            key: key.to_owned(),
            value: STANDARD.encode(value),
            index,
            ..KvOp::default()
        };
        Self { kv }
    }

    fn with_session(mut self, session: &str) -> Self {
        session.clone_into(&mut self.kv.session);
        self
    }
}

/// The result of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use = "the transaction may have been rolled back"]
pub enum TxnOutcome {
    /// All operations were applied. Holds an entry for each read, write and check of an existing key. Only the entries
    /// of reads include the value.
    Committed(Vec<KvEntry>),
    /// No operation was applied, because these failed.
    RolledBack(Vec<TxnFailure>),
}

impl TxnOutcome {
    /// Returns whether the operations were applied.
    pub fn is_committed(&self) -> bool {
        matches!(self, Self::Committed(_))
    }
}

/// An operation that made its transaction fail.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct TxnFailure {
    /// The operation's position, from 0.
    #[serde(rename = "OpIndex")]
    pub position: usize,
    /// The server's explanation.
    #[serde(rename = "What")]
    pub reason: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct TxnResponse {
    results: Option<Vec<TxnResult>>,
    errors: Option<Vec<TxnFailure>>,
}

#[derive(Debug, Deserialize)]
struct TxnResult {
    #[serde(rename = "KV")]
    kv: KvEntry,
}

impl Client {
    /// Applies all operations in order, or none. Every version of Consul accepts 64 operations, and 512 KiB of JSON.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Self::send`]. An operation that fails is not an error.
    pub async fn txn(&self, operations: &[TxnOp]) -> Result<TxnOutcome, ClientError> {
        let invalid = |error: serde_json::Error| ClientError::InvalidResponse(error.to_string());
        let request = ApiRequest::put("txn", serde_json::to_vec(operations).map_err(invalid)?);
        match self.fetch::<TxnResponse>(request).await {
            Ok(response) => {
                let results = response.results.unwrap_or_default().into_iter();
                Ok(TxnOutcome::Committed(results.map(|result| result.kv).collect()))
            }
            Err(ClientError::Status { status, body }) if status == StatusCode::CONFLICT => {
                let response: TxnResponse = serde_json::from_str(&body).map_err(invalid)?;
                Ok(TxnOutcome::RolledBack(response.errors.unwrap_or_default()))
            }
            Err(error) => Err(error),
        }
    }
}
