//! Handlers for `/v1/acl/templated-policy`: built-in policies that are parameterized by a service or node
//! name.

use std::collections::BTreeMap;

use lictor_acl::Template;
use lictor_auth::is_valid_identity_name;
use lictor_proto::go_json::DecodeError;
use serde::Serialize;
use serde_json::{Value, json};
use uuid::Uuid;

use super::{body, check_enabled, hash};
use crate::request::acl::{Access, Resource};
use crate::request::context::RequestContext;
use crate::response::error::ApiError;
use crate::response::reply::Reply;

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct TemplatedPolicy {
    template_name: &'static str,
    schema: String,
    template: String,
    description: &'static str,
}

fn to_response(template: Template) -> TemplatedPolicy {
    // JSON Schema of the template's variables.
    let schema = json!({
        "type": "object",
        "properties": { "name": { "type": "string", "minLength": 1 } },
        "required": ["name"],
    });
    TemplatedPolicy {
        template_name: template.name(),
        schema: if template.needs_name() {
            schema.to_string()
        } else {
            String::new()
        },
        template: template.policy("{{.Name}}").to_string(),
        description: template.description(),
    }
}

fn authorize_read(ctx: &RequestContext) -> Result<(), ApiError> {
    check_enabled(ctx)?;
    ctx.authorize(Resource::Acl, Access::Read)
}

fn find_template(name: &str) -> Result<Template, ApiError> {
    let template = Template::from_name(name);
    template.ok_or_else(|| ApiError::bad_request(format!("Invalid templated policy Name: {name}")))
}

/// Handles `GET /v1/acl/templated-policies`: returns all templates, keyed by name.
pub(crate) async fn templates(ctx: RequestContext) -> Result<Reply, ApiError> {
    authorize_read(&ctx)?;
    let all: BTreeMap<_, _> = Template::ALL
        .map(|template| (template.name(), to_response(template)))
        .into();
    Ok(Reply::json(&all))
}

/// Handles `GET /v1/acl/templated-policy/name/:name`.
pub(crate) async fn template(ctx: RequestContext) -> Result<Reply, ApiError> {
    authorize_read(&ctx)?;
    Ok(Reply::json(&to_response(find_template(&ctx.param_text())?)))
}

/// Handles `POST /v1/acl/templated-policy/preview/:name`: renders the template with the variables in the
/// body.
pub(crate) async fn preview(mut ctx: RequestContext) -> Result<Reply, ApiError> {
    check_enabled(&ctx)?;
    let bad_body = |cause: DecodeError| super::decode_error("TemplatedPolicy", &cause);
    let mut variables = body(&mut ctx, "TemplatedPolicy").await?;
    let name = variables.string("Name").map_err(bad_body)?;
    variables.finish().map_err(bad_body)?;
    authorize_read(&ctx)?;
    let template = find_template(&ctx.param_text())?;
    if template.needs_name() && !is_valid_identity_name(&name) {
        return Err(ApiError::bad_request(format!(
            "validation error for templated policy: {:?} requires the Name variable, which may \
             contain only lowercase letters, digits, '-' and '_'",
            template.name()
        )));
    }
    Ok(Reply::json(&synthetic_policy(template, &name)))
}

/// Renders `template` for the service or node `name`, in the JSON form of a policy. The policy is not stored;
/// Consul calls it synthetic.
pub(super) fn synthetic_policy(template: Template, name: &str) -> Value {
    let rules = template.policy(name).to_string();
    // Derive the ID from the rules, so that equal rules get the same ID.
    let id = Uuid::from_slice(&lictor_proto::Sha256::digest(&rules)[..16]).unwrap_or_default();
    json!({
        "ID": id.to_string(),
        "Name": format!("synthetic-policy-{}", id.simple()),
        "Description": format!("synthetic policy generated from templated policy: {}", template.name()),
        "Hash": hash(&rules),
        "Rules": rules,
        "CreateIndex": 0,
        "ModifyIndex": 0,
    })
}
