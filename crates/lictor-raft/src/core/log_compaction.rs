//! Decides how far the log may be compacted: never beyond the flushed state, and not beyond entries that
//! other members still need.
//!
//! | entries retained below the flushed index | applies to |
//! |---|---|
//! | none | a sole voter without learners |
//! | `trailing_entries` or `trailing_bytes`, but none from before a snapshot restore | all others, which may become leader |
//! | those needed by the slowest live follower, or after a Raft snapshot in flight | the leader |
//! | at most `max_retained_entries` and `lagging_bytes` | all members |
//!
//! The limits in bytes come from the [`crate::DiskBudget`], and follow the size of the state and the free space.

use std::collections::VecDeque;

use lictor_proto::LogIndex;

use super::Core;
use crate::{LogEntry, LogReader, Output, RecoveredLog};

/// The distance between two samples of the log size is this fraction of the log, within the bounds below.
const SAMPLES_PER_LOG: u64 = 64;
const SAMPLE_MIN_BYTES: u64 = 1 << 10;
const SAMPLE_MAX_BYTES: u64 = 1 << 20;
/// Approximate size of a stored entry without its payload.
const ENTRY_OVERHEAD_BYTES: u64 = 16;

/// Estimates the size of the log by sampling.
#[derive(Default)]
pub(super) struct LogSizeTracker {
    total: u64,
    /// Samples of the log size: a log index and the total bytes appended up to and including it. The log's
    /// size limit bounds their number.
    samples: VecDeque<(LogIndex, u64)>,
}

impl LogSizeTracker {
    /// Creates a tracker for the log that was found at startup. Its entries are assumed to be equally large.
    pub(super) fn recovered(reader: &impl LogReader, log: &RecoveredLog) -> Self {
        let (before, last) = (log.truncated.index.0, log.last.index.0);
        let count = last.saturating_sub(before);
        let total = reader.stored_bytes(LogIndex(before + 1), LogIndex(last + 1));
        let parts = count.min(SAMPLES_PER_LOG);
        let sample = |part| (LogIndex(before + count * part / parts), total * part / parts);
        Self {
            total,
            samples: (1..=parts).map(sample).collect(),
        }
    }

    pub(super) fn append(&mut self, entries: &[LogEntry]) {
        let Some(first) = entries.first() else { return };
        // Drop the size samples of the entries that this append overwrites. Without any sample to drop,
        // overwritten entries stay counted, which overstates the log size by at most 1 MiB.
        while self
            .samples
            .back()
            .is_some_and(|&(index, _)| index >= first.index)
        {
            self.samples.pop_back();
            self.total = self.samples.back().map_or(0, |&(_, total)| total);
        }
        let log_bytes = self.total - self.samples.front().map_or(0, |&(_, total)| total);
        let distance = (log_bytes / SAMPLES_PER_LOG).clamp(SAMPLE_MIN_BYTES, SAMPLE_MAX_BYTES);
        for entry in entries {
            self.total += ENTRY_OVERHEAD_BYTES + entry.data.len() as u64;
            let sampled = self.samples.back().map_or(0, |&(_, total)| total);
            if self.total - sampled >= distance {
                self.samples.push_back((entry.index, self.total));
            }
        }
    }

    fn compact(&mut self, index: LogIndex) {
        // Keep one sample at or before the start of the log, as the baseline for the next sample.
        while self.samples.get(1).is_some_and(|&(next, _)| next <= index) {
            self.samples.pop_front();
        }
    }

    /// Returns the size of the entries after `low` and up to `high`. It is too low by at most two samples.
    pub(super) fn bytes_between(&self, low: LogIndex, high: LogIndex) -> u64 {
        let first = self.samples.partition_point(|&(index, _)| index < low);
        let end = self.samples.partition_point(|&(index, _)| index <= high);
        if first < end {
            self.samples[end - 1].1 - self.samples[first].1
        } else {
            0
        }
    }

    /// Returns the index to compact to in order to retain about `bytes` of entries, accurate to one sample.
    /// Returns 0 if fewer bytes were counted.
    fn index_retaining(&self, bytes: u64) -> LogIndex {
        if bytes == 0 {
            return LogIndex(u64::MAX);
        }
        let over = self.samples.iter().rev();
        let mut over = over.skip_while(|&&(_, total)| self.total - total <= bytes);
        over.next().map_or(LogIndex(0), |&(index, _)| index)
    }
}

