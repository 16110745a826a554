//! ACL enforcement. Every request is authorized through this module before it accesses a resource.
//!
//! ```text
//! secret ──> token ──> policies, roles, identities ──> ResolvedToken, cached until any of them changes
//!                                                        └─ a RequestAuthorizer consults it for one request
//! ```
//!
//! When ACLs are disabled, no token is resolved and the request's token is not even parsed.

use std::borrow::Cow;
use std::collections::HashMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use lictor_acl::{Access as Level, Authorizer, Last, Otherwise, Policy as Rules, Resource as Kind};
use lictor_agent::Purpose;
use lictor_node::Node;
use lictor_proto::v1::{AclPolicyRow, AclTokenRow};
use lictor_proto::{ACCESS_LEVEL, Command, LogIndex, SessionId, go};
use lictor_state::{Area, State};
use parking_lot::{Mutex, RwLock};

use crate::answer::error::ApiError;
use crate::answer::reply::{Policy, Reply};

mod given;
mod in_order;
mod secret;

pub(crate) use given::{Reason, Source};
pub(crate) use in_order::KeysInOrder;
use secret::Secret;

/// Secret ID of the anonymous token, which applies to requests without a token.
pub(crate) const ANONYMOUS: &str = "anonymous";
/// Maximum number of cached tokens, and separately of cached policies. A full cache is cleared entirely;
/// resolving a token again takes a few microseconds.
const KNOWN_MAX: usize = 64 * 1024;

/// ACL settings.
#[derive(Clone, Default)]
pub struct AccessControl {
    /// Whether access is allowed when no rule matches (Consul's `acl.default_policy`).
    pub allows_by_default: bool,
    /// Whether listing keys requires the `list` permission (Consul's `acl.enable_key_list_policy`).
    pub guards_lists: bool,
    /// Secret ID of a management token that the first leader creates (Consul's
    /// `acl.tokens.initial_management`). Empty if not configured.
    pub initial_management: String,
    /// Path of the file whose reset index permits another ACL bootstrap after the initial token is lost
    /// (Consul's `acl-bootstrap-reset` in `data_dir`). `None` without a data directory.
    pub bootstrap_reset: Option<PathBuf>,
    /// How long a client agent caches a token that a server has resolved (Consul's `acl.token_ttl`).
    pub known_for: Duration,
    /// How a client agent treats tokens while no server is reachable (Consul's `acl.down_policy`).
    pub when_down: WhenDown,
}

/// How a client agent authorizes requests when no server is reachable to resolve their tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum WhenDown {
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

impl fmt::Debug for AccessControl {
    /// Omits the management token's secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AccessControl")
            .field("default_allow", &self.allows_by_default)
            .field("enable_key_list_policy", &self.guards_lists)
            .finish_non_exhaustive()
    }
}

/// The permission that a route requires. Handlers perform the check themselves, because the resource name
/// comes from the request. [`RequestAuthorizer::finish_route`] verifies that they did.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Takes {
    /// No permission. The route returns public information or describes the caller's own token.
    Nothing,
    /// Reads are filtered to the rows that the token may read. Writes require a permission check.
    Sight,
    /// A permission on this kind of resource.
    Right(Kind),
    /// Permissions that depend on the request body or on the rows that it refers to.
    Rights,
    /// The permissions of each operation in the request, which may contain no operations.
    Each,
}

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
    /// The agent of the named node.
    Agent(&'a str),
    Event(&'a str),
    /// The prepared queries with this name.
    Query(&'a str),
    Operator,
    Keyring,
    Acl,
}

impl Resource<'_> {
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

    fn name(&self) -> &[u8] {
        match self {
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

/// The reason why a token could not be resolved.
#[derive(Debug, Clone, thiserror::Error)]
enum Refusal {
    #[error("ACL not found")]
    Unknown,
    #[error(
        "ACL system must be bootstrapped before making any requests that require authorization: ACL not found"
    )]
    NotBootstrapped,
    /// One of the token's policies cannot be parsed. It cannot be skipped, because it might contain a deny
    /// rule.
    #[error("{0}")]
    Unreadable(String),
    /// A client agent could not reach a server to resolve the token.
    #[error("Permission denied: no server is reachable to resolve the ACL token")]
    Untold,
    #[error(
        "Permission denied: ACLs are enabled on this agent but not on the servers; set acl.enabled \
         on the servers"
    )]
    Uncontrolled,
}

