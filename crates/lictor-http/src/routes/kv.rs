//! Handlers for `/v1/kv`: reading, writing, deleting and locking keys.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::HeaderMap;
use lictor_node::{LockRequest, ProposeError, Topic};
use lictor_proto::{Command, v1};
use lictor_state::{ApplyError, KeySelector, KvRow, Outcome, State};
use tokio::time::Instant;

use crate::request::acl::{Access, Permit, ReadScope, RequestAuthorizer, Resource};
use crate::request::api_state::ApiState;
use crate::request::body;
use crate::request::context::{self, ParsedHeaders, RequestContext, Verb};
use crate::request::kv_extensions::{self, HistoryRead, KvExtensions};
use crate::request::query_string::Query;
use crate::request::read_options;
use crate::request::route::HandlerFuture;
use crate::response::error::ApiError;
use crate::response::reply::{QueryHeaders, Reply};
use crate::routes::blocking_query::{self, Sharing, View, ViewKind};
use crate::routes::lock_queue;
use crate::wire::kv_json::{push_row, row_len_bound};
use lictor_proto::go_compat;

pub(crate) mod changes_since_index;
mod history;
mod list;
mod write_diagnostics;

/// Number of bytes by which a chunked body may exceed the value size limit. As in Consul, the exact limit is
/// checked only against `Content-Length`.
const CHUNKED_SLACK_BYTES: usize = 64 * 1024;
/// Size of a value below which the watchers of its key encode it faster than they would share a response.
const SHARED_VALUE_MIN_BYTES: usize = 1024;

/// Serves the read of one key synchronously, or returns `None` for a list or if the read has to wait, for
/// example for a change, the leader or the disk. This is the server's hottest path.
pub(crate) fn read_now(api: &ApiState, key: &[u8], query: Query<'_>, headers: &HeaderMap) -> Option<Reply> {
    let parsed_headers = ParsedHeaders::parse(headers);
    let planned = read_options::parse(query, parsed_headers, &api.limits).and_then(|options| {
        // Use a placeholder authorizer for now. The token is resolved further down, once it is certain that
        // the read can be served without waiting.
        let view = plan(key, query, RequestAuthorizer::default())?;
        Ok((options, view))
    });
    let (options, mut view) = match planned {
        Ok(planned) => planned,
        Err(error) => return Some(error.into_reply()),
    };
    let needs_handler = |extensions: &KvExtensions<'_>| {
        extensions.is_changed || extensions.history.is_some() || kv_extensions::is_expensive_read(query)
    };
    let is_list = !matches!(view.mode, ReadMode::Single { .. });
    if is_list || options.cursor.index != 0 || view.extensions.as_deref().is_some_and(needs_handler) {
        return None;
    }
    let read_meta = api.node.reads().try_read(options.consistency)?;
    let state = api.node.view();
    let token = || context::token(query, headers);
    let is_plain = view.extensions.is_none();
    if !(is_plain && api.acl.allows_cached_key_read(&state, key, token)) {
        view.reader = RequestAuthorizer::new(&api.acl, token);
        if let Err(denied) = view.reader.authorize(view.resource(), Access::Read) {
            return (!api.acl.is_initial_token_pending()).then(|| denied.into_reply());
        }
    }
    let reply = view
        .render(&state)
        .with_meta(QueryHeaders::new(view.index(&state), read_meta));
    if reply.waiting_bytes().is_some() {
        return None;
    }
    let reply = view.reader.finish(reply).unwrap_or_else(ApiError::into_reply);
    Some(reply.formatted(context::body_format(query, parsed_headers, api)))
}

/// Dispatches a KV request by method. Each future is boxed separately, so that the many long-lived blocking
/// reads do not pay for the size of a write's future.
pub(crate) fn serve(ctx: RequestContext) -> HandlerFuture {
    match ctx.verb {
        Verb::Put => Box::pin(put(ctx)),
        Verb::Delete => Box::pin(delete(ctx)),
        _ => Box::pin(get(ctx)),
    }
}

