//! Flags of the `catalog` command.

use clap::{Args, Subcommand};

use super::OutputFormat;
use super::connection::ClientArgs;

#[derive(Debug, Subcommand)]
pub(crate) enum CatalogCommand {
    /// List all known datacenters.
    Datacenters(DatacentersArgs),
    /// List the nodes in the catalog.
    Nodes(NodesArgs),
    /// List the services in the catalog.
    Services(ServicesArgs),
}

#[derive(Debug, Args)]
pub(crate) struct DatacentersArgs {
    /// Extra command-line arguments, collected only to report an error: `lictor catalog datacenters` takes
    /// only flags.
    #[arg(hide = true)]
    pub(crate) rest: Vec<String>,
    /// Output format of the datacenter list.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) format: OutputFormat,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Args)]
pub(crate) struct NodesArgs {
    /// Extra command-line arguments, collected only to report an error: `lictor catalog nodes` takes only
    /// flags.
    #[arg(hide = true)]
    pub(crate) rest: Vec<String>,
    /// Print full node IDs, tagged addresses and metadata.
    #[arg(long)]
    pub(crate) detailed: Option<bool>,
    /// Print only the nodes that match this filter expression.
    #[arg(long, value_name = "EXPRESSION")]
    pub(crate) filter: Option<String>,
    /// Sort nodes by estimated round-trip time from this node. Use `_agent` for the agent's own node.
    #[arg(long, value_name = "NODE")]
    pub(crate) near: Option<String>,
    /// Print only the nodes with this metadata; may be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_key_value)]
    pub(crate) node_meta: Vec<(String, String)>,
    /// Print only the nodes that provide this service.
    #[arg(long, value_name = "NAME")]
    pub(crate) service: Option<String>,
    /// Output format of the node list.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) format: OutputFormat,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Args)]
pub(crate) struct ServicesArgs {
    /// Extra command-line arguments, collected only to report an error: `lictor catalog services` takes only
    /// flags.
    #[arg(hide = true)]
    pub(crate) rest: Vec<String>,
    /// Print only the services on this node.
    #[arg(long, value_name = "NODE")]
    pub(crate) node: Option<String>,
    /// Print only the services on nodes with this metadata; may be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_key_value)]
    pub(crate) node_meta: Vec<(String, String)>,
    /// Also print the tags of each service.
    #[arg(long)]
    pub(crate) tags: Option<bool>,
    /// Output format of the service list.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) format: OutputFormat,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

/// Parses a `KEY=VALUE` argument.
///
/// # Errors
///
/// Returns Consul's error message if the argument contains no `=`.
pub(crate) fn parse_key_value(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) => Ok((name.to_owned(), value.to_owned())),
        None => Err(format!("Missing \"=\" value in argument: {text}")),
    }
}
