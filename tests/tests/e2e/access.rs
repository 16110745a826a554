//! ACL tokens, policies and their enforcement on every endpoint.

use std::time::Duration;

use anyhow::{Result, ensure};
use lictor_tests::{Client, Options, Response, Server, until};
use serde_json::{Value, json};

use crate::skip;

pub(crate) const MANAGEMENT: &str = "c0ffee00-1111-4222-8333-444444444444";
pub(crate) const LONG: Duration = Duration::from_secs(60);

/// A server with ACLs enabled and the default policy `deny`.
pub(crate) struct Guarded {
    pub(crate) server: Server,
    client: Client,
}

impl Guarded {
    pub(crate) fn start() -> Result<Self> {
        Self::with("")
    }

    /// Starts the server with extra HCL configuration.
    pub(crate) fn with(more: &str) -> Result<Self> {
        let hcl = format!(
            r#"acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{MANAGEMENT}" }} }} {more}"#
        );
        let server = Server::with(Options {
            hcl,
            token: MANAGEMENT.to_owned(),
            ..Options::default()
        })?;
        let mut guarded = Self {
            client: server.client(),
            server,
        };
        guarded.await_token(MANAGEMENT)?;
        Ok(guarded)
    }

    fn await_token(&mut self, token: &str) -> Result<()> {
        until("the token to be accepted", LONG, || {
            let answer = self
                .client
                .call("GET", "/v1/acl/token/self", &[("X-Consul-Token", token)], b"")?;
            Ok((answer.status == 200).then_some(()))
        })
    }

    pub(crate) fn restart(&mut self) -> Result<()> {
        self.server.crash_and_restart()?;
        self.client = self.server.client();
        self.await_token(MANAGEMENT)
    }

    pub(crate) fn call(&mut self, token: &str, method: &str, target: &str, body: &str) -> Result<Response> {
        let headers = [("X-Consul-Token", token)];
        self.client.call(
            method,
            target,
            &headers[..usize::from(!token.is_empty())],
            body.as_bytes(),
        )
    }

    pub(crate) fn manage(&mut self, method: &str, target: &str, body: &Value) -> Result<Value> {
        let answer = self.call(MANAGEMENT, method, target, &body.to_string())?;
        ensure!(
            answer.status == 200,
            "{method} {target}: {} {}",
            answer.status,
            answer.text()
        );
        if answer.body.is_empty() {
            return Ok(Value::Null);
        }
        answer.json()
    }

    /// Creates a token with the given policy rules. Returns its secret ID and accessor ID.
    pub(crate) fn token(&mut self, name: &str, rules: &str) -> Result<(String, String)> {
        self.manage("PUT", "/v1/acl/policy", &json!({"Name": name, "Rules": rules}))?;
        let token = self.manage("PUT", "/v1/acl/token", &json!({"Policies": [{"Name": name}]}))?;
        let text = |field: &str| token[field].as_str().unwrap_or_default().to_owned();
        Ok((text("SecretID"), text("AccessorID")))
    }
}

#[test]
fn a_token_may_do_what_its_policies_say_until_they_say_something_else() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("the conformance tests cover Consul's behaviour");
    }
    let mut guarded = Guarded::start()?;
    let (token, _) = guarded.token(
        "app",
        r#"key_prefix "app/" { policy = "write" } key "app/no" { policy = "deny" }"#,
    )?;

    ensure!(guarded.call(&token, "PUT", "/v1/kv/app/a", "1")?.is_true());
    ensure!(guarded.call(&token, "PUT", "/v1/kv/app/no", "1")?.status == 403);
    ensure!(guarded.call(&token, "PUT", "/v1/kv/other", "1")?.status == 403);
    ensure!(guarded.call("", "GET", "/v1/kv/app/a", "")?.status == 403);
    let policy = guarded.manage("GET", "/v1/acl/policy/name/app", &Value::Null)?;
    let rules = json!({"Name": "app", "Rules": r#"key_prefix "app/" { policy = "read" }"#});
    let target = format!("/v1/acl/policy/{}", policy["ID"].as_str().unwrap_or_default());
    guarded.manage("PUT", &target, &rules)?;

    ensure!(guarded.call(&token, "PUT", "/v1/kv/app/a", "2")?.status == 403);
    ensure!(guarded.call(&token, "GET", "/v1/kv/app/a", "")?.value()? == b"1");
    Ok(())
}

#[test]
fn a_query_that_waits_ends_when_its_token_is_deleted() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("the conformance tests cover Consul's behaviour");
    }
    let mut guarded = Guarded::start()?;
    let (token, accessor) = guarded.token("reader", r#"key_prefix "" { policy = "read" }"#)?;
    guarded.call(MANAGEMENT, "PUT", "/v1/kv/a", "1")?;
    let index = guarded.call(&token, "GET", "/v1/kv/a", "")?.index()?;
    let waits = guarded
        .server
        .watch(format!("/v1/kv/a?index={index}&wait=60s&token={token}"));
    guarded.server.await_waiting_queries(1)?;

    guarded.manage("DELETE", &format!("/v1/acl/token/{accessor}"), &Value::Null)?;
    guarded.call(MANAGEMENT, "PUT", "/v1/kv/a", "2")?;

    let answer = waits
        .join()
        .map_err(|_| anyhow::anyhow!("a watcher thread panicked"))??;
    ensure!(
        answer.status == 403 && answer.text() == "ACL not found",
        "{}",
        answer.text()
    );
    Ok(())
}

