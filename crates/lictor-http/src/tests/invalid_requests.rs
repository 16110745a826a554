//! Tests of which requests are rejected, and of the order of the checks. The expected behaviour was observed
//! on Consul.

use super::TestServer;
use super::raw_http_client::Connection;

/// Checks which routes reject Consul Enterprise namespaces and partitions. In the expected strings, `n` and
/// `p` mean that the query parameter is rejected, and `N` and `P` the header.
#[tokio::test]
async fn namespaces_and_partitions_are_rejected_on_same_routes_as_consul() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;

    for (method, target, body, expected) in [
        ("GET", "/v1/kv/a", "", "nNpP"),
        ("PUT", "/v1/kv/a", "", "nNpP"),
        ("PUT", "/v1/session/create", "", "nNpP"),
        ("GET", "/v1/session/list", "", "nNpP"),
        ("GET", "/v1/catalog/services", "", "nNpP"),
        ("PUT", "/v1/catalog/register", "{}", "nNpP"),
        ("GET", "/v1/health/state/any", "", "nNpP"),
        ("GET", "/v1/agent/services", "", "nNpP"),
        ("PUT", "/v1/agent/service/register", "{}", "nNpP"),
        ("GET", "/v1/operator/usage", "", "nNpP"),
        ("PUT", "/v1/coordinate/update", "{}", "nNpP"),
        ("GET", "/v1/catalog/nodes", "", "pP"),
        ("GET", "/v1/coordinate/nodes", "", "pP"),
        ("GET", "/v1/coordinate/node/n1", "", "pP"),
        ("GET", "/v1/agent/members", "", "pP"),
        ("PUT", "/v1/agent/join/x", "", "pP"),
        ("PUT", "/v1/agent/force-leave/x", "", "pP"),
        ("POST", "/v1/operator/raft/transfer-leader", "", "pP"),
        ("PUT", "/v1/txn", "[]", ""),
        ("GET", "/v1/event/list", "", ""),
        ("PUT", "/v1/event/fire/e", "", ""),
        ("GET", "/v1/query", "", ""),
        ("GET", "/v1/query/x/execute", "", ""),
        ("GET", "/v1/operator/raft/configuration", "", ""),
        ("GET", "/v1/operator/autopilot/configuration", "", ""),
        ("PUT", "/v1/snapshot", "x", ""),
        ("GET", "/v1/status/leader", "", ""),
        ("GET", "/v1/agent/self", "", ""),
        ("GET", "/v1/catalog/datacenters", "", ""),
    ] {
        let plain = client.request(method, target, body).await;
        let mut refused = String::new();
        for (kind, query, header, description) in [
            ('n', "?ns=default", "X-Other", "query parameter: \"ns\""),
            ('N', "", "X-Consul-Namespace", "header: \"X-Consul-Namespace\""),
            (
                'p',
                "?partition=default",
                "X-Other",
                "query parameter: \"partition\"",
            ),
            ('P', "", "X-Consul-Partition", "header: \"X-Consul-Partition\""),
        ] {
            let url = format!("{target}{query}");
            let response = client
                .request_with(method, &url, &[(header, "default")], body)
                .await;
            if response.status == 400 && response.text().starts_with(&format!("Invalid {description} - ")) {
                refused.push(kind);
            } else {
                assert_eq!(response.status, plain.status, "{method} {url} {header}");
            }
        }
        assert_eq!(refused, expected, "{method} {target}");
    }
}

/// Asserts that `body` is rejected because of the unknown field `name`.
async fn assert_unknown(client: &mut Connection, target: &str, body: &str, name: &str) {
    let refused = client.put(target, body).await;
    let text = format!("Request decode failed: json: unknown field \"{name}\"");
    assert_eq!((refused.status, refused.text()), (400, text.as_str()), "{body}");
}

