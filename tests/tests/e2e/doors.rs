//! ACL enforcement is the same on every endpoint that reaches the same data. No endpoint reveals data that a
//! token may not read, or changes data that it may not write.

use std::io::{Read as _, Write as _};

use anyhow::{Result, ensure};
use lictor_tests::Response;
use serde_json::{Value, json};

use crate::access::{Guarded, MANAGEMENT};
use crate::skip;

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
struct House {
    guarded: Guarded,
    token: String,
    /// A session on the secret node. It holds `secret/lock`.
    session: String,
    /// ID of the secret prepared query.
    query: String,
}

impl House {
    fn build() -> Result<Self> {
        let mut guarded = Guarded::start()?;
        let id = |made: &Value| made["ID"].as_str().unwrap_or_default().to_owned();
        let mut ids = Vec::new();
        for name in ["open", SECRET] {
            for key in ["", "/1", "/2/x"] {
                guarded.call(MANAGEMENT, "PUT", &format!("/v1/kv/{name}{key}"), name)?;
            }
            let check = json!({"CheckID": format!("{name}-check"), "Name": name, "Status": "passing", "ServiceID": name, "Output": name});
            let node = json!({
                "Node": name, "Address": "192.0.2.1", "NodeMeta": {"of": name}, "Service": {"Service": name, "Tags": [name]}, "Check": check
            });
            guarded.manage("PUT", "/v1/catalog/register", &node)?;
            let service = json!({"Name": format!("{name}-here"), "Check": {"TTL": "600s", "Notes": name}});
            guarded.manage("PUT", "/v1/agent/service/register", &service)?;
            let session = json!({"Node": name, "Name": name, "NodeChecks": []});
            let session = id(&guarded.manage("PUT", "/v1/session/create", &session)?);
            let lock = format!("/v1/kv/{name}/lock?acquire={session}");
            ensure!(guarded.call(MANAGEMENT, "PUT", &lock, name)?.is_true());
            let query = json!({"Name": name, "Service": {"Service": name}});
            let query = id(&guarded.manage("POST", "/v1/query", &query)?);
            guarded.call(MANAGEMENT, "PUT", &format!("/v1/event/fire/{name}"), name)?;
            for module in ["lock", "leader"] {
                let target = format!("/mod/v2/{module}/{name}?ttl=600");
                let entered =
                    guarded.call(MANAGEMENT, "POST", &target, &format!("value={name}&name={name}"))?;
                ensure!(
                    entered.status < 300 || module == "leader",
                    "{target}: {}",
                    entered.text()
                );
            }
            let role = json!({"Name": name, "ServiceIdentities": [{"ServiceName": name}]});
            guarded.manage("PUT", "/v1/acl/role", &role)?;
            ids = vec![session, query];
        }
        // Also register an open service on the secret node.
        let there = json!({"Node": SECRET, "Address": "192.0.2.1", "Service": {"Service": "open", "Meta": {"of": SECRET}}});
        guarded.manage("PUT", "/v1/catalog/register", &there)?;
        let (token, _) = guarded.token("of-the-guest", RULES)?;
        let query = ids.pop().unwrap_or_default();
        let session = ids.pop().unwrap_or_default();
        Ok(Self {
            guarded,
            token,
            session,
            query,
        })
    }
}

/// Returns whether the response to `target` contains secret data in its body or headers.
fn tells(target: &str, answer: &Response) -> bool {
    let headers = answer
        .headers
        .iter()
        .map(|(name, value)| format!("{name}: {value}\n"));
    let mut text = headers.chain([answer.text()]).collect::<String>();
    if target.ends_with("/execute") {
        // As in Consul, any client that knows a query can execute it and learn its service name. Only the
        // resulting nodes are filtered.
        text = answer.json().map_or(text, |found| found["Nodes"].to_string());
    }
    text.contains(SECRET) || text.contains(SECRET_BASE64)
}

/// Returns every GET path in `docs/compatibility.md`, with sample suffixes for paths that take a name or ID.
fn paths(house: &House) -> Vec<String> {
    let endpoints = include_str!("../../../docs/compatibility.md");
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
            let ends = [
                SECRET,
                "open",
                "secret/1",
                "secret-here",
                "any",
                "open/execute",
                "secret/execute",
                "secret/explain",
            ];
            paths.extend(ends.iter().map(|end| format!("{path}{end}")));
            paths.extend([&house.session, &house.query].map(|id| format!("{path}{id}")));
        }
        paths.push(path);
    }
    paths
}

