//! CLI commands against a running server. Scenarios run with Lictor's CLI and, if available, with Consul's.
//! Both must produce the same output and exit codes.

mod consul_subcommands;
mod demo;
mod diagnostics;
mod kv_history;
mod kv_rollback;
mod kv_sync;
mod lock;
mod lock_descendants;
mod lock_diagnostics;
mod lock_signals;
mod watch;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use lictor_tests::{Cli, Server, wait_until};

/// Timeout for a condition that takes a few round trips.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Runs a scenario with Lictor's CLI and then with Consul's, each against a new server.
fn with_each_cli(scenario: impl Fn(&Server, &Cli) -> Result<()>) -> Result<()> {
    let server = Server::start()?;
    scenario(&server, &Cli::lictor(&server)?).context("failed with Lictor's CLI")?;
    let server = Server::start()?;
    match Cli::consul(&server)? {
        Some(consul) => scenario(&server, &consul).context("failed with Consul's CLI"),
        None => lictor_tests::skip_repetition_with_consul(),
    }
}

fn await_file(path: &Path, expected: &str) -> Result<()> {
    wait_until("the file to contain the expected text", TIMEOUT, || {
        let text = std::fs::read_to_string(path).unwrap_or_default();
        Ok(text.contains(expected).then_some(()))
    })
    .with_context(|| path.display().to_string())
}
