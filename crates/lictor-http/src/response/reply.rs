//! [`Reply`], the value that handlers return, and its conversion to an HTTP response. The common response
//! headers are set here.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use hyper::{Response, StatusCode};
use lictor_node::ReadMeta;
use lictor_state::{CachePolicy, KvRow, ValueBytes, ValueError};
use parking_lot::Mutex;
use uuid::Uuid;

use super::body::{Body, ChunkReceiver};
use super::compress::{self, GZIP_INLINE_MAX_BYTES, GZIP_MIN_BYTES};
use super::json_list_encoder::{Collection, ListEncoder};
use super::quota::CallerId;
use super::rendering::{Rendering, X_BASE, X_RENDERING};
use super::value_reader::ValueReader;
use crate::wire::json;

const X_INDEX: HeaderName = HeaderName::from_static("x-consul-index");
const X_KNOWN_LEADER: HeaderName = HeaderName::from_static("x-consul-knownleader");
const X_LAST_CONTACT: HeaderName = HeaderName::from_static("x-consul-lastcontact");
const X_QUERY_BACKEND: HeaderName = HeaderName::from_static("x-consul-query-backend");
const X_EFFECTIVE_CONSISTENCY: HeaderName = HeaderName::from_static("x-consul-effective-consistency");
const X_FILTERED: HeaderName = HeaderName::from_static("x-consul-results-filtered-by-acls");
const X_DEFAULT_ACL_POLICY: HeaderName = HeaderName::from_static("x-consul-default-acl-policy");

/// The number of headers in the usual response to a read.
const READ_HEADER_COUNT: usize = 9;

const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
const HTML: HeaderValue = HeaderValue::from_static("text/html; charset=utf-8");
/// Content type of raw KV values. Consul sends no charset for them.
const RAW: HeaderValue = HeaderValue::from_static("text/plain");
const NO_SNIFF: HeaderValue = HeaderValue::from_static("nosniff");
const SANDBOX: HeaderValue = HeaderValue::from_static("sandbox");
const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// The query metadata headers of a read response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct QueryHeaders {
    /// Value of `X-Consul-Index`, sent as at least 1. `None` on endpoints where Consul omits the header.
    pub(crate) index: Option<u64>,
    pub(crate) known_leader: bool,
    pub(crate) last_contact_ms: u64,
    /// Whether to send `X-Consul-Query-Backend`. Transactions omit it.
    pub(crate) query_backend: bool,
    /// Value of `X-Consul-Effective-Consistency`, which only catalog and health reads send.
    pub(crate) effective_consistency: Option<&'static str>,
}

impl QueryHeaders {
    /// Returns the headers of a successful read at `index`.
    pub(crate) fn new(index: u64, read: ReadMeta) -> Self {
        Self {
            index: Some(index),
            known_leader: read.known_leader,
            last_contact_ms: read.last_contact_ms,
            query_backend: true,
            effective_consistency: None,
        }
    }

    /// Returns the headers of a read that failed before it accessed the state.
    pub(crate) fn failed_read() -> Self {
        Self::new(
            1,
            ReadMeta {
                known_leader: false,
                last_contact_ms: 0,
            },
        )
    }
}

/// The kinds of response body that the API produces.
#[derive(Debug, Clone)]
enum Payload {
    /// No body and no `Content-Type`.
    Empty,
    /// Compact JSON, which is indented later if the client requests it.
    Json(Bytes),
    /// Plain text.
    Text(Bytes),
    /// An HTML page.
    Html(Bytes),
    /// A list that is too large for one buffer. Clones share it, so only one clone can be sent.
    List(Arc<Mutex<Option<ListEncoder>>>, BodyFormat),
    /// A body that needs one value from disk. See [`Reply::with_value`].
    Unread(Arc<UnreadValue>),
    /// A web UI asset with its `Content-Type`, already compressed if that is worthwhile.
    File(HeaderValue, Bytes),
    /// A raw KV value, sent with headers that stop a browser from executing it.
    Raw(Bytes),
    /// A finite chunked body. The handler sets the `Content-Type`.
    Chunked(ChunkReceiver),
    /// An open-ended stream that lasts until the client disconnects.
    Stream(ChunkReceiver),
}

