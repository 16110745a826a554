//! The production [`PeerTransport`], and the addresses and versions that peers report in their handshakes.

use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use lictor_core::{ClusterMembership, UnsupportedClusterVersion, address};
use lictor_peer::{Peers, RaftSendError, RemotePeer, RpcError};
use lictor_proto::RaftId;
use lictor_proto::v1::ServerRow;
use lictor_state::ValueLoader;
use lictor_state::snapshot::LoadedSnapshot;
use parking_lot::Mutex;
use tokio::runtime;

use crate::transport::peer_transport::PeerTransport;
use crate::transport::state_stream::fetch_state;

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
    /// The peer's address in the membership at the time when the peer reported a different one, or empty if
    /// the membership had none. A later change in the membership supersedes the reported address.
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
    pub(crate) fn record_version(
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
            // Remember the address even though the peer is not a known member. A peer may connect before this
            // server has loaded the membership, and does not report its address again.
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
    pub(crate) fn sync_peers(&self, me: RaftId, membership: &ClusterMembership) {
        let _context = self.runtime.enter();
        self.overrides
            .lock()
            .retain(|server, _| membership.get(*server).is_some());
        for (known, _) in self.peers.health() {
            if membership.get(known).is_none() {
                self.peers.remove(known);
            }
        }
        for server in membership.servers().filter(|server| server.raft_id != me.0) {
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

impl PeerTransport for Network {
    fn send_raft(&self, to: RaftId, urgent: bool, message: Bytes) -> Result<(), RaftSendError> {
        self.peers.send_raft(to, urgent, message)
    }

    fn call(
        &self,
        to: RaftId,
        kind: u16,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, RpcError>> {
        let peers = self.peers.clone();
        Box::pin(async move { peers.call(to, kind, body, deadline).await })
    }

    fn since_contact(&self, peer: RaftId) -> Option<Duration> {
        self.peers.health_of(peer)?.last_contact
    }

    fn updated_member(&self, member: &ServerRow) -> Option<ServerRow> {
        let id = RaftId(member.raft_id);
        let mut new = member.clone();
        if let Some((address, port)) = self.reported_address(id) {
            (new.address, new.port) = (address, port);
        }
        if let Some(info) = self.versions.lock().get(&id) {
            (new.name, new.version, new.max_cluster_version) = info.clone();
        }
        (new != *member).then_some(new)
    }

    fn fetch(
        &self,
        from: RaftId,
        kind: u16,
        head: Bytes,
        values: ValueLoader,
    ) -> BoxFuture<'static, io::Result<LoadedSnapshot>> {
        let peers = self.peers.clone();
        Box::pin(async move { fetch_state(&peers, from, kind, &head, values).await })
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.runtime.spawn(task);
    }
}
