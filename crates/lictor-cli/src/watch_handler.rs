//! Runs the command handler of a watch: one process for each change.

use std::ffi::OsString;
use std::io;
use std::process::{ExitStatus, Stdio};

use lictor_config::HandlerCommand;
use serde_json::Value;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::process::Command;

use crate::subprocess;

/// Builds the command, with `index` in `CONSUL_INDEX`.
pub(crate) fn command(
    handler: &HandlerCommand,
    index: u64,
    env: &dyn Fn(&str) -> Option<OsString>,
) -> Command {
    let mut command = subprocess::command(&handler.argv, handler.shell, env);
    command.env("CONSUL_INDEX", index.to_string());
    command
}

/// Returns a future that writes `value` to a handler's standard input, and then closes it.
pub(crate) fn feed<W: AsyncWrite + Unpin>(mut input: W, value: &Value) -> impl Future<Output = ()> + use<W> {
    let text = format!("{value}\n");
    async move {
        // Ignore write errors: the handler need not read its input.
        let _ = input.write_all(text.as_bytes()).await;
    }
}

/// Runs the command with `index` in `CONSUL_INDEX` and `value` on its standard input. Dropping the future kills it.
pub async fn run(handler: &HandlerCommand, value: &Value, index: u64) -> io::Result<ExitStatus> {
    let mut command = command(handler, index, &|name| std::env::var_os(name));
    command.stdin(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().map_err(|cause| {
        let program = command.as_std().get_program().to_string_lossy();
        io::Error::other(subprocess::start_error(&program, &cause))
    })?;
    let input = child.stdin.take();
    let feeding = async {
        if let Some(input) = input {
            feed(input, value).await;
        }
    };
    tokio::join!(feeding, child.wait()).1
}
