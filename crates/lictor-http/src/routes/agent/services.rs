//! Handlers for `/v1/agent/service`, `/v1/agent/services` and maintenance mode.

use std::collections::BTreeMap;

use hyper::header::{HeaderName, HeaderValue};
use lictor_agent::{LocalError, ServiceDefinition};
use lictor_filter::{Filter, Validate, catalog};

use super::{enable, json_body, reply_when_synced, token};
use crate::request::acl::{Permit, Resource};
use crate::request::context::RequestContext;
use crate::response::error::ApiError;
use crate::response::reply::Reply;
use crate::routes::blocking_query;
use crate::routes::catalog_acl;
use crate::wire::agent_json::AgentService;

const X_CONTENT_HASH: HeaderName = HeaderName::from_static("x-consul-contenthash");

/// Handles `GET /v1/agent/services`: returns the local services, keyed by service ID.
pub(crate) async fn services(ctx: RequestContext) -> Result<Reply, ApiError> {
    ctx.reject_enterprise_params()?;
    let text = ctx.query().text("filter").unwrap_or_default();
    let filter = Filter::new(&text, catalog::SERVICE, Validate::Always)?;
    let rows = ctx.api.agent.services();
    let datacenter = &ctx.api.node.identity().datacenter;
    let mut response = BTreeMap::new();
    for row in &rows {
        if ctx.authz().can_read(Resource::Service(&row.service)) && filter.matches(&**row)? {
            response.insert(row.id.as_str(), AgentService::from_row(row, datacenter));
        }
    }
    Ok(Reply::json(&response))
}

/// Handles `GET /v1/agent/service/:id`. Blocks while the service's content hash equals `?hash`.
pub(crate) async fn service(ctx: RequestContext) -> Result<Reply, ApiError> {
    let options = ctx.wait_options()?;
    let id = ctx.param_text();
    let hash = ctx.query().non_empty("hash");
    let respond = |is_over: bool| {
        let row = ctx
            .api
            .agent
            .service(&id)
            .ok_or_else(|| ApiError::not_found(format!("unknown service ID: {id}")))?;
        ctx.authz().authorize_stored(Resource::Service(&row.service))?;
        let content = lictor_agent::content_hash(&row);
        if hash.as_deref() == Some(content.as_str()) && !is_over {
            return Ok(None);
        }
        let response = AgentService::from_row(&row, &ctx.api.node.identity().datacenter).with_hash(&content);
        let reply = Reply::json(&response);
        Ok(Some(match HeaderValue::from_str(&content) {
            Ok(value) => reply.with_header(X_CONTENT_HASH, value),
            Err(_) => reply,
        }))
    };
    blocking_query::read_local(&ctx, options.wait, ctx.api.agent.watch_services(), respond).await
}

/// Handles `PUT /v1/agent/service/register`.
pub(crate) async fn register(mut ctx: RequestContext) -> Result<Reply, ApiError> {
    ctx.reject_enterprise_params()?;
    let mut service = ServiceDefinition::from_json(json_body(&mut ctx).await?)?;
    service.token = token(&ctx);
    for check in service.checks.iter_mut().filter(|_| ctx.api.acl.is_enabled()) {
        check.set_alias_reader(ctx.authz().secret());
    }
    let id = if service.id.is_empty() {
        &service.name
    } else {
        &service.id
    };
    let node = &ctx.api.node.identity().node;
    let mut permit = catalog_acl::authorize_service(&ctx, node, id, &service.name)?;
    // If this registration replaces a local service, the token also needs write permission for the old
    // service, which may not be in the catalog yet.
    if ctx.api.agent.service(id).is_some() {
        permit = permit.and(authorize_update(&ctx, id)?);
    }
    for check in service.checks.iter().filter(|check| !check.id.is_empty()) {
        permit = permit.and(catalog_acl::authorize_check(
            &ctx,
            node,
            &check.id,
            id,
            &service.name,
        )?);
        if ctx.api.agent.check(&check.id).is_some() {
            permit = permit.and(super::checks::authorize_update(&ctx, &check.id)?);
        }
    }
    // As in Consul, only an empty value or `true` enables this option; `1` does not.
    let replace_checks = ctx.query().text("replace-existing-checks");
    let replace_checks = replace_checks.is_some_and(|value| ["", "true"].contains(&&*value));
    ctx.api
        .agent
        .register_service(&permit, service, replace_checks)
        .await??;
    Ok(reply_when_synced(&ctx, None).await)
}

/// Handles `PUT /v1/agent/service/deregister/:id`.
pub(crate) async fn deregister(ctx: RequestContext) -> Result<Reply, ApiError> {
    ctx.reject_enterprise_params()?;
    let id = ctx.param_text();
    let permit = authorize_update(&ctx, &id)?;
    ctx.api.agent.deregister_service(&permit, &id).await??;
    Ok(reply_when_synced(&ctx, None).await)
}

/// Handles `PUT /v1/agent/service/maintenance/:id`.
pub(crate) async fn maintenance(ctx: RequestContext) -> Result<Reply, ApiError> {
    let id = ctx.required_param("Missing service ID")?;
    let enable = enable(&ctx)?;
    ctx.reject_enterprise_params()?;
    let permit = authorize_update(&ctx, &id)?;
    let reason = ctx.query().text("reason").unwrap_or_default();
    ctx.api
        .agent
        .set_maintenance(&permit, Some(&id), enable, &reason, token(&ctx))
        .await??;
    Ok(reply_when_synced(&ctx, None).await)
}

/// Handles `PUT /v1/agent/maintenance`.
pub(crate) async fn node_maintenance(ctx: RequestContext) -> Result<Reply, ApiError> {
    let enable = enable(&ctx)?;
    let permit = ctx.permit(Resource::Node(&ctx.api.node.identity().node))?;
    let reason = ctx.query().text("reason").unwrap_or_default();
    ctx.api
        .agent
        .set_maintenance(&permit, None, enable, &reason, token(&ctx))
        .await??;
    Ok(reply_when_synced(&ctx, None).await)
}

fn authorize_update(ctx: &RequestContext, id: &str) -> Result<Permit, ApiError> {
    ctx.authz().check_token()?;
    let row = ctx
        .api
        .agent
        .service(id)
        .ok_or_else(|| LocalError::UnknownService(id.to_owned()))?;
    ctx.permit(Resource::Service(&row.service))
}
