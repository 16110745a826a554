//! [`Service`], through which the transport passes requests to the API.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use hyper::body::{Body, Incoming};
use hyper::{Request, Response, StatusCode, Uri};

/// Handles the requests of all connections. The methods run on the worker threads, and must not block.
pub trait Service: Send + Sync + 'static {
    /// The body of a response.
    type Body: Body<Data = Bytes, Error = io::Error> + Send + Unpin + 'static;
    /// The future of a response. It can also be created from a complete one.
    type Future: Future<Output = Response<Self::Body>> + From<Response<Self::Body>> + Send + Unpin + 'static;

    /// Starts to handle a request.
    fn call(self: &Arc<Self>, request: Request<Incoming>, caller: &Caller) -> Self::Future;

    /// Returns whether HTTP/1 requests other than GET need a [`RequestProgress`](crate::RequestProgress) extension.
    fn needs_progress(&self) -> bool;

    /// Returns whether a request may wait for a long time. A half-close by its client then counts as a disconnect.
    fn may_block(uri: &Uri) -> bool;

    /// Returns whether other threads wake `future`. Such wake-ups are batched.
    fn is_woken_remotely(future: &Self::Future) -> bool;

    /// Returns whether the body of `response` lasts until the client disconnects.
    fn is_open_ended(response: &Response<Self::Body>) -> bool;

    /// Returns the bytes that `response` keeps in memory until its client reads them.
    fn buffered_bytes(response: &Response<Self::Body>) -> u64;

    /// Builds a plain-text response for a request that the transport rejects.
    fn rejection(status: StatusCode, text: String) -> Response<Self::Body>;
}

/// The origin of a request.
#[derive(Debug, Clone, Hash)]
pub enum Caller {
    /// A TCP client with this IP address.
    Tcp(IpAddr),
    /// A client on a Unix socket.
    Unix,
    /// Another agent that forwards the request. It has already applied its own HTTP configuration.
    Agent {
        /// The node name of the agent that the API client has contacted. For an agent of another datacenter, it is
        /// `NODE.DATACENTER`.
        node: Arc<str>,
        /// Whether the agent may learn or change the cluster keys.
        may_exchange_keys: bool,
        /// The kind of process that has sent the request. A server that lags forwards requests like a client agent.
        peer: lictor_node::TunnelPeer,
        /// Set if the request started in another datacenter, even if a lagging server of this datacenter has forwarded it since.
        foreign: Option<Arc<ForeignOrigin>>,
    },
}

/// The other datacenter from which a request comes.
#[derive(Debug, Hash)]
pub struct ForeignOrigin {
    /// The datacenter's name, from the peer handshake.
    pub datacenter: Arc<str>,
    /// The IP address of the remote server. `None` if a server of this datacenter has forwarded the request since.
    pub address: Option<IpAddr>,
}

impl Caller {
    /// Returns whether another agent has forwarded the request.
    pub fn is_agent(&self) -> bool {
        matches!(self, Self::Agent { .. })
    }

    /// Returns whether another agent of this datacenter has forwarded the request. That agent has applied its own
    /// restrictions on HTTP clients, such as blocked endpoints, so this server does not apply them again.
    pub fn is_member(&self) -> bool {
        self.peer()
            .is_some_and(|peer| peer != lictor_node::TunnelPeer::ForeignServer)
    }

    /// Returns the other datacenter from which the request comes, if any.
    pub fn foreign(&self) -> Option<&ForeignOrigin> {
        match self {
            Self::Agent { foreign, .. } => foreign.as_deref(),
            Self::Tcp(_) | Self::Unix => None,
        }
    }

    /// Returns the kind of process that has forwarded the request, if any.
    pub fn peer(&self) -> Option<lictor_node::TunnelPeer> {
        match self {
            Self::Agent { peer, .. } => Some(*peer),
            Self::Tcp(_) | Self::Unix => None,
        }
    }

    /// Returns the node name of the client agent that forwarded the request, if any.
    pub fn agent(&self) -> Option<&str> {
        match self {
            Self::Agent { node, .. } => Some(node),
            Self::Tcp(_) | Self::Unix => None,
        }
    }
}

impl std::fmt::Display for Caller {
    /// Formats the IP address, `unix`, or `agent:NODE`.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Tcp(address) => address.fmt(f),
            Self::Unix => f.write_str("unix"),
            Self::Agent { node, .. } => write!(f, "agent:{node}"),
        }
    }
}
