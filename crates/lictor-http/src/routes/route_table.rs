//! The route table: every path and method of Consul's core API and of Lictor's extensions, and the policy of each.
//!
//! Matching follows Go's `ServeMux`. A path that ends in a slash matches its whole subtree, and the longest
//! match wins. A request for such a path without the trailing slash is redirected.

use std::collections::HashMap;
use std::sync::LazyLock;

use hyper::StatusCode;
use lictor_metrics::{RouteLabel, UNMATCHED_ROUTE};
use rustc_hash::FxBuildHasher;

use crate::request::context::RequestContext;
use crate::request::context::Verb::{self, Delete, Get, Post, Put};
use crate::request::enterprise_params::EnterpriseCheck::{self, Partitions, Skip};
use crate::request::query_string::Query;
use crate::request::route::{
    Audited, BodyKind, Datacenter, HandlerFuture, Keys, Leader, MaxStale, Policy, Rate, Redaction, Repeat,
    Route, RunsOn,
};
use crate::response::error::ApiError;
use crate::response::reply::Reply;
use crate::routes::{
    acl, agent, catalog, coordinate, etcd_modules, event, health, kv, kv_retention, kv_usage, kv_watch,
    locks, operator, operator_usage, prepared_query, raft_kv_demo, session, snapshot, status, txn,
};

/// Defines named policies. Each row has a value for every field.
macro_rules! policies {
    ($($name:ident: $runs_on:ident $datacenter:ident $leader:ident $keys:ident $audit:ident $redaction:ident
       $rate:ident $(($locks:expr))?;)*) => {$(
        const $name: Policy = Policy {
            runs_on: RunsOn::$runs_on,
            datacenter: Datacenter::$datacenter,
            leader: Leader::$leader,
            keys: Keys::$keys,
            audit: Audited::$audit,
            redaction: Redaction::$redaction,
            rate: Rate::$rate $(($locks))?,
        };
    )*};
}

macro_rules! to {
    ($handler:path) => {
        |ctx| Box::pin($handler(ctx))
    };
}

fn is_put_or_delete(verb: Verb, _: Query<'_>) -> bool {
    matches!(verb, Put | Delete)
}

policies! {
    //            runs on        dc      leader       keys       audit   redaction  rate
    LOCAL:        Local          Own     Optional     Zero       Writes  Plain      Exempt;
    MEMBERS:      ServerOrLocal  Own     Optional     Zero       Writes  Plain      Exempt;
    VIA_SERVER:   Server         Own     Optional     Zero       Writes  Plain      Exempt;
    FORCE_LEAVE:  Server         All     Optional     Zero       Writes  Plain      Exempt;
    STATUS:       Server         Named   Optional     Zero       Writes  Plain      RpcOnly;
    ONE_SERVER:   Server         Named   Optional     Zero       Writes  Plain      ByMethod;
    DATACENTERS:  Server         Own     Optional     Zero       Writes  Plain      ByMethod;
    CLUSTER:      Server         Named   Required     Zero       Writes  Plain      ByMethod;
    REGISTER:     Server         InBody  Required     Zero       Writes  Plain      ByMethod;
    KV:           Server         Named   Required     InPath     Writes  Plain      ExceptLocks(kv::is_release);
    KEY_PREFIX:   Server         Named   Required     UnderPath  Writes  Plain      ByMethod;
    ANY_KEY:      Server         Named   Required     Any        Writes  Plain      ByMethod;
    TRANSACTION:  Server         Named   Required     Any        Writes  Plain      ExceptLocks(|_, _| true);
    SNAPSHOT:     Server         Named   Required     Any        All     Plain      ByMethod;
    RENEWAL:      Server         Named   Authorizes   Zero       Writes  Plain      Exempt;
    DESTROY:      Server         Named   Required     Zero       Writes  Plain      ExceptLocks(|_, _| true);
    FAIR_LOCK:    Server         Named   Required     Zero       Writes  Plain      ExceptLocks(is_put_or_delete);
    ACL:          Server         Named   Initialized  Zero       Writes  AclId      ByMethod;
    TOKEN:        Server         Named   Initialized  Zero       All     TokenId    ByMethod;
    KEYRING:      KeyHolder      All     Required     Zero       All     Plain      ByMethod;
    DEMO_KEY:     Local          Own     Required     Any        Writes  Plain      ByMethod;
    DEMO_MEMBER:  Local          Own     Required     Zero       All     Plain      ByMethod;
}

