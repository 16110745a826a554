//! Handlers for `/v1/acl/login` and `/v1/acl/logout`. A login exchanges a bearer token from an identity
//! provider for an ACL token.
//!
//! ```text
//! bearer token ──auth method──> Identity ──binding rules──> ACL token with the bound permissions
//!                    └ jwt, oidc: verify the signature; kubernetes: query the API server
//! ```
//! The server that receives the login makes all requests to the identity provider, before it writes to the
//! Raft log.

use std::collections::BTreeMap;
use std::time::Duration;

use http::StatusCode;
use lictor_agent::decode::{DecodeError, Object};
use lictor_agent::definition::HttpRequest;
use lictor_filter::Field;
use lictor_node::Consistency;
use lictor_proto::v1::{AclAuthMethodRow, AclBindingRuleRow, AclTokenRow, acl_delete};
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::sync::Semaphore;
use uuid::Uuid;

use self::identity::{Identity, Variables};
use super::{BODY_MAX_BYTES, check_enabled, delete, new_id, tokens};
use crate::request::acl::{is_expired, now_ns};
use crate::request::ctx::Ctx;
use crate::response::error::ApiError;
use crate::response::reply::Reply;
use crate::wire::decode;

mod identity;
mod jwt;
mod keys;
mod kubernetes;
pub(crate) mod oidc;

/// Timeout for all identity provider requests of one login.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for a single request to an identity provider.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of concurrent requests to identity providers. Logins are unauthenticated, so without a
/// limit a client could use this server to flood a provider.
const CONCURRENT_REQUESTS_MAX: usize = 32;

/// The supported auth method types.
pub(super) const TYPES: [&str; 3] = ["jwt", "kubernetes", "oidc"];

/// An auth method with its parsed configuration.
pub(super) enum Authenticator {
    Jwt(Box<jwt::JwtConfig>),
    Kubernetes(kubernetes::KubernetesConfig),
}

impl Authenticator {
    /// Parses the configuration of a stored auth method.
    ///
    /// # Errors
    ///
    /// Returns Consul's error text if the configuration is invalid.
    pub(super) fn read(row: &AclAuthMethodRow) -> Result<Self, String> {
        let config = serde_json::from_str(&row.config).unwrap_or_default();
        let config = Object::new(config, "Config").map_err(|cause| config_error(&cause))?;
        match row.r#type.as_str() {
            "kubernetes" => kubernetes::KubernetesConfig::read(config).map(Self::Kubernetes),
            kind => {
                let settings = jwt::JwtConfig::read(config, kind == "oidc")?;
                Ok(Self::Jwt(Box::new(settings)))
            }
        }
    }

    /// Fails if the auth method's signing keys cannot be fetched now.
    pub(super) async fn check(&self) -> Result<(), String> {
        match self {
            Self::Jwt(settings) => settings.check().await,
            Self::Kubernetes(_) => Ok(()),
        }
    }

    /// Validates a binding rule for this auth method, rejecting a rule that could never bind.
    pub(super) fn check_rule(&self, rule: &AclBindingRuleRow) -> Result<(), String> {
        let names = match self {
            Self::Jwt(settings) => settings.names(),
            Self::Kubernetes(_) => kubernetes::KubernetesConfig::names(),
        };
        identity::check(rule, self.fields(), &names)
    }

    fn fields(&self) -> &'static [Field] {
        match self {
            Self::Jwt(_) => identity::CLAIMS,
            Self::Kubernetes(_) => identity::SERVICE_ACCOUNT,
        }
    }

    async fn identify(&self, token: &str) -> Result<Identity, String> {
        match self {
            Self::Jwt(settings) => settings.identify(token).await,
            Self::Kubernetes(settings) => settings.identify(token).await,
        }
    }

    fn variables(&self, identity: &Identity) -> Variables {
        match self {
            Self::Jwt(settings) => settings.variables(identity),
            Self::Kubernetes(_) => kubernetes::KubernetesConfig::variables(identity),
        }
    }
}

/// Formats an error in an auth method's configuration as Consul does.
fn config_error(cause: &DecodeError) -> String {
    let cause = match cause {
        DecodeError::UnknownField(name) => format!("'' has invalid keys: {name}"),
        cause => cause.to_string(),
    };
    format!("error decoding config: 1 error(s) decoding:\n\n* {cause}")
}

