//! Differences that `tests/differential/fuzz.py` found. The expected values are the responses of Consul
//! 1.14.11, and the tests also pass with `$LICTOR_BIN` set to that version.

use anyhow::{Result, anyhow, ensure};
use lictor_tests::{Response, Server, ServerOptions};
use serde_json::{Value, json};

use crate::acl::{AclServer, MANAGEMENT_TOKEN};

const NODE_ID: &str = "11111111-1111-4111-8111-111111111110";
const FILTERED: &str = "X-Consul-Results-Filtered-By-Acls";

fn put(server: &Server, path: &str, body: &Value) -> Result<Response> {
    let response = server.put(&format!("/v1/{path}"), body.to_string())?;
    ensure!(
        response.status == 200,
        "{path} {body}: {} {}",
        response.status,
        response.text()
    );
    Ok(response)
}

fn get(server: &Server, path: &str) -> Result<Value> {
    server.get(&format!("/v1/{path}"))?.json()
}

/// Returns a registration of the node `x`, with `fields` added or replaced.
fn registration(mut fields: Value) -> Value {
    for (name, default) in [("Node", "x"), ("Address", "192.0.2.1")] {
        if fields[name].is_null() {
            fields[name] = default.into();
        }
    }
    fields
}

fn register(server: &Server, fields: Value) -> Result<()> {
    put(server, "catalog/register", &registration(fields)).map(drop)
}

/// Returns the fields of a service instance with one passing check.
fn instance(id: &str, name: &str, check: &str) -> Value {
    json!({"Service": {"ID": id, "Service": name},
        "Check": {"CheckID": check, "Name": "c", "Status": "passing", "ServiceID": id}})
}

/// Returns one field of each item of a list.
fn column(list: &Value, field: &str) -> Value {
    list.as_array()
        .into_iter()
        .flatten()
        .map(|row| row[field].clone())
        .collect()
}

#[test]
fn delete_cas_of_a_missing_row_fails_the_transaction() -> Result<()> {
    let server = Server::start()?;
    register(&server, json!({}))?;

    for index in [0, 5] {
        for (op, row) in [
            (
                json!({"Service": {"Verb": "delete-cas", "Node": "x",
                    "Service": {"ID": "s1", "Service": "web", "ModifyIndex": index}}}),
                r#"service "s1" on node "x""#,
            ),
            (
                json!({"Check": {"Verb": "delete-cas", "Check": {"Node": "x", "CheckID": "c1", "ModifyIndex": index}}}),
                r#"check "c1" on node "x""#,
            ),
            (
                json!({"Node": {"Verb": "delete-cas", "Node": {"Node": "y", "ModifyIndex": index}}}),
                r#"node "y""#,
            ),
        ] {
            let response = server.put(
                "/v1/txn",
                json!([op, {"KV": {"Verb": "set", "Key": "a"}}]).to_string(),
            )?;

            assert_eq!(response.status, 409, "{op}");
            let what = format!("failed to delete {row}, index is stale");
            assert_eq!(response.json()?["Errors"], json!([{"OpIndex": 0, "What": what}]));
            assert_eq!(server.get("/v1/kv/a")?.status, 404);
        }
    }
    Ok(())
}

#[test]
fn transaction_checks_follow_their_service() -> Result<()> {
    let server = Server::start()?;
    register(&server, json!({}))?;
    let txn = json!([{"Check": {"Verb": "set", "Check": {"Node": "x", "CheckID": "c1", "ServiceID": "s1"}}}]);

    let missing = server.put("/v1/txn", txn.to_string())?.json()?;
    assert_eq!(missing["Errors"][0]["What"], "Missing service registration");

    for tags in [json!(null), json!([]), json!(["a"])] {
        register(
            &server,
            json!({"Service": {"ID": "s1", "Service": "web", "Tags": tags}}),
        )?;
        let results = put(&server, "txn", &txn)?.json()?;
        assert_eq!(results["Results"][0]["Check"]["ServiceTags"], tags);
    }
    Ok(())
}

#[test]
fn registration_without_an_id_clears_the_id_of_an_external_node() -> Result<()> {
    let server = Server::start()?;
    register(&server, json!({"ID": NODE_ID}))?;

    register(&server, json!({"Address": "192.0.2.2"}))?;

    assert_eq!(get(&server, "catalog/node/x")?["Node"]["ID"], "");
    Ok(())
}

