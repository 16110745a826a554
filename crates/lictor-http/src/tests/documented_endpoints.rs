//! Checks that `docs/reference/compatibility.md` lists every endpoint with its actual support status.

use super::TestServer;
use crate::request::route::Route;
use crate::routes::route_table::ROUTES;

/// The lists of the service mesh. They respond with 200, but list no instance.
const MESH_LISTS: [&str; 3] = [
    "/v1/catalog/connect/",
    "/v1/health/connect/",
    "/v1/health/ingress/",
];

/// Determines an endpoint's support status from its responses to empty requests.
async fn support(server: &TestServer, route: &Route) -> &'static str {
    let mut statuses = Vec::new();
    for verb in route.verbs {
        let mut client = server.connect().await;
        let response = client.request(verb.name(), route.path, "").await;
        statuses.push((response.status, response.body == b"ACL support disabled"));
    }
    match statuses.as_slice() {
        all if all.iter().all(|(status, _)| *status == 501) => "not supported (501)",
        all if all.iter().all(|(_, acl_off)| *acl_off) => "supported (401 if ACLs are disabled)",
        all if all.iter().any(|(status, _)| *status == 501) => "partly supported (501 otherwise)",
        _ if MESH_LISTS.contains(&route.path) => "not supported (always an empty list)",
        _ => "supported",
    }
}

#[tokio::test]
async fn compatibility_page_lists_every_endpoint() {
    let server = TestServer::start().await;
    let mut expected = Vec::new();
    for route in &ROUTES {
        let verbs: Vec<_> = route.verbs.iter().map(|verb| verb.name()).collect();
        let support = support(&server, route).await;
        expected.push(format!("| `{}` | {} | {support} |", route.path, verbs.join(", ")));
    }
    expected.sort();

    let page = include_str!("../../../../docs/reference/compatibility.md");
    let listed: Vec<_> = page.lines().filter(|line| line.starts_with("| `/")).collect();

    assert!(
        listed == expected,
        "the endpoint table in docs/reference/compatibility.md is out of date; expected:\n{}",
        expected.join("\n")
    );
}
