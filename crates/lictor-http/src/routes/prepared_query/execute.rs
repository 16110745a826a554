//! Resolves a prepared query by ID or name, and executes or explains it.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;

use lictor_proto::go_compat;
use lictor_proto::v1::{CheckRow, NodeRow, PreparedQueryRow, ServiceRow};
use lictor_state::State;
use serde::Serialize;

use super::definition::{Definition, Dns, PreparedQueryResponse, Service};
use super::{not_found, parse_id, template};
use crate::request::acl::{Access, Resource};
use crate::request::context::RequestContext;
use crate::response::error::ApiError;
use crate::response::reply::{QueryHeaders, Reply};
use crate::routes::query_meta::QueryMeta;
use crate::wire;

/// Number of leading results that are searched for an instance on the `near` node, to move it to the front.
/// Consul uses the same limit.
const NEAR_DEPTH: usize = 10;

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct ExecuteResponse<'a> {
    service: &'a str,
    nodes: Vec<wire::catalog_json::ServiceHealth<'a>>,
    #[serde(rename = "DNS")]
    dns: &'a Dns,
    datacenter: &'a str,
    peer_name: &'static str,
    failovers: u32,
    #[serde(flatten)]
    read: QueryMeta,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct ExplainResponse<'a> {
    query: PreparedQueryResponse<'a>,
    #[serde(flatten)]
    read: QueryMeta,
}

/// Handles `GET /v1/query/:id-or-name/execute`.
pub(super) async fn execute(ctx: RequestContext, name: &str) -> Result<Reply, ApiError> {
    let (query, near) = (ctx.query(), ctx.query().non_empty("near"));
    let limit = match query.non_empty("limit") {
        None => 0,
        Some(text) => text.parse::<i64>().map_err(|_| bad_limit(&text))?,
    };
    let (query_meta, meta, row, definition) = resolve(&ctx, name).await?;
    let mut service = definition.service;
    service.connect |= query.text("connect").is_some_and(|text| &*text == "true");
    let view = ctx.api.node.view();
    let reader = match &*definition.token {
        "" => ctx.authz().clone(),
        token => ctx.authz().with_token(token),
    };
    reader.check_token()?;
    let mut found = instances(&view, &service, &|resource| reader.can_read(resource));
    let near = near.unwrap_or(Cow::Borrowed(&service.near));
    put_near_first(
        &mut found,
        if near == "_agent" { ctx.agent_node() } else { &near },
    );
    if let Ok(limit @ 1..) = usize::try_from(limit) {
        found.truncate(limit);
    }
    tracing::trace!(query = row.name, count = found.len(), "executed prepared query");
    let response = ExecuteResponse {
        service: &service.service,
        nodes: found.iter().map(Instance::to_service_health).collect(),
        dns: &definition.dns,
        datacenter: &ctx.api.node.identity().datacenter,
        peer_name: "",
        failovers: 0,
        read: query_meta,
    };
    Ok(Reply::json(&response).with_meta(meta))
}

/// Handles `GET /v1/query/:id-or-name/explain`.
pub(super) async fn explain(ctx: RequestContext, name: &str) -> Result<Reply, ApiError> {
    let (query_meta, meta, row, mut definition) = resolve(&ctx, name).await?;
    ctx.authz().authorize_stored(Resource::Query(&row.name))?;
    if ctx.authorize(Resource::Acl, Access::Write).is_err() {
        definition.hide_token();
    }
    let response = ExplainResponse {
        query: PreparedQueryResponse::new(&row, &definition),
        read: query_meta,
    };
    Ok(Reply::json(&response).with_meta(meta))
}

fn bad_limit(text: &str) -> ApiError {
    let quoted = go_compat::quote(text.as_bytes());
    ApiError::internal(format!(
        "Bad limit: strconv.Atoi: parsing {quoted}: invalid syntax"
    ))
}

