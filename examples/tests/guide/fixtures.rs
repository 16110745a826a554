//! The test fixtures. This file contains the one for Rust.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lictor_client::{Client, EndpointOptions};
use lictor_tests::{binary, repository_path};

use crate::in_each_language;
use crate::program::{Language, go, path_with_script, python};

// region: fixture
/// A server that is killed on drop, and the directory with its files.
struct DevServer {
    process: Child,
    _dir: tempfile::TempDir,
}

impl Drop for DevServer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Starts the program `lictor`, and returns the server with its HTTP address.
fn start_server(lictor: &Path) -> Result<(DevServer, String)> {
    let dir = tempfile::tempdir()?;
    let path = dir.path().join("ports.json");
    let flag = format!("-ports-file={}", path.display());
    let mut command = Command::new(lictor);
    command.args(["agent", "-dev", &flag]).stdout(Stdio::null());
    let process = command.env("TMPDIR", dir.path()).spawn()?;
    let mut server = DevServer { process, _dir: dir };
    let deadline = Instant::now() + Duration::from_secs(30);
    while !path.exists() {
        ensure!(server.process.try_wait()?.is_none(), "lictor exited");
        ensure!(Instant::now() < deadline, "timed out waiting for lictor");
        std::thread::sleep(Duration::from_millis(5));
    }
    let ports: serde_json::Value = serde_json::from_slice(&fs::read(path)?)?;
    Ok((server, format!("127.0.0.1:{}", ports["http"])))
}

async fn test_write(lictor: &Path) -> Result<()> {
    let (_server, address) = start_server(lictor)?;
    let client = Client::with_options(&EndpointOptions {
        http_addr: Some(address),
        ..EndpointOptions::default()
    })?;
    Ok(client.put("color", "blue").await?)
}
// endregion

in_each_language!(
    fixture_starts_and_stops_a_server,
    fixture_fails_when_the_server_exits
);

/// Runs the language's example test, with `script` in place of `lictor`.
fn run_example(language: Language, dir: &Path, script: &str) -> Result<()> {
    let path = path_with_script(dir, "lictor", script)?;
    let output = match language {
        Language::Rust => return tokio::runtime::Runtime::new()?.block_on(test_write(&dir.join("lictor"))),
        Language::Python => python()?
            .args(["-m", "pytest", "-p", "no:cacheprovider", "--tb=line"])
            .arg(repository_path("examples/python/test_fixture.py"))
            .env("PATH", path)
            .output()?,
        Language::Go => go()
            .args(["test", "-count=1", "./fixture"])
            .env("PATH", path)
            .output()?,
    };
    ensure!(output.status.success(), "{output:?}");
    Ok(())
}

fn fixture_starts_and_stops_a_server(language: Language) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let script = format!(r#"echo $$ >"$0.pid"; exec '{}' "$@""#, binary()?.display());

    run_example(language, dir.path(), &script)?;

    let pid = fs::read_to_string(dir.path().join("lictor.pid"))?;
    ensure!(
        !Path::new("/proc").join(pid.trim()).exists(),
        "the server is still running"
    );
    Ok(())
}

fn fixture_fails_when_the_server_exits(language: Language) -> Result<()> {
    let result = run_example(language, tempfile::tempdir()?.path(), "exit 1");

    let error = result.err().context("the example passed")?;
    ensure!(error.to_string().contains("lictor exited"), error);
    Ok(())
}
