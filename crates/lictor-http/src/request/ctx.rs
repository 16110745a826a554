//! One request, taken apart once. It owns what it needs, so that hyper's buffers are free while it waits.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::body::Incoming;
use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use lictor_node::{Consistency, ReadMeta};
use smallvec::SmallVec;

use crate::answer::error::ApiError;
use crate::answer::reply::{Indent, Layout};
use crate::request::acl::{Access, Acl, Reader, Resource, now_ns};
use crate::request::body::{self, Unread};
use crate::request::form;
use crate::request::query::Query;
use crate::request::rendered::Question;
use crate::request::scope::{Named, Scope};
use crate::request::shared::{Limits, Shared};
use lictor_proto::v1::Author;
use lictor_proto::{AUTHOR_LEVEL, Command, go};

const X_TOKEN: HeaderName = HeaderName::from_static("x-consul-token");
/// Set here, on what client agents pass on.
const X_OF_AGENT: HeaderName = HeaderName::from_static("x-lictor-of-agent");
const X_EXPLAIN: HeaderName = HeaderName::from_static("x-lictor-explain");

/// A stream of events says something at least as often, so that both sides notice when the other is gone.
const HEARTBEAT: Duration = Duration::from_secs(15);

/// The methods that endpoints serve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verb {
    Get,
    Put,
    Post,
    Delete,
}

impl Verb {
    /// Methods are compared by case.
    pub(crate) fn parse(method: &hyper::Method) -> Option<Self> {
        match *method {
            hyper::Method::GET => Some(Self::Get),
            hyper::Method::PUT => Some(Self::Put),
            hyper::Method::POST => Some(Self::Post),
            hyper::Method::DELETE => Some(Self::Delete),
            _ => None,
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

/// How often a request looks whether the first token is made, and how long it waits in between.
const FOUNDING_LOOKS: usize = 100;
const FOUNDING_PAUSE: Duration = Duration::from_millis(10);
/// What the paths begin with that a server answers by itself, also while nobody leads.
const WITHOUT_LEADER: [&str; 6] = [
    "/v1/agent/",
    "/v1/status/",
    "/v1/event/list",
    "/v1/catalog/datacenters",
    "/v1/coordinate/datacenters",
    "/v1/acl/replication",
];

/// What the request headers say that handlers care about.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct HeaderFacts {
    /// The client takes gzip.
    pub(crate) gzip: bool,
    /// What only the paid edition of Consul knows.
    pub(crate) named: Named,
    /// The Cache-Control header does not parse.
    pub(crate) bad_cache_control: bool,
    /// The type of the body is named.
    pub(crate) content_type: bool,
}

impl HeaderFacts {
    pub(crate) fn read(headers: &HeaderMap) -> Self {
        Self {
            gzip: headers
                .get(header::ACCEPT_ENCODING)
                .is_some_and(|v| accepts_gzip(v.as_bytes())),
            named: Named::read(headers),
            bad_cache_control: headers
                .get(header::CACHE_CONTROL)
                .is_some_and(|v| !cache_control_parses(v.as_bytes())),
            content_type: headers.contains_key(header::CONTENT_TYPE),
        }
    }
}

/// The read options that every endpoint parses, writes included.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReadOptions {
    pub(crate) consistency: Consistency,
    /// 0 does not block.
    pub(crate) min_index: u64,
    pub(crate) wait: Duration,
}

impl ReadOptions {
    /// What `X-Consul-Effective-Consistency` says.
    pub(crate) fn effective_consistency(self) -> &'static str {
        match self.consistency {
            Consistency::Stale => "stale",
            Consistency::Default => "leader",
            Consistency::Consistent => "consistent",
        }
    }
}

/// How a stream of events runs a read.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Follow {
    /// At once; the client knows of what was at this index.
    Now(u64),
    /// When something has changed since this index, or after a while unchanged.
    Change(u64),
}

