//! Handlers for `/v1/health`: health checks, and service instances with their checks.

use std::sync::Arc;

use lictor_node::Topic;
use lictor_proto::v1::{CheckRow, NodeRow, ServiceRow};
use lictor_state::{Area, State};

use super::catalog::{List, none_of_a_mesh, wanted};
use crate::answer::error::ApiError;
use crate::answer::list::{self, Writer};
use crate::answer::reply::Reply;
use crate::request::acl::Resource;
use crate::request::ctx::Ctx;
use crate::request::filter::fields;
use crate::routes::blocking::ViewOf;
use crate::wire;
use crate::wire::json;

/// Handles `GET /v1/health/node/:node`.
pub(crate) async fn node(ctx: Ctx) -> Result<Reply, ApiError> {
    let name = wanted(&ctx, "Missing node name")?;
    let params = List::new(&ctx, fields::CHECK)?;
    let view = ViewOf {
        index: |state: &State| state.node_index(&name).0,
        render: |state: &Arc<State>| {
            let name = name.clone();
            checks(&params, state, move |state| state.checks_of_node(&name))
        },
    };
    params
        .read(
            &ctx,
            Topic::Row(Area::Node, name.to_lowercase().as_bytes()),
            &view,
        )
        .await
}

/// Handles `GET /v1/health/checks/:service`: returns the checks of a service's instances, without node
/// checks.
pub(crate) async fn service_checks(ctx: Ctx) -> Result<Reply, ApiError> {
    let name = wanted(&ctx, "Missing service name")?;
    let params = List::new(&ctx, fields::CHECK)?;
    let view = ViewOf {
        index: |state: &State| state.service_index(&name).0,
        render: |state: &Arc<State>| {
            let name = name.clone();
            checks(&params, state, move |state| {
                let of_one = |service: &Arc<ServiceRow>| state.checks_of_service(&service.node, &service.id);
                Box::new(state.services_named(&name).flat_map(of_one))
            })
        },
    };
    params
        .read(
            &ctx,
            Topic::Row(Area::Service, name.to_lowercase().as_bytes()),
            &view,
        )
        .await
}

/// Handles `GET /v1/health/state/:state`. The state `any` matches all checks.
pub(crate) async fn state(ctx: Ctx) -> Result<Reply, ApiError> {
    let wanted = wanted(&ctx, "Missing check state")?;
    let params = List::new(&ctx, fields::CHECK)?;
    let view = ViewOf {
        index: |state: &State| state.area_index(Area::Checks).0,
        render: |state: &Arc<State>| {
            let wanted = wanted.clone();
            checks(&params, state, move |state| {
                let wanted = wanted.clone();
                let is_wanted = move |check: &&Arc<CheckRow>| wanted == "any" || check.status == wanted;
                Box::new(state.checks().filter(is_wanted))
            })
        },
    };
    params.read(&ctx, Topic::Row(Area::Checks, b""), &view).await
}

/// Handles `GET /v1/health/service/:service`: returns instances with their service and node checks.
pub(crate) async fn service(ctx: Ctx) -> Result<Reply, ApiError> {
    let name = wanted(&ctx, "Missing service name")?;
    let params = List::bare(&ctx, fields::SERVICE_HEALTH)?;
    let passing = passing_only(&ctx)?;
    refuse_sameness(&ctx)?;
    // Cluster peering is not supported, so a query for a peer returns an empty list.
    let is_foreign = ctx.query().non_empty("peer").is_some();
    let view = ViewOf {
        index: |state: &State| state.service_index(&name).0,
        render: |state: &Arc<State>| {
            if is_foreign {
                return Reply::json_bytes(&b"[]"[..]);
            }
            let (state, sieve, name) = (Arc::clone(state), Arc::clone(&params.sieve), name.clone());
            list::of(async move |mut out: Writer| {
                for near in sieve.rounds() {
                    for service in state.services_named(&name) {
                        let node = sieve
                            .node_of(&state, service)
                            .filter(|node| sieve.is_in(near, node));
                        let Some(node) = node else {
                            out.pass().await;
                            continue;
                        };
                        let checks = checks_on(&state, service);
                        let in_service = !passing || checks.iter().all(|check| check.status == "passing");
                        let row = fields::ServiceHealth {
                            node,
                            service,
                            checks: &checks,
                        };
                        let is_shown = in_service && sieve.keeps(&row);
                        out.row(is_shown, |text| push_instance(text, node, service, &checks))
                            .await;
                    }
                }
                out
            })
        },
    };
    params
        .read_cached(
            &ctx,
            Topic::Row(Area::Service, name.to_lowercase().as_bytes()),
            &view,
        )
        .await
}

