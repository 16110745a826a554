//! Federation: how a server finds the other datacenters, and chooses the server to which it forwards their requests.
//!
//! * [`table`] is the replicated part: the datacenters, their cluster IDs and their servers. It is stored with the
//!   membership, so a restart keeps it, and a snapshot file neither contains nor replaces it.
//! * [`discovery`] runs on every server. It sends heartbeats (*greetings*) to other datacenters, and proposes changes of the
//!   table.
//! * [`link`] holds what a server has observed of one datacenter: liveness and round-trip time. It stays in memory.
//!
//! `docs/internals/federation.md` describes the protocol.

pub(crate) mod discovery;
pub(crate) mod link;
pub(crate) mod table;

/// The lowest cluster version at which a cluster takes part in a federation.
pub const FEDERATION_CLUSTER_VERSION: u32 = 2;
