//! Implements `lock`, which runs a child process while holding a lock.
//!
//! ```text
//! create session ─> acquire ─> run child ─> release ─> destroy session ─> delete lock key
//!    └─ background tasks renew the session and monitor the lock; if either is lost, the child is terminated
//! ```
//!
//! The key layout matches Consul's client library, so Lictor and Consul clients exclude each other on the
//! same lock.

mod holder;
mod mutex;
mod semaphore;
mod session;

use std::fmt;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::Signal;
use tokio::process::Child;
use tokio::sync::watch;

use super::process::{self, GRACE, Stops};
use super::{Exit, Failure, Ui, query_failed};
use crate::args::lock::LockArgs;
use crate::client::{Call, Client, ClientError};
use holder::{Cleanup, Holder};
use mutex::Mutex;
use session::Session;

/// Exit code when `-child-exit-code` is set and the child process failed.
const CHILD_FAILED: u8 = 2;
/// Timeout for releasing the lock. If the release times out, the session's TTL frees the lock.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(15);

/// A failure to acquire or release the lock.
#[derive(Debug, thiserror::Error)]
enum LockError {
    #[error("failed to {doing}: {source}")]
    Client {
        doing: &'static str,
        source: ClientError,
    },
    #[error("Existing key does not match lock use")]
    OtherUse,
    #[error("semaphore limit conflict (lock: {theirs}, local: {ours})")]
    OtherLimit { theirs: u64, ours: u64 },
    #[error("failed to make contender entry")]
    NoContender,
    #[error("failed to decode lock value: {0}")]
    Unreadable(String),
    #[error("timed out after {}s", RELEASE_TIMEOUT.as_secs())]
    TimedOut,
}

impl LockError {
    /// Returns a `map_err` closure that adds the name of the operation to a client error.
    fn when(doing: &'static str) -> impl FnOnce(ClientError) -> Self {
        move |source| Self::Client { doing, source }
    }
}

/// Validated options of the `lock` command.
struct Plan {
    prefix: String,
    child: Vec<String>,
    limit: u64,
    retries: u32,
    timeout: Option<Duration>,
    args: LockArgs,
}

pub(crate) async fn run(args: LockArgs, ui: &mut Ui<'_>) -> Exit {
    let plan = Plan::new(args)?;
    let mut client = ui.client(&plan.args.client)?;
    client.send(Call::get("agent/self")).await.map_err(query_failed)?;
    let mut stops = Stops::new()?;
    let place = if plan.limit == 1 {
        format!("lock at path: {}", plan.key())
    } else {
        format!("semaphore (limit {}) at prefix: {}", plan.limit, plan.prefix)
    };
    plan.tell(ui, format_args!("Setting up {place}"))?;
    plan.tell(ui, "Attempting lock acquisition")?;
    let session = Session::create(&mut client, &plan.session_name(), plan.limit > 1)
        .await
        .map_err(acquisition_failed)?;
    let mut holder = Holder::new(&plan, client.another(), session.id());

    let acquired = tokio::select! {
        acquired = holder.acquire() => acquired.map(|()| true),
        () = session.lost() => Ok(false),
        _ = stops.next() => Ok(false),
        () = pause(plan.timeout) => Ok(false),
    };
    match acquired {
        Ok(true) => {}
        Ok(false) => {
            // The cancelled request may already have acquired the lock.
            give_back(&plan, &mut holder, &session, &mut client, ui).await?;
            return Err(Failure(
                "Shutdown triggered or timeout during lock acquisition".to_owned(),
            ));
        }
        Err(error) => {
            // Destroy the session now, so that other contenders need not wait for its TTL to expire.
            session.destroy(&mut client).await;
            return Err(acquisition_failed(error));
        }
    }

    let ended = hold(&plan, &holder, &session, &mut stops, &client, ui).await?;
    give_back(&plan, &mut holder, &session, &mut client, ui).await?;
    let told = ended == Ended::Badly && plan.args.child_exit_code == Some(true);
    Ok(if told { CHILD_FAILED } else { 0 })
}

#[expect(
    clippy::needless_pass_by_value,
    reason = "passed to `map_err`, which provides the error by value"
)]
fn acquisition_failed(error: LockError) -> Failure {
    Failure(format!("Lock acquisition failed: {error}"))
}

