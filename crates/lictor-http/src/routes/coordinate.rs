//! Handlers for `/v1/coordinate`.
//!
//! Lictor does not measure round-trip times. Every node is at the origin, with the initial error of a new
//! node, unless a client sets its coordinate. Such a coordinate is stored with the node, and affects
//! nothing else.

use hyper::StatusCode;
use lictor_node::Topic;
use lictor_proto::Command;
use lictor_proto::go_json::{self, Object};
use lictor_proto::v1::{CoordinateSet, NodeRow};
use lictor_state::{State, WatchScope};
use serde_json::{Value, json};
use std::sync::Arc;

use crate::request::acl::ReadScope;
use crate::request::acl::{Access, Resource};
use crate::request::context::RequestContext;
use crate::response::error::ApiError;
use crate::response::json_list_encoder::{self, ListWriter};
use crate::response::reply::Reply;
use crate::routes::blocking_query;
use crate::routes::blocking_query::FnView;
use crate::routes::blocking_query::Sharing;
use crate::routes::catalog_acl;
use crate::wire::json;

/// Maximum body size of a coordinate update.
const BODY_MAX_BYTES: usize = 64 * 1024;
/// Number of dimensions of a network coordinate.
const DIMENSIONS: usize = 8;

fn origin() -> Value {
    json!({"Vec": [0, 0, 0, 0, 0, 0, 0, 0], "Error": 1.5, "Adjustment": 0, "Height": 1.0e-5})
}

fn node_coordinate(node: &NodeRow) -> Value {
    let stored = (node.coordinate.as_ref()).and_then(|stored| serde_json::from_str(&stored.json).ok());
    json!({"Node": node.node, "Segment": "", "Coord": stored.unwrap_or_else(origin)})
}

/// Returns the index at which a node's coordinate was last set, or 0.
fn coordinate_index(node: &Arc<NodeRow>) -> u64 {
    node.coordinate.as_ref().map_or(0, |stored| stored.modify_index)
}

/// Returns the index of the last change to any node or coordinate.
fn list_index(state: &State) -> u64 {
    (state.nodes().map(coordinate_index)).fold(state.scope_index(WatchScope::Nodes).0, u64::max)
}

/// Handles `PUT /v1/coordinate/update`.
pub(crate) async fn update(mut ctx: RequestContext) -> Result<Reply, ApiError> {
    let body = ctx.body(BODY_MAX_BYTES).await?;
    let body = go_json::parse(&body).map_err(|cause| ApiError::decode(&cause))?;
    let (node, coordinate) = decode_update(body).map_err(|cause| ApiError::decode(&cause))?;
    ctx.reject_enterprise_params()?;
    let permit = catalog_acl::authorize_node(&ctx, &node, "")?;
    let dimensions = coordinate["Vec"].as_array().map_or(0, Vec::len);
    if dimensions != DIMENSIONS {
        return Err(ApiError::internal("incompatible coordinate"));
    }
    let json = coordinate.to_string();
    let command = Command::CoordinateSet(CoordinateSet { node, json });
    // As in Consul, the coordinate of an unknown node is dropped without an error.
    ctx.api.node.propose_if(&permit, command, false).await??;
    Ok(Reply::empty_json())
}

/// Decodes the body of a coordinate update. Returns the node name and the coordinate, as the JSON that reads
/// will return.
fn decode_update(body: Value) -> Result<(String, Value), String> {
    let mut entry = Object::new(body, "CoordinateUpdateRequest")?;
    let node = entry.string("Node")?;
    let mut coordinate = Object::new(entry.take("Coord").unwrap_or_default(), "Coord")?;
    let numbers = match coordinate.take("Vec").unwrap_or_default() {
        Value::Array(numbers) if numbers.iter().all(Value::is_number) => numbers,
        Value::Null => Vec::new(),
        other => return Err(go_json::type_error(&other, "Vec", "[]float64").into()),
    };
    let mut number = |name| match coordinate.take(name) {
        None => Ok(Value::from(0)),
        Some(number) if number.is_number() => Ok(number),
        Some(other) => Err(go_json::type_error(&other, name, "float64")),
    };
    let (error, adjustment, height) = (number("Error")?, number("Adjustment")?, number("Height")?);
    coordinate.finish()?;
    entry.skip(&["Segment", "Datacenter", "Token"]);
    entry.finish()?;
    let normalized = json!({"Vec": numbers, "Error": error, "Adjustment": adjustment, "Height": height});
    Ok((node, normalized))
}

