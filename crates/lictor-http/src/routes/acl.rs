//! Handlers for `/v1/acl`: tokens, policies, roles, auth methods and binding rules. As in Consul, all of them
//! respond with 401 while ACLs are disabled.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use hyper::StatusCode;
use lictor_auth::is_valid_identity_name;
use lictor_node::Topic;
use lictor_proto::go_json::{self, DecodeError, Object};
use lictor_proto::v1::{AclDelete, AclIdentity, AclTemplate, acl_delete};
use lictor_proto::{Command, SessionId};
use lictor_state::{Outcome, State, WatchScope};
use serde::Serialize;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use uuid::Uuid;

use crate::request::acl::{Access, Permit, Resource};
use crate::request::context::{RequestContext, Verb};
use crate::request::primary_datacenter;
use crate::request::read_options::ReadOptions;
use crate::response::error::ApiError;
use crate::response::reply::Reply;
use crate::routes::blocking_query::{self, FnView};

mod auth_methods;
mod batch_authorize;
mod binding_rules;
mod explain_permission;
mod login;
mod object_kind;
mod policies;
mod replication;
mod roles;
mod templated_policies;
mod tokens;

pub(crate) use auth_methods::{auth_method, create_auth_method, list_auth_methods};
pub(crate) use batch_authorize::authorize;
pub(crate) use binding_rules::{binding_rule, create_binding_rule, list_binding_rules};
pub(crate) use explain_permission::explain;
pub(crate) use login::{login, logout, oidc_auth_url, oidc_callback};
pub(crate) use policies::{create_policy, policies, policy, policy_by_name};
pub(crate) use replication::{confirm_primary, replication};
pub(crate) use roles::{create_role, role, role_by_name, roles};
pub(crate) use templated_policies::{preview, template, templates};
pub(crate) use tokens::{bootstrap, create_token, token, token_self, tokens};

/// Maximum length of the name in a templated policy, which is copied into each of the template's rules. It
/// equals the limit for service and node identities.
const TEMPLATE_VARIABLE_MAX_BYTES: usize = 256;

/// Maximum request body size, chosen to fit a policy's rules, the largest field of any ACL request.
const BODY_MAX_BYTES: usize = 1 << 20;

/// Returns a 401 error if ACLs are disabled.
fn check_enabled(ctx: &RequestContext) -> Result<(), ApiError> {
    if ctx.api.acl.is_enabled() {
        Ok(())
    } else {
        Err(ApiError::new(StatusCode::UNAUTHORIZED, "ACL support disabled"))
    }
}

/// Reads the request body as a JSON object. `kind` names the object type in error messages.
async fn body(ctx: &mut RequestContext, kind: &str) -> Result<Object, ApiError> {
    parse_body(&ctx.body(BODY_MAX_BYTES).await?, kind)
}

fn parse_body(body: &[u8], kind: &str) -> Result<Object, ApiError> {
    let value = go_json::parse(body).map_err(|cause| decode_error(kind, &cause))?;
    // Reject a body that names a namespace or a partition. If the field were ignored, a policy that was meant for one
    // namespace would apply to the whole cluster.
    for (name, value) in value.as_object().into_iter().flatten() {
        let feature = ["Namespace", "Partition"]
            .into_iter()
            .find(|feature| feature.eq_ignore_ascii_case(name));
        if let Some(feature) = feature.filter(|_| !matches!(value.as_str(), None | Some("" | "default"))) {
            let cause = format!("json: unknown field {name:?} - {feature}s are a Consul Enterprise feature");
            return Err(decode_error(kind, &cause));
        }
    }
    Object::new(value, kind).map_err(|cause| decode_error(kind, &cause))
}

fn decode_error(kind: &str, cause: &dyn std::fmt::Display) -> ApiError {
    ApiError::bad_request(format!("{kind} decoding failed: {cause}"))
}

/// In a secondary datacenter, passes a write of a policy or a role to the primary, and returns the response.
async fn write_in_primary(ctx: &mut RequestContext) -> Result<Option<Reply>, ApiError> {
    let Some(primary) = ctx.api.node.acl_primary().filter(|_| ctx.verb != Verb::Get) else {
        return Ok(None);
    };
    let (primary, body) = (primary.to_owned(), ctx.body(BODY_MAX_BYTES).await?);
    primary_datacenter::write(ctx, &primary, body).await.map(Some)
}

