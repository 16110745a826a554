//! Measures the disk of the data directory, manages its ballast file, and passes the resulting budget to Raft.
//!
//! The checkpoint thread measures periodically. The log stage also measures as it appends, because the checkpoint
//! thread can be busy for longer than writes take to fill a small disk. [`DiskUsage`] holds the policy.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use lictor_core::{DiskUsage, Volume};
use lictor_raft::{DiskBudget, DiskStatus, Input};
use lictor_telemetry::{MetricKind, MetricsEncoder};
use parking_lot::Mutex;

use crate::published_state::Replica;

/// Raft is notified when a limit has changed by this fraction, so that a measurement rarely wakes its thread.
const NOTIFY_FRACTION: u64 = 8;

/// The latest measurement of this server's disk.
#[derive(Debug, Default)]
pub(crate) struct DiskMonitor {
    /// Set when the pipeline starts, unless the server has no disk.
    volume: OnceLock<Arc<dyn Volume>>,
    /// Locked during a measurement, so that Raft receives the budgets in order.
    last: Mutex<Measurement>,
    /// The latest result, for the metrics. They cannot read `last`, which stays locked while a measurement waits for a stalled
    /// disk.
    published: Mutex<(DiskStatus, DiskUsage)>,
    /// Size of the checkpoint's files, as published by the checkpoint thread.
    checkpoint_bytes: AtomicU64,
    /// Size of the entries that the checkpoint does not contain yet, as published by the Raft thread.
    unflushed_bytes: AtomicU64,
    /// Number of bytes that may still be appended to the log before the next measurement.
    unmeasured_bytes_left: AtomicU64,
}

#[derive(Debug, Default)]
struct Measurement {
    /// The budget that Raft was last notified of.
    budget: Option<DiskBudget>,
    /// The size that the ballast file was last set to, even if that failed.
    ballast_bytes: Option<u64>,
    has_failed: bool,
    /// Whether the latest attempt to resize the ballast file has failed, as all do on a file system without `fallocate`.
    has_resize_failed: bool,
}

impl DiskMonitor {
    pub(crate) fn set_volume(&self, volume: Arc<dyn Volume>) {
        // Setting the volume cannot fail, because the pipeline starts only once.
        let _ = self.volume.set(volume);
    }

    pub(crate) fn set_checkpoint_bytes(&self, bytes: u64) {
        self.checkpoint_bytes.store(bytes, Ordering::Relaxed);
    }

    pub(crate) fn set_unflushed_bytes(&self, bytes: u64) {
        self.unflushed_bytes.store(bytes, Ordering::Relaxed);
    }

    pub(crate) fn checkpoint_bytes(&self) -> u64 {
        self.checkpoint_bytes.load(Ordering::Relaxed)
    }

    /// Returns the status of this server's own disk at the last measurement.
    pub(crate) fn status(&self) -> DiskStatus {
        self.published.lock().0
    }

    /// Returns how many bytes may be written between two measurements.
    pub(super) fn measure_after_bytes(&self) -> u64 {
        self.published.lock().1.measure_after_bytes()
    }

    pub(crate) fn encode_metrics(&self, encoder: &mut MetricsEncoder) {
        let (status, usage) = *self.published.lock();
        let is_measured = usage.total_bytes != 0 && usage.total_bytes != DiskUsage::UNLIMITED.total_bytes;
        for (name, help, bytes) in [
            (
                "lictor.disk.free_bytes",
                "Free space of the file system of a server's data directory.",
                usage.free_bytes,
            ),
            (
                "lictor.disk.size_bytes",
                "Size of the file system of a server's data directory.",
                usage.total_bytes,
            ),
        ] {
            let family = encoder.family(MetricKind::Gauge, name, help);
            if is_measured {
                family.count(&[], bytes);
            }
        }
        encoder.gauge(
            "lictor.disk.spare_bytes",
            "Space that is left before the disk of the data directory counts as nearly full.",
            self.volume.get().map_or(0, |_| usage.spare_bytes()),
        );
        encoder.gauge(
            "lictor.disk.status",
            "Status of the disk of the data directory: 0 if it has enough space, 1 if nearly full, 2 if full.",
            status.code().into(),
        );
    }
}

