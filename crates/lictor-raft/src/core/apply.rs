//! Dispatches committed entries to the apply thread.
//!
//! A membership change (conf-change entry) is a barrier. The apply thread stops at the entry, raft-rs applies
//! the change, and the apply thread then stores the new membership together with the applied index. No later
//! entry is dispatched until then.

use std::collections::VecDeque;

use bytes::Bytes;
use lictor_proto::{LogIndex, Term};
use prost_011::Message as _;
use raft::eraftpb::{ConfChangeV2, Entry, EntryType};

use super::Core;
use crate::{CommittedEntry, ConfChangeAck, Config, LogReader, Output};

/// Tracks the progress of the apply thread.
pub(super) struct ApplyProgress {
    /// Index of the last entry dispatched to the apply thread.
    dispatched: LogIndex,
    /// Index of the last entry that the apply thread reported as applied.
    applied: LogIndex,
    /// The dispatched membership change that is not yet applied, if any.
    barrier: Option<Barrier>,
    /// Committed entries that wait until the pending membership change is applied. They come from at most one
    /// raft-rs `Ready`.
    held_back: VecDeque<Entry>,
    /// The last index and the size in bytes of each batch that is dispatched but not yet applied.
    batches: VecDeque<(LogIndex, u64)>,
    bytes: u64,
}

struct Barrier {
    index: LogIndex,
    change: ConfChangeV2,
    /// Whether the apply thread has accepted or rejected the membership change.
    decided: bool,
}

impl ApplyProgress {
    pub(super) fn new(applied: LogIndex) -> Self {
        Self {
            dispatched: applied,
            applied,
            barrier: None,
            held_back: VecDeque::new(),
            batches: VecDeque::new(),
            bytes: 0,
        }
    }

    /// Returns `true` if a membership change is dispatched but not yet applied.
    pub(super) fn is_at_barrier(&self) -> bool {
        self.barrier.is_some()
    }

    pub(super) fn is_paused(&self, config: &Config) -> bool {
        self.barrier.is_some()
            || self.dispatched.0 - self.applied.0 >= config.max_applying_entries
            || self.bytes >= config.max_applying_bytes
    }

    /// Resets the progress after a snapshot that ends at `index` has replaced the state.
    pub(super) fn reset(&mut self, index: LogIndex) {
        *self = Self::new(index);
    }

    fn record_dispatched(&mut self, batch: &[CommittedEntry]) {
        let bytes = batch.iter().map(|entry| entry.data.len() as u64).sum();
        self.batches.push_back((self.dispatched, bytes));
        self.bytes += bytes;
    }

    fn record_applied(&mut self, index: LogIndex) {
        self.applied = index;
        while self.batches.front().is_some_and(|&(last, _)| last <= index) {
            self.bytes -= self.batches.pop_front().map_or(0, |(_, bytes)| bytes);
        }
    }
}

impl<R: LogReader> Core<R> {
    /// Dispatches committed entries to the apply thread, up to and including the next membership change.
    pub(super) fn dispatch_committed(&mut self, entries: Vec<Entry>, out: &mut Vec<Output>) {
        self.apply_progress.held_back.extend(entries);
        let mut batch = Vec::new();
        while self.apply_progress.barrier.is_none() && !self.snapshots.is_installing() {
            let Some(entry) = self.apply_progress.held_back.pop_front() else {
                break;
            };
            let (index, term) = (LogIndex(entry.index), Term(entry.term));
            let proposal = self.proposals.resolve(index, term, out);
            if entry.get_entry_type() == EntryType::EntryNormal {
                batch.push(CommittedEntry {
                    index,
                    term,
                    data: Bytes::from(entry.data),
                    proposal,
                });
                self.apply_progress.dispatched = index;
                continue;
            }
            self.emit_apply_batch(std::mem::take(&mut batch), out);
            self.apply_progress.dispatched = index;
            let change = decode_conf_change(&entry);
            let data = Bytes::from(change.context.clone());
            self.apply_progress.barrier = Some(Barrier {
                index,
                change,
                decided: false,
            });
            out.push(Output::ApplyConf(CommittedEntry {
                index,
                term,
                data,
                proposal,
            }));
        }
        self.emit_apply_batch(batch, out);
    }

    fn emit_apply_batch(&mut self, batch: Vec<CommittedEntry>, out: &mut Vec<Output>) {
        if !batch.is_empty() {
            self.apply_progress.record_dispatched(&batch);
            out.push(Output::Apply(batch));
        }
    }

    /// Records that the apply thread has applied all entries up to `index`.
    pub(super) fn on_applied(&mut self, index: LogIndex, out: &mut Vec<Output>) {
        assert!(
            index <= self.apply_progress.dispatched,
            "entry {index} was reported as applied but was never dispatched to the apply thread"
        );
        if self
            .apply_progress
            .barrier
            .as_ref()
            .is_some_and(|barrier| barrier.index <= index)
        {
            assert!(
                self.apply_progress
                    .barrier
                    .take()
                    .is_some_and(|barrier| barrier.decided),
                "the apply thread passed the membership change at index {index} without waiting for \
                 the new membership"
            );
        }
        if index <= self.apply_progress.applied {
            return;
        }
        self.apply_progress.record_applied(index);
        self.raw.advance_apply_to(index.0);
        self.campaign_if_sole_voter();
        self.leave_joint();
        self.dispatch_committed(Vec::new(), out);
    }

    /// Handles the apply thread's decision on the membership change at `index`, and outputs the resulting
    /// membership.
    pub(super) fn on_conf_change_reached(
        &mut self,
        index: LogIndex,
        ack: &ConfChangeAck,
        out: &mut Vec<Output>,
    ) {
        let Some(barrier) = self
            .apply_progress
            .barrier
            .as_mut()
            .filter(|barrier| barrier.index == index)
        else {
            return;
        };
        barrier.decided = true;
        if *ack == ConfChangeAck::Accept {
            if let Err(error) = self.raw.apply_conf_change(&barrier.change) {
                // The failure is deterministic, so every member rejects the change.
                tracing::error!(%index, %error, "failed to apply Raft membership change; the membership is unchanged");
            }
            self.lease.end();
            let voters = self.raw.raft.prs().conf().voters();
            self.reversion.retain_voters(|member| voters.contains(member));
            self.step_down_if_not_voter();
            self.publish_lease(out);
            if self.is_leader() {
                // Heartbeat immediately, to acquire a new lease and to contact new members.
                self.send_heartbeats();
            }
        }
        out.push(Output::Members {
            index,
            members: self.members(),
        });
    }
}

fn decode_conf_change(entry: &Entry) -> ConfChangeV2 {
    // Decoding cannot fail: only this crate creates these entries, and raft-rs decoded them before appending
    // them.
    ConfChangeV2::decode(entry.data.as_slice()).unwrap_or_else(|error| {
        panic!(
            "failed to decode the membership change at index {}: {error}",
            entry.index
        )
    })
}
