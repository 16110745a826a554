//! Handlers for `/v1/acl/token` and `/v1/acl/bootstrap`.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use lictor_auth::{DownPolicy, RuleSource, is_expired, now_ns};
use lictor_proto::builtin_acl::{ANONYMOUS_ACCESSOR_ID, MANAGEMENT_POLICY_ID};
use lictor_proto::go_json::{DecodeError, Object};
use lictor_proto::v1::{AclBootstrap, AclSet, AclTokenRow, acl_delete, acl_set};
use lictor_proto::{Command, go_compat};
use lictor_state::{State, WatchScope};
use serde::Serialize;
use serde_json::{Value, json};
use uuid::Uuid;

use super::{
    Attachments, BODY_MAX_BYTES, Link, NodeIdentity, ServiceIdentity, TemplatedPolicy, authorize_write, body,
    check_enabled, delete, format_id, format_time, hash, links, new_id, parse_body, parse_id, parse_time,
    propose, read, read_authorized, read_back, resolve, to_links, to_node_identities, to_service_identities,
    to_templated_policies,
};
use crate::request::acl::Permit;
use crate::request::context::{RequestContext, Verb};
use crate::request::primary_datacenter;
use crate::response::error::ApiError;
use crate::response::reply::Reply;

const OBJECT_KIND: &str = "Token";
/// Minimum and maximum lifetime of an expiring token, as in Consul.
pub(super) const TTL_MIN: Duration = Duration::from_secs(60);
pub(super) const TTL_MAX: Duration = Duration::from_secs(24 * 60 * 60);

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Token {
    #[serde(rename = "AccessorID")]
    accessor_id: String,
    #[serde(rename = "SecretID")]
    secret_id: String,
    description: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    policies: Vec<Link>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    roles: Vec<Link>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    service_identities: Vec<ServiceIdentity>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    node_identities: Vec<NodeIdentity>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    templated_policies: Vec<TemplatedPolicy>,
    local: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    auth_method: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    expiration_time: Option<String>,
    create_time: String,
    hash: String,
    create_index: u64,
    modify_index: u64,
    #[serde(flatten)]
    expanded: Option<Value>,
}

fn to_response(state: &State, row: &AclTokenRow, with_secret: bool) -> Token {
    Token {
        accessor_id: match &*row.accessor_text {
            "" => format_id(&row.accessor),
            text => text.to_owned(),
        },
        secret_id: if with_secret {
            row.secret.clone()
        } else {
            "<hidden>".to_owned()
        },
        description: row.description.clone(),
        policies: to_links(&row.policies, |id| Some(&state.acl_policy(id)?.name)),
        roles: to_links(&row.roles, |id| Some(&state.acl_role(id)?.name)),
        service_identities: to_service_identities(&row.service_identities),
        node_identities: to_node_identities(&row.node_identities),
        templated_policies: to_templated_policies(&row.templates),
        local: row.local,
        auth_method: row.auth_method.clone(),
        expiration_time: (row.expires_ns != 0).then(|| format_time(row.expires_ns)),
        create_time: format_time(row.created_ns),
        hash: hash(&AclTokenRow {
            create_index: 0,
            modify_index: 0,
            secret: String::new(),
            ..row.clone()
        }),
        create_index: row.create_index,
        modify_index: row.modify_index,
        expanded: None,
    }
}

/// Returns the fields that `?expanded` adds to a token: its effective policies and roles, and the agent's ACL
/// settings.
fn expand(ctx: &RequestContext, state: &State, row: &AclTokenRow) -> Value {
    let mut effective = state.acl_expand_roles(row);
    effective.policies.sort_unstable();
    effective.policies.dedup();
    let stored = effective.policies.iter().filter_map(|id| state.acl_policy(id));
    let synthetic = RuleSource::attached_to(&effective)
        .filter_map(RuleSource::template)
        .map(|(template, name, _)| super::templated_policies::synthetic_policy(template, name));
    let policies = stored
        .map(|row| json!(super::policies::to_response(row, true)))
        .chain(synthetic);
    let roles = row.roles.iter().filter_map(|id| state.acl_role(id));
    let access = ctx.api.options().acl.clone().unwrap_or_default();
    json!({
        "ExpandedPolicies": policies.collect::<Vec<_>>(),
        "ExpandedRoles": roles.map(|row| super::roles::to_response(state, row)).collect::<Vec<_>>(),
        "NamespaceDefaultPolicyIDs": null,
        "NamespaceDefaultRoleIDs": null,
        "AgentACLDefaultPolicy": if access.default_allow { "allow" } else { "deny" },
        "AgentACLDownPolicy": match access.down_policy {
            DownPolicy::Allow => "allow",
            DownPolicy::Deny => "deny",
            DownPolicy::ExtendCache => "extend-cache",
            DownPolicy::AsyncCache => "async-cache",
        },
        "ResolvedByAgent": ctx.api.node.identity().node,
    })
}

