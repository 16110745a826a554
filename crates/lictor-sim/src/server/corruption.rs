//! Corrupts the files of a simulated server, and feeds the durability checker.

use lictor_node::ReadWatermark;
use lictor_proto::RaftId;
use lictor_raft::{LogPosition, SplitMix};

use super::{SimContext, SimServer};
use crate::invariants::{CheckResult, InvariantViolation};

/// A repaired server adds this to its Raft ID. IDs with the same remainder have the same node name and node ID.
pub(crate) const REPAIR_ID_STEP: u64 = 1 << 40;

/// A fault in the files of a stopped server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Corruption {
    /// The log file loses its end.
    TruncatedLog,
    /// One byte of the log file is inverted.
    LogByte,
    /// The checkpoint fails its checksums.
    Checkpoint,
    /// The watermark file fails its checksums.
    Watermark,
}

impl SimServer {
    /// Injects a random fault into one file. The process must have been killed without a power loss.
    pub(crate) fn corrupt(&mut self, random: &mut SplitMix) -> Corruption {
        // Choose the distance from the end of the log on a logarithmic scale, from one byte to the whole file.
        let len = self.disk.len_bytes();
        let scale = 1 << (4 + random.below(14));
        let distance = usize::try_from(1 + random.below(scale)).unwrap_or(len);
        let offset = len.saturating_sub(distance);
        let corruption = match random.below(10) {
            0..6 => Corruption::TruncatedLog,
            6..8 => Corruption::LogByte,
            8 => Corruption::Checkpoint,
            _ => Corruption::Watermark,
        };
        match corruption {
            Corruption::TruncatedLog => self.disk.truncate(offset),
            Corruption::LogByte => self.disk.corrupt_byte(offset),
            Corruption::Checkpoint => {}
            Corruption::Watermark => self.watermark = ReadWatermark::default(),
        }
        *self.corruption.insert(corruption)
    }

    /// Starts the process for the first time after [`Self::corrupt`]. Returns `Ok(false)` if it refuses to start.
    pub(crate) fn start_corrupt(&mut self, context: &mut SimContext<'_>) -> Result<bool, InvariantViolation> {
        let corruption = self.corruption.take();
        if corruption == Some(Corruption::Checkpoint) {
            return Ok(false);
        }
        let started = self.start(context);
        let Some(process) = &self.process else {
            // A corrupt watermark file alone must not prevent a start.
            return if corruption == Some(Corruption::Watermark) {
                started.map(|()| true)
            } else {
                Ok(false)
            };
        };
        let watermark = process.sim_node.read_watermark();
        if watermark.acknowledged().contains(RaftId(self.id)) {
            context.stats.lost_log_ends += 1;
            // The server fsyncs the file when it records a loss.
            self.watermark = watermark;
        }
        started.map(|()| true)
    }

    /// Passes the server's applied position and leadership to the durability checker.
    pub(super) fn check_durability(&self, context: &mut SimContext<'_>) -> CheckResult {
        let Some(process) = &self.process else {
            return Ok(());
        };
        let (status, checker) = (process.sim_node.status(), &mut context.model.durability);
        if status.is_leader {
            checker.check_leader(self.id, status.term, status.last)?;
        }
        let (index, term) = process.node().view().applied();
        if index == process.applied {
            return Ok(());
        }
        checker.on_applied(self.id, status.term, LogPosition { index, term })
    }
}