#[test]
fn nobody_takes_over_what_belongs_to_others() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul allows some of these requests");
    }
    let mut guarded = Guarded::start()?;
    let db = json!({"Name": "db", "ID": "db1", "Check": {"CheckID": "c-db", "TTL": "60s"}});
    guarded.manage("PUT", "/v1/agent/service/register", &db)?;
    guarded.manage(
        "PUT",
        "/v1/agent/service/register",
        &json!({"Name": "web", "ID": "web1"}),
    )?;
    let query = json!({"Name": "q", "Token": MANAGEMENT, "Service": {"Service": "db"}});
    guarded.manage("POST", "/v1/query", &query)?;
    let nodes = guarded.manage("GET", "/v1/catalog/nodes", &Value::Null)?;
    let (node, id) = (&nodes[0]["Node"], &nodes[0]["ID"]);
    let rules = r#"service "web" { policy = "write" } node "mine" { policy = "write" } query "q" { policy = "read" }"#;
    let (token, _) = guarded.token("web", rules)?;
    let check = json!({"CheckID": "c-db", "Name": "x", "ServiceID": "web1"});
    let of_web = json!({"Node": node, "CheckID": "c-db", "ServiceID": "web1"});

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
        ("/v1/txn", json!([{"Check": {"Verb": "delete", "Check": of_web}}])),
    ] {
        let answer = guarded.call(&token, "PUT", target, &body.to_string())?;
        ensure!(
            answer.text().contains("Permission denied"),
            "{target} {body}: {}",
            answer.text()
        );
    }
    let explained = guarded.call(&token, "GET", "/v1/query/q/explain", "")?;
    ensure!(
        explained.status == 200 && !explained.text().contains(MANAGEMENT),
        "{}",
        explained.text()
    );
    ensure!(guarded.call("", "GET", "/v1/query/q/explain", "")?.status == 403);
    Ok(())
}

#[test]
fn a_query_with_a_token_finds_what_that_one_sees() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul behaves the same way, but is not under test here");
    }
    let mut guarded = Guarded::start()?;
    guarded.manage(
        "PUT",
        "/v1/agent/service/register",
        &json!({"Name": "web", "ID": "web1"}),
    )?;
    for (name, token) in [("own", ""), ("open", MANAGEMENT)] {
        let query = json!({"Name": name, "Token": token, "Service": {"Service": "web"}});
        guarded.manage("POST", "/v1/query", &query)?;
        let found = guarded.call("", "GET", &format!("/v1/query/{name}/execute"), "")?;
        ensure!(
            found.text().contains("web1") == (name == "open"),
            "{name}: {}",
            found.text()
        );
    }
    Ok(())
}

#[test]
fn a_deleted_token_gets_no_lock_that_it_stood_in_line_for() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul has no lock queues");
    }
    let mut guarded = Guarded::start()?;
    let (token, accessor) = guarded.token("app", r#"key "a" { policy = "write" }"#)?;
    let sessions = [(); 2].map(|()| guarded.manage("PUT", "/v1/session/create", &json!({})));
    let [holds, waits] =
        sessions.map(|made| made.map(|made| made["ID"].as_str().unwrap_or_default().to_owned()));
    ensure!(
        guarded
            .call(MANAGEMENT, "PUT", &format!("/v1/kv/a?acquire={}", holds?), "")?
            .is_true()
    );
    let mut client = guarded.server.client().with_timeout(LONG);
    let target = format!("/v1/kv/a?acquire={}&queue&wait=50s&token={token}", waits?);
    let waiting = std::thread::spawn(move || client.put(&target, ""));
    until("the session to join the lock queue", LONG, || {
        let locks = guarded.manage("GET", "/v1/locks", &Value::Null)?;
        Ok((locks[0]["Waiting"] != json!([])).then_some(()))
    })?;

    guarded.manage("DELETE", &format!("/v1/acl/token/{accessor}"), &Value::Null)?;

    let answer = waiting
        .join()
        .map_err(|_| anyhow::anyhow!("a client thread panicked"))??;
    ensure!(answer.status == 403, "{} {}", answer.status, answer.text());
    Ok(())
}

