//! Handlers for `/v1/health`: health checks, and service instances with their checks.

use std::sync::Arc;

use lictor_filter::catalog;
use lictor_proto::v1::{CheckRow, NodeRow, ServiceRow};
use lictor_state::{State, WatchScope};

use super::catalog::{CatalogFilter, ListParams, empty_mesh_list, required_name};
use crate::request::acl::Resource;
use crate::request::context::RequestContext;
use crate::response::error::ApiError;
use crate::response::json_list_encoder::{self, ListWriter};
use crate::response::reply::Reply;
use crate::routes::blocking_query::FnView;
use crate::wire;
use crate::wire::json;

/// Handles `GET /v1/health/node/:node`.
pub(crate) async fn node(ctx: RequestContext) -> Result<Reply, ApiError> {
    let name = required_name(&ctx, "Missing node name")?;
    let params = ListParams::new(&ctx, catalog::CHECK)?.ignoring_node_meta();
    let view = FnView {
        index: |state: &State| state.node_index(&name).0,
        render: |state: &Arc<State>| {
            let name = name.clone();
            checks(&params, state, None, move |state, _| state.checks_of_node(&name))
        },
    };
    params.read(&ctx, WatchScope::Node, &name, view).await
}

/// Handles `GET /v1/health/checks/:service`: returns the checks of a service's instances, without node
/// checks.
pub(crate) async fn service_checks(ctx: RequestContext) -> Result<Reply, ApiError> {
    let name = required_name(&ctx, "Missing service name")?;
    let params = ListParams::new(&ctx, catalog::CHECK)?
        .joined_with_nodes()
        .also_depending_on(WatchScope::Nodes);
    let view = FnView {
        index: |state: &State| {
            let mut index = state.service_index(&name).0;
            // Checks can still have the name after all instances were renamed.
            if state.services_named(&name).next().is_none() {
                index = index.max(state.scope_index(WatchScope::Checks).0);
            }
            params.index(state, index)
        },
        render: |state: &Arc<State>| {
            let name = name.clone();
            checks(&params, state, None, move |state, _| {
                state.checks_by_service_name(&name)
            })
        },
    };
    params.read(&ctx, WatchScope::Service, &name, view).await
}

/// Handles `GET /v1/health/state/:state`. The state `any` matches all checks.
pub(crate) async fn state(ctx: RequestContext) -> Result<Reply, ApiError> {
    let status = required_name(&ctx, "Missing check state")?;
    let params = ListParams::new(&ctx, catalog::CHECK)?
        .joined_with_nodes()
        .also_depending_on(WatchScope::Nodes);
    let view = FnView {
        index: |state: &State| params.index(state, state.scope_index(WatchScope::Checks).0),
        render: |state: &Arc<State>| {
            let status = (status != "any").then(|| status.clone());
            checks(
                &params,
                state,
                status.clone(),
                move |state, selector| match status.as_deref() {
                    Some(status) if status != "passing" => state.checks_with_status(status),
                    _ if selector.has_meta() => {
                        let nodes = selector.candidate_nodes(state);
                        Box::new(nodes.flat_map(|node| state.checks_of_node(&node.node)))
                    }
                    _ => state.checks(),
                },
            )
        },
    };
    params.read(&ctx, WatchScope::Checks, "", view).await
}

/// Handles `GET /v1/health/service/:service`: returns instances with their service and node checks.
pub(crate) async fn service(ctx: RequestContext) -> Result<Reply, ApiError> {
    let name = required_name(&ctx, "Missing service name")?;
    let params = ListParams::without_error_headers(&ctx, catalog::SERVICE_HEALTH)?;
    let passing = passing_only(&ctx)?;
    reject_sameness_group(&ctx)?;
    // Cluster peering is not supported, so a query for a peer returns an empty list.
    let is_peer_query = ctx.query().non_empty("peer").is_some();
    let view = FnView {
        index: |state: &State| state.service_index(&name).0,
        render: |state: &Arc<State>| {
            if is_peer_query {
                return Reply::json_bytes(&b"[]"[..]);
            }
            let (state, selector, name) = (Arc::clone(state), Arc::clone(&params.selector), name.clone());
            json_list_encoder::json_array(async move |mut out: ListWriter| {
                for near in selector.passes() {
                    for service in state.services_named(&name) {
                        let node = selector
                            .node_of(&state, service)
                            .filter(|node| selector.is_in_pass(near, node));
                        let Some(node) = node else {
                            out.skip_row().await;
                            continue;
                        };
                        let write = |text: &mut _| {
                            let checks = &instance_and_node_checks(&state, service);
                            let is_eligible =
                                !passing || checks.iter().all(|check| check.status == "passing");
                            if is_eligible
                                && selector.matches(&catalog::ServiceHealth {
                                    node,
                                    service,
                                    checks,
                                })
                            {
                                let node = lictor_query::node_for_wan(node, selector.is_translated);
                                let service = lictor_query::service_for_wan(service, selector.is_translated);
                                push_instance(text, &node, &service, checks);
                            }
                        };
                        // The node's index covers its services and checks.
                        let version = (&node.node, &service.id, state.node_index(&node.node).0);
                        out.reusable_entry(version, write).await;
                    }
                }
                out
            })
        },
    };
    params.read(&ctx, WatchScope::Service, &name, view).await
}

