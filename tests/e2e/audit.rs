//! The audit log: it records which token made each request, and never contains secrets.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lictor_tests::{Server, ServerOptions, SmallDisk, skip, wait_until};
use serde_json::{Value, json};

use crate::acl::{AclServer, MANAGEMENT_TOKEN};
use crate::disk_full::fill_disk;

const TIMEOUT: Duration = Duration::from_secs(60);
const VALUE: &str = "a-value-of-somebody";
/// Secret ID of a token that does not exist.
const UNKNOWN_TOKEN: &str = "0badc0de-1111-4222-8333-444444444444";

fn audit_hcl(path: &Path, extra: &str, sink: &str) -> String {
    let path = path.display();
    format!("audit {{ enabled = true {extra} sink \"test\" {{ path = \"{path}\" {sink} }} }}\n")
}

fn options_with_hcl(hcl: String) -> ServerOptions {
    ServerOptions {
        hcl,
        ..ServerOptions::default()
    }
}

/// Returns the payloads of the complete lines in the audit log.
fn read_records(path: &Path) -> Result<Vec<Value>> {
    let text = fs::read_to_string(path)?;
    let complete = text.rsplit_once('\n').map_or("", |(complete, _)| complete);
    let lines = complete.lines().map(|line| {
        let line: Value = serde_json::from_str(line).with_context(|| line.to_owned())?;
        Ok(line["payload"].clone())
    });
    lines.collect()
}

/// Waits until the log has a record for the endpoint `last`, then returns the records of one token.
fn await_records(path: &Path, accessor: &str, last: &str) -> Result<Vec<Value>> {
    wait_until("the last audit record to be written", TIMEOUT, || {
        let lines = read_records(path)?;
        let is_last = |line: &Value| line["request"]["endpoint"] == last;
        Ok(lines.iter().any(is_last).then_some(()))
    })?;
    let token_records = read_records(path)?
        .into_iter()
        .filter(|line| line["auth"]["accessor_id"] == accessor);
    Ok(token_records.collect())
}

#[test]
fn listing_cluster_keys_is_recorded() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("audit logging requires Consul Enterprise");
    }
    let dir = tempfile::tempdir()?;
    let log = dir.path().join("audit.json");
    let key = "MTIzNDU2Nzg5MDEyMzQ1Njc4OTAxMjM0NTY3ODkwMTI=";
    let mut acl_server = AclServer::start_with(&format!("encrypt = \"{key}\" {}", audit_hcl(&log, "", "")))?;
    let (token, accessor) = acl_server.create_token("keys", r#"keyring = "write""#)?;

    let listed = acl_server.request(&token, "GET", "/v1/operator/keyring", "")?;
    acl_server.request(MANAGEMENT_TOKEN, "PUT", "/v1/kv/end", "")?;

    ensure!(listed.status == 200 && listed.text().contains(key), "{listed:?}");
    let records = await_records(&log, &accessor, "/v1/kv/end")?;
    let endpoints: Vec<_> = records.iter().map(|line| &line["request"]["endpoint"]).collect();
    assert_eq!(json!(endpoints), json!(["/v1/operator/keyring"]));
    ensure!(!fs::read_to_string(&log)?.contains(key));
    Ok(())
}

