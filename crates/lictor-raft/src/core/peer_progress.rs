//! Tracks the other members' last contact and replication progress, and decides when and to which voter to
//! transfer leadership.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use lictor_proto::{LogIndex, RaftId};
use raft::ProgressState;

use super::Core;
use crate::{LogReader, MonoTime, PeerProgress, ReplicationState};

/// The time of the last message from each member. Cleared when the term or this member's role changes.
#[derive(Default)]
pub(super) struct ContactTracker {
    last: BTreeMap<u64, MonoTime>,
    /// For each follower in Raft's probe state, when its last heartbeat response was accepted. Used to
    /// throttle those responses.
    probed: BTreeMap<u64, MonoTime>,
}

impl ContactTracker {
    pub(super) fn clear(&mut self) {
        self.last.clear();
        self.probed.clear();
    }

    pub(super) fn last(&self, member: u64) -> Option<MonoTime> {
        self.last.get(&member).copied()
    }
}

impl<R: LogReader> Core<R> {
    /// Returns the replication progress of the other members, sorted by Raft ID. Empty unless this member is
    /// the leader.
    pub fn peers(&self) -> Vec<PeerProgress> {
        if !self.is_leader() {
            return Vec::new();
        }
        let raft = &self.raw.raft;
        let last = raft.raft_log.last_index();
        let others = raft.prs().iter().filter(|&(&id, _)| id != self.config.id.0);
        // raft-rs clears its flag for all members at each quorum check, and sets it only at their next response.
        let timeout_ms = self.config.election_ticks.start as u64 * self.config.tick_ms;
        let has_recent_contact = |id| {
            self.contacts
                .last(id)
                .is_some_and(|at| self.now.ms_since(at) < timeout_ms)
        };
        let mut peers: Vec<_> = others
            .map(|(&id, progress)| PeerProgress {
                id: RaftId(id),
                is_learner: !raft.prs().conf().voters().contains(id),
                matched: LogIndex(progress.matched),
                next: LogIndex(progress.next_idx),
                state: match progress.state {
                    ProgressState::Probe => ReplicationState::Probing,
                    ProgressState::Replicate => ReplicationState::Replicating,
                    ProgressState::Snapshot => ReplicationState::Snapshotting,
                },
                recent_active: progress.recent_active || has_recent_contact(id),
                lag_entries: last.saturating_sub(progress.matched),
                last_contact: self.contacts.last(id),
                is_log_reverted: self.reversion.is_reverted_peer(id),
                disk: self.peer_disk_status(id),
            })
            .collect();
        peers.sort_unstable_by_key(|peer| peer.id);
        peers
    }

    /// Returns the best target for a leadership transfer: among the recently active voters with the best
    /// disk status, the one with the highest matched index. A voter that needs a Raft snapshot does not qualify,
    /// because the transfer would time out, and proposals are rejected until then.
    ///
    /// Returns `None` if there is no such voter, or if this member is not the leader.
    pub fn best_successor(&self) -> Option<RaftId> {
        if !self.is_leader() {
            return None;
        }
        let members = self.members();
        let remains_voter = |id: RaftId| members.voters().any(|voter| voter == id);
        let peers = self.peers().into_iter();
        let candidates = peers.filter(|peer| {
            peer.recent_active && remains_voter(peer.id) && !self.snapshots.is_outgoing_to(peer.id)
        });
        candidates
            .max_by_key(|peer| (Reverse(peer.disk), peer.matched, peer.id))
            .map(|peer| peer.id)
    }

