//! Builds the requests that are sent upstream, and stores them in a compact form that can be retried.

use std::time::{Duration, Instant};

use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::http::uri::PathAndQuery;
use hyper::{Method, Request, Uri, Version};
use lictor_node::{RPC_HOLD_TIMEOUT, hold_timeout};

use crate::write_headers::{X_APPLIED, X_WRITE};

/// The time in milliseconds that a request has spent at a client agent, including earlier attempts.
pub const X_WAITED_MS: HeaderName = HeaderName::from_static("x-lictor-waited-ms");
/// The client agent's `performance.rpc_hold_timeout` in milliseconds, unless it is the default.
pub const X_HOLD_MS: HeaderName = HeaderName::from_static("x-lictor-hold-ms");
/// The leader's applied index after the last write that a client agent has sent straight to it. The upstream server
/// briefly delays a stale read until it has applied that index, so that the agent's clients see their own writes.
pub const X_LAST_WRITE: HeaderName = HeaderName::from_static("x-lictor-last-write");
/// When a server forwards a request that it got from a client agent: the percent-encoded name of that agent.
pub const X_ORIGIN_NODE: HeaderName = HeaderName::from_static("x-lictor-origin-node");
/// When a lagging server forwards a request that it got from another datacenter: the name of that datacenter.
pub const X_ORIGIN_DATACENTER: HeaderName = HeaderName::from_static("x-lictor-origin-datacenter");

/// The methods of the API's routes.
static METHODS: [Method; 4] = [Method::GET, Method::PUT, Method::POST, Method::DELETE];

/// The headers that a [`ForwardedRequest`] keeps.
const KEPT_HEADERS: [HeaderName; 11] = [
    header::CONTENT_TYPE,
    header::CONTENT_LENGTH,
    HeaderName::from_static("x-lictor-explain"),
    HeaderName::from_static("x-consul-token"),
    header::AUTHORIZATION,
    header::ACCEPT_ENCODING,
    header::CACHE_CONTROL,
    HeaderName::from_static("x-consul-namespace"),
    HeaderName::from_static("x-consul-partition"),
    header::ACCEPT,
    HeaderName::from_static("last-event-id"),
];
/// The first this many [`KEPT_HEADERS`] are kept only for writes.
const WRITE_HEADERS: usize = 3;

/// Headers that apply only to the client's connection with this agent, or that a client must not set. They are not forwarded.
const HOP_BY_HOP: [HeaderName; 13] = [
    X_WRITE,
    X_APPLIED,
    X_LAST_WRITE,
    header::CONNECTION,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
    header::EXPECT,
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
    header::HOST,
    // `Origin` is not forwarded, because this client agent handles CORS itself.
    header::ORIGIN,
];

/// The head of a request that can be retried.
#[derive(Debug, Clone)]
pub struct ForwardedRequest {
    /// One of [`METHODS`]. A reference is smaller than a `Method`, which matters with thousands of open blocking queries.
    method: &'static Method,
    target: Box<str>,
    /// Header values, each with the index of its name in [`KEPT_HEADERS`].
    headers: Box<[(u8, Box<[u8]>)]>,
    extra_headers: Vec<(HeaderName, HeaderValue)>,
    /// The time from which all attempts count their wait.
    pub arrived: Instant,
    pub(crate) wait: Option<Duration>,
    pub(crate) is_stale: bool,
    /// Whether a client agent sends this read straight to the leader, if it has a connection there.
    pub is_for_leader: bool,
}

impl ForwardedRequest {
    /// Copies the path, query and forwarded headers of a request. Keeping hyper's parsed request instead
    /// would hold the connection's read buffer in memory for the whole blocking query.
    ///
    /// `wait` is the request's `?wait`, if that is valid and positive. `is_stale` is set for a stale read.
    pub fn new(parts: &Parts, wait: Option<Duration>, is_stale: bool) -> Self {
        let is_read = parts.method == Method::GET;
        let first = if is_read { WRITE_HEADERS } else { 0 };
        // Iterate over the request's few headers, which is cheaper than looking up each of the kept names.
        let headers = parts.headers.iter().filter_map(|(name, value)| {
            let (index, _) = (0_u8..)
                .zip(&KEPT_HEADERS)
                .skip(first)
                .find(|(_, kept)| *kept == name)?;
            Some((index, value.as_bytes().into()))
        });
        Self {
            method: METHODS
                .iter()
                .find(|method| **method == parts.method)
                .unwrap_or(&METHODS[0]),
            target: parts
                .uri
                .path_and_query()
                .map_or("/", PathAndQuery::as_str)
                .into(),
            headers: headers.collect(),
            extra_headers: Vec::new(),
            arrived: Instant::now(),
            wait,
            is_stale,
            is_for_leader: false,
        }
    }

    /// Sets a header that this process adds to the request. It replaces any header of that name from the API client.
    pub fn set_header(&mut self, name: HeaderName, value: HeaderValue) {
        self.extra_headers.reserve_exact(1);
        self.extra_headers.push((name, value));
    }

    /// Removes a header that [`Self::set_header`] has added. Returns whether there was one.
    pub fn remove_header(&mut self, name: &HeaderName) -> bool {
        let at = self.extra_headers.iter().position(|(other, _)| other == name);
        at.map(|at| self.extra_headers.remove(at)).is_some()
    }

    /// Builds the upstream request, without its body.
    pub fn to_request(&self) -> Request<()> {
        let headers = self.headers.iter().filter_map(|(index, value)| {
            // Cannot fail: the bytes came from a valid header value.
            let value = HeaderValue::from_bytes(value).ok()?;
            Some((KEPT_HEADERS[usize::from(*index)].clone(), value))
        });
        let target = PathAndQuery::try_from(&*self.target).ok();
        let mut headers: HeaderMap = headers.collect();
        for (name, value) in &self.extra_headers {
            headers.insert(name, value.clone());
        }
        build_request(self.method.clone(), target, headers)
    }
}

/// Builds the upstream request for a client agent's write, with all of the client's headers and without its body.
pub fn write_request(parts: Parts) -> Request<()> {
    let mut headers = parts.headers;
    for name in HOP_BY_HOP {
        headers.remove(name);
    }
    build_request(parts.method, parts.uri.path_and_query().cloned(), headers)
}

/// Adds the time that a request has already spent at this agent, which the server deducts from its wait.
pub(crate) fn with_time_waited(mut request: Request<()>, waited: Duration) -> Request<()> {
    if let millis @ 1.. = u32::try_from(waited.as_millis()).unwrap_or(u32::MAX) {
        request.headers_mut().insert(X_WAITED_MS, millis.into());
    }
    request
}

fn build_request(method: Method, target: Option<PathAndQuery>, mut headers: HeaderMap) -> Request<()> {
    match hold_timeout() {
        // This agent uses the default timeout. Remove the header in case the API client has set it, or the server would
        // use the client's value.
        RPC_HOLD_TIMEOUT => headers.remove(X_HOLD_MS),
        timeout => headers.insert(
            X_HOLD_MS,
            u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX).into(),
        ),
    };
    let mut request = Request::new(());
    *request.method_mut() = method;
    *request.headers_mut() = headers;
    *request.version_mut() = Version::HTTP_2;
    let mut uri = Uri::builder().scheme("http").authority("server");
    if let Some(target) = target {
        uri = uri.path_and_query(target);
    }
    // Cannot fail: the path and query came from a valid request.
    *request.uri_mut() = uri.build().unwrap_or_default();
    request
}
