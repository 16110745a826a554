//! Handlers for `/v1/acl/role`.

use bytes::Bytes;
use lictor_agent::decode::DecodeError;
use lictor_proto::v1::{AclRoleRow, acl_delete, acl_set};
use lictor_state::{Area, State};
use serde::Serialize;

use super::{
    Given, Link, NodeIdentity, ServiceIdentity, TemplatedPolicy, body, check_given_id, check_on, delete,
    hash, makes, may_write, new_id, parse_id, read, resolve, set, show_id, show_links, show_nodes,
    show_services, show_templates,
};
use crate::answer::error::ApiError;
use crate::answer::reply::Reply;
use crate::request::ctx::{Ctx, Verb};

const WHAT: &str = "Role";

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

pub(super) fn show(state: &State, row: &AclRoleRow) -> Role {
    Role {
        id: show_id(&row.id),
        name: row.name.clone(),
        description: row.description.clone(),
        policies: show_links(&row.policies, |id| Some(&state.acl_policy(id)?.name)),
        service_identities: show_services(&row.service_identities),
        node_identities: show_nodes(&row.node_identities),
        templated_policies: show_templates(&row.templates),
        hash: hash(&AclRoleRow {
            create_index: 0,
            modify_index: 0,
            ..row.clone()
        }),
        create_index: row.create_index,
        modify_index: row.modify_index,
    }
}

fn not_found() -> ApiError {
    ApiError::not_found("Requested role does not exist: ACL not found")
}

/// Handles `GET /v1/acl/roles`: lists all roles, or those linked to the policy in `?policy`.
pub(crate) async fn roles(ctx: Ctx) -> Result<Reply, ApiError> {
    check_on(&ctx)?;
    let policy = ctx.query().text("policy").filter(|text| !text.is_empty());
    let policy = policy.map(|text| parse_id(&text, "policy")).transpose()?;
    let all = |state: &State| {
        let has = |row: &AclRoleRow| policy.as_ref().is_none_or(|id| row.policies.contains(id));
        let rows = state.acl_roles().filter(|row| has(row));
        Some(rows.map(|row| show(state, row)).collect::<Vec<_>>())
    };
    read(&ctx, Area::AclPolicies, not_found, all).await
}

/// Handles `PUT /v1/acl/role`: creates a role.
pub(crate) async fn create_role(ctx: Ctx) -> Result<Reply, ApiError> {
    check_on(&ctx)?;
    write(ctx, None).await
}

/// Handles `/v1/acl/role/:id`: reads, updates or deletes a role.
pub(crate) async fn role(ctx: Ctx) -> Result<Reply, ApiError> {
    check_on(&ctx)?;
    let text = ctx.param_text().into_owned();
    if text.is_empty() {
        return Err(ApiError::bad_request("Missing role ID"));
    }
    let id = parse_id(&text, "role")?;
    match ctx.verb {
        Verb::Get => {
            let find = |state: &State| state.acl_role(&id).map(|row| show(state, row));
            read(&ctx, Area::AclPolicies, not_found, find).await
        }
        Verb::Delete => {
            may_write(&ctx)?;
            if delete(&ctx, acl_delete::Row::Role(id)).await? {
                Ok(Reply::bool(true))
            } else {
                Err(ApiError::not_found("Cannot find role to delete"))
            }
        }
        _ => write(ctx, Some(id)).await,
    }
}

/// Handles `GET /v1/acl/role/name/:name`.
pub(crate) async fn role_by_name(ctx: Ctx) -> Result<Reply, ApiError> {
    check_on(&ctx)?;
    let name = ctx.param_text().into_owned();
    if name.is_empty() {
        return Err(ApiError::bad_request("Missing role Name"));
    }
    let find = |state: &State| state.acl_role_named(&name).map(|row| show(state, row));
    read(&ctx, Area::AclPolicies, not_found, find).await
}

async fn write(mut ctx: Ctx, id: Option<Bytes>) -> Result<Reply, ApiError> {
    let undecoded = |why: DecodeError| super::undecoded(WHAT, &why);
    let mut from = body(&mut ctx, WHAT).await?;
    let given_id = from.text("ID").map_err(undecoded)?;
    let (name, description) = (
        from.text("Name").map_err(undecoded)?,
        from.text("Description").map_err(undecoded)?,
    );
    let given = Given::read(&mut from).map_err(undecoded)?;
    from.skip(&["Hash", "CreateIndex", "ModifyIndex", "Namespace", "Partition"]);
    from.finish().map_err(undecoded)?;
    check_given_id(WHAT, id.as_ref(), &given_id)?;
    may_write(&ctx)?;
    let refused = |text: String| Err(ApiError::internal(text));
    if name.is_empty() {
        return refused("Invalid Role: no Name is set".to_owned());
    }
    if !is_name(&name) {
        return refused(
            "Invalid Role: invalid Name. Only alphanumeric characters, '-' and '_' are allowed".to_owned(),
        );
    }
    given.check(WHAT)?;
    let view = ctx.shared.node.view();
    let is_new = makes(&ctx, id.as_ref(), |id| view.acl_role(id).is_some());
    if let Some(id) = id.as_ref().filter(|id| !is_new && view.acl_role(id).is_none()) {
        return refused(format!("cannot find role {}", show_id(id)));
    }
    let row = AclRoleRow {
        id: id.clone().unwrap_or_else(new_id),
        name,
        description,
        policies: resolve(
            &given.policies,
            "policy",
            |id| Some(&view.acl_policy(id)?.id),
            |name| Some(&view.acl_policy_named(name)?.id),
        )?,
        service_identities: given.services,
        node_identities: given.nodes,
        templates: given.templates,
        ..AclRoleRow::default()
    };
    drop(view);
    let row_id = row.id.clone();
    set(&ctx, acl_set::Row::Role(row), is_new).await?;
    let view = ctx.shared.node.view();
    let written = view.acl_role(&row_id);
    let written =
        written.ok_or_else(|| ApiError::internal("the role was deleted immediately after it was written"))?;
    Ok(Reply::json(&show(&view, written)))
}

/// Returns whether `name` is a valid role name: 1 to 256 letters, digits, `-` and `_`.
pub(super) fn is_name(name: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    (1..=256).contains(&name.len()) && name.chars().all(is_plain)
}
