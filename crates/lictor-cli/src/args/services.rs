//! Flags of the `services` command.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::catalog::parse_key_value;
use super::connection::ClientArgs;

#[derive(Debug, Subcommand)]
pub(crate) enum ServicesCommand {
    /// Register services with the local agent.
    Register(Box<RegisterArgs>),
    /// Deregister services from the local agent.
    Deregister(DeregisterArgs),
    /// Export a service to peered clusters.
    Export(ExportArgs),
}

#[derive(Debug, Args)]
pub(crate) struct RegisterArgs {
    /// Configuration files that define the services to register.
    #[arg(value_name = "FILE")]
    pub(crate) files: Vec<PathBuf>,
    /// Name of the service to register, as an alternative to a configuration file.
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// ID of the service. Default: the service name.
    #[arg(long)]
    pub(crate) id: Option<String>,
    /// Address of the service. Default: the node's address.
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) address: Option<String>,
    /// Port of the service.
    #[arg(long)]
    pub(crate) port: Option<u16>,
    /// Path of the service's Unix socket.
    #[arg(long, value_name = "PATH")]
    pub(crate) socket: Option<String>,
    /// Tag to add to the service; may be repeated.
    #[arg(long)]
    pub(crate) tag: Vec<String>,
    /// Metadata to add to the service; may be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_key_value)]
    pub(crate) meta: Vec<(String, String)>,
    /// Tagged address of the service, such as wan=HOST:PORT; may be repeated.
    #[arg(long, value_name = "NAME=ADDRESS", value_parser = parse_key_value)]
    pub(crate) tagged_address: Vec<(String, String)>,
    /// Service mesh kind of the service.
    #[arg(long)]
    pub(crate) kind: Option<String>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Args)]
pub(crate) struct DeregisterArgs {
    /// Configuration files that define the services to deregister.
    #[arg(value_name = "FILE")]
    pub(crate) files: Vec<PathBuf>,
    /// ID of the service to deregister, as an alternative to a configuration file.
    #[arg(long)]
    pub(crate) id: Option<String>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Args)]
pub(crate) struct ExportArgs {
    /// Name of the service to export.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) name: String,
    /// Comma-separated names of the peered clusters to export the service to.
    #[arg(long, value_name = "NAMES", default_value = "", hide_default_value = true)]
    pub(crate) consumer_peers: String,
    /// Comma-separated admin partitions to export the service to (Consul Enterprise only; not supported).
    #[arg(long, value_name = "NAMES", default_value = "", hide_default_value = true)]
    pub(crate) consumer_partitions: String,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}
