//! Lists the keys at the target index of a rollback and at its start, one page at a time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use lictor_client::{ApiRequest, Client, ClientError, KvEntry};
use lictor_kv_diff::Listing;

use crate::commands::kv::history::{self, VALUE_PAGE_ENTRIES};
use crate::commands::{CommandError, query_failed};

/// Compares the keys at the target index with those at the start of the rollback.
pub(super) type Comparison = lictor_kv_diff::Comparison<KeysAtIndex, KeysAtIndex>;

pub(super) async fn compare_key(
    client: &Client,
    key: &str,
    target_index: u64,
) -> Result<Comparison, CommandError> {
    let path = format!("kv/{key}");
    let request = || ApiRequest::get(&path).with("explain", "");
    let target = history::read(client, request().with("at", target_index.to_string())).await?;
    let current = client.send(request()).await.map_err(query_failed)?;
    let listing = |entries: Vec<KvEntry>| KeysAtIndex {
        entries: entries.into(),
        ..KeysAtIndex::default()
    };
    Comparison::new(
        listing(history::elements(&target)?),
        listing(history::elements(&current)?),
    )
    .await
}

/// Compares the keys under `prefix` at `target_index` with the current keys. The current keys are read at one fixed index too. If
/// another client writes between two pages, the rollback's check-and-set then fails, instead of silently undoing that write.
pub(super) async fn compare_prefix(
    client: &Client,
    prefix: &str,
    target_index: u64,
) -> Result<Comparison, CommandError> {
    let start_index = latest_write_index(client, prefix).await?.max(target_index);
    let listing = |index| KeysAtIndex {
        client: Some(client.clone()),
        path: format!("kv/{prefix}"),
        index,
        ..KeysAtIndex::default()
    };
    Comparison::new(listing(target_index), listing(start_index)).await
}

/// Returns the approximate names of the changed keys whose exact names are unknown, once the comparison is complete.
pub(super) fn unaddressable_keys(comparison: &Comparison) -> BTreeSet<&str> {
    let (target, current) = (
        &comparison.wanted.unaddressable,
        &comparison.current.unaddressable,
    );
    let versions = target.keys().chain(current.keys());
    versions
        .filter(|version| target.get(version) != current.get(version))
        .map(|(name, _)| name.as_str())
        .collect()
}

/// Returns the index of the last write or delete of any key, which is the index of a key that does not exist. The
/// index of the prefix itself would not do: it can predate a delete whose tombstone has been garbage collected.
async fn latest_write_index(client: &Client, prefix: &str) -> Result<u64, CommandError> {
    let path = format!("kv/{prefix}{}", uuid::Uuid::new_v4());
    match client.send(ApiRequest::get(&path)).await {
        Ok(response) => response
            .index
            .ok_or_else(|| CommandError::error("The server's response has no X-Consul-Index header")),
        Err(ClientError::Status { status, .. }) if status == hyper::StatusCode::FORBIDDEN => {
            Err(CommandError::error(format_args!(
                "Permission denied: the token may not read the prefix {prefix}"
            )))
        }
        Err(error) => Err(query_failed(error)),
    }
}

/// The keys with a prefix at one index.
#[derive(Debug, Default)]
pub(super) struct KeysAtIndex {
    /// `None` once the last page has been read.
    client: Option<Client>,
    path: String,
    index: u64,
    /// The remaining entries of the current page.
    entries: VecDeque<KvEntry>,
    after: Option<Vec<u8>>,
    /// Whether ACLs have removed keys from a page.
    pub(super) is_filtered: bool,
    /// The number of keys with each name and `ModifyIndex`, for the names that contain U+FFFD. JSON replaces
    /// invalid UTF-8 with that character, so such a name may stand for other keys, and its order is unknown.
    unaddressable: BTreeMap<(String, u64), usize>,
}

impl Listing for KeysAtIndex {
    type Error = CommandError;

    async fn next(&mut self) -> Result<Option<KvEntry>, CommandError> {
        while let Some(client) = self.client.as_ref().filter(|_| self.entries.is_empty()) {
            let request = ApiRequest::get(&self.path)
                .with("recurse", "")
                .with("explain", "")
                .with("at", self.index.to_string())
                .page(VALUE_PAGE_ENTRIES, self.after.take());
            let response = history::read(client, request).await?;
            for entry in history::elements::<KvEntry>(&response)? {
                if entry.key.contains(char::REPLACEMENT_CHARACTER) {
                    *self
                        .unaddressable
                        .entry((entry.key, entry.modify_index))
                        .or_default() += 1;
                } else {
                    self.entries.push_back(entry);
                }
            }
            self.is_filtered |= response.is_filtered;
            self.client.take_if(|_| response.next_page.is_none());
            self.after = response.next_page;
        }
        Ok(self.entries.pop_front())
    }
}
