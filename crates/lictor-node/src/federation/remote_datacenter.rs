//! [`RemoteDatacenter`], the view that requests have of another datacenter.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use lictor_core::{ChosenServer, DatacenterLink, LinkStatus};
use lictor_peer::{BulkStream, NotSentReason, Peers, RawStream, RemotePeer};
use lictor_proto::v1::{DnsLookup, DnsLookupReply};
use lictor_proto::{LogIndex, RaftId};
use parking_lot::RwLock;
use prost::Message as _;
use tokio::sync::{Semaphore, watch};
use uuid::Uuid;

use crate::federation::Federation;
use crate::published_state::RPC_HOLD_TIMEOUT;
use crate::transport::rpc_kind;

/// Consul's error for an unknown datacenter.
pub const NO_PATH_MESSAGE: &str = "No path to datacenter";
/// Consul's error for a datacenter that is known, but does not respond.
pub const UNREACHABLE_MESSAGE: &str = "Remote DC has no server currently reachable";

/// Maximum number of lookups in flight to one datacenter. Further lookups fail, because they would delay the heartbeats that
/// use the same connection.
const LOOKUPS_MAX: usize = 1024;
/// Timeout of a lookup. It slightly exceeds the time for which the other server waits for a leader, so that its error arrives
/// first.
const LOOKUP_TIMEOUT: Duration = RPC_HOLD_TIMEOUT.saturating_add(Duration::from_millis(400));
/// Delay before a lookup is retried at the same server, which gives a failed connection time to be replaced.
const LOOKUP_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Another datacenter, as this server sees it.
#[derive(Debug)]
pub struct RemoteDatacenter {
    name: Arc<str>,
    federation: Weak<Federation>,
    /// The status on which requests wait; `None` once all of the datacenter's servers have left. It is separate from `link`,
    /// which changes with every heartbeat, because each change wakes all waiting requests.
    status: watch::Sender<Option<LinkStatus>>,
    /// A copy of [`DatacenterLink::is_leader_lost`], on which requests wait.
    is_leader_lost: watch::Sender<bool>,
    link: RwLock<Observed>,
    lookups: Semaphore,
}

#[derive(Debug)]
struct Observed {
    link: DatacenterLink,
    /// Whether the last line in the log says that the datacenter is unreachable.
    is_logged_as_lost: bool,
}

impl RemoteDatacenter {
    pub(super) fn new(name: &str, link: &DatacenterLink, federation: &Arc<Federation>) -> Arc<Self> {
        tracing::info!(datacenter = name, "federated with datacenter");
        Arc::new(Self {
            name: name.into(),
            federation: Arc::downgrade(federation),
            status: watch::Sender::new(Some(link.status.clone())),
            is_leader_lost: watch::Sender::new(link.is_leader_lost),
            link: RwLock::new(Observed {
                link: link.clone(),
                is_logged_as_lost: false,
            }),
            lookups: Semaphore::new(LOOKUPS_MAX),
        })
    }

    /// Returns the name of the datacenter.
    pub fn name(&self) -> &Arc<str> {
        &self.name
    }

    /// Returns this server's current observations of the datacenter.
    pub fn link(&self) -> DatacenterLink {
        self.link.read().link.clone()
    }

    /// Returns whether the datacenter still has servers. If a datacenter of the same name joins later, it gets a new
    /// [`RemoteDatacenter`].
    pub fn is_listed(&self) -> bool {
        self.status.borrow().is_some()
    }

    /// Returns the error with which a new request fails at once, or `None` if the request may be forwarded.
    pub fn outage(&self) -> Option<String> {
        let is_usable = matches!(
            *self.status.borrow(),
            Some(LinkStatus::Up(_) | LinkStatus::Searching)
        );
        (!is_usable).then(|| self.explain_outage())
    }

