//! The handshake that starts every peer connection.
//!
//! 1. The dialing side sends an 8-byte preamble: `LCTR`, its minimum and maximum protocol version, the
//!    [stream kind](StreamKind) and the [security mode](crate::Security). The accepting side replies with 8
//!    bytes: `LCTR`, a status (0 accepted, 1 version mismatch, 2 security mode mismatch, 3 unknown stream
//!    kind), its own minimum and maximum version, and the security mode that it prefers. The dialing side may
//!    then start over in a stronger mode.
//! 2. Both sides run the TLS handshake, unless the mode is plaintext.
//! 3. The dialing side sends a framed `PeerHello`, which repeats the preamble. The accepting side responds
//!    with its own hello or a rejection (see `handshake.proto`). Each message is at most [`HELLO_MAX_BYTES`]
//!    long.
//!
//! Every read has a small, known size, so an unauthenticated connection uses constant memory regardless of
//! its input.

use std::net::SocketAddr;
use std::sync::Arc;

use lictor_net::Keepalive;
use lictor_proto::{CLUSTER_VERSION_MAX, RaftId, v1};
use parking_lot::RwLock;
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::timeout;
use uuid::Uuid;

use crate::authentication::{Authenticated, Authentication};
use crate::config::{ClusterId, Identity, Limits, RemotePeer, Role};
use crate::error::HandshakeError;
use crate::handler::Handler;
use crate::security::{Security, SecurityMode};
use crate::tcp_tls_stream::Stream;
use crate::wire::length_prefix;

const MAGIC: [u8; 4] = *b"LCTR";
/// The minimum and maximum protocol version that this build supports.
const VERSIONS: (u8, u8) = (1, 1);
/// Maximum size of the hello message and of its response.
const HELLO_MAX_BYTES: usize = 4096;
/// Maximum length of the name, address, datacenter and version in a hello message.
pub const IDENTITY_TEXT_MAX_BYTES: usize = 512;
/// Maximum length of a rejection reason.
const REJECTION_MAX_CHARS: usize = 512;

/// The kind of traffic that a connection carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum StreamKind {
    /// Latency-sensitive Raft messages: heartbeats, votes and responses.
    Urgent = 1,
    /// All other Raft messages, such as appends.
    Append = 2,
    /// Multiplexed RPCs to a known peer.
    Rpc = 3,
    /// One bidirectional bulk stream.
    Bulk = 4,
    /// A connection that carries a single RPC. Unlike other streams within a cluster, it is allowed before
    /// either side has joined.
    OneShotRpc = 5,
    /// A single RPC from a client agent that has no certificate yet, and requests one (`auto_encrypt`).
    Enrollment = 7,
    /// Multiplexed RPCs to a server of another datacenter.
    WanRpc = 8,
    /// One bidirectional bulk stream to a server of another datacenter.
    WanBulk = 9,
}

/// The port on which a connection has arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Port {
    /// `ports.server` or `ports.serf_lan`, which accept all kinds of streams.
    Lan,
    /// `ports.serf_wan`, which accepts only the servers of other datacenters.
    Wan,
}

impl StreamKind {
    fn from_byte(byte: u8) -> Option<Self> {
        const ALL: [StreamKind; 8] = [
            StreamKind::Urgent,
            StreamKind::Append,
            StreamKind::Rpc,
            StreamKind::Bulk,
            StreamKind::OneShotRpc,
            StreamKind::Enrollment,
            StreamKind::WanRpc,
            StreamKind::WanBulk,
        ];
        ALL.into_iter().find(|stream_kind| *stream_kind as u8 == byte)
    }

    /// Returns whether the stream connects servers of different datacenters.
    pub(crate) fn is_wan(self) -> bool {
        matches!(self, Self::WanRpc | Self::WanBulk)
    }
}

/// The state of this server that the handshake needs, whether dialing or accepting.
pub(crate) struct LocalPeer {
    pub(crate) identity: Identity,
    pub(crate) process_id: u64,
    pub(crate) cluster: RwLock<Option<ClusterId>>,
    pub(crate) security: Security,
    pub(crate) limits: Limits,
    pub(crate) handler: Arc<dyn Handler>,
}

