//! Appends proposals to the log in batches, and matches committed entries to their proposals by term and
//! index.

use std::collections::{BTreeMap, VecDeque};

use lictor_proto::{LogIndex, Term};
use prost_011::Message as _;
use raft::eraftpb::{Entry, EntryType, Message, MessageType};

use super::Core;
use crate::{LogReader, MemberChange, MonoTime, Output, Proposal, ProposalId, RejectReason, membership};

/// Local proposals that were appended to the log and are not yet known to be committed.
///
/// The next leader may commit or replace a deposed leader's last entries. The outcome is known only when
/// *some* entry is committed at the proposal's index. If the terms match, the proposal succeeded and is
/// applied normally. Otherwise it can never be committed. An entry that was overwritten only in this member's
/// log is still undecided, because other members may commit it. Test:
/// `deposed_leader_reports_replaced_proposals`.
#[derive(Default)]
pub(super) struct PendingProposals {
    /// Proposals appended since this member last became leader, in log order.
    waiting: VecDeque<(LogIndex, ProposalId)>,
    term: Term,
    /// Proposals from earlier terms in which this member was leader.
    orphans: BTreeMap<(LogIndex, Term), Orphan>,
}

/// The origin of a batch of proposals, which determines whether backpressure applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProposalSource {
    /// Client writes, which are rejected while too many proposals are in flight.
    Client,
    /// Proposals that the leader generates itself. The caller limits their number.
    Internal,
}

struct Orphan {
    id: ProposalId,
    since: MonoTime,
}

impl PendingProposals {
    fn add(&mut self, index: LogIndex, term: Term, id: ProposalId) {
        debug_assert!(self.waiting.is_empty() || self.term == term);
        self.term = term;
        self.waiting.push_back((index, id));
    }

    pub(super) fn len(&self) -> usize {
        self.waiting.len() + self.orphans.len()
    }

    /// Returns the proposal that created the next committed entry, if any. Rejects all other proposals up to
    /// `index` as replaced.
    pub(super) fn resolve(
        &mut self,
        index: LogIndex,
        term: Term,
        out: &mut Vec<Output>,
    ) -> Option<ProposalId> {
        let mut found = None;
        while let Some(&(waiting, id)) = self.waiting.front()
            && waiting <= index
        {
            self.waiting.pop_front();
            if (waiting, self.term) == (index, term) {
                found = Some(id);
            } else {
                out.push(Output::Rejected(id, RejectReason::Replaced));
            }
        }
        while let Some(first) = self.orphans.first_entry()
            && first.key().0 <= index
        {
            let (key, orphan) = first.remove_entry();
            if key == (index, term) {
                found = Some(orphan.id);
            } else {
                out.push(Output::Rejected(orphan.id, RejectReason::Replaced));
            }
        }
        found
    }

    /// Marks all waiting proposals as orphans, because this member lost leadership and a later leader decides
    /// their outcome.
    pub(super) fn orphan_all(&mut self, now: MonoTime) {
        let term = self.term;
        let orphans = self.waiting.drain(..);
        self.orphans
            .extend(orphans.map(|(index, id)| ((index, term), Orphan { id, since: now })));
    }

    /// Reports an unknown outcome for the proposals that are still undecided although this member lost
    /// leadership before `cutoff`.
    pub(super) fn expire_orphans(&mut self, cutoff: MonoTime, out: &mut Vec<Output>) {
        self.orphans.retain(|&(_, term), orphan| {
            let keep = orphan.since >= cutoff;
            if !keep {
                out.push(Output::Rejected(orphan.id, RejectReason::OutcomeUnknown { term }));
            }
            keep
        });
    }

    /// Reports an unknown outcome for the proposals from an earlier leadership that an installed snapshot,
    /// ending at `upto`, covers. A snapshot does not reveal which entries were committed.
    pub(super) fn on_snapshot(&mut self, upto: LogIndex, out: &mut Vec<Output>) {
        while let Some(first) = self.orphans.first_entry()
            && first.key().0 <= upto
        {
            let ((_, term), orphan) = first.remove_entry();
            out.push(Output::Rejected(orphan.id, RejectReason::OutcomeUnknown { term }));
        }
    }
}

impl<R: LogReader> Core<R> {
    pub(super) fn propose(&mut self, batch: Vec<Proposal>, source: ProposalSource, out: &mut Vec<Output>) {
        let bytes = batch.iter().map(|proposal| proposal.data.len()).sum();
        let no_space = (!self.has_space_for(bytes)).then_some(RejectReason::DiskFull);
        if let Some(reason) = self.check_admission(source, batch.len()).or(no_space) {
            out.extend(
                batch
                    .into_iter()
                    .map(|proposal| Output::Rejected(proposal.id, reason)),
            );
            return;
        }
        let mut ids = Vec::with_capacity(batch.len());
        let mut entries = Vec::with_capacity(batch.len());
        for Proposal { id, data } in batch {
            if data.is_empty() {
                out.push(Output::Rejected(id, RejectReason::Invalid));
                continue;
            }
            ids.push(id);
            entries.push(Entry {
                data,
                ..Entry::default()
            });
        }
        self.append(&ids, entries, out);
    }