#[test]
fn tokens_come_back_after_a_crash_and_with_a_snapshot() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("the conformance tests cover Consul's behaviour");
    }
    let mut guarded = Guarded::start()?;
    let (token, _) = guarded.token("app", r#"key "a" { policy = "write" }"#)?;
    let archive = guarded.call(MANAGEMENT, "GET", "/v1/snapshot", "")?;
    ensure!(archive.status == 200);

    guarded.restart()?;
    guarded.await_token(&token)?;
    let mut other = Guarded::start()?;
    let restored = other.client.call(
        "PUT",
        "/v1/snapshot",
        &[("X-Consul-Token", MANAGEMENT)],
        &archive.body,
    )?;

    ensure!(restored.status == 200, "{}", restored.text());
    other.await_token(&token)?;
    ensure!(other.call(&token, "PUT", "/v1/kv/a", "1")?.is_true());
    Ok(())
}

#[test]
fn a_file_allows_another_bootstrap_when_the_first_token_is_lost() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip(
            "Consul reads the reset file on the leader; Lictor reads it on the server that receives the \
         request",
        );
    }
    let mut guarded = Guarded::start()?;
    let refused = guarded.call("", "PUT", "/v1/acl/bootstrap", "")?;
    ensure!(refused.status == 403, "{}", refused.text());
    let text = refused.text();
    let index = text
        .split("(reset index: ")
        .nth(1)
        .and_then(|rest| rest.split(')').next());
    let index: u64 = index.unwrap_or_default().parse()?;

    let file = guarded.server.data_dir().join("acl-bootstrap-reset");
    for wrong in ["", "0", "x", &(index + 1).to_string()] {
        std::fs::write(&file, wrong)?;
        let refused = guarded.call("", "PUT", "/v1/acl/bootstrap", "")?;
        ensure!(
            refused.status == 403,
            "bootstrap should be rejected with the reset file {wrong:?}: {}",
            refused.text()
        );
    }
    std::fs::write(&file, format!("{index}\n"))?;
    let token = guarded.call("", "PUT", "/v1/acl/bootstrap", "")?;
    ensure!(token.status == 200, "{}", token.text());
    let token = token.json()?["SecretID"].as_str().unwrap_or_default().to_owned();
    let policies = guarded.call(&token, "GET", "/v1/acl/policies", "")?;
    ensure!(policies.status == 200, "{}", policies.text());

    std::fs::write(&file, index.to_string())?;
    let refused = guarded.call("", "PUT", "/v1/acl/bootstrap", "")?;
    ensure!(
        refused.status == 403,
        "the same reset index allowed a second bootstrap: {}",
        refused.text()
    );
    Ok(())
}

/// Formats the decision, rule and rule source of a `/v1/acl/explain` response.
fn told(answer: &Value) -> String {
    let text = |field: &str| answer[field].as_str().unwrap_or_default();
    format!("{} {} / {}", answer["Allow"], text("Rule"), text("Source"))
}

