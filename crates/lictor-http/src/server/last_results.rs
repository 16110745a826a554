//! Caches the last response to each forwarded `?cached` read. An agent serves this *last result* while no server of the
//! read's datacenter responds.
//!
//! The agent cannot authorize a read. It therefore serves a result only to the token that a server sent it to, and only
//! until that token expires or is denied, or a snapshot is restored. Equal bodies share their memory.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Response, StatusCode};
use lictor_auth::{DownPolicy, now_ns};
use lictor_node::{ReadError, UNREACHABLE_MESSAGE};
use lictor_proto::Sha256;
use lictor_proto::limits::wait_jitter_max;
use lictor_proxy::ForwardError;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, sleep_until};

use crate::request::api_state::ApiState;
use crate::request::cache_control::X_CACHE_UNTIL_NS;
use crate::request::context::{self, ParsedHeaders};
use crate::request::datacenters::Pool;
use crate::request::query_string::Query;
use crate::request::read_options::{self, ReadOptions};
use crate::request::route::Route;
use crate::response::body::Body;
use crate::response::error::ApiError;
use crate::response::eviction::last_evicted;

/// Maximum memory of all results. The least recently used ones are evicted.
const RESULTS_MAX_BYTES: usize = 64 << 20;
/// Maximum size of a body that is kept.
const BODY_MAX_BYTES: usize = 8 << 20;
/// Estimated memory of a result without its body.
const OVERHEAD_BYTES: usize = 2048;
/// Time after its last use at which a result is dropped, as in Consul.
const UNUSED_MAX: Duration = Duration::from_secs(72 * 60 * 60);
/// How long the agent waits for an overdue response from its server before it serves the cached response.
const RESPONSE_GRACE: Duration = Duration::from_millis(500);
/// Delay before a blocking query that found no server is sent again.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Maximum number of overdue reads that keep running in the background after their clients have got the cached response.
const LATE_READS_MAX: usize = 64;

type Digest = [u8; 32];
type Forwarded = Result<Response<Body>, ForwardError>;

/// Identifies a token in one datacenter without holding its secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TokenDigest(Digest);

/// A read with `?cached`.
#[derive(Debug, Clone, Copy)]
pub(super) struct CachedRead {
    key: (TokenDigest, Digest),
    options: ReadOptions,
    arrived: Instant,
}

/// The cached responses of one agent. The HTTP worker shares them with the task that expires them.
#[derive(Debug)]
pub(super) struct LastResults {
    results: Mutex<Results>,
    late_reads: Arc<Semaphore>,
}

#[derive(Debug, Default)]
struct Results {
    by_key: BTreeMap<(TokenDigest, Digest), LastResult>,
    bodies: HashSet<Arc<[u8]>>,
    /// An upper bound of the memory in use. [`Self::retain`] makes it exact.
    size_bytes: usize,
}

#[derive(Debug)]
struct LastResult {
    headers: HeaderMap,
    body: Arc<[u8]>,
    /// The node's state generation when the read was sent. A snapshot restore changes the generation, and invalidates the result.
    generation: u64,
    token_expires_ns: u64,
    received_at: Instant,
    used_at: Instant,
}

/// The end of one attempt to read from a server.
enum Attempt {
    Responded(Forwarded),
    /// No server could serve the read.
    Unavailable(Forwarded),
}

impl CachedRead {
    /// Parses a request that [`Route::is_cached`] accepts.
    pub(super) fn parse(
        api: &ApiState,
        route: &Route,
        parts: &Parts,
        datacenter: Option<&str>,
    ) -> Result<Self, ApiError> {
        let (path, text) = (parts.uri.path().as_bytes(), parts.uri.query().unwrap_or_default());
        let (query, headers) = (Query::new(text.as_bytes()), ParsedHeaders::parse(&parts.headers));
        let options =
            read_options::parse(query, headers, &api.limits)?.for_route(route, path, query, headers);
        let mut target = query.canonical_target(path);
        target.push(headers.gzip.into());
        Ok(Self {
            key: (TokenDigest::of(parts, datacenter), Sha256::digest(target)),
            options,
            arrived: Instant::now(),
        })
    }
}

