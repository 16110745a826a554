//! Flags of `mirror`.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use serde::{Deserialize, Serialize};

use super::client::ClientArgs;

/// What can be copied beside keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize, Deserialize)]
pub(crate) enum Part {
    /// Nodes, services and checks of the catalog.
    Services,
    /// Sessions and the locks that they hold, at the switch; with the catalog, which they are bound to.
    Sessions,
    /// Prepared queries.
    Queries,
    /// Tokens, policies, roles, auth methods and binding rules.
    Tokens,
    /// All of these.
    All,
}

#[derive(Debug, Default, Args)]
pub(crate) struct MirrorArgs {
    /// Address of the Consul to copy from, or of another Lictor. The flags under "Connection" name the store to copy into.
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) from: String,
    /// ACL token for the source, which must be allowed to read all of the keys.
    #[arg(long, value_name = "TOKEN")]
    pub(crate) from_token: Option<String>,
    /// File with that token.
    #[arg(long, value_name = "FILE")]
    pub(crate) from_token_file: Option<PathBuf>,
    /// PEM file of authorities to trust for the source; those for the target if not given.
    #[arg(long, value_name = "FILE")]
    pub(crate) from_ca_file: Option<PathBuf>,
    /// Copy only keys that begin so. The copies have what -to-prefix says in its place.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "PREFIX")]
    pub(crate) from_prefix: String,
    /// What stands before the copies' names.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "PREFIX")]
    pub(crate) to_prefix: String,
    /// Leave out keys of the source that begin so, and do not touch their like in the target. Can be repeated.
    #[arg(long, value_name = "PREFIX")]
    pub(crate) exclude: Vec<String>,
    /// Copy these too, with commas between them. The tokens of both sides must be allowed to do everything.
    #[arg(long, value_enum, value_delimiter = ',', value_name = "KINDS")]
    pub(crate) include: Vec<Part>,
    /// Serve clients at this address, over plain HTTP: by the source until the switch, by the target from then on. Nothing that
    /// they write is lost on the way.
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) listen: Option<String>,
    /// Serve metrics for Prometheus at this address, over plain HTTP.
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) metrics_addr: Option<String>,
    /// Tell what would be written and deleted, and do nothing.
    #[arg(long)]
    pub(crate) dry_run: Option<bool>,
    /// Compare both sides key by key. The exit code is 1 if they differ.
    #[arg(long)]
    pub(crate) verify: Option<bool>,
    /// Copy what is still missing, then end for good: another mirror into the same place ends too, and none begins again.
    #[arg(long)]
    pub(crate) switch: Option<bool>,
    /// Copy into a store that has keys of its own there, and delete those that the source does not have.
    #[arg(long)]
    pub(crate) force: Option<bool>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}