/// Handles `GET /v1/coordinate/datacenters`. This server is at the origin of the coordinate system. Each server of another
/// datacenter has the measured round-trip time as its `Height`, so only distances from this datacenter are meaningful.
pub(crate) async fn datacenters(ctx: RequestContext) -> Result<Reply, ApiError> {
    let (identity, members) = (ctx.api.node.identity(), ctx.api.node.wan_members());
    // This endpoint needs no permission, so it must not return the coordinate that a client has stored.
    let node = json!({"Node": identity.node, "Segment": "", "Coord": origin()});
    let own = json!({"Datacenter": identity.datacenter, "AreaID": "wan", "Coordinates": [node]});
    let others = ctx.api.node.datacenters();
    let others = others.iter().filter_map(|other| {
        let mut coordinate = origin();
        coordinate["Height"] = other.link().round_trip?.as_secs_f64().into();
        let servers = members.iter().filter(|member| member.datacenter == **other.name() && !member.server.has_left);
        let servers = servers.map(|member| {
            json!({"Node": format!("{}.{}", member.server.name, member.datacenter), "Segment": "", "Coord": coordinate})
        });
        Some(json!({"Datacenter": **other.name(), "AreaID": "wan", "Coordinates": servers.collect::<Vec<_>>()}))
    });
    Ok(Reply::json(
        &std::iter::once(own).chain(others).collect::<Vec<_>>(),
    ))
}

/// Handles `GET /v1/coordinate/nodes`.
pub(crate) async fn nodes(ctx: RequestContext) -> Result<Reply, ApiError> {
    let options = ctx.read_options()?;
    let view = FnView {
        index: list_index,
        render: |state: &Arc<State>| {
            let (state, reader) = (Arc::clone(state), ctx.authz().clone());
            json_list_encoder::json_array(async move |mut out: ListWriter| {
                for node in state.nodes() {
                    if reader.can_read(Resource::Node(&node.node)) {
                        let write = |text: &mut _| json::push(text, &node_coordinate(node));
                        out.reusable_entry((&node.node, coordinate_index(node)), write)
                            .await;
                    } else {
                        out.skip_row().await;
                    }
                }
                out
            })
        },
    };
    let view = view.shared(|state| Sharing::new(ReadScope::Catalog, list_index(state)));
    blocking_query::read(&ctx, options, &[Topic::Row(WatchScope::Nodes, b"")], &view).await
}

/// Handles `GET /v1/coordinate/node/:node`. Responds with 404 for an unknown node.
pub(crate) async fn node(ctx: RequestContext) -> Result<Reply, ApiError> {
    let name = ctx.param_text();
    let options = ctx.read_options()?;
    ctx.authorize(Resource::Node(&name), Access::Read)
        .map_err(ApiError::with_failed_read_headers)?;
    // ACL rules are case-sensitive but node names are not, so the stored name needs its own check.
    if !ctx
        .api
        .node
        .view()
        .node(&name)
        .is_some_and(|node| can_read(&ctx, &node.node))
    {
        return Ok(Reply::empty(StatusCode::NOT_FOUND));
    }
    let view = FnView {
        index: |state: &State| {
            state
                .node_index(&name)
                .0
                .max(state.node(&name).map_or(0, coordinate_index))
        },
        render: |state: &Arc<State>| {
            let node = state.node(&name).filter(|node| can_read(&ctx, &node.node));
            Reply::json(
                &node
                    .map(|node| node_coordinate(node))
                    .into_iter()
                    .collect::<Vec<_>>(),
            )
        },
    };
    blocking_query::read(
        &ctx,
        options,
        &[Topic::Row(WatchScope::Node, name.to_lowercase().as_bytes())],
        &view,
    )
    .await
}

fn can_read(ctx: &RequestContext, node: &str) -> bool {
    ctx.authz().can_read(Resource::Node(node))
}