    /// Returns `true` if a heartbeat response from a probed member should be dropped, because one was
    /// accepted within the last heartbeat interval.
    ///
    /// Each response makes raft-rs resend entries to the member, and a heavy read load causes hundreds of
    /// heartbeats per second.
    pub(super) fn throttle_heartbeat_response(&mut self, member: u64) -> bool {
        let progress = self.raw.raft.prs().get(member);
        if !self.is_leader() || progress.is_none_or(|progress| progress.state != ProgressState::Probe) {
            return false;
        }
        let interval_ms = self.config.heartbeat_ticks as u64 * self.config.tick_ms;
        let last = self.contacts.probed.get(&member);
        let too_often = last.is_some_and(|last| self.now.0 - last.0 < interval_ms);
        if !too_often {
            self.contacts.probed.insert(member, self.now);
        }
        too_often
    }

    /// Sends an append to each lagging member, after a step that reached its size limit for append messages.
    ///
    /// The members take turns at being first, because the limit may not cover all of them.
    pub(super) fn send_deferred_appends(&mut self) {
        let last = LogIndex(self.raw.raft.raft_log.last_index());
        let mut lagging = self.peers();
        lagging.retain(|peer| peer.next <= last);
        self.deferred_steps = self.deferred_steps.wrapping_add(1);
        let first = self.deferred_steps % lagging.len().max(1);
        lagging.rotate_left(first);
        for peer in lagging {
            self.raw.raft.send_append(peer.id.0);
        }
    }

    /// Records that a message of the current term arrived from `from`.
    pub(super) fn record_contact(&mut self, from: u64) {
        let raft = &self.raw.raft;
        if raft.leader_id == from || raft.prs().get(from).is_some() {
            self.contacts.last.insert(from, self.now);
        }
    }

    /// Transfers leadership if this leader's disk has stalled and the followers' disks have not.
    ///
    /// A raft-rs leader applies only entries that it has persisted. With a stalled disk, writes would hang
    /// while heartbeats prevent an election. See `docs/internals/invariants.md`.
    pub(super) fn transfer_if_disk_stalled(&mut self) {
        let committed = LogIndex(self.raw.raft.raft_log.committed);
        for task in &mut self.pending_writes {
            if task.committed_at.is_none() && task.last.is_some_and(|last| last <= committed) {
                task.committed_at = Some(self.now);
            }
        }
        if !self.is_disk_stalled() || !self.are_others_faster() || self.raw.raft.lead_transferee.is_some() {
            return;
        }
        if let Some(best) = self.best_successor() {
            tracing::warn!(peer_raft_id = %best, "Raft log writes have stalled on this server's disk; transferring leadership to peer");
            self.raw.transfer_leader(best.0);
        }
    }

    /// Returns `true` if the log thread has work but has completed none for `max_sync_ms`. A disk that is
    /// busy but progressing does not count, because the next leader would have the same load.
    pub(super) fn is_disk_stalled(&self) -> bool {
        let oldest = self.pending_writes.front();
        oldest.is_some_and(|task| {
            let since = task.since.max(self.persisted_at);
            self.now.0 - since.0 > self.config.max_sync_ms
        })
    }

    /// Returns `true` if a quorum persisted, long ago, entries that this member is still writing.
    ///
    /// If all disks are equally slow, each new leader would transfer leadership again, and every transfer
    /// restarts all session TTLs.
    fn are_others_faster(&self) -> bool {
        let first = self
            .pending_writes
            .iter()
            .find_map(|task| Some((task.since, task.committed_at?)));
        first.is_some_and(|(since, committed_at)| {
            let quorum_latency_ms = committed_at.0 - since.0;
            self.now.0 - committed_at.0 > (2 * quorum_latency_ms).max(self.config.max_sync_ms)
        })
    }

    /// Steps down if this leader is no longer a voter, because raft-rs would panic at the next commit.
    ///
    /// A transfer is not possible at this point, because no member campaigns before it has applied the
    /// change. To avoid an election timeout, transfer leadership before proposing the change.
    pub(super) fn step_down_if_not_voter(&mut self) {
        if self.is_leader() && !self.raw.raft.promotable() {
            let term = self.raw.raft.term;
            self.raw.raft.become_follower(term, raft::INVALID_ID);
        }
    }
}

#[cfg(test)]
mod tests;
