//! Reads and writes of keys.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize};

use crate::{ApiRequest, ApiResponse, Client, ClientError};

/// A key with its value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct KvEntry {
    /// The full key.
    pub key: String,
    /// The value. Servers accept up to 512 KiB by default.
    #[serde(default, deserialize_with = "from_base64")]
    pub value: Bytes,
    /// An opaque number that the writer attached to the entry.
    pub flags: u64,
    /// The number of times that the key has been locked. It starts again if the key is deleted, so it is no fencing token.
    pub lock_index: u64,
    /// The index at which the key was created.
    pub create_index: u64,
    /// The index at which the key was last modified.
    pub modify_index: u64,
    /// The ID of the session that holds the lock.
    #[serde(default, deserialize_with = "non_empty")]
    pub session: Option<String>,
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
    /// Deserializes the value as JSON.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::InvalidResponse`], with the key's name, if the value does not have the shape of `T`.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, ClientError> {
        serde_json::from_slice(&self.value)
            .map_err(|error| ClientError::InvalidResponse(format!("invalid value of {}: {error}", self.key)))
    }

    /// Returns whether the key belongs to a [`Semaphore`](crate::Semaphore). This includes the key that lists the
    /// holders, which is in use although no session holds it.
    pub fn is_semaphore(&self) -> bool {
        self.flags == crate::lock::semaphore::SEMAPHORE_FLAGS
    }

    /// Returns the value in Base64.
    pub fn base64(&self) -> String {
        STANDARD.encode(&self.value)
    }
}

impl ApiResponse {
    /// Returns the entries in the response to a read of keys. There are none if its status is 404.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::InvalidResponse`] if the body is not a list of entries.
    pub fn entries(&self) -> Result<Vec<KvEntry>, ClientError> {
        if self.status.is_success() {
            self.json()
        } else {
            Ok(Vec::new())
        }
    }
}

/// Methods for keys. Each returns the errors of [`Client::send`]. After a failed write, see [`ClientError::is_outcome_unknown`].
impl Client {
    /// Reads a key. Returns `None` if it does not exist.
    pub async fn get(&self, key: &str) -> Result<Option<KvEntry>, ClientError> {
        Ok(self.send(ApiRequest::get(&path(key))).await?.entries()?.pop())
    }

    /// Reads a key, and deserializes its value as JSON. Returns `None` if it does not exist.
    pub async fn get_json<T: DeserializeOwned>(&self, key: &str) -> Result<Option<T>, ClientError> {
        self.get(key).await?.as_ref().map(KvEntry::json).transpose()
    }

    /// Reads the keys that start with `prefix` and that the token may read, in ascending order.
    pub async fn list(&self, prefix: &str) -> Result<Vec<KvEntry>, ClientError> {
        self.send(ApiRequest::get(&path(prefix)).with("recurse", ""))
            .await?
            .entries()
    }

    /// Writes a key.
    pub async fn put(&self, key: &str, value: impl Into<Bytes>) -> Result<(), ClientError> {
        self.send(ApiRequest::put(&path(key), value)).await.map(drop)
    }

    /// Writes a key with `value` serialized as JSON.
    pub async fn put_json<T: Serialize + Sync>(&self, key: &str, value: &T) -> Result<(), ClientError> {
        let value = serde_json::to_vec(value)
            .map_err(|error| ClientError::Setup(format!("invalid value for {key}: {error}")))?;
        self.put(key, value).await
    }

    /// Writes a key only if its [`KvEntry::modify_index`] is `modify_index`, where 0 means that the key must not exist.
    /// Returns whether it was written.
    pub async fn check_and_set(
        &self,
        key: &str,
        modify_index: u64,
        value: impl Into<Bytes>,
    ) -> Result<bool, ClientError> {
        let request = ApiRequest::put(&path(key), value).with("cas", modify_index.to_string());
        Ok(self.send(request).await?.is_true())
    }

    /// Deletes a key, if it exists.
    pub async fn delete(&self, key: &str) -> Result<(), ClientError> {
        self.send(ApiRequest::delete(&path(key))).await.map(drop)
    }

    /// Deletes all keys that start with `prefix`. An empty prefix deletes every key.
    pub async fn delete_prefix(&self, prefix: &str) -> Result<(), ClientError> {
        self.send(ApiRequest::delete(&path(prefix)).with("recurse", ""))
            .await
            .map(drop)
    }
}

/// Strips one leading slash. Keys cannot start with a slash, but users often write them like absolute paths.
pub fn strip_leading_slash(key: &str) -> &str {
    key.strip_prefix('/').unwrap_or(key)
}

/// Returns the API path of a key or prefix.
pub(crate) fn path(key: &str) -> String {
    format!("kv/{key}")
}

fn from_base64<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
    let text = Option::<String>::deserialize(deserializer)?.unwrap_or_default();
    let value = STANDARD.decode(text);
    value
        .map(Bytes::from)
        .map_err(|error| D::Error::custom(format_args!("a value is not valid Base64: {error}")))
}

fn non_empty<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    Ok(Option::<String>::deserialize(deserializer)?.filter(|text| !text.is_empty()))
}
