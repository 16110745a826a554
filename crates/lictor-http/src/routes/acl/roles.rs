//! Handlers for `/v1/acl/role`.

use bytes::Bytes;
use lictor_auth::is_valid_role_name;
use lictor_proto::go_json::Object;
use lictor_proto::v1::{AclRoleRow, acl_delete, acl_set};
use lictor_state::{State, WatchScope};
use serde::Serialize;

use super::object_kind::ObjectKind;
use super::{
    Attachments, Link, NodeIdentity, ServiceIdentity, TemplatedPolicy, authorize_write, check_body_id,
    check_enabled, format_id, hash, is_create, new_id, parse_id, resolve, to_links, to_node_identities,
    to_service_identities, to_templated_policies, write_in_primary,
};
use crate::request::context::{RequestContext, Verb};
use crate::response::error::ApiError;
use crate::response::reply::Reply;

const KIND: ObjectKind = ObjectKind {
    type_name: "Role",
    noun: "role",
    scope: WatchScope::AclPolicies,
    not_found: "Requested role does not exist: ACL not found",
};

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Role {
    #[serde(rename = "ID")]
    id: String,
    name: String,
    description: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    policies: Vec<Link>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    service_identities: Vec<ServiceIdentity>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    node_identities: Vec<NodeIdentity>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    templated_policies: Vec<TemplatedPolicy>,
    hash: String,
    create_index: u64,
    modify_index: u64,
}

pub(super) fn to_response(state: &State, row: &AclRoleRow) -> Role {
    Role {
        id: format_id(&row.id),
        name: row.name.clone(),
        description: row.description.clone(),
        policies: to_links(&row.policies, |id| Some(&state.acl_policy(id)?.name)),
        service_identities: to_service_identities(&row.service_identities),
        node_identities: to_node_identities(&row.node_identities),
        templated_policies: to_templated_policies(&row.templates),
        hash: hash(&AclRoleRow {
            create_index: 0,
            modify_index: 0,
            ..row.clone()
        }),
        create_index: row.create_index,
        modify_index: row.modify_index,
    }
}

/// Handles `GET /v1/acl/roles`: lists all roles, or those linked to the policy in `?policy`.
pub(crate) async fn roles(ctx: RequestContext) -> Result<Reply, ApiError> {
    check_enabled(&ctx)?;
    let policy = ctx.query().text("policy").filter(|text| !text.is_empty());
    let policy = policy.map(|text| parse_id(&text, "policy")).transpose()?;
    let all = |state: &State| {
        let has = |row: &AclRoleRow| policy.as_ref().is_none_or(|id| row.policies.contains(id));
        let rows = state.acl_roles().filter(|row| has(row));
        Some(rows.map(|row| to_response(state, row)).collect::<Vec<_>>())
    };
    KIND.read(&ctx, all).await
}

/// Handles `PUT /v1/acl/role`: creates a role.
pub(crate) async fn create_role(mut ctx: RequestContext) -> Result<Reply, ApiError> {
    check_enabled(&ctx)?;
    if let Some(reply) = write_in_primary(&mut ctx).await? {
        return Ok(reply);
    }
    write(ctx, None).await
}

/// Handles `/v1/acl/role/:id`: reads, updates or deletes a role.
pub(crate) async fn role(mut ctx: RequestContext) -> Result<Reply, ApiError> {
    check_enabled(&ctx)?;
    let id = parse_id(&ctx.required_param("Missing role ID")?, KIND.noun)?;
    if let Some(reply) = write_in_primary(&mut ctx).await? {
        return Ok(reply);
    }
    match ctx.verb {
        Verb::Get => {
            let find = |state: &State| state.acl_role(&id).map(|row| to_response(state, row));
            KIND.read(&ctx, find).await
        }
        Verb::Delete => {
            let permit = authorize_write(&ctx)?;
            KIND.delete_existing(&ctx, &permit, acl_delete::Row::Role(id))
                .await
        }
        _ => write(ctx, Some(id)).await,
    }
}

/// Handles `GET /v1/acl/role/name/:name`.
pub(crate) async fn role_by_name(ctx: RequestContext) -> Result<Reply, ApiError> {
    check_enabled(&ctx)?;
    let name = ctx.required_param("Missing role Name")?;
    let find = |state: &State| state.acl_role_by_name(&name).map(|row| to_response(state, row));
    KIND.read(&ctx, find).await
}

async fn write(mut ctx: RequestContext, id: Option<Bytes>) -> Result<Reply, ApiError> {
    let take_fields = |object: &mut Object| {
        let body_id = object.string("ID")?;
        let (name, description) = (object.string("Name")?, object.string("Description")?);
        let attachments = Attachments::read(object)?;
        object.skip(&["Hash"]);
        Ok((body_id, name, description, attachments))
    };
    let (body_id, name, description, attachments) = KIND.decode(&mut ctx, take_fields).await?;
    check_body_id(KIND.type_name, id.as_ref(), &body_id)?;
    let permit = authorize_write(&ctx)?;
    let reject = |text: String| Err(ApiError::internal(text));
    if name.is_empty() {
        return reject("Invalid Role: no Name is set".to_owned());
    }
    if !is_valid_role_name(&name) {
        return reject(
            "Invalid Role: invalid Name. Only alphanumeric characters, '-' and '_' are allowed".to_owned(),
        );
    }
    let view = ctx.api.node.view();
    let is_new = is_create(&ctx, id.as_ref(), |id| view.acl_role(id).is_some());
    if let Some(id) = id.as_ref().filter(|id| !is_new && view.acl_role(id).is_none()) {
        return reject(format!("cannot find role {}", format_id(id)));
    }
    // An unknown policy ID is rejected when the command is applied, with Consul's text for roles.
    let policies = resolve(
        &attachments.policies,
        "policy",
        |id| Some(Bytes::copy_from_slice(id)),
        |name| Some(&view.acl_policy_by_name(name)?.id),
    )?;
    attachments.check(KIND.type_name)?;
    let row = AclRoleRow {
        id: id.clone().unwrap_or_else(new_id),
        name,
        description,
        policies,
        service_identities: attachments.services,
        node_identities: attachments.nodes,
        templates: attachments.templated_policies,
        ..AclRoleRow::default()
    };
    drop(view);
    let row_id = row.id.clone();
    let find = |state: &State| state.acl_role(&row_id).map(|row| to_response(state, row));
    KIND.store(&ctx, &permit, acl_set::Row::Role(row), is_new, find)
        .await
}
