//! Migration from a real Consul to Lictor and back with snapshots, including ACLs, prepared queries and
//! locks.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use lictor_tests::{Server, ServerOptions, binary, skip};
use serde_json::{Value, json};

const MANAGEMENT_TOKEN: &str = "c0ffee00-1111-4222-8333-444444444444";
/// Node ID shared by all servers in the test. Sessions are bound to a node, so a different ID would
/// invalidate them.
const NODE_ID: &str = "dd1e5ef4-0000-4000-8000-000000000001";

fn secret(number: u8) -> String {
    format!("bbbbbbbb-0000-4000-8000-00000000000{number}")
}

fn start(program: &Path) -> Result<Server> {
    Server::start_with(ServerOptions {
        program: Some(program.to_owned()),
        hcl: format!(
            r#"acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{MANAGEMENT_TOKEN}" }} }}"#
        ),
        token: MANAGEMENT_TOKEN.to_owned(),
        args: vec![format!("-node-id={NODE_ID}")],
        ..ServerOptions::default()
    })
}

fn send(server: &Server, target: &str, body: &Value) -> Result<Value> {
    let text = body.as_str().map_or_else(|| body.to_string(), str::to_owned);
    let separator = if target.contains('?') { '&' } else { '?' };
    let method = if target == "/v1/query" { "POST" } else { "PUT" };
    let target = format!("{target}{separator}token={MANAGEMENT_TOKEN}");
    let response = server.client().request(method, &target, &[], text.as_bytes())?;
    ensure!(
        response.status == 200,
        "{target}: {} {}",
        response.status,
        response.text()
    );
    response.json()
}

/// Creates a token of each kind, an auth method and a binding rule.
fn fill_acls(server: &Server) -> Result<()> {
    let put = |target: &str, body: Value| send(server, target, &body);
    let rules = r#"key_prefix "app/" { policy = "write" } session_prefix "" { policy = "write" }"#;
    put(
        "/v1/acl/policy",
        json!({"Name": "app", "Description": "d", "Rules": rules}),
    )?;
    put(
        "/v1/acl/role",
        json!({"Name": "apps", "Policies": [{"Name": "app"}], "ServiceIdentities": [{"ServiceName": "web"}]}),
    )?;
    for (number, fields) in [
        (1, json!({"Policies": [{"Name": "app"}]})),
        (
            2,
            json!({"Roles": [{"Name": "apps"}], "ExpirationTTL": "20h", "Local": true}),
        ),
        (3, json!({"ServiceIdentities": [{"ServiceName": "db"}]})),
        (
            4,
            json!({"NodeIdentities": [{"NodeName": "ext", "Datacenter": "dc1"}]}),
        ),
    ] {
        let mut token = fields;
        token["SecretID"] = secret(number).into();
        token["Description"] = format!("token {number}").into();
        put("/v1/acl/token", token)?;
    }
    put(
        "/v1/acl/auth-method",
        json!({"Name": "jwt", "Type": "jwt", "MaxTokenTTL": "1h", "Config":
            {"JWTValidationPubKeys": [PUBLIC_KEY], "ClaimMappings": {"sub": "name"}}}),
    )?;
    put(
        "/v1/acl/binding-rule",
        json!({"AuthMethod": "jwt", "BindType": "service", "BindName": "${value.name}",
            "Selector": "value.name != \"x\""}),
    )?;
    Ok(())
}

