//! Sends a request to every route, and compares the effect of its policy with expectations that are stated by path.

use std::convert::Infallible;
use std::sync::Arc;

use futures_util::FutureExt as _;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use lictor_http_transport::Caller;
use lictor_proto::settings::{RateLimitMode, RequestLimits};
use parking_lot::Mutex;
use tokio::io::DuplexStream;

use super::raw_http_client::{Connection, RawResponse};
use crate::request::context::Verb;
use crate::request::route::Route;
use crate::routes::route_table::{DEMO_ROUTES, ROUTES};
use crate::server::request_dispatch;
use crate::{Api, Audit, AuditSettings, Handle, Limits, Options};

/// The path parameter of each request. It is a valid ID, key and name.
const PARAM: &str = "5ec2e700-0000-4000-8000-000000000000";

struct Fixture {
    handle: Handle,
    audit_log: Arc<Mutex<String>>,
}

impl Fixture {
    async fn start(options: Options) -> Self {
        let (node, agent) = super::agent().await;
        let audit_log = Arc::<Mutex<String>>::default();
        let sink = Arc::clone(&audit_log);
        let audit = AuditSettings {
            write: Box::new(move |text| {
                sink.lock().push_str(&String::from_utf8_lossy(text));
                Ok(())
            }),
            is_enforced: true,
            log_reads: false,
        };
        let api = Api {
            node,
            agent,
            options: Options {
                raft_kv_demo: true,
                ..options
            },
            audit: Some(Audit::start(audit).unwrap()),
        };
        let handle = crate::serve(Vec::new(), api, Limits::default()).unwrap();
        Self { handle, audit_log }
    }

    fn connect(&self, caller: Caller) -> Connection<DuplexStream> {
        let ((client, io), server) = (tokio::io::duplex(1 << 16), self.handle.server());
        let service = service_fn(move |request| {
            request_dispatch::call(&server, request, &caller).map(Ok::<_, Infallible>)
        });
        tokio::spawn(
            http1::Builder::new()
                .title_case_headers(true)
                .serve_connection(TokioIo::new(io), service),
        );
        Connection::over(client)
    }