/// Reads whose query parameters select other forms of keys, locks and lists.
const OF_KEYS: [&str; 27] = [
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
    "/v1/kv/?recurse&changed&index=2",
    "/v1/kv/?recurse&changed&index=1",
    "/v1/kv/?export",
    "/v1/kv/?keys",
    "/v1/kv/?keys&separator=/",
    "/v1/kv/?keys&separator=/&limit=2&reverse",
    "/v1/kv/s?keys&separator=e",
    "/v1/kv/?keys&match=*&limit=3",
    "/v1/kv-watch?prefix=",
    "/v1/kv-watch?prefix=&changed&index=2",
    "/v1/kv-watch?key=secret&key=open",
    "/v1/locks/times?key=secret&fair-lock=secret&fair-lock=open",
    "/v1/event/list?name=secret",
    "/v1/catalog/services?filter=ServiceName+!=+x",
    "/v1/health/state/any?filter=Node+==+secret",
    "/v1/agent/services?filter=Service+matches+s",
];

const READS: [&str; 5] = [
    r#"[{"KV": {"Verb": "get", "Key": "secret"}}]"#,
    r#"[{"KV": {"Verb": "get-tree", "Key": ""}}]"#,
    r#"[{"KV": {"Verb": "get-or-empty", "Key": "secret/1"}}, {"KV": {"Verb": "set", "Key": "open/3", "Value": ""}}]"#,
    r#"[{"Node": {"Verb": "get", "Node": {"Node": "secret"}}}, {"Check": {"Verb": "get", "Check": {"Node": "secret", "CheckID": "secret-check"}}}]"#,
    r#"[{"Service": {"Verb": "get", "Node": "secret", "Service": {"ID": "secret"}}}]"#,
];

#[test]
fn what_a_token_may_not_see_is_shown_nowhere() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("some of the tested endpoints are specific to Lictor");
    }
    let mut house = House::build()?;
    let token = house.token.clone();
    let paths = paths(&house).into_iter().chain(OF_KEYS.map(str::to_owned));
    let reads = paths.map(|target| ("GET", target, ""));
    let reads = reads.chain(READS.map(|body| ("PUT", "/v1/txn".to_owned(), body)));
    let (mut shown, mut wide) = (0, Vec::new());
    for (method, target, body) in reads {
        // Count the requests that reveal a secret to the management token, to prove that the test is not
        // vacuous.
        let known = house.guarded.call(MANAGEMENT, method, &target, body)?;
        shown += usize::from(known.status == 200 && tells(&target, &known));
        for token in [&*token, ""] {
            let answer = house.guarded.call(token, method, &target, body)?;
            // Check only successful responses, because an error repeats the requested name.
            if answer.status == 200 && tells(&target, &answer) {
                wide.push(format!("{method} {target} {body}: {}", answer.text()));
            }
        }
    }

    ensure!(wide.is_empty(), "{}", wide.join("\n"));
    ensure!(
        shown > 60,
        "only {shown} requests return secret data to the management token"
    );
    Ok(())
}

/// Endpoints that return 403 for a hidden object and 404 for a missing one, as in Consul.
const KNOWN_BY_REFUSAL: [&str; 3] = ["/v1/agent/health/service/id/", "/v1/agent/service/", "/v1/query/"];

#[test]
fn what_a_token_may_not_see_looks_like_what_is_not_there() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("some of the tested endpoints are specific to Lictor");
    }
    let mut house = House::build()?;
    let token = house.token.clone();
    let mut told = Vec::new();
    let is_alike = |path: &String| {
        path.contains(SECRET) && !KNOWN_BY_REFUSAL.iter().any(|begin| path.starts_with(begin))
    };
    for target in paths(&house).iter().filter(|path| is_alike(path)) {
        let answer = house.guarded.call(&token, "GET", target, "")?;
        let of_none = house
            .guarded
            .call(&token, "GET", &target.replace(SECRET, "nobody"), "")?;
        let (found, expected) = (answer.text(), of_none.text().replace("nobody", SECRET));
        if (answer.status, &found) != (of_none.status, &expected) {
            told.push(format!(
                "{target}: got {} {found}\nbut a missing object gives {} {expected}",
                answer.status, of_none.status
            ));
        }
    }

    ensure!(told.is_empty(), "{}", told.join("\n"));
    Ok(())
}

