//! ACL enforcement is the same on every endpoint that reaches the same data. No endpoint reveals data that a
//! token may not read, or changes data that it may not write.

use std::io::{Read as _, Write as _};

use anyhow::{Result, ensure};
use lictor_tests::{Response, skip};
use serde_json::{Value, json};

use crate::acl::{AclServer, MANAGEMENT_TOKEN};

/// Substring of every name and value that the restricted token may not read.
const SECRET: &str = "secret";
/// Base64 encoding of `SECRET`, as it appears in KV values.
const SECRET_BASE64: &str = "c2VjcmV0";
/// Policy that allows only names starting with `open`.
const RULES: &str = r#"
    key_prefix "open" { policy = "write" } service_prefix "open" { policy = "write" } node_prefix "open" { policy = "write" }
    session_prefix "open" { policy = "write" } event_prefix "open" { policy = "write" } query_prefix "open" { policy = "write" }"#;

/// A server with an `open` and a `secret` object of every kind, and a token that may access only the open
/// ones.
struct AclFixture {
    acl_server: AclServer,
    token: String,
    /// ID of a session on the node named `secret`. The session holds the lock on the key `secret/lock`.
    session: String,
    /// ID of the prepared query that the restricted token may not read.
    query: String,
}

impl AclFixture {
    fn build() -> Result<Self> {
        let mut acl_server = AclServer::start()?;
        let id = |created: &Value| created["ID"].as_str().unwrap_or_default().to_owned();
        let mut ids = Vec::new();
        for name in ["open", SECRET] {
            for key in ["", "/1", "/2/x"] {
                acl_server.request(MANAGEMENT_TOKEN, "PUT", &format!("/v1/kv/{name}{key}"), name)?;
            }
            let check = json!({"CheckID": format!("{name}-check"), "Name": name, "Status": "passing", "ServiceID": name, "Output": name});
            let node = json!({
                "Node": name, "Address": "192.0.2.1", "NodeMeta": {"of": name}, "Service": {"Service": name, "Tags": [name]}, "Check": check
            });
            acl_server.admin_request("PUT", "/v1/catalog/register", &node)?;
            let service = json!({"Name": format!("{name}-here"), "Check": {"TTL": "600s", "Notes": name}});
            acl_server.admin_request("PUT", "/v1/agent/service/register", &service)?;
            let session = json!({"Node": name, "Name": name, "NodeChecks": []});
            let session = id(&acl_server.admin_request("PUT", "/v1/session/create", &session)?);
            let lock = format!("/v1/kv/{name}/lock?acquire={session}");
            ensure!(
                acl_server
                    .request(MANAGEMENT_TOKEN, "PUT", &lock, name)?
                    .is_true()
            );
            let query = json!({"Name": name, "Service": {"Service": name}});
            let query = id(&acl_server.admin_request("POST", "/v1/query", &query)?);
            acl_server.request(MANAGEMENT_TOKEN, "PUT", &format!("/v1/event/fire/{name}"), name)?;
            for module in ["lock", "leader"] {
                let target = format!("/mod/v2/{module}/{name}?ttl=600");
                let entered = acl_server.request(
                    MANAGEMENT_TOKEN,
                    "POST",
                    &target,
                    &format!("value={name}&name={name}"),
                )?;
                ensure!(
                    entered.status < 300 || module == "leader",
                    "{target}: {}",
                    entered.text()
                );
            }
            let role = json!({"Name": name, "ServiceIdentities": [{"ServiceName": name}]});
            acl_server.admin_request("PUT", "/v1/acl/role", &role)?;
            ids = vec![session, query];
        }
        // Also register a service that the restricted token may read, on the node that it may not read.
        let open_on_secret_node = json!({"Node": SECRET, "Address": "192.0.2.1", "Service": {"Service": "open", "Meta": {"of": SECRET}}});
        acl_server.admin_request("PUT", "/v1/catalog/register", &open_on_secret_node)?;
        let (token, _) = acl_server.create_token("of-the-guest", RULES)?;
        let query = ids.pop().unwrap_or_default();
        let session = ids.pop().unwrap_or_default();
        Ok(Self {
            acl_server,
            token,
            session,
            query,
        })
    }
}

