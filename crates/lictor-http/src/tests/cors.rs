//! Tests of CORS handling.

use hyper::header::HeaderValue;

use super::TestServer;
use super::raw_http_client::RawResponse;
use crate::{Cors, Limits, Options};

const ORIGIN: &str = "http://dash.example:4001";

/// A variety of requests, each with its expected status.
const REQUESTS: [(&str, &str, u16); 8] = [
    ("GET", "/v1/kv/a", 404),
    ("PUT", "/v1/kv/a", 200),
    ("GET", "/v1/kv/a", 200),
    ("GET", "/v1/kv/a?index=x", 400),
    ("GET", "/v1/session/list", 200),
    ("POST", "/v1/status/leader", 405),
    ("GET", "//v1/kv/a", 307),
    ("GET", "/nope", 404),
];

async fn server(origins: &[&'static str]) -> TestServer {
    let cors = Cors::new(origins.iter().map(|origin| HeaderValue::from_static(origin)));
    let options = Options {
        cors,
        ..Options::default()
    };
    TestServer::with(Limits::default(), options).await
}

fn allowed(response: &RawResponse) -> Option<&str> {
    response.header("Access-Control-Allow-Origin")
}

#[tokio::test]
async fn all_responses_carry_cors_headers_for_allowed_origins() {
    for (origins, allow_origin) in [(["*"], "*"), ([ORIGIN], ORIGIN)] {
        let server = server(&origins).await;
        let mut client = server.connect().await;
        for (method, target, status) in REQUESTS {
            let response = client
                .request_with(method, target, &[("Origin", ORIGIN)], "")
                .await;

            assert_eq!(
                (response.status, allowed(&response)),
                (status, Some(allow_origin)),
                "{method} {target}"
            );
            let exposed = response.header("Access-Control-Expose-Headers").unwrap();
            assert!(exposed.contains("X-Consul-Index"), "{method} {target}");
        }
    }
}

#[tokio::test]
async fn other_origins_are_rejected_without_cors_headers() {
    let server = server(&[ORIGIN]).await;
    let mut client = server.connect().await;
    for (method, target, _) in REQUESTS {
        let foreign = [("Origin", "http://other.example")];
        let response = client.request_with(method, target, &foreign, "").await;

        assert_eq!(
            (response.status, allowed(&response)),
            (403, None),
            "{method} {target}"
        );
        assert!(
            response.header("Access-Control-Allow-Methods").is_none(),
            "{method} {target}"
        );
    }
    assert_eq!(
        allowed(&client.get("/v1/kv/a").await),
        None,
        "a request without an Origin header must get no CORS headers"
    );
}

#[tokio::test]
async fn preflight_succeeds_on_every_path_without_side_effects() {
    let server = server(&[ORIGIN]).await;
    let mut client = server.connect().await;
    for target in ["/v1/kv/a", "/v1/session/create", "/nope", "//v1/kv/a", "/v1/kv"] {
        let preflight_headers = [("Origin", ORIGIN), ("Access-Control-Request-Method", "PUT")];
        let response = client
            .request_with("OPTIONS", target, &preflight_headers, "")
            .await;

        assert_eq!(
            (response.status, response.text(), allowed(&response)),
            (200, "", Some(ORIGIN)),
            "{target}"
        );
        assert_eq!(response.header("Access-Control-Max-Age"), Some("600"), "{target}");
        let methods = response.header("Access-Control-Allow-Methods").unwrap();
        assert!(methods.contains("PUT"), "{target}");
        let headers = response.header("Access-Control-Allow-Headers").unwrap();
        assert!(
            headers.contains("content-type") && headers.contains("x-consul-token"),
            "{target}"
        );
    }
    assert_eq!(
        client.request("OPTIONS", "/v1/kv/a", "").await.header("Allow"),
        Some("OPTIONS,GET,PUT,DELETE")
    );
    let foreign = client.request("OPTIONS", "/nope", "").await;
    assert_eq!(
        (foreign.status, foreign.header("Access-Control-Max-Age")),
        (200, None)
    );
    assert_eq!(server.node.view().kv_len(), 0);
}

#[tokio::test]
async fn cors_is_disabled_without_configured_origins() {
    let server = server(&[]).await;
    let mut client = server.connect().await;

    let response = client
        .request_with("GET", "/v1/kv/a", &[("Origin", ORIGIN)], "")
        .await;
    assert_eq!(allowed(&response), None);
    assert_eq!(client.request("OPTIONS", "/nope", "").await.status, 404);
}
