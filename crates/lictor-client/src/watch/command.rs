//! The command handler of a watch: starts one process for each change.

use std::ffi::OsString;
use std::io;
use std::process::Stdio;

use serde_json::Value;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::process::{Child, Command};

use crate::subprocess;

/// The command that a watch runs on each change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HandlerCommand {
    /// The program and its arguments.
    pub argv: Vec<String>,
    /// Whether the arguments are joined and passed to the user's shell.
    pub shell: bool,
}

/// The process of a handler could not be started.
#[derive(Debug, thiserror::Error)]
#[error("{}", subprocess::start_error(program, cause))]
pub struct SpawnError {
    program: String,
    cause: io::Error,
}

impl HandlerCommand {
    /// Builds the command, with `index` in `CONSUL_INDEX`.
    pub fn command(&self, index: u64, env: &dyn Fn(&str) -> Option<OsString>) -> Command {
        let mut command = subprocess::command(&self.argv, self.shell, env);
        command.env("CONSUL_INDEX", index.to_string());
        command
    }

    /// Returns a future that writes `value` to a handler's standard input, and then closes it.
    pub fn feed<W: AsyncWrite + Unpin>(mut input: W, value: &Value) -> impl Future<Output = ()> + use<W> {
        let text = format!("{value}\n");
        async move {
            // Ignore write errors: the handler need not read its input.
            let _ = input.write_all(text.as_bytes()).await;
        }
    }

    /// Spawns the command with `index` in `CONSUL_INDEX`. Returns the child process, which is killed when it
    /// is dropped, and a future that writes `value` to its standard input.
    ///
    /// # Errors
    ///
    /// Returns an error if the program is missing or cannot be executed.
    pub fn spawn(
        &self,
        value: &Value,
        index: u64,
        env: &dyn Fn(&str) -> Option<OsString>,
    ) -> Result<(Child, impl Future<Output = ()> + use<>), SpawnError> {
        let mut command = self.command(index, env);
        command.stdin(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().map_err(|cause| SpawnError {
            program: command.as_std().get_program().to_string_lossy().into_owned(),
            cause,
        })?;
        let feed = child.stdin.take().map(|input| Self::feed(input, value));
        let feed = async move {
            if let Some(feed) = feed {
                feed.await;
            }
        };
        Ok((child, feed))
    }
}
