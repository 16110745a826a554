//! Lictor's extensions to Consul's API: the examples in `docs/reference/extensions.md`, and further edge cases.

use std::fmt::Write as _;
use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lictor_tests::{Server, ServerOptions};
use serde_json::json;

/// Extracts the shell examples of a Markdown page, as pairs of script and expected output.
fn examples(page: &str) -> Result<Vec<(String, String)>> {
    let mut examples = Vec::new();
    for block in page.split("```sh\n").skip(1) {
        let block = block.split("```").next().unwrap_or_default();
        let (mut script, mut expected) = (String::new(), String::new());
        for line in block.lines() {
            match line.strip_prefix("# ") {
                Some(line) => writeln!(expected, "{line}")?,
                None => writeln!(script, "{line}")?,
            }
        }
        examples.push((script, expected));
    }
    Ok(examples)
}

/// Trims trailing whitespace and replaces every index with `N`, because indexes vary between runs.
fn normalize(text: &str) -> String {
    let mut out = String::new();
    let mut digits = String::new();
    for c in text.trim_end().chars().chain(['\n']) {
        if c.is_ascii_digit() {
            digits.push(c);
            continue;
        }
        let before = out.to_lowercase();
        let is_index = ["index: ", "index\":", "index="]
            .iter()
            .any(|name| before.ends_with(name));
        out.push_str(if is_index && !digits.is_empty() {
            "N"
        } else {
            &digits
        });
        digits.clear();
        out.push(c);
    }
    out
}

#[test]
fn documented_examples_print_documented_output() -> Result<()> {
    let server = Server::start()?;
    // Redirect curl to the test server, so that the commands can run unmodified.
    fs::write(
        server.temp_dir().join(".curlrc"),
        format!("connect-to = \"localhost:8500:{}\"\n", server.http_addr()),
    )?;
    let page = fs::read_to_string(lictor_tests::repository_path("docs/reference/extensions.md"))?;
    let examples = examples(&page)?;
    ensure!(
        examples.len() >= 8,
        "docs/reference/extensions.md has too few examples"
    );

    for (script, expected) in examples {
        // Add a newline to responses that lack one.
        let script_lines: String = script
            .lines()
            .map(|line| {
                if line.starts_with("curl") || line.starts_with("for") {
                    format!("out=$({line}); [ -z \"$out\" ] || printf '%s\\n' \"$out\"\n")
                } else {
                    format!("{line}\n")
                }
            })
            .collect();
        let output = Command::new("sh")
            .args(["-c", &script_lines])
            .env("CURL_HOME", server.temp_dir())
            .output()
            .context("failed to run sh")?;
        let out = String::from_utf8_lossy(&output.stdout).into_owned();
        let error = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(normalize(&out), normalize(&expected), "{script}{error}");
    }
    Ok(())
}

#[test]
fn extension_headers_are_absent_unless_requested() -> Result<()> {
    let server = Server::start()?;
    let mut client = server.client();

    let responses = [
        client.put("/v1/kv/a", "1")?,
        client.put("/v1/kv/a?cas=0", "2")?,
        client.get("/v1/kv/a")?,
        client.get("/v1/kv/?recurse")?,
        client.get("/v1/kv/?keys")?,
        client.delete("/v1/kv/a")?,
    ];

    for response in responses {
        assert!(
            !response
                .headers
                .iter()
                .any(|(name, _)| name.to_lowercase().contains("lictor")),
            "{:?}",
            response.headers
        );
    }
    Ok(())
}

#[test]
fn limits_are_configurable_and_named_in_errors() -> Result<()> {
    let server = Server::start_with(ServerOptions {
        hcl: "limits {\n kv_max_value_size = 1000\n txn_max_req_len = 2000\n txn_max_ops = 3\n}\n".to_owned(),
        ..ServerOptions::default()
    })?;

    let value = server.put("/v1/kv/a", vec![b'x'; 1001])?;
    assert_eq!(value.status, 413);
    assert!(value.text().contains("kv_max_value_size"), "{}", value.text());
    let body = server.put("/v1/txn", vec![b' '; 2001])?;
    assert!(
        body.status == 413 && body.text().contains("txn_max_req_len"),
        "{}",
        body.text()
    );
    let op = json!({"KV": {"Verb": "set", "Key": "a", "Value": ""}});
    assert_eq!(
        server.put("/v1/txn", json!([op, op, op]).to_string())?.status,
        200
    );
    let ops = server.put("/v1/txn", json!([op, op, op, op]).to_string())?;
    assert!(
        ops.status == 413 && ops.text().contains("txn_max_ops"),
        "{}",
        ops.text()
    );
    Ok(())
}