/// Handles the KV reads that [`read_now`] cannot serve, such as blocking queries.
pub(crate) async fn get(ctx: RequestContext) -> Result<Reply, ApiError> {
    let options = ctx.read_options()?;
    let view = plan(ctx.param(), ctx.query(), ctx.authz().clone())?;
    if matches!(view.history_read(), Some(HistoryRead::At(_)))
        && (options.cursor.index != 0 || ctx.is_stream())
    {
        return Err(ApiError::bad_request(
            "Conflicting parameters: ?at cannot be combined with ?index, ?position or text/event-stream\n",
        ));
    }
    ctx.authorize(view.resource(), Access::Read)?;
    let topic = match view.mode {
        ReadMode::Single { .. } => Topic::Key(view.key),
        _ => Topic::Prefix(view.watched_prefix(&ctx.api.node.view())),
    };
    blocking_query::read(&ctx, options, &[topic], &view).await
}

/// A KV read: the keys to select and the response format.
struct KvView<'a> {
    key: &'a [u8],
    mode: ReadMode<'a>,
    /// Lictor's extensions to the KV API. Boxed because they are rarely used.
    extensions: Option<Box<KvExtensions<'a>>>,
    reader: RequestAuthorizer,
}

#[derive(Debug)]
enum ReadMode<'a> {
    Single { raw: bool },
    Recurse,
    Keys { separator: Cow<'a, [u8]> },
}

fn plan<'a>(key: &'a [u8], query: Query<'a>, reader: RequestAuthorizer) -> Result<KvView<'a>, ApiError> {
    let extensions = KvExtensions::parse(query)?;
    let mode = if query.has("keys") {
        let separator = query.get("separator").filter(|s| !s.is_empty());
        // Consul still accepts the misspelled `seperator`; the correct spelling takes precedence.
        let separator = separator.or_else(|| query.get("seperator")).unwrap_or_default();
        ReadMode::Keys { separator }
    } else if query.has("recurse") || extensions.as_deref().is_some_and(KvExtensions::implies_recurse) {
        ReadMode::Recurse
    } else if key.is_empty() {
        return Err(ApiError::bad_request("Missing key name"));
    } else {
        ReadMode::Single {
            raw: query.has("raw"),
        }
    };
    if let Some(extensions) = &extensions {
        extensions.check_mode(&mode)?;
    }
    Ok(KvView {
        key,
        mode,
        extensions,
        reader,
    })
}

impl KvExtensions<'_> {
    fn implies_recurse(&self) -> bool {
        self.history == Some(HistoryRead::Deleted)
    }

    fn check_mode(&self, mode: &ReadMode<'_>) -> Result<(), ApiError> {
        if matches!(self.history, Some(HistoryRead::Versions { .. }))
            && !matches!(mode, ReadMode::Single { raw: false })
        {
            return Err(ApiError::bad_request(
                "Conflicting parameters: ?history applies to one key, and cannot be combined with ?recurse, ?keys or ?raw\n",
            ));
        }
        let needs = match mode {
            ReadMode::Single { .. } if !self.applies_to_single_key() => "?recurse or ?keys",
            ReadMode::Keys { .. } if self.is_changed => "?recurse without ?keys",
            _ => return Ok(()),
        };
        let text = format!(
            "Conflicting parameters: ?limit, ?after, ?match, ?reverse, ?count and ?changed \
         apply only to key listings; this request requires {needs}\n"
        );
        Err(ApiError::bad_request(text))
    }
}

