//! ACL checks for catalog writes. Overwriting a row requires write permission on both the new row and the row
//! that it replaces.

use crate::request::acl::{Permit, Resource};
use crate::request::context::RequestContext;
use crate::response::error::ApiError;

/// Authorizes writing a node. If another node has the same `id`, the write replaces that node and needs
/// permission on it too.
pub(super) fn authorize_node(ctx: &RequestContext, name: &str, id: &str) -> Result<Permit, ApiError> {
    let view = ctx.api.node.view();
    let authorize = |name| ctx.permit(Resource::Node(name));
    // ACL rules are case-sensitive but node names are not, so authorize against the name as the catalog
    // spells it.
    let permit = authorize(view.node(name).map_or(name, |existing| &existing.node))?;
    match view.node_by_id(id).filter(|_| !id.is_empty()) {
        Some(other) => Ok(permit.and(authorize(&other.node)?)),
        None => Ok(permit),
    }
}

/// Authorizes writing a service instance, including any existing instance with the same ID.
pub(super) fn authorize_service(
    ctx: &RequestContext,
    node: &str,
    id: &str,
    name: &str,
) -> Result<Permit, ApiError> {
    let view = ctx.api.node.view();
    let authorize = |name| ctx.permit(Resource::Service(name));
    let permit = authorize(name)?;
    match view.service(node, id) {
        Some(existing) => Ok(permit.and(authorize(&existing.service)?)),
        None => Ok(permit),
    }
}

/// Authorizes writing a service check or, if `service` is empty, a node check. A service check with an ID that
/// is reserved for the node or for another service also needs permission on the node.
pub(super) fn authorize_check(
    ctx: &RequestContext,
    node: &str,
    id: &str,
    service_id: &str,
    service: &str,
) -> Result<Permit, ApiError> {
    let view = ctx.api.node.view();
    let authorize = |service: &str| match service {
        "" => self::authorize_node(ctx, node, ""),
        service => ctx.permit(Resource::Service(service)),
    };
    let mut permit = authorize(service)?;
    if lictor_agent::is_reserved_for_others(id, service_id) {
        permit = permit.and(authorize_node(ctx, node, "")?);
    }
    match view.check(node, id) {
        Some(existing) => Ok(permit.and(authorize(&existing.service_name)?)),
        None => Ok(permit),
    }
}