fn not_found() -> ApiError {
    missing().with_failed_read_headers()
}

fn missing() -> ApiError {
    ApiError::forbidden("token does not exist: ACL not found")
}

/// Handles `GET /v1/acl/tokens`: lists tokens, optionally filtered by policy, role, auth method or service.
pub(crate) async fn tokens(ctx: RequestContext) -> Result<Reply, ApiError> {
    check_enabled(&ctx)?;
    let param = |name: &str| ctx.query().text(name).filter(|text| !text.is_empty());
    let id = |name: &str| param(name).map(|text| Uuid::try_parse(&text).unwrap_or_default());
    let (policy, role) = (id("policy"), id("role"));
    let (method, service) = (param("authmethod"), param("servicename"));
    let filters = [
        policy.is_some(),
        role.is_some(),
        method.is_some(),
        service.is_some(),
    ];
    if filters.into_iter().filter(|is_set| *is_set).count() > 1 {
        return Err(ApiError::internal(
            "can only filter by one of policy, role, serviceName, or methodName at a time",
        )
        .with_failed_read_headers());
    }
    let matches_filter = |row: &AclTokenRow| {
        let has = |ids: &[Bytes], id: &Uuid| ids.iter().any(|known| known == &id.as_bytes()[..]);
        !is_expired(row)
            && policy.is_none_or(|id| has(&row.policies, &id))
            && role.is_none_or(|id| has(&row.roles, &id))
            && method
                .as_ref()
                .is_none_or(|method| row.auth_method.eq_ignore_ascii_case(method))
            && service
                .as_ref()
                .is_none_or(|name| row.service_identities.iter().any(|known| known.name == **name))
    };
    let all = |state: &State| {
        let rows = state.acl_tokens().filter(|row| matches_filter(row));
        let with_secrets = ctx.authz().can_read_secrets();
        Some(
            rows.map(|row| to_response(state, row, with_secrets))
                .collect::<Vec<_>>(),
        )
    };
    read(&ctx, WatchScope::AclTokens, not_found, all).await
}

/// Handles `GET /v1/acl/token/self`: returns the request's own token.
pub(crate) async fn token_self(ctx: RequestContext) -> Result<Reply, ApiError> {
    check_enabled(&ctx)?;
    let options = ctx.read_options()?;
    if ctx.api.node.unreplicated_primary(&ctx.api.node.view()).is_some() {
        ctx.authz()
            .check_token()
            .map_err(ApiError::with_failed_read_headers)?;
    }
    let find = |state: &State| {
        let token = state.acl_token_by_secret(ctx.authz().secret());
        let token = token.filter(|token| !is_expired(token))?;
        Some(to_response(state, token, true))
    };
    let missing = || missing().with_failed_read_headers();
    read_authorized(&ctx, options, WatchScope::AclTokens, missing, find).await
}

/// Handles `PUT /v1/acl/token`: creates a token.
pub(crate) async fn create_token(ctx: RequestContext) -> Result<Reply, ApiError> {
    check_enabled(&ctx)?;
    write(ctx, None).await
}

