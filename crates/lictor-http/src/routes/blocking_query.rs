//! Shared implementation of reads and blocking queries.
//!
//! ```text
//! register ──> read the state ──> index newer than the client's? ──yes──> respond
//!                   ^                          │ no
//!                   └────── woken ────────── sleep ── timeout or shutdown ──> respond with the current state
//! ```
//! A query registers its watch *before* it reads, so any change after the read wakes it. A sleeping query
//! holds the request's parameters, one timer and one waiter, but none of hyper's buffers.

use std::hash::{BuildHasher as _, RandomState};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use lictor_node::{ReadMeta, Topic, Waiter};
use lictor_proto::LogIndex;
use lictor_state::{State, WatchScope};
use lictor_telemetry::request_trace;
use tokio::time::Sleep;

use crate::request::context::{ReadOptions, RequestContext};
use crate::response::error::ApiError;
use crate::response::reply::{QueryHeaders, Reply};

/// A read query that can block: computes its `X-Consul-Index` and its response from one snapshot of the
/// state.
pub(crate) trait View {
    /// Returns the `X-Consul-Index` of the response. The response may change only when this index changes.
    fn index(&self, state: &State) -> u64;

    /// Returns the index of the last change to the queried data, which can be more precise than
    /// [`Self::index`] and never exceeds it. A query whose `?index` is at least this value keeps blocking,
    /// even if other rows of the table have changed.
    fn changed_at(&self, state: &State) -> u64 {
        self.index(state)
    }

    /// Renders the response, without the headers that [`read`] adds.
    fn render(&self, state: &Arc<State>) -> Reply;

    /// Renders a response whose body includes the read's metadata, such as the last contact with the leader,
    /// or returns `None` to use [`Self::render`]. Such a response is not shared between identical queries.
    fn render_for(&self, _state: &State, _read: ReadMeta) -> Option<Reply> {
        None
    }

    /// Returns whether the queried object does not exist. A query for a missing object blocks until the
    /// object appears, even if the table's index advances.
    fn is_missing(&self, _state: &State) -> bool {
        false
    }
}

/// A [`View`] built from two closures: one computes the `X-Consul-Index`, the other renders the response.
pub(crate) struct FnView<I, R> {
    pub(crate) index: I,
    pub(crate) render: R,
}

impl<I: Fn(&State) -> u64, R: Fn(&Arc<State>) -> Reply> View for FnView<I, R> {
    fn index(&self, state: &State) -> u64 {
        (self.index)(state)
    }

    fn render(&self, state: &Arc<State>) -> Reply {
        (self.render)(state)
    }
}

/// Serves a read. If the client passed `?index`, first blocks until the result changes or the wait times out.
///
/// # Errors
///
/// Fails if there is no leader, the token is invalid, or too many blocking queries are already waiting.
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
    if options.min_index == 0 {
        let state = ctx.api.node.view();
        let index = view.index(&state);
        let reply = view
            .render_for(&state, meta)
            .unwrap_or_else(|| view.render(&state));
        return Ok(reply.with_meta(QueryHeaders::new(index, meta)));
    }
    wait(ctx, options, topics, view).await
}

