//! ACL tokens, policies and their enforcement on every endpoint.

use std::time::Duration;

use anyhow::{Result, ensure};
use lictor_tests::{Client, Response, Server, ServerOptions, skip, wait_until};
use serde_json::{Value, json};

pub(crate) const MANAGEMENT_TOKEN: &str = "c0ffee00-1111-4222-8333-444444444444";
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// A server with ACLs enabled and the default policy `deny`.
pub(crate) struct AclServer {
    pub(crate) server: Server,
    client: Client,
}

impl AclServer {
    pub(crate) fn start() -> Result<Self> {
        Self::start_with("")
    }

    /// Starts the server with extra HCL configuration.
    pub(crate) fn start_with(extra_hcl: &str) -> Result<Self> {
        let hcl = format!(
            r#"acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{MANAGEMENT_TOKEN}" }} }} {extra_hcl}"#
        );
        let server = Server::start_with(ServerOptions {
            hcl,
            token: MANAGEMENT_TOKEN.to_owned(),
            ..ServerOptions::default()
        })?;
        let mut acl_server = Self {
            client: server.client(),
            server,
        };
        acl_server.await_token(MANAGEMENT_TOKEN)?;
        Ok(acl_server)
    }

    fn await_token(&mut self, token: &str) -> Result<()> {
        wait_until("the token to be accepted", TIMEOUT, || {
            let response =
                self.client
                    .request("GET", "/v1/acl/token/self", &[("X-Consul-Token", token)], b"")?;
            Ok((response.status == 200).then_some(()))
        })
    }

    pub(crate) fn restart(&mut self) -> Result<()> {
        self.server.crash_and_restart()?;
        self.client = self.server.client();
        self.await_token(MANAGEMENT_TOKEN)
    }

    pub(crate) fn request(
        &mut self,
        token: &str,
        method: &str,
        target: &str,
        body: &str,
    ) -> Result<Response> {
        let headers = [("X-Consul-Token", token)];
        self.client.request(
            method,
            target,
            &headers[..usize::from(!token.is_empty())],
            body.as_bytes(),
        )
    }

    pub(crate) fn admin_request(&mut self, method: &str, target: &str, body: &Value) -> Result<Value> {
        let response = self.request(MANAGEMENT_TOKEN, method, target, &body.to_string())?;
        ensure!(
            response.status == 200,
            "{method} {target}: {} {}",
            response.status,
            response.text()
        );
        if response.body.is_empty() {
            return Ok(Value::Null);
        }
        response.json()
    }

    /// Creates a token with the given policy rules. Returns its secret ID and accessor ID.
    pub(crate) fn create_token(&mut self, name: &str, rules: &str) -> Result<(String, String)> {
        self.admin_request("PUT", "/v1/acl/policy", &json!({"Name": name, "Rules": rules}))?;
        let token = self.admin_request("PUT", "/v1/acl/token", &json!({"Policies": [{"Name": name}]}))?;
        let text = |field: &str| token[field].as_str().unwrap_or_default().to_owned();
        Ok((text("SecretID"), text("AccessorID")))
    }
}

