//! What goes into a server and what comes out of it.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use lictor_proto::{LogIndex, RaftId, Term};
use lictor_raft::{Input, LogPosition, Membership, Output, Proposal, ProposalId, ReadId};
use lictor_session::SessionManager;

use crate::{Joiner, Proof, Roster, Signs, Survey};

/// What happened.
#[derive(Debug)]
pub enum Event {
    /// Something for consensus as it is: a message, a sync, an applied entry.
    Raft(Input),
    /// A client's command. It is answered once: by whoever applies it, or by [`Action::Answer`].
    Propose(Proposal),
    /// The same for a command that follows from what a leader knew in this term, and is proposed in no other.
    ProposeIn(Term, Proposal),
    /// A server is to become a learner, or has moved. Answered like a command.
    TakeIn(ProposalId, Box<Joiner>),
    /// Reads have begun to gather for an [`Action::Round`].
    Read(Proof),
    /// Apply has changed the members. Told before the entry is told to be applied.
    Roster(Arc<Roster>),
    /// Answers [`Action::Arm`].
    Armed(Reign),
    /// A deadline of the timers has come forward.
    Due,
    /// Answers [`Action::Look`].
    Seen(Reign, Box<Signs>),
    /// Answers [`Action::Pin`]: where the view of this number ends, and its members.
    Pinned(u64, LogPosition, Membership),
    /// The follower has come for the view of this number.
    Fetching(u64),
    /// Whether it has got all of it. Also answers an [`Action::Pin`] that cannot be done.
    Fetched(u64, bool),
    /// The state is not that of the other servers.
    Wrong,
    /// The state of another server has taken its place.
    Mended,
    /// Hand the leadership over; to the most caught-up voter if nobody is named.
    Transfer(Option<RaftId>),
    /// Somebody asks what this server knows of the others.
    Survey(Asker),
    /// Hand over, carry through what was proposed, refuse the rest. See [`crate::Server::is_over`].
    Stop,
}

impl From<Input> for Event {
    fn from(input: Input) -> Self {
        Self::Raft(input)
    }
}

/// What is to be done, in order.
#[derive(Debug)]
pub enum Action {
    /// What consensus asks for, unless the server has seen to it itself or has an action of its own for it.
    Raft(Output),
    /// Requests go by this role from now on.
    Serve(Role),
    /// Answer a proposal that will not be applied here.
    Answer(ProposalId, Result<(), ProposeError>),
    /// All reads that have gathered for this proof belong to this round. No message of the round has left yet.
    Round(ReadId, Proof),
    /// They may be served once this index is applied; `None` if no round could be had.
    RoundOver(ReadId, Option<LogIndex>),
    /// Behind what was given to apply: [`crate::Timers::arm`], then [`Event::Armed`].
    Arm(Reign),
    /// Gather the [`Signs`], then [`Event::Seen`].
    Look(Reign),
    /// Behind what was given to apply: keep a view of the state under this number for this follower.
    Pin(u64, RaftId),
    /// Let it go.
    Unpin(u64),
    /// Stop applying and fetch the state of another server, then [`Event::Mended`].
    Rebuild,
    /// Answer [`Event::Survey`].
    Tell(Asker, Box<Survey>),
    /// Drop the timers of a reign that is over, where that holds nobody up.
    Free(Arc<SessionManager>),
    /// For the log, where that holds nobody up: nodes whose health is to change, each with its new status.
    Judged(Vec<(String, String)>),
    /// For the metrics: so many commands were proposed at once.
    Proposed(usize),
    /// For the metrics: the ends of so many sessions were proposed.
    Expired(usize),
}

/// How things stand at a turn.
#[derive(Clone, Copy)]
pub struct Moment<'a> {
    /// The time since the start, read after all events of the turn had come. It goes on while the machine is suspended.
    pub now: Duration,
    /// Whether the disk has no room for more entries.
    pub is_disk_full: bool,
    /// Whether a client of this server stands at the place of this index in a line.
    pub is_waited_for: &'a dyn Fn(u64) -> bool,
}

/// Counts the times that this server has begun to serve as the leader. What was begun for one of them is void in the next.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Reign(pub(crate) u64);

/// Who is to be told a survey.
pub struct Asker(pub Box<dyn FnOnce(Survey) + Send>);

impl fmt::Debug for Asker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("HealthCallback")
    }
}

/// Who decides, as this server sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// No leader is known, or the leader is this server and its first entry of its term is not applied yet.
    NoLeader,
    /// Another server leads.
    Follows(RaftId),
    /// This server leads and has applied an entry of its term.
    Leads,
    /// The pipeline has ended or is about to.
    Stopping,
}

/// Why a proposal did not produce an applied entry.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ProposeError {
    /// Nobody leads, and nobody did within the bounded wait.
    #[error("No cluster leader")]
    NoLeader,
    /// The queue is at its bound; nothing was proposed.
    #[error("too many proposals in flight")]
    Overloaded,
    /// The entry may or may not be committed. Never retried on the caller's behalf.
    #[error("outcome unknown: leadership changed")]
    OutcomeUnknown,
    /// The disk is full or failing; nothing was proposed.
    #[error("{0}")]
    Storage(String),
    /// The encoded command is over its bound.
    #[error("command of {0} bytes exceeds the Raft entry size limit")]
    TooLarge(usize),
    /// The transaction was carried out, but its results, of about so many bytes, cannot be sent from the leader to here.
    #[error(
        "transaction was applied, but its results ({0} bytes) are too large to forward from the \
         leader; read the keys separately"
    )]
    ResultsTooLarge(usize),
    /// The leader does not take this command, in Consul's words; nothing was proposed.
    #[error("{0}")]
    Refused(String),
    /// A lock verb met a lock-delay before anything was proposed; for a transaction the failed operations.
    #[error("key is under a lock-delay")]
    LockDelay(Vec<usize>),
    /// Another change of the members is under way; nothing was proposed.
    #[error("another membership change is in progress; try again")]
    ChangePending,
    /// The node is stopping.
    #[error("the server is shutting down")]
    Stopping,
}

impl ProposeError {
    /// Proposals are refused while the disk is nearly full, before writes to it begin to fail.
    pub fn disk_full() -> Self {
        let text = "the disk of the data directory is nearly full; writes are rejected until space is freed";
        Self::Storage(text.to_owned())
    }
}
