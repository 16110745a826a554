//! Handlers for `/v1/acl/policy`.

use bytes::Bytes;
use lictor_acl::Policy as Rules;
use lictor_proto::v1::{AclPolicyRow, acl_delete, acl_set};
use lictor_state::{Area, State};
use serde::Serialize;
use serde_json::{Value, json};

use super::{
    MANAGEMENT, READ_ONLY, body, check_given_id, check_on, delete, hash, makes, may_write, new_id, parse_id,
    read, set, show_id,
};
use crate::answer::error::ApiError;
use crate::answer::reply::Reply;
use crate::request::ctx::{Ctx, Verb};

const WHAT: &str = "Policy";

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
    /// If the policy has no datacenters, this is `null` in lists and omitted elsewhere.
    #[serde(skip_serializing_if = "Option::is_none")]
    datacenters: Option<Value>,
    hash: String,
    create_index: u64,
    modify_index: u64,
}

pub(super) fn show(row: &AclPolicyRow, with_rules: bool) -> Policy {
    let datacenters = Some(json!(row.datacenters)).filter(|_| !row.datacenters.is_empty());
    Policy {
        id: show_id(&row.id),
        name: row.name.clone(),
        description: row.description.clone(),
        rules: with_rules.then(|| row.rules.clone()),
        datacenters: datacenters.or((!with_rules).then_some(Value::Null)),
        hash: hash(&(&row.name, &row.description, &row.rules, &row.datacenters)),
        create_index: row.create_index,
        modify_index: row.modify_index,
    }
}

/// Handles `GET /v1/acl/policies`.
pub(crate) async fn policies(ctx: Ctx) -> Result<Reply, ApiError> {
    check_on(&ctx)?;
    let all = |state: &State| {
        let rows = state.acl_policies().map(|row| show(row, false));
        Some(rows.collect::<Vec<_>>())
    };
    read(&ctx, Area::AclPolicies, not_found, all).await
}

fn not_found() -> ApiError {
    ApiError::not_found("Requested policy does not exist: ACL not found")
}

/// Handles `PUT /v1/acl/policy`: creates a policy.
pub(crate) async fn create_policy(ctx: Ctx) -> Result<Reply, ApiError> {
    check_on(&ctx)?;
    write(ctx, None).await
}

/// Handles `/v1/acl/policy/:id`: reads, updates or deletes a policy.
pub(crate) async fn policy(ctx: Ctx) -> Result<Reply, ApiError> {
    check_on(&ctx)?;
    let text = ctx.param_text().into_owned();
    if text.is_empty() {
        return Err(ApiError::bad_request("Missing policy ID"));
    }
    let id = parse_id(&text, "policy")?;
    match ctx.verb {
        Verb::Get => {
            let find = |state: &State| state.acl_policy(&id).map(|row| show(row, true));
            read(&ctx, Area::AclPolicies, not_found, find).await
        }
        Verb::Delete => {
            may_write(&ctx)?;
            if let Some(name) = built_in(&id) {
                let text = format!("Delete operation not permitted on the builtin {name} policy");
                return Err(ApiError::internal(text));
            }
            if delete(&ctx, acl_delete::Row::Policy(id)).await? {
                Ok(Reply::bool(true))
            } else {
                Err(ApiError::not_found("Cannot find policy to delete"))
            }
        }
        _ => write(ctx, Some(id)).await,
    }
}

/// Handles `GET /v1/acl/policy/name/:name`.
pub(crate) async fn policy_by_name(ctx: Ctx) -> Result<Reply, ApiError> {
    check_on(&ctx)?;
    let name = ctx.param_text().into_owned();
    if name.is_empty() {
        return Err(ApiError::bad_request("Missing policy Name"));
    }
    let find = |state: &State| state.acl_policy_named(&name).map(|row| show(row, true));
    read(&ctx, Area::AclPolicies, not_found, find).await
}

fn built_in(id: &[u8]) -> Option<&'static str> {
    match id {
        _ if id == MANAGEMENT => Some("global-management"),
        _ if id == READ_ONLY => Some("global-read-only"),
        _ => None,
    }
}

async fn write(mut ctx: Ctx, id: Option<Bytes>) -> Result<Reply, ApiError> {
    let mut given = body(&mut ctx, WHAT).await?;
    let undecoded = |why: lictor_agent::decode::DecodeError| super::undecoded(WHAT, &why);
    let given_id = given.text("ID").map_err(undecoded)?;
    let row = AclPolicyRow {
        id: id.clone().unwrap_or_else(new_id),
        name: given.text("Name").map_err(undecoded)?,
        description: given.text("Description").map_err(undecoded)?,
        rules: given.text("Rules").map_err(undecoded)?,
        datacenters: given.texts("Datacenters").map_err(undecoded)?.unwrap_or_default(),
        ..AclPolicyRow::default()
    };
    given.skip(&["Hash", "CreateIndex", "ModifyIndex", "Namespace", "Partition"]);
    given.finish().map_err(undecoded)?;
    check_given_id(WHAT, id.as_ref(), &given_id)?;
    may_write(&ctx)?;
    let is_new = makes(&ctx, id.as_ref(), |id| {
        ctx.shared.node.view().acl_policy(id).is_some()
    });
    check(&ctx, &row, is_new)?;
    let row_id = row.id.clone();
    set(&ctx, acl_set::Row::Policy(row), is_new).await?;
    let view = ctx.shared.node.view();
    let written = view.acl_policy(&row_id);
    let written = written
        .ok_or_else(|| ApiError::internal("the policy was deleted immediately after it was written"))?;
    Ok(Reply::json(&show(written, true)))
}

fn check(ctx: &Ctx, row: &AclPolicyRow, is_new: bool) -> Result<(), ApiError> {
    let refused = |text: String| Err(ApiError::internal(text));
    if row.name.is_empty() {
        return refused("Invalid Policy: no Name is set".to_owned());
    }
    if !is_name(&row.name) {
        return refused(
            "Invalid Policy: invalid Name. Only alphanumeric characters, a single '/', '-' and '_' are allowed".to_owned(),
        );
    }
    let view = ctx.shared.node.view();
    let old = view.acl_policy(&row.id);
    if !is_new && old.is_none() {
        return refused(format!("cannot find policy {}", show_id(&row.id)));
    }
    if let (Some(name), Some(old)) = (built_in(&row.id), old) {
        if old.rules != row.rules {
            return refused(format!(
                "Changing the Rules for the builtin {name} policy is not permitted"
            ));
        }
        if old.datacenters != row.datacenters {
            return refused(format!(
                "Changing the Datacenters of the builtin {name} policy is not permitted"
            ));
        }
    }
    let known = view.acl_policy_named(&row.name);
    if known.is_some_and(|other| other.id != row.id) {
        return refused(format!(
            "Invalid Policy: A Policy with Name {:?} already exists",
            row.name
        ));
    }
    Rules::parse(&row.rules)
        .map(drop)
        .map_err(|why| ApiError::internal(why.to_string()))
}

/// Returns whether `name` is a valid policy name: up to 128 letters, digits, `-` and `_`, with at most one
/// `/` that is not the first character.
pub(super) fn is_name(name: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    let (first, rest) = name.split_once('/').unwrap_or((name, ""));
    name.len() <= 128 && !first.is_empty() && first.chars().chain(rest.chars()).all(is_plain)
}
