//! Errors of auth methods. Their messages are returned to clients, and use Consul's texts where it has them.

use lictor_filter::FilterError;
use lictor_proto::go_json::DecodeError;

/// An invalid auth method configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The `Config` object has an unknown field, or a field of the wrong type.
    #[error("error decoding config: 1 error(s) decoding:\n\n* {}", decode_message(.0))]
    Decode(#[from] DecodeError),
    /// A setting is missing, has an invalid value, or conflicts with another setting.
    #[error("{0}")]
    Invalid(String),
    /// The signing keys cannot be fetched from the identity provider.
    #[error("error checking {setting}: {cause}")]
    KeysUnavailable {
        /// The name of the setting that holds the URL.
        setting: &'static str,
        /// The reason why the fetch failed.
        cause: String,
    },
    /// `TokenNameFormat` has a syntax error or uses an unknown variable.
    #[error("invalid TokenNameFormat: {0}")]
    TokenNameFormat(String),
}

/// Formats a decode error as Consul does for an auth method's configuration.
fn decode_message(cause: &DecodeError) -> String {
    match cause {
        DecodeError::UnknownField(name) => format!("'' has invalid keys: {name}"),
        cause => cause.to_string(),
    }
}

/// The reason why a binding rule is invalid, so that it could never grant permissions to a login.
#[derive(Debug, thiserror::Error)]
pub enum BindingRuleError {
    /// The selector is not a valid filter expression for the auth method's identities.
    #[error("invalid Binding Rule: Selector is invalid: {}", .0.reason())]
    Selector(#[from] FilterError),
    /// `BindType` is empty.
    #[error("Invalid Binding Rule: no BindType is set")]
    MissingBindType,
    /// `BindName` is empty.
    #[error("Invalid Binding Rule: no BindName is set")]
    MissingBindName,
    /// `BindType` is not one of the supported types.
    #[error("Invalid Binding Rule: unknown BindType {0:?}")]
    UnknownBindType(String),
    /// `BindName` does not interpolate to a valid name for its `BindType`.
    #[error("Invalid Binding Rule: invalid BindName")]
    InvalidBindName,
    /// `BindName` or `BindVars` has a syntax error or uses an unknown variable.
    #[error("Invalid Binding Rule: invalid BindName: {0}")]
    Interpolation(String),
}

/// The reason why a login failed.
#[derive(Debug, thiserror::Error)]
pub enum LoginError {
    /// The auth method does not exist, or was changed during the login.
    #[error("ACL not found: auth method {0:?} not found")]
    MethodNotFound(String),
    /// The stored configuration of the auth method is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The credential is invalid, its claims cannot be mapped, or a request to the identity provider failed.
    #[error("{0}")]
    Verification(String),
    /// The bearer token could not be verified within the login timeout.
    #[error("context deadline exceeded")]
    TimedOut,
    /// A browser login was attempted with an auth method whose type is not `oidc`.
    #[error("browser login requires an auth method of type \"oidc\"")]
    NotOidc,
    /// A browser login has no redirect URI.
    #[error("missing redirect_uri")]
    MissingRedirectUri,
    /// The redirect URI is not in the auth method's `AllowedRedirectURIs`.
    #[error("unauthorized redirect_uri: {0}")]
    UnauthorizedRedirectUri(String),
    /// The state or code of an OIDC callback is invalid, or the code could not be exchanged for an ID token.
    #[error("Provider login failed: {0}")]
    OidcCallback(String),
    /// A matching binding rule or `TokenNameFormat` cannot be evaluated for the identity.
    #[error("{0}")]
    Binding(String),
    /// The identity is verified, but no binding rule grants it a permission.
    #[error("Permission denied")]
    NoPermissionsBound,
}
