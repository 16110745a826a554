//! Implements `snapshot agent`, which saves snapshots periodically and retains the most recent ones. Several
//! agents can run for high availability; only the one that holds the lock saves snapshots.

use std::ops::ControlFlow;
use std::pin::pin;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use lictor_client::{ApiRequest, Client, Guard, Lock, LockOptions, Wait};
use serde_json::Value;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::backup_log::BackupLogWriter;
use super::settings::SnapshotAgentSettings;
use super::storage::BackupId;
use super::{CommandError, CommandResult, Ui};
use crate::args::snapshot::SnapshotAgentArgs;
use crate::commands::lock::{acquisition_failed, session_options};
use crate::commands::signals::ShutdownSignals;

/// Delay before retrying to acquire the lock after an error.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Delay before an attempt to start a new backup log. After [`QUICK_LOG_RESTARTS`] snapshots in a row whose logs end
/// within [`LOG_STABLE_AFTER`], it doubles each time, so that a lasting fault cannot displace the retained snapshots.
const LOG_RETRY_DELAY: Duration = Duration::from_secs(1);
const QUICK_LOG_RESTARTS: u32 = 3;
const LOG_STABLE_AFTER: Duration = Duration::from_secs(30);
/// How long the backup log continues without the lock while the cluster is available. The agent may have to wait 45 s
/// for its own lock. If another agent took it, that one starts its log meanwhile.
const LOG_WITHOUT_LOCK: Duration = Duration::from_secs(60);
/// Timeout for a small request. It exceeds the time for which a server waits for a leader.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Period after startup in which a failed snapshot makes the snapshot agent exit, because the cause is
/// probably a misconfiguration. After this period, an agent that takes over the lock must survive transient
/// errors.
const FAIL_FAST_PERIOD: Duration = Duration::from_secs(60);

struct SnapshotAgent {
    settings: SnapshotAgentSettings,
    client: Client,
    log: Option<BackupLogWriter>,
    /// Number of consecutive scheduled snapshots that failed.
    failures: u32,
    /// Deadline until which a failure is treated as a fatal misconfiguration. `None` once a snapshot has
    /// succeeded.
    fail_fast_until: Option<Instant>,
    /// The number of consecutive snapshots that were requested only to start a new backup log.
    log_restarts: u32,
}

/// The reason for a snapshot.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Occasion {
    /// The snapshot is saved even without a backup log.
    Scheduled,
    /// No backup log is open, and a new one needs a snapshot.
    NewLog,
}

pub(super) async fn run(args: SnapshotAgentArgs, ui: &mut Ui<'_>) -> CommandResult {
    let settings = SnapshotAgentSettings::new(args, ui.env)?;
    let client = ui.client(&settings.client)?;
    settings.target.create_directory()?;
    let log = settings
        .backup_log_enabled
        .then(|| BackupLogWriter::new(&client, &settings.target));
    let mut agent = SnapshotAgent {
        settings,
        client,
        log,
        failures: 0,
        fail_fast_until: Some(Instant::now() + FAIL_FAST_PERIOD),
        log_restarts: 0,
    };
    if agent.settings.interval.is_zero() {
        return agent.save(Occasion::Scheduled, ui).await;
    }
    let (mut signals, mut lock) = (ShutdownSignals::new()?, None);
    let result = tokio::select! {
        result = agent.run(&mut lock, ui) => result,
        () = signals.next() => Ok(()),
    };
    let closed = match &mut agent.log {
        Some(log) => log.close().await,
        None => Ok(()),
    };
    if let Some(lock) = lock {
        // Ignore the error: if the release fails, the session expires and frees the lock.
        let _ = lock.release().await;
    }
    result.and(closed)
}

/// Waits until this agent holds the lock on `key`. The lock outlasts any errors of its watch, such as those during a server's
/// restart, for as long as its session is renewed.
async fn acquire(client: &Client, key: &str) -> Result<Guard, CommandError> {
    let options = LockOptions {
        session: session_options(client, "Lictor snapshot agent".to_owned()),
        confirmation: None,
    };
    let mut contender = Lock::new(client, key).with_options(options).contender();
    loop {
        match contender.wait(None).await {
            Ok(Wait::Acquired(guard)) => return Ok(*guard),
            Ok(Wait::TimedOut) => {}
            Ok(Wait::Interrupted(error)) | Err(error) => return Err(acquisition_failed(error)),
        }
    }
}

