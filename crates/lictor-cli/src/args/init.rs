//! Flags of the `init` and `doctor` commands.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::Args;

use super::OutputFormat;
use super::connection::ClientArgs;

#[derive(Debug, Args)]
pub(crate) struct InitArgs {
    /// Comma-separated IP addresses of the servers. One server configuration is generated per address.
    #[arg(
        long,
        value_name = "ADDRESS,...",
        value_delimiter = ',',
        default_value = "127.0.0.1"
    )]
    pub(crate) bind: Vec<IpAddr>,
    /// Name of the datacenter.
    #[arg(long, default_value = "dc1")]
    pub(crate) dc: String,
    /// Additional DNS name to include in the servers' certificates; may be repeated.
    #[arg(long, value_name = "NAME")]
    pub(crate) dnsname: Vec<String>,
    /// Validity period of the servers' certificates, in days.
    #[arg(long, default_value_t = 365)]
    pub(crate) days: u32,
    /// Output directory of an earlier `lictor init`. The new datacenter shares its CA and cluster key, and joins its servers.
    #[arg(long, value_name = "DIR")]
    pub(crate) federate_with: Option<PathBuf>,
    /// Generate configurations that run all servers on this host, each directly from its generated directory.
    #[arg(long)]
    pub(crate) in_place: Option<bool>,
    /// Output directory. It must not exist yet.
    #[arg(long, value_name = "DIR", default_value = "cluster")]
    pub(crate) out: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct DoctorArgs {
    /// Configuration files or directories to check instead of a running cluster.
    #[arg(value_name = "PATH")]
    pub(crate) paths: Vec<PathBuf>,
    /// Output format of the report on security and health problems.
    #[arg(long, value_enum, default_value_t = OutputFormat::Pretty)]
    pub(crate) format: OutputFormat,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}