impl std::fmt::Debug for LocalPeer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LocalPeer")
            .field("identity", &self.identity)
            .finish_non_exhaustive()
    }
}

/// Connects to `address` and runs the handshake. If `expected` is set, rejects a server with any other Raft
/// ID.
pub(crate) async fn dial(
    local: &LocalPeer,
    address: &str,
    stream_kind: StreamKind,
    expected: Option<RaftId>,
) -> Result<(Stream, RemotePeer), HandshakeError> {
    dial_with_progress(local, address, stream_kind, expected, &Notify::new()).await
}

/// Like [`dial`], but notifies `responded` when the server's first bytes arrive.
pub(crate) async fn dial_with_progress(
    local: &LocalPeer,
    address: &str,
    stream_kind: StreamKind,
    expected: Option<RaftId>,
    responded: &Notify,
) -> Result<(Stream, RemotePeer), HandshakeError> {
    let mut mode = local.security.outgoing_mode();
    // The loop ends, because each mode is stronger than the one before.
    loop {
        match dial_in_mode(local, address, stream_kind, mode, expected, responded).await {
            Err(HandshakeError::StrongerMode(stronger)) => mode = stronger,
            result => return result,
        }
    }
}

async fn dial_in_mode(
    local: &LocalPeer,
    address: &str,
    stream_kind: StreamKind,
    mode: SecurityMode,
    expected: Option<RaftId>,
    responded: &Notify,
) -> Result<(Stream, RemotePeer), HandshakeError> {
    let socket = timeout(
        local.limits.connect_timeout,
        lictor_net::connect(address, Keepalive::PEER),
    )
    .await
    .map_err(|_| {
        std::io::Error::new(
            std::io::ErrorKind::TimedOut,
            "timeout while establishing the TCP connection",
        )
    })??;
    timeout(
        local.limits.handshake_timeout,
        client_handshake(local, socket, stream_kind, mode, expected, responded),
    )
    .await
    .map_err(|_| HandshakeError::Timeout)?
}

/// Sends the preamble, and checks the server's response.
async fn negotiate(
    local: &LocalPeer,
    socket: &mut TcpStream,
    preamble: [u8; 4],
    (stream_kind, mode): (StreamKind, SecurityMode),
    responded: &Notify,
) -> Result<(), HandshakeError> {
    socket.write_all(&[MAGIC, preamble].concat()).await?;
    let mut response = [0; 8];
    socket.read_exact(&mut response).await.map_err(map_read_error)?;
    responded.notify_one();
    let [magic @ .., status, low, high, peer_mode] = response;
    if magic != MAGIC {
        return Err(HandshakeError::UnknownProtocol);
    }
    let preferred = SecurityMode::from_byte(peer_mode);
    let rejection = match (status, local.security.stronger_mode(mode, status == 0, preferred)) {
        (0 | 2, Some(stronger)) => return Err(HandshakeError::StrongerMode(stronger)),
        (0, None) => return Ok(()),
        (1, _) => version_mismatch((low, high)),
        (2, None) => mode_mismatch(mode, peer_mode),
        _ if stream_kind.is_wan() => {
            "the server runs a release without federation; upgrade all servers of its datacenter".to_owned()
        }
        _ => "the peer does not support the requested stream kind".to_owned(),
    };
    Err(HandshakeError::RejectedByPeer(rejection))
}

