//! Starts a child process with no blocked signals. The standard library would let it inherit this thread's mask.

use std::collections::BTreeMap;
use std::ffi::{CString, OsStr, OsString};
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::process::Command;

use nix::libc::STDIN_FILENO;
use nix::spawn::{PosixSpawnAttr, PosixSpawnFileActions, PosixSpawnFlags, posix_spawnp};
use nix::sys::signal::{SigSet, Signal};
use rustix::process::Pid;

/// Starts the program of `command` with its arguments and environment. The child inherits the standard streams,
/// except that `stdin` replaces its input.
pub(super) fn spawn(command: &Command, stdin: Option<&OwnedFd>) -> io::Result<Pid> {
    let mut attributes = PosixSpawnAttr::init()?;
    attributes.set_sigmask(&SigSet::empty())?;
    // The Rust runtime ignores SIGPIPE, and a script's background commands ignore SIGINT and SIGQUIT.
    let restored = [Signal::SIGPIPE, Signal::SIGINT, Signal::SIGQUIT, Signal::SIGTERM];
    attributes.set_sigdefault(&restored.into_iter().collect())?;
    attributes.set_flags(PosixSpawnFlags::POSIX_SPAWN_SETSIGMASK | PosixSpawnFlags::POSIX_SPAWN_SETSIGDEF)?;
    let mut actions = PosixSpawnFileActions::init()?;
    if let Some(stdin) = stdin {
        actions.add_dup2(stdin.as_raw_fd(), STDIN_FILENO)?;
    }
    let arguments = std::iter::once(command.get_program()).chain(command.get_args());
    let arguments = arguments.map(c_string).collect::<io::Result<Vec<_>>>()?;
    let pid = posix_spawnp(
        &arguments[0],
        &actions,
        &attributes,
        &arguments,
        &environment(command)?,
    )?;
    Pid::from_raw(pid.as_raw()).ok_or_else(|| io::Error::other("posix_spawn returned no process ID"))
}

/// Returns this process's environment with the changes of `command`, as `NAME=value` strings.
fn environment(command: &Command) -> io::Result<Vec<CString>> {
    let mut variables: BTreeMap<OsString, OsString> = std::env::vars_os().collect();
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => variables.insert(name.to_owned(), value.to_owned()),
            None => variables.remove(name),
        };
    }
    let assignments = variables
        .into_iter()
        .map(|(name, value)| c_string(&[name, value].join(OsStr::new("="))));
    assignments.collect()
}

fn c_string(text: &OsStr) -> io::Result<CString> {
    Ok(CString::new(text.as_encoded_bytes())?)
}
