//! Handlers for `/v1/acl/policy`.

use bytes::Bytes;
use lictor_acl::Policy as Rules;
use lictor_auth::is_valid_policy_name;
use lictor_proto::builtin_acl::{MANAGEMENT_POLICY_ID, READ_ONLY_POLICY_ID};
use lictor_proto::go_json::Object;
use lictor_proto::v1::{AclPolicyRow, acl_delete, acl_set};
use lictor_state::{State, WatchScope};
use serde::Serialize;
use serde_json::{Value, json};

use super::object_kind::ObjectKind;
use super::{
    authorize_write, check_body_id, check_enabled, format_id, hash, is_create, new_id, parse_id,
    write_in_primary,
};
use crate::request::context::{RequestContext, Verb};
use crate::response::error::ApiError;
use crate::response::reply::Reply;

const KIND: ObjectKind = ObjectKind {
    type_name: "Policy",
    noun: "policy",
    scope: WatchScope::AclPolicies,
    not_found: "Requested policy does not exist: ACL not found",
};

/// A policy as returned by the API. Lists omit `Rules`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Policy {
    #[serde(rename = "ID")]
    id: String,
    name: String,
    description: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    rules: Option<String>,
    /// The datacenters to which the policy is restricted. If there are none, this is `null` in lists and
    /// omitted elsewhere.
    #[serde(skip_serializing_if = "Option::is_none")]
    datacenters: Option<Value>,
    hash: String,
    create_index: u64,
    modify_index: u64,
}

pub(super) fn to_response(row: &AclPolicyRow, with_rules: bool) -> Policy {
    let datacenters = Some(json!(row.datacenters)).filter(|_| !row.datacenters.is_empty());
    Policy {
        id: format_id(&row.id),
        name: row.name.clone(),
        description: row.description.clone(),
        rules: with_rules.then(|| row.rules.clone()),
        datacenters: datacenters.or((!with_rules).then_some(Value::Null)),
        hash: hash(&AclPolicyRow {
            name: row.name.clone(),
            description: row.description.clone(),
            rules: row.rules.clone(),
            datacenters: row.datacenters.clone(),
            ..AclPolicyRow::default()
        }),
        create_index: row.create_index,
        modify_index: row.modify_index,
    }
}

/// Handles `GET /v1/acl/policies`.
pub(crate) async fn policies(ctx: RequestContext) -> Result<Reply, ApiError> {
    check_enabled(&ctx)?;
    let all = |state: &State| {
        let rows = state.acl_policies().map(|row| to_response(row, false));
        Some(rows.collect::<Vec<_>>())
    };
    KIND.read(&ctx, all).await
}

/// Handles `PUT /v1/acl/policy`: creates a policy.
pub(crate) async fn create_policy(mut ctx: RequestContext) -> Result<Reply, ApiError> {
    check_enabled(&ctx)?;
    if let Some(reply) = write_in_primary(&mut ctx).await? {
        return Ok(reply);
    }
    write(ctx, None).await
}

/// Handles `/v1/acl/policy/:id`: reads, updates or deletes a policy.
pub(crate) async fn policy(mut ctx: RequestContext) -> Result<Reply, ApiError> {
    check_enabled(&ctx)?;
    let id = parse_id(&ctx.required_param("Missing policy ID")?, KIND.noun)?;
    if let Some(reply) = write_in_primary(&mut ctx).await? {
        return Ok(reply);
    }
    match ctx.verb {
        Verb::Get => {
            let find = |state: &State| state.acl_policy(&id).map(|row| to_response(row, true));
            KIND.read(&ctx, find).await
        }
        Verb::Delete => {
            let permit = authorize_write(&ctx)?;
            if let Some(name) = builtin_name(&id) {
                let text = format!("Delete operation not permitted on the builtin {name} policy");
                return Err(ApiError::internal(text));
            }
            KIND.delete_existing(&ctx, &permit, acl_delete::Row::Policy(id))
                .await
        }
        _ => write(ctx, Some(id)).await,
    }
}

/// Handles `GET /v1/acl/policy/name/:name`.
pub(crate) async fn policy_by_name(ctx: RequestContext) -> Result<Reply, ApiError> {
    check_enabled(&ctx)?;
    let name = ctx.required_param("Missing policy Name")?;
    let find = |state: &State| state.acl_policy_by_name(&name).map(|row| to_response(row, true));
    KIND.read(&ctx, find).await
}

fn builtin_name(id: &[u8]) -> Option<&'static str> {
    match id {
        _ if id == MANAGEMENT_POLICY_ID => Some("global-management"),
        _ if id == READ_ONLY_POLICY_ID => Some("global-read-only"),
        _ => None,
    }
}

async fn write(mut ctx: RequestContext, id: Option<Bytes>) -> Result<Reply, ApiError> {
    let take_fields = |object: &mut Object| {
        let body_id = object.string("ID")?;
        let row = AclPolicyRow {
            id: id.clone().unwrap_or_else(new_id),
            name: object.string("Name")?,
            description: object.string("Description")?,
            rules: object.string("Rules")?,
            datacenters: object.strings("Datacenters")?.unwrap_or_default(),
            ..AclPolicyRow::default()
        };
        object.skip(&["Hash"]);
        Ok((body_id, row))
    };
    let (body_id, row) = KIND.decode(&mut ctx, take_fields).await?;
    check_body_id(KIND.type_name, id.as_ref(), &body_id)?;
    let permit = authorize_write(&ctx)?;
    let is_new = is_create(&ctx, id.as_ref(), |id| {
        ctx.api.node.view().acl_policy(id).is_some()
    });
    check(&ctx, &row, is_new)?;
    let row_id = row.id.clone();
    let find = |state: &State| state.acl_policy(&row_id).map(|row| to_response(row, true));
    KIND.store(&ctx, &permit, acl_set::Row::Policy(row), is_new, find)
        .await
}

fn check(ctx: &RequestContext, row: &AclPolicyRow, is_new: bool) -> Result<(), ApiError> {
    let reject = |text: String| Err(ApiError::internal(text));
    if row.name.is_empty() {
        return reject("Invalid Policy: no Name is set".to_owned());
    }
    if !is_valid_policy_name(&row.name) {
        return reject(
            "Invalid Policy: invalid Name. Only alphanumeric characters, a single '/', '-' and '_' are allowed".to_owned(),
        );
    }
    let view = ctx.api.node.view();
    let old = view.acl_policy(&row.id);
    if !is_new && old.is_none() {
        return reject(format!("cannot find policy {}", format_id(&row.id)));
    }
    if let (Some(name), Some(old)) = (builtin_name(&row.id), old) {
        if old.rules != row.rules {
            return reject(format!(
                "Changing the Rules for the builtin {name} policy is not permitted"
            ));
        }
        if old.datacenters != row.datacenters {
            return reject(format!(
                "Changing the Datacenters of the builtin {name} policy is not permitted"
            ));
        }
    }
    let same_name = view.acl_policy_by_name(&row.name);
    if same_name.is_some_and(|other| other.id != row.id) {
        return reject(format!(
            "Invalid Policy: A Policy with Name {:?} already exists",
            row.name
        ));
    }
    Rules::parse(&row.rules)
        .map(drop)
        .map_err(|cause| ApiError::internal(cause.to_string()))
}
