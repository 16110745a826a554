//! A token with its compiled permissions, and the rules for how long a cached one stays valid.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use lictor_acl::{Access, Authorizer, DefaultPolicy, Policy, Resource};
use lictor_proto::LogIndex;
use lictor_proto::v1::AclTokenRow;
use lictor_state::{KeyMask, State, WatchScope};

/// The reason why a token could not be resolved.
#[derive(Debug, Clone, thiserror::Error)]
pub enum TokenError {
    /// The token does not exist or has expired.
    #[error("ACL not found")]
    NotFound,
    /// The token does not exist, and ACLs have not been bootstrapped yet.
    #[error(
        "ACL system must be bootstrapped before making any requests that require authorization: ACL not found"
    )]
    NotBootstrapped,
    /// This is a secondary datacenter that has not yet replicated the ACLs of its primary. Holds the primary's name.
    #[error(
        "Permission denied: this datacenter has not replicated the ACLs of its primary datacenter {0} yet; \
         `lictor acl replication status` or /v1/acl/replication shows why"
    )]
    NotReplicated(String),
    /// One of the token's policies cannot be parsed. It cannot be skipped, because it might contain a deny
    /// rule.
    #[error("{0}")]
    InvalidPolicy(String),
    /// A client agent could not reach a server to resolve the token.
    #[error("Permission denied: no server is reachable to resolve the ACL token")]
    NoServer,
    /// A client agent could not resolve the token, because the servers refuse the agent for the given reason.
    #[error("Permission denied: cannot resolve the ACL token, because no server accepts this agent: {0}")]
    AgentRefused(String),
    /// ACLs are enabled on this client agent but not on the servers.
    #[error(
        "Permission denied: ACLs are enabled on this agent but not on the servers; set acl.enabled \
         on the servers"
    )]
    DisabledOnServers,
}

/// Estimated memory of compiled permissions without their rules, and of each rule without its name.
const PERMISSIONS_BYTES: usize = 1024;
const RULE_BYTES: usize = 160;

/// Compiled rules. All tokens with the same rules share them.
pub(crate) struct Permissions {
    authorizer: Authorizer,
    /// The results of [`ResolvedToken::hidden_names`] by resource, each computed on first use.
    hidden_names: [OnceLock<Arc<[Bytes]>>; Resource::ALL.len()],
    /// Estimated memory, including that of `hidden_names`.
    pub(crate) size_bytes: usize,
}

impl Permissions {
    pub(crate) fn new(policies: &[Policy], default_policy: DefaultPolicy) -> Arc<Self> {
        let rules = policies.iter().flat_map(|policy| &policy.rules);
        Arc::new(Self {
            authorizer: Authorizer::new(policies, default_policy),
            hidden_names: Default::default(),
            size_bytes: PERMISSIONS_BYTES + rules.map(|rule| RULE_BYTES + 3 * rule.name.len()).sum::<usize>(),
        })
    }
}

/// A token with its compiled permissions. It also records the indexes of the ACL tables at that time, to
/// detect when a cache entry is out of date.
pub struct ResolvedToken {
    token: Option<Arc<AclTokenRow>>,
    permissions: Arc<Permissions>,
    /// The cache's sweep count at the token's last use. The cache uses it to find unused tokens.
    pub(crate) used_after_sweep: AtomicU32,
    rules_changed_at: u64,
    policies_index: u64,
    replaced_at: LogIndex,
    /// Modify index of the ACL token table when this cached token was last confirmed to be unchanged.
    tokens_index: AtomicU64,
    /// On a client agent, the time at which the cache entry expires.
    expires_at: Option<Instant>,
}

impl ResolvedToken {
    /// Returns the token, or `None` if there is no token row, for example for an anonymous request when the
    /// anonymous token does not exist.
    #[inline]
    pub fn token(&self) -> Option<&Arc<AclTokenRow>> {
        self.token.as_ref()
    }

    /// Returns the compiled permissions of the token.
    #[inline]
    pub fn authorizer(&self) -> &Authorizer {
        &self.permissions.authorizer
    }

    /// Returns the index of the last change to the token, its roles or its policies, or 0 if there was none since the token
    /// was created. Always 0 on a client agent.
    pub fn rules_changed_at(&self) -> u64 {
        self.rules_changed_at
    }