impl From<&Refusal> for ApiError {
    fn from(refusal: &Refusal) -> Self {
        match refusal {
            Refusal::Unreadable(_) => Self::internal(refusal.to_string()),
            _ => Self::forbidden(refusal.to_string()),
        }
    }
}

/// A token with its compiled permissions, and the indexes at which they were computed.
struct Grants {
    /// `None` if there is no token row, for example for an anonymous request when the anonymous token does
    /// not exist.
    token: Option<Arc<AclTokenRow>>,
    authorizer: Authorizer,
    policies_at: u64,
    replaced_at: LogIndex,
    /// Index of the token table at which this entry was last validated.
    tokens_at: AtomicU64,
    /// On a client agent, the time at which the cache entry expires.
    until: Option<Instant>,
}

impl Grants {
    /// Returns `true` if this cache entry is still up to date.
    fn hold(&self, state: &State) -> bool {
        if let Some(until) = self.until {
            return Instant::now() < until && !self.is_over();
        }
        let tokens_at = state.area_index(Area::AclTokens).0;
        if self.policies_at != state.area_index(Area::AclPolicies).0
            || self.replaced_at != state.replaced_at()
            || self.is_over()
        {
            return false;
        }
        if self.tokens_at.load(Ordering::Relaxed) == tokens_at {
            return true;
        }
        // The token table changed, but most likely for another token.
        let holds = self.token.as_ref().is_some_and(|token| {
            let now = state.acl_token(&token.accessor);
            now.is_some_and(|now| now.modify_index == token.modify_index)
        });
        if holds {
            self.tokens_at.store(tokens_at, Ordering::Relaxed);
        }
        holds
    }

    /// Creates a client agent's cache entry, which expires after `ttl`.
    fn of_agent(token: Option<AclTokenRow>, authorizer: Authorizer, lasts: Duration) -> Self {
        Self {
            token: token.map(Arc::new),
            authorizer,
            policies_at: 0,
            replaced_at: LogIndex(0),
            tokens_at: AtomicU64::new(0),
            until: Some(Instant::now() + lasts),
        }
    }

    fn is_over(&self) -> bool {
        self.token.as_ref().is_some_and(|token| is_over(token))
    }

    fn is_anonymous(&self) -> bool {
        self.token.as_ref().is_none_or(|token| token.secret == ANONYMOUS)
    }

    /// Builds Consul's 403 error for a missing permission.
    fn refusal(&self, right: &Right<'_>, access: Level) -> ApiError {
        let kind = right.kind;
        let lacks = format!("lacks permission '{}:{}'", kind.word(), access.word());
        let on = if kind.is_single() {
            String::new()
        } else {
            format!(" on {}", go::quote(&right.name))
        };
        ApiError::forbidden(match self.token.as_ref().filter(|_| !self.is_anonymous()) {
            Some(token) => format!(
                "Permission denied: token with AccessorID '{}' {lacks}{on}",
                SessionId::from_slice(&token.accessor).unwrap_or_default()
            ),
            None => format!(
                "Permission denied: anonymous token {lacks}{on}. The anonymous token is used implicitly when a request does \
                 not specify a token."
            ),
        })
    }
}

/// Returns `true` if the token has expired. The leader deletes expired tokens shortly afterwards.
pub(crate) fn is_over(token: &AclTokenRow) -> bool {
    token.expires_ns != 0 && token.expires_ns <= now_ns()
}