fn fill(server: &Server) -> Result<()> {
    let put = |target: &str, body: Value| send(server, target, &body);
    fill_acls(server)?;
    put(
        "/v1/catalog/register",
        json!({"Node": "ext", "Address": "192.0.2.1", "NodeMeta": {"rack": "7"},
            "Service": {"ID": "db1", "Service": "db", "Port": 5432, "Tags": ["a"], "Meta": {"v": "2"}},
            "Check": {"CheckID": "c", "Name": "c", "Status": "warning", "ServiceID": "db1",
                "Definition": {"HTTP": "http://192.0.2.1", "Interval": "10s", "Header": {"a": ["b"]}}}}),
    )?;
    put(
        "/v1/query",
        json!({"Name": "db-q", "Token": secret(3), "Service": {"Service": "db", "Tags": ["a"]}}),
    )?;
    put(
        "/v1/query",
        json!({"Name": "to-", "Template": {"Type": "name_prefix_match", "Regexp": "^to-(.+)$"},
            "Service": {"Service": "${match(1)}"}}),
    )?;
    let session = put(
        "/v1/session/create",
        json!({"Name": "holder", "TTL": "3600s", "LockDelay": "0s"}),
    )?;
    let session = session["ID"].as_str().context("the session ID is missing")?;
    for n in 0..300 {
        put(
            &format!("/v1/kv/app/{n:03}?flags={n}"),
            format!("value {n}").into(),
        )?;
    }
    put(&format!("/v1/kv/app/held?acquire={session}"), "mine".into())?;
    put("/v1/kv/other", "x".into())?;
    ensure!(
        server
            .delete(&format!("/v1/kv/app/299?token={MANAGEMENT_TOKEN}"))?
            .is_true()
    );
    Ok(())
}

/// Removes the fields that differ between implementations, and sorts token lists.
fn normalize(mut value: Value) -> Value {
    match &mut value {
        Value::Array(items) => {
            for item in items.iter_mut() {
                *item = normalize(item.take());
            }
            items.sort_by_key(|item| item["AccessorID"].to_string());
        }
        Value::Object(fields) => {
            fields.remove("Hash");
            // This field was added after Consul 1.14.
            fields.remove("SamenessGroup");
            fields
                .values_mut()
                .for_each(|field| *field = normalize(field.take()));
        }
        _ => {}
    }
    value
}

/// Returns the state that clients can read, and the results of sample requests with each token.
fn visible_state(server: &Server) -> Result<Value> {
    let mut all = Vec::new();
    for target in [
        "/v1/kv/?recurse",
        "/v1/session/list",
        "/v1/query",
        "/v1/health/service/db",
        "/v1/catalog/node/ext",
        "/v1/acl/tokens",
        "/v1/acl/policy/name/app",
        "/v1/acl/roles",
    ] {
        let separator = if target.contains('?') { '&' } else { '?' };
        let response = server.get(&format!("{target}{separator}token={MANAGEMENT_TOKEN}"))?;
        ensure!(response.status == 200, "{target}: {}", response.text());
        all.push(json!([target, normalize(response.json()?)]));
    }
    all.push(
        server
            .get(&format!("/v1/kv/?recurse&token={MANAGEMENT_TOKEN}"))?
            .index()?
            .into(),
    );
    for number in 0..=4 {
        let token = if number == 0 {
            String::new()
        } else {
            secret(number)
        };
        let status = |target: &str| {
            let response = server.get(&format!("{target}?token={token}"))?;
            let count = response
                .json()
                .ok()
                .and_then(|found| Some(found.as_array()?.len()));
            Ok(json!([target, response.status, count]))
        };
        let seen: Result<Vec<Value>> = [
            "/v1/kv/app/001",
            "/v1/kv/other",
            "/v1/health/service/db",
            "/v1/session/list",
            "/v1/acl/tokens",
        ]
        .map(status)
        .into_iter()
        .collect();
        let write_response = server
            .put(&format!("/v1/kv/none?cas=77&token={token}"), "")?
            .status;
        let wrote_allowed = server
            .put(&format!("/v1/kv/app/none?cas=77&token={token}"), "")?
            .status;
        all.push(json!([number, seen?, write_response, wrote_allowed]));
    }
    Ok(Value::Array(all))
}

fn run(program: &Path, args: &[&str], server: &Server) -> Result<(String, String)> {
    let output = Command::new(program)
        .args(args)
        .env("CONSUL_HTTP_ADDR", server.http_addr().to_string())
        .env("CONSUL_HTTP_TOKEN", MANAGEMENT_TOKEN)
        .output()?;
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    let (out, err) = (text(&output.stdout), text(&output.stderr));
    ensure!(output.status.success(), "{args:?}: {err}");
    Ok((out, err))
}

