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

mod cluster;
mod follow;
mod lines;
mod linger;
mod mailbox;
mod memory;
mod metrics;
mod node;
mod passage;
mod pending;
mod pipeline;
mod played;
mod progress;
mod queues;
mod reads;
mod restore;
mod seeking;
mod session_ttl;
mod shown;
mod types;

pub use cluster::{
    AgentGuard, Comparison, EnlistError, Foreigner, FormError, Formed, Forming, JoinPace, KeyringChange,
    Keys, Link, Newcomer, PeerHandler, ServerKeys, Strangers, TIMES_MAX, Tunnel, VowStore,
};
pub use follow::{LogFollower, LogGone};
pub use lictor_core::{Autopilot, ProposeError, Roster, Survey};
pub use lictor_watch::{Registry, TooManyWaiters, Topic, Waiter};
pub use lines::{Ask, Attempt};
pub use linger::Linger;
pub use memory::MemCheckpoint;
pub use metrics::Queue;
pub use node::{Begin, Node, Options, StartError};
pub use passage::Passage;
pub use played::Played;
pub use restore::{RestoreError, Upload};
pub use shown::Shown;
pub use types::{Checkpoint, CheckpointError, Consistency, Identity, ReadError, ReadMeta, Status, WriteSet};
