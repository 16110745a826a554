//! Converts each raft-rs `Ready` into outputs, and reports persisted writes back to raft-rs.

use lictor_proto::{LogIndex, RaftId, ReadyNo, Term};
use raft::Ready;
use raft::eraftpb::{Message, MessageType};

use super::{Core, PendingWrite};
use crate::log::raft_rs_storage::from_raft;
use crate::{HardState, LogEntry, LogReader, LogTask, Output, PeerMessage};

/// The number of unfinished log tasks at which a member starts to drop the responses that would wait for them.
/// A follower with a stalled disk would otherwise keep such a response for each heartbeat.
pub(super) const MAX_PENDING_WRITES: usize = 4096;

impl<R: LogReader> Core<R> {
    /// Processes every pending `Ready`.
    ///
    /// The loop terminates because each iteration consumes its `Ready`, and only [`Self::handle`] adds work.
    /// Entries held back from the apply thread yield an empty `Ready`, which also ends the loop.
    pub(super) fn drain_ready(&mut self, out: &mut Vec<Output>) {
        while self.raw.has_ready() {
            let hold = self.apply_progress.is_paused(&self.config) || self.snapshots.is_installing();
            self.raw.mut_store().apply_paused.set(hold);
            self.restore_peer_contexts();
            let ready = self.raw.ready();
            self.raw.mut_store().apply_paused.set(false);
            if !self.process_ready(ready, out) {
                break;
            }
        }
    }

    /// Processes one `Ready`. Returns `false` if it was empty.
    fn process_ready(&mut self, mut ready: Ready, out: &mut Vec<Output>) -> bool {
        self.last_ready = ready.number();
        let mut had_work = ready.ss().is_some() || ready.hs().is_some() || !ready.snapshot().is_empty();
        for message in ready.take_messages() {
            had_work = true;
            match message.get_msg_type() {
                MessageType::MsgTimeoutNow => self.revoke_lease_for_term(out),
                MessageType::MsgSnapshot => self.record_snapshot_message(&message),
                MessageType::MsgAppend | MessageType::MsgHeartbeat => {
                    self.commit_notifier
                        .record_sent(message.to, LogIndex(message.commit));
                }
                _ => {}
            }
            out.push(Output::Send(self.encode_message(&message)));
        }
        if !ready.snapshot().is_empty() {
            self.reset_log(ready.snapshot(), ready.number(), out);
        }
        let entries: Vec<LogEntry> = ready.take_entries().into_iter().map(from_raft).collect();
        let messages = self.split_messages(ready.take_persisted_messages(), out, &mut had_work);
        let reads = ready.take_read_states();
        let committed = ready.take_committed_entries();
        had_work |= !entries.is_empty() || !messages.is_empty() || !reads.is_empty() || !committed.is_empty();

        // Add the entries to the in-memory log now, because raft-rs reads them from storage as soon as the
        // `Ready` is advanced.
        self.raw.mut_store().append(&entries);
        self.log_size.append(&entries);
        let must_sync = ready.must_sync();
        self.raw.advance_append_async(ready);
        self.emit_log_task(entries, must_sync, messages, out);
        for read in reads {
            self.renew_lease(&read.request_ctx);
            self.reads.complete(&read.request_ctx, LogIndex(read.index), out);
        }
        self.dispatch_committed(committed, out);
        if self.is_leader()
            && !self.has_committed_in_term
            && self.raw.raft.raft_log.committed >= self.role.no_op.0
        {
            // This is the leader's first commit in its term. raft-rs dropped all earlier ReadIndex requests,
            // so resend them.
            self.has_committed_in_term = true;
            self.resend_all_reads();
            self.send_heartbeats();
        }
        had_work
    }