#[test]
fn node_renamed_to_an_existing_name_keeps_its_create_index() -> Result<()> {
    let server = Server::start()?;
    register(&server, json!({}))?;
    register(&server, json!({"Node": "y", "ID": NODE_ID}))?;
    let renamed = get(&server, "catalog/node/y")?;

    register(&server, json!({"ID": NODE_ID}))?;

    assert_eq!(
        get(&server, "catalog/node/x")?["Node"]["CreateIndex"],
        renamed["Node"]["CreateIndex"]
    );
    Ok(())
}

#[test]
fn name_of_a_live_node_is_reserved() -> Result<()> {
    let server = Server::start()?;
    register(
        &server,
        json!({"Check": {"Name": "serfHealth", "Status": "passing"}}),
    )?;
    register(&server, json!({"Node": "y", "ID": NODE_ID}))?;

    let response = server.put(
        "/v1/catalog/register",
        registration(json!({"ID": NODE_ID})).to_string(),
    )?;

    let expected = format!(
        "failed inserting node: Error while renaming Node ID: \"{NODE_ID}\" (192.0.2.1): Node name x is \
         reserved by node  with name x (192.0.2.1)"
    );
    assert_eq!((response.status, response.text()), (500, expected));
    Ok(())
}

#[test]
fn single_check_overrides_the_list_of_checks() -> Result<()> {
    let server = Server::start()?;

    register(
        &server,
        json!({"Check": {"Name": "c", "Status": "passing"}, "Checks": [{"Name": "c", "Status": "critical"}]}),
    )?;

    assert_eq!(
        column(&get(&server, "health/node/x")?, "Status"),
        json!(["passing"])
    );
    Ok(())
}

#[test]
fn check_definition_is_normalized() -> Result<()> {
    let server = Server::start()?;
    let definition = json!({"http": "http://192.0.2.1/", "Interval": "90s", "Timeout": 1_500_000_000, "TTL": "1s",
        "DeregisterCriticalServiceAfter": "0s", "Method": "", "Header": null, "TLSSkipVerify": false});

    register(&server, json!({"Check": {"Name": "c", "Definition": definition}}))?;

    let expected =
        json!({"HTTP": "http://192.0.2.1/", "Interval": "1m30s", "Timeout": "1.5s", "TTL": 1_000_000_000});
    assert_eq!(get(&server, "health/node/x")?[0]["Definition"], expected);
    Ok(())
}

#[test]
fn service_checks_are_listed_by_their_service_name_in_id_order() -> Result<()> {
    let server = Server::start()?;
    register(&server, instance("s1", "web", "c1"))?;
    register(&server, instance("s2", "web", "c0"))?;
    assert_eq!(
        column(&get(&server, "health/checks/web")?, "CheckID"),
        json!(["c0", "c1"])
    );

    register(&server, json!({"Service": {"ID": "s1", "Service": "db"}}))?;

    assert_eq!(
        column(&get(&server, "health/checks/web")?, "CheckID"),
        json!(["c0", "c1"])
    );
    assert_eq!(get(&server, "health/checks/db")?, json!([]));
    Ok(())
}

/// Checks that `change` raises the index of each list and ends a blocking query on it.
fn ensure_lists_are_notified(
    server: &Server,
    paths: &[&str],
    change: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let mut queries = Vec::new();
    for path in paths {
        let before = server.get(&format!("/v1/{path}"))?;
        let query = server.spawn_get(format!("/v1/{path}&index={}&wait=5m", before.index()?));
        queries.push((path, before, query));
    }
    server.await_waiting_requests(paths.len())?;
    change()?;
    for (path, before, query) in queries {
        let now = server.get(&format!("/v1/{path}"))?;
        ensure!(
            now.index()? > before.index()?,
            "the index of {path} did not change"
        );
        let after = query.join().map_err(|_| anyhow!("a client thread panicked"))??;
        ensure!(
            after.json()? != before.json()?,
            "the result of {path} did not change"
        );
    }
    Ok(())
}

