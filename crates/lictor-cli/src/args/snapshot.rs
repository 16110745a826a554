//! Flags of the `snapshot` command.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

use super::connection::ClientArgs;
use super::s3::{BucketArgs, StoreArgs};
use super::units::parse_duration;

#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Save snapshots periodically until interrupted.
    Agent(Box<SnapshotAgentArgs>),
    /// Save a snapshot of the cluster state to a file and verify the file.
    Save(SaveArgs),
    /// Replace the entire cluster state with the contents of a snapshot.
    Restore(RestoreArgs),
    /// Show the metadata and contents summary of a snapshot file.
    Inspect(InspectArgs),
}

/// Arguments of `snapshot agent`. Flags override configuration files, and later files override earlier ones.
#[derive(Debug, Default, Args)]
pub(crate) struct SnapshotAgentArgs {
    #[command(flatten)]
    pub(crate) schedule: ScheduleArgs,
    /// Directory to store snapshots in, which is created if necessary. Default: the current directory.
    #[arg(long, value_name = "DIR")]
    pub(crate) local_path: Option<PathBuf>,
    /// JSON configuration file in the format of Consul's snapshot agent; may be repeated.
    #[arg(long, value_name = "FILE")]
    pub(crate) config_file: Vec<PathBuf>,
    /// Directory of configuration files with the extension .json; may be repeated.
    #[arg(long, value_name = "DIR")]
    pub(crate) config_dir: Vec<PathBuf>,
    #[command(flatten)]
    pub(crate) bucket: BucketArgs,
    #[command(flatten)]
    pub(crate) store: StoreArgs,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

/// The schedule and retention settings of the snapshot agent.
#[derive(Debug, Clone, Default, Args, Deserialize)]
#[serde(default)]
pub(crate) struct ScheduleArgs {
    /// Interval between snapshots. With 0, save one snapshot and exit. Default: 1h.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    #[serde(deserialize_with = "duration")]
    pub(crate) interval: Option<Duration>,
    /// Number of snapshots to keep, or 0 to keep all. Default: 30.
    #[arg(long, value_name = "COUNT")]
    pub(crate) retain: Option<usize>,
    /// Key used for leader election among snapshot agents. Only the lock holder saves snapshots, and the
    /// others stand by. Default: `lictor-snapshot/lock`.
    #[arg(long, value_name = "KEY")]
    pub(crate) lock_key: Option<String>,
    /// Number of consecutive failures to tolerate before the snapshot agent exits with an error. Default: 3.
    #[arg(long, value_name = "COUNT")]
    pub(crate) max_failures: Option<u32>,
    /// Also save the Raft log continuously, to allow point-in-time restores with `restore -at`.
    #[arg(long)]
    pub(crate) log: Option<bool>,
    /// Directory for snapshots before they are uploaded to S3. Default: the system's temporary directory.
    #[arg(long, value_name = "DIR")]
    pub(crate) local_scratch_path: Option<PathBuf>,
}

impl ScheduleArgs {
    /// Fills unset fields from `other`.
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
    /// Path of the snapshot file to write.
    pub(crate) file: Vec<String>,
    /// Values to append to the file name: version, dc, or both separated by a comma.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "NAMES")]
    pub(crate) append_filename: String,
    /// Snapshot file format. Use `consul` for a file that Consul can restore; data that Consul does not
    /// support is reported.
    #[arg(long)]
    pub(crate) format: Option<SnapshotFormat>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

/// The format of a snapshot file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum SnapshotFormat {
    /// Lictor's native snapshot format.
    Lictor,
    /// Consul's snapshot format, which both Consul and Lictor can restore.
    Consul,
}

#[derive(Debug, Default, Args)]
pub(crate) struct RestoreArgs {
    /// Snapshot file saved by Lictor or Consul, or `s3://BUCKET/KEY` for a snapshot in S3.
    pub(crate) file: Vec<String>,
    /// Restore the state as of this log index or time, such as 2026-12-20T14:05:00Z. FILE must then be the
    /// directory or `s3://BUCKET/PREFIX` that `snapshot agent -log` writes to, or one snapshot in it.
    #[arg(long, value_name = "TIME|INDEX")]
    pub(crate) at: Option<String>,
    #[command(flatten)]
    pub(crate) store: StoreArgs,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Args)]
pub(crate) struct InspectArgs {
    /// Snapshot file to inspect, or `s3://BUCKET/KEY` for a snapshot in S3.
    pub(crate) file: Vec<String>,
    /// Output format: pretty or json.
    #[arg(long, default_value = "pretty")]
    pub(crate) format: String,
    /// Show the size of the KV data, grouped by key prefix.
    #[arg(long)]
    pub(crate) kvdetails: Option<bool>,
    /// Number of slash-separated key segments that -kvdetails groups by.
    #[arg(long, default_value_t = 2, value_name = "NUMBER")]
    pub(crate) kvdepth: usize,
    /// Include only the keys with this prefix in -kvdetails.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "PREFIX")]
    pub(crate) kvfilter: String,
    #[command(flatten)]
    pub(crate) store: StoreArgs,
}
