//! A machine's file system of finite size, which the server shares with another program.

use std::fmt;
use std::io;

use futures_util::future::BoxFuture;
use lictor_node::{CheckpointStore as _, DiskStatus, DiskUsage, Node, Volume};
use lictor_proto::LogIndex;
use lictor_raft::{Config, LogReader};
use parking_lot::Mutex;

use super::{SimContext, SimServer};
use crate::invariants::{CheckResult, check_disk_fits};

/// Maximum size of an append message. The default would exceed a whole simulated disk.
const APPEND_BYTES: u64 = 4 << 10;

/// The space accounting of one machine.
#[derive(Default)]
pub(crate) struct SimVolume(Mutex<Space>);

#[derive(Default)]
struct Space {
    /// Size of the file system, or 0 if it is unlimited.
    capacity: u64,
    /// Space that another program has taken.
    foreign: u64,
    ballast: u64,
    checkpoint: u64,
    /// Returns the size of the Raft log of the latest process.
    log: Option<Box<dyn Fn() -> u64 + Send>>,
}

impl Space {
    fn data_bytes(&self) -> u64 {
        self.checkpoint + self.log.as_ref().map_or(0, |log| log())
    }

    fn free_bytes(&self) -> u64 {
        self.capacity
            .saturating_sub(self.foreign + self.ballast + self.data_bytes())
    }
}

impl fmt::Debug for SimVolume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimVolume").finish_non_exhaustive()
    }
}

impl SimVolume {
    pub(crate) fn set_capacity(&self, bytes: u64) {
        self.0.lock().capacity = bytes;
    }

    pub(super) fn is_finite(&self) -> bool {
        self.0.lock().capacity > 0
    }

    /// Lets another program take all free space except `left` bytes.
    pub(crate) fn fill(&self, left: u64) {
        let mut space = self.0.lock();
        space.foreign += space.free_bytes().saturating_sub(left);
    }

    /// Deletes the other program's files.
    pub(crate) fn clear(&self) {
        self.0.lock().foreign = 0;
    }

    /// Adapts the Raft settings to a finite disk: bytes limit the log, as in production, and not entries.
    pub(super) fn configure(&self, raft: Config) -> Config {
        if !self.is_finite() {
            return raft;
        }
        let production = Config::new(raft.id, raft.incarnation);
        Config {
            trailing_entries: production.trailing_entries,
            max_retained_entries: production.max_retained_entries,
            max_append_bytes: APPEND_BYTES,
            ..raft
        }
    }

    pub(super) fn track_log(&self, reader: impl LogReader) {
        let size = move || reader.stored_bytes(LogIndex(0), LogIndex(u64::MAX));
        self.0.lock().log = Some(Box::new(size));
    }
}

impl Volume for SimVolume {
    fn usage(&self) -> io::Result<DiskUsage> {
        let space = self.0.lock();
        if space.capacity == 0 {
            return Ok(DiskUsage::default());
        }
        Ok(DiskUsage {
            total_bytes: space.capacity,
            free_bytes: space.free_bytes(),
            ballast_bytes: space.ballast,
            ..DiskUsage::default()
        })
    }

    fn set_ballast(&self, bytes: u64) -> io::Result<()> {
        self.0.lock().ballast = bytes;
        Ok(())
    }
}

impl SimServer {
    /// Runs the checkpoint thread once, unless it is stopped or its disk is slow, and checks the space used.
    pub(crate) fn maintain_disk(&mut self, context: &mut SimContext<'_>) -> CheckResult {
        let is_running = !self.paused && context.now >= self.slow_until;
        let Some(process) = self.process.as_mut().filter(|_| is_running) else {
            return Ok(());
        };
        process.sim_node.maintain_disk();
        self.checkpoint.check_flushed_values();
        let (used, capacity) = {
            let mut space = self.volume.0.lock();
            space.checkpoint = self.checkpoint.size_bytes();
            (space.data_bytes(), space.capacity)
        };
        if self.volume.is_finite() {
            check_disk_fits(self.id, used, capacity)?;
        }
        self.after_step(context)
    }

    /// Returns the status of the disk, or `None` if the process is not running.
    pub(crate) fn disk_status(&self) -> Option<DiskStatus> {
        self.process
            .as_ref()
            .map(|process| process.sim_node.disk_status())
    }

    /// Returns the size of the flushed checkpoint and the stored values.
    pub(crate) fn checkpoint_bytes(&self) -> u64 {
        self.checkpoint.size_bytes()
    }

    /// Starts a task in the process, if it is running.
    pub(crate) fn spawn_task(
        &mut self,
        task: impl FnOnce(Node) -> BoxFuture<'static, ()>,
        context: &mut SimContext<'_>,
    ) -> CheckResult {
        let Some(process) = self.process.as_mut().filter(|_| !self.paused) else {
            return Ok(());
        };
        let node = process.node().clone();
        process.tasks.add(task(node));
        self.after_step(context)
    }
}