    /// Executes a lookup in this datacenter, and retries it if another server is chosen.
    pub async fn lookup(self: Arc<Self>, lookup: DnsLookup) -> Result<DnsLookupReply, String> {
        let _permit = (self.lookups.try_acquire())
            .map_err(|_| format!("too many lookups in {} are in flight", self.name))?;
        let (request, deadline) = (
            bytes::Bytes::from(lookup.encode_to_vec()),
            Instant::now() + LOOKUP_TIMEOUT,
        );
        while Instant::now() < deadline {
            let server = self.wait_for_server(false).await?;
            let federation = self.federation.upgrade().ok_or(UNREACHABLE_MESSAGE)?;
            let connection = federation.connections.lock().get(&server.address).cloned();
            if let Some(connection) = connection.filter(|connection| self.is_served_by(connection.remote())) {
                tokio::select! {
                    response = connection.call(rpc_kind::WAN_LOOKUP, request.clone(), deadline) => match response {
                        Ok(response) => return DnsLookupReply::decode(response).map_err(|error| error.to_string()),
                        Err(error @ lictor_peer::RpcError::OutcomeUnknown(lictor_peer::ResponseLost::ResponseTooLarge)) => {
                            return Err(error.to_string());
                        }
                        Err(_) => {}
                    },
                    () = self.changed(server.raft_id) => continue,
                }
            }
            // Retry after the delay, or as soon as another server is chosen.
            let _ = tokio::time::timeout(LOOKUP_RETRY_DELAY, self.changed(server.raft_id)).await;
        }
        Err(format!("the lookup in {} has timed out", self.name))
    }

    pub(super) fn update(&self, link: &DatacenterLink) {
        if self.link.read().link == *link {
            return;
        }
        let mut observed = self.link.write();
        if observed.link.cluster_id != link.cluster_id {
            tracing::warn!(
                datacenter = &*self.name,
                "a recovered cluster has replaced datacenter"
            );
        }
        observed.link.clone_from(link);
        let is_lost = matches!(link.status, LinkStatus::Silent | LinkStatus::Down);
        if link.status != LinkStatus::Searching
            && std::mem::replace(&mut observed.is_logged_as_lost, is_lost) != is_lost
        {
            let (datacenter, error) = (&*self.name, link.last_refusal.as_deref().unwrap_or("timeout"));
            if is_lost {
                tracing::warn!(
                    datacenter,
                    error,
                    "failed to reach any server of datacenter; its requests fail until one responds"
                );
            } else {
                tracing::info!(datacenter, "datacenter is reachable again");
            }
        }
        drop(observed);
        self.is_leader_lost.send_if_modified(|is_lost| {
            std::mem::replace(is_lost, link.is_leader_lost) != link.is_leader_lost
        });
        self.status
            .send_if_modified(|status| status.replace(link.status.clone()).as_ref() != Some(&link.status));
    }

    pub(super) fn remove(&self) {
        tracing::info!(datacenter = &*self.name, "all servers of datacenter have left");
        self.status.send_replace(None);
    }

    pub(crate) fn server(&self) -> Option<RaftId> {
        match &*self.status.borrow() {
            Some(LinkStatus::Up(server)) => Some(server.raft_id),
            _ => None,
        }
    }

    /// Waits until the status has changed to one for which `is_due` holds. Returns at once if it holds already.
    async fn wait_for(&self, is_due: impl Fn(Option<&LinkStatus>) -> bool) -> Option<LinkStatus> {
        let mut statuses = self.status.subscribe();
        // The wait cannot fail, because `self` keeps the sender.
        let status = statuses.wait_for(|status| is_due(status.as_ref())).await;
        status.ok().and_then(|status| status.clone())
    }

    pub(crate) async fn changed(&self, known: RaftId) {
        self.wait_for(|status| !matches!(status, Some(LinkStatus::Up(server)) if server.raft_id == known))
            .await;
    }

    /// Waits until the datacenter has been without a leader for 7 seconds. Returns immediately while that is so.
    pub(crate) async fn leader_contact_lost(&self) {
        // The wait cannot fail, because `self` keeps the sender.
        let _ = self.is_leader_lost.subscribe().wait_for(|is_lost| *is_lost).await;
    }