/// Builds a GET request that accepts JSON.
fn get(url: String) -> HttpRequest {
    let header = [("Accept", "application/json"), ("User-Agent", "lictor")];
    HttpRequest {
        url,
        header: header
            .map(|(name, value)| (name.to_owned(), vec![value.to_owned()]))
            .into(),
        ..HttpRequest::default()
    }
}

/// Sends a request to an identity provider and returns the response's status and body.
///
/// # Errors
///
/// Returns an error text in Consul's format if the request fails or times out.
async fn send(request: &HttpRequest, ca_certs: &str) -> Result<(StatusCode, Vec<u8>), String> {
    static REQUEST_PERMITS: Semaphore = Semaphore::const_new(CONCURRENT_REQUESTS_MAX);
    let response = async {
        let _permit = REQUEST_PERMITS.acquire().await;
        lictor_agent::fetch(request, ca_certs).await
    };
    let response = tokio::time::timeout(REQUEST_TIMEOUT, response).await;
    let response = response.map_err(|_| format!("{:?}: context deadline exceeded", request.url))??;
    Ok((response.status, response.body))
}

/// Fetches and decodes JSON from an identity provider.
///
/// # Errors
///
/// Fails if the request fails, the status is not 2xx, or the body is invalid. The error omits the body,
/// because unauthenticated clients can see it.
async fn json<T: DeserializeOwned>(request: &HttpRequest, ca_certs: &str) -> Result<T, String> {
    let (status, body) = send(request, ca_certs).await?;
    if !status.is_success() {
        return Err(status.to_string());
    }
    serde_json::from_slice(&body).map_err(|_| format!("invalid JSON response from {:?}", request.url))
}

fn body_error(cause: &dyn std::fmt::Display) -> ApiError {
    ApiError::bad_request(format!("Failed to decode request body: {cause}"))
}

async fn body(ctx: &mut Ctx) -> Result<Object, ApiError> {
    let body = ctx.body(BODY_MAX_BYTES).await?;
    let value = decode::value(&decode::text(&body)).map_err(|cause| body_error(&cause))?;
    Object::new(value, "Login").map_err(|cause| body_error(&cause))
}

fn method_not_found(name: &str) -> ApiError {
    ApiError::forbidden(format!("ACL not found: auth method {name:?} not found"))
}

/// Looks up an auth method by name in the current state and parses its configuration.
fn method(ctx: &Ctx, name: &str) -> Result<(AclAuthMethodRow, Authenticator), ApiError> {
    let row = ctx.shared.node.view().acl_auth_method(name).cloned();
    let row = row.ok_or_else(|| method_not_found(name))?;
    let method = Authenticator::read(&row).map_err(ApiError::internal)?;
    Ok(((*row).clone(), method))
}

/// Maximum total size of the `Meta` keys and values in a login request.
const META_MAX_BYTES: usize = 1024;

/// Limits the size of `Meta`, which is stored with the token and repeated in every audit log record of that
/// token.
fn check_meta(meta: &BTreeMap<String, String>) -> Result<(), ApiError> {
    let bytes: usize = meta.iter().map(|(name, value)| name.len() + value.len()).sum();
    if bytes > META_MAX_BYTES {
        let text = format!("Meta is too long: {bytes} bytes exceeds the limit of {META_MAX_BYTES}");
        return Err(ApiError::bad_request(text));
    }
    Ok(())
}

/// Handles `POST /v1/acl/login`.
pub(crate) async fn login(mut ctx: Ctx) -> Result<Reply, ApiError> {
    check_enabled(&ctx)?;
    let bad_body = |cause: DecodeError| body_error(&cause);
    let mut object = body(&mut ctx).await?;
    let (name, token) = (
        object.string("AuthMethod").map_err(bad_body)?,
        object.string("BearerToken").map_err(bad_body)?,
    );
    let meta = object.string_map("Meta").map_err(bad_body)?.unwrap_or_default();
    object.finish().map_err(bad_body)?;
    check_meta(&meta)?;
    ctx.check_datacenter()?;
    let (row, method) = method(&ctx, &name)?;
    let identity = tokio::time::timeout(LOGIN_TIMEOUT, method.identify(&token)).await;
    let identity = identity.unwrap_or_else(|_| Err("context deadline exceeded".to_owned()));
    let verified = VerifiedIdentity {
        row,
        method: &method,
        identity: identity.map_err(ApiError::internal)?,
    };
    issue_token(&ctx, &verified, "token created via login", &meta).await
}