/// A row whose value is on disk, and the function that renders a reply from both.
struct UnreadValue {
    row: KvRow,
    render: Box<Render>,
}

type Render = dyn Fn(&KvRow, ValueBytes<'_>) -> Reply + Send + Sync;

impl fmt::Debug for UnreadValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.row.large_value().fmt(f)
    }
}

/// The body of a reply as compact, single-line JSON.
pub(crate) enum JsonBody {
    /// The reply has no body.
    Empty,
    Buffered(Bytes),
    Streamed(Box<ListEncoder>),
}

/// A handler's response, before formatting and the common headers are applied.
#[derive(Debug, Clone)]
pub(crate) struct Reply {
    status: StatusCode,
    payload: Payload,
    meta: Option<QueryHeaders>,
    /// Additional headers. Usually empty.
    extra: Vec<(HeaderName, HeaderValue)>,
    /// Whether indentation and compression have been applied or must be skipped.
    is_formatted: bool,
    /// Whether the body is too large to compress on the request's thread and will be compressed while it is
    /// streamed.
    is_gzip_deferred: bool,
    /// The caller whose share of the limits the body uses if it is streamed.
    caller: Option<CallerId>,
    cause: Cause,
}

/// Marks the replies that need special handling when they are sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cause {
    Other,
    /// A write has been committed.
    Committed,
    /// This server has no leader or is shutting down, so another one may succeed.
    Unavailable,
}

impl Reply {
    fn new(status: StatusCode, payload: Payload) -> Self {
        Self {
            status,
            payload,
            meta: None,
            extra: Vec::new(),
            is_formatted: false,
            is_gzip_deferred: false,
            caller: None,
            cause: Cause::Other,
        }
    }

    /// Marks an error that another server might not have: this one has no leader, or is shutting down.
    pub(crate) fn unavailable(mut self) -> Self {
        self.cause = Cause::Unavailable;
        self
    }

    pub(crate) fn is_unavailable(&self) -> bool {
        self.cause == Cause::Unavailable
    }

    pub(crate) fn status(&self) -> StatusCode {
        self.status
    }

    /// Creates a 200 reply with `value` serialized as JSON.
    pub(crate) fn json<T: serde::Serialize + ?Sized>(value: &T) -> Self {
        Self::json_bytes(json::to_vec(value))
    }

    /// Creates a 200 reply from already serialized, compact JSON.
    pub(crate) fn json_bytes(compact: impl Into<Bytes>) -> Self {
        Self::new(StatusCode::OK, Payload::Json(compact.into()))
    }

    /// Creates a 200 reply with JSON that is sent verbatim, without indentation or compression.
    pub(crate) fn json_verbatim(json: impl Into<Bytes>) -> Self {
        Self {
            is_formatted: true,
            ..Self::json_bytes(json)
        }
    }

    /// Creates a 200 reply with a streamed list.
    pub(crate) fn list(list: ListEncoder) -> Self {
        let list = Arc::new(Mutex::new(Some(list)));
        Self::new(StatusCode::OK, Payload::List(list, BodyFormat::default()))
    }