fn authorize_write(ctx: &RequestContext) -> Result<Permit, ApiError> {
    ctx.reject_enterprise_params()?;
    ctx.permit(Resource::Acl)
}

/// Responds with the object that the request has just written. `noun` names the object type in the error message.
fn read_back<T: Serialize>(
    ctx: &RequestContext,
    noun: &str,
    find: impl FnOnce(&State) -> Option<T>,
) -> Result<Reply, ApiError> {
    let deleted = || ApiError::internal(format!("the {noun} was deleted immediately after it was written"));
    let written = find(&ctx.api.node.view()).ok_or_else(deleted)?;
    Ok(Reply::json(&written))
}

/// Deletes an ACL object. Returns whether it existed.
async fn delete(ctx: &RequestContext, permit: &Permit, row: acl_delete::Row) -> Result<bool, ApiError> {
    propose(
        ctx,
        permit,
        Command::AclDelete(AclDelete {
            row: Some(row),
            keeps_replicated_acls: false,
        }),
    )
    .await
}

async fn propose(ctx: &RequestContext, permit: &Permit, command: Command) -> Result<bool, ApiError> {
    match ctx.api.node.propose(permit, command).await?? {
        Outcome::Bool(done) => Ok(done),
        Outcome::Failed(error) => Err(ApiError::internal(error.to_string())),
        outcome => {
            tracing::error!(?outcome, "unexpected result type for ACL command; this is a bug");
            Err(ApiError::internal("unexpected outcome"))
        }
    }
}

/// Serves a blocking query on an ACL table. If the object does not exist, returns the `missing` error without
/// blocking.
async fn read<T: Serialize>(
    ctx: &RequestContext,
    area: WatchScope,
    missing: impl Fn() -> ApiError,
    find: impl Fn(&State) -> Option<T>,
) -> Result<Reply, ApiError> {
    let options = ctx.read_options()?;
    ctx.authorize(Resource::Acl, Access::Read)
        .map_err(ApiError::with_failed_read_headers)?;
    read_authorized(ctx, options, area, missing, find).await
}

/// Like [`read`], for a caller that has checked the request and its permission.
async fn read_authorized<T: Serialize>(
    ctx: &RequestContext,
    options: ReadOptions,
    area: WatchScope,
    missing: impl Fn() -> ApiError,
    find: impl Fn(&State) -> Option<T>,
) -> Result<Reply, ApiError> {
    ctx.read_barrier(options.consistency).await?;
    if find(&ctx.api.node.view()).is_none() {
        return Err(missing());
    }
    let view = FnView {
        index: |state: &State| state.scope_index(area).0,
        render: |state: &Arc<State>| {
            find(state).map_or_else(|| missing().into_reply(), |found| Reply::json(&found))
        },
    };
    blocking_query::read(ctx, options, &[Topic::Row(area, b"")], &view).await
}

/// Parses a UUID into its 16 bytes. `kind` names the object type in the error message.
fn parse_id(text: &str, kind: &str) -> Result<Bytes, ApiError> {
    let id = Uuid::try_parse(text).ok().filter(|_| text.len() == 36);
    let invalid = || ApiError::internal(format!("failed acl {kind} lookup: {text:?} is not a valid UUID"));
    let id = id.ok_or_else(|| invalid().with_failed_read_headers())?;
    Ok(Bytes::copy_from_slice(id.as_bytes()))
}

/// Returns whether a write creates an ACL object instead of updating one: either the request gives no ID, or
/// it has `?create` and the ID does not exist yet.
fn is_create(ctx: &RequestContext, id: Option<&Bytes>, is_known: impl Fn(&[u8]) -> bool) -> bool {
    id.is_none_or(|id| ctx.query().has("create") && !is_known(id))
}

/// Rejects a policy or role whose body has an ID that differs from the ID in the URL.
fn check_body_id(kind: &str, id: Option<&Bytes>, body_id: &str) -> Result<(), ApiError> {
    match id {
        _ if body_id.is_empty() => Ok(()),
        None => Err(ApiError::bad_request(format!(
            "Cannot specify the ID when creating a new {}",
            kind.to_lowercase()
        ))),
        Some(id) if body_id != format_id(id) => Err(ApiError::bad_request(format!(
            "{kind} ID in URL and payload do not match"
        ))),
        Some(_) => Ok(()),
    }
}

