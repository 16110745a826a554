//! Response cache for blocking queries. When a change wakes ten thousand identical queries, their response is
//! encoded only once. The cache holds no state and no row, so it keeps no value on disk alive.

use std::pin::pin;
use std::sync::Arc;

use futures_util::FutureExt as _;
use lictor_proto::LogIndex;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::response::cache_key::Visibility;
use crate::response::error::ApiError;
use crate::response::reply::{BodyFormat, Reply};

/// The most recent responses to blocking queries.
#[derive(Debug, Default)]
pub(crate) struct ResponseCache {
    /// The cached responses, oldest first. The lock is held only to look up or insert one, not while a
    /// response is encoded.
    entries: Mutex<Vec<(ResponseCacheKey, Cached)>>,
}

#[derive(Debug, Clone)]
enum Cached {
    Ready(Reply),
    /// A query is waiting for the disk. It closes the channel if it has no reply to share.
    Rendering(watch::Receiver<Option<Reply>>),
}

/// The request properties that determine the response bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ResponseCacheKey {
    pub(crate) route: &'static str,
    /// The path parameter and raw query, and the length of the parameter.
    pub(crate) target: (Arc<[u8]>, u32),
    pub(crate) format: BodyFormat,
    pub(crate) visibility: Visibility,
    /// For a list of changes, the index after which they start. Otherwise 0.
    pub(crate) since: u64,
    /// Changes with every new history, in which `index` can repeat with another result, and when this server
    /// replaces a state that failed the consistency check.
    pub(crate) replaced_at: LogIndex,
    /// The floor of the retention rule that covers the path parameter. A purge raises it without changing `index`.
    pub(crate) history_floor: Option<u64>,
    pub(crate) index: u64,
}

impl ResponseCache {
    /// Maximum number of cached responses. A few are enough, because the queries woken by one change arrive
    /// together.
    const ENTRIES_MAX: usize = 8;
    /// Maximum total size of the cached bodies.
    const BODIES_MAX_BYTES: usize = 16 * 1024 * 1024;

    /// Returns the cached reply for `key`, or else awaits `render`, and formats and caches its reply. While one
    /// query waits for the disk, identical ones wait for its reply.
    ///
    /// # Errors
    ///
    /// Returns the error of `render`, which is never cached.
    pub(crate) async fn get_or_render(
        &self,
        key: ResponseCacheKey,
        render: impl Future<Output = Result<Reply, ApiError>>,
    ) -> Result<Reply, ApiError> {
        match self.get(&key) {
            Some(Cached::Ready(reply)) => return Ok(reply),
            Some(Cached::Rendering(mut rendered)) => {
                if let Ok(reply) = rendered.wait_for(Option::is_some).await
                    && let Some(reply) = &*reply
                {
                    return Ok(reply.clone());
                }
                // The other query has failed, was cancelled, or has a streamed reply.
            }
            None => {}
        }
        let mut render = pin!(render);
        let (reply, waiting) = if let Some(reply) = render.as_mut().now_or_never() {
            (reply, None)
        } else {
            let (waiting, rendered) = watch::channel(None);
            self.insert(key.clone(), Cached::Rendering(rendered));
            (render.await, Some(waiting))
        };
        let reply = reply?.formatted(key.format).shared();
        if reply.body_len() <= Self::BODIES_MAX_BYTES {
            self.insert(key, Cached::Ready(reply.clone()));
            if let Some(waiting) = waiting {
                waiting.send_replace(Some(reply.clone()));
            }
        }
        Ok(reply)
    }

    fn get(&self, key: &ResponseCacheKey) -> Option<Cached> {
        let entries = self.entries.lock();
        let found = entries.iter().rev().find(|(cached_key, _)| cached_key == key);
        found.map(|(_, cached)| cached.clone())
    }

    fn insert(&self, key: ResponseCacheKey, cached: Cached) {
        let mut entries = self.entries.lock();
        if let Some(at) = entries.iter().position(|(cached_key, _)| *cached_key == key) {
            if matches!(entries[at].1, Cached::Ready(_)) {
                return;
            }
            entries.remove(at);
        }
        entries.push((key, cached));
        let body_bytes = |(_, cached): &(_, Cached)| match cached {
            Cached::Ready(reply) => reply.body_len(),
            Cached::Rendering(_) => 0,
        };
        while entries.len() > Self::ENTRIES_MAX
            || entries.iter().map(body_bytes).sum::<usize>() > Self::BODIES_MAX_BYTES
        {
            entries.remove(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use tokio::sync::oneshot;

    use super::*;

    fn key(index: u64) -> ResponseCacheKey {
        ResponseCacheKey {
            route: "/",
            target: (Arc::default(), 0),
            format: BodyFormat::default(),
            visibility: Visibility::Unrestricted,
            since: 0,
            replaced_at: LogIndex(0),
            history_floor: None,
            index,
        }
    }

    /// Starts a query that waits for the disk and a second, identical one, then ends the first one's wait with
    /// `result`, or cancels it. Returns the body that the second query gets.
    async fn body_of_second_query(result: Option<Result<Reply, ApiError>>) -> String {
        let cache = ResponseCache::default();
        let (disk, read) = oneshot::channel();
        let mut first = Box::pin(cache.get_or_render(key(1), async { read.await.unwrap() }));
        let mut second = pin!(cache.get_or_render(key(1), ready(Ok(Reply::json(&2)))));
        assert!(first.as_mut().now_or_never().is_none() && second.as_mut().now_or_never().is_none());
        if let Some(result) = result {
            disk.send(result).unwrap();
            let _ = first.as_mut().await;
        }
        drop(first);
        second.await.unwrap().body_text()
    }

    #[tokio::test]
    async fn waiting_query_shares_a_reply_but_not_a_failure() {
        assert_eq!(body_of_second_query(Some(Ok(Reply::json(&1)))).await, "1");
        assert_eq!(
            body_of_second_query(Some(Err(ApiError::internal("failed")))).await,
            "2"
        );
        assert_eq!(body_of_second_query(None).await, "2");
    }

    #[tokio::test]
    async fn cache_is_bounded_in_bytes() {
        let cache = ResponseCache::default();
        let reply = Reply::raw(vec![0; ResponseCache::BODIES_MAX_BYTES / 2].into());

        for index in 0..3 {
            cache
                .get_or_render(key(index), ready(Ok(reply.clone())))
                .await
                .unwrap();
        }

        let is_cached = |index| {
            cache
                .get_or_render(key(index), pending())
                .now_or_never()
                .is_some()
        };
        assert_eq!([2, 1, 0].map(is_cached), [true, true, false]);
    }
}
