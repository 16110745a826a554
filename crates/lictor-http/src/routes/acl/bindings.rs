//! Handlers for `/v1/acl/binding-rule`. Binding rules map the identity verified by an auth method to
//! permissions.

use bytes::Bytes;
use lictor_agent::decode::{DecodeError, Object};
use lictor_proto::v1::{AclBindingRuleRow, acl_delete, acl_set};
use lictor_state::{Area, State};
use serde::Serialize;

use super::login::Method;
use super::{Variables, body, check_on, delete, makes, may_write, new_id, parse_id, read, set, show_id};
use crate::answer::error::ApiError;
use crate::answer::reply::Reply;
use crate::request::ctx::{Ctx, Verb};

const WHAT: &str = "BindingRule";

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct BindingRule {
    #[serde(rename = "ID")]
    id: String,
    description: String,
    auth_method: String,
    selector: String,
    bind_type: String,
    bind_name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    bind_vars: Option<Variables>,
    create_index: u64,
    modify_index: u64,
}

fn show(row: &AclBindingRuleRow) -> BindingRule {
    BindingRule {
        id: show_id(&row.id),
        description: row.description.clone(),
        auth_method: row.auth_method.clone(),
        selector: row.selector.clone(),
        bind_type: row.bind_type.clone(),
        bind_name: row.bind_name.clone(),
        bind_vars: Variables::of(&row.bind_vars_name),
        create_index: row.create_index,
        modify_index: row.modify_index,
    }
}

fn not_found() -> ApiError {
    ApiError::not_found("")
}

/// Handles `GET /v1/acl/binding-rules`: lists all binding rules, or those of the auth method in
/// `?authmethod`.
pub(crate) async fn bindings(ctx: Ctx) -> Result<Reply, ApiError> {
    check_on(&ctx)?;
    let method = ctx.query().text("authmethod").filter(|name| !name.is_empty());
    let all = |state: &State| {
        let rows = match &method {
            Some(name) => state.acl_binding_rules_of(name),
            None => state.acl_binding_rules(),
        };
        Some(rows.map(|row| show(row)).collect::<Vec<_>>())
    };
    read(&ctx, Area::AclMethods, not_found, all).await
}

/// Handles `PUT /v1/acl/binding-rule`: creates a binding rule.
pub(crate) async fn create_binding(ctx: Ctx) -> Result<Reply, ApiError> {
    check_on(&ctx)?;
    write(ctx, None).await
}

/// Handles `/v1/acl/binding-rule/:id`: reads, updates or deletes a binding rule.
pub(crate) async fn binding(ctx: Ctx) -> Result<Reply, ApiError> {
    check_on(&ctx)?;
    let text = ctx.param_text().into_owned();
    if text.is_empty() {
        return Err(ApiError::bad_request("Missing binding rule ID"));
    }
    let id = parse_id(&text, "binding rule")?;
    match ctx.verb {
        Verb::Get => {
            let find = |state: &State| state.acl_binding_rule(&id).map(|row| show(row));
            read(&ctx, Area::AclMethods, not_found, find).await
        }
        Verb::Delete => {
            may_write(&ctx)?;
            delete(&ctx, acl_delete::Row::BindingRule(id)).await?;
            Ok(Reply::bool(true))
        }
        _ => write(ctx, Some(id)).await,
    }
}

async fn write(mut ctx: Ctx, id: Option<Bytes>) -> Result<Reply, ApiError> {
    let undecoded = |why: DecodeError| super::undecoded(WHAT, &why);
    let mut from = body(&mut ctx, WHAT).await?;
    let given_id = from.text("ID").map_err(undecoded)?;
    let vars = from.take("BindVars").unwrap_or_default();
    let mut vars = Object::new(vars, "BindVars").map_err(undecoded)?;
    let mut row = AclBindingRuleRow {
        id: id.clone().unwrap_or_else(new_id),
        description: from.text("Description").map_err(undecoded)?,
        auth_method: from.text("AuthMethod").map_err(undecoded)?,
        selector: from.text("Selector").map_err(undecoded)?,
        bind_type: from.text("BindType").map_err(undecoded)?,
        bind_name: from.text("BindName").map_err(undecoded)?,
        bind_vars_name: vars.text("Name").map_err(undecoded)?,
        ..AclBindingRuleRow::default()
    };
    vars.finish().map_err(undecoded)?;
    from.skip(&["CreateIndex", "ModifyIndex", "Namespace", "Partition"]);
    from.finish().map_err(undecoded)?;
    if !given_id.is_empty() && id.as_ref().is_none_or(|id| given_id != show_id(id)) {
        return Err(ApiError::bad_request(
            "BindingRule ID in URL and payload do not match",
        ));
    }
    may_write(&ctx)?;
    let view = ctx.shared.node.view();
    let is_new = makes(&ctx, id.as_ref(), |id| view.acl_binding_rule(id).is_some());
    check(&view, &mut row, id.as_ref().filter(|_| !is_new)).map_err(ApiError::internal)?;
    drop(view);
    let row_id = row.id.clone();
    set(&ctx, acl_set::Row::BindingRule(row), is_new).await?;
    let view = ctx.shared.node.view();
    let written = view.acl_binding_rule(&row_id);
    let written = written
        .ok_or_else(|| ApiError::internal("the binding rule was deleted immediately after it was written"))?;
    Ok(Reply::json(&show(written)))
}

fn check(state: &State, row: &mut AclBindingRuleRow, id: Option<&Bytes>) -> Result<(), String> {
    if let Some(id) = id {
        let old = state.acl_binding_rule(id);
        let old = old.ok_or_else(|| format!("cannot find binding rule {}", show_id(id)))?;
        if row.auth_method.is_empty() {
            row.auth_method.clone_from(&old.auth_method);
        } else if row.auth_method != old.auth_method {
            return Err("the AuthMethod field of an Binding Rule is immutable".to_owned());
        }
    }
    if row.auth_method.is_empty() {
        return Err("Invalid Binding Rule: no AuthMethod is set".to_owned());
    }
    let method = state.acl_auth_method(&row.auth_method);
    let method = method.ok_or_else(|| format!("cannot find auth method with name {:?}", row.auth_method))?;
    Method::read(method)?.check_rule(row)
}
