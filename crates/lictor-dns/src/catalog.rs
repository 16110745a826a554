//! Finds the nodes and service instances that a query asks for: in the local state on a server, and through the
//! upstream server on a client agent. The server applies ACLs and health in both cases.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use lictor_acl::{Access, Resource};
use lictor_agent::{TokenKind, Tokens};
use lictor_auth::{AclSettings, DownPolicy, TokenError, TokenResolver, stays_in_datacenter};
use lictor_node::{Consistency, Node, ReadError};
use lictor_proto::go_compat;
use lictor_proto::v1::dns_lookup::Subject;
use lictor_proto::v1::{CheckRow, DnsInstance, DnsLookup, DnsLookupReply, NodeRow, ServiceRow};
use lictor_query::{CanRead, ResolveError};
use lictor_state::{State, WatchScope};
use prost::Message as _;
use rand::seq::SliceRandom as _;
use tokio::sync::Semaphore;

use crate::settings::ttl_secs;

/// Maximum number of lookups that a client agent has in flight. Its heartbeats share the connection's limit of
/// 4,096 RPCs. Further lookups fail.
const FORWARDED_MAX: usize = 1024;
/// Maximum size of the instances in a response to a client agent. A larger result is truncated to a random subset.
const REPLY_MAX_BYTES: usize = 1024 * 1024;
/// Replaces [`REPLY_MAX_BYTES`] when another datacenter's prepared query fails over to this one. It is larger, because
/// that result may be returned over HTTP.
const FAILOVER_REPLY_MAX_BYTES: usize = 8 * 1024 * 1024;
/// Maximum number of reverse lookups that run at once, and separately of template queries. The former scan the
/// catalog and the latter compile a regular expression, so they run on blocking threads.
const EXPENSIVE_MAX: usize = 1;
/// How long such a lookup waits for its turn before it fails.
const EXPENSIVE_WAIT: Duration = Duration::from_secs(2);

/// The ACL configuration of an agent.
#[derive(Debug)]
pub struct Acl {
    /// The agent's own tokens. Queries use the DNS token, or else the default token.
    pub tokens: Arc<Tokens>,
    /// The settings with which a server resolves those tokens, or `None` if ACLs are disabled. A client agent sends its
    /// token in either case.
    pub settings: Option<AclSettings>,
}

/// The result of a lookup. It has no instances if the name is unknown, hidden or unhealthy.
#[derive(Debug, Default)]
pub(crate) struct Found {
    pub(crate) instances: Vec<Instance>,
    /// The datacenter of the instances, if it is another one.
    pub(crate) datacenter: Option<String>,
    /// A prepared query that has found no local instance and must fail over to other datacenters, with the token to use there.
    failover: Option<Box<(lictor_query::Service, String)>>,
    /// Whether the name has no instances, but a name below it has. NXDOMAIN would deny that name too (RFC 8020).
    pub(crate) has_descendants: bool,
    /// The TTL that a prepared query defines.
    pub(crate) ttl_secs: Option<u32>,
    /// Whether the first instance must stay first, because a prepared query's `Near` selected it.
    first_is_nearest: bool,
    /// Time since the server last heard from the leader.
    pub(crate) last_contact_ms: u64,
    /// The Unix time at which the token that authorized the lookup expires, or 0 for never.
    pub(crate) token_expires_ns: u64,
}

/// A node, or a service instance with its node.
#[derive(Debug)]
pub(crate) struct Instance {
    pub(crate) node: Arc<NodeRow>,
    pub(crate) service: Option<Arc<ServiceRow>>,
    /// The weight of the SRV record.
    pub(crate) weight: u16,
    /// The instance's health checks. Set only when another datacenter's prepared query fails over to this one, because
    /// that may have to return them over HTTP.
    pub(crate) checks: Option<Vec<CheckRow>>,
}

/// The reason why a lookup failed. The client gets SERVFAIL.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum LookupError {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error("failed to resolve the agent's DNS or default token, or that of the prepared query: {0}")]
    Token(#[from] TokenError),
    #[error(transparent)]
    PreparedQuery(ResolveError),
    #[error("no server is reachable")]
    NoServer,
    #[error("failed to look up the name in another datacenter: {0}")]
    Datacenter(String),
    #[error("too many DNS lookups are in flight")]
    Busy,
    #[error("the upstream server is starting, or runs a version without DNS")]
    Unsupported,
    #[error("the upstream server or the other datacenter reported: {message}")]
    Upstream { message: String, is_unavailable: bool },
}