/// Handles `/v1/acl/token/:accessor` (read, update, delete) and `/v1/acl/token/:accessor/clone`.
pub(crate) async fn token(ctx: RequestContext) -> Result<Reply, ApiError> {
    check_enabled(&ctx)?;
    let text = ctx.required_param("Missing token AccessorID")?;
    if let Some(text) = text.strip_suffix("/clone").filter(|_| ctx.verb == Verb::Put) {
        let id = parse_id(text, "token")?;
        return clone(ctx, &id).await;
    }
    let id = parse_id(&text, "token")?;
    match ctx.verb {
        Verb::Get => {
            let find = |state: &State| {
                let token = state.acl_token(&id).filter(|token| !is_expired(token))?;
                Some(Token {
                    expanded: ctx.query().has("expanded").then(|| expand(&ctx, state, token)),
                    ..to_response(state, token, ctx.authz().can_read_secrets())
                })
            };
            read(&ctx, WatchScope::AclTokens, not_found, find).await
        }
        Verb::Delete => {
            if let Some(primary) = primary_of(&ctx, &id) {
                return primary_datacenter::write(&ctx, primary, Bytes::new()).await;
            }
            let permit = authorize_write(&ctx)?;
            if id == ANONYMOUS_ACCESSOR_ID[..] {
                return Err(ApiError::internal(
                    "Delete operation not permitted on the anonymous token",
                ));
            }
            if delete(&ctx, &permit, acl_delete::Row::Token(id)).await? {
                warn_if_no_management_token(&ctx.api.node.view());
                Ok(Reply::bool(true))
            } else {
                Err(ApiError::not_found("Cannot find token to delete"))
            }
        }
        _ => write(ctx, Some(id)).await,
    }
}

/// Returns the primary datacenter if a write of the token with the accessor ID `id` must be forwarded there. That
/// applies to global tokens, and to unknown ones, which may be global tokens that have not been replicated yet.
fn primary_of<'a>(ctx: &'a RequestContext, id: &[u8]) -> Option<&'a str> {
    let (primary, view) = (ctx.api.node.acl_primary()?, ctx.api.node.view());
    // Users sometimes pass a secret in place of the accessor ID. Look it up as a secret too, so that the secret of a
    // local token is never sent to the primary.
    let token = view
        .acl_token(id)
        .or_else(|| view.acl_token_by_secret(ctx.param_text().get(..36)?));
    token.is_none_or(|token| !token.local).then_some(primary)
}

fn warn_if_no_management_token(state: &State) {
    let manages = |row: &AclTokenRow| row.policies.iter().any(|id| *id == MANAGEMENT_POLICY_ID[..]);
    if !state.acl_tokens().any(|row| manages(row)) {
        tracing::warn!(
            "no token has the global-management policy any more; to bootstrap ACLs again, write the \
             reset index to acl-bootstrap-reset in the data directory"
        );
    }
}

async fn clone(mut ctx: RequestContext, id: &[u8]) -> Result<Reply, ApiError> {
    let bad_body = |cause: DecodeError| super::decode_error(OBJECT_KIND, &cause);
    let body = ctx.body(BODY_MAX_BYTES).await?;
    let description = parse_body(&body, OBJECT_KIND)?
        .string("Description")
        .map_err(bad_body)?;
    if let Some(primary) = primary_of(&ctx, id) {
        return primary_datacenter::write(&ctx, primary, body).await;
    }
    let permit = authorize_write(&ctx)?;
    let old = ctx.api.node.view().acl_token(id).cloned().ok_or_else(missing)?;
    if !old.auth_method.is_empty() {
        return Err(ApiError::internal(
            "Cannot clone a token created from an auth method",
        ));
    }
    let row = AclTokenRow {
        accessor: new_id(),
        accessor_text: String::new(),
        secret: lictor_node::RequestWrite::generate_id("secret").to_string(),
        description: if description.is_empty() {
            old.description.clone()
        } else {
            description
        },
        created_ns: now_ns(),
        ..(*old).clone()
    };
    store_token(&ctx, &permit, row, TokenWrite::Create).await
}

/// The kind of a write of a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TokenWrite {
    Update,
    Create,
    /// The token has a TTL. The leader computes the expiry time from its own clock, because the leader also deletes the token.
    CreateWithTtl,
}

pub(super) async fn store_token(
    ctx: &RequestContext,
    permit: &Permit,
    row: AclTokenRow,
    write: TokenWrite,
) -> Result<Reply, ApiError> {
    let id = row.accessor.clone();
    let command = Command::AclSet(Box::new(AclSet {
        is_new: write != TokenWrite::Update,
        token_ttl_ns: match write {
            TokenWrite::CreateWithTtl => row.expires_ns.saturating_sub(row.created_ns),
            _ => 0,
        },
        row: Some(acl_set::Row::Token(row)),
    }));
    propose(ctx, permit, command).await?;
    read_back_token(ctx, &id)
}

