//! The audit log: it records which token made each request, and never contains secrets.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lictor_tests::{Options, Server, until};
use serde_json::{Value, json};

use crate::access::{Guarded, MANAGEMENT};
use crate::disk_full::{SmallDisk, fill};
use crate::skip;

const LONG: Duration = Duration::from_secs(60);
const VALUE: &str = "a-value-of-somebody";
/// Secret ID of a token that does not exist.
const UNKNOWN: &str = "0badc0de-1111-4222-8333-444444444444";

fn audit(path: &Path, more: &str, sink: &str) -> String {
    let path = path.display();
    format!("audit {{ enabled = true {more} sink \"test\" {{ path = \"{path}\" {sink} }} }}\n")
}

fn with(hcl: String) -> Options {
    Options {
        hcl,
        ..Options::default()
    }
}

/// Returns the payloads of the complete lines in the audit log.
fn lines(path: &Path) -> Result<Vec<Value>> {
    let text = fs::read_to_string(path)?;
    let whole = text.rsplit_once('\n').map_or("", |(whole, _)| whole);
    let lines = whole.lines().map(|line| {
        let line: Value = serde_json::from_str(line).with_context(|| line.to_owned())?;
        Ok(line["payload"].clone())
    });
    lines.collect()
}

/// Waits until the log has a record for the endpoint `last`, then returns the records of one token.
fn told(path: &Path, accessor: &str, last: &str) -> Result<Vec<Value>> {
    until("the last audit record to be written", LONG, || {
        let lines = lines(path)?;
        let is_last = |line: &Value| line["request"]["endpoint"] == last;
        Ok(lines.iter().any(is_last).then_some(()))
    })?;
    let of_token = lines(path)?
        .into_iter()
        .filter(|line| line["auth"]["accessor_id"] == accessor);
    Ok(of_token.collect())
}

#[test]
fn each_write_and_each_refusal_is_told_with_who_it_was() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("audit logging requires Consul Enterprise");
    }
    let dir = tempfile::tempdir()?;
    let log = dir.path().join("audit.json");
    let mut guarded = Guarded::with(&audit(&log, "", ""))?;
    let (token, accessor) = guarded.token("app", r#"key_prefix "app/" { policy = "write" }"#)?;
    let txn = json!([{"KV": {"Verb": "set", "Key": "app/b", "Value": "eA=="}}]).to_string();

    for (method, target, body, status) in [
        ("PUT", "/v1/kv/app/a?cas=0", "x", 200),
        ("PUT", "/v1/kv/app/a?cas=0", "y", 200),
        ("PUT", "/v1/kv/other", "x", 403),
        ("GET", "/v1/kv/other", "", 403),
        ("GET", "/v1/kv/app/a", "", 200),
        ("DELETE", "/v1/kv/app/a", "", 200),
        ("PUT", "/v1/txn", &txn, 200),
    ] {
        let answer = guarded.call(&token, method, target, body)?;
        ensure!(answer.status == status, "{method} {target}: {}", answer.text());
    }

    let told = told(&log, &accessor, "/v1/txn")?;
    let short = |line: &Value| {
        let (request, response) = (&line["request"], &line["response"]);
        let texts = [&request["operation"], &request["endpoint"], &response["status"]];
        let texts = texts.map(|text| text.as_str().unwrap_or_default());
        (texts.join(" "), response["index"].is_u64())
    };
    let told_short: Vec<_> = told.iter().map(short).collect();
    let wanted = [
        ("PUT /v1/kv/app/a?cas=0 200", true),
        // The failed CAS changed nothing, so its record has no index.
        ("PUT /v1/kv/app/a?cas=0 200", false),
        ("PUT /v1/kv/other 403", false),
        ("GET /v1/kv/other 403", false),
        ("DELETE /v1/kv/app/a 200", true),
        ("PUT /v1/txn 200", true),
    ];
    assert_eq!(told_short, wanted.map(|(text, wrote)| (text.to_owned(), wrote)));
    assert!(
        told.iter()
            .all(|line| line["request"]["remote_addr"] == "127.0.0.1")
    );
    let row = guarded.call(&token, "GET", "/v1/kv/app/b", "")?.entry()?;
    assert_eq!(row["ModifyIndex"], told[5]["response"]["index"]);
    Ok(())
}

