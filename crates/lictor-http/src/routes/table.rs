//! The route table: every path and method of Consul's core API, and Lictor's extensions.
//!
//! Matching follows Go's `ServeMux`. A path that ends in a slash matches its whole subtree, and the longest
//! match wins. A request for such a path without the trailing slash is redirected.

use std::collections::HashMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::LazyLock;

use hyper::StatusCode;
use lictor_acl::Resource::{Acl, Agent, Event, Key, Keyring, Node, Operator, Service, Session};

use crate::answer::error::ApiError;
use crate::answer::reply::Reply;
use crate::request::acl::Takes::{self, Each, Nothing, Right, Rights, Sight};
use crate::request::ctx::Ctx;
use crate::request::ctx::Verb::{self, Delete, Get, Post, Put};
use crate::request::metrics::OTHER;
use crate::routes::{
    acl, agent, catalog, coordinate, demo, event, health, kv, kv_watch, locks, modules, operator, prepared,
    session, snapshot, status, txn, usage,
};

/// The future that a handler returns. Each is boxed separately, so a waiting request uses only as much memory
/// as its own handler needs.
pub(crate) type Answer = Pin<Box<dyn Future<Output = Result<Reply, ApiError>> + Send>>;

/// An endpoint: its path, methods, required permission and handler.
#[derive(Clone, Copy)]
pub(crate) struct Route {
    /// The URL path. A trailing slash matches the whole subtree.
    pub(crate) path: &'static str,
    /// The supported methods, in the order of the `Allow` header.
    pub(crate) verbs: &'static [Verb],
    /// The permission that the endpoint requires when ACLs are enabled.
    pub(crate) takes: Takes,
    pub(crate) run: fn(Ctx) -> Answer,
    /// The route's index in the per-route metrics; see [`label`].
    pub(crate) number: u16,
}

impl Route {
    /// Resolves the request's token, then runs the handler.
    pub(crate) async fn answer(self, mut ctx: Ctx) -> Result<Reply, ApiError> {
        ctx.catch_up().await?;
        // Filtered lists check the token only per row, so reject an unknown token here in case the list is
        // empty.
        if matches!(self.takes, Takes::Sight) {
            ctx.reader().check().map_err(ApiError::with_failed_read_headers)?;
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
pub(crate) enum Found {
    /// The matching route, and the offset in the path at which its parameter starts.
    Route(&'static Route, usize),
    /// The path matches a route only with a trailing slash appended.
    Redirect,
    Nothing,
}

static TABLE: LazyLock<HashMap<&'static [u8], &'static Route>> = LazyLock::new(|| {
    ROUTES
        .iter()
        .chain([&KV])
        .map(|route| (route.path.as_bytes(), route))
        .collect()
});

/// Looks up the route for a percent-decoded path.
pub(crate) fn find(path: &[u8]) -> Found {
    // Fast path: most requests are KV requests, and no other route has this prefix.
    if path.starts_with(KV.path.as_bytes()) {
        return Found::Route(&KV, KV.path.len());
    }
    if let Some(route) = TABLE.get(path) {
        return Found::Route(route, path.len());
    }
    let mut end = path.len();
    while let Some(slash) = path[..end].iter().rposition(|b| *b == b'/') {
        if let Some(route) = TABLE.get(&path[..=slash]) {
            return Found::Route(route, slash + 1);
        }
        end = slash;
        // No route is longer than this, so skip the rest of a long path.
        if end > LONGEST_PREFIX {
            end = LONGEST_PREFIX;
        }
    }
    let below: Vec<u8> = [path, b"/"].concat();
    if TABLE.contains_key(below.as_slice()) {
        Found::Redirect
    } else {
        Found::Nothing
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
const FIRST: u16 = 2;
/// The number of the first Raft-KV-Demo route.
#[expect(
    clippy::cast_possible_truncation,
    reason = "there are only a few hundred routes"
)]
pub(crate) const DEMO_FIRST: u16 = FIRST + LISTED.len() as u16;
/// The total count of route numbers.
const NUMBERS: usize = DEMO_FIRST as usize + demo::ROUTES_LEN;

/// Returns the metric label of every route, indexed by route number.
pub(crate) fn labels() -> Vec<&'static str> {
    (0..NUMBERS).map(label).collect()
}

/// Returns the metric label of a route number, which is the route's path.
pub(crate) fn label(number: usize) -> &'static str {
    let listed = number.checked_sub(FIRST.into()).and_then(|at| ROUTES.get(at));
    match (number, listed) {
        (0, _) => "other",
        (1, _) => KV.path,
        (_, Some(route)) => route.path,
        (_, None) => demo::label(number - usize::from(DEMO_FIRST)),
    }
}

/// Returns the listed routes with their numbers assigned.
#[expect(
    clippy::cast_possible_truncation,
    reason = "there are only a few hundred routes"
)]
const fn numbered() -> [Route; LISTED.len()] {
    let mut routes = [LISTED[0]; LISTED.len()];
    let mut at = 0;
    while at < LISTED.len() {
        routes[at] = LISTED[at];
        routes[at].number = FIRST + at as u16;
        at += 1;
    }
    routes
}