/// Responds with the token that the request has just written, including its secret.
fn read_back_token(ctx: &RequestContext, accessor: &[u8]) -> Result<Reply, ApiError> {
    let find = |state: &State| state.acl_token(accessor).map(|row| to_response(state, row, true));
    read_back(ctx, "token", find)
}

/// Returns the expiration time of a token created at `now`, in Unix nanoseconds, or 0 if it never expires.
fn expires_ns(time: &str, ttl_ns: i64, now: u64) -> Result<u64, ApiError> {
    if !time.is_empty() && ttl_ns != 0 {
        return Err(ApiError::internal(
            "Token Expiration TTL and Expiration Time cannot both be set",
        ));
    }
    let ttl_ns = match time {
        "" if ttl_ns == 0 => return Ok(0),
        "" => ttl_ns,
        time => {
            let at = parse_time(time).map_err(|cause| super::decode_error(OBJECT_KIND, &cause))?;
            i64::try_from(at - i128::from(now)).unwrap_or(i64::MAX)
        }
    };
    if ttl_ns < 0 {
        return Err(ApiError::internal(format!(
            "Token Expiration TTL '{}' should be > 0",
            go_compat::format_duration(ttl_ns)
        )));
    }
    let reject = |comparison: &str, bound: Duration| {
        Err(ApiError::internal(format!(
            "ExpirationTime cannot be {comparison} than {} in the future (was {})",
            go_compat::format_duration(i64::try_from(bound.as_nanos()).unwrap_or(i64::MAX)),
            go_compat::format_duration(ttl_ns)
        )))
    };
    let ttl = Duration::from_nanos(ttl_ns.unsigned_abs());
    if ttl < TTL_MIN {
        return reject("less", TTL_MIN);
    }
    if ttl > TTL_MAX {
        return reject("more", TTL_MAX);
    }
    Ok(now + ttl_ns.unsigned_abs())
}

/// The unvalidated body of a request to create or update a token.
struct TokenRequest {
    accessor: String,
    secret: String,
    description: String,
    local: bool,
    auth_method: String,
    /// Expiration time in RFC 3339 format. Mutually exclusive with `ttl_ns`.
    expiration_time: String,
    ttl_ns: i64,
    attachments: Attachments,
    /// Whether the body has the rules of a legacy token.
    has_rules: bool,
}

impl TokenRequest {
    fn read(mut object: Object) -> Result<Self, DecodeError> {
        let mut request = Self {
            accessor: object.string("AccessorID")?,
            secret: object.string("SecretID")?,
            description: object.string("Description")?,
            local: object.flag("Local")?,
            auth_method: object.string("AuthMethod")?,
            expiration_time: object.string("ExpirationTime")?,
            ttl_ns: object.duration("ExpirationTTL")?,
            attachments: Attachments::read(&mut object)?,
            has_rules: !object.string("Rules")?.is_empty(),
        };
        request.attachments.roles = links(&mut object, "Roles")?;
        object.skip(&[
            "AuthMethodNamespace",
            "ACLAuthMethodNamespace",
            "CreateTime",
            "Hash",
            "CreateIndex",
            "ModifyIndex",
            "Namespace",
            "Partition",
            "Type",
            "Name",
            "Legacy",
        ]);
        object.finish()?;
        Ok(request)
    }