/// Returns whether the response to `target` contains secret data in its body or headers.
fn reveals_secret(target: &str, response: &Response) -> bool {
    let headers = response
        .headers
        .iter()
        .map(|(name, value)| format!("{name}: {value}\n"));
    let mut text = headers.chain([response.text()]).collect::<String>();
    if target.ends_with("/execute") {
        // As in Consul, any client that knows a prepared query's name or ID can execute it and learn its
        // service name. ACLs filter only the resulting nodes, so check only those.
        text = response.json().map_or(text, |found| found["Nodes"].to_string());
    }
    text.contains(SECRET) || text.contains(SECRET_BASE64)
}

/// Returns every GET path in `docs/reference/compatibility.md`, with sample suffixes for paths that take a name or ID.
fn paths(fixture: &AclFixture) -> Vec<String> {
    let endpoints = include_str!("../../docs/reference/compatibility.md");
    let mut paths = Vec::new();
    for line in endpoints.lines() {
        let mut cells = line
            .strip_prefix("| `/")
            .into_iter()
            .flat_map(|line| line.split('|'));
        let (Some(path), Some(methods)) = (cells.next(), cells.next()) else {
            continue;
        };
        let path = format!("/{}", path.trim().trim_end_matches('`'));
        // Skip the monitor endpoint, which streams forever.
        if !methods.contains("GET") || path == "/v1/agent/monitor" {
            continue;
        }
        if path.ends_with('/') {
            let suffixes = [
                SECRET,
                "open",
                "secret/1",
                "secret-here",
                "any",
                "open/execute",
                "secret/execute",
                "secret/explain",
            ];
            paths.extend(suffixes.iter().map(|suffix| format!("{path}{suffix}")));
            paths.extend([&fixture.session, &fixture.query].map(|id| format!("{path}{id}")));
        }
        paths.push(path);
    }
    paths
}

/// Additional read requests to check for leaks. Their query parameters select other response formats for
/// keys, locks and lists.
const PARAMETERIZED_READS: [&str; 27] = [
    "/v1/kv/secret?raw",
    "/v1/kv/secret?explain",
    "/v1/kv/secret?novalue",
    "/v1/kv/?recurse",
    "/v1/kv/?recurse&explain",
    "/v1/kv/?recurse&novalue",
    "/v1/kv/?recurse&reverse",
    "/v1/kv/?recurse&limit=6",
    "/v1/kv/?recurse&limit=2&reverse",
    "/v1/kv/?recurse&match=**",
    "/v1/kv/?recurse&match=s**&limit=1",
    "/v1/kv/?recurse&changed&index=2&wait=1ms",
    "/v1/kv/?recurse&changed&index=1&wait=1ms",
    "/v1/kv/?keys",
    "/v1/kv/?keys&separator=/",
    "/v1/kv/?keys&separator=/&limit=2&reverse",
    "/v1/kv/s?keys&separator=e",
    "/v1/kv/?keys&match=*&limit=3",
    "/v1/kv-watch?prefix=",
    "/v1/kv-watch?prefix=&changed&index=2&wait=1ms",
    "/v1/kv-watch?key=secret&key=open",
    "/v1/locks/ended?key=secret",
    "/v1/locks/times?key=secret&fair-lock=secret&fair-lock=open",
    "/v1/event/list?name=secret",
    "/v1/catalog/services?filter=ServiceName+!=+x",
    "/v1/health/state/any?filter=Node+==+secret",
    "/v1/agent/services?filter=Service+matches+s",
];

const TXN_READS: [&str; 5] = [
    r#"[{"KV": {"Verb": "get", "Key": "secret"}}]"#,
    r#"[{"KV": {"Verb": "get-tree", "Key": ""}}]"#,
    r#"[{"KV": {"Verb": "get-or-empty", "Key": "secret/1"}}, {"KV": {"Verb": "set", "Key": "open/3", "Value": ""}}]"#,
    r#"[{"Node": {"Verb": "get", "Node": {"Node": "secret"}}}, {"Check": {"Verb": "get", "Check": {"Node": "secret", "CheckID": "secret-check"}}}]"#,
    r#"[{"Service": {"Verb": "get", "Node": "secret", "Service": {"ID": "secret"}}}]"#,
];

