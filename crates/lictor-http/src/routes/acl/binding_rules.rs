//! Handlers for `/v1/acl/binding-rule`. Binding rules map the identity verified by an auth method to
//! permissions.

use bytes::Bytes;
use lictor_auth::Authenticator;
use lictor_proto::go_json::Object;
use lictor_proto::v1::{AclBindingRuleRow, acl_delete, acl_set};
use lictor_state::{State, WatchScope};
use serde::Serialize;

use super::object_kind::ObjectKind;
use super::{
    TemplateVariables, authorize_write, check_enabled, delete, format_id, is_create, new_id, parse_id,
};
use crate::request::context::{RequestContext, Verb};
use crate::response::error::ApiError;
use crate::response::reply::Reply;

const KIND: ObjectKind = ObjectKind {
    type_name: "BindingRule",
    noun: "binding rule",
    scope: WatchScope::AclMethods,
    not_found: "",
};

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
    KIND.read(&ctx, all).await
}

/// Handles `PUT /v1/acl/binding-rule`: creates a binding rule.
pub(crate) async fn create_binding_rule(ctx: RequestContext) -> Result<Reply, ApiError> {
    check_enabled(&ctx)?;
    write(ctx, None).await
}

/// Handles `/v1/acl/binding-rule/:id`: reads, updates or deletes a binding rule.
pub(crate) async fn binding_rule(ctx: RequestContext) -> Result<Reply, ApiError> {
    check_enabled(&ctx)?;
    let id = parse_id(&ctx.required_param("Missing binding rule ID")?, KIND.noun)?;
    match ctx.verb {
        Verb::Get => {
            let find = |state: &State| state.acl_binding_rule(&id).map(|row| to_response(row));
            KIND.read(&ctx, find).await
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
    let take_fields = |object: &mut Object| {
        let body_id = object.string("ID")?;
        let vars = object.take("BindVars").unwrap_or_default();
        let mut vars = Object::new(vars, "BindVars")?;
        let row = AclBindingRuleRow {
            id: id.clone().unwrap_or_else(new_id),
            description: object.string("Description")?,
            auth_method: object.string("AuthMethod")?,
            selector: object.string("Selector")?,
            bind_type: object.string("BindType")?,
            bind_name: object.string("BindName")?,
            bind_vars_name: vars.string("Name")?,
            ..AclBindingRuleRow::default()
        };
        vars.finish()?;
        Ok((body_id, row))
    };
    let (body_id, mut row) = KIND.decode(&mut ctx, take_fields).await?;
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
    let find = |state: &State| state.acl_binding_rule(&row_id).map(|row| to_response(row));
    KIND.store(&ctx, &permit, acl_set::Row::BindingRule(row), is_new, find)
        .await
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