#[test]
fn policy_update_changes_token_permissions() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("the conformance tests cover Consul's behaviour");
    }
    let mut acl_server = AclServer::start()?;
    let (token, _) = acl_server.create_token(
        "app",
        r#"key_prefix "app/" { policy = "write" } key "app/no" { policy = "deny" }"#,
    )?;

    ensure!(acl_server.request(&token, "PUT", "/v1/kv/app/a", "1")?.is_true());
    ensure!(acl_server.request(&token, "PUT", "/v1/kv/app/no", "1")?.status == 403);
    ensure!(acl_server.request(&token, "PUT", "/v1/kv/other", "1")?.status == 403);
    ensure!(acl_server.request("", "GET", "/v1/kv/app/a", "")?.status == 403);
    let policy = acl_server.admin_request("GET", "/v1/acl/policy/name/app", &Value::Null)?;
    let rules = json!({"Name": "app", "Rules": r#"key_prefix "app/" { policy = "read" }"#});
    let target = format!("/v1/acl/policy/{}", policy["ID"].as_str().unwrap_or_default());
    acl_server.admin_request("PUT", &target, &rules)?;

    ensure!(acl_server.request(&token, "PUT", "/v1/kv/app/a", "2")?.status == 403);
    ensure!(acl_server.request(&token, "GET", "/v1/kv/app/a", "")?.value()? == b"1");
    Ok(())
}

#[test]
fn query_for_the_own_token_blocks_until_a_token_changes() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("the test waits with a metric of Lictor");
    }
    let mut acl_server = AclServer::start()?;
    let (token, accessor) = acl_server.create_token("reader", r#"key_prefix "" { policy = "read" }"#)?;
    let index = acl_server
        .request(&token, "GET", "/v1/acl/token/self", "")?
        .index()?;
    let query = acl_server
        .server
        .spawn_get(format!("/v1/acl/token/self?index={index}&wait=60s&token={token}"));
    acl_server.server.await_waiting_requests(1)?;

    acl_server.admin_request(
        "PUT",
        &format!("/v1/acl/token/{accessor}"),
        &json!({"Description": "renamed"}),
    )?;

    let response = query
        .join()
        .map_err(|_| anyhow::anyhow!("a watcher thread panicked"))??;
    ensure!(
        response.json()?["Description"] == "renamed",
        "{}",
        response.text()
    );
    Ok(())
}

#[test]
fn blocking_query_fails_after_its_token_is_deleted() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("the conformance tests cover Consul's behaviour");
    }
    let mut acl_server = AclServer::start()?;
    let (token, accessor) = acl_server.create_token("reader", r#"key_prefix "" { policy = "read" }"#)?;
    acl_server.request(MANAGEMENT_TOKEN, "PUT", "/v1/kv/a", "1")?;
    let index = acl_server.request(&token, "GET", "/v1/kv/a", "")?.index()?;
    let query = acl_server
        .server
        .spawn_get(format!("/v1/kv/a?index={index}&wait=60s&token={token}"));
    acl_server.server.await_waiting_requests(1)?;

    acl_server.admin_request("DELETE", &format!("/v1/acl/token/{accessor}"), &Value::Null)?;
    acl_server.request(MANAGEMENT_TOKEN, "PUT", "/v1/kv/a", "2")?;

    let response = query
        .join()
        .map_err(|_| anyhow::anyhow!("a watcher thread panicked"))??;
    ensure!(
        response.status == 403 && response.text() == "ACL not found",
        "{}",
        response.text()
    );
    Ok(())
}

