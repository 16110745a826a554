//! ReadIndex requests (Raft thesis, section 6.4).
//!
//! raft-rs silently drops a request if there is no leader, or if the leader has not committed an entry in its
//! term, and messages can be lost. The core therefore resends a request until it completes or times out. A
//! retry keeps its context. The response to any attempt will do, because every attempt is sent after the read began.
//! The leader gives each attempt of a follower its own context: see [`Core::confirm_peer_read`].
//!
//! If a request allows it, a leader with a valid lease responds without contacting a quorum, which takes two
//! messages instead of six. The leader checks the lease against a time read after the request arrived, so its
//! commit index covers every write acknowledged earlier. Test:
//! `lease_read_needs_two_messages_and_falls_back_to_quorum`.

use std::collections::BTreeMap;

use lictor_proto::LogIndex;
use raft::eraftpb::{Message, MessageType};

use super::Core;
use crate::{Config, LogReader, MonoTime, Output, PeerMessage, ReadId};

/// The tag byte in a ReadIndex request's context that lets a leader with a valid lease respond without
/// contacting a quorum.
const LEASE_TAG: u8 = b'd';
const LEASE_TAG_OFFSET: usize = 16;
const LEASE_CONTEXT_BYTES: usize = LEASE_TAG_OFFSET + 1 + 8;

/// The ReadIndex requests that await a response.
pub(super) struct PendingReads {
    raft_id: u64,
    incarnation: u64,
    waiting: BTreeMap<ReadId, PendingRead>,
    /// The serial number of the last request from a peer that was passed to raft-rs.
    last_serial: u64,
}

struct PendingRead {
    /// Whether a leader with a valid lease may respond without contacting a quorum. See
    /// [`crate::Input::ReadIndex`].
    allow_lease: bool,
    started_at: MonoTime,
    sent_at: MonoTime,
}

impl PendingReads {
    pub(super) fn new(config: &Config) -> Self {
        Self {
            raft_id: config.id.0,
            incarnation: config.incarnation,
            waiting: BTreeMap::new(),
            last_serial: 0,
        }
    }

    /// Returns a context that is unique across members and restarts: Raft ID, incarnation, optional lease tag
    /// and request ID.
    ///
    /// The leader's raft-rs identifies requests by context alone and drops duplicates, so plain counters
    /// would collide.
    fn context(&self, id: ReadId, allow_lease: bool) -> Vec<u8> {
        let prefix = [self.raft_id, self.incarnation]
            .into_iter()
            .flat_map(u64::to_be_bytes);
        let tag = allow_lease.then_some(LEASE_TAG);
        prefix.chain(tag).chain(id.0.to_be_bytes()).collect()
    }

    pub(super) fn complete(&mut self, context: &[u8], index: LogIndex, out: &mut Vec<Output>) {
        let Some(counter) = context.last_chunk().map(|bytes| u64::from_be_bytes(*bytes)) else {
            return;
        };
        let id = ReadId(counter);
        let Some(allow_lease) = self.waiting.get(&id).map(|read| read.allow_lease) else {
            return;
        };
        if context == self.context(id, allow_lease) {
            self.waiting.remove(&id);
            out.push(Output::ReadReady { id, index });
        }
    }
}

impl<R: LogReader> Core<R> {
    pub(super) fn read_index(&mut self, id: ReadId, allow_lease: bool, out: &mut Vec<Output>) {
        if self.reads.waiting.len() >= self.config.max_pending_reads {
            out.push(Output::ReadFailed(id));
            return;
        }
        self.reads.waiting.insert(
            id,
            PendingRead {
                allow_lease,
                started_at: self.now,
                sent_at: self.now,
            },
        );
        self.send_read(id, allow_lease);
    }

    fn send_read(&mut self, id: ReadId, allow_lease: bool) {
        if !self.is_read_queue_full() {
            self.raw.read_index(self.reads.context(id, allow_lease));
        }
    }

