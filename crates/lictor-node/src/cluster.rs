//! Communication with other servers and client agents: RPC kinds and handlers, forwarding, membership and
//! snapshot transfer.
//!
//! ```text
//! propose, renew ──not the leader──> forward ──RPC──> leader's handler ──> propose, renew
//! remaining TTL ──not the leader──RPC──> leader's handler ──> leader's timers
//! read ──no lease──> one ReadIndex request for all waiting reads ──> wait until the index is applied locally
//! Raft thread ──messages──> transport <──messages── handler <── other servers
//! consistency_check: compares state hashes as of one entry; a server that differs from the quorum resyncs
//! wan: servers of other datacenters, which are only listed as members
//! raft_snapshot: pinned by the leader's apply stage, streamed, and installed by the follower's apply stage
//! ```

mod add_member;
mod bootstrap;
mod client_agents;
pub(crate) mod consistency_check;
mod forward;
mod keyring;
mod lock_waiter_report;
mod members;
mod operator;
mod peer_handler;
pub(crate) mod raft_snapshot;
mod read_index;
mod rejoin;
mod remaining_ttl;
pub(crate) mod restore_transfer;
mod stream_timeout;
mod transport;
mod upstream;
mod wan;

use std::collections::BTreeMap;

use lictor_core::{ClusterMembership, UnsupportedClusterVersion, address};
use lictor_peer::{Peers, RemotePeer};
use lictor_proto::RaftId;
use lictor_proto::v1::ServerRow;
use parking_lot::Mutex;
use tokio::runtime;

pub use add_member::{AddMemberError, NewMember};
pub use bootstrap::{BootstrapError, BootstrapOutcome, Bootstrapper, DiscoveryTransport, JoinRetry};
pub(crate) use client_agents::ClientAgents;
pub use client_agents::{AgentAuthorizer, AgentDenied, Tunnel};
pub use consistency_check::ConsistencyReport;
pub(crate) use consistency_check::{StateHasher, run_consistency_checks};
pub use keyring::{KeyringChange, KeyringRefusal, KeyringResponse, KeyringStatus};
pub(crate) use lock_waiter_report::run_waiter_reporter;
pub(crate) use members::collect_health;
pub(crate) use peer_handler::INBOX_MAX;
pub use peer_handler::PeerHandler;
pub(crate) use read_index::ReadIndexWaiters;
pub use remaining_ttl::TTL_QUERY_MAX;
pub use transport::PeerTransport;
pub(crate) use upstream::Upstream;
pub use upstream::UpstreamError;
pub use wan::{WanJoinError, WanMember};
pub(crate) use wan::{WanMembers, run_wan_probes};

use crate::node::Shared;