#[test]
fn token_cannot_overwrite_resources_of_others() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul allows some of these requests");
    }
    let mut acl_server = AclServer::start()?;
    let db = json!({"Name": "db", "ID": "db1", "Check": {"CheckID": "c-db", "TTL": "60s"}});
    acl_server.admin_request("PUT", "/v1/agent/service/register", &db)?;
    acl_server.admin_request(
        "PUT",
        "/v1/agent/service/register",
        &json!({"Name": "web", "ID": "web1"}),
    )?;
    let query = json!({"Name": "q", "Token": MANAGEMENT_TOKEN, "Service": {"Service": "db"}});
    acl_server.admin_request("POST", "/v1/query", &query)?;
    let nodes = acl_server.admin_request("GET", "/v1/catalog/nodes", &Value::Null)?;
    let (node, id) = (&nodes[0]["Node"], &nodes[0]["ID"]);
    let rules = r#"service "web" { policy = "write" } node "mine" { policy = "write" } query "q" { policy = "read" }"#;
    let (token, _) = acl_server.create_token("web", rules)?;
    let check = json!({"CheckID": "c-db", "Name": "x", "ServiceID": "web1"});
    let web_check = json!({"Node": node, "CheckID": "c-db", "ServiceID": "web1"});

    for (target, body) in [
        (
            "/v1/agent/check/register",
            json!({"ID": "serfHealth", "Name": "x", "ServiceID": "web1", "TTL": "60s"}),
        ),
        (
            "/v1/agent/check/register",
            json!({"ID": "c-db", "Name": "x", "ServiceID": "web1", "TTL": "60s"}),
        ),
        ("/v1/agent/service/register", json!({"Name": "web", "ID": "db1"})),
        (
            "/v1/agent/service/register",
            json!({"Name": "web", "Checks": [{"CheckID": "c-db", "TTL": "60s"}]}),
        ),
        (
            "/v1/catalog/register",
            json!({"Node": "mine", "ID": id, "Address": "192.0.2.1"}),
        ),
        (
            "/v1/catalog/register",
            json!({"Node": node, "SkipNodeUpdate": true, "Check": check}),
        ),
        (
            "/v1/txn",
            json!([{"Node": {"Verb": "set", "Node": {"Node": "mine", "ID": id, "Address": "192.0.2.1"}}}]),
        ),
        (
            "/v1/txn",
            json!([{"Service": {"Verb": "delete", "Node": node, "Service": {"ID": "db1", "Service": "web"}}}]),
        ),
        (
            "/v1/txn",
            json!([{"Check": {"Verb": "delete", "Check": web_check}}]),
        ),
    ] {
        let response = acl_server.request(&token, "PUT", target, &body.to_string())?;
        ensure!(
            response.text().contains("Permission denied"),
            "{target} {body}: {}",
            response.text()
        );
    }
    let explained = acl_server.request(&token, "GET", "/v1/query/q/explain", "")?;
    ensure!(
        explained.status == 200 && !explained.text().contains(MANAGEMENT_TOKEN),
        "{}",
        explained.text()
    );
    ensure!(acl_server.request("", "GET", "/v1/query/q/explain", "")?.status == 403);
    Ok(())
}

#[test]
fn prepared_query_executes_with_its_stored_token() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul behaves the same way, but is not under test here");
    }
    let mut acl_server = AclServer::start()?;
    acl_server.admin_request(
        "PUT",
        "/v1/agent/service/register",
        &json!({"Name": "web", "ID": "web1"}),
    )?;
    for (name, token) in [("own", ""), ("open", MANAGEMENT_TOKEN)] {
        let query = json!({"Name": name, "Token": token, "Service": {"Service": "web"}});
        acl_server.admin_request("POST", "/v1/query", &query)?;
        let found = acl_server.request("", "GET", &format!("/v1/query/{name}/execute"), "")?;
        ensure!(
            found.text().contains("web1") == (name == "open"),
            "{name}: {}",
            found.text()
        );
    }
    Ok(())
}

#[test]
fn lock_waiter_is_rejected_when_its_token_is_deleted() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul has no lock queues");
    }
    let mut acl_server = AclServer::start()?;
    let (token, accessor) = acl_server.create_token("app", r#"key "a" { policy = "write" }"#)?;
    let sessions = [(); 2].map(|()| acl_server.admin_request("PUT", "/v1/session/create", &json!({})));
    let [holder, waiter] =
        sessions.map(|created| created.map(|created| created["ID"].as_str().unwrap_or_default().to_owned()));
    ensure!(
        acl_server
            .request(
                MANAGEMENT_TOKEN,
                "PUT",
                &format!("/v1/kv/a?acquire={}", holder?),
                ""
            )?
            .is_true()
    );
    let mut client = acl_server.server.client().with_timeout(TIMEOUT);
    let target = format!("/v1/kv/a?acquire={}&queue&wait=50s&token={token}", waiter?);
    let waiting = std::thread::spawn(move || client.put(&target, ""));
    wait_until("the session to join the lock queue", TIMEOUT, || {
        let locks = acl_server.admin_request("GET", "/v1/locks", &Value::Null)?;
        Ok((locks[0]["Waiting"] != json!([])).then_some(()))
    })?;

    acl_server.admin_request("DELETE", &format!("/v1/acl/token/{accessor}"), &Value::Null)?;

    let response = waiting
        .join()
        .map_err(|_| anyhow::anyhow!("a client thread panicked"))??;
    ensure!(response.status == 403, "{} {}", response.status, response.text());
    Ok(())
}