#[test]
fn writes_and_denied_requests_are_recorded_with_accessor() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("audit logging requires Consul Enterprise");
    }
    let dir = tempfile::tempdir()?;
    let log = dir.path().join("audit.json");
    let mut acl_server = AclServer::start_with(&audit_hcl(&log, "", ""))?;
    let (token, accessor) = acl_server.create_token("app", r#"key_prefix "app/" { policy = "write" }"#)?;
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
        let reply = acl_server.request(&token, method, target, body)?;
        ensure!(reply.status == status, "{method} {target}: {}", reply.text());
    }

    let records = await_records(&log, &accessor, "/v1/txn")?;
    let summarize = |line: &Value| {
        let (request, response) = (&line["request"], &line["response"]);
        let texts = [&request["operation"], &request["endpoint"], &response["status"]];
        let texts = texts.map(|text| text.as_str().unwrap_or_default());
        (texts.join(" "), response["index"].is_u64())
    };
    let summaries: Vec<_> = records.iter().map(summarize).collect();
    let expected = [
        ("PUT /v1/kv/app/a?cas=0 200", true),
        // The failed CAS changed nothing, so its record has no index.
        ("PUT /v1/kv/app/a?cas=0 200", false),
        ("PUT /v1/kv/other 403", false),
        ("GET /v1/kv/other 403", false),
        ("DELETE /v1/kv/app/a 200", true),
        ("PUT /v1/txn 200", true),
    ];
    assert_eq!(
        summaries,
        expected.map(|(text, write_response)| (text.to_owned(), write_response))
    );
    assert!(
        records
            .iter()
            .all(|line| line["request"]["remote_addr"] == "127.0.0.1")
    );
    let row = acl_server.request(&token, "GET", "/v1/kv/app/b", "")?.entry()?;
    assert_eq!(row["ModifyIndex"], records[5]["response"]["index"]);
    Ok(())
}

#[test]
fn secrets_and_values_are_not_recorded() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("audit logging requires Consul Enterprise");
    }
    let dir = tempfile::tempdir()?;
    let log = dir.path().join("audit.json");
    let hcl = format!(
        "acl {{ enabled = true default_policy = \"allow\" }}\n{}",
        audit_hcl(&log, "reads = true", "")
    );
    let server = Server::start_with(options_with_hcl(hcl))?;
    let mut client = server.client();
    let first = client.put("/v1/acl/bootstrap", "")?.json()?;
    let first = first["SecretID"]
        .as_str()
        .context("the bootstrap response has no SecretID")?
        .to_owned();
    let created = client
        .put(&format!("/v1/acl/token?token={first}"), "{}")?
        .json()?;
    let (created, accessor) = (created["SecretID"].as_str(), created["AccessorID"].as_str());
    let (created, accessor) = (
        created.context("the new token has no SecretID")?,
        accessor.context("the new token has no AccessorID")?,
    );

    for (method, target) in [
        ("GET", format!("/v1/acl/token/{created}")),
        ("DELETE", format!("/v1/acl/token/{created}")),
        ("PUT", format!("/v1/acl/token/{created}/clone")),
        ("PUT", format!("/v1//acl/destroy/{created}")),
        ("GET", format!("/v1/acl/token/{accessor}")),
        ("GET", "/v1/acl/tokens".to_owned()),
        ("GET", "/v1/acl/token/self".to_owned()),
        ("PUT", "/v1/kv/a?flags=1".to_owned()),
        ("GET", "/v1/kv/a?raw".to_owned()),
        ("PUT", format!("/mod/v2/leader/x?ttl=9&name={VALUE}")),
        ("PUT", "/v1/session/create".to_owned()),
        ("PUT", "/v1/nothing/here".to_owned()),
    ] {
        for token in [&first, UNKNOWN_TOKEN] {
            let bearer = format!("Bearer {token}");
            client.request(method, &target, &[("X-Consul-Token", token)], VALUE.as_bytes())?;
            client.request(method, &target, &[("Authorization", &bearer)], VALUE.as_bytes())?;
            let separator = if target.contains('?') { '&' } else { '?' };
            let with_token = format!("{target}{separator}token={token}");
            client.request(method, &with_token, &[], VALUE.as_bytes())?;
        }
    }
    client.get("/v1/kv/the-last")?;

    let records = await_records(&log, accessor, "/v1/kv/the-last")?;
    assert!(
        records.is_empty(),
        "the unused token should have no audit records: {records:?}"
    );
    let text = fs::read_to_string(&log)?;
    for secret in [&first, created, UNKNOWN_TOKEN, VALUE] {
        let line = text.lines().find(|line| line.contains(secret));
        assert_eq!(line, None, "the audit log contains the secret {secret}");
    }
    assert!(text.contains(&format!("/v1/acl/token/{accessor}")) && text.contains("/v1/kv/a?flags=1"));
    Ok(())
}

