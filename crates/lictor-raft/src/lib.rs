//! # lictor-raft
//!
//! Sans-I/O consensus: a driver around the `RawNode` of raft-rs that takes events as inputs and returns
//! actions as outputs. It owns no thread, clock, socket or file; the runtime or the simulator provides those.
//! This is the only crate that depends on raft-rs, and no raft-rs type appears in its API.
//!
//! ```text
//!               Input                                   Output
//! clock ──Tick──────────┐                        ┌─Send──────> peers
//! peers ──Peer──────────┤                        ├─Append ───> log thread: LogWriter, one sync per batch,
//! callers ─Propose──────┼─> Core::handle(input) ─┤             then Input::Persisted and its messages
//!         ─ReadIndex────┤        │               ├─Apply ────> apply thread, then Input::Applied
//! log ────Persisted─────┤        └ LogReader     ├─Compact ──> log thread
//! apply ──Applied───────┤                        ├─Install ──> apply thread, then Input::Installed
//! bulk ───SnapshotReady─┘                        ├─Lease ────> readers
//!                                                └─Role, ReadReady, Rejected, ... ──> callers
//! ```
//!
//! Start with [`open`], which validates the log against the state and returns a [`Core`] for the Raft thread
//! and a [`LogWriter`] for the log thread. The first input must be [`Input::Start`].
//!
//! ```
//! use lictor_raft::{Config, Input, LogWriter, MemLog, Membership, MonoTime, Output, StateMetadata, open};
//! use lictor_proto::RaftId;
//!
//! let id = RaftId(7);
//! let state = StateMetadata::bootstrap(Membership::from_voters([id]));
//! let (mut core, mut writer) = open(MemLog::default(), Config::new(id, 1), &state)?;
//! let mut out = Vec::new();
//! core.handle(Input::Start, MonoTime(0), &mut out);
//! for output in std::mem::take(&mut out) {
//!     if let Output::Append(task) = output {
//!         writer.append(std::slice::from_ref(&task))?;
//!         core.handle(Input::Persisted(task.ready_no), MonoTime(1), &mut out);
//!     }
//! }
//! assert!(core.status().is_leader);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod config;
mod core;
mod input_output;
mod log;
mod log_watermark;
mod membership;
mod message;
mod slog_bridge;
mod startup_recovery;

pub use config::Config;
pub use core::{AckedPositions, Core, DiskBudget, DiskStatus};
pub use input_output::{
    CommittedEntry, ConfChangeAck, Input, MonoTime, Output, PeerProgress, Proposal, ProposalId, ReadId,
    RejectReason, ReplicationState, RoleChange, Status,
};
pub use log::{
    DecodeError, EntryKind, HardState, LogEntry, LogError, LogPosition, LogReader, LogStore, LogTask,
    LogWriter, MemLog, MemReader, MemWriter, RecoveredLog, SimDisk, SplitMix, SyncMark,
};
pub use log_watermark::LogWatermark;
pub use membership::{MemberChange, Membership};
pub use message::PeerMessage;
pub use startup_recovery::{OpenError, StateMetadata, open, verify};
