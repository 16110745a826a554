//! The inputs ([`Event`]) and outputs ([`Action`]) of [`crate::Server`], the I/O-free consensus state
//! machine.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use lictor_proto::v1::SilentNode;
use lictor_proto::{Command, LogIndex, RaftId, Term};
use lictor_raft::{Input, LogPosition, Membership, Output, Proposal, ProposalId, ReadId};

use crate::{
    AclCheck, AclConfig, AutopilotInput, ClusterHealth, ClusterMembership, DueAclCommand, MemberRequest,
    ReadPolicy, RetiredTimers,
};

/// An input to [`crate::Server::step`].
#[derive(Debug)]
pub enum Event {
    /// An input that is passed unchanged to Raft, such as a peer message, a completed fsync or an applied
    /// index.
    Raft(Input),
    /// A client command to append to the Raft log. This server checked it as the leader of the given term, so it is rejected if
    /// the term has changed. Its caller receives exactly one result: from the apply stage, or through
    /// [`Action::CompleteProposal`].
    Propose(Term, Proposal),
    /// A command that the leader derived from its state in the given term. It is rejected in any other term.
    ProposeInTerm(Term, Proposal),
    /// A request to join or to leave the cluster. Its caller receives the result in the same way as for
    /// [`Event::Propose`].
    ChangeMembers(ProposalId, Box<MemberRequest>),
    /// Reads are waiting for a ReadIndex request; see [`Action::ReadIndexStarted`].
    Read(ReadPolicy),
    /// The apply stage has applied a membership change. Sent before the entry is reported as applied.
    MembershipChanged(Arc<ClusterMembership>),
    /// The leader's expiry timers have been started, as [`Action::ArmTimers`] requested.
    TimersArmed(LeadershipEpoch),
    /// This leader has taken over the remaining TTLs from the previous leader; see [`crate::Timers::inherit`]. Holds the nodes
    /// that the previous leader had stopped hearing from, but had not yet declared failed.
    TimersInherited(LeadershipEpoch, Vec<SilentNode>),
    /// The deadline of an expiry timer has moved earlier, so the timers must be checked again.
    TimerDue,
    /// The health data for an autopilot run, as [`Action::CollectHealth`] requested.
    HealthCollected(LeadershipEpoch, Box<AutopilotInput>),
    /// [`Action::CollectHealth`] is still waiting for the apply stage. Heartbeats are being received meanwhile, so autopilot
    /// must not take the delay for a stall of this server.
    HealthPending(LeadershipEpoch),
    /// ACLs are enabled, so this server must initialize them and reap expired tokens while it is the leader.
    /// Sent at startup and after each configuration reload.
    EnableAcls(AclConfig),
    /// The result of [`Action::CheckAcls`].
    AclsChecked(LeadershipEpoch, Option<Box<DueAclCommand>>),
    /// The state machine has been copied for a lagging follower, as [`Action::PinSnapshot`] requested. Holds
    /// the Raft snapshot's ID, last log position and Raft membership.
    SnapshotPinned(u64, LogPosition, Membership),
    /// The follower has started to fetch the Raft snapshot with this ID.
    SnapshotFetchStarted(u64),
    /// The transfer of the Raft snapshot with this ID has ended; `true` means success.
    SnapshotFetchFinished(u64, bool),
    /// A request to transfer leadership to the given server, or to the most up-to-date voter if `None`.
    TransferLeadership(Option<RaftId>),
    /// A request for this server's view of cluster health.
    QueryHealth(HealthCallback),
    /// Starts a graceful shutdown: the server transfers leadership, finishes in-flight proposals and rejects
    /// new ones. See [`crate::Server::is_stopped`].
    Stop,
}

impl From<Input> for Event {
    fn from(input: Input) -> Self {
        Self::Raft(input)
    }
}

/// An output of [`crate::Server::step`]. The runtime must execute actions in order.
#[derive(Debug)]
pub enum Action {
    /// A Raft output that is passed unchanged to the runtime, such as a message to send or entries to append.
    Raft(Output),
    /// Publish this server's new role, which determines whether requests are served locally or forwarded to
    /// the leader.
    SetRole(Role),
    /// Deliver the result of a proposal that will not reach the apply stage on this server, such as a
    /// rejected one.
    CompleteProposal(ProposalId, Result<(), ProposeError>),
    /// A ReadIndex request is starting: attach all reads that are waiting with this read policy to it. No
    /// message for the request has been sent yet.
    ReadIndexStarted(ReadId, ReadPolicy),
    /// Complete a ReadIndex request. Its reads may be served once the index is applied; `None` means that the
    /// request failed.
    ReadIndexFinished(ReadId, Option<LogIndex>),
    /// Start the leader's expiry timers: after the work already queued for the apply stage, call
    /// [`crate::Timers::arm`], then send [`Event::TimersArmed`].
    ArmTimers(LeadershipEpoch),
    /// Probe the members and collect an [`AutopilotInput`], then send [`Event::HealthCollected`].
    CollectHealth(LeadershipEpoch),
    /// Call [`AclCheck::run`] with the published state, and send the event that it returns.
    CheckAcls(AclCheck),
    /// Retain a copy of the state machine in memory until this lagging follower has fetched it as the Raft
    /// snapshot with this ID. The copy is taken after the work already queued for the apply stage.
    PinSnapshot(u64, RaftId),
    /// Free the Raft snapshot with this ID, which the leader retained in memory for a lagging follower.
    UnpinSnapshot(u64),
    /// Respond to [`Event::QueryHealth`].
    ReportHealth(HealthCallback, Box<ClusterHealth>),
    /// This server has stopped serving as the leader. Send its timers to the next leader, and free them on a thread
    /// where that does not delay requests.
    RetireTimers(Box<RetiredTimers>),
    /// Log the nodes whose health is about to change, each with its new status, without blocking the Raft
    /// thread.
    LogHealthChanges(Vec<(String, String)>),
    /// Record in the metrics that this many commands were proposed as one batch.
    Proposed(usize),
    /// Record in the metrics that the leader proposed to expire this many sessions.
    SessionsExpired(usize),
}