/// One request on its way through a handler.
pub(crate) struct Ctx {
    pub(crate) shared: Arc<Shared>,
    /// The path of the route that matched.
    pub(crate) route: &'static str,
    pub(crate) verb: Verb,
    /// Whether a write's answer is to say what it did, or why it did not.
    pub(crate) explains: bool,
    /// Set if a stream of events runs this read.
    follow: Option<Follow>,
    facts: HeaderFacts,
    /// Where the parameter ends and the query begins in `target`.
    query_at: u32,
    /// What follows the route in the path, decoded, and then the raw query: one allocation.
    target: Arc<[u8]>,
    reader: Reader,
    body: Option<Unread>,
    /// The client agent that passed the request on.
    agent: Option<Arc<str>>,
    /// Whether the body is a form.
    form: Option<form::Kind>,
    /// What [`Self::catch_up`] found out.
    read: Option<Box<ReadMeta>>,
}

impl Ctx {
    pub(crate) fn new(
        shared: Arc<Shared>,
        route: &'static str,
        verb: Verb,
        param: &[u8],
        query: &[u8],
        headers: &HeaderMap,
        body: Unread,
    ) -> Self {
        let mut target = SmallVec::<[u8; 256]>::from_slice(param);
        target.extend_from_slice(query);
        let secret = || token(Query::new(query), headers);
        let reader = match verb {
            Verb::Get => Reader::of_read(&shared.acl, secret),
            _ => Reader::new(&shared.acl, secret),
        };
        Self {
            route,
            verb,
            explains: verb != Verb::Get && asks_to_explain(Query::new(query), headers),
            follow: None,
            facts: HeaderFacts::read(headers),
            // A request's head is at most 64 KiB.
            query_at: u32::try_from(param.len()).unwrap_or(u32::MAX),
            target: Arc::from(target.as_slice()),
            reader,
            body: Some(body),
            agent: None,
            // Reads have none that matters.
            form: (verb != Verb::Get).then(|| form::Kind::of(headers)).flatten(),
            read: None,
            shared,
        }
    }

    /// The same as passed on by a client agent, if by any.
    pub(crate) fn of_agent(mut self, agent: Option<Arc<str>>) -> Self {
        self.agent = agent;
        self
    }

    /// The name of the node whose agent was asked: this server's, or that of the client agent which passed the request on.
    pub(crate) fn agent_node(&self) -> &str {
        self.agent.as_deref().unwrap_or(&self.shared.node.identity().node)
    }

