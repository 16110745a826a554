//! The policy for disk space: how much is reserved, how much the Raft log may use, and when to flush.
//!
//! ```text
//! |<── used ──>|<────────────────── available: free space and the ballast file ──────────────────>|
//!              |<── spare: all writes, log retention ──>|<── reserve: essential writes ──>|<floor>|
//!                              Ok                                  NearlyFull               Full
//! ```
//! The reserve also covers the temporary files with which the checkpoint store rewrites its data. Part of it is
//! allocated as a ballast file, so that another program cannot take it by filling the disk. On a small disk,
//! every limit shrinks with the disk's size.

use lictor_raft::{DiskBudget, DiskStatus};

/// The reserve without the space for rewriting the checkpoint, on a disk of at least 2 GiB.
const BASE_RESERVE_MAX_BYTES: u64 = 256 << 20;
/// The most that one compaction of the checkpoint writes before it deletes its inputs.
const REWRITE_MAX_BYTES: u64 = 512 << 20;
/// The ballast file covers the write buffers of both stores, which must be flushed before any space can be freed.
const BASE_BALLAST_MAX_BYTES: u64 = 64 << 20;
/// The ballast file grows in steps of this fraction of its base size, so that it is rarely resized.
const BALLAST_STEP_FRACTION: u64 = 4;
/// Space that is never used for entries, so that votes can be persisted and files can be compacted.
const FLOOR_MAX_BYTES: u64 = 2 << 20;
/// Below this much spare space, the garbage that the Raft log's store normally tolerates is reclaimed early.
const SCARCE_MAX_BYTES: u64 = 128 << 20;
/// The log is retained up to the size of the state, beyond which a snapshot is cheaper, but at least this much.
const TRAILING_MIN_BYTES: u64 = 8 << 20;
/// A lagging follower may keep this many times more, because it also needs the entries that are written while it
/// installs a snapshot.
const LAGGING_FACTOR: u64 = 4;
/// The most that is retained, unless a snapshot is even larger.
const RETAINED_MAX_BYTES: u64 = 8 << 30;
/// Loading a snapshot leaves this fraction of the base reserve free, for the values that the value store has not flushed yet.
const LOAD_MARGIN_FRACTION: u64 = 8;
/// Size of the unflushed changes that triggers a checkpoint flush, if there is enough space.
const FLUSH_MAX_BYTES: u64 = 12 << 20;

/// One measurement of a server's disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// Size of the file system.
    pub total_bytes: u64,
    /// Free space of the file system.
    pub free_bytes: u64,
    /// Size of the ballast file.
    pub ballast_bytes: u64,
    /// Size of the checkpoint's files.
    pub checkpoint_bytes: u64,
    /// Size of the state in memory.
    pub state_bytes: u64,
    /// Total length of the state's large values, which `state_bytes` excludes.
    pub large_value_bytes: u64,
    /// Size of the Raft log's entries that the durable checkpoint does not contain yet.
    pub unflushed_bytes: u64,
}

impl DiskUsage {
    /// Stands in for a disk that cannot be measured, and for a server without a disk.
    pub const UNLIMITED: Self = Self {
        total_bytes: u64::MAX,
        free_bytes: u64::MAX,
        ballast_bytes: 0,
        checkpoint_bytes: 0,
        state_bytes: 0,
        large_value_bytes: 0,
        unflushed_bytes: 0,
    };

    /// Returns the free space that a server wants to keep for essential writes, excluding the part that depends
    /// on the checkpoint.
    pub fn base_reserve_bytes(&self) -> u64 {
        BASE_RESERVE_MAX_BYTES.min(self.total_bytes / 8)
    }

    fn base_ballast_bytes(&self) -> u64 {
        BASE_BALLAST_MAX_BYTES.min(self.base_reserve_bytes())
    }

    /// Returns the size of a store's write buffer on this disk, given its size on a large one. Buffers shrink
    /// with the ballast file, so that they can still be flushed after another program has filled the disk.
    pub fn buffer_bytes(&self, normal_bytes: usize) -> usize {
        let scaled = normal_bytes as u64 * self.base_ballast_bytes() / BASE_BALLAST_MAX_BYTES;
        usize::try_from(scaled).unwrap_or(normal_bytes)
    }

    fn floor_bytes(&self) -> u64 {
        FLOOR_MAX_BYTES.min(self.base_reserve_bytes() / 16)
    }

    fn available_bytes(&self) -> u64 {
        self.free_bytes.saturating_add(self.ballast_bytes)
    }

    /// Returns the space that is left before the disk counts as nearly full.
    pub fn spare_bytes(&self) -> u64 {
        self.available_bytes().saturating_sub(self.reserve_bytes())
    }

    fn reserve_bytes(&self) -> u64 {
        self.base_reserve_bytes() + self.checkpoint_bytes.min(REWRITE_MAX_BYTES)
    }

