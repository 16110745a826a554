//! The input events and output actions of the consensus state machine, [`crate::Core`].

use bytes::Bytes;
pub use lictor_proto::MonoTime;
use lictor_proto::{LogIndex, RaftId, ReadyNo, Term};

use crate::{DiskBudget, DiskStatus, LogPosition, LogTask, MemberChange, Membership, PeerMessage};

/// A caller-chosen ID for a proposal. Must be unique within the process's lifetime.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProposalId(pub u64);

/// A caller-chosen ID for a ReadIndex request. Must be unique within the process's lifetime. The caller
/// batches reads, so thousands may share one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReadId(pub u64);

/// A command to append to the log.
#[derive(Debug, PartialEq, Eq)]
pub struct Proposal {
    /// The proposal's ID. It is reported back exactly once, in [`CommittedEntry::proposal`] or
    /// [`Output::Rejected`].
    pub id: ProposalId,
    /// The entry's payload. Must not be empty, because an empty entry is a leader's no-op.
    pub data: Vec<u8>,
}

/// An event for [`crate::Core::handle`]. The consensus state machine never polls, so its caller must report
/// every event.
#[derive(Debug)]
#[non_exhaustive]
pub enum Input {
    /// Starts the member, and must be the first input. The only voter of a cluster starts an election
    /// immediately.
    Start,
    /// One tick interval ([`crate::Config::tick_ms`]) has elapsed. Ticks missed during a stall must not be
    /// replayed.
    Tick,
    /// A message from another member.
    Peer(PeerMessage),
    /// The transport failed to deliver a message to the member with this Raft ID.
    Unreachable(RaftId),
    /// Client commands to append as one batch.
    Propose(Vec<Proposal>),
    /// Commands that the leader generates itself, such as a session expiry. They are exempt from the
    /// backpressure on client proposals, so the caller must limit their number.
    ProposeInternal(Vec<Proposal>),
    /// Proposes a membership change. Only one may be in progress at a time.
    ChangeMembers {
        /// The ID of the proposal. It is reported back exactly once, like [`Proposal::id`].
        id: ProposalId,
        /// The changes, at least one. Several changes use joint consensus, which is left automatically.
        changes: Vec<MemberChange>,
        /// Opaque data that is passed to the apply thread with the entry.
        context: Vec<u8>,
    },
    /// Requests the index that a linearizable read must wait for.
    ReadIndex {
        /// The request's ID, reported back in [`Output::ReadReady`] or [`Output::ReadFailed`].
        id: ReadId,
        /// Whether a leader with a valid lease may respond directly. Otherwise it confirms its leadership
        /// with a quorum.
        allow_lease: bool,
    },
    /// A commit hint: another member has applied this entry, so it is committed. Lets a follower commit
    /// without waiting for the leader's next message.
    Committed(LogPosition),
    /// No input has arrived for a short time, so the leader should send its commit index without waiting for
    /// the next append. The caller sends this while [`crate::Core::has_unsent_commit`] returns `true`.
    Idle,
    /// All log writes up to this number are complete, and synced if required. The log thread itself sends the
    /// messages that waited for them.
    Persisted(ReadyNo),
    /// The apply thread has applied the committed entries up to a log index.
    Applied {
        /// All entries up to and including this index are applied. If `conf` is set, only the entries
        /// *before* it are.
        index: LogIndex,
        /// Set if the apply thread has stopped at the membership change at `index` and waits for
        /// [`Output::Members`].
        conf: Option<ConfChangeAck>,
    },
    /// The applied state has been made durable.
    Flushed {
        /// A restart needs no log entry at or below this index.
        durable: LogIndex,
        /// The index up to which the log may be compacted. It is below `durable` while a reader needs earlier entries.
        compactable: LogIndex,
    },
    /// The free disk space or the size of the state has changed.
    DiskMeasured(DiskBudget),
    /// Like [`Input::Flushed`], for an entry that restored a snapshot and replaced the whole state. Earlier
    /// entries are retained only for live followers.
    Restored(LogIndex),
    /// Transfers leadership to the member with this Raft ID. The transfer is aborted after an election
    /// timeout.
    TransferLeadership(RaftId),
    /// Another process has this member's Raft ID. This one stops participating until its next start.
    Halt,
    /// Responds to [`Output::WantSnapshot`]: the caller has captured a point-in-time view of the state, which
    /// the follower can fetch.
    SnapshotReady {
        /// The follower that receives the snapshot.
        to: RaftId,
        /// The last entry included in the snapshot. Must not precede the log's compaction point.
        position: LogPosition,
        /// The membership as of `position`. Must include `to`.
        members: Membership,
        /// Describes how the follower fetches the snapshot data. Opaque to Raft, and a few hundred bytes
        /// long.
        descriptor: Vec<u8>,
    },
    /// A snapshot transfer has ended: the follower fetched all data, the transfer failed, or the view was
    /// dropped. Must eventually follow each [`Output::WantSnapshot`] while this member is the leader.
    SnapshotSent {
        /// The follower that the snapshot was meant for.
        to: RaftId,
        /// Whether the follower fetched all data.
        ok: bool,
    },
    /// Reports the result of the snapshot installation that [`Output::Install`] requested.
    Installed {
        /// The position of the snapshot.
        position: LogPosition,
        /// Whether the snapshot has durably replaced the state. If `false`, the state is unchanged.
        ok: bool,
    },
}

