//! Tests of how configuration options affect the API.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use tokio::sync::mpsc;
use tracing::level_filters::LevelFilter;

use super::TestServer;
use crate::{Limits, Monitor, Options};

/// The expected responses were recorded from Consul with the same settings.
#[tokio::test]
async fn configured_headers_are_added_but_do_not_override_api_headers() {
    let mut response_headers = HeaderMap::new();
    for (name, value) in [
        (HeaderName::from_static("x-foo"), "bar"),
        (HeaderName::from_static("x-consul-index"), "9"),
        (header::VARY, "mine"),
    ] {
        response_headers.insert(name, HeaderValue::from_static(value));
    }
    let options = Options {
        response_headers: Arc::new(response_headers),
        ..Options::default()
    };
    let server = TestServer::with(Limits::default(), options).await;
    let mut client = server.connect().await;

    for (method, target, status) in [
        ("GET", "/v1/kv/a", 404),
        ("PUT", "/v1/kv/a", 200),
        ("GET", "/v1/kv/a?wait=1ms&index=999999", 200),
        ("POST", "/v1/status/leader", 405),
        ("GET", "/v1/nope", 404),
        ("GET", "/nope", 404),
    ] {
        let response = client.request(method, target, "").await;
        assert_eq!(
            (response.status, response.header("X-Foo"), response.header("Vary")),
            (status, Some("bar"), Some("mine")),
            "{method} {target}"
        );
    }
    assert_ne!(client.get("/v1/kv/a").await.header("X-Consul-Index"), Some("9"));
    assert_eq!(
        client.get("/v1/status/leader").await.header("X-Consul-Index"),
        Some("9")
    );
    // Redirects are generated before the request reaches the API, so they lack the configured headers.
    assert_eq!(client.get("//v1/kv/a").await.header("X-Foo"), None);
}

#[tokio::test]
async fn blocked_endpoints_match_prefix_of_decoded_path() {
    let options = Options {
        blocked_prefixes: vec![
            "/v1/status/lea".to_owned(),
            "/v1/kv/secret".to_owned(),
            "/nope".to_owned(),
        ],
        ..Options::default()
    };
    let server = TestServer::with(Limits::default(), options).await;
    let mut client = server.connect().await;

    for target in ["/v1/status/leader", "/v1/kv/secret/a", "/v1/kv/sec%72et"] {
        let response = client.get(target).await;
        assert_eq!(
            (response.status, response.text()),
            (403, "Endpoint is blocked by agent configuration")
        );
        assert_eq!(
            response.header("X-Consul-Default-Acl-Policy"),
            Some("allow"),
            "{target}"
        );
    }
    assert_eq!(client.put("/v1/kv/secret/a", "x").await.status, 403);
    for (method, target, status) in [
        ("POST", "/v1/status/leader", 403),
        ("GET", "/v1/kv/secret?%zz", 500),
        ("GET", "/v1/status/peers", 200),
        ("GET", "/v1/kv/secre", 404),
        ("GET", "/nope", 404),
    ] {
        assert_eq!(
            client.request(method, target, "").await.status,
            status,
            "{method} {target}"
        );
    }
    assert_eq!(server.node.view().kv_len(), 0);
}

#[tokio::test]
async fn blocked_keys_are_unreachable_through_other_endpoints() {
    for (prefix, open) in [("/v1/kv/secret/", 404), ("/v1/kv", 403)] {
        let options = Options {
            blocked_prefixes: vec![prefix.to_owned()],
            raft_kv_demo: true,
            ..Options::default()
        };
        let server = TestServer::with(Limits::default(), options).await;
        let mut client = server.connect().await;

        for target in [
            "/v1/kv/secret/a",
            "/v1/kv/?recurse",
            "/v1/kv/sec?keys",
            "/v1/kv-watch?prefix=secret",
            "/v1/locks",
            "/key?key=secret/a",
            "/v1/snapshot",
        ] {
            assert_eq!(client.get(target).await.status, 403, "{target}");
        }
        assert_eq!(client.put("/v1/txn", "[]").await.status, 403);
        assert_eq!(client.get("/v1/kv/other?recurse").await.status, open);
        assert_eq!(client.get("/v1/session/list").await.status, 200);
    }
}

#[tokio::test]
async fn write_restriction_applies_to_raft_kv_demo_endpoints() {
    let options = Options {
        allow_write_from: vec!["192.0.2.0/24".parse().unwrap()],
        raft_kv_demo: true,
        ..Options::default()
    };
    let server = TestServer::with(Limits::default(), options).await;
    let mut client = server.connect().await;

    for (method, target, status) in [
        ("POST", "/key", 403),
        ("DELETE", "/key?key=a", 403),
        ("GET", "/join", 403),
        ("GET", "/remove", 403),
        ("GET", "/key?key=a", 404),
    ] {
        assert_eq!(
            client.request(method, target, "").await.status,
            status,
            "{method} {target}"
        );
    }
}

