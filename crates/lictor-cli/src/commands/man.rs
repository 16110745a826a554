//! Implements `man`, which generates man pages for packaging.

use clap::CommandFactory as _;

use super::{CommandError, CommandResult};
use crate::args::{Cli, ManArgs};

/// Writes one man page for the binary and one for each subcommand into an existing directory.
pub(crate) fn run(args: &ManArgs) -> CommandResult {
    let command =
        crate::args::go_flag_syntax::with_go_flag_syntax(Cli::command()).disable_help_subcommand(true);
    clap_mangen::generate_to(command, &args.dir).map_err(|error| {
        let dir = args.dir.display();
        CommandError::error(format_args!("Failed to write man pages to {dir}: {error}"))
    })
}

#[cfg(test)]
mod tests {
    use crate::testing::run;

    #[test]
    fn generates_a_page_for_each_command() {
        let dir = tempfile::tempdir().expect("failed to create temporary directory");

        let result = run(&format!("lictor man {}", dir.path().display()), "", &[]);

        assert_eq!(result.failure, None);
        for (page, flag) in [
            ("lictor.1", "agent"),
            ("lictor-agent.1", "data\\-dir"),
            ("lictor-kv-put.1", "cas"),
        ] {
            let text = std::fs::read_to_string(dir.path().join(page)).expect(page);
            assert!(text.contains(flag), "{page}: {text}");
        }
    }
}
