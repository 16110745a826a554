//! Implements `watch`, which detects changes with blocking queries and passes each new result to a handler
//! command.

use lictor_client::{ApiRequest, Client};
use lictor_config::build_query;
use serde_json::Value;
use tokio::net::unix::pipe;

use super::job::{Job, JobSignals, Orphans, Received};
use super::{CommandError, CommandResult, ExitCodeResult, Ui, query_failed};
use crate::args::watch::WatchArgs;
use crate::{start_watch, subprocess, watch_handler};

pub(crate) async fn run(args: &WatchArgs, ui: &mut Ui<'_>) -> ExitCodeResult {
    let query = build_query(&args.to_params()).map_err(|error| CommandError(error.to_string()))?;
    // An event watch must stay with one agent, because each agent lists only the events that it has received itself.
    let client = if args.kind == "event" {
        ui.single_client(&args.client).await?
    } else {
        ui.client(&args.client)?
    };
    client
        .send(ApiRequest::get("status/leader"))
        .await
        .map_err(query_failed)?;
    let signals = JobSignals::suspendable()?;
    let mut watch = start_watch(&client, &query);
    loop {
        let next = tokio::select! {
            next = watch.changed() => next,
            _ = signals.next() => return Ok(0),
        };
        let (value, index) = match next {
            Ok((Some(value), index)) => (value, index),
            Ok((None, _)) => continue,
            Err(error) => {
                let (kind, seconds) = (&args.kind, error.retry_in.as_secs());
                ui.warn(format_args!(
                    "[ERROR] watch.watch: Watch errored: type={kind} error={:?} retry={seconds}s",
                    error.to_string()
                ))?;
                continue;
            }
        };
        if args.child.is_empty() {
            super::print_json(ui, &value)?;
            return Ok(0);
        }
        let shutdown_requested = run_handler(args, &value, index, &client, &signals, ui).await?;
        if shutdown_requested {
            return Ok(0);
        }
    }
}

/// Runs the handler to completion. A shutdown signal is forwarded to the handler and its descendants, and makes
/// this function return `true` once the handler has exited.
async fn run_handler(
    args: &WatchArgs,
    value: &Value,
    index: u64,
    client: &Client,
    signals: &JobSignals,
    ui: &mut Ui<'_>,
) -> Result<bool, CommandError> {
    std::io::Write::flush(&mut ui.out)?;
    let mut command = watch_handler::command(&args.to_handler(), index, ui.env);
    subprocess::pass_one_address(&mut command, client, ui.env);
    let pipe_failed = |error| {
        CommandError(format!(
            "Error starting handler: failed to create a pipe: {error}"
        ))
    };
    let (writer, reader) = pipe::pipe().map_err(pipe_failed)?;
    let stdin = reader.into_blocking_fd().map_err(pipe_failed)?;
    // A handler may leave processes running, such as a service that it has restarted.
    let mut job = Job::spawn(command.as_std(), Some(&stdin), Orphans::Release)?;
    drop(stdin);
    // Such a process can keep the pipe open without reading it, so do not wait for the write.
    tokio::spawn(watch_handler::feed(writer, value));
    let mut stopped = false;
    let status = loop {
        tokio::select! {
            // Ctrl-C reaches the handler too. Its exit then counts as a shutdown.
            biased;
            Received::Shutdown(shutdown) = signals.next() => {
                job.forward(shutdown);
                stopped = true;
            }
            status = job.wait_for_child() => break status?,
        }
    };
    // The handler may have been killed by the forwarded signal, which is not a failure.
    if stopped {
        return Ok(true);
    }
    check_exit_status(status).map(|()| false)
}

/// Returns an error if the handler failed, which ends the watch.
fn check_exit_status(status: std::process::ExitStatus) -> CommandResult {
    match subprocess::exit_error(status) {
        None => Ok(()),
        Some(reason) => Err(CommandError(format!("Error executing handler: {reason}"))),
    }
}

#[cfg(test)]
mod tests;
