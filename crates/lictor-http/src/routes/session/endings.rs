//! Handler for `GET /v1/session/ended`, which lists the sessions that ended recently, and why.

use std::sync::Arc;

use lictor_node::{Topic, describe_ending, ending_locks, ending_reason};
use lictor_proto::SessionId;
use lictor_proto::v1::{Requester, SessionBehavior, SessionEnding};
use lictor_state::{State, WatchScope};
use serde_json::{Value, json};

use crate::request::acl::{RequestAuthorizer, Resource};
use crate::request::context::RequestContext;
use crate::response::error::ApiError;
use crate::response::json_list_encoder::{self, ListWriter};
use crate::response::reply::Reply;
use crate::routes::acl::format_time;
use crate::routes::blocking_query::{self, FnView};
use crate::wire::json;

/// Lists the endings that this server knows, newest first. `?session` selects one session.
pub(crate) async fn list_ended(ctx: RequestContext) -> Result<Reply, ApiError> {
    let options = ctx.read_options()?;
    let wanted = ctx
        .query()
        .non_empty("session")
        .map(|text| SessionId::parse(&text));
    let view = FnView {
        index: |state: &State| state.sessions_index().0,
        render: |state: &Arc<State>| {
            let (state, reader) = (Arc::clone(state), ctx.authz().clone());
            let mut endings = ctx.api.node.session_endings().list();
            endings.retain(|ending| {
                let is_wanted = wanted.is_none_or(|id| id == SessionId::from_slice(&ending.id));
                is_wanted && reader.can_read(Resource::Session(&ending.node))
            });
            json_list_encoder::json_array(async move |mut out: ListWriter| {
                for ending in endings {
                    let entry = json::to_vec(&ending_json(&ending, &state, &reader));
                    out.row(true, |text| text.extend_from_slice(&entry)).await;
                }
                out
            })
        },
    };
    blocking_query::read(&ctx, options, &[Topic::Row(WatchScope::Sessions, b"")], &view).await
}

/// Converts an ending, without the parts that `reader` may not see.
pub(in crate::routes) fn ending_json(
    ending: &SessionEnding,
    state: &State,
    reader: &RequestAuthorizer,
) -> Value {
    let (keys, has_more) = ending_locks(ending);
    let readable = keys.iter().filter(|key| reader.can_see(Resource::Key(key)));
    let locks: Vec<_> = readable.map(|key| String::from_utf8_lossy(key)).collect();
    let mut entry = json!({
        "ID": SessionId::from_slice(&ending.id).unwrap_or_default().to_string(),
        "Name": ending.name,
        "Node": ending.node,
        "TTL": ending.ttl,
        "Behavior": match ending.behavior() {
            SessionBehavior::Release => "release",
            SessionBehavior::Delete => "delete",
        },
        "LockDelay": ending.lock_delay_ms.saturating_mul(1_000_000),
        "EndIndex": ending.index,
        "EndTime": end_time(ending.at_ms),
        "Reason": ending_reason(ending),
        "Detail": describe_ending(ending),
        "Locks": locks,
        "LocksOmitted": has_more || locks.len() < keys.len(),
    });
    if !ending.check_id.is_empty() {
        entry["CheckID"] = json!(ending.check_id);
    }
    let can_read_check = reader.can_see(Resource::Node(&ending.node))
        && (ending.check_service.is_empty() || reader.can_see(Resource::Service(&ending.check_service)));
    if can_read_check && !ending.check_output.is_empty() {
        entry["CheckOutput"] = json!(ending.check_output);
    }
    if let Some(destroyer) = ending
        .destroyer
        .as_ref()
        .filter(|_| reader.can_see(Resource::Acl))
    {
        entry["DestroyedBy"] = destroyer_json(destroyer, state);
    }
    entry
}

pub(in crate::routes) fn end_time(at_ms: u64) -> Option<String> {
    (at_ms != 0).then(|| format_time(at_ms.saturating_mul(1_000_000)))
}

fn destroyer_json(destroyer: &Requester, state: &State) -> Value {
    let mut entry = json!({"Address": destroyer.address});
    if let Some(accessor) = SessionId::from_slice(&destroyer.accessor) {
        entry["AccessorID"] = json!(accessor.to_string());
    }
    if let Some(token) = state.acl_token(&destroyer.accessor) {
        entry["Description"] = json!(token.description);
    }
    entry
}
