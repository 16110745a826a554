//! A peer that a test controls. It plays a compromised agent, and sends well-formed requests that an agent would not.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use lictor_peer::{
    AdmitError, BulkStream, ClusterId, Config, Handler, Identity, Limits, Peers, RawStream, RemotePeer,
    Security,
};
use lictor_proto::v1::{AgentProposal, ClientAgent, NodeRow};
use lictor_proto::{Command, RaftId};
use lictor_tests::{Server, free_port, join_address};
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::runtime::Runtime;
use uuid::Uuid;

use crate::TIMEOUT;

pub(crate) const PROPOSE: u16 = 1;
pub(crate) const AGENT_HEARTBEAT: u16 = 60;
const AGENT_PROPOSE: u16 = 61;
pub(crate) const AGENT_LEAVE: u16 = 63;
pub(crate) const AGENT_TUNNEL: u16 = 65;
pub(crate) const KEYRING: u16 = 80;
pub(crate) const AGENT_CERTIFICATE: u16 = 86;
const WAN_TUNNEL: u16 = 101;

pub(crate) type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Responds to every RPC with the same bytes.
#[derive(Default)]
pub(crate) struct FixedReply(pub(crate) Bytes);

impl Handler for FixedReply {
    fn admit(&self, _: &RemotePeer) -> Result<(), AdmitError> {
        Ok(())
    }

    fn on_raft_message(&self, _: RaftId, _: Bytes) {}

    fn on_rpc(&self, _: &Arc<RemotePeer>, _: u16, _: Bytes) -> BoxFuture<Bytes> {
        Box::pin(std::future::ready(self.0.clone()))
    }

    fn on_bulk_stream(&self, _: &Arc<RemotePeer>, _: u16, _: Bytes, _: BulkStream) -> BoxFuture<()> {
        Box::pin(async {})
    }

    fn on_connected(&self, _: RaftId) {}

    fn on_unreachable(&self, _: RaftId) {}
}

/// A peer that is controlled by the test.
pub(crate) struct TestPeer {
    pub(crate) peers: Peers,
    /// The Raft ID of the server that this peer is connected to.
    pub(crate) server: RaftId,
    pub(crate) runtime: Runtime,
}

impl TestPeer {
    /// Creates a peer that is not connected to any server.
    pub(crate) fn new(identity: Identity, security: Security, handler: Arc<dyn Handler>) -> Result<Self> {
        let config = Config {
            identity,
            cluster: None,
            security,
            limits: Limits {
                ping_timeout: TIMEOUT,
                ..Limits::default()
            },
        };
        Ok(Self {
            peers: Peers::new(config, handler),
            server: RaftId(0),
            runtime: tokio::runtime::Builder::new_multi_thread()
                .worker_threads(1)
                .enable_all()
                .build()?,
        })
    }

    /// Accepts connections at `address`, as a server of `cluster`.
    pub(crate) fn serve(&self, cluster: ClusterId, address: &str) -> Result<()> {
        self.peers.set_cluster(cluster);
        self.runtime.block_on(async {
            self.peers.serve(tokio::net::TcpListener::bind(address).await?);
            Ok(())
        })
    }

    pub(crate) fn connect(server: &Server, name: &str, security: Security) -> Result<Self> {
        Self::connect_as(server, identity(name)?, security)
    }

    pub(crate) fn connect_as(server: &Server, identity: Identity, security: Security) -> Result<Self> {
        let (mut peer, address) = (
            Self::new(identity, security, Arc::<FixedReply>::default())?,
            join_address(server.node_config()),
        );
        let peers = &peer.peers;
        peer.server = peer.runtime.block_on(async {
            let probe = peers.call_address(&address, AGENT_HEARTBEAT, Bytes::new(), Instant::now() + TIMEOUT);
            let (remote, _) = probe.await?;
            peers.set_cluster(remote.cluster.context("the server has no cluster")?);
            peers.set_rpc_only_address(remote.identity.raft_id, &address);
            Ok::<_, anyhow::Error>(remote.identity.raft_id)
        })?;
        Ok(peer)
    }

    /// Sends an RPC without a certificate, as an agent does to request one.
    pub(crate) fn call_as_enrollee(
        &self,
        server: &Server,
        kind: u16,
        body: impl Into<Bytes>,
    ) -> Result<Bytes> {
        let address = join_address(server.node_config());
        let call = self
            .peers
            .call_as_enrollee(&address, kind, body.into(), Instant::now() + TIMEOUT);
        Ok(self.runtime.block_on(call)?)
    }

    /// Sends an HTTP request through a new tunnel, and returns the status of its response.
    pub(crate) fn forward(&self, method: &str, path: &str, body: &str) -> Result<u16> {
        let tunnel = self
            .open(AGENT_TUNNEL)?
            .context("the server refused the tunnel")?;
        Ok(self.exchange(tunnel, method, path, &[], body)?.0)
    }