    /// Returns the keys that the token may not read.
    pub fn hidden_keys(&self) -> KeyMask<'_> {
        KeyMask(self.hidden_names(Resource::Key))
    }

    /// Returns the names of this kind of resource that the token may not read, as boundaries like those of a [`KeyMask`].
    /// Tokens that may read the same names have the same boundaries, whatever their policies.
    pub fn hidden_names(&self, resource: Resource) -> &Arc<[Bytes]> {
        self.permissions.hidden_names[resource as usize].get_or_init(|| {
            let boundaries = self.authorizer().denied_boundaries(resource, Access::Read);
            boundaries.into_iter().map(Bytes::from).collect()
        })
    }

    /// Creates a resolved token for a server's token cache. It stays valid until the token or a policy in
    /// `state` changes.
    pub(crate) fn from_state(
        token: Option<Arc<AclTokenRow>>,
        permissions: Arc<Permissions>,
        state: &State,
    ) -> Self {
        Self {
            rules_changed_at: token.as_ref().map_or(0, |token| rules_changed_at(token, state)),
            token,
            permissions,
            used_after_sweep: AtomicU32::new(0),
            policies_index: state.scope_index(WatchScope::AclPolicies).0,
            replaced_at: state.replaced_at(),
            tokens_index: AtomicU64::new(state.scope_index(WatchScope::AclTokens).0),
            expires_at: None,
        }
    }

    /// Returns `true` if these cached permissions are still up to date and the token has not expired.
    #[inline]
    pub fn is_valid(&self, state: &State) -> bool {
        if let Some(expires_at) = self.expires_at {
            return Instant::now() < expires_at && !self.is_expired();
        }
        let tokens_index = state.scope_index(WatchScope::AclTokens).0;
        if self.policies_index != state.scope_index(WatchScope::AclPolicies).0
            || self.replaced_at != state.replaced_at()
            || self.is_expired()
        {
            return false;
        }
        if self.tokens_index.load(Ordering::Relaxed) == tokens_index {
            return true;
        }
        // The token table changed, but most likely for another token. Keep the cached permissions if this
        // token's own modify index is unchanged.
        let is_unchanged = self.token.as_ref().is_some_and(|token| {
            let now = state.acl_token(&token.accessor);
            now.is_some_and(|now| now.modify_index == token.modify_index)
        });
        if is_unchanged {
            self.tokens_index.store(tokens_index, Ordering::Relaxed);
        }
        is_unchanged
    }

    /// Creates a resolved token for a client agent's token cache. It stays valid for `ttl`.
    pub(crate) fn with_ttl(token: Option<AclTokenRow>, permissions: Arc<Permissions>, ttl: Duration) -> Self {
        Self {
            token: token.map(Arc::new),
            permissions,
            used_after_sweep: AtomicU32::new(0),
            rules_changed_at: 0,
            policies_index: 0,
            replaced_at: LogIndex(0),
            tokens_index: AtomicU64::new(0),
            expires_at: Some(Instant::now() + ttl),
        }
    }

    #[inline]
    pub(crate) fn is_expired(&self) -> bool {
        self.token.as_ref().is_some_and(|token| is_expired(token))
    }
}

fn rules_changed_at(token: &AclTokenRow, state: &State) -> u64 {
    let roles = || token.roles.iter().map(|id| state.acl_role(id));
    let policies = token
        .policies
        .iter()
        .chain(roles().flatten().flat_map(|role| &role.policies));
    let policies = policies.map(|id| state.acl_policy(id).map(|policy| policy.modify_index));
    let linked = policies.chain(roles().map(|role| role.map(|role| role.modify_index)));
    // A deleted role or policy leaves no row, so the index of its deletion is unknown. Use the index of the last change
    // to any role or policy, which cannot be lower.
    let linked = linked.map(|index| index.unwrap_or(state.scope_index(WatchScope::AclPolicies).0));
    let changed_at = linked.fold(token.modify_index, u64::max);
    if changed_at > token.create_index {
        changed_at
    } else {
        0
    }
}

/// Returns `true` if the token has expired. The leader deletes expired tokens shortly afterwards.
#[inline]
pub fn is_expired(token: &AclTokenRow) -> bool {
    // The first condition avoids reading the clock for tokens that never expire.
    token.expires_ns != 0 && token.is_expired_at(now_ns())
}

/// Returns the current Unix time in nanoseconds, the unit of token timestamps.
pub fn now_ns() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}