#[test]
fn tokens_survive_crash_and_snapshot_restore() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("the conformance tests cover Consul's behaviour");
    }
    let mut acl_server = AclServer::start()?;
    let (token, _) = acl_server.create_token("app", r#"key "a" { policy = "write" }"#)?;
    let snapshot = acl_server.request(MANAGEMENT_TOKEN, "GET", "/v1/snapshot", "")?;
    ensure!(snapshot.status == 200);

    acl_server.restart()?;
    acl_server.await_token(&token)?;
    let mut other = AclServer::start()?;
    let restored = other.client.request(
        "PUT",
        "/v1/snapshot",
        &[("X-Consul-Token", MANAGEMENT_TOKEN)],
        &snapshot.body,
    )?;

    ensure!(restored.status == 200, "{}", restored.text());
    other.await_token(&token)?;
    ensure!(other.request(&token, "PUT", "/v1/kv/a", "1")?.is_true());
    Ok(())
}

#[test]
fn reset_file_allows_another_acl_bootstrap() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip(
            "Consul reads the reset file on the leader; Lictor reads it on the server that receives the \
         request",
        );
    }
    let mut acl_server = AclServer::start()?;
    let rejected = acl_server.request("", "PUT", "/v1/acl/bootstrap", "")?;
    ensure!(rejected.status == 403, "{}", rejected.text());
    let text = rejected.text();
    let index = text
        .split("(reset index: ")
        .nth(1)
        .and_then(|rest| rest.split(')').next());
    let index: u64 = index.unwrap_or_default().parse()?;

    let file = acl_server.server.data_dir().join("acl-bootstrap-reset");
    for wrong in ["", "0", "x", &(index + 1).to_string()] {
        std::fs::write(&file, wrong)?;
        let rejected = acl_server.request("", "PUT", "/v1/acl/bootstrap", "")?;
        ensure!(
            rejected.status == 403,
            "bootstrap should be rejected with the reset file {wrong:?}: {}",
            rejected.text()
        );
    }
    std::fs::write(&file, format!("{index}\n"))?;
    let token = acl_server.request("", "PUT", "/v1/acl/bootstrap", "")?;
    ensure!(token.status == 200, "{}", token.text());
    let token = token.json()?["SecretID"].as_str().unwrap_or_default().to_owned();
    let policies = acl_server.request(&token, "GET", "/v1/acl/policies", "")?;
    ensure!(policies.status == 200, "{}", policies.text());

    std::fs::write(&file, index.to_string())?;
    let rejected = acl_server.request("", "PUT", "/v1/acl/bootstrap", "")?;
    ensure!(
        rejected.status == 403,
        "the same reset index allowed a second bootstrap: {}",
        rejected.text()
    );
    Ok(())
}

/// Formats the decision, rule and rule source of a `/v1/acl/explain` response.
fn format_decision(response: &Value) -> String {
    let text = |field: &str| response[field].as_str().unwrap_or_default();
    format!("{} {} / {}", response["Allow"], text("Rule"), text("Source"))
}