/// An identity and the auth method that verified it.
struct VerifiedIdentity<'a> {
    row: AclAuthMethodRow,
    method: &'a Authenticator,
    identity: Identity,
}

/// Applies the binding rules to a verified identity and creates its token.
async fn issue_token(
    ctx: &Ctx,
    verified: &VerifiedIdentity<'_>,
    description: &str,
    meta: &BTreeMap<String, String>,
) -> Result<Reply, ApiError> {
    let VerifiedIdentity {
        row,
        method,
        identity,
    } = verified;
    // The identity provider may have been slow, so wait for up-to-date state.
    ctx.shared.node.read(Consistency::Default).await?;
    let mut variables = method.variables(identity);
    let bindings = {
        let state = ctx.shared.node.view();
        // The auth method may have been changed or deleted during verification.
        let current_index = state.acl_auth_method(&row.name).map(|now| now.modify_index);
        if current_index != Some(row.modify_index) {
            return Err(method_not_found(&row.name));
        }
        let datacenter = &ctx.shared.node.identity().datacenter;
        identity::bind(
            &state,
            &row.name,
            method.fields(),
            identity,
            &variables,
            datacenter,
        )
    };
    let bindings = bindings.map_err(ApiError::internal)?;
    let bindings = bindings.ok_or_else(|| ApiError::forbidden("Permission denied"))?;
    let mut description = description.to_owned();
    if !row.token_name_format.is_empty() {
        variables.extend(method_variables(row));
        description =
            identity::interpolate(&row.token_name_format, &variables).map_err(ApiError::internal)?;
    }
    if !meta.is_empty() {
        description = format!("{description}: {}", json!(meta));
    }
    let now = now_ns();
    let token = AclTokenRow {
        accessor: new_id(),
        secret: Uuid::new_v4().to_string(),
        description,
        local: row.token_locality != "global",
        created_ns: now,
        expires_ns: if row.max_token_ttl_ns == 0 {
            0
        } else {
            now + row.max_token_ttl_ns
        },
        auth_method: row.name.clone(),
        ..bindings
    };
    tokens::store_token(ctx, token, true).await
}

/// Returns the variables that `TokenNameFormat` can use in addition to those of binding rules.
fn method_variables(row: &AclAuthMethodRow) -> Variables {
    [("auth_method_type", &row.r#type), ("auth_method_name", &row.name)]
        .map(|(name, value)| (name.to_owned(), value.clone()))
        .into()
}

/// Handles `POST /v1/acl/logout`: deletes the request's token.
pub(crate) async fn logout(ctx: Ctx) -> Result<Reply, ApiError> {
    check_enabled(&ctx)?;
    ctx.check_datacenter()?;
    let token = {
        let state = ctx.shared.node.view();
        state
            .acl_token_by_secret(ctx.authz().secret())
            .filter(|token| !is_expired(token))
            .cloned()
    };
    let token = token.ok_or_else(|| ApiError::forbidden("ACL not found"))?;
    if token.auth_method.is_empty() {
        return Err(ApiError::forbidden(
            "Permission denied: token wasn't created via login",
        ));
    }
    delete(&ctx, acl_delete::Row::Token(token.accessor.clone())).await?;
    Ok(Reply::bool(true))
}

/// Rejects a `TokenNameFormat` that cannot be interpolated.
pub(super) fn check_token_name(row: &AclAuthMethodRow, method: &Authenticator) -> Result<(), String> {
    let mut variables = method.variables(&Identity::default());
    variables.extend(method_variables(row));
    identity::interpolate(&row.token_name_format, &variables)
        .map(drop)
        .map_err(|cause| format!("invalid TokenNameFormat: {cause}"))
}