/// Handles `GET /v1/health/connect/:service` and `/v1/health/ingress/:service`. Lictor has no service mesh,
/// so the list is always empty.
pub(crate) async fn no_mesh(ctx: Ctx) -> Result<Reply, ApiError> {
    wanted(&ctx, "Missing service name")?;
    let params = List::bare(&ctx, fields::SERVICE_HEALTH)?;
    passing_only(&ctx)?;
    refuse_sameness(&ctx)?;
    none_of_a_mesh(&ctx, &params).await
}

/// Rejects `?sg` (sameness groups), as Consul Community Edition does.
fn refuse_sameness(ctx: &Ctx) -> Result<(), ApiError> {
    match ctx.query().non_empty("sg") {
        None => Ok(()),
        Some(_) => Err(ApiError::internal(
            "sameness groups are not supported in consul CE",
        )),
    }
}

/// Parses `?passing`, which is either a bare flag or has a boolean value.
fn passing_only(ctx: &Ctx) -> Result<bool, ApiError> {
    match ctx.query().text("passing").as_deref() {
        None => Ok(false),
        Some("") => Ok(true),
        Some(text) => super::truth(text).ok_or_else(|| ApiError::bad_request("Invalid value for ?passing")),
    }
}

/// Returns the checks of a service's node, followed by the service's own checks.
fn checks_on(state: &State, service: &ServiceRow) -> Vec<Arc<CheckRow>> {
    let of_node = state.checks_of_service(&service.node, "");
    let of_service = state.checks_of_service(&service.node, &service.id);
    of_node.chain(of_service).cloned().collect()
}

fn push_instance(out: &mut Vec<u8>, node: &NodeRow, service: &ServiceRow, checks: &[Arc<CheckRow>]) {
    let shown = wire::catalog::ServiceHealth {
        node: wire::catalog::Node::of(node),
        service: wire::catalog::Service::listed(service),
        checks: checks
            .iter()
            .map(|check| wire::catalog::Check::listed(check))
            .collect(),
    };
    json::push(out, &shown);
}

type Checks<'a> = Box<dyn Iterator<Item = &'a Arc<CheckRow>> + Send + 'a>;

/// Renders the checks from `rows` that pass the query's filters and ACL checks.
fn checks<R>(params: &List, state: &Arc<State>, rows: R) -> Reply
where
    R: for<'a> Fn(&'a State) -> Checks<'a> + Send + 'static,
{
    let (state, sieve) = (Arc::clone(state), Arc::clone(&params.sieve));
    list::of(async move |mut out: Writer| {
        for near in sieve.rounds() {
            for check in rows(&state) {
                let is_shown = sieve.keeps(&**check)
                    && sieve.reader.sees(Resource::Node(&check.node))
                    && (check.service_name.is_empty()
                        || sieve.reader.sees(Resource::Service(&check.service_name)))
                    && state
                        .node(&check.node)
                        .is_some_and(|node| sieve.meta_matches(node) && sieve.is_in(near, node));
                out.row(is_shown, |text| {
                    json::push(text, &wire::catalog::Check::listed(check));
                })
                .await;
            }
        }
        out
    })
}
