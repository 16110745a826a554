//! A client agent's cache of the lists that it has forwarded. The next request for a list names the cached list as its *base*,
//! and the server responds with a delta against that base.
//!
//! A cached list is served only if the server has named it in its response to that very request. The server thus still
//! authorizes and times every request, and the agent never decides that a cached list is current.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::io::Read as _;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt as _, Shared};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::Response;
use hyper::header::{CONTENT_ENCODING, CONTENT_LENGTH, HeaderValue};
use lictor_telemetry::{Counter, MetricsEncoder};
use parking_lot::Mutex;
use tokio::time::Instant;
use uuid::Uuid;

use crate::request::response_cache::{BASE_KEEP_FOR, NEW_LISTS_MAX_BYTES, RENDERED_MAX_BYTES};
use crate::response::body::Body;
use crate::response::compress::GZIP_INLINE_MAX_BYTES;
use crate::response::delta;
use crate::response::encoder_thread_pool::WriterPool;
use crate::response::eviction::last_evicted;
use crate::response::quota::{CallerId, Charge, Quota};
use crate::response::rendering::{Rendering, X_BASE, X_RENDERING};

/// Maximum memory of the cached lists.
const CACHE_MAX_BYTES: usize = 64 * 1024 * 1024;
/// Maximum number of queries whose latest list is remembered, and of cached lists.
const ENTRIES_MAX: usize = 4096;

type Decoding = Shared<BoxFuture<'static, Option<Arc<Rendering>>>>;

/// Identifies a query and its token by a hash. A collision costs only a full response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct QueryId(u64);

/// The cached lists of a client agent.
#[derive(Debug, Default)]
pub(super) struct ListBases {
    hasher: RandomState,
    cache: Mutex<Cache>,
    /// The memory of all lists: those that are kept, being received, or being sent to slow clients. Above
    /// [`RENDERED_MAX_BYTES`], lists are passed through.
    memory: Quota,
    deltas: Counter,
    full: Counter,
    repeated: Counter,
}

#[derive(Debug, Default)]
struct Cache {
    /// The ID of each query's latest list. Queries whose tokens may see the same rows share a cached list.
    latest: HashMap<QueryId, (Uuid, Instant)>,
    by_id: HashMap<Uuid, CachedList>,
    size_bytes: usize,
}

#[derive(Debug)]
struct CachedList {
    list: Decoding,
    size_bytes: usize,
    used_at: Instant,
    /// The number of queries whose latest list this is.
    queries: usize,
}

/// A request for a list that the agent forwards.
#[derive(Debug, Clone, Copy)]
pub(super) struct ListRequest {
    pub(super) query: QueryId,
    pub(super) accepts_gzip: bool,
    pub(super) caller: Option<CallerId>,
}

impl ListBases {
    /// Creates an empty cache. Its lists count against `memory`.
    pub(super) fn new(memory: Quota) -> Self {
        Self {
            memory,
            ..Self::default()
        }
    }

    pub(super) fn query_id(&self, target: &[u8], secret: Option<&str>, datacenter: Option<&str>) -> QueryId {
        QueryId(self.hasher.hash_one((target, secret, datacenter)))
    }

    /// Returns the ID of the query's latest list, or the nil ID.
    pub(super) fn base_of(&self, query: QueryId) -> Uuid {
        self.cache
            .lock()
            .latest
            .get(&query)
            .map_or(Uuid::nil(), |(id, _)| *id)
    }

