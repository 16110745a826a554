//! Flags of the `watch` command.

use clap::Args;
use lictor_config::{HandlerCommand, WatchParams};

use super::connection::ClientArgs;

#[derive(Debug, Args)]
#[command(arg = super::json_only_format())]
pub(crate) struct WatchArgs {
    /// Command to run on each change. It receives the new state as JSON on stdin. If omitted, the current
    /// state is printed once.
    #[arg(value_name = "COMMAND", trailing_var_arg = true)]
    pub(crate) child: Vec<String>,
    /// Watch type: key, keyprefix, services, nodes, service, checks or event.
    #[arg(
        long = "type",
        value_name = "TYPE",
        default_value = "",
        hide_default_value = true
    )]
    pub(crate) kind: String,
    /// Key to watch (type key).
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) key: String,
    /// Key prefix to watch (type keyprefix).
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) prefix: String,
    /// Service to watch (types service and checks).
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) service: String,
    /// Include only service instances with this tag (type service); may be repeated.
    #[arg(long)]
    pub(crate) tag: Vec<String>,
    /// If true, include only service instances whose checks are all passing (type service).
    #[arg(long, value_name = "BOOL", default_value = "", hide_default_value = true)]
    pub(crate) passingonly: String,
    /// Include only checks in this state (type checks).
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) state: String,
    /// Name of the event to watch (type event).
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) name: String,
    /// Filter expression for the results (types services, nodes, service and checks).
    #[arg(
        long,
        value_name = "EXPRESSION",
        default_value = "",
        hide_default_value = true
    )]
    pub(crate) filter: String,
    /// Run the command with the shell in $SHELL. With -shell=false, execute it directly.
    #[arg(long)]
    pub(crate) shell: Option<bool>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

impl WatchArgs {
    /// Returns the parameters that select the data to watch.
    pub(crate) fn to_params(&self) -> WatchParams {
        WatchParams {
            kind: self.kind.clone(),
            key: self.key.clone(),
            prefix: self.prefix.clone(),
            service: self.service.clone(),
            tag: self.tag.clone(),
            passingonly: self.passingonly.clone(),
            state: self.state.clone(),
            name: self.name.clone(),
            filter: self.filter.clone(),
        }
    }

    /// Returns the command to run on each change.
    pub(crate) fn to_handler(&self) -> HandlerCommand {
        HandlerCommand {
            argv: self.child.clone(),
            shell: self.shell.unwrap_or(true),
        }
    }
}
