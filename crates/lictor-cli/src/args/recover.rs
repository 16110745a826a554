//! Flags of the `recover` command.

use std::path::PathBuf;

/// Arguments of `lictor recover`.
#[derive(Debug, clap::Args)]
pub struct RecoverArgs {
    /// Print the recovery plan without changing any data.
    #[arg(long)]
    pub dry_run: Option<bool>,
    /// Replace a corrupt Raft log, keeping the checkpoint and the entries before the first unreadable one. Later
    /// writes are lost.
    #[arg(long)]
    pub discard_corrupt_log: Option<bool>,
    /// Data directories of all surviving servers. The servers must be stopped.
    #[arg(required = true, value_name = "DATA_DIR")]
    pub data_dirs: Vec<PathBuf>,
}
