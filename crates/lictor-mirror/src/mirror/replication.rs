//! Replicates changes continuously after the initial copy, and retries after transient errors.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use super::Mirror;
use super::key_sync::FULL_SYNC_MAX_KEYS;
use crate::{Console, MirrorError, StepError};

/// Maximum wait time of a blocking query.
const WAIT_MAX: Duration = Duration::from_secs(300);
/// Minimum duration of a failed blocking query for the failure to be attributed to the idle timeout of a
/// proxy or load balancer.
const PROXY_TIMEOUT_MIN: Duration = Duration::from_secs(2);
/// Delay before retrying after a transient error.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between progress reports, each of which also saves the mirror's state.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum interval between scans of the source cluster for writes that bypassed the mirror's proxy. Applies
/// only with `-listen` and many keys.
const SCAN_INTERVAL: Duration = Duration::from_secs(10);
/// Upper bound for the pause after a sync step. The mirror pauses for as long as the step took, to limit its
/// load on the source.
const THROTTLE_MAX: Duration = Duration::from_secs(1);

impl Mirror {
    /// Copies all keys and then replicates changes. Returns when a cutover is requested.
    pub(super) async fn replicate(&mut self, console: &mut dyn Console) -> Result<(), MirrorError> {
        // The source's KV index up to which the target is in sync, or `None` if a sync is needed.
        let mut synced_index = None;
        let mut wait_max = WAIT_MAX;
        let mut last_report = None;
        let (mut was_empty, mut is_down, mut resources_synced_at) = (None, false, None);
        loop {
            let started = Instant::now();
            let wait = if self.unreported_counts() == (0, 0) && self.resources.is_empty() {
                wait_max
            } else {
                wait_max.min(REPORT_INTERVAL)
            };
            let cutover_requested = Arc::clone(&self.cutover_requested);
            let result = tokio::select! {
                () = cutover_requested.notified(), if last_report.is_some() => return Ok(()),
                result = self.step(&mut synced_index, wait) => result,
            };
            match result {
                Ok(()) => {
                    if resources_synced_at
                        .is_none_or(|last_sync: Instant| last_sync.elapsed() >= REPORT_INTERVAL)
                    {
                        resources_synced_at = Some(Instant::now());
                        match self.copy_resources(console).await {
                            Err(StepError::Transient(reason)) => {
                                self.print_status(console, &format!("{reason}; retrying"))?;
                            }
                            result => result?,
                        }
                    }
                    wait_max = (wait_max * 5 / 4).min(WAIT_MAX);
                    if std::mem::take(&mut is_down) {
                        self.print_status(console, "Replication resumed")?;
                    }
                    self.metrics.following.set(1);
                    if was_empty.replace(self.source_is_empty) != Some(self.source_is_empty) {
                        self.report_key_count(console)?;
                    }
                    let is_due = last_report
                        .is_none_or(|last_report: Instant| last_report.elapsed() >= REPORT_INTERVAL);
                    if is_due && (last_report.is_none() || self.unreported_counts() != (0, 0)) {
                        self.report_progress(console).await?;
                        last_report = Some(Instant::now());
                    }
                }
                Err(error @ StepError::Permanent(_)) => return Err(error.into()),
                // A proxy or load balancer probably timed out the blocking query, so use a shorter wait.
                Err(StepError::Transient(_))
                    if synced_index.is_some() && started.elapsed() >= PROXY_TIMEOUT_MIN =>
                {
                    wait_max = started.elapsed() * 3 / 4;
                }
                Err(StepError::Transient(reason)) => {
                    self.metrics.following.set(0);
                    self.bar.set_message("replication is interrupted; retrying");
                    self.metrics.errors.increment();
                    if !std::mem::replace(&mut is_down, true) {
                        self.print_status(console, &format!("{reason}; retrying"))?;
                    }
                    // Compare all keys after the outage. The source may have garbage-collected tombstones
                    // meanwhile, so its indexes may no longer reveal which keys were deleted.
                    self.writer.state.index = self.writer.state.index.max(self.synced_index);
                    self.synced_index = 0;
                    synced_index = None;
                    sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }

    /// Runs one replication step: if the target cluster is in sync, waits up to `wait` for a change in the
    /// source cluster, then copies any changes.
    async fn step(&mut self, synced_index: &mut Option<u64>, wait: Duration) -> Result<(), StepError> {
        let blocking = synced_index.map(|index| (index, wait));
        let tracker = self
            .write_tracker
            .clone()
            .filter(|_| synced_index.is_some() && self.key_count >= FULL_SYNC_MAX_KEYS);
        if let Some(tracker) = tracker {
            // Copy writes made through the mirror's proxy at once. Scan the source for other writes only at
            // `next_scan_at`, because a scan is expensive.
            tokio::select! {
                () = tracker.changed.notified() => return self.sync_proxied_writes().await,
                () = sleep_until(self.next_scan_at) => *synced_index = None,
                () = sleep(wait) => return Ok(()),
            }
        }
        let index = self
            .source
            .list_keys("", blocking.filter(|_| synced_index.is_some()))
            .await?
            .index;
        if *synced_index == Some(index) {
            return Ok(());
        }
        *synced_index = None;
        let started = Instant::now();
        self.sync_keys().await?;
        *synced_index = Some(index);
        self.next_scan_at = Instant::now() + SCAN_INTERVAL.max(started.elapsed() * 20);
        if self.write_tracker.is_none() {
            sleep(started.elapsed().min(THROTTLE_MAX)).await;
        }
        Ok(())
    }

    /// Prints the number of mirrored keys, and a notice if the source is empty or locks are not being copied.
    pub(super) fn report_key_count(&mut self, console: &mut dyn Console) -> Result<(), MirrorError> {
        let address = self.source.client.address().to_string();
        if self.source_is_empty {
            let text = format!(
                "{address} has no keys under the source prefix; not deleting any keys from the target"
            );
            return self.print_status(console, &text);
        }
        self.print_status(
            console,
            &format!("Mirrored {} keys from {address}", self.key_count),
        )?;
        let locked = self
            .locks
            .values()
            .filter(|(holder, _)| !holder.is_empty())
            .count();
        if locked > 0 && !self.resources.with_sessions {
            let text = format!(
                "{locked} keys are locked; their values are copied, but locks and sessions are \
                 copied only with -include=sessions"
            );
            self.print_status(console, &text)?;
        }
        Ok(())
    }

    /// Copies the non-KV resources selected with `-include`, and prints a message for each object that could
    /// not be copied and was not reported before.
    pub(super) async fn copy_resources(&mut self, console: &mut dyn Console) -> Result<(), StepError> {
        for text in self.resources.copy(&mut self.source).await? {
            self.print_status(console, &text)
                .map_err(|error| StepError::Permanent(error.to_string()))?;
        }
        Ok(())
    }

    pub(super) fn print_status(&self, console: &mut dyn Console, text: &str) -> Result<(), MirrorError> {
        Ok(self.bar.suspend(|| console.flush_line(text))?)
    }
}
