//! Auth methods, which exchange a credential from an identity provider for an ACL token.
//!
//! ```text
//! bearer token ──auth method──> Identity ──binding rules──> ACL token with the bound permissions
//!                    └ jwt, oidc: verify the signature; kubernetes: query the API server
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use lictor_filter::Field;
use lictor_node::RequestWrite;
use lictor_proto::go_json::Object;
use lictor_proto::v1::{AclAuthMethodRow, AclBindingRuleRow, AclTokenRow};
use lictor_state::State;
use serde_json::json;

use self::error::{BindingRuleError, ConfigError, LoginError};
use self::identity::{Identity, Variables};
use self::jwt::JwtConfig;
use self::kubernetes::KubernetesConfig;
use crate::token::now_ns;

pub(crate) mod error;
pub(crate) mod identity;
mod jwt;
mod kubernetes;
mod oidc;
mod provider_http;
mod signing_keys;

/// Timeout for all identity provider requests of one login.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(20);

/// The supported auth method types.
pub const AUTH_METHOD_TYPES: [&str; 3] = ["jwt", "kubernetes", "oidc"];

/// An auth method with its parsed configuration.
pub struct Authenticator {
    row: AclAuthMethodRow,
    config: Config,
}

enum Config {
    /// The configuration of a `jwt` or `oidc` auth method.
    Jwt(Box<JwtConfig>),
    Kubernetes(KubernetesConfig),
}

impl Authenticator {
    /// Parses the configuration of an auth method.
    pub fn read(row: &AclAuthMethodRow) -> Result<Self, ConfigError> {
        let config = Object::new(serde_json::from_str(&row.config).unwrap_or_default(), "Config")?;
        let config = match row.r#type.as_str() {
            "kubernetes" => Config::Kubernetes(KubernetesConfig::read(config)?),
            kind => Config::Jwt(Box::new(JwtConfig::read(config, kind == "oidc")?)),
        };
        Ok(Self {
            row: row.clone(),
            config,
        })
    }

    /// Looks up an auth method by name and parses its configuration.
    ///
    /// # Errors
    ///
    /// Fails if the auth method does not exist or its configuration is invalid.
    pub fn find(state: &State, name: &str) -> Result<Self, LoginError> {
        let row = state.acl_auth_method(name);
        let row = row.ok_or_else(|| LoginError::MethodNotFound(name.to_owned()))?;
        Ok(Self::read(row)?)
    }

    /// Validates the parts of the auth method that [`read`](Self::read) does not. Call it before the auth
    /// method is stored.
    ///
    /// # Errors
    ///
    /// Fails if `TokenNameFormat` cannot be interpolated, or if the signing keys cannot be fetched now.
    pub async fn check(&self) -> Result<(), ConfigError> {
        self.token_name(&Identity::default())
            .map_err(ConfigError::TokenNameFormat)?;
        match &self.config {
            Config::Jwt(settings) => settings.check().await,
            Config::Kubernetes(_) => Ok(()),
        }
    }

    /// Validates a binding rule for this auth method.
    ///
    /// # Errors
    ///
    /// Fails if the rule could never bind.
    pub fn check_rule(&self, rule: &AclBindingRuleRow) -> Result<(), BindingRuleError> {
        let names = match &self.config {
            Config::Jwt(settings) => settings.names(),
            Config::Kubernetes(_) => KubernetesConfig::names(),
        };
        identity::check(rule, self.fields(), &names)
    }

    /// Verifies a bearer token and returns the identity that it proves. May send requests to the identity
    /// provider.
    ///
    /// # Errors
    ///
    /// Fails if the token is invalid, or if the provider fails or does not respond within 20 seconds.
    pub async fn identify(&self, bearer_token: &str) -> Result<Identity, LoginError> {
        let identify = async {
            match &self.config {
                Config::Jwt(settings) => settings.identify(bearer_token).await,
                Config::Kubernetes(settings) => settings.identify(bearer_token).await,
            }
        };
        let identity = tokio::time::timeout(LOGIN_TIMEOUT, identify).await;
        identity
            .map_err(|_| LoginError::TimedOut)?
            .map_err(LoginError::Verification)
    }

    /// Applies the binding rules in `state` to an identity that this auth method verified, and returns a new
    /// token for the caller to store. `TokenNameFormat`, if set, replaces `description`; `meta` is appended.
    ///
    /// # Errors
    ///
    /// Fails if the auth method has changed since it was read, if no binding rule grants a permission, or if
    /// a name cannot be interpolated.
    pub fn new_token(
        &self,
        state: &State,
        datacenter: &str,
        identity: &Identity,
        description: &str,
        meta: &BTreeMap<String, String>,
    ) -> Result<AclTokenRow, LoginError> {
        let row = &self.row;
        // Look the auth method up again: it may have been changed or deleted while the client's credential
        // was being verified.
        let current_index = state.acl_auth_method(&row.name).map(|now| now.modify_index);
        if current_index != Some(row.modify_index) {
            return Err(LoginError::MethodNotFound(row.name.clone()));
        }
        let variables = self.variables(identity);
        let bindings = identity::bind(state, &row.name, self.fields(), identity, &variables, datacenter);
        let bindings = bindings
            .map_err(LoginError::Binding)?
            .ok_or(LoginError::NoPermissionsBound)?;
        let mut description = if row.token_name_format.is_empty() {
            description.to_owned()
        } else {
            self.token_name(identity).map_err(LoginError::Binding)?
        };
        if !meta.is_empty() {
            description = format!("{description}: {}", json!(meta));
        }
        let now = now_ns();
        Ok(AclTokenRow {
            accessor: Bytes::copy_from_slice(RequestWrite::generate_id("id").as_bytes()),
            secret: RequestWrite::generate_id("secret").to_string(),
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
        })
    }

    /// Returns the fields that binding rule selectors can use.
    fn fields(&self) -> &'static [Field] {
        match &self.config {
            Config::Jwt(_) => identity::CLAIMS,
            Config::Kubernetes(_) => identity::SERVICE_ACCOUNT,
        }
    }

    fn variables(&self, identity: &Identity) -> Variables {
        match &self.config {
            Config::Jwt(settings) => settings.variables(identity),
            Config::Kubernetes(_) => KubernetesConfig::variables(identity),
        }
    }

    /// Interpolates `TokenNameFormat`, which can use the auth method's type and name in addition to the
    /// variables of binding rules.
    fn token_name(&self, identity: &Identity) -> Result<String, String> {
        let mut variables = self.variables(identity);
        variables.insert("auth_method_type".to_owned(), self.row.r#type.clone());
        variables.insert("auth_method_name".to_owned(), self.row.name.clone());
        identity::interpolate(&self.row.token_name_format, &variables)
    }
}