#[test]
fn no_endpoint_reveals_unreadable_data() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("some of the tested endpoints are specific to Lictor");
    }
    let mut fixture = AclFixture::build()?;
    let token = fixture.token.clone();
    let paths = paths(&fixture)
        .into_iter()
        .chain(PARAMETERIZED_READS.map(str::to_owned));
    let reads = paths.map(|target| ("GET", target, ""));
    let reads = reads.chain(TXN_READS.map(|body| ("PUT", "/v1/txn".to_owned(), body)));
    let (mut revealing, mut leaks) = (0, Vec::new());
    for (method, target, body) in reads {
        // Count the requests that reveal a secret to the management token, to prove that the test is not
        // vacuous.
        let privileged = fixture
            .acl_server
            .request(MANAGEMENT_TOKEN, method, &target, body)?;
        revealing += usize::from(privileged.status == 200 && reveals_secret(&target, &privileged));
        for token in [&*token, ""] {
            let response = fixture.acl_server.request(token, method, &target, body)?;
            // Check only successful responses for leaks, because an error message repeats the secret name
            // that the request itself supplied.
            if response.status == 200 && reveals_secret(&target, &response) {
                leaks.push(format!("{method} {target} {body}: {}", response.text()));
            }
        }
    }

    ensure!(leaks.is_empty(), "{}", leaks.join("\n"));
    ensure!(
        revealing > 60,
        "only {revealing} requests return secret data to the management token"
    );
    Ok(())
}

/// Endpoints that return 403 for a hidden object and 404 for a missing one, as in Consul.
const REVEALS_EXISTENCE: [&str; 3] = ["/v1/agent/health/service/id/", "/v1/agent/service/", "/v1/query/"];

#[test]
fn hidden_objects_are_indistinguishable_from_missing_ones() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("some of the tested endpoints are specific to Lictor");
    }
    let mut fixture = AclFixture::build()?;
    let token = fixture.token.clone();
    let mut differences = Vec::new();
    let must_hide_existence = |path: &String| {
        path.contains(SECRET) && !REVEALS_EXISTENCE.iter().any(|prefix| path.starts_with(prefix))
    };
    for target in paths(&fixture).iter().filter(|path| must_hide_existence(path)) {
        let response = fixture.acl_server.request(&token, "GET", target, "")?;
        let missing = fixture
            .acl_server
            .request(&token, "GET", &target.replace(SECRET, "nobody"), "")?;
        let (found, expected) = (response.text(), missing.text().replace("nobody", SECRET));
        if (response.status, &found) != (missing.status, &expected) {
            differences.push(format!(
                "{target}: got {} {found}\nbut a missing object gives {} {expected}",
                response.status, missing.status
            ));
        }
    }

    ensure!(differences.is_empty(), "{}", differences.join("\n"));
    Ok(())
}

#[test]
fn event_stream_is_filtered_like_a_list() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul has no server-sent event streams");
    }
    let mut fixture = AclFixture::build()?;
    for target in [
        "/v1/kv/?recurse",
        "/v1/kv/?recurse&changed",
        "/v1/kv/?keys",
        "/v1/kv-watch?prefix=&changed",
        "/v1/locks",
    ] {
        let mut stream = fixture.acl_server.server.client().connect()?;
        let head = format!(
            "GET {target} HTTP/1.1\r\nHost: localhost\r\nAccept: text/event-stream\r\nX-Consul-Token: {}\r\n\r\n",
            fixture.token
        );
        stream.write_all(head.as_bytes())?;
        let mut text = String::new();
        let mut read_until = |expected: &str| {
            let mut chunk = [0; 4096];
            while !text.contains(expected) {
                let count = stream.read(&mut chunk)?;
                ensure!(count > 0, "the event stream of {target} closed after: {text}");
                text.push_str(&String::from_utf8_lossy(&chunk[..count]));
            }
            Ok(text.contains(SECRET) || text.contains(SECRET_BASE64))
        };
        ensure!(
            !read_until("\nid")?,
            "the first event of {target} reveals secret data"
        );

        let session =
            fixture
                .acl_server
                .admin_request("PUT", "/v1/session/create", &json!({"LockDelay": "0s"}))?;
        let session = session["ID"].as_str().unwrap_or_default();
        let last = format!("open/{session}");
        for (key, value) in [(&format!("secret/{session}"), SECRET), (&last, "open")] {
            let target = format!("/v1/kv/{key}?acquire={session}");
            ensure!(
                fixture
                    .acl_server
                    .request(MANAGEMENT_TOKEN, "PUT", &target, value)?
                    .is_true()
            );
        }

        ensure!(
            !read_until(&last)?,
            "an update event of {target} reveals secret data"
        );
    }
    Ok(())
}