/// The path of the KV route, which is the first in the table.
pub(crate) const KV_PATH: &str = "/v1/kv/";

#[rustfmt::skip]
const LISTED: &[Route] = &[
    route(KV_PATH, &[Get, Put, Delete], KV, kv::serve).once()
        .params(&[(Put, "ttl"), (Put, "queue")]).one_row().body(BodyKind::Raw).summary("consul.kvs.apply"),
    // Transactions, sessions, status.
    route("/v1/txn", &[Put], TRANSACTION, to!(txn::apply)).once()
        .enterprise(Skip).body(BodyKind::Transaction).summary("consul.txn.apply"),
    route("/v1/session/create", &[Put], CLUSTER, to!(session::create)).once().summary("consul.session.apply"),
    route("/v1/session/destroy/", &[Put], DESTROY, to!(session::destroy)).once().summary("consul.session.apply"),
    route("/v1/session/renew/", &[Put], RENEWAL, to!(session::renew)).freely().summary("consul.session.renew"),
    route("/v1/session/info/", &[Get], CLUSTER, to!(session::info)).filtered().one_row(),
    route("/v1/session/node/", &[Get], CLUSTER, to!(session::list_by_node)).filtered(),
    route("/v1/session/list", &[Get], CLUSTER, to!(session::list)).filtered(),
    route("/v1/session/ended", &[Get], ANY_KEY, to!(session::list_ended)).filtered(),
    route("/v1/locks", &[Get], ANY_KEY, to!(locks::list)).filtered(),
    route("/v1/locks/ended", &[Get], ANY_KEY, to!(locks::last_holder::get)).filtered(),
    route("/v1/locks/times", &[Get], ANY_KEY, to!(locks::remaining_time::get)).filtered(),
    route("/v1/status/leader", &[Get], STATUS, to!(status::leader)).one_row().enterprise(Skip),
    route("/v1/status/peers", &[Get], STATUS, to!(status::peers)).one_row().enterprise(Skip),
    route("/v1/snapshot", &[Get, Put], SNAPSHOT, to!(snapshot::serve)).enterprise(Skip).body(BodyKind::Snapshot),
    // etcd-compatible FIFO locks and leader election.
    route("/mod/v2/lock/", &[Get, Put, Post, Delete], FAIR_LOCK, etcd_modules::lock::serve).once()
        .waiting().params(&[(Put, "ttl"), (Post, "ttl"), (Delete, "ttl")]),
    route("/mod/v2/leader/", &[Get, Put, Delete], FAIR_LOCK, etcd_modules::leader_election::serve).once()
        .waiting().params(&[(Put, "ttl"), (Delete, "ttl")]),
    route("/v1/fair-locks", &[Get], CLUSTER, to!(etcd_modules::list_fair_locks::list)).filtered(),
    // Lictor extension: one blocking query on several keys and prefixes.
    route("/v1/kv-watch", &[Get], ANY_KEY, to!(kv_watch::get)),
    // Lictor extension: the rules that keep the history of keys.
    route("/v1/kv-retention/", &[Get, Put, Delete], KEY_PREFIX, to!(kv_retention::serve)).once()
        .filtered().params(&[(Put, "purge")]),
    // Lictor extension: the number and size of the keys under each prefix.
    route("/v1/kv-usage/", &[Get], KEY_PREFIX, to!(kv_usage::get)).filtered(),
    // Agent.
    route("/v1/agent/token/", &[Put], LOCAL, to!(agent::set_token)),
    route("/v1/agent/self", &[Get], LOCAL, to!(agent::agent_self)),
    route("/v1/agent/host", &[Get], LOCAL, to!(agent::host)),
    route("/v1/agent/version", &[Get], LOCAL, to!(agent::version)),
    route("/v1/agent/maintenance", &[Put], LOCAL, to!(agent::node_maintenance)),
    route("/v1/agent/reload", &[Put], LOCAL, to!(agent::reload)),
    route("/v1/agent/monitor", &[Get], LOCAL, to!(agent::monitor)),
    route("/v1/agent/metrics", &[Get], LOCAL, to!(agent::metrics)),
    unsupported("/v1/agent/metrics/stream", &[Get]),
    route("/v1/agent/services", &[Get], LOCAL, to!(agent::services)).filtered(),
    route("/v1/agent/service/", &[Get], LOCAL, to!(agent::service)),
    route("/v1/agent/checks", &[Get], LOCAL, to!(agent::checks)).filtered(),
    route("/v1/agent/members", &[Get], MEMBERS, to!(agent::members)).filtered().enterprise(Partitions),
    route("/v1/agent/join/", &[Put], LOCAL, to!(agent::join)).enterprise(Partitions),
    route("/v1/agent/leave", &[Put], LOCAL, to!(agent::leave)),
    route("/v1/agent/force-leave/", &[Put], FORCE_LEAVE, to!(agent::force_leave)).enterprise(Partitions),
    route("/v1/agent/health/service/id/", &[Get], LOCAL, to!(agent::by_id)),
    route("/v1/agent/health/service/name/", &[Get], LOCAL, to!(agent::by_name)),
    route("/v1/agent/check/register", &[Put], LOCAL, to!(agent::register_check)),
    route("/v1/agent/check/deregister/", &[Put], LOCAL, to!(agent::deregister_check)),
    route("/v1/agent/check/pass/", &[Put], LOCAL, to!(agent::pass)),
    route("/v1/agent/check/warn/", &[Put], LOCAL, to!(agent::warn)),
    route("/v1/agent/check/fail/", &[Put], LOCAL, to!(agent::fail)),
    route("/v1/agent/check/update/", &[Put], LOCAL, to!(agent::update)),
    unsupported("/v1/agent/connect/authorize", &[Post]),
    route("/v1/agent/connect/ca/roots", &[Get], VIA_SERVER, to!(agent::ca_roots)),
    unsupported("/v1/agent/connect/ca/leaf/", &[Get]),
    route("/v1/agent/service/register", &[Put], LOCAL, to!(agent::register_service)),
    route("/v1/agent/service/deregister/", &[Put], LOCAL, to!(agent::deregister_service)),
    route("/v1/agent/service/maintenance/", &[Put], LOCAL, to!(agent::maintenance_service)),
    // Catalog and health.
    route("/v1/catalog/register", &[Put], REGISTER, to!(catalog::register)).once().summary("consul.catalog.register"),
    route("/v1/catalog/deregister", &[Put], REGISTER, to!(catalog::deregister)).removal(Put, || Reply::bool(true))
        .summary("consul.catalog.deregister"),
    route("/v1/catalog/connect/", &[Get], CLUSTER, to!(catalog::connect_service)).discovery().cached(""),
    route("/v1/catalog/datacenters", &[Get], DATACENTERS, to!(catalog::datacenters)).cached(""),
    route("/v1/catalog/nodes", &[Get], CLUSTER, to!(catalog::nodes)).discovery().enterprise(Partitions),
    route("/v1/catalog/services", &[Get], CLUSTER, to!(catalog::services)).discovery().cached(""),
    route("/v1/catalog/service/", &[Get], CLUSTER, to!(catalog::service)).discovery().cached(""),
    route("/v1/catalog/node/", &[Get], CLUSTER, to!(catalog::node)).discovery(),
    route("/v1/catalog/node-services/", &[Get], CLUSTER, to!(catalog::node_services)).discovery(),
    unsupported("/v1/catalog/gateway-services/", &[Get]),
    route("/v1/health/node/", &[Get], CLUSTER, to!(health::node)).discovery(),
    route("/v1/health/checks/", &[Get], CLUSTER, to!(health::service_checks)).discovery(),
    route("/v1/health/state/", &[Get], CLUSTER, to!(health::state)).discovery(),
    route("/v1/health/service/", &[Get], CLUSTER, to!(health::service)).discovery().cached(""),
    route("/v1/health/connect/", &[Get], CLUSTER, to!(health::connect_service)).discovery().cached(""),
    route("/v1/health/ingress/", &[Get], CLUSTER, to!(health::connect_service)).discovery().cached(""),
    // Events and coordinates.
    route("/v1/event/fire/", &[Put], CLUSTER, to!(event::fire)).enterprise(Skip).body(BodyKind::Raw),
    route("/v1/event/list", &[Get], LOCAL, to!(event::list)).filtered().enterprise(Skip),
    route("/v1/coordinate/datacenters", &[Get], DATACENTERS, to!(coordinate::datacenters)),
    route("/v1/coordinate/nodes", &[Get], CLUSTER, to!(coordinate::nodes)).filtered().enterprise(Partitions),
    route("/v1/coordinate/node/", &[Get], CLUSTER, to!(coordinate::node)).filtered().enterprise(Partitions),
    route("/v1/coordinate/update", &[Put], CLUSTER, to!(coordinate::update)).once(),
    // ACLs.
    route("/v1/acl/bootstrap", &[Put], ACL, to!(acl::bootstrap)).once(),
    route("/v1/acl/explain", &[Get], ACL, to!(acl::explain)),
    route("/v1/acl/replication", &[Get], ONE_SERVER, to!(acl::replication)),
    route("/v1/acl/replication/confirm/", &[Put], ACL, to!(acl::confirm_primary)),
    route("/v1/acl/policies", &[Get], ACL, to!(acl::policies)),
    route("/v1/acl/policy", &[Put], ACL, to!(acl::create_policy)).once(),
    route("/v1/acl/policy/", &[Get, Put, Delete], ACL, to!(acl::policy)).once(),
    route("/v1/acl/policy/name/", &[Get], ACL, to!(acl::policy_by_name)),
    route("/v1/acl/roles", &[Get], ACL, to!(acl::roles)),
    route("/v1/acl/role", &[Put], ACL, to!(acl::create_role)).once(),
    route("/v1/acl/role/", &[Get, Put, Delete], ACL, to!(acl::role)).once(),
    route("/v1/acl/role/name/", &[Get], ACL, to!(acl::role_by_name)),
    route("/v1/acl/binding-rules", &[Get], ACL, to!(acl::list_binding_rules)),
    route("/v1/acl/binding-rule", &[Put], ACL, to!(acl::create_binding_rule)).once(),
    route("/v1/acl/binding-rule/", &[Get, Put, Delete], ACL, to!(acl::binding_rule)).once(),
    route("/v1/acl/auth-methods", &[Get], ACL, to!(acl::list_auth_methods)),
    route("/v1/acl/auth-method", &[Put], ACL, to!(acl::create_auth_method)).once(),
    route("/v1/acl/auth-method/", &[Get, Put, Delete], ACL, to!(acl::auth_method)).once(),
    route("/v1/acl/login", &[Post], ACL, to!(acl::login)).once(),
    route("/v1/acl/logout", &[Post], ACL, to!(acl::logout)).removal(Post, || Reply::bool(true)),
    route("/v1/acl/oidc/auth-url", &[Post], ACL, to!(acl::oidc_auth_url)),
    route("/v1/acl/oidc/callback", &[Post], ACL, to!(acl::oidc_callback)),
    route("/v1/acl/tokens", &[Get], TOKEN, to!(acl::tokens)),
    route("/v1/acl/token", &[Put], TOKEN, to!(acl::create_token)).once(),
    route("/v1/acl/token/self", &[Get], TOKEN, to!(acl::token_self)),
    route("/v1/acl/token/", &[Get, Put, Delete], TOKEN, to!(acl::token)).removal(Delete, || Reply::bool(true)),
    route("/v1/acl/templated-policies", &[Get], ACL, to!(acl::templates)),
    route("/v1/acl/templated-policy/name/", &[Get], ACL, to!(acl::template)),
    route("/v1/acl/templated-policy/preview/", &[Post], ACL, to!(acl::preview)).freely(),
    // Operator endpoints.
    route("/v1/operator/raft/configuration", &[Get], CLUSTER, to!(operator::configuration)).enterprise(Skip),
    route("/v1/operator/raft/transfer-leader", &[Post], CLUSTER, to!(operator::transfer_leader)).enterprise(Partitions),
    route("/v1/operator/raft/peer", &[Delete], CLUSTER, to!(operator::remove_peer)).enterprise(Skip),
    route("/v1/operator/keyring", &[Get, Post, Put, Delete], KEYRING, to!(operator::keyring::keyring)).enterprise(Skip),
    route("/v1/operator/autopilot/configuration", &[Get, Put], CLUSTER, to!(operator::autopilot_configuration))
        .enterprise(Skip).body(BodyKind::AutopilotConfig),
    route("/v1/operator/autopilot/health", &[Get], CLUSTER, to!(operator::health)).enterprise(Skip),
    route("/v1/operator/autopilot/state", &[Get], CLUSTER, to!(operator::state)).enterprise(Skip),
    route("/v1/operator/backup", &[Get, Put], CLUSTER, to!(operator::backup)).freely(),
    route("/v1/operator/security", &[Get], CLUSTER, to!(operator::security)),
    route("/v1/operator/usage", &[Get], CLUSTER, to!(operator_usage::usage)),
    route("/v1/operator/values", &[Get], ANY_KEY, to!(operator::values)).filtered(),
    route("/v1/operator/version", &[Get], CLUSTER, to!(operator::version)),
    route("/v1/operator/adopt", &[Put], ANY_KEY, to!(session::adopt)).once(),
    // Prepared queries.
    route("/v1/query", &[Get, Post], CLUSTER, to!(prepared_query::collection)).once()
        .filtered().max_stale(MaxStale::Bounded).enterprise(Skip).summary("consul.prepared-query.apply"),
    route("/v1/query/", &[Get, Put, Delete], CLUSTER, to!(prepared_query::item)).removal(Delete, Reply::empty_json)
        .filtered().max_stale(MaxStale::Bounded).cached("/execute").addresses().enterprise(Skip)
        .summary("consul.prepared-query.apply"),
    // Service mesh, peering, and Consul's internal endpoints.
    unsupported("/v1/config", &[Put]),
    unsupported("/v1/config/", &[Get, Delete]),
    unsupported("/v1/connect/ca/configuration", &[Get, Put]),
    route("/v1/connect/ca/roots", &[Get], CLUSTER, to!(agent::ca_roots)),
    unsupported("/v1/connect/intentions", &[Get, Post]),
    unsupported("/v1/connect/intentions/match", &[Get]),
    unsupported("/v1/connect/intentions/check", &[Get]),
    unsupported("/v1/connect/intentions/exact", &[Get, Put, Delete]),
    unsupported("/v1/connect/intentions/", &[Get, Put, Delete]),
    unsupported("/v1/discovery-chain/", &[Get, Post]),
    unsupported("/v1/exported-services", &[Get]),
    unsupported("/v1/imported-services", &[Get]),
    unsupported("/v1/peering/token", &[Post]),
    unsupported("/v1/peering/establish", &[Post]),
    unsupported("/v1/peering/", &[Get, Delete]),
    unsupported("/v1/peerings", &[Get]),
    route("/v1/internal/acl/authorize", &[Post], CLUSTER, to!(acl::authorize)).freely(),
    unsupported("/v1/internal/federation-states", &[Get]),
    unsupported("/v1/internal/federation-states/mesh-gateways", &[Get]),
    unsupported("/v1/internal/federation-state/", &[Get]),
    unsupported("/v1/internal/service-virtual-ip", &[Put]),
    unsupported("/v1/internal/ui/nodes", &[Get]),
    unsupported("/v1/internal/ui/node/", &[Get]),
    unsupported("/v1/internal/ui/services", &[Get]),
    unsupported("/v1/internal/ui/exported-services", &[Get]),
    unsupported("/v1/internal/ui/catalog-overview", &[Get]),
    unsupported("/v1/internal/ui/gateway-services-nodes/", &[Get]),
    unsupported("/v1/internal/ui/gateway-intentions/", &[Get]),
    unsupported("/v1/internal/ui/service-topology/", &[Get]),
    unsupported("/v1/internal/ui/metrics-proxy/", &[Get]),
];