    /// Turns a server's response into the one that the server would have sent to the client itself. Returns `None` if the
    /// request must be repeated without a base, for example because the base has been evicted or the checksum is wrong.
    pub(super) async fn complete(
        &self,
        request: ListRequest,
        response: Response<lictor_proxy::Body>,
        pool: &WriterPool,
    ) -> Option<Response<Body>> {
        let (mut head, body) = response.into_parts();
        let (label, base) = (head.headers.remove(X_RENDERING), head.headers.remove(X_BASE));
        let passed_through = |head, body| {
            base.is_none()
                .then(|| Response::from_parts(head, Body::Forwarded(body)))
        };
        let Some((id, len)) = label.as_ref().and_then(Rendering::parse_label) else {
            return passed_through(head, body);
        };
        let encoding = match &base {
            Some(base) => Encoding::Delta(Uuid::try_parse_ascii(base.as_bytes()).ok()?),
            None if head.headers.contains_key(CONTENT_ENCODING) => Encoding::Gzip,
            None => Encoding::Identity,
        };
        let list = match self.receive(request, (id, len), encoding, body, pool) {
            Ok(list) => list.await,
            Err(body) if base.is_none() => return passed_through(head, body),
            Err(_) => None,
        };
        let Some(list) = list else {
            let mut cache = self.cache.lock();
            cache.retain(|other, _| other != id);
            // The next delta from this base would probably fail too.
            cache.forget_queries(|query, _| query == request.query);
            self.repeated.inc();
            return None;
        };
        base.map_or(&self.full, |_| &self.deltas).inc();
        let (body, is_compressed) = list.body(request.accepts_gzip, pool).await;
        head.headers.remove(CONTENT_LENGTH);
        head.headers.remove(CONTENT_ENCODING);
        if is_compressed {
            head.headers
                .insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        }
        Some(Response::from_parts(head, Body::Buffered(Full::new(body))))
    }

    /// Returns the list with this ID and length, and decodes `body` if no other response has brought that list. Gives
    /// the body back if it cannot be decoded here.
    fn receive(
        &self,
        request: ListRequest,
        (id, len): (Uuid, usize),
        encoding: Encoding<Uuid>,
        body: lictor_proxy::Body,
        pool: &WriterPool,
    ) -> Result<Decoding, lictor_proxy::Body> {
        let (mut cache, now) = (self.cache.lock(), Instant::now());
        let list = if let Some(cached) = cache.by_id.get(&id) {
            cached.list.clone()
        } else {
            let size_bytes = len.saturating_mul(2);
            let encoding = match encoding {
                Encoding::Delta(base) => cache
                    .by_id
                    .get(&base)
                    .map(|base| Encoding::Delta(base.list.clone())),
                Encoding::Gzip => Some(Encoding::Gzip),
                Encoding::Identity => Some(Encoding::Identity),
            };
            let limit = match encoding {
                Some(Encoding::Delta(_)) => RENDERED_MAX_BYTES,
                _ => NEW_LISTS_MAX_BYTES,
            };
            let Some(encoding) = encoding.filter(|_| size_bytes <= CACHE_MAX_BYTES / 2) else {
                return Err(body);
            };
            let Some(charge) = self.memory.try_charge(request.caller, size_bytes, limit) else {
                return Err(body);
            };
            let decoder = Decoder {
                id,
                len,
                memory: self.memory.clone(),
                caller: request.caller,
                _charge: charge,
            };
            let decoding = decoder.decode(body, encoding);
            let list = if len <= GZIP_INLINE_MAX_BYTES {
                // The task reads the body even if this request is cancelled. Others may be waiting for it.
                tokio::spawn(decoding).map(|list| list.ok().flatten()).boxed()
            } else {
                pool.spawn(decoding).map(Option::flatten).boxed()
            };
            let cached = CachedList {
                list: list.shared(),
                size_bytes,
                used_at: now,
                queries: 0,
            };
            cache.size_bytes += size_bytes;
            cache.by_id.entry(id).or_insert(cached).list.clone()
        };
        cache.set_latest(request.query, id, now);
        cache.evict();
        Ok(list)
    }

    /// Removes the cached lists that have not been used for a while. Call it every few seconds.
    pub(super) fn expire(&self) {
        let (mut cache, now) = (self.cache.lock(), Instant::now());
        cache.forget_queries(|_, used_at| now >= used_at + BASE_KEEP_FOR);
        cache.retain(|_, cached| cached.queries > 0);
    }

    /// Adds the counters to `encoder`.
    pub(super) fn export(&self, encoder: &mut MetricsEncoder) {
        encoder.counters(
            "lictor.client.lists_total",
            "Total number of lists that this agent received from a server as a delta or in full, or had to request again.",
            "result",
            [
                ("delta", self.deltas.get()),
                ("full", self.full.get()),
                ("repeated", self.repeated.get()),
            ],
        );
    }
}

