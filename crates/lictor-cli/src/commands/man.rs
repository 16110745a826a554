//! Implements `man`, which generates man pages for packaging.

use clap::CommandFactory as _;

use super::{Failure, Outcome};
use crate::args::{Cli, ManArgs};

/// Writes one man page for the binary and one for each subcommand into an existing directory.
pub(crate) fn run(args: &ManArgs) -> Outcome {
    let command = crate::args::argv::with_go_switches(Cli::command()).disable_help_subcommand(true);
    clap_mangen::generate_to(command, &args.folder).map_err(|error| {
        let folder = args.folder.display();
        Failure::error(format_args!("Failed to write man pages to {folder}: {error}"))
    })
}

#[cfg(test)]
mod tests {
    use crate::testing::run;

    #[test]
    fn there_is_a_page_for_each_command() {
        let folder = tempfile::tempdir().expect("failed to create temporary directory");

        let ran = run(&format!("lictor man {}", folder.path().display()), "", &[]);

        assert_eq!(ran.failed, None);
        for (page, flag) in [
            ("lictor.1", "agent"),
            ("lictor-agent.1", "data\\-dir"),
            ("lictor-kv-put.1", "cas"),
        ] {
            let text = std::fs::read_to_string(folder.path().join(page)).expect(page);
            assert!(text.contains(flag), "{page}: {text}");
        }
    }
}
