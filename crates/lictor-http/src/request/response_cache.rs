//! Renders each version of a list once, for all requests that may see the same rows.
//!
//! ```text
//! request ── authorization, read barrier ── state ── query and version ──┬─ cached ────────────────────┐
//!                                                                        ├─ being rendered ── wait ────┼─> gzip or delta
//!                                                                        └─ render ── on the pool ─────┘
//! ```
//!
//! A request looks up the version of the state that it has read itself, so the cache never makes a response older. A
//! rendering that outlasts its first time slice continues on the writer pool, and depends on no client. If it fails or
//! grows too large, each request renders and streams its own response.
//!
//! Superseded versions stay for a while as the bases of deltas. The cache holds no state and no row, so it keeps no value on
//! disk alive.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lictor_proto::LogIndex;
use lictor_telemetry::{Counter, MetricsEncoder};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use uuid::Uuid;

use super::acl::{RequestAuthorizer, Visibility};
use crate::response::encoder_thread_pool::WriterPool;
use crate::response::eviction::last_evicted;
use crate::response::json_list_encoder::{Collection, Elements};
use crate::response::quota::{CallerId, Quota};
use crate::response::rendering::Rendering;
use crate::response::reply::{BodyFormat, Indent, Reply};
use crate::response::value_reader::ValueReader;

/// Maximum memory of the cached renderings.
const CACHE_MAX_BYTES: usize = 128 * 1024 * 1024;
/// Maximum memory of all renderings: those that are cached, being rendered, or being sent to slow clients. Above it,
/// lists are streamed.
pub(crate) const RENDERED_MAX_BYTES: usize = 256 * 1024 * 1024;
/// The part of that memory that a query may use if it has no cached version and no change has woken it. Clients that
/// request many lists and do not read them thus leave room for the lists that are being watched.
pub(crate) const NEW_LISTS_MAX_BYTES: usize = RENDERED_MAX_BYTES / 4 * 3;
/// The memory that each version counts in addition to its body and key. It limits the cache to 16,384 versions.
const VERSION_BYTES: usize = 8 * 1024;
/// Maximum number of versions of one query.
const VERSIONS_MAX: usize = 16;
/// A shorter response is cached only for the queries that a change has woken. Others render it faster than they would share it.
const SHARED_MIN_BYTES: usize = 2048;
/// How long an unused version is kept, unless it is the latest and a client agent may name it as a base.
const KEEP_FOR: Duration = Duration::from_secs(30);
/// How long the latest version is kept for client agents. It exceeds the default of the longest wait.
pub(crate) const BASE_KEEP_FOR: Duration = Duration::from_secs(12 * 60);
/// How long a query whose list was too large is not rendered into the cache again.
const TOO_LARGE_FOR: Duration = Duration::from_secs(30);

/// Everything except the state that determines a response. A base is valid only within one key.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) struct QueryKey {
    pub(crate) route: &'static str,
    /// The path parameter, and the query parameters that can affect the body, each preceded by its length.
    pub(crate) target: Vec<u8>,
    pub(crate) indent: Indent,
    pub(crate) visibility: Visibility,
    /// Changes with every new history, in which indexes can repeat with other rows, and when this server replaces a state
    /// that failed the consistency check.
    pub(crate) replaced_at: LogIndex,
}

/// Identifies the result of a query within one history. States with equal versions must render the same bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Version {
    /// The index of the last change that can affect the result.
    pub(crate) index: u64,
    /// Any other input that changes, such as the index after which a list of changes starts.
    pub(crate) variant: u64,
}

/// One request's use of the cache.
pub(crate) struct Lookup<'a> {
    pub(crate) key: QueryKey,
    pub(crate) version: Version,
    pub(crate) reader: &'a RequestAuthorizer,
    /// Whether a change has woken the request, in which case others are likely to follow.
    pub(crate) is_woken: bool,
    pub(crate) accepts_gzip: bool,
    /// The rendering that the forwarding client agent has, or the nil ID if it has none.
    pub(crate) base: Option<Uuid>,
    /// The size above which a list is not cached.
    pub(crate) max_bytes: usize,
}

/// The renderings of recent queries.
#[derive(Debug, Default)]
pub(crate) struct ResponseCache {
    /// The lock is not held while a response is rendered.
    queries: Arc<Mutex<Queries>>,
    /// The memory of all renderings. A client agent counts its cached lists here.
    pub(crate) memory: Quota,
    rendered: Counter,
    shared: Counter,
    uncached: Counter,
    deltas: Counter,
}

#[derive(Debug, Default)]
struct Queries {
    by_key: HashMap<Arc<QueryKey>, CachedQuery>,
    size_bytes: usize,
}

