//! Who may do what: the one place that every request passes before it touches a resource.
//!
//! ```text
//! secret ──> token ──> its policies, those of its roles, its identities ──> Grants, kept until one of them changes
//!                                                                             └─ a Reader asks them for one request
//! ```
//! While access control is off there are no grants, and a request's token is not even read.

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

/// The secret of the token that requests without one have.
pub(crate) const ANONYMOUS: &str = "anonymous";
/// Tokens whose grants are kept. Beyond them all are forgotten at once, which costs each some microseconds.
const KNOWN_MAX: usize = 64 * 1024;

/// How access is controlled.
#[derive(Clone, Default)]
pub struct AccessControl {
    /// Whether what no rule speaks of is allowed (Consul: `acl.default_policy`).
    pub allows_by_default: bool,
    /// Whether lists of keys take the right to `list` (Consul: `acl.enable_key_list_policy`).
    pub guards_lists: bool,
    /// The secret of a token that may do everything, which the first leader makes (Consul:
    /// `acl.tokens.initial_management`); empty for none.
    pub initial_management: String,
    /// The file that allows another bootstrap by the reset index in it, for when the first token is lost (Consul:
    /// `acl-bootstrap-reset` in `data_dir`); none without such a folder.
    pub bootstrap_reset: Option<PathBuf>,
    /// How long a client agent goes by what a server said of a token (Consul: `acl.token_ttl`).
    pub known_for: Duration,
    /// What holds at a client agent while no server answers (Consul: `acl.down_policy`).
    pub when_down: WhenDown,
}

/// What tokens may do at a client agent while no server tells it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum WhenDown {
    /// Everything.
    Allow,
    /// Nothing.
    Deny,
    /// What they might do when a server was asked last.
    #[default]
    ExtendCache,
    /// The same, and nobody waits for a server who was told before.
    AsyncCache,
}

impl fmt::Debug for AccessControl {
    /// Without secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AccessControl")
            .field("default_allow", &self.allows_by_default)
            .field("enable_key_list_policy", &self.guards_lists)
            .finish_non_exhaustive()
    }
}

/// What a route takes. Handlers ask for it, since the request names what it is about; see [`Reader::finish_route`].
#[derive(Debug, Clone, Copy)]
pub(crate) enum Takes {
    /// Nothing: it tells what everybody may know, or what the own token is.
    Nothing,
    /// Rows are shown to whoever may see them. To write takes a right.
    Sight,
    /// A right to this.
    Right(Kind),
    /// Rights to whatever the request's body or the rows it names are about.
    Rights,
    /// What each of its operations takes; there may be none.
    Each,
}

/// What a request wants to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
}