pub(crate) fn now_ns() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}

const fn bit(kind: Kind) -> u32 {
    1 << kind as u32
}

struct Tokens {
    node: Node,
    settings: AccessControl,
    /// This agent's own tokens.
    own: Arc<lictor_agent::Tokens>,
    /// Cache of resolved tokens by secret. The map's hasher uses a random per-process key.
    known: RwLock<HashMap<Secret, Arc<Grants>>>,
    /// Cache of parsed policies by ID, each with the modify index at which it was parsed.
    rules: Mutex<HashMap<Bytes, (u64, Arc<Rules>)>>,
}

impl Tokens {
    /// Returns the secret that the client sent, or else this agent's default token.
    fn or_default(&self, sent: Option<String>) -> String {
        sent.unwrap_or_else(|| self.own.get(Purpose::Default))
    }

    fn grants(&self, secret: &Secret) -> Result<Arc<Grants>, Refusal> {
        let state = self.node.view();
        let secret = secret.or_anonymous();
        let known = self.known.read().get(secret).cloned();
        if self.node.is_client() {
            // On a client agent, `resolve_on_client` has already filled the cache.
            return known.or_else(|| self.recovery(secret)).ok_or(Refusal::Unknown);
        }
        if let Some(grants) = known.as_ref().filter(|grants| grants.hold(&state)) {
            return Ok(Arc::clone(grants));
        }
        let token = state.acl_token_of(&secret.0).filter(|token| !is_over(token));
        if token.is_none() && &*secret.0 != ANONYMOUS {
            if let Some(grants) = self.recovery(secret) {
                return Ok(grants);
            }
            // Take the write lock only if there is an entry to remove, so that requests with invalid tokens
            // cannot block others.
            if known.is_some() {
                self.known.write().remove(secret);
            }
            return Err(match state.acl_bootstrap_index() {
                0 => Refusal::NotBootstrapped,
                _ => Refusal::Unknown,
            });
        }
        let whole = token.map(|token| state.acl_whole(token)).unwrap_or_default();
        let policies = whole.policies.iter().filter_map(|id| state.acl_policy(id));
        let grants = Grants {
            authorizer: self.authorizer(&whole, policies.map(|policy| &**policy))?,
            token: token.cloned(),
            policies_at: state.area_index(Area::AclPolicies).0,
            replaced_at: state.replaced_at(),
            tokens_at: AtomicU64::new(state.area_index(Area::AclTokens).0),
            until: None,
        };
        Ok(self.keep(secret.clone(), grants))
    }

    fn keep(&self, secret: Secret, grants: Grants) -> Arc<Grants> {
        let grants = Arc::new(grants);
        let mut known = self.known.write();
        if known.len() >= KNOWN_MAX {
            known.clear();
        }
        known.insert(secret, Arc::clone(&grants));
        grants
    }

    /// Returns the permissions of the agent recovery token if `secret` is that token.
    fn recovery(&self, secret: &Secret) -> Option<Arc<Grants>> {
        let recovery = self.own.get(Purpose::AgentRecovery);
        if recovery.is_empty() || *secret != Secret(recovery.into()) {
            return None;
        }
        let node = go::quote(self.node.identity().node.as_bytes());
        let rules = format!("agent {node} {{ policy = \"write\" }} node_prefix \"\" {{ policy = \"read\" }}");
        let rules = Rules::parse(&rules).ok()?;
        Some(Arc::new(Grants::of_agent(
            None,
            Authorizer::new([&rules], Otherwise::Deny),
            Duration::ZERO,
        )))
    }

