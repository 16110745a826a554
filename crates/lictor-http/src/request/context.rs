//! [`RequestContext`], the parsed request that handlers receive. It owns its data, so a blocking query does
//! not keep hyper's read buffer allocated.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Either;
use hyper::body::Incoming;
use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use lictor_auth::now_ns;
use lictor_http_transport::{Caller, UnreadBody};
use lictor_node::{Consistency, ReadError, ReadMeta, hold_timeout};
use lictor_proto::limits::wait_jitter_max;
use lictor_proxy::{BodyBudget, ReplayBody, X_WAITED_MS};
use lictor_state::State;
use smallvec::SmallVec;
use tokio::time::Instant;
use uuid::Uuid;

use crate::request::acl::{Access, Permit, ReadScope, RequestAuthorizer, Resource};
use crate::request::api_state::ApiState;
use crate::request::body;
use crate::request::cache_control::CacheControl;
use crate::request::datacenters::{self, DatacenterResponse, SizeLimits, TRANSLATE_PARAM};
use crate::request::enterprise_params::EnterpriseHeaders;
use crate::request::form_body;
use crate::request::position::Cursor;
use crate::request::query_string::Query;
use crate::request::rate_limit::{self, RateClass, X_ABOVE_RPC_RATE};
use crate::request::read_options::{ReadOptions, parse_blocking_options, parse_read_options};
use crate::request::response_cache::{Lookup, QueryKey, Version};
use crate::request::route::{Datacenter, Leader, Route};
use crate::response::error::ApiError;
use crate::response::rendering::X_BASE;
use crate::response::reply::{BodyFormat, Indent};
use lictor_proto::Command;
use lictor_proto::v1::Author;

pub(crate) const X_TOKEN: HeaderName = HeaderName::from_static("x-consul-token");
/// Internal marker header. A server sets it on requests that a client agent has forwarded.
const X_FROM_AGENT: HeaderName = HeaderName::from_static("x-lictor-of-agent");
const X_EXPLAIN: HeaderName = HeaderName::from_static("x-lictor-explain");

/// The HTTP methods that endpoints support.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verb {
    Get,
    Put,
    Post,
    Delete,
}

impl Verb {
    /// Returns `None` for other methods. Method names are case-sensitive.
    pub(crate) fn parse(method: &hyper::Method) -> Option<Self> {
        match *method {
            hyper::Method::GET => Some(Self::Get),
            hyper::Method::PUT => Some(Self::Put),
            hyper::Method::POST => Some(Self::Post),
            hyper::Method::DELETE => Some(Self::Delete),
            _ => None,
        }
    }

    pub(crate) fn method(self) -> hyper::Method {
        match self {
            Self::Get => hyper::Method::GET,
            Self::Put => hyper::Method::PUT,
            Self::Post => hyper::Method::POST,
            Self::Delete => hyper::Method::DELETE,
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Get => "GET",
            Self::Put => "PUT",
            Self::Post => "POST",
            Self::Delete => "DELETE",
        }
    }
}

/// Maximum number of times that a request checks whether the leader has initialized ACLs. The checks
/// are [`ACL_INITIALIZATION_POLL_INTERVAL`] apart.
const ACL_INITIALIZATION_POLLS: usize = 100;
const ACL_INITIALIZATION_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Minimum time that a query has at the end of its wait to confirm a known leader, so that a slow ReadIndex
/// request is not reported as the lack of a leader.
const CONFIRMATION_MIN: Duration = Duration::from_millis(500);

/// The parts of the request headers that handlers need.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ParsedHeaders {
    /// Whether the client accepts gzip.
    pub(crate) gzip: bool,
    /// Which Consul Enterprise headers are set.
    pub(crate) enterprise: EnterpriseHeaders,
    /// Whether the `Cache-Control` header is malformed.
    pub(crate) bad_cache_control: bool,
    /// The highest age of a cached response that `Cache-Control` accepts, raised to at least 1 ms. 0 means no limit.
    pub(crate) age_max_ms: u32,
    /// Whether a `Content-Type` header is present.
    pub(crate) content_type: bool,
    /// The value of [`X_WAITED_MS`], or 0.
    waited_ms: u32,
}

