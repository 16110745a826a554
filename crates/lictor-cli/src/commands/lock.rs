//! Implements `lock`, which runs a child process while holding a lock.
//!
//! ```text
//! create session ─> acquire ─> run child ─> release ─> destroy session ─> delete lock key
//!    └─ background tasks renew the session and monitor the lock; if either is lost, the child is terminated
//! ```
//!
//! The key layout matches Consul's client library, so Lictor and Consul clients exclude each other on the
//! same lock.
//!
//! No catchable signal ends or suspends this process while it has a session, and a failure to print never keeps it
//! from releasing the lock. The terminal may be closed.

mod contender;
mod monitor;
mod mutex;
mod semaphore;
mod session;
mod supervisor;
mod waiter;

use std::fmt;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::time::Duration;

use crate::subprocess;
use lictor_client::{ApiRequest, Client, ClientError};
use lictor_proto::lock_session_name;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::job::{Job, JobSignals, Orphans, Received, resume_process_group};
use super::session::endings;
use super::{CommandError, ExitCodeResult, Ui, query_failed};
use crate::args::lock::LockArgs;
use contender::{Cleanup, Contender, until};
use mutex::Mutex;
pub(super) use mutex::explain_refusal;
use session::Session;
use supervisor::{MESSAGES_MAX, Message, SUSPEND_REFUSED, supervise};
use waiter::{Wait, Waiter};

/// Exit code when `-child-exit-code` is set, and the child process failed or the lock was lost.
const CHILD_FAILED: u8 = 2;
/// The environment variable that passes the lock's fencing token to the child process.
const FENCING_TOKEN_VARIABLE: &str = "LICTOR_FENCING_TOKEN";
/// Time after `-timeout` that an attempt in progress gets to complete.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for asking the server why the session has ended.
const EXPLANATION_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for releasing the lock. If the release times out, the session's TTL frees the lock.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(15);
/// Delay before retrying a request after a transient error.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Delay of a response after which a renewal or a monitor's query is repeated on a new connection.
const LATE_AFTER: Duration = Duration::from_millis(1500);

/// Returns the key that a `lock` command contends for, if `session_name` is the default name of its session.
pub(super) fn contended_key(session_name: &str) -> Option<String> {
    Some(super::kv::normalize_prefix(lock_session_name::prefix(session_name)?) + ".lock")
}

/// A failure to acquire or release the lock.
#[derive(Debug, thiserror::Error)]
enum LockError {
    #[error("failed to {operation}: {source}")]
    Client {
        operation: &'static str,
        source: ClientError,
    },
    #[error("Existing key does not match lock use")]
    KeyConflict,
    #[error("semaphore limit conflict (lock: {theirs}, local: {ours})")]
    LimitConflict { theirs: u64, ours: u64 },
    #[error("failed to make contender entry")]
    ContenderEntryFailed,
    #[error("failed to decode lock value: {0}")]
    InvalidValue(String),
    #[error("timed out after {}s while releasing the lock and cleaning up its session and keys", RELEASE_TIMEOUT.as_secs())]
    TimedOut,
}

impl LockError {
    /// Returns a `map_err` closure that adds the name of the operation to a client error.
    fn context(operation: &'static str) -> impl FnOnce(ClientError) -> Self {
        move |source| Self::Client { operation, source }
    }