#[test]
fn acl_explain_reports_decision_and_matching_rule() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul has no /v1/acl/explain endpoint");
    }
    let mut acl_server = AclServer::start()?;
    let rules = r#"key_prefix "a/" { policy = "write" } key "a/no" { policy = "deny" }"#;
    let (token, _) = acl_server.create_token("p", rules)?;
    let role =
        json!({"Name": "r", "Policies": [{"Name": "p"}], "ServiceIdentities": [{"ServiceName": "web"}]});
    acl_server.admin_request("PUT", "/v1/acl/role", &role)?;
    let created = acl_server.admin_request("PUT", "/v1/acl/token", &json!({"Roles": [{"Name": "r"}]}))?;
    let role_token = created["SecretID"].as_str().unwrap_or_default();
    let write = r#"true key_prefix "a/" { policy = "write" } / policy "p""#;
    let deny = r#"false key "a/no" { policy = "deny" } / policy "p""#;
    let web = r#"true service "web" { policy = "write" } / service identity "web" of role "r""#;
    let default_deny = r#"false  / default policy "deny""#;
    let write_by_role = format!(r#"{write} of role "r""#);

    for (token, query, expected) in [
        (&*token, "key=a/x&access=write", write),
        (&token, "key=a/no", deny),
        (&token, "key_prefix=a/&access=write", deny),
        (&token, "key_prefix=a/x&access=write", write),
        (&token, "key=other", default_deny),
        (&token, "operator&access=read", default_deny),
        (role_token, "key=a/x&access=list", &write_by_role),
        (role_token, "service=web&access=write", web),
        ("", "key=a/x", default_deny),
    ] {
        let response = acl_server.request(token, "GET", &format!("/v1/acl/explain?{query}"), "")?;
        ensure!(response.status == 200, "{query}: {}", response.text());
        let found = format_decision(&response.json()?);
        ensure!(found == expected, "{query}: {found}");
    }
    let all = acl_server.request(&token, "GET", "/v1/acl/explain", "")?.json()?;
    let count = all["Rules"].as_array().map(Vec::len);
    ensure!(all["DefaultPolicy"] == "deny" && count == Some(2), "{all}");
    Ok(())
}

#[test]
fn acl_explain_for_another_token_requires_acl_read() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul has no /v1/acl/explain endpoint");
    }
    let mut acl_server = AclServer::start()?;
    let (token, accessor) = acl_server.create_token("p", r#"key "a" { policy = "write" }"#)?;
    let other_target = format!("/v1/acl/explain?key=a&accessor={accessor}");
    let unknown = "11111111-2222-4333-8444-555555555555";
    let unknown_target = format!("/v1/acl/explain?key=a&accessor={unknown}");

    let found = acl_server.admin_request("GET", &other_target, &Value::Null)?;
    ensure!(
        found["Allow"] == true && found["AccessorID"] == *accessor && found["Policy"]["Name"] == "p",
        "{found}"
    );
    for (token, target, status) in [
        (&*token, &*other_target, 403),
        (MANAGEMENT_TOKEN, &unknown_target, 403),
        (unknown, "/v1/acl/explain?key=a", 403),
        (&token, "/v1/acl/explain?access=write", 400),
        (&token, "/v1/acl/explain?key=a&node=b", 400),
        (&token, "/v1/acl/explain?service=a&access=list", 400),
    ] {
        let response = acl_server.request(token, "GET", target, "")?;
        ensure!(response.status == status, "{target}: {}", response.text());
    }
    Ok(())
}

