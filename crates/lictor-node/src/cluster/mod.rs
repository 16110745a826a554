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

mod agents;
pub(crate) mod archives;
pub(crate) mod compare;
mod enlist;
mod form;
mod forward;
mod gate;
mod handler;
mod homing;
mod keyring;
mod link;
mod members;
mod operate;
pub(crate) mod snapshots;
mod stall;
mod times;
mod upstream;
mod waits;
mod wan;

use std::collections::BTreeMap;

use lictor_core::{Roster, address};
use lictor_peer::{Peers, Remote};
use lictor_proto::RaftId;
use lictor_proto::v1::ServerRow;
use parking_lot::Mutex;
use tokio::runtime;

pub(crate) use agents::Agents;
pub use agents::{AgentGuard, Tunnel};
pub use compare::Comparison;
pub(crate) use compare::{Digests, watch_over};
pub use enlist::{EnlistError, Newcomer};
pub use form::{FormError, Formed, Forming, JoinPace, Strangers, VowStore};
pub(crate) use gate::Gate;
pub(crate) use handler::INBOX_MAX;
pub use handler::PeerHandler;
pub use keyring::{KeyringChange, Keys, ServerKeys};
pub use link::Link;
pub(crate) use members::look;
pub use times::TIMES_MAX;
pub(crate) use upstream::Upstream;
pub(crate) use waits::report;
pub use wan::Foreigner;
pub(crate) use wan::{Wan, look_abroad};

use crate::node::Shared;

/// Identifiers of the RPCs and streams between servers and client agents. The values are part of the wire
/// protocol.
pub(crate) mod kind {
    /// Forwards a write to the leader. Request: an encoded log entry. Response: `ProposeReply`.
    pub(crate) const PROPOSE: u16 = 1;
    /// Forwards a write like `PROPOSE`, and requests an explained outcome.
    pub(crate) const PROPOSE_EXPLAINED: u16 = 50;
    /// Forwards a session renewal to the leader. Request: the 16-byte session ID. Response: `RenewReply`.
    pub(crate) const RENEW: u16 = 2;
    /// Stream that fetches a pinned Raft snapshot from the leader. Header: `SnapshotDescriptor`.
    pub(crate) const SNAPSHOT: u16 = 3;
    /// Exchanges addresses and bootstrap status. Request: `DiscoveryRequest`. Response: `DiscoveryReply`.
    pub(crate) const HELLO: u16 = 4;
    /// Asks a server to accept a bootstrap record. Request: `BootstrapRequest`. Response: `BootstrapReply`.
    pub(crate) const PROMISE: u16 = 5;
    /// Asks the leader to add or update a member. Request: `Join`. Response: `JoinReply`.
    pub(crate) const JOIN: u16 = 6;
    /// Asks the leader to remove a member. Request: `Leave`. Response: `LeaveReply`.
    pub(crate) const LEAVE: u16 = 7;
    /// Delivers an opaque payload to the receiver's broadcast subscribers. The response is empty.
    pub(crate) const BROADCAST: u16 = 8;
    /// Forwards an operator request to the leader. Request: `OperatorRequest`. Response: `OperatorReply`.
    pub(crate) const OPERATE: u16 = 9;
    /// Stream that sends a snapshot file to be staged. Header: `SnapshotFileHeader`. Response:
    /// `SnapshotFileReply`.
    pub(crate) const ARCHIVE_STAGE: u16 = 10;
    /// Stream that sends a snapshot file for the leader to restore. Header and response as for
    /// `SNAPSHOT_STAGE`.
    pub(crate) const ARCHIVE_RESTORE: u16 = 11;
    /// Stream that fetches a staged snapshot file. Header: `SnapshotFileHeader`.
    pub(crate) const ARCHIVE_FETCH: u16 = 12;
    /// Requests a server's state hash. Request: `StateHashRequest`. Response: `StateHashReply`, sent once the
    /// server has applied the requested index.
    pub(crate) const DIGEST: u16 = 70;
    /// Notifies a server of a state hash mismatch. Request: `StateHashRequest` with the quorum's hash. The
    /// response is empty.
    pub(crate) const REBUILD: u16 = 71;
    /// Stream that fetches a server's whole state. Header: `StateHashRequest` with the minimum applied index.
    pub(crate) const STATE: u16 = 72;
    /// Heartbeat from a client agent. Request: `AgentHeartbeat`. Response: `AgentHeartbeatReply`.
    pub(crate) const ATTEND: u16 = 60;
    /// Write from a client agent. Request and response as for `PROPOSE`, but any server accepts it and
    /// forwards it to the leader.
    pub(crate) const PROPOSE_FOR: u16 = 61;
    /// Relays a client agent's heartbeat to the leader. Request: the agent's node name. Response: `AckReply`.
    pub(crate) const HEARD: u16 = 62;
    /// Graceful leave of a client agent. Request: the agent's `NodeRow`. Response: `AckReply`.
    pub(crate) const DEPART: u16 = 63;
    /// Notifies a server that a client agent has left. Request: the agent's `NodeRow`. The response is empty.
    pub(crate) const LEFT: u16 = 64;
    /// Unframed stream that carries a client agent's HTTP/2 connection.
    pub(crate) const TUNNEL: u16 = 65;
    /// Write from a client agent with an ACL token. Request: `AgentProposal`. Response: `ProposeReply`.
    pub(crate) const PROPOSE_AS: u16 = 66;
    /// Resolves an ACL token for a client agent. Request: the token's secret. Response: `ResolveTokenReply`.
    pub(crate) const GRANTED: u16 = 67;
    /// The only kinds that client agents may use.
    pub(crate) const OF_AGENTS: [u16; 6] = [ATTEND, PROPOSE_FOR, DEPART, TUNNEL, PROPOSE_AS, GRANTED];
    /// Lists or changes a server's keyring. Request: `KeyringRequest`. Response: `KeyringReply`.
    pub(crate) const KEYRING: u16 = 80;
    /// Exchanges WAN member lists. It is the only RPC accepted from other datacenters. Request and response:
    /// `WanHello`.
    pub(crate) const WAN: u16 = 81;
    /// Reports a server's lock waiters to the leader. Request: `WaiterReport`. Response: `WaiterReportReply`.
    pub(crate) const QUEUE_REPORT: u16 = 40;
    /// Queries remaining TTLs from the leader. Request: `RemainingTtlRequest`. Response: `RemainingTtlReply`.
    pub(crate) const TIMES: u16 = 90;
}

