//! Implements `snapshot agent`, which saves snapshots periodically and retains the most recent ones. Several
//! agents can run for high availability; only the one that holds the lock saves snapshots.

use std::ops::ControlFlow;
use std::pin::pin;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use lictor_client::Client;
use tokio::time::{sleep, timeout};

use super::backup_log::BackupLogWriter;
use super::settings::SnapshotAgentSettings;
use super::{CommandError, CommandResult, Ui};
use crate::args::snapshot::SnapshotAgentArgs;
use crate::commands::lock::HeldLock;
use crate::commands::signals::ShutdownSignals;

/// Delay before retrying after an error.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for uploading the last segment of the backup log (the saved Raft entries) when the snapshot agent
/// exits or loses its lock.
const LOG_CLOSE_TIMEOUT: Duration = Duration::from_secs(20);
/// Period after startup in which a failed snapshot makes the snapshot agent exit, because the cause is
/// probably a misconfiguration. After this period, an agent that takes over the lock must survive transient
/// errors.
const FAIL_FAST_PERIOD: Duration = Duration::from_secs(60);

struct SnapshotAgent {
    settings: SnapshotAgentSettings,
    client: Client,
    log: Option<BackupLogWriter>,
    /// Number of consecutive failed snapshots.
    failures: u32,
    /// Deadline until which a failure is treated as a fatal misconfiguration. `None` once a snapshot has
    /// succeeded.
    fail_fast_until: Option<Instant>,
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
    };
    if agent.settings.interval.is_zero() {
        return agent.save(ui).await;
    }
    let mut signals = ShutdownSignals::new()?;
    loop {
        let key = &agent.settings.lock_key;
        let lock = tokio::select! {
            lock = HeldLock::acquire(&agent.client, key, "Lictor snapshot agent") => lock,
            () = signals.next() => return Ok(()),
        };
        match lock {
            Ok(mut lock) => {
                ui.flush_line(format_args!("Acquired lock {key}; saving snapshots"))?;
                let result = agent.save_periodically(&lock, &mut signals, ui).await;
                if let Some(log) = &mut agent.log
                    && let Ok(Err(failure)) = timeout(LOG_CLOSE_TIMEOUT, log.close()).await
                {
                    ui.warn(failure.0)?;
                }
                if !matches!(result, Ok(ControlFlow::Continue(()))) {
                    lock.release().await;
                    return result.map(|_| ());
                }
                ui.flush_line("Lost the snapshot agent lock; waiting to reacquire it")?;
                // The server may still consider the session valid. Release the lock as soon as a server
                // responds, so that the next agent need not wait for the TTL.
                tokio::select! {
                    () = lock.wait_for_server() => lock.release().await,
                    () = signals.next() => return Ok(()),
                }
            }
            Err(failure) if failure.0.contains("response code: 403") => return Err(failure),
            Err(failure) => {
                ui.warn(failure.0)?;
                tokio::select! {
                    () = sleep(RETRY_INTERVAL) => {}
                    () = signals.next() => return Ok(()),
                }
            }
        }
    }
}

impl SnapshotAgent {
    /// Saves snapshots periodically. Returns `Continue` if the lock is lost, and `Break` on a shutdown
    /// signal.
    async fn save_periodically(
        &mut self,
        lock: &HeldLock,
        signals: &mut ShutdownSignals,
        ui: &mut Ui<'_>,
    ) -> Result<ControlFlow<()>, CommandError> {
        loop {
            let saved = tokio::select! {
                saved = self.save(ui) => saved,
                () = signals.next() => return Ok(ControlFlow::Break(())),
            };
            match saved {
                Ok(()) => self.failures = 0,
                Err(failure) if self.fail_fast_until.is_some_and(|end| Instant::now() < end) => {
                    return Err(failure);
                }
                Err(failure) => {
                    ui.warn(failure.0)?;
                    self.failures += 1;
                }
            }
            if self.failures > self.settings.max_failures {
                let text = format!(
                    "Exiting after {} consecutive failed snapshots (-max-failures)",
                    self.failures
                );
                return Err(CommandError(text));
            }
            let log_error = tokio::select! {
                () = sleep(self.settings.interval) => None,
                log_error = stream_log(&mut self.log) => Some(log_error),
                () = lock.lost() => return Ok(ControlFlow::Continue(())),
                () = signals.next() => return Ok(ControlFlow::Break(())),
            };
            if let Some(failure) = log_error {
                ui.warn(format_args!(
                    "{}; starting a new backup log with a new snapshot",
                    failure.0
                ))?;
                self.close_log().await;
                tokio::select! {
                    () = sleep(RETRY_INTERVAL) => {}
                    () = signals.next() => return Ok(ControlFlow::Break(())),
                }
            }
        }
    }

    /// Saves one snapshot and deletes those beyond the retention limit.
    async fn save(&mut self, ui: &mut Ui<'_>) -> CommandResult {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let id = since_epoch.as_nanos();
        // Keep a failure to open the backup log for later, because the snapshot must be saved even without
        // its log.
        let mut log = match &mut self.log {
            Some(log) => log.open_log(id).await,
            None => Ok(()),
        };
        let saved = {
            let mut saving = pin!(self.settings.target.save(id, &mut self.client, ui));
            tokio::select! {
                saved = &mut saving => saved,
                log_error = stream_log(&mut self.log) => {
                    log = Err(log_error);
                    saving.await
                }
            }
        };
        let (location, index) = saved.inspect_err(|_| {
            if let Some(log) = &mut self.log {
                log.snapshot_failed(id);
            }
        })?;
        self.fail_fast_until = None;
        ui.flush_line(format_args!("Saved and verified {location} to index {index}"))?;
        if let (Some(writer), Ok(())) = (&mut self.log, &log) {
            log = writer.snapshot_saved(id, index).await;
        }
        if log.is_err() {
            self.close_log().await;
        }
        self.settings.target.prune(self.settings.retain, id).await?;
        log
    }

    /// Closes the backup log after a failure. The records written so far remain usable.
    async fn close_log(&mut self) {
        if let Some(log) = &mut self.log {
            // Ignore a failure to close the log, because the caller reports the earlier failure that led
            // here.
            let _ = log.close().await;
        }
    }
}

/// Copies the server's committed Raft entries into the backup log until an error occurs. Never returns if no
/// backup log is open.
async fn stream_log(log: &mut Option<BackupLogWriter>) -> CommandError {
    match log {
        Some(log) if log.is_active() => log.run().await,
        _ => std::future::pending().await,
    }
}