/// In Consul, an empty `?wan` counts as unset, and `?replace-existing-checks` is set only by an empty value
/// or `true`.
#[tokio::test]
async fn agent_query_flags_are_parsed_as_in_consul() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;

    for (query, name) in [("?wan", "n1"), ("?wan=", "n1"), ("?wan=1", "n1.dc1")] {
        let members = client.get(&format!("/v1/agent/members{query}")).await;
        assert!(
            members.text().contains(&format!("\"Name\":\"{name}\"")),
            "{query}"
        );
    }
    for (query, kept) in [
        ("?replace-existing-checks=false", true),
        ("?replace-existing-checks=1", true),
        ("?replace-existing-checks", false),
        ("?replace-existing-checks=true", false),
    ] {
        let with = r#"{"Name":"web","Check":{"CheckID":"c","TTL":"9s"}}"#;
        client.put("/v1/agent/service/register", with).await;
        client
            .put(&format!("/v1/agent/service/register{query}"), r#"{"Name":"web"}"#)
            .await;
        let checks = client.get("/v1/agent/checks").await;
        assert_eq!(checks.text().contains("\"c\""), kept, "{query}");
    }
}

/// Some clients send -1 for a service without a port.
#[tokio::test]
async fn negative_service_port_is_accepted() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;

    let web = client
        .put("/v1/agent/service/register", r#"{"Name":"web","Port":-1}"#)
        .await;
    let node = r#"{"Node":"m","Address":"127.0.0.1","Service":{"Service":"db","Port":-1}}"#;
    assert_eq!(
        (web.status, client.put("/v1/catalog/register", node).await.status),
        (200, 200)
    );

    assert!(
        client
            .get("/v1/agent/service/web")
            .await
            .text()
            .contains("\"Port\":-1")
    );
    assert!(
        client
            .get("/v1/catalog/service/db")
            .await
            .text()
            .contains("\"ServicePort\":-1")
    );
}

#[tokio::test]
async fn cross_site_request_error_names_the_setting() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;

    for (headers, setting) in [
        ("Host: rebound.example\r\n", "http_config.allowed_hosts"),
        ("Host: x\r\nOrigin: http://evil.example\r\n", "cors"),
    ] {
        for target in ["/v1/kv/a", "/ui/", "/nope"] {
            client
                .send(&format!("GET {target} HTTP/1.1\r\n{headers}\r\n"))
                .await;
            let response = client.read_response().await;
            assert_eq!(response.status, 403, "{target}");
            assert!(response.text().contains(setting) && response.text().lines().count() == 1);
        }
    }
}