    /// Returns the disk space that the values of a snapshot may use while it is loaded. `log_bytes` of the Raft log are
    /// discarded after the load, so the load may borrow that much of the base reserve.
    ///
    /// Without that loan, a server could get stuck. It crashes with a disk full of uncommitted entries, which cannot be
    /// compacted. After the restart it needs a Raft snapshot, which would free their space, but it has no space to load the
    /// snapshot.
    pub fn loadable_bytes(&self, log_bytes: u64) -> u64 {
        let base = self.base_reserve_bytes();
        let kept = self.reserve_bytes() - log_bytes.min(base) + base / LOAD_MARGIN_FRACTION;
        self.available_bytes().saturating_sub(kept)
    }

    /// Returns the free space that may be filled with temporary files.
    pub fn workspace_bytes(&self) -> u64 {
        self.free_bytes.saturating_sub(self.floor_bytes() / 4)
    }

    /// Returns whether space is so low that the Raft log's garbage should be reclaimed after every compaction.
    pub fn is_scarce(&self) -> bool {
        self.spare_bytes() < SCARCE_MAX_BYTES.min(self.total_bytes / 2)
    }

    /// Returns the status, given the previous one. Returning to [`DiskStatus::Ok`] takes some spare space, so that
    /// the status does not flap.
    pub fn status(&self, previous: DiskStatus) -> DiskStatus {
        let margin = match previous {
            DiskStatus::Ok => 0,
            DiskStatus::NearlyFull | DiskStatus::Full => self.base_reserve_bytes() / 8,
        };
        if self.available_bytes() <= self.floor_bytes() {
            DiskStatus::Full
        } else if self.spare_bytes() <= margin {
            DiskStatus::NearlyFull
        } else {
            DiskStatus::Ok
        }
    }

    /// Returns the size that the ballast file should have. The file is released as late as possible, because a
    /// program that is still filling the disk would take its space too.
    ///
    /// The file grows by the size of the entries that the checkpoint has not stored yet. The log cannot be compacted until the
    /// checkpoint has stored them, and storing them takes space. If another program filled the disk first, the checkpoint would
    /// use up the whole reserve, and clients could not even delete keys to free space.
    pub fn wanted_ballast_bytes(&self, status: DiskStatus) -> u64 {
        let base = self.base_ballast_bytes();
        if self.free_bytes < base / 2 {
            return 0;
        }
        let grown_by =
            |bytes: u64| base.saturating_add(bytes - bytes % (base / BALLAST_STEP_FRACTION).max(1));
        let affordable = match self.available_bytes().checked_sub(2 * base) {
            Some(growth) if status == DiskStatus::Ok => grown_by(growth),
            _ => 0,
        };
        // Do not shrink the file just because free space is falling. A program that fills the disk gradually would take every
        // byte that the file gave up.
        grown_by(self.unflushed_bytes).min(affordable.max(self.ballast_bytes))
    }

    /// Returns the space that the Raft log may use.
    pub fn budget(&self, status: DiskStatus) -> DiskBudget {
        let useful = (self.state_bytes + self.large_value_bytes).max(TRAILING_MIN_BYTES);
        // The store copies the retained entries when it rewrites its files, so they need their size again.
        let affordable = match status {
            DiskStatus::Ok => RETAINED_MAX_BYTES.max(useful).min(self.spare_bytes() / 2),
            DiskStatus::NearlyFull | DiskStatus::Full => 0,
        };
        // Even a nearly full leader retains some entries, or a follower that misses one would need a snapshot,
        // and then another for the entries written meanwhile.
        let lagging_min =
            TRAILING_MIN_BYTES.min(self.available_bytes().saturating_sub(self.floor_bytes()) / 8);
        DiskBudget {
            status,
            // Each entry is written twice: to the log and to the checkpoint.
            append_bytes: self.available_bytes().saturating_sub(self.floor_bytes()) / 2,
            trailing_bytes: useful.min(affordable / 2),
            lagging_bytes: useful
                .saturating_mul(LAGGING_FACTOR)
                .min(affordable)
                .max(lagging_min),
        }
    }

    /// Returns the size of the unflushed changes at which to flush the checkpoint, so that the log can be compacted.
    pub fn flush_bytes(&self) -> u64 {
        (self.spare_bytes() / 4)
            .max(self.floor_bytes() / 2)
            .min(FLUSH_MAX_BYTES)
    }