impl Cache {
    fn set_latest(&mut self, query: QueryId, id: Uuid, now: Instant) {
        if let Some(cached) = self.by_id.get_mut(&id) {
            (cached.used_at, cached.queries) = (now, cached.queries + 1);
        }
        // A superseded list stays until the next expiry, because other requests in flight have named it as their base.
        let previous = self.latest.insert(query, (id, now));
        if let Some(cached) = previous.and_then(|(id, _)| self.by_id.get_mut(&id)) {
            cached.queries -= 1;
        }
    }

    fn forget_queries(&mut self, is_forgotten: impl Fn(QueryId, Instant) -> bool) {
        for (_, (id, _)) in self
            .latest
            .extract_if(|query, (_, used_at)| is_forgotten(*query, *used_at))
        {
            if let Some(cached) = self.by_id.get_mut(&id) {
                cached.queries -= 1;
            }
        }
    }

    fn retain(&mut self, keep: impl Fn(Uuid, &CachedList) -> bool) {
        self.by_id.retain(|id, cached| keep(*id, cached));
        self.latest.retain(|_, (id, _)| self.by_id.contains_key(id));
        self.size_bytes = self.by_id.values().map(|cached| cached.size_bytes).sum();
    }

    /// Frees an eighth of each limit that is exceeded. Superseded lists go first, and then the least recently used.
    fn evict(&mut self) {
        if self.latest.len() > ENTRIES_MAX {
            let mut times: Vec<_> = self.latest.values().map(|(_, used_at)| *used_at).collect();
            let last = *times.select_nth_unstable(ENTRIES_MAX / 8).1;
            self.forget_queries(|_, used_at| used_at <= last);
        }
        if self.size_bytes <= CACHE_MAX_BYTES && self.by_id.len() <= ENTRIES_MAX {
            return;
        }
        let rank = |cached: &CachedList| (cached.queries > 0, cached.used_at);
        let ranked = self
            .by_id
            .values()
            .map(|cached| (rank(cached), cached.size_bytes));
        let last_evicted = last_evicted(ranked, CACHE_MAX_BYTES, ENTRIES_MAX);
        self.retain(|_, cached| last_evicted.is_some_and(|last| rank(cached) > last));
    }
}

/// The form in which a list arrives. `B` names the base of a delta.
#[derive(Clone, Copy)]
enum Encoding<B> {
    Identity,
    Gzip,
    Delta(B),
}

/// Receives one list.
struct Decoder {
    id: Uuid,
    len: usize,
    memory: Quota,
    caller: Option<CallerId>,
    _charge: Charge,
}