async fn client_handshake(
    local: &LocalPeer,
    mut socket: TcpStream,
    stream_kind: StreamKind,
    mode: SecurityMode,
    expected: Option<RaftId>,
    responded: &Notify,
) -> Result<(Stream, RemotePeer), HandshakeError> {
    let peer = socket.peer_addr()?;
    let preamble = [VERSIONS.0, VERSIONS.1, stream_kind as u8, mode as u8];
    negotiate(local, &mut socket, preamble, (stream_kind, mode), responded).await?;

    let authentication = Authentication::new(&local.security, mode, stream_kind);
    let mut stream = authentication.connect(socket).await?;
    let hello = build_hello(local, &preamble, authentication.key_proof(&stream)).encode_to_vec();
    write_message(&mut stream, &hello).await?;
    // If the server rejected the client's credential, this read returns the error, because in TLS 1.3 the
    // client finishes its handshake before the server has verified the credential.
    let response: v1::PeerHelloReply = read_message(&mut stream).await.map_err(|error| match error {
        HandshakeError::Io(error) => authentication.describe_tls_error(error),
        error => error,
    })?;
    if response.is_self_connection {
        return Err(HandshakeError::SelfConnection);
    }
    if !response.refusal_reason.is_empty() {
        let text: String = response
            .refusal_reason
            .chars()
            .filter(|c| !c.is_control())
            .collect();
        return Err(HandshakeError::RejectedByPeer(text));
    }
    let hello = response.hello.ok_or(HandshakeError::UnknownProtocol)?;
    let server = authentication.authenticate_server(&mut stream, &hello);
    let remote = parse_hello(hello, server.map_err(HandshakeError::Tls)?, peer);
    let remote = remote.ok_or(HandshakeError::UnknownProtocol)?;
    if expected.is_some_and(|expected| expected != remote.identity.raft_id) {
        let text = format!(
            "connected to the wrong peer: the address belongs to server {}, which does not have the \
             expected Raft ID",
            remote.identity.name
        );
        return Err(HandshakeError::RejectedLocally(text));
    }
    if stream_kind.is_wan() {
        authorize_foreign(local, &remote)?;
    }
    admit_process(local, &remote, stream_kind).map_err(HandshakeError::RejectedLocally)?;
    Ok((stream, remote))
}

/// Runs the accepting side of the handshake. The caller must apply a timeout.
pub(crate) async fn accept(
    local: &LocalPeer,
    mut socket: TcpStream,
    from: SocketAddr,
    port: Port,
) -> Result<(Stream, StreamKind, RemotePeer), HandshakeError> {
    lictor_net::configure(&socket, Keepalive::PEER)?;
    let mut preamble = [0; 8];
    socket.read_exact(&mut preamble).await.map_err(map_read_error)?;
    let [magic @ .., low, high, stream_kind, peer_mode] = preamble;
    if magic != MAGIC || low > high {
        return Err(HandshakeError::UnknownProtocol);
    }
    let preferred = local.security.preferred_mode();
    let mode = SecurityMode::from_byte(peer_mode).filter(|mode| local.security.accepts(*mode));
    let stream_kind = StreamKind::from_byte(stream_kind);
    let (status, rejection) = if low > VERSIONS.1 || high < VERSIONS.0 {
        (1, Some(version_mismatch((low, high))))
    } else if mode.is_none() {
        (2, Some(mode_mismatch(preferred, peer_mode)))
    } else if stream_kind.is_none() {
        (3, Some("the peer requested an unknown stream kind".to_owned()))
    } else {
        (0, None)
    };
    let response = [status, VERSIONS.0, VERSIONS.1, preferred as u8];
    socket.write_all(&[MAGIC, response].concat()).await?;
    let (None, Some(stream_kind), Some(mode)) = (rejection.as_ref(), stream_kind, mode) else {
        return Err(HandshakeError::RejectedLocally(rejection.unwrap_or_default()));
    };

    let authentication = Authentication::new(&local.security, mode, stream_kind);
    let mut stream = authentication.accept(socket).await?;
    let hello: v1::PeerHello = read_message(&mut stream).await?;
    if hello.preamble[..] != preamble[4..] {
        return Err(HandshakeError::Tls(
            "the handshake preamble was modified in transit".to_owned(),
        ));
    }
    let verdict = match authentication.authenticate_client(&mut stream, &hello) {
        Ok(client) => {
            let remote = parse_hello(hello, client, from).ok_or(HandshakeError::UnknownProtocol)?;
            if remote.process_id == local.process_id {
                Err(HandshakeError::SelfConnection)
            } else if stream_kind.is_wan() {
                authorize_foreign(local, &remote).map(|()| remote)
            } else {
                let authorized = authorize(local, &remote, stream_kind, port);
                authorized
                    .map(|()| remote)
                    .map_err(HandshakeError::RejectedLocally)
            }
        }
        Err(reason) => Err(HandshakeError::RejectedLocally(reason)),
    };
    let response = v1::PeerHelloReply {
        refusal_reason: verdict
            .as_ref()
            .err()
            .map_or_else(String::new, |error| truncate_reason(&error.to_string())),
        is_self_connection: matches!(verdict, Err(HandshakeError::SelfConnection)),
        hello: verdict
            .is_ok()
            .then(|| build_hello(local, &preamble[4..], authentication.key_proof(&stream))),
    };
    write_message(&mut stream, &response.encode_to_vec()).await?;
    verdict.map(|remote| (stream, stream_kind, remote))
}