/// Responds with 501. Unsupported endpoints are in the table so that method checks and redirects match
/// Consul's.
async fn not_built(ctx: Ctx) -> Result<Reply, ApiError> {
    let text = format!("{} is not supported by this version of Lictor\n", ctx.route);
    Err(ApiError::new(StatusCode::NOT_IMPLEMENTED, text))
}

const fn route(path: &'static str, verbs: &'static [Verb], takes: Takes, run: fn(Ctx) -> Answer) -> Route {
    Route {
        path,
        verbs,
        takes,
        run,
        number: OTHER,
    }
}

const fn later(path: &'static str, verbs: &'static [Verb]) -> Route {
    route(path, verbs, Nothing, to!(not_built))
}

pub(crate) static KV: Route = Route {
    number: KV_NUMBER,
    ..route("/v1/kv/", &[Get, Put, Delete], Right(Key), kv::serve)
};

pub(crate) static ROUTES: [Route; LISTED.len()] = numbered();

const LISTED: &[Route] = &[
    // Transactions, sessions, status.
    route("/v1/txn", &[Put], Each, to!(txn::apply)),
    route("/v1/session/create", &[Put], Right(Session), to!(session::create)),
    route(
        "/v1/session/destroy/",
        &[Put],
        Right(Session),
        to!(session::destroy),
    ),
    route("/v1/session/renew/", &[Put], Right(Session), to!(session::renew)),
    route("/v1/session/info/", &[Get], Sight, to!(session::info)),
    route("/v1/session/node/", &[Get], Sight, to!(session::of_node)),
    route("/v1/session/list", &[Get], Sight, to!(session::list)),
    route("/v1/locks", &[Get], Sight, to!(locks::list)),
    route("/v1/locks/times", &[Get], Sight, to!(locks::times::get)),
    route("/v1/status/leader", &[Get], Nothing, to!(status::leader)),
    route("/v1/status/peers", &[Get], Nothing, to!(status::peers)),
    route("/v1/snapshot", &[Get, Put], Right(Acl), to!(snapshot::serve)),
    // Fair locks and leader election.
    route(
        "/mod/v2/lock/",
        &[Get, Put, Post, Delete],
        Right(Key),
        modules::lock::serve,
    ),
    route(
        "/mod/v2/leader/",
        &[Get, Put, Delete],
        Right(Key),
        modules::leader::serve,
    ),
    route("/v1/fair-locks", &[Get], Sight, to!(modules::list::list)),
    // Lictor extension.
    route("/v1/kv-watch", &[Get], Right(Key), to!(kv_watch::get)),
    // Agent.
    route("/v1/agent/token/", &[Put], Right(Agent), to!(agent::set_token)),
    route("/v1/agent/self", &[Get], Right(Agent), to!(agent::about)),
    route("/v1/agent/host", &[Get], Right(Operator), to!(agent::host)),
    route("/v1/agent/version", &[Get], Right(Agent), to!(agent::version)),
    route(
        "/v1/agent/maintenance",
        &[Put],
        Right(Node),
        to!(agent::node_maintenance),
    ),
    route("/v1/agent/reload", &[Put], Right(Agent), to!(agent::reload)),
    route("/v1/agent/monitor", &[Get], Right(Agent), to!(agent::monitor)),
    route("/v1/agent/metrics", &[Get], Right(Agent), to!(agent::metrics)),
    later("/v1/agent/metrics/stream", &[Get]),
    route("/v1/agent/services", &[Get], Sight, to!(agent::services)),
    route("/v1/agent/service/", &[Get], Right(Service), to!(agent::service)),
    route("/v1/agent/checks", &[Get], Sight, to!(agent::checks)),
    route("/v1/agent/members", &[Get], Sight, to!(agent::members)),
    route("/v1/agent/join/", &[Put], Right(Agent), to!(agent::join)),
    route("/v1/agent/leave", &[Put], Right(Agent), to!(agent::leave)),
    route(
        "/v1/agent/force-leave/",
        &[Put],
        Right(Operator),
        to!(agent::force_leave),
    ),
    route(
        "/v1/agent/health/service/id/",
        &[Get],
        Right(Service),
        to!(agent::by_id),
    ),
    route(
        "/v1/agent/health/service/name/",
        &[Get],
        Right(Service),
        to!(agent::by_name),
    ),
    route(
        "/v1/agent/check/register",
        &[Put],
        Rights,
        to!(agent::register_check),
    ),
    route(
        "/v1/agent/check/deregister/",
        &[Put],
        Rights,
        to!(agent::deregister_check),
    ),
    route("/v1/agent/check/pass/", &[Put], Rights, to!(agent::pass)),
    route("/v1/agent/check/warn/", &[Put], Rights, to!(agent::warn)),
    route("/v1/agent/check/fail/", &[Put], Rights, to!(agent::fail)),
    route("/v1/agent/check/update/", &[Put], Rights, to!(agent::update)),
    later("/v1/agent/connect/authorize", &[Post]),
    route(
        "/v1/agent/connect/ca/roots",
        &[Get],
        Nothing,
        to!(agent::ca_roots),
    ),
    later("/v1/agent/connect/ca/leaf/", &[Get]),
    route(
        "/v1/agent/service/register",
        &[Put],
        Right(Service),
        to!(agent::register_service),
    ),
    route(
        "/v1/agent/service/deregister/",
        &[Put],
        Right(Service),
        to!(agent::deregister_service),
    ),
    route(
        "/v1/agent/service/maintenance/",
        &[Put],
        Right(Service),
        to!(agent::maintenance_service),
    ),
    // Catalog and health.
    route("/v1/catalog/register", &[Put], Rights, to!(catalog::register)),
    route("/v1/catalog/deregister", &[Put], Rights, to!(catalog::deregister)),
    route("/v1/catalog/connect/", &[Get], Sight, to!(catalog::no_mesh)),
    route(
        "/v1/catalog/datacenters",
        &[Get],
        Nothing,
        to!(catalog::datacenters),
    ),
    route("/v1/catalog/nodes", &[Get], Sight, to!(catalog::nodes)),
    route("/v1/catalog/services", &[Get], Sight, to!(catalog::services)),
    route("/v1/catalog/service/", &[Get], Sight, to!(catalog::service)),
    route("/v1/catalog/node/", &[Get], Sight, to!(catalog::node)),
    route(
        "/v1/catalog/node-services/",
        &[Get],
        Sight,
        to!(catalog::node_services),
    ),
    later("/v1/catalog/gateway-services/", &[Get]),
    route("/v1/health/node/", &[Get], Sight, to!(health::node)),
    route("/v1/health/checks/", &[Get], Sight, to!(health::service_checks)),
    route("/v1/health/state/", &[Get], Sight, to!(health::state)),
    route("/v1/health/service/", &[Get], Sight, to!(health::service)),
    route("/v1/health/connect/", &[Get], Sight, to!(health::no_mesh)),
    route("/v1/health/ingress/", &[Get], Sight, to!(health::no_mesh)),
    // Events and coordinates.
    route("/v1/event/fire/", &[Put], Right(Event), to!(event::fire)),
    route("/v1/event/list", &[Get], Sight, to!(event::list)),
    route(
        "/v1/coordinate/datacenters",
        &[Get],
        Nothing,
        to!(coordinate::datacenters),
    ),
    route("/v1/coordinate/nodes", &[Get], Sight, to!(coordinate::nodes)),
    route("/v1/coordinate/node/", &[Get], Sight, to!(coordinate::node)),
    route(
        "/v1/coordinate/update",
        &[Put],
        Right(Node),
        to!(coordinate::update),
    ),
    // ACLs.
    route("/v1/acl/bootstrap", &[Put], Nothing, to!(acl::bootstrap)),
    route("/v1/acl/explain", &[Get], Nothing, to!(acl::explain)),
    route("/v1/acl/replication", &[Get], Right(Acl), to!(acl::replication)),
    route("/v1/acl/policies", &[Get], Right(Acl), to!(acl::policies)),
    route("/v1/acl/policy", &[Put], Right(Acl), to!(acl::create_policy)),
    route(
        "/v1/acl/policy/",
        &[Get, Put, Delete],
        Right(Acl),
        to!(acl::policy),
    ),
    route(
        "/v1/acl/policy/name/",
        &[Get],
        Right(Acl),
        to!(acl::policy_by_name),
    ),
    route("/v1/acl/roles", &[Get], Right(Acl), to!(acl::roles)),
    route("/v1/acl/role", &[Put], Right(Acl), to!(acl::create_role)),
    route("/v1/acl/role/", &[Get, Put, Delete], Right(Acl), to!(acl::role)),
    route("/v1/acl/role/name/", &[Get], Right(Acl), to!(acl::role_by_name)),
    route("/v1/acl/binding-rules", &[Get], Right(Acl), to!(acl::bindings)),
    route(
        "/v1/acl/binding-rule",
        &[Put],
        Right(Acl),
        to!(acl::create_binding),
    ),
    route(
        "/v1/acl/binding-rule/",
        &[Get, Put, Delete],
        Right(Acl),
        to!(acl::binding),
    ),
    route("/v1/acl/auth-methods", &[Get], Right(Acl), to!(acl::methods)),
    route("/v1/acl/auth-method", &[Put], Right(Acl), to!(acl::create_method)),
    route(
        "/v1/acl/auth-method/",
        &[Get, Put, Delete],
        Right(Acl),
        to!(acl::method),
    ),
    route("/v1/acl/login", &[Post], Nothing, to!(acl::login)),
    route("/v1/acl/logout", &[Post], Nothing, to!(acl::logout)),
    route(
        "/v1/acl/oidc/auth-url",
        &[Post],
        Nothing,
        to!(acl::oidc::auth_url),
    ),
    route(
        "/v1/acl/oidc/callback",
        &[Post],
        Nothing,
        to!(acl::oidc::callback),
    ),
    route("/v1/acl/tokens", &[Get], Right(Acl), to!(acl::tokens)),
    route("/v1/acl/token", &[Put], Right(Acl), to!(acl::create_token)),
    route("/v1/acl/token/self", &[Get], Nothing, to!(acl::token_self)),
    route("/v1/acl/token/", &[Get, Put, Delete], Right(Acl), to!(acl::token)),
    route(
        "/v1/acl/templated-policies",
        &[Get],
        Right(Acl),
        to!(acl::templates),
    ),
    route(
        "/v1/acl/templated-policy/name/",
        &[Get],
        Right(Acl),
        to!(acl::template),
    ),
    route(
        "/v1/acl/templated-policy/preview/",
        &[Post],
        Right(Acl),
        to!(acl::preview),
    ),
    // Operator endpoints.
    route(
        "/v1/operator/raft/configuration",
        &[Get],
        Right(Operator),
        to!(operator::configuration),
    ),
    route(
        "/v1/operator/raft/transfer-leader",
        &[Post],
        Right(Operator),
        to!(operator::transfer_leader),
    ),
    route(
        "/v1/operator/raft/peer",
        &[Delete],
        Right(Operator),
        to!(operator::remove_peer),
    ),
    route(
        operator::keyring::PATH,
        &[Get, Post, Put, Delete],
        Right(Keyring),
        to!(operator::keyring::keyring),
    ),
    route(
        "/v1/operator/autopilot/configuration",
        &[Get, Put],
        Right(Operator),
        to!(operator::autopilot_configuration),
    ),
    route(
        "/v1/operator/autopilot/health",
        &[Get],
        Right(Operator),
        to!(operator::health),
    ),
    route(
        "/v1/operator/autopilot/state",
        &[Get],
        Right(Operator),
        to!(operator::state),
    ),
    route("/v1/operator/usage", &[Get], Right(Operator), to!(usage::usage)),
    route(
        "/v1/operator/version",
        &[Get],
        Right(Operator),
        to!(operator::version),
    ),
    route("/v1/operator/adopt", &[Put], Right(Acl), to!(session::adopt)),
    // Prepared queries.
    route("/v1/query", &[Get, Post], Sight, to!(prepared::all)),
    route("/v1/query/", &[Get, Put, Delete], Sight, to!(prepared::one)),
    // Service mesh, peering, and Consul's internal endpoints.
    later("/v1/config", &[Put]),
    later("/v1/config/", &[Get, Delete]),
    later("/v1/connect/ca/configuration", &[Get, Put]),
    route("/v1/connect/ca/roots", &[Get], Nothing, to!(agent::ca_roots)),
    later("/v1/connect/intentions", &[Get, Post]),
    later("/v1/connect/intentions/match", &[Get]),
    later("/v1/connect/intentions/check", &[Get]),
    later("/v1/connect/intentions/exact", &[Get, Put, Delete]),
    later("/v1/connect/intentions/", &[Get, Put, Delete]),
    later("/v1/discovery-chain/", &[Get, Post]),
    later("/v1/exported-services", &[Get]),
    later("/v1/imported-services", &[Get]),
    later("/v1/peering/token", &[Post]),
    later("/v1/peering/establish", &[Post]),
    later("/v1/peering/", &[Get, Delete]),
    later("/v1/peerings", &[Get]),
    route(
        "/v1/internal/acl/authorize",
        &[Post],
        Nothing,
        to!(acl::authorize),
    ),
    later("/v1/internal/federation-states", &[Get]),
    later("/v1/internal/federation-states/mesh-gateways", &[Get]),
    later("/v1/internal/federation-state/", &[Get]),
    later("/v1/internal/service-virtual-ip", &[Put]),
    later("/v1/internal/ui/nodes", &[Get]),
    later("/v1/internal/ui/node/", &[Get]),
    later("/v1/internal/ui/services", &[Get]),
    later("/v1/internal/ui/exported-services", &[Get]),
    later("/v1/internal/ui/catalog-overview", &[Get]),
    later("/v1/internal/ui/gateway-services-nodes/", &[Get]),
    later("/v1/internal/ui/gateway-intentions/", &[Get]),
    later("/v1/internal/ui/service-topology/", &[Get]),
    later("/v1/internal/ui/metrics-proxy/", &[Get]),
];

