//! Command-line definitions for clap. The flags are Consul's, and the `go_flag_syntax` module lets them be
//! written with a single dash, as in Go programs.

pub(crate) mod acl;
pub(crate) mod agent;
pub(crate) mod agent_admin;
pub(crate) mod catalog;
pub(crate) mod cluster;
pub(crate) mod connection;
pub(crate) mod demo;
pub(crate) mod go_flag_syntax;
pub(crate) mod init;
pub(crate) mod kv;
pub(crate) mod lock;
pub(crate) mod login;
pub(crate) mod mirror;
pub(crate) mod operator;
pub(crate) mod raft_kv_demo;
pub(crate) mod recover;
pub(crate) mod s3;
pub(crate) mod services;
pub(crate) mod session;
pub(crate) mod snapshot;
pub(crate) mod tls;
pub(crate) mod units;
pub(crate) mod watch;

use clap::{Parser, Subcommand};

/// A durable key-value, lock and session server compatible with Consul's HTTP API.
#[derive(Debug, Parser)]
#[command(
    name = "lictor",
    disable_version_flag = true,
    subcommand_required = true,
    arg_required_else_help = true
)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Manage ACL tokens, policies, roles and auth methods.
    #[command(subcommand)]
    Acl(acl::AclCommand),
    /// Run the Lictor agent in the foreground.
    Agent(Box<agent::AgentArgs>),
    /// List the datacenters, nodes and services in the catalog.
    #[command(subcommand)]
    Catalog(catalog::CatalogCommand),
    /// Print a shell completion script.
    Completion(CompletionArgs),
    /// Capture logs, metrics and cluster state over a period of time into a debug archive.
    Debug(Box<agent_admin::DebugArgs>),
    /// Populate an empty server with changing sample data until interrupted.
    Demo(demo::DemoArgs),
    /// Check a cluster or its configuration for security and health problems, most severe first.
    Doctor(Box<init::DoctorArgs>),
    /// Fire a user event.
    Event(cluster::EventArgs),
    /// Not supported: Lictor does not execute commands on remote nodes.
    Exec(ExecArgs),
    /// Remove a permanently failed member from the cluster.
    ForceLeave(cluster::ForceLeaveArgs),
    /// Print the agent's status and statistics.
    Info(agent_admin::InfoArgs),
    /// Generate configuration and certificates for a secure cluster, as one bundle per host.
    Init(init::InitArgs),
    /// Install a bundle from `lictor init` on this host, and start the systemd service with it.
    Install(init::InstallArgs),
    /// Join the agent to a cluster.
    Join(cluster::JoinArgs),
    /// Generate a new cluster encryption key.
    Keygen,
    /// List and change the cluster encryption keys.
    Keyring(Box<operator::KeyringArgs>),
    /// Read and write the key-value store.
    #[command(subcommand)]
    Kv(kv::KvCommand),
    /// Gracefully leave the cluster and shut down the agent.
    Leave(cluster::LeaveArgs),
    /// Run a command while holding a lock.
    Lock(Box<lock::LockArgs>),
    /// List locks with their holders, waiters and lock-delays.
    Locks(lock::LocksArgs),
    /// Log in with an auth method to obtain an ACL token.
    Login(Box<login::LoginArgs>),
    /// Delete an ACL token that was created by `login`.
    Logout(login::LogoutArgs),
    /// Enable or disable maintenance mode for the node or a service.
    Maint(agent_admin::MaintArgs),
    /// Write the man pages to a directory.
    #[command(hide = true)]
    Man(ManArgs),
    /// List the members of the cluster.
    Members(cluster::MembersArgs),
    /// Continuously copy keys from a running Consul cluster, to migrate without downtime.
    Mirror(Box<mirror::MirrorArgs>),
    /// Stream the agent's log.
    Monitor(agent_admin::MonitorArgs),
    /// Manage Raft peers and autopilot, and inspect cluster usage and versions.
    #[command(subcommand)]
    Operator(operator::OperatorCommand),
    /// Run a node that accepts the flags and HTTP API of Raft-KV-Demo, a separate Raft key-value server.
    RaftKvDemo(Box<raft_kv_demo::RaftKvDemoArgs>),
    /// Recover from permanent quorum loss, using one surviving server.
    Recover(recover::RecoverArgs),
    /// Reload the agent's configuration files.
    Reload(agent_admin::ReloadArgs),
    /// Estimate the network round-trip time between two nodes.
    Rtt(cluster::RttArgs),
    /// Register and deregister services with the local agent.
    #[command(subcommand)]
    Services(services::ServicesCommand),
    /// Create, renew, inspect and destroy sessions.
    #[command(subcommand)]
    Session(session::SessionCommand),
    /// Save, restore and inspect snapshots of the cluster state.
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
    /// Create a certificate authority (CA) and TLS certificates.
    #[command(subcommand)]
    Tls(tls::TlsCommand),
    /// Print the Lictor version.
    Version(VersionArgs),
    /// Validate configuration files without starting an agent.
    Validate(agent_admin::ValidateArgs),
    /// Run a command whenever a key, service, node, check or event changes.
    Watch(Box<watch::WatchArgs>),
}

#[derive(Debug, clap::Args)]
pub(crate) struct CompletionArgs {
    /// Shell to generate the completion script for.
    #[arg(value_enum)]
    pub(crate) shell: clap_complete::Shell,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ManArgs {
    /// Output directory for the man pages.
    pub(crate) dir: std::path::PathBuf,
}

/// The arguments of Consul's `exec`. They are accepted, so that the command can explain that it is not supported.
#[derive(Debug, clap::Args)]
#[command(args = ["node", "service", "tag", "prefix", "wait", "wait-repl"].map(ignored_flag))]
#[command(args = ["shell", "verbose"].map(|name| ignored_flag(name).value_parser(clap::value_parser!(bool))))]
pub(crate) struct ExecArgs {
    /// The remote command, which is ignored.
    #[arg(hide = true, trailing_var_arg = true)]
    pub(crate) rest: Vec<String>,
    #[command(flatten)]
    pub(crate) client: connection::ClientArgs,
}

fn ignored_flag(name: &'static str) -> clap::Arg {
    clap::Arg::new(name).long(name).hide(true)
}

#[derive(Debug, clap::Args)]
pub(crate) struct VersionArgs {
    /// Output format of the version information.
    #[arg(long, value_enum, default_value_t = OutputFormat::Pretty)]
    pub(crate) format: OutputFormat,
    /// Whether the binary was invoked as `consul`.
    #[arg(skip)]
    pub(crate) as_consul: bool,
}

/// Returns the `-format` flag of a command that always prints JSON. Scripts can thus pass it to every command that
/// reads.
fn json_only_format() -> clap::Arg {
    let flag = clap::Arg::new("format").long("format").value_name("FORMAT");
    flag.value_parser(["json"])
        .help("Output format, which is always JSON")
}

/// The output format of a command.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum OutputFormat {
    /// Human-readable text.
    #[default]
    Pretty,
    /// Machine-readable JSON.
    Json,
}