/// Handles `GET /v1/health/connect/:service` and `/v1/health/ingress/:service`. Lictor has no service mesh,
/// so the list is always empty.
pub(crate) async fn connect_service(ctx: RequestContext) -> Result<Reply, ApiError> {
    required_name(&ctx, "Missing service name")?;
    let params = ListParams::without_error_headers(&ctx, catalog::SERVICE_HEALTH)?;
    passing_only(&ctx)?;
    reject_sameness_group(&ctx)?;
    empty_mesh_list(&ctx, &params).await
}

/// Rejects `?sg` (sameness groups), as Consul Community Edition does.
fn reject_sameness_group(ctx: &RequestContext) -> Result<(), ApiError> {
    match ctx.query().non_empty("sg") {
        None => Ok(()),
        Some(_) => Err(ApiError::internal(
            "sameness groups are not supported in consul CE",
        )),
    }
}

/// Parses `?passing`, which is either a bare flag or has a boolean value.
fn passing_only(ctx: &RequestContext) -> Result<bool, ApiError> {
    match ctx.query().text("passing").as_deref() {
        None => Ok(false),
        Some("") => Ok(true),
        Some(text) => lictor_proto::go_compat::parse_bool(text)
            .ok_or_else(|| ApiError::bad_request("Invalid value for ?passing")),
    }
}

/// Returns the checks of a service's node, followed by the service's own checks.
fn instance_and_node_checks(state: &State, service: &ServiceRow) -> Vec<Arc<CheckRow>> {
    let node_checks = state.checks_of_service(&service.node, "");
    let own_checks = state.checks_of_service(&service.node, &service.id);
    node_checks.chain(own_checks).cloned().collect()
}

fn push_instance(out: &mut Vec<u8>, node: &NodeRow, service: &ServiceRow, checks: &[Arc<CheckRow>]) {
    let instance = wire::catalog_json::ServiceHealth {
        node: wire::catalog_json::Node::from_row(node),
        service: wire::catalog_json::Service::for_list(service),
        checks: checks
            .iter()
            .map(|check| wire::catalog_json::Check::for_list(check))
            .collect(),
    };
    json::push(out, &instance);
}

type Checks<'a> = Box<dyn Iterator<Item = &'a Arc<CheckRow>> + Send + 'a>;

/// Renders the checks from `rows` that pass the ACL checks and the query's filters, and have `status`
/// if it is set.
fn checks<R>(params: &ListParams, state: &Arc<State>, status: Option<String>, rows: R) -> Reply
where
    R: for<'a> Fn(&'a State, &'a CatalogFilter) -> Checks<'a> + Send + Sync + 'static,
{
    let (state, selector) = (Arc::clone(state), Arc::clone(&params.selector));
    json_list_encoder::json_array(async move |mut out: ListWriter| {
        for near in selector.passes() {
            for check in rows(&state, &selector) {
                // As in Consul, a hidden check marks the response as filtered only if it has the status.
                let is_included = status.as_ref().is_none_or(|status| check.status == *status)
                    && state
                        .node(&check.node)
                        .is_some_and(|node| selector.is_in_pass(near, node) && selector.includes_node(node))
                    && (check.service_name.is_empty()
                        || selector.reader.can_read(Resource::Service(&check.service_name)));
                if !is_included {
                    out.skip_row().await;
                    continue;
                }
                let write = |text: &mut _| {
                    if selector.matches(&**check) {
                        json::push(text, &wire::catalog_json::Check::for_list(check));
                    }
                };
                out.reusable_entry((&check.node, &check.check_id, check.modify_index), write)
                    .await;
            }
        }
        out
    })
}
