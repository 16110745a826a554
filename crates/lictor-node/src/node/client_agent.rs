//! The part of the [`Node`] API that concerns client agents.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use lictor_core::ProposeError;
use lictor_peer::{Certificates, Handler, Peers};
use lictor_proto::LogIndex;
use lictor_proto::v1::{DnsLookup, DnsLookupReply, NodeRow};

use crate::client_agent::destination::Destination;
use crate::client_agent::dns_lookup;
use crate::client_agent::enrollment::EnrollmentOptions;
use crate::client_agent::server_connection::{RejectAllHandler, Upstream, UpstreamError};
use crate::membership::join_addresses::JoinAddresses;
use crate::node::Node;
use crate::subsystem_wiring::Subsystems;
use crate::write::Precondition;

/// Methods for a node that runs as a client agent.
impl Node {
    /// Runs this node as a client agent; [`Self::start`] must not be called on it. `me` is the agent's own
    /// catalog registration. The agent registers through the first server that responds at an address in
    /// `contacts`. The function `peers` builds the transport.
    pub fn start_client_agent(
        &self,
        me: NodeRow,
        contacts: impl JoinAddresses + 'static,
        peers: impl FnOnce(Arc<dyn Handler>) -> Peers,
    ) -> Peers {
        let peers = peers(Arc::new(RejectAllHandler));
        let Subsystems {
            replica, broadcasts, ..
        } = &**self.subsystems();
        let upstream = Upstream::new(replica, broadcasts, peers.clone(), me, Box::new(contacts));
        // The local state holds only the agent's own registrations, so stale reads are allowed immediately.
        replica.raft_status.allow_stale_reads_from(LogIndex(0));
        // If this method is called twice, the node keeps the first upstream connection.
        let _ = self.inner.upstream.set(Arc::clone(&upstream));
        tokio::spawn(upstream.run_until_left());
        peers
    }

    /// Returns the server to which this node forwards HTTP requests: a client agent's upstream server, or a server's leader.
    pub fn destination(&self) -> Destination {
        let Subsystems {
            replica, transport, ..
        } = &**self.subsystems();
        self.inner
            .upstream
            .get()
            .map_or_else(|| Destination::leader(replica, transport), Destination::upstream)
    }

    /// Waits until this client agent has tried all known servers without success. Returns immediately if that
    /// was the result of its last attempt to connect. Never returns on a server.
    pub async fn servers_unreachable(&self) {
        match self.inner.upstream.get() {
            Some(upstream) => upstream.isolated().await,
            None => std::future::pending().await,
        }
    }

    /// Waits until this client agent's heartbeats have not reached the leader for about seven seconds, whether
    /// for lack of a leader or of a server. Returns immediately while that is so. Never returns on a server.
    pub async fn leader_contact_lost(&self) {
        match self.inner.upstream.get() {
            Some(upstream) => upstream.leader_contact_lost().await,
            None => std::future::pending().await,
        }
    }

    /// Verifies that a server responds at `contact` (`host:port`), adds it to the join addresses, and waits
    /// until this client agent has an upstream server. Does not wait if that server has no cluster yet.
    ///
    /// # Errors
    ///
    /// Returns an error if no server responds at that address, the address list is full, or the wait times
    /// out.
    pub async fn join_at(&self, contact: &str) -> Result<(), UpstreamError> {
        self.inner
            .upstream
            .get()
            .ok_or(UpstreamError::NotClientAgent)?
            .join_at(contact)
            .await
    }

    /// Sends a DNS lookup to the upstream server, and repeats it if the agent switches servers. Returns `None` if
    /// no server responds, and does so immediately while all known servers are unreachable.
    pub async fn forward_dns_lookup(&self, lookup: &DnsLookup) -> Option<DnsLookupReply> {
        dns_lookup::forward(self.inner.upstream.get()?, lookup).await
    }

    /// Leaves the cluster gracefully: deregisters this client agent's node with its services and checks, and
    /// stops all further registration. Skips the deregistration if there is no upstream server.
    ///
    /// # Errors
    ///
    /// Returns an error if the deregistration fails. The leader then marks the agent as failed once its
    /// heartbeats time out.
    pub async fn leave_as_client_agent(&self) -> Result<(), UpstreamError> {
        match self.inner.upstream.get() {
            Some(upstream) => upstream.leave().await,
            None => Ok(()),
        }
    }
}

/// Methods with which a server supports client agents.
impl Node {
    /// Removes a client agent's node from the catalog and records on all servers that the agent left.
    pub async fn remove_agent(
        &self,
        precondition: Option<&Precondition<'_>>,
        node: NodeRow,
    ) -> Result<(), ProposeError> {
        self.deregister(precondition, &node.node).await?;
        self.subsystems().agents.announce_left(node);
        Ok(())
    }
}

/// Certificates, and `auto_encrypt`.
impl Node {
    /// Returns the certificates of this server or client agent, or `None` if it has no peer transport.
    pub fn certificates(&self) -> Option<&Certificates> {
        self.transport().map(Peers::certificates)
    }

    /// Lets a client agent whose policy has `auto_encrypt` request its certificate. It connects to no server until
    /// then. Only the first call has an effect.
    pub fn enroll(&self, options: EnrollmentOptions) {
        if let Some(upstream) = self.inner.upstream.get() {
            let _ = upstream.enrollment.options.set(options);
        }
    }

    /// Makes this server issue certificates that are valid for `ttl` to client agents. The CA, which the servers
    /// share, is stored in `ca_file`.
    ///
    /// # Errors
    ///
    /// Returns an error if `ca_file` exists, but is unreadable or corrupt.
    pub fn issue_agent_certificates(&self, ca_file: PathBuf, ttl: Duration) -> io::Result<()> {
        self.subsystems().issuer.start(ca_file, ttl)
    }
}
