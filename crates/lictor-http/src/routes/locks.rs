//! Handler for `GET /v1/locks`, which lists held locks, keys in a lock-delay, and their waiters.

pub(crate) mod last_holder;
pub(crate) mod remaining_time;

use lictor_node::Topic;
use lictor_state::{KeySelector, KvRow, State, WatchScope};
use std::sync::Arc;

use crate::request::acl::ReadScope;
use crate::request::acl::Resource;
use crate::request::context::RequestContext;
use crate::response::error::ApiError;
use crate::response::json_list_encoder::{self, ListWriter};
use crate::response::reply::Reply;
use crate::routes::blocking_query::Sharing;
use crate::routes::blocking_query::{self, FnView};
use crate::wire::json;

/// Handles `GET /v1/locks`. Lists the held keys, ordered by session, and then the keys in a lock-delay. A
/// change to any readable key wakes a blocking query. So does a change to any lock queue or lock-delay, whose
/// removal leaves no record of its key. `?prefix` selects the keys that start with it.
pub(crate) async fn list(ctx: RequestContext) -> Result<Reply, ApiError> {
    let options = ctx.read_options()?;
    let view = FnView {
        index: |state: &State| {
            let waits = state.scope_index(WatchScope::LockQueues);
            let filter = ctx.authz().key_filter();
            let keys = state.kv_visible_change_index(KeySelector::Prefix(b""), filter.mask());
            keys.max(waits).0
        },
        render: |state: &Arc<State>| {
            let (state, is_listed) = (Arc::clone(state), selector(&ctx));
            json_list_encoder::json_array(async move |mut out: ListWriter| {
                for row in state.kv_held() {
                    out.row(is_listed(row.key()), |text| {
                        LockInfo::from_row(row).push(text, &state);
                    })
                    .await;
                }
                for delay in state.lock_delays() {
                    let row = state.kv_get(&delay.key);
                    let info = LockInfo {
                        delay_ms: delay.delay_ms,
                        modify_index: delay.set_index,
                        ..row.map_or_else(|| LockInfo::for_key(&delay.key), LockInfo::from_row)
                    };
                    out.row(is_listed(&delay.key), |text| info.push(text, &state))
                        .await;
                }
                out
            })
        },
    };
    let view = view.shared(|state| Sharing::within_state(ReadScope::Keys(b""), state));
    let topics = [Topic::Prefix(b""), Topic::Row(WatchScope::LockQueues, b"")];
    blocking_query::read(&ctx, options, &topics, &view).await
}

/// Returns a function that tells whether a lock is under the request's `?prefix`, and readable for its token.
pub(super) fn selector(ctx: &RequestContext) -> impl Fn(&[u8]) -> bool + use<> {
    let prefix = ctx.query().get("prefix").unwrap_or_default().into_owned();
    let reader = ctx.authz().clone();
    let is_partly_hidden = reader.key_filter().mask().hides_any(&prefix);
    // The ACLs come first, or the header that reports filtering would tell which hidden locks have the prefix.
    move |name| (!is_partly_hidden || reader.can_read(Resource::Key(name))) && name.starts_with(&prefix)
}

/// One entry in the list of locks.
#[derive(Debug, Default)]
struct LockInfo<'a> {
    key: &'a [u8],
    session: &'a str,
    lock_index: u64,
    modify_index: u64,
    /// Total duration of the lock-delay in milliseconds, or 0 for a held lock.
    delay_ms: u64,
}

impl<'a> LockInfo<'a> {
    fn for_key(key: &'a [u8]) -> Self {
        Self {
            key,
            ..Self::default()
        }
    }

    fn from_row(row: &'a KvRow) -> Self {
        Self {
            session: row.session().unwrap_or_default(),
            lock_index: row.lock_index(),
            modify_index: row.modify_index(),
            ..Self::for_key(row.key())
        }
    }

    /// Appends the lock as JSON, including the waiting sessions in queue order.
    fn push(&self, out: &mut Vec<u8>, state: &State) {
        out.extend_from_slice(b"{\"Key\":");
        json::push_str(out, self.key);
        out.extend_from_slice(b",\"Session\":");
        json::push_str(out, self.session.as_bytes());
        out.extend_from_slice(b",\"LockDelay\":");
        json::push_u64(out, self.delay_ms.saturating_mul(1_000_000));
        out.extend_from_slice(b",\"LockIndex\":");
        json::push_u64(out, self.lock_index);
        out.extend_from_slice(b",\"ModifyIndex\":");
        json::push_u64(out, self.modify_index);
        if let Some(token) = state.kv_get(self.key).and_then(|row| state.kv_fencing_token(row)) {
            out.extend_from_slice(b",\"FencingToken\":");
            json::push_u64(out, token);
        }
        out.extend_from_slice(b",\"Waiting\":[");
        for (at, session) in state.waiting_sessions(self.key).enumerate() {
            if at > 0 {
                out.push(b',');
            }
            json::push_str(out, session.as_bytes());
        }
        out.extend_from_slice(b"]}");
    }
}