#[derive(Debug, Default)]
struct CachedQuery {
    /// Oldest first.
    versions: Vec<CachedVersion>,
    /// The elements of the latest rendering, for reuse by the next.
    elements: Option<Arc<Elements>>,
    too_large_until: Option<Instant>,
}

#[derive(Debug)]
struct CachedVersion {
    version: Version,
    outcome: watch::Sender<Outcome>,
    used_at: Instant,
    is_base: bool,
    size_bytes: usize,
}

#[derive(Debug, Clone)]
enum Outcome {
    Pending,
    Ready(Arc<SharedReply>),
    /// Each request must render its own response.
    Uncached,
}

/// The parts of a response that do not depend on the request.
#[derive(Debug)]
struct SharedReply {
    /// The status and the headers of the list itself, without the body.
    head: Reply,
    rendering: Arc<Rendering>,
    has_hidden_rows: bool,
}

/// The result of a search for a version.
enum Found {
    Version(watch::Receiver<Outcome>),
    /// The caller must render the version.
    Claim(Claim, watch::Receiver<Outcome>),
    Nothing,
    TooLarge,
}

/// The duty to render a version. If it is dropped unfinished, the waiting requests render their own responses.
struct Claim {
    queries: Arc<Mutex<Queries>>,
    key: Arc<QueryKey>,
    outcome: watch::Sender<Outcome>,
    has_predecessor: bool,
    previous: Option<Arc<Elements>>,
}

/// A rendering in progress.
struct Render {
    claim: Claim,
    collection: Arc<Collection>,
    reader: RequestAuthorizer,
    memory: Quota,
    /// The use of `memory` at which this rendering is abandoned.
    limit: usize,
    caller: Option<CallerId>,
}

impl ResponseCache {
    /// Returns the response for `lookup`, and calls `render` if no other request has. The body is final. Returns `None` if
    /// the request must render and send its own response.
    pub(crate) async fn get(
        &self,
        lookup: Lookup<'_>,
        pool: &WriterPool,
        render: impl FnOnce() -> Reply,
    ) -> Option<Reply> {
        let (key, reader) = (Arc::new(lookup.key), lookup.reader);
        let find = |must_claim| self.find(&key, lookup.version, lookup.base.is_some(), must_claim);
        let mut found = find(lookup.is_woken);
        let mut begun = None;
        let limit = match &found {
            Found::Claim(claim, _) if lookup.is_woken || claim.has_predecessor => RENDERED_MAX_BYTES,
            _ => NEW_LISTS_MAX_BYTES,
        };
        if let Found::Claim(..) | Found::Nothing = &found {
            // The size is not known yet. An empty charge is refused, and counted, if the memory is already used up.
            self.memory.try_charge(reader.caller_id(), 0, limit)?;
            let previous = match &mut found {
                Found::Claim(claim, _) => claim.previous.take(),
                _ => None,
            };
            let collection = Arc::new(Collection::new(lookup.max_bytes, previous));
            let reply = render().collected_into(&collection).started();
            if matches!(found, Found::Nothing) {
                if reply.body_len() < SHARED_MIN_BYTES {
                    return Some(reply);
                }
                found = find(true);
            }
            begun = Some((reply, collection));
        }
        let mut outcome = match (found, begun) {
            (Found::Claim(claim, outcome), Some((reply, collection))) => {
                self.rendered.inc();
                let render = Render {
                    claim,
                    collection,
                    reader: reader.clone(),
                    memory: self.memory.clone(),
                    limit,
                    caller: reader.caller_id(),
                };
                render.start(reply, pool);
                outcome
            }
            (Found::Version(outcome), _) => {
                self.shared.inc();
                outcome
            }
            _ => watch::channel(Outcome::Uncached).1,
        };
        let settled = outcome.wait_for(|outcome| !matches!(outcome, Outcome::Pending));
        let Ok(Outcome::Ready(shared)) = settled.await.map(|outcome| outcome.clone()) else {
            self.uncached.inc();
            return None;
        };
        if shared.has_hidden_rows {
            reader.report_hidden_rows();
        }
        Some(
            self.respond(&key, &shared, lookup.base, lookup.accepts_gzip, pool)
                .await,
        )
    }