/// Checks the server at the other end of a stream between datacenters, whichever side has dialed.
fn authorize_foreign(local: &LocalPeer, remote: &RemotePeer) -> Result<(), HandshakeError> {
    let (ours, theirs) = (*local.cluster.read(), remote.cluster);
    let reason = if ours.is_none() || theirs.is_none() {
        let unjoined = if ours.is_none() {
            &local.identity
        } else {
            &remote.identity
        };
        format!(
            "{}.{} has not joined a cluster yet",
            unjoined.name, unjoined.datacenter
        )
    } else if local.identity.datacenter != remote.identity.datacenter {
        let admitted = local.handler.admit(remote);
        return admitted
            .map_err(|error| HandshakeError::RejectedLocally(truncate_reason(&error.to_string())));
    } else if ours == theirs {
        // The peer belongs to this server's own cluster. That is no misconfiguration, because `retry_join_wan` often lists the
        // servers of all datacenters.
        return Err(HandshakeError::SelfConnection);
    } else {
        format!(
            "{} and {} belong to different clusters that are both named datacenter {}; give one of them another name",
            local.identity.name, remote.identity.name, local.identity.datacenter
        )
    };
    Err(HandshakeError::RejectedLocally(reason))
}

/// Checks whether `remote` may open this kind of stream within a datacenter. The error names both servers explicitly, because it
/// is logged on both sides of the connection.
fn authorize(
    local: &LocalPeer,
    remote: &RemotePeer,
    stream_kind: StreamKind,
    port: Port,
) -> Result<(), String> {
    let (local_identity, remote_identity) = (&local.identity, &remote.identity);
    let requires_server_role = matches!(stream_kind, StreamKind::Urgent | StreamKind::Append);
    if remote.role != Role::Server && requires_server_role {
        return Err(format!(
            "node {} has a client agent certificate or no valid one, but this connection requires a server \
             certificate",
            remote_identity.name
        ));
    }
    if local_identity.datacenter != remote_identity.datacenter {
        return Err(format!(
            "different datacenters: {} is in {}, but {} is part of wrong datacenter '{}'; to federate them, use \
             retry_join_wan or `lictor join -wan`",
            local_identity.name, local_identity.datacenter, remote_identity.name, remote_identity.datacenter
        ));
    }
    if port == Port::Wan {
        return Err(
            "this port (ports.serf_wan) accepts only servers of other datacenters; use ports.serf_lan"
                .to_owned(),
        );
    }
    let is_one_shot = matches!(stream_kind, StreamKind::OneShotRpc | StreamKind::Enrollment);
    match (*local.cluster.read(), remote.cluster) {
        (Some(ours), Some(theirs)) if ours != theirs => {
            return Err(format!(
                "different clusters: {} belongs to cluster {ours}, but {} belongs to cluster {theirs}; if they should \
                 be in one cluster, stop the one that is to join, and move its data directory aside",
                local_identity.name, remote_identity.name
            ));
        }
        (ours, theirs) if !is_one_shot && (ours.is_none() || theirs.is_none()) => {
            let unjoined = if ours.is_none() {
                local_identity
            } else {
                remote_identity
            };
            return Err(format!("{} has not joined a cluster yet", unjoined.name));
        }
        _ => {}
    }
    let admitted = local.handler.admit(remote);
    admitted.map_err(|error| truncate_reason(&error.to_string()))?;
    admit_process(local, remote, stream_kind)
}