/// Writes that the restricted token must be denied. The placeholder `OWN` stands for the token's own session,
/// `HELD` for the session that it may not access, and `QUERY` for the prepared query that it may not access.
const WRITES: [(&str, &str, &str); 29] = [
    ("PUT", "/v1/kv/secret", "x"),
    ("PUT", "/v1/kv/secret?cas=0", "x"),
    ("PUT", "/v1/kv/secret?ttl=1s", "x"),
    ("PUT", "/v1/kv/secret?acquire=OWN", "x"),
    ("PUT", "/v1/kv/secret/lock?acquire=OWN&queue&wait=1s", "x"),
    ("PUT", "/v1/kv/secret/lock?release=HELD", "x"),
    ("DELETE", "/v1/kv/secret", ""),
    ("DELETE", "/v1/kv/?recurse", ""),
    ("DELETE", "/v1/kv/secret/?recurse", ""),
    (
        "PUT",
        "/v1/txn",
        r#"[{"KV": {"Verb": "set", "Key": "secret", "Value": ""}}]"#,
    ),
    (
        "PUT",
        "/v1/txn",
        r#"[{"KV": {"Verb": "cas", "Key": "secret", "Value": "", "Index": 1}}]"#,
    ),
    (
        "PUT",
        "/v1/txn",
        r#"[{"KV": {"Verb": "lock", "Key": "secret", "Value": "", "Session": "OWN"}}]"#,
    ),
    (
        "PUT",
        "/v1/txn",
        r#"[{"KV": {"Verb": "unlock", "Key": "secret/lock", "Value": "", "Session": "HELD"}}]"#,
    ),
    (
        "PUT",
        "/v1/txn",
        r#"[{"KV": {"Verb": "delete", "Key": "secret"}}]"#,
    ),
    (
        "PUT",
        "/v1/txn",
        r#"[{"KV": {"Verb": "delete-tree", "Key": ""}}]"#,
    ),
    ("PUT", "/v1/session/destroy/HELD", ""),
    (
        "PUT",
        "/v1/session/create",
        r#"{"Node": "secret", "NodeChecks": []}"#,
    ),
    ("DELETE", "/mod/v2/lock/secret?value=secret", ""),
    ("PUT", "/mod/v2/lock/secret?value=secret&ttl=1", ""),
    ("POST", "/mod/v2/lock/secret?value=x&timeout=0&ttl=1", ""),
    ("DELETE", "/mod/v2/leader/secret?name=secret", ""),
    ("PUT", "/mod/v2/leader/secret?name=x&ttl=1&timeout=0", ""),
    (
        "PUT",
        "/v1/catalog/register",
        r#"{"Node": "secret", "Address": "192.0.2.9", "Service": {"Service": "open"}}"#,
    ),
    ("PUT", "/v1/catalog/deregister", r#"{"Node": "secret"}"#),
    ("PUT", "/v1/agent/service/deregister/secret-here", ""),
    ("PUT", "/v1/agent/check/fail/service:secret-here", ""),
    ("DELETE", "/v1/query/QUERY", ""),
    ("PUT", "/v1/acl/token", "{}"),
    ("PUT", "/v1/acl/role", r#"{"Name": "x"}"#),
];

/// Reads all state that the requests in `WRITES` could change.
fn state(acl_server: &mut AclServer) -> Result<Vec<Value>> {
    let targets = [
        "/v1/kv/?recurse",
        "/v1/fair-locks",
        "/v1/session/list",
        "/v1/catalog/nodes",
        "/v1/health/state/any",
        "/v1/agent/services",
        "/v1/query",
        "/v1/acl/roles",
        "/v1/acl/tokens",
    ];
    let all = targets.map(|target| acl_server.admin_request("GET", target, &Value::Null));
    all.into_iter().collect()
}

#[test]
fn no_endpoint_modifies_unwritable_data() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("some of the tested endpoints are specific to Lictor");
    }
    let AclFixture {
        mut acl_server,
        token,
        session,
        query,
    } = AclFixture::build()?;
    let own = r#"{"Node": "open", "NodeChecks": []}"#;
    let own = acl_server
        .request(&token, "PUT", "/v1/session/create", own)?
        .json()?;
    let own = own["ID"].as_str().unwrap_or_default();
    let substitute = |text: &str| {
        text.replace("OWN", own)
            .replace("HELD", &session)
            .replace("QUERY", &query)
    };
    let before = state(&mut acl_server)?;
    let snapshot = acl_server.request(MANAGEMENT_TOKEN, "GET", "/v1/snapshot", "")?;

    for (method, target, body) in WRITES {
        let response = acl_server.request(&token, method, &substitute(target), &substitute(body))?;
        let is_denied = matches!(response.status, 403 | 409) && response.text().contains("Permission denied");
        ensure!(
            is_denied,
            "{method} {target} {body}: {} {}",
            response.status,
            response.text()
        );
    }
    let headers = [("X-Consul-Token", &*token)];
    let restored = acl_server
        .server
        .client()
        .request("PUT", "/v1/snapshot", &headers, &snapshot.body)?;

    ensure!(
        snapshot.status == 200 && restored.status == 403,
        "{}",
        restored.text()
    );
    for (before, after) in before.iter().zip(&state(&mut acl_server)?) {
        ensure!(
            before == after,
            "a denied write changed the state from\n{before}\nto\n{after}"
        );
    }
    Ok(())
}

