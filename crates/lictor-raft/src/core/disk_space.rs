//! Keeps the Raft log within the free space of each member's disk.
//!
//! Every member limits its own appends by its [`DiskBudget`], so that a log write never fails for lack of
//! space. Followers also report their [`DiskStatus`] in heartbeat responses. The leader's caller can therefore
//! reject ordinary writes while a quorum still has its reserve. Followers cannot make that choice themselves:
//! an entry that they refuse blocks all later ones, including deletes.

use std::collections::BTreeMap;

use lictor_proto::LogIndex;
use raft::eraftpb::{Message, MessageType};

use super::Core;
use crate::{LogReader, Output, PeerMessage};

/// A follower's report is ignored after this many maximum election timeouts without contact.
const REPORT_TIMEOUTS: u64 = 2;

/// How much space a member's disk has left, from best to worst.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskStatus {
    /// There is space for all writes.
    #[default]
    Ok,
    /// Only the reserve is left, which is meant for essential entries such as deletes.
    NearlyFull,
    /// The reserve is used up. The member still votes and appends a new leader's no-op, but nothing else.
    Full,
}

impl DiskStatus {
    /// Returns the number that represents this status in messages and metrics.
    pub fn code(self) -> u8 {
        match self {
            Self::Ok => 0,
            Self::NearlyFull => 1,
            Self::Full => 2,
        }
    }

    /// Reverses [`Self::code`]. An unknown number counts as [`Self::Full`].
    pub fn from_code(code: u64) -> Self {
        match code {
            0 => Self::Ok,
            1 => Self::NearlyFull,
            _ => Self::Full,
        }
    }
}

/// The disk space that the Raft log may use, as of the latest measurement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskBudget {
    /// The status of this member's disk.
    pub status: DiskStatus,
    /// Maximum total size of the entries that are appended but not yet persisted. Committed entries count half until the
    /// checkpoint that has them is flushed.
    pub append_bytes: u64,
    /// Size of the log that compaction retains, so that a restarted member can catch up without a snapshot.
    pub trailing_bytes: u64,
    /// Size of the log that a leader retains for a responsive follower that lags.
    pub lagging_bytes: u64,
}

impl DiskBudget {
    /// The budget until the first measurement.
    pub const UNLIMITED: Self = Self {
        status: DiskStatus::Ok,
        append_bytes: u64::MAX,
        trailing_bytes: u64::MAX,
        lagging_bytes: u64::MAX,
    };
}

/// The followers that last reported a status other than [`DiskStatus::Ok`], by Raft ID.
pub(super) type PeerDisks = BTreeMap<u64, DiskStatus>;

impl<R: LogReader> Core<R> {
    /// Sets the budget before the first input. Later measurements arrive as [`crate::Input::DiskMeasured`].
    pub fn set_disk_budget(&mut self, budget: DiskBudget) {
        self.disk = budget;
    }

    /// Returns the status of this member's disk.
    pub fn disk_status(&self) -> DiskStatus {
        self.disk.status
    }

    /// Returns the approximate size of the entries that the durable checkpoint does not contain yet.
    pub fn unflushed_bytes(&self) -> u64 {
        self.log_size.bytes_between(self.flushed, LogIndex(u64::MAX))
    }

    /// Returns the status that limits new proposals: the best one that this member and a quorum of responsive
    /// voters all have. A minority of full disks therefore does not affect writes.
    pub fn quorum_disk_status(&self) -> DiskStatus {
        if self.peer_disks.is_empty() {
            return self.disk.status;
        }
        let timeout_ms = REPORT_TIMEOUTS * self.config.election_ticks.end as u64 * self.config.tick_ms;
        let members = self.raw.raft.prs();
        let is_responsive = |id: &u64| {
            let contact = self.contacts.last(*id);
            *id == self.config.id.0 || contact.is_some_and(|at| self.now.ms_since(at) <= timeout_ms)
        };
        let responsive = || members.iter().map(|(id, _)| *id).filter(is_responsive);
        let has_quorum = |status: &DiskStatus| {
            let able = responsive().filter(|id| self.peer_disk_status(*id) <= *status);
            members.has_quorum(&able.collect())
        };
        // Without a responsive quorum, proposals fail for another reason than disk space.
        let mut statuses = [DiskStatus::Ok, DiskStatus::NearlyFull, DiskStatus::Full].into_iter();
        statuses
            .find(has_quorum)
            .unwrap_or_default()
            .max(self.disk.status)
    }

    pub(super) fn peer_disk_status(&self, id: u64) -> DiskStatus {
        self.peer_disks.get(&id).copied().unwrap_or_default()
    }

    pub(super) fn on_disk_measured(&mut self, budget: DiskBudget, out: &mut Vec<Output>) {
        self.disk = budget;
        if budget.status != DiskStatus::Ok {
            // Do not wait for the next flush, which may never come while writes are rejected.
            self.on_flushed(self.flushed, self.compactable, out);
        }
    }

    /// Returns whether entries with payloads of `bytes` in total fit the budget. A new leader's no-op always
    /// does, because reads and session renewals depend on it. The entries before the no-op are not exempt, because
    /// their size is unbounded.
    pub(super) fn has_space_for(&self, bytes: usize) -> bool {
        // The budget covers two copies of each entry. Committed entries still need their second, in the checkpoint.
        // Uncommitted ones do not count, because committing them may take further entries.
        let committed = LogIndex(self.raw.raft.raft_log.committed);
        let unflushed = self.log_size.bytes_between(self.flushed, committed);
        bytes == 0 || self.pending_write_bytes() + bytes as u64 + unflushed / 2 <= self.disk.append_bytes
    }

    /// Removes the entries of `append` that exceed the budget, because the leader would otherwise resend the
    /// same oversized batch forever. Returns `false` if not even the first entry fits.
    pub(super) fn trim_to_budget(&self, append: &mut Message) -> bool {
        if self.has_space_for(append.entries.iter().map(|entry| entry.data.len()).sum()) {
            return true;
        }
        let (log, mut bytes) = (&self.raw.raft.raft_log, 0);
        let fitting = append.entries.iter().take_while(|entry| {
            if !log.match_term(entry.index, entry.term) {
                bytes += entry.data.len();
            }
            self.has_space_for(bytes)
        });
        let count = fitting.count();
        append.entries.truncate(count);
        count > 0
    }

    /// Encodes a heartbeat response, with this member's status as its attachment.
    pub(super) fn encode_heartbeat_response(&self, response: &Message) -> PeerMessage {
        PeerMessage::with_attachment(response, &[self.disk.status.code()])
    }

    /// Records the status that is attached to a heartbeat response. Returns the attachment of any other message.
    pub(super) fn take_disk_status<'a>(&mut self, message: &Message, attachment: &'a [u8]) -> &'a [u8] {
        let (MessageType::MsgHeartbeatResponse, &[code]) = (message.get_msg_type(), attachment) else {
            return attachment;
        };
        if self.is_leader() && message.term == self.raw.raft.term {
            match DiskStatus::from_code(code.into()) {
                DiskStatus::Ok => self.peer_disks.remove(&message.from),
                status => self.peer_disks.insert(message.from, status),
            };
        }
        &[]
    }
}

#[cfg(test)]
mod tests;
