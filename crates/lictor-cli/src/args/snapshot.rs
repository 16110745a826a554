//! Flags of `snapshot`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

use super::client::ClientArgs;
use super::s3::{BucketArgs, StoreArgs};
use crate::config::parse_duration;

#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Save the whole state at intervals, until a signal.
    Agent(Box<AgentArgs>),
    /// Save the whole state to a file, and check the file.
    Save(SaveArgs),
    /// Put the state of a file in the place of the whole state.
    Restore(RestoreArgs),
    /// Show what a file holds.
    Inspect(InspectArgs),
}

/// Flags win over files, and later files over earlier ones.
#[derive(Debug, Default, Args)]
pub(crate) struct AgentArgs {
    #[command(flatten)]
    pub(crate) plan: PlanArgs,
    /// The folder that archives are written to; this one if not given.
    #[arg(long, value_name = "DIR")]
    pub(crate) local_path: Option<PathBuf>,
    /// A JSON file with these settings, in the form of Consul's. Can be repeated.
    #[arg(long, value_name = "FILE")]
    pub(crate) config_file: Vec<PathBuf>,
    /// A folder of such files, whose names end with .json. Can be repeated.
    #[arg(long, value_name = "DIR")]
    pub(crate) config_dir: Vec<PathBuf>,
    #[command(flatten)]
    pub(crate) bucket: BucketArgs,
    #[command(flatten)]
    pub(crate) store: StoreArgs,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

/// When archives are saved, and how many are kept.
#[derive(Debug, Clone, Default, Args, Deserialize)]
#[serde(default)]
pub(crate) struct PlanArgs {
    /// The pause between two archives, 1h if not given; with 0 one is saved, and that is all.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    #[serde(deserialize_with = "duration")]
    pub(crate) interval: Option<Duration>,
    /// How many archives are kept, 30 if not given; all with 0.
    #[arg(long, value_name = "COUNT")]
    pub(crate) retain: Option<usize>,
    /// Of several agents with the same key one saves, and another goes on when it ends; `lictor-snapshot/lock` if not given.
    #[arg(long, value_name = "KEY")]
    pub(crate) lock_key: Option<String>,
    /// After more failures in a row the agent ends with an error; 3 if not given.
    #[arg(long, value_name = "COUNT")]
    pub(crate) max_failures: Option<u32>,
    /// Keep the log beside the archives, so that `restore -at` brings back any moment.
    #[arg(long)]
    pub(crate) log: Option<bool>,
    /// The folder for archives on their way to a bucket; that for temporary files if not given.
    #[arg(long, value_name = "DIR")]
    pub(crate) local_scratch_path: Option<PathBuf>,
}

impl PlanArgs {
    /// What is not given is taken from `other`.
    pub(crate) fn or(self, other: Self) -> Self {
        Self {
            interval: self.interval.or(other.interval),
            retain: self.retain.or(other.retain),
            lock_key: self.lock_key.or(other.lock_key),
            max_failures: self.max_failures.or(other.max_failures),
            log: self.log.or(other.log),
            local_scratch_path: self.local_scratch_path.or(other.local_scratch_path),
        }
    }
}

fn duration<'de, D: Deserializer<'de>>(value: D) -> Result<Option<Duration>, D::Error> {
    let text = String::deserialize(value)?;
    parse_duration(&text).map(Some).map_err(D::Error::custom)
}

#[derive(Debug, Default, Args)]
pub(crate) struct SaveArgs {
    /// The file to write.
    pub(crate) file: Vec<String>,
    /// What to put into the file's name: version, dc, or both with a comma.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "NAMES")]
    pub(crate) append_filename: String,
    /// `consul` for a file that a Consul 1.14 restores. What that one does not know is told.
    #[arg(long)]
    pub(crate) format: Option<Format>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

/// Who can restore an archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Lictor.
    Lictor,
    /// A Consul, and Lictor.
    Consul,
}

#[derive(Debug, Default, Args)]
pub(crate) struct RestoreArgs {
    /// The file to read: one that Lictor saved, or a Consul; `s3://BUCKET/KEY` for one in a store.
    pub(crate) file: Vec<String>,
    /// Of the folder that is named in the place of a file, or `s3://BUCKET/PREFIX`, restore the state as it was after the entry
    /// of this index or at this time, as in 2026-12-20T14:05:00Z. `snapshot agent -log` keeps what that takes.
    #[arg(long, value_name = "TIME|INDEX")]
    pub(crate) at: Option<String>,
    #[command(flatten)]
    pub(crate) store: StoreArgs,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Args)]
pub(crate) struct InspectArgs {
    /// The file to read; `s3://BUCKET/KEY` for one in a store.
    pub(crate) file: Vec<String>,
    /// How to print it: pretty or json.
    #[arg(long, default_value = "pretty")]
    pub(crate) format: String,
    /// Show how much room keys take, by their first names.
    #[arg(long)]
    pub(crate) kvdetails: Option<bool>,
    /// How many names of a key, divided by slashes, -kvdetails tells apart.
    #[arg(long, default_value_t = 2, value_name = "NUMBER")]
    pub(crate) kvdepth: usize,
    /// Only keys that begin so count for -kvdetails.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "PREFIX")]
    pub(crate) kvfilter: String,
    #[command(flatten)]
    pub(crate) store: StoreArgs,
}
