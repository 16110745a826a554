//! The one implementation of reads and of waiting: blocking queries, `kv-watch`, `?changed` and event streams.
//!
//! ```text
//! register ──> read the state ──> other history, or newer than the client's cursor? ──yes──> respond
//!                   ^                          │ no
//!                   └────── woken ────────── sleep ── timeout ──> confirm the leader ──> respond
//!                                              └──── leader lost ──> error
//! ```
//! A query registers its watch *before* it reads, so any change after the read wakes it. A sleeping query
//! holds the request's parameters, one timer and one waiter, but none of hyper's buffers.

use std::hash::{BuildHasher as _, RandomState};
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use hyper::header::HeaderValue;
use lictor_node::{Consistency, ReadError, ReadMeta, Topic, Waiter};
use lictor_proto::LogIndex;
use lictor_proto::limits::wait_jitter_max;
use lictor_state::{Dirty, State, WatchScope};
use tokio::sync::watch;
use tokio::time::Sleep;

use crate::request::acl::{ReadScope, RequestAuthorizer};
use crate::request::api_state::ApiState;
use crate::request::context::RequestContext;
use crate::request::position::{Cursor, Position, X_NEXT, X_POSITION};
use crate::request::read_options::ReadOptions;
use crate::request::response_cache::Version;
use crate::response::error::ApiError;
use crate::response::quota::Charge;
use crate::response::reply::{QueryHeaders, Reply};

/// Interval at which a server that has lost its leader checks whether it has one again.
const LEADER_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A read query that can block: computes its `X-Consul-Index` and its response from one snapshot of the
/// state.
pub(crate) trait View {
    /// Returns the `X-Consul-Index` of the response. Within one history, the response may change only when
    /// this index changes.
    fn index(&self, state: &State) -> u64;

    /// Returns the index of the last change to the queried data, which can be more precise than
    /// [`Self::index`] and never exceeds it. A query whose `?index` is at least this value keeps blocking,
    /// even if other rows of the table have changed.
    fn changed_at(&self, state: &State) -> u64 {
        self.index(state)
    }

    /// Renders the response, without the headers that [`read`] adds.
    fn render(&self, state: &Arc<State>) -> Reply;

    /// Returns how requests can share the response for `state`, or `None` if each must render its own. `is_woken` tells
    /// whether a change has ended the request's wait.
    fn sharing(&self, _state: &State, _is_woken: bool) -> Option<Sharing<'_>> {
        None
    }

    /// Returns [`RequestAuthorizer::visibility_digest`] for the rows that this query reads.
    fn visibility_digest(&self, reader: &RequestAuthorizer) -> u64 {
        reader.visibility_digest(None)
    }

    /// Returns the kind of response that this query has.
    fn kind(&self) -> ViewKind {
        ViewKind::Consul
    }

    /// Renders the response for a client that has seen all changes up to the index `since`, which is 0 if it
    /// has seen nothing of this history. Only [`ViewKind::Changes`] depends on `since`.
    fn render_since(&self, state: &Arc<State>, _since: u64) -> Reply {
        self.render(state)
    }

    /// Renders a response whose body includes the read's metadata, such as the last contact with the leader,
    /// or returns `None` to use [`Self::render`]. Such a response is not shared between identical queries.
    fn render_for(&self, _state: &State, _read: ReadMeta) -> Option<Reply> {
        None
    }

    /// Returns whether the response is an error, which the query returns without waiting.
    fn is_rejected(&self, _state: &State) -> bool {
        false
    }

    /// Returns whether the queried object does not exist. A query for a missing object blocks until the
    /// object appears, even if the table's index advances.
    fn is_missing(&self, _state: &State) -> bool {
        false
    }

    /// Returns whether the queried key is locked, or `None` if it is missing, was never locked, or the query is of another kind.
    fn is_locked(&self, _state: &State) -> Option<bool> {
        None
    }
}

/// The kind of response that a [`View`] has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ViewKind {
    /// The current result, with Consul's headers and Consul's rules for `?index`.
    Consul,
    /// The current result and its position.
    Rows,
    /// The changes since the client's cursor, and the position that they lead to.
    Changes,
}

/// The inputs of a response, other than its request. The response must depend on nothing else, such as the time or
/// another permission.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sharing<'a> {
    pub(crate) scope: ReadScope<'a>,
    /// The index of the last change that can affect the response. Unlike [`View::index`], it must never return to an
    /// earlier value, and must count the changes to hidden rows.
    pub(crate) index: u64,
}

impl<'a> Sharing<'a> {
    pub(crate) fn new(scope: ReadScope<'a>, index: u64) -> Self {
        Self { scope, index }
    }