/// The routes of the Raft-KV-Demo compatibility API. A path with a trailing slash does not match a subtree here.
#[rustfmt::skip]
const DEMO_LISTED: &[Route] = &[
    route("/key", &[Get, Post, Delete], DEMO_KEY, raft_kv_demo::key),
    route("/key/", &[Get, Post, Delete], DEMO_KEY, raft_kv_demo::key),
    route("/join", &[Get, Post, Delete], DEMO_MEMBER, to!(raft_kv_demo::join)).always_writing(),
    route("/remove", &[Get, Post, Delete], DEMO_MEMBER, to!(raft_kv_demo::remove)).always_writing(),
];

pub(crate) static ROUTES: [Route; LISTED.len()] = numbered(LISTED, 1);
pub(crate) static DEMO_ROUTES: [Route; DEMO_LISTED.len()] = numbered(DEMO_LISTED, 1 + LISTED.len());

/// An upper bound on the length of a route's path.
const LONGEST_PREFIX: usize = 64;

/// The routes by path. Clients cannot add entries, so a fast hash function without collision resistance is safe.
static TABLE: LazyLock<HashMap<&'static [u8], &'static Route, FxBuildHasher>> = LazyLock::new(|| {
    ROUTES
        .iter()
        .map(|route| (route.path.as_bytes(), route))
        .collect()
});