impl LookupError {
    /// Returns whether the lookup could not be executed, as opposed to being rejected for its token or query.
    pub(crate) fn is_unavailable(&self) -> bool {
        match self {
            Self::Token(_) | Self::PreparedQuery(_) => false,
            Self::Upstream { is_unavailable, .. } => *is_unavailable,
            Self::Read(_) | Self::NoServer | Self::Datacenter(_) | Self::Busy | Self::Unsupported => true,
        }
    }
}

/// The node's state generation, and an index that rises whenever the result of a lookup in the local state can change.
pub(crate) type StateVersion = (u64, u64);

/// Executes lookups.
pub(crate) struct Catalog {
    pub(crate) node: Node,
    tokens: Option<Arc<Tokens>>,
    resolver: Option<TokenResolver>,
    forwarded: Semaphore,
    /// Limits a client agent's concurrent lookups in other datacenters. Lookups in an unreachable datacenter would
    /// otherwise use up the capacity for local names.
    forwarded_distant: Semaphore,
    reverse_lookups: Arc<Semaphore>,
    template_queries: Arc<Semaphore>,
}

impl Catalog {
    /// Creates the catalog. On a server, it also serves the lookups of client agents until it is dropped.
    pub(crate) fn new(node: Node, acl: Option<Acl>) -> Arc<Self> {
        let tokens = acl.as_ref().map(|acl| Arc::clone(&acl.tokens));
        let resolver = acl.and_then(|acl| Some(TokenResolver::new(&node, acl.tokens, acl.settings?)));
        let catalog = Arc::new(Self {
            node,
            tokens,
            resolver,
            forwarded: Semaphore::new(FORWARDED_MAX),
            forwarded_distant: Semaphore::new(FORWARDED_MAX / 2),
            reverse_lookups: Arc::new(Semaphore::new(EXPENSIVE_MAX)),
            template_queries: Arc::new(Semaphore::new(EXPENSIVE_MAX)),
        });
        // A strong reference would form a cycle, because the catalog holds the node.
        let weak = Arc::downgrade(&catalog);
        catalog
            .node
            .agents()
            .set_dns_lookup_handler(Box::new(move |agent, lookup| {
                let (catalog, agent) = (weak.upgrade(), agent.map(str::to_owned));
                Box::pin(async move {
                    let reply = match catalog {
                        Some(catalog) => to_reply(catalog.lookup_on_server(&lookup, agent.as_deref()).await),
                        None => DnsLookupReply::default(),
                    };
                    reply.encode_to_vec().into()
                })
            }));
        catalog
    }

    /// Returns the secret of the token that queries use, or an empty string for the anonymous token.
    pub(crate) fn token(&self) -> String {
        let Some(tokens) = &self.tokens else {
            return String::new();
        };
        match tokens.get(TokenKind::Dns) {
            secret if secret.is_empty() => tokens.get(TokenKind::Default),
            secret => secret,
        }
    }

    /// Returns whether `acl.down_policy` forbids answers that no server has authorized.
    pub(crate) fn denies_without_server(&self) -> bool {
        let resolver = self.resolver.as_ref().filter(|_| self.node.is_client());
        resolver.is_some_and(|resolver| resolver.settings().down_policy == DownPolicy::Deny)
    }

    pub(crate) fn state_version(&self) -> StateVersion {
        let state = self.node.view();
        let scopes = [
            WatchScope::Service,
            WatchScope::PreparedQueries,
            WatchScope::AclTokens,
            WatchScope::AclPolicies,
        ];
        let indexes = scopes.into_iter().map(|scope| state.scope_index(scope).0);
        (self.node.state_generation(), indexes.max().unwrap_or_default())
    }

    /// Executes a lookup for this agent.
    pub(crate) async fn lookup(self: &Arc<Self>, lookup: &DnsLookup) -> Result<Found, LookupError> {
        if !self.node.is_client() {
            return self
                .lookup_on_server(lookup, Some(&self.node.identity().node))
                .await;
        }
        let _permit = self.forwarded.try_acquire().map_err(|_| LookupError::Busy)?;
        if lookup.datacenter.is_empty() {
            return from_reply(
                self.node
                    .forward_dns_lookup(lookup)
                    .await
                    .ok_or(LookupError::NoServer)?,
            );
        }
        let _permit = self
            .forwarded_distant
            .try_acquire()
            .map_err(|_| LookupError::Busy)?;
        let reply = self
            .node
            .forward_dns_lookup(&self.leaving(lookup.clone()).await)
            .await;
        let found = from_reply(reply.ok_or(LookupError::NoServer)?)?;
        // A server of release 0.1.0 ignores the datacenter in a lookup, and returns its own instances without naming a
        // datacenter. Treat that as no result.
        Ok(if found.datacenter.is_some() {
            found
        } else {
            Found::default()
        })
    }