/// The pagination cursor (`X-Lictor-Next`) must not reveal a key that the token may not read. The cursor is a
/// key name, returned when a `?match` request stops after scanning 100,000 keys.
#[test]
fn recursive_delete_requires_permission_on_every_key_under_the_prefix() -> Result<()> {
    let mut acl_server = AclServer::start()?;
    let rules = r#"key_prefix "app/" { policy = "write" } key "app/secret" { policy = "deny" }"#;
    let (token, _) = acl_server.create_token("app", rules)?;
    acl_server.request(MANAGEMENT_TOKEN, "PUT", "/v1/kv/app/secret", "1")?;
    let txn = r#"[{"KV": {"Verb": "delete-tree", "Key": "app/"}}]"#;

    for (method, target, body) in [("DELETE", "/v1/kv/app/?recurse", ""), ("PUT", "/v1/txn", txn)] {
        let text = acl_server.request(&token, method, target, body)?.text();
        ensure!(text.contains("Permission denied"), "{target}: {text}");
    }

    let kept = acl_server.request(MANAGEMENT_TOKEN, "GET", "/v1/kv/app/secret", "")?;
    ensure!(kept.status == 200, "the denied key was deleted");
    let allowed = acl_server.request(&token, "DELETE", "/v1/kv/app/other/?recurse", "")?;
    ensure!(allowed.is_true(), "{}", allowed.text());
    Ok(())
}

#[test]
fn pagination_cursor_does_not_reveal_hidden_keys() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul has no pagination");
    }
    let mut acl_server = AclServer::start()?;
    let (token, _) = acl_server.create_token("of-the-guest", RULES)?;
    let rows: Vec<_> = (0..100_001)
        .map(|number| format!(r#"{{"KV":{{"Verb":"set","Key":"secret/{number}"}}}}"#))
        .collect();
    for rows in rows.chunks(128) {
        let written = acl_server.request(
            MANAGEMENT_TOKEN,
            "PUT",
            "/v1/txn",
            &format!("[{}]", rows.join(",")),
        )?;
        ensure!(written.status == 200, "{}", written.text());
    }

    for (token, has_cursor) in [(MANAGEMENT_TOKEN, true), (&token, false)] {
        for form in ["keys", "recurse", "count&recurse"] {
            let response = acl_server.request(token, "GET", &format!("/v1/kv/?{form}&match=x"), "")?;
            let next = response.header("X-Lictor-Next");
            ensure!(next.is_some() == has_cursor, "{form}: {next:?}");
        }
    }
    Ok(())
}
