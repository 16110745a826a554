//! Implements `snapshot agent`, which saves snapshots periodically and retains the most recent ones. Several
//! agents can run for high availability; only the one that holds the lock saves snapshots.

use std::ops::ControlFlow;
use std::pin::pin;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use tokio::time::{sleep, timeout};

use super::log::LogKeeper;
use super::settings::Settings;
use super::{Failure, Outcome, Ui};
use crate::args::snapshot::AgentArgs;
use crate::client::Client;
use crate::commands::lock::Held;
use crate::commands::process::Stops;

/// Delay before retrying after an error.
const TRY_AGAIN: Duration = Duration::from_secs(5);
/// Timeout for uploading the last segment of the backup log when the agent stops saving.
const END_MAX: Duration = Duration::from_secs(20);
/// A failure within this time after startup is fatal, because it probably means a misconfiguration. A standby
/// agent that takes over later must survive transient errors.
const TRIAL: Duration = Duration::from_secs(60);

struct Agent {
    settings: Settings,
    client: Client,
    log: Option<LogKeeper>,
    /// Number of consecutive failed snapshots.
    failures: u32,
    /// Deadline until which a failure is treated as a fatal misconfiguration. `None` once a snapshot has
    /// succeeded.
    trial_ends: Option<Instant>,
}

pub(super) async fn run(args: AgentArgs, ui: &mut Ui<'_>) -> Outcome {
    let settings = Settings::new(args, ui.env)?;
    let client = ui.client(&settings.client)?;
    let log = settings
        .keeps_log
        .then(|| LogKeeper::new(&client, &settings.target));
    let mut agent = Agent {
        settings,
        client,
        log,
        failures: 0,
        trial_ends: Some(Instant::now() + TRIAL),
    };
    if agent.settings.interval.is_zero() {
        return agent.save(ui).await;
    }
    let mut stops = Stops::new()?;
    loop {
        let key = &agent.settings.lock_key;
        let held = tokio::select! {
            held = Held::take(&agent.client, key, "Lictor snapshot agent") => held,
            _ = stops.next() => return Ok(()),
        };
        match held {
            Ok(mut held) => {
                ui.tell(format_args!("Acquired lock {key}; saving snapshots"))?;
                let done = agent.save_again_and_again(&mut held, &mut stops, ui).await;
                if let Some(log) = &mut agent.log
                    && let Ok(Err(failure)) = timeout(END_MAX, log.end()).await
                {
                    ui.warn(failure.0)?;
                }
                if !matches!(done, Ok(ControlFlow::Continue(()))) {
                    held.give_back().await;
                    return done.map(|_| ());
                }
                ui.tell("Lost the snapshot agent lock; waiting to reacquire it")?;
                // The server may still consider the session valid. Release the lock as soon as a server
                // responds, so that the next agent need not wait for the TTL.
                tokio::select! {
                    () = held.await_server() => held.give_back().await,
                    _ = stops.next() => return Ok(()),
                }
            }
            Err(failure) if failure.0.contains("response code: 403") => return Err(failure),
            Err(failure) => {
                ui.warn(failure.0)?;
                tokio::select! {
                    () = sleep(TRY_AGAIN) => {}
                    _ = stops.next() => return Ok(()),
                }
            }
        }
    }
}

impl Agent {
    /// Saves snapshots periodically. Returns `Continue` if the lock is lost, and `Break` on a shutdown
    /// signal.
    async fn save_again_and_again(
        &mut self,
        held: &mut Held,
        stops: &mut Stops,
        ui: &mut Ui<'_>,
    ) -> Result<ControlFlow<()>, Failure> {
        loop {
            let saved = tokio::select! {
                saved = self.save(ui) => saved,
                _ = stops.next() => return Ok(ControlFlow::Break(())),
            };
            match saved {
                Ok(()) => self.failures = 0,
                Err(failure) if self.trial_ends.is_some_and(|end| Instant::now() < end) => {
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
                return Err(Failure(text));
            }
            let ended = tokio::select! {
                () = sleep(self.settings.interval) => None,
                ended = keep(&mut self.log) => Some(ended),
                () = held.lost() => return Ok(ControlFlow::Continue(())),
                _ = stops.next() => return Ok(ControlFlow::Break(())),
            };
            if let Some(failure) = ended {
                ui.warn(format_args!(
                    "{}; starting a new backup log with a new snapshot",
                    failure.0
                ))?;
                self.end_log().await;
                tokio::select! {
                    () = sleep(TRY_AGAIN) => {}
                    _ = stops.next() => return Ok(ControlFlow::Break(())),
                }
            }
        }
    }

    /// Saves one snapshot and deletes those beyond the retention limit.
    async fn save(&mut self, ui: &mut Ui<'_>) -> Outcome {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let id = since.as_nanos();
        // Save the snapshot even if its backup log cannot be started.
        let mut log = match &mut self.log {
            Some(log) => log.begin(id).await,
            None => Ok(()),
        };
        let saved = {
            let mut saving = pin!(self.settings.target.save(id, &mut self.client, ui));
            tokio::select! {
                saved = &mut saving => saved,
                ended = keep(&mut self.log) => {
                    log = Err(ended);
                    saving.await
                }
            }
        };
        let (place, index) = saved.inspect_err(|_| {
            if let Some(log) = &mut self.log {
                log.give_up(id);
            }
        })?;
        self.trial_ends = None;
        ui.tell(format_args!("Saved and verified {place} to index {index}"))?;
        if let (Some(keeper), Ok(())) = (&mut self.log, &log) {
            log = keeper.settle(id, index).await;
        }
        if log.is_err() {
            self.end_log().await;
        }
        self.settings.target.clear(self.settings.retain, id).await?;
        log
    }

    /// Closes the backup log after a failure. The records written so far remain usable.
    async fn end_log(&mut self) {
        if let Some(log) = &mut self.log {
            // Ignore this error, because the original failure is the one that is reported.
            let _ = log.end().await;
        }
    }
}

/// Streams the backup log until an error occurs. Never returns if no log is active.
async fn keep(log: &mut Option<LogKeeper>) -> Failure {
    match log {
        Some(log) if log.is_kept() => log.run().await,
        _ => std::future::pending().await,
    }
}