    /// The same request as a stream of events runs it; without a body.
    pub(crate) fn following(&self, follow: Follow) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
            route: self.route,
            verb: self.verb,
            explains: false,
            follow: Some(follow),
            facts: self.facts,
            query_at: self.query_at,
            target: Arc::clone(&self.target),
            reader: self.reader.again(),
            agent: self.agent.clone(),
            form: None,
            read: None,
            body: None,
        }
    }

    /// Whether a stream of events waits for a change, and so wants no answer without one.
    pub(crate) fn follows_change(&self) -> bool {
        matches!(self.follow, Some(Follow::Change(_)))
    }

    /// What the client of a stream of events knows.
    pub(crate) fn followed(&self) -> Option<u64> {
        self.follow
            .map(|(Follow::Now(index) | Follow::Change(index))| index)
    }

    /// The index of what the client knows.
    pub(crate) fn since(&self, options: ReadOptions) -> u64 {
        self.followed().unwrap_or(options.min_index)
    }

    /// What follows the route's prefix in the path, decoded: a key, an id, a name.
    pub(crate) fn param(&self) -> &[u8] {
        self.target.get(..self.query_at as usize).unwrap_or_default()
    }

    /// The same as text; what is not UTF-8 becomes U+FFFD.
    pub(crate) fn param_text(&self) -> std::borrow::Cow<'_, str> {
        String::from_utf8_lossy(self.param())
    }

    pub(crate) fn query(&self) -> Query<'_> {
        Query::new(self.target.get(self.query_at as usize..).unwrap_or_default())
    }

    /// Parameter and query, to be kept beside the request, and how long the parameter is.
    pub(crate) fn shared_target(&self) -> (Arc<[u8]>, u32) {
        (Arc::clone(&self.target), self.query_at)
    }

    /// What makes the answers to two requests equal, if both are read at this index.
    pub(crate) fn question(&self, index: u64) -> Question {
        Question {
            route: self.route,
            target: Arc::clone(&self.target),
            layout: self.layout(),
            reader: self.shared.acl.is_enabled().then(|| format!("{:?}", self.reader)),
            followed: self.followed(),
            index,
        }
    }

    pub(crate) fn layout(&self) -> Layout {
        if self.follow.is_some() {
            // An event's text has no line breaks.
            return Layout::default();
        }
        layout(self.query(), self.facts, &self.shared)
    }

    /// Waits until this server is as far as the request wants to see, before rights are looked up: one that lags may not know
    /// yet that a token was deleted, or made.
    ///
    /// # Errors
    /// When nobody leads.
    pub(crate) async fn catch_up(&mut self) -> Result<(), ApiError> {
        self.reader.look_up().await;
        if !self.shared.acl.is_enabled() || self.shared.node.is_client() {
            return Ok(());
        }
        // What is wrong with them is the handler's to say.
        let asked = self
            .read_options()
            .map_or(Consistency::Stale, |options| options.consistency);
        match (asked, self.verb) {
            _ if WITHOUT_LEADER.iter().any(|path| self.route.starts_with(path)) => {}
            (Consistency::Stale, Verb::Get) => {}
            (Consistency::Stale, _) => self.read = Some(Box::new(self.gate(Consistency::Default).await?)),
            _ => self.read = Some(Box::new(self.gate(asked).await?)),
        }
        // Whoever has waited for the server to be ready may use the first token at once.
        for _ in 0..FOUNDING_LOOKS {
            if !self.shared.acl.is_founding() || self.shared.node.leader().is_none() {
                break;
            }
            tokio::time::sleep(FOUNDING_PAUSE).await;
        }
        Ok(())
    }

    /// Waits until a snapshot taken afterwards is as fresh as asked for.
    ///
    /// # Errors
    /// When nobody leads.
    pub(crate) async fn gate(&self, consistency: Consistency) -> Result<ReadMeta, ApiError> {
        let known = self.read.as_deref().copied();
        match known.or_else(|| self.shared.node.try_read(consistency)) {
            Some(meta) => Ok(meta),
            None => Ok(self.shared.node.read(consistency).await?),
        }
    }

    /// Whoever asks.
    pub(crate) fn reader(&self) -> &Reader {
        &self.reader
    }

    /// Refuses what the token does not allow.
    ///
    /// # Errors
    /// 403 in Consul's words.
    pub(crate) fn authorize(&self, resource: Resource<'_>, access: Access) -> Result<(), ApiError> {
        self.reader.authorize(resource, access)
    }

    /// The command with whoever asks for it and the time, where that is noted.
    pub(crate) fn signed(&self, mut command: Command) -> Command {
        // While a cluster is upgraded some servers could not read it.
        if self.shared.options().notes_authors && self.shared.node.roster().level() >= AUTHOR_LEVEL {
            let token = self.reader.token();
            command.set_author(Author {
                accessor: token.map(|token| token.accessor.clone()).unwrap_or_default(),
                at_ms: now_ns() / 1_000_000,
            });
        }
        command
    }

    /// Consistency, index and wait; also refuses what only the paid edition knows.
    ///
    /// # Errors
    /// 400 in Consul's words.
    pub(crate) fn read_options(&self) -> Result<ReadOptions, ApiError> {
        let options = plain_read_options(self.query(), self.facts, &self.shared.limits)?;
        self.refuse_paid_features()?;
        Ok(self.followed_options(options))
    }

    /// Index and wait, where nothing is said of consistency; also refuses what only the paid edition knows.
    ///
    /// # Errors
    /// 400 in Consul's words.
    pub(crate) fn wait_options(&self) -> Result<ReadOptions, ApiError> {
        let options = with_waits(Consistency::Default, self.query(), &self.shared.limits)?;
        self.refuse_paid_features()?;
        Ok(self.followed_options(options))
    }

    /// The same for a stream of events, which knows better how to wait.
    fn followed_options(&self, mut options: ReadOptions) -> ReadOptions {
        match self.follow {
            None => {}
            Some(Follow::Now(_)) => options.min_index = 0,
            Some(Follow::Change(index)) => (options.min_index, options.wait) = (index, HEARTBEAT),
        }
        options
    }

    /// Refuses what only the paid edition knows, as far as the route looks for it.
    ///
    /// # Errors
    /// 400 in Consul's words.
    pub(crate) fn refuse_paid_features(&self) -> Result<(), ApiError> {
        Scope::of(self.route).refuse(self.query(), self.facts.named)
    }

    /// Refuses a datacenter that is not this one.
    ///
    /// # Errors
    /// 500 `No path to datacenter`.
    pub(crate) fn check_datacenter(&self) -> Result<(), ApiError> {
        check_datacenter(self.query(), &self.shared)
    }

    /// The length that the client announced; `None` for a chunked body.
    pub(crate) fn content_length(&self) -> Option<u64> {
        self.body.as_ref().map_or(Some(0), Unread::len)
    }

    /// Whether the request names the type of its body.
    pub(crate) fn names_type(&self) -> bool {
        self.facts.content_type
    }

    /// The kind of form that the body is said to be.
    pub(crate) fn form(&self) -> Option<form::Kind> {
        self.form
    }

    /// The body, to be read piece by piece; `None` when it was already taken.
    pub(crate) fn take_body(&mut self) -> Option<Incoming> {
        self.body.as_mut().and_then(Unread::take)
    }

    /// Reads the body; empty when it was already taken.
    ///
    /// # Errors
    /// 413 beyond the limit, 400 or 500 when the client breaks off, 408 when it is too slow.
    pub(crate) async fn body(&mut self, limit_bytes: usize) -> Result<Bytes, ApiError> {
        match self.take_body() {
            Some(body) => {
                let grace = self.shared.limits.body_grace;
                body::read(body, limit_bytes, grace, self.route).await
            }
            None => Ok(Bytes::new()),
        }
    }
}