    /// Resolves a token on a client agent, from the cache or else from a server.
    async fn look_up(self: &Arc<Self>, secret: &Secret) -> Result<Arc<Grants>, Refusal> {
        let secret = secret.or_anonymous();
        if let Some(grants) = self.recovery(secret) {
            return Ok(grants);
        }
        let known = self.known.read().get(secret).cloned();
        match known.filter(|grants| !grants.is_over()) {
            Some(grants) if grants.hold(&self.node.view()) => Ok(grants),
            Some(grants) if self.settings.when_down == WhenDown::AsyncCache => {
                let (tokens, secret) = (Arc::clone(self), secret.clone());
                tokio::spawn(async move { tokens.ask(secret, None).await });
                Ok(grants)
            }
            known => self.ask(secret.clone(), known).await,
        }
    }

    async fn ask(&self, secret: Secret, known: Option<Arc<Grants>>) -> Result<Arc<Grants>, Refusal> {
        let lasts = self.settings.known_for;
        let Some(granted) = self.node.granted(&secret.0).await else {
            return match (self.settings.when_down, known) {
                (WhenDown::Allow, _) => Ok(Arc::new(Grants::of_agent(None, Authorizer::management(), lasts))),
                (WhenDown::ExtendCache | WhenDown::AsyncCache, Some(known)) => Ok(known),
                _ => Err(Refusal::Untold),
            };
        };
        if !granted.is_controlled {
            return Err(Refusal::Uncontrolled);
        }
        let token = granted.token.filter(|token| !is_over(token));
        if token.is_none() && &*secret.0 != ANONYMOUS {
            self.known.write().remove(&secret);
            return Err(Refusal::Unknown);
        }
        // Fill in the secret, because it identifies the anonymous token.
        let token = token.map(|token| AclTokenRow {
            secret: secret.0.to_string(),
            ..token
        });
        let authorizer = self.authorizer(&token.clone().unwrap_or_default(), &granted.policies)?;
        Ok(self.keep(secret, Grants::of_agent(token, authorizer, lasts)))
    }

    /// Builds the authorizer for a token whose roles have already been expanded into `token` and `policies`.
    fn authorizer<'a>(
        &self,
        token: &AclTokenRow,
        policies: impl IntoIterator<Item = &'a AclPolicyRow>,
    ) -> Result<Authorizer, Refusal> {
        let mut rules = Vec::new();
        self.add_policies(policies, &mut rules)?;
        rules.extend(Source::named_by(token).filter_map(|source| self.made_of(source)));
        Ok(Authorizer::new(
            rules.iter().map(|rules| &**rules),
            self.otherwise(),
        ))
    }

    fn add_policies<'a>(
        &self,
        policies: impl IntoIterator<Item = &'a AclPolicyRow>,
        to: &mut Vec<Arc<Rules>>,
    ) -> Result<(), Refusal> {
        for policy in policies {
            if !self.is_here(&policy.datacenters) {
                continue;
            }
            let mut read = self.rules.lock();
            let rules = match read.get(&policy.id) {
                Some((index, rules)) if *index == policy.modify_index => Arc::clone(rules),
                _ => {
                    let rules = Rules::parse(&policy.rules).map_err(|why| {
                        Refusal::Unreadable(format!(
                            "failed to parse the rules of ACL policy {:?}: {why}",
                            policy.name
                        ))
                    })?;
                    let rules = Arc::new(rules);
                    if read.len() >= KNOWN_MAX {
                        read.clear();
                    }
                    read.insert(policy.id.clone(), (policy.modify_index, Arc::clone(&rules)));
                    rules
                }
            };
            to.push(rules);
        }
        Ok(())
    }

    /// Returns `true` if a datacenter restriction is empty or includes the local datacenter.
    fn is_here(&self, datacenters: &[String]) -> bool {
        datacenters.is_empty() || datacenters.contains(&self.node.identity().datacenter)
    }
}

/// The server-wide ACL subsystem. Holds `None` when ACLs are disabled.
#[derive(Clone, Default)]
pub(crate) struct Acl(Option<Arc<Tokens>>);