    /// Returns the sharing of a response that any change can affect.
    pub(crate) fn within_state(scope: ReadScope<'a>, state: &State) -> Self {
        Self::new(scope, state.applied().0.0)
    }
}

/// A [`FnView`] whose responses are shared. A third closure implements [`View::sharing`].
pub(crate) struct SharedView<I, R, S>(FnView<I, R>, S);

impl<I: Fn(&State) -> u64, R: Fn(&Arc<State>) -> Reply, S: Fn(&State) -> Sharing<'static>> View
    for SharedView<I, R, S>
{
    fn index(&self, state: &State) -> u64 {
        self.0.index(state)
    }

    fn render(&self, state: &Arc<State>) -> Reply {
        self.0.render(state)
    }

    fn sharing(&self, state: &State, _: bool) -> Option<Sharing<'_>> {
        Some((self.1)(state))
    }
}

/// A [`View`] built from two closures: one computes the `X-Consul-Index`, the other renders the response.
pub(crate) struct FnView<I, R> {
    pub(crate) index: I,
    pub(crate) render: R,
}

impl<I, R> FnView<I, R> {
    pub(crate) fn shared<S: Fn(&State) -> Sharing<'static>>(self, sharing: S) -> SharedView<I, R, S> {
        SharedView(self, sharing)
    }
}

impl<I: Fn(&State) -> u64, R: Fn(&Arc<State>) -> Reply> View for FnView<I, R> {
    fn index(&self, state: &State) -> u64 {
        (self.index)(state)
    }

    fn render(&self, state: &Arc<State>) -> Reply {
        (self.render)(state)
    }
}