/// How the body goes to this client.
pub(crate) fn layout(query: Query<'_>, facts: HeaderFacts, shared: &Shared) -> Layout {
    let indent = match (query.has("pretty"), shared.options().indent_json) {
        (true, _) => Indent::Pretty,
        (false, true) => Indent::Development,
        (false, false) => Indent::None,
    };
    Layout {
        indent,
        gzip: facts.gzip,
    }
}

/// See [`Ctx::check_datacenter`]. An empty name means this datacenter; `datacenter` wins over `dc`.
pub(crate) fn check_datacenter(query: Query<'_>, shared: &Shared) -> Result<(), ApiError> {
    let asked = query.non_empty("datacenter").or_else(|| query.non_empty("dc"));
    match asked {
        Some(name) if *name != *shared.node.identity().datacenter => Err(ApiError::no_path_to_datacenter()),
        _ => Ok(()),
    }
}

/// See [`Ctx::read_options`]; of a route that looks for all that the paid edition knows.
pub(crate) fn read_options(
    query: Query<'_>,
    facts: HeaderFacts,
    limits: &Limits,
) -> Result<ReadOptions, ApiError> {
    let options = plain_read_options(query, facts, limits)?;
    Scope::All.refuse(query, facts.named)?;
    Ok(options)
}

fn plain_read_options(
    query: Query<'_>,
    facts: HeaderFacts,
    limits: &Limits,
) -> Result<ReadOptions, ApiError> {
    let consistency = consistency(query)?;
    if facts.bad_cache_control {
        return Err(ApiError::bad_request("Invalid Cache-Control header."));
    }
    with_waits(consistency, query, limits)
}