/// Identifiers of the RPCs and streams between servers and client agents. The values are part of the wire
/// protocol.
pub(crate) mod rpc_kind {
    /// Forwards a write to the leader. Request: an encoded log entry. Response: `ProposeReply`.
    pub(crate) const PROPOSE: u16 = 1;
    /// Forwards a write like `PROPOSE`, and requests an explained outcome.
    pub(crate) const PROPOSE_EXPLAINED: u16 = 50;
    /// Forwards a session renewal to the leader. Request: the 16-byte session ID. Response: `RenewReply`.
    pub(crate) const RENEW_SESSION: u16 = 2;
    /// Stream that fetches a pinned Raft snapshot from the leader. Header: `SnapshotDescriptor`.
    pub(crate) const RAFT_SNAPSHOT: u16 = 3;
    /// Exchanges addresses and bootstrap status. Request: `DiscoveryRequest`. Response: `DiscoveryReply`.
    pub(crate) const HELLO: u16 = 4;
    /// Asks a server to accept a bootstrap record. Request: `BootstrapRequest`. Response: `BootstrapReply`.
    pub(crate) const BOOTSTRAP_PREPARE: u16 = 5;
    /// Asks the leader to add or update a member. Request: `Join`. Response: `JoinReply`.
    pub(crate) const JOIN: u16 = 6;
    /// Asks the leader to remove a member. Request: `Leave`. Response: `LeaveReply`.
    pub(crate) const LEAVE: u16 = 7;
    /// Delivers an opaque payload to the receiver's broadcast subscribers. The response is empty.
    pub(crate) const BROADCAST: u16 = 8;
    /// Forwards an operator request to the leader. Request: `OperatorRequest`. Response: `OperatorReply`.
    pub(crate) const OPERATOR: u16 = 9;
    /// Stream that sends a snapshot file to be staged. Header: `SnapshotFileHeader`. Response:
    /// `SnapshotFileReply`.
    pub(crate) const SNAPSHOT_STAGE: u16 = 10;
    /// Stream that sends a snapshot file for the leader to restore. Header and response as for
    /// `SNAPSHOT_STAGE`.
    pub(crate) const SNAPSHOT_RESTORE: u16 = 11;
    /// Stream that fetches a staged snapshot file. Header: `SnapshotFileHeader`.
    pub(crate) const SNAPSHOT_FETCH: u16 = 12;
    /// Requests a server's state hash. Request: `StateHashRequest`. Response: `StateHashReply`, sent once the
    /// server has applied the requested index.
    pub(crate) const STATE_HASH: u16 = 70;
    /// Notifies a server of a state hash mismatch. Request: `StateHashRequest` with the quorum's hash. The
    /// response is empty.
    pub(crate) const RESYNC: u16 = 71;
    /// Stream that fetches a server's whole state. Header: `StateHashRequest` with the minimum applied index.
    pub(crate) const FETCH_STATE: u16 = 72;
    /// Heartbeat from a client agent. Request: `AgentHeartbeat`. Response: `AgentHeartbeatReply`.
    pub(crate) const AGENT_HEARTBEAT: u16 = 60;
    /// Write from a client agent. Request and response as for `PROPOSE`, but any server accepts it and
    /// forwards it to the leader.
    pub(crate) const AGENT_PROPOSE: u16 = 61;
    /// Relays a client agent's heartbeat to the leader. Request: the agent's node name. Response: `AckReply`.
    pub(crate) const AGENT_ALIVE: u16 = 62;
    /// Graceful leave of a client agent. Request: the agent's `NodeRow`. Response: `AckReply`.
    pub(crate) const AGENT_LEAVE: u16 = 63;
    /// Notifies a server that a client agent has left. Request: the agent's `NodeRow`. The response is empty.
    pub(crate) const AGENT_LEFT: u16 = 64;
    /// Unframed stream that carries a client agent's HTTP/2 connection.
    pub(crate) const AGENT_TUNNEL: u16 = 65;
    /// Write from a client agent with an ACL token. Request: `AgentProposal`. Response: `ProposeReply`.
    pub(crate) const AGENT_PROPOSE_WITH_TOKEN: u16 = 66;
    /// Resolves an ACL token for a client agent. Request: the token's secret. Response: `ResolveTokenReply`.
    pub(crate) const RESOLVE_TOKEN: u16 = 67;
    /// The only kinds that client agents may use.
    pub(crate) const AGENT_KINDS: [u16; 6] = [
        AGENT_HEARTBEAT,
        AGENT_PROPOSE,
        AGENT_LEAVE,
        AGENT_TUNNEL,
        AGENT_PROPOSE_WITH_TOKEN,
        RESOLVE_TOKEN,
    ];
    /// Lists or changes a server's keyring. Request: `KeyringRequest`. Response: `KeyringReply`.
    pub(crate) const KEYRING: u16 = 80;
    /// Exchanges WAN member lists. It is the only RPC accepted from other datacenters. Request and response:
    /// `WanHello`.
    pub(crate) const WAN_HELLO: u16 = 81;
    /// Reports a server's lock waiters to the leader. Request: `WaiterReport`. Response: `WaiterReportReply`.
    pub(crate) const WAITER_REPORT: u16 = 40;
    /// Queries remaining TTLs from the leader. Request: `RemainingTtlRequest`. Response: `RemainingTtlReply`.
    pub(crate) const REMAINING_TTL: u16 = 90;
}

/// Maximum number of peer addresses remembered before this server has loaded its membership.
const EARLY_ADDRESSES_MAX: usize = 64;
/// Maximum number of connections to servers that are not members; see [`Network::add_non_member`].
const NON_MEMBERS_MAX: usize = 8;

/// The peer transport, its tokio runtime (the pipeline threads have none), and the addresses and versions
/// that peers reported in their handshakes.
#[derive(Debug)]
pub(crate) struct Network {
    pub(crate) peers: Peers,
    pub(crate) runtime: runtime::Handle,
    overrides: Mutex<BTreeMap<RaftId, AddressOverride>>,
    /// Node name, build version and highest supported cluster version of each member, from its latest
    /// handshake.
    versions: Mutex<BTreeMap<RaftId, (String, String, u32)>>,
}