    /// Sends the follower messages that need not wait for the disk, and returns the rest.
    ///
    /// ReadIndex requests and heartbeat responses make no claim about the log. They are sent immediately, so
    /// that a slow disk does not look like a dead member.
    ///
    /// A heartbeat response with a context also grants a lease, which a restart could forget while the term
    /// or vote is not durable. In that case the response is sent without its context, as a liveness signal
    /// only, and the full response follows after the sync.
    fn split_messages(
        &self,
        messages: Vec<Message>,
        out: &mut Vec<Output>,
        had_work: &mut bool,
    ) -> Vec<PeerMessage> {
        let vote_pending = self.pending_writes.iter().any(|task| task.changes_vote)
            || self.hard_state().term_or_vote_differs(self.written_hard_state);
        let mut deferred = Vec::new();
        for message in messages {
            *had_work = true;
            match message.get_msg_type() {
                MessageType::MsgReadIndex => out.push(Output::Send(self.encode_message(&message))),
                MessageType::MsgHeartbeatResponse => {
                    if vote_pending && !message.context.is_empty() {
                        deferred.push(self.encode_message(&message));
                    }
                    let context = if vote_pending {
                        Vec::new()
                    } else {
                        message.context.clone()
                    };
                    let immediate = Message { context, ..message };
                    out.push(Output::Send(self.encode_heartbeat_response(&immediate)));
                }
                _ => deferred.push(self.encode_message(&message)),
            }
        }
        deferred
    }

    /// Emits a task for the log thread if there are entries or a hard state to persist, or messages that must
    /// wait for earlier writes.
    fn emit_log_task(
        &mut self,
        entries: Vec<LogEntry>,
        must_sync: bool,
        messages: Vec<PeerMessage>,
        out: &mut Vec<Output>,
    ) {
        let hard_state = self.hard_state();
        let changes_vote = hard_state.term_or_vote_differs(self.written_hard_state);
        // A commit index change alone is not written. It is persisted with the next write, and `open` raises
        // a stale commit index to the applied index.
        if !must_sync && self.pending_writes.is_empty() {
            out.extend(messages.into_iter().map(Output::Send));
            self.raw.on_persist_ready(self.last_ready);
            return;
        }
        if !must_sync && (messages.is_empty() || self.pending_writes.len() >= MAX_PENDING_WRITES) {
            return;
        }
        let new_hard_state = (must_sync && hard_state != self.written_hard_state).then_some(hard_state);
        if new_hard_state.is_some() {
            self.written_hard_state = hard_state;
        }
        let ready_no = ReadyNo(self.last_ready);
        self.pending_writes.push_back(PendingWrite {
            ready_no,
            since: self.now,
            first: entries.first().map(|entry| entry.index),
            last: entries.last().map(|entry| entry.index),
            bytes: entries.iter().map(|entry| entry.data.len()).sum(),
            committed_at: None,
            changes_vote,
        });
        out.push(Output::Append(LogTask {
            ready_no,
            entries,
            hard_state: new_hard_state,
            must_sync,
            messages,
        }));
    }

    /// Returns the total size of the payloads that the log thread has not persisted yet.
    pub(super) fn pending_write_bytes(&self) -> u64 {
        self.pending_writes.iter().map(|write| write.bytes as u64).sum()
    }

    /// Returns `true` if the log thread is so far behind that this member must take no more entries from the leader.
    ///
    /// Each heartbeat response makes raft-rs send another append, even if its window of in-flight appends is full. A follower
    /// with a stalled disk would therefore keep all of the cluster's writes in memory.
    pub(super) fn is_write_queue_full(&self) -> bool {
        self.pending_writes.len() >= MAX_PENDING_WRITES
            || self.pending_write_bytes() >= self.config.max_uncommitted_bytes
    }

    pub(super) fn on_persisted(&mut self, number: ReadyNo) {
        self.persisted_at = self.now;
        while self
            .pending_writes
            .front()
            .is_some_and(|task| task.ready_no <= number)
        {
            self.pending_writes.pop_front();
        }
        // Report every `Ready` before the next pending write as persisted, including those that had nothing
        // to write.
        let upto = self
            .pending_writes
            .front()
            .map_or(self.last_ready, |task| task.ready_no.0 - 1);
        self.raw.on_persist_ready(upto);
        self.finish_log_reset(upto);
    }

    fn hard_state(&self) -> HardState {
        let raft = &self.raw.raft;
        HardState {
            term: Term(raft.term),
            vote: RaftId(raft.vote),
            commit: LogIndex(raft.raft_log.committed),
        }
    }
}

impl HardState {
    fn term_or_vote_differs(self, other: Self) -> bool {
        (self.term, self.vote) != (other.term, other.vote)
    }
}