fn with_waits(consistency: Consistency, query: Query<'_>, limits: &Limits) -> Result<ReadOptions, ApiError> {
    let mut options = ReadOptions {
        consistency,
        min_index: 0,
        wait: limits.wait_default,
    };
    if let Some(wait) = query.non_empty("wait") {
        let nanos = go::parse_duration(&wait).map_err(|_| ApiError::bad_request("Invalid wait time"))?;
        // Zero and less mean the default, as if nothing had been asked for.
        if let Ok(nanos @ 1..) = u64::try_from(nanos) {
            options.wait = Duration::from_nanos(nanos).min(limits.wait_max);
        }
    }
    if let Some(index) = query.non_empty("index") {
        options.min_index =
            go::parse_uint(index.as_bytes()).map_err(|_| ApiError::bad_request("Invalid index"))?;
    }
    Ok(options)
}

fn consistency(query: Query<'_>) -> Result<Consistency, ApiError> {
    let mut stale = query.has("stale");
    let consistent = query.has("consistent");
    if let Some(max_stale) = query.non_empty("max_stale") {
        let nanos = go::parse_duration(&max_stale).map_err(|_| {
            let quoted = go::quote(max_stale.as_bytes());
            ApiError::bad_request(format!("Invalid max_stale value {quoted}"))
        })?;
        // Zero and less ask for nothing.
        stale |= nanos > 0;
    }
    if stale && consistent {
        return Err(ApiError::bad_request(
            "Cannot specify ?stale with ?consistent, conflicting semantics.",
        ));
    }
    if consistent && query.has("cached") {
        return Err(ApiError::bad_request(
            "Cannot specify ?cached with ?consistent, conflicting semantics.",
        ));
    }
    Ok(match (stale, consistent) {
        (true, _) => Consistency::Stale,
        (_, true) => Consistency::Consistent,
        _ => Consistency::Default,
    })
}

/// Whether `?explain` or `X-Lictor-Explain` is given; the header is off by `0` and by an empty value.
fn asks_to_explain(query: Query<'_>, headers: &HeaderMap) -> bool {
    let header = headers.get(X_EXPLAIN).map(|value| value.as_bytes().trim_ascii());
    header.is_some_and(|value| !matches!(value, b"" | b"0")) || query.has("explain")
}

/// The token of a request, in Consul's order: query, X-Consul-Token, Authorization.
pub(crate) fn token(query: Query<'_>, headers: &HeaderMap) -> Option<String> {
    query_token(query)
        .or_else(|| header_token(headers).map(String::from))
        .or_else(|| headers.contains_key(&X_OF_AGENT).then(String::new))
}