    /// Returns the shared reply with a body for one client: a delta if its agent has a base, otherwise the whole list.
    async fn respond(
        &self,
        key: &QueryKey,
        shared: &SharedReply,
        base: Option<Uuid>,
        accepts_gzip: bool,
        pool: &WriterPool,
    ) -> Reply {
        let (mut reply, rendering) = (shared.head.clone(), &shared.rendering);
        if let Some(base) = base.filter(|_| rendering.text.len() >= SHARED_MIN_BYTES) {
            reply = reply.labelled(rendering);
            if let Some(base) = self.base(key, base)
                && let Some(delta) = rendering.delta_from(&base, pool).await
            {
                self.deltas.inc();
                return reply.with_delta(delta, base.id);
            }
        }
        let (body, is_compressed) = rendering.body(accepts_gzip, pool).await;
        reply.with_final_body(body, is_compressed)
    }

    /// Looks for a version. Claims a missing one if `must_claim` is set or the query has other versions.
    fn find(&self, key: &Arc<QueryKey>, version: Version, is_base: bool, must_claim: bool) -> Found {
        let (mut queries, now) = (self.queries.lock(), Instant::now());
        let query = match queries.by_key.get_mut(&**key) {
            Some(query) => query,
            None if must_claim => queries.by_key.entry(Arc::clone(key)).or_default(),
            None => return Found::Nothing,
        };
        if let Some(cached) = query
            .versions
            .iter_mut()
            .rfind(|cached| cached.version == version)
        {
            (cached.used_at, cached.is_base) = (now, cached.is_base || is_base);
            return Found::Version(cached.outcome.subscribe());
        }
        if query.too_large_until.is_some_and(|until| now < until) {
            return Found::TooLarge;
        }
        let (outcome, receiver) = watch::channel(Outcome::Pending);
        if let Some(superseded) = query.versions.last_mut() {
            superseded.used_at = now;
        }
        query.versions.push(CachedVersion {
            version,
            outcome: outcome.clone(),
            used_at: now,
            is_base,
            size_bytes: 0,
        });
        let claim = Claim {
            queries: Arc::clone(&self.queries),
            key: Arc::clone(key),
            outcome,
            has_predecessor: query.versions.iter().any(|cached| cached.size_bytes > 0),
            previous: query.elements.clone(),
        };
        Found::Claim(claim, receiver)
    }

    fn base(&self, key: &QueryKey, id: Uuid) -> Option<Arc<Rendering>> {
        let queries = self.queries.lock();
        let mut renderings = queries.by_key.get(key)?.renderings();
        renderings.find(|rendering| rendering.id == id)
    }

    /// Removes the versions that have not been used for a while. Call it every few seconds.
    pub(crate) fn expire(&self) {
        let now = Instant::now();
        self.queries.lock().retain(now, |cached, is_latest| {
            let keep_for = if is_latest && cached.is_base {
                BASE_KEEP_FOR
            } else {
                KEEP_FOR
            };
            now < cached.used_at + keep_for
        });
    }

    /// Adds the counters to `encoder`.
    pub(crate) fn export(&self, encoder: &mut MetricsEncoder) {
        encoder.counters(
            "lictor.http.list_cache_total",
            "Total number of list requests that rendered a list for the cache, shared a rendering, or could not use the cache.",
            "result",
            [
                ("rendered", self.rendered.get()),
                ("shared", self.shared.get()),
                ("uncached", self.uncached.get()),
            ],
        );
        encoder.counter(
            "lictor.http.list_deltas_total",
            "Total number of lists that were sent to a client agent as a delta.",
            self.deltas.get(),
        );
    }
}

impl CachedQuery {
    /// Returns the complete renderings, newest first.
    fn renderings(&self) -> impl Iterator<Item = Arc<Rendering>> {
        self.versions
            .iter()
            .rev()
            .filter_map(|cached| match &*cached.outcome.borrow() {
                Outcome::Ready(shared) => Some(Arc::clone(&shared.rendering)),
                _ => None,
            })
    }
}

impl Queries {
    /// Keeps the versions that are being rendered, and those that `keep` selects. Its second argument tells whether the
    /// version is the latest of its query.
    fn retain(&mut self, now: Instant, keep: impl Fn(&CachedVersion, bool) -> bool) {
        let mut size_bytes = 0;
        self.by_key.retain(|_, query| {
            let mut remaining = query.versions.len();
            query.versions.retain(|cached| {
                remaining -= 1;
                cached.size_bytes == 0 || keep(cached, remaining == 0)
            });
            size_bytes += query
                .versions
                .iter()
                .map(|cached| cached.size_bytes)
                .sum::<usize>();
            !query.versions.is_empty() || query.too_large_until.is_some_and(|until| now < until)
        });
        self.size_bytes = size_bytes;
    }

