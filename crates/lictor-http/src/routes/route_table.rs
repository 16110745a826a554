//! The route table: every path and method of Consul's core API, and Lictor's extensions.
//!
//! Matching follows Go's `ServeMux`. A path that ends in a slash matches its whole subtree, and the longest
//! match wins. A request for such a path without the trailing slash is redirected.

use std::collections::HashMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::LazyLock;

use hyper::StatusCode;

use crate::request::context::RequestContext;
use crate::request::context::Verb::{self, Delete, Get, Post, Put};
use crate::request::metrics::UNMATCHED_ROUTE;
use crate::response::error::ApiError;
use crate::response::reply::Reply;
use crate::routes::{
    acl, agent, catalog, coordinate, etcd_modules, event, health, kv, kv_retention, kv_watch, locks,
    operator, operator_usage, prepared_query, raft_kv_demo, session, snapshot, status, txn,
};

/// The future that a handler returns. Each is boxed separately, so a waiting request uses only as much memory
/// as its own handler needs.
pub(crate) type HandlerFuture = Pin<Box<dyn Future<Output = Result<Reply, ApiError>> + Send>>;

/// An endpoint: its path, methods and handler.
#[derive(Clone, Copy)]
pub(crate) struct Route {
    /// The URL path. A trailing slash matches the whole subtree.
    pub(crate) path: &'static str,
    /// The supported methods, in the order of the `Allow` header.
    pub(crate) verbs: &'static [Verb],
    /// Whether the endpoint omits the results that the token may not read, instead of denying the request.
    pub(crate) is_filtered: bool,
    pub(crate) run: fn(RequestContext) -> HandlerFuture,
    /// The route's index in the per-route metrics; see [`label`].
    pub(crate) number: u16,
}

impl Route {
    /// Resolves the request's token, then runs the handler.
    pub(crate) async fn handle(self, mut ctx: RequestContext) -> Result<Reply, ApiError> {
        ctx.sync_for_acl().await?;
        // List endpoints that filter their results by ACL check the token only for each result. Reject an
        // unknown token here, because an empty list would never check it.
        if self.is_filtered {
            ctx.authz()
                .check_token()
                .map_err(ApiError::with_failed_read_headers)?;
        }
        (self.run)(ctx).await
    }

    /// Returns the value of the `Allow` header.
    pub(crate) fn allow(&self) -> String {
        let mut allow = String::from("OPTIONS");
        for verb in self.verbs {
            allow.push(',');
            allow.push_str(verb.name());
        }
        allow
    }
}

/// The result of looking up a path in the route table.
pub(crate) enum RouteMatch {
    /// The matching route, and the offset in the path at which its parameter starts.
    Route(&'static Route, usize),
    /// The path matches a route only with a trailing slash appended.
    Redirect,
    NotFound,
}

static TABLE: LazyLock<HashMap<&'static [u8], &'static Route>> = LazyLock::new(|| {
    ROUTES
        .iter()
        .chain([&KV])
        .map(|route| (route.path.as_bytes(), route))
        .collect()
});

/// Looks up the route for a percent-decoded path.
pub(crate) fn find(path: &[u8]) -> RouteMatch {
    // Fast path: most requests are KV requests, and no other route has this prefix.
    if path.starts_with(KV.path.as_bytes()) {
        return RouteMatch::Route(&KV, KV.path.len());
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

/// An upper bound on the length of a route's path.
const LONGEST_PREFIX: usize = 64;

macro_rules! to {
    ($handler:path) => {
        |ctx| Box::pin($handler(ctx))
    };
}

const KV_NUMBER: u16 = 1;
const FIRST_LISTED_NUMBER: u16 = 2;
/// Route number (the index into the per-route metrics) of the first route of the Raft-KV-Demo compatibility
/// API.
#[expect(
    clippy::cast_possible_truncation,
    reason = "there are only a few hundred routes"
)]
pub(crate) const FIRST_DEMO_NUMBER: u16 = FIRST_LISTED_NUMBER + LISTED.len() as u16;
/// Total number of routes, including those of the Raft-KV-Demo compatibility API.
const ROUTE_COUNT: usize = FIRST_DEMO_NUMBER as usize + raft_kv_demo::ROUTES_LEN;

/// Returns the metric label of every route, indexed by route number.
pub(crate) fn labels() -> Vec<&'static str> {
    (0..ROUTE_COUNT).map(label).collect()
}

