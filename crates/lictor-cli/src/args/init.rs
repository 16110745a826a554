//! Flags of `init` and `doctor`.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::Args;

use super::Output;
use super::client::ClientArgs;

#[derive(Debug, Args)]
pub(crate) struct InitArgs {
    /// The address of each server, with commas between them; it makes as many servers.
    #[arg(
        long,
        value_name = "ADDRESS,...",
        value_delimiter = ',',
        default_value = "127.0.0.1"
    )]
    pub(crate) bind: Vec<IpAddr>,
    /// The datacenter.
    #[arg(long, default_value = "dc1")]
    pub(crate) dc: String,
    /// A name that clients call the servers by, besides their addresses; may be repeated.
    #[arg(long, value_name = "NAME")]
    pub(crate) dnsname: Vec<String>,
    /// How many days the servers' certificates are valid.
    #[arg(long, default_value_t = 365)]
    pub(crate) days: u32,
    /// Run the servers on this host, out of the folders as they are written.
    #[arg(long)]
    pub(crate) in_place: Option<bool>,
    /// The folder to make; it must not be there.
    #[arg(long, value_name = "DIR", default_value = "cluster")]
    pub(crate) out: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct DoctorArgs {
    /// Configuration files or folders to look into, instead of a running cluster.
    #[arg(value_name = "PATH")]
    pub(crate) places: Vec<PathBuf>,
    /// How to print it.
    #[arg(long, value_enum, default_value_t = Output::Pretty)]
    pub(crate) format: Output,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}
