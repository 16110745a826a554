//! Raft snapshots. `MsgSnapshot` carries only a descriptor, and the follower fetches the data separately.
//!
//! ```text
//! leader                                         follower
//! raft-rs needs a snapshot: WantSnapshot         MsgSnapshot: Install, withheld from raft-rs
//! SnapshotReady: raft-rs sends MsgSnapshot  ──>    data is fetched, verified and replaces the state
//!   (resent every `snapshot_retry_ms`)           Installed: raft-rs steps MsgSnapshot
//! SnapshotSent: raft-rs resumes probing              ResetLog, Append ──> log thread
//!                                                Persisted: responds to the leader and resumes
//! ```
//! raft-rs discards its log as soon as it accepts a snapshot, so a follower steps the message only after the
//! snapshot has replaced its state. A failed fetch then needs no rollback. A crash before the installation
//! leaves the old state and log intact. After a crash between the installation and the log reset, `open`
//! resets the log to match the state.
//!
//! # Correctness during an installation
//!
//! The follower's log does not contain the snapshot's last entry; otherwise raft-rs receives the message
//! immediately and ignores it. The log cannot grow, because appends are dropped. That entry is committed, so
//! the follower cannot win an election without it, and its commit index stays below it. When the installation
//! ends, the state is therefore ahead of the log, and the snapshot is restored regardless of the message's
//! term. Test: `snapshot_installs_despite_leader_change`.

use std::collections::BTreeMap;

use lictor_proto::{LogIndex, RaftId, ReadyNo, Term};
use raft::eraftpb::{Message, MessageType, Snapshot};
use raft::{ProgressState, SnapshotStatus};

use super::Core;
use crate::{LogPosition, LogReader, Membership, MonoTime, Output, PeerMessage};

/// The Raft snapshots that this member is sending or receiving.
#[derive(Default)]
pub(super) struct SnapshotTransfers {
    outgoing: BTreeMap<u64, OutgoingSnapshot>,
    incoming: Option<IncomingSnapshot>,
}

/// The leader's progress in sending a snapshot to one follower.
enum OutgoingSnapshot {
    /// [`Output::WantSnapshot`] was emitted, and the snapshot is not ready yet.
    Requested,
    /// A snapshot at this index is ready, but raft-rs has not sent it yet.
    Ready(LogIndex),
    /// `MsgSnapshot` was sent to the follower.
    Sent { message: Box<Message>, at: MonoTime },
}

/// This member's progress in receiving a snapshot.
enum IncomingSnapshot {
    /// [`Output::Install`] was emitted and has not completed.
    Installing(Box<Message>),
    /// The snapshot has replaced the state, and the log reset is not durable yet.
    ResettingLog { position: LogPosition, task: ReadyNo },
}

impl SnapshotTransfers {
    /// Returns `true` while a snapshot is being received. No entries are applied or appended in that time.
    pub(super) fn is_installing(&self) -> bool {
        self.incoming.is_some()
    }

    /// Returns `true` while raft-rs has restored the snapshot but does not yet consider it applied. Its log
    /// then starts after its applied index, so campaigning would panic.
    pub(super) fn is_resetting_log(&self) -> bool {
        matches!(self.incoming, Some(IncomingSnapshot::ResettingLog { .. }))
    }

    /// Returns whether a snapshot is being prepared for, or sent to, follower `id`.
    pub(super) fn is_outgoing_to(&self, id: RaftId) -> bool {
        self.outgoing.contains_key(&id.0)
    }

    /// Returns the lowest index of any outgoing snapshot. The receiver needs all entries after that index.
    pub(super) fn lowest_outgoing_index(&self) -> Option<LogIndex> {
        let indexes = self.outgoing.values().filter_map(|outgoing| match outgoing {
            OutgoingSnapshot::Requested => None,
            OutgoingSnapshot::Ready(index) => Some(*index),
            OutgoingSnapshot::Sent { message, .. } => Some(position_of(message.get_snapshot()).index),
        });
        indexes.min()
    }

    /// Discards the outgoing snapshots after a loss of leadership.
    pub(super) fn clear_outgoing(&mut self) {
        self.outgoing.clear();
    }
}

