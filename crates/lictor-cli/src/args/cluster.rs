//! Flags of the cluster commands: `members`, `join`, `leave`, `force-leave`, `rtt` and `event`.

use clap::Args;

use super::OutputFormat;
use super::connection::ClientArgs;

#[derive(Debug, Args)]
pub(crate) struct MembersArgs {
    /// Print all tags of each member.
    #[arg(long)]
    pub(crate) detailed: Option<bool>,
    /// Print only the members that match this filter expression.
    #[arg(long, value_name = "EXPRESSION")]
    pub(crate) filter: Option<String>,
    /// Output format of the member list.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) format: OutputFormat,
    /// Show Lictor's version in the Build column, instead of the Consul version that agents report to clients.
    #[arg(long)]
    pub(crate) lictor_version: Option<bool>,
    /// Accepted for compatibility with Consul and ignored: network segments are not supported.
    #[arg(long, hide = true)]
    pub(crate) segment: Option<String>,
    /// Print only the members whose status matches this regular expression. Exits with code 2 if none match.
    #[arg(long, value_name = "REGEX", default_value = ".*", hide_default_value = true)]
    pub(crate) status: String,
    /// Print the servers of all datacenters, named NODE.DATACENTER. The agent must be a server.
    #[arg(long)]
    pub(crate) wan: Option<bool>,
    /// Positional arguments, which are ignored, as in Consul.
    #[arg(hide = true)]
    pub(crate) rest: Vec<String>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Args)]
pub(crate) struct JoinArgs {
    /// Addresses of servers to join.
    #[arg(value_name = "ADDRESS")]
    pub(crate) addresses: Vec<String>,
    /// Federate with the datacenter of these servers. The default port is 8302. The agent must be a server.
    #[arg(long)]
    pub(crate) wan: Option<bool>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Args)]
pub(crate) struct LeaveArgs {
    /// Extra command-line arguments, collected only to report an error: `lictor leave` takes only flags.
    #[arg(hide = true)]
    pub(crate) rest: Vec<String>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Args)]
pub(crate) struct ForceLeaveArgs {
    /// Node name of the failed member.
    #[arg(value_name = "NAME")]
    pub(crate) name: Vec<String>,
    /// Also remove the member from the member list immediately.
    #[arg(long)]
    pub(crate) prune: Option<bool>,
    /// Remove a server of another datacenter, named NODE.DATACENTER.
    #[arg(long)]
    pub(crate) wan: Option<bool>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Args)]
pub(crate) struct RttArgs {
    /// One or two node names. The second defaults to the agent's own node.
    #[arg(value_name = "NODE")]
    pub(crate) nodes: Vec<String>,
    /// Estimate the round-trip time between servers across datacenters. Name each node as NODE.DATACENTER.
    #[arg(long)]
    pub(crate) wan: Option<bool>,
    /// Output format of the estimate.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) format: OutputFormat,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Args)]
pub(crate) struct EventArgs {
    /// Payload of the event.
    #[arg(value_name = "PAYLOAD")]
    pub(crate) payload: Vec<String>,
    /// Name of the event.
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// Deliver the event only to nodes whose name matches this regular expression.
    #[arg(long, value_name = "REGEX")]
    pub(crate) node: Option<String>,
    /// Deliver the event only to nodes with a service whose name matches this regular expression.
    #[arg(long, value_name = "REGEX")]
    pub(crate) service: Option<String>,
    /// Deliver the event only to nodes whose matching service has a tag that matches this regular expression.
    /// Requires -service.
    #[arg(long, value_name = "REGEX")]
    pub(crate) tag: Option<String>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}
