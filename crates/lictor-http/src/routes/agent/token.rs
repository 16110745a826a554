//! Handler for `PUT /v1/agent/token/:kind`, which sets one of the agent's own ACL tokens.

use hyper::StatusCode;
use lictor_agent::{Secret, TokenKind};
use lictor_proto::go_json::{DecodeError, Object};

use super::json_body;
use crate::request::acl::{Permit, Resource};
use crate::request::context::RequestContext;
use crate::request::primary_datacenter;
use crate::response::error::ApiError;
use crate::response::reply::Reply;

pub(crate) async fn set(mut ctx: RequestContext) -> Result<Reply, ApiError> {
    if !ctx.api.acl.is_enabled() {
        return Err(ApiError::new(StatusCode::UNAUTHORIZED, "ACL support disabled"));
    }
    let permit = authorize(&ctx).await?;
    let bad_body = |error: DecodeError| ApiError::bad_request(format!("Request decode failed: {error}"));
    let mut body = Object::new(json_body(&mut ctx).await?, "token").map_err(bad_body)?;
    let secret = Secret(body.string("Token").map_err(bad_body)?);
    let name = ctx.param_text();
    let kind = TokenKind::from_name(&name);
    let kind = kind.ok_or_else(|| ApiError::not_found(format!("Token {name:?} is unknown")))?;
    if let Err(error) = ctx.api.agent.set_token(&permit, kind, secret).await? {
        tracing::error!(%error, "failed to persist agent token; the token is in effect until the agent stops");
        return Err(ApiError::internal(
            "failed to persist the token; it is in effect only until this agent stops",
        ));
    }
    Ok(Reply::empty_json())
}

/// Authorizes a request to set one of the agent's tokens. A new secondary datacenter can resolve no token until it has
/// a replication token. It therefore asks the primary to authorize the request that sets the replication token.
async fn authorize(ctx: &RequestContext) -> Result<Permit, ApiError> {
    let (node, authz) = (&ctx.api.node, ctx.authz());
    // The agent recovery token resolves without replication, so it needs no approval. Test the token with a new authorizer:
    // the request's own would remember the failure, and deny the request even after the primary has approved it.
    if let Some(primary) = node.unreplicated_primary(&node.view())
        && TokenKind::from_name(&ctx.param_text()) == Some(TokenKind::Replication)
        && authz.with_token(authz.secret()).check_token().is_err()
    {
        let approval = primary_datacenter::approve(ctx, primary).await?;
        return Ok(Permit::for_replication_token(&approval));
    }
    ctx.permit(Resource::Agent(&node.identity().node))
}
