//! Resolves a prepared query by ID or name, and executes or explains it.

use std::borrow::Cow;
use std::sync::Arc;

use lictor_node::Consistency;
use lictor_proto::go_compat;
use lictor_proto::v1::{DnsLookup, NodeRow, PreparedQueryRow, ServiceRow};
use lictor_query::{Definition, Dns, FailoverResult, Instance, ResolveError, node_for_wan, service_for_wan};
use serde::Serialize;

use super::definition::{PreparedQueryResponse, hide_token};
use super::not_found;
use crate::request::acl::{Access, Resource};
use crate::request::context::RequestContext;
use crate::response::error::ApiError;
use crate::response::reply::{QueryHeaders, Reply};
use crate::routes::catalog::with_cache_headers;
use crate::routes::query_meta::QueryMeta;
use crate::wire;

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct ExecuteResponse<'a> {
    service: &'a str,
    nodes: Vec<InstanceResponse<'a>>,
    #[serde(rename = "DNS")]
    dns: &'a Dns,
    datacenter: &'a str,
    peer_name: &'static str,
    failovers: u32,
    #[serde(flatten)]
    read: QueryMeta,
}

/// An instance in the result of a query. Unlike `/v1/health/service`, Consul encodes missing lists as `null` here.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct InstanceResponse<'a> {
    node: wire::catalog_json::Node<'a>,
    service: wire::catalog_json::Service<'a>,
    checks: Option<Vec<wire::catalog_json::Check<'a>>>,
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
    if let Some(text) = query.non_empty("connect") {
        let quoted = go_compat::quote(text.as_bytes());
        let message =
            format!("Error parsing 'connect' value: strconv.ParseBool: parsing {quoted}: invalid syntax");
        let invalid = || ApiError::internal(message);
        service.connect |= go_compat::parse_bool(&text).ok_or_else(invalid)?;
    }
    let view = Arc::clone(&ctx.api.node.view());
    let reader = match &*definition.token {
        "" => ctx.authz().clone(),
        token => ctx.authz().with_token(token),
    };
    reader.check_token()?;
    let mut found = lictor_query::execute(&view, &service, &|kind, name| reader.can_read_named(kind, name));
    let own = &ctx.api.node.identity().datacenter;
    let failover = if found.is_empty() {
        Box::pin(fail_over(&ctx, &service, &definition.token)).await?
    } else {
        FailoverResult::default()
    };
    let datacenter = failover.datacenter.as_deref().unwrap_or(own);
    found.extend(failover.instances());
    let near = near.unwrap_or(Cow::Borrowed(&service.near));
    lictor_query::put_near_first(
        &mut found,
        if near == "_agent" { ctx.agent_node() } else { &near },
    );
    if let Ok(limit @ 1..) = usize::try_from(limit) {
        found.truncate(limit);
    }
    tracing::trace!(query = row.name, count = found.len(), "executed prepared query");
    let is_translated = ctx.translates_addresses_of(datacenter);
    let rows: Vec<_> = (found.iter())
        .map(|instance| {
            (
                node_for_wan(instance.node, is_translated),
                service_for_wan(instance.service, is_translated),
            )
        })
        .collect();
    let nodes = found
        .iter()
        .zip(&rows)
        .map(|(instance, (node, service))| instance_response(node, service, instance));
    let response = ExecuteResponse {
        service: &service.service,
        nodes: nodes.collect(),
        dns: &definition.dns,
        datacenter,
        peer_name: "",
        failovers: failover.attempts,
        read: query_meta.with_results_filtered(reader.has_filtered_rows() && !reader.is_anonymous()),
    };
    let reply = reader.mark_if_filtered(Reply::json(&response).with_meta(meta));
    Ok(with_cache_headers(&ctx, &reader, reply))
}

/// Executes a query in its failover datacenters. `secret` is the query's own token. If it is empty, the caller's applies.
async fn fail_over(
    ctx: &RequestContext,
    query: &lictor_query::Service,
    secret: &str,
) -> Result<FailoverResult, ApiError> {
    let secret = Some(secret)
        .filter(|secret| !secret.is_empty())
        .unwrap_or(ctx.secret_for_servers());
    let lookup = DnsLookup {
        token: (ctx.api.token_for_other_datacenters(Some(secret.to_owned())).await).unwrap_or_default(),
        max_stale_ms: (ctx.read_options()?.consistency == Consistency::Stale).then_some(u64::MAX),
        ..DnsLookup::default()
    };
    let others = ctx.api.node.datacenters();
    let names: Vec<_> = others.iter().map(|other| &**other.name()).collect();
    let ask = |at: usize, lookup| Arc::clone(&others[at]).lookup(lookup);
    Ok(lictor_query::fail_over(query, lookup, &names, ask).await)
}

/// Handles `GET /v1/query/:id-or-name/explain`.
pub(super) async fn explain(ctx: RequestContext, name: &str) -> Result<Reply, ApiError> {
    let (query_meta, meta, row, mut definition) = resolve(&ctx, name).await?;
    ctx.authz().authorize_stored(Resource::Query(&row.name))?;
    if ctx.authorize(Resource::Acl, Access::Write).is_err() {
        hide_token(&mut definition);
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
    let meta = ctx.read_barrier(options.consistency).await?;
    let view = ctx.api.node.view();
    let (row, definition) = lictor_query::resolve(&view, name).map_err(|error| match error {
        ResolveError::NotFound => not_found(),
        other => ApiError::internal(other.to_string()).with_failed_read_headers(),
    })?;
    let query_meta = QueryMeta::new(1, options, meta);
    let mut meta = QueryHeaders::new(1, meta);
    meta.effective_consistency = Some(options.effective_consistency());
    Ok((query_meta, meta, Arc::clone(row), definition))
}

fn instance_response<'a>(
    node: &'a NodeRow,
    service: &'a ServiceRow,
    instance: &Instance<'a>,
) -> InstanceResponse<'a> {
    let checks = (instance.checks.iter()).map(|check| wire::catalog_json::Check::from_row(check));
    InstanceResponse {
        node: wire::catalog_json::Node::from_row(node),
        service: wire::catalog_json::Service::from_row(service),
        checks: (!instance.checks.is_empty()).then(|| checks.collect()),
    }
}