/// The environment of one call to [`crate::Server::step`].
#[derive(Clone, Copy)]
pub struct StepContext<'a> {
    /// Time since startup, read after all events of the step have arrived. It includes time that the machine
    /// spent suspended.
    pub now: Duration,
    /// Whether the disks are too full to accept even essential entries, such as expiries.
    pub is_disk_full: bool,
    /// Returns whether this server has an open HTTP request waiting on the lock queue entry with the given
    /// index.
    pub has_local_waiter: &'a dyn Fn(u64) -> bool,
    /// Returns whether to propose a `Cleanup` command; see [`lictor_state::State::needs_cleanup`].
    pub needs_cleanup: &'a dyn Fn() -> bool,
    /// Calls [`lictor_state::State::estimate_cleanup_rows`] on the published state.
    pub estimate_cleanup_rows: &'a dyn Fn(&Command) -> usize,
    /// Calls [`lictor_state::State::history_tick`] on the published state.
    pub history_tick: &'a dyn Fn(Duration) -> Option<Command>,
}

/// Identifies one period of leadership of this server. It is a local counter, not the Raft term. Results of
/// work started in an earlier epoch are discarded.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LeadershipEpoch(pub(crate) u64);

/// Callback that receives the result of [`Event::QueryHealth`].
pub struct HealthCallback(pub Box<dyn FnOnce(ClusterHealth) + Send>);

impl fmt::Debug for HealthCallback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("HealthCallback")
    }
}

/// The role of this server, which determines where requests are routed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// No leader is known, or this server was elected but has not yet applied the first entry of its term.
    NoLeader,
    /// The given server is the leader.
    Follower(RaftId),
    /// This server is the leader and has applied an entry of its term.
    Leader,
    /// The server is shutting down or has stopped.
    Stopping,
}

/// The reason why a proposal did not return the result of an applied entry.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ProposeError {
    /// No leader became available before the timeout.
    #[error("No cluster leader")]
    NoLeader,
    /// The proposal queue is full. Nothing was proposed.
    #[error("too many proposals in flight")]
    Overloaded,
    /// The entry may or may not be committed, and retrying the write did not reveal which.
    #[error("outcome unknown: leadership changed")]
    OutcomeUnknown,
    /// The leader's record of recent writes does not reach back far enough to tell whether an earlier attempt was applied, so
    /// it has proposed nothing. The sender either retries or reports [`Self::OutcomeUnknown`].
    #[error("the leader does not remember whether this write was applied")]
    Unverifiable,
    /// The disk is full or failing, or the state would exceed its quota. Nothing was proposed.
    #[error("{0}")]
    Storage(String),
    /// The encoded command, of this many bytes, exceeds the entry size limit.
    #[error("command of {0} bytes exceeds the Raft entry size limit")]
    TooLarge(usize),
    /// The transaction was applied, but its results, of about this many bytes, are too large for the leader
    /// to return to this server.
    #[error(
        "transaction was applied, but its results ({0} bytes) are too large to forward from the \
         leader; read the keys separately"
    )]
    ResultsTooLarge(usize),
    /// The transaction was applied, but its results cannot be returned for this reason, such as an unreadable value.
    #[error("transaction was applied, but its results are unavailable; do not retry it: {0}")]
    ResultsUnavailable(String),
    /// The leader rejected the command, with Consul's error text where Consul has one. Nothing was proposed.
    #[error("{0}")]
    Refused(String),
    /// A lock-delay blocked a lock operation. Nothing was proposed. For a transaction, holds the indexes of
    /// the failed operations.
    #[error("key is under a lock-delay")]
    LockDelay(Vec<usize>),
    /// Another membership change is in progress. Nothing was proposed.
    #[error("another membership change is in progress; try again")]
    ChangePending,
    /// The server is shutting down.
    #[error("the server is shutting down")]
    Stopping,
}

impl ProposeError {
    /// Returns the error for a proposal that is rejected for lack of disk space, on the leader or on a quorum.
    /// Proposals are rejected before disk writes start to fail.
    pub fn disk_full() -> Self {
        let text =
            "the disk of the data directory is full or nearly full; writes are rejected until space is freed";
        Self::Storage(text.to_owned())
    }
}
