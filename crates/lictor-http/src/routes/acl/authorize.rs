//! Handlers for batch authorization checks and for the ACL replication status.

use lictor_acl::{Access as Level, Resource as Kind};
use serde::Serialize;
use serde_json::json;

use super::{BODY_MAX_BYTES, check_on};
use crate::answer::error::ApiError;
use crate::answer::reply::Reply;
use crate::request::acl::{Access, Resource};
use crate::request::ctx::Ctx;
use crate::wire::decode;

/// Maximum number of authorization checks in one request.
const QUESTIONS_MAX: usize = 64;

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Answer {
    resource: String,
    access: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    segment: String,
    allow: bool,
}

/// Handles `POST /v1/internal/acl/authorize`: checks a list of permissions for the request's token.
pub(crate) async fn authorize(mut ctx: Ctx) -> Result<Reply, ApiError> {
    check_on(&ctx)?;
    let body = ctx.body(BODY_MAX_BYTES).await?;
    let undecoded =
        |why: &dyn std::fmt::Display| ApiError::bad_request(format!("Failed to decode request body: {why}"));
    let value = decode::value(&decode::text(&body)).map_err(|why| undecoded(&why))?;
    let mut asked =
        lictor_agent::decode::Object::new(json!({ "Checks": value }), "").map_err(|why| undecoded(&why))?;
    let asked = asked.objects("Checks").map_err(|why| undecoded(&why))?;
    if asked.len() > QUESTIONS_MAX {
        let text = format!("Refusing to process more than {QUESTIONS_MAX} authorizations at once");
        return Err(ApiError::bad_request(text));
    }
    ctx.check_datacenter()?;
    let mut answers = Vec::with_capacity(asked.len());
    for mut question in asked {
        let text = |question: &mut lictor_agent::decode::Object, name| {
            question.text(name).map_err(|why| undecoded(&why))
        };
        let (resource, access) = (text(&mut question, "Resource")?, text(&mut question, "Access")?);
        let segment = text(&mut question, "Segment")?;
        let kind = Kind::ALL.into_iter().find(|kind| kind.word() == resource);
        let kind =
            kind.ok_or_else(|| ApiError::internal(format!("Invalid ACL resource requested: {resource:?}")))?;
        let level = [Level::Read, Level::List, Level::Write]
            .into_iter()
            .find(|level| level.word() == access);
        let level = level.ok_or_else(|| {
            ApiError::internal(format!(
                "Invalid access level for {resource} resource: {access:?}"
            ))
        })?;
        let allow = ctx.reader().allows(kind, level, segment.as_bytes())?;
        answers.push(Answer {
            resource,
            access,
            segment,
            allow,
        });
    }
    Ok(Reply::json(&answers))
}

/// Handles `GET /v1/acl/replication`. Always reports replication as disabled, because each datacenter has its
/// own tokens.
pub(crate) async fn replication(ctx: Ctx) -> Result<Reply, ApiError> {
    check_on(&ctx)?;
    ctx.read_options()?;
    ctx.check_datacenter()?;
    ctx.authorize(Resource::Acl, Access::Read)?;
    Ok(Reply::json(&json!({
        "Enabled": false,
        "Running": false,
        "SourceDatacenter": "",
        "ReplicationType": "",
        "ReplicatedIndex": 0,
        "ReplicatedRoleIndex": 0,
        "ReplicatedTokenIndex": 0,
        "LastSuccess": "0001-01-01T00:00:00Z",
        "LastError": "0001-01-01T00:00:00Z",
        "LastErrorMessage": "",
    })))
}