impl ParsedHeaders {
    pub(crate) fn parse(headers: &HeaderMap) -> Self {
        let control = headers
            .get(header::CACHE_CONTROL)
            .map(|value| CacheControl::parse(value.as_bytes()));
        let age_max = control.flatten().and_then(|control| control.age_max);
        Self {
            gzip: headers
                .get(header::ACCEPT_ENCODING)
                .is_some_and(|v| accepts_gzip(v.as_bytes())),
            enterprise: EnterpriseHeaders::parse(headers),
            bad_cache_control: matches!(control, Some(None)),
            age_max_ms: age_max.map_or(0, |age| super::read_options::bound_ms(age).max(1)),
            content_type: headers.contains_key(header::CONTENT_TYPE),
            waited_ms: headers
                .get(X_WAITED_MS)
                .and_then(|v| v.to_str().ok()?.parse().ok())
                .unwrap_or(0),
        }
    }
}

/// The blocking query that a server-sent event stream runs through a read handler, in place of the one that
/// the request's parameters describe.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StreamRead {
    pub(crate) cursor: Cursor,
    /// Zero for the stream's first read, which does not block.
    pub(crate) wait: Duration,
}

/// The parts of a request that matter only if it travels between agents.
#[derive(Debug, Default)]
struct Forwarding {
    /// The ID of the list that the forwarding agent has cached, from [`X_BASE`]. The response may be a delta against that list.
    base: Option<Uuid>,
    /// The size limits of the datacenter that has forwarded the request.
    size_limits: Option<SizeLimits>,
    /// The request's token, if this agent has ACLs disabled but may forward the request to servers that have them enabled.
    unchecked_secret: Option<String>,
}

/// The context of one request, passed to its handler.
#[expect(
    clippy::struct_excessive_bools,
    reason = "each is an independent property of the request"
)]
pub(crate) struct RequestContext {
    pub(crate) api: Arc<ApiState>,
    pub(crate) route: &'static Route,
    pub(crate) verb: Verb,
    /// Whether the response to a write should explain its outcome (`?explain`).
    pub(crate) explain: bool,
    /// Whether the `Accept` header asks for the Prometheus format.
    pub(crate) accepts_prometheus: bool,
    /// Whether the `Accept` header starts with `text/plain`.
    pub(crate) accepts_text: bool,
    /// The time at which the request arrived, from which `?wait` is counted.
    pub(crate) arrived: Instant,
    /// Set if a server-sent event stream is calling the handler. Boxed to keep ordinary requests small.
    stream_read: Option<Box<StreamRead>>,
    parsed_headers: ParsedHeaders,
    /// Offset in `target` at which the path parameter ends and the query starts.
    query_at: u32,
    /// The decoded path parameter followed by the raw query, in one allocation.
    target: Arc<[u8]>,
    authz: RequestAuthorizer,
    body: Option<UnreadBody>,
    /// Replaces `body` if the request may have to be forwarded to the leader later: the declared length, and a body
    /// that can be read twice. Boxed to keep reads small.
    replay: Option<Box<(Option<u64>, ReplayBody)>>,
    pub(crate) caller: Caller,
    /// Whether a client agent has set [`X_ABOVE_RPC_RATE`].
    is_above_rpc_rate: bool,
    /// Boxed to keep other requests small.
    forwarding: Option<Box<Forwarding>>,
    /// The form encoding of the body, if it is a form.
    form: Option<form_body::Encoding>,
    /// Leader status from the read barrier (the wait for the requested consistency) that
    /// [`Self::sync_for_acl`] performed, saved so that the handler need not wait again.
    read_meta: Option<Box<ReadMeta>>,
}