    /// Waits until a server is chosen. With `outlasts_silence`, keeps waiting through a short network partition.
    pub(crate) async fn wait_for_server(&self, outlasts_silence: bool) -> Result<ChosenServer, String> {
        let is_decided = |status: Option<&LinkStatus>| match status {
            Some(LinkStatus::Searching) => false,
            Some(LinkStatus::Silent) => !outlasts_silence,
            Some(LinkStatus::Up(_) | LinkStatus::Down) | None => true,
        };
        match self.wait_for(is_decided).await {
            Some(LinkStatus::Up(server)) => Ok(server),
            _ => Err(self.explain_outage()),
        }
    }

    /// Opens a stream to the HTTP API of the chosen server, and returns it with that server.
    pub(crate) async fn open_stream(&self) -> Result<(ChosenServer, RawStream), NotSentReason> {
        let (server, _, stream) = self.open_bulk_stream(rpc_kind::WAN_TUNNEL).await?;
        Ok((server, stream.into_raw()))
    }

    /// Opens a stream of this kind to the chosen server, and returns it with that server and its handshake.
    pub(crate) async fn open_bulk_stream(
        &self,
        kind: u16,
    ) -> Result<(ChosenServer, RemotePeer, BulkStream), NotSentReason> {
        let server = self
            .wait_for_server(false)
            .await
            .map_err(NotSentReason::Unreachable)?;
        let peers = self.peers().ok_or(NotSentReason::UnknownPeer)?;
        let opened = tokio::select! {
            opened = peers.open_wan_stream(&server.address, kind) => opened,
            () = self.changed(server.raft_id) => return Err(NotSentReason::Timeout),
        };
        let (remote, stream) = opened.inspect_err(|_| self.report_failure(server.raft_id))?;
        if !self.is_served_by(&remote) {
            self.report_failure(server.raft_id);
            return Err(NotSentReason::Rejected(format!(
                "{} now belongs to another cluster",
                server.address
            )));
        }
        Ok((server, remote, stream))
    }

    pub(crate) fn report_failure(&self, server: RaftId) {
        // When a server fails, thousands of requests may report it. Only the first needs to lock the discovery.
        if self.server() == Some(server)
            && !self.link.read().link.is_avoided()
            && let Some(federation) = self.federation.upgrade()
        {
            federation.step(|discovery, context| discovery.report_failure(&self.name, server, context.now));
        }
    }

    pub(crate) fn writes_since(&self) -> Option<LogIndex> {
        self.link.read().link.writes_since
    }

    /// Returns a counter that increases whenever the open connections must not be used for further requests.
    pub(crate) fn generation(&self) -> u64 {
        let chosen = self
            .link
            .read()
            .link
            .chosen()
            .map_or(0, |chosen| chosen.generation);
        chosen + self.peers().map_or(0, |peers| peers.key_epoch())
    }

    pub(crate) fn cluster(&self) -> Option<Uuid> {
        Uuid::from_slice(&self.link.read().link.cluster_id).ok()
    }

    pub(crate) fn explain_outage(&self) -> String {
        if !self.is_listed() {
            return NO_PATH_MESSAGE.to_owned();
        }
        // If another cluster has taken the datacenter's name, only an operator can help. Append that reason to Consul's text.
        match &self.link.read().link.last_refusal {
            Some(reason) if reason.contains(lictor_core::OTHER_CLUSTER_MESSAGE) => {
                format!("{UNREACHABLE_MESSAGE}: {reason}")
            }
            _ => UNREACHABLE_MESSAGE.to_owned(),
        }
    }

    fn is_served_by(&self, remote: &RemotePeer) -> bool {
        remote.identity.datacenter == *self.name && remote.cluster.map(|cluster| cluster.0) == self.cluster()
    }

    fn peers(&self) -> Option<Peers> {
        self.federation.upgrade()?.peers().cloned()
    }
}