/// Waits until the cluster responds to requests again, which requires a reachable server and a leader.
async fn wait_for_server(client: &Client, session: &str) {
    let request = ApiRequest::get(&format!("session/info/{session}"));
    loop {
        match tokio::time::timeout(REQUEST_TIMEOUT, client.send(request.clone())).await {
            Ok(result)
                if !result
                    .as_ref()
                    .is_err_and(lictor_client::ClientError::is_retryable) =>
            {
                return;
            }
            _ => sleep(LOG_RETRY_DELAY).await,
        }
    }
}

impl SnapshotAgent {
    /// Saves snapshots whenever it holds the lock, which it leaves in `held`. Returns only after a fatal error.
    async fn run(&mut self, held: &mut Option<Guard>, ui: &mut Ui<'_>) -> CommandResult {
        let (client, key) = (self.client.clone(), self.settings.lock_key.clone());
        loop {
            let mut log_ends = Instant::now() + LOG_WITHOUT_LOCK;
            let lock = loop {
                let acquiring = acquire(&client, &key);
                match self.continue_log_during(acquiring, Some(log_ends), ui).await? {
                    Ok(lock) => break held.insert(lock),
                    Err(failure) if failure.0.contains("response code: 403") => return Err(failure),
                    Err(failure) => ui.warn(failure.0)?,
                }
                log_ends = Instant::now() + LOG_WITHOUT_LOCK;
                self.continue_log_during(sleep(LOCK_RETRY_INTERVAL), Some(log_ends), ui)
                    .await?;
            };
            ui.flush_line(format_args!("Acquired lock {key}; saving snapshots"))?;
            self.save_until_lost(lock, ui).await?;
            ui.flush_line("Lost the snapshot agent lock; waiting to reacquire it")?;
            // The server may still consider the session valid. Release the lock as soon as a server
            // responds, so that the next agent need not wait for the TTL.
            if let Some(lock) = held.take() {
                let releasing = async {
                    wait_for_server(&client, lock.session_id()).await;
                    // Ignore the error: if the release fails, the session expires and frees the lock.
                    let _ = lock.release().await;
                };
                self.continue_log_during(releasing, None, ui).await?;
            }
        }
    }

    /// Runs `work`, and meanwhile continues an open backup log until `log_ends`. An outage of the cluster thus leaves no
    /// gap in the log, although it costs the lock.
    async fn continue_log_during<T>(
        &mut self,
        work: impl Future<Output = T>,
        log_ends: Option<Instant>,
        ui: &mut Ui<'_>,
    ) -> Result<T, CommandError> {
        let mut work = pin!(work);
        tokio::select! {
            done = &mut work => return Ok(done),
            failure = stream_log(&mut self.log, Some(ui)) => ui.warn(failure.0)?,
            () = sleep_until(log_ends.unwrap_or_else(Instant::now)), if log_ends.is_some() => {}
        }
        let (closed, done) = tokio::join!(self.close_log(ui), work);
        closed.map(|()| done)
    }

    /// Saves snapshots periodically, and whenever a new backup log needs one. Returns when the lock is lost.
    async fn save_until_lost(&mut self, lock: &Guard, ui: &mut Ui<'_>) -> CommandResult {
        let (mut occasion, mut due, mut last_warning) = (Occasion::Scheduled, Instant::now(), String::new());
        loop {
            let saved = self.save(occasion, ui).await;
            if saved.is_ok() || occasion == Occasion::Scheduled {
                due = Instant::now() + self.settings.interval;
            }
            match saved {
                Ok(()) => (self.failures, last_warning) = (0, String::new()),
                Err(failure) if self.fail_fast_until.is_some_and(|end| Instant::now() < end) => {
                    return Err(failure);
                }
                Err(failure) if occasion == Occasion::NewLog && failure.0 == last_warning => {}
                Err(failure) => {
                    ui.warn(&failure.0)?;
                    last_warning = failure.0;
                    self.failures += u32::from(occasion == Occasion::Scheduled);
                }
            }
            if self.failures > self.settings.max_failures {
                let text = format!(
                    "Exiting after {} consecutive failed snapshots (-max-failures)",
                    self.failures
                );
                return Err(CommandError(text));
            }
            match self.wait(due, lock, ui).await? {
                ControlFlow::Continue(next) => occasion = next,
                ControlFlow::Break(()) => return Ok(()),
            }
        }
    }