/// The result of looking up a path in the route table.
pub(crate) enum RouteMatch {
    /// The matching route, and the offset in the path at which its parameter starts.
    Route(&'static Route, usize),
    /// The path matches a route only with a trailing slash appended.
    Redirect,
    NotFound,
}

/// Looks up the route for a percent-decoded path.
pub(crate) fn find(path: &[u8]) -> RouteMatch {
    // Fast path: most requests are KV requests, and no other route has this prefix.
    if path.starts_with(KV_PATH.as_bytes()) {
        return RouteMatch::Route(&ROUTES[0], KV_PATH.len());
    }
    if let Some(route) = TABLE.get(path) {
        return RouteMatch::Route(route, path.len());
    }
    let mut end = path.len();
    while let Some(slash) = path[..end].iter().rposition(|b| *b == b'/') {
        if let Some(route) = TABLE.get(&path[..=slash]) {
            return RouteMatch::Route(route, slash + 1);
        }
        end = slash;
        // No route is longer than this, so skip the rest of a long path.
        if end > LONGEST_PREFIX {
            end = LONGEST_PREFIX;
        }
    }
    let with_slash: Vec<u8> = [path, b"/"].concat();
    if TABLE.contains_key(with_slash.as_slice()) {
        RouteMatch::Redirect
    } else {
        RouteMatch::NotFound
    }
}

/// Looks up the route of the Raft-KV-Demo compatibility API for a percent-decoded path.
pub(crate) fn find_demo(path: &[u8]) -> Option<&'static Route> {
    DEMO_ROUTES.iter().find(|route| route.path.as_bytes() == path)
}