#[cfg(test)]
mod tests {
    use super::*;

    fn found(path: &str) -> Option<(&'static str, usize)> {
        match find(path.as_bytes()) {
            Found::Route(route, at) => Some((route.path, at)),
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
    fn unknown_paths_lead_nowhere_and_missing_slashes_are_redirected() {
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
            assert!(matches!(find(path.as_bytes()), Found::Nothing), "{path}");
        }
        for path in ["/v1/kv", "/v1/session/destroy"] {
            assert!(matches!(find(path.as_bytes()), Found::Redirect), "{path}");
        }
    }

    #[test]
    fn every_route_stands_once_and_is_short_enough_to_be_found() {
        let mut paths: Vec<_> = ROUTES.iter().map(|route| route.path).collect();
        paths.sort_unstable();
        let count = paths.len();
        paths.dedup();

        assert_eq!(paths.len(), count);
        assert!(paths.iter().all(|path| path.len() < LONGEST_PREFIX));
    }

    #[test]
    fn every_route_has_a_label_of_its_own() {
        let mut labels = labels();
        labels.sort_unstable();
        labels.dedup();

        assert_eq!(labels.len(), NUMBERS);
        assert!(labels.contains(&"/v1/kv/") && labels.contains(&"other"));
    }

    #[test]
    fn scopes_are_of_routes_that_exist() {
        let source = include_str!("../request/scope.rs");
        let named = source
            .split('"')
            .filter(|text| text.starts_with("/v1/") && text.len() > 4);
        for path in named {
            assert_eq!(found(path), Some((path, path.len())));
        }
    }
}
