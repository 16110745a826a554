//! Implements `watch`, which detects changes with blocking queries and passes each new result to a handler
//! command.

use lictor_client::watch::{RunningWatch, build_query};
use lictor_client::{ApiRequest, subprocess};
use serde_json::Value;

use super::signals::{ShutdownSignals, send_signal};
use super::{CommandError, CommandResult, ExitCodeResult, Ui, query_failed};
use crate::args::watch::WatchArgs;

pub(crate) async fn run(args: &WatchArgs, ui: &mut Ui<'_>) -> ExitCodeResult {
    let query = build_query(&args.to_params()).map_err(|error| CommandError(error.to_string()))?;
    let mut client = ui.client(&args.client)?;
    client
        .send(ApiRequest::get("status/leader"))
        .await
        .map_err(query_failed)?;
    let mut signals = ShutdownSignals::new()?;
    let mut watch = RunningWatch::new(client, query);
    loop {
        let next = tokio::select! {
            next = watch.next() => next,
            _ = signals.next() => return Ok(0),
        };
        let value = match next {
            Ok(value) => value,
            Err((error, delay)) => {
                let (kind, seconds) = (&args.kind, delay.as_secs());
                ui.warn(format_args!(
                    "[ERROR] watch.watch: Watch errored: type={kind} error={:?} retry={seconds}s",
                    error.to_string()
                ))?;
                tokio::select! {
                    () = tokio::time::sleep(delay) => continue,
                    _ = signals.next() => return Ok(0),
                }
            }
        };
        if args.child.is_empty() {
            super::print_json(ui, &value)?;
            return Ok(0);
        }
        let shutdown_requested = run_handler(args, &value, watch.index(), &mut signals, ui).await?;
        if shutdown_requested {
            return Ok(0);
        }
    }
}

/// Runs the handler to completion. A shutdown signal is forwarded to the handler, and makes this function
/// return `true` once the handler has exited.
async fn run_handler(
    args: &WatchArgs,
    value: &Value,
    index: u64,
    signals: &mut ShutdownSignals,
    ui: &mut Ui<'_>,
) -> Result<bool, CommandError> {
    std::io::Write::flush(&mut ui.out)?;
    let started = args.to_handler().spawn(value, index, ui.env);
    let (mut child, feed) =
        started.map_err(|reason| CommandError(format!("Error starting handler: {reason}")))?;
    let mut stopped = false;
    let exited = async {
        loop {
            tokio::select! {
                status = child.wait() => return status,
                signal = signals.next() => {
                    send_signal(&child, signal);
                    stopped = true;
                }
            }
        }
    };
    let ((), status) = tokio::join!(feed, exited);
    let status = status?;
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