/// Returns whether this is the KV route, whose single-key reads are served without a handler.
pub(crate) fn is_kv(route: &Route) -> bool {
    route.number == ROUTES[0].number
}

/// For a path without a route, returns the length of the part that may be logged, if the rest may be a secret.
/// Consul's legacy ACL endpoints had secrets in their paths.
pub(crate) fn loggable_len_of_unknown(path: &[u8]) -> Option<usize> {
    let kind_at = memchr::memmem::find(path, b"/acl/")? + "/acl/".len();
    let kind_len = memchr::memchr(b'/', &path[kind_at..]).map_or(0, |at| at + 1);
    Some(kind_at + kind_len)
}

/// Returns the route with this number, or `None` for [`UNMATCHED_ROUTE`].
pub(crate) fn by_number(number: u16) -> Option<&'static Route> {
    ROUTES
        .iter()
        .chain(&DEMO_ROUTES)
        .nth(usize::from(number).checked_sub(1)?)
}

/// Returns the metric labels of all routes, indexed by route number.
pub(crate) fn labels() -> Vec<RouteLabel> {
    let label = |route: &Route| RouteLabel {
        path: route.path,
        write_summary: route.write_summary,
        write_methods: route
            .verbs
            .iter()
            .filter(|verb| **verb != Get)
            .map(|verb| verb.name())
            .collect(),
        is_rpc: route.policy.leader != Leader::Optional || !matches!(route.policy.rate, Rate::Exempt),
    };
    let routes = ROUTES.iter().chain(&DEMO_ROUTES).map(label);
    std::iter::once(RouteLabel::UNMATCHED).chain(routes).collect()
}