async fn pause(length: Option<Duration>) {
    match length {
        Some(length) => tokio::time::sleep(length).await,
        None => std::future::pending().await,
    }
}

impl Plan {
    fn new(mut args: LockArgs) -> Result<Self, Failure> {
        let refuse = |text: &str| Failure(text.to_owned());
        let mut words = std::mem::take(&mut args.prefix_and_child).into_iter();
        let (prefix, child): (_, Vec<_>) = (words.next(), words.collect());
        let prefix = prefix.filter(|_| !child.is_empty());
        let prefix = prefix.ok_or_else(|| refuse("Key prefix and child command must be specified"))?;
        let limit = u64::try_from(args.n).ok().filter(|limit| *limit > 0);
        let retries = u32::try_from(args.monitor_retry).ok();
        let timeout = match args.timeout.or(args.r#try) {
            None => None,
            Some(given) => Some(
                given
                    .positive()
                    .ok_or_else(|| refuse("Timeout must be positive"))?,
            ),
        };
        Ok(Self {
            // Keys cannot start with a slash, but users often write them like absolute paths.
            prefix: prefix.strip_prefix('/').unwrap_or(&prefix).to_owned(),
            child,
            limit: limit.ok_or_else(|| refuse("Lock holder limit must be positive"))?,
            retries: retries.ok_or_else(|| refuse("Number for 'monitor-retry' must be >= 0"))?,
            timeout: timeout.filter(|length| !length.is_zero()),
            args,
        })
    }

    /// Returns the prefix normalized as Consul's CLI does, so that both programs use the same lock key.
    fn folder(&self) -> String {
        super::kv::clean_folder(&self.prefix)
    }

    /// Returns the lock key, `PREFIX/.lock`.
    fn key(&self) -> String {
        format!("{}.lock", self.folder())
    }

    fn session_name(&self) -> String {
        if self.args.name.is_empty() {
            format!("Consul lock for '{}' at '{}'", self.child.join(" "), self.prefix)
        } else {
            self.args.name.clone()
        }
    }

    fn tell(&self, ui: &mut Ui<'_>, text: impl fmt::Display) -> std::io::Result<()> {
        if self.args.verbose == Some(true) {
            ui.tell(text)
        } else {
            Ok(())
        }
    }
}

/// How the child process ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ended {
    Well,
    Badly,
    /// This process terminated the child, so the exit status does not indicate a failure of the child.
    Ordered,
}

/// Runs the child process until it exits, the lock is lost, or a shutdown signal arrives.
async fn hold(
    plan: &Plan,
    holder: &Holder,
    session: &Session,
    stops: &mut Stops,
    client: &Client,
    ui: &mut Ui<'_>,
) -> Result<Ended, Failure> {
    let mut watcher = holder.watch(client.another(), plan.retries);
    plan.tell(ui, "Starting handler")?;
    let mut command = process::command(&plan.child, plan.args.shell.unwrap_or(true), ui.env);
    command.env("CONSUL_LOCK_HELD", "true");
    if plan.args.pass_stdin != Some(true) {
        command.stdin(Stdio::null());
    }
    let mut child = match command.spawn() {
        Ok(child) => child,
        Err(error) => {
            let program = command.as_std().get_program().to_string_lossy().into_owned();
            let why = process::start_error(&program, &error);
            ui.warn(format_args!("Error starting handler: {why}"))?;
            return Ok(Ended::Badly);
        }
    };
    let (status, badly) = tokio::select! {
        status = child.wait() => {
            plan.tell(ui, "Child terminated, releasing lock")?;
            (status, Ended::Badly)
        }
        () = lost(&mut watcher, session) => {
            plan.tell(ui, "Lock lost, killing child")?;
            (end(plan, &mut child, Signal::TERM, ui).await?, Ended::Ordered)
        }
        signal = stops.next() => {
            plan.tell(ui, "Shutdown triggered, killing child")?;
            (end(plan, &mut child, signal, ui).await?, Ended::Ordered)
        }
    };
    match process::failure(status?) {
        None => Ok(Ended::Well),
        Some(why) => {
            ui.warn(format_args!("Error running handler: {why}"))?;
            Ok(badly)
        }
    }
}

/// A mutex held by this process, for use by other commands.
#[derive(Debug)]
pub(in crate::commands) struct Held {
    client: Client,
    session: Session,
    mutex: Mutex,
    watcher: Watcher,
}

