//! Handlers for `/v1/acl/auth-method`. An auth method configures an external identity provider for logins.

use lictor_auth::{AUTH_METHOD_TYPES, Authenticator, ConfigError, is_valid_role_name};
use lictor_proto::go_compat;
use lictor_proto::go_json::Object;
use lictor_proto::v1::{AclAuthMethodRow, acl_delete, acl_set};
use lictor_state::{State, WatchScope};
use serde::Serialize;
use serde_json::Value;

use super::object_kind::ObjectKind;
use super::tokens::{TTL_MAX, TTL_MIN};
use super::{authorize_write, check_enabled, delete};
use crate::request::context::{RequestContext, Verb};
use crate::response::error::ApiError;
use crate::response::reply::Reply;

const KIND: ObjectKind = ObjectKind {
    type_name: "AuthMethod",
    noun: "auth method",
    scope: WatchScope::AclMethods,
    not_found: "",
};

/// An auth method as returned by the API. Lists omit `Config`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct AuthMethod {
    #[serde(rename = "MaxTokenTTL", skip_serializing_if = "String::is_empty")]
    max_token_ttl: String,
    name: String,
    r#type: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    display_name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    description: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    token_locality: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    token_name_format: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    config: Option<Value>,
    create_index: u64,
    modify_index: u64,
}

fn to_response(row: &AclAuthMethodRow, with_config: bool) -> AuthMethod {
    let ttl = i64::try_from(row.max_token_ttl_ns).unwrap_or(i64::MAX);
    AuthMethod {
        max_token_ttl: if ttl == 0 {
            String::new()
        } else {
            go_compat::format_duration(ttl)
        },
        name: row.name.clone(),
        r#type: row.r#type.clone(),
        display_name: row.display_name.clone(),
        description: row.description.clone(),
        token_locality: row.token_locality.clone(),
        token_name_format: row.token_name_format.clone(),
        config: with_config.then(|| serde_json::from_str(&row.config).unwrap_or_default()),
        create_index: row.create_index,
        modify_index: row.modify_index,
    }
}

/// Handles `GET /v1/acl/auth-methods`.
pub(crate) async fn list_auth_methods(ctx: RequestContext) -> Result<Reply, ApiError> {
    check_enabled(&ctx)?;
    let all = |state: &State| {
        let rows = state.acl_auth_methods().map(|row| to_response(row, false));
        Some(rows.collect::<Vec<_>>())
    };
    KIND.read(&ctx, all).await
}

/// Handles `PUT /v1/acl/auth-method`: creates an auth method.
pub(crate) async fn create_auth_method(ctx: RequestContext) -> Result<Reply, ApiError> {
    check_enabled(&ctx)?;
    write(ctx, "").await
}

/// Handles `/v1/acl/auth-method/:name`: reads, updates or deletes an auth method.
pub(crate) async fn auth_method(ctx: RequestContext) -> Result<Reply, ApiError> {
    check_enabled(&ctx)?;
    let name = ctx.required_param("Missing auth method name")?;
    match ctx.verb {
        Verb::Get => {
            let find = |state: &State| state.acl_auth_method(&name).map(|row| to_response(row, true));
            KIND.read(&ctx, find).await
        }
        Verb::Delete => {
            let permit = authorize_write(&ctx)?;
            delete(&ctx, &permit, acl_delete::Row::AuthMethod(name)).await?;
            Ok(Reply::bool(true))
        }
        _ => write(ctx, &name).await,
    }
}

/// Creates or updates an auth method. `name` comes from the URL and is empty if the URL has none.
async fn write(mut ctx: RequestContext, name: &str) -> Result<Reply, ApiError> {
    let take_fields = |object: &mut Object| {
        let row = AclAuthMethodRow {
            name: object.string("Name")?,
            r#type: object.string("Type")?,
            display_name: object.string("DisplayName")?,
            description: object.string("Description")?,
            token_locality: object.string("TokenLocality")?,
            token_name_format: object.string("TokenNameFormat")?,
            ..AclAuthMethodRow::default()
        };
        let ttl_ns = object.duration("MaxTokenTTL")?;
        Ok((row, ttl_ns, object.take("Config").unwrap_or_default()))
    };
    let (mut row, ttl_ns, mut config) = KIND.decode(&mut ctx, take_fields).await?;
    if row.name.is_empty() {
        name.clone_into(&mut row.name);
    } else if !name.is_empty() && name != row.name {
        return Err(ApiError::bad_request(
            "AuthMethod Name in URL and payload do not match",
        ));
    }
    let permit = authorize_write(&ctx)?;
    config.sort_all_objects();
    row.config = config.to_string();
    let old = ctx.api.node.view().acl_auth_method(&row.name).cloned();
    if let Some(old) = old.as_ref().filter(|_| row.r#type.is_empty()) {
        row.r#type.clone_from(&old.r#type);
    }
    check(&row, old.as_deref(), ttl_ns)?;
    if row.token_locality == "global" && ctx.api.node.acl_primary().is_some() {
        return Err(ApiError::internal(
            "Invalid Auth Method: TokenLocality 'global' can only be used in the primary datacenter",
        ));
    }
    row.max_token_ttl_ns = ttl_ns.unsigned_abs();
    let invalid = |cause: ConfigError| ApiError::internal(format!("Invalid Auth Method: {cause}"));
    let method = Authenticator::read(&row).map_err(invalid)?;
    method.check().await.map_err(invalid)?;
    let name = row.name.clone();
    let find = |state: &State| state.acl_auth_method(&name).map(|row| to_response(row, true));
    KIND.store(&ctx, &permit, acl_set::Row::AuthMethod(row), old.is_none(), find)
        .await
}

fn check(row: &AclAuthMethodRow, old: Option<&AclAuthMethodRow>, ttl_ns: i64) -> Result<(), ApiError> {
    let reject = |text: String| Err(ApiError::internal(text));
    if row.name.is_empty() {
        return reject("Invalid Auth Method: no Name is set".to_owned());
    }
    if row.name.len() > 128 || !is_valid_role_name(&row.name) {
        return reject(
            "Invalid Auth Method: invalid Name. Only alphanumeric characters, '-' and '_' are allowed"
                .to_owned(),
        );
    }
    if old.is_some_and(|old| old.r#type != row.r#type) {
        return reject("the Type field of an Auth Method is immutable".to_owned());
    }
    if !AUTH_METHOD_TYPES.contains(&row.r#type.as_str()) {
        let types = AUTH_METHOD_TYPES.join(" ");
        return reject(format!("Invalid Auth Method: Type should be one of: [{types}]"));
    }
    let [min, max] = [TTL_MIN, TTL_MAX].map(|ttl| i64::try_from(ttl.as_nanos()).unwrap_or(i64::MAX));
    for (is_out_of_range, comparison, bound) in [
        (ttl_ns > max, "more", max),
        (ttl_ns != 0 && ttl_ns < min, "less", min),
    ] {
        if is_out_of_range {
            let [ttl, bound] = [ttl_ns, bound].map(go_compat::format_duration);
            return reject(format!("MaxTokenTTL {ttl} cannot be {comparison} than {bound}"));
        }
    }
    if !["", "local", "global"].contains(&row.token_locality.as_str()) {
        return reject("Invalid Auth Method: TokenLocality should be one of 'local' or 'global'".to_owned());
    }
    Ok(())
}