/// Returns the metric label of a route number, which is the route's path.
pub(crate) fn label(number: usize) -> &'static str {
    let listed = number
        .checked_sub(FIRST_LISTED_NUMBER.into())
        .and_then(|at| ROUTES.get(at));
    match (number, listed) {
        (0, _) => "other",
        (1, _) => KV.path,
        (_, Some(route)) => route.path,
        (_, None) => raft_kv_demo::label(number - usize::from(FIRST_DEMO_NUMBER)),
    }
}

/// Returns the routes of the table, each with its number, which indexes the per-route metrics.
#[expect(
    clippy::cast_possible_truncation,
    reason = "there are only a few hundred routes"
)]
const fn numbered() -> [Route; LISTED.len()] {
    let mut routes = [LISTED[0]; LISTED.len()];
    let mut at = 0;
    while at < LISTED.len() {
        routes[at] = LISTED[at];
        routes[at].number = FIRST_LISTED_NUMBER + at as u16;
        at += 1;
    }
    routes
}

/// Responds with 501. Unsupported endpoints are in the table so that method checks and redirects match
/// Consul's.
async fn not_implemented(ctx: RequestContext) -> Result<Reply, ApiError> {
    let text = format!("{} is not supported by this version of Lictor\n", ctx.route);
    Err(ApiError::new(StatusCode::NOT_IMPLEMENTED, text))
}

const fn route(
    path: &'static str,
    verbs: &'static [Verb],
    run: fn(RequestContext) -> HandlerFuture,
) -> Route {
    Route {
        path,
        verbs,
        is_filtered: false,
        run,
        number: UNMATCHED_ROUTE,
    }
}

const fn filtered(
    path: &'static str,
    verbs: &'static [Verb],
    run: fn(RequestContext) -> HandlerFuture,
) -> Route {
    Route {
        is_filtered: true,
        ..route(path, verbs, run)
    }
}

const fn unsupported(path: &'static str, verbs: &'static [Verb]) -> Route {
    route(path, verbs, to!(not_implemented))
}

pub(crate) static KV: Route = Route {
    number: KV_NUMBER,
    ..route("/v1/kv/", &[Get, Put, Delete], kv::serve)
};

pub(crate) static ROUTES: [Route; LISTED.len()] = numbered();

