//! The runtime of a Lictor server: the threads and tasks that execute the actions of `lictor-core`, and the
//! [`Node`] handle that request handlers use.
//!
//! Storage is accessed through the `LogStore` trait of `lictor-raft` and the [`CheckpointStore`] trait, so this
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
//!
//! # Modules
//!
//! The top-level modules form layers, and a repository test checks that each uses only earlier ones:
//!
//! 1. Building blocks: `busy_poll`, `clock`, `node_identity`, `mailbox`, `metrics`.
//! 2. `published_state`, the published state and Raft status, and `transport`, the connections to other servers.
//! 3. One module per subject, whose types own its state and logic: `value_repair`, `read`, `write`, `session`,
//!    `lock_queue`, `state_hash_check`, `snapshot`, `membership`, `federation`, `acl_replication`, `keyring`,
//!    `event_broadcast`, `client_agent`.
//! 4. `subsystem_wiring` connects the subjects, and `pipeline`, `peer_handler` and `metrics_export` call them.
//! 5. `node` starts the subjects and gives access to them, and `sim_node` runs it without threads for the simulator.

mod acl_replication;
mod busy_poll;
mod client_agent;
mod clock;
mod connected_agents;
mod event_broadcast;
mod federation;
mod keyring;
mod lock_queue;
mod mailbox;
mod member_settings;
mod membership;
mod metrics;
mod metrics_export;
mod node;
mod node_identity;
mod peer_handler;
mod pipeline;
mod published_state;
mod read;
mod session;
mod sim_node;
mod snapshot;
mod state_hash_check;
mod subsystem_wiring;
mod timer_handover;
mod transport;
mod value_repair;
mod write;

pub use acl_replication::{AclReplicationHooks, cause_label};
pub use busy_poll::BusyPoll;
pub use client_agent::destination::Destination;
pub use client_agent::enrollment::EnrollmentOptions;
pub use client_agent::server_connection::UpstreamError;
pub use client_agent::server_side::{
    AgentAuthorizer, AgentDenied, AgentService, DnsLookupHandler, NodeAuthorizer, Tunnel, TunnelPeer,
};
pub use event_broadcast::Broadcasts;
pub use federation::operator::WanMember;
pub use federation::remote_datacenter::{NO_PATH_MESSAGE, RemoteDatacenter, UNREACHABLE_MESSAGE};
pub use federation::{Federation, FederationOptions, FederationRefused};
pub use keyring::{KeyringChange, KeyringRefusal, KeyringResponse, KeyringStatus, Keyrings};
pub use lictor_core::{
    AclCheckInputs, AttemptEnd, AutopilotConfig, BootstrapStore, CheckpointError, CheckpointStore,
    ClusterHealth, ClusterMembership, DatacenterLink, DiskUsage, JoinSettings, LinkStatus, ProposeError,
    ReadWatermark, Verdict, Volume, WriteSet, WriteStatus, describe_promotion_blocker,
};
pub use lictor_peer::{ConnectionBudget, ConnectionClass, ConnectionSlot, RawStream};
pub use lictor_raft::DiskStatus;
pub use lictor_watch::{Registry, TooManyWaiters, Topic, Waiter};
pub use lock_queue::LockQueues;
pub use lock_queue::lock_attempt::{LockAttempt, LockRequest};
pub use member_settings::MemberReport;
pub use membership::Members;
pub use membership::add_member::{AddMemberError, NewMember};
pub use membership::discovery::BootstrapError;
pub use membership::join_addresses::JoinAddresses;
pub use membership::join_command::JoinError;
pub use membership::quorum::LeaderlessDiagnosis;
pub use metrics::QueueStats;
pub use metrics::entry_timings::EntryTimings;
pub use node::{Node, NodeOptions, NodeReader};
pub use node_identity::Identity;
pub use peer_handler::PeerHandler;
pub use pipeline::mem_checkpoint::MemCheckpoint;
pub use pipeline::{InitialState, StartError};
pub use published_state::lag::LagSignal;
pub use published_state::rebuild_request::RebuildReason;
pub use published_state::{RPC_HOLD_TIMEOUT, Replica, Status, hold_timeout, with_hold_timeout};
pub use read::{Consistency, ReadError, ReadMeta, Reads};
pub use session::endings::{SessionEndings, describe_ending, ending_locks, ending_reason};
pub use session::remaining_ttl::TTL_QUERY_MAX;
pub use session::{RenewalAuthorizer, Sessions};
pub use sim_node::{SimMember, SimNode};
pub use snapshot::backup_log_stream::{LogTail, LogTails, LogUnavailable};
pub use snapshot::restore::{RestoreAuthorizer, Restorer};
pub use snapshot::restore_error::RestoreError;
pub use snapshot::staging_dir::SnapshotUpload;
pub use state_hash_check::{ConsistencyChecker, ConsistencyReport};
pub use transport::peer_transport::PeerTransport;
pub use write::Precondition;
pub use write::identity::{OutgoingWrite, RequestWrite, WriteIdentity};
pub use write::state_quota::StateQuota;