impl TokenDigest {
    /// Hashes the request's token. For a request to another `datacenter`, the hash includes that name, because a secret
    /// may be valid in one datacenter and unknown in another.
    fn of(parts: &Parts, datacenter: Option<&str>) -> Self {
        let query = Query::new(parts.uri.query().unwrap_or_default().as_bytes());
        let local = Sha256::digest(context::token(query, &parts.headers).unwrap_or_default());
        Self(datacenter.map_or(local, |name| {
            Sha256::digest([&[0xff], &local[..], name.as_bytes()].concat())
        }))
    }
}

impl LastResults {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            results: Mutex::default(),
            late_reads: Arc::new(Semaphore::new(LATE_READS_MAX)),
        })
    }

    /// Installs a hook that drops a token's cached responses when this agent resolves the token and learns that it does
    /// not exist.
    pub(super) fn follow_denials(self: &Arc<Self>, api: &ApiState) {
        let this = Arc::clone(self);
        (api.acl).set_unknown_token_hook(Box::new(move |secret| {
            this.forget(TokenDigest(Sha256::digest(secret)));
        }));
    }

    /// Returns the response that `forward` gets from a server. If no server responds in time, returns the cached response.
    pub(super) async fn serve<F: Future<Output = Forwarded> + Send + 'static>(
        self: Arc<Self>,
        api: Arc<ApiState>,
        pool: Arc<Pool>,
        read: CachedRead,
        forward: impl Fn() -> F + Send + 'static,
    ) -> Forwarded {
        let last = self.get(&api, read);
        let (has_last, last_index) = (last.is_some(), last.and_then(|last| index(last.headers())));
        // If the client's `?index` is that of the cached response, hold its blocking query for the full `?wait`, as a
        // server would. Otherwise the client would poll in a busy loop during an outage.
        let is_current = last_index == Some(read.options.cursor.index);
        let wait = if is_current {
            read.options.wait
        } else {
            Duration::ZERO
        };
        let due = read.arrived + wait;
        let (this, state) = (Arc::clone(&self), Arc::clone(&api));
        let mut attempts = Box::pin(async move {
            loop {
                let generation = state.node.state_generation();
                let forwarded = forward();
                match this.record(&state, read, generation, forwarded.await).await {
                    Attempt::Unavailable(_) if Instant::now() < due && this.get(&state, read).is_some() => {}
                    attempt => return attempt,
                }
                sleep(RETRY_DELAY).await;
            }
        });
        let is_late = async {
            if !wait.is_zero() {
                sleep_until(due).await;
            }
            if pool.proxy.has_server() {
                sleep(wait_jitter_max(wait) + RESPONSE_GRACE).await;
            }
        };
        let attempt = tokio::select! {
            biased;
            attempt = &mut attempts => attempt,
            () = is_late, if has_last => {
                if let Some(last) = self.get(&api, read) {
                    // Let the read continue in the background. If the server is only slow, its response still updates the cache.
                    let permit = Arc::clone(&self.late_reads).try_acquire_owned();
                    if let (Ok(permit), true) = (permit, pool.proxy.has_server()) {
                        tokio::spawn(async move { drop((attempts.await, permit)) });
                    }
                    return Ok(last);
                }
                attempts.await
            }
        };
        match attempt {
            Attempt::Responded(response) => response,
            Attempt::Unavailable(failure) => self.get(&api, read).map_or(failure, Ok),
        }
    }

    /// Returns the digest of a request's token. Returns `None` while the cache is empty, which saves computing the digest.
    pub(super) fn token_of(&self, parts: &Parts, datacenter: Option<&str>) -> Option<Box<TokenDigest>> {
        let has_results = !self.results.lock().by_key.is_empty();
        has_results.then(|| Box::new(TokenDigest::of(parts, datacenter)))
    }

    /// Drops all results of `token` if `response` says that the token does not exist. The response may be of any route.
    pub(super) fn watch_for_denial(
        self: &Arc<Self>,
        token: TokenDigest,
        response: Response<Body>,
    ) -> Response<Body> {
        let (this, is_denied) = (Arc::clone(self), response.status() == StatusCode::FORBIDDEN);
        let inspect = move |frame: hyper::body::Frame<Bytes>| {
            if frame.data_ref().is_some_and(|text| is_unknown_token(text)) {
                this.forget(token);
            }
            frame
        };
        response.map(|body| match body {
            Body::Forwarded(body) if is_denied => Body::Forwarded(body.map_frame(inspect).boxed_unsync()),
            other => other,
        })
    }

    /// Frees the results that are unused, or can no longer be served. Call it every few seconds.
    pub(super) fn expire(&self, generation: u64) {
        let now_ns = now_ns();
        (self.results.lock())
            .retain(|last| last.is_valid(generation, now_ns) && last.used_at.elapsed() < UNUSED_MAX);
    }

    fn forget(&self, token: TokenDigest) {
        let mut results = self.results.lock();
        let range = results.by_key.range((token, [0; 32])..=(token, [u8::MAX; 32]));
        for key in range.map(|(key, _)| *key).collect::<Vec<_>>() {
            results.by_key.remove(&key);
        }
    }

    /// Returns the cached response for this read, unless it is invalid or too old for the read.
    fn get(&self, api: &ApiState, read: CachedRead) -> Option<Response<Body>> {
        let generation = api.node.state_generation();
        let mut results = self.results.lock();
        let last = results.by_key.get_mut(&read.key)?;
        let age_at_server = Duration::from_millis(number(&last.headers, "x-consul-lastcontact").unwrap_or(0));
        let age = age_at_server.saturating_add(last.received_at.elapsed());
        let is_acceptable = last.is_valid(generation, now_ns())
            && (read.options.max_stale_ms == 0 || age.as_millis() < read.options.max_stale_ms.into())
            // If the client's `?index` is higher, it has seen a newer result elsewhere, and must not go back to an older one.
            && index(&last.headers).is_none_or(|index| index >= read.options.cursor.index);
        if !is_acceptable {
            return None;
        }
        last.used_at = Instant::now();
        let mut response = Response::new(Body::Buffered(Full::new(Bytes::from_owner(Arc::clone(
            &last.body,
        )))));
        response.headers_mut().clone_from(&last.headers);
        response.headers_mut().insert(header::AGE, age.as_secs().into());
        Some(response)
    }

    /// Replaces the last result with a server's response.
    async fn record(
        &self,
        api: &ApiState,
        read: CachedRead,
        generation: u64,
        forwarded: Forwarded,
    ) -> Attempt {
        let (mut head, body) = match forwarded {
            Ok(response) if response.status() == StatusCode::TOO_MANY_REQUESTS => {
                return Attempt::Responded(Ok(response));
            }
            Ok(response) => response.into_parts(),
            Err(ForwardError::Stopping) => return Attempt::Responded(forwarded),
            Err(_) => return Attempt::Unavailable(forwarded),
        };
        let token_expires_ns = number(&head.headers, X_CACHE_UNTIL_NS.as_str());
        head.headers.remove(X_CACHE_UNTIL_NS);
        let len_bytes =
            number(&head.headers, "content-length").or(hyper::body::Body::size_hint(&body).exact());
        if len_bytes.is_none_or(|len| len > BODY_MAX_BYTES as u64) {
            self.results.lock().by_key.remove(&read.key);
            return Attempt::Responded(Ok(Response::from_parts(head, body)));
        }
        let body = match body.collect().await {
            Ok(body) => body.to_bytes(),
            Err(error) => {
                return Attempt::Unavailable(Err(ForwardError::Failed(format!(
                    "rpc error making call: {error}"
                ))));
            }
        };
        let is_unavailable = head.status.is_server_error()
            && (body.starts_with(UNREACHABLE_MESSAGE.as_bytes())
                || [ReadError::NoLeader, ReadError::Stopping]
                    .iter()
                    .any(|error| body == error.to_string()));
        let may_keep = (api.options().acl.as_ref()).is_none_or(|acl| acl.down_policy != DownPolicy::Deny);
        match token_expires_ns {
            _ if is_unavailable => {}
            Some(expires_ns) if head.status == StatusCode::OK && may_keep => {
                (self.results.lock()).insert(read, &head.headers, &body, generation, expires_ns);
            }
            _ if head.status == StatusCode::FORBIDDEN => self.forget(read.key.0),
            _ => drop(self.results.lock().by_key.remove(&read.key)),
        }
        let response = Ok(Response::from_parts(head, Body::Buffered(Full::new(body))));
        if is_unavailable {
            return Attempt::Unavailable(response);
        }
        Attempt::Responded(response)
    }
}