fn new_id() -> Bytes {
    Bytes::copy_from_slice(lictor_node::RequestWrite::generate_id("id").as_bytes())
}

fn format_id(id: &[u8]) -> String {
    SessionId::from_slice(id).unwrap_or_default().to_string()
}

/// A reference to a policy or role, as returned by the API.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Link {
    #[serde(rename = "ID")]
    id: String,
    name: String,
}

/// Converts policy or role IDs to the ID and name pairs that the API returns, omitting policies or roles that
/// no longer exist.
fn to_links<'a>(ids: &[Bytes], name: impl Fn(&[u8]) -> Option<&'a str>) -> Vec<Link> {
    let link = |id: &Bytes| {
        let (id, name) = (format_id(id), name(id)?.to_owned());
        Some(Link { id, name })
    };
    ids.iter().filter_map(link).collect()
}

/// The policies, roles, identities and templated policies that a request attaches to a token or role.
/// Policies and roles are (ID, name) pairs as the client sent them, not yet looked up.
#[derive(Debug, Default)]
struct Attachments {
    policies: Vec<(String, String)>,
    roles: Vec<(String, String)>,
    services: Vec<AclIdentity>,
    nodes: Vec<AclIdentity>,
    templated_policies: Vec<AclTemplate>,
}

impl Attachments {
    fn read(object: &mut Object) -> Result<Self, DecodeError> {
        let mut attachments = Self {
            policies: links(object, "Policies")?,
            ..Self::default()
        };
        for mut service in object.objects("ServiceIdentities")? {
            attachments.services.push(AclIdentity {
                name: service.string("ServiceName")?,
                datacenters: service.strings("Datacenters")?.unwrap_or_default(),
            });
            service.finish()?;
        }
        for mut node in object.objects("NodeIdentities")? {
            let (name, datacenter) = (node.string("NodeName")?, node.string("Datacenter")?);
            attachments.nodes.push(AclIdentity {
                name,
                datacenters: vec![datacenter],
            });
            node.finish()?;
        }
        for mut template in object.objects("TemplatedPolicies")? {
            let variables = template.take("TemplateVariables").unwrap_or_default();
            let mut variables = Object::new(variables, "TemplateVariables")?;
            attachments.templated_policies.push(AclTemplate {
                template: template.string("TemplateName")?,
                name: variables.string("Name")?,
                datacenters: template.strings("Datacenters")?.unwrap_or_default(),
            });
            variables.finish()?;
            template.skip(&["TemplateID"]);
            template.finish()?;
        }
        Ok(attachments)
    }

    /// Validates the identities and templated policies.
    ///
    /// # Errors
    ///
    /// Returns a 500 error with Consul's text, prefixed with `Invalid {kind}`.
    fn check(&self, kind: &str) -> Result<(), ApiError> {
        let invalid = |cause: String| Err(ApiError::internal(format!("Invalid {kind}: {cause}")));
        for service in &self.services {
            if service.name.is_empty() {
                return invalid(
                    "Service identity is missing the service name field on this token".to_owned(),
                );
            }
            if !is_valid_identity_name(&service.name) {
                return invalid(format!(
                    "Service identity {:?} has an invalid name. Only lowercase alphanumeric characters, '-' and '_' are allowed",
                    service.name
                ));
            }
        }
        for node in &self.nodes {
            if node.name.is_empty() || node.datacenters.iter().any(String::is_empty) {
                return invalid(
                    "Node identity is missing the node name or datacenter field on this token".to_owned(),
                );
            }
            if !is_valid_identity_name(&node.name) {
                return invalid(format!(
                    "Node identity has an invalid name. Only lowercase alphanumeric characters, '-' and '_' are allowed: {:?}",
                    node.name
                ));
            }
        }
        for template in &self.templated_policies {
            let Some(builtin) = lictor_acl::Template::from_name(&template.template) else {
                return invalid(format!(
                    "no such ACL templated policy with Name {:?}",
                    template.template
                ));
            };
            if builtin.needs_name() && template.name.is_empty() {
                return invalid(format!(
                    "templated policy {:?} requires the Name variable",
                    template.template
                ));
            }
            if template.name.len() > TEMPLATE_VARIABLE_MAX_BYTES {
                return invalid(format!(
                    "the Name variable of templated policy {:?} exceeds the limit of {TEMPLATE_VARIABLE_MAX_BYTES} bytes",
                    template.template
                ));
            }
        }
        Ok(())
    }
}

