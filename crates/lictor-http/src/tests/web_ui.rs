//! Tests of the web UI: the single-page app, its assets, and their cache headers.

use super::TestServer;
use super::raw_http_client::RawResponse;
use crate::{Limits, Options};

async fn server() -> TestServer {
    let options = Options {
        ui_enabled: true,
        ..Options::default()
    };
    TestServer::with(Limits::default(), options).await
}

async fn get(server: &TestServer, target: &str, headers: &str) -> RawResponse {
    let mut client = server.connect().await;
    client
        .send(format!("GET {target} HTTP/1.1\r\nHost: x\r\n{headers}\r\n"))
        .await;
    client.read_response().await
}

/// Returns the URLs of the assets that the page loads.
fn asset_urls(page: &str) -> Vec<&str> {
    let attributes = page.split("href=\"").chain(page.split("src=\"")).skip(1);
    let attributes = attributes.filter_map(|rest| rest.split_once('"'));
    attributes
        .map(|(address, _)| address)
        .filter(|address| address.starts_with('/'))
        .collect()
}

#[tokio::test]
async fn every_view_serves_the_same_page_under_both_prefixes() {
    let server = server().await;
    let page = get(&server, "/ui/", "").await;

    assert_eq!(page.status, 200);
    assert_eq!(page.header("Content-Type"), Some("text/html; charset=utf-8"));
    for target in [
        "/ui/keys?at=a%2Fb",
        "/ui/no/such/view",
        "/mod/dashboard/",
        "/mod/dashboard/stats",
    ] {
        let other = get(&server, target, "").await;
        assert_eq!((other.status, other.text()), (200, page.text()), "{target}");
    }
}

#[tokio::test]
async fn page_loads_no_external_resources() {
    let server = server().await;
    let page = get(&server, "/ui/", "").await;

    let policy = page.header("Content-Security-Policy").unwrap();
    assert!(policy.starts_with("default-src 'none'; script-src 'self'; style-src 'self';"));
    assert!(!page.text().contains("://"), "{}", page.text());
}

#[tokio::test]
async fn assets_are_cached_by_version() {
    let server = server().await;
    let page = get(&server, "/ui/", "").await;
    let assets = asset_urls(page.text());
    assert_eq!(assets.len(), 3, "{assets:?}");

    for asset in assets {
        let plain = get(&server, asset, "").await;
        assert_eq!(plain.status, 200, "{asset}");
        assert_eq!(
            plain.header("Cache-Control"),
            Some("public, max-age=31536000, immutable"),
            "{asset}"
        );
        let (path, _) = asset.split_once('?').unwrap();
        let other = get(&server, &format!("{path}?another"), "").await;
        assert_eq!(other.header("Cache-Control"), Some("no-cache"));
        assert_eq!(other.body, plain.body);
        let compressed = get(&server, asset, "Accept-Encoding: gzip\r\n").await;
        assert_eq!(compressed.header("Content-Encoding"), Some("gzip"));
        assert!(compressed.body.len() < plain.body.len());
        let tag = plain.header("Etag").unwrap();
        let conditional_request =
            format!("GET {path} HTTP/1.1\r\nHost: x\r\nIf-None-Match: \"x\", W/{tag}\r\n\r\n");
        let mut client = server.connect().await;
        client.send(conditional_request).await;
        assert_eq!(client.head().await.status, 304);
    }
}

#[tokio::test]
async fn unknown_ui_paths_are_not_found() {
    let server = server().await;

    let missing = get(&server, "/mod/dashboard/static/%3Cb%3E.js", "").await;

    assert_eq!(missing.status, 404);
    assert_eq!(missing.header("Content-Type"), Some("text/plain; charset=utf-8"));
    assert_eq!(missing.text(), "/mod/dashboard/static/<b>.js: File not found");
    assert_eq!(get(&server, "/uix", "").await.status, 404);
    assert_eq!(get(&server, "/mod/dashboards/", "").await.status, 404);
    let written = server.connect().await.put("/ui/", "").await;
    assert_eq!((written.status, written.header("Allow")), (405, Some("GET,HEAD")));
}

#[tokio::test]
async fn root_and_paths_without_slash_redirect_to_ui() {
    let server = server().await;

    for (target, status, location) in [
        ("/", 301, "/ui/"),
        ("/ui", 302, "/ui/"),
        ("/mod/dashboard", 302, "/mod/dashboard/"),
    ] {
        let response = get(&server, target, "").await;
        assert_eq!(
            (response.status, response.header("Location")),
            (status, Some(location)),
            "{target}"
        );
    }
}

#[tokio::test]
async fn ui_content_path_is_configurable() {
    let options = Options {
        ui_enabled: true,
        ui_content_path: Some("/deep/console/".to_owned()),
        ..Options::default()
    };
    let server = TestServer::with(Limits::default(), options).await;

    let page = get(&server, "/deep/console/keys", "").await;

    assert_eq!(page.status, 200);
    for asset in asset_urls(page.text()) {
        assert!(asset.starts_with("/deep/console/static/"), "{asset}");
        assert_eq!(get(&server, asset, "").await.status, 200, "{asset}");
    }
    assert_eq!(
        get(&server, "/", "").await.header("Location"),
        Some("/deep/console/")
    );
    assert_eq!(get(&server, "/ui/", "").await.status, 404);
    assert_eq!(get(&server, "/mod/dashboard/", "").await.text(), page.text());
}

#[tokio::test]
async fn disabled_ui_serves_nothing() {
    let server = TestServer::start().await;

    assert_eq!(get(&server, "/", "").await.status, 200);
    for target in ["/ui/", "/ui", "/mod/dashboard/", "/ui/static/app.js"] {
        assert_eq!(get(&server, target, "").await.status, 404, "{target}");
    }
}