impl Acl {
    /// Creates the ACL subsystem, which is disabled if `settings` is `None`. Also installs the hook that
    /// authorizes registrations from client agents.
    pub(crate) fn new(node: &Node, own: &Arc<lictor_agent::Tokens>, settings: Option<AccessControl>) -> Self {
        let tokens = settings.map(|settings| {
            Arc::new(Tokens {
                node: node.clone(),
                settings,
                own: Arc::clone(own),
                known: RwLock::default(),
                rules: Mutex::default(),
            })
        });
        if let Some(tokens) = &tokens {
            // Use a weak reference to avoid a cycle: the resolver holds the node.
            let tokens = Arc::downgrade(tokens);
            node.guard_agents(Box::new(move |secret, command| {
                let tokens = tokens.upgrade().ok_or("server is shutting down")?;
                let reader = Reader(Some(Asker::new(&tokens, secret.to_owned(), Access::Write)));
                reader.may_register(command).map_err(ApiError::into_text)
            }));
        }
        Self(tokens)
    }

    /// Returns `true` if ACLs are enabled. If they are not, request tokens are not parsed.
    pub(crate) fn is_enabled(&self) -> bool {
        self.0.is_some()
    }

    /// Returns `true` if a cached token allows reading `key` in `state`. This fast path avoids creating a
    /// [`RequestAuthorizer`] for the most common request. `false` means that the full check must decide.
    pub(crate) fn lets_read(
        &self,
        state: &State,
        key: &[u8],
        secret: impl FnOnce() -> Option<String>,
    ) -> bool {
        let Some(tokens) = &self.0 else { return true };
        let secret = Secret(tokens.or_default(secret()).into());
        let known = tokens.known.read();
        let grants = known.get(secret.or_anonymous());
        grants
            .is_some_and(|grants| grants.hold(state) && grants.authorizer.allows(Kind::Key, Level::Read, key))
    }

    /// Returns `true` if the leader has yet to create the configured initial management token.
    pub(crate) fn is_founding(&self) -> bool {
        self.0.as_ref().is_some_and(|tokens| {
            let (node, first) = (&tokens.node, &tokens.settings.initial_management);
            !first.is_empty()
                && node.view().acl_bootstrap_index() == 0
                && node.roster().level() >= ACCESS_LEVEL
        })
    }

    /// On a client agent, returns the default token to attach to forwarded requests that have none.
    pub(crate) fn token_to_pass_on(&self) -> Option<String> {
        let tokens = self.0.as_ref().filter(|tokens| tokens.node.is_client())?;
        Some(tokens.own.get(Purpose::Default)).filter(|secret| !secret.is_empty())
    }

    /// Returns the value of the `X-Consul-Default-ACL-Policy` response header.
    pub(crate) fn policy(&self) -> Policy {
        match &self.0 {
            Some(tokens) if !tokens.settings.allows_by_default => Policy::Deny,
            _ => Policy::Allow,
        }
    }
}

/// Authorizes one request on behalf of its token. Every row of a list is checked here before it is returned.
/// Clones share their state.
#[derive(Clone, Default)]
pub(crate) struct Reader(Option<Arc<Asker>>);

struct Asker {
    tokens: Arc<Tokens>,
    /// The secret that the client sent, or else the agent's default token. Empty if there is neither.
    secret: Secret,
    /// Resolved on first use, and again each time a blocking query wakes up.
    grants: RwLock<Option<Result<Arc<Grants>, Refusal>>>,
    /// Whether any row was filtered from the response.
    hid: AtomicBool,
    /// Bit set of the resource kinds for which the handler has checked a permission.
    asked: AtomicU32,
    /// For a read, the permissions checked so far. They are checked again when a blocking query wakes up.
    needed: Option<Mutex<Vec<Right<'static>>>>,
}

/// A permission on one resource.
#[derive(Debug, Clone, PartialEq)]
struct Right<'a> {
    kind: Kind,
    access: Access,
    name: Cow<'a, [u8]>,
    /// Whether the permission covers all resources whose name starts with `name`.
    is_below: bool,
}

