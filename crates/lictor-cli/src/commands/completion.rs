//! Implements `completion`, which prints a shell completion script.

use std::io::Write as _;

use clap::CommandFactory as _;

use super::{CommandResult, Ui};
use crate::args::{Cli, CompletionArgs};

/// Names under which the binary can be invoked.
const PROGRAM_NAMES: [&str; 2] = ["lictor", "consul"];

pub(crate) fn run(args: &CompletionArgs, ui: &mut Ui<'_>) -> CommandResult {
    let invoked_as = std::env::args_os().next().map(std::path::PathBuf::from);
    let invoked_as = invoked_as.as_deref().and_then(std::path::Path::file_name);
    let name = PROGRAM_NAMES
        .into_iter()
        .find(|name| invoked_as.is_some_and(|invoked| invoked == *name));
    let mut command = crate::args::go_flag_syntax::with_go_flag_syntax(Cli::command());
    // Generate into a buffer, because `clap_complete` panics on write errors.
    let mut script = Vec::new();
    clap_complete::generate(
        args.shell,
        &mut command,
        name.unwrap_or(PROGRAM_NAMES[0]),
        &mut script,
    );
    ui.out.write_all(&script)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::run;

    #[test]
    fn generates_a_script_for_each_shell() {
        for shell in ["bash", "zsh", "fish"] {
            let result = run(&format!("lictor completion {shell}"), "", &[]);
            assert!(
                result.out.contains("force-leave") && result.out.contains("lictor"),
                "{shell}"
            );
        }
    }
}