/// What a request wants to do it to.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Resource<'a> {
    Key(&'a [u8]),
    /// Everything below a prefix.
    KeyPrefix(&'a [u8]),
    /// The sessions of a node.
    Session(&'a str),
    Node(&'a str),
    Service(&'a str),
    /// The agent of a node.
    Agent(&'a str),
    Event(&'a str),
    /// Prepared queries of a name.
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

/// Why a token means nothing.
#[derive(Debug, Clone, thiserror::Error)]
enum Refusal {
    #[error("ACL not found")]
    Unknown,
    #[error(
        "ACL system must be bootstrapped before making any requests that require authorization: ACL not found"
    )]
    NotBootstrapped,
    /// One of its policies may deny something, and cannot be read.
    #[error("{0}")]
    Unreadable(String),
    /// At a client agent.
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

/// What a token may do, as of some indexes.
struct Grants {
    /// None for requests without a token where there is no anonymous one.
    token: Option<Arc<AclTokenRow>>,
    authorizer: Authorizer,
    policies_at: u64,
    replaced_at: LogIndex,
    /// The index of the tokens at which this was right last.
    tokens_at: AtomicU64,
    /// At a client agent: when a server is asked again.
    until: Option<Instant>,
}

impl Grants {
    /// Whether they still are what the token may do.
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
        // Another token was written, most likely.
        let holds = self.token.as_ref().is_some_and(|token| {
            let now = state.acl_token(&token.accessor);
            now.is_some_and(|now| now.modify_index == token.modify_index)
        });
        if holds {
            self.tokens_at.store(tokens_at, Ordering::Relaxed);
        }
        holds
    }

    /// What a client agent goes by for a while.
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

    /// 403 in Consul's words.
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

/// Whether a token's time is over. The leader removes it soon.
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
    /// Those of this agent.
    own: Arc<lictor_agent::Tokens>,
    /// Hashed with a key of this process.
    known: RwLock<HashMap<Secret, Arc<Grants>>>,
    /// Policies that were read, by their ids, as of their index.
    rules: Mutex<HashMap<Bytes, (u64, Arc<Rules>)>>,
}

impl Tokens {
    /// The secret that was sent, or else that of this agent's token for requests without one.
    fn or_default(&self, sent: Option<String>) -> String {
        sent.unwrap_or_else(|| self.own.get(Purpose::Default))
    }

    fn grants(&self, secret: &Secret) -> Result<Arc<Grants>, Refusal> {
        let state = self.node.view();
        let secret = secret.or_anonymous();
        let known = self.known.read().get(secret).cloned();
        if self.node.is_client() {
            // See `look_up`, which comes first.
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
            // Whoever guesses holds up nobody.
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

    /// What this agent's own token for emergencies allows.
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

    /// At a client agent: what a token may do, asked of a server unless that is known.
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
        // Who is anonymous is told by the secret.
        let token = token.map(|token| AclTokenRow {
            secret: secret.0.to_string(),
            ..token
        });
        let authorizer = self.authorizer(&token.clone().unwrap_or_default(), &granted.policies)?;
        Ok(self.keep(secret, Grants::of_agent(token, authorizer, lasts)))
    }

    /// What a token allows that has nothing by roles, with its policies.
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

    /// Whether something holds in this datacenter.
    fn is_here(&self, datacenters: &[String]) -> bool {
        datacenters.is_empty() || datacenters.contains(&self.node.identity().datacenter)
    }
}

/// Decides who may do what.
#[derive(Clone, Default)]
pub(crate) struct Acl(Option<Arc<Tokens>>);

impl Acl {
    /// For settings of access control that is on, and this agent's own tokens.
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
            // The node is held by the tokens.
            let tokens = Arc::downgrade(tokens);
            node.guard_agents(Box::new(move |secret, command| {
                let tokens = tokens.upgrade().ok_or("server is shutting down")?;
                let reader = Reader(Some(Asker::new(&tokens, secret.to_owned(), Access::Write)));
                reader.may_register(command).map_err(ApiError::into_text)
            }));
        }
        Self(tokens)
    }

    /// Whether tokens mean anything. Without it a request's token is not even read.
    pub(crate) fn is_enabled(&self) -> bool {
        self.0.is_some()
    }

    /// Whether a token is known to allow a read of this key in `state`. It spares the most common request a [`Reader`], who has
    /// the last word on all that is not allowed here.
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

    /// Whether the leader is about to make the token that the configuration names.
    pub(crate) fn is_founding(&self) -> bool {
        self.0.as_ref().is_some_and(|tokens| {
            let (node, first) = (&tokens.node, &tokens.settings.initial_management);
            !first.is_empty()
                && node.view().acl_bootstrap_index() == 0
                && node.roster().level() >= ACCESS_LEVEL
        })
    }

    /// At a client agent: the secret of the token of requests that bring none.
    pub(crate) fn token_to_pass_on(&self) -> Option<String> {
        let tokens = self.0.as_ref().filter(|tokens| tokens.node.is_client())?;
        Some(tokens.own.get(Purpose::Default)).filter(|secret| !secret.is_empty())
    }

    /// What answers say of the default policy.
    pub(crate) fn policy(&self) -> Policy {
        match &self.0 {
            Some(tokens) if !tokens.settings.allows_by_default => Policy::Deny,
            _ => Policy::Allow,
        }
    }
}

/// Whoever asks, for the length of a request. Each row of every list passes here before it is shown. Clones are the same one.
#[derive(Clone, Default)]
pub(crate) struct Reader(Option<Arc<Asker>>);

struct Asker {
    tokens: Arc<Tokens>,
    /// What was sent, or else the token for requests without one; empty without either.
    secret: Secret,
    /// Looked up when first needed, and again whenever a query that waits is woken.
    grants: RwLock<Option<Result<Arc<Grants>, Refusal>>>,
    /// Whether a row was left out.
    hid: AtomicBool,
    /// The kinds of resources that rights were asked for, a bit each.
    asked: AtomicU32,
    /// The rights that a read was given, which it must still have when it goes on after a wait.
    needed: Option<Mutex<Vec<Right<'static>>>>,
}

/// Something that a token may do or not.
#[derive(Debug, Clone, PartialEq)]
struct Right<'a> {
    kind: Kind,
    access: Access,
    name: Cow<'a, [u8]>,
    /// Whether everything that begins with the name is meant.
    is_below: bool,
}

impl fmt::Debug for Reader {
    /// What tells apart whoever sees something else. Never the secret.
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
    /// Of one who comes to read, the rights are remembered.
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
            // The rows are looked at one by one.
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
    /// `secret` tells that of the token that was sent: empty for the anonymous one, and `None` for this agent's default.
    pub(crate) fn new(acl: &Acl, secret: impl FnOnce() -> Option<String>) -> Self {
        let asker = |tokens| Asker::new(tokens, tokens.or_default(secret()), Access::Write);
        Self(acl.0.as_ref().map(asker))
    }

    /// The same for a read, which may wait: whenever it goes on it must still have the rights that it was given.
    pub(crate) fn of_read(acl: &Acl, secret: impl FnOnce() -> Option<String>) -> Self {
        let asker = |tokens| Asker::new(tokens, tokens.or_default(secret()), Access::Read);
        Self(acl.0.as_ref().map(asker))
    }

    /// At a client agent: finds out what the token may do, before anything is asked of it.
    pub(crate) async fn look_up(&self) {
        if let Some(asker) = &self.0
            && asker.tokens.node.is_client()
        {
            let grants = asker.tokens.look_up(&asker.secret).await;
            *asker.grants.write() = Some(grants);
        }
    }

    /// Whether the token allows what the client agent of a node registers there. That the node is there, and how healthy it
    /// is, is the agent's own to tell.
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

    /// The same for another read.
    pub(crate) fn again(&self) -> Self {
        let again = |asker: &Arc<Asker>| Asker::new(&asker.tokens, self.secret().to_owned(), Access::Read);
        Self(self.0.as_ref().map(again))
    }

    /// Whoever has another token.
    pub(crate) fn with_token(&self, secret: &str) -> Self {
        Self(
            self.0
                .as_ref()
                .map(|asker| Asker::new(&asker.tokens, secret.to_owned(), Access::Write)),
        )
    }

    /// The secret of the token; empty without one, and while access control is off.
    pub(crate) fn secret(&self) -> &str {
        self.0.as_ref().map_or("", |asker| &asker.secret.0)
    }

    /// The token itself; none where access control is off or there is no such token.
    pub(crate) fn token(&self) -> Option<Arc<AclTokenRow>> {
        self.0.as_ref()?.grants().ok()?.token.clone()
    }

    /// Looks again what the token may do: a query that waited may have lost it.
    ///
    /// # Errors
    /// 403 if there is no such token any more, or a read has lost a right.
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

    /// Refuses a token that does not exist.
    ///
    /// # Errors
    /// 403 `ACL not found`.
    pub(crate) fn check(&self) -> Result<(), ApiError> {
        let Some(asker) = &self.0 else { return Ok(()) };
        asker
            .grants()
            .map(drop)
            .map_err(|refusal| ApiError::from(&refusal))
    }

    /// Refuses what the token does not allow.
    ///
    /// # Errors
    /// 403 in Consul's words.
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

    /// Whether the token allows something.
    ///
    /// # Errors
    /// 403 if there is no such token.
    pub(crate) fn allows(&self, kind: Kind, level: Level, name: &[u8]) -> Result<bool, ApiError> {
        let Some(asker) = &self.0 else { return Ok(true) };
        let grants = asker.grants().map_err(|refusal| ApiError::from(&refusal))?;
        Ok(grants.authorizer.allows(kind, level, name))
    }

    /// Whether it may see the secrets of tokens.
    pub(crate) fn sees_secrets(&self) -> bool {
        self.allows(Kind::Acl, Level::Write, b"").unwrap_or(false)
    }

    /// Whether it may see this row. If not, the answer says that something was left out.
    pub(crate) fn sees(&self, resource: Resource<'_>) -> bool {
        let Some(asker) = &self.0 else { return true };
        let (kind, name) = (resource.kind(), resource.name());
        let sees = asker.grants().is_ok_and(|grants| match resource {
            // What became of a whole tree concerns whoever sees any of it.
            Resource::KeyPrefix(_) => grants.authorizer.allows_below(kind, Level::Read, name) != Some(false),
            _ => grants.authorizer.allows(kind, Level::Read, name),
        });
        if !sees {
            asker.hid.store(true, Ordering::Relaxed);
        }
        sees
    }

    /// Whether it sees any of the keys that `state` has below a prefix. Of a list that is too long to be known as a whole before
    /// its head is sent, also finds out whether something will be left out.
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

    /// Whether the answer so far leaves something out.
    fn has_hidden(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|asker| asker.hid.load(Ordering::Relaxed))
    }

    /// Ends the answer of a handler. What one did without asking for the right that its route takes is not told.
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

    /// Ends an answer: one in which all was left out since there is no such token is a refusal, and one in which something was
    /// says so to whoever has a token.
    pub(crate) fn finish(&self, reply: Reply) -> Result<Reply, ApiError> {
        let Some(asker) = &self.0 else { return Ok(reply) };
        match &*asker.grants.read() {
            Some(Err(refusal)) => Err(refusal.into()),
            _ => Ok(self.marked(reply)),
        }
    }

    /// Says so if something was left out, to whoever has a token.
    pub(crate) fn marked(&self, reply: Reply) -> Reply {
        let is_told = self.has_hidden() && !self.secret().is_empty();
        if is_told { reply.filtered() } else { reply }
    }
}