impl Results {
    fn insert(
        &mut self,
        read: CachedRead,
        headers: &HeaderMap,
        body: &[u8],
        generation: u64,
        token_expires_ns: u64,
    ) {
        let previous = self.by_key.remove(&read.key).map(|previous| previous.body);
        self.size_bytes += if previous.is_some() { 0 } else { OVERHEAD_BYTES };
        // The body is usually unchanged. Compare it with the previous body first, which is faster than hashing it for a lookup.
        let shared = previous.filter(|previous| **previous == *body);
        let body = shared
            .or_else(|| self.bodies.get(body).cloned())
            .unwrap_or_else(|| {
                let body = Arc::<[u8]>::from(body);
                self.size_bytes += body.len();
                self.bodies.insert(Arc::clone(&body));
                body
            });
        // Copy the header values. They are slices of the connection's read buffer, and would keep all of it allocated.
        let copied = headers.iter().filter(|(name, _)| *name != header::DATE);
        let copied = copied.filter_map(|(name, value)| {
            Some((name.clone(), HeaderValue::from_bytes(value.as_bytes()).ok()?))
        });
        let now = Instant::now();
        let last = LastResult {
            headers: copied.collect(),
            body,
            generation,
            token_expires_ns,
            received_at: now,
            used_at: now,
        };
        self.by_key.insert(read.key, last);
        if self.size_bytes > RESULTS_MAX_BYTES {
            self.evict();
        }
    }