/// Returns the auth methods and binding rules of a server.
fn login_settings(server: &Server) -> Result<Value> {
    let lists = ["auth-methods", "binding-rules"];
    let lists = lists.map(|list| {
        server
            .get(&format!("/v1/acl/{list}?token={MANAGEMENT_TOKEN}"))?
            .json()
    });
    lists.into_iter().collect::<Result<_>>()
}

#[test]
#[ignore = "needs Consul in CONSUL_BIN or on PATH"]
fn snapshot_migrates_from_consul_and_back() -> Result<()> {
    let Some(consul) = lictor_tests::consul_binary()? else {
        return skip("needs Consul in CONSUL_BIN or on PATH");
    };
    let lictor = binary()?;
    let old = start(&consul)?;
    fill(&old)?;
    let before = visible_state(&old)?;
    let snapshot_path = old.temp_dir().join("in.snap");
    let snapshot_path = snapshot_path.to_str().context("the path is not valid UTF-8")?;
    run(&consul, &["snapshot", "save", snapshot_path], &old)?;

    let new = start(&lictor)?;
    run(&lictor, &["snapshot", "restore", snapshot_path], &new)?;

    assert_same(&visible_state(&new)?, &before)?;

    // Exporting a snapshot for Consul warns about features that Consul does not support, such as key TTLs.
    send(&new, "/v1/kv/short?ttl=1h", &"x".into())?;
    let template = json!({"SecretID": secret(5), "TemplatedPolicies":
        [{"TemplateName": "builtin/service", "TemplateVariables": {"Name": "db"}}]});
    send(&new, "/v1/acl/token", &template)?;
    let before = visible_state(&new)?;
    let snapshot_path = new.temp_dir().join("out.snap");
    let snapshot_path = snapshot_path.to_str().context("the path is not valid UTF-8")?;
    let (_, stderr) = run(
        &lictor,
        &["snapshot", "save", "-format=consul", snapshot_path],
        &new,
    )?;
    ensure!(
        stderr.contains("key TTLs (the keys will never expire) (1)"),
        "{stderr}"
    );

    let second_consul = start(&consul)?;
    let (found, _) = run(
        &consul,
        &["snapshot", "inspect", "-format=json", snapshot_path],
        &second_consul,
    )?;
    let found: Value = serde_json::from_str(&found)?;
    let stats = found["Stats"]
        .as_array()
        .context("the response is not a JSON array")?;
    let count = |name: &str| {
        stats
            .iter()
            .find(|stat| stat["Name"] == name)
            .map(|stat| stat["Count"].clone())
    };
    assert_eq!(
        (count("KVS"), count("Session")),
        (Some(json!(302)), Some(json!(1)))
    );
    run(&consul, &["snapshot", "restore", snapshot_path], &second_consul)?;

    let (mut after, mut before) = (visible_state(&second_consul)?, before);
    // In a snapshot exported for Consul, a token's templated policy becomes a regular policy.
    for state in [&mut after, &mut before] {
        let tokens = state[5][1]
            .as_array_mut()
            .context("the token list is not a JSON array")?;
        tokens.retain(|token| token["SecretID"] != secret(5));
    }
    assert_same(&after, &before)?;
    assert_eq!(login_settings(&second_consul)?, login_settings(&old)?);
    let health_path = format!("/v1/health/service/db?token={}", secret(5));
    assert_eq!(
        second_consul.get(&health_path)?.json()?,
        new.get(&health_path)?.json()?
    );
    Ok(())
}

/// Compares two states. Both are large, so the error shows only the parts that differ.
fn assert_same(after: &Value, before: &Value) -> Result<()> {
    let parts = |all: &Value| all.as_array().cloned().unwrap_or_default();
    let pairs = parts(after).into_iter().zip(parts(before));
    let differences: Vec<_> = pairs.filter(|(after, before)| after != before).collect();
    ensure!(differences.is_empty(), "{differences:#?}");
    Ok(())
}

/// JWT validation key. Its private key is not needed.
const PUBLIC_KEY: &str = "-----BEGIN PUBLIC KEY-----
MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAETmqgGfuLtAR/YlEbugHZt5KeIPkF
NWdRX9HB8IywUWcAw397xBu1f29rj0ih3frbymWuoXmysPin/DcxqBLlCw==
-----END PUBLIC KEY-----";