impl KvView<'_> {
    fn resource(&self) -> Resource<'_> {
        match self.mode {
            ReadMode::Single { .. } => Resource::Key(self.key),
            _ => Resource::KeyPrefix(self.key),
        }
    }

    fn history_read(&self) -> Option<HistoryRead> {
        self.extensions.as_ref()?.history
    }

    /// For a list of changes and a token that cannot read all keys, returns the index of the last change that the
    /// token may see. Other reads have Consul's index, which also counts the hidden keys.
    fn visible_change_index(&self, state: &State) -> Option<u64> {
        let filter = (self.kind() == ViewKind::Changes).then(|| self.reader.key_filter())?;
        let (prefix, mask) = (KeySelector::Prefix(self.key), filter.mask());
        (!mask.is_empty()).then(|| state.kv_visible_change_index(prefix, mask).0)
    }

    /// Returns the prefix that a blocking list query watches.
    ///
    /// If no key has the requested prefix, this is its parent prefix. Consul wakes such a query on changes to
    /// sibling keys, and clients depend on that: Spring Cloud Consul blocks on each of its prefixes in turn,
    /// including ones that do not exist.
    fn watched_prefix(&self, state: &State) -> &[u8] {
        if self.extensions.is_some() || state.kv_list(self.key).next().is_some() {
            return self.key;
        }
        let name = self.key.strip_suffix(b"/").unwrap_or(self.key);
        let parent_end = name.iter().rposition(|byte| *byte == b'/');
        &self.key[..parent_end.map_or(0, |at| at + 1)]
    }
}

impl View for KvView<'_> {
    fn index(&self, state: &State) -> u64 {
        match self.mode {
            ReadMode::Single { .. } => match state.kv_get(self.key) {
                Some(row) => row.modify_index(),
                None => state.kv_table_index().0,
            },
            _ => self
                .visible_change_index(state)
                .unwrap_or_else(|| state.kv_list_index(self.key).0)
                .max(self.each_cursor(state)),
        }
    }

    fn is_rejected(&self, state: &State) -> bool {
        self.history_read().is_some() && self.visible_history(state).is_none()
    }

    fn changed_at(&self, state: &State) -> u64 {
        match self.mode {
            ReadMode::Single { .. } => state.kv_key_change_index(self.key).0,
            _ => self
                .visible_change_index(state)
                .unwrap_or_else(|| state.kv_prefix_change_index(self.watched_prefix(state)).0),
        }
    }

    fn is_missing(&self, state: &State) -> bool {
        // The history of a missing key changes if the key is created and deleted again.
        matches!(self.mode, ReadMode::Single { .. })
            && state.kv_get(self.key).is_none()
            && self.history_read().is_none()
    }

    fn is_locked(&self, state: &State) -> Option<bool> {
        let is_current_key = matches!(self.mode, ReadMode::Single { .. })
            && self.history_read().is_none()
            && self.kind() == ViewKind::Consul;
        let row = is_current_key.then(|| state.kv_get(self.key))??;
        (row.lock_index() > 0).then(|| row.session().is_some())
    }

    fn visibility_digest(&self, reader: &RequestAuthorizer) -> u64 {
        reader.visibility_digest(Some(&[match self.mode {
            ReadMode::Single { .. } => KeySelector::Key(self.key),
            _ => KeySelector::Prefix(self.key),
        }]))
    }

    fn kind(&self) -> ViewKind {
        match &self.extensions {
            Some(extensions) if extensions.is_changed => ViewKind::Changes,
            _ => ViewKind::Consul,
        }
    }

    fn render(&self, state: &Arc<State>) -> Reply {
        self.render_since(state, 0)
    }

    fn render_since(&self, state: &Arc<State>, since: u64) -> Reply {
        match &self.extensions {
            Some(extensions) => match extensions.history {
                Some(read) => self.render_history(state, extensions, read, since),
                None => self.render_with_extensions(state, extensions, since),
            },
            None => self.render_plain(state),
        }
    }

    fn sharing(&self, state: &State, is_woken: bool) -> Option<Sharing<'_>> {
        let scope = ReadScope::Keys(self.key);
        match (&self.mode, self.extensions.as_deref()) {
            // Do not share a response with `?explain` or history between requests. Its content depends on more
            // permissions than `key:read`, so two tokens that may read the same keys can get different responses.
            (_, Some(extensions)) if extensions.explain || extensions.history.is_some() => None,
            (ReadMode::Single { .. }, _) => {
                let row = state.kv_get(self.key).filter(|_| is_woken)?;
                (row.value().len() >= SHARED_VALUE_MIN_BYTES).then(|| Sharing::new(scope, row.modify_index()))
            }
            _ => Some(Sharing::new(scope, state.kv_prefix_change_index(self.key).0)),
        }
    }
}