    /// Evicts the least recently used results until an eighth of the memory limit is free. The size of a shared body is
    /// divided equally among the results that share it.
    fn evict(&mut self) {
        self.retain(|_| true);
        while self.size_bytes > RESULTS_MAX_BYTES / 8 * 7 {
            let share = |last: &LastResult| last.body.len().div_ceil(Arc::strong_count(&last.body) - 1);
            let ranked = (self.by_key.values()).map(|last| (last.used_at, OVERHEAD_BYTES + share(last)));
            let last_evicted = last_evicted(ranked, RESULTS_MAX_BYTES, usize::MAX);
            self.retain(|last| last_evicted.is_some_and(|evicted| last.used_at > evicted));
        }
    }

    fn retain(&mut self, keep: impl Fn(&LastResult) -> bool) {
        self.by_key.retain(|_, last| keep(last));
        let used: HashSet<_> = self.by_key.values().map(|last| last.body.as_ptr()).collect();
        self.bodies.retain(|body| used.contains(&body.as_ptr()));
        self.size_bytes =
            self.by_key.len() * OVERHEAD_BYTES + self.bodies.iter().map(|body| body.len()).sum::<usize>();
    }
}

impl LastResult {
    fn is_valid(&self, generation: u64, now_ns: u64) -> bool {
        self.generation == generation && now_ns < self.token_expires_ns
    }
}

fn is_unknown_token(text: &[u8]) -> bool {
    text.trim_ascii_end().ends_with(b"ACL not found")
}

fn index(headers: &HeaderMap) -> Option<u64> {
    number(headers, "x-consul-index")
}

fn number(headers: &HeaderMap, name: &str) -> Option<u64> {
    headers.get(name)?.to_str().ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::limits::Limits;

    fn insert(results: &mut Results, token: u32, body: &[u8]) {
        let read = CachedRead {
            key: (TokenDigest(Sha256::digest(token.to_le_bytes())), [0; 32]),
            options: read_options::parse(Query::new(b""), ParsedHeaders::default(), &Limits::default())
                .unwrap(),
            arrived: Instant::now(),
        };
        results.insert(read, &HeaderMap::new(), body, 0, u64::MAX);
    }

    #[test]
    fn equal_bodies_are_shared_and_different_ones_are_bounded() {
        let mut results = Results::default();

        (0..100).for_each(|token| insert(&mut results, token, &vec![0; 1 << 20]));
        assert_eq!((results.by_key.len(), results.bodies.len()), (100, 1));

        (1..=100).for_each(|token| insert(&mut results, 100 + u32::from(token), &vec![token; 1 << 20]));
        assert!(results.bodies.iter().map(|body| body.len()).sum::<usize>() <= RESULTS_MAX_BYTES);
        assert!(results.by_key.len() > 50);
        assert!(results.by_key.values().any(|last| last.body[0] == 100));
    }
}
