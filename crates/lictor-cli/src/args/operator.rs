//! Flags of the `operator` and `keyring` commands.

use std::time::Duration;

use clap::{Args, Subcommand};
use lictor_config::parse_duration;

use super::OutputFormat;
use super::agent_admin::ReportArgs;
use super::connection::ClientArgs;

#[derive(Debug, Subcommand)]
pub(crate) enum OperatorCommand {
    /// Inspect and configure autopilot, which promotes new servers and removes dead ones.
    #[command(subcommand)]
    Autopilot(AutopilotCommand),
    /// Inspect and change the Raft peer configuration.
    #[command(subcommand)]
    Raft(RaftCommand),
    /// Show the number of registered nodes and services.
    #[command(subcommand)]
    Usage(UsageCommand),
    /// Show the version of each server, and the cluster version: the highest feature level that all servers
    /// support.
    Version(ReportArgs),
}

#[derive(Debug, Subcommand)]
pub(crate) enum AutopilotCommand {
    /// Show the autopilot configuration.
    GetConfig(ReportArgs),
    /// Update the autopilot configuration.
    SetConfig(SetConfigArgs),
    /// Show the health of all servers, as seen by autopilot.
    State(ReportArgs),
}

#[derive(Debug, Args)]
pub(crate) struct SetConfigArgs {
    /// Whether to remove a server after 10 seconds of silence, or the failure timeout if that is longer.
    #[arg(long)]
    pub(crate) cleanup_dead_servers: Option<bool>,
    /// Stored for compatibility with Consul. Upgrade migrations are not supported.
    #[arg(long)]
    pub(crate) disable_upgrade_migration: Option<bool>,
    /// Maximum time without contact with the leader before a server is considered unhealthy.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) last_contact_threshold: Option<Duration>,
    /// Maximum number of log entries that a server may lag behind before it is considered unhealthy.
    #[arg(long, value_name = "COUNT")]
    pub(crate) max_trailing_logs: Option<u64>,
    /// Minimum number of servers. Autopilot does not remove dead servers below this number.
    #[arg(long, value_name = "COUNT")]
    pub(crate) min_quorum: Option<u64>,
    /// Stored for compatibility with Consul. Redundancy zones are not supported.
    #[arg(long, value_name = "TAG")]
    pub(crate) redundancy_zone_tag: Option<String>,
    /// Time for which a new server must be healthy before it is promoted to voter.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) server_stabilization_time: Option<Duration>,
    /// Stored for compatibility with Consul. Upgrade migrations are not supported.
    #[arg(long, value_name = "TAG")]
    pub(crate) upgrade_version_tag: Option<String>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum RaftCommand {
    /// List the servers in the Raft configuration.
    ListPeers(ReportArgs),
    /// Remove a permanently failed server from the Raft configuration.
    RemovePeer(RemovePeerArgs),
    /// Transfer leadership to another server.
    TransferLeader(TransferLeaderArgs),
}

#[derive(Debug, Args)]
pub(crate) struct RemovePeerArgs {
    /// Address of the server to remove.
    #[arg(long, value_name = "HOST:PORT", default_value = "", hide_default_value = true)]
    pub(crate) address: String,
    /// Node ID of the server to remove.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) id: String,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Args)]
pub(crate) struct TransferLeaderArgs {
    /// Node ID of the server that should become the leader. Default: the leader chooses one.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) id: String,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum UsageCommand {
    /// Count nodes, services and service instances.
    Instances(InstancesArgs),
}

#[derive(Debug, Args)]
pub(crate) struct InstancesArgs {
    /// Report the counts of all datacenters.
    #[arg(long)]
    pub(crate) all_datacenters: Option<bool>,
    /// Report only billable service instances, which excludes the service mesh.
    #[arg(long)]
    pub(crate) billable: Option<bool>,
    /// Report only service mesh instances.
    #[arg(long)]
    pub(crate) connect: Option<bool>,
    /// Output format of the counts.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) format: OutputFormat,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Args)]
pub(crate) struct KeyringArgs {
    /// Install a new encryption key on all servers, in addition to the existing keys.
    #[arg(long, value_name = "KEY", default_value = "", hide_default_value = true)]
    pub(crate) install: String,
    /// List the encryption keys and the number of nodes that have each.
    #[arg(long)]
    pub(crate) list: Option<bool>,
    /// List the primary encryption keys and the number of nodes that use each.
    #[arg(long)]
    pub(crate) list_primary: Option<bool>,
    /// List only the keys of the local datacenter.
    #[arg(long)]
    pub(crate) local_only: Option<bool>,
    /// Accepted for compatibility with Consul (0 to 5). Has no effect, because Lictor does not relay keyring
    /// responses through other nodes.
    #[arg(long, value_name = "COUNT", default_value_t = 0, hide_default_value = true)]
    pub(crate) relay_factor: i64,
    /// Remove an encryption key from all servers. The primary key cannot be removed.
    #[arg(long, value_name = "KEY", default_value = "", hide_default_value = true)]
    pub(crate) remove: String,
    /// Make an installed encryption key the primary key, which servers use to authenticate.
    #[arg(
        long = "use",
        value_name = "KEY",
        default_value = "",
        hide_default_value = true
    )]
    pub(crate) make_primary: String,
    /// Positional arguments, which are ignored, as in Consul.
    #[arg(hide = true)]
    pub(crate) rest: Vec<String>,
    /// Output format of -list and -list-primary.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) format: OutputFormat,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}