/// Passes a connection in either direction to [`Handler::admit_process`], unless it carries a single RPC or leads to
/// another datacenter.
fn admit_process(local: &LocalPeer, remote: &RemotePeer, stream_kind: StreamKind) -> Result<(), String> {
    let carries_raft = match stream_kind {
        StreamKind::OneShotRpc | StreamKind::Enrollment | StreamKind::WanRpc | StreamKind::WanBulk => {
            return Ok(());
        }
        StreamKind::Urgent | StreamKind::Append => true,
        StreamKind::Rpc | StreamKind::Bulk => false,
    };
    let admitted = local.handler.admit_process(remote, carries_raft);
    admitted.map_err(|error| truncate_reason(&error.to_string()))
}

fn version_mismatch((low, high): (u8, u8)) -> String {
    format!(
        "peer protocol version mismatch: this server supports versions {} to {}, the peer supports \
         {low} to {high}; upgrade the agent with the lower version",
        VERSIONS.0, VERSIONS.1
    )
}

fn mode_mismatch(ours: SecurityMode, theirs: u8) -> String {
    let theirs = SecurityMode::from_byte(theirs)
        .map_or_else(|| "an unknown security mode".to_owned(), |mode| mode.to_string());
    format!("security mode mismatch: this server uses {ours}, the peer uses {theirs}")
}

/// Converts a handshake read error. An early EOF means that the remote endpoint does not speak this protocol.
fn map_read_error(error: std::io::Error) -> HandshakeError {
    match error.kind() {
        std::io::ErrorKind::UnexpectedEof => HandshakeError::UnknownProtocol,
        _ => HandshakeError::Io(error),
    }
}

fn truncate_reason(text: &str) -> String {
    text.chars().take(REJECTION_MAX_CHARS).collect()
}

fn build_hello(local: &LocalPeer, preamble: &[u8], key_proof: Vec<u8>) -> v1::PeerHello {
    let Identity {
        node_id,
        raft_id,
        name,
        address,
        datacenter,
        version,
    } = local.identity.clone();
    let cluster = *local.cluster.read();
    v1::PeerHello {
        cluster_id: cluster
            .map_or_else(Vec::new, |id| id.0.as_bytes().to_vec())
            .into(),
        node_id: node_id.as_bytes().to_vec().into(),
        raft_id: raft_id.0,
        name,
        address,
        datacenter,
        version,
        preamble: preamble.to_vec().into(),
        max_cluster_version: CLUSTER_VERSION_MAX,
        key_proof: key_proof.into(),
        process_id: local.process_id,
    }
}

/// Validates a hello message and converts it. Returns `None` if a field is malformed.
fn parse_hello(hello: v1::PeerHello, peer: Authenticated, socket: SocketAddr) -> Option<RemotePeer> {
    let cluster = match &hello.cluster_id[..] {
        [] => None,
        id => Some(ClusterId(Uuid::from_slice(id).ok()?)),
    };
    let identity = Identity {
        node_id: Uuid::from_slice(&hello.node_id).ok()?,
        raft_id: RaftId(hello.raft_id),
        name: hello.name,
        address: hello.address,
        datacenter: hello.datacenter,
        version: hello.version,
    };
    let texts = [
        &identity.name,
        &identity.address,
        &identity.datacenter,
        &identity.version,
    ];
    let is_valid_text =
        |text: &&String| text.len() <= IDENTITY_TEXT_MAX_BYTES && !text.chars().any(char::is_control);
    let is_valid = identity.raft_id.0 != 0 && !identity.name.is_empty() && texts.iter().all(is_valid_text);
    is_valid.then_some(RemotePeer {
        identity,
        process_id: hello.process_id,
        cluster,
        role: peer.role,
        has_cluster_key: peer.has_cluster_key,
        has_certificate: peer.has_certificate,
        max_cluster_version: hello.max_cluster_version,
        socket,
    })
}

async fn write_message(stream: &mut Stream, message: &[u8]) -> std::io::Result<()> {
    let framed = [&length_prefix(message.len()), message].concat();
    stream.write_all(&framed).await?;
    stream.flush().await
}

async fn read_message<M: prost::Message + Default>(stream: &mut Stream) -> Result<M, HandshakeError> {
    let length = stream.read_u32_le().await.map_err(map_read_error)? as usize;
    if length > HELLO_MAX_BYTES {
        return Err(HandshakeError::UnknownProtocol);
    }
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes).await.map_err(map_read_error)?;
    M::decode(&bytes[..]).map_err(|_| HandshakeError::UnknownProtocol)
}
