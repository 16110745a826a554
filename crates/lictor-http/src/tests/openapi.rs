//! Checks that `docs/openapi.yaml` and the route table agree on paths and methods.
//!
//! `make openapi` tests the parameters and responses in the document against a running server.

use std::collections::BTreeSet;

use crate::routes::route_table::ROUTES;

/// Path prefixes of the Consul endpoints that `docs/openapi.yaml` does not describe. A new route must be
/// described there or match one of these.
const OUT_OF_SCOPE: &[&str] = &[
    "/v1/acl/auth-method",
    "/v1/acl/binding-rule",
    "/v1/acl/bootstrap",
    "/v1/acl/login",
    "/v1/acl/logout",
    "/v1/acl/oidc/",
    "/v1/acl/policies",
    "/v1/acl/policy",
    "/v1/acl/replication",
    "/v1/acl/role",
    "/v1/acl/templated-",
    "/v1/acl/token",
    "/v1/agent/",
    "/v1/catalog/",
    "/v1/config",
    "/v1/connect/",
    "/v1/coordinate/",
    "/v1/discovery-chain/",
    "/v1/event/",
    "/v1/exported-services",
    "/v1/health/",
    "/v1/imported-services",
    "/v1/internal/",
    "/v1/operator/autopilot/",
    "/v1/operator/keyring",
    "/v1/operator/raft/",
    "/v1/operator/usage",
    "/v1/peering",
    "/v1/query",
    "/v1/status/",
];

/// Operations that match [`OUT_OF_SCOPE`] but are in `docs/openapi.yaml` because Lictor extends them with a
/// `?create` parameter.
const EXTENDED: &[&str] = &[
    "PUT /v1/acl/binding-rule/",
    "PUT /v1/acl/policy/",
    "PUT /v1/acl/role/",
    "PUT /v1/acl/token",
    "PUT /v1/query/",
];

/// The keys of an `OpenAPI` path item that are operations.
const METHODS: [&str; 8] = [
    "get", "put", "post", "delete", "options", "head", "patch", "trace",
];

/// Returns the operations in `docs/openapi.yaml` as `METHOD PATH`. A path parameter is removed, which leaves
/// the trailing slash that marks a subtree in the route table.
fn described() -> BTreeSet<String> {
    let document = include_str!("../../../../docs/openapi.yaml");
    let section = document.lines().skip_while(|line| *line != "paths:").skip(1);
    let mut operations = BTreeSet::new();
    let mut path = "";
    for line in section.take_while(|line| !line.starts_with(char::is_alphabetic)) {
        let text = line.trim_start();
        let key = text.split_once(':').map_or("", |(key, _)| key);
        match line.len() - text.len() {
            2 if key.starts_with('/') => path = key.split_once('{').map_or(key, |(prefix, _)| prefix),
            4 if METHODS.contains(&key) => {
                operations.insert(format!("{} {path}", key.to_uppercase()));
            }
            _ => {}
        }
    }
    operations
}

/// Returns the operations in the route table that `docs/openapi.yaml` must describe, as `METHOD PATH`.
fn in_scope() -> BTreeSet<String> {
    let mut operations = BTreeSet::new();
    for route in &ROUTES {
        let is_out_of_scope = OUT_OF_SCOPE.iter().any(|prefix| route.path.starts_with(prefix));
        for verb in route.verbs {
            let operation = format!("{} {}", verb.name(), route.path);
            if !is_out_of_scope || EXTENDED.contains(&operation.as_str()) {
                operations.insert(operation);
            }
        }
    }
    operations
}

#[test]
fn every_route_is_described_or_out_of_scope() {
    let missing = &in_scope() - &described();

    assert!(
        missing.is_empty(),
        "describe these operations in docs/openapi.yaml, or add them to OUT_OF_SCOPE: {missing:?}"
    );
}

#[test]
fn every_described_operation_is_a_route_in_scope() {
    let extra = &described() - &in_scope();

    assert!(
        extra.is_empty(),
        "docs/openapi.yaml describes operations that have no route or match OUT_OF_SCOPE: {extra:?}"
    );
}

#[test]
fn scope_lists_name_existing_routes() {
    for prefix in OUT_OF_SCOPE {
        let is_used = ROUTES.iter().any(|route| route.path.starts_with(prefix));
        assert!(is_used, "no route starts with {prefix}");
    }
    let operations = in_scope();
    for operation in EXTENDED {
        assert!(operations.contains(*operation), "{operation} has no route");
    }
}
