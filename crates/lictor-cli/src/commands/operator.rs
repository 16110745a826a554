//! Dispatches the `operator` subcommands.

mod autopilot;
mod raft;
mod usage;
mod version;

use super::{CommandError, CommandResult, Ui};
use crate::args::operator::OperatorCommand;

pub(crate) async fn run(command: OperatorCommand, ui: &mut Ui<'_>) -> CommandResult {
    match command {
        OperatorCommand::Autopilot(command) => autopilot::run(command, ui).await,
        OperatorCommand::Raft(command) => raft::run(command, ui).await,
        OperatorCommand::Usage(command) => usage::run(command, ui).await,
        OperatorCommand::Version(args) => version::run(&args, ui).await,
    }
}
