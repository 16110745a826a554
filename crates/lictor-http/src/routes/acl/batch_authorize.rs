//! Handler for batch authorization checks.

use lictor_acl::{Access as Level, Resource as Kind};
use lictor_proto::go_json;
use serde::Serialize;
use serde_json::json;

use super::{BODY_MAX_BYTES, check_enabled};
use crate::request::context::RequestContext;
use crate::response::error::ApiError;
use crate::response::reply::Reply;

/// Maximum number of authorization checks in one request.
const CHECKS_MAX: usize = 64;

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct AuthorizeResponse {
    resource: String,
    access: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    segment: String,
    allow: bool,
}

/// Handles `POST /v1/internal/acl/authorize`: checks a list of permissions for the request's token.
pub(crate) async fn authorize(mut ctx: RequestContext) -> Result<Reply, ApiError> {
    check_enabled(&ctx)?;
    let body = ctx.body(BODY_MAX_BYTES).await?;
    let decode_error = |cause: &dyn std::fmt::Display| {
        ApiError::bad_request(format!("Failed to decode request body: {cause}"))
    };
    let value = go_json::parse(&body).map_err(|cause| decode_error(&cause))?;
    let mut checks =
        go_json::Object::new(json!({ "Checks": value }), "").map_err(|cause| decode_error(&cause))?;
    let checks = checks.objects("Checks").map_err(|cause| decode_error(&cause))?;
    if checks.len() > CHECKS_MAX {
        let text = format!("Refusing to process more than {CHECKS_MAX} authorizations at once");
        return Err(ApiError::bad_request(text));
    }
    let mut responses = Vec::with_capacity(checks.len());
    for mut check in checks {
        let text =
            |check: &mut go_json::Object, name| check.string(name).map_err(|cause| decode_error(&cause));
        let (resource, access) = (text(&mut check, "Resource")?, text(&mut check, "Access")?);
        let segment = text(&mut check, "Segment")?;
        let kind = Kind::ALL.into_iter().find(|kind| kind.as_str() == resource);
        let kind =
            kind.ok_or_else(|| ApiError::internal(format!("Invalid ACL resource requested: {resource:?}")))?;
        let level = [Level::Read, Level::List, Level::Write]
            .into_iter()
            .find(|level| level.as_str() == access);
        let level = level.ok_or_else(|| {
            ApiError::internal(format!(
                "Invalid access level for {resource} resource: {access:?}"
            ))
        })?;
        let allow = ctx.authz().allows(kind, level, segment.as_bytes())?;
        responses.push(AuthorizeResponse {
            resource,
            access,
            segment,
            allow,
        });
    }
    Ok(Reply::json(&responses))
}