#[test]
fn an_event_stream_shows_no_more_than_a_list() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul has no server-sent event streams");
    }
    let mut house = House::build()?;
    for target in [
        "/v1/kv/?recurse",
        "/v1/kv/?recurse&changed",
        "/v1/kv/?keys",
        "/v1/kv-watch?prefix=&changed",
        "/v1/locks",
    ] {
        let mut stream = house.guarded.server.client().connect()?;
        let head = format!(
            "GET {target} HTTP/1.1\r\nHost: localhost\r\nAccept: text/event-stream\r\nX-Consul-Token: {}\r\n\r\n",
            house.token
        );
        stream.write_all(head.as_bytes())?;
        let mut text = String::new();
        let mut read_until = |wanted: &str| {
            let mut piece = [0; 4096];
            while !text.contains(wanted) {
                let count = stream.read(&mut piece)?;
                ensure!(count > 0, "the event stream of {target} closed after: {text}");
                text.push_str(&String::from_utf8_lossy(&piece[..count]));
            }
            Ok(text.contains(SECRET) || text.contains(SECRET_BASE64))
        };
        ensure!(
            !read_until("\nid")?,
            "the first event of {target} reveals secret data"
        );

        let session = house
            .guarded
            .manage("PUT", "/v1/session/create", &json!({"LockDelay": "0s"}))?;
        let session = session["ID"].as_str().unwrap_or_default();
        let last = format!("open/{session}");
        for (key, value) in [(&format!("secret/{session}"), SECRET), (&last, "open")] {
            let target = format!("/v1/kv/{key}?acquire={session}");
            ensure!(house.guarded.call(MANAGEMENT, "PUT", &target, value)?.is_true());
        }

        ensure!(
            !read_until(&last)?,
            "an update event of {target} reveals secret data"
        );
    }
    Ok(())
}

/// Writes that the restricted token must be denied. `OWN` is replaced by its own session, `HELD` by the
/// secret session, and `QUERY` by the secret query.
const WRITES: [(&str, &str, &str); 31] = [
    ("PUT", "/v1/kv/secret", "x"),
    ("PUT", "/v1/kv/secret?cas=0", "x"),
    ("PUT", "/v1/kv/secret?ttl=1s", "x"),
    ("PUT", "/v1/kv/secret?acquire=OWN", "x"),
    ("PUT", "/v1/kv/secret/lock?acquire=OWN&queue&wait=1s", "x"),
    ("PUT", "/v1/kv/secret/lock?release=HELD", "x"),
    (
        "PUT",
        "/v1/kv/?import",
        r#"[{"key": "secret", "flags": 0, "value": ""}]"#,
    ),
    (
        "PUT",
        "/v1/kv/sec?import",
        r#"[{"key": "ret", "flags": 0, "value": ""}]"#,
    ),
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
fn state(guarded: &mut Guarded) -> Result<Vec<Value>> {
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
    let all = targets.map(|target| guarded.manage("GET", target, &Value::Null));
    all.into_iter().collect()
}

#[test]
fn what_a_token_may_not_change_stays_as_it_is() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("some of the tested endpoints are specific to Lictor");
    }
    let House {
        mut guarded,
        token,
        session,
        query,
    } = House::build()?;
    let own = r#"{"Node": "open", "NodeChecks": []}"#;
    let own = guarded.call(&token, "PUT", "/v1/session/create", own)?.json()?;
    let own = own["ID"].as_str().unwrap_or_default();
    let filled = |text: &str| {
        text.replace("OWN", own)
            .replace("HELD", &session)
            .replace("QUERY", &query)
    };
    let before = state(&mut guarded)?;
    let archive = guarded.call(MANAGEMENT, "GET", "/v1/snapshot", "")?;

    for (method, target, body) in WRITES {
        let answer = guarded.call(&token, method, &filled(target), &filled(body))?;
        let is_refused = matches!(answer.status, 403 | 409) && answer.text().contains("Permission denied");
        ensure!(
            is_refused,
            "{method} {target} {body}: {} {}",
            answer.status,
            answer.text()
        );
    }
    let headers = [("X-Consul-Token", &*token)];
    let restored = guarded
        .server
        .client()
        .call("PUT", "/v1/snapshot", &headers, &archive.body)?;

    ensure!(
        archive.status == 200 && restored.status == 403,
        "{}",
        restored.text()
    );
    for (before, after) in before.iter().zip(&state(&mut guarded)?) {
        ensure!(
            before == after,
            "a denied write changed the state from\n{before}\nto\n{after}"
        );
    }
    Ok(())
}

/// A `?match` request stops after scanning 100,000 keys and returns a cursor, which is a key name.
#[test]
fn where_a_long_page_goes_on_is_told_by_no_hidden_name() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul has no pagination");
    }
    let mut guarded = Guarded::start()?;
    let (token, _) = guarded.token("of-the-guest", RULES)?;
    let rows: Vec<_> = (0..100_001)
        .map(|number| format!(r#"{{"key":"{number}"}}"#))
        .collect();
    let import = guarded.call(
        MANAGEMENT,
        "PUT",
        "/v1/kv/secret/?import",
        &format!("[{}]", rows.join(",")),
    )?;
    ensure!(import.status == 200, "{}", import.text());

    for (token, is_told) in [(MANAGEMENT, true), (&token, false)] {
        for form in ["keys", "recurse", "count&recurse"] {
            let answer = guarded.call(token, "GET", &format!("/v1/kv/?{form}&match=x"), "")?;
            let next = answer.header("X-Lictor-Next");
            ensure!(next.is_some() == is_told, "{form}: {next:?}");
        }
    }
    Ok(())
}