impl KvView<'_> {
    /// Returns the row of a single-key read.
    fn row<'s>(&self, state: &'s State) -> Option<&'s KvRow> {
        match self.history_read() {
            Some(HistoryRead::At(index)) => state.kv_history(self.key)?.get_at(self.key, index),
            _ => state.kv_get(self.key),
        }
    }

    fn render_plain(&self, state: &Arc<State>) -> Reply {
        match &self.mode {
            ReadMode::Single { raw } => match self.row(state) {
                None => Reply::empty(StatusCode::NOT_FOUND),
                Some(row) if *raw => Reply::with_value(row, |_, value| Reply::raw(value.into_bytes())),
                Some(row) => Reply::with_value(row, |row, value| {
                    let mut out = Vec::with_capacity(2 + row_len_bound(row));
                    out.push(b'[');
                    push_row(&mut out, row, &value);
                    out.push(b']');
                    Reply::json_bytes(out)
                }),
            },
            ReadMode::Recurse | ReadMode::Keys { .. } if self.reader.can_read_any_under(state, self.key) => {
                self.list().page(state)
            }
            // As recorded from Consul, only the empty prefix yields an empty list instead of 404.
            ReadMode::Keys { .. } if self.key.is_empty() => Reply::json_bytes(Bytes::from_static(b"[]")),
            _ => Reply::empty(StatusCode::NOT_FOUND),
        }
    }

    fn render_with_extensions(&self, state: &Arc<State>, extensions: &KvExtensions<'_>, since: u64) -> Reply {
        match &self.mode {
            // `?raw` returns only the value's bytes, so there is no JSON object to which `?explain` could add
            // the key's author.
            ReadMode::Single { raw: true } if !extensions.no_value => self.render_plain(state),
            ReadMode::Single { .. } => match self.row(state) {
                None => Reply::empty(StatusCode::NOT_FOUND),
                Some(row) => self.render_row(row, state, extensions),
            },
            ReadMode::Recurse if extensions.is_changed => {
                let spans = [KeySelector::Prefix(self.key)];
                changes_since_index::reply(state, &spans, since, !extensions.no_value, &self.reader)
            }
            _ if extensions.is_count => self.list().count(state),
            _ => self.list().page(state),
        }
    }

    /// Renders a single key with `?novalue` or `?explain`.
    fn render_row(&self, row: &KvRow, state: &State, extensions: &KvExtensions<'_>) -> Reply {
        let mut end = vec![b'}'];
        match extensions.history {
            _ if !extensions.explain => {}
            None => write_diagnostics::push_details(&mut end, row, state, &self.reader),
            Some(_) => write_diagnostics::push_author(&mut end, row, state, &self.reader),
        }
        end.push(b']');
        let render = move |row: &KvRow, value: &[u8]| {
            let mut out = vec![b'['];
            push_row(&mut out, row, value);
            out.pop();
            out.extend_from_slice(&end);
            Reply::json_bytes(out)
        };
        if extensions.no_value {
            return render(row, &[]);
        }
        Reply::with_value(row, move |row, value| render(row, &value))
    }

    fn list(&self) -> list::KvList {
        let separator = match &self.mode {
            ReadMode::Keys { separator } => Some(separator.to_vec()),
            _ => None,
        };
        list(
            self.key,
            separator,
            self.extensions.as_deref(),
            self.reader.clone(),
        )
    }
}