#[test]
fn audit_log_is_rotated_by_size() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("audit logging requires Consul Enterprise");
    }
    let dir = tempfile::tempdir()?;
    let log = dir.path().join("audit.json");
    let sink = "rotate_bytes = 2000 rotate_max_files = 2 delivery_guarantee = \"enforced\"";
    let server = Server::start_with(options_with_hcl(audit_hcl(&log, "", sink)))?;
    let mut client = server.client();

    for n in 0..40 {
        ensure!(client.put(&format!("/v1/kv/{n}"), "x")?.is_true());
    }

    let files = fs::read_dir(dir.path())?.map(|entry| Ok(entry?.path()));
    let files: Vec<PathBuf> = files.collect::<Result<_>>()?;
    assert_eq!(files.len(), 3, "{files:?}");
    for file in &files {
        assert!(!read_records(file)?.is_empty());
        let metadata = fs::metadata(file)?;
        assert!(metadata.len() <= 2000);
        assert_eq!(metadata.permissions().mode() & 0o777, 0o600);
    }
    let last = read_records(&log)?
        .pop()
        .context("the current audit log file is empty")?;
    assert_eq!(last["request"]["endpoint"], "/v1/kv/39");
    Ok(())
}

#[test]
#[ignore = "needs root to mount a file system"]
fn full_disk_drops_records_or_fails_requests_per_delivery_guarantee() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("audit logging requires Consul Enterprise");
    }
    for guarantee in ["best-effort", "enforced"] {
        let Some(disk) = SmallDisk::mount(4 << 20)? else {
            return skip("needs root to mount a file system");
        };
        let log = disk.path("audit.json");
        let sink = format!("delivery_guarantee = \"{guarantee}\"");
        let server = Server::start_with(options_with_hcl(audit_hcl(&log, "", &sink)))?;
        let mut client = server.client();
        ensure!(client.put("/v1/kv/before", "x")?.is_true());

        fill_disk(&disk.path("ballast"), 0)?;
        // The disk is full, but a few more audit records fit in the log file's last page, so keep sending
        // requests until logging fails.
        wait_until("audit log writes to start failing", TIMEOUT, || {
            client.put("/v1/kv/filler", "x")?;
            Ok(server.log().contains("failed to write audit log").then_some(()))
        })?;
        for _ in 0..3 {
            let response = client.put("/v1/kv/full", "x")?;
            let read = client.get("/v1/kv/full")?;
            if guarantee == "enforced" {
                assert_eq!((response.status, read.status), (500, 404), "{}", response.text());
            } else {
                assert!(response.is_true() && read.status == 200, "{}", response.text());
            }
        }

        fs::remove_file(disk.path("ballast"))?;
        ensure!(client.put("/v1/kv/after", "x")?.is_true());
        // Parsing fails here if the log contains a partial line.
        await_records(&log, "", "/v1/kv/after")?;
    }
    Ok(())
}

#[test]
fn unwritable_audit_log_fails_startup() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("audit logging requires Consul Enterprise");
    }
    let dir = tempfile::tempdir()?;
    for (path, reason) in [
        (dir.path().join("no/folder.json"), "No such file or directory"),
        (dir.path().to_owned(), "not a regular file"),
    ] {
        let mut server = Server::launch(options_with_hcl(audit_hcl(&path, "", "")))?;

        assert_eq!(server.await_exit()?.code(), Some(1));

        let log = server.log();
        let errors: Vec<_> = log.lines().filter(|line| line.starts_with("==>")).collect();
        assert!(
            errors.len() == 1
                && errors[0].contains("audit.sink.path: failed to open")
                && errors[0].contains(reason),
            "{log}"
        );
        assert!(fs::read_dir(server.data_dir())?.next().is_none());
    }
    Ok(())
}

#[test]
fn audit_log_can_write_to_stdout() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("audit logging requires Consul Enterprise");
    }
    let hcl =
        "audit { enabled = true sink \"test\" { type = \"stdout\" delivery_guarantee = \"enforced\" } }";
    let server = Server::start_with(options_with_hcl(hcl.to_owned()))?;

    ensure!(server.put("/v1/kv/a", MANAGEMENT_TOKEN)?.is_true());

    let log = server.log();
    let count = log.lines().filter(|line| line.contains("\"/v1/kv/a\"")).count();
    assert_eq!(count, 2, "{log}");
    Ok(())
}