/// The apply thread's response to [`Output::ApplyConf`], sent when it has stopped at the entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConfChangeAck {
    /// The state machine accepts the membership change, so Raft applies it.
    Accept,
    /// The state machine rejects the membership change, so Raft discards it. The decision must be
    /// deterministic.
    Reject,
}

/// An action that the caller of [`crate::Core::handle`] must perform. Outputs must be executed in order.
#[derive(Debug)]
#[non_exhaustive]
pub enum Output {
    /// Send this message immediately, without waiting for the log.
    ///
    /// After each [`crate::Core::handle`], the runtime must publish [`Status::commit`] to readers *before* it
    /// executes the outputs. A message may carry the commit index, and a follower could otherwise serve a
    /// value that a later lease read on the leader does not see. See `docs/internals/invariants.md`.
    Send(PeerMessage),
    /// Queue this write for the log thread.
    Append(LogTask),
    /// Queue a compaction for the log thread. Entries up to this position are no longer needed.
    Compact(LogPosition),
    /// Queue a [`crate::LogWriter::reset`] to the position of an installed snapshot for the log thread.
    ResetLog(LogPosition),
    /// Queue these entries for the apply thread. The batch never contains a membership change.
    Apply(Vec<CommittedEntry>),
    /// Queue this membership change for the apply thread, which stops at it and responds with
    /// [`Input::Applied`] and a [`ConfChangeAck`]. No further entries are dispatched until this entry is
    /// reported as applied.
    ApplyConf(CommittedEntry),
    /// The membership after the change at `index`. The apply thread stores it together with the applied index
    /// and then resumes.
    Members {
        /// The index of the membership change.
        index: LogIndex,
        /// The membership to store, using [`Membership::encode`].
        members: Membership,
    },
    /// A linearizable read may be served once `index` is applied.
    ReadReady {
        /// The ID of the ReadIndex request.
        id: ReadId,
        /// The read index.
        index: LogIndex,
    },
    /// The ReadIndex request failed: it timed out without a leader or a quorum, or too many requests are
    /// pending.
    ReadFailed(ReadId),
    /// The leader, the term or this member's role changed. A member that lost leadership must drop its
    /// outgoing snapshots.
    Role(RoleChange),
    /// The leader lease changed. Until the deadline, a read may be served locally once the current
    /// [`Status::commit`] is applied. The caller must make the new deadline visible to readers immediately,
    /// in order with the other outputs.
    Lease {
        /// The exclusive deadline, or `None` if there is no lease. `u64::MAX` for a sole voter.
        until: Option<MonoTime>,
    },
    /// A follower needs entries that were compacted. Retain a copy of the state machine as that follower's
    /// Raft snapshot, and respond with [`Input::SnapshotReady`], or with [`Input::SnapshotSent`] and `ok:
    /// false`. The request is not repeated before that.
    WantSnapshot {
        /// The follower that needs the snapshot.
        to: RaftId,
    },
    /// Queue a snapshot installation for the apply thread, after all earlier work. The thread fetches and
    /// verifies the data, durably replaces the state, and responds with [`Input::Installed`]. No entries are
    /// applied or appended until then.
    Install {
        /// The member to fetch the snapshot data from.
        from: RaftId,
        /// The last entry included in the snapshot.
        position: LogPosition,
        /// The membership as of `position`.
        members: Membership,
        /// The descriptor from the sender's [`Input::SnapshotReady`].
        descriptor: Vec<u8>,
        /// The approximate disk space of the uncommitted log entries, which the installation discards.
        log_bytes: u64,
    },
    /// The proposal failed or has an unknown outcome. It will not be reported as committed.
    Rejected(ProposalId, RejectReason),
}