#[test]
fn a_token_is_told_what_it_may_do_and_by_which_rule() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul has no /v1/acl/explain endpoint");
    }
    let mut guarded = Guarded::start()?;
    let rules = r#"key_prefix "a/" { policy = "write" } key "a/no" { policy = "deny" }"#;
    let (token, _) = guarded.token("p", rules)?;
    let role =
        json!({"Name": "r", "Policies": [{"Name": "p"}], "ServiceIdentities": [{"ServiceName": "web"}]});
    guarded.manage("PUT", "/v1/acl/role", &role)?;
    let made = guarded.manage("PUT", "/v1/acl/token", &json!({"Roles": [{"Name": "r"}]}))?;
    let by_role = made["SecretID"].as_str().unwrap_or_default();
    let write = r#"true key_prefix "a/" { policy = "write" } / policy "p""#;
    let deny = r#"false key "a/no" { policy = "deny" } / policy "p""#;
    let web = r#"true service "web" { policy = "write" } / service identity "web" of role "r""#;
    let otherwise = r#"false  / default policy "deny""#;
    let write_by_role = format!(r#"{write} of role "r""#);

    for (token, question, expected) in [
        (&*token, "key=a/x&access=write", write),
        (&token, "key=a/no", deny),
        (&token, "key_prefix=a/&access=write", deny),
        (&token, "key_prefix=a/x&access=write", write),
        (&token, "key=other", otherwise),
        (&token, "operator&access=read", otherwise),
        (by_role, "key=a/x&access=list", &write_by_role),
        (by_role, "service=web&access=write", web),
        ("", "key=a/x", otherwise),
    ] {
        let answer = guarded.call(token, "GET", &format!("/v1/acl/explain?{question}"), "")?;
        ensure!(answer.status == 200, "{question}: {}", answer.text());
        let found = told(&answer.json()?);
        ensure!(found == expected, "{question}: {found}");
    }
    let all = guarded.call(&token, "GET", "/v1/acl/explain", "")?.json()?;
    let count = all["Rules"].as_array().map(Vec::len);
    ensure!(all["DefaultPolicy"] == "deny" && count == Some(2), "{all}");
    Ok(())
}

#[test]
fn what_others_may_do_is_told_to_those_who_may_see_tokens() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul has no /v1/acl/explain endpoint");
    }
    let mut guarded = Guarded::start()?;
    let (token, accessor) = guarded.token("p", r#"key "a" { policy = "write" }"#)?;
    let of_other = format!("/v1/acl/explain?key=a&accessor={accessor}");
    let unknown = "11111111-2222-4333-8444-555555555555";
    let of_unknown = format!("/v1/acl/explain?key=a&accessor={unknown}");

    let found = guarded.manage("GET", &of_other, &Value::Null)?;
    ensure!(
        found["Allow"] == true && found["AccessorID"] == *accessor && found["Policy"]["Name"] == "p",
        "{found}"
    );
    for (token, target, status) in [
        (&*token, &*of_other, 403),
        (MANAGEMENT, &of_unknown, 403),
        (unknown, "/v1/acl/explain?key=a", 403),
        (&token, "/v1/acl/explain?access=write", 400),
        (&token, "/v1/acl/explain?key=a&node=b", 400),
        (&token, "/v1/acl/explain?service=a&access=list", 400),
    ] {
        let answer = guarded.call(token, "GET", target, "")?;
        ensure!(answer.status == status, "{target}: {}", answer.text());
    }
    Ok(())
}