impl RequestContext {
    pub(crate) fn new(
        api: Arc<ApiState>,
        route: &'static Route,
        verb: Verb,
        param: &[u8],
        query: &[u8],
        headers: &HeaderMap,
        body: UnreadBody,
    ) -> Self {
        let mut target = SmallVec::<[u8; 256]>::from_slice(param);
        target.extend_from_slice(query);
        let secret = || token(Query::new(query), headers);
        let authz = match verb {
            Verb::Get => RequestAuthorizer::for_read(&api.acl, secret),
            _ => RequestAuthorizer::new(&api.acl, secret),
        };
        let is_client = api.node.is_client();
        // Keep the token if the handler may send the request elsewhere. On a server, `has_addresses` covers the
        // execution of a prepared query, which may fail over to another datacenter.
        let may_send_on = if is_client {
            verb != Verb::Get
        } else {
            route.policy.datacenter == Datacenter::All || route.has_addresses
        };
        let default_token = || api.default_token_to_forward(route.path).filter(|_| !is_client);
        let unchecked_secret = (!api.acl.is_enabled() && may_send_on)
            .then(|| token(Query::new(query), headers).or_else(default_token))
            .flatten();
        Self {
            route,
            verb,
            explain: verb != Verb::Get && is_explain_requested(Query::new(query), headers),
            accepts_prometheus: verb == Verb::Get && accepts_prometheus(headers),
            accepts_text: (headers.get(header::ACCEPT))
                .is_some_and(|value| value.as_bytes().starts_with(b"text/plain")),
            arrived: Instant::now(),
            stream_read: None,
            parsed_headers: ParsedHeaders::parse(headers),
            // Cannot overflow: the request head is at most 64 KiB.
            query_at: u32::try_from(param.len()).unwrap_or(u32::MAX),
            target: Arc::from(target.as_slice()),
            authz,
            body: Some(body),
            replay: None,
            caller: Caller::Unix,
            is_above_rpc_rate: false,
            forwarding: unchecked_secret.map(|secret| {
                Box::new(Forwarding {
                    unchecked_secret: Some(secret),
                    ..Forwarding::default()
                })
            }),
            // Read requests have no meaningful body.
            form: (verb != Verb::Get)
                .then(|| form_body::Encoding::from_headers(headers))
                .flatten(),
            read_meta: None,
            api,
        }
    }

    /// Records the origin of the request.
    pub(crate) fn sent_by(mut self, caller: &Caller, headers: &HeaderMap) -> Self {
        self.is_above_rpc_rate = caller.is_agent() && headers.contains_key(X_ABOVE_RPC_RATE);
        let base = caller.agent().and_then(|_| headers.get(X_BASE));
        let base = base.and_then(|base| Uuid::try_parse_ascii(base.as_bytes()).ok());
        let size_limits = caller.foreign().and_then(|_| SizeLimits::from_headers(headers));
        if base.is_some() || size_limits.is_some() {
            let forwarding = self.forwarding.get_or_insert_default();
            forwarding.base = base;
            forwarding.size_limits = size_limits;
        }
        self.caller = caller.clone();
        self
    }

    /// Returns the name of the node that the client contacted: the forwarding client agent if there is one,
    /// otherwise this node.
    pub(crate) fn agent_node(&self) -> &str {
        self.caller.agent().unwrap_or(&self.api.node.identity().node)
    }

    /// Returns a copy of the request, without its body, for one handler call by a server-sent event stream.
    pub(crate) fn for_stream(&self, stream_read: StreamRead) -> Self {
        Self {
            api: Arc::clone(&self.api),
            route: self.route,
            verb: self.verb,
            explain: false,
            accepts_prometheus: false,
            accepts_text: false,
            arrived: Instant::now(),
            stream_read: Some(Box::new(stream_read)),
            parsed_headers: self.parsed_headers,
            query_at: self.query_at,
            target: Arc::clone(&self.target),
            authz: self.authz.fork_for_read(),
            caller: self.caller.clone(),
            is_above_rpc_rate: self.is_above_rpc_rate,
            forwarding: None,
            form: None,
            read_meta: None,
            body: None,
            replay: None,
        }
    }

    /// Returns `true` if a server-sent event stream is calling the handler.
    pub(crate) fn is_stream(&self) -> bool {
        self.stream_read.is_some()
    }

