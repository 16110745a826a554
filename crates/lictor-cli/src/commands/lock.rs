//! Implements `lock`, which runs a child process while holding a lock.
//!
//! ```text
//! create session ─> acquire ─> run child ─> release ─> destroy session ─> delete lock key
//!    └─ background tasks renew the session and monitor the lock; if either is lost, the child is terminated
//! ```
//!
//! The lock itself is that of `lictor-client`.
//!
//! No catchable signal ends or suspends this process while it has a session, and a failure to print never keeps it
//! from releasing the lock. The terminal may be closed.

mod supervisor;

use std::fmt;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::time::Duration;

use lictor_client::{
    ApiRequest, Cleanup, Client, Confirmation, Contender, Guard, Lock, LockError, Loss, Semaphore,
    SessionOptions, Wait,
};
use lictor_proto::lock_session_name;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::job::{Job, JobSignals, Orphans, Received, resume_process_group};
use super::kv::printable;
use super::{CommandError, ExitCodeResult, Ui, query_failed};
use crate::args::lock::LockArgs;
use crate::subprocess;
use supervisor::{MESSAGES_MAX, Message, SUSPEND_REFUSED, supervise};

/// Exit code when `-child-exit-code` is set, and the child process failed or the lock was lost.
const CHILD_FAILED: u8 = 2;
/// The environment variable that passes the lock's fencing token to the child process.
const FENCING_TOKEN_VARIABLE: &str = "LICTOR_FENCING_TOKEN";
/// Time after `-timeout` that the first request gets to complete.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for asking the server why the session has ended.
const EXPLANATION_TIMEOUT: Duration = Duration::from_secs(2);
/// If cleaning up after an unsuccessful wait takes longer than this, the command tells the user what it is waiting for.
const SLOW_CLEANUP: Duration = Duration::from_millis(1500);
/// The lock counts as lost if no server has confirmed it for this long. The job then gets 5 seconds to exit, so it has
/// ended before the default lock-delay of 15 seconds lets another client start.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_millis(8500);
/// The number of `-monitor-retry` retries that fit in [`CONFIRMATION_TIMEOUT`]. Each further one extends it by a second.
const RETRIES_INCLUDED: u32 = 3;

/// Returns the key that a `lock` command contends for, if `session_name` is the default name of its session.
pub(super) fn contended_key(session_name: &str) -> Option<String> {
    Some(super::kv::normalize_prefix(lock_session_name::prefix(session_name)?) + ".lock")
}

/// Validated options of the `lock` command.
struct LockOptions {
    prefix: String,
    child: Vec<String>,
    limit: u64,
    retries: u32,
    timeout: Option<Duration>,
    args: LockArgs,
}

pub(crate) async fn run(args: LockArgs, ui: &mut Ui<'_>) -> ExitCodeResult {
    let options = LockOptions::new(args)?;
    let client = ui.client(&options.args.client)?;
    let deadline = options.timeout.map(|timeout| Instant::now() + timeout);
    // Consul reads `agent/self` here, which needs agent:read.
    let limit = options
        .timeout
        .map_or(Duration::MAX, |timeout| timeout + ATTEMPT_TIMEOUT);
    let reached = timeout(limit, client.send(ApiRequest::get("status/leader"))).await;
    reached.map_err(|_| not_acquired())?.map_err(query_failed)?;
    let signals = JobSignals::unsuspendable()?;
    let description = if options.limit == 1 {
        format!("lock at path: {}", options.key())
    } else {
        format!(
            "semaphore (limit {}) at prefix: {}",
            options.limit, options.prefix
        )
    };
    options.print_verbose(ui, format_args!("Setting up {description}"));
    options.print_verbose(ui, "Attempting lock acquisition");
    let mut contender = options.contender(&client);
    let guard = acquire(&options, &mut contender, deadline, &signals, ui).await?;

    let has_failed = run_child(&options, &guard, signals, &client, ui).await;
    let cleaned = match guard.release().await {
        Ok(()) => contender.clean_up().await,
        Err(error) => Err(error),
    };
    let released = report_cleanup(&options, cleaned, ui);
    if !has_failed? || options.args.child_exit_code != Some(true) {
        return released.map(|()| 0);
    }
    // The release usually fails if the agent is down. Exit code 1 would suggest that the child never ran.
    if let Err(error) = released {
        let _ = ui.warn(error.0);
    }
    Ok(CHILD_FAILED)
}