    pub(super) fn change_members(
        &mut self,
        id: ProposalId,
        changes: &[MemberChange],
        context: Vec<u8>,
        out: &mut Vec<Output>,
    ) {
        let joint = !self
            .raw
            .raft
            .prs()
            .conf()
            .to_conf_state()
            .voters_outgoing
            .is_empty();
        let reason = if changes.is_empty() {
            Some(RejectReason::Invalid)
        } else if let Some(reason) = self.check_admission(ProposalSource::Internal, 1) {
            Some(reason)
        } else {
            // Reject the change if another one is in progress, because raft-rs would silently replace it with
            // an empty entry.
            (joint || self.raw.raft.has_pending_conf()).then_some(RejectReason::ChangePending)
        };
        if let Some(reason) = reason {
            out.push(Output::Rejected(id, reason));
            return;
        }
        let data = membership::to_conf_change(changes, context).encode_to_vec();
        self.append(&[id], vec![conf_entry(data)], out);
    }

    /// Proposes leaving joint consensus if this leader inherited it. raft-rs does so automatically only on
    /// the leader that entered it.
    pub(super) fn leave_joint(&mut self) {
        let conf = self.raw.raft.prs().conf().to_conf_state();
        let joint = !conf.voters_outgoing.is_empty();
        let raft = &self.raw.raft;
        let applied = LogIndex(raft.raft_log.applied) >= self.role.no_op;
        if joint && self.is_leader() && applied && !raft.has_pending_conf() && raft.lead_transferee.is_none()
        {
            self.append(&[], vec![conf_entry(Vec::new())], &mut Vec::new());
        }
    }

    fn check_admission(&self, source: ProposalSource, count: usize) -> Option<RejectReason> {
        let raft = &self.raw.raft;
        let unapplied = raft.raft_log.committed - raft.raft_log.applied;
        if !self.is_leader() {
            // Reject the proposal on a follower. raft-rs would forward it and return `Ok`, and the caller
            // would never learn the outcome.
            Some(RejectReason::NotLeader {
                leader: self.leader(),
            })
        } else if raft.lead_transferee.is_some() {
            Some(RejectReason::Transferring)
        } else if source == ProposalSource::Client
            && (unapplied > self.config.max_unapplied_entries
                || self.proposals.len() + count > self.config.max_pending_proposals)
        {
            Some(RejectReason::Overloaded)
        } else {
            None
        }
    }

    /// Proposes all entries in one message, so that each follower receives a single append.
    fn append(&mut self, ids: &[ProposalId], entries: Vec<Entry>, out: &mut Vec<Output>) {
        if entries.is_empty() {
            return;
        }
        let before = self.raw.raft.raft_log.last_index();
        let mut message = Message {
            from: self.config.id.0,
            entries,
            ..Message::default()
        };
        message.set_msg_type(MessageType::MsgPropose);
        if let Err(error) = self.raw.step(message) {
            tracing::debug!(%error, count = ids.len(), "failed to append proposals to the Raft log");
            // Report overload: all other causes of failure were checked earlier, so the limit on uncommitted
            // bytes was reached.
            out.extend(
                ids.iter()
                    .map(|&id| Output::Rejected(id, RejectReason::Overloaded)),
            );
            return;
        }
        let term = Term(self.raw.raft.term);
        for (index, &id) in (before + 1..).zip(ids) {
            self.proposals.add(LogIndex(index), term, id);
        }
    }
}

fn conf_entry(data: Vec<u8>) -> Entry {
    let mut entry = Entry {
        data,
        ..Entry::default()
    };
    entry.set_entry_type(EntryType::EntryConfChangeV2);
    entry
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A proposal whose entry was overwritten in this member's log is still undecided, because another member
    /// may commit it.
    #[test]
    fn locally_overwritten_proposals_stay_pending() {
        let mut pending = PendingProposals::default();
        let mut out = Vec::new();
        pending.add(LogIndex(5), Term(2), ProposalId(1));
        pending.add(LogIndex(6), Term(2), ProposalId(2));
        pending.orphan_all(MonoTime(0));
        // The member becomes leader again, with a shorter log.
        pending.add(LogIndex(5), Term(4), ProposalId(3));
        pending.add(LogIndex(6), Term(4), ProposalId(4));
        pending.orphan_all(MonoTime(9));

        assert_eq!(
            pending.resolve(LogIndex(5), Term(2), &mut out),
            Some(ProposalId(1))
        );
        assert_eq!(pending.resolve(LogIndex(6), Term(5), &mut out), None);

        let replaced = |output: &Output| match output {
            Output::Rejected(ProposalId(id), RejectReason::Replaced) => *id,
            other => panic!("unexpected output: {other:?}"),
        };
        assert_eq!(out.iter().map(replaced).collect::<Vec<_>>(), [3, 2, 4]);
        assert_eq!(pending.len(), 0);
    }
}