/// Returns `listed` with consecutive numbers from `first`.
#[expect(
    clippy::cast_possible_truncation,
    reason = "there are only a few hundred routes"
)]
const fn numbered<const LEN: usize>(listed: &[Route], first: usize) -> [Route; LEN] {
    let mut routes = [listed[0]; LEN];
    let mut at = 0;
    while at < LEN {
        routes[at] = listed[at];
        routes[at].number = (first + at) as u16;
        at += 1;
    }
    routes
}

const fn route(
    path: &'static str,
    verbs: &'static [Verb],
    policy: Policy,
    run: fn(RequestContext) -> HandlerFuture,
) -> Route {
    Route {
        path,
        verbs,
        run,
        policy,
        number: UNMATCHED_ROUTE,
        is_filtered: false,
        always_writes: false,
        may_wait: false,
        reads_one_row: false,
        write_params: &[],
        repeat: Repeat::Never,
        removal_reply: None,
        max_stale: MaxStale::Unbounded,
        has_addresses: false,
        cached_suffix: None,
        enterprise: EnterpriseCheck::All,
        body: BodyKind::Json,
        write_summary: "",
    }
}

/// Unsupported endpoints respond with 501. They are in the table so that method checks and redirects match Consul's.
const fn unsupported(path: &'static str, verbs: &'static [Verb]) -> Route {
    route(path, verbs, LOCAL, to!(not_implemented))
}