impl Replica {
    /// Measures the disk and returns the result. Blocks briefly on the file system.
    pub(crate) fn measure_disk(&self) -> (DiskUsage, DiskBudget) {
        let monitor = &self.disk;
        let mut last = monitor.last.lock();
        let mut usage = DiskUsage {
            checkpoint_bytes: monitor.checkpoint_bytes(),
            state_bytes: self.view().size_bytes(),
            large_value_bytes: self.view().large_value_bytes(),
            unflushed_bytes: monitor.unflushed_bytes.load(Ordering::Relaxed),
            ..last.read(monitor.volume.get())
        };
        let status = usage.status(last.status());
        if let Some(volume) = monitor.volume.get() {
            last.adjust_ballast(&**volume, &mut usage, status);
        }
        if status != last.status() {
            log_status(status, &usage);
        }
        let budget = usage.budget(status);
        if last.budget.is_none_or(|notified| differs(&notified, &budget)) {
            last.budget = Some(budget);
            self.notify(Input::DiskMeasured(budget));
        }
        *monitor.published.lock() = (last.status(), usage);
        monitor
            .unmeasured_bytes_left
            .store(usage.measure_after_bytes(), Ordering::Relaxed);
        (usage, budget)
    }

    /// Counts bytes appended to the Raft log, and measures the disk once there are enough of them.
    pub(crate) fn record_log_bytes(&self, bytes: u64) {
        let left = &self.disk.unmeasured_bytes_left;
        let counted = left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| {
            left.checked_sub(bytes)
        });
        if counted.is_err() {
            self.measure_disk();
        }
    }
}

impl Measurement {
    fn status(&self) -> DiskStatus {
        self.budget.map(|budget| budget.status).unwrap_or_default()
    }

    /// Queries the file system. A server without a disk, or one that cannot be measured, has unlimited space.
    fn read(&mut self, volume: Option<&Arc<dyn Volume>>) -> DiskUsage {
        match volume.map(|volume| volume.usage()) {
            // Some network and FUSE file systems report a size of 0.
            Some(Ok(usage)) if usage.total_bytes > 0 => return usage,
            Some(Err(error)) if !self.has_failed => {
                self.has_failed = true;
                tracing::warn!(%error, "failed to read the free disk space of the data directory");
            }
            _ => {}
        }
        DiskUsage::UNLIMITED
    }

    fn adjust_ballast(&mut self, volume: &dyn Volume, usage: &mut DiskUsage, status: DiskStatus) {
        let wanted = usage.wanted_ballast_bytes(status);
        if self.ballast_bytes.replace(wanted) == Some(wanted) || wanted == usage.ballast_bytes {
            return;
        }
        let resized = volume.set_ballast(wanted);
        let had_failed = std::mem::replace(&mut self.has_resize_failed, resized.is_err());
        match resized {
            Ok(()) => {
                let available = usage.free_bytes.saturating_add(usage.ballast_bytes);
                (usage.free_bytes, usage.ballast_bytes) = (available.saturating_sub(wanted), wanted);
            }
            Err(_) if had_failed => {}
            Err(error) => tracing::warn!(
                %error,
                bytes = wanted,
                "failed to resize the ballast file; deletes may fail if another program fills the disk"
            ),
        }
    }
}

fn differs(one: &DiskBudget, other: &DiskBudget) -> bool {
    let limits = |budget: &DiskBudget| [budget.append_bytes, budget.trailing_bytes, budget.lagging_bytes];
    let mut pairs = limits(one).into_iter().zip(limits(other));
    one.status != other.status || pairs.any(|(old, new)| old.abs_diff(new) > old / NOTIFY_FRACTION)
}

fn log_status(status: DiskStatus, usage: &DiskUsage) {
    let free_bytes = usage.free_bytes;
    match status {
        DiskStatus::Ok => tracing::info!(free_bytes, "disk has enough free space again; accepting writes"),
        DiskStatus::NearlyFull => tracing::error!(
            free_bytes,
            "disk is nearly full; rejecting writes that add data until space is freed or data is deleted"
        ),
        DiskStatus::Full => tracing::error!(
            free_bytes,
            "disk is full and its reserve is used up; rejecting all writes until space is freed"
        ),
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::{Barrier, mpsc};
    use std::time::Duration;

    use super::*;

    /// A volume whose measurement blocks. It waits at the barrier once to signal that it has started, and again until the test
    /// lets it finish.
    #[derive(Debug)]
    struct StallingVolume(Barrier);

    impl Volume for StallingVolume {
        fn usage(&self) -> io::Result<DiskUsage> {
            self.0.wait();
            self.0.wait();
            Ok(DiskUsage::UNLIMITED)
        }

        fn set_ballast(&self, _: u64) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn status_is_available_while_a_measurement_waits_for_the_disk() {
        let (replica, volume) = (Replica::for_test(), Arc::new(StallingVolume(Barrier::new(2))));
        replica.disk.set_volume(volume.clone());
        let (sender, statuses) = mpsc::channel();

        let status = std::thread::scope(|scope| {
            scope.spawn(|| replica.measure_disk());
            volume.0.wait();
            scope.spawn(|| sender.send(replica.disk.status()));
            let status = statuses.recv_timeout(Duration::from_secs(30));
            volume.0.wait();
            status
        });

        assert_eq!(status, Ok(DiskStatus::Ok));
    }
}