#[tokio::test]
async fn minimum_session_ttl_is_configurable() {
    let server = TestServer::start().await;
    server.node.set_session_ttl_min(Duration::from_secs(20));
    let mut client = server.connect().await;

    let refused = client.put("/v1/session/create", r#"{"TTL":"19s"}"#).await;
    let accepted = client.put("/v1/session/create", r#"{"TTL":"20s"}"#).await;

    assert_eq!(
        (refused.status, refused.text()),
        (
            500,
            "Invalid Session TTL '19000000000', must be between [20s=24h0m0s]"
        )
    );
    assert_eq!(accepted.status, 200);
}

/// Checks `http_config.allow_write_http_from`. The expected statuses and messages were recorded from Consul,
/// configured so that the client's address was not allowed.
#[tokio::test]
async fn only_listed_networks_may_write() {
    let options = |network: &str| Options {
        allow_write_from: vec!["192.0.2.0/24".parse().unwrap(), network.parse().unwrap()],
        ..Options::default()
    };
    let closed = TestServer::with(Limits::default(), options("127.0.0.2/32")).await;
    let open = TestServer::with(Limits::default(), options("127.9.9.9/8")).await;
    let mut client = closed.connect().await;

    for (method, target) in [
        ("PUT", "/v1/kv/a"),
        ("DELETE", "/v1/kv/a"),
        ("PUT", "/v1/txn"),
        ("PUT", "/v1/session/create"),
        ("PUT", "/v1/agent/service/register"),
        ("PUT", "/v1/agent/token/default"),
    ] {
        let response = client.request(method, target, "").await;
        assert_eq!(
            (response.status, response.text()),
            (403, "Access is restricted"),
            "{method} {target}"
        );
    }
    for (method, target, status) in [
        ("GET", "/v1/kv/a", 404),
        ("POST", "/v1/kv/a", 405),
        ("OPTIONS", "/v1/kv/a", 200),
        ("PUT", "/v1/nope", 404),
    ] {
        assert_eq!(
            client.request(method, target, "").await.status,
            status,
            "{method} {target}"
        );
    }
    assert_eq!(open.connect().await.put("/v1/kv/a", "").await.text(), "true");
}

#[tokio::test]
async fn unix_socket_clients_match_no_network() {
    let writers = |list: &[&str]| Options {
        allow_write_from: list.iter().map(|network| network.parse().unwrap()).collect(),
        ..Options::default()
    };

    assert!(writers(&[]).may_write(None));
    assert!(!writers(&["0.0.0.0/0"]).may_write(None));
    assert!(writers(&["0.0.0.0/0"]).may_write(Some([192, 0, 2, 1].into())));
}

#[tokio::test]
async fn blocking_query_wait_times_are_configurable() {
    let limits = Limits {
        wait_default: Duration::ZERO,
        wait_max: Duration::from_millis(1),
        ..Limits::default()
    };
    let server = TestServer::with_limits(limits).await;
    let mut client = server.connect().await;

    // With the default limits, these queries would block for minutes.
    for target in ["/v1/kv/a?index=999999", "/v1/session/list?index=999999&wait=10m"] {
        assert!(client.get(target).await.index() < 999_999);
    }
}

/// The expected responses were recorded from Consul.
#[tokio::test]
async fn redirects_include_html_body_for_get() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;

    let slash = client.get("/v1/kv").await;
    let query = client.get("/v1//kv/a?x=1&y='z'").await;
    let write = client.put("/v1/kv", "").await;

    assert_eq!((slash.status, slash.header("Location")), (307, Some("/v1/kv/")));
    assert_eq!(slash.header("Content-Type"), Some("text/html; charset=utf-8"));
    assert_eq!(slash.text(), "<a href=\"/v1/kv/\">Temporary Redirect</a>.\n\n");
    assert_eq!(
        query.text(),
        "<a href=\"/v1/kv/a?x=1&amp;y=&#39;z&#39;\">Temporary Redirect</a>.\n\n"
    );
    assert_eq!((write.status, write.text()), (307, ""));
    assert_eq!(write.header("Content-Type"), None);
}

/// Returns options with a log monitor whose lines the test supplies.
fn monitored() -> (
    Options,
    std::sync::mpsc::Receiver<(LevelFilter, bool, mpsc::Sender<Bytes>)>,
) {
    let (subscribed, subscriptions) = std::sync::mpsc::channel();
    let monitor = Monitor::new(move |level, is_json| {
        let (sender, lines) = mpsc::channel(8);
        subscribed.send((level, is_json, sender)).unwrap();
        Some(lines)
    });
    let options = Options {
        monitor: Some(monitor),
        ..Options::default()
    };
    (options, subscriptions)
}

#[tokio::test]
async fn monitor_streams_log_lines_until_shutdown() {
    let (options, subscriptions) = monitored();
    let server = TestServer::with(Limits::default(), options).await;
    let mut client = server.connect().await;
    client
        .send_request("GET", "/v1/agent/monitor?loglevel=debug&logjson", "")
        .await;
    let head = client.head().await;
    let (level, is_json, lines) = subscriptions.recv().unwrap();

    lines.send(Bytes::from_static(b"one\n")).await.unwrap();
    lines.send(Bytes::from_static(b"two\n")).await.unwrap();

    assert_eq!((head.status, head.header("Content-Type")), (200, None));
    assert_eq!((level, is_json), (LevelFilter::DEBUG, true));
    assert_eq!(client.chunk().await, b"one\n");
    assert_eq!(client.chunk().await, b"two\n");
    server.handle.shutdown().await;
    assert_eq!(client.chunk().await, b"");
}

#[tokio::test]
async fn monitor_subscription_ends_when_client_disconnects() {
    let (options, subscriptions) = monitored();
    let server = TestServer::with(Limits::default(), options).await;
    let mut client = server.connect().await;
    client.send_request("GET", "/v1/agent/monitor", "").await;
    client.head().await;
    let (level, _, lines) = subscriptions.recv().unwrap();

    drop(client);

    lines.closed().await;
    assert_eq!(level, LevelFilter::INFO);
}

#[tokio::test]
async fn monitor_rejects_unknown_log_level() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;

    let refused = client.get("/v1/agent/monitor?loglevel=foo").await;
    let without = client.get("/v1/agent/monitor").await;

    assert_eq!((refused.status, refused.text()), (400, "Unknown log level: foo"));
    assert_eq!(without.status, 500);
}

#[tokio::test]
async fn submitted_coordinate_is_returned() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;
    let update = |node: &str, numbers: &str| {
        format!(
            r#"{{"Node":"{node}","Segment":"","Coord":{{"Vec":{numbers},"Error":1.5,"Adjustment":0,"Height":0.5}}}}"#
        )
    };
    let coordinate = update("N1", "[0,0,0,0,0,0,0,2.5]");

    assert_eq!(client.put("/v1/coordinate/update", &coordinate).await.status, 200);
    let unknown_node = update("stranger", "[0,0,0,0,0,0,0,0]");
    assert_eq!(
        client.put("/v1/coordinate/update", &unknown_node).await.status,
        200
    );
    let flat = client.put("/v1/coordinate/update", &update("n1", "[1,2]")).await;
    let junk = client.put("/v1/coordinate/update", &update("n1", "\"x\"")).await;
    let stored = client.get("/v1/coordinate/node/n1").await;

    assert_eq!((flat.status, flat.text()), (500, "incompatible coordinate"));
    assert_eq!(junk.status, 400);
    assert_eq!(stored.text(), format!("[{}]", coordinate.replace("N1", "n1")));
    assert_eq!(client.get("/v1/coordinate/node/stranger").await.status, 404);
}
