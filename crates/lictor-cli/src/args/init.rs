//! Flags of the `init`, `install` and `doctor` commands.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::Args;

use super::OutputFormat;
use super::connection::ClientArgs;
use super::tls::VALIDITY_MAX_DAYS;

#[derive(Debug, Args)]
pub(crate) struct InitArgs {
    /// Comma-separated IP addresses of the servers. One bundle is generated per address.
    #[arg(
        long,
        value_name = "ADDRESS,...",
        value_delimiter = ',',
        default_value = "127.0.0.1"
    )]
    pub(crate) bind: Vec<IpAddr>,
    /// Comma-separated IP addresses of client agents. One bundle is generated per address.
    #[arg(long, value_name = "ADDRESS,...", value_delimiter = ',')]
    pub(crate) client: Vec<IpAddr>,
    /// Output directory of an earlier `lictor init`. Adds the bundles of -client to it, instead of generating a new cluster.
    #[arg(long, value_name = "DIR", requires = "client", conflicts_with_all = ["bind", "dc", "dnsname", "out"])]
    pub(crate) add_to: Option<PathBuf>,
    /// Name of the datacenter.
    #[arg(long, default_value = "dc1")]
    pub(crate) dc: String,
    /// Additional DNS name to include in the servers' certificates; may be repeated.
    #[arg(long, value_name = "NAME", value_parser = parse_dns_name)]
    pub(crate) dnsname: Vec<String>,
    /// Validity period of the agents' certificates, in days.
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=VALIDITY_MAX_DAYS))]
    pub(crate) days: u32,
    /// Output directory of an earlier `lictor init`. The new datacenter shares its CA and cluster key, and joins its servers.
    #[arg(long, value_name = "DIR")]
    pub(crate) federate_with: Option<PathBuf>,
    /// Generate configurations that run all agents on this host, each directly from its generated directory.
    #[arg(long)]
    pub(crate) in_place: Option<bool>,
    /// Output directory. It must not exist yet.
    #[arg(long, value_name = "DIR", default_value = "cluster")]
    pub(crate) out: PathBuf,
}

/// Rejects a list of names or a URL, with which no client would accept the certificate.
fn parse_dns_name(text: &str) -> Result<String, &'static str> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.*".contains(&byte);
    if text.is_empty() || !text.bytes().all(is_allowed) {
        return Err("expected one DNS name, such as kv.example.com; repeat the flag for more");
    }
    Ok(text.to_owned())
}

#[derive(Debug, Args)]
pub(crate) struct InstallArgs {
    /// The directory that `lictor init` generated for this host, such as server-1.
    #[arg(value_name = "BUNDLE")]
    pub(crate) bundle: PathBuf,
    /// Keep or replace this host's data. By default, the data of the bundle's own node is kept, and that of an unused
    /// single server is moved aside. With any other data, the command fails and changes nothing.
    #[arg(long, value_enum)]
    pub(crate) data: Option<ExistingData>,
}

/// The action that `install` applies to the contents of the data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum ExistingData {
    /// Start with the existing data.
    Keep,
    /// Move the existing data into a subdirectory, and start without it.
    Replace,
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