/// Waits for the lock until `deadline`, or until a shutdown signal arrives.
async fn acquire(
    options: &LockOptions,
    contender: &mut Contender,
    deadline: Option<Instant>,
    signals: &JobSignals,
    ui: &mut Ui<'_>,
) -> Result<Guard, CommandError> {
    let mut last_warning = None;
    let reason = loop {
        let wait = tokio::select! {
            wait = contender.wait(deadline) => wait,
            () = wait_for_shutdown(signals, ui) => Ok(Wait::TimedOut),
        };
        match wait {
            Ok(Wait::Acquired(guard)) => return Ok(*guard),
            Ok(Wait::Interrupted(error)) => {
                let reason = describe(&error);
                if last_warning.replace(reason.clone()).as_ref() != Some(&reason) {
                    let _ = ui.warn(format_args!(
                        "Still waiting for the lock, and retrying after an error: {reason}"
                    ));
                }
            }
            Ok(Wait::TimedOut) => break contender.obstacle().map(str::to_owned),
            Err(error @ LockError::SessionLost(_)) => break Some(describe(&error)),
            Err(error) => {
                // End the session now, so that other contenders need not wait for it to expire.
                let _ = contender.withdraw().await;
                return Err(acquisition_failed(error));
            }
        }
    };
    if contender.has_session() {
        abandon(options, contender, signals, ui).await;
    }
    Err(not_acquired().because(reason))
}

/// Cleans up after a wait that has not acquired the lock. A cancelled request may have acquired it nevertheless.
async fn abandon(options: &LockOptions, contender: &mut Contender, signals: &JobSignals, ui: &mut Ui<'_>) {
    let mut cleanup = std::pin::pin!(async {
        contender.withdraw().await?;
        contender.clean_up().await
    });
    let cleaned = if let Ok(cleaned) = timeout(SLOW_CLEANUP, &mut cleanup).await {
        cleaned
    } else {
        let _ = ui.warn("Waiting for the agent to end the lock's session; interrupt again to exit at once");
        tokio::select! {
            cleaned = cleanup => cleaned,
            () = wait_for_shutdown(signals, ui) => return,
        }
    };
    if let Err(error) = &cleaned {
        let _ = ui.warn(format_args!(
            "Failed to end the lock's session, which will expire instead: {error}"
        ));
    } else {
        let _ = report_cleanup(options, cleaned, ui);
    }
}

/// Waits for a shutdown signal before the job has started.
async fn wait_for_shutdown(signals: &JobSignals, ui: &mut Ui<'_>) {
    while let Received::Suspend(_) = signals.next().await {
        resume_process_group();
        let _ = ui.warn(SUSPEND_REFUSED);
    }
}

/// Explains a loss in one clause that names the session.
async fn explain_loss(loss: Loss, client: &Client, session: &str) -> String {
    let ending = match loss {
        Loss::SessionEnded(Some(ending)) => *ending,
        // The client library waits only briefly for the reason why a session has ended. Ask again, with a longer timeout.
        Loss::SessionEnded(None) | Loss::Released | Loss::KeyDeleted | Loss::Taken(_) => {
            let ending = timeout(EXPLANATION_TIMEOUT, client.session_ending(session)).await;
            match ending {
                Ok(Ok(Some(ending))) => ending,
                _ => return describe(&format_args!("{loss}; its session was {session}")),
            }
        }
        _ => return describe(&format_args!("{loss}; its session was {session}")),
    };
    describe(&ending)
}

/// Formats a reason for a terminal. It may contain text from other clients, so control characters are escaped.
fn describe(reason: &impl fmt::Display) -> String {
    printable(&reason.to_string()).into_owned()
}

fn not_acquired() -> CommandError {
    CommandError("Shutdown triggered or timeout during lock acquisition".to_owned())
}

#[expect(
    clippy::needless_pass_by_value,
    reason = "passed to `map_err`, which provides the error by value"
)]
pub(super) fn acquisition_failed(error: LockError) -> CommandError {
    CommandError(format!("Lock acquisition failed: {error}"))
}

impl LockOptions {
    fn new(mut args: LockArgs) -> Result<Self, CommandError> {
        let usage_error = |text: &str| CommandError(text.to_owned());
        let mut positional = std::mem::take(&mut args.prefix_and_child).into_iter();
        let (prefix, child): (_, Vec<_>) = (positional.next(), positional.collect());
        let prefix = prefix.filter(|_| !child.is_empty());
        let prefix = prefix.ok_or_else(|| usage_error("Key prefix and child command must be specified"))?;
        let limit = u64::try_from(args.n).ok().filter(|limit| *limit > 0);
        let retries = u32::try_from(args.monitor_retry).ok();
        let timeout = match args.timeout.or(args.r#try) {
            None => None,
            Some(requested) => Some(
                requested
                    .non_negative()
                    .ok_or_else(|| usage_error("Timeout must be positive"))?,
            ),
        };
        Ok(Self {
            // Keys cannot start with a slash, but users often write them like absolute paths.
            prefix: prefix.strip_prefix('/').unwrap_or(&prefix).to_owned(),
            child,
            limit: limit.ok_or_else(|| usage_error("Lock holder limit must be positive"))?,
            retries: retries.ok_or_else(|| usage_error("Number for 'monitor-retry' must be >= 0"))?,
            timeout: timeout.filter(|duration| !duration.is_zero()),
            args,
        })
    }

