//! Runs every example against a real server, as well as the shell commands in `README.md`,
//! `docs/getting-started/quick-start.md` and `docs/reference/fair-locks.md`.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Server, skip};

fn run(example: &str) -> Result<()> {
    let server = Server::start()?;

    let output = Command::new(example)
        .arg(format!("http://{}", server.http_addr()))
        .output()?;

    let (out, err) = (
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr),
    );
    ensure!(output.status.success(), "{example}: {out}{err}");
    let remaining = server.get("/v1/kv/examples/?keys")?;
    ensure!(
        remaining.status == 404,
        "the example did not delete its keys: {}",
        remaining.text()
    );
    Ok(())
}

#[test]
fn leader_election() -> Result<()> {
    run(env!("CARGO_BIN_EXE_leader_election"))
}

#[test]
fn distributed_lock() -> Result<()> {
    run(env!("CARGO_BIN_EXE_distributed_lock"))
}

#[test]
fn config_watch() -> Result<()> {
    run(env!("CARGO_BIN_EXE_config_watch"))
}

#[test]
fn readme_commands_print_documented_output() -> Result<()> {
    run_documented_commands(include_str!("../../README.md"), 7)
}

#[test]
fn quick_start_commands_print_documented_output() -> Result<()> {
    run_documented_commands(include_str!("../../docs/getting-started/quick-start.md"), 12)
}

#[test]
fn fair_lock_curl_commands_print_documented_output() -> Result<()> {
    run_documented_commands(include_str!("../../docs/reference/fair-locks.md"), 5)
}

/// Returns the name of the shell variable that `line` sets for later commands, if any.
fn assigned_variable(line: &str) -> Option<&str> {
    let (name, _) = line.split_once('=')?;
    matches!(name, "SESSION" | "INDEX").then_some(name)
}

/// Runs the client commands of a Markdown page in order, in one shell. A trailing `# ` comment gives a
/// command's expected output. The page must have at least `min_expected` such comments.
fn run_documented_commands(page: &str, min_expected: usize) -> Result<()> {
    if Command::new("curl").arg("--version").output().is_err() {
        return skip("needs curl");
    }
    let server = Server::start()?;
    let lines: Vec<_> = page
        .lines()
        .filter(|line| {
            let starts_with = |word| line.starts_with(word);
            // Select only `curl` commands for Lictor's port 8500. The page also shows commands for other
            // programs.
            (starts_with("curl") && line.contains(":8500"))
                || assigned_variable(line).is_some()
                || (starts_with("lictor ") && !starts_with("lictor agent"))
        })
        .collect();
    let expected: Vec<_> = lines
        .iter()
        .map(|line| line.split_once("  #").map(|(_, text)| text.trim()))
        .collect();
    ensure!(
        expected.iter().flatten().count() >= min_expected,
        "the page has too few commands with expected output"
    );

    // Print a separator after each command, so that the output can be split by command.
    let script = lines.iter().fold(String::new(), |script, line| {
        // Abort if an assigned shell variable is empty. With an empty `INDEX`, a blocking query would not
        // block but would still print the expected output, so the test would pass by mistake.
        let check = assigned_variable(line).map(|name| format!(": \"${{{name}:?}}\"\n"));
        script + line + "\n" + &check.unwrap_or_default() + "printf '\\036'\n"
    });
    let script = script
        .replace("127.0.0.1:8500", &server.http_addr().to_string())
        .replace("curl ", "curl -sS ");
    // Use a separate working directory, with the binary linked into it as `lictor`.
    let dir = server.temp_dir().join("shell");
    std::fs::create_dir(&dir)?;
    std::os::unix::fs::symlink(lictor_tests::binary()?, dir.join("lictor"))?;
    let path = format!("{}:{}", dir.display(), std::env::var("PATH").unwrap_or_default());
    let output = Command::new("sh")
        .args(["-c", &script])
        .current_dir(&dir)
        .env("PATH", path)
        .env("CONSUL_HTTP_ADDR", server.http_addr().to_string())
        .output()?;
    let printed = String::from_utf8(output.stdout)?;

    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(errors.is_empty(), "{errors}");
    for ((line, expected), printed) in lines.iter().zip(expected).zip(printed.split('\u{1e}')) {
        ensure!(
            expected.is_none_or(|expected| printed.trim() == expected),
            "the command `{line}` printed unexpected output: {printed}"
        );
        ensure!(
            !line.starts_with("curl") || !printed.contains("rror"),
            "the command `{line}` printed unexpected output: {printed}"
        );
    }
    let count = printed.matches('\u{1e}').count();
    ensure!(
        count == lines.len(),
        "only {count} of {} commands ran",
        lines.len()
    );
    server
        .get("/v1/status/leader")
        .map(drop)
        .context("the server stopped responding after the documented commands")
}