impl Held {
    /// Creates a session called `name` and waits until it has acquired the lock on `key`.
    pub(in crate::commands) async fn take(client: &Client, key: &str, name: &str) -> Result<Self, Failure> {
        /// Same as the default of `lock -monitor-retry`.
        const RETRIES: u32 = 3;
        let mut client = client.another();
        let session = Session::create(&mut client, name, false)
            .await
            .map_err(acquisition_failed)?;
        let mut mutex = Mutex::new(client.another(), key, session.id());
        mutex.acquire().await.map_err(acquisition_failed)?;
        Ok(Self {
            watcher: Watcher::new(mutex.clone_for(client.another()).watch(RETRIES)),
            client,
            session,
            mutex,
        })
    }

    /// Waits until the lock is lost.
    pub(in crate::commands) async fn lost(&mut self) {
        lost(&mut self.watcher, &self.session).await;
    }

    /// Waits until a server that has a leader responds.
    pub(in crate::commands) async fn await_server(&mut self) {
        self.session.await_server(&mut self.client).await;
    }

    /// Releases the lock and destroys the session. If that fails, the session's TTL frees the lock.
    pub(in crate::commands) async fn give_back(mut self) {
        let given_back = async {
            let released = self.mutex.release().await;
            self.session.destroy(&mut self.client).await;
            released
        };
        // Ignore errors, because the session expires anyway.
        let _ = tokio::time::timeout(RELEASE_TIMEOUT, given_back).await;
    }
}

/// Waits until the lock or its session is lost.
async fn lost(watcher: &mut Watcher, session: &Session) {
    tokio::select! {
        // The sender is dropped when the monitor task ends for any reason.
        _ = watcher.alive.changed() => {}
        () = session.lost() => {}
    }
}

/// A background task that runs until a lock or session is lost. Dropping this handle aborts the task.
#[derive(Debug)]
struct Watcher {
    alive: watch::Receiver<()>,
    _task: tokio_util::task::AbortOnDropHandle<()>,
}

impl Watcher {
    /// Spawns `lost`, a future that completes when the lock or session is lost.
    fn new(lost: impl Future<Output = ()> + Send + 'static) -> Self {
        let (holds, alive) = watch::channel(());
        let task = tokio::spawn(async move {
            lost.await;
            drop(holds);
        });
        Self {
            alive,
            _task: tokio_util::task::AbortOnDropHandle::new(task),
        }
    }
}

/// Sends `signal` to the child, and kills the child if it does not exit within the grace period.
async fn end(
    plan: &Plan,
    child: &mut Child,
    signal: Signal,
    ui: &mut Ui<'_>,
) -> std::io::Result<std::io::Result<std::process::ExitStatus>> {
    let pid = child.id().unwrap_or_default();
    plan.tell(ui, format_args!("Terminating child pid {pid}"))?;
    process::send(child, signal);
    if let Ok(status) = tokio::time::timeout(GRACE, child.wait()).await {
        plan.tell(ui, "Child terminated")?;
        return Ok(status);
    }
    let grace = GRACE.as_secs();
    plan.tell(
        ui,
        format_args!("Child did not exit after grace period of {grace}s"),
    )?;
    plan.tell(ui, format_args!("Killing child pid {pid}"))?;
    process::send(child, Signal::KILL);
    Ok(child.wait().await)
}

/// Releases the lock, destroys the session, and deletes the lock key unless another client is using it.
async fn give_back(
    plan: &Plan,
    holder: &mut Holder,
    session: &Session,
    client: &mut Client,
    ui: &mut Ui<'_>,
) -> Result<(), Failure> {
    let given_back = async {
        let released = holder.release().await;
        session.destroy(client).await;
        released?;
        holder.clean_up().await
    };
    let cleaned = tokio::time::timeout(RELEASE_TIMEOUT, given_back)
        .await
        .unwrap_or(Err(LockError::TimedOut));
    match cleaned {
        Ok(Cleanup::Done) => plan.tell(ui, "Cleanup succeeded")?,
        Ok(Cleanup::InUse) => plan.tell(ui, "Cleanup aborted, lock in use")?,
        Err(error) => return Err(Failure(format!("Lock release failed: {error}"))),
    }
    Ok(())
}

#[cfg(test)]
mod tests;
