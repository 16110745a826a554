//! Handlers for `/v1/acl/login`, `/v1/acl/oidc` and `/v1/acl/logout`. A login exchanges a credential from an
//! identity provider for an ACL token; `lictor-auth` verifies the credential and applies the binding rules.
//!
//! The server that receives the login makes all requests to the identity provider, before it writes to the
//! Raft log.

use std::collections::BTreeMap;

use bytes::Bytes;
use lictor_auth::{Authenticator, Identity, is_expired};
use lictor_node::Consistency;
use lictor_proto::go_json::{self, DecodeError, Object};
use lictor_proto::v1::acl_delete;
use serde_json::json;

use super::{BODY_MAX_BYTES, check_enabled, delete, tokens};
use crate::request::acl::Permit;
use crate::request::context::RequestContext;
use crate::request::primary_datacenter;
use crate::response::error::ApiError;
use crate::response::reply::Reply;

fn body_error(cause: &dyn std::fmt::Display) -> ApiError {
    ApiError::bad_request(format!("Failed to decode request body: {cause}"))
}

async fn body(ctx: &mut RequestContext) -> Result<Object, ApiError> {
    let body = ctx.body(BODY_MAX_BYTES).await?;
    let value = go_json::parse(&body).map_err(|cause| body_error(&cause))?;
    Object::new(value, "Login").map_err(|cause| body_error(&cause))
}

/// Maximum total size of the `Meta` keys and values in a login request.
const META_MAX_BYTES: usize = 1024;

/// Limits the size of `Meta`, which is stored with the token and repeated in every audit log record of that
/// token.
fn check_meta(meta: &BTreeMap<String, String>) -> Result<(), ApiError> {
    let bytes: usize = meta.iter().map(|(name, value)| name.len() + value.len()).sum();
    if bytes > META_MAX_BYTES {
        let text = format!(
            "Meta is too long: {bytes} bytes exceeds the limit of {META_MAX_BYTES} bytes per ACL login \
         request"
        );
        return Err(ApiError::bad_request(text));
    }
    Ok(())
}

/// Handles `POST /v1/acl/login`.
pub(crate) async fn login(mut ctx: RequestContext) -> Result<Reply, ApiError> {
    check_enabled(&ctx)?;
    let bad_body = |cause: DecodeError| body_error(&cause);
    let mut object = body(&mut ctx).await?;
    let (name, token) = (
        object.string("AuthMethod").map_err(bad_body)?,
        object.string("BearerToken").map_err(bad_body)?,
    );
    let meta = object.string_map("Meta").map_err(bad_body)?.unwrap_or_default();
    object.finish().map_err(bad_body)?;
    check_meta(&meta)?;
    let method = Authenticator::find(&ctx.api.node.view(), &name)?;
    let identity = method.identify(&token).await?;
    issue_token(&ctx, &method, &identity, "token created via login", &meta).await
}

/// Handles `POST /v1/acl/oidc/auth-url`: returns the provider URL for the browser to open.
pub(crate) async fn oidc_auth_url(mut ctx: RequestContext) -> Result<Reply, ApiError> {
    check_enabled(&ctx)?;
    let mut object = body(&mut ctx).await?;
    let bad_body = |cause: DecodeError| body_error(&cause);
    let name = object.string("AuthMethod").map_err(bad_body)?;
    let redirect = object.string("RedirectURI").map_err(bad_body)?;
    let client_nonce = object.string("ClientNonce").map_err(bad_body)?;
    let meta = object.string_map("Meta").map_err(bad_body)?.unwrap_or_default();
    object.finish().map_err(bad_body)?;
    check_meta(&meta)?;
    let method = Authenticator::find(&ctx.api.node.view(), &name)?;
    let url = method.oidc_auth_url(redirect, &client_nonce, meta).await?;
    Ok(Reply::json(&json!({ "AuthURL": url })))
}

/// Handles `POST /v1/acl/oidc/callback`: completes a login with the state and code from the browser's
/// redirect.
pub(crate) async fn oidc_callback(mut ctx: RequestContext) -> Result<Reply, ApiError> {
    check_enabled(&ctx)?;
    let mut object = body(&mut ctx).await?;
    let bad_body = |cause: DecodeError| body_error(&cause);
    let name = object.string("AuthMethod").map_err(bad_body)?;
    let state = object.string("State").map_err(bad_body)?;
    let code = object.string("Code").map_err(bad_body)?;
    let client_nonce = object.string("ClientNonce").map_err(bad_body)?;
    object.finish().map_err(bad_body)?;
    let method = Authenticator::find(&ctx.api.node.view(), &name)?;
    let (identity, meta) = method.oidc_callback(&state, &code, &client_nonce).await?;
    issue_token(&ctx, &method, &identity, "token created via OIDC login", &meta).await
}

/// Creates and stores the token for an identity that `method` verified.
async fn issue_token(
    ctx: &RequestContext,
    method: &Authenticator,
    identity: &Identity,
    description: &str,
    meta: &BTreeMap<String, String>,
) -> Result<Reply, ApiError> {
    let node = &ctx.api.node;
    // The auth method or its binding rules may have changed while the identity provider was verifying the
    // login, so catch up with the leader before applying the rules.
    node.read(Consistency::Default).await?;
    let token = method.new_token(
        &node.view(),
        &node.identity().datacenter,
        identity,
        description,
        meta,
    )?;
    tokens::store_token(
        ctx,
        &Permit::for_login(identity),
        token,
        tokens::TokenWrite::CreateWithTtl,
    )
    .await
}

/// Handles `POST /v1/acl/logout`: deletes the request's token.
pub(crate) async fn logout(ctx: RequestContext) -> Result<Reply, ApiError> {
    check_enabled(&ctx)?;
    let token = {
        let state = ctx.api.node.view();
        state
            .acl_token_by_secret(ctx.authz().secret())
            .filter(|token| !is_expired(token))
            .cloned()
    };
    let token = token.ok_or_else(|| ApiError::forbidden("ACL not found"))?;
    let permit = Permit::for_logout(&token)?;
    if let Some(primary) = ctx.api.node.acl_primary().filter(|_| !token.local) {
        return primary_datacenter::write(&ctx, primary, Bytes::new()).await;
    }
    delete(&ctx, &permit, acl_delete::Row::Token(token.accessor.clone())).await?;
    Ok(Reply::bool(true))
}