    /// Returns how many bytes may be appended to the log before the disk must be measured again.
    pub fn measure_after_bytes(&self) -> u64 {
        self.floor_bytes() / 4
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn usage(total_mib: u64, free_mib: u64, state_mib: u64) -> DiskUsage {
        DiskUsage {
            total_bytes: total_mib * MIB,
            free_bytes: free_mib * MIB,
            ballast_bytes: 0,
            checkpoint_bytes: state_mib * MIB,
            state_bytes: state_mib * MIB,
            large_value_bytes: 0,
            unflushed_bytes: 0,
        }
    }

    #[test]
    fn load_borrows_as_much_of_the_base_reserve_as_the_discarded_log_frees() {
        let loadable_mib =
            |free_mib, log_mib| usage(100_000, free_mib, 100).loadable_bytes(log_mib * MIB) / MIB;

        // The reserve has 256 MiB, and 100 MiB for the checkpoint. The margin has 32 MiB.
        assert_eq!(loadable_mib(400, 0), 12);
        assert_eq!(loadable_mib(300, 0), 0);
        assert_eq!(loadable_mib(300, 100), 12);
        assert_eq!(loadable_mib(300, 5000), 168);
        assert_eq!(loadable_mib(132, 5000), 0);
    }

    #[test]
    fn retention_follows_the_state_size_and_the_free_space() {
        let retained_mib = |usage: DiskUsage| {
            let budget = usage.budget(usage.status(DiskStatus::Ok));
            (budget.trailing_bytes / MIB, budget.lagging_bytes / MIB)
        };

        assert_eq!(retained_mib(usage(100_000, 90_000, 0)), (8, 32));
        assert_eq!(retained_mib(usage(100_000, 90_000, 500)), (500, 2000));
        assert_eq!(retained_mib(usage(100_000, 1156, 500)), (100, 200));
        assert_eq!(retained_mib(usage(100_000, 700, 500)), (0, 8));
        let with_values = |mib| DiskUsage {
            large_value_bytes: mib * MIB,
            ..usage(100_000, 90_000, 100)
        };
        assert_eq!(retained_mib(with_values(900)), (1000, 4000));
        assert_eq!(retained_mib(with_values(19_900)), (10_000, 20_000));
    }

    #[test]
    fn reserve_covers_a_rewrite_of_the_checkpoint_and_the_status_does_not_flap() {
        let status = |free_mib, previous| usage(400, free_mib, 100).status(previous);

        assert_eq!(status(151, DiskStatus::Ok), DiskStatus::Ok);
        assert_eq!(status(150, DiskStatus::Ok), DiskStatus::NearlyFull);
        assert_eq!(status(151, DiskStatus::NearlyFull), DiskStatus::NearlyFull);
        assert_eq!(status(160, DiskStatus::NearlyFull), DiskStatus::Ok);
        assert_eq!(status(2, DiskStatus::Ok), DiskStatus::Full);
    }

    #[test]
    fn write_buffers_shrink_with_the_ballast_file() {
        assert_eq!(usage(100_000, 0, 0).buffer_bytes(8 << 20), 8 << 20);
        assert_eq!(usage(128, 0, 0).buffer_bytes(8 << 20), 2 << 20);
    }

    #[test]
    fn ballast_is_released_only_when_free_space_runs_out() {
        let wanted_mib = |free_mib| {
            let usage = DiskUsage {
                ballast_bytes: 16 * MIB,
                ..usage(400, free_mib, 0)
            };
            let status = usage.status(DiskStatus::Ok);
            (status, usage.wanted_ballast_bytes(status) / MIB)
        };

        assert_eq!(wanted_mib(100), (DiskStatus::Ok, 50));
        assert_eq!(wanted_mib(30), (DiskStatus::NearlyFull, 16));
        assert_eq!(wanted_mib(0), (DiskStatus::NearlyFull, 0));
    }

    #[test]
    fn ballast_grows_with_the_lag_of_the_checkpoint_but_leaves_free_space() {
        let wanted_mib = |free_mib, unflushed_mib| {
            let usage = DiskUsage {
                unflushed_bytes: unflushed_mib * MIB,
                ..usage(100_000, free_mib, 0)
            };
            usage.wanted_ballast_bytes(usage.status(DiskStatus::Ok)) / MIB
        };

        assert_eq!(wanted_mib(1000, 15), 64);
        assert_eq!(wanted_mib(1000, 100), 160);
        assert_eq!(wanted_mib(320, 5000), 256);
    }

    #[test]
    fn grown_ballast_shrinks_with_the_lag_and_not_with_the_free_space() {
        let wanted_mib = |free_mib, unflushed_mib| {
            let usage = DiskUsage {
                ballast_bytes: 256 * MIB,
                unflushed_bytes: unflushed_mib * MIB,
                ..usage(100_000, free_mib, 0)
            };
            [DiskStatus::Ok, DiskStatus::NearlyFull].map(|status| usage.wanted_ballast_bytes(status) / MIB)
        };

        assert_eq!(wanted_mib(40, 200), [256, 256]);
        assert_eq!(wanted_mib(40, 0), [64, 64]);
    }
}
