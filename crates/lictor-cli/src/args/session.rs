//! Flags of the `session` command.

use std::time::Duration;

use clap::{Args, Subcommand};

use super::OutputFormat;
use super::connection::ClientArgs;
use super::units::parse_duration;

#[derive(Debug, Subcommand)]
pub(crate) enum SessionCommand {
    /// Create a session and print its ID.
    Create(CreateArgs),
    /// Destroy a session. Its locked keys are released or deleted, depending on the session's behavior.
    Destroy(SessionIdArgs),
    /// Show a session, or why it ended.
    Info(SessionIdArgs),
    /// List all sessions, or those that ended recently.
    List(ListArgs),
    /// List the sessions of a node.
    Node(NodeArgs),
    /// Renew a session's TTL.
    Renew(SessionIdArgs),
}

#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// Human-readable name of the session. It does not have to be unique.
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// Node that owns the session. Default: the agent's node.
    #[arg(long)]
    pub(crate) node: Option<String>,
    /// Session TTL from 10s to 24h, such as 30s. The session expires unless it is renewed.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) ttl: Option<Duration>,
    /// Time during which the session's locks cannot be acquired after the session is invalidated, such as
    /// 15s.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) lock_delay: Option<Duration>,
    /// Whether to release or delete the locked keys when the session is invalidated.
    #[arg(long, value_parser = ["release", "delete"])]
    pub(crate) behavior: Option<String>,
    /// Node health check whose failure invalidates the session; may be repeated. Use "" for no checks.
    #[arg(long, value_name = "CHECK")]
    pub(crate) node_check: Option<Vec<String>>,
    /// Service health check whose failure invalidates the session; may be repeated.
    #[arg(long, value_name = "CHECK")]
    pub(crate) service_check: Vec<String>,
    /// Output format of the new session's ID.
    #[arg(long, value_enum, default_value_t = OutputFormat::Pretty)]
    pub(crate) format: OutputFormat,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Args)]
pub(crate) struct SessionIdArgs {
    /// ID of the session, or a unique prefix of it.
    #[arg(value_name = "SESSION")]
    pub(crate) id: String,
    /// Output format of the command's result.
    #[arg(long, value_enum, default_value_t = OutputFormat::Pretty)]
    pub(crate) format: OutputFormat,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// List the sessions that ended recently and the reasons, newest first.
    #[arg(long)]
    pub(crate) ended: Option<bool>,
    /// Output format of the session list.
    #[arg(long, value_enum, default_value_t = OutputFormat::Pretty)]
    pub(crate) format: OutputFormat,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Args)]
pub(crate) struct NodeArgs {
    /// Name of the node whose sessions are listed.
    pub(crate) node: String,
    /// Output format of the node's session list.
    #[arg(long, value_enum, default_value_t = OutputFormat::Pretty)]
    pub(crate) format: OutputFormat,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}
