//! The decision logic of a server, free of I/O: it uses no clock, thread, socket or file.
//!
//! ```text
//!                 ┌─ Server ──────────────────────────────────────────────┐
//! Event ────────> │ Raft     role        proposals        ReadIndex       │ ───> Action
//! StepContext ──> │ timers   autopilot   ACLs   Raft snapshots   shutdown │ ───> next deadline
//!                 └───────────────────────────────────────────────────────┘
//! ```
//! [`Server::step`] consumes events and returns an ordered list of actions. The threads of `lictor-node`
//! execute the actions and report each result as a new [`Event`]. The simulator replaces those threads, so it
//! runs this same code.
//!
//! A step must be short, because it delays heartbeats. Work that is proportional to the size of the state is
//! therefore also an action: arming all timers ([`Action::ArmTimers`]) and scanning the catalog
//! ([`Action::CollectHealth`]).
//!
//! Only the [`Timers`] are shared with other threads. A session renewal or a lock-delay check is a single
//! lookup there, which is much cheaper than waking the Raft thread.
//!
//! The crate also defines the storage interfaces ([`CheckpointStore`], [`BootstrapStore`] and [`WatermarkStore`]),
//! so that `lictor-node` and `lictor-store` do not depend on each other.

mod acl;
mod apply_horizon;
mod disk_space;
mod event_and_action;
mod expiry_timers;
mod federation;
mod follower_lag;
mod membership;
mod proposal_batcher;
mod proposal_window;
mod read_index;
mod read_watermark;
mod recent_writes;
mod server;
mod snapshot_pins;
mod storage;
mod timer_handover;
mod write_attempts;

pub use acl::{AclCheck, AclCheckInputs, AclConfig, DueAclCommand};
pub use disk_space::DiskUsage;
pub use event_and_action::{Action, Event, HealthCallback, LeadershipEpoch, ProposeError, Role, StepContext};
pub use expiry_timers::Timers;
pub use federation::FEDERATION_CLUSTER_VERSION;
pub use federation::discovery::{
    GreetingResult, WAN_TICK, WanContext, WanDiscovery, WanEffect, WanPeer, WanSettings,
};
pub use federation::link::{ChosenServer, DatacenterLink, LinkStatus};
pub use federation::table::{
    DATACENTERS_MAX, DatacenterRefused, FederationTable, OTHER_CLUSTER_MESSAGE, present_servers,
};
pub use follower_lag::FollowerLag;
pub use lictor_proto::settings::AutopilotConfig;
pub use membership::agent_heartbeats::{AGENT_ALIVE_WITHIN, AgentHeartbeats, UNREGISTERED_AGENTS_MAX};
pub use membership::autopilot::{
    MemberRequest, deregister_command, describe_promotion_blocker, leave_command, updated_member,
};
pub use membership::cluster_membership::{ClusterMembership, UnsupportedClusterVersion, address};
pub use membership::health::{
    AutopilotInput, ClusterHealth, HEALTH_CHECK, MonitoredNodes, client_agents, count_client_agents,
    former_servers,
};
pub use membership::local_member::{
    CLONE_REMEDY, ClonedProcess, JoinObstacle, JoinSettings, Link, LocalMember, MEMBER_TICK, MemberContext,
    MemberEffect, PeerProcesses,
};
pub use membership::survey::Survey;
pub use membership::{ALIVE_WITHIN, FAILURE_TIMEOUT_MIN, UNREACHABLE_AFTER};
pub use read_index::ReadPolicy;
pub use read_watermark::{ReadWatermark, WatermarkStore, Watermarks};
pub use recent_writes::{Admission, RecentWrites, RememberedResult};
pub use server::Server;
pub use storage::{BootstrapStore, CheckpointError, CheckpointStore, Volume, WriteSet};
pub use timer_handover::RetiredTimers;
pub use write_attempts::{Attempt, AttemptEnd, Verdict, WriteAttempts, WriteStatus};
