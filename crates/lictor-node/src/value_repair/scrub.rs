//! The scrubber: a background task that reads every stored value at a limited rate, so that corruption is found while
//! other servers still have intact replicas. It also retries the repairs that have failed.
//!
//! A disk with one corrupt value often has more. A new finding therefore starts an urgent scrub, at a higher rate.

use std::ops::Bound;
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use lictor_proto::settings::ScrubSettings;
use lictor_state::{KvRow, ScrubCursor, ValueError};

use crate::clock::now;
use crate::value_repair::{ValueId, ValueRepairer, read_and_verify};

/// The rate of an urgent scrub, unless the configured one is higher.
const URGENT_BYTES_PER_SECOND: u64 = 32 << 20;
/// A scrub reads this many batches per second, unless that would exceed [`BATCH_MAX_BYTES`].
const BATCHES_PER_SECOND: u64 = 4;
const BATCH_MAX_BYTES: u64 = 4 << 20;
/// Interval at which the task looks for new findings, and flushes repaired values.
const TICK: Duration = Duration::from_secs(1);
/// Interval between the retries of failed repairs.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The retries pause after this many failures, so that many lost values cause little traffic.
const RETRY_FAILURES_MAX: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Condition {
    Intact,
    Corrupt,
    /// The read failed for another reason.
    Unknown,
}

struct Scrubber {
    settings: ScrubSettings,
    /// `None` between two scrubs.
    cursor: Option<ScrubCursor>,
    is_urgent: bool,
    /// Whether the current scrub has skipped a value that is not known to be corrupt.
    has_skipped: bool,
    /// The start of the latest scrub.
    started: Option<Instant>,
    next_batch_at: Instant,
    next_retry_at: Instant,
    /// The finding at which the last retries paused.
    retried_through: Option<ValueId>,
}

/// Runs the scrubber until the node stops. The first scrub starts at once.
pub(crate) async fn run_scrubber(repairer: Weak<ValueRepairer>, settings: ScrubSettings) {
    let running = || {
        repairer
            .upgrade()
            .filter(|it| !it.replica.raft_status.is_stopping())
    };
    if let Some(repairer) = running() {
        repairer.scrub.lock().is_enabled = settings.bytes_per_second > 0;
        if (repairer.replica.value_store.get()).is_some_and(|store| store.stats().was_incomplete) {
            repairer.has_new_finding.store(true, Ordering::Relaxed);
        }
    }
    let mut scrubber = Scrubber {
        settings,
        cursor: None,
        is_urgent: false,
        has_skipped: false,
        started: None,
        next_batch_at: now(),
        next_retry_at: now(),
        retried_through: None,
    };
    while let Some(repairer) = running() {
        let wake_at = scrubber.step(&repairer).await;
        drop(repairer);
        tokio::time::sleep_until(wake_at.into()).await;
    }
}

impl Scrubber {
    /// Does the work that is due, and returns the time of the next step.
    async fn step(&mut self, repairer: &ValueRepairer) -> Instant {
        if now() >= self.next_retry_at {
            self.retry(repairer).await;
            self.next_retry_at = now() + RETRY_INTERVAL;
        }
        self.start_if_due(repairer);
        if now() >= self.next_batch_at {
            self.scrub_batch(repairer).await;
        }
        // An urgent scrub may repair many values, which then share their files.
        if !self.is_urgent {
            repairer.flush().await;
        }
        match self.cursor {
            Some(_) => self.next_batch_at.min(now() + TICK),
            None => now() + TICK,
        }
    }

    fn start_if_due(&mut self, repairer: &ValueRepairer) {
        let is_urgent = repairer.has_new_finding.swap(false, Ordering::Relaxed) && !self.is_urgent;
        let is_due =
            self.cursor.is_none() && self.started.is_none_or(|at| now() - at >= self.settings.interval);
        if self.settings.bytes_per_second > 0 && (is_urgent || is_due) {
            (self.cursor, self.is_urgent) = (Some(ScrubCursor::default()), is_urgent);
            (self.started, self.next_batch_at, self.has_skipped) = (Some(now()), now(), false);
        }
    }