#[test]
fn failed_import_reports_and_keeps_its_progress() -> Result<()> {
    let server = Server::start()?;
    let entry = |key: usize| json!({"key": format!("{key:04}"), "flags": key, "value": "dg=="});
    let mut all: Vec<_> = (0..1000).map(entry).collect();

    let response = server.put("/v1/kv/good/?import", json!(all).to_string())?;
    assert_eq!(response.text(), r#"{"Imported":1000}"#);
    all[300] = json!({"key": "bad", "value": "not base64"});
    let failed = server.put("/v1/kv/part/?import", json!(all).to_string())?;

    assert_eq!(failed.status, 400);
    assert!(
        failed
            .text()
            .starts_with("Import failed after 256 keys: key \"part/bad\""),
        "{}",
        failed.text()
    );
    assert_eq!(
        server.get("/v1/kv/part/?recurse&count")?.text(),
        r#"{"Count":256}"#
    );
    assert_eq!(server.get("/v1/kv/good/0999")?.entry()?["Flags"], json!(999));
    let exported = server.get("/v1/kv/good/?export")?;
    assert_eq!(
        server.put("/v1/kv/again/?import", exported.body)?.text(),
        r#"{"Imported":1000}"#
    );
    Ok(())
}

#[test]
fn large_recursive_delete_uses_little_memory() -> Result<()> {
    const KEYS: usize = 50_000;
    let server = Server::start_with(ServerOptions {
        dev: true,
        ..ServerOptions::default()
    })?;
    let mut body = String::from("[");
    for key in 0..KEYS {
        body.push_str(if key == 0 { "" } else { "," });
        write!(body, r#"{{"key":"{key:07}","value":"dg=="}}"#)?;
    }
    body.push(']');
    let mut client = server.client().with_timeout(Duration::from_secs(300));
    let imported = client.put("/v1/kv/many/?import", body)?;
    assert_eq!(imported.json()?["Imported"], KEYS);
    let before = server.resident_kib()?;

    assert!(server.delete("/v1/kv/many/?recurse")?.is_true());

    assert!(
        server.resident_kib()? < before + 32 * 1024,
        "a recursive delete must not allocate memory per key"
    );
    assert_eq!(server.get("/v1/kv/many/?recurse&count")?.json()?["Count"], 0);
    Ok(())
}

#[test]
fn key_with_ttl_expires_after_restart() -> Result<()> {
    let mut server = Server::start()?;
    assert!(server.put("/v1/kv/brief?ttl=10s", "1")?.is_true());
    assert!(server.put("/v1/kv/kept?ttl=1s", "1")?.is_true());
    assert!(server.put("/v1/kv/kept", "2")?.is_true());
    for bad in ["ttl=", "ttl=0s", "ttl=5", "ttl=60s&acquire=x"] {
        assert_eq!(
            server.put(&format!("/v1/kv/brief?{bad}"), "1")?.status,
            400,
            "{bad}"
        );
    }

    server.crash_and_restart()?;

    let found = server.get("/v1/kv/brief")?;
    assert_eq!(found.status, 200, "a restart should reset the key's TTL");
    let expired = server.get(&format!("/v1/kv/brief?index={}&wait=60s", found.index()?))?;
    assert_eq!(expired.status, 404);
    assert_eq!(
        server.get("/v1/kv/kept")?.value()?,
        b"2",
        "a later write without a TTL should clear the TTL"
    );
    Ok(())
}

#[test]
fn ttl_exact_session_expires_after_its_ttl() -> Result<()> {
    let server = Server::start_with(ServerOptions {
        hcl: "session_ttl_min = \"1s\"\n".to_owned(),
        ..ServerOptions::default()
    })?;
    let start = Instant::now();
    let id = server.create_session(r#"{"TTL":"1s","TTLExact":true}"#)?;
    let info = server.get(&format!("/v1/session/info/{id}"))?;
    assert_eq!(info.entry()?["TTLExact"], json!(true));

    let expired = server.get(&format!("/v1/session/info/{id}?index={}&wait=60s", info.index()?))?;

    assert_eq!(expired.text(), "[]");
    assert!(start.elapsed() >= Duration::from_secs(1));
    Ok(())
}
