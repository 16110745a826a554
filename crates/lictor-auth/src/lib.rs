//! Authentication: resolves ACL tokens to their permissions, and issues tokens through auth methods.
//!
//! ```text
//! secret ──TokenResolver──> token ──> policies, roles, identities ──> ResolvedToken, cached until one changes
//!
//! bearer token or OIDC code ──Authenticator──> Identity ──binding rules──> new ACL token
//! ```
//!
//! `lictor-acl` parses and evaluates policy rules. `lictor-http` checks each request against its
//! [`ResolvedToken`], stores new tokens, and maps this crate's errors to HTTP statuses. This crate reads the
//! replicated state but never writes to it.

mod foreign_token;
mod method;
mod name_validation;
mod resolver;
mod rule_sources;
mod secret_comparison;
mod token;
mod token_cache;

pub use foreign_token::stays_in_datacenter;
pub use lictor_proto::settings::{AclSettings, DownPolicy};
pub use method::error::{BindingRuleError, ConfigError, LoginError};
pub use method::identity::Identity;
pub use method::{AUTH_METHOD_TYPES, Authenticator};
pub use name_validation::{is_valid_identity_name, is_valid_policy_name, is_valid_role_name};
pub use resolver::{TokenResolver, UnknownTokenHook};
pub use rule_sources::{RuleSource, SourcedRule, TokenPermissions};
pub use secret_comparison::Secret;
pub use token::{ResolvedToken, TokenError, is_expired, now_ns};
