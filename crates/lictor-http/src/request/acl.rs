//! ACL enforcement. Every request is authorized through this module before it accesses a resource.
//!
//! `lictor-auth` resolves tokens to permissions. A [`RequestAuthorizer`] applies them to one request.
//! When ACLs are disabled, no token is resolved and the request's token is not even parsed.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use lictor_acl::{Access as Level, Resource as Kind};
use lictor_auth::{AclSettings, ResolvedToken, Secret, TokenError, TokenPermissions, TokenResolver};
use lictor_node::{AclReplicationHooks, AgentDenied, Consistency, Node};
use lictor_proto::builtin_acl::ANONYMOUS_SECRET;
use lictor_proto::v1::AclTokenRow;
use lictor_proto::{Command, SessionId, go_compat};
use lictor_state::State;
use parking_lot::{Mutex, RwLock};

use crate::response::error::ApiError;
use crate::response::reply::{AclPolicyHeader, Reply};

mod permit;
mod visibility;

pub(crate) use permit::Permit;
pub(crate) use visibility::{KeyFilter, ReadScope, Visibility};

/// Time after which a request without a body synchronizes with the cluster again before it relies on its permissions.
const SYNC_MAX_AGE: Duration = Duration::from_millis(5);

/// The type of access that a request needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
}

