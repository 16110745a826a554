//! Builds the commands that watches and locks run, and formats their failures as Consul does.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;

use lictor_client::{Client, os_error};
use tokio::process::Command;

/// Builds a command from `argv`. With `shell`, the arguments are joined and passed to the user's shell.
/// Otherwise the first one is the program.
pub fn command(argv: &[String], shell: bool, env: &dyn Fn(&str) -> Option<OsString>) -> Command {
    if shell {
        let program = env("SHELL").filter(|shell| !shell.is_empty());
        let mut command = Command::new(program.unwrap_or_else(|| OsString::from("/bin/sh")));
        command.arg("-c").arg(argv.join(" "));
        return command;
    }
    let mut argv = argv.iter();
    let mut command = Command::new(argv.next().map_or("", String::as_str));
    command.args(argv);
    command
}

/// If there are several addresses, puts only the one in use into a child's environment, because Consul's clients accept no list.
pub(crate) fn pass_one_address(
    command: &mut Command,
    client: &Client,
    env: &dyn Fn(&str) -> Option<OsString>,
) {
    for (name, is_added) in [("CONSUL_HTTP_ADDR", true), ("LICTOR_HTTP_ADDR", false)] {
        let is_list = env(name).map(|value| value.as_encoded_bytes().contains(&b','));
        if is_list == Some(true) || client.has_several_addresses() && (is_added || is_list.is_some()) {
            command.env(name, client.address_text());
        }
    }
}

/// Formats a failure to start a program as Go's `os/exec` does.
pub fn start_error(program: &str, error: &io::Error) -> String {
    if error.kind() == io::ErrorKind::NotFound && !program.contains('/') {
        format!("exec: {program:?}: executable file not found in $PATH")
    } else {
        format!("fork/exec {program}: {}", os_error(error))
    }
}

/// Formats an unsuccessful exit status as Go's `os/exec` does. Returns `None` for success.
pub fn exit_error(status: ExitStatus) -> Option<String> {
    if let Some(number) = status.signal() {
        let name = match number {
            1 => "hangup",
            2 => "interrupt",
            3 => "quit",
            6 => "aborted",
            9 => "killed",
            11 => "segmentation fault",
            13 => "broken pipe",
            15 => "terminated",
            _ => return Some(format!("signal: signal {number}")),
        };
        return Some(format!("signal: {name}"));
    }
    match status.code() {
        Some(0) => None,
        code => Some(format!("exit status {}", code.unwrap_or(-1))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_status_messages_match_go() {
        let describe = |raw| exit_error(ExitStatus::from_raw(raw));

        assert_eq!(describe(0), None);
        assert_eq!(describe(3 << 8).as_deref(), Some("exit status 3"));
        assert_eq!(describe(9).as_deref(), Some("signal: killed"));
        assert_eq!(describe(15).as_deref(), Some("signal: terminated"));
    }

    #[test]
    fn missing_program_error_names_the_program() {
        let missing = io::Error::from(io::ErrorKind::NotFound);

        let message = start_error("nope", &missing);
        assert_eq!(message, "exec: \"nope\": executable file not found in $PATH");
    }
}
