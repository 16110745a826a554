//! Replicates changes continuously after the initial copy, and retries after transient errors.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use super::copy::FEW_KEYS;
use super::side::Trouble;
use super::{Failure, Mirror, Outcome};
use crate::commands::Ui;

/// Maximum wait time of a blocking query.
const WAIT_MAX: Duration = Duration::from_secs(300);
/// A blocking query that fails after at least this long is assumed to have hit a proxy's idle timeout.
const CUT_MIN: Duration = Duration::from_secs(2);
/// Delay before retrying after a transient error.
const TRY_AGAIN: Duration = Duration::from_secs(1);
/// Minimum interval between progress reports, each of which also saves the mirror's state.
const TELL_EVERY: Duration = Duration::from_secs(10);
/// In proxy mode with many keys, the minimum interval between scans for writes that bypassed the proxy.
const LOOK_EVERY: Duration = Duration::from_secs(10);
/// Upper bound for the pause after a sync step. The mirror pauses for as long as the step took, to limit its
/// load on the source.
const REST_MAX: Duration = Duration::from_secs(1);

impl Mirror {
    /// Copies all keys and then replicates changes. Returns when a cutover is requested.
    pub(super) async fn follow(&mut self, ui: &mut Ui<'_>) -> Outcome {
        // The source's KV index up to which the target is in sync, or `None` if a sync is needed.
        let mut seen = None;
        let mut wait_max = WAIT_MAX;
        let mut told = None;
        let (mut was_empty, mut is_down, mut parts_at) = (None, false, None);
        loop {
            let began = Instant::now();
            let wait = if self.untold() == (0, 0) && self.parts.is_empty() {
                wait_max
            } else {
                wait_max.min(TELL_EVERY)
            };
            let asked = Arc::clone(&self.asked);
            let done = tokio::select! {
                () = asked.notified(), if told.is_some() => return Ok(()),
                done = self.step(&mut seen, wait) => done,
            };
            match done {
                Ok(()) => {
                    if parts_at.is_none_or(|at: Instant| at.elapsed() >= TELL_EVERY) {
                        parts_at = Some(Instant::now());
                        match self.copy_parts(ui).await {
                            Err(Trouble::Passes(why)) => self.say(ui, &format!("{why}; retrying"))?,
                            done => done?,
                        }
                    }
                    wait_max = (wait_max * 5 / 4).min(WAIT_MAX);
                    if std::mem::take(&mut is_down) {
                        self.say(ui, "Replication resumed")?;
                    }
                    self.metrics.following.set(1);
                    if was_empty.replace(self.source_is_empty) != Some(self.source_is_empty) {
                        self.tell_keys(ui)?;
                    }
                    let is_due = told.is_none_or(|told: Instant| told.elapsed() >= TELL_EVERY);
                    if is_due && (told.is_none() || self.untold() != (0, 0)) {
                        self.tell_where(ui).await?;
                        told = Some(Instant::now());
                    }
                }
                Err(Trouble::Stays(why)) => return Err(Failure(why)),
                // A proxy or load balancer probably timed out the blocking query, so use a shorter wait.
                Err(Trouble::Passes(_)) if seen.is_some() && began.elapsed() >= CUT_MIN => {
                    wait_max = began.elapsed() * 3 / 4;
                }
                Err(Trouble::Passes(why)) => {
                    self.metrics.following.set(0);
                    self.metrics.errors.one();
                    if !std::mem::replace(&mut is_down, true) {
                        self.say(ui, &format!("{why}; retrying"))?;
                    }
                    // Force a full comparison. The source garbage-collects tombstones, so after an outage its
                    // indexes may no longer reveal deletions.
                    self.writer.position.index = self.writer.position.index.max(self.since);
                    self.since = 0;
                    seen = None;
                    sleep(TRY_AGAIN).await;
                }
            }
        }
    }

    /// If the target is in sync, waits up to `wait` for a change on the source. Then copies any changes.
    async fn step(&mut self, seen: &mut Option<u64>, wait: Duration) -> Result<(), Trouble> {
        let beyond = seen.map(|index| (index, wait));
        let written = self
            .written
            .clone()
            .filter(|_| seen.is_some() && self.size >= FEW_KEYS);
        if let Some(written) = written {
            // The proxy tracks its clients' writes. Scanning for other writes is expensive, so do it rarely.
            tokio::select! {
                () = written.news.notified() => return self.keep_up().await,
                () = sleep_until(self.look_at) => *seen = None,
                () = sleep(wait) => return Ok(()),
            }
        }
        let index = self
            .source
            .names("", beyond.filter(|_| seen.is_some()))
            .await?
            .index;
        if *seen == Some(index) {
            return Ok(());
        }
        *seen = None;
        let began = Instant::now();
        self.catch_up().await?;
        *seen = Some(index);
        self.look_at = Instant::now() + LOOK_EVERY.max(began.elapsed() * 20);
        if self.written.is_none() {
            sleep(began.elapsed().min(REST_MAX)).await;
        }
        Ok(())
    }

    /// Prints the number of mirrored keys, and a notice if the source is empty or locks are not being copied.
    pub(super) fn tell_keys(&mut self, ui: &mut Ui<'_>) -> Outcome {
        let address = self.source.client.address().to_string();
        if self.source_is_empty {
            let text = format!(
                "{address} has no keys under the source prefix; not deleting any keys from the target"
            );
            return self.say(ui, &text);
        }
        self.say(ui, &format!("Mirrored {} keys from {address}", self.size))?;
        let locked = self
            .locks
            .values()
            .filter(|(holder, _)| !holder.is_empty())
            .count();
        if locked > 0 && !self.parts.with_sessions {
            let text = format!(
                "{locked} keys are locked; their values are copied, but locks and sessions are \
                 copied only with -include=sessions"
            );
            self.say(ui, &text)?;
        }
        Ok(())
    }

    /// Copies the non-KV resources selected with `-include`, and prints each newly skipped object.
    pub(super) async fn copy_parts(&mut self, ui: &mut Ui<'_>) -> Result<(), Trouble> {
        for text in self.parts.copy(&mut self.source).await? {
            self.say(ui, &text).map_err(|Failure(why)| Trouble::Stays(why))?;
        }
        Ok(())
    }

    pub(super) fn say(&self, ui: &mut Ui<'_>, text: &str) -> Outcome {
        Ok(self.bar.suspend(|| ui.tell(text))?)
    }
}