    /// Executes a lookup in the datacenter that it names. `agent` is the node that received the query, unless that is in another
    /// datacenter.
    async fn lookup_on_server(
        self: &Arc<Self>,
        lookup: &DnsLookup,
        agent: Option<&str>,
    ) -> Result<Found, LookupError> {
        if !lookup.datacenter.is_empty() {
            return Box::pin(self.lookup_in_other_datacenter(lookup)).await;
        }
        let mut found = self.read(lookup, agent.unwrap_or_default()).await?;
        if let Some(failover) = found.failover.take() {
            let (query, token) = *failover;
            let lookup = self.leaving(DnsLookup {
                token,
                max_stale_ms: lookup.max_stale_ms,
                ..DnsLookup::default()
            });
            let lookup = Box::pin(lookup).await;
            let others = self.node.datacenters();
            let names: Vec<_> = others.iter().map(|other| &**other.name()).collect();
            let ask = |at: usize, lookup| Arc::clone(&others[at]).lookup(lookup);
            let result = Box::pin(lictor_query::fail_over(&query, lookup, &names, ask)).await;
            found.instances = result.instances().map(Instance::of_service).collect();
            found.has_descendants &= found.instances.is_empty();
            found.datacenter = result.datacenter;
        }
        Ok(found)
    }

    async fn lookup_in_other_datacenter(&self, lookup: &DnsLookup) -> Result<Found, LookupError> {
        if self.node.datacenter(&lookup.datacenter).is_none() {
            // A new or restarted server may not have its state yet. It must not respond with NXDOMAIN for a datacenter that
            // exists.
            self.node.read(Consistency::Stale).await?;
        }
        let Some(datacenter) = self.node.datacenter(&lookup.datacenter) else {
            return Ok(Found::default());
        };
        let reply = datacenter.lookup(self.leaving(lookup.clone()).await).await;
        let found = from_reply(reply.map_err(LookupError::Datacenter)?)?;
        Ok(Found {
            datacenter: found
                .datacenter
                .clone()
                .or_else(|| Some(lookup.datacenter.clone())),
            ..found
        })
    }

    /// Removes the token of a lookup if it must not leave this datacenter.
    async fn leaving(&self, mut lookup: DnsLookup) -> DnsLookup {
        if let Some(tokens) = &self.tokens
            && stays_in_datacenter(&self.node, tokens, &lookup.token).await
        {
            lookup.token.clear();
        }
        lookup
    }

    /// Executes a lookup in the local state. `agent` is the node that received the query.
    async fn read(self: &Arc<Self>, lookup: &DnsLookup, agent: &str) -> Result<Found, LookupError> {
        let staleness_ms = self.node.reads().leader_contact().staleness_ms();
        let consistency = match lookup.max_stale_ms {
            Some(max_stale_ms) if staleness_ms <= max_stale_ms => Consistency::Stale,
            _ => Consistency::Default,
        };
        let last_contact_ms = self.node.read(consistency).await?.last_contact_ms;
        let found = match self.limit_for(lookup) {
            None => self.select(lookup, agent)?,
            Some(limit) => {
                let permit = tokio::time::timeout(EXPENSIVE_WAIT, Arc::clone(limit).acquire_owned()).await;
                let permit = permit.ok().and_then(Result::ok).ok_or(LookupError::Busy)?;
                let (this, lookup, agent) = (Arc::clone(self), lookup.clone(), agent.to_owned());
                let task = tokio::task::spawn_blocking(move || {
                    let _permit = permit;
                    this.select(&lookup, &agent)
                });
                task.await.map_err(|_| ReadError::Stopping)??
            }
        };
        Ok(Found {
            last_contact_ms,
            token_expires_ns: self.earlier_expiry(&lookup.token, found.token_expires_ns),
            ..found
        })
    }

    /// Returns the limit that applies if the lookup is expensive, whatever its result.
    fn limit_for(&self, lookup: &DnsLookup) -> Option<&Arc<Semaphore>> {
        match lookup.subject.as_ref()? {
            Subject::Address(_) => Some(&self.reverse_lookups),
            Subject::PreparedQuery(name) => {
                let is_template = self.node.view().resolve_prepared_query(name)?.is_template;
                is_template.then_some(&self.template_queries)
            }
            Subject::Service(_) | Subject::Node(_) | Subject::ServiceQuery(_) => None,
        }
    }

