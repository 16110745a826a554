//! Flags of the `demo` command.

use clap::Args;

use super::connection::ClientArgs;
use super::lock::{SignedDuration, parse_signed_duration};

#[derive(Debug, Args)]
pub(crate) struct DemoArgs {
    /// How long to run the demo. With 0, the demo runs until interrupted.
    #[arg(long, value_name = "DURATION", value_parser = parse_signed_duration)]
    pub(crate) duration: Option<SignedDuration>,
    /// Write the sample data even if the server already has other keys. Those keys are not modified.
    #[arg(long)]
    pub(crate) force: Option<bool>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}