    /// Builds the row for a new token, or validates an update of `old`. The caller fills in the description,
    /// policies, roles and identities.
    fn row(&self, old: Option<&AclTokenRow>) -> Result<AclTokenRow, ApiError> {
        // Reject legacy rules instead of ignoring them. With `default_policy = "allow"`, a token that silently lost its
        // deny rules would be unrestricted.
        if self.has_rules {
            return Err(ApiError::internal("Rules cannot be specified for this token"));
        }
        let Some(old) = old else {
            let now = now_ns();
            return Ok(AclTokenRow {
                accessor: parse_client_id(&self.accessor, "AccessorID")?.unwrap_or_else(new_id),
                accessor_text: if self.accessor.contains(char::is_uppercase) {
                    self.accessor.clone()
                } else {
                    String::new()
                },
                secret: match parse_client_id(&self.secret, "SecretID")? {
                    Some(_) => self.secret.clone(),
                    None => lictor_node::RequestWrite::generate_id("secret").to_string(),
                },
                local: self.local,
                auth_method: self.auth_method.clone(),
                created_ns: now,
                expires_ns: expires_ns(&self.expiration_time, self.ttl_ns, now)?,
                ..AclTokenRow::default()
            });
        };
        if !self.secret.is_empty() && self.secret != old.secret {
            return Err(ApiError::internal("Changing a token's SecretID is not permitted"));
        }
        if self.local != old.local {
            let text = format!("Cannot toggle local mode of {}", format_id(&old.accessor));
            return Err(ApiError::internal(text));
        }
        if !self.auth_method.is_empty() && self.auth_method != old.auth_method {
            let text = format!("Cannot change AuthMethod of {}", format_id(&old.accessor));
            return Err(ApiError::internal(text));
        }
        let is_same = || match &*self.expiration_time {
            "" => Ok(true),
            time => parse_time(time).map(|at| at == i128::from(old.expires_ns)),
        };
        if self.ttl_ns != 0 || !is_same().map_err(|cause| super::decode_error(OBJECT_KIND, &cause))? {
            let text = format!("Cannot change expiration time of {}", format_id(&old.accessor));
            return Err(ApiError::internal(text));
        }
        Ok(old.clone())
    }
}

async fn write(mut ctx: RequestContext, id: Option<Bytes>) -> Result<Reply, ApiError> {
    let body = ctx.body(BODY_MAX_BYTES).await?;
    let request = TokenRequest::read(parse_body(&body, OBJECT_KIND)?);
    let request = request.map_err(|cause| super::decode_error(OBJECT_KIND, &cause))?;
    if let Some(id) = &id
        && !request.accessor.is_empty()
        && !request.accessor.eq_ignore_ascii_case(&format_id(id))
    {
        return Err(ApiError::bad_request(
            "Token Accessor ID in URL and payload do not match",
        ));
    }
    let primary = id
        .as_ref()
        .map_or(ctx.api.node.acl_primary(), |id| primary_of(&ctx, id));
    if let Some(primary) = primary.filter(|_| !request.local) {
        check_not_local(&ctx, &request)?;
        return primary_datacenter::write(&ctx, primary, body).await;
    }
    let permit = authorize_write(&ctx)?;
    // Only a login may set `AuthMethod`. The exception is `?create`, which imports a token that a login
    // created in another cluster.
    if id.is_none() && !request.auth_method.is_empty() && !ctx.query().has("create") {
        return Err(ApiError::internal(
            "AuthMethod field is disallowed outside of login",
        ));
    }
    let view = ctx.api.node.view();
    let old = id.as_ref().map(|id| {
        let old = view.acl_token(id);
        old.ok_or_else(|| ApiError::internal(format!("Cannot find token {:?}", format_id(id))))
    });
    let old = old.transpose()?;
    // The order of these steps decides which of several errors is reported. It is the same as in Consul.
    let row = request.row(old.map(|old| &**old))?;
    let roles = resolve(
        &request.attachments.roles,
        "role",
        |id| Some(view.acl_role(id)?.id.clone()),
        |name| Some(&view.acl_role_by_name(name)?.id),
    )?;
    let policies = resolve(
        &request.attachments.policies,
        "policy",
        |id| Some(view.acl_policy(id)?.id.clone()),
        |name| Some(&view.acl_policy_by_name(name)?.id),
    )?;
    request.attachments.check(OBJECT_KIND)?;
    let write = match id {
        Some(_) => TokenWrite::Update,
        None if request.ttl_ns != 0 => TokenWrite::CreateWithTtl,
        None => TokenWrite::Create,
    };
    let row = AclTokenRow {
        description: request.description,
        policies,
        roles,
        service_identities: request.attachments.services,
        node_identities: request.attachments.nodes,
        templates: request.attachments.templated_policies,
        ..row
    };
    drop(view);
    store_token(&ctx, &permit, row, write).await
}

