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
pub(super) struct Snapshots {
    outgoing: BTreeMap<u64, Outgoing>,
    incoming: Option<Incoming>,
}

/// The leader's progress in sending a snapshot to one follower.
enum Outgoing {
    /// [`Output::WantSnapshot`] was emitted, and the snapshot is not ready yet.
    Asked,
    /// A snapshot at this index is ready, but raft-rs has not sent it yet.
    Ready(LogIndex),
    /// `MsgSnapshot` was sent to the follower.
    Told { message: Box<Message>, at: MonoTime },
}

/// This member's progress in receiving a snapshot.
enum Incoming {
    /// [`Output::Install`] was emitted and has not completed.
    Installing(Box<Message>),
    /// The snapshot has replaced the state, and the log reset is not durable yet.
    Following { position: LogPosition, task: ReadyNo },
}

impl Snapshots {
    /// Returns `true` while a snapshot is being received. No entries are applied or appended in that time.
    pub(super) fn is_installing(&self) -> bool {
        self.incoming.is_some()
    }

    /// Returns `true` while raft-rs has restored the snapshot but does not yet consider it applied. Its log
    /// then starts after its applied index, so campaigning would panic.
    pub(super) fn is_following(&self) -> bool {
        matches!(self.incoming, Some(Incoming::Following { .. }))
    }

    /// Returns the lowest index of any outgoing snapshot. The receiver needs all entries after that index.
    pub(super) fn first_under_way(&self) -> Option<LogIndex> {
        let under_way = self.outgoing.values().filter_map(|outgoing| match outgoing {
            Outgoing::Asked => None,
            Outgoing::Ready(index) => Some(*index),
            Outgoing::Told { message, .. } => Some(position_of(message.get_snapshot()).index),
        });
        under_way.min()
    }

    /// Discards the outgoing snapshots after a loss of leadership.
    pub(super) fn forget_outgoing(&mut self) {
        self.outgoing.clear();
    }
}

impl<R: LogReader> Core<R> {
    /// Emits [`Output::WantSnapshot`] for each follower for which raft-rs requested a snapshot.
    pub(super) fn want_snapshots(&mut self, out: &mut Vec<Output>) {
        let wanted = self.raw.store().take_wanted();
        let outgoing = &mut self.snapshots.outgoing;
        if !outgoing.is_empty() {
            let tracker = self.raw.raft.prs();
            outgoing.retain(|&to, outgoing| {
                let progress = tracker.get(to);
                let told = matches!(outgoing, Outgoing::Told { .. });
                progress.is_some_and(|progress| !told || progress.state == ProgressState::Snapshot)
            });
        }
        for to in wanted {
            // A repeated request for a snapshot that was ready means that the snapshot was too old.
            if !matches!(outgoing.insert(to, Outgoing::Asked), Some(Outgoing::Asked)) {
                out.push(Output::WantSnapshot { to: RaftId(to) });
            }
        }
    }