/// Returns a request target and body that are valid enough to reach the endpoint's ACL check.
fn asked(path: &str, method: &str, session: &str, query: &str) -> (String, &'static str) {
    let id = "11111111-2222-4333-8444-555555555555";
    let of_id = ["acl/binding-rule/", "acl/policy/", "acl/role/", "acl/token/"];
    let target = match path {
        "/v1/agent/maintenance" => format!("{path}?enable=false"),
        "/v1/agent/service/maintenance/" => format!("{path}web?enable=false"),
        "/v1/query/" => format!("{path}{query}"),
        "/v1/session/renew/" | "/v1/session/destroy/" => format!("{path}{session}"),
        "/v1/acl/explain" | "/v1/kv-watch" | "/v1/locks/times" => format!("{path}?key=a"),
        "/mod/v2/leader/" if method != "GET" => format!("{path}a?name=x"),
        _ if of_id.iter().any(|end| path.ends_with(end)) => format!("{path}{id}"),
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

/// Returns the endpoint's entry for the table in `docs/security.md`, based on its response to an anonymous
/// request.
fn taken(answer: &Response) -> String {
    let text = answer.text();
    let shown = text.split_whitespace().collect::<String>();
    match (answer.status, text.split('\'').nth(1)) {
        (403 | 409, Some(permission)) => format!("`{permission}`"),
        (403, None) => "refused".to_owned(),
        (200 | 404, _) if !shown.contains(|c: char| c.is_ascii_digit() || c == '"') || is_hollow(&shown) => {
            "shows what may be seen".to_owned()
        }
        (200, _) => "open".to_owned(),
        (status, _) => format!("{status} {text}"),
    }
}

/// Returns whether `text` is a JSON object in which every value is null or empty.
fn is_hollow(text: &str) -> bool {
    let value: Value = serde_json::from_str(text).unwrap_or_default();
    let is_empty = |value: &Value| value.is_null() || *value == json!({}) || *value == json!([]);
    value
        .as_object()
        .is_some_and(|fields| fields.values().all(is_empty))
}

/// `docs/security.md` lists the permission that each endpoint requires. This test derives the table by
/// sending anonymous requests.
#[test]
fn every_endpoint_takes_what_the_page_on_security_says() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("docs/security.md describes Lictor, not Consul");
    }
    let mut guarded = Guarded::start()?;
    guarded.manage(
        "PUT",
        "/v1/agent/service/register",
        &json!({"Name": "web", "Check": {"TTL": "600s"}}),
    )?;
    for key in ["a", "web"] {
        guarded.call(MANAGEMENT, "PUT", &format!("/v1/kv/{key}"), "1")?;
    }
    let session = guarded.manage("PUT", "/v1/session/create", &json!({"TTL": "600s"}))?;
    let query = guarded.manage(
        "POST",
        "/v1/query",
        &json!({"Name": "web", "Service": {"Service": "web"}}),
    )?;
    let id = |made: &Value| made["ID"].as_str().unwrap_or_default().to_owned();
    let (session, query) = (id(&session), id(&query));
    let endpoints = include_str!("../../../docs/compatibility.md");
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
            let (target, body) = asked(&path, method, &session, &query);
            let answer = guarded.call("", method, &target, body)?;
            if matches!(answer.status, 401 | 501) {
                // The endpoint is disabled or not implemented.
                continue;
            }
            found.push(format!("| `{method} {path}` | {} |", taken(&answer)));
        }
    }
    let listed = include_str!("../../../docs/security.md");
    let listed: Vec<_> = listed.lines().filter(|line| line.starts_with("| `")).collect();

    ensure!(
        listed == found,
        "the table in docs/security.md must be:\n{}",
        found.join("\n")
    );
    Ok(())
}

#[test]
fn an_accessor_is_shown_as_it_was_written_and_found_in_either_case() -> Result<()> {
    let mut guarded = Guarded::start()?;
    let accessor = "00000000-ABCD-abcd-0000-000000000000";
    guarded.manage("PUT", "/v1/acl/token", &json!({"AccessorID": accessor}))?;
    let target = format!("/v1/acl/token/{}", accessor.to_lowercase());

    ensure!(guarded.manage("GET", &target, &Value::Null)?["AccessorID"] == accessor);
    ensure!(guarded.manage("PUT", &format!("{target}/clone"), &json!({}))?["AccessorID"] != accessor);
    Ok(())
}

#[test]
fn an_agent_is_given_a_token_whose_rules_can_be_read_in_one_place() -> Result<()> {
    let mut guarded = Guarded::start()?;
    guarded.token("app", r#"key "app" { policy = "write" }"#)?;
    guarded.manage(
        "PUT",
        "/v1/acl/role",
        &json!({"Name": "ops", "Policies": [{"Name": "app"}]}),
    )?;
    let token = json!({"Roles": [{"Name": "ops"}], "ServiceIdentities": [{"ServiceName": "web"}]});
    let token = guarded.manage("PUT", "/v1/acl/token", &token)?;
    let [id, secret] = ["AccessorID", "SecretID"].map(|field| token[field].as_str().unwrap_or_default());
    let (at, by) = (
        format!("-http-addr={}", guarded.server.http()),
        format!("-token={MANAGEMENT}"),
    );

    lictor_tests::run(&["acl", "set-agent-token", &at, &by, "default", secret])?;
    let read = lictor_tests::run(&["acl", "token", "read", &at, &by, "-expanded", "-id", id])?;

    ensure!(guarded.call("", "PUT", "/v1/kv/app", "1")?.is_true());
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
fn a_server_says_that_nobody_leads_under_access_control_too() -> Result<()> {
    let server = Server::launch(Options {
        seat: Some(lictor_tests::Seat {
            expect: 3,
            ..lictor_tests::Seat::alone()?
        }),
        hcl: "acl { enabled = true }".to_owned(),
        ..Options::default()
    })?;

    let leader = until("the server to respond", LONG, || {
        Ok(server.get("/v1/status/leader").ok())
    })?;

    ensure!(leader.json()? == "");
    for target in ["/v1/status/peers", "/v1/catalog/datacenters"] {
        ensure!(server.get(target)?.status == 200, "{target}");
    }
    Ok(())
}