/// The resource that a request accesses.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Resource<'a> {
    Key(&'a [u8]),
    /// All keys under a prefix.
    KeyPrefix(&'a [u8]),
    /// The sessions of the named node.
    Session(&'a str),
    Node(&'a str),
    Service(&'a str),
    /// The agent endpoints of the named node (Consul's `agent` ACL resource).
    Agent(&'a str),
    Event(&'a str),
    /// The prepared queries with this name.
    Query(&'a str),
    Operator,
    Keyring,
    Acl,
}

impl<'a> Resource<'a> {
    fn kind(&self) -> Kind {
        match self {
            Self::Key(_) | Self::KeyPrefix(_) => Kind::Key,
            Self::Session(_) => Kind::Session,
            Self::Node(_) => Kind::Node,
            Self::Service(_) => Kind::Service,
            Self::Agent(_) => Kind::Agent,
            Self::Event(_) => Kind::Event,
            Self::Query(_) => Kind::Query,
            Self::Operator => Kind::Operator,
            Self::Keyring => Kind::Keyring,
            Self::Acl => Kind::Acl,
        }
    }

    fn name(&self) -> &'a [u8] {
        match *self {
            Self::Key(name) | Self::KeyPrefix(name) => name,
            Self::Session(name)
            | Self::Node(name)
            | Self::Service(name)
            | Self::Agent(name)
            | Self::Event(name)
            | Self::Query(name) => name.as_bytes(),
            Self::Operator | Self::Keyring | Self::Acl => b"",
        }
    }
}

/// The server-wide ACL subsystem. Holds `None` when ACLs are disabled.
#[derive(Clone, Default)]
pub(crate) struct Acl(Option<Arc<TokenResolver>>);

impl Acl {
    /// Creates the ACL subsystem, which is disabled if `settings` is `None`. Also installs the hooks that
    /// authorize session renewals, registrations from client agents, and ACL replication.
    pub(crate) fn new(
        node: &Node,
        agent_tokens: &Arc<lictor_agent::Tokens>,
        settings: Option<AclSettings>,
    ) -> Self {
        let resolver =
            settings.map(|settings| Arc::new(TokenResolver::new(node, Arc::clone(agent_tokens), settings)));
        if let Some(resolver) = &resolver {
            // Use a weak reference to avoid a cycle: the resolver holds the node.
            let resolver = Arc::downgrade(resolver);
            node.agents()
                .set_agent_authorizer(Box::new(move |secret, command| {
                    let resolver = resolver
                        .upgrade()
                        .ok_or_else(|| AgentDenied("server is shutting down".to_owned()))?;
                    let authz = RequestAuthorizer(Some(AuthzState::new(
                        &resolver,
                        secret.to_owned().into(),
                        Access::Write,
                    )));
                    authz
                        .authorize_registration(command)
                        .map_err(|error| AgentDenied(error.into_text()))
                }));
        }
        let weak = resolver.as_ref().map(Arc::downgrade);
        node.restorer().set_authorizer(Box::new(move |secret| {
            let Some(weak) = &weak else { return true };
            weak.upgrade().is_some_and(|resolver| {
                let authz = AuthzState::new(&resolver, secret.to_owned().into(), Access::Write);
                authz
                    .check_permission(&Permission::new(Resource::Acl, Access::Write))
                    .is_ok()
            })
        }));
        let weak = resolver.as_ref().map(Arc::downgrade);
        node.sessions().set_authorizer(Box::new(move |secret, session| {
            let Some(weak) = &weak else { return Ok(()) };
            let resolver = weak
                .upgrade()
                .ok_or_else(|| "server is shutting down".to_owned())?;
            let authz = AuthzState::new(&resolver, secret.to_owned().into(), Access::Write);
            let authz = RequestAuthorizer(Some(authz));
            let checked = match session {
                Some(session) => authz.authorize(Resource::Session(&session.node), Access::Write),
                None => authz.check_token(),
            };
            checked.map_err(ApiError::into_text)
        }));
        node.agents()
            .set_node_authorizer(node_authorizer(resolver.as_ref()));
        if let Some(resolver) = &resolver {
            node.start_acl_replication(replication_hooks(resolver, agent_tokens));
        }
        Self(resolver)
    }

    /// Returns `true` if ACLs are enabled. If they are not, request tokens are not parsed.
    pub(crate) fn is_enabled(&self) -> bool {
        self.0.is_some()
    }

    /// Returns `true` if the request's ACL token is in the token cache and allows reading `key` in `state`.
    /// This fast path avoids creating a [`RequestAuthorizer`] for single-key reads. `false` means that the
    /// full ACL check must decide.
    pub(crate) fn allows_cached_key_read(
        &self,
        state: &State,
        key: &[u8],
        secret: impl FnOnce() -> Option<String>,
    ) -> bool {
        let Some(resolver) = &self.0 else { return true };
        resolver.allows_cached_key_read(state, &resolver.secret_or_default(secret()), key)
    }

    /// See [`TokenResolver::set_unknown_token_hook`].
    pub(crate) fn set_unknown_token_hook(&self, hook: lictor_auth::UnknownTokenHook) {
        if let Some(resolver) = &self.0 {
            resolver.set_unknown_token_hook(hook);
        }
    }

    /// Drops the cached tokens that have not been used for a while. Call it every ten seconds.
    pub(crate) fn expire_tokens(&self) {
        if let Some(resolver) = &self.0 {
            resolver.expire();
        }
    }

    /// Returns `true` if the leader has yet to create the configured initial management token.
    pub(crate) fn is_initial_token_pending(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|resolver| resolver.is_initial_token_pending())
    }

    /// Returns `true` if the leader has yet to create the management policy.
    pub(crate) fn is_management_policy_pending(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|resolver| resolver.is_management_policy_pending())
    }

    /// Returns the value of the `X-Consul-Default-ACL-Policy` response header.
    pub(crate) fn policy_header(&self) -> AclPolicyHeader {
        match &self.0 {
            Some(resolver) if !resolver.settings().default_allow => AclPolicyHeader::Deny,
            _ => AclPolicyHeader::Allow,
        }
    }
}

/// Authorizes one request with the request's ACL token. Every item of a list response is checked here before
/// it is returned. Clones share their state.
#[derive(Clone, Default)]
pub(crate) struct RequestAuthorizer(Option<Arc<AuthzState>>);

struct AuthzState {
    resolver: Arc<TokenResolver>,
    /// The secret that the client sent, or else the agent's default token. Empty if there is neither.
    secret: Secret,
    /// The token and its permissions, resolved from `secret` on first use and again each time a blocking
    /// query wakes up.
    resolved: RwLock<Option<Result<Arc<ResolvedToken>, TokenError>>>,
    /// Whether any result was omitted from the response because the token may not read it.
    has_filtered: AtomicBool,
    /// When the request last passed a read barrier or, on a client agent, fetched its token. `None` on routes that
    /// must work without a leader.
    synced_at: Mutex<Option<Instant>>,
    /// Whether the request has a body. Its client may send that after a revocation, however recent `synced_at` is.
    has_body: AtomicBool,
    /// For a read, the permissions checked so far. They are checked again when a blocking query wakes up.
    recheck: Option<Mutex<Vec<Permission<'static>>>>,
}

/// A permission on one resource.
#[derive(Debug, Clone, PartialEq)]
struct Permission<'a> {
    kind: Kind,
    access: Access,
    name: Cow<'a, [u8]>,
    /// Whether the permission covers all resources whose name starts with `name`.
    is_prefix: bool,
}

impl<'a> Permission<'a> {
    fn new(resource: Resource<'a>, access: Access) -> Self {
        Self {
            kind: resource.kind(),
            access,
            name: resource.name().into(),
            is_prefix: matches!(resource, Resource::KeyPrefix(_)),
        }
    }

    fn into_owned(self) -> Permission<'static> {
        Permission {
            kind: self.kind,
            access: self.access,
            name: self.name.into_owned().into(),
            is_prefix: self.is_prefix,
        }
    }

    /// Builds Consul's 403 error for a token that lacks this permission.
    fn denied(&self, resolved: &ResolvedToken, access: Level) -> ApiError {
        let kind = self.kind;
        let lacks = format!("lacks permission '{}:{}'", kind.as_str(), access.as_str());
        let on = if kind.is_singleton() || self.name.is_empty() {
            String::new()
        } else {
            format!(" on {}", go_compat::quote(&self.name))
        };
        ApiError::forbidden(
            match resolved.token().filter(|token| token.secret != ANONYMOUS_SECRET) {
                Some(token) => format!(
                    "Permission denied: token with AccessorID '{}' {lacks}{on}",
                    SessionId::from_slice(&token.accessor).unwrap_or_default()
                ),
                None => format!(
                    "Permission denied: anonymous token {lacks}{on}. The anonymous token is used implicitly when a request does \
                 not specify a token."
                ),
            },
        )
    }
}

impl AuthzState {
    /// Creates the state for one request. For a read, checked permissions are recorded so that they can be
    /// checked again later.
    fn new(resolver: &Arc<TokenResolver>, secret: Secret, access: Access) -> Arc<Self> {
        Arc::new(Self {
            resolver: Arc::clone(resolver),
            secret,
            resolved: RwLock::new(None),
            has_filtered: AtomicBool::new(false),
            synced_at: Mutex::new(None),
            has_body: AtomicBool::new(false),
            recheck: (access == Access::Read).then(Mutex::default),
        })
    }

    fn check_permission(&self, permission: &Permission<'_>) -> Result<(), ApiError> {
        let resolved = self.resolve().map_err(|error| ApiError::from(&error))?;
        self.check_against(&resolved, permission)
    }

    fn check_against(&self, resolved: &ResolvedToken, permission: &Permission<'_>) -> Result<(), ApiError> {
        let (authorizer, name) = (resolved.authorizer(), &*permission.name);
        let (level, is_allowed) = match (permission.is_prefix, permission.access) {
            // Unless `enable_key_list_policy` is set, listing a prefix needs no permission; each key is
            // checked individually instead.
            (true, Access::Read) if !self.resolver.settings().enable_key_list_policy => return Ok(()),
            (true, Access::Read) => (Level::List, authorizer.key_list(name)),
            (true, Access::Write) => (Level::Write, authorizer.key_write_prefix(name)),
            (false, Access::Read) => (Level::Read, authorizer.allows(permission.kind, Level::Read, name)),
            (false, Access::Write) => (
                Level::Write,
                authorizer.allows(permission.kind, Level::Write, name),
            ),
        };
        if is_allowed {
            Ok(())
        } else {
            Err(permission.denied(resolved, level))
        }
    }

    /// On a client agent, resolves the token from the cache or through a server.
    async fn fetch(&self) {
        let resolved = self.resolver.resolve_on_client(&self.secret).await;
        *self.resolved.write() = Some(resolved);
        *self.synced_at.lock() = Some(Instant::now());
    }

    fn is_sync_due(&self) -> bool {
        self.synced_at
            .lock()
            .is_some_and(|at| self.has_body.load(Ordering::Relaxed) || at.elapsed() >= SYNC_MAX_AGE)
    }

    /// Brings this agent's knowledge of the token up to date: on a client agent, within `acl.token_ttl`.
    async fn sync_again(&self) -> Result<(), ApiError> {
        let node = self.resolver.node();
        if node.is_client() {
            self.fetch().await;
        } else if node.reads().try_read(Consistency::Default).is_none() {
            node.read(Consistency::Default).await?;
            *self.synced_at.lock() = Some(Instant::now());
        }
        Ok(())
    }

    fn resolve(&self) -> Result<Arc<ResolvedToken>, TokenError> {
        if let Some(resolved) = &*self.resolved.read() {
            return resolved.clone();
        }
        let resolved = self.resolver.resolve(&self.secret);
        *self.resolved.write() = Some(resolved.clone());
        resolved
    }
}

impl RequestAuthorizer {
    /// Creates an authorizer for a write. `secret` returns the secret that the client sent: empty selects the
    /// anonymous token, and `None` selects this agent's default token.
    pub(crate) fn new(acl: &Acl, secret: impl FnOnce() -> Option<String>) -> Self {
        let inner = |resolver| AuthzState::new(resolver, resolver.secret_or_default(secret()), Access::Write);
        Self(acl.0.as_ref().map(inner))
    }

    /// Creates an authorizer for a read, which may block. Its permissions are checked again whenever it wakes
    /// up.
    pub(crate) fn for_read(acl: &Acl, secret: impl FnOnce() -> Option<String>) -> Self {
        let inner = |resolver| AuthzState::new(resolver, resolver.secret_or_default(secret()), Access::Read);
        Self(acl.0.as_ref().map(inner))
    }

    /// On a client agent, asks a server to resolve the request's ACL token. Must complete before any
    /// permission check.
    pub(crate) async fn prefetch(&self) {
        if let Some(inner) = &self.0
            && inner.resolver.node().is_client()
        {
            inner.fetch().await;
        }
    }

    /// Records that the request has passed a read barrier.
    pub(crate) fn mark_synced(&self) {
        if let Some(inner) = &self.0 {
            *inner.synced_at.lock() = Some(Instant::now());
        }
    }

    /// Records that the request has a body, so that each of its effects synchronizes with the cluster first.
    pub(crate) fn mark_has_body(&self) {
        if let Some(inner) = &self.0 {
            inner.has_body.store(true, Ordering::Relaxed);
        }
    }

    /// Checks that the token permits a registration that a client agent proposes. The node's identity and its
    /// `serfHealth` check need no permission, because they describe the agent itself, unless the agent takes the
    /// node over from another one.
    fn authorize_registration(&self, command: &Command) -> Result<(), ApiError> {
        let Command::Register(register) = command else {
            return Ok(());
        };
        let node = register.node.as_ref().map_or("", |node| &node.node);
        if let Some(service) = &register.service {
            self.authorize(Resource::Service(&service.service), Access::Write)?;
        }
        let Some(inner) = &self.0 else { return Ok(()) };
        let view = inner.resolver.node().view();
        if let (Some(claimed), Some(existing)) = (&register.node, view.node(node))
            && !claimed.id.eq_ignore_ascii_case(&existing.id)
        {
            self.authorize(Resource::Node(&existing.node), Access::Write)?;
        }
        for check in register
            .checks
            .iter()
            .filter(|check| check.check_id != "serfHealth" || !check.service_id.is_empty())
        {
            let service = match &register.service {
                Some(service) if service.id == check.service_id => Some(&service.service),
                _ => view
                    .service(node, &check.service_id)
                    .map(|service| &service.service),
            };
            let resource = service.map_or(Resource::Node(node), |service| Resource::Service(service));
            self.authorize(resource, Access::Write)?;
            if lictor_agent::is_reserved_for_others(&check.check_id, &check.service_id) {
                self.authorize(Resource::Node(node), Access::Write)?;
            }
        }
        Ok(())
    }

    /// Creates a new read authorizer for the same ACL token, with no resolved token or recorded permission
    /// checks.
    pub(crate) fn fork_for_read(&self) -> Self {
        let fork =
            |inner: &Arc<AuthzState>| AuthzState::new(&inner.resolver, inner.secret.clone(), Access::Read);
        Self(self.0.as_ref().map(fork))
    }

    /// Creates an authorizer for a different token.
    pub(crate) fn with_token(&self, secret: &str) -> Self {
        Self(
            self.0
                .as_ref()
                .map(|inner| AuthzState::new(&inner.resolver, secret.to_owned().into(), Access::Write)),
        )
    }

    /// Returns the token's secret, or an empty string if the request has no token or ACLs are disabled.
    pub(crate) fn secret(&self) -> &str {
        self.0.as_ref().map_or("", |inner| inner.secret.as_str())
    }

    /// Returns the secret to send to a leader that authorizes the request, or `None` if ACLs are disabled.
    pub(crate) fn secret_for_leader(&self) -> Option<&str> {
        Some(self.0.as_ref()?.secret.as_str())
    }

    /// Returns the token, or `None` if ACLs are disabled or the token does not exist.
    pub(crate) fn token(&self) -> Option<Arc<AclTokenRow>> {
        self.0.as_ref()?.resolve().ok()?.token().cloned()
    }

    /// Returns the token with which this request was last checked, if it has been checked.
    pub(crate) fn checked_token(&self) -> Option<Arc<AclTokenRow>> {
        self.0
            .as_ref()?
            .resolved
            .read()
            .as_ref()?
            .as_ref()
            .ok()?
            .token()
            .cloned()
    }

    /// Returns the permissions of the token with this accessor ID, or of the request's token if `accessor` is
    /// `None`.
    ///
    /// # Errors
    ///
    /// Returns 403 if the token does not exist, or 500 if one of its policies cannot be parsed.
    pub(crate) fn permissions<'s>(
        &self,
        state: &'s State,
        accessor: Option<&[u8]>,
    ) -> Result<TokenPermissions<'s>, ApiError> {
        let Some(inner) = &self.0 else {
            return Ok(TokenPermissions::unrestricted());
        };
        let permissions = inner.resolver.permissions(state, self.secret(), accessor);
        permissions.map_err(|error| ApiError::from(&error))
    }

    /// Resolves the token again and rechecks the recorded permissions, which may have been revoked while a
    /// blocking query waited.
    ///
    /// # Errors
    ///
    /// Returns 403 if the token no longer exists or has lost a permission.
    pub(crate) fn refresh(&self) -> Result<(), ApiError> {
        let Some(inner) = &self.0 else { return Ok(()) };
        inner.has_filtered.store(false, Ordering::Relaxed);
        // A client agent keeps the result of its last fetch, which may come from `acl.down_policy`.
        if !inner.resolver.node().is_client() {
            *inner.resolved.write() = None;
        }
        self.check_token()?;
        let recheck = inner.recheck.as_ref().map(|recheck| recheck.lock());
        recheck
            .iter()
            .flat_map(|recheck| recheck.iter())
            .try_for_each(|permission| inner.check_permission(permission))
    }

    /// Like [`Self::refresh`], for routes that a client agent serves itself. There, the token is fetched again
    /// once its cache entry has expired.
    ///
    /// # Errors
    ///
    /// Returns 403 if the token no longer exists or has lost a permission, or as `acl.down_policy` requires.
    pub(crate) async fn reauthorize(&self) -> Result<(), ApiError> {
        if self.0.as_ref().is_some_and(|inner| inner.is_sync_due()) {
            self.prefetch().await;
        }
        self.refresh()
    }

    /// Checks that the token exists.
    ///
    /// # Errors
    ///
    /// Returns 403 `ACL not found` if it does not.
    pub(crate) fn check_token(&self) -> Result<(), ApiError> {
        let Some(inner) = &self.0 else { return Ok(()) };
        inner.resolve().map(drop).map_err(|error| ApiError::from(&error))
    }

    /// Checks that the token has `access` to `resource`.
    ///
    /// # Errors
    ///
    /// Returns 403 with Consul's message if the permission is missing or the token does not exist.
    pub(crate) fn authorize(&self, resource: Resource<'_>, access: Access) -> Result<(), ApiError> {
        let Some(inner) = &self.0 else { return Ok(()) };
        let permission = Permission::new(resource, access);
        inner.check_permission(&permission)?;
        if let Some(recheck) = &inner.recheck {
            let mut recheck = recheck.lock();
            if !recheck.contains(&permission) {
                recheck.push(permission.into_owned());
            }
        }
        Ok(())
    }

    /// Returns whether the token has the given permission.
    ///
    /// # Errors
    ///
    /// Returns 403 if the token does not exist.
    pub(crate) fn allows(&self, kind: Kind, level: Level, name: &[u8]) -> Result<bool, ApiError> {
        let Some(inner) = &self.0 else { return Ok(true) };
        let resolved = inner.resolve().map_err(|error| ApiError::from(&error))?;
        Ok(resolved.authorizer().allows(kind, level, name))
    }

    /// Returns `true` if the token may read token secrets, which requires `acl:write`.
    pub(crate) fn can_read_secrets(&self) -> bool {
        self.allows(Kind::Acl, Level::Write, b"").unwrap_or(false)
    }

    /// Returns `true` if the token may read `resource`. Otherwise marks the response as filtered.
    pub(crate) fn can_read(&self, resource: Resource<'_>) -> bool {
        let Some(inner) = &self.0 else { return true };
        let (kind, name) = (resource.kind(), resource.name());
        let is_readable = inner.resolve().is_ok_and(|resolved| match resource {
            // An event for a whole key prefix, such as a recursive delete, is visible to any token that may
            // read at least part of the prefix.
            Resource::KeyPrefix(_) => {
                resolved.authorizer().allows_prefix(kind, Level::Read, name) != Some(false)
            }
            _ => resolved.authorizer().allows(kind, Level::Read, name),
        });
        if !is_readable {
            inner.has_filtered.store(true, Ordering::Relaxed);
        }
        is_readable
    }

    /// Returns `true` if ACLs have caused any result to be omitted from the response so far.
    pub(crate) fn has_filtered_rows(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|inner| inner.has_filtered.load(Ordering::Relaxed))
    }

    /// Finalizes a reply. Returns an error if the ACL token could not be resolved, and otherwise adds
    /// `X-Consul-Results-Filtered-By-ACLs` if results were omitted.
    pub(crate) fn finish(&self, reply: Reply) -> Result<Reply, ApiError> {
        let Some(inner) = &self.0 else { return Ok(reply) };
        match &*inner.resolved.read() {
            Some(Err(error)) => Err(error.into()),
            Some(Ok(resolved)) => {
                Ok(self.mark_if_filtered(reply.charged_to(|| visibility::caller_id(resolved))))
            }
            None => Ok(reply),
        }
    }

    /// Adds `X-Consul-Results-Filtered-By-ACLs` if ACLs caused results to be omitted. Requests without a
    /// token never get the header.
    pub(crate) fn mark_if_filtered(&self, reply: Reply) -> Reply {
        let needs_header = self.has_filtered_rows() && !self.is_anonymous();
        if needs_header {
            reply.with_filtered_by_acls()
        } else {
            reply
        }
    }
}