/// A committed entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommittedEntry {
    /// The entry's log index.
    pub index: LogIndex,
    /// The entry's term.
    pub term: Term,
    /// The encoded command, which is empty for a leader's no-op. For a membership change, the opaque
    /// `context` that was proposed with it.
    pub data: Bytes,
    /// The proposal ID, if this process proposed the entry and still awaits the outcome.
    pub proposal: Option<ProposalId>,
}

/// The leadership state after a change of leader, term or role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RoleChange {
    /// The leader, if one is known.
    pub leader: Option<RaftId>,
    /// The current term.
    pub term: Term,
    /// Whether this member is the leader.
    pub is_leader: bool,
    /// The index of the leader's no-op, or 0 if this member is not the leader. Once it is applied, so are all
    /// entries committed before the election.
    pub no_op: LogIndex,
}

/// The reason why a proposal failed or has an unknown outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RejectReason {
    /// This member is not the leader. Nothing was appended, so the caller may forward the proposal.
    #[error("this server is not the leader")]
    NotLeader {
        /// The leader, if one is known.
        leader: Option<RaftId>,
    },
    /// A limit on in-flight, uncommitted or unapplied entries is reached. Nothing was appended.
    #[error("too many proposals in flight")]
    Overloaded,
    /// The entries do not fit the leader's [`DiskBudget`]. Nothing was appended.
    #[error("the leader's disk has no space for the proposal")]
    DiskFull,
    /// The leader is transferring leadership. Nothing was appended.
    #[error("leadership is being transferred")]
    Transferring,
    /// An earlier membership change has not completed. Nothing was appended.
    #[error("another membership change is in progress")]
    ChangePending,
    /// The proposal is empty or malformed. Nothing was appended.
    #[error("the Raft proposal is empty or malformed")]
    Invalid,
    /// Another leader's entry was committed at this proposal's index. The proposal had no effect and is safe
    /// to retry.
    #[error("the proposal was replaced by another leader's entry and had no effect")]
    Replaced,
    /// Leadership changed before the outcome was known. The proposal may or may not be committed.
    #[error("outcome unknown: leadership changed at term {term}")]
    OutcomeUnknown {
        /// The term in which the entry was proposed.
        term: Term,
    },
}

/// The current Raft state of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Status {
    /// The current term.
    pub term: Term,
    /// The leader, if one is known.
    pub leader: Option<RaftId>,
    /// Whether this member is the leader.
    pub is_leader: bool,
    /// Whether this member is a candidate or pre-candidate.
    pub is_candidate: bool,
    /// The highest index that this member knows to be committed.
    pub commit: LogIndex,
    /// The highest index reported as applied.
    pub applied: LogIndex,
    /// The index of the first entry that has not been compacted.
    pub first: LogIndex,
    /// The index of the last entry in the log, whether persisted or not.
    pub last: LogIndex,
    /// The highest index that is durable on this member.
    pub persisted: LogIndex,
    /// When this follower last received a message from the current term's leader. `None` on the leader, or
    /// before the first message.
    pub last_contact: Option<MonoTime>,
}

/// The leader's view of another member's replication progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerProgress {
    /// The member's Raft ID.
    pub id: RaftId,
    /// Whether the member is a non-voting learner.
    pub is_learner: bool,
    /// The highest index known to be replicated on the member.
    pub matched: LogIndex,
    /// The index of the next entry to send.
    pub next: LogIndex,
    /// The member's replication state.
    pub state: ReplicationState,
    /// Whether the member has responded within the last one or two election timeouts.
    pub recent_active: bool,
    /// The number of entries between `matched` and the end of the leader's log.
    pub lag_entries: u64,
    /// When the leader last received a message from the member in this term, if ever.
    pub last_contact: Option<MonoTime>,
    /// Whether the member is a voter that reported a log reversion: its log lacked entries that it had
    /// acknowledged.
    pub is_log_reverted: bool,
    /// The status of the member's disk, as last reported to this leader.
    pub disk: DiskStatus,
}

/// How the leader replicates entries to a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicationState {
    /// The leader sends one append at a time, to find where the logs match.
    Probing,
    /// The leader pipelines appends.
    Replicating,
    /// The leader sends no entries, because the member is receiving a snapshot.
    Snapshotting,
}