#[test]
fn neither_secrets_nor_values_are_told() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("audit logging requires Consul Enterprise");
    }
    let dir = tempfile::tempdir()?;
    let log = dir.path().join("audit.json");
    let hcl = format!(
        "acl {{ enabled = true default_policy = \"allow\" }}\n{}",
        audit(&log, "reads = true", "")
    );
    let server = Server::with(with(hcl))?;
    let mut client = server.client();
    let first = client.put("/v1/acl/bootstrap", "")?.json()?;
    let first = first["SecretID"]
        .as_str()
        .context("the bootstrap response has no SecretID")?
        .to_owned();
    let made = client
        .put(&format!("/v1/acl/token?token={first}"), "{}")?
        .json()?;
    let (made, accessor) = (made["SecretID"].as_str(), made["AccessorID"].as_str());
    let (made, accessor) = (
        made.context("the new token has no SecretID")?,
        accessor.context("the new token has no AccessorID")?,
    );

    for (method, target) in [
        ("GET", format!("/v1/acl/token/{made}")),
        ("DELETE", format!("/v1/acl/token/{made}")),
        ("PUT", format!("/v1/acl/token/{made}/clone")),
        ("PUT", format!("/v1//acl/destroy/{made}")),
        ("GET", format!("/v1/acl/token/{accessor}")),
        ("GET", "/v1/acl/tokens".to_owned()),
        ("GET", "/v1/acl/token/self".to_owned()),
        ("PUT", "/v1/kv/a?flags=1".to_owned()),
        ("GET", "/v1/kv/a?raw".to_owned()),
        ("PUT", format!("/mod/v2/leader/x?ttl=9&name={VALUE}")),
        ("PUT", "/v1/session/create".to_owned()),
        ("PUT", "/v1/nothing/here".to_owned()),
    ] {
        for token in [&first, UNKNOWN] {
            let bearer = format!("Bearer {token}");
            client.call(method, &target, &[("X-Consul-Token", token)], VALUE.as_bytes())?;
            client.call(method, &target, &[("Authorization", &bearer)], VALUE.as_bytes())?;
            let between = if target.contains('?') { '&' } else { '?' };
            let with_token = format!("{target}{between}token={token}");
            client.call(method, &with_token, &[], VALUE.as_bytes())?;
        }
    }
    client.get("/v1/kv/the-last")?;

    let told = told(&log, accessor, "/v1/kv/the-last")?;
    assert!(
        told.is_empty(),
        "the unused token should have no audit records: {told:?}"
    );
    let text = fs::read_to_string(&log)?;
    for secret in [&first, made, UNKNOWN, VALUE] {
        let line = text.lines().find(|line| line.contains(secret));
        assert_eq!(line, None, "the audit log contains the secret {secret}");
    }
    assert!(text.contains(&format!("/v1/acl/token/{accessor}")) && text.contains("/v1/kv/a?flags=1"));
    Ok(())
}

#[test]
fn a_full_file_is_put_aside() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("audit logging requires Consul Enterprise");
    }
    let dir = tempfile::tempdir()?;
    let log = dir.path().join("audit.json");
    let sink = "rotate_bytes = 2000 rotate_max_files = 2 delivery_guarantee = \"enforced\"";
    let server = Server::with(with(audit(&log, "", sink)))?;
    let mut client = server.client();

    for n in 0..40 {
        ensure!(client.put(&format!("/v1/kv/{n}"), "x")?.is_true());
    }

    let files = fs::read_dir(dir.path())?.map(|entry| Ok(entry?.path()));
    let files: Vec<PathBuf> = files.collect::<Result<_>>()?;
    assert_eq!(files.len(), 3, "{files:?}");
    for file in &files {
        assert!(!lines(file)?.is_empty());
        let metadata = fs::metadata(file)?;
        assert!(metadata.len() <= 2000);
        assert_eq!(metadata.permissions().mode() & 0o777, 0o600);
    }
    let last = lines(&log)?
        .pop()
        .context("the current audit log file is empty")?;
    assert_eq!(last["request"]["endpoint"], "/v1/kv/39");
    Ok(())
}

#[test]
fn a_full_disk_drops_lines_or_refuses_their_requests() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("audit logging requires Consul Enterprise");
    }
    for guarantee in ["best-effort", "enforced"] {
        let Some(disk) = SmallDisk::mount(4 << 20)? else {
            return skip("mounting a tmpfs requires root");
        };
        let log = disk.path("audit.json");
        let sink = format!("delivery_guarantee = \"{guarantee}\"");
        let server = Server::with(with(audit(&log, "", &sink)))?;
        let mut client = server.client();
        ensure!(client.put("/v1/kv/before", "x")?.is_true());

        fill(&disk.path("ballast"), 0)?;
        // A few more records still fit in the file's last page.
        until("audit log writes to start failing", LONG, || {
            client.put("/v1/kv/filler", "x")?;
            Ok(server
                .log()
                .contains("the audit log cannot be written")
                .then_some(()))
        })?;
        for _ in 0..3 {
            let answer = client.put("/v1/kv/full", "x")?;
            let read = client.get("/v1/kv/full")?;
            if guarantee == "enforced" {
                assert_eq!((answer.status, read.status), (500, 404), "{}", answer.text());
            } else {
                assert!(answer.is_true() && read.status == 200, "{}", answer.text());
            }
        }

        fs::remove_file(disk.path("ballast"))?;
        ensure!(client.put("/v1/kv/after", "x")?.is_true());
        // Parsing fails here if the log contains a partial line.
        told(&log, "", "/v1/kv/after")?;
    }
    Ok(())
}

#[test]
fn a_log_that_cannot_be_written_ends_the_start() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("audit logging requires Consul Enterprise");
    }
    let dir = tempfile::tempdir()?;
    for (path, why) in [
        (dir.path().join("no/folder.json"), "No such file or directory"),
        (dir.path().to_owned(), "it is no file"),
    ] {
        let mut server = Server::launch(with(audit(&path, "", "")))?;

        assert_eq!(server.await_exit()?.code(), Some(1));

        let log = server.log();
        let said: Vec<_> = log.lines().filter(|line| line.starts_with("==>")).collect();
        assert!(
            said.len() == 1 && said[0].contains("audit.sink.path: cannot write") && said[0].contains(why),
            "{log}"
        );
        assert!(fs::read_dir(server.data_dir())?.next().is_none());
    }
    Ok(())
}

#[test]
fn lines_may_go_to_standard_output() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("audit logging requires Consul Enterprise");
    }
    let hcl =
        "audit { enabled = true sink \"test\" { type = \"stdout\" delivery_guarantee = \"enforced\" } }";
    let server = Server::with(with(hcl.to_owned()))?;

    ensure!(server.put("/v1/kv/a", MANAGEMENT)?.is_true());

    let log = server.log();
    let told = log.lines().filter(|line| line.contains("\"/v1/kv/a\"")).count();
    assert_eq!(told, 2, "{log}");
    Ok(())
}