/// Sees to it that a request without a token which a client agent passes on has that agent's default one, and not the server's.
pub(crate) fn name_token(acl: &Acl, is_of_agent: bool, parts: &mut Parts) {
    if is_of_agent {
        parts.headers.insert(X_OF_AGENT, HeaderValue::from_static(""));
    } else if let Some(secret) = acl.token_to_pass_on()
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

/// Whether `gzip` is named with a weight above zero. `*` does not count (a recorded answer).
fn accepts_gzip(value: &[u8]) -> bool {
    let Ok(value) = std::str::from_utf8(value) else {
        return false;
    };
    value.split(',').any(|coding| {
        let mut parts = coding.split(';').map(str::trim);
        let named = parts.next().is_some_and(|name| name.eq_ignore_ascii_case("gzip"));
        named
            && parts.all(|part| match part.split_once('=') {
                Some((name, weight)) if name.trim().eq_ignore_ascii_case("q") => {
                    weight.trim().parse::<f32>().is_ok_and(|q| q > 0.0)
                }
                _ => true,
            })
    })
}

/// Consul reads `max-age` and `stale-if-error` as seconds and ignores everything else.
fn cache_control_parses(value: &[u8]) -> bool {
    let Ok(value) = std::str::from_utf8(value) else {
        return false;
    };
    value
        .split(',')
        .all(|directive| match directive.trim().split_once('=') {
            Some((name, seconds))
                if matches!(
                    name.trim().to_ascii_lowercase().as_str(),
                    "max-age" | "stale-if-error"
                ) =>
            {
                seconds.trim().parse::<u32>().is_ok()
            }
            _ => true,
        })
}

#[cfg(test)]
mod tests {
    use lictor_proto::limits::{WAIT_DEFAULT, WAIT_MAX};

    use super::*;

    fn parsed(query: &str) -> Result<ReadOptions, String> {
        let (query, limits) = (Query::new(query.as_bytes()), Limits::default());
        read_options(query, HeaderFacts::default(), &limits).map_err(|e| e.text().to_owned())
    }

    #[test]
    fn gzip_must_be_named_with_a_weight() {
        for value in ["gzip", "deflate, gzip;q=1.0", "GZIP;q=0.5"] {
            assert!(accepts_gzip(value.as_bytes()), "{value}");
        }
        for value in ["", "gzip;q=0", "deflate", "*", "x-gzip2", "gzip;q=x"] {
            assert!(!accepts_gzip(value.as_bytes()), "{value}");
        }
    }

    #[test]
    fn wait_and_index_are_refused_in_consuls_words() {
        for query in ["wait=10", "wait=1d", "index=5&wait=x"] {
            assert_eq!(parsed(query).unwrap_err(), "Invalid wait time", "{query}");
        }
        for query in ["index=abc", "index=-1", "index=1.5"] {
            assert_eq!(parsed(query).unwrap_err(), "Invalid index", "{query}");
        }
        let options = parsed("index=7&wait=90m").unwrap();
        assert_eq!((options.min_index, options.wait), (7, WAIT_MAX));
        let options = parsed("index=&wait=").unwrap();
        assert_eq!((options.min_index, options.wait), (0, WAIT_DEFAULT));
    }

    #[test]
    fn conflicting_consistency_modes_are_refused() {
        assert!(
            parsed("stale&consistent")
                .unwrap_err()
                .starts_with("Cannot specify ?stale")
        );
        assert!(
            parsed("max_stale=10s&consistent")
                .unwrap_err()
                .starts_with("Cannot specify ?stale")
        );
        assert!(
            parsed("cached&consistent")
                .unwrap_err()
                .starts_with("Cannot specify ?cached")
        );
        assert_eq!(
            parsed("max_stale=junk").unwrap_err(),
            "Invalid max_stale value \"junk\""
        );
        assert_eq!(parsed("stale=false").unwrap().consistency, Consistency::Stale);
        for (query, expected) in [
            ("max_stale=1ns", Consistency::Stale),
            ("max_stale=0", Consistency::Default),
            ("max_stale=-1s&consistent", Consistency::Consistent),
        ] {
            assert_eq!(parsed(query).unwrap().consistency, expected, "{query}");
        }
    }

    #[test]
    fn cache_control_must_carry_numbers() {
        for value in [
            "max-age=30",
            "must-revalidate",
            "no-cache",
            "max-age=0, must-revalidate",
        ] {
            assert!(cache_control_parses(value.as_bytes()), "{value}");
        }
        for value in ["max-age=junk", "stale-if-error=x"] {
            assert!(!cache_control_parses(value.as_bytes()), "{value}");
        }
    }

    #[test]
    fn bearer_is_the_only_scheme_that_is_a_token() {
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
