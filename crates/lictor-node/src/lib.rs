//! The runtime of a Lictor server: the threads and tasks that execute the actions of `lictor-core`, and the
//! [`Node`] handle that request handlers use.
//!
//! Storage is accessed through the `LogStore` trait of `lictor-raft` and the [`Checkpoint`] trait, so this
//! crate builds and tests without RocksDB. The binary supplies the implementations from `lictor-store`. This
//! crate does not depend on HTTP.
//!
//! ```text
//! propose ─> [mailbox] ─> Raft thread ─> [mailbox] ─> log thread (one fsync per batch)
//!                            ^   │                        │ persisted
//!                            └───┼────────────────────────┘
//!                                └─> [mailbox] ─> apply thread ─> publish state, wake watchers, complete proposals
//!                                                    └─> [mailbox] ─> checkpoint thread (no fsync per batch)
//! ```
//! Reads need no thread switch: they access the published [`lictor_state::State`] on the caller's thread.

mod busy_poll;
mod cluster;
mod entry_timings;
mod in_memory;
mod leader_forwarding;
mod lock_attempt;
mod lock_waiters;
mod log_tail;
mod mailbox;
mod metrics;
mod node;
mod pending_proposals;
mod pipeline;
mod raft_status;
mod reads;
mod restore;
mod session_ttl;
mod sim_node;
mod types;

pub use busy_poll::BusyPoll;
pub use cluster::{
    AddMemberError, AgentAuthorizer, AgentDenied, BootstrapError, BootstrapOutcome, Bootstrapper,
    ConsistencyReport, DiscoveryTransport, JoinRetry, KeyringChange, KeyringRefusal, KeyringResponse,
    KeyringStatus, NewMember, PeerHandler, PeerTransport, TTL_QUERY_MAX, Tunnel, UpstreamError, WanJoinError,
    WanMember,
};
pub use entry_timings::EntryTimings;
pub use in_memory::MemCheckpoint;
pub use lictor_core::{
    AutopilotConfig, BootstrapStore, Checkpoint, CheckpointError, ClusterHealth, ClusterMembership,
    ProposeError, ReadWatermark, WriteSet,
};
pub use lictor_watch::{Registry, TooManyWaiters, Topic, Waiter};
pub use lock_attempt::{LockAttempt, LockRequest};
pub use log_tail::{LogTail, LogUnavailable};
pub use metrics::QueueStats;
pub use node::{InitialState, Node, NodeOptions, StartError};
pub use restore::{RestoreError, SnapshotUpload};
pub use sim_node::SimNode;
pub use types::{Consistency, Identity, ReadError, ReadMeta, Status};