    /// Selects the rows from the current state.
    fn select(&self, lookup: &DnsLookup, agent: &str) -> Result<Found, LookupError> {
        let state = self.node.view();
        let can_read = self.permissions(&lookup.token)?;
        let healthy = |name| {
            lictor_query::readable_instances(&state, state.services_named(name), &can_read)
                .filter(|instance| instance.is_healthy(lookup.only_passing, &[]))
        };
        let instances: Vec<_> = match &lookup.subject {
            Some(Subject::Service(name)) => healthy(name)
                .filter(|instance| lookup.tag.is_empty() || instance.has_tag(&lookup.tag))
                .map(Instance::of_service)
                .collect(),
            Some(Subject::Node(name)) => {
                Vec::from_iter(lictor_query::find_node(&state, name, &can_read).map(Instance::of_node))
            }
            Some(Subject::Address(address)) => Vec::from_iter(owner_of(&state, address, &can_read)),
            Some(Subject::PreparedQuery(name)) => return self.execute(&state, name, lookup, agent),
            Some(Subject::ServiceQuery(json)) => {
                let query = lictor_query::Service::from_json(json).ok_or(LookupError::Unsupported)?;
                let instances = lictor_query::execute(&state, &query, &can_read);
                instances.into_iter().map(Instance::with_checks).collect()
            }
            None => return Err(LookupError::Unsupported),
        };
        let has_descendants = match lookup.subject.as_ref().filter(|_| instances.is_empty()) {
            Some(Subject::Service(name)) => healthy(name)
                .any(|instance| instance.service.tags.iter().any(|tag| is_below(tag, &lookup.tag))),
            Some(Subject::Node(name)) => state
                .nodes_in_domain(name)
                .any(|node| can_read(Resource::Node, &node.node)),
            _ => false,
        };
        Ok(Found {
            instances,
            has_descendants,
            ..Found::default()
        })
    }

    /// Executes a prepared query, with its own token if it has one.
    fn execute(
        &self,
        state: &State,
        name: &str,
        lookup: &DnsLookup,
        agent: &str,
    ) -> Result<Found, LookupError> {
        let definition = match lictor_query::resolve(state, name) {
            Ok((_, definition)) => definition,
            Err(ResolveError::NotFound) => {
                return Ok(Found {
                    has_descendants: has_query_below(state, name),
                    ..Found::default()
                });
            }
            Err(error) => return Err(LookupError::PreparedQuery(error)),
        };
        let token = match &*definition.token {
            "" => &lookup.token,
            token => token,
        };
        let can_read = self.permissions(token)?;
        let mut instances = lictor_query::execute(state, &definition.service, &can_read);
        let near = match &*definition.service.near {
            "_agent" => agent,
            "_ip" => (instances.iter().map(|instance| instance.node))
                .find(|node| node.address == lookup.source_address)
                .map_or("", |node| &node.node),
            node => node,
        };
        let ttl_nanos = go_compat::parse_duration(&definition.dns.ttl).ok();
        Ok(Found {
            datacenter: None,
            failover: instances
                .is_empty()
                .then(|| Box::new((definition.service.clone(), token.to_owned()))),
            has_descendants: instances.is_empty() && has_query_below(state, name),
            first_is_nearest: lictor_query::put_near_first(&mut instances, near),
            instances: instances.into_iter().map(Instance::of_service).collect(),
            ttl_secs: ttl_nanos.map(|nanos| ttl_secs(Duration::from_nanos(nanos.unsigned_abs()))),
            last_contact_ms: 0,
            token_expires_ns: self.earlier_expiry(&definition.token, 0),
        })
    }

    /// Returns the expiry of the token with this secret, or `other_ns` if that is earlier. 0 means never.
    fn earlier_expiry(&self, secret: &str, other_ns: u64) -> u64 {
        let expires_ns = (self.node.view().acl_token_by_secret(secret)).map_or(0, |token| token.expires_ns);
        [expires_ns, other_ns]
            .into_iter()
            .filter(|ns| *ns != 0)
            .min()
            .unwrap_or(0)
    }

