//! The membership state machine: how a server enters a cluster, gets a vote, and leaves again.
//!
//! `docs/internals/membership.md` has the diagram of its states and the table of its transitions. It has two halves:
//!
//! * [`local_member`] runs on every server. It bootstraps or joins a cluster, finds the leader again, and admits one
//!   process per Raft ID. Its messages need no Raft log, so it also runs before [`crate::Server`] exists.
//! * [`autopilot`] runs in the leader's [`crate::Server`], and proposes every change of the members. It decides from a
//!   [`survey`] of the members, which also contains the safety check.
//!
//! [`cluster_membership`] is the replicated result. [`agent_heartbeats`] and [`health`] cover the client agents and the
//! health checks in the catalog.

pub(crate) mod agent_heartbeats;
pub(crate) mod autopilot;
pub(crate) mod cluster_membership;
pub(crate) mod health;
pub(crate) mod local_member;
pub(crate) mod survey;

use std::time::Duration;

/// A server is considered alive if its last contact is more recent than this.
pub const ALIVE_WITHIN: Duration = Duration::from_secs(1);
/// The default and the minimum of the failure timeout: the silence after which a server or client agent is declared failed. A
/// failure invalidates the node's sessions, so the timeout must outlast a brief network outage and an agent's move to another
/// server.
pub const FAILURE_TIMEOUT_MIN: Duration = Duration::from_secs(10);

/// A server is reported as unreachable to operators after this silence.
pub const UNREACHABLE_AFTER: Duration = Duration::from_secs(5);

/// A gap this long between two observations means that the observer stalled. Messages that it missed during a stall are
/// not evidence that a peer has failed.
const STALL_THRESHOLD: Duration = Duration::from_secs(2);

/// Converts a duration for a message.
fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