#[test]
fn list_index_changes_with_the_result() -> Result<()> {
    if lictor_tests::is_consul()? {
        return lictor_tests::skip("Consul does not raise the index in all of these cases");
    }
    let server = Server::start()?;
    register(&server, instance("s1", "web", "c1"))?;

    let by_node_meta = [
        "catalog/services?node-meta=m:1",
        "catalog/services?filter=NodeMeta.m==%221%22",
        "health/state/any?node-meta=m:1",
    ];
    ensure_lists_are_notified(&server, &by_node_meta, || {
        register(&server, json!({"NodeMeta": {"m": "1"}}))
    })?;

    register(&server, json!({"Service": {"ID": "s1", "Service": "db"}}))?;
    ensure_lists_are_notified(
        &server,
        &["health/service/db?stale", "health/checks/web?stale"],
        || {
            put(
                &server,
                "catalog/deregister",
                &json!({"Node": "x", "CheckID": "c1"}),
            )
            .map(drop)
        },
    )
}

#[test]
fn agent_registration_replaces_overridable_tags() -> Result<()> {
    let server = Server::start()?;

    for tag in ["a", "b"] {
        let service =
            json!({"Name": "web", "Tags": [tag], "EnableTagOverride": true, "Check": {"TTL": "1h"}});
        put(&server, "agent/service/register", &service)?;
        assert_eq!(get(&server, "catalog/services")?["web"], json!([tag]));
        assert_eq!(get(&server, "health/checks/web")?[0]["ServiceTags"], json!([tag]));
    }
    Ok(())
}

/// The catalog copies a service's tags into a check only when the agent writes that check.
#[test]
fn service_tags_of_a_check_change_when_the_check_is_written() -> Result<()> {
    // With a data directory, Consul restores a TTL check's saved status first, and so does not write the warning.
    let server = Server::start_with(ServerOptions {
        dev: true,
        ..ServerOptions::default()
    })?;
    let service = |tag: &str| {
        let body = json!({"Name": "web", "Tags": [tag], "EnableTagOverride": true});
        ("service/register", body)
    };
    let with_check = |tag: &str| {
        let (path, mut body) = service(tag);
        body["Check"] = json!({"CheckID": "c", "Name": "c", "TTL": "1h"});
        (path, body)
    };
    let check = |status: &str| {
        let body = json!({"Name": "c", "ServiceID": "web", "TTL": "1h", "Status": status});
        ("check/register", body)
    };

    for (step, ((path, body), in_agent, in_catalog)) in [
        (with_check("a"), "a", "a"),
        (service("b"), "a", "a"),
        (("check/pass/c", json!(null)), "a", "b"),
        // The agent's copy of the check does not change in the next two steps.
        (with_check("a"), "a", "b"),
        (check("passing"), "a", "b"),
        (check("warning"), "a", "a"),
        (service("c"), "a", "a"),
        (check("passing"), "c", "c"),
    ]
    .into_iter()
    .enumerate()
    {
        put(&server, &format!("agent/{path}"), &body)?;
        let local = &get(&server, "agent/checks")?["c"];
        let synced = &get(&server, "health/checks/web")?[0];
        assert_eq!(
            (&local["ServiceTags"], &synced["ServiceTags"]),
            (&json!([in_agent]), &json!([in_catalog])),
            "step {step}"
        );
    }
    Ok(())
}

#[test]
fn agent_registration_distinguishes_empty_from_missing_meta() -> Result<()> {
    let server = Server::start()?;

    for meta in [json!({}), json!(null)] {
        put(
            &server,
            "agent/service/register",
            &json!({"Name": "web", "Meta": meta}),
        )?;
        assert_eq!(get(&server, "health/service/web")?[0]["Service"]["Meta"], meta);
    }
    Ok(())
}

#[test]
fn acl_requests_that_change_nothing_succeed() -> Result<()> {
    let mut server = AclServer::start()?;
    let (token, _) = server.create_token("none", "")?;
    let session = server.admin_request("PUT", "/v1/session/create", &json!({}))?;
    let destroy = format!(
        "/v1/session/destroy/{}",
        session["ID"].as_str().unwrap_or_default()
    );
    let node = registration(json!({})).to_string();

    for (target, body) in [(&*destroy, ""), ("/v1/catalog/register", &*node)] {
        assert_eq!(
            server.request(&token, "PUT", target, body)?.status,
            403,
            "{target}"
        );
        for token in [MANAGEMENT_TOKEN, MANAGEMENT_TOKEN, &token] {
            assert!(server.request(token, "PUT", target, body)?.is_true(), "{target}");
        }
    }
    Ok(())
}