    /// Creates a 200 reply whose body `render` builds from the value of `row`. If the value is on disk, the reply
    /// waits for it: see [`Self::waiting_bytes`]. `render` must set no status and no headers.
    pub(crate) fn with_value(
        row: &KvRow,
        render: impl Fn(&KvRow, ValueBytes<'_>) -> Self + Send + Sync + 'static,
    ) -> Self {
        if let Some(bytes) = row.value().read_cached() {
            return render(row, bytes);
        }
        let (row, render) = (row.clone(), Box::new(render));
        Self::new(
            StatusCode::OK,
            Payload::Unread(Arc::new(UnreadValue { row, render })),
        )
    }

    /// If the reply is waiting for a value on disk, returns the size of its body so far in bytes. Such a reply must
    /// pass through `ApiState::read_values` before it is formatted.
    pub(crate) fn waiting_bytes(&self) -> Option<usize> {
        match &self.payload {
            Payload::Unread(_) => Some(0),
            Payload::List(list, _) => list.lock().as_ref()?.waiting_bytes(),
            _ => None,
        }
    }

    /// Reads the value that the reply is waiting for, and continues to encode the body. A list may then wait for
    /// another value.
    pub(crate) async fn read_next_value(mut self, values: &ValueReader) -> Result<Self, ValueError> {
        match &self.payload {
            Payload::Unread(unread) => {
                let loaded = values.read(&unread.row, CachePolicy::Fill).await?;
                self.payload =
                    (unread.render)(&unread.row, ValueBytes::Shared(Bytes::clone(&loaded))).payload;
            }
            Payload::List(list, _) => {
                let list = list.lock().take();
                if let Some(mut list) = list {
                    list.read_wanted_value(values).await?;
                    self.payload = list.into_reply().payload;
                }
            }
            _ => {}
        }
        Ok(self)
    }

    /// Encodes the first step of a list, which completes most lists. Has no effect on other replies, or the second time.
    pub(crate) fn started(mut self) -> Self {
        if let Payload::List(list, _) = &self.payload {
            let list = list.lock().take_if(|list| !list.is_started());
            if let Some(list) = list {
                self.payload = list.into_reply().payload;
            }
        }
        self
    }

    /// Makes a list that has not started encode into `collection`.
    pub(crate) fn collected_into(self, collection: &Arc<Collection>) -> Self {
        if let Payload::List(list, _) = &self.payload
            && let Some(list) = &*list.lock()
        {
            list.collect_into(collection);
        }
        self
    }

    /// Returns a complete body, or nothing if the body is streamed.
    pub(crate) fn body_bytes(&self) -> Bytes {
        match &self.payload {
            Payload::Json(body) | Payload::Text(body) | Payload::Raw(body) => body.clone(),
            _ => Bytes::new(),
        }
    }

    /// Replaces a complete body with one that is sent verbatim.
    pub(crate) fn with_final_body(mut self, final_body: Bytes, is_compressed: bool) -> Self {
        if let Payload::Json(body) | Payload::Text(body) | Payload::Raw(body) = &mut self.payload {
            *body = final_body;
        }
        if is_compressed {
            self = self.with_header(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        }
        self.verbatim()
    }

    /// Names the body's rendering, so that a client agent can use it as a base.
    pub(crate) fn labelled(mut self, rendering: &Rendering) -> Self {
        self.extra
            .extend(rendering.label().map(|label| (X_RENDERING, label)));
        self
    }

    /// Replaces a complete body with its delta from the rendering `base`.
    pub(crate) fn with_delta(mut self, delta: Bytes, base: Uuid) -> Self {
        let base = HeaderValue::try_from(base.simple().to_string());
        self.extra.extend(base.ok().map(|base| (X_BASE, base)));
        self.with_final_body(delta, false)
    }

    /// Sets the caller whose share of the limits the body uses if it is streamed.
    pub(crate) fn charged_to(mut self, caller: impl FnOnce() -> CallerId) -> Self {
        // Most bodies are far too small to be streamed.
        if self.body_len() >= GZIP_MIN_BYTES {
            self.caller = Some(caller());
        }
        self
    }

    pub(crate) fn is_streamed_list(&self) -> bool {
        matches!(self.payload, Payload::List(..))
    }

    /// Marks the reply as the result of a committed write, which must not be replaced with a 429.
    pub(crate) fn committed(mut self) -> Self {
        self.cause = Cause::Committed;
        self
    }

    /// Creates a 200 reply with the body `true` or `false`.
    pub(crate) fn bool(value: bool) -> Self {
        Self::json_bytes(Bytes::from_static(if value { b"true" } else { b"false" }))
    }

    /// Returns `true` if the body is `false`, the result of a write that changed nothing. Call it before
    /// [`Self::formatted`].
    pub(crate) fn is_false(&self) -> bool {
        matches!(&self.payload, Payload::Json(body) if body == "false")
    }

    /// Creates a plain-text reply.
    pub(crate) fn text(status: StatusCode, text: impl Into<Bytes>) -> Self {
        Self::new(status, Payload::Text(text.into()))
    }

    /// Creates an HTML reply.
    pub(crate) fn html(status: StatusCode, page: impl Into<Bytes>) -> Self {
        Self::new(status, Payload::Html(page.into()))
    }

    /// Creates a 200 reply with a static file, which is sent verbatim.
    pub(crate) fn file(content_type: HeaderValue, body: Bytes) -> Self {
        Self::new(StatusCode::OK, Payload::File(content_type, body))
    }

    /// Creates a reply with no body and no `Content-Type`.
    pub(crate) fn empty(status: StatusCode) -> Self {
        Self::new(status, Payload::Empty)
    }

    /// Creates a 304 reply, which a handler returns to a server-sent event stream when its blocking query
    /// ended without a change.
    pub(crate) fn unchanged() -> Self {
        Self::empty(StatusCode::NOT_MODIFIED)
    }

    pub(crate) fn is_unchanged(&self) -> bool {
        self.status == StatusCode::NOT_MODIFIED
    }

    /// Returns `true` if the status is 200 or 404, the two statuses of a read that did not fail.
    pub(crate) fn is_completed_read(&self) -> bool {
        matches!(self.status, StatusCode::OK | StatusCode::NOT_FOUND)
    }

    pub(crate) fn meta(&self) -> Option<QueryHeaders> {
        self.meta
    }

    /// Returns the body as compact JSON, or `None` if it is not JSON. Call it before [`Self::formatted`].
    pub(crate) fn into_json_body(self) -> Option<JsonBody> {
        match self.payload {
            Payload::Empty => Some(JsonBody::Empty),
            Payload::Json(body) => Some(JsonBody::Buffered(body)),
            Payload::List(list, _) => list.lock().take().map(|list| JsonBody::Streamed(Box::new(list))),
            _ => None,
        }
    }

    /// Marks the body to be sent verbatim, without indentation or compression.
    pub(crate) fn verbatim(mut self) -> Self {
        self.is_formatted = true;
        self
    }

    /// Creates a 200 reply with an empty body and `Content-Type: application/json`, as many of Consul's agent
    /// endpoints return.
    pub(crate) fn empty_json() -> Self {
        Self::json_bytes(Bytes::new())
    }

    /// Creates a 200 reply with a raw KV value.
    pub(crate) fn raw(value: Bytes) -> Self {
        Self::new(StatusCode::OK, Payload::Raw(value))
    }

    /// Creates a 200 reply with a finite chunked body.
    pub(crate) fn chunked(chunks: ChunkReceiver) -> Self {
        Self::new(StatusCode::OK, Payload::Chunked(chunks))
    }

    /// Creates a 200 reply with an open-ended stream that lasts until the client disconnects.
    pub(crate) fn stream(chunks: ChunkReceiver) -> Self {
        // Otherwise nginx holds the chunks back until its buffer is full.
        let unbuffered = HeaderName::from_static("x-accel-buffering");
        Self::new(StatusCode::OK, Payload::Stream(chunks))
            .with_header(unbuffered, HeaderValue::from_static("no"))
    }

    /// Sets a status that reports the result of a request which worked, such as 503 for a critical service. It is neither
    /// logged nor counted as an error.
    pub(crate) fn with_expected_status(self, status: StatusCode) -> Self {
        let reply = self.with_status(status);
        if status.is_success() {
            return reply;
        }
        reply.with_header(lictor_http_transport::X_EXPECTED, HeaderValue::from_static("1"))
    }

    /// Names the limit that refused the request, which is logged with the client's address.
    pub(crate) fn at_limit(self, limit: &'static str) -> Self {
        self.with_header(lictor_http_transport::X_LIMIT, HeaderValue::from_static(limit))
    }

    pub(crate) fn with_status(mut self, status: StatusCode) -> Self {
        self.status = status;
        self
    }

    pub(crate) fn with_meta(mut self, meta: QueryHeaders) -> Self {
        self.meta = Some(meta);
        self
    }

    /// Adds `X-Consul-Effective-Consistency` to the query metadata headers, unless they have it.
    pub(crate) fn with_effective_consistency(mut self, consistency: &'static str) -> Self {
        if let Some(meta) = &mut self.meta {
            meta.effective_consistency.get_or_insert(consistency);
        }
        self
    }

    pub(crate) fn with_header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.extra.push((name, value));
        self
    }

    /// Adds the header that reports that ACLs filtered out some results.
    pub(crate) fn with_filtered_by_acls(self) -> Self {
        if self.has_header(&X_FILTERED) {
            return self;
        }
        self.with_header(X_FILTERED, HeaderValue::from_static("true"))
    }

    /// Returns `true` if an additional header with this name has been set.
    pub(crate) fn has_header(&self, name: &HeaderName) -> bool {
        self.extra_header(name).is_some()
    }

    /// Returns the value of an additional header.
    pub(crate) fn extra_header(&self, name: &HeaderName) -> Option<&HeaderValue> {
        let found = self.extra.iter().find(|(set, _)| set == name);
        found.map(|(_, value)| value)
    }

    /// Returns the current body length in bytes, or `usize::MAX` for a streamed body.
    pub(crate) fn body_len(&self) -> usize {
        match &self.payload {
            Payload::Empty => 0,
            Payload::List(..) | Payload::Unread(_) | Payload::Chunked(_) | Payload::Stream(_) => usize::MAX,
            Payload::Json(body)
            | Payload::Text(body)
            | Payload::Html(body)
            | Payload::File(_, body)
            | Payload::Raw(body) => body.len(),
        }
    }

    /// Applies indentation and compression to the body. The result can be cached and shared between requests.
    pub(crate) fn formatted(mut self, format: BodyFormat) -> Self {
        if std::mem::replace(&mut self.is_formatted, true) {
            return self;
        }
        if let Payload::List(_, list_format) = &mut self.payload {
            *list_format = format;
            if format.gzip {
                self.extra
                    .push((header::CONTENT_ENCODING, HeaderValue::from_static("gzip")));
            }
        }
        if let Payload::Json(body) = &mut self.payload
            && !body.is_empty()
            && format.indent != Indent::None
        {
            let mut text = json::indented(body);
            if format.indent == Indent::Pretty {
                text.push(b'\n');
            }
            *body = text.into();
        }
        if format.gzip
            && let Payload::Json(body) | Payload::Text(body) | Payload::Raw(body) = &mut self.payload
            && body.len() >= GZIP_MIN_BYTES
        {
            self.is_gzip_deferred = body.len() > GZIP_INLINE_MAX_BYTES;
            if !self.is_gzip_deferred {
                *body = compress::gzip(body).into();
            }
            self.extra
                .push((header::CONTENT_ENCODING, HeaderValue::from_static("gzip")));
        }
        self
    }

    /// Converts the reply to an HTTP response. `reuse` is cleared and its allocation is reused for the
    /// headers. `configured` holds the headers that the operator adds to every response.
    pub(crate) fn into_response(
        self,
        reuse: HeaderMap,
        policy: AclPolicyHeader,
        configured: &HeaderMap,
    ) -> Response<Body> {
        let mut headers = reuse;
        headers.clear();
        if self.meta.is_some() {
            headers.reserve(READ_HEADER_COUNT);
        }
        let buffered = |body: Bytes| {
            if self.is_gzip_deferred {
                return compress_while_streaming(body);
            }
            Body::Buffered(Full::new(body))
        };
        let mut body = match self.payload {
            Payload::Empty => Body::default(),
            Payload::Json(body) => {
                headers.insert(header::CONTENT_TYPE, JSON);
                buffered(body)
            }
            Payload::List(list, format) => {
                headers.insert(header::CONTENT_TYPE, JSON);
                let list = list.lock().take();
                list.map_or_else(Body::default, |list| Body::PendingList(Box::new(list), format))
            }
            Payload::Unread(_) => {
                let text = "the response was sent before its value was read from disk; this is a bug";
                let reply = Self::text(StatusCode::INTERNAL_SERVER_ERROR, text);
                return reply.into_response(headers, policy, configured);
            }
            Payload::Chunked(chunks) => Body::Chunked(chunks),
            Payload::Stream(chunks) => Body::Stream(chunks),
            Payload::Text(body) => {
                headers.insert(header::CONTENT_TYPE, TEXT);
                buffered(body)
            }
            Payload::Html(body) => {
                headers.insert(header::CONTENT_TYPE, HTML);
                buffered(body)
            }
            Payload::File(content_type, body) => {
                headers.insert(header::CONTENT_TYPE, content_type);
                buffered(body)
            }
            Payload::Raw(body) => {
                headers.insert(header::CONTENT_TYPE, RAW);
                headers.insert(header::X_CONTENT_TYPE_OPTIONS, NO_SNIFF);
                headers.insert(header::CONTENT_SECURITY_POLICY, SANDBOX);
                buffered(body)
            }
        };
        if let Body::PendingList(list, _) = &mut body {
            list.caller = self.caller;
            list.is_committed = self.cause == Cause::Committed;
        }
        insert_policy(&mut headers, policy);
        if let Some(meta) = self.meta {
            insert_meta(&mut headers, meta);
        }
        for (name, value) in self.extra {
            headers.append(name, value);
        }
        if !configured.is_empty() {
            insert_configured(&mut headers, configured);
        }
        let mut response = Response::new(body);
        *response.status_mut() = self.status;
        *response.headers_mut() = headers;
        response
    }
}

fn compress_while_streaming(body: Bytes) -> Body {
    let format = BodyFormat {
        indent: Indent::None,
        gzip: true,
    };
    Body::PendingList(Box::new(ListEncoder::from_bytes(body)), format)
}

fn insert_policy(headers: &mut HeaderMap, policy: AclPolicyHeader) {
    if let Some(value) = policy.value() {
        headers.insert(header::VARY, HeaderValue::from_static("Accept-Encoding"));
        headers.insert(X_DEFAULT_ACL_POLICY, value);
    }
}

fn insert_meta(headers: &mut HeaderMap, meta: QueryHeaders) {
    if let Some(index) = meta.index {
        headers.insert(X_INDEX, HeaderValue::from(index.max(1)));
    }
    let known = if meta.known_leader { "true" } else { "false" };
    headers.insert(X_KNOWN_LEADER, HeaderValue::from_static(known));
    let last_contact = match meta.last_contact_ms {
        0 => HeaderValue::from_static("0"),
        ms => HeaderValue::from(ms),
    };
    headers.insert(X_LAST_CONTACT, last_contact);
    if meta.query_backend {
        headers.insert(X_QUERY_BACKEND, HeaderValue::from_static("blocking-query"));
    }
    if let Some(consistency) = meta.effective_consistency {
        headers.insert(X_EFFECTIVE_CONSISTENCY, HeaderValue::from_static(consistency));
    }
}

/// Adds the operator's headers. As observed in Consul, the API's own headers take precedence, except for
/// `Vary`.
fn insert_configured(headers: &mut HeaderMap, configured: &HeaderMap) {
    for (name, value) in configured {
        if name == header::VARY || !headers.contains_key(name) {
            headers.insert(name.clone(), value.clone());
        }
    }
}

/// The indentation and compression of a response body for one client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(crate) struct BodyFormat {
    pub(crate) indent: Indent,
    /// Whether the client accepts gzip.
    pub(crate) gzip: bool,
}