    fn is_transient(&self) -> bool {
        matches!(self, Self::Client { source, .. } if source.is_transient())
    }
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
    let mut client = ui.client(&options.args.client)?;
    let deadline = options.timeout.map(|timeout| Instant::now() + timeout);
    let last_deadline = deadline.map(|deadline| deadline + ATTEMPT_TIMEOUT);
    // Consul reads `agent/self` here, which needs agent:read.
    until(last_deadline, client.send(ApiRequest::get("status/leader")))
        .await
        .ok_or_else(not_acquired)?
        .map_err(query_failed)?;
    client.disconnect();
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
    let waiter = tokio::select! {
        waiter = until(last_deadline, Waiter::new(&options, &client)) => waiter,
        () = wait_for_shutdown(&signals, ui) => return Err(not_acquired()),
    };
    let mut waiter = waiter.ok_or_else(not_acquired)?.map_err(acquisition_failed)?;
    let mut last_warning = None;
    loop {
        let wait = tokio::select! {
            wait = until(last_deadline, waiter.wait(&options, &client, deadline)) => wait,
            () = wait_for_shutdown(&signals, ui) => None,
        };
        match wait.unwrap_or(Ok(Wait::Abandoned)) {
            Ok(Wait::Acquired) => break,
            Ok(Wait::Interrupted(reason)) => {
                if last_warning.replace(reason.clone()).as_ref() != Some(&reason) {
                    let _ = ui.warn(format_args!(
                        "Still waiting for the lock, and retrying after an error: {reason}"
                    ));
                }
            }
            Ok(Wait::Abandoned) => {
                abandon(&options, &mut waiter, &client, &signals, ui).await;
                return Err(not_acquired().because(waiter.obstacle()));
            }
            Err(error) => {
                // Destroy the session now, so that other contenders need not wait for its TTL to expire.
                let _ = tokio::time::timeout(RELEASE_TIMEOUT, waiter.session.destroy(&client)).await;
                return Err(acquisition_failed(error));
            }
        }
    }

    let has_failed = run_child(&options, &waiter.contender, &waiter.session, signals, &client, ui).await?;
    let released = report_cleanup(&options, release_and_clean_up(&mut waiter, &client).await, ui);
    if !has_failed || options.args.child_exit_code != Some(true) {
        return released.map(|()| 0);
    }
    // The release usually fails if the agent is down. Exit code 1 would suggest that the child never ran.
    if let Err(error) = released {
        let _ = ui.warn(error.0);
    }
    Ok(CHILD_FAILED)
}

/// Cleans up after a wait that has not acquired the lock. A cancelled request may have acquired it nevertheless.
async fn abandon(
    options: &LockOptions,
    waiter: &mut Waiter,
    client: &Client,
    signals: &JobSignals,
    ui: &mut Ui<'_>,
) {
    let mut cleanup = std::pin::pin!(release_and_clean_up(waiter, client));
    let cleaned = if let Ok(cleaned) = tokio::time::timeout(LATE_AFTER, &mut cleanup).await {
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

/// Returns the record of the session's ending, if the server has one and responds in time.
async fn find_ending(client: &Client, session: &Session) -> Option<serde_json::Value> {
    let (mut client, id) = (client.with_new_connection(), session.id());
    let ending = tokio::time::timeout(EXPLANATION_TIMEOUT, endings::find(&mut client, &id));
    ending.await.ok()?
}

fn not_acquired() -> CommandError {
    CommandError("Shutdown triggered or timeout during lock acquisition".to_owned())
}

#[expect(
    clippy::needless_pass_by_value,
    reason = "passed to `map_err`, which provides the error by value"
)]
fn acquisition_failed(error: LockError) -> CommandError {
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
    contender: &Contender,
    session: &Session,
    signals: JobSignals,
    client: &Client,
    ui: &mut Ui<'_>,
) -> Result<bool, CommandError> {
    let monitor = contender.watch(client.with_new_connection(), options.retries);
    options.print_verbose(ui, "Starting handler");
    let job = match start_job(options, contender, ui) {
        Ok(job) => job,
        Err(failure) => {
            let _ = ui.warn(failure.0);
            return Ok(true);
        }
    };
    let (messages_tx, mut messages) = mpsc::channel(MESSAGES_MAX);
    let lost = wait_for_loss(&monitor, session);
    let supervisor = tokio::spawn(supervise(job, signals, lost, messages_tx));
    while let Some(message) = messages.recv().await {
        match message {
            Message::Step(text) => options.print_verbose(ui, text),
            Message::Warning(text) => drop(ui.warn(text)),
        }
    }
    let end = supervisor.await.map_err(CommandError::error)?;
    let end = end.map_err(|error| CommandError(format!("Error waiting for handler: {error}")))?;
    if end.was_lost {
        let ending = find_ending(client, session).await;
        let reason = match &ending {
            Some(ending) => endings::explain(ending),
            None => format!(
                "its key was released or deleted, or the agent or the leader did not respond; its session was {}",
                session.id()
            ),
        };
        let _ = ui.warn(format_args!("Lost the lock: {reason}"));
    }
    let Some(reason) = subprocess::exit_error(end.status) else {
        return Ok(end.was_lost);
    };
    let _ = ui.warn(format_args!("Error running handler: {reason}"));
    Ok(end.was_lost || !end.was_terminated)
}

