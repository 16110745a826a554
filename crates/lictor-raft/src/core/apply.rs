//! Dispatches committed entries to the apply thread.
//!
//! A membership change (conf-change entry) is a barrier. The apply thread stops at the entry, raft-rs applies
//! the change, and the apply thread then stores the new membership together with the applied index. No later
//! entry is dispatched until then.

use std::collections::VecDeque;

use bytes::Bytes;
use lictor_proto::{LogIndex, Term};
use prost_011::Message as _;
use raft::eraftpb::{ConfChange, ConfChangeV2, Entry, EntryType};
use raft_proto::ConfChangeI as _;

use super::Core;
use crate::{Committed, ConfEcho, Config, LogReader, Output};

/// Tracks the progress of the apply thread.
pub(super) struct Applying {
    /// Index of the last entry dispatched to the apply thread.
    given: LogIndex,
    /// Index of the last entry that the apply thread reported as applied.
    applied: LogIndex,
    /// The dispatched membership change that is not yet applied, if any.
    barrier: Option<Barrier>,
    /// Committed entries held back by the barrier. They come from at most one `Ready`.
    behind: VecDeque<Entry>,
    /// The last index and the size in bytes of each batch that is dispatched but not yet applied.
    batches: VecDeque<(LogIndex, u64)>,
    bytes: u64,
}

struct Barrier {
    index: LogIndex,
    change: ConfChangeV2,
    /// Whether the apply thread's decision on the change has been processed.
    done: bool,
}

impl Applying {
    pub(super) fn new(applied: LogIndex) -> Self {
        Self {
            given: applied,
            applied,
            barrier: None,
            behind: VecDeque::new(),
            batches: VecDeque::new(),
            bytes: 0,
        }
    }

    /// Returns `true` if a membership change is dispatched but not yet applied.
    pub(super) fn is_at_barrier(&self) -> bool {
        self.barrier.is_some()
    }

    pub(super) fn is_held(&self, config: &Config) -> bool {
        self.barrier.is_some()
            || self.given.0 - self.applied.0 >= config.max_applying_entries
            || self.bytes >= config.max_applying_bytes
    }

    /// Resets the progress after a snapshot that ends at `index` has replaced the state.
    pub(super) fn restart(&mut self, at: LogIndex) {
        *self = Self::new(at);
    }

    fn note_given(&mut self, batch: &[Committed]) {
        let bytes = batch.iter().map(|entry| entry.data.len() as u64).sum();
        self.batches.push_back((self.given, bytes));
        self.bytes += bytes;
    }

    fn note_applied(&mut self, index: LogIndex) {
        self.applied = index;
        while self.batches.front().is_some_and(|&(last, _)| last <= index) {
            self.bytes -= self.batches.pop_front().map_or(0, |(_, bytes)| bytes);
        }
    }
}

impl<R: LogReader> Core<R> {
    /// Dispatches committed entries to the apply thread, up to and including the next membership change.
    pub(super) fn give(&mut self, entries: Vec<Entry>, out: &mut Vec<Output>) {
        self.applying.behind.extend(entries);
        let mut batch = Vec::new();
        while self.applying.barrier.is_none() && !self.snapshots.is_installing() {
            let Some(entry) = self.applying.behind.pop_front() else {
                break;
            };
            let (index, term) = (LogIndex(entry.index), Term(entry.term));
            let proposal = self.pending.find(index, term, out);
            if entry.get_entry_type() == EntryType::EntryNormal {
                batch.push(Committed {
                    index,
                    term,
                    data: Bytes::from(entry.data),
                    proposal,
                });
                self.applying.given = index;
                continue;
            }
            self.hand_over(std::mem::take(&mut batch), out);
            self.applying.given = index;
            let change = conf_change(&entry);
            let data = Bytes::from(change.context.clone());
            self.applying.barrier = Some(Barrier {
                index,
                change,
                done: false,
            });
            out.push(Output::ApplyConf(Committed {
                index,
                term,
                data,
                proposal,
            }));
        }
        self.hand_over(batch, out);
    }

    fn hand_over(&mut self, batch: Vec<Committed>, out: &mut Vec<Output>) {
        if !batch.is_empty() {
            self.applying.note_given(&batch);
            out.push(Output::Apply(batch));
        }
    }

    /// Records that the apply thread has applied all entries up to `index`.
    pub(super) fn applied(&mut self, index: LogIndex, out: &mut Vec<Output>) {
        assert!(
            index <= self.applying.given,
            "entry {index} was reported as applied but was never dispatched to the apply thread"
        );
        if self
            .applying
            .barrier
            .as_ref()
            .is_some_and(|barrier| barrier.index <= index)
        {
            assert!(
                self.applying.barrier.take().is_some_and(|barrier| barrier.done),
                "the apply thread passed the membership change at index {index} without waiting for \
                 the new membership"
            );
        }
        if index <= self.applying.applied {
            return;
        }
        self.applying.note_applied(index);
        self.raw.advance_apply_to(index.0);
        self.campaign_alone();
        self.leave_joint();
        self.give(Vec::new(), out);
    }

    /// Handles the apply thread's decision on the membership change at `index`, and outputs the resulting
    /// membership.
    pub(super) fn conf_reached(&mut self, index: LogIndex, echo: &ConfEcho, out: &mut Vec<Output>) {
        let Some(barrier) = self
            .applying
            .barrier
            .as_mut()
            .filter(|barrier| barrier.index == index)
        else {
            return;
        };
        barrier.done = true;
        if *echo == ConfEcho::Accept {
            if let Err(error) = self.raw.apply_conf_change(&barrier.change) {
                // The failure is deterministic, so every member rejects the change.
                tracing::error!(%index, %error, "failed to apply Raft membership change; the membership is unchanged");
            }
            self.lease.end();
            let voters = self.raw.raft.prs().conf().voters();
            self.old_copies.keep(|member| voters.contains(member));
            self.resign_without_vote();
            self.publish_lease(out);
            if self.is_leader() {
                // Heartbeat immediately, to acquire a new lease and to contact new members.
                self.beat();
            }
        }
        out.push(Output::Members {
            index,
            members: self.members(),
        });
    }
}

fn conf_change(entry: &Entry) -> ConfChangeV2 {
    // Decoding cannot fail: only this crate creates these entries, and raft-rs decoded them before appending
    // them.
    if entry.get_entry_type() == EntryType::EntryConfChange {
        ConfChange::decode(entry.data.as_slice()).map(ConfChange::into_v2)
    } else {
        ConfChangeV2::decode(entry.data.as_slice())
    }
    .unwrap_or_else(|error| {
        panic!(
            "failed to decode the membership change at index {}: {error}",
            entry.index
        )
    })
}
