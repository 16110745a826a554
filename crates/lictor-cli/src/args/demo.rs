//! Flags of the `demo` command.

use std::time::Duration;

use clap::Args;

use super::connection::ClientArgs;
use super::units::parse_duration;

#[derive(Debug, Args)]
pub(crate) struct DemoArgs {
    /// How long to run the demo. With 0, the demo runs until interrupted.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) duration: Option<Duration>,
    /// Write the sample data even if the server already has other keys. Those keys are not modified.
    #[arg(long)]
    pub(crate) force: Option<bool>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}