#[tokio::test]
async fn agent_registrations_reject_enterprise_fields() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;

    for (body, name) in [
        (r#"{"Name":"a","Namespace":"default"}"#, "Namespace"),
        (r#"{"Name":"a","partition":null}"#, "partition"),
        (r#"{"Name":"a","Check":{"TTL":"9s","Namespace":""}}"#, "Namespace"),
        (
            r#"{"Name":"a","Checks":[{"TTL":"9s","Partition":""}]}"#,
            "Partition",
        ),
    ] {
        assert_unknown(&mut client, "/v1/agent/service/register", body, name).await;
    }
    let check = r#"{"Name":"a","TTL":"9s","Partition":"x"}"#;
    assert_unknown(&mut client, "/v1/agent/check/register", check, "Partition").await;

    assert_eq!(client.get("/v1/agent/services").await.text(), "{}");
    assert_eq!(client.get("/v1/agent/checks").await.text(), "{}");
}

#[tokio::test]
async fn catalog_registrations_reject_enterprise_fields() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;
    let node = |more: &str| format!(r#"{{"Node":"n2","Address":"192.0.2.2"{more}}}"#);

    for (more, name) in [
        (r#","PARTITION":"x""#, "PARTITION"),
        (r#","namespace":"x""#, "namespace"),
        (r#","Check":{"Name":"c","Partition":""}"#, "Partition"),
        (r#","Checks":[{"Name":"c","namespace":""}]"#, "namespace"),
    ] {
        assert_unknown(&mut client, "/v1/catalog/register", &node(more), name).await;
    }
    let deregistration = r#"{"Node":"n2","Partition":"x"}"#;
    assert_unknown(&mut client, "/v1/catalog/deregister", deregistration, "Partition").await;
    let coordinate = r#"{"Node":"n1","Partition":"x"}"#;
    assert_unknown(&mut client, "/v1/coordinate/update", coordinate, "Partition").await;
    let reason = "Namespaces are a Consul Enterprise feature";
    for more in [r#","Namespace":"x""#, r#","Check":{"Name":"c","Namespace":null}"#] {
        let refused = client.put("/v1/catalog/register", &node(more)).await;
        let text = format!("Request decode failed: json: unknown field \"Namespace\" - {reason}");
        assert_eq!((refused.status, refused.text()), (400, text.as_str()), "{more}");
    }

    assert_eq!(client.get("/v1/catalog/node/n2").await.text(), "null");
}

#[tokio::test]
async fn transactions_and_sessions_accept_enterprise_fields() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;
    let set = r#"[{"KV":{"Verb":"set","Key":"k","Value":"","Namespace":"x","Partition":"y"}}]"#;

    assert_eq!(client.put("/v1/txn", set).await.status, 200);
    assert_eq!(
        client.put("/v1/txn", &set.replace("\"x\"", "1")).await.status,
        400
    );
    let session = r#"{"Namespace":"x","Partition":"y"}"#;
    assert_eq!(client.put("/v1/session/create", session).await.status, 200);
}

#[tokio::test]
async fn invalid_options_are_reported_before_missing_name() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;

    for target in [
        "/v1/catalog/service/",
        "/v1/catalog/node/",
        "/v1/health/service/",
        "/v1/health/state/",
    ] {
        for (query, text) in [
            ("ns=x&index=x", "Invalid query parameter: \"ns\""),
            ("index=x", "Invalid index"),
            ("stale&consistent", "Cannot specify ?stale"),
            ("dc=dc1", "Missing "),
        ] {
            let response = client.get(&format!("{target}?{query}")).await;
            assert_eq!(response.status, 400, "{target}?{query}");
            assert!(
                response.text().starts_with(text),
                "{target}?{query}: {}",
                response.text()
            );
        }
        // Only the datacenter that executes a request validates it, so an unknown datacenter is reported first.
        let response = client.get(&format!("{target}?dc=nope")).await;
        assert_eq!((response.status, response.text()), (500, "No path to datacenter"));
    }
    // These routes validate only some of the consistency and blocking parameters, or none, so an invalid one
    // may be ignored.
    for (method, target, body, status) in [
        ("PUT", "/v1/session/create?index=x", "{}", 200),
        ("PUT", "/v1/session/destroy/x?stale&consistent", "", 200),
        ("GET", "/v1/event/list?stale&consistent", "", 200),
        ("GET", "/v1/event/list?index=x", "", 400),
        ("GET", "/v1/agent/service/x?stale&consistent", "", 404),
        ("GET", "/v1/agent/service/x?wait=x", "", 400),
        ("GET", "/v1/status/leader?index=x", "", 400),
        ("GET", "/v1/status/peers?max_stale=x", "", 400),
        ("GET", "/v1/coordinate/node/", "", 404),
        ("GET", "/v1/coordinate/node/?index=x", "", 400),
        ("PUT", "/v1/snapshot?stale", "x", 500),
    ] {
        assert_eq!(
            client.request(method, target, body).await.status,
            status,
            "{method} {target}"
        );
    }
}

#[tokio::test]
async fn headers_that_go_rejects_close_the_connection() {
    let server = TestServer::start().await;
    for (head, line, text) in [
        (
            "GET /v1/kv/a HTTP/1.1\r\n",
            "400 Bad Request: missing required Host header",
            None,
        ),
        (
            "GET /v1/kv/a HTTP/1.1\r\nHost: a/b\r\n",
            "400 Bad Request: malformed Host header",
            None,
        ),
        (
            "GET /v1/kv/a HTTP/1.1\r\nHost: a\r\nHost: a\r\n",
            "400 Bad Request",
            None,
        ),
        (
            "PUT /v1/kv/a HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: gzip, chunked\r\n",
            "501 Not Implemented",
            Some("Unsupported transfer encoding"),
        ),
        (
            "PUT /v1/kv/a HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\nExpect: foo\r\n",
            "417 Expectation Failed",
            Some(""),
        ),
    ] {
        let mut client = server.connect().await;
        client.send(format!("{head}\r\n")).await;

        let response = client.read_response().await;

        assert_eq!(
            response.head.lines().next(),
            Some(format!("HTTP/1.1 {line}").as_str()),
            "{head}"
        );
        assert_eq!(response.text(), text.unwrap_or(line), "{head}");
        assert_eq!(response.header("Connection"), Some("close"), "{head}");
        client.closed().await;
    }
    assert_eq!(server.node.view().kv_len(), 0);
    let mut client = server.connect().await;
    client.send("GET /v1/status/leader HTTP/1.0\r\n\r\n").await;
    assert_eq!(client.read_response().await.status, 200);
}

#[tokio::test]
async fn health_lists_honour_same_parameters_as_consul() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;
    let registration = r#"{"Node":"a1","Address":"192.0.2.1","NodeMeta":{"x":"y"},
        "Service":{"Service":"db"},"Check":{"Name":"c","ServiceID":"db","Status":"warning"}}"#;
    assert_eq!(
        client.put("/v1/catalog/register", registration).await.text(),
        "true"
    );
    let other = registration.replace("a1", "b1").replace("\"y\"", "\"z\"");
    assert_eq!(client.put("/v1/catalog/register", &other).await.text(), "true");

    // The checks of a single node ignore the `node-meta` filter.
    let node_checks = client.get("/v1/health/node/a1?node-meta=x:other").await;
    assert!(
        node_checks.text().contains("\"CheckID\":\"c\""),
        "{}",
        node_checks.text()
    );
    assert_eq!(
        client.get("/v1/health/checks/db?node-meta=x:other").await.text(),
        "[]"
    );

    for list in [
        "/v1/health/state/warning",
        "/v1/health/checks/db",
        "/v1/health/service/db",
    ] {
        let first = |response: &super::raw_http_client::RawResponse| {
            let text = response.text();
            text.find("\"a1\"").unwrap() < text.find("\"b1\"").unwrap()
        };
        assert!(first(&client.get(list).await), "{list}");
        assert!(!first(&client.get(&format!("{list}?near=b1")).await), "{list}");
    }

    assert_eq!(client.get("/v1/health/service/db?peer=x").await.text(), "[]");
    assert_ne!(client.get("/v1/health/service/db?peer=").await.text(), "[]");
    for list in [
        "/v1/health/service/db",
        "/v1/health/connect/db",
        "/v1/health/ingress/db",
    ] {
        let refused = client.get(&format!("{list}?sg=x")).await;
        assert_eq!(
            (refused.status, refused.text()),
            (500, "sameness groups are not supported in consul CE")
        );
        let refused = client.get(&format!("{list}?passing=x")).await;
        assert_eq!(
            (refused.status, refused.text()),
            (400, "Invalid value for ?passing")
        );
    }
}

#[tokio::test]
async fn unusual_json_is_decoded_as_in_go() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;

    for body in [
        r#"{"Name":"web","Meta":{"a":"1"},"Meta":{"b":"\ud800"},"Port":7,"Port":null}"#,
        r#"{"NAME":"db","name":"cache"} trailing"#,
    ] {
        assert_eq!(
            client.put("/v1/agent/service/register", body).await.status,
            200,
            "{body}"
        );
    }

    let service = client.get("/v1/agent/service/web").await;
    assert!(
        service
            .text()
            .contains("\"Meta\":{\"a\":\"1\",\"b\":\"\u{fffd}\"}"),
        "{}",
        service.text()
    );
    assert!(service.text().contains("\"Port\":7"), "{}", service.text());
    assert_eq!(client.get("/v1/agent/service/cache").await.status, 200);
    let truncated = client.put("/v1/agent/service/register", r#"{"Name":"#).await;
    assert_eq!(
        (truncated.status, truncated.text()),
        (400, "Request decode failed: unexpected EOF")
    );
}