    /// Returns the prefix normalized as Consul's CLI does, so that both programs use the same lock key.
    fn normalized_prefix(&self) -> String {
        super::kv::normalize_prefix(&self.prefix)
    }

    /// Returns the lock key, `PREFIX/.lock`.
    fn key(&self) -> String {
        format!("{}.lock", self.normalized_prefix())
    }

    fn contender(&self, client: &Client) -> Contender {
        let extension = Duration::from_secs(self.retries.saturating_sub(RETRIES_INCLUDED).into());
        let options = lictor_client::LockOptions {
            session: session_options(client, self.session_name()),
            confirmation: Some(Confirmation {
                timeout: CONFIRMATION_TIMEOUT + extension,
                retries: self.retries,
            }),
        };
        match self.limit {
            1 => Lock::new(client, &self.key()).with_options(options).contender(),
            limit => Semaphore::new(client, &self.normalized_prefix(), limit)
                .with_options(options)
                .contender(),
        }
    }

    fn session_name(&self) -> String {
        if self.args.name.is_empty() {
            lock_session_name::for_command(&self.child.join(" "), &self.prefix)
        } else {
            self.args.name.clone()
        }
    }

    fn print_verbose(&self, ui: &mut Ui<'_>, text: impl fmt::Display) {
        if self.args.verbose == Some(true) {
            let _ = ui.flush_line(text);
        }
    }
}

/// Runs the child process and its descendants under the lock. Returns whether the child failed by itself, or was
/// stopped because the lock was lost.
async fn run_child(
    options: &LockOptions,
    guard: &Guard,
    signals: JobSignals,
    client: &Client,
    ui: &mut Ui<'_>,
) -> Result<bool, CommandError> {
    options.print_verbose(ui, "Starting handler");
    let job = match start_job(options, guard, client, ui) {
        Ok(job) => job,
        Err(failure) => {
            let _ = ui.warn(failure.0);
            return Ok(true);
        }
    };
    let (messages_tx, mut messages) = mpsc::channel(MESSAGES_MAX);
    let supervisor = tokio::spawn(supervise(job, signals, guard.lost(), messages_tx));
    while let Some(message) = messages.recv().await {
        match message {
            Message::Step(text) => options.print_verbose(ui, text),
            Message::Warning(text) => drop(ui.warn(text)),
        }
    }
    let end = supervisor.await.map_err(CommandError::error)?;
    let end = end.map_err(|error| CommandError(format!("Error waiting for handler: {error}")))?;
    let was_lost = end.loss.is_some();
    if let Some(loss) = end.loss {
        let reason = explain_loss(loss, client, guard.session_id()).await;
        let _ = ui.warn(format_args!("Lost the lock: {reason}"));
    }
    let Some(reason) = subprocess::exit_error(end.status) else {
        return Ok(was_lost);
    };
    let _ = ui.warn(format_args!("Error running handler: {reason}"));
    Ok(was_lost || !end.was_terminated)
}

fn start_job(
    options: &LockOptions,
    guard: &Guard,
    client: &Client,
    ui: &Ui<'_>,
) -> Result<Job, CommandError> {
    let mut command = subprocess::command(&options.child, options.args.shell.unwrap_or(true), ui.env);
    command.env("CONSUL_LOCK_HELD", "true");
    subprocess::pass_one_address(&mut command, client, ui.env);
    match guard.fencing_token() {
        Some(token) => command.env(FENCING_TOKEN_VARIABLE, token.to_string()),
        // The child must not inherit the token of an enclosing `lock` command.
        None => command.env_remove(FENCING_TOKEN_VARIABLE),
    };
    let no_input =
        (options.args.pass_stdin != Some(true)).then(|| File::open("/dev/null").map(OwnedFd::from));
    let no_input = no_input
        .transpose()
        .map_err(|error| CommandError(format!("Error starting handler: open /dev/null: {error}")))?;
    Job::spawn(command.as_std(), no_input.as_ref(), Orphans::Adopt)
}

/// Returns the settings of a command's session. As in Consul, it ends with its agent, unless the client has other addresses.
pub(super) fn session_options(client: &Client, name: String) -> SessionOptions {
    SessionOptions {
        name,
        is_bound_to_node: !client.has_several_addresses(),
        ..SessionOptions::default()
    }
}

fn report_cleanup(
    options: &LockOptions,
    cleaned: Result<Cleanup, LockError>,
    ui: &mut Ui<'_>,
) -> Result<(), CommandError> {
    match cleaned {
        Ok(Cleanup::Done) => options.print_verbose(ui, "Cleanup succeeded"),
        Ok(Cleanup::InUse) => options.print_verbose(ui, "Cleanup aborted, lock in use"),
        Err(error) => return Err(CommandError(format!("Lock release failed: {error}"))),
    }
    Ok(())
}

#[cfg(test)]
mod tests;