    /// Sends an HTTP request as a server of another datacenter, and returns the status and the body of its response.
    pub(crate) fn forward_from_datacenter(
        &self,
        server: &Server,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> Result<(u16, String)> {
        let address = lictor_tests::wan_address(server.node_config());
        let (_, stream) = self
            .runtime
            .block_on(self.peers.open_wan_stream(&address, WAN_TUNNEL))?;
        self.exchange(stream.into_raw(), method, path, headers, body)
    }

    fn exchange(
        &self,
        tunnel: RawStream,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> Result<(u16, String)> {
        let request = http::Request::builder()
            .method(method)
            .uri(format!("http://server{path}"));
        let request = (headers
            .iter()
            .fold(request, |request, (name, value)| request.header(*name, *value)))
        .body(())?;
        let exchange = async {
            let (client, connection) = h2::client::handshake(tunnel).await?;
            tokio::spawn(connection);
            let (response, mut upload) = client.ready().await?.send_request(request, false)?;
            // The server may already have responded, and closed the stream.
            let _ = upload.send_data(body.to_owned().into(), true);
            let (head, mut body) = response.await?.into_parts();
            let first_chunk = body.data().await.and_then(Result::ok).unwrap_or_default();
            Ok((
                head.status.as_u16(),
                String::from_utf8_lossy(&first_chunk).into_owned(),
            ))
        };
        self.runtime
            .block_on(async { tokio::time::timeout(TIMEOUT, exchange).await? })
    }

    pub(crate) fn call(&self, kind: u16, body: impl Into<Bytes>) -> Result<Bytes> {
        let call = self
            .peers
            .call(self.server, kind, body.into(), Instant::now() + TIMEOUT);
        Ok(self.runtime.block_on(call)?)
    }

    /// Opens a stream, and returns it if the server sends data on it.
    pub(crate) fn open(&self, kind: u16) -> Result<Option<RawStream>> {
        self.runtime.block_on(async {
            let mut stream = self
                .peers
                .open_bulk_stream(self.server, kind, &[])
                .await?
                .into_raw();
            let has_data = tokio::time::timeout(TIMEOUT, stream.wait_for_data())
                .await?
                .is_ok();
            Ok(has_data.then_some(stream))
        })
    }

    /// Opens a tunnel to the HTTP API, and sends the HTTP/2 preface with empty settings.
    pub(crate) fn open_tunnel(&self) -> Result<RawStream> {
        let mut tunnel = self
            .open(AGENT_TUNNEL)?
            .context("the server refused the tunnel")?;
        let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
        self.runtime.block_on(tunnel.write_all(preface))?;
        ensure!(self.is_open(&mut tunnel)?);
        Ok(tunnel)
    }

    /// Returns whether the server acknowledges an HTTP/2 ping on `tunnel`.
    pub(crate) fn is_open(&self, tunnel: &mut RawStream) -> Result<bool> {
        let ping = async {
            tunnel.write_all(b"\0\0\x08\x06\0\0\0\0\0is-open?").await?;
            tunnel.flush().await?;
            let mut received = Vec::new();
            while !received.ends_with(b"is-open?") {
                received.push(tunnel.read_u8().await?);
            }
            Ok::<_, std::io::Error>(())
        };
        self.runtime
            .block_on(async { Ok(tokio::time::timeout(TIMEOUT, ping).await?.is_ok()) })
    }

    pub(crate) fn own_node(&self) -> NodeRow {
        NodeRow {
            node: self.peers.identity().name.clone(),
            id: self.peers.identity().node_id.to_string(),
            client: Some(ClientAgent::default()),
            ..NodeRow::default()
        }
    }

    pub(crate) fn propose_as_agent(&self, command: Command) -> Result<Bytes> {
        self.propose_with_token("", command)
    }

    pub(crate) fn propose_with_token(&self, token: &str, command: Command) -> Result<Bytes> {
        let proposal = AgentProposal {
            token: token.to_owned(),
            entry: command.to_entry_bytes().into(),
            ..AgentProposal::default()
        };
        self.call(AGENT_PROPOSE, proposal.encode_to_vec())
    }
}

/// Returns an identity with this name and random IDs.
pub(crate) fn identity(name: &str) -> Result<Identity> {
    Ok(Identity {
        node_id: Uuid::new_v4(),
        raft_id: RaftId(Uuid::new_v4().as_u64_pair().1),
        name: name.to_owned(),
        address: format!("127.0.0.1:{}", free_port()?),
        datacenter: "dc1".to_owned(),
        version: "test".to_owned(),
    })
}