/// Decodes a list of references to policies or roles, of the form `[{"ID": ..., "Name": ...}]`.
fn links(object: &mut Object, field: &str) -> Result<Vec<(String, String)>, DecodeError> {
    let link = |mut link: Object| {
        let found = (link.string("ID")?, link.string("Name")?);
        link.finish()?;
        Ok(found)
    };
    object.objects(field)?.into_iter().map(link).collect()
}

/// Looks up each referenced policy or role by ID or by name, and returns the IDs without duplicates.
fn resolve<'a>(
    links: &[(String, String)],
    kind: &str,
    by_id: impl Fn(&[u8]) -> Option<Bytes>,
    by_name: impl Fn(&str) -> Option<&'a Bytes>,
) -> Result<Vec<Bytes>, ApiError> {
    let (mut ids, mut seen) = (Vec::new(), BTreeSet::new());
    for (id, name) in links {
        let found = if id.is_empty() {
            by_name(name)
                .cloned()
                .ok_or_else(|| format!("with name {name:?}"))
        } else {
            let parsed = Uuid::try_parse(id).ok();
            let found = parsed.and_then(|id| by_id(id.as_bytes()));
            found.ok_or_else(|| format!("with ID {id:?}"))
        };
        let id = found.map_err(|which| ApiError::internal(format!("No such ACL {kind} {which}")))?;
        if seen.insert(id.clone()) {
            ids.push(id);
        }
    }
    Ok(ids)
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct ServiceIdentity {
    service_name: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    datacenters: Vec<String>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct NodeIdentity {
    node_name: String,
    datacenter: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct TemplatedPolicy {
    template_name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    template_variables: Option<TemplateVariables>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    datacenters: Vec<String>,
}

#[derive(Debug, Serialize)]
struct TemplateVariables {
    name: String,
}

impl TemplateVariables {
    /// Returns the template variables for `name`, or `None` if `name` is empty.
    fn from_name(name: &str) -> Option<Self> {
        let name = Some(name).filter(|name| !name.is_empty())?.to_owned();
        Some(Self { name })
    }
}

fn to_service_identities(services: &[AclIdentity]) -> Vec<ServiceIdentity> {
    let convert = |service: &AclIdentity| ServiceIdentity {
        service_name: service.name.clone(),
        datacenters: service.datacenters.clone(),
    };
    services.iter().map(convert).collect()
}

fn to_node_identities(nodes: &[AclIdentity]) -> Vec<NodeIdentity> {
    let convert = |node: &AclIdentity| NodeIdentity {
        node_name: node.name.clone(),
        datacenter: node.datacenters.concat(),
    };
    nodes.iter().map(convert).collect()
}

fn to_templated_policies(templated_policies: &[AclTemplate]) -> Vec<TemplatedPolicy> {
    let convert = |template: &AclTemplate| TemplatedPolicy {
        template_name: template.template.clone(),
        template_variables: TemplateVariables::from_name(&template.name),
        datacenters: template.datacenters.clone(),
    };
    templated_policies.iter().map(convert).collect()
}

/// Computes the `Hash` field of an ACL object. Clients only compare it with an earlier value to detect
/// changes.
fn hash(row: &impl prost::Message) -> String {
    use base64::Engine as _;

    let digest = lictor_proto::Sha256::digest(row.encode_to_vec());
    base64::engine::general_purpose::STANDARD.encode(digest)
}

/// Formats Unix time in nanoseconds as RFC 3339 in UTC.
pub(crate) fn format_time(ns: u64) -> String {
    let time = OffsetDateTime::from_unix_timestamp_nanos(ns.into()).unwrap_or(OffsetDateTime::UNIX_EPOCH);
    time.format(&Rfc3339).unwrap_or_default()
}

fn parse_time(text: &str) -> Result<i128, String> {
    let time = OffsetDateTime::parse(text, &Rfc3339);
    time.map(OffsetDateTime::unix_timestamp_nanos)
        .map_err(|_| format!("parsing time {text:?}: not a valid RFC 3339 timestamp"))
}