fn list(
    prefix: &[u8],
    separator: Option<Vec<u8>>,
    extensions: Option<&KvExtensions<'_>>,
    reader: RequestAuthorizer,
) -> list::KvList {
    let list = list::KvList {
        prefix: prefix.to_vec(),
        separator,
        reader,
        ..list::KvList::default()
    };
    let Some(extensions) = extensions else { return list };
    list::KvList {
        after: extensions.after.as_ref().map(|after| after.to_vec()),
        limit: extensions.limit,
        matching: extensions.matching.clone(),
        is_reverse: extensions.is_reverse,
        no_value: extensions.no_value,
        is_explained: extensions.explain,
        source: match extensions.history {
            Some(HistoryRead::At(index)) => list::Source::At(index),
            Some(HistoryRead::Deleted) => list::Source::Deleted,
            _ => list::Source::Current,
        },
        ..list
    }
}

/// Mutually exclusive query parameters of a write.
const EXCLUSIVE: [&str; 3] = ["cas", "acquire", "release"];

async fn put(mut ctx: RequestContext) -> Result<Reply, ApiError> {
    let query = ctx.query();
    let wait = ctx.read_options()?.wait;
    let exclusive_count = EXCLUSIVE.iter().filter(|name| query.has(name)).count();
    if query.has("import") {
        return Err(crate::request::kv_extensions::removed_param("import"));
    }
    if ctx.param().is_empty() {
        return Err(ApiError::bad_request("Missing key name"));
    }
    if exclusive_count > 1 {
        return Err(conflicting_flags(query));
    }
    let limit_bytes = ctx.size_limits().value_bytes;
    if let Some(len) = ctx.content_length().filter(|len| *len > limit_bytes as u64) {
        return Err(body::exceeds_setting(
            len,
            limit_bytes,
            "limits.kv_max_value_size",
        ));
    }
    let options = PutOptions::read(query)?;
    let permit = ctx.permit(Resource::Key(ctx.param()))?;
    let value = ctx.body(limit_bytes + CHUNKED_SLACK_BYTES).await?;
    // This follows the upload, or many slow requests could pass as the release of one lock.
    if let Some(session) = &options.release {
        ctx.admit_unless_held(|state| is_holder(state, ctx.param(), session))
            .await?;
    }
    let key = Bytes::copy_from_slice(ctx.param());
    let is_queued = options.is_queued;
    match ctx.with_author(options.command(key, value)) {
        // Box the large future of an acquire that waits in the lock queue (`?queue`), so that it does not
        // enlarge the future of every other write.
        Command::KvLock(lock) if is_queued => Box::pin(acquire_queued(&ctx, &permit, lock, wait)).await,
        command => write(&ctx, &permit, command).await,
    }
}

/// Returns whether a request asks to release a lock.
pub(crate) fn is_release(verb: Verb, query: Query<'_>) -> bool {
    verb == Verb::Put && query.has("release")
}

/// Returns whether the session with this ID holds the lock on `key`.
pub(crate) fn is_holder(state: &State, key: &[u8], session: &str) -> bool {
    state.kv_get(key).and_then(KvRow::session) == Some(session)
}

/// The query parameters of a KV write.
struct PutOptions {
    flags: u64,
    cas: Option<u64>,
    acquire: Option<String>,
    release: Option<String>,
    ttl_ms: Option<u64>,
    /// Whether the acquire waits in the lock queue (`?queue`).
    is_queued: bool,
}

impl PutOptions {
    fn read(query: Query<'_>) -> Result<Self, ApiError> {
        let options = Self {
            flags: number(query, "flags")?.unwrap_or(0),
            cas: number(query, "cas")?,
            acquire: query.text("acquire").map(Cow::into_owned),
            release: query.text("release").map(Cow::into_owned),
            ttl_ms: kv_extensions::ttl_ms(query)?,
            is_queued: query.has("queue"),
        };
        if options.is_queued && options.acquire.is_none() {
            return Err(ApiError::bad_request(
                "Conflicting parameters: ?queue (wait in the lock queue) requires ?acquire\n",
            ));
        }
        if options.ttl_ms.is_some() && (options.acquire.is_some() || options.release.is_some()) {
            return Err(conflicting_flags(query));
        }
        Ok(options)
    }

