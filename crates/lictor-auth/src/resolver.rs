//! Resolves token secrets to permissions, and caches the results. A server reads its own state; a client
//! agent asks a server.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use lictor_acl::{Access as Level, DefaultPolicy, Policy as Rules, Resource as Kind};
use lictor_agent::TokenKind;
use lictor_node::NodeReader;
use lictor_proto::builtin_acl::{ANONYMOUS_SECRET, MANAGEMENT_POLICY_ID};
use lictor_proto::settings::{AclSettings, DownPolicy};
use lictor_proto::v1::{AclPolicyRow, AclTokenRow};
use lictor_proto::{Sha256, go_compat};
use lictor_state::State;
use parking_lot::RwLock;

use crate::rule_sources::RuleSource;
use crate::secret_comparison::Secret;
use crate::token::{Permissions, ResolvedToken, TokenError, is_expired};
use crate::token_cache::{RulesDigest, TokenCache};

/// The number of calls of [`TokenResolver::expire`] after which a server drops an unused token.
const SERVER_UNUSED_MAX: u32 = 1;
/// Like [`SERVER_UNUSED_MAX`], for a client agent. It is higher, because resolving the token again takes a round trip.
const CLIENT_UNUSED_MAX: u32 = 6;
/// A client agent keeps this many tokens even if they are unused, so that `acl.down_policy` can use them while no
/// server is reachable. Consul's cache has the same size.
const CLIENT_KEPT_MIN: usize = 1024;

/// Resolves the tokens of all requests to one agent. It is shared by all threads.
pub struct TokenResolver {
    node: NodeReader,
    settings: AclSettings,
    /// The ACL tokens configured for this agent itself, such as its default token and its recovery token.
    agent_tokens: Arc<lictor_agent::Tokens>,
    token_cache: RwLock<TokenCache>,
    unknown_token_hook: OnceLock<UnknownTokenHook>,
}

/// Receives the secret of a token that does not exist.
pub type UnknownTokenHook = Box<dyn Fn(&str) + Send + Sync>;

impl TokenResolver {
    /// Creates a resolver with an empty cache. `agent_tokens` provides the default and recovery tokens.
    pub fn new(node: &NodeReader, agent_tokens: Arc<lictor_agent::Tokens>, settings: AclSettings) -> Self {
        Self {
            node: node.clone(),
            settings,
            agent_tokens,
            token_cache: RwLock::default(),
            unknown_token_hook: OnceLock::new(),
        }
    }

    /// Returns the local Lictor node, which supplies the ACL state for resolving tokens.
    #[inline]
    pub fn node(&self) -> &NodeReader {
        &self.node
    }

    /// Returns the ACL settings.
    #[inline]
    pub fn settings(&self) -> &AclSettings {
        &self.settings
    }

    /// Returns the secret of this agent's default token, or an empty string if there is none.
    #[inline]
    pub fn default_token(&self) -> String {
        self.agent_tokens.get(TokenKind::Default)
    }

    /// Returns the secret that the client sent, or else this agent's default token.
    #[inline]
    pub fn secret_or_default(&self, sent: Option<String>) -> Secret {
        sent.unwrap_or_else(|| self.default_token()).into()
    }

    /// Returns `true` if the leader has yet to create the configured initial management token. Always `false`
    /// on a client agent, whose state has no ACL objects, and in a secondary datacenter.
    pub fn is_initial_token_pending(&self) -> bool {
        !self.settings.initial_management.is_empty()
            && self.node.view().acl_bootstrap_index() == 0
            && self.creates_builtins()
    }

    /// Returns `true` if the leader has yet to create the management policy. That lasts for as long as the leader
    /// has ACLs disabled. Always `false` on a client agent, and in a secondary datacenter.
    pub fn is_management_policy_pending(&self) -> bool {
        self.creates_builtins() && self.node.view().acl_policy(&MANAGEMENT_POLICY_ID).is_none()
    }

    fn creates_builtins(&self) -> bool {
        !self.node.is_client() && self.node.acl_primary().is_none()
    }

    /// Fails in a secondary datacenter until the primary's ACLs have been replicated into `state` for the first time.
    pub(crate) fn check_replicated(&self, state: &State) -> Result<(), TokenError> {
        let primary = self.node.unreplicated_primary(state);
        primary.map_or(Ok(()), |primary| {
            Err(TokenError::NotReplicated(primary.to_owned()))
        })
    }

    /// Returns `true` if the token is cached, is up to date with `state`, and may read `key`. `false` is not
    /// a denial: the caller must then [`resolve`](Self::resolve) the token.
    #[inline]
    pub fn allows_cached_key_read(&self, state: &State, secret: &Secret, key: &[u8]) -> bool {
        let cached = self.token_cache.read();
        cached.get(secret.or_anonymous()).is_some_and(|resolved| {
            resolved.is_valid(state) && resolved.authorizer().allows(Kind::Key, Level::Read, key)
        })
    }