/// Returns a request path with query string, and a body, that are valid enough to reach the endpoint's ACL
/// check.
fn sample_request(path: &str, method: &str, session: &str, query: &str) -> (String, &'static str) {
    let id = "11111111-2222-4333-8444-555555555555";
    let id_paths = ["acl/binding-rule/", "acl/policy/", "acl/role/", "acl/token/"];
    let target = match path {
        "/v1/agent/maintenance" => format!("{path}?enable=false"),
        "/v1/agent/service/maintenance/" => format!("{path}web?enable=false"),
        "/v1/query/" => format!("{path}{query}"),
        "/v1/session/renew/" | "/v1/session/destroy/" => format!("{path}{session}"),
        "/v1/acl/explain" | "/v1/kv-watch" | "/v1/locks/ended" | "/v1/locks/times" => format!("{path}?key=a"),
        "/mod/v2/leader/" if method != "GET" => format!("{path}a?name=x"),
        _ if id_paths.iter().any(|suffix| path.ends_with(suffix)) => format!("{path}{id}"),
        _ if path.contains("/check/") && path.ends_with('/') => format!("{path}service:web"),
        _ if path.ends_with('/') => format!("{path}web"),
        _ => path.to_owned(),
    };
    let body = match (method, path) {
        ("GET" | "DELETE", _) => "",
        (_, "/v1/agent/service/register" | "/v1/acl/policy" | "/v1/acl/role") => r#"{"Name": "x"}"#,
        (_, "/v1/agent/check/register") => r#"{"Name": "x", "TTL": "10s"}"#,
        (_, "/v1/agent/check/update/") => r#"{"Status": "passing"}"#,
        (_, "/v1/catalog/register") => r#"{"Node": "x", "Address": "192.0.2.1"}"#,
        (_, "/v1/catalog/deregister") => r#"{"Node": "x"}"#,
        (_, "/v1/coordinate/update") => {
            r#"{"Node": "x", "Coord": {"Vec": [0, 0, 0, 0, 0, 0, 0, 0], "Error": 1.5, "Adjustment": 0, "Height": 0.0001}}"#
        }
        (_, "/v1/query") => r#"{"Name": "x", "Service": {"Service": "web"}}"#,
        (_, "/v1/txn") => r#"[{"KV": {"Verb": "set", "Key": "a", "Value": ""}}]"#,
        (_, "/v1/internal/acl/authorize") => r#"[{"Resource": "key", "Access": "read", "Segment": "a"}]"#,
        _ => "{}",
    };
    (target, body)
}

/// Returns the endpoint's entry for the table in `docs/operations/security.md`, based on its response to an
/// anonymous request.
fn required_permission(response: &Response) -> String {
    let text = response.text();
    let compact = text.split_whitespace().collect::<String>();
    match (response.status, text.split('\'').nth(1)) {
        (403 | 409, Some(permission)) => format!("`{permission}`"),
        (403, None) => "denied".to_owned(),
        (200 | 404, _)
            if !compact.contains(|c: char| c.is_ascii_digit() || c == '"')
                || has_only_empty_fields(&compact) =>
        {
            "filtered".to_owned()
        }
        (200, _) => "none".to_owned(),
        (status, _) => format!("{status} {text}"),
    }
}

/// Returns whether `text` is a JSON object in which every value is null or empty.
fn has_only_empty_fields(text: &str) -> bool {
    let value: Value = serde_json::from_str(text).unwrap_or_default();
    let is_empty = |value: &Value| value.is_null() || *value == json!({}) || *value == json!([]);
    value
        .as_object()
        .is_some_and(|fields| fields.values().all(is_empty))
}

/// `docs/operations/security.md` lists the permission that each endpoint requires. This test derives the table by
/// sending anonymous requests.
#[test]
fn required_permissions_match_security_docs() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("docs/operations/security.md describes Lictor, not Consul");
    }
    let mut acl_server = AclServer::start()?;
    acl_server.admin_request(
        "PUT",
        "/v1/agent/service/register",
        &json!({"Name": "web", "Check": {"TTL": "600s"}}),
    )?;
    for key in ["a", "web"] {
        acl_server.request(MANAGEMENT_TOKEN, "PUT", &format!("/v1/kv/{key}"), "1")?;
    }
    let session = acl_server.admin_request("PUT", "/v1/session/create", &json!({"TTL": "600s"}))?;
    let query = acl_server.admin_request(
        "POST",
        "/v1/query",
        &json!({"Name": "web", "Service": {"Service": "web"}}),
    )?;
    let id = |created: &Value| created["ID"].as_str().unwrap_or_default().to_owned();
    let (session, query) = (id(&session), id(&query));
    let endpoints = include_str!("../../docs/reference/compatibility.md");
    let endpoints = endpoints.lines().filter_map(|line| {
        let mut cells = line.strip_prefix("| `/")?.split('|');
        Some((
            format!("/{}", cells.next()?.trim().trim_end_matches('`')),
            cells.next()?.trim(),
        ))
    });
    let mut found = Vec::new();
    for (path, methods) in endpoints.filter(|(path, _)| path != "/v1/agent/leave") {
        for method in methods.split(", ") {
            let (target, body) = sample_request(&path, method, &session, &query);
            let response = acl_server.request("", method, &target, body)?;
            if matches!(response.status, 401 | 501) {
                // The endpoint is disabled or not implemented.
                continue;
            }
            found.push(format!(
                "| `{method} {path}` | {} |",
                required_permission(&response)
            ));
        }
    }
    let listed = include_str!("../../docs/operations/security.md");
    let listed: Vec<_> = listed.lines().filter(|line| line.starts_with("| `")).collect();

    ensure!(
        listed == found,
        "the table in docs/operations/security.md must be:\n{}",
        found.join("\n")
    );
    Ok(())
}