    fn command(self, key: Bytes, value: Bytes) -> Command {
        let Self { flags, cas, .. } = self;
        match (self.acquire, self.release) {
            (Some(session), _) => Command::KvLock(v1::KvLock {
                key,
                value,
                flags,
                session,
                checked_at: 0,
                author: None,
            }),
            (_, Some(session)) => Command::KvUnlock(v1::KvUnlock {
                key,
                value,
                flags,
                session,
                author: None,
            }),
            _ => {
                let set = v1::KvSet {
                    key,
                    value,
                    flags,
                    cas,
                    author: None,
                };
                match self.ttl_ms {
                    None => Command::KvSet(set),
                    Some(ttl_ms) => Command::KvSetTtl(v1::KvSetTtl {
                        set: Some(set),
                        ttl_ms,
                    }),
                }
            }
        }
    }
}

async fn delete(ctx: RequestContext) -> Result<Reply, ApiError> {
    let query = ctx.query();
    ctx.read_options()?;
    let recurse = query.has("recurse");
    if ctx.param().is_empty() && !recurse {
        return Err(ApiError::bad_request("Missing key name"));
    }
    if recurse && query.has("cas") {
        return Err(conflicting_flags(query));
    }
    let cas = number(query, "cas")?;
    let key = Bytes::copy_from_slice(ctx.param());
    let (permit, command) = if recurse {
        let (permit, no_history) = permit_nohistory(&ctx, ctx.permit(Resource::KeyPrefix(&key))?)?;
        (
            permit,
            Command::KvDeleteTree(v1::KvDeleteTree {
                prefix: key,
                no_history,
            }),
        )
    } else {
        let permit = ctx.permit(Resource::Key(&key))?;
        (permit, Command::KvDelete(v1::KvDelete { key, cas }))
    };
    write(&ctx, &permit, command).await
}

/// Returns whether a recursive delete may discard the history that it does not fit in (`?nohistory`), and extends
/// its permit accordingly. That purges a whole retention rule, so it requires the same permission as `?purge`.
///
/// # Errors
///
/// Returns 403 if the parameter is present and the token lacks `operator:write`.
pub(crate) fn permit_nohistory(ctx: &RequestContext, permit: Permit) -> Result<(Permit, bool), ApiError> {
    if !ctx.query().has("nohistory") {
        return Ok((permit, false));
    }
    Ok((permit.and(ctx.permit(Resource::Operator)?), true))
}

async fn write(ctx: &RequestContext, permit: &Permit, command: Command) -> Result<Reply, ApiError> {
    match ctx.api.node.propose_if(permit, command, ctx.explain).await? {
        // During a lock-delay, an acquire returns `false` rather than an error.
        Err(ProposeError::LockDelay(_)) => Ok(Reply::bool(false)),
        outcome => write_response(ctx, outcome?),
    }
}

/// Waits in the key's lock queue. Responds with `true` once the session holds the lock, or with `false` if
/// the wait times out first.
async fn acquire_queued(
    ctx: &RequestContext,
    permit: &Permit,
    lock: v1::KvLock,
    wait: Duration,
) -> Result<Reply, ApiError> {
    let until = Instant::now() + wait;
    let attempt = ctx
        .api
        .node
        .acquire_or_wait(permit, LockRequest::Key(lock))
        .await??;
    write_response(
        ctx,
        lock_queue::wait_for_lock::<ApiError>(ctx, permit, attempt, Some(until)).await?,
    )
}