    /// Returns the read permissions of the token with this secret.
    fn permissions(&self, secret: &str) -> Result<impl Fn(Resource, &str) -> bool + use<>, TokenError> {
        let resolved = (self.resolver.as_ref())
            .map(|resolver| resolver.resolve(&secret.to_owned().into()))
            .transpose()?;
        Ok(move |kind, name: &str| {
            (resolved.as_ref())
                .is_none_or(|token| token.authorizer().allows(kind, Access::Read, name.as_bytes()))
        })
    }
}

/// Returns whether `name` ends with a dot and `parent`, in any case.
fn is_below(name: &str, parent: &str) -> bool {
    let split = name
        .len()
        .checked_sub(parent.len())
        .and_then(|at| name.split_at_checked(at));
    split.is_some_and(|(labels, rest)| labels.ends_with('.') && rest.eq_ignore_ascii_case(parent))
}

/// Returns whether the name of a prepared query is below `parent`, which may end with the `_tcp` of RFC 2782.
fn has_query_below(state: &State, parent: &str) -> bool {
    let parent = parent.strip_suffix("._tcp").unwrap_or(parent);
    state
        .prepared_queries()
        .any(|query| is_below(&query.name, parent))
}

/// Returns the first readable node that has this address, or else the first such service instance, healthy or not.
fn owner_of(state: &State, address: &str, can_read: CanRead<'_>) -> Option<Instance> {
    let address: IpAddr = address.parse().ok()?;
    let is_match = |text: &str| text.parse() == Ok(address);
    let mut nodes = state.nodes();
    let node = nodes.find(|node| is_match(&node.address) && can_read(Resource::Node, &node.node));
    node.map(Instance::of_node).or_else(|| {
        let services = state.services().filter(|service| is_match(&service.address));
        let mut instances = lictor_query::readable_instances(state, services, can_read);
        instances.next().map(Instance::of_service)
    })
}

impl Found {
    /// Returns the instances in a new random order.
    pub(crate) fn shuffled(&self) -> Vec<&Instance> {
        let mut instances: Vec<_> = self.instances.iter().collect();
        if let Some(movable) = instances.get_mut(usize::from(self.first_is_nearest)..) {
            movable.shuffle(&mut rand::rng());
        }
        instances
    }
}

impl Instance {
    fn of_node(node: &Arc<NodeRow>) -> Self {
        Self {
            node: Arc::clone(node),
            service: None,
            weight: 0,
            checks: None,
        }
    }

    fn of_service(instance: lictor_query::Instance<'_>) -> Self {
        let lictor_query::Instance {
            node,
            service,
            checks,
        } = instance;
        let has_status = |status| checks.iter().any(|check| check.status == status);
        // An instance with a critical check is selected only if a prepared query ignores that check.
        let weight = match (has_status("critical"), has_status("warning")) {
            (true, _) => 0,
            (false, true) => service.weight_warning,
            (false, false) => service.weight_passing,
        };
        Self {
            node: Arc::clone(node),
            service: Some(Arc::clone(service)),
            weight: u16::try_from(weight).unwrap_or(u16::MAX),
            checks: None,
        }
    }

    fn with_checks(instance: lictor_query::Instance<'_>) -> Self {
        let checks = Some(instance.checks.iter().copied().cloned().collect());
        Self {
            checks,
            ..Self::of_service(instance)
        }
    }

    /// Converts the instance for another agent. Omits the service's fields that no DNS record needs, unless the
    /// instance is for the failover of a prepared query.
    fn to_message(&self) -> DnsInstance {
        DnsInstance {
            node: Some((*self.node).clone()),
            service: self.service.as_ref().map(|service| match self.checks {
                Some(_) => (**service).clone(),
                None => ServiceRow {
                    service: service.service.clone(),
                    address: service.address.clone(),
                    tagged_addresses: service.tagged_addresses.clone(),
                    port: service.port,
                    ..ServiceRow::default()
                },
            }),
            weight: self.weight.into(),
            checks: self.checks.clone().unwrap_or_default(),
        }
    }
}

fn to_reply(result: Result<Found, LookupError>) -> DnsLookupReply {
    let found = match result {
        Ok(found) => found,
        Err(error) => {
            return DnsLookupReply {
                error: error.to_string(),
                unavailable: error.is_unavailable(),
                ..DnsLookupReply::default()
            };
        }
    };
    let mut len_bytes = 0;
    let is_failover = found
        .instances
        .first()
        .is_some_and(|instance| instance.checks.is_some());
    let max_bytes = if is_failover {
        FAILOVER_REPLY_MAX_BYTES
    } else {
        REPLY_MAX_BYTES
    };
    let instances = found.shuffled().into_iter().map(Instance::to_message);
    let instances = instances.take_while(|instance| {
        let has_capacity = len_bytes < max_bytes;
        len_bytes += instance.encoded_len();
        has_capacity
    });
    DnsLookupReply {
        succeeded: true,
        error: String::new(),
        unavailable: false,
        instances: instances.collect(),
        datacenter: found.datacenter.clone().unwrap_or_default(),
        has_descendants: found.has_descendants,
        ttl_secs: found.ttl_secs,
        token_expires_ns: found.token_expires_ns,
        first_is_nearest: found.first_is_nearest,
        last_contact_ms: found.last_contact_ms,
    }
}