impl fmt::Debug for Reader {
    /// Formats a key that differs between tokens that may see different rows. The response caches depend on
    /// this. Never includes the secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(asker) = &self.0 else {
            return f.write_str("unrestricted");
        };
        match asker.grants() {
            Ok(grants) => {
                let token = grants.token.as_ref();
                let token = token.map(|token| (&token.accessor, token.modify_index));
                write!(f, "{token:?} {}", grants.policies_at)
            }
            Err(_) => f.write_str("unresolved"),
        }
    }
}

impl Asker {
    /// Creates the state for one request. For a read, checked permissions are recorded so that they can be
    /// checked again later.
    fn new(tokens: &Arc<Tokens>, secret: String, comes_to: Access) -> Arc<Self> {
        Arc::new(Self {
            tokens: Arc::clone(tokens),
            secret: Secret(secret.into()),
            grants: RwLock::new(None),
            hid: AtomicBool::new(false),
            asked: AtomicU32::new(0),
            needed: (comes_to == Access::Read).then(Mutex::default),
        })
    }

    fn permit(&self, right: &Right<'_>) -> Result<(), ApiError> {
        let grants = self.grants().map_err(|refusal| ApiError::from(&refusal))?;
        let (authorizer, name) = (&grants.authorizer, &*right.name);
        let (level, is_allowed) = match (right.is_below, right.access) {
            // Without the key list policy, listing needs no permission; rows are filtered individually.
            (true, Access::Read) if !self.tokens.settings.guards_lists => return Ok(()),
            (true, Access::Read) => (Level::List, authorizer.key_list(name)),
            (true, Access::Write) => (Level::Write, authorizer.key_write_prefix(name)),
            (false, Access::Read) => (Level::Read, authorizer.allows(right.kind, Level::Read, name)),
            (false, Access::Write) => (Level::Write, authorizer.allows(right.kind, Level::Write, name)),
        };
        if is_allowed {
            Ok(())
        } else {
            Err(grants.refusal(right, level))
        }
    }

    fn grants(&self) -> Result<Arc<Grants>, Refusal> {
        if let Some(grants) = &*self.grants.read() {
            return grants.clone();
        }
        let grants = self.tokens.grants(&self.secret);
        *self.grants.write() = Some(grants.clone());
        grants
    }
}

impl Reader {
    /// Creates an authorizer for a write. `secret` returns the secret that the client sent: empty selects the
    /// anonymous token, and `None` selects this agent's default token.
    pub(crate) fn new(acl: &Acl, secret: impl FnOnce() -> Option<String>) -> Self {
        let asker = |tokens| Asker::new(tokens, tokens.or_default(secret()), Access::Write);
        Self(acl.0.as_ref().map(asker))
    }

    /// Creates an authorizer for a read, which may block. Its permissions are checked again whenever it wakes
    /// up.
    pub(crate) fn of_read(acl: &Acl, secret: impl FnOnce() -> Option<String>) -> Self {
        let asker = |tokens| Asker::new(tokens, tokens.or_default(secret()), Access::Read);
        Self(acl.0.as_ref().map(asker))
    }

    /// On a client agent, resolves the token through a server. Must complete before any permission check.
    pub(crate) async fn look_up(&self) {
        if let Some(asker) = &self.0
            && asker.tokens.node.is_client()
        {
            let grants = asker.tokens.look_up(&asker.secret).await;
            *asker.grants.write() = Some(grants);
        }
    }