/// Converts the outcome of a KV write to a response.
fn write_response(ctx: &RequestContext, outcome: Outcome) -> Result<Reply, ApiError> {
    match outcome {
        Outcome::Bool(done) => Ok(Reply::bool(done)),
        Outcome::Explained(explained) if ctx.explain => Ok(write_diagnostics::reply(&explained)),
        Outcome::Explained(explained) => Ok(Reply::bool(explained.done)),
        Outcome::Failed(ApplyError::HistoryLimit(text)) => Err(ApiError::too_large(text + "\n")),
        Outcome::Failed(error) => Err(ApiError::internal(format!("raft apply failed: {error}"))),
        outcome => {
            tracing::error!(?outcome, "unexpected result type for KV command; this is a bug");
            Err(ApiError::internal("unexpected outcome"))
        }
    }
}

/// Parses an unsigned integer parameter. An empty value is an error.
fn number(query: Query<'_>, name: &str) -> Result<Option<u64>, ApiError> {
    query
        .get(name)
        .map(|text| go_compat::parse_uint(&text).map_err(|error| ApiError::internal(error.to_string())))
        .transpose()
}

/// Builds Consul's 400 error for a write that combines `cas`, `acquire` or `release`. The text quotes the
/// whole query, sorted by name and encoded like Go's `url.Values`.
fn conflicting_flags(query: Query<'_>) -> ApiError {
    let mut pairs: Vec<_> = query.pairs().collect();
    pairs.sort_by(|a, b| a.0.cmp(&b.0));
    let encoded: Vec<String> = pairs
        .iter()
        .map(|(name, value)| format!("{}={}", query_escape(name), query_escape(value)))
        .collect();
    ApiError::bad_request(format!("Conflicting flags: {}\n", encoded.join("&")))
}

fn query_escape(text: &[u8]) -> String {
    const QUERY_ENCODE_SET: &percent_encoding::AsciiSet = &percent_encoding::NON_ALPHANUMERIC
        .remove(b'-')
        .remove(b'_')
        .remove(b'.')
        .remove(b'~')
        .remove(b' ');
    percent_encoding::percent_encode(text, QUERY_ENCODE_SET)
        .to_string()
        .replace(' ', "+")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conflicting_flags_are_sorted_and_encoded() {
        let query = Query::new(b"release=y&cas=0&acquire=a%20b/c&flags=3");

        let error = conflicting_flags(query);

        assert_eq!(
            error.text(),
            "Conflicting flags: acquire=a+b%2Fc&cas=0&flags=3&release=y\n"
        );
    }

    #[test]
    fn keys_overrides_recurse_and_separator_overrides_misspelling() {
        let separator =
            |raw: &'static str| match plan(b"p", Query::new(raw.as_bytes()), RequestAuthorizer::default()) {
                Ok(KvView {
                    mode: ReadMode::Keys { separator },
                    ..
                }) => separator.into_owned(),
                _ => panic!("expected a ?keys query: {raw}"),
            };

        assert_eq!(separator("recurse&keys&raw"), b"");
        assert_eq!(separator("keys&seperator=/&separator=b"), b"b");
        assert_eq!(separator("keys&seperator=%2F"), b"/");
    }

    #[test]
    fn only_lists_allow_empty_key() {
        assert!(plan(b"", Query::new(b"keys"), RequestAuthorizer::default()).is_ok());
        assert!(plan(b"", Query::new(b"recurse"), RequestAuthorizer::default()).is_ok());
        let error = plan(b"", Query::new(b"raw"), RequestAuthorizer::default())
            .err()
            .unwrap();
        assert_eq!(error.text(), "Missing key name");
    }

    #[test]
    fn list_options_are_rejected_for_other_reads() {
        let is_rejected =
            |raw: &'static str| plan(b"k", Query::new(raw.as_bytes()), RequestAuthorizer::default()).is_err();

        for raw in ["limit=1", "count", "changed&index=5", "keys&changed", "export"] {
            assert!(is_rejected(raw), "{raw}");
        }
        for raw in ["novalue", "recurse&changed&novalue", "keys&limit=1"] {
            assert!(!is_rejected(raw), "{raw}");
        }
    }
}