#[test]
fn accessor_id_is_case_preserving_and_case_insensitive() -> Result<()> {
    let mut acl_server = AclServer::start()?;
    let accessor = "00000000-ABCD-abcd-0000-000000000000";
    acl_server.admin_request("PUT", "/v1/acl/token", &json!({"AccessorID": accessor}))?;
    let target = format!("/v1/acl/token/{}", accessor.to_lowercase());

    ensure!(acl_server.admin_request("GET", &target, &Value::Null)?["AccessorID"] == accessor);
    ensure!(
        acl_server.admin_request("PUT", &format!("{target}/clone"), &json!({}))?["AccessorID"] != accessor
    );
    Ok(())
}

#[test]
fn cli_sets_agent_token_and_reads_expanded_token() -> Result<()> {
    let mut acl_server = AclServer::start()?;
    acl_server.create_token("app", r#"key "app" { policy = "write" }"#)?;
    acl_server.admin_request(
        "PUT",
        "/v1/acl/role",
        &json!({"Name": "ops", "Policies": [{"Name": "app"}]}),
    )?;
    let token = json!({"Roles": [{"Name": "ops"}], "ServiceIdentities": [{"ServiceName": "web"}]});
    let token = acl_server.admin_request("PUT", "/v1/acl/token", &token)?;
    let [id, secret] = ["AccessorID", "SecretID"].map(|field| token[field].as_str().unwrap_or_default());
    let (addr_flag, token_flag) = (
        format!("-http-addr={}", acl_server.server.http_addr()),
        format!("-token={MANAGEMENT_TOKEN}"),
    );

    lictor_tests::run_binary(&[
        "acl",
        "set-agent-token",
        &addr_flag,
        &token_flag,
        "default",
        secret,
    ])?;
    let read = lictor_tests::run_binary(&[
        "acl",
        "token",
        "read",
        &addr_flag,
        &token_flag,
        "-expanded",
        "-id",
        id,
    ])?;

    ensure!(acl_server.request("", "PUT", "/v1/kv/app", "1")?.is_true());
    let read = String::from_utf8(read.stdout)?;
    for part in [
        r#"key "app""#,
        r#"service "web""#,
        "Role Name: ops",
        "Default Policy: deny",
    ] {
        ensure!(read.contains(part), "{part}: {read}");
    }
    Ok(())
}

#[test]
fn status_endpoints_work_without_leader_when_acls_are_enabled() -> Result<()> {
    let server = Server::launch(ServerOptions {
        node_config: Some(lictor_tests::NodeConfig {
            bootstrap_expect: 3,
            ..lictor_tests::NodeConfig::standalone()?
        }),
        hcl: "acl { enabled = true }".to_owned(),
        ..ServerOptions::default()
    })?;

    let leader = wait_until("the server to respond", TIMEOUT, || {
        Ok(server.get("/v1/status/leader").ok())
    })?;

    ensure!(leader.json()? == "");
    for target in ["/v1/status/peers", "/v1/catalog/datacenters"] {
        ensure!(server.get(target)?.status == 200, "{target}");
    }
    Ok(())
}
