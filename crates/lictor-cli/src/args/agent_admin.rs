//! Flags of the commands that act on a single agent: `info`, `reload`, `maint`, `monitor`, `debug` and
//! `validate`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use lictor_config::{ConfigFormat, parse_duration};

use super::OutputFormat;
use super::connection::ClientArgs;

/// Arguments of commands that read without further options.
#[derive(Debug, Args)]
pub(crate) struct ReportArgs {
    /// Extra command-line arguments, which are accepted and ignored, as in Consul.
    #[arg(hide = true)]
    pub(crate) rest: Vec<String>,
    /// Output format of the report.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) format: OutputFormat,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Args)]
pub(crate) struct InfoArgs {
    /// Also show Lictor's version. The field `version` has the Consul version that the agent reports to clients.
    #[arg(long)]
    pub(crate) lictor_version: Option<bool>,
    #[command(flatten)]
    pub(crate) report: ReportArgs,
}

#[derive(Debug, Args)]
pub(crate) struct ReloadArgs {
    /// Positional arguments, which are ignored, as in Consul.
    #[arg(hide = true)]
    pub(crate) rest: Vec<String>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Args)]
pub(crate) struct MaintArgs {
    /// Enable maintenance mode.
    #[arg(long)]
    pub(crate) enable: Option<bool>,
    /// Disable maintenance mode.
    #[arg(long)]
    pub(crate) disable: Option<bool>,
    /// Reason for the maintenance, shown in the maintenance health check.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) reason: String,
    /// ID of the service whose maintenance mode is changed. Default: the whole node.
    #[arg(long, value_name = "ID", default_value = "", hide_default_value = true)]
    pub(crate) service: String,
    /// Positional arguments, which are ignored, as in Consul.
    #[arg(hide = true)]
    pub(crate) rest: Vec<String>,
    /// Output format of the list of what is in maintenance.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) format: OutputFormat,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Args)]
pub(crate) struct MonitorArgs {
    /// Minimum log level to stream: trace, debug, info, warn or err. May be more verbose than the agent's own
    /// log level.
    #[arg(long, value_name = "LEVEL")]
    pub(crate) log_level: Option<String>,
    /// Print each log line as a JSON object.
    #[arg(long)]
    pub(crate) log_json: Option<bool>,
    /// Output format of the log. `json` is equivalent to -log-json.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) format: OutputFormat,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Args)]
pub(crate) struct DebugArgs {
    /// Extra command-line arguments, collected only to report an error: `lictor debug` takes only flags.
    #[arg(hide = true)]
    pub(crate) rest: Vec<String>,
    /// Compress the output directory into PATH.tar.gz when the capture ends. Default: true.
    #[arg(long)]
    pub(crate) archive: Option<bool>,
    /// Data to capture: agent, host, members, metrics, logs or raft; may be repeated. Default: all.
    #[arg(long, value_name = "TARGET")]
    pub(crate) capture: Vec<String>,
    /// Total duration of the capture, at least 10s.
    #[arg(long, default_value = "5m", value_parser = parse_duration)]
    pub(crate) duration: Duration,
    /// Interval between samples of changing data such as metrics, at least 5s.
    #[arg(long, default_value = "30s", value_parser = parse_duration)]
    pub(crate) interval: Duration,
    /// Output directory, which also names the archive. It must not exist yet.
    #[arg(long, value_name = "PATH")]
    pub(crate) output: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Args)]
pub(crate) struct ValidateArgs {
    /// Files and directories that together form the complete configuration.
    #[arg(value_name = "FILE_OR_DIRECTORY")]
    pub(crate) paths: Vec<PathBuf>,
    /// Parse all configuration files in this format, regardless of their extensions.
    #[arg(long, value_enum)]
    pub(crate) config_format: Option<ConfigFormat>,
    /// Also read the TLS certificates and keys, and fail if the agent could not use them.
    #[arg(long)]
    pub(crate) certificates: Option<bool>,
    /// Print nothing if the configuration is valid.
    #[arg(long)]
    pub(crate) quiet: Option<bool>,
    /// Output format of the result.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) format: OutputFormat,
}