    /// Resolves a token against the current state. An empty secret selects the anonymous token. On a client
    /// agent this only reads the cache, so call [`resolve_on_client`](Self::resolve_on_client) first.
    ///
    /// # Errors
    ///
    /// Fails if the token does not exist or has expired, or if one of its policies cannot be parsed.
    pub fn resolve(&self, secret: &Secret) -> Result<Arc<ResolvedToken>, TokenError> {
        let state = self.node.view();
        let secret = secret.or_anonymous();
        let cached = self.token_cache.read().get(secret).cloned();
        if self.node.is_client() {
            // On a client agent, `resolve_on_client` has already filled the cache.
            return cached
                .or_else(|| self.recovery(secret))
                .ok_or(TokenError::NotFound);
        }
        if let Some(resolved) = cached.as_ref().filter(|resolved| resolved.is_valid(&state)) {
            return Ok(Arc::clone(resolved));
        }
        if let Err(error) = self.check_replicated(&state) {
            return self.recovery(secret).ok_or(error);
        }
        let token = state
            .acl_token_by_secret(secret.as_str())
            .filter(|token| !is_expired(token));
        if token.is_none() && secret.as_str() != ANONYMOUS_SECRET {
            if let Some(resolved) = self.recovery(secret) {
                return Ok(resolved);
            }
            // Take the cache's write lock only if the token is cached, so that requests with invalid tokens
            // cannot block other requests.
            if cached.is_some() {
                self.token_cache.write().remove(secret);
            }
            return Err(match state.acl_bootstrap_index() {
                0 => TokenError::NotBootstrapped,
                _ => TokenError::NotFound,
            });
        }
        let expanded = token
            .map(|token| state.acl_expand_roles(token))
            .unwrap_or_default();
        let policies = expanded.policies.iter().filter_map(|id| state.acl_policy(id));
        let compiled = self.compile(&expanded, policies.map(|policy| &**policy))?;
        let resolve = |permissions| ResolvedToken::from_state(token.cloned(), permissions, &state);
        let is_obsolete = |other: &ResolvedToken| !other.is_valid(&state);
        Ok(self
            .token_cache
            .write()
            .insert(secret.clone(), compiled, resolve, is_obsolete))
    }

    /// Drops the cached tokens that have not been used for a while. Call it every ten seconds.
    pub fn expire(&self) {
        if !self.node.is_client() {
            self.token_cache.write().sweep(SERVER_UNUSED_MAX, 0);
        } else if self.node.upstream_server().is_some() {
            self.token_cache.write().sweep(CLIENT_UNUSED_MAX, CLIENT_KEPT_MIN);
        }
    }

    /// Returns the permissions of the agent recovery token if `secret` is that token.
    fn recovery(&self, secret: &Secret) -> Option<Arc<ResolvedToken>> {
        let recovery = self.agent_tokens.get(TokenKind::AgentRecovery);
        if recovery.is_empty() || *secret != Secret::from(recovery) {
            return None;
        }
        let node = go_compat::quote(self.node.identity().node.as_bytes());
        let rules = format!("agent {node} {{ policy = \"write\" }} node_prefix \"\" {{ policy = \"read\" }}");
        let rules = Rules::parse(&rules).ok()?;
        Some(Arc::new(ResolvedToken::with_ttl(
            None,
            Permissions::new(&[rules], DefaultPolicy::Deny),
            Duration::ZERO,
        )))
    }

    /// Makes a client agent call `hook` with each secret that a server reports as unknown. Only the first call has an effect.
    pub fn set_unknown_token_hook(&self, hook: UnknownTokenHook) {
        let _ = self.unknown_token_hook.set(hook);
    }

    /// Resolves a token on a client agent, from the cache or else from a server.
    ///
    /// # Errors
    ///
    /// Fails like [`resolve`](Self::resolve). Also fails if ACLs are disabled on the servers, or if no server
    /// is reachable and the [`DownPolicy`] does not allow the request.
    pub async fn resolve_on_client(
        self: &Arc<Self>,
        secret: &Secret,
    ) -> Result<Arc<ResolvedToken>, TokenError> {
        let secret = secret.or_anonymous();
        if let Some(resolved) = self.recovery(secret) {
            return Ok(resolved);
        }
        let cached = self.token_cache.read().get(secret).cloned();
        match cached.filter(|resolved| !resolved.is_expired()) {
            Some(resolved) if resolved.is_valid(&self.node.view()) => Ok(resolved),
            Some(resolved) if self.settings.down_policy == DownPolicy::AsyncCache => {
                let (resolver, secret) = (Arc::clone(self), secret.clone());
                tokio::spawn(async move { resolver.fetch_from_server(secret, None).await });
                Ok(resolved)
            }
            cached => self.fetch_from_server(secret.clone(), cached).await,
        }
    }