/// Looks up a prepared query by ID or name, and renders it if it is a template.
async fn resolve(
    ctx: &RequestContext,
    name: &str,
) -> Result<(QueryMeta, QueryHeaders, Arc<PreparedQueryRow>, Definition), ApiError> {
    let options = ctx.read_options()?;
    ctx.check_datacenter()
        .map_err(ApiError::with_failed_read_headers)?;
    let meta = ctx.read_barrier(options.consistency).await?;
    let view = ctx.api.node.view();
    let by_id = parse_id(name)
        .ok()
        .and_then(|id| view.prepared_query(id.as_bytes()));
    if by_id.is_some_and(|row| row.is_template) {
        let text = "prepared query templates can only be resolved up by name, not by ID";
        return Err(ApiError::internal(text).with_failed_read_headers());
    }
    let row = by_id
        .or_else(|| view.resolve_prepared_query(name))
        .ok_or_else(not_found)?;
    let mut definition = Definition::from_row(row);
    if row.is_template {
        definition = template::render(row, &definition, name)
            .map_err(|cause| ApiError::internal(cause).with_failed_read_headers())?;
    }
    let query_meta = QueryMeta::new(1, options, meta);
    let mut meta = QueryHeaders::new(1, meta);
    meta.effective_consistency = Some(options.effective_consistency());
    Ok((query_meta, meta, Arc::clone(row), definition))
}

/// A service instance with its node checks and service checks.
struct Instance<'a> {
    node: &'a NodeRow,
    service: &'a ServiceRow,
    checks: Vec<&'a CheckRow>,
}

impl Instance<'_> {
    fn to_service_health(&self) -> wire::catalog_json::ServiceHealth<'_> {
        wire::catalog_json::ServiceHealth {
            node: wire::catalog_json::Node::from_row(self.node),
            service: wire::catalog_json::Service::for_list(self.service),
            checks: self
                .checks
                .iter()
                .map(|check| wire::catalog_json::Check::for_list(check))
                .collect(),
        }
    }
}

/// Returns the instances that match the query's filters and health requirement, in random order.
fn instances<'a>(
    state: &'a State,
    query: &Service,
    is_readable: &dyn Fn(Resource<'_>) -> bool,
) -> Vec<Instance<'a>> {
    if query.connect {
        // Lictor has no service mesh, so no instance supports Connect.
        return Vec::new();
    }
    let found = state.services_named(&query.service).filter_map(|service| {
        let node = state.node(&service.node)?;
        let is_match = is_readable(Resource::Service(&service.service))
            && is_readable(Resource::Node(&node.node))
            && has_all(query.node_meta.as_ref(), &node.meta)
            && has_all(query.service_meta.as_ref(), &service.meta)
            && tags_match(query, service);
        let node_checks = state.checks_of_service(&node.node, "");
        let service_checks = state.checks_of_service(&node.node, &service.id);
        let checks: Vec<&CheckRow> = node_checks.chain(service_checks).map(|check| &**check).collect();
        (is_match && is_healthy(query, &checks)).then_some(Instance {
            node,
            service,
            checks,
        })
    });
    let mut found: Vec<_> = found.collect();
    // Shuffle, so that clients that use the first result spread their load.
    let random = RandomState::new();
    found.sort_by_cached_key(|instance| random.hash_one((&instance.node.node, &instance.service.id)));
    found
}

fn has_all(required: Option<&BTreeMap<String, String>>, meta: &BTreeMap<String, String>) -> bool {
    let mut pairs = required.into_iter().flatten();
    pairs.all(|(key, value)| meta.get(key) == Some(value))
}

fn is_healthy(query: &Service, checks: &[&CheckRow]) -> bool {
    checks.iter().all(|check| {
        let is_ignored = query
            .ignore_check_ids
            .iter()
            .flatten()
            .any(|id| *id == check.check_id);
        is_ignored || check.status == "passing" || (!query.only_passing && check.status != "critical")
    })
}

/// Returns whether a service has every required tag and none of the tags prefixed with `!`. Comparison is
/// case-insensitive.
fn tags_match(query: &Service, service: &ServiceRow) -> bool {
    query.tags.iter().flatten().all(|tag| {
        let (is_required, tag) = match tag.strip_prefix('!') {
            Some(tag) => (false, tag),
            None => (true, tag.as_str()),
        };
        let has = service
            .tags
            .iter()
            .any(|own| own.to_lowercase() == tag.to_lowercase());
        has == is_required
    })
}

/// Moves an instance on the node `near` to the front. Without network coordinates, no other distances are
/// known.
fn put_near_first(found: &mut [Instance<'_>], near: &str) {
    let at = found
        .iter()
        .take(NEAR_DEPTH)
        .position(|instance| instance.node.node == near);
    if let Some(at) = at {
        found.swap(0, at);
    }
}