const LISTED: &[Route] = &[
    // Transactions, sessions, status.
    route("/v1/txn", &[Put], to!(txn::apply)),
    route("/v1/session/create", &[Put], to!(session::create)),
    route("/v1/session/destroy/", &[Put], to!(session::destroy)),
    route("/v1/session/renew/", &[Put], to!(session::renew)),
    filtered("/v1/session/info/", &[Get], to!(session::info)),
    filtered("/v1/session/node/", &[Get], to!(session::list_by_node)),
    filtered("/v1/session/list", &[Get], to!(session::list)),
    filtered("/v1/locks", &[Get], to!(locks::list)),
    filtered("/v1/locks/times", &[Get], to!(locks::remaining_time::get)),
    route("/v1/status/leader", &[Get], to!(status::leader)),
    route("/v1/status/peers", &[Get], to!(status::peers)),
    route("/v1/snapshot", &[Get, Put], to!(snapshot::serve)),
    // etcd-compatible FIFO locks and leader election.
    route(
        "/mod/v2/lock/",
        &[Get, Put, Post, Delete],
        etcd_modules::lock::serve,
    ),
    route(
        "/mod/v2/leader/",
        &[Get, Put, Delete],
        etcd_modules::leader_election::serve,
    ),
    filtered("/v1/fair-locks", &[Get], to!(etcd_modules::list_fair_locks::list)),
    // Lictor extension: one blocking query on several keys and prefixes.
    route("/v1/kv-watch", &[Get], to!(kv_watch::get)),
    // Lictor extension: the rules that keep the history of keys.
    filtered("/v1/kv-retention/", &[Get, Put, Delete], to!(kv_retention::serve)),
    // Agent.
    route("/v1/agent/token/", &[Put], to!(agent::set_token)),
    route("/v1/agent/self", &[Get], to!(agent::agent_self)),
    route("/v1/agent/host", &[Get], to!(agent::host)),
    route("/v1/agent/version", &[Get], to!(agent::version)),
    route("/v1/agent/maintenance", &[Put], to!(agent::node_maintenance)),
    route("/v1/agent/reload", &[Put], to!(agent::reload)),
    route("/v1/agent/monitor", &[Get], to!(agent::monitor)),
    route("/v1/agent/metrics", &[Get], to!(agent::metrics)),
    unsupported("/v1/agent/metrics/stream", &[Get]),
    filtered("/v1/agent/services", &[Get], to!(agent::services)),
    route("/v1/agent/service/", &[Get], to!(agent::service)),
    filtered("/v1/agent/checks", &[Get], to!(agent::checks)),
    filtered("/v1/agent/members", &[Get], to!(agent::members)),
    route("/v1/agent/join/", &[Put], to!(agent::join)),
    route("/v1/agent/leave", &[Put], to!(agent::leave)),
    route("/v1/agent/force-leave/", &[Put], to!(agent::force_leave)),
    route("/v1/agent/health/service/id/", &[Get], to!(agent::by_id)),
    route("/v1/agent/health/service/name/", &[Get], to!(agent::by_name)),
    route("/v1/agent/check/register", &[Put], to!(agent::register_check)),
    route(
        "/v1/agent/check/deregister/",
        &[Put],
        to!(agent::deregister_check),
    ),
    route("/v1/agent/check/pass/", &[Put], to!(agent::pass)),
    route("/v1/agent/check/warn/", &[Put], to!(agent::warn)),
    route("/v1/agent/check/fail/", &[Put], to!(agent::fail)),
    route("/v1/agent/check/update/", &[Put], to!(agent::update)),
    unsupported("/v1/agent/connect/authorize", &[Post]),
    route("/v1/agent/connect/ca/roots", &[Get], to!(agent::ca_roots)),
    unsupported("/v1/agent/connect/ca/leaf/", &[Get]),
    route("/v1/agent/service/register", &[Put], to!(agent::register_service)),
    route(
        "/v1/agent/service/deregister/",
        &[Put],
        to!(agent::deregister_service),
    ),
    route(
        "/v1/agent/service/maintenance/",
        &[Put],
        to!(agent::maintenance_service),
    ),
    // Catalog and health.
    route("/v1/catalog/register", &[Put], to!(catalog::register)),
    route("/v1/catalog/deregister", &[Put], to!(catalog::deregister)),
    filtered("/v1/catalog/connect/", &[Get], to!(catalog::connect_service)),
    route("/v1/catalog/datacenters", &[Get], to!(catalog::datacenters)),
    filtered("/v1/catalog/nodes", &[Get], to!(catalog::nodes)),
    filtered("/v1/catalog/services", &[Get], to!(catalog::services)),
    filtered("/v1/catalog/service/", &[Get], to!(catalog::service)),
    filtered("/v1/catalog/node/", &[Get], to!(catalog::node)),
    filtered("/v1/catalog/node-services/", &[Get], to!(catalog::node_services)),
    unsupported("/v1/catalog/gateway-services/", &[Get]),
    filtered("/v1/health/node/", &[Get], to!(health::node)),
    filtered("/v1/health/checks/", &[Get], to!(health::service_checks)),
    filtered("/v1/health/state/", &[Get], to!(health::state)),
    filtered("/v1/health/service/", &[Get], to!(health::service)),
    filtered("/v1/health/connect/", &[Get], to!(health::connect_service)),
    filtered("/v1/health/ingress/", &[Get], to!(health::connect_service)),
    // Events and coordinates.
    route("/v1/event/fire/", &[Put], to!(event::fire)),
    filtered("/v1/event/list", &[Get], to!(event::list)),
    route("/v1/coordinate/datacenters", &[Get], to!(coordinate::datacenters)),
    filtered("/v1/coordinate/nodes", &[Get], to!(coordinate::nodes)),
    filtered("/v1/coordinate/node/", &[Get], to!(coordinate::node)),
    route("/v1/coordinate/update", &[Put], to!(coordinate::update)),
    // ACLs.
    route("/v1/acl/bootstrap", &[Put], to!(acl::bootstrap)),
    route("/v1/acl/explain", &[Get], to!(acl::explain)),
    route("/v1/acl/replication", &[Get], to!(acl::replication)),
    route("/v1/acl/policies", &[Get], to!(acl::policies)),
    route("/v1/acl/policy", &[Put], to!(acl::create_policy)),
    route("/v1/acl/policy/", &[Get, Put, Delete], to!(acl::policy)),
    route("/v1/acl/policy/name/", &[Get], to!(acl::policy_by_name)),
    route("/v1/acl/roles", &[Get], to!(acl::roles)),
    route("/v1/acl/role", &[Put], to!(acl::create_role)),
    route("/v1/acl/role/", &[Get, Put, Delete], to!(acl::role)),
    route("/v1/acl/role/name/", &[Get], to!(acl::role_by_name)),
    route("/v1/acl/binding-rules", &[Get], to!(acl::list_binding_rules)),
    route("/v1/acl/binding-rule", &[Put], to!(acl::create_binding_rule)),
    route(
        "/v1/acl/binding-rule/",
        &[Get, Put, Delete],
        to!(acl::binding_rule),
    ),
    route("/v1/acl/auth-methods", &[Get], to!(acl::list_auth_methods)),
    route("/v1/acl/auth-method", &[Put], to!(acl::create_auth_method)),
    route("/v1/acl/auth-method/", &[Get, Put, Delete], to!(acl::auth_method)),
    route("/v1/acl/login", &[Post], to!(acl::login)),
    route("/v1/acl/logout", &[Post], to!(acl::logout)),
    route("/v1/acl/oidc/auth-url", &[Post], to!(acl::oidc_auth_url)),
    route("/v1/acl/oidc/callback", &[Post], to!(acl::oidc_callback)),
    route("/v1/acl/tokens", &[Get], to!(acl::tokens)),
    route("/v1/acl/token", &[Put], to!(acl::create_token)),
    route("/v1/acl/token/self", &[Get], to!(acl::token_self)),
    route("/v1/acl/token/", &[Get, Put, Delete], to!(acl::token)),
    route("/v1/acl/templated-policies", &[Get], to!(acl::templates)),
    route("/v1/acl/templated-policy/name/", &[Get], to!(acl::template)),
    route("/v1/acl/templated-policy/preview/", &[Post], to!(acl::preview)),
    // Operator endpoints.
    route(
        "/v1/operator/raft/configuration",
        &[Get],
        to!(operator::configuration),
    ),
    route(
        "/v1/operator/raft/transfer-leader",
        &[Post],
        to!(operator::transfer_leader),
    ),
    route("/v1/operator/raft/peer", &[Delete], to!(operator::remove_peer)),
    route(
        operator::keyring::PATH,
        &[Get, Post, Put, Delete],
        to!(operator::keyring::keyring),
    ),
    route(
        "/v1/operator/autopilot/configuration",
        &[Get, Put],
        to!(operator::autopilot_configuration),
    ),
    route("/v1/operator/autopilot/health", &[Get], to!(operator::health)),
    route("/v1/operator/autopilot/state", &[Get], to!(operator::state)),
    route("/v1/operator/security", &[Get], to!(operator::security)),
    route("/v1/operator/usage", &[Get], to!(operator_usage::usage)),
    route("/v1/operator/version", &[Get], to!(operator::version)),
    route("/v1/operator/adopt", &[Put], to!(session::adopt)),
    // Prepared queries.
    filtered("/v1/query", &[Get, Post], to!(prepared_query::collection)),
    filtered("/v1/query/", &[Get, Put, Delete], to!(prepared_query::item)),
    // Service mesh, peering, and Consul's internal endpoints.
    unsupported("/v1/config", &[Put]),
    unsupported("/v1/config/", &[Get, Delete]),
    unsupported("/v1/connect/ca/configuration", &[Get, Put]),
    route("/v1/connect/ca/roots", &[Get], to!(agent::ca_roots)),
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
    route("/v1/internal/acl/authorize", &[Post], to!(acl::authorize)),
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
    fn route_labels_are_unique() {
        let mut labels = labels();
        labels.sort_unstable();
        labels.dedup();

        assert_eq!(labels.len(), ROUTE_COUNT);
        assert!(labels.contains(&"/v1/kv/") && labels.contains(&"other"));
    }

    #[test]
    fn enterprise_parameter_rules_name_existing_routes() {
        let source = include_str!("../request/enterprise_params.rs");
        let named = source
            .split('"')
            .filter(|text| text.starts_with("/v1/") && text.len() > 4);
        for path in named {
            assert_eq!(found(path), Some((path, path.len())));
        }
    }
}