    /// Returns `true` if this leader must drop further requests, which are then resent.
    ///
    /// raft-rs keeps a request until a quorum confirms it or the leader steps down. Neither happens while the quorum
    /// depends on a follower whose disk stalled before it persisted the term. Such a follower responds to heartbeats, but without
    /// their context.
    pub(super) fn is_read_queue_full(&self) -> bool {
        self.raw.raft.pending_read_count() >= self.config.max_pending_reads
    }

    /// Passes a peer's request to raft-rs, with a serial number appended to its context.
    ///
    /// raft-rs matches heartbeat responses to requests by context, and a confirmed request confirms all earlier ones.
    /// Suppose that a leader answers a request, and is then paused and replaced. On resuming, it queues a new read and a retry of
    /// the answered request. Then a late response to the first attempt's heartbeats arrives. Without the serial number, that
    /// response would confirm the retry, and so the new read, which would be stale. It would renew the lease in the same way.
    pub(super) fn confirm_peer_read(&mut self, mut request: Message) {
        self.reads.last_serial += 1;
        for context in &mut request.entries {
            context.data.extend(self.reads.last_serial.to_be_bytes());
        }
        self.step(request);
    }

    /// Removes the serial numbers of [`Self::confirm_peer_read`] from the responses that raft-rs has queued. Must be called
    /// exactly once before each `Ready` is taken.
    pub(super) fn restore_peer_contexts(&mut self) {
        let queued = self.raw.raft.msgs.iter_mut();
        let responses = queued.filter(|message| message.get_msg_type() == MessageType::MsgReadIndexResp);
        for context in responses.flat_map(|response| &mut response.entries) {
            context
                .data
                .truncate(context.data.len().saturating_sub(size_of::<u64>()));
        }
    }

    /// Returns `true` if a follower's request allows a lease read and this leader holds a valid lease.
    pub(super) fn can_respond_under_lease(&self, message: &Message) -> bool {
        let entry = message.entries.first();
        entry.is_some_and(|entry| {
            entry.data.len() == LEASE_CONTEXT_BYTES && entry.data[LEASE_TAG_OFFSET] == LEASE_TAG
        }) && self.has_lease()
    }

    /// Responds to a follower's ReadIndex request with the commit index, without contacting a quorum. The
    /// leader lease guarantees that this index covers every write acknowledged before the request.
    pub(super) fn respond_under_lease(&mut self, request: Message, out: &mut Vec<Output>) {
        let raft = &self.raw.raft;
        let mut response = Message {
            from: raft.id,
            to: request.from,
            term: raft.term,
            index: raft.raft_log.committed,
            entries: request.entries,
            ..Message::default()
        };
        response.set_msg_type(MessageType::MsgReadIndexResp);
        // The response also informs the follower of the commit index.
        self.commit_notifier
            .record_sent(request.from, LogIndex(response.index));
        out.push(Output::Send(PeerMessage::from_raft(&response)));
    }

    pub(super) fn retry_reads(&mut self, out: &mut Vec<Output>) {
        let (now, timeout) = (self.now.0, self.config.read_timeout_ms);
        self.reads.waiting.retain(|&id, read| {
            let failed = now - read.started_at.0 >= timeout;
            if failed {
                out.push(Output::ReadFailed(id));
            }
            !failed
        });
        let retry = self.config.read_retry_ms;
        self.resend_reads(|read| now - read.sent_at.0 >= retry);
    }

    /// Resends all pending ReadIndex requests. Called after a leader change and after a leader's first
    /// commit, because raft-rs drops requests made before those events.
    pub(super) fn resend_all_reads(&mut self) {
        self.resend_reads(|_| true);
    }

    /// A leader's own retries need no serial number. raft-rs ignores a retry while the request is queued, and a confirmed request
    /// leaves `waiting` before the next input.
    fn resend_reads(&mut self, due: impl Fn(&PendingRead) -> bool) {
        let mut contexts = Vec::new();
        for (&id, read) in &mut self.reads.waiting {
            if due(read) {
                read.sent_at = self.now;
                contexts.push((id, read.allow_lease));
            }
        }
        for (id, allow_lease) in contexts {
            self.send_read(id, allow_lease);
        }
    }
}

#[cfg(test)]
mod tests;