fn start_job(options: &LockOptions, contender: &Contender, ui: &Ui<'_>) -> Result<Job, CommandError> {
    let mut command = subprocess::command(&options.child, options.args.shell.unwrap_or(true), ui.env);
    command.env("CONSUL_LOCK_HELD", "true");
    match contender.fencing_token() {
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

/// A single-holder KV lock that this process holds, for other commands such as `snapshot agent`.
#[derive(Debug)]
pub(in crate::commands) struct HeldLock {
    client: Client,
    session: Session,
    mutex: Mutex,
    monitor: LossMonitor,
}

impl HeldLock {
    /// Creates a session called `name` and waits until it has acquired the lock on `key`.
    pub(in crate::commands) async fn acquire(
        client: &Client,
        key: &str,
        name: &str,
    ) -> Result<Self, CommandError> {
        /// The monitor tolerates any number of transient errors, such as those during a server's restart. The
        /// lock still counts as lost once its session has not been renewed for one TTL.
        const RETRIES: u32 = u32::MAX;
        let mut client = client.with_new_connection();
        let session = Session::create(&mut client, name, false)
            .await
            .map_err(acquisition_failed)?;
        let mut mutex = Mutex::new(client.with_new_connection(), key, session.id());
        mutex.acquire(None).await.map_err(acquisition_failed)?;
        Ok(Self {
            monitor: LossMonitor::new(mutex.with_client(client.with_new_connection()).watch(RETRIES)),
            client,
            session,
            mutex,
        })
    }

    /// Waits until the lock is lost.
    pub(in crate::commands) async fn lost(&self) {
        wait_for_loss(&self.monitor, &self.session).await;
    }

    /// Waits until the cluster responds to requests again, which requires a reachable server and a leader.
    pub(in crate::commands) async fn wait_for_server(&mut self) {
        self.session.wait_for_server(&mut self.client).await;
    }

    /// Releases the lock and destroys the session. If that fails, the session's TTL frees the lock.
    pub(in crate::commands) async fn release(mut self) {
        let release = async {
            let released = self.mutex.release().await;
            self.session.destroy(&self.client).await;
            released
        };
        // Ignore errors, because the session expires anyway.
        let _ = tokio::time::timeout(RELEASE_TIMEOUT, release).await;
    }
}

/// Waits until the lock or its session is lost.
fn wait_for_loss(monitor: &LossMonitor, session: &Session) -> impl Future<Output = ()> + use<> {
    let (lock_lost, session_lost) = (monitor.lost(), session.lost());
    async {
        tokio::select! {
            () = lock_lost => {}
            () = session_lost => {}
        }
    }
}

/// A handle on a background task that ends when a lock or session is lost. Dropping the handle aborts the
/// task.
#[derive(Debug)]
struct LossMonitor {
    alive: watch::Receiver<()>,
    _task: tokio_util::task::AbortOnDropHandle<()>,
}

impl LossMonitor {
    /// Spawns `lost`, a future that completes when the lock or session is lost.
    fn new(lost: impl Future<Output = ()> + Send + 'static) -> Self {
        let (alive_tx, alive) = watch::channel(());
        let task = tokio::spawn(async move {
            lost.await;
            drop(alive_tx);
        });
        Self {
            alive,
            _task: tokio_util::task::AbortOnDropHandle::new(task),
        }
    }

    /// Waits until the task has ended for any reason.
    fn lost(&self) -> impl Future<Output = ()> + use<> {
        let mut alive = self.alive.clone();
        async move {
            // `changed` returns an error when the task drops the sender.
            let _ = alive.changed().await;
        }
    }
}

/// Releases the lock, destroys the session, and deletes the lock key unless another client is using it.
async fn release_and_clean_up(waiter: &mut Waiter, client: &Client) -> Result<Cleanup, LockError> {
    let Waiter {
        contender, session, ..
    } = waiter;
    let release = async {
        let released = contender.release().await;
        session.destroy(client).await;
        released?;
        contender.clean_up().await
    };
    tokio::time::timeout(RELEASE_TIMEOUT, release)
        .await
        .unwrap_or(Err(LockError::TimedOut))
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