async fn wait(
    ctx: &RequestContext,
    options: ReadOptions,
    topics: &[Topic<'_>],
    view: &impl View,
) -> Result<Reply, ApiError> {
    let api = &*ctx.api;
    let mut waiter = api.node.watches().register(topics)?;
    let mut deadline = None;
    let mut timed_out = false;
    let mut last_read = LastRead::default();
    loop {
        {
            let state = api.node.view();
            let index = view.index(&state);
            let woken = deadline.is_some();
            // If the table changed after the client's `?index`, check whether the queried data itself
            // changed. Skip that check for `?index=1`, which means that the client has not seen any data yet.
            let newest = if index > options.min_index && options.min_index > 1 {
                view.changed_at(&state)
            } else {
                index
            };
            let changed = last_read.changed(
                options.min_index,
                newest,
                view.is_missing(&state),
                state.replaced_at(),
            );
            if changed || timed_out || api.is_stopping() {
                if !changed && ctx.stream_awaits_change() {
                    return Ok(Reply::unchanged());
                }
                let read = api.node.leader_contact();
                let reply = match view.render_for(&state, read) {
                    Some(reply) => reply,
                    // Identical queries that were woken at the same index share one rendered response.
                    None if woken => api.response_cache.get_or_render(ctx.cache_key(index), || {
                        ctx.authz().mark_if_filtered(view.render(&state))
                    }),
                    None => view.render(&state),
                };
                return Ok(reply.with_meta(QueryHeaders::new(index, read)));
            }
        }
        let sleep = deadline.get_or_insert_with(|| Box::pin(tokio::time::sleep(with_jitter(options.wait))));
        let _wait_timer = request_trace::start_wait(request_trace::Stage::BlockingQuery);
        tokio::select! {
            biased;
            () = waiter.changed() => {}
            () = sleep.as_mut() => timed_out = true,
        }
        ctx.authz().refresh()?;
    }
}

/// The result of a blocking query's previous evaluation.
#[derive(Debug, Default)]
struct LastRead {
    was_missing: bool,
    replaced_at: Option<LogIndex>,
}

impl LastRead {
    /// Records this evaluation, and returns whether the blocking query should respond now. `replaced_at` is
    /// the log index at which the whole state was last replaced, for example by a snapshot restore.
    fn changed(&mut self, min_index: u64, index: u64, is_missing: bool, replaced_at: LogIndex) -> bool {
        let still_missing = std::mem::replace(&mut self.was_missing, is_missing) && is_missing;
        // After a snapshot restore, the state's indexes may stay below the client's `?index` permanently, so
        // respond without comparing them.
        let was_replaced = self
            .replaced_at
            .replace(replaced_at)
            .is_some_and(|before| before != replaced_at);
        was_replaced || (index > min_index && !still_missing)
    }
}

/// The deadline of a blocking query on data outside the state store, such as user events. It expires when
/// `?wait` has elapsed or the server shuts down.
pub(crate) struct WaitDeadline<'a> {
    ctx: &'a RequestContext,
    wait: Duration,
    sleeping: Option<(Waiter, Pin<Box<Sleep>>)>,
    is_expired: bool,
}

impl<'a> WaitDeadline<'a> {
    /// Creates a deadline. The timer starts at the first call to [`Self::wait`].
    pub(crate) fn new(ctx: &'a RequestContext, wait: Duration) -> Self {
        Self {
            ctx,
            wait,
            sleeping: None,
            is_expired: false,
        }
    }

    /// Returns whether the query must stop blocking and respond with the current data.
    pub(crate) fn is_expired(&self) -> bool {
        self.is_expired || self.ctx.api.is_stopping()
    }

    /// Waits until [`Self::is_expired`] may have changed. This method is cancel safe: the timer keeps
    /// running.
    ///
    /// # Errors
    ///
    /// Fails if too many blocking queries are already waiting.
    pub(crate) async fn wait(&mut self) -> Result<(), ApiError> {
        let api = &self.ctx.api;
        let (waiter, sleep) = match &mut self.sleeping {
            Some(sleeping) => sleeping,
            sleeping => {
                // Watch a catalog node name that cannot exist, so that only a shutdown or a snapshot restore
                // wakes this watch.
                let waiter = api
                    .node
                    .watches()
                    .register(&[Topic::Row(WatchScope::Node, b"\0")])?;
                sleeping.insert((waiter, Box::pin(tokio::time::sleep(with_jitter(self.wait)))))
            }
        };
        if api.is_stopping() {
            return Ok(());
        }
        let _wait_timer = request_trace::start_wait(request_trace::Stage::BlockingQuery);
        tokio::select! {
            () = waiter.changed() => {}
            () = sleep.as_mut() => self.is_expired = true,
        }
        Ok(())
    }
}

/// Adds up to `wait / 16` of random jitter, so that queries that started together do not time out together.
fn with_jitter(wait: Duration) -> Duration {
    static SEED: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let random = SEED.hash_one(COUNT.fetch_add(1, Ordering::Relaxed));
    let jitter_max_us = u64::try_from(wait.as_micros() / 16).unwrap_or(u64::MAX).max(1);
    wait + Duration::from_micros(random % jitter_max_us)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newer_index_ends_wait_unless_object_stays_missing() {
        let state = LogIndex(0);
        let mut last_read = LastRead::default();
        assert!(!last_read.changed(5, 5, false, state));
        assert!(last_read.changed(5, 6, false, state));
        // The key is deleted, stays missing while the table's index advances, and then reappears.
        assert!(last_read.changed(5, 7, true, state));
        assert!(!last_read.changed(5, 8, true, state));
        assert!(last_read.changed(5, 9, false, state));
    }

    /// A snapshot restore wakes every blocking query, even if the restored indexes are lower than the
    /// client's.
    #[test]
    fn restore_ends_wait_even_with_lower_index() {
        let mut last_read = LastRead::default();
        assert!(!last_read.changed(100, 90, true, LogIndex(0)));

        assert!(last_read.changed(100, 7, true, LogIndex(120)));
        assert!(!last_read.changed(100, 7, true, LogIndex(120)));
    }
}
