//! End-to-end tests of the real binary, grouped by feature. Each test starts its own server.

mod access;
mod audit;
mod authors;
mod backups;
mod bad_input;
mod blocking;
mod checks;
mod cli;
mod commands;
mod config;
mod data_dir;
mod demo;
mod disk_full;
mod doors;
mod durability;
mod election;
mod extensions;
mod fair_locks;
mod fairness;
mod headers;
mod kv;
mod lifecycle;
mod lines;
mod lists;
mod locks;
mod logins;
mod moving;
mod observability;
mod origins;
mod prepared;
mod recover;
mod reload;
mod revoked;
mod rights;
mod sessions;
mod snapshots;
mod tls;
mod txn;

use std::io::Write as _;

use anyhow::Result;

/// Prints the reason why a test cannot run, and lets the test pass.
fn skip(why: &str) -> Result<()> {
    writeln!(std::io::stderr(), "skipped: {why}")?;
    Ok(())
}
