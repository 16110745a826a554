//! ReadIndex requests (Raft thesis, section 6.4).
//!
//! raft-rs silently drops a request if there is no leader, or if the leader has not committed an entry in its
//! term, and messages can be lost. The core therefore resends a request until it completes or times out. A
//! retry keeps its context and is harmless, because the leader takes the read index after it first receives
//! the request.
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

/// The tag byte in a request context that allows the leader to respond under its lease.
const LEASED: u8 = b'd';
const LEASED_AT: usize = 16;
const LEASED_BYTES: usize = LEASED_AT + 1 + 8;

/// The ReadIndex requests that await a response.
pub(super) struct Reads {
    raft_id: u64,
    incarnation: u64,
    waiting: BTreeMap<ReadId, Round>,
}

struct Round {
    /// Whether the leader may respond under its lease. See [`crate::Input::ReadIndex`].
    leased: bool,
    since: MonoTime,
    asked: MonoTime,
}

impl Reads {
    pub(super) fn new(config: &Config) -> Self {
        Self {
            raft_id: config.id.0,
            incarnation: config.incarnation,
            waiting: BTreeMap::new(),
        }
    }

    /// Returns a context that is unique across members and restarts: Raft ID, incarnation, optional lease tag
    /// and request ID.
    ///
    /// The leader's raft-rs identifies requests by context alone and drops duplicates, so plain counters
    /// would collide.
    fn context(&self, id: ReadId, leased: bool) -> Vec<u8> {
        let words = [self.raft_id, self.incarnation]
            .into_iter()
            .flat_map(u64::to_be_bytes);
        let mark = leased.then_some(LEASED);
        words.chain(mark).chain(id.0.to_be_bytes()).collect()
    }

    pub(super) fn answer(&mut self, context: &[u8], index: LogIndex, out: &mut Vec<Output>) {
        let Some(counter) = context.last_chunk().map(|bytes| u64::from_be_bytes(*bytes)) else {
            return;
        };
        let id = ReadId(counter);
        let Some(leased) = self.waiting.get(&id).map(|round| round.leased) else {
            return;
        };
        if context == self.context(id, leased) {
            self.waiting.remove(&id);
            out.push(Output::ReadReady { id, index });
        }
    }
}

impl<R: LogReader> Core<R> {
    pub(super) fn read_index(&mut self, id: ReadId, leased: bool, out: &mut Vec<Output>) {
        if self.reads.waiting.len() >= self.config.max_pending_reads {
            out.push(Output::ReadFailed(id));
            return;
        }
        self.reads.waiting.insert(
            id,
            Round {
                leased,
                since: self.now,
                asked: self.now,
            },
        );
        self.raw.read_index(self.reads.context(id, leased));
    }

    /// Returns `true` if a follower's request allows a lease read and this leader holds a valid lease.
    pub(super) fn may_answer_alone(&self, message: &Message) -> bool {
        let entry = message.entries.first();
        entry.is_some_and(|entry| entry.data.len() == LEASED_BYTES && entry.data[LEASED_AT] == LEASED)
            && self.has_lease()
    }

    /// Responds with the commit index, which covers every write acknowledged before the request was made.
    pub(super) fn answer_alone(&mut self, asked: Message, out: &mut Vec<Output>) {
        let raft = &self.raw.raft;
        let mut answer = Message {
            from: raft.id,
            to: asked.from,
            term: raft.term,
            index: raft.raft_log.committed,
            entries: asked.entries,
            ..Message::default()
        };
        answer.set_msg_type(MessageType::MsgReadIndexResp);
        // The response also informs the follower of the commit index.
        self.commits.note_told(asked.from, LogIndex(answer.index));
        out.push(Output::Send(PeerMessage::from_raft(&answer)));
    }

    pub(super) fn retry_reads(&mut self, out: &mut Vec<Output>) {
        let (now, timeout) = (self.now.0, self.config.read_timeout_ms);
        self.reads.waiting.retain(|&id, round| {
            let failed = now - round.since.0 >= timeout;
            if failed {
                out.push(Output::ReadFailed(id));
            }
            !failed
        });
        let retry = self.config.read_retry_ms;
        self.ask(|round| now - round.asked.0 >= retry);
    }

    /// Resends all pending requests. Called after a leader change and after a leader's first commit, because
    /// raft-rs dropped earlier requests.
    pub(super) fn ask_reads_again(&mut self) {
        self.ask(|_| true);
    }

    fn ask(&mut self, due: impl Fn(&Round) -> bool) {
        let mut contexts = Vec::new();
        for (&id, round) in &mut self.reads.waiting {
            if due(round) {
                round.asked = self.now;
                contexts.push((id, round.leased));
            }
        }
        for (id, leased) in contexts {
            self.raw.read_index(self.reads.context(id, leased));
        }
    }
}

#[cfg(test)]
mod tests;
