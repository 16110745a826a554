//! Flags of the `mirror` command.

use std::path::PathBuf;

use clap::Args;
use lictor_mirror::MirrorDataKind;

use super::connection::ClientArgs;

#[derive(Debug, Default, Args)]
pub(crate) struct MirrorArgs {
    /// Address of the Consul or Lictor agent to copy from (the source). The flags under "Connection" specify
    /// the cluster to copy to (the target).
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) from: String,
    /// ACL token for the source cluster. It needs read access to all keys to copy.
    #[arg(long, value_name = "TOKEN")]
    pub(crate) from_token: Option<String>,
    /// File containing the ACL token for the source cluster.
    #[arg(long, value_name = "FILE")]
    pub(crate) from_token_file: Option<PathBuf>,
    /// PEM file of CA certificates for verifying the source cluster's agent. Default: the CA certificates
    /// used for the target cluster.
    #[arg(long, value_name = "FILE")]
    pub(crate) from_ca_file: Option<PathBuf>,
    /// Copy only the source keys with this prefix. In the target cluster, the prefix is replaced with
    /// -to-prefix.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "PREFIX")]
    pub(crate) from_prefix: String,
    /// Prefix under which the copied keys are stored in the target cluster.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "PREFIX")]
    pub(crate) to_prefix: String,
    /// Skip source keys with this prefix, and leave the corresponding target keys unchanged; may be repeated.
    #[arg(long, value_name = "PREFIX")]
    pub(crate) exclude: Vec<String>,
    /// Comma-separated kinds of data to copy in addition to keys. Requires management tokens for both source
    /// and target.
    #[arg(long, value_enum, value_delimiter = ',', value_name = "KINDS")]
    pub(crate) include: Vec<MirrorDataKind>,
    /// Proxy API requests on this address over plain HTTP: to the source cluster until the cutover (-switch),
    /// then to the target cluster. No proxied write is lost during the cutover.
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) listen: Option<String>,
    /// Serve Prometheus metrics on this address over plain HTTP.
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) metrics_addr: Option<String>,
    /// Print the key writes and deletions that mirroring would make, without changing the target cluster.
    #[arg(long)]
    pub(crate) dry_run: Option<bool>,
    /// Compare the source and target clusters key by key. Exits with code 1 if they differ.
    #[arg(long)]
    pub(crate) verify: Option<bool>,
    /// Finish the migration: copy the remaining changes from the source cluster to the target cluster, then
    /// stop mirroring permanently. Other `lictor mirror` processes with the same target also stop, and none
    /// can start again.
    #[arg(long)]
    pub(crate) switch: Option<bool>,
    /// Copy even if the target cluster already has keys under the prefix, and delete the keys that the source
    /// cluster does not have.
    #[arg(long)]
    pub(crate) force: Option<bool>,
    /// Copy even if the target cluster has weaker access control than the source cluster.
    #[arg(long)]
    pub(crate) allow_weaker_acls: Option<bool>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}
