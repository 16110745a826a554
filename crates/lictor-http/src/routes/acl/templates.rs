//! Handlers for `/v1/acl/templated-policy`: built-in policies that are parameterized by a service or node
//! name.

use std::collections::BTreeMap;

use lictor_acl::Template;
use lictor_agent::decode::DecodeError;
use serde::Serialize;
use serde_json::{Value, json};
use uuid::Uuid;

use super::{body, check_on, hash, is_identity};
use crate::answer::error::ApiError;
use crate::answer::reply::Reply;
use crate::request::acl::{Access, Resource};
use crate::request::ctx::Ctx;

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct TemplatedPolicy {
    template_name: &'static str,
    schema: String,
    template: String,
    description: &'static str,
}

fn show(template: Template) -> TemplatedPolicy {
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

fn may_read(ctx: &Ctx) -> Result<(), ApiError> {
    check_on(ctx)?;
    ctx.check_datacenter()?;
    ctx.authorize(Resource::Acl, Access::Read)
}

fn named(name: &str) -> Result<Template, ApiError> {
    let template = Template::named(name);
    template.ok_or_else(|| ApiError::bad_request(format!("Invalid templated policy Name: {name}")))
}

/// Handles `GET /v1/acl/templated-policies`: returns all templates, keyed by name.
pub(crate) async fn templates(ctx: Ctx) -> Result<Reply, ApiError> {
    may_read(&ctx)?;
    let all: BTreeMap<_, _> = Template::ALL
        .map(|template| (template.name(), show(template)))
        .into();
    Ok(Reply::json(&all))
}

/// Handles `GET /v1/acl/templated-policy/name/:name`.
pub(crate) async fn template(ctx: Ctx) -> Result<Reply, ApiError> {
    may_read(&ctx)?;
    Ok(Reply::json(&show(named(&ctx.param_text())?)))
}

/// Handles `POST /v1/acl/templated-policy/preview/:name`: renders the template with the variables in the
/// body.
pub(crate) async fn preview(mut ctx: Ctx) -> Result<Reply, ApiError> {
    check_on(&ctx)?;
    let undecoded = |why: DecodeError| super::undecoded("TemplatedPolicy", &why);
    let mut variables = body(&mut ctx, "TemplatedPolicy").await?;
    let name = variables.text("Name").map_err(undecoded)?;
    variables.finish().map_err(undecoded)?;
    may_read(&ctx)?;
    let template = named(&ctx.param_text())?;
    if template.needs_name() && !is_identity(&name) {
        return Err(ApiError::bad_request(format!(
            "validation error for templated policy: {:?} requires the Name variable, which may \
             contain only lowercase letters, digits, '-' and '_'",
            template.name()
        )));
    }
    Ok(Reply::json(&policy(template, &name)))
}

/// Renders `template` for `name` as a synthetic policy.
pub(super) fn policy(template: Template, name: &str) -> Value {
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
