//! Connection flags shared by all commands that use the HTTP API.

use std::path::PathBuf;

use lictor_client::EndpointOptions;

/// The help heading of the connection flags.
pub(super) const CONNECTION_HEADING: &str = "Connection";

/// Flags for connecting to the agent. Unset flags fall back to environment variables; see
/// `docs/reference/configuration.md`.
#[derive(Debug, Clone, Default, PartialEq, Eq, clap::Args)]
#[command(next_help_heading = CONNECTION_HEADING)]
pub(crate) struct ClientArgs {
    /// HTTP address of the agent: host:port, http://..., https://... or `unix://PATH`. With a comma-separated list of
    /// the addresses of one cluster, requests fail over between them.
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) http_addr: Option<String>,
    /// ACL token to use for requests.
    #[arg(long)]
    pub(crate) token: Option<String>,
    /// File containing the ACL token to use for requests.
    #[arg(long, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// PEM file of CA certificates for verifying the agent's TLS certificate.
    #[arg(long, value_name = "FILE")]
    pub(crate) ca_file: Option<PathBuf>,
    /// Directory of PEM files with CA certificates for verifying the agent's TLS certificate.
    #[arg(long, value_name = "DIR")]
    pub(crate) ca_path: Option<PathBuf>,
    /// PEM file of the client certificate for mutual TLS.
    #[arg(long, value_name = "FILE")]
    pub(crate) client_cert: Option<PathBuf>,
    /// PEM file of the private key for -client-cert.
    #[arg(long, value_name = "FILE")]
    pub(crate) client_key: Option<PathBuf>,
    /// Server name to verify the agent's TLS certificate against.
    #[arg(long, value_name = "NAME")]
    pub(crate) tls_server_name: Option<String>,
    /// Datacenter to query. Default: the agent's datacenter. Commands that act on the agent itself reject any other.
    #[arg(long, value_name = "NAME")]
    pub(crate) datacenter: Option<String>,
    /// Allow any server to respond to reads, even if its data is stale.
    #[arg(long)]
    pub(crate) stale: Option<bool>,
    /// Consul Enterprise namespace. Only the default namespace is supported.
    #[arg(long, value_name = "NAME", hide = true)]
    pub(crate) namespace: Option<String>,
    /// Consul Enterprise admin partition. Only the default partition is supported.
    #[arg(long, value_name = "NAME", hide = true)]
    pub(crate) partition: Option<String>,
}

impl ClientArgs {
    /// Converts the flags into the settings of an API client.
    pub(crate) fn to_options(&self) -> EndpointOptions {
        EndpointOptions {
            http_addr: self.http_addr.clone(),
            token: self.token.clone(),
            token_file: self.token_file.clone(),
            ca_file: self.ca_file.clone(),
            ca_path: self.ca_path.clone(),
            client_cert: self.client_cert.clone(),
            client_key: self.client_key.clone(),
            tls_server_name: self.tls_server_name.clone(),
            datacenter: self.datacenter.clone(),
            namespace: self.namespace.clone(),
            partition: self.partition.clone(),
            stale: self.stale.unwrap_or(false),
        }
    }
}