/// A peer's self-reported address that differs from its address in the membership.
#[derive(Debug)]
struct AddressOverride {
    /// The address in the membership at the time of the report, or empty if it had none. If that address
    /// changes, it supersedes the report.
    from: String,
    to: String,
}

impl Network {
    pub(crate) fn new(peers: Peers, runtime: runtime::Handle) -> Self {
        Self {
            peers,
            runtime,
            overrides: Mutex::default(),
            versions: Mutex::default(),
        }
    }

    /// Records the version from a member's handshake. Returns the reason for rejecting the member if it does
    /// not support the cluster version.
    fn record_version(
        &self,
        membership: &ClusterMembership,
        remote: &RemotePeer,
    ) -> Result<(), UnsupportedClusterVersion> {
        let identity = &remote.identity;
        if membership.get(identity.raft_id).is_none() {
            return Ok(());
        }
        membership.check_cluster_version(&identity.name, remote.max_cluster_version)?;
        let info = (
            identity.name.clone(),
            identity.version.clone(),
            remote.max_cluster_version,
        );
        self.versions.lock().insert(identity.raft_id, info);
        Ok(())
    }

    /// Records the address from a peer's handshake, and reconnects if it has changed.
    pub(crate) fn record_address(&self, membership: &ClusterMembership, server: RaftId, address: &str) {
        let Some(known) = membership.get(server).map(self::address) else {
            // A peer may connect while this server is still loading its state, and does not report its
            // address again.
            let mut overrides = self.overrides.lock();
            if membership.servers().next().is_none() && overrides.len() < EARLY_ADDRESSES_MAX {
                let (from, to) = (String::new(), address.to_owned());
                overrides.insert(server, AddressOverride { from, to });
            }
            return;
        };
        let changed = {
            let mut overrides = self.overrides.lock();
            if known == address {
                overrides.remove(&server).is_some()
            } else {
                let to = address.to_owned();
                let before = overrides.insert(server, AddressOverride { from: known, to });
                before.is_none_or(|before| before.to != address)
            }
        };
        if changed {
            let _context = self.runtime.enter();
            self.peers.set_address(server, address);
        }
    }

    /// Returns a server's self-reported host and port if they differ from those in the membership.
    fn reported_address(&self, server: RaftId) -> Option<(String, u32)> {
        let overrides = self.overrides.lock();
        let (host, port) = overrides.get(&server)?.to.rsplit_once(':')?;
        let host = host.trim_start_matches('[').trim_end_matches(']');
        Some((host.to_owned(), port.parse().ok()?))
    }

    /// Registers the address of a server that is not in the local membership. This server may have missed the
    /// entry that added it, and must be able to respond to it.
    pub(crate) fn add_non_member(&self, membership: &ClusterMembership, server: &ServerRow) {
        let id = RaftId(server.raft_id);
        let known = self.peers.health().len();
        if membership.get(id).is_none() && known < membership.servers().count() + NON_MEMBERS_MAX {
            let _context = self.runtime.enter();
            self.peers.set_address(id, &address(server));
        }
    }

    /// Updates the transport to keep connections to exactly the other servers in `membership`.
    pub(crate) fn sync_peers(&self, shared: &Shared, membership: &ClusterMembership) {
        let _context = self.runtime.enter();
        self.overrides
            .lock()
            .retain(|server, _| membership.get(*server).is_some());
        for (known, _) in self.peers.health() {
            if membership.get(known).is_none() {
                self.peers.remove(known);
            }
        }
        for server in membership
            .servers()
            .filter(|server| server.raft_id != shared.me.0)
        {
            let id = RaftId(server.raft_id);
            self.peers
                .set_address(id, &self.newest_address(id, address(server)));
        }
    }

    /// Returns a server's address: the one in the membership, unless the server has since reported another.
    /// If all servers move at once, the membership is updated one server at a time and still lists old
    /// addresses for the rest.
    fn newest_address(&self, server: RaftId, listed: String) -> String {
        let mut overrides = self.overrides.lock();
        match overrides.get_mut(&server) {
            Some(known) if known.from.is_empty() && known.to != listed => {
                known.from = listed;
                known.to.clone()
            }
            Some(known) if known.from == listed => known.to.clone(),
            _ => {
                overrides.remove(&server);
                listed
            }
        }
    }
}