    /// If the cache is full, frees an eighth of it. Superseded versions go first, and then the least recently used.
    fn evict(&mut self) {
        if self.size_bytes <= CACHE_MAX_BYTES {
            return;
        }
        let ranked = self.by_key.values().flat_map(|query| {
            let versions = query.versions.iter().rev().enumerate();
            versions.map(|(age, cached)| ((age == 0, cached.used_at), cached.size_bytes))
        });
        let last_evicted = last_evicted(ranked, CACHE_MAX_BYTES, usize::MAX);
        self.retain(Instant::now(), |cached, is_latest| {
            last_evicted.is_some_and(|rank| (is_latest, cached.used_at) > rank)
        });
    }
}

impl Render {
    /// Completes the rendering, on the writer pool if that takes longer than a time slice.
    fn start(self, reply: Reply, pool: &WriterPool) {
        let is_cheap = self.claim.key.indent == Indent::None || reply.body_len() < 64 * 1024;
        if reply.body_len() != usize::MAX && is_cheap {
            return self.finish(reply);
        }
        let values = pool.shared_values();
        drop(pool.spawn(async move {
            let outcome = self.claim.outcome.clone();
            // Stop if all waiting requests have been cancelled.
            tokio::select! {
                () = self.resume(reply, &values) => {}
                () = outcome.closed() => {}
            }
        }));
    }

    async fn resume(self, mut reply: Reply, values: &ValueReader) {
        while reply.body_len() == usize::MAX {
            let len = self.collection.len_bytes();
            if len >= self.collection.max_bytes {
                return self.claim.mark_too_large();
            }
            let charge = self
                .memory
                .try_charge(self.caller, VERSION_BYTES + len, self.limit);
            let Some(_charge) = charge else { return };
            tokio::task::yield_now().await;
            // After an error, each request reads the value again and reports the error itself.
            let Ok(continued) = reply.read_next_value(values).await else {
                return;
            };
            reply = continued;
        }
        self.finish(reply);
    }

    fn finish(self, reply: Reply) {
        let (key, compact) = (&self.claim.key, reply.body_bytes());
        let format = BodyFormat {
            indent: key.indent,
            gzip: false,
        };
        let head = reply.formatted(format);
        let text = head.body_bytes();
        // Many changes of the state leave a filtered list as it is. Its gzip form and its deltas then remain valid.
        let latest = {
            let queries = self.claim.queries.lock();
            queries
                .by_key
                .get(&**key)
                .and_then(|query| query.renderings().next())
        };
        let rendering = latest
            .filter(|latest| latest.text == text)
            .unwrap_or_else(|| Rendering::new(Uuid::new_v4(), text, &self.memory, self.caller));
        let compact = match key.indent {
            Indent::None => rendering.text.clone(),
            _ => self.memory.track(self.caller, compact),
        };
        let shared = SharedReply {
            head: head.with_final_body(Bytes::new(), false),
            rendering,
            has_hidden_rows: self.reader.has_filtered_rows(),
        };
        self.claim.fulfil(shared, self.collection.take_elements(compact));
    }
}

impl Claim {
    fn fulfil(self, shared: SharedReply, elements: Option<Arc<Elements>>) {
        let key = &self.key;
        let size_bytes =
            VERSION_BYTES + key.target.len() + key.visibility.size_bytes() + shared.rendering.size_bytes();
        self.outcome.send_replace(Outcome::Ready(Arc::new(shared)));
        let queries = &mut *self.queries.lock();
        let Some(query) = queries.by_key.get_mut(&**key) else {
            return;
        };
        let Some(cached) = query.versions.iter_mut().find(|cached| self.is_for(cached)) else {
            return;
        };
        cached.size_bytes = size_bytes;
        queries.size_bytes += size_bytes;
        query.elements = elements;
        if query.versions.len() > VERSIONS_MAX {
            queries.size_bytes -= query.versions.remove(0).size_bytes;
        }
        queries.evict();
    }

    fn mark_too_large(self) {
        if let Some(query) = self.queries.lock().by_key.get_mut(&*self.key) {
            query.too_large_until = Some(Instant::now() + TOO_LARGE_FOR);
        }
    }

    fn is_for(&self, cached: &CachedVersion) -> bool {
        cached.outcome.same_channel(&self.outcome)
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        if !matches!(*self.outcome.borrow(), Outcome::Pending) {
            return;
        }
        let mut queries = self.queries.lock();
        if let Some(query) = queries.by_key.get_mut(&*self.key) {
            query.versions.retain(|cached| !self.is_for(cached));
            if query.versions.is_empty() && query.too_large_until.is_none() {
                queries.by_key.remove(&*self.key);
            }
        }
        drop(queries);
        self.outcome.send_replace(Outcome::Uncached);
    }
}

#[cfg(test)]
mod tests;
