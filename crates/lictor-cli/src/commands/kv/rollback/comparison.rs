//! Finds the keys that differ between the target index of a rollback and its start, one page at a time.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use lictor_client::{ApiRequest, Client, ClientError, KvEntry};

use crate::commands::kv::history::{self, VALUE_PAGE_ENTRIES};
use crate::commands::{CommandError, CommandResult, query_failed};

/// How a key has changed since the target index.
#[derive(Debug)]
pub(super) enum Difference {
    /// The key has been deleted. Holds its entry at the target index.
    Deleted(KvEntry),
    /// The key has been created. Holds its current entry.
    Created(KvEntry),
    /// The key's value or flags have changed.
    Modified { target: KvEntry, current: KvEntry },
}

impl Difference {
    /// Compares the two entries of one key. Returns `None` if their values and flags are equal.
    fn between(target: Option<KvEntry>, current: Option<KvEntry>) -> Option<Self> {
        match (target, current) {
            (None, None) => None,
            (Some(target), None) => Some(Self::Deleted(target)),
            (None, Some(current)) => Some(Self::Created(current)),
            (Some(target), Some(current)) => (target.flags != current.flags || target.value != current.value)
                .then_some(Self::Modified { target, current }),
        }
    }

    pub(super) fn key(&self) -> &str {
        let (Self::Deleted(entry) | Self::Created(entry) | Self::Modified { current: entry, .. }) = self;
        &entry.key
    }

    /// Returns whether the rollback writes a key that has a TTL now, or had one at the target index.
    pub(super) fn drops_ttl(&self) -> bool {
        let expires = |entry: &KvEntry| entry.ttl.is_some() || entry.had_ttl;
        match self {
            Self::Deleted(target) => expires(target),
            Self::Created(_) => false,
            Self::Modified { target, current } => expires(target) || expires(current),
        }
    }

    /// Returns the ID of the session that holds the key now.
    pub(super) fn lock_holder(&self) -> Option<&str> {
        match self {
            Self::Deleted(_) => None,
            Self::Created(current) | Self::Modified { current, .. } => current.session.as_deref(),
        }
    }
}

/// A merge of two sorted lists: the keys at the target index, and the keys at the start of the rollback.
#[derive(Debug)]
pub(super) struct Comparison {
    target: Listing,
    current: Listing,
}

impl Comparison {
    pub(super) async fn of_key(client: &Client, key: &str, target_index: u64) -> Result<Self, CommandError> {
        let path = format!("kv/{key}");
        let request = || ApiRequest::get(&path).with("explain", "");
        let target = history::read(client, request().with("at", target_index.to_string())).await?;
        let current = client.send(request()).await.map_err(query_failed)?;
        let listing = |entries: Vec<KvEntry>| Listing {
            entries: entries.into(),
            is_last_page: true,
            ..Listing::default()
        };
        Ok(Self {
            target: listing(history::elements(&target)?),
            current: listing(history::elements(&current)?),
        })
    }

    /// Reads the current keys at one fixed index too. A write that commits between two pages then fails the
    /// check-and-set, instead of being rolled back with the older ones.
    pub(super) async fn of_prefix(
        client: &Client,
        prefix: &str,
        target_index: u64,
    ) -> Result<Self, CommandError> {
        let start_index = latest_write_index(client, prefix).await?.max(target_index);
        let listing = |index| Listing {
            path: format!("kv/{prefix}"),
            index,
            ..Listing::default()
        };
        Ok(Self {
            target: listing(target_index),
            current: listing(start_index),
        })
    }

    /// Returns whether no key is left to compare. A prefix has none only after [`Self::next`] has read its lists.
    pub(super) fn is_empty(&self) -> bool {
        [&self.target, &self.current]
            .iter()
            .all(|listing| listing.is_last_page && listing.entries.is_empty())
    }

    /// Returns the next difference, in the order of the keys.
    pub(super) async fn next(&mut self, client: &Client) -> Result<Option<Difference>, CommandError> {
        loop {
            self.target.refill(client).await?;
            self.current.refill(client).await?;
            let order = match (self.target.entries.front(), self.current.entries.front()) {
                (None, None) => return Ok(None),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some(target), Some(current)) => target.key.cmp(&current.key),
            };
            let target = order.is_le().then(|| self.target.entries.pop_front()).flatten();
            let current = order.is_ge().then(|| self.current.entries.pop_front()).flatten();
            if let Some(difference) = Difference::between(target, current) {
                return Ok(Some(difference));
            }
        }
    }

    /// Returns the approximate names of the changed keys whose exact names are unknown. The result is complete
    /// once [`Self::next`] has returned `None`.
    pub(super) fn unaddressable_keys(&self) -> BTreeSet<&str> {
        let (target, current) = (&self.target.unaddressable, &self.current.unaddressable);
        let versions = target.keys().chain(current.keys());
        versions
            .filter(|version| target.get(version) != current.get(version))
            .map(|(name, _)| name.as_str())
            .collect()
    }

    /// Returns whether ACLs have removed keys from either list.
    pub(super) fn has_hidden_keys(&self) -> bool {
        self.target.is_filtered || self.current.is_filtered
    }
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
struct Listing {
    path: String,
    index: u64,
    /// The remaining entries of the current page.
    entries: VecDeque<KvEntry>,
    after: Option<Vec<u8>>,
    is_last_page: bool,
    is_filtered: bool,
    /// The number of keys with each name and `ModifyIndex`, for the names that contain U+FFFD. JSON replaces
    /// invalid UTF-8 with that character, so such a name may stand for other keys, and its order is unknown.
    unaddressable: BTreeMap<(String, u64), usize>,
}

impl Listing {
    /// Reads pages until there is an entry or the list has ended.
    async fn refill(&mut self, client: &Client) -> CommandResult {
        while self.entries.is_empty() && !self.is_last_page {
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
            self.is_last_page = response.next_page.is_none();
            self.after = response.next_page;
        }
        Ok(())
    }
}
