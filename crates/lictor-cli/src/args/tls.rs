//! Flags of the `tls` command.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::{Args, Subcommand};

/// Maximum validity period of a certificate. A certificate cannot express a date after the year 9999.
pub(super) const VALIDITY_MAX_DAYS: i64 = 2_000_000;

#[derive(Debug, Subcommand)]
pub(crate) enum TlsCommand {
    /// Create a certificate authority (CA).
    #[command(subcommand)]
    Ca(CaCommand),
    /// Create TLS certificates for servers and clients.
    #[command(subcommand)]
    Cert(CertCommand),
}

#[derive(Debug, Subcommand)]
pub(crate) enum CaCommand {
    /// Create a CA and write it to <DOMAIN>-agent-ca.pem and <DOMAIN>-agent-ca-key.pem in the current
    /// directory.
    Create(CaArgs),
}

#[derive(Debug, Subcommand)]
pub(crate) enum CertCommand {
    /// Issue a certificate and write it to the current directory, for a server as
    /// <DC>-server-<DOMAIN>-<N>.pem and <DC>-server-<DOMAIN>-<N>-key.pem.
    Create(CertArgs),
}

#[derive(Debug, Args)]
pub(crate) struct CaArgs {
    /// Domain of the cluster, used in the file names.
    #[arg(long, default_value = "consul")]
    pub(crate) domain: String,
    /// Validity period of the CA certificate, in days.
    #[arg(long, default_value_t = 1825, value_parser = clap::value_parser!(u32).range(..=VALIDITY_MAX_DAYS))]
    pub(crate) days: u32,
    /// Common name of the CA certificate. The certificate's serial number is appended to it.
    #[arg(long, default_value = "Lictor Agent CA")]
    pub(crate) common_name: String,
    /// Restrict the CA to issuing certificates for localhost and names under the domain.
    #[arg(long)]
    pub(crate) name_constraint: Option<bool>,
    /// Additional domain that the CA may issue certificates for; may be repeated. Has no effect without
    /// -name-constraint.
    #[arg(long, value_name = "DOMAIN")]
    pub(crate) additional_name_constraint: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct CertArgs {
    /// Issue a server certificate.
    #[arg(long)]
    pub(crate) server: Option<bool>,
    /// Issue a client agent certificate.
    #[arg(long)]
    pub(crate) client: Option<bool>,
    /// Issue a certificate for CLI commands.
    #[arg(long)]
    pub(crate) cli: Option<bool>,
    /// Datacenter to issue the certificate for.
    #[arg(long, default_value = "dc1")]
    pub(crate) dc: String,
    /// Domain of the cluster, used in the certificate's DNS name and in the file names.
    #[arg(long, default_value = "consul")]
    pub(crate) domain: String,
    /// Node name to add to a server certificate as a subject alternative name. Requires -server.
    #[arg(long)]
    pub(crate) node: Option<String>,
    /// Validity period of the certificate, in days.
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(..=VALIDITY_MAX_DAYS))]
    pub(crate) days: u32,
    /// Path of the CA certificate [default: <DOMAIN>-agent-ca.pem].
    #[arg(long, value_name = "FILE")]
    pub(crate) ca: Option<PathBuf>,
    /// Path of the CA's private key [default: <DOMAIN>-agent-ca-key.pem].
    #[arg(long, value_name = "FILE")]
    pub(crate) key: Option<PathBuf>,
    /// DNS name to include in the certificate in addition to localhost; may be repeated.
    #[arg(long, value_name = "NAME")]
    pub(crate) additional_dnsname: Vec<String>,
    /// IP address to include in the certificate in addition to 127.0.0.1; may be repeated.
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) additional_ipaddress: Vec<IpAddr>,
}