impl<R: LogReader> Core<R> {
    /// Compacts the log after a snapshot restore at `index` has been flushed.
    ///
    /// Entries before the restore produce data that the restore has replaced, and the restored snapshot file
    /// may no longer be available. A member that is this far behind receives a Raft snapshot instead. See
    /// `docs/internals/invariants.md`.
    pub(super) fn on_restored(&mut self, index: LogIndex, out: &mut Vec<Output>) {
        self.restored = self.restored.max(index);
        self.on_flushed(index, index, out);
    }

    pub(super) fn on_flushed(&mut self, durable: LogIndex, compactable: LogIndex, out: &mut Vec<Output>) {
        self.flushed = self.flushed.max(durable);
        self.compactable = self.compactable.max(compactable);
        let flushed = compactable.0.min(self.raw.raft.raft_log.applied);
        let to = self.compaction_index(flushed);
        let Ok(position) = self.raw.store().position(LogIndex(to)) else {
            return;
        };
        if position.index > self.raw.store().truncated().index {
            self.raw.mut_store().compact(position);
            self.log_size.compact(position.index);
            out.push(Output::Compact(position));
        }
    }

    /// Returns the highest index, at most `flushed`, up to which the log may be compacted.
    fn compaction_index(&self, flushed: u64) -> u64 {
        let tracker = self.raw.raft.prs();
        if self.forms_quorum_alone() && tracker.conf().learners().is_empty() {
            return flushed;
        }
        let config = &self.config;
        let is_unresponsive = |id| {
            let last_contact = self.contacts.last(id).unwrap_or(self.leader_since);
            self.now.0 - last_contact.0 > config.follower_timeout_ms
        };
        let trailing = flushed.saturating_sub(config.trailing_entries);
        let trailing = trailing.max(self.log_size.index_retaining(self.disk.trailing_bytes).0);
        let mut to = trailing.max(self.restored.0).min(flushed);
        if self.is_leader() {
            let live = tracker
                .iter()
                .filter(|&(&id, _)| id != config.id.0 && !is_unresponsive(id));
            let slowest = live.map(|(_, progress)| progress.matched).min();
            let snapshot = self.snapshots.lowest_outgoing_index();
            to = to
                .min(slowest.unwrap_or(u64::MAX))
                .min(snapshot.map_or(u64::MAX, |index| index.0));
        }
        let retention_floor = flushed.saturating_sub(config.max_retained_entries);
        let retention_floor = retention_floor.max(self.log_size.index_retaining(self.disk.lagging_bytes).0);
        to.max(retention_floor.min(flushed))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use lictor_proto::{ReadyNo, Term};

    use super::*;
    use crate::{EntryKind, LogPosition, LogStore as _, LogTask, LogWriter as _, MemLog};

    fn entries(range: std::ops::Range<u64>) -> Vec<LogEntry> {
        let entry = |index| LogEntry {
            index: LogIndex(index),
            term: Term(1),
            kind: EntryKind::Normal,
            data: Bytes::from(vec![0; (512 << 10) - 16]),
        };
        range.map(entry).collect()
    }

    #[test]
    fn retained_size_is_accurate_to_one_sample() {
        let mut log = LogSizeTracker::default();

        log.append(&entries(1..101));

        assert_eq!(log.index_retaining(10 << 20), LogIndex(79));
        assert_eq!(log.index_retaining(100 << 20), LogIndex(0));
        log.compact(LogIndex(79));
        assert_eq!(log.index_retaining(10 << 20), LogIndex(79));
    }

    #[test]
    fn entries_from_before_a_restart_are_counted() {
        let (mut log, reader, mut writer) = MemLog::default().split();
        let task = LogTask {
            ready_no: ReadyNo(1),
            entries: entries(1..65),
            hard_state: None,
            must_sync: true,
            messages: Vec::new(),
        };
        writer.append(&[task]).unwrap();
        log.last = LogPosition::new(64, 1);

        let log = LogSizeTracker::recovered(&reader, &log);

        assert_eq!(log.index_retaining(10 << 20), LogIndex(43));
    }

    #[test]
    fn overwritten_entries_are_not_counted_twice() {
        let mut log = LogSizeTracker::default();
        log.append(&entries(1..101));

        log.append(&entries(41..61));

        assert_eq!(log.total, 30 << 20);
        assert_eq!(log.index_retaining(10 << 20), LogIndex(39));
    }
}