/// Maximum number of peer addresses remembered before this server has loaded its membership.
const EARLY_MAX: usize = 64;
/// Maximum number of connections to servers that are not members; see [`Network::add_non_member`].
const STRANGERS_MAX: usize = 8;

/// The peer transport, its tokio runtime (the pipeline threads have none), and the addresses and versions
/// that peers reported in their handshakes.
#[derive(Debug)]
pub(crate) struct Net {
    pub(crate) peers: Peers,
    pub(crate) runtime: runtime::Handle,
    moved: Mutex<BTreeMap<RaftId, Moved>>,
    /// Node name, build version and highest supported cluster version of each member, from its latest
    /// handshake.
    releases: Mutex<BTreeMap<RaftId, (String, String, u32)>>,
}

/// A peer's self-reported address that differs from its address in the membership.
#[derive(Debug)]
struct Moved {
    /// The address in the membership at the time of the report, or empty if it had none. If that address
    /// changes, it supersedes the report.
    from: String,
    to: String,
}

impl Net {
    pub(crate) fn new(peers: Peers, runtime: runtime::Handle) -> Self {
        Self {
            peers,
            runtime,
            moved: Mutex::default(),
            releases: Mutex::default(),
        }
    }

    /// Records the version from a member's handshake. Returns the reason for rejecting the member if it does
    /// not support the cluster version.
    fn note_release(&self, roster: &Roster, remote: &Remote) -> Result<(), String> {
        let identity = &remote.identity;
        if roster.get(identity.raft_id).is_none() {
            return Ok(());
        }
        roster.check_level(&identity.name, remote.level)?;
        let release = (identity.name.clone(), identity.version.clone(), remote.level);
        self.releases.lock().insert(identity.raft_id, release);
        Ok(())
    }

    /// Records the address from a peer's handshake, and reconnects if it has changed.
    pub(crate) fn note_address(&self, roster: &Roster, server: RaftId, address: &str) {
        let Some(known) = roster.get(server).map(self::address) else {
            // A peer may connect while this server is still loading its state, and does not report its
            // address again.
            let mut moved = self.moved.lock();
            if roster.servers().next().is_none() && moved.len() < EARLY_MAX {
                let (from, to) = (String::new(), address.to_owned());
                moved.insert(server, Moved { from, to });
            }
            return;
        };
        let changed = {
            let mut moved = self.moved.lock();
            if known == address {
                moved.remove(&server).is_some()
            } else {
                let to = address.to_owned();
                let before = moved.insert(server, Moved { from: known, to });
                before.is_none_or(|before| before.to != address)
            }
        };
        if changed {
            let _context = self.runtime.enter();
            self.peers.set_address(server, address);
        }
    }

    /// Returns a server's self-reported host and port if they differ from those in the membership.
    fn moved_to(&self, server: RaftId) -> Option<(String, u32)> {
        let moved = self.moved.lock();
        let (host, port) = moved.get(&server)?.to.rsplit_once(':')?;
        let host = host.trim_start_matches('[').trim_end_matches(']');
        Some((host.to_owned(), port.parse().ok()?))
    }

    /// Registers the address of a server that is not in the local membership. This server may have missed the
    /// entry that added it, and must be able to respond to it.
    pub(crate) fn note_stranger(&self, roster: &Roster, server: &ServerRow) {
        let id = RaftId(server.raft_id);
        let known = self.peers.health().len();
        if roster.get(id).is_none() && known < roster.servers().count() + STRANGERS_MAX {
            let _context = self.runtime.enter();
            self.peers.set_address(id, &address(server));
        }
    }

    /// Updates the transport to keep connections to exactly the other servers in `membership`.
    pub(crate) fn follow(&self, shared: &Shared, roster: &Roster) {
        let _context = self.runtime.enter();
        self.moved
            .lock()
            .retain(|server, _| roster.get(*server).is_some());
        for (known, _) in self.peers.health() {
            if roster.get(known).is_none() {
                self.peers.remove(known);
            }
        }
        for server in roster.servers().filter(|server| server.raft_id != shared.me.0) {
            let id = RaftId(server.raft_id);
            self.peers
                .set_address(id, &self.newest_address(id, address(server)));
        }
    }

    /// Returns a server's address: the one in the membership, unless the server has since reported another.
    /// If all servers move at once, the membership is updated one server at a time and still lists old
    /// addresses for the rest.
    fn newest_address(&self, server: RaftId, listed: String) -> String {
        let mut moved = self.moved.lock();
        match moved.get_mut(&server) {
            Some(known) if known.from.is_empty() && known.to != listed => {
                known.from = listed;
                known.to.clone()
            }
            Some(known) if known.from == listed => known.to.clone(),
            _ => {
                moved.remove(&server);
                listed
            }
        }
    }
}
