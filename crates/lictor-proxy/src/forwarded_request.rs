//! Builds the requests that a client agent sends upstream. Reads are stored in a form that can be retried.

use std::time::{Duration, Instant};

use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::http::uri::PathAndQuery;
use hyper::{Method, Request, Uri, Version};
use lictor_node::{RPC_HOLD_TIMEOUT, hold_timeout};

/// The time in milliseconds that a request has spent at a client agent, including earlier attempts.
pub const X_WAITED_MS: HeaderName = HeaderName::from_static("x-lictor-waited-ms");
/// The client agent's `performance.rpc_hold_timeout` in milliseconds, unless it is the default.
pub const X_HOLD_MS: HeaderName = HeaderName::from_static("x-lictor-hold-ms");
/// The headers that are forwarded with a read.
const READ_HEADERS: [HeaderName; 8] = [
    HeaderName::from_static("x-consul-token"),
    header::AUTHORIZATION,
    header::ACCEPT_ENCODING,
    header::CACHE_CONTROL,
    HeaderName::from_static("x-consul-namespace"),
    HeaderName::from_static("x-consul-partition"),
    header::ACCEPT,
    HeaderName::from_static("last-event-id"),
];
/// Headers that apply only to the client's connection with this agent and are not forwarded.
const HOP_BY_HOP: [HeaderName; 10] = [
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

/// A read request that can be retried.
#[derive(Debug, Clone)]
pub struct ForwardedRead {
    target: Box<str>,
    /// Header values, each with the index of its name in [`READ_HEADERS`].
    headers: Box<[(u8, Box<[u8]>)]>,
    extra_header: Option<Box<(HeaderName, HeaderValue)>>,
    /// The time from which all attempts count their wait.
    pub(crate) arrived: Instant,
    pub(crate) wait: Option<Duration>,
    pub(crate) is_stale: bool,
}

impl ForwardedRead {
    /// Copies the path, query and forwarded headers of a request. Keeping hyper's parsed request instead
    /// would hold the connection's read buffer in memory for the whole blocking query.
    ///
    /// `wait` is the request's `?wait`, if that is valid and positive. `is_stale` is set for a stale read.
    pub fn new(parts: &Parts, wait: Option<Duration>, is_stale: bool) -> Self {
        let headers = (0_u8..).zip(READ_HEADERS).filter_map(|(index, name)| {
            let value = parts.headers.get(&name)?;
            Some((index, value.as_bytes().into()))
        });
        Self {
            target: parts
                .uri
                .path_and_query()
                .map_or("/", PathAndQuery::as_str)
                .into(),
            headers: headers.collect(),
            extra_header: None,
            arrived: Instant::now(),
            wait,
            is_stale,
        }
    }

    /// Sets or removes the one header that the agent adds itself. Returns the previous one.
    pub fn set_extra_header(
        &mut self,
        header: Option<(HeaderName, HeaderValue)>,
    ) -> Option<(HeaderName, HeaderValue)> {
        std::mem::replace(&mut self.extra_header, header.map(Box::new)).map(|header| *header)
    }

    pub(crate) fn to_request(&self) -> Request<()> {
        let headers = self.headers.iter().filter_map(|(index, value)| {
            // Cannot fail: the bytes came from a valid header value.
            let value = HeaderValue::from_bytes(value).ok()?;
            Some((READ_HEADERS[usize::from(*index)].clone(), value))
        });
        let target = PathAndQuery::try_from(&*self.target).ok();
        build_request(
            Method::GET,
            target,
            headers.chain(self.extra_header.as_deref().cloned()).collect(),
        )
    }
}

/// Builds the upstream request for a write, without its body.
pub(crate) fn write_request(parts: Parts) -> Request<()> {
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
        // An API client must not choose the timeout.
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