impl<R: LogReader> Core<R> {
    /// Emits [`Output::WantSnapshot`] for each follower for which raft-rs requested a snapshot.
    pub(super) fn request_snapshots(&mut self, out: &mut Vec<Output>) {
        let wanted = self.raw.store().take_snapshot_requests();
        let outgoing = &mut self.snapshots.outgoing;
        if !outgoing.is_empty() {
            let tracker = self.raw.raft.prs();
            outgoing.retain(|&to, outgoing| {
                let progress = tracker.get(to);
                let sent = matches!(outgoing, OutgoingSnapshot::Sent { .. });
                progress.is_some_and(|progress| !sent || progress.state == ProgressState::Snapshot)
            });
        }
        for to in wanted {
            // Ask for a new snapshot unless one is already being prepared. If raft-rs asks again although one
            // was ready, that one was too old.
            if !matches!(
                outgoing.insert(to, OutgoingSnapshot::Requested),
                Some(OutgoingSnapshot::Requested)
            ) {
                out.push(Output::WantSnapshot { to: RaftId(to) });
            }
        }
    }

    /// Offers raft-rs a snapshot that the caller has prepared for follower `to`.
    pub(super) fn on_snapshot_ready(
        &mut self,
        to: RaftId,
        position: LogPosition,
        members: &Membership,
        descriptor: Vec<u8>,
    ) {
        let outgoing = &mut self.snapshots.outgoing;
        if !matches!(outgoing.get(&to.0), Some(OutgoingSnapshot::Requested)) {
            return;
        }
        // The log may have been compacted past the snapshot, or the snapshot may predate the follower's
        // membership. raft-rs then requests another.
        let compacted = self.raw.store().truncated().index;
        if position.index < compacted || !members.contains(to) {
            tracing::warn!(peer_raft_id = %to, %position, "discarded outdated Raft snapshot for peer; a newer one will be created");
            outgoing.remove(&to.0);
            return;
        }
        outgoing.insert(to.0, OutgoingSnapshot::Ready(position.index));
        let mut snapshot = Snapshot {
            data: descriptor,
            ..Snapshot::default()
        };
        let metadata = snapshot.mut_metadata();
        metadata.set_conf_state(members.to_raft());
        (metadata.index, metadata.term) = (position.index.0, position.term.0);
        self.raw.mut_store().offer_snapshot(to.0, snapshot);
        self.raw.raft.send_append(to.0);
    }

    /// Reports the result of a snapshot transfer to raft-rs.
    pub(super) fn on_snapshot_sent(&mut self, to: RaftId, ok: bool) {
        self.raw.mut_store().withdraw_snapshot(to.0);
        if let Some(OutgoingSnapshot::Sent { .. }) = self.snapshots.outgoing.remove(&to.0) {
            let status = if ok {
                SnapshotStatus::Finish
            } else {
                SnapshotStatus::Failure
            };
            self.raw.report_snapshot(to.0, status);
        }
    }

    /// Resumes replication to a follower that already has the entries of its pending snapshot. raft-rs does so
    /// only if the follower's response raises its matched index.
    pub(super) fn end_redundant_snapshot(&mut self, follower: u64) {
        let is_leader = self.is_leader();
        let raft = &mut self.raw.raft;
        if let Some(progress) = raft.mut_prs().get_mut(follower).filter(|_| is_leader)
            && progress.state == ProgressState::Snapshot
            && progress.matched >= progress.pending_snapshot
        {
            progress.become_probe();
            raft.send_append(follower);
        }
    }

    /// Records an outgoing `MsgSnapshot`, so that it can be resent.
    pub(super) fn record_snapshot_message(&mut self, message: &Message) {
        let sent = OutgoingSnapshot::Sent {
            message: Box::new(message.clone()),
            at: self.now,
        };
        self.snapshots.outgoing.insert(message.to, sent);
    }

    /// Resends overdue `MsgSnapshot` messages. raft-rs sends the message once, and would wait forever for the
    /// transfer if it was lost.
    pub(super) fn resend_snapshot_messages(&mut self, out: &mut Vec<Output>) {
        let now = self.now;
        for outgoing in self.snapshots.outgoing.values_mut() {
            if let OutgoingSnapshot::Sent { message, at } = outgoing
                && now.0 - at.0 >= self.config.snapshot_retry_ms
            {
                *at = now;
                out.push(Output::Send(PeerMessage::from_raft(message)));
            }
        }
    }