    /// Returns the decoded part of the path after the route's prefix, such as a key, ID or name.
    pub(crate) fn param(&self) -> &[u8] {
        self.target.get(..self.query_at as usize).unwrap_or_default()
    }

    /// Returns the path parameter as a string. Invalid UTF-8 is replaced with U+FFFD.
    pub(crate) fn param_text(&self) -> std::borrow::Cow<'_, str> {
        String::from_utf8_lossy(self.param())
    }

    /// Like [`Self::param_text`], but returns a 400 error with the text `missing` if the parameter is empty.
    pub(crate) fn required_param(&self, missing: &'static str) -> Result<String, ApiError> {
        match self.param_text() {
            text if text.is_empty() => Err(ApiError::bad_request(missing)),
            text => Ok(text.into_owned()),
        }
    }

    pub(crate) fn query(&self) -> Query<'_> {
        Query::new(self.target.get(self.query_at as usize..).unwrap_or_default())
    }

    /// Returns a shared handle to the path parameter and query, and the length of the parameter.
    pub(crate) fn shared_target(&self) -> (Arc<[u8]>, u32) {
        (Arc::clone(&self.target), self.query_at)
    }

    /// Describes this request's result in `state` to the response cache. Returns `None` if the token does not exist.
    pub(crate) fn cache_lookup(
        &self,
        state: &State,
        scope: ReadScope<'_>,
        version: Version,
        is_woken: bool,
    ) -> Option<Lookup<'_>> {
        let (query, format) = (self.query(), self.body_format());
        let mut target = query.canonical_target(self.param());
        if query.get("near").is_some_and(|near| *near == *b"_agent") {
            target.extend(Query::new(b"").canonical_target(self.agent_node().as_bytes()));
        }
        Some(Lookup {
            key: QueryKey {
                route: self.route.path,
                target,
                indent: format.indent,
                visibility: self.authz.visibility(scope)?,
                replaced_at: state.replaced_at(),
            },
            version,
            reader: &self.authz,
            is_woken,
            accepts_gzip: format.gzip,
            base: self.forwarding.as_ref().and_then(|forwarding| forwarding.base),
            max_bytes: self.api.limits.cached_list_max_bytes,
        })
    }

    pub(crate) fn body_format(&self) -> BodyFormat {
        if self.stream_read.is_some() {
            // Use compact, uncompressed JSON, because the data of a server-sent event must not contain line
            // breaks.
            return BodyFormat::default();
        }
        body_format(self.query(), self.parsed_headers, &self.api)
    }

    /// Prepares for ACL checks. On a client agent, resolves the token. On a server, performs the request's
    /// read barrier first, because a lagging server might not have applied the token's creation or deletion
    /// yet.
    ///
    /// # Errors
    ///
    /// Returns an error if the read barrier fails, for example because there is no leader.
    pub(crate) async fn sync_for_acl(&mut self) -> Result<(), ApiError> {
        self.authz.prefetch().await;
        if !self.api.acl.is_enabled() || self.api.node.is_client() {
            return Ok(());
        }
        // If the read options are invalid, assume a stale read here; the handler reports the error later.
        let requested = self
            .read_options()
            .map_or(Consistency::Stale, |options| options.consistency);
        let leader = self.route.policy.leader;
        match (requested, self.verb) {
            _ if matches!(leader, Leader::Optional | Leader::Authorizes) => {}
            (Consistency::Stale, Verb::Get) => {}
            (Consistency::Stale, _) => {
                self.read_meta = Some(Box::new(self.read_barrier(Consistency::Default).await?));
            }
            _ => self.read_meta = Some(Box::new(self.read_barrier(requested).await?)),
        }
        if self.read_meta.is_some() {
            self.authz.mark_synced();
        }
        // A client that has waited for a leader expects the initial management token and the ACL bootstrap to
        // work, so wait briefly for the leader to initialize ACLs.
        for _ in 0..ACL_INITIALIZATION_POLLS {
            let acl = &self.api.acl;
            let is_pending = acl.is_initial_token_pending()
                || (leader == Leader::Initialized && acl.is_management_policy_pending());
            if !is_pending || self.api.node.leader().is_none() {
                break;
            }
            tokio::time::sleep(ACL_INITIALIZATION_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until the local state satisfies the consistency mode. A view taken afterwards is safe to read.
    ///
    /// # Errors
    ///
    /// Returns an error if there is no leader or the server is shutting down.
    pub(crate) async fn read_barrier(&self, consistency: Consistency) -> Result<ReadMeta, ApiError> {
        let cached = self.read_meta.as_deref().copied();
        match cached.or_else(|| self.api.node.reads().try_read(consistency)) {
            Some(meta) => Ok(meta),
            // Box this large future, or every idle blocking query would reserve memory for it.
            None => Ok(Box::pin(self.wait_for_read_barrier(consistency)).await?),
        }
    }

    async fn wait_for_read_barrier(&self, consistency: Consistency) -> Result<ReadMeta, ReadError> {
        let read = self.api.node.read(consistency);
        if self.waited().is_zero() {
            return read.await;
        }
        // A request that a client agent has sent again must not be held for the full timeout a second time.
        let blocking = self
            .read_options()
            .ok()
            .filter(|options| options.cursor.index > 0);
        let timeout = self.time_until_deadline(blocking.map_or(Duration::ZERO, |options| options.wait));
        tokio::time::timeout(timeout, read)
            .await
            .unwrap_or(Err(ReadError::NoLeader))
    }

    /// Returns how long this request may still wait for the leader. `wait` is its [`ReadOptions::wait`], or zero
    /// if it does not block.
    pub(crate) fn time_until_deadline(&self, wait: Duration) -> Duration {
        let hold = hold_timeout().saturating_sub(self.waited());
        let left = (wait + wait_jitter_max(wait))
            .max(hold)
            .saturating_sub(self.arrived.elapsed());
        left.max(
            self.api
                .node
                .leader()
                .map_or(Duration::ZERO, |_| CONFIRMATION_MIN),
        )
    }

    /// Applies the rate limits to a request that its route leaves to the handler to classify.
    ///
    /// # Errors
    ///
    /// Returns 429 or 503 if a limit is exceeded.
    pub(crate) fn admit(&self, class: RateClass) -> Result<(), ApiError> {
        if self.is_above_rpc_rate {
            return Err(rate_limit::rpc_rate_exceeded());
        }
        self.api.admit_rate(self.caller.is_member(), Some(class))
    }

    /// Applies the rate limits for writes, but admits a request above them if it renews or releases something that
    /// `is_held` finds. Other traffic thus cannot starve it, and a write cannot evade the limits by posing as a release.
    ///
    /// # Errors
    ///
    /// Returns 429 or 503 if a limit is exceeded.
    pub(crate) async fn admit_unless_held(&self, is_held: impl Fn(&State) -> bool) -> Result<(), ApiError> {
        let Err(exceeded) = self.admit(RateClass::Write) else {
            return Ok(());
        };
        let is_held = || is_held(&self.api.node.view());
        // The lock may have been acquired through another server, and this one may lag. Box this rarely needed
        // future to keep that of every write small.
        if is_held() || Box::pin(self.read_barrier(Consistency::Default)).await.is_ok() && is_held() {
            return Ok(());
        }
        Err(exceeded)
    }

    /// Returns the secret of this write's token, even if this client agent does not check tokens itself.
    pub(crate) fn secret_for_servers(&self) -> &str {
        self.forwarding
            .as_ref()
            .and_then(|forwarding| forwarding.unchecked_secret.as_deref())
            .unwrap_or_else(|| self.authz.secret())
    }

    /// Sends this request to all other datacenters, with `target` as its path and query. A request from another datacenter is not
    /// sent on.
    pub(crate) async fn send_to_other_datacenters(
        &self,
        target: &str,
        body: Bytes,
    ) -> Vec<DatacenterResponse> {
        let mut request = hyper::Request::builder().method(self.verb.method()).uri(target);
        if let Some(secret) = self
            .api
            .token_for_other_datacenters(Some(self.secret_for_servers().to_owned()))
            .await
        {
            request = request.header(X_TOKEN, secret);
        }
        match request.body(body) {
            Ok(request) if self.caller.foreign().is_none() => {
                datacenters::send_to_all(&self.api.node, request).await
            }
            _ => Vec::new(),
        }
    }

    /// Returns the authorizer for this request's token.
    pub(crate) fn authz(&self) -> &RequestAuthorizer {
        &self.authz
    }

    /// Checks that the request's token has `access` to `resource`.
    ///
    /// # Errors
    ///
    /// Returns 403 with Consul's message if the permission is missing.
    pub(crate) fn authorize(&self, resource: Resource<'_>, access: Access) -> Result<(), ApiError> {
        self.authz.authorize(resource, access)
    }

    /// Returns a permit to write `resource`, which every effect requires.
    ///
    /// # Errors
    ///
    /// Returns 403 with Consul's message if the permission is missing.
    pub(crate) fn permit(&self, resource: Resource<'_>) -> Result<Permit, ApiError> {
        self.authz.permit(resource)
    }

    /// Adds the token's accessor ID and the current time to the command, if author recording is enabled.
    pub(crate) fn with_author(&self, mut command: Command) -> Command {
        if self.api.options().record_authors {
            let token = self.authz.token();
            command.set_author(Author {
                accessor: token.map(|token| token.accessor.clone()).unwrap_or_default(),
                at_ms: now_ns() / 1_000_000,
            });
        }
        command
    }

    /// Parses the consistency mode, `?index` and `?wait`. Rejects Consul Enterprise parameters.
    ///
    /// # Errors
    ///
    /// Returns 400 with Consul's message for an invalid parameter.
    pub(crate) fn read_options(&self) -> Result<ReadOptions, ApiError> {
        let options = parse_read_options(self.query(), self.parsed_headers, &self.api.limits)?;
        let mut options = options.for_route(self.route, self.param(), self.query(), self.parsed_headers);
        if options.max_stale_ms != 0 && options.is_too_stale(self.api.node.reads().leader_contact()) {
            options.consistency = Consistency::Default;
        }
        self.reject_enterprise_params()?;
        Ok(self.apply_stream_options(options))
    }

    /// Parses `?index` and `?wait` for endpoints without consistency modes. Rejects Consul Enterprise
    /// parameters.
    ///
    /// # Errors
    ///
    /// Returns 400 with Consul's message for an invalid parameter.
    pub(crate) fn wait_options(&self) -> Result<ReadOptions, ApiError> {
        let options = parse_blocking_options(Consistency::Default, self.query(), &self.api.limits)?;
        self.reject_enterprise_params()?;
        Ok(self.apply_stream_options(options))
    }

    /// Returns the time that the request has spent at a client agent. It counts against the request's wait.
    pub(crate) fn waited(&self) -> Duration {
        Duration::from_millis(self.parsed_headers.waited_ms.into())
    }

    /// Overrides `?index` and `?wait` if a server-sent event stream is calling the handler. Otherwise deducts
    /// [`Self::waited`] from the wait.
    fn apply_stream_options(&self, mut options: ReadOptions) -> ReadOptions {
        match &self.stream_read {
            Some(read) => (options.cursor, options.wait) = (read.cursor, read.wait),
            None => options.wait = options.wait.saturating_sub(self.waited()),
        }
        options
    }

    /// Rejects the Consul Enterprise parameters and headers that this route checks for.
    ///
    /// # Errors
    ///
    /// Returns 400 with Consul's message if one of them is set.
    pub(crate) fn reject_enterprise_params(&self) -> Result<(), ApiError> {
        self.route
            .enterprise
            .reject(self.query(), self.parsed_headers.enterprise)
    }

    /// Rejects the extension parameters in `names`, which this request would otherwise ignore.
    ///
    /// # Errors
    ///
    /// Returns 400 with the name of the first one that is present.
    pub(crate) fn reject_params(&self, names: &[&str]) -> Result<(), ApiError> {
        let present = names.iter().find(|name| self.query().has(name));
        present.map_or(Ok(()), |name| Err(self.route.unsupported(self.verb, name)))
    }

    /// Returns the limits on the size of a value and of a transaction. For a request from another datacenter, they are that
    /// datacenter's, as in Consul.
    pub(crate) fn size_limits(&self) -> SizeLimits {
        (self
            .forwarding
            .as_ref()
            .and_then(|forwarding| forwarding.size_limits))
        .unwrap_or_else(|| SizeLimits::of(&self.api.limits))
    }

    /// Returns whether to report WAN addresses for results from `datacenter`. That is so if the API client's agent is
    /// in a different datacenter, and has `translate_wan_addrs` set.
    pub(crate) fn translates_addresses_of(&self, datacenter: &str) -> bool {
        (self.query().non_empty(TRANSLATE_PARAM)).is_some_and(|asked| asked != datacenter)
    }

    /// Returns the declared body length, or `None` for a chunked body.
    pub(crate) fn content_length(&self) -> Option<u64> {
        match &self.replay {
            Some(replay) => replay.0,
            None => self.body.as_ref().map_or(Some(0), UnreadBody::declared_len),
        }
    }

    /// Returns a handle with which the body can be read again after the handler has read it with [`Self::body`].
    pub(crate) fn record_body(&mut self, budget: &BodyBudget) -> Option<ReplayBody> {
        let len = self.content_length();
        let body = ReplayBody::new(self.body.take()?, Some(budget.clone()));
        self.replay = Some(Box::new((len, body.rewind()?)));
        Some(body)
    }

    /// Returns `true` if the request has a `Content-Type` header.
    pub(crate) fn has_content_type(&self) -> bool {
        self.parsed_headers.content_type
    }

    /// Returns the form encoding that `Content-Type` declares, if any.
    pub(crate) fn form(&self) -> Option<form_body::Encoding> {
        self.form
    }

    /// Takes the body for streaming. Returns `None` if it has already been taken.
    pub(crate) fn take_body(&mut self) -> Option<Incoming> {
        if self.content_length() != Some(0) {
            self.authz.mark_has_body();
        }
        self.body.as_mut().and_then(UnreadBody::take)
    }

    /// Reads the whole body. Returns an empty body if it has already been taken.
    ///
    /// # Errors
    ///
    /// Returns 413 if the body exceeds `limit_bytes`, 408 on timeout, or 400 or 500 if the client aborts.
    pub(crate) async fn body(&mut self, limit_bytes: usize) -> Result<Bytes, ApiError> {
        let body = match (self.take_body(), self.replay.take()) {
            (Some(body), _) => Either::Left(body),
            (None, Some(replay)) => Either::Right(replay.1),
            (None, None) => match self.body.take() {
                Some(buffered) => Either::Right(ReplayBody::new(buffered, None)),
                None => return Ok(Bytes::new()),
            },
        };
        body::read(body, limit_bytes, self.api.limits.body_grace, self.route.body).await
    }
}

/// Determines the indentation and compression of the response body.
pub(crate) fn body_format(query: Query<'_>, parsed_headers: ParsedHeaders, api: &ApiState) -> BodyFormat {
    let indent = match (query.has("pretty"), api.options().indent_json) {
        (true, _) => Indent::Pretty,
        (false, true) => Indent::Development,
        (false, false) => Indent::None,
    };
    BodyFormat {
        indent,
        gzip: parsed_headers.gzip,
    }
}

/// Returns `true` if `?explain` is present, or if `X-Lictor-Explain` has a value other than `0` or empty.
fn is_explain_requested(query: Query<'_>, headers: &HeaderMap) -> bool {
    let header = headers.get(X_EXPLAIN).map(|value| value.as_bytes().trim_ascii());
    header.is_some_and(|value| !matches!(value, b"" | b"0")) || query.has("explain")
}

/// Returns the request's token secret, in Consul's order of precedence: `?token`, `X-Consul-Token`,
/// `Authorization`.
pub(crate) fn token(query: Query<'_>, headers: &HeaderMap) -> Option<String> {
    query_token(query)
        .or_else(|| header_token(headers).map(String::from))
        .or_else(|| headers.contains_key(&X_FROM_AGENT).then(String::new))
}

/// Ensures that a forwarded request without a token uses the client agent's default token, not the server's.
/// The client agent attaches its default token, and the server marks the request so that its own default does
/// not apply.
pub(crate) fn apply_agent_default_token(api: &ApiState, is_from_agent: bool, parts: &mut Parts) {
    if is_from_agent {
        parts.headers.insert(X_FROM_AGENT, HeaderValue::from_static(""));
    } else if api.node.is_client()
        && let Some(secret) = api.default_token_to_forward(parts.uri.path())
        && token(
            Query::new(parts.uri.query().unwrap_or_default().as_bytes()),
            &parts.headers,
        )
        .is_none()
        && let Ok(secret) = HeaderValue::try_from(secret)
    {
        parts.headers.insert(X_TOKEN, secret);
    }
}

fn query_token(query: Query<'_>) -> Option<String> {
    query.non_empty("token").map(std::borrow::Cow::into_owned)
}

fn header_token(headers: &HeaderMap) -> Option<Box<str>> {
    let text = |name: &HeaderName| {
        headers
            .get(name)
            .and_then(|v| v.to_str().ok())
            .filter(|t| !t.is_empty())
    };
    if let Some(token) = text(&X_TOKEN) {
        return Some(token.into());
    }
    let (scheme, token) = text(&header::AUTHORIZATION)?.split_once(' ')?;
    let token = token.trim();
    (scheme.eq_ignore_ascii_case("bearer") && !token.is_empty()).then(|| token.into())
}

/// Returns whether the `Accept` header selects the Prometheus format, by Consul's rule.
fn accepts_prometheus(headers: &HeaderMap) -> bool {
    let accept = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok());
    accept.unwrap_or_default().split(',').any(|media_range| {
        let mut parts = media_range.split(';').map(str::trim);
        let media_type = parts.next().unwrap_or_default();
        media_type.eq_ignore_ascii_case("application/openmetrics-text")
            || media_type.eq_ignore_ascii_case("text/plain") && parts.next() == Some("version=0.4.0")
    })
}

/// Returns `true` if `Accept-Encoding` lists `gzip` with a weight above zero. As observed in Consul, `*` does
/// not count.
fn accepts_gzip(value: &[u8]) -> bool {
    let Ok(value) = std::str::from_utf8(value) else {
        return false;
    };
    value.split(',').any(|coding| {
        let mut parts = coding.split(';').map(str::trim);
        let is_gzip = parts.next().is_some_and(|name| name.eq_ignore_ascii_case("gzip"));
        is_gzip
            && parts.all(|part| match part.split_once('=') {
                Some((name, weight)) if name.trim().eq_ignore_ascii_case("q") => {
                    weight.trim().parse::<f32>().is_ok_and(|q| q > 0.0)
                }
                _ => true,
            })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gzip_must_be_listed_with_nonzero_weight() {
        for value in ["gzip", "deflate, gzip;q=1.0", "GZIP;q=0.5"] {
            assert!(accepts_gzip(value.as_bytes()), "{value}");
        }
        for value in ["", "gzip;q=0", "deflate", "*", "x-gzip2", "gzip;q=x"] {
            assert!(!accepts_gzip(value.as_bytes()), "{value}");
        }
    }

    #[test]
    fn only_bearer_authorization_is_a_token() {
        let token = |name: HeaderName, value: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(name, value.parse().unwrap());
            header_token(&headers)
        };
        assert_eq!(
            token(header::AUTHORIZATION, "bEARER  abc").as_deref(),
            Some("abc")
        );
        assert_eq!(token(header::AUTHORIZATION, "Basic abc"), None);
        assert_eq!(token(X_TOKEN, "t").as_deref(), Some("t"));
    }
}
