//! Read access to the source or target cluster, using only Consul's HTTP API.

use std::collections::BTreeMap;
use std::time::Duration;

use hyper::StatusCode;
use lictor_client::KvEntry;
use lictor_client::{ApiRequest, ApiResponse, Client, ClientError};
use lictor_kv_diff::{EntryStream, Listing, StreamedEntry, UnsortedError, is_url_safe};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::StepError;

/// Prefix of the keys in which mirrors store their state. These keys are never copied.
pub const STATE_PREFIX: &str = "lictor-mirror/";
/// Timeout for the start of a response, and for each entry of a streamed response.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

/// The direct children of a key prefix. Each child prefix appears once, with a trailing slash.
#[derive(Debug)]
pub(crate) struct KeyListing {
    /// Child names, relative to the mirrored prefix.
    pub(crate) names: Vec<String>,
    /// The listing's `X-Consul-Index`, which is at or after the last change under the listed prefix.
    pub(crate) index: u64,
}

/// Read access to the mirrored keys of the source or target cluster. Key names are relative to `prefix`.
#[derive(Debug, Clone)]
pub(crate) struct RemoteStore {
    pub(crate) client: Client,
    prefix: String,
    /// Prefixes that are not mirrored, relative to `prefix`.
    excluded: Vec<String>,
}

impl RemoteStore {
    pub(crate) fn new(client: Client, prefix: &str, excluded: &[String]) -> Self {
        Self {
            client,
            prefix: prefix.to_owned(),
            excluded: excluded.to_vec(),
        }
    }

