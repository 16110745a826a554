//! The inputs ([`Event`]) and outputs ([`Action`]) of the server core.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use lictor_proto::{LogIndex, RaftId, Term};
use lictor_raft::{Input, LogPosition, Membership, Output, Proposal, ProposalId, ReadId};
use lictor_session::SessionManager;

use crate::{Joiner, Proof, Roster, Signs, Survey};

/// An input to [`crate::Server::step`].
#[derive(Debug)]
pub enum Event {
    /// An input that is passed unchanged to Raft, such as a peer message, a completed fsync or an applied
    /// index.
    Raft(Input),
    /// A client command. It is completed exactly once: by the apply stage, or by
    /// [`Action::CompleteProposal`].
    Propose(Proposal),
    /// A command that the leader derived from its state in the given term. It is rejected in any other term.
    ProposeIn(Term, Proposal),
    /// A request to add a server as a learner, or to update a member's address. It is completed like a
    /// command.
    TakeIn(ProposalId, Box<Joiner>),
    /// Reads are waiting for a ReadIndex request; see [`Action::ReadIndexStarted`].
    Read(Proof),
    /// The apply stage has applied a membership change. Sent before the entry is reported as applied.
    Roster(Arc<Roster>),
    /// [`Action::ArmTimers`] has completed.
    Armed(Reign),
    /// A timer deadline has moved earlier.
    Due,
    /// The result of [`Action::CollectHealth`].
    Seen(Reign, Box<Signs>),
    /// The result of [`Action::PinSnapshot`]: the snapshot's ID, its last log position and its Raft
    /// membership.
    Pinned(u64, LogPosition, Membership),
    /// The follower has started to fetch the Raft snapshot with this ID.
    Fetching(u64),
    /// The transfer of the Raft snapshot with this ID has ended; `true` means success. Also sent, with
    /// `false`, if [`Action::PinSnapshot`] fails.
    Fetched(u64, bool),
    /// The consistency check found that the local state differs from that of a quorum.
    Wrong,
    /// The local state has been replaced with the state of another server.
    Mended,
    /// A request to transfer leadership to the given server, or to the most up-to-date voter if `None`.
    Transfer(Option<RaftId>),
    /// A request for this server's view of cluster health.
    Survey(Asker),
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
    /// A Raft output that the core neither handles itself nor maps to another action.
    Raft(Output),
    /// Publish the role by which requests are routed from now on.
    Serve(Role),
    /// Complete a proposal that will not reach the apply stage on this server.
    Answer(ProposalId, Result<(), ProposeError>),
    /// Assign all reads that are waiting with this policy to this ReadIndex request. No message for the
    /// request has been sent yet.
    Round(ReadId, Proof),
    /// Complete a ReadIndex request. Its reads may be served once the index is applied; `None` means that the
    /// request failed.
    RoundOver(ReadId, Option<LogIndex>),
    /// After the work already queued for the apply stage, call [`crate::Timers::arm`], then send
    /// [`Event::TimersArmed`].
    Arm(Reign),
    /// Collect an [`AutopilotInput`], then send [`Event::HealthCollected`].
    Look(Reign),
    /// After the work already queued for the apply stage, pin the state as a Raft snapshot with this ID for
    /// this follower.
    Pin(u64, RaftId),
    /// Release the pinned Raft snapshot with this ID.
    Unpin(u64),
    /// Stop applying entries, fetch the state from another server, then send [`Event::Resynced`].
    Rebuild,
    /// Respond to [`Event::QueryHealth`].
    Tell(Asker, Box<Survey>),
    /// Drop the timers of an ended leadership epoch, on a thread where that does not delay requests.
    Free(Arc<SessionManager>),
    /// Log the nodes whose health is about to change, each with its new status, without blocking the Raft
    /// thread.
    Judged(Vec<(String, String)>),
    /// Record in the metrics that this many commands were proposed as one batch.
    Proposed(usize),
    /// Record in the metrics that the leader proposed to expire this many sessions.
    Expired(usize),
}

/// The environment of one call to [`crate::Server::step`].
#[derive(Clone, Copy)]
pub struct Moment<'a> {
    /// Time since startup, read after all events of the step have arrived. It includes time that the machine
    /// spent suspended.
    pub now: Duration,
    /// Whether the disk is too full to accept more entries.
    pub is_disk_full: bool,
    /// Returns whether a client of this server is waiting on the lock queue entry with the given index.
    pub is_waited_for: &'a dyn Fn(u64) -> bool,
}

/// Identifies one period of leadership of this server. It is a local counter, not the Raft term. Results of
/// work started in an earlier epoch are discarded.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Reign(pub(crate) u64);

/// Callback that receives the result of [`Event::QueryHealth`].
pub struct Asker(pub Box<dyn FnOnce(Survey) + Send>);

impl fmt::Debug for Asker {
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
    Follows(RaftId),
    /// This server is the leader and has applied an entry of its term.
    Leads,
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
    /// The entry may or may not be committed. The server never retries it on the caller's behalf.
    #[error("outcome unknown: leadership changed")]
    OutcomeUnknown,
    /// The disk is full or failing. Nothing was proposed.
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
    /// Returns the error for a proposal that is rejected because the disk is nearly full. Proposals are
    /// rejected before disk writes start to fail.
    pub fn disk_full() -> Self {
        let text = "the disk of the data directory is nearly full; writes are rejected until space is freed";
        Self::Storage(text.to_owned())
    }
}
