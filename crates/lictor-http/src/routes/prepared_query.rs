//! Handlers for `/v1/query`. A prepared query resolves a name to the healthy instances of a service.
//!
//! Queries run only in the local datacenter. Failover settings are stored and returned, but never used.

mod definition;
mod execute;

use std::sync::Arc;

use bytes::Bytes;
use hyper::StatusCode;
use lictor_node::Topic;
use lictor_proto::go_json;
use lictor_proto::v1::{PreparedQueryDelete, PreparedQueryRow, PreparedQuerySet};
use lictor_proto::{Command, go_compat};
use lictor_query::ResolveError;
use lictor_state::{Outcome, State, WatchScope};
use serde_json::json;
use uuid::Uuid;

use crate::request::acl::{Access, Permit, Resource};
use crate::request::context::{RequestContext, Verb};
use crate::request::read_options::ReadOptions;
use crate::response::error::ApiError;
use crate::response::reply::Reply;
use crate::routes::blocking_query::{self, FnView};

use definition::{PreparedQueryRequest, PreparedQueryResponse};

/// Maximum body size of a prepared query definition.
const BODY_MAX_BYTES: usize = 512 * 1024;

/// Handles `GET` and `POST /v1/query`: lists or creates prepared queries.
pub(crate) async fn collection(ctx: RequestContext) -> Result<Reply, ApiError> {
    match ctx.verb {
        Verb::Post => create(ctx).await,
        _ => list(ctx).await,
    }
}

/// Handles `GET`, `PUT` and `DELETE /v1/query/:id`, and the `/execute` and `/explain` subpaths.
pub(crate) async fn item(ctx: RequestContext) -> Result<Reply, ApiError> {
    let path = ctx.param_text().into_owned();
    if let Some(name) = path.strip_suffix("/execute") {
        require_get(&ctx)?;
        return execute::execute(ctx, name).await;
    }
    if let Some(name) = path.strip_suffix("/explain") {
        require_get(&ctx)?;
        return execute::explain(ctx, name).await;
    }
    match ctx.verb {
        Verb::Put => update(ctx, path).await,
        Verb::Delete => delete(ctx, path).await,
        _ => get(ctx, path).await,
    }
}

/// Rejects methods other than `GET`, which is the only method of `/execute` and `/explain`.
fn require_get(ctx: &RequestContext) -> Result<(), ApiError> {
    if ctx.verb == Verb::Get {
        return Ok(());
    }
    let text = format!("method {} not allowed", ctx.verb.name());
    Err(ApiError::new(StatusCode::METHOD_NOT_ALLOWED, text))
}

async fn create(mut ctx: RequestContext) -> Result<Reply, ApiError> {
    ctx.read_options()?;
    let request = read_body(&mut ctx).await?;
    if !request.id.is_empty() {
        let text = "ID must be empty when creating a new prepared query";
        return Err(ApiError::internal(text));
    }
    let id = lictor_node::RequestWrite::generate_id("id");
    set(&ctx, None, id, request).await?;
    Ok(Reply::json(&json!({"ID": id.to_string()})))
}

async fn update(mut ctx: RequestContext, id: String) -> Result<Reply, ApiError> {
    ctx.read_options()?;
    let request = read_body(&mut ctx).await?;
    // Authorize the new name first. As in Consul, a request that is denied and also names a missing query gets the denial.
    ctx.authorize(Resource::Query(&request.name), Access::Write)?;
    let (id, existing) = match parse_id(&id) {
        Ok(new)
            if ctx.query().has("create") && ctx.api.node.view().prepared_query(new.as_bytes()).is_none() =>
        {
            (new, None)
        }
        _ => {
            let (id, permit) = authorize_existing(&ctx, &id).await?;
            (id, Some(permit))
        }
    };
    set(&ctx, existing, id, request).await?;
    Ok(Reply::empty_json())
}

async fn delete(ctx: RequestContext, id: String) -> Result<Reply, ApiError> {
    ctx.read_options()?;
    let (id, permit) = authorize_existing(&ctx, &id).await?;
    propose(
        &ctx,
        &permit,
        Command::PreparedQueryDelete(PreparedQueryDelete { id: bytes(id) }),
    )
    .await?;
    Ok(Reply::empty_json())
}

async fn read_body(ctx: &mut RequestContext) -> Result<PreparedQueryRequest, ApiError> {
    let body = ctx.body(BODY_MAX_BYTES).await?;
    let value = go_json::parse(&body).map_err(|cause| ApiError::decode(&cause))?;
    PreparedQueryRequest::read(value).map_err(|error| ApiError::decode(&error.to_string()))
}