    /// Writes the backup log until the next snapshot is needed. Returns `Break` if the lock is lost.
    async fn wait(
        &mut self,
        due: Instant,
        lock: &Guard,
        ui: &mut Ui<'_>,
    ) -> Result<ControlFlow<(), Occasion>, CommandError> {
        let since = Instant::now();
        loop {
            let needs_log = self.log.as_ref().is_some_and(|log| !log.is_active());
            let delay = LOG_RETRY_DELAY * (1 << self.log_restarts.saturating_sub(QUICK_LOG_RESTARTS).min(16));
            let failure = tokio::select! {
                biased;
                _ = lock.lost() => return Ok(ControlFlow::Break(())),
                () = sleep_until(due) => return Ok(ControlFlow::Continue(Occasion::Scheduled)),
                () = sleep(delay), if needs_log => return Ok(ControlFlow::Continue(Occasion::NewLog)),
                failure = stream_log(&mut self.log, Some(ui)) => failure,
            };
            ui.warn(format_args!(
                "{}; starting a new backup log with a new snapshot",
                failure.0
            ))?;
            self.close_log(ui).await?;
            if since.elapsed() >= LOG_STABLE_AFTER {
                self.log_restarts = 0;
            }
        }
    }

    /// Saves one snapshot and deletes those beyond the retention limit.
    async fn save(&mut self, occasion: Occasion, ui: &mut Ui<'_>) -> CommandResult {
        self.settings.target.create_directory()?;
        let cluster_id = cluster_id(&self.client).await?;
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let id = BackupId::new(since_epoch.as_nanos(), &cluster_id);
        let mut log = match &mut self.log {
            Some(log) => log.open_log(&id, &cluster_id).await,
            None => Ok(()),
        };
        match occasion {
            Occasion::Scheduled => self.log_restarts = 0,
            Occasion::NewLog if log.is_err() => return log,
            Occasion::NewLog => self.log_restarts += 1,
        }
        let saved = {
            let mut saving = pin!(self.settings.target.save(&id, &self.client, ui));
            tokio::select! {
                saved = &mut saving => saved,
                log_error = stream_log(&mut self.log, None) => {
                    log = Err(log_error);
                    saving.await
                }
            }
        };
        if let Ok((location, index)) = &saved {
            self.fail_fast_until = None;
            ui.flush_line(format_args!("Saved and verified {location} to index {index}"))?;
        }
        match (&mut self.log, &saved, &log) {
            (Some(writer), Ok((_, index)), Ok(())) => log = writer.snapshot_saved(&id, *index).await,
            (Some(writer), Err(_), _) => writer.snapshot_failed(&id).await,
            _ => {}
        }
        if log.is_err() {
            self.close_log(ui).await?;
        }
        saved?;
        self.settings.target.prune(self.settings.retain, &id).await?;
        log
    }

    /// Closes the backup log. The records written so far remain usable.
    async fn close_log(&mut self, ui: &mut Ui<'_>) -> CommandResult {
        if let Some(log) = &mut self.log
            && let Err(failure) = log.close().await
        {
            ui.warn(failure.0)?;
        }
        Ok(())
    }
}

/// Returns the ID of the cluster, or an empty string if the server has no such endpoint.
async fn cluster_id(client: &Client) -> Result<String, CommandError> {
    let failed = |reason: &dyn std::fmt::Display| CommandError(format!("Error saving snapshot: {reason}"));
    let response = timeout(REQUEST_TIMEOUT, client.send(ApiRequest::get("operator/backup"))).await;
    let response = response.map_err(|_| failed(&"the server does not respond"))?;
    let cluster: Value = response
        .map_err(|error| failed(&error))?
        .json()
        .unwrap_or_default();
    Ok(cluster["ClusterID"].as_str().unwrap_or_default().to_owned())
}

/// Copies the server's committed Raft entries into the backup log until an error occurs. Never returns if no
/// backup log is open.
async fn stream_log(log: &mut Option<BackupLogWriter>, ui: Option<&mut Ui<'_>>) -> CommandError {
    match log {
        Some(log) if log.is_active() => log.run(ui).await,
        _ => std::future::pending().await,
    }
}
