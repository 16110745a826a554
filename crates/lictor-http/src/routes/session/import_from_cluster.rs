//! Handler for `/v1/operator/adopt`, which imports the sessions, locks and index of another cluster before
//! its clients migrate to this one.

use lictor_proto::go_json;
use lictor_proto::v1::{Adopt, AdoptedLock, SessionRow};
use lictor_proto::{Command, SessionId};
use lictor_state::RESTORE_INDEX_MAX;
use serde::Deserialize;
use serde_json::Value;

use super::{apply, request};
use crate::request::acl::Resource;
use crate::request::context::RequestContext;
use crate::response::error::ApiError;
use crate::response::reply::Reply;

/// Maximum body size, enough for a few thousand sessions. The whole request becomes one Raft log entry.
const BODY_MAX_BYTES: usize = 1 << 20;

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
struct AdoptRequest {
    index_above: u64,
    /// Sessions in the format of `/v1/session/list`.
    sessions: Vec<Value>,
    locks: Vec<Lock>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
struct Lock {
    key: String,
    session: String,
    #[serde(rename = "LockIndex")]
    index: u64,
}

/// Handles `PUT /v1/operator/adopt`.
pub(crate) async fn adopt(mut ctx: RequestContext) -> Result<Reply, ApiError> {
    let body = ctx.body(BODY_MAX_BYTES).await?;
    // Like a snapshot restore, this request can make any session the holder of any lock, so it requires
    // `acl:write`.
    let permit = ctx.permit(Resource::Acl)?;
    let body_fields: AdoptRequest =
        go_json::first(&go_json::text(&body)).map_err(|cause| ApiError::decode(&cause))?;
    if body_fields.index_above > RESTORE_INDEX_MAX {
        return Err(ApiError::bad_request(
            "IndexAbove is out of range: it exceeds the highest index that a session import accepts",
        ));
    }
    let sessions = body_fields
        .sessions
        .iter()
        .map(decode_session)
        .collect::<Result<_, _>>();
    let locks = body_fields.locks.into_iter().map(|lock| AdoptedLock {
        key: lock.key.into(),
        session: lock.session,
        lock_index: lock.index,
    });
    let adopt = Adopt {
        index_above: body_fields.index_above,
        sessions: sessions.map_err(|cause| ApiError::decode(&cause))?,
        locks: locks.collect(),
    };
    apply(&ctx, &permit, Command::Adopt(adopt)).await?;
    Ok(Reply::bool(true))
}

fn decode_session(value: &Value) -> Result<SessionRow, String> {
    let id = value["ID"].as_str().and_then(SessionId::parse);
    let id = id.ok_or("imported session has a missing or invalid ID")?;
    let mut row = request::decode(value.to_string().as_bytes())?.into_row("")?;
    row.id = bytes::Bytes::copy_from_slice(&id.0);
    row.is_nodeless = value["Nodeless"] == true;
    Ok(row)
}