#[test]
fn acl_errors_match_consul() -> Result<()> {
    let mut server = AclServer::start()?;
    let (token, accessor) = server.create_token("web", r#"service "web" { policy = "write" }"#)?;
    server.admin_request("PUT", "/v1/catalog/register", &registration(json!({})))?;
    let lacks =
        |what: &str| format!("Permission denied: token with AccessorID '{accessor}' lacks permission {what}");
    let unknown_check = "Unknown check ID \"c\". Ensure that the check ID is passed, not the check name.";
    let orphan = json!({"Name": "c", "TTL": "1h", "ServiceID": "s1"});
    let other_service = registration(json!({"Node": "y", "Service": {"Service": "db"}}));

    for (path, body, status, text) in [
        ("agent/check/pass/c", json!(null), 404, unknown_check),
        ("agent/check/deregister/c", json!(null), 404, unknown_check),
        (
            "agent/check/register",
            orphan,
            404,
            "ServiceID \"s1\" does not exist",
        ),
        (
            "catalog/deregister",
            json!({"Node": "x", "ServiceID": "s1"}),
            500,
            "Unknown service ID 's1'",
        ),
        (
            "catalog/deregister",
            json!({"Node": "x", "CheckID": "c"}),
            500,
            "Unknown check ID 'c'",
        ),
        (
            "catalog/register",
            other_service,
            403,
            &lacks("'service:write' on \"db\""),
        ),
    ] {
        let response = server.request(&token, "PUT", &format!("/v1/{path}"), &body.to_string())?;
        assert_eq!((response.status, &*response.text()), (status, text), "{path}");
    }
    let response = server.request(&token, "DELETE", "/v1/kv/?recurse", "")?;
    assert_eq!(response.text(), lacks("'key:write'"));

    let response = server.request(NODE_ID, "PUT", &format!("/v1/session/renew/{NODE_ID}"), "")?;
    assert_eq!((response.status, &*response.text()), (403, "ACL not found"));

    let role = json!({"Name": "r", "Policies": [{"ID": NODE_ID}]});
    let response = server.request(MANAGEMENT_TOKEN, "PUT", "/v1/acl/role", &role.to_string())?;
    assert_eq!(
        response.text(),
        format!("Failed to apply role upsert request: No such policy with ID: {NODE_ID}")
    );

    let txn = json!([{"KV": {"Verb": "set", "Key": "a"}}, {"KV": {"Verb": "get-tree", "Key": ""}}]);
    let errors = server
        .request(&token, "PUT", "/v1/txn", &txn.to_string())?
        .json()?;
    assert_eq!(column(&errors["Errors"], "OpIndex"), json!([0, 1]));
    Ok(())
}

#[test]
fn first_of_several_acl_errors_matches_consul() -> Result<()> {
    let mut server = AclServer::start()?;
    let mut body = json!({"Name": "n", "AccessorID": "x", "Roles": [{"Name": "r"}], "Policies": [{"Name": "p"}],
        "ServiceIdentities": [{"ServiceName": ""}]});

    for (kind, text, faulty_field) in [
        (
            "token",
            "Invalid Token: AccessorID - not a valid UUID",
            "AccessorID",
        ),
        ("token", "No such ACL role with name \"r\"", "Roles"),
        ("token", "No such ACL policy with name \"p\"", ""),
        ("role", "No such ACL policy with name \"p\"", ""),
    ] {
        let mut fields = body.as_object().cloned().unwrap_or_default();
        if kind == "token" {
            fields.remove("Name");
        }
        let response = server.request(
            MANAGEMENT_TOKEN,
            "PUT",
            &format!("/v1/acl/{kind}"),
            &json!(fields).to_string(),
        )?;
        assert_eq!((response.status, &*response.text()), (500, text), "{kind}");
        body.as_object_mut().and_then(|body| body.remove(faulty_field));
    }
    Ok(())
}

#[test]
fn acl_filtering_is_reported_as_in_consul() -> Result<()> {
    let mut server = AclServer::start()?;
    let (token, _) = server.create_token("x", r#"node "x" { policy = "read" }"#)?;
    server.admin_request(
        "PUT",
        "/v1/catalog/register",
        &registration(instance("s1", "web", "c1")),
    )?;
    server.admin_request(
        "PUT",
        "/v1/agent/check/register",
        &json!({"Name": "c", "TTL": "1h"}),
    )?;
    server.admin_request("PUT", "/v1/kv/a", &json!(1))?;
    let service = json!({"Service": "db", "Tags": ["a"]});
    let hidden = json!({"Node": "y", "NodeMeta": {"m": "2"}, "Service": service});
    server.admin_request("PUT", "/v1/catalog/register", &registration(hidden))?;

    for (target, is_filtered) in [
        ("/v1/agent/checks", true),
        ("/v1/health/state/any", true),
        ("/v1/health/state/any?node-meta=m:1", false),
        ("/v1/catalog/service/web?node-meta=m:1", false),
        ("/v1/health/state/passing", true),
        ("/v1/health/state/warning", false),
        ("/v1/catalog/service/db?tag=a", true),
        ("/v1/catalog/service/db?tag=b", false),
        ("/v1/health/service/db?tag=b", false),
        ("/v1/health/service/db?node-meta=m:2", true),
        ("/v1/catalog/nodes?node-meta=m:2", true),
        ("/v1/catalog/services?node-meta=m:1", false),
        ("/v1/catalog/services?node-meta=m:2", true),
    ] {
        let response = server.request(&token, "GET", target, "")?;
        let has_header = response
            .headers
            .iter()
            .any(|(name, _)| name.eq_ignore_ascii_case(FILTERED));
        assert_eq!(has_header, is_filtered, "{target}");
    }
    let services = server.request(&token, "GET", "/v1/catalog/node-services/x", "")?;
    assert_eq!(services.json()?["Services"], json!([]));
    let instance = json!({"Node": "x", "ServiceID": "s1"});
    server.admin_request("PUT", "/v1/catalog/deregister", &instance)?;
    let services = server.request(&token, "GET", "/v1/catalog/node-services/x", "")?;
    assert_eq!(services.json()?["Services"], Value::Null);
    for (token, is_reported) in [(&*token, true), ("", false)] {
        let response = server.request(
            token,
            "PUT",
            "/v1/txn",
            r#"[{"KV": {"Verb": "get", "Key": "a"}}]"#,
        )?;
        assert_eq!(response.json()?["ResultsFilteredByACLs"], is_reported);
    }
    Ok(())
}

#[test]
fn executed_query_shows_missing_lists_as_null() -> Result<()> {
    let server = Server::start()?;
    let query = json!({"Name": "q", "Service": {"Service": "web"}});
    server
        .client()
        .request("POST", "/v1/query", &[], query.to_string().as_bytes())?;
    register(&server, json!({"Service": {"ID": "s1", "Service": "web"}}))?;
    let found = &get(&server, "query/q/execute")?["Nodes"][0];
    assert_eq!(found["Service"].get("Tags"), Some(&Value::Null));
    assert_eq!(found.get("Checks"), Some(&Value::Null));
    register(&server, instance("s1", "web", "c1"))?;
    let check = &get(&server, "query/q/execute")?["Nodes"][0]["Checks"][0];
    assert_eq!(check.get("ServiceTags"), Some(&Value::Null));
    Ok(())
}

#[test]
fn executed_query_reports_hidden_instances_in_its_body() -> Result<()> {
    let mut server = AclServer::start()?;
    let (token, _) = server.create_token("x", r#"node "x" { policy = "read" }"#)?;
    let web = registration(instance("s1", "web", "c1"));
    server.admin_request("PUT", "/v1/catalog/register", &web)?;
    for (name, own_token) in [("plain", ""), ("with-token", &*token)] {
        let query = json!({"Name": name, "Token": own_token, "Service": {"Service": "web"}});
        server.admin_request("POST", "/v1/query", &query)?;
    }
    for (token, name, is_reported) in [
        (&*token, "plain", true),
        (MANAGEMENT_TOKEN, "plain", false),
        ("", "plain", false),
        (MANAGEMENT_TOKEN, "with-token", true),
    ] {
        let response = server.request(token, "GET", &format!("/v1/query/{name}/execute"), "")?;
        assert_eq!(response.json()?["ResultsFilteredByACLs"], is_reported, "{name}");
        assert_eq!(response.header(FILTERED).is_some(), is_reported, "{name}");
    }
    Ok(())
}

#[test]
fn update_of_a_missing_query_is_denied_before_the_lookup() -> Result<()> {
    let mut server = AclServer::start()?;
    let query = r#"{"Name": "q", "Service": {"Service": "web"}}"#;
    let target = format!("/v1/query/{NODE_ID}");
    assert_eq!(server.request("", "PUT", &target, query)?.status, 403);
    assert_eq!(
        server.request(MANAGEMENT_TOKEN, "PUT", &target, query)?.status,
        500
    );
    Ok(())
}