    /// Converts a relative name to the full key in this cluster.
    pub(crate) fn full_key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    /// Converts a full key to a relative name. Returns `None` if the key is not mirrored.
    pub(crate) fn relative_name<'a>(&self, full: &'a str) -> Option<&'a str> {
        full.strip_prefix(&self.prefix)
            .filter(|name| !self.is_excluded(name))
    }

    /// Converts a full key prefix to one relative to the mirrored prefix, or to `""` if it covers all
    /// mirrored keys. Returns `None` if it covers no mirrored key.
    pub(crate) fn relative_prefix<'a>(&self, full: &'a str) -> Option<&'a str> {
        if self.prefix.starts_with(full) {
            return Some("");
        }
        full.strip_prefix(&self.prefix)
    }

    fn is_excluded(&self, name: &str) -> bool {
        self.excluded.iter().any(|excluded| name.starts_with(excluded))
    }

    /// Sends a KV read and returns the response with its index. Fails if ACLs filtered the result.
    async fn read_kv(
        &mut self,
        request: ApiRequest,
        limit: Duration,
    ) -> Result<(ApiResponse, u64), StepError> {
        let response = self.send(request, limit).await??;
        self.ensure_unfiltered(response.is_filtered)?;
        self.with_index(response)
    }

    /// Sends a request in `consistent` mode, because a server that has just started could otherwise return
    /// stale or empty data.
    pub(crate) async fn send(
        &mut self,
        request: ApiRequest,
        limit: Duration,
    ) -> Result<Result<ApiResponse, ClientError>, StepError> {
        let response = timeout(limit, self.client.send(request.with("consistent", ""))).await;
        response.map_err(|_| StepError::Transient(format!("Request to {} timed out", self.client.address())))
    }

    /// Fetches a non-KV API path and returns the JSON body with its index. `resource` names the kind of
    /// object in error messages. Returns `None` if ACLs are disabled, in which case ACL objects do not exist.
    pub(crate) async fn list(
        &mut self,
        path: &str,
        resource: &str,
    ) -> Result<Option<(Value, u64)>, StepError> {
        let permission_error = |store: &Self| {
            StepError::Permanent(format!(
                "The token for {} cannot read every {resource}; use a token that can, or remove this \
                 resource from -include",
                store.client.address()
            ))
        };
        let response = match self.send(ApiRequest::get(path), RESPONSE_TIMEOUT).await? {
            Ok(response) if response.is_filtered => return Err(permission_error(self)),
            Ok(response) => response,
            Err(ClientError::Status {
                status: StatusCode::UNAUTHORIZED,
                ..
            }) => return Ok(None),
            Err(ClientError::Status {
                status: StatusCode::FORBIDDEN,
                body,
            }) if !body.contains("not found") => {
                return Err(permission_error(self));
            }
            Err(error) => return Err(StepError::Transient(format!("{path}: {error}"))),
        };
        let (response, index) = self.with_index(response)?;
        Ok(Some((response.require_found()?.json()?, index)))
    }

    fn with_index(&self, response: ApiResponse) -> Result<(ApiResponse, u64), StepError> {
        match response.index {
            Some(index) => Ok((response, index)),
            None => Err(StepError::Transient(format!(
                "The response from {} has no X-Consul-Index header; check that the address is a \
                 Consul HTTP API",
                self.client.address()
            ))),
        }
    }

    /// Fails if ACLs are enabled and no valid token is configured, because Consul silently filters keys for
    /// anonymous readers.
    pub(crate) async fn check_token(&mut self) -> Result<(), StepError> {
        let is_unauthenticated = match self
            .send(ApiRequest::get("acl/token/self"), RESPONSE_TIMEOUT)
            .await?
        {
            Ok(response) => response
                .json::<Value>()
                .is_ok_and(|token| token["SecretID"] == "anonymous"),
            Err(ClientError::Status { status, .. }) if status.is_client_error() => {
                status == StatusCode::FORBIDDEN
            }
            Err(error) => return Err(error.into()),
        };
        if is_unauthenticated {
            return Err(StepError::Permanent(format!(
                "{} has ACLs enabled; use -from-token to provide a valid token that can read all keys",
                self.client.address()
            )));
        }
        Ok(())
    }

    fn ensure_unfiltered(&self, is_filtered: bool) -> Result<(), StepError> {
        if !is_filtered {
            return Ok(());
        }
        Err(StepError::Permanent(format!(
            "The token for {} cannot read all keys under {:?}; use a token that can, or narrow \
             -from-prefix",
            self.client.address(),
            self.prefix
        )))
    }

    /// Lists the direct children of `subtree`, where `""` is the whole mirrored range. If `blocking` has an
    /// index and a wait time, this is a blocking query.
    pub(crate) async fn list_keys(
        &mut self,
        subtree: &str,
        blocking: Option<(u64, Duration)>,
    ) -> Result<KeyListing, StepError> {
        let path = format!("kv/{}", self.full_key(subtree));
        let mut request = ApiRequest::get(&path).with("keys", "").with("separator", "/");
        let mut limit = RESPONSE_TIMEOUT;
        if let Some((index, wait)) = blocking {
            request = request.with("index", index.to_string());
            request = request.with("wait", format!("{}ms", wait.as_millis()));
            // The server adds up to `wait / 16` of jitter.
            limit = wait + wait / 16 + Duration::from_secs(15);
        }
        let (response, index) = self.read_kv(request, limit).await?;
        let mut names: Vec<String> = match response.status {
            StatusCode::NOT_FOUND => Vec::new(),
            _ => response.json()?,
        };
        names.retain_mut(|name| {
            let is_in_range = name.starts_with(&self.prefix);
            if is_in_range {
                name.drain(..self.prefix.len());
            }
            is_in_range && !self.is_excluded(name)
        });
        Ok(KeyListing { names, index })
    }

    /// Reads one key by its relative name.
    pub(crate) async fn entry(&mut self, name: &str) -> Result<Option<KvEntry>, StepError> {
        let key = self.full_key(name);
        let found = if is_url_safe(&key) {
            let (response, _) = self
                .read_kv(ApiRequest::get(&format!("kv/{key}")), RESPONSE_TIMEOUT)
                .await?;
            if response.status == StatusCode::NOT_FOUND {
                return Ok(None);
            }
            response.json::<Vec<KvEntry>>()?.pop()
        } else {
            self.entry_by_txn(&key).await?
        };
        Ok(found.map(|entry| KvEntry {
            key: name.to_owned(),
            ..entry
        }))
    }

    /// Reads a key through the transaction endpoint, for keys that a URL path cannot address.
    async fn entry_by_txn(&mut self, key: &str) -> Result<Option<KvEntry>, StepError> {
        let get = json!([{"KV": {"Verb": "get", "Key": key}}]);
        let result: Value = match self
            .send(ApiRequest::put("txn", get.to_string()), RESPONSE_TIMEOUT)
            .await?
        {
            Err(ClientError::Status { body, .. }) if body.contains("doesn't exist") => return Ok(None),
            response => response?.json()?,
        };
        let entry = serde_json::from_value(result["Results"][0]["KV"].clone());
        entry.map(Some).map_err(|_| {
            StepError::Transient(format!(
                "{} returned no valid entry for key {key:?}",
                self.client.address()
            ))
        })
    }

    /// Returns the index of the whole KV store. This index decreases only if the cluster is restored or
    /// replaced, whereas the index of a prefix can also decrease when its tombstones are garbage-collected.
    pub(crate) async fn index(&mut self) -> Result<u64, StepError> {
        // A read of a nonexistent key returns the index of the whole KV store.
        let path = format!("kv/{}{STATE_PREFIX}none", self.prefix);
        Ok(self.read_kv(ApiRequest::get(&path), RESPONSE_TIMEOUT).await?.1)
    }

    /// Streams all entries under `subtree` in key order.
    pub(crate) async fn stream_entries(&mut self, subtree: &str) -> Result<MirroredKeys, StepError> {
        let path = format!("kv/{}", self.full_key(subtree));
        let request = ApiRequest::get(&path).with("recurse", "").with("consistent", "");
        let client = self.client.clone();
        let response = timeout(RESPONSE_TIMEOUT, client.stream_keys(request)).await;
        let response = response
            .map_err(|_| StepError::Transient(format!("Request to {} timed out", client.address())))??;
        self.ensure_unfiltered(response.is_filtered)?;
        Ok(MirroredKeys {
            store: self.clone(),
            entries: EntryStream::new(response),
            count: 0,
            locks: LockStates::new(),
        })
    }
}