/// Serves a read. If the client passed `?index` or `?position`, first blocks until the result changes or the
/// wait times out.
///
/// # Errors
///
/// Fails if there is no leader, the token is invalid, too many blocking queries are already waiting, or a value
/// cannot be read.
pub(crate) async fn read(
    ctx: &RequestContext,
    options: ReadOptions,
    topics: &[Topic<'_>],
    view: &impl View,
) -> Result<Reply, ApiError> {
    let meta = ctx.read_barrier(options.consistency).await?;
    ctx.authz()
        .check_token()
        .map_err(ApiError::with_failed_read_headers)?;
    let due = if options.cursor.index == 0 {
        Due {
            state: Arc::clone(&ctx.api.node.view()),
            meta,
            since: 0,
            is_changed: true,
            is_woken: false,
        }
    } else {
        block(ctx, &options, topics, view).await?
    };
    // Box these futures to keep a sleeping query small.
    if options.is_too_stale(due.meta) {
        return Box::pin(respond_after_barrier(ctx, view, due)).await;
    }
    Box::pin(respond(ctx, view, due)).await
}

/// Responds after a read barrier, as in the default consistency mode. This is for a query with `?max_stale` whose
/// server has lost contact with the leader during the wait, so that its state is now too stale.
async fn respond_after_barrier(
    ctx: &RequestContext,
    view: &impl View,
    mut due: Due,
) -> Result<Reply, ApiError> {
    due.meta = ctx.read_barrier(Consistency::Default).await?;
    ctx.authz().refresh()?;
    let state = Arc::clone(&ctx.api.node.view());
    due.is_changed |= view.index(&state) != view.index(&due.state);
    due.state = state;
    Ok(respond(ctx, view, due)
        .await?
        .with_effective_consistency("leader"))
}

/// Renders the response of a read that need not wait any longer.
async fn respond(ctx: &RequestContext, view: &impl View, due: Due) -> Result<Reply, ApiError> {
    let (api, state, meta) = (&*ctx.api, &due.state, due.meta);
    let render = || view.render_since(state, due.since);
    let lookup = || {
        let sharing = view.sharing(state, due.is_woken)?;
        let version = Version {
            index: sharing.index,
            variant: due.since,
        };
        ctx.cache_lookup(state, sharing.scope, version, due.is_woken)
    };
    let reply = if !due.is_changed && ctx.is_stream() {
        Reply::unchanged()
    } else if let Some(reply) = view.render_for(state, meta) {
        reply
    } else if let Some(lookup) = lookup()
        && let Some(reply) = api.response_cache.get(lookup, &api.writer_pool, render).await
    {
        reply
    } else {
        render()
    };
    let reply = with_headers(reply, ctx, view, state, meta);
    // A response that waits for the disk must not keep more of an old state alive than it reads.
    drop(due);
    api.read_values(reply, ctx.authz()).await
}

/// Waits until the query must respond. As a separate future, it shares its memory with the read barrier's.
async fn block(
    ctx: &RequestContext,
    options: &ReadOptions,
    topics: &[Topic<'_>],
    view: &impl View,
) -> Result<Due, ApiError> {
    let mut seen = Seen::new(options.cursor, ctx.api.node.view().replaced_at());
    seen.follows_permissions = uses_positions(ctx, view) || options.cursor.history.is_some();
    let mut wait = if seen.follows_permissions {
        Wait::register_with_permissions(ctx, options.wait, topics)?
    } else {
        Wait::register(ctx, options.wait, topics)?
    };
    loop {
        if let Some(due) = seen.evaluate(ctx, options.consistency, view, &wait) {
            if due.is_changed && !ctx.is_stream() && seen.is_released(view, &due.state) {
                // Box this future to keep a sleeping query small.
                return Box::pin(yield_to_oldest(ctx, options, view, (seen, wait), due)).await;
            }
            return Ok(due);
        }
        wait.sleep(ctx, options.wait).await;
        if options.consistency != Consistency::Stale {
            // A server without a leader sees no changes, so its silence would mislead the client.
            if ctx.api.time_until_leader_lost().is_zero() {
                return Err(ReadError::NoLeader.into());
            }
            if wait.is_expired && ctx.api.node.reads().try_read(options.consistency).is_none() {
                // Box this future to keep a sleeping query small.
                Box::pin(confirm_leader(ctx, options)).await?;
            }
        }
        ctx.authz().refresh()?;
    }
}

/// Avoids a thundering herd when a lock is released. The oldest query on the key responds at once, and all others wait
/// here for up to 5 ms. The oldest query's client can thus acquire the lock without competition, and the other queries
/// return the new holder. Returns the latest state.
async fn yield_to_oldest(
    ctx: &RequestContext,
    options: &ReadOptions,
    view: &impl View,
    (seen, mut wait): (Seen, Wait),
    mut due: Due,
) -> Result<Due, ApiError> {
    let (watches, mut deadline) = (ctx.api.node.watches(), None);
    while seen.is_released(view, &due.state)
        && let Some(until) = watches.yield_to_oldest(&wait.waiter, view.changed_at(&due.state), Instant::now())
        // Keep the first deadline, even if the lock is acquired and released again meanwhile.
        && (Instant::now()..(ctx.arrived + options.wait).into_std()).contains(deadline.get_or_insert(until))
    {
        wait.waiter.changed().await;
        ctx.authz().refresh()?;
        due.state = Arc::clone(&ctx.api.node.view());
    }
    Ok(due)
}

/// Serves a blocking query on data of this agent that is outside the state store, such as user events.
///
/// `changed` signals changes of that data. `respond` returns `None` to keep waiting. It must return a response
/// if its argument is `true`, which means that the wait is over.
///
/// # Errors
///
/// Fails if `respond` fails, the token becomes invalid, or too many blocking queries are already waiting.
pub(crate) async fn read_local<T>(
    ctx: &RequestContext,
    duration: Duration,
    mut changed: watch::Receiver<T>,
    respond: impl Fn(bool) -> Result<Option<Reply>, ApiError>,
) -> Result<Reply, ApiError> {
    if let Some(reply) = respond(false)? {
        return Ok(reply);
    }
    let mut wait = Wait::register(ctx, duration, &[ApiState::SHUTDOWN_TOPIC])?;
    loop {
        changed.mark_unchanged();
        if let Some(reply) = respond(wait.is_over(ctx))? {
            return Ok(reply);
        }
        tokio::select! {
            Ok(()) = changed.changed() => {}
            () = wait.sleep(ctx, duration) => {}
        }
        ctx.authz().reauthorize().await?;
    }
}

/// Wakes all waiting requests whenever this server loses its leader, so that none of them needs a timer of its
/// own for that. Never returns.
pub(crate) async fn wake_on_leader_loss(api: &ApiState) {
    let mut was_lost = false;
    loop {
        let left = api.time_until_leader_lost();
        if left.is_zero() && !was_lost {
            api.node.watches().wake(&[Dirty::All]);
        }
        was_lost = left.is_zero();
        tokio::time::sleep(if was_lost { LEADER_POLL_INTERVAL } else { left }).await;
    }
}

/// Repeats the read barrier at the end of a wait, so that an unchanged result is known to be current.
async fn confirm_leader(ctx: &RequestContext, options: &ReadOptions) -> Result<(), ApiError> {
    let node = &ctx.api.node;
    let mut timeout = ctx.api.time_until_leader_lost();
    // The client of a stream has no deadline.
    if !ctx.is_stream() {
        timeout = timeout.min(ctx.time_until_deadline(options.wait));
    }
    let confirmed = tokio::time::timeout(timeout, node.read(options.consistency)).await;
    confirmed.unwrap_or(Err(ReadError::NoLeader))?;
    Ok(())
}

/// Returns whether the client gets positions, which Consul's API does not have.
fn uses_positions(ctx: &RequestContext, view: &impl View) -> bool {
    ctx.is_stream() || view.kind() != ViewKind::Consul
}

/// Adds the index, the leader status and possibly the position to a response that was rendered from `state`.
fn with_headers(
    reply: Reply,
    ctx: &RequestContext,
    view: &impl View,
    state: &State,
    meta: ReadMeta,
) -> Reply {
    // A page of changes leads only to the index of its last change.
    let next = reply
        .extra_header(&X_NEXT)
        .filter(|_| view.kind() == ViewKind::Changes);
    let page_end = next.and_then(|next| next.to_str().ok()?.parse().ok());
    let index = page_end.unwrap_or_else(|| match view.kind() {
        ViewKind::Consul => view.index(state),
        // Report at least the index of the last snapshot restore, and of the last change to the token's rules. A client that
        // sent back a lower index would seem to have missed that event, and would get a full response at once every time.
        ViewKind::Rows | ViewKind::Changes => {
            let reset_at = state.restored_at().max(ctx.authz().rules_changed_at());
            view.index(state)
                .max(reset_at.min(Position::of(&ctx.api.node, state, 0).index))
        }
    });
    let reply = reply.with_meta(QueryHeaders::new(index, meta));
    let position = uses_positions(ctx, view).then(|| {
        let mut position = Position::of(&ctx.api.node, state, view.visibility_digest(ctx.authz()));
        // The position of the whole state would reveal writes to the keys that the token cannot read.
        if page_end.is_some()
            || view.kind() != ViewKind::Consul && !ctx.authz().key_filter().mask().is_empty()
        {
            position.index = index.max(1);
        }
        position.to_string()
    });
    match position.and_then(|text| HeaderValue::try_from(text).ok()) {
        Some(position) => reply.with_header(X_POSITION, position),
        None => reply,
    }
}

/// The result with which a blocking query must respond.
struct Due {
    state: Arc<State>,
    meta: ReadMeta,
    /// The argument of [`View::render_since`].
    since: u64,
    is_changed: bool,
    /// Whether a change has ended the wait, as opposed to a timeout.
    is_woken: bool,
}

/// The version of the result that the client of a blocking query has.
#[derive(Debug)]
struct Seen {
    /// The client's cursor. After the first evaluation, it always has a history.
    cursor: Cursor,
    /// [`State::replaced_at`] when the query arrived. A restore can replace rows with others of the same indexes.
    replaced_at: LogIndex,
    /// Whether the queried object was missing at the previous evaluation.
    was_missing: bool,
    /// Whether the queried key was locked when the query last went to sleep.
    was_locked: bool,
    /// Whether the query also responds when an ACL change alters the rows that its token may read. Consul's queries do not.
    follows_permissions: bool,
}

impl Seen {
    fn new(cursor: Cursor, replaced_at: LogIndex) -> Self {
        Self {
            cursor,
            replaced_at,
            was_missing: false,
            was_locked: false,
            follows_permissions: false,
        }
    }

    /// Evaluates the query on the current state. Returns `None` if it should keep waiting.
    fn evaluate(
        &mut self,
        ctx: &RequestContext,
        consistency: Consistency,
        view: &impl View,
        wait: &Wait,
    ) -> Option<Due> {
        let state = ctx.api.node.view();
        let index = view.index(&state).max(1);
        let is_foreign =
            self.is_foreign(ctx, consistency, view, &state, index) || state.replaced_at() != self.replaced_at;
        let is_changed = is_foreign || self.is_outdated(view, &state, index) || view.is_rejected(&state);
        if !is_changed && !wait.is_over(ctx) {
            self.was_locked = view.is_locked(&state) == Some(true);
            return None;
        }
        let has_base = view.kind() == ViewKind::Changes && !is_foreign;
        Some(Due {
            state: Arc::clone(&state),
            meta: ctx.api.node.reads().leader_contact(),
            since: if has_base { self.cursor.index } else { 0 },
            is_changed,
            is_woken: is_changed && wait.timer.is_some(),
        })
    }

    /// Returns whether the queried key is a lock that its holder has released or deleted.
    fn is_released(&self, view: &impl View, state: &State) -> bool {
        view.is_locked(state)
            .map_or(self.was_locked, |is_locked| !is_locked)
    }

    /// Returns whether the client's result is from another history than `state`, so that their indexes cannot
    /// be compared. For a bare index this is a guess, after which the cursor is tied to the current history.
    fn is_foreign(
        &mut self,
        ctx: &RequestContext,
        consistency: Consistency,
        view: &impl View,
        state: &State,
        index: u64,
    ) -> bool {
        let visibility = self
            .follows_permissions
            .then(|| view.visibility_digest(ctx.authz()));
        let now = Position::of(&ctx.api.node, state, visibility.unwrap_or(0));
        let is_ahead = self.cursor.index > now.index;
        // After a read barrier, this server has every state of its history that a client can have seen.
        let is_impossible = is_ahead && consistency != Consistency::Stale;
        let predates_restore = self.cursor.index < state.restored_at();
        match self.cursor.history.replace(now.history) {
            Some(history) if history != now.history => true,
            // On Consul's routes, a query may wait for an index that is ahead of the server.
            Some(_) => is_impossible && uses_positions(ctx, view),
            None if uses_positions(ctx, view) => {
                predates_restore || is_ahead || self.cursor.index < ctx.authz().rules_changed_at()
            }
            // Restored rows keep their indexes, so a client that has the current result also sends an index
            // from before the restore. It must wait, or it would poll in a busy loop.
            None => predates_restore && self.cursor.index != index,
        }
    }

    /// Returns whether the result has changed since the client's index.
    fn is_outdated(&mut self, view: &impl View, state: &State, index: u64) -> bool {
        let is_missing = view.is_missing(state);
        let stays_missing = std::mem::replace(&mut self.was_missing, is_missing) && is_missing;
        let seen = self.cursor.index;
        // If the table has changed, check whether the queried data itself has. `?index=1` means that the client
        // has not seen any data yet.
        index > seen && !stays_missing && (seen == 1 || view.changed_at(state) > seen)
    }
}

/// The watch registration and the timer of one blocking query.
struct Wait {
    waiter: Waiter,
    _charge: Option<Box<Charge>>,
    /// Started by the first call to [`Self::sleep`].
    timer: Option<Pin<Box<Sleep>>>,
    is_expired: bool,
}

impl Wait {
    fn register(ctx: &RequestContext, duration: Duration, topics: &[Topic<'_>]) -> Result<Self, ApiError> {
        Ok(Self {
            _charge: ctx.api.admit_watches(ctx.authz(), 1)?,
            waiter: ctx.api.node.watches().register(topics)?,
            timer: None,
            is_expired: duration.is_zero(),
        })
    }

    /// Like [`Self::register`], but a change to the request's token, or to any role or policy, also wakes the query.
    fn register_with_permissions(
        ctx: &RequestContext,
        duration: Duration,
        topics: &[Topic<'_>],
    ) -> Result<Self, ApiError> {
        let Some(token) = ctx.authz().token() else {
            return Self::register(ctx, duration, topics);
        };
        let rules = [
            Topic::Row(WatchScope::AclTokens, &token.accessor),
            Topic::Row(WatchScope::AclPolicies, b""),
        ];
        let wait = Self::register(ctx, duration, &[topics, &rules].concat())?;
        // Resolve the token again. Its rules may have changed just before the registration, which would not wake the query.
        ctx.authz().refresh()?;
        Ok(wait)
    }

    /// Returns whether the query must respond even without a change.
    fn is_over(&self, ctx: &RequestContext) -> bool {
        self.is_expired || ctx.api.is_stopping()
    }

    /// Sleeps until the query is woken, or until `duration` after the arrival of its request. Cancel safe.
    async fn sleep(&mut self, ctx: &RequestContext, duration: Duration) {
        let start = || Box::pin(tokio::time::sleep_until(ctx.arrived + with_jitter(duration)));
        let timer = self.timer.get_or_insert_with(start);
        let _waiting = ctx.api.metrics.start_waiting();
        tokio::select! {
            biased;
            () = self.waiter.changed() => {}
            () = timer.as_mut() => self.is_expired = true,
        }
    }
}

/// Adds random jitter, so that queries that started together do not time out together. It uses up to half of
/// [`wait_jitter_max`], which leaves the other half to confirm the leader and to respond.
fn with_jitter(wait: Duration) -> Duration {
    static SEED: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let random = SEED.hash_one(COUNT.fetch_add(1, Ordering::Relaxed));
    let jitter_max_us = u64::try_from(wait_jitter_max(wait).as_micros() / 2)
        .unwrap_or(u64::MAX)
        .max(1);
    wait + Duration::from_micros(random % jitter_max_us)
}
