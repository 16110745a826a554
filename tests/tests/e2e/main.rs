//! End-to-end tests of the real binary, grouped by feature. Each test starts its own server.

mod acl;
mod acl_enforcement;
mod acl_model;
mod acl_revocation;
mod audit;
mod auth_methods;
mod backups;
mod blocking_queries;
mod cli;
mod client_isolation;
mod commands;
mod config;
mod config_reload;
mod consul_migration;
mod cors;
mod data_dir;
mod disk_full;
mod durability;
mod extensions;
mod fair_locks;
mod headers;
mod kv;
mod kv_lists;
mod leader_election;
mod lifecycle;
mod lock_queues;
mod locks;
mod malformed_requests;
mod modified_by;
mod observability;
mod prepared_queries;
mod raft_kv_demo;
mod recover;
mod session_checks;
mod sessions;
mod snapshots;
mod tls;
mod txn;

use std::io::Write as _;

use anyhow::Result;

/// Prints the reason why a test cannot run, and lets the test pass.
fn skip(reason: &str) -> Result<()> {
    writeln!(std::io::stderr(), "skipped: {reason}")?;
    Ok(())
}
