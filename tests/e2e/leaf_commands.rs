//! Every leaf command does real work with a terminal on all three streams, and again with pipes.
//!
//! The list of commands comes from the parser. Each scenario is responsible for some top-level commands, and fails
//! unless it has run all of their leaves.

mod acl;
mod data;
mod flags;
mod local;
mod operations;
mod user;

use std::process::Command;

use anyhow::{Result, ensure};
use lictor_cli::leaf_commands;
use lictor_tests::{Server, Terminal, binary};

use self::user::{Streams, User};

/// Defines two tests for each scenario, and `COVERED`, the top-level commands of all scenarios.
macro_rules! scenarios {
    ($($name:ident: $scenario:path => [$($command:literal),+];)+) => {
        const COVERED: &[&str] = &[$($($command),+),+];
        $(mod $name {
            use super::*;

            #[test]
            fn work_in_a_terminal() -> Result<()> {
                run_scenario(Streams::Terminal, $scenario, &[$($command),+])
            }

            #[test]
            fn work_with_pipes() -> Result<()> {
                run_scenario(Streams::Pipes, $scenario, &[$($command),+])
            }
        })+
    };
}

scenarios! {
    acl_commands: acl::scenario => ["acl", "login", "logout"];
    key_commands: data::keys => ["kv", "session", "lock", "locks", "watch"];
    copy_commands: data::copies => ["snapshot", "mirror"];
    catalog_commands: data::catalog => ["demo", "services", "catalog", "maint", "event", "rtt"];
    diagnostic_commands: operations::diagnostics => ["info", "reload", "monitor", "debug", "doctor", "keyring"];
    cluster_commands: operations::cluster => ["join", "members", "operator", "leave", "force-leave"];
    offline_commands: local::offline => ["completion", "exec", "init", "install", "keygen", "man", "tls", "validate", "version"];
    server_commands: local::servers => ["agent", "raft-kv-demo", "recover"];
}

/// Returns whether `leaf` is one of the top-level `commands`, or is below one.
fn is_under(leaf: &str, commands: &[&str]) -> bool {
    leaf.split(' ')
        .next()
        .is_some_and(|first| commands.contains(&first))
}

fn run_scenario(streams: Streams, scenario: fn(&mut User) -> Result<()>, commands: &[&str]) -> Result<()> {
    let mut user = User::new(streams)?;
    scenario(&mut user)?;
    let mut missing = leaf_commands();
    missing.retain(|leaf| is_under(leaf, commands) && !user.has_run(leaf));
    ensure!(missing.is_empty(), "the scenario does not run {missing:?}");
    Ok(())
}

#[test]
fn every_command_belongs_to_a_scenario() {
    let mut missing = leaf_commands();
    missing.retain(|leaf| !is_under(leaf, COVERED));

    assert!(missing.is_empty(), "no scenario runs {missing:?}");
}

#[test]
fn progress_is_not_drawn_over_a_pipeline_or_from_the_background() -> Result<()> {
    let server = Server::start()?;
    server.put("/v1/kv/k", "v")?;
    for (line, shows_progress) in [
        ("\"$0\" kv export >/dev/null", true),
        ("\"$0\" kv export | cat", false),
        ("set -m; \"$0\" kv export >/dev/null & wait $!", false),
    ] {
        let mut bash = Command::new("bash");
        bash.args(["-c", line]).arg(binary()?);
        bash.env("CONSUL_HTTP_ADDR", server.http_addr().to_string());
        let mut terminal = Terminal::spawn(bash)?;

        ensure!(terminal.await_exit()?.success(), "{line}");

        let output = terminal.output();
        assert_eq!(
            output.contains("exported 1 key"),
            shows_progress,
            "{line}: {output:?}"
        );
    }
    Ok(())
}