/// Refuses a new global token that has the accessor or secret ID of a local token. The primary does not know the local
/// token and would accept the new one, but it could never be replicated to this datacenter.
fn check_not_local(ctx: &RequestContext, request: &TokenRequest) -> Result<(), ApiError> {
    let view = ctx.api.node.view();
    let accessor = Uuid::try_parse(&request.accessor).ok();
    let twins = [
        (
            "AccessorID",
            accessor.and_then(|id| view.acl_token(id.as_bytes())),
        ),
        ("SecretID", view.acl_token_by_secret(&request.secret)),
    ];
    let Some((field, _)) = (twins.into_iter()).find(|(_, twin)| twin.is_some_and(|token| token.local)) else {
        return Ok(());
    };
    let _permit = authorize_write(ctx)?;
    Err(ApiError::internal(format!(
        "Invalid Token: {field} is already in use"
    )))
}

/// Parses and validates an accessor ID or secret ID that the API client chose for a new token. Returns `None`
/// if `text` is empty.
fn parse_client_id(text: &str, field: &str) -> Result<Option<Bytes>, ApiError> {
    if text.is_empty() {
        return Ok(None);
    }
    let id = Uuid::try_parse(text).ok().filter(|_| text.len() == 36);
    let id = id.ok_or_else(|| ApiError::internal(format!("Invalid Token: {field} - not a valid UUID")))?;
    if id.as_bytes()[..15] == [0; 15] {
        let text = format!(
            "Invalid Token: {field} - UUIDs with the prefix 00000000-0000-0000-0000-0000000000 are reserved"
        );
        return Err(ApiError::internal(text));
    }
    Ok(Some(Bytes::copy_from_slice(id.as_bytes())))
}

/// Reads the reset index from the ACL bootstrap reset file. Returns 0 if the file is missing or invalid.
async fn reset_index(file: &Path) -> u64 {
    let Ok(text) = tokio::fs::read_to_string(file).await else {
        return 0;
    };
    text.trim().parse().unwrap_or_else(|_| {
        tracing::warn!(file = %file.display(), "ignoring ACL bootstrap reset file: expected a reset index");
        0
    })
}

/// Handles `PUT /v1/acl/bootstrap`, which requires no token. It succeeds only once, unless the
/// `acl-bootstrap-reset` file in the data directory contains the current reset index.
pub(crate) async fn bootstrap(mut ctx: RequestContext) -> Result<Reply, ApiError> {
    check_enabled(&ctx)?;
    if ctx.api.node.acl_primary().is_some() {
        // A secondary datacenter cannot be bootstrapped. Consul responds with this text.
        return Err(ApiError::internal("ACL support disabled"));
    }
    let mut secret = String::new();
    if ctx.content_length() != Some(0) {
        let bad_body = |cause: DecodeError| super::decode_error("Bootstrap", &cause);
        let mut object = body(&mut ctx, "Bootstrap").await?;
        secret = object.string("BootstrapSecret").map_err(bad_body)?;
    }
    let secret = match parse_client_id(&secret, "SecretID")? {
        Some(_) => secret,
        None => lictor_node::RequestWrite::generate_id("secret").to_string(),
    };
    let row = AclTokenRow::management(new_id(), secret, "Bootstrap Token (Global Management)", now_ns());
    let id = row.accessor.clone();
    let last = ctx.api.node.view().acl_bootstrap_index();
    let reset = match &ctx.api.options().acl {
        Some(access) if last > 0 => access.bootstrap_reset.clone(),
        _ => None,
    };
    let command = AclBootstrap {
        token: Some(row),
        reset_index: match &reset {
            Some(file) => reset_index(file).await,
            None => 0,
        },
    };
    let not_allowed = || {
        let text = format!("Permission denied: ACL bootstrap no longer allowed (reset index: {last})");
        ApiError::forbidden(text)
    };
    // This endpoint is unauthenticated, so reject a request that is certain to fail before it reaches the Raft log. Let
    // a retry through: its own first attempt may have bootstrapped, and the client must then get that token.
    if command.reset_index != last && !lictor_node::RequestWrite::is_repeat() {
        return Err(not_allowed());
    }
    let result = propose(
        &ctx,
        &Permit::for_acl_bootstrap(),
        Command::AclBootstrap(Box::new(command)),
    )
    .await;
    result.map_err(|error| {
        if last == 0 || error.is_unavailable() {
            error
        } else {
            not_allowed()
        }
    })?;
    if let Some(file) = reset {
        // Ignore a failure to delete the reset file: this bootstrap changed the reset index, so the file
        // cannot permit another one.
        let _ = tokio::fs::remove_file(file).await;
    }
    read_back_token(&ctx, &id)
}
