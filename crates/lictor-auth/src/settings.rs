//! The ACL settings of an agent.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

/// The ACL settings of an agent, from the `acl` block of its configuration.
#[derive(Clone, Default)]
pub struct AclSettings {
    /// Whether access is allowed when no rule matches (Consul's `acl.default_policy`).
    pub default_allow: bool,
    /// Whether listing keys requires the `list` permission (Consul's `acl.enable_key_list_policy`).
    pub enable_key_list_policy: bool,
    /// Secret ID of a management token that the first leader creates (Consul's
    /// `acl.tokens.initial_management`). Empty if not configured.
    pub initial_management: String,
    /// Path of the `acl-bootstrap-reset` file in `data_dir`. As in Consul, an operator who has lost the
    /// management token writes the reset index to it to allow another ACL bootstrap. `None` without a data
    /// directory.
    pub bootstrap_reset: Option<PathBuf>,
    /// How long a client agent caches a token that a server has resolved (Consul's `acl.token_ttl`).
    pub token_ttl: Duration,
    /// How a client agent treats tokens while no server is reachable (Consul's `acl.down_policy`).
    pub down_policy: DownPolicy,
}

/// How a client agent authorizes requests when no server is reachable to resolve their tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum DownPolicy {
    /// Allows all requests.
    Allow,
    /// Denies all requests.
    Deny,
    /// Keeps using cached tokens after their TTL has expired.
    #[default]
    ExtendCache,
    /// Like `ExtendCache`, but refreshes an expired cache entry in the background instead of delaying the
    /// request.
    AsyncCache,
}

impl fmt::Debug for AclSettings {
    /// Omits the management token's secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AclSettings")
            .field("default_allow", &self.default_allow)
            .field("enable_key_list_policy", &self.enable_key_list_policy)
            .finish_non_exhaustive()
    }
}