    /// Checks that the token permits a registration that a client agent proposes. The node row and its
    /// `serfHealth` check need no permission, because they describe the agent itself.
    fn may_register(&self, command: &Command) -> Result<(), ApiError> {
        let Command::Register(register) = command else {
            return Ok(());
        };
        let node = register.node.as_ref().map_or("", |node| &node.node);
        if let Some(service) = &register.service {
            self.authorize(Resource::Service(&service.service), Access::Write)?;
        }
        let Some(asker) = &self.0 else { return Ok(()) };
        let view = asker.tokens.node.view();
        for check in register
            .checks
            .iter()
            .filter(|check| check.check_id != "serfHealth")
        {
            let service = match &register.service {
                Some(service) if service.id == check.service_id => Some(&service.service),
                _ => view
                    .service(node, &check.service_id)
                    .map(|service| &service.service),
            };
            let of = service.map_or(Resource::Node(node), |service| Resource::Service(service));
            self.authorize(of, Access::Write)?;
        }
        Ok(())
    }

    /// Creates a fresh read authorizer for the same token.
    pub(crate) fn again(&self) -> Self {
        let again = |asker: &Arc<Asker>| Asker::new(&asker.tokens, self.secret().to_owned(), Access::Read);
        Self(self.0.as_ref().map(again))
    }

    /// Creates an authorizer for a different token.
    pub(crate) fn with_token(&self, secret: &str) -> Self {
        Self(
            self.0
                .as_ref()
                .map(|asker| Asker::new(&asker.tokens, secret.to_owned(), Access::Write)),
        )
    }

    /// Returns the token's secret, or an empty string if the request has no token or ACLs are disabled.
    pub(crate) fn secret(&self) -> &str {
        self.0.as_ref().map_or("", |asker| &asker.secret.0)
    }

    /// Returns the token, or `None` if ACLs are disabled or the token does not exist.
    pub(crate) fn token(&self) -> Option<Arc<AclTokenRow>> {
        self.0.as_ref()?.grants().ok()?.token.clone()
    }

    /// Resolves the token again and rechecks the recorded permissions, which may have been revoked while a
    /// blocking query waited.
    ///
    /// # Errors
    ///
    /// Returns 403 if the token no longer exists or has lost a permission.
    pub(crate) fn refresh(&self) -> Result<(), ApiError> {
        let Some(asker) = &self.0 else { return Ok(()) };
        asker.hid.store(false, Ordering::Relaxed);
        *asker.grants.write() = None;
        self.check()?;
        let needed = asker.needed.as_ref().map(|needed| needed.lock());
        needed
            .iter()
            .flat_map(|needed| needed.iter())
            .try_for_each(|right| asker.permit(right))
    }

    /// Checks that the token exists.
    ///
    /// # Errors
    ///
    /// Returns 403 `ACL not found` if it does not.
    pub(crate) fn check(&self) -> Result<(), ApiError> {
        let Some(asker) = &self.0 else { return Ok(()) };
        asker
            .grants()
            .map(drop)
            .map_err(|refusal| ApiError::from(&refusal))
    }