/// Returns the check of `node:write`, which a client agent needs for its node's metadata and for a certificate.
fn node_authorizer(resolver: Option<&Arc<TokenResolver>>) -> lictor_node::NodeAuthorizer {
    let weak = resolver.map(Arc::downgrade);
    Box::new(move |secret, node| {
        let Some(weak) = &weak else { return Ok(()) };
        let resolver = weak
            .upgrade()
            .ok_or_else(|| "server is shutting down".to_owned())?;
        let authz = RequestAuthorizer(Some(AuthzState::new(
            &resolver,
            secret.to_owned().into(),
            Access::Write,
        )));
        authz
            .authorize(Resource::Node(node), Access::Write)
            .map_err(ApiError::into_text)
    })
}

fn replication_hooks(
    resolver: &Arc<TokenResolver>,
    agent_tokens: &Arc<lictor_agent::Tokens>,
) -> AclReplicationHooks {
    let (resolver, agent_tokens) = (Arc::downgrade(resolver), Arc::clone(agent_tokens));
    AclReplicationHooks {
        token: Box::new(move || agent_tokens.get(lictor_agent::TokenKind::Replication)),
        authorize: Box::new(move |secret| {
            let resolver = resolver.upgrade().ok_or("server is shutting down")?;
            let authz = AuthzState::new(&resolver, secret.to_owned().into(), Access::Write);
            (authz.check_permission(&Permission::new(Resource::Acl, Access::Write)))
                .map_err(ApiError::into_text)
        }),
    }
}
