//! Response cache for blocking queries. When a change wakes ten thousand identical queries, their response is
//! encoded only once.

use std::sync::Arc;

use lictor_proto::LogIndex;
use parking_lot::Mutex;

use crate::response::reply::{BodyFormat, Reply};

/// The most recent responses to blocking queries.
#[derive(Debug, Default)]
pub(crate) struct ResponseCache {
    /// The cached responses, oldest first. The lock is held only to look up or insert one, not while a
    /// response is encoded.
    entries: Mutex<Vec<(ResponseCacheKey, Reply)>>,
}

/// The request properties that determine the response bytes.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ResponseCacheKey {
    pub(crate) route: &'static str,
    /// The path parameter and raw query, and the length of the parameter.
    pub(crate) target: (Arc<[u8]>, u32),
    pub(crate) format: BodyFormat,
    /// Identifies the ACL token and its policies, so that tokens with different permissions do not share a
    /// response. `None` when ACLs are disabled.
    pub(crate) permissions: Option<String>,
    /// For a list of changes, the index after which they start. Otherwise 0.
    pub(crate) since: u64,
    /// Changes with every new history, in which `index` can repeat with another result, and when this server
    /// replaces a state that failed the consistency check.
    pub(crate) replaced_at: LogIndex,
    pub(crate) index: u64,
}

impl ResponseCache {
    /// Maximum number of cached responses. A few are enough, because the queries woken by one change arrive
    /// together.
    const ENTRIES_MAX: usize = 8;
    /// Maximum body size of a cached response.
    const BODY_MAX_BYTES: usize = 1024 * 1024;

    /// Returns the cached reply for `key`, or else renders, formats and caches a new one.
    pub(crate) fn get_or_render(&self, key: ResponseCacheKey, render: impl FnOnce() -> Reply) -> Reply {
        let entries = self.entries.lock();
        if let Some((_, reply)) = entries.iter().rev().find(|(cached_key, _)| *cached_key == key) {
            return reply.clone();
        }
        drop(entries);
        let reply = render().formatted(key.format);
        if reply.body_len() > Self::BODY_MAX_BYTES {
            return reply;
        }
        let mut entries = self.entries.lock();
        if entries.len() == Self::ENTRIES_MAX {
            entries.remove(0);
        }
        entries.push((key, reply.clone()));
        reply
    }
}