/// JSON indentation style.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(crate) enum Indent {
    #[default]
    None,
    /// Four spaces. Used for all responses in development mode.
    Development,
    /// Four spaces and a trailing newline. Selected by `?pretty`.
    Pretty,
}

/// Value of the `X-Consul-Default-ACL-Policy` header, which only API endpoints send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AclPolicyHeader {
    /// The path is not an API endpoint, so neither this header nor `Vary` is sent.
    Omit,
    Allow,
    Deny,
}

impl AclPolicyHeader {
    fn value(self) -> Option<HeaderValue> {
        match self {
            Self::Omit => None,
            Self::Allow => Some(HeaderValue::from_static("allow")),
            Self::Deny => Some(HeaderValue::from_static("deny")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers_of(reply: Reply) -> HeaderMap {
        reply
            .into_response(HeaderMap::new(), AclPolicyHeader::Allow, &HeaderMap::new())
            .headers()
            .clone()
    }

    impl Reply {
        /// Returns the encoder of a streamed list as `Ok`, or a fully buffered JSON body as `Err`.
        pub(crate) fn into_list(self) -> Result<ListEncoder, Bytes> {
            match self.payload {
                Payload::List(list, _) => Ok(list.lock().take().unwrap()),
                Payload::Json(text) => Err(text),
                other => panic!("expected a JSON body, got {other:?}"),
            }
        }

        /// Returns the complete JSON body as a string.
        pub(crate) fn body_text(self) -> String {
            use crate::response::json_list_encoder::ListStep;

            let text = self.into_list().map_or_else(
                |buffered| buffered.to_vec(),
                |mut list| {
                    let mut text = Vec::new();
                    loop {
                        match list.step() {
                            ListStep::Chunk(chunk) => text.extend(chunk),
                            ListStep::Last(chunk) => break [text, chunk].concat(),
                            ListStep::Pending => {}
                        }
                    }
                },
            );
            String::from_utf8(text).unwrap()
        }
    }

    #[test]
    fn index_header_is_never_zero() {
        let read = ReadMeta {
            known_leader: true,
            last_contact_ms: 0,
        };

        let headers = headers_of(Reply::bool(true).with_meta(QueryHeaders::new(0, read)));

        assert_eq!(headers[X_INDEX], "1");
        assert_eq!(headers[X_KNOWN_LEADER], "true");
        assert_eq!(headers[X_QUERY_BACKEND], "blocking-query");
    }

    #[test]
    fn empty_reply_has_no_content_type() {
        let headers = headers_of(Reply::empty(StatusCode::NOT_FOUND));

        assert!(!headers.contains_key(header::CONTENT_TYPE));
        assert_eq!(headers[header::VARY], "Accept-Encoding");
        assert_eq!(headers[X_DEFAULT_ACL_POLICY], "allow");
    }

    #[test]
    fn only_bodies_of_1400_bytes_and_more_are_compressed() {
        let format = BodyFormat {
            gzip: true,
            ..BodyFormat::default()
        };
        for (len, is_compressed) in [(1399, false), (1400, true)] {
            let reply = Reply::raw(vec![b'x'; len].into()).formatted(format);
            assert_eq!(
                headers_of(reply).contains_key(header::CONTENT_ENCODING),
                is_compressed,
                "{len}"
            );
        }
    }

    #[test]
    fn pretty_ends_in_a_newline_and_development_mode_does_not() {
        for (indent, expected) in [
            (Indent::Pretty, "[\n    1\n]\n"),
            (Indent::Development, "[\n    1\n]"),
            (Indent::None, "[1]"),
        ] {
            let reply = Reply::json(&[1]).formatted(BodyFormat { indent, gzip: false });
            assert!(matches!(reply.payload, Payload::Json(body) if body == expected));
        }
    }
}