    /// Passes a snapshot that the runtime has prepared to raft-rs.
    pub(super) fn snapshot_ready(
        &mut self,
        to: RaftId,
        position: LogPosition,
        members: &Membership,
        descriptor: Vec<u8>,
    ) {
        let outgoing = &mut self.snapshots.outgoing;
        if !matches!(outgoing.get(&to.0), Some(Outgoing::Asked)) {
            return;
        }
        // The log may have been compacted past the snapshot, or the snapshot may predate the follower's
        // membership. raft-rs then requests another.
        let begin = self.raw.store().truncated().index;
        if position.index < begin || !members.names(to) {
            tracing::warn!(%to, %position, "a snapshot came too late");
            outgoing.remove(&to.0);
            return;
        }
        outgoing.insert(to.0, Outgoing::Ready(position.index));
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
    pub(super) fn snapshot_sent(&mut self, to: RaftId, ok: bool) {
        self.raw.mut_store().withdraw_snapshot(to.0);
        if let Some(Outgoing::Told { .. }) = self.snapshots.outgoing.remove(&to.0) {
            let status = if ok {
                SnapshotStatus::Finish
            } else {
                SnapshotStatus::Failure
            };
            self.raw.report_snapshot(to.0, status);
        }
    }

    /// Records an outgoing `MsgSnapshot`, so that it can be resent.
    pub(super) fn note_told(&mut self, message: &Message) {
        let told = Outgoing::Told {
            message: Box::new(message.clone()),
            at: self.now,
        };
        self.snapshots.outgoing.insert(message.to, told);
    }

    /// Resends overdue `MsgSnapshot` messages. raft-rs sends the message once, and would wait forever for the
    /// transfer if it was lost.
    pub(super) fn tell_again(&mut self, out: &mut Vec<Output>) {
        let now = self.now;
        for outgoing in self.snapshots.outgoing.values_mut() {
            if let Outgoing::Told { message, at } = outgoing
                && now.0 - at.0 >= self.config.snapshot_retry_ms
            {
                *at = now;
                out.push(Output::Send(PeerMessage::from_raft(message)));
            }
        }
    }

    /// Handles a `MsgSnapshot` from the leader, and starts the installation if the snapshot is needed.
    pub(super) fn told_of_snapshot(&mut self, message: Message, out: &mut Vec<Output>) {
        let raft = &self.raw.raft;
        let position = position_of(message.get_snapshot());
        let LogPosition { index, term } = position;
        let log = &raft.raft_log;
        let useless = message.term < raft.term || index.0 <= log.committed || log.match_term(index.0, term.0);
        let members = Membership::from_raft(message.get_snapshot().get_metadata().get_conf_state().clone());
        if useless {
            self.step(message);
            return;
        }
        // Treat the message as a heartbeat now, because the installation may take a long time.
        let mut heartbeat = Message {
            from: message.from,
            to: message.to,
            term: message.term,
            ..Message::default()
        };
        heartbeat.set_msg_type(MessageType::MsgHeartbeat);
        self.step(heartbeat);
        // A pending membership change must be applied first. The leader resends the message.
        let busy = self.snapshots.is_installing() || self.applying.is_at_barrier();
        if busy || self.is_leader() || !members.names(self.config.id) {
            return;
        }
        out.push(Output::Install {
            from: RaftId(message.from),
            position,
            members,
            descriptor: message.get_snapshot().data.clone(),
        });
        self.snapshots.incoming = Some(Incoming::Installing(Box::new(message)));
    }

    /// Handles the result of a snapshot installation.
    pub(super) fn installed(&mut self, position: LogPosition, ok: bool, out: &mut Vec<Output>) {
        let due = |incoming: &mut Incoming| match incoming {
            Incoming::Installing(message) => position_of(message.get_snapshot()) == position,
            Incoming::Following { .. } => false,
        };
        let Some(Incoming::Installing(mut message)) = self.snapshots.incoming.take_if(due) else {
            tracing::warn!(%position, "ignoring the result of a Raft snapshot installation that is not in progress");
            return;
        };
        if !ok {
            // The leader resends the snapshot message or probes this member's log.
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
        self.applying.restart(position.index);
        self.pending.skip(position.index, out);
        // Use a placeholder: the task number is unknown until the `Ready` is taken.
        let task = ReadyNo(u64::MAX);
        self.snapshots.incoming = Some(Incoming::Following { position, task });
    }

    /// Resets the log to the snapshot that raft-rs returned in the `Ready` with this number.
    pub(super) fn reset_log(&mut self, snapshot: &Snapshot, number: u64, out: &mut Vec<Output>) {
        let position = position_of(snapshot);
        self.raw.mut_store().reset(position);
        self.log_bytes = super::compact::LogBytes::default();
        out.push(Output::ResetLog(position));
        let task = ReadyNo(number);
        self.snapshots.incoming = Some(Incoming::Following { position, task });
    }

    /// Completes the installation if the log reset is among the tasks up to `upto`, which are now durable.
    pub(super) fn log_follows(&mut self, upto: u64) {
        let done = |incoming: &mut Incoming| match incoming {
            Incoming::Following { task, .. } => task.0 <= upto,
            Incoming::Installing(_) => false,
        };
        if let Some(Incoming::Following { position, .. }) = self.snapshots.incoming.take_if(done) {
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