fn from_reply(reply: DnsLookupReply) -> Result<Found, LookupError> {
    match (reply.succeeded, reply.error) {
        (true, _) => {}
        (false, error) if error.is_empty() => return Err(LookupError::Unsupported),
        (false, message) => {
            let is_unavailable = reply.unavailable;
            return Err(LookupError::Upstream {
                message,
                is_unavailable,
            });
        }
    }
    let instances = reply.instances.into_iter().map(|instance| Instance {
        node: Arc::new(instance.node.unwrap_or_default()),
        service: instance.service.map(Arc::new),
        weight: u16::try_from(instance.weight).unwrap_or(u16::MAX),
        checks: None,
    });
    // `collect` reuses the allocation of the reply's much larger elements. A last answer would keep it, and the cache would
    // not count it.
    let mut instances: Vec<_> = instances.collect();
    instances.shrink_to_fit();
    Ok(Found {
        instances,
        datacenter: Some(reply.datacenter).filter(|name| !name.is_empty()),
        failover: None,
        has_descendants: reply.has_descendants,
        ttl_secs: reply.ttl_secs,
        token_expires_ns: reply.token_expires_ns,
        first_is_nearest: reply.first_is_nearest,
        last_contact_ms: reply.last_contact_ms,
    })
}

#[cfg(test)]
mod tests {
    use lictor_node::Identity;
    use lictor_proto::Command;
    use lictor_proto::v1::{PreparedQueryRow, PreparedQuerySet};

    use super::*;

    #[test]
    fn result_does_not_keep_the_allocation_of_the_reply() {
        let reply = DnsLookupReply {
            succeeded: true,
            instances: vec![DnsInstance::default(); 2],
            ..DnsLookupReply::default()
        };

        assert_eq!(from_reply(reply).unwrap().instances.capacity(), 2);
    }

    #[test]
    fn client_agent_can_tell_an_unavailable_server_from_a_rejection() {
        for (error, expected) in [
            (LookupError::Read(ReadError::NoLeader), true),
            (LookupError::Read(ReadError::Stopping), true),
            (LookupError::Busy, true),
            (LookupError::Token(TokenError::NotFound), false),
        ] {
            assert_eq!(
                from_reply(to_reply(Err(error))).unwrap_err().is_unavailable(),
                expected
            );
        }
    }

    #[tokio::test]
    async fn expensive_lookups_wait_for_their_turn_and_delay_no_others() {
        let node = Node::in_memory(Identity {
            node: "n".to_owned(),
            node_id: "11111111-2222-3333-4444-555555555555".to_owned(),
            datacenter: "dc1".to_owned(),
            address: "127.0.0.1".to_owned(),
            server_port: 8300,
            http_address: String::new(),
        });
        let catalog = Catalog::new(node.unwrap(), None);
        let query = Some(PreparedQueryRow {
            id: vec![1; 16].into(),
            name: "all-".to_owned(),
            is_template: true,
            ..PreparedQueryRow::default()
        });
        catalog
            .node
            .propose(Command::PreparedQuerySet(PreparedQuerySet { query }))
            .await
            .unwrap();
        let succeeds = async |subject| {
            let lookup = DnsLookup {
                subject: Some(subject),
                ..DnsLookup::default()
            };
            catalog.lookup(&lookup).await.is_ok()
        };
        let results = async || {
            tokio::join!(
                succeeds(Subject::Address("10.0.0.1".to_owned())),
                succeeds(Subject::PreparedQuery("all-web".to_owned())),
                succeeds(Subject::Service("web".to_owned())),
            )
        };

        let running =
            [&catalog.reverse_lookups, &catalog.template_queries].map(|limit| limit.try_acquire().unwrap());
        assert_eq!(results().await, (false, false, true));
        drop(running);
        assert_eq!(results().await, (true, true, true));
        catalog.node.stop();
    }
}