    /// Checks that the token has `access` to `resource`.
    ///
    /// # Errors
    ///
    /// Returns 403 with Consul's message if the permission is missing or the token does not exist.
    pub(crate) fn authorize(&self, resource: Resource<'_>, access: Access) -> Result<(), ApiError> {
        let Some(asker) = &self.0 else { return Ok(()) };
        asker.asked.fetch_or(bit(resource.kind()), Ordering::Relaxed);
        let right = Right {
            kind: resource.kind(),
            access,
            name: resource.name().into(),
            is_below: matches!(resource, Resource::KeyPrefix(_)),
        };
        asker.permit(&right)?;
        if let Some(needed) = &asker.needed {
            let mut needed = needed.lock();
            if !needed.contains(&right) {
                needed.push(Right {
                    name: right.name.into_owned().into(),
                    ..right
                });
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
        let Some(asker) = &self.0 else { return Ok(true) };
        let grants = asker.grants().map_err(|refusal| ApiError::from(&refusal))?;
        Ok(grants.authorizer.allows(kind, level, name))
    }

    /// Returns `true` if the token may read token secrets, which requires `acl:write`.
    pub(crate) fn sees_secrets(&self) -> bool {
        self.allows(Kind::Acl, Level::Write, b"").unwrap_or(false)
    }

    /// Returns `true` if the token may read `resource`. Otherwise marks the response as filtered.
    pub(crate) fn sees(&self, resource: Resource<'_>) -> bool {
        let Some(asker) = &self.0 else { return true };
        let (kind, name) = (resource.kind(), resource.name());
        let sees = asker.grants().is_ok_and(|grants| match resource {
            // A change to a whole prefix is visible to any token that may read at least part of it.
            Resource::KeyPrefix(_) => grants.authorizer.allows_below(kind, Level::Read, name) != Some(false),
            _ => grants.authorizer.allows(kind, Level::Read, name),
        });
        if !sees {
            asker.hid.store(true, Ordering::Relaxed);
        }
        sees
    }

    /// Returns `true` if the token may read at least one key under `prefix`. Also determines up front whether
    /// any key will be filtered, because a streamed list sends its headers before all rows are checked.
    pub(crate) fn sees_any_below(&self, state: &State, prefix: &[u8]) -> bool {
        let mut rows = state.kv_list(prefix);
        let Some(asker) = &self.0 else {
            return rows.next().is_some();
        };
        let Ok(grants) = asker.grants() else { return false };
        if let Some(sees_all) = grants.authorizer.allows_below(Kind::Key, Level::Read, prefix) {
            let has_rows = rows.next().is_some();
            asker.hid.fetch_or(has_rows && !sees_all, Ordering::Relaxed);
            return has_rows && sees_all;
        }
        let (mut sees, mut hides, mut last) = (false, false, Last::default());
        for row in rows {
            let authorizer = &grants.authorizer;
            let is_seen = authorizer.allows_next(Kind::Key, Level::Read, row.key(), &mut last);
            sees |= is_seen;
            hides |= !is_seen;
            if sees && hides {
                break;
            }
        }
        asker.hid.fetch_or(hides, Ordering::Relaxed);
        sees
    }

    /// Returns `true` if any row has been filtered from the response so far.
    fn has_hidden(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|asker| asker.hid.load(Ordering::Relaxed))
    }

    /// Finalizes a handler's reply. As a safety net, replaces a successful reply with 403 if the handler did
    /// not check the permission that its route requires.
    pub(crate) fn finish_route(&self, takes: Takes, is_read: bool, reply: Reply) -> Result<Reply, ApiError> {
        let Some(asker) = &self.0 else { return Ok(reply) };
        let asked = asker.asked.load(Ordering::Relaxed);
        let has_asked = match takes {
            Takes::Nothing | Takes::Each => true,
            Takes::Sight => is_read || asked != 0,
            Takes::Right(kind) => asked & bit(kind) != 0,
            Takes::Rights => asked != 0,
        };
        if reply.status().is_success() && !has_asked {
            tracing::error!(
                ?takes,
                "handler did not check the ACL permission that its route requires; denying the \
                 request; this is a bug"
            );
            return Err(ApiError::forbidden("Permission denied"));
        }
        self.finish(reply)
    }

    /// Finalizes a reply. Returns an error if the token could not be resolved, and otherwise adds the
    /// filtered-by-ACLs header if necessary.
    pub(crate) fn finish(&self, reply: Reply) -> Result<Reply, ApiError> {
        let Some(asker) = &self.0 else { return Ok(reply) };
        match &*asker.grants.read() {
            Some(Err(refusal)) => Err(refusal.into()),
            _ => Ok(self.marked(reply)),
        }
    }

    /// Adds the filtered-by-ACLs header if rows were filtered. Requests without a token never get the header.
    pub(crate) fn marked(&self, reply: Reply) -> Reply {
        let is_told = self.has_hidden() && !self.secret().is_empty();
        if is_told { reply.filtered() } else { reply }
    }
}