    /// Handles a `MsgSnapshot` from the leader, and starts the installation if the snapshot is needed.
    pub(super) fn on_snapshot_message(&mut self, message: Message, out: &mut Vec<Output>) {
        let raft = &self.raw.raft;
        let position = position_of(message.get_snapshot());
        let LogPosition { index, term } = position;
        let log = &raft.raft_log;
        let is_redundant =
            message.term < raft.term || index.0 <= log.committed || log.match_term(index.0, term.0);
        let members = Membership::from_raft(message.get_snapshot().get_metadata().get_conf_state().clone());
        if is_redundant {
            self.step(message);
            return;
        }
        // Pass raft-rs a heartbeat from the sender now, to reset the election timer. raft-rs sees the
        // snapshot message only after the installation, which may take long.
        let mut heartbeat = Message {
            from: message.from,
            to: message.to,
            term: message.term,
            ..Message::default()
        };
        heartbeat.set_msg_type(MessageType::MsgHeartbeat);
        self.step(heartbeat);
        // Ignore the snapshot while another is being installed or a membership change is being applied. The
        // leader resends the message.
        let busy = self.snapshots.is_installing() || self.apply_progress.is_at_barrier();
        if busy || self.is_leader() || !members.contains(self.config.id) {
            return;
        }
        // Report the size of the uncommitted entries, whose space the installation may borrow because it frees it. Committed
        // entries are left out: a compaction may free their space during the installation, and it would then count twice.
        let log = &self.raw.raft.raft_log;
        let (first, end) = (LogIndex(log.committed + 1), LogIndex(log.last_index() + 1));
        out.push(Output::Install {
            from: RaftId(message.from),
            position,
            members,
            descriptor: message.get_snapshot().data.clone(),
            log_bytes: self.log_reader().stored_bytes(first, end),
        });
        self.snapshots.incoming = Some(IncomingSnapshot::Installing(Box::new(message)));
    }

    /// Handles the result of a snapshot installation.
    pub(super) fn on_snapshot_installed(&mut self, position: LogPosition, ok: bool, out: &mut Vec<Output>) {
        let is_expected = |incoming: &mut IncomingSnapshot| match incoming {
            IncomingSnapshot::Installing(message) => position_of(message.get_snapshot()) == position,
            IncomingSnapshot::ResettingLog { .. } => false,
        };
        let Some(IncomingSnapshot::Installing(mut message)) = self.snapshots.incoming.take_if(is_expected)
        else {
            tracing::warn!(%position, "ignoring the result of a Raft snapshot installation that is not in progress");
            return;
        };
        if !ok {
            // A failed installation needs no cleanup: the leader resends the snapshot message or probes this
            // member's log.
            return;
        }
        if message.term == self.raw.raft.term {
            self.step(*message);
        } else {
            if self.raw.raft.state != raft::StateRole::Follower {
                let term = self.raw.raft.term;
                self.raw.raft.become_follower(term, raft::INVALID_ID);
            }
            self.raw.raft.restore(message.take_snapshot());
        }
        assert!(
            self.raw.snap().is_some(),
            "raft-rs rejected the snapshot at {position}, which has already replaced the state"
        );
        self.apply_progress.reset(position.index);
        self.proposals.on_snapshot(position.index, out);
        // Use a placeholder for the number of the log reset task, which is unknown until raft-rs returns the
        // next `Ready`.
        let task = ReadyNo(u64::MAX);
        self.snapshots.incoming = Some(IncomingSnapshot::ResettingLog { position, task });
    }

    /// Resets the log to the snapshot that raft-rs returned in the `Ready` with this number.
    pub(super) fn reset_log(&mut self, snapshot: &Snapshot, number: u64, out: &mut Vec<Output>) {
        let position = position_of(snapshot);
        self.raw.mut_store().reset(position);
        self.log_size = super::log_compaction::LogSizeTracker::default();
        out.push(Output::ResetLog(position));
        let task = ReadyNo(number);
        self.snapshots.incoming = Some(IncomingSnapshot::ResettingLog { position, task });
    }

    /// Completes a snapshot installation if the log reset that follows it is among the log writes up to
    /// number `upto`, which are now durable.
    pub(super) fn finish_log_reset(&mut self, upto: u64) {
        let done = |incoming: &mut IncomingSnapshot| match incoming {
            IncomingSnapshot::ResettingLog { task, .. } => task.0 <= upto,
            IncomingSnapshot::Installing(_) => false,
        };
        if let Some(IncomingSnapshot::ResettingLog { position, .. }) = self.snapshots.incoming.take_if(done) {
            self.raw.advance_apply_to(position.index.0);
        }
    }
}

fn position_of(snapshot: &Snapshot) -> LogPosition {
    let metadata = snapshot.get_metadata();
    LogPosition {
        index: LogIndex(metadata.index),
        term: Term(metadata.term),
    }
}

#[cfg(test)]
mod tests;