    async fn scrub_batch(&mut self, repairer: &ValueRepairer) {
        let Some(cursor) = &self.cursor else { return };
        let floor = if self.is_urgent {
            URGENT_BYTES_PER_SECOND
        } else {
            1
        };
        let rate = self.settings.bytes_per_second.max(floor);
        let batch =
            (repairer.replica.view()).scrub_batch(cursor, BATCH_MAX_BYTES.min(rate / BATCHES_PER_SECOND));
        let len_bytes = batch.rows.iter().map(|row| row.value().len() as u64).sum();
        self.has_skipped |= repairer.check_and_repair(batch.rows).await == Condition::Unknown;
        repairer.scrubbed_bytes.add(len_bytes);
        self.next_batch_at = now() + Duration::from_micros(batch.cost_bytes * 1_000_000 / rate);
        self.cursor = batch.next;
        if self.cursor.is_none() {
            if !self.has_skipped {
                repairer.scrub.lock().last_completed = Some(now());
            }
            if std::mem::take(&mut self.is_urgent) {
                repairer.has_new_finding.store(false, Ordering::Relaxed);
            }
        }
    }

    /// Checks the findings in turn, and removes those whose values are readable or deleted.
    async fn retry(&mut self, repairer: &ValueRepairer) {
        let mut failures = 0;
        while failures < RETRY_FAILURES_MAX {
            let after = self
                .retried_through
                .take()
                .map_or(Bound::Unbounded, Bound::Excluded);
            let next =
                (repairer.findings.lock().range((after, Bound::Unbounded)).next()).map(|(id, _)| id.clone());
            let Some(id) = next else { return };
            let rows = (repairer.replica.view())
                .rows_with_value(&id.key, id.len_bytes, &id.sha256)
                .cloned()
                .collect();
            if repairer.check_and_repair(rows).await == Condition::Intact {
                repairer.findings.lock().remove(&id);
            } else {
                failures += 1;
            }
            self.retried_through = Some(id);
            tokio::task::yield_now().await;
        }
    }
}

impl ValueRepairer {
    /// Reads the values of `rows`, and repairs the corrupt ones. Returns the worst condition that remains.
    async fn check_and_repair(&self, rows: Vec<KvRow>) -> Condition {
        if rows.is_empty() {
            return Condition::Intact;
        }
        let check = move || {
            let failure = |row: KvRow| Some((read_and_verify(&row).err()?, row));
            rows.into_iter().filter_map(failure).collect::<Vec<_>>()
        };
        let Some(failures) = self.replica.clock.unblock(check).await else {
            return Condition::Unknown;
        };
        let mut worst = Condition::Intact;
        for (error, row) in failures {
            if let ValueError::Corrupt(cause) = error {
                if self.repair(&row, cause).await.is_err()
                    || self.findings.lock().contains_key(&ValueId::of(&row))
                {
                    worst = worst.max(Condition::Corrupt);
                }
            } else {
                worst = Condition::Unknown;
                if let Some(suppressed) = self.failure_log.try_acquire(now()) {
                    tracing::warn!(%error, suppressed, "failed to scrub a value; the next scrub will try again");
                }
            }
        }
        worst
    }

    /// Makes the repaired values durable. Without this, a crash would bring their corrupt replicas back.
    async fn flush(&self) {
        let store = self.replica.value_store.get().cloned();
        let Some(store) = store.filter(|_| self.needs_flush.swap(false, Ordering::Relaxed)) else {
            return;
        };
        if let Some(Err(error)) = self.replica.clock.unblock(move || store.flush()).await {
            self.needs_flush.store(true, Ordering::Relaxed);
            if let Some(suppressed) = self.failure_log.try_acquire(now()) {
                tracing::warn!(%error, suppressed, "failed to flush repaired values; will retry");
            }
        }
    }
}
