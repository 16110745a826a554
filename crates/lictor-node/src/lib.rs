//! The runtime of a Lictor server: the threads and tasks that carry out what `lictor-core` decides, and the handle that
//! requests use.
//!
//! It speaks to its disk through the `LogStore` of `lictor-raft` and the [`Checkpoint`] trait, so that it builds
//! and tests without RocksDB; the binary plugs `lictor-store` in. It knows nothing of HTTP.
//!
//! ```text
//! propose ─> [mailbox] ─> raft thread ─> [mailbox] ─> log thread (one fsync a batch)
//!                            ^   │                        │ persisted
//!                            └───┼────────────────────────┘
//!                                └─> [mailbox] ─> apply thread ─> publish the view, wake watchers, answer proposers
//!                                                    └─> [mailbox] ─> checkpoint thread (durable copy, no fsync a batch)
//! ```
//! Reads take no hop: they look at the published [`lictor_state::State`] on the caller's own thread.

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