    async fn fetch_from_server(
        &self,
        secret: Secret,
        cached: Option<Arc<ResolvedToken>>,
    ) -> Result<Arc<ResolvedToken>, TokenError> {
        let ttl = self.settings.token_ttl;
        let Some(granted) = self.node.resolve_token(secret.as_str()).await else {
            return match (self.settings.down_policy, cached) {
                (DownPolicy::Allow, _) => Ok(Arc::new(ResolvedToken::with_ttl(
                    None,
                    Permissions::new(&[], DefaultPolicy::Manage),
                    ttl,
                ))),
                (DownPolicy::ExtendCache | DownPolicy::AsyncCache, Some(cached)) => Ok(cached),
                _ => Err(self
                    .node
                    .upstream_refusal()
                    .map_or(TokenError::NoServer, TokenError::AgentRefused)),
            };
        };
        if !granted.acl_enabled {
            return Err(TokenError::DisabledOnServers);
        }
        if !granted.unreplicated_primary.is_empty() {
            self.token_cache.write().remove(&secret);
            return Err(TokenError::NotReplicated(granted.unreplicated_primary));
        }
        let token = granted.token.filter(|token| !is_expired(token));
        if token.is_none() && secret.as_str() != ANONYMOUS_SECRET {
            self.token_cache.write().remove(&secret);
            if let Some(hook) = self.unknown_token_hook.get() {
                hook(secret.as_str());
            }
            return Err(TokenError::NotFound);
        }
        let compiled = self.compile(&token.clone().unwrap_or_default(), &granted.policies)?;
        // Keep only the fields that requests need. The token's IDs are slices of the server's response, and would keep
        // the whole response in memory, including the policies.
        let token = token.map(|token| AclTokenRow {
            accessor: Bytes::copy_from_slice(&token.accessor),
            // The server's response omits the secret. Fill it in, because the anonymous token is recognized by its secret.
            secret: secret.as_str().to_owned(),
            description: token.description,
            expires_ns: token.expires_ns,
            ..AclTokenRow::default()
        });
        let resolve = |permissions| ResolvedToken::with_ttl(token, permissions, ttl);
        Ok(self
            .token_cache
            .write()
            .insert(secret, compiled, resolve, ResolvedToken::is_expired))
    }

    /// Returns the permissions of a token whose roles have already been expanded into `token` and `policies`. They are
    /// compiled only if no cached token has the same rules.
    fn compile<'a>(
        &self,
        token: &'a AclTokenRow,
        policies: impl IntoIterator<Item = &'a AclPolicyRow>,
    ) -> Result<(RulesDigest, Arc<Permissions>), TokenError> {
        let sources = policies
            .into_iter()
            .map(RuleSource::Policy)
            .chain(RuleSource::attached_to(token));
        let sources: BTreeMap<_, _> = sources
            .filter(|source| self.applies_here(*source))
            .map(|source| (digest(source), source))
            .collect();
        let mut rules = Sha256::default();
        for digest in sources.keys() {
            rules.update(digest);
        }
        let rules = rules.finalize();
        if let Some(shared) = self.token_cache.read().permissions(&rules) {
            return Ok((rules, shared));
        }
        let policies: Result<Vec<_>, _> = sources.into_values().map(RuleSource::rules).collect();
        Ok((rules, Permissions::new(&policies?, self.default_policy())))
    }

    /// Returns the policy that applies when no rule matches.
    pub(crate) fn default_policy(&self) -> DefaultPolicy {
        if self.settings.default_allow {
            DefaultPolicy::Allow
        } else {
            DefaultPolicy::Deny
        }
    }

    /// Returns whether the rules of `source` apply in the local datacenter.
    pub(crate) fn applies_here(&self, source: RuleSource<'_>) -> bool {
        let datacenters = match (source, source.template()) {
            (RuleSource::Policy(policy), _) => &policy.datacenters[..],
            (_, Some((.., datacenters))) => datacenters,
            (_, None) => return false,
        };
        datacenters.is_empty() || datacenters.contains(&self.node.identity().datacenter)
    }
}

/// Hashes the rules of `source`, for use as a cache key. A policy's modify index would not do, because after a snapshot
/// restore the same index can stand for other rules.
fn digest(source: RuleSource<'_>) -> RulesDigest {
    let (kind, text) = match (source, source.template()) {
        (RuleSource::Policy(policy), _) => (0, &*policy.rules),
        (_, Some((template, name, _))) => (1 + template as u8, name),
        (_, None) => (0, ""),
    };
    let mut digest = Sha256::default();
    digest.update([kind]);
    digest.update(text);
    digest.finalize()
}