/// Maps each key that has ever been locked to its holder's session ID (empty if unlocked) and its `LockIndex`.
pub(crate) type LockStates = BTreeMap<String, (String, u64)>;

pub(crate) fn record_lock(locks: &mut LockStates, entry: &KvEntry) {
    if entry.session.is_none() && entry.lock_index == 0 {
        locks.remove(&entry.key);
    } else {
        locks.insert(
            entry.key.clone(),
            (entry.session.clone().unwrap_or_default(), entry.lock_index),
        );
    }
}

/// A streamed list of the keys that are mirrored, with relative names.
#[derive(Debug)]
pub(crate) struct MirroredKeys {
    store: RemoteStore,
    entries: EntryStream,
    /// The number of keys returned so far, and their locks.
    pub(crate) count: u64,
    pub(crate) locks: LockStates,
}

impl Listing for MirroredKeys {
    type Error = StepError;

    async fn next(&mut self) -> Result<Option<KvEntry>, StepError> {
        let failed = |reason: &dyn std::fmt::Display| {
            let address = self.store.client.address();
            StepError::Transient(format!("Failed to read the key listing from {address}: {reason}"))
        };
        loop {
            let next = timeout(RESPONSE_TIMEOUT, self.entries.next()).await;
            let next = next.map_err(|_| failed(&"timed out waiting for more data of the key listing"))?;
            let Some(StreamedEntry {
                mut entry,
                is_key_lossy,
            }) = next.map_err(|error| failed(&error))?
            else {
                return Ok(None);
            };
            if !entry.key.starts_with(&self.store.prefix) {
                return Err(failed(
                    &"the key listing response has keys outside the requested prefix",
                ));
            }
            entry.key.drain(..self.store.prefix.len());
            if !is_key_lossy && !self.store.is_excluded(&entry.key) {
                self.count += 1;
                record_lock(&mut self.locks, &entry);
                return Ok(Some(entry));
            }
        }
    }
}

impl From<UnsortedError> for StepError {
    fn from(error: UnsortedError) -> Self {
        Self::Transient(error.to_string())
    }
}
