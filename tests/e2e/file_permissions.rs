//! The permissions of every file that the agent and the commands write.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Result, ensure};
use lictor_tests::{Server, binary, is_consul, skip, wait_until};
use serde_json::json;

use crate::acl::{AclServer, MANAGEMENT_TOKEN, TIMEOUT};
use crate::auth_methods::stub_identity_provider::{JwtSigner, now};

/// Returns a command that runs in `dir` with a umask that restricts nothing.
fn command(server: &Server, dir: &Path, line: &str) -> Result<Command> {
    let mut command = Command::new("/bin/sh");
    command
        .args(["-c", "umask 0; exec \"$@\"", "sh"])
        .arg(binary()?)
        .args(line.split(' '));
    command
        .current_dir(dir)
        .env("CONSUL_HTTP_TOKEN", MANAGEMENT_TOKEN);
    command.env("CONSUL_HTTP_ADDR", server.http_addr().to_string());
    Ok(command)
}

fn run(server: &Server, dir: &Path, line: &str) -> Result<()> {
    let output = command(server, dir, line)?.output()?;
    ensure!(output.status.success(), "{line}: {output:?}");
    Ok(())
}

/// Returns the widest mode that a file may have. Only files without secrets are readable by others.
fn widest_mode(name: &str) -> u32 {
    let is_certificate = name.rsplit('.').next() == Some("pem") && !name.contains("-key.");
    match name {
        "agent.log" => 0o640,
        "agent.pid" => 0o644,
        _ if is_certificate => 0o644,
        _ => 0o700,
    }
}

/// Appends the mode and path of each entry below `dir` that is more accessible than [`widest_mode`] allows.
fn find_exposed(dir: &Path, exposed: &mut Vec<String>) -> Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        let mode = metadata.permissions().mode() & 0o777;
        if mode & !widest_mode(&entry.file_name().to_string_lossy()) != 0 {
            exposed.push(format!("{mode:o} {}", entry.path().display()));
        }
        if metadata.is_dir() {
            find_exposed(&entry.path(), exposed)?;
        }
    }
    Ok(())
}

/// Runs the snapshot agent until it has created a backup log.
fn back_up_log(server: &Server, dir: &Path) -> Result<()> {
    let mut agent = command(server, dir, "snapshot agent -log -local-path=.")?
        .stdout(Stdio::null())
        .spawn()?;
    let created = wait_until("the backup log to be created", TIMEOUT, || {
        let mut names = fs::read_dir(dir)?.flatten().map(|entry| entry.file_name());
        Ok(names.find(|name| name.to_string_lossy().ends_with(".1.log")))
    });
    agent.kill()?;
    agent.wait()?;
    created.map(drop)
}

#[test]
fn files_with_secrets_are_accessible_only_to_the_owner() -> Result<()> {
    if is_consul()? {
        return skip("Consul makes most of its files world-readable");
    }
    let (temp, input) = (tempfile::tempdir()?, tempfile::NamedTempFile::new()?);
    let dir = temp.path();
    for existing in ["old.snap", "token", "audit.json", "agent.log"] {
        fs::write(dir.join(existing), "\n")?;
        fs::set_permissions(dir.join(existing), Permissions::from_mode(0o666))?;
    }
    let mut acl_server = AclServer::start_with(&format!(
        r#"log_file = "{0}/agent.log" pid_file = "{0}/agent.pid" acl {{ enable_token_persistence = true }}
        encrypt = "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s="
        audit {{ enabled = true sink "file" {{ path = "{0}/audit.json" }} }}"#,
        dir.display()
    ))?;
    let signer = JwtSigner::new("k1")?;
    fs::write(
        &input,
        signer.sign(&json!({"exp": now()? + 600, "iat": now()? - 5}))?,
    )?;
    for (path, body) in [
        (
            "acl/auth-method",
            json!({"Name": "sso", "Type": "jwt", "Config": {"JWTValidationPubKeys": [signer.pem]}}),
        ),
        (
            "acl/binding-rule",
            json!({"AuthMethod": "sso", "BindType": "service", "BindName": "web"}),
        ),
        ("agent/token/agent", json!({"Token": MANAGEMENT_TOKEN})),
        (
            "agent/service/register",
            json!({"Name": "web", "Check": {"TTL": "60s"}}),
        ),
    ] {
        acl_server.admin_request("PUT", &format!("/v1/{path}"), &body)?;
    }
    let server = &mut acl_server.server;

    for line in [
        "snapshot save new.snap",
        "snapshot save old.snap",
        "snapshot save -format=consul consul.snap",
        "snapshot agent -interval=0 -local-path=.",
        "keyring -install=5K9OtfP7efFrNKe5WCQvXvnaXJ5cWP0SvXiwe0kkjM4=",
        &format!(
            "login -method=sso -bearer-token-file={} -token-sink-file=token",
            input.path().display()
        ),
        "debug -capture=members -output=archived",
        "debug -capture=members -archive=false -output=debug",
        "tls ca create",
        "tls cert create -server",
        "init -bind=10.0.0.1",
    ] {
        run(server, dir, line)?;
    }
    back_up_log(server, dir)?;
    server.kill()?;
    let mut exposed = Vec::new();
    find_exposed(server.data_dir(), &mut exposed)?;
    run(server, dir, &format!("recover {}", server.data_dir().display()))?;

    find_exposed(server.data_dir(), &mut exposed)?;
    find_exposed(dir, &mut exposed)?;
    ensure!(exposed.is_empty(), "{exposed:#?}");
    Ok(())
}