    async fn send(&self, caller: Caller, route: &Route, verb: Verb, param: &str) -> RawResponse {
        let has_param = route.path.ends_with('/') && route.path != "/key/";
        let target = format!("{}{}", route.path, if has_param { param } else { "" });
        // The limits apply to these routes only once the request is well-formed.
        let (query, body) = match route.path {
            "/v1/txn" => ("", r#"[{"KV": {"Verb": "set", "Key": "a"}}]"#),
            "/mod/v2/lock/" => ("?ttl=60&value=v&timeout=0", ""),
            "/mod/v2/leader/" => ("?ttl=60&name=v&timeout=0", ""),
            _ => ("", ""),
        };
        let mut connection = self.connect(caller);
        connection.request(verb.name(), &(target + query), body).await
    }
}

/// Returns each route with each of its methods.
fn endpoints() -> impl Iterator<Item = (&'static Route, Verb)> {
    let routes = ROUTES.iter().chain(&DEMO_ROUTES);
    routes.flat_map(|route| route.verbs.iter().map(move |verb| (route, *verb)))
}

fn is_under(route: &Route, prefixes: &[&str]) -> bool {
    prefixes.iter().any(|prefix| route.path.starts_with(prefix))
}

fn agent(may_exchange_keys: bool) -> Caller {
    Caller::Agent {
        node: "web-1".into(),
        may_exchange_keys,
        peer: lictor_node::TunnelPeer::Agent,
        foreign: None,
    }
}

#[tokio::test]
async fn tunnel_serves_only_the_routes_for_cluster_state() {
    const FORWARDED: [&str; 3] = [
        "/v1/agent/members",
        "/v1/agent/force-leave/",
        "/v1/agent/connect/ca/roots",
    ];
    let server = Fixture::start(Options::default()).await;
    for (route, verb) in endpoints() {
        let is_local = is_under(
            route,
            &["/v1/agent/", "/v1/event/list", "/key", "/join", "/remove"],
        ) && !FORWARDED.contains(&route.path);
        for has_key in [true, false] {
            let response = server.send(agent(has_key), route, verb, PARAM).await;

            let is_refused = response.status == 403;
            let is_expected = is_local || route.path == "/v1/operator/keyring" && !has_key;
            // An unsupported route is refused too.
            let is_unsupported = async || server.send(Caller::Unix, route, verb, PARAM).await.status == 501;
            assert!(
                is_refused == is_expected || is_refused && is_unsupported().await,
                "{verb:?} {}: {response:?}",
                route.path
            );
        }
    }
}

#[tokio::test]
async fn blocked_key_prefix_blocks_every_route_that_can_reach_its_keys() {
    const ANY_KEY: [&str; 8] = [
        "/v1/txn",
        "/v1/snapshot",
        "/v1/locks",
        "/v1/session/ended",
        "/v1/kv-watch",
        "/v1/operator/adopt",
        "/v1/operator/values",
        "/key",
    ];
    let blocked_prefixes = vec!["/v1/kv/app/secret/".to_owned()];
    let server = Fixture::start(Options {
        blocked_prefixes,
        ..Options::default()
    })
    .await;
    for (route, verb) in endpoints() {
        for (param, blocked_by_path) in [
            (
                "app/secret/a",
                &["/v1/kv/", "/v1/kv-retention/", "/v1/kv-usage/"][..],
            ),
            ("app/", &["/v1/kv-retention/", "/v1/kv-usage/"]),
            (
                "app/?recurse&",
                &["/v1/kv/", "/v1/kv-retention/", "/v1/kv-usage/"],
            ),
            ("app/public/?recurse&", &[]),
            ("app/public/?recurse&nohistory&", &["/v1/kv/"]),
        ] {
            // The agent would try to resolve the parameter as a host name.
            let param = if route.path == "/v1/agent/join/" {
                ""
            } else {
                param
            };

            let response = server.send(Caller::Unix, route, verb, param).await;

            let is_blocked = response.body == b"Endpoint is blocked by agent configuration";
            let is_expected = is_under(route, &ANY_KEY) || blocked_by_path.contains(&route.path);
            assert_eq!(is_blocked, is_expected, "{verb:?} {}{param}", route.path);
        }
    }
}

#[tokio::test]
async fn audit_log_has_every_write_and_every_read_of_secrets() {
    const SECRETS: [&str; 5] = [
        "/v1/acl/token",
        "/v1/snapshot",
        "/v1/operator/keyring",
        "/join",
        "/remove",
    ];
    let server = Fixture::start(Options::default()).await;
    for (route, verb) in endpoints() {
        let param = if route.path == "/v1/agent/join/" {
            ""
        } else {
            PARAM
        };

        let response = server.send(Caller::Unix, route, verb, param).await;

        // Only a request that is logged regardless of its response has this record.
        let log = std::mem::take(&mut *server.audit_log.lock());
        let is_expected = verb != Verb::Get || is_under(route, &SECRETS);
        assert_eq!(
            log.contains("OperationStart"),
            is_expected,
            "{verb:?} {}",
            route.path
        );
        if is_expected {
            let shown = match route.path {
                "/v1/acl/token/" => "(hidden)",
                path if path.ends_with('/') && path != "/key/" => param,
                _ => "",
            };
            let endpoint = format!(r#""endpoint":"{}{shown}"#, route.path);
            let status = format!(r#""status":"{}""#, response.status);
            assert!(
                log.matches(&endpoint).count() == 2 && log.contains(&status),
                "{log}"
            );
        }
    }
}

#[tokio::test]
async fn rate_limits_apply_to_every_request_for_cluster_state_except_renewals() {
    let no_requests = RequestLimits {
        mode: RateLimitMode::Enforcing,
        read_rate: Some(0.0),
        write_rate: Some(0.0),
        ..RequestLimits::default()
    };
    let no_rpcs = RequestLimits {
        rpc_rate: Some(0.001),
        rpc_max_burst: 0,
        ..RequestLimits::default()
    };
    for (request_limits, limits_status) in [(no_requests, false), (no_rpcs, true)] {
        let server = Fixture::start(Options {
            request_limits,
            ..Options::default()
        })
        .await;
        for (route, verb) in endpoints() {
            let param = if route.path == "/v1/agent/join/" {
                ""
            } else {
                PARAM
            };

            let response = server.send(Caller::Unix, route, verb, param).await;

            let is_limited = response.status == 429 || response.body.starts_with(b"rate limit exceeded");
            let is_exempt = is_under(route, &["/v1/agent/", "/v1/event/list", "/v1/session/renew/"])
                || is_under(route, &["/v1/status/"]) && !limits_status
                || response.status == 501;
            assert_eq!(is_limited, !is_exempt, "{verb:?} {}: {response:?}", route.path);
        }
    }
}
