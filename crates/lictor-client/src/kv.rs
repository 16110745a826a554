//! Entries of the KV store.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;

/// A KV entry as returned by the HTTP API.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct KvEntry {
    /// The full key.
    pub key: String,
    /// The value in Base64, or `None` if it is empty.
    #[serde(default)]
    pub value: Option<String>,
    /// An opaque number that the writer attached to the entry.
    pub flags: u64,
    /// The number of times that the key has been locked.
    pub lock_index: u64,
    /// The index at which the key was created.
    pub create_index: u64,
    /// The index at which the key was last modified.
    pub modify_index: u64,
    /// The ID of the session that holds the lock, or an empty string.
    #[serde(default)]
    pub session: String,
    /// The key's TTL as a Go duration. Only reads with `?explain` return it.
    #[serde(rename = "TTL")]
    pub ttl: Option<String>,
    /// Whether this earlier version of the key had a TTL. Only reads with `?explain` return it.
    #[serde(default, rename = "HadTTL")]
    pub had_ttl: bool,
    /// The fencing token of the lock's holder. Only reads with `?explain` return it.
    pub fencing_token: Option<u64>,
}

impl KvEntry {
    /// Decodes the Base64 value into bytes.
    ///
    /// # Errors
    ///
    /// Returns an error if the server sent invalid Base64.
    pub fn bytes(&self) -> Result<Vec<u8>, DecodeValueError> {
        STANDARD
            .decode(self.value.as_deref().unwrap_or_default())
            .map_err(|cause| DecodeValueError {
                key: self.key.clone(),
                cause,
            })
    }

    /// Returns the value in Base64, as received from the server.
    pub fn base64(&self) -> &str {
        self.value.as_deref().unwrap_or_default()
    }
}

/// The value of a KV entry is not valid Base64.
#[derive(Debug, thiserror::Error)]
#[error("Error decoding the value of {key}: {cause}")]
pub struct DecodeValueError {
    key: String,
    cause: base64::DecodeError,
}

/// Strips one leading slash. Keys cannot start with a slash, but users often write them like absolute paths.
pub fn strip_leading_slash(key: &str) -> &str {
    key.strip_prefix('/').unwrap_or(key)
}
