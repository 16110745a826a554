//! Handler for `GET /v1/locks/ended`, which explains how the last holder of a KV lock ended.

use std::sync::Arc;

use lictor_node::Topic;
use lictor_proto::SessionId;
use lictor_proto::v1::{LockEndReason, LockEnding, SessionEnding};
use lictor_state::State;
use serde_json::{Value, json};

use crate::request::acl::{RequestAuthorizer, Resource};
use crate::request::context::RequestContext;
use crate::response::error::ApiError;
use crate::response::reply::Reply;
use crate::routes::blocking_query::{self, FnView};
use crate::routes::session::endings::{end_time, ending_json};
use crate::wire::json;

/// Returns a list with one element, which describes how the last holder of `?key` lost or released the lock. The list
/// is empty if that is unknown, or if the token may not read the key.
pub(crate) async fn get(ctx: RequestContext) -> Result<Reply, ApiError> {
    let options = ctx.read_options()?;
    let Some(key) = ctx.query().get("key").filter(|key| !key.is_empty()) else {
        return Err(ApiError::bad_request("Missing key query parameter\n"));
    };
    let key = &*key;
    // Check the permission before the lookup. Otherwise `X-Consul-Results-Filtered-By-ACLs` would be set only if there
    // is a record, and would reveal that an unreadable key was locked.
    let find = || {
        ctx.authz()
            .can_read(Resource::Key(key))
            .then(|| ctx.api.node.session_endings().of_lock(key))?
    };
    let view = FnView {
        index: |_: &State| find().map_or(1, |(ending, _)| ending.index),
        render: |state: &Arc<State>| {
            let entry =
                find().map(|(ending, session)| to_json(&ending, session.as_deref(), state, ctx.authz()));
            Reply::json_bytes(json::to_vec(&Value::from_iter(entry)))
        },
    };
    blocking_query::read(&ctx, options, &[Topic::Key(key)], &view).await
}

/// Converts the record of how a lock's holder ended to JSON, without the parts that `reader` may not see.
fn to_json(
    ending: &LockEnding,
    session: Option<&SessionEnding>,
    state: &State,
    reader: &RequestAuthorizer,
) -> Value {
    let (reason, detail) = match ending.reason() {
        LockEndReason::Released => ("released", "the lock was released"),
        LockEndReason::KeyDeleted => ("key-deleted", "the key was deleted while it was locked"),
        LockEndReason::SessionEnded => ("session-ended", "the session ended"),
    };
    let mut entry = json!({
        "Key": String::from_utf8_lossy(&ending.key),
        "Session": SessionId::from_slice(&ending.session).unwrap_or_default().to_string(),
        "EndIndex": ending.index,
        "EndTime": end_time(ending.at_ms),
        "Reason": reason,
        "Detail": detail,
    });
    let (name, node) = session.map_or((&ending.name, &ending.node), |session| {
        (&session.name, &session.node)
    });
    if !node.is_empty() && reader.can_see(Resource::Session(node)) {
        (entry["Name"], entry["Node"]) = (json!(name), json!(node));
        if let Some(session) = session {
            entry["SessionEnding"] = ending_json(session, state, reader);
            entry["Detail"] = entry["SessionEnding"]["Detail"].clone();
        }
    }
    entry
}
