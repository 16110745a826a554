//! Handlers for `/v1/acl/binding-rule`. Binding rules map the identity verified by an auth method to
//! permissions.

use bytes::Bytes;
use lictor_auth::Authenticator;
use lictor_proto::go_json::{DecodeError, Object};
use lictor_proto::v1::{AclBindingRuleRow, acl_delete, acl_set};
use lictor_state::{State, WatchScope};
use serde::Serialize;

use super::{
    TemplateVariables, authorize_write, body, check_enabled, delete, format_id, is_create, new_id, parse_id,
    read, set,
};
use crate::request::context::{RequestContext, Verb};
use crate::response::error::ApiError;
use crate::response::reply::Reply;

const OBJECT_KIND: &str = "BindingRule";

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
    bind_vars: Option<TemplateVariables>,
    create_index: u64,
    modify_index: u64,
}

fn to_response(row: &AclBindingRuleRow) -> BindingRule {
    BindingRule {
        id: format_id(&row.id),
        description: row.description.clone(),
        auth_method: row.auth_method.clone(),
        selector: row.selector.clone(),
        bind_type: row.bind_type.clone(),
        bind_name: row.bind_name.clone(),
        bind_vars: TemplateVariables::from_name(&row.bind_vars_name),
        create_index: row.create_index,
        modify_index: row.modify_index,
    }
}

fn not_found() -> ApiError {
    ApiError::not_found("")
}

/// Handles `GET /v1/acl/binding-rules`: lists all binding rules, or those of the auth method in
/// `?authmethod`.
pub(crate) async fn list_binding_rules(ctx: RequestContext) -> Result<Reply, ApiError> {
    check_enabled(&ctx)?;
    let method = ctx.query().text("authmethod").filter(|name| !name.is_empty());
    let all = |state: &State| {
        let rows = match &method {
            Some(name) => state.acl_binding_rules_by_method(name),
            None => state.acl_binding_rules(),
        };
        Some(rows.map(|row| to_response(row)).collect::<Vec<_>>())
    };
    read(&ctx, WatchScope::AclMethods, not_found, all).await
}

/// Handles `PUT /v1/acl/binding-rule`: creates a binding rule.
pub(crate) async fn create_binding_rule(ctx: RequestContext) -> Result<Reply, ApiError> {
    check_enabled(&ctx)?;
    write(ctx, None).await
}

/// Handles `/v1/acl/binding-rule/:id`: reads, updates or deletes a binding rule.
pub(crate) async fn binding_rule(ctx: RequestContext) -> Result<Reply, ApiError> {
    check_enabled(&ctx)?;
    let text = ctx.required_param("Missing binding rule ID")?;
    let id = parse_id(&text, "binding rule")?;
    match ctx.verb {
        Verb::Get => {
            let find = |state: &State| state.acl_binding_rule(&id).map(|row| to_response(row));
            read(&ctx, WatchScope::AclMethods, not_found, find).await
        }
        Verb::Delete => {
            let permit = authorize_write(&ctx)?;
            delete(&ctx, &permit, acl_delete::Row::BindingRule(id)).await?;
            Ok(Reply::bool(true))
        }
        _ => write(ctx, Some(id)).await,
    }
}

async fn write(mut ctx: RequestContext, id: Option<Bytes>) -> Result<Reply, ApiError> {
    let bad_body = |cause: DecodeError| super::decode_error(OBJECT_KIND, &cause);
    let mut object = body(&mut ctx, OBJECT_KIND).await?;
    let body_id = object.string("ID").map_err(bad_body)?;
    let vars = object.take("BindVars").unwrap_or_default();
    let mut vars = Object::new(vars, "BindVars").map_err(bad_body)?;
    let mut row = AclBindingRuleRow {
        id: id.clone().unwrap_or_else(new_id),
        description: object.string("Description").map_err(bad_body)?,
        auth_method: object.string("AuthMethod").map_err(bad_body)?,
        selector: object.string("Selector").map_err(bad_body)?,
        bind_type: object.string("BindType").map_err(bad_body)?,
        bind_name: object.string("BindName").map_err(bad_body)?,
        bind_vars_name: vars.string("Name").map_err(bad_body)?,
        ..AclBindingRuleRow::default()
    };
    vars.finish().map_err(bad_body)?;
    object.skip(&["CreateIndex", "ModifyIndex", "Namespace", "Partition"]);
    object.finish().map_err(bad_body)?;
    if !body_id.is_empty() && id.as_ref().is_none_or(|id| body_id != format_id(id)) {
        return Err(ApiError::bad_request(
            "BindingRule ID in URL and payload do not match",
        ));
    }
    let permit = authorize_write(&ctx)?;
    let view = ctx.api.node.view();
    let is_new = is_create(&ctx, id.as_ref(), |id| view.acl_binding_rule(id).is_some());
    check(&view, &mut row, id.as_ref().filter(|_| !is_new)).map_err(ApiError::internal)?;
    drop(view);
    let row_id = row.id.clone();
    set(&ctx, &permit, acl_set::Row::BindingRule(row), is_new).await?;
    let view = ctx.api.node.view();
    let written = view.acl_binding_rule(&row_id);
    let written = written
        .ok_or_else(|| ApiError::internal("the binding rule was deleted immediately after it was written"))?;
    Ok(Reply::json(&to_response(written)))
}

fn check(state: &State, row: &mut AclBindingRuleRow, id: Option<&Bytes>) -> Result<(), String> {
    if let Some(id) = id {
        let old = state.acl_binding_rule(id);
        let old = old.ok_or_else(|| format!("cannot find binding rule {}", format_id(id)))?;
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
    let method = Authenticator::read(method).map_err(|error| error.to_string())?;
    method.check_rule(row).map_err(|error| error.to_string())
}