impl Decoder {
    async fn decode(self, body: lictor_proxy::Body, encoding: Encoding<Decoding>) -> Option<Arc<Rendering>> {
        // Compression adds little to a body that does not compress.
        let received = Limited::new(body, self.len + self.len / 8 + 1024)
            .collect()
            .await
            .ok()?;
        // Copy the bytes, which would otherwise keep the connection's read buffer alive.
        let received = Bytes::from(Vec::from(received.to_bytes()));
        let text = match &encoding {
            Encoding::Identity => received.clone(),
            Encoding::Gzip => {
                let mut text = Vec::with_capacity(self.len);
                let mut decoder = flate2::bufread::GzDecoder::new(&*received).take(self.len as u64 + 1);
                decoder.read_to_end(&mut text).ok()?;
                text.into()
            }
            Encoding::Delta(base) => delta::apply(&base.clone().await?.text, &received, self.len)?.into(),
        };
        let list =
            (text.len() == self.len).then(|| Rendering::new(self.id, text, &self.memory, self.caller))?;
        if matches!(encoding, Encoding::Gzip) {
            list.set_gzip(received);
        }
        Some(list)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Agent(ListBases, WriterPool);

    impl Agent {
        fn new() -> Self {
            Self(ListBases::default(), WriterPool::start(None).unwrap())
        }

        /// Passes the list `id` with the content `text` to `query`, as a delta if there is a base.
        async fn receive(
            &self,
            query: u64,
            id: u128,
            text: &[u8],
            base: Option<(u128, &[u8])>,
        ) -> Option<Bytes> {
            let label = format!("{} {}", Uuid::from_u128(id), text.len());
            let (mut response, mut body) = (Response::builder().header(X_RENDERING, label), text.to_vec());
            if let Some((id, base)) = base {
                response = response.header(X_BASE, Uuid::from_u128(id).to_string());
                body = delta::encode(base, text).unwrap();
            }
            let body = Full::new(Bytes::from(body)).map_err(|never| match never {});
            let request = ListRequest {
                query: QueryId(query),
                accepts_gzip: false,
                caller: None,
            };
            let response = response.body(body.boxed_unsync()).unwrap();
            let response = self.0.complete(request, response, &self.1).await?;
            assert!(response.headers().is_empty());
            Some(response.into_body().collect().await.unwrap().to_bytes())
        }

        fn base_of(&self, query: u64) -> u128 {
            self.0.base_of(QueryId(query)).as_u128()
        }
    }

    #[tokio::test]
    async fn delta_is_applied_to_the_named_base() {
        let agent = Agent::new();
        agent.receive(0, 1, b"[1,2]", None).await.unwrap();

        let list = agent.receive(0, 2, b"[1,3]", Some((1, b"[1,2]"))).await;

        assert_eq!((list.unwrap(), agent.base_of(0)), (Bytes::from("[1,3]"), 2));
    }

    #[tokio::test]
    async fn missing_base_or_wrong_checksum_repeats_the_request() {
        let agent = Agent::new();
        agent.receive(0, 1, b"[1,2]", None).await.unwrap();

        assert_eq!(agent.receive(0, 2, b"[1,3]", Some((7, b"[1,2]"))).await, None);
        assert_eq!(agent.receive(0, 2, b"[5,3]", Some((1, b"[5,2]"))).await, None);

        assert_eq!(agent.base_of(0), 0);
        assert_eq!(agent.receive(0, 2, b"[5,3]", None).await.unwrap(), "[5,3]");
    }

    #[tokio::test]
    async fn two_lists_of_13_mib_keep_their_bases_until_one_grows_too_large() {
        let (agent, text) = (Agent::new(), vec![0; 13 << 20]);
        for id in 1..=6 {
            let base = (id > 2).then(|| (id - 2, &text[..]));
            assert!(
                agent
                    .receive(u64::from(id % 2 == 0), id, &text, base)
                    .await
                    .is_some()
            );
        }

        assert_eq!(
            agent.receive(1, 7, &vec![0; 17 << 20], Some((6, &text))).await,
            None
        );

        assert_eq!((agent.base_of(0), agent.base_of(1)), (5, 0));
    }

    #[tokio::test]
    async fn cached_lists_are_bounded_in_size_and_number() {
        let agent = Agent::new();
        for (count, len) in [(40, 1 << 20), (2 * ENTRIES_MAX as u64, 10)] {
            for query in 1..=count {
                agent
                    .receive(query, u128::from(query * count), &vec![0; len], None)
                    .await
                    .unwrap();

                let cache = agent.0.cache.lock();
                assert!(cache.latest.len().max(cache.by_id.len()) <= ENTRIES_MAX);
                assert!(cache.size_bytes <= CACHE_MAX_BYTES);
            }
            assert!(agent.base_of(1) == 0 && agent.base_of(count) != 0);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn superseded_and_unused_lists_expire() {
        let agent = Agent::new();
        for (query, id) in [(0, 1), (1, 1), (0, 2), (0, 3)] {
            agent.receive(query, id, b"[1]", None).await.unwrap();
        }

        agent.0.expire();
        assert_eq!(
            (agent.0.memory.total(), agent.base_of(0), agent.base_of(1)),
            (6, 3, 1)
        );

        tokio::time::advance(BASE_KEEP_FOR).await;
        agent.0.expire();
        assert_eq!((agent.0.memory.total(), agent.base_of(0)), (0, 0));
    }
}