async fn not_implemented(ctx: RequestContext) -> Result<Reply, ApiError> {
    let text = format!("{} is not supported by this version of Lictor\n", ctx.route.path);
    Err(ApiError::new(StatusCode::NOT_IMPLEMENTED, text))
}

/// Each method sets the field of a similar name.
impl Route {
    const fn filtered(self) -> Self {
        Self {
            is_filtered: true,
            ..self
        }
    }

    const fn always_writing(self) -> Self {
        Self {
            always_writes: true,
            ..self
        }
    }

    const fn once(self) -> Self {
        Self {
            repeat: Repeat::Once,
            ..self
        }
    }

    const fn freely(self) -> Self {
        Self {
            repeat: Repeat::Freely,
            ..self
        }
    }

    const fn removal(self, verb: Verb, reply: fn() -> Reply) -> Self {
        Self {
            removal_reply: Some((verb, reply)),
            ..self.once()
        }
    }

    const fn waiting(self) -> Self {
        Self {
            may_wait: true,
            ..self
        }
    }

    const fn one_row(self) -> Self {
        Self {
            reads_one_row: true,
            ..self
        }
    }

    const fn params(self, write_params: &'static [(Verb, &'static str)]) -> Self {
        Self { write_params, ..self }
    }

    const fn max_stale(self, max_stale: MaxStale) -> Self {
        Self { max_stale, ..self }
    }

    /// Marks a service discovery route: ACLs filter its results, and `discovery_max_stale` and `translate_wan_addrs` apply.
    const fn discovery(self) -> Self {
        self.filtered().max_stale(MaxStale::Discovery).addresses()
    }

    const fn addresses(self) -> Self {
        Self {
            has_addresses: true,
            ..self
        }
    }

    const fn cached(self, suffix: &'static str) -> Self {
        Self {
            cached_suffix: Some(suffix),
            ..self
        }
    }

    const fn enterprise(self, enterprise: EnterpriseCheck) -> Self {
        Self { enterprise, ..self }
    }

    const fn body(self, body: BodyKind) -> Self {
        Self { body, ..self }
    }

    const fn summary(self, write_summary: &'static str) -> Self {
        Self {
            write_summary,
            ..self
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(path: &str) -> Option<(&'static str, usize)> {
        match find(path.as_bytes()) {
            RouteMatch::Route(route, at) => Some((route.path, at)),
            _ => None,
        }
    }

    #[test]
    fn the_longest_match_wins() {
        assert_eq!(found("/v1/kv/a/b"), Some(("/v1/kv/", 7)));
        assert_eq!(found("/v1/kv/"), Some(("/v1/kv/", 7)));
        assert_eq!(found("/v1/acl/token/self"), Some(("/v1/acl/token/self", 18)));
        assert_eq!(found("/v1/acl/token/x"), Some(("/v1/acl/token/", 14)));
        assert_eq!(
            found("/v1/acl/policy/name/x/y"),
            Some(("/v1/acl/policy/name/", 20))
        );
        assert_eq!(
            found("/v1/agent/service/register"),
            Some(("/v1/agent/service/register", 26))
        );
        let deep = format!("/v1/kv/{}", "d/".repeat(300));
        assert_eq!(found(&deep), Some(("/v1/kv/", 7)));
        let long = format!("/v1/internal/ui/gateway-services-nodes/{}", "x".repeat(300));
        assert_eq!(
            found(&long),
            Some(("/v1/internal/ui/gateway-services-nodes/", 39))
        );
    }

    #[test]
    fn unknown_paths_do_not_match_and_missing_slashes_redirect() {
        for path in [
            "/v1/foo",
            "/",
            "/v1",
            "/v1/",
            "/v1/session",
            "/v1/session/list/",
            "/V1/kv/a",
            "/x/v1/kv/a",
        ] {
            assert!(matches!(find(path.as_bytes()), RouteMatch::NotFound), "{path}");
        }
        for path in ["/v1/kv", "/v1/session/destroy"] {
            assert!(matches!(find(path.as_bytes()), RouteMatch::Redirect), "{path}");
        }
    }

    #[test]
    fn route_paths_are_unique_and_within_length_bound() {
        let mut paths: Vec<_> = ROUTES.iter().map(|route| route.path).collect();
        paths.sort_unstable();
        let count = paths.len();
        paths.dedup();

        assert_eq!(paths.len(), count);
        assert!(paths.iter().all(|path| path.len() < LONGEST_PREFIX));
    }

    #[test]
    fn route_numbers_index_the_labels() {
        let labels = labels();

        for route in ROUTES.iter().chain(&DEMO_ROUTES) {
            assert_eq!(labels[usize::from(route.number)].path, route.path);
            assert_eq!(by_number(route.number).map(|found| found.path), Some(route.path));
        }
        assert!(by_number(UNMATCHED_ROUTE).is_none());
    }
}