/// Stores a prepared query. `existing` is the permit for the query that it replaces, if any.
async fn set(
    ctx: &RequestContext,
    existing: Option<Permit>,
    id: Uuid,
    request: PreparedQueryRequest,
) -> Result<(), ApiError> {
    let permit = ctx.permit(Resource::Query(&request.name))?;
    let permit = existing.into_iter().fold(permit, Permit::and);
    request
        .check()
        .map_err(|cause| ApiError::internal(format!("Invalid prepared query: {cause}")))?;
    let PreparedQueryRequest {
        name,
        session,
        definition,
        ..
    } = request;
    if definition.is_template() {
        lictor_query::check_template(&definition).map_err(|cause| {
            ApiError::internal(format!("raft apply failed: failed compiling template: {cause}"))
        })?;
    }
    let query = PreparedQueryRow {
        id: bytes(id),
        name,
        session,
        is_template: definition.is_template(),
        definition_json: definition::to_json(&definition),
        ..PreparedQueryRow::default()
    };
    propose(
        ctx,
        &permit,
        Command::PreparedQuerySet(PreparedQuerySet { query: Some(query) }),
    )
    .await
}

async fn propose(ctx: &RequestContext, permit: &Permit, command: Command) -> Result<(), ApiError> {
    match ctx.api.node.propose(permit, command).await?? {
        Outcome::Failed(error) => Err(ApiError::internal(format!("raft apply failed: {error}"))),
        _ => Ok(()),
    }
}

/// Returns the ID of an existing prepared query, with a permit to write it.
async fn authorize_existing(ctx: &RequestContext, id: &str) -> Result<(Uuid, Permit), ApiError> {
    let parsed =
        parse_id(id).map_err(|cause| ApiError::internal(format!("Prepared Query lookup failed: {cause}")))?;
    ctx.read_barrier(lictor_node::Consistency::Default).await?;
    let view = ctx.api.node.view();
    let Some(row) = view.prepared_query(parsed.as_bytes()) else {
        let text = format!("Cannot modify non-existent prepared query: '{id}'");
        return Err(ApiError::internal(text));
    };
    Ok((parsed, ctx.permit(Resource::Query(&row.name))?))
}

fn bytes(id: Uuid) -> Bytes {
    Bytes::copy_from_slice(id.as_bytes())
}

/// Parses a UUID in its 36-character form.
fn parse_id(id: &str) -> Result<Uuid, String> {
    let uuid = Some(id).filter(|id| id.len() == 36).map(Uuid::try_parse);
    match uuid {
        Some(Ok(uuid)) => Ok(uuid),
        Some(Err(_)) => Err(format!(
            "failed prepared query lookup: index error: Invalid UUID: {}",
            go_compat::quote(id.as_bytes())
        )),
        None => Err("failed prepared query lookup: index error: UUID must be 36 characters".to_owned()),
    }
}

fn not_found() -> ApiError {
    ApiError::not_found(ResolveError::NotFound.to_string()).with_failed_read_headers()
}

async fn list(ctx: RequestContext) -> Result<Reply, ApiError> {
    let options = ctx.read_options()?;
    read(&ctx, options, |state| {
        // The ID of an unnamed query is the permission to execute it, so only `acl:write` may list it.
        let sees_unnamed = ctx.authz().can_read_secrets();
        let readable = state
            .prepared_queries()
            .filter(|row| sees_unnamed || row.is_template || !row.name.is_empty())
            .filter(|row| ctx.authz().can_read(Resource::Query(&row.name)));
        list_response(&ctx, readable)
    })
    .await
}

async fn get(ctx: RequestContext, id: String) -> Result<Reply, ApiError> {
    let options = ctx.read_options()?;
    let id = parse_id(&id).map_err(|cause| ApiError::internal(cause).with_failed_read_headers())?;
    ctx.read_barrier(options.consistency).await?;
    let find = |state: &State| state.prepared_query(id.as_bytes()).cloned();
    let row = find(&ctx.api.node.view()).ok_or_else(not_found)?;
    ctx.authz().authorize_stored(Resource::Query(&row.name))?;
    read(&ctx, options, |state| match find(state) {
        // The query may have been deleted, or become unreadable, while the request was blocked.
        Some(row) if ctx.authz().can_read(Resource::Query(&row.name)) => {
            list_response(&ctx, [&row].into_iter())
        }
        _ => Reply::text(StatusCode::NOT_FOUND, "Query not found"),
    })
    .await
}

/// Serves a blocking read that is woken by a change to any prepared query.
async fn read(
    ctx: &RequestContext,
    options: ReadOptions,
    render: impl Fn(&Arc<State>) -> Reply,
) -> Result<Reply, ApiError> {
    let view = FnView {
        index: |state: &State| state.scope_index(WatchScope::PreparedQueries).0,
        render,
    };
    let reply = blocking_query::read(
        ctx,
        options,
        &[Topic::Row(WatchScope::PreparedQueries, b"")],
        &view,
    )
    .await?;
    Ok(reply.with_effective_consistency(options.effective_consistency()))
}

fn list_response<'a>(ctx: &RequestContext, rows: impl Iterator<Item = &'a Arc<PreparedQueryRow>>) -> Reply {
    let can_read_tokens = ctx.authz().can_read_secrets();
    let rows: Vec<_> = rows
        .map(|row| (row, definition::for_response(row, can_read_tokens)))
        .collect();
    let responses: Vec<_> = rows
        .iter()
        .map(|(row, definition)| PreparedQueryResponse::new(row, definition))
        .collect();
    Reply::json(&responses)
}
