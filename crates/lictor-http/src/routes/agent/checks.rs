//! Handlers for `/v1/agent/check` and `/v1/agent/checks`.

use std::collections::BTreeMap;

use lictor_agent::{CheckDefinition, Health, LocalError};
use lictor_filter::{Filter, Validate, catalog};
use lictor_proto::go_json::{self, Object};

use super::{json_body, reply_when_synced, token};
use crate::request::acl::{Permit, Resource};
use crate::request::context::RequestContext;
use crate::response::error::ApiError;
use crate::response::reply::Reply;
use crate::routes::catalog_acl;
use crate::wire;

/// Handles `GET /v1/agent/checks`: returns the local checks, keyed by check ID.
pub(crate) async fn checks(ctx: RequestContext) -> Result<Reply, ApiError> {
    ctx.reject_enterprise_params()?;
    let text = ctx.query().text("filter").unwrap_or_default();
    let filter = Filter::new(&text, catalog::CHECK, Validate::PerRow)?;
    ctx.authz().check_token()?;
    let rows = ctx.api.agent.checks();
    let mut response = BTreeMap::new();
    for row in &rows {
        if ctx.authz().can_read(resource(&ctx, &row.service_name)) && filter.matches(&**row)? {
            response.insert(row.check_id.as_str(), wire::catalog_json::Check::for_list(row));
        }
    }
    Ok(Reply::json(&response))
}

/// Handles `PUT /v1/agent/check/register`.
pub(crate) async fn register(mut ctx: RequestContext) -> Result<Reply, ApiError> {
    ctx.reject_enterprise_params()?;
    let mut check = CheckDefinition::from_json(json_body(&mut ctx).await?)?;
    check.token = token(&ctx);
    if ctx.api.acl.is_enabled() {
        check.set_alias_reader(ctx.authz().secret());
    }
    ctx.authz().check_token()?;
    let service = ctx.api.agent.service(&check.service_id);
    if service.is_none() && !check.service_id.is_empty() {
        return Err(LocalError::NoSuchService(check.service_id).into());
    }
    let id = if check.id.is_empty() {
        &check.name
    } else {
        &check.id
    };
    let service = service.as_ref().map_or("", |service| &service.service);
    let node = &ctx.api.node.identity().node;
    let mut permit = catalog_acl::authorize_check(&ctx, node, id, &check.service_id, service)?;
    // If this registration replaces a local check, the token also needs write permission for the old check,
    // which may not be in the catalog yet.
    if ctx.api.agent.check(id).is_some() {
        permit = permit.and(authorize_update(&ctx, id)?);
    }
    ctx.api.agent.register_check(&permit, check).await??;
    Ok(reply_when_synced(&ctx, None).await)
}

/// Handles `PUT /v1/agent/check/deregister/:id`.
pub(crate) async fn deregister(ctx: RequestContext) -> Result<Reply, ApiError> {
    ctx.reject_enterprise_params()?;
    let id = ctx.param_text();
    let permit = authorize_update(&ctx, &id)?;
    ctx.api.agent.deregister_check(&permit, &id).await??;
    Ok(reply_when_synced(&ctx, None).await)
}

/// Handles `PUT /v1/agent/check/pass/:id`.
pub(crate) async fn pass(ctx: RequestContext) -> Result<Reply, ApiError> {
    report_with_note(&ctx, Health::Passing).await
}

/// Handles `PUT /v1/agent/check/warn/:id`.
pub(crate) async fn warn(ctx: RequestContext) -> Result<Reply, ApiError> {
    report_with_note(&ctx, Health::Warning).await
}

/// Handles `PUT /v1/agent/check/fail/:id`.
pub(crate) async fn fail(ctx: RequestContext) -> Result<Reply, ApiError> {
    report_with_note(&ctx, Health::Critical).await
}

/// Handles `PUT /v1/agent/check/update/:id`.
pub(crate) async fn update(mut ctx: RequestContext) -> Result<Reply, ApiError> {
    let bad_body = |error: go_json::DecodeError| ApiError::decode(&error.to_string());
    let mut body = Object::new(json_body(&mut ctx).await?, "update").map_err(bad_body)?;
    let status = body.string("Status").map_err(bad_body)?;
    let output = body.string("Output").map_err(bad_body)?;
    body.finish().map_err(bad_body)?;
    let health = Health::parse(&status)
        .ok_or_else(|| ApiError::bad_request(format!("Invalid check status: '{status}'")))?;
    ctx.reject_enterprise_params()?;
    report(&ctx, health, &output).await
}

async fn report_with_note(ctx: &RequestContext, health: Health) -> Result<Reply, ApiError> {
    ctx.reject_enterprise_params()?;
    report(ctx, health, &ctx.query().text("note").unwrap_or_default()).await
}

async fn report(ctx: &RequestContext, health: Health, output: &str) -> Result<Reply, ApiError> {
    let id = ctx.param_text();
    let permit = authorize_update(ctx, &id)?;
    ctx.api.agent.update_ttl(&permit, &id, health, output).await??;
    Ok(reply_when_synced(ctx, Some(&id)).await)
}

pub(super) fn authorize_update(ctx: &RequestContext, check: &str) -> Result<Permit, ApiError> {
    ctx.authz().check_token()?;
    let row = ctx.api.agent.check(check);
    let row = row.ok_or_else(|| LocalError::UnknownCheck(check.to_owned()))?;
    // Use the service's current name: the check has the old one if the service was renamed.
    let service = ctx.api.agent.service(&row.service_id);
    let name = service
        .as_ref()
        .map_or(&row.service_name, |service| &service.service);
    ctx.permit(resource(ctx, name))
}

/// Returns the ACL resource of a check: its service, or the node if `service` is empty.
fn resource<'a>(ctx: &'a RequestContext, service: &'a str) -> Resource<'a> {
    if service.is_empty() {
        Resource::Node(&ctx.api.node.identity().node)
    } else {
        Resource::Service(service)
    }
}
