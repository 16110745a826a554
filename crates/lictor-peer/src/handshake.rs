//! The handshake that starts every peer connection.
//!
//! 1. The dialing side sends an 8-byte preamble: `LICT`, its minimum and maximum protocol version, the
//!    [stream kind](StreamKind) and the [security mode](crate::Security). The accepting side replies with 8
//!    bytes: `LICT`, a status (0 accepted, 1 version mismatch, 2 security mode mismatch, 3 unknown stream
//!    kind), its own minimum and maximum version, and its own security mode.
//! 2. Both sides run the TLS handshake, unless the mode is plaintext.
//! 3. The dialing side sends a framed `PeerHello`, which repeats the preamble. The accepting side responds
//!    with its own hello or a rejection (see `handshake.proto`). Each message is at most [`HELLO_MAX_BYTES`]
//!    long.
//!
//! Every read has a small, known size, so an unauthenticated connection uses constant memory regardless of
//! its input.

use std::net::SocketAddr;
use std::sync::Arc;

use lictor_proto::{LEVEL_MAX, RaftId, v1};
use parking_lot::RwLock;
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use uuid::Uuid;

use crate::config::{ClusterId, Identity, Limits, Remote, Role};
use crate::error::HandshakeError;
use crate::handler::Handler;
use crate::security::{Mode, Security};
use crate::stream::{Stream, tune};
use crate::wire::length_prefix;

const MAGIC: [u8; 4] = *b"LICT";
/// The minimum and maximum protocol version that this build supports.
const VERSIONS: (u8, u8) = (1, 1);
/// Maximum size of the hello message and of its response.
const HELLO_MAX_BYTES: usize = 4096;
/// Maximum length of the name, address, datacenter and version in a hello message.
const TEXT_MAX_BYTES: usize = 512;
/// Maximum length of a rejection reason.
const REFUSAL_MAX_CHARS: usize = 512;
/// Maximum number of resolved addresses to try for one host name.
const ADDRESSES_MAX: usize = 4;

/// The kind of traffic that a connection carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Lane {
    /// Latency-sensitive Raft messages: heartbeats, votes and responses.
    Urgent = 1,
    /// All other Raft messages, such as appends.
    Append = 2,
    /// Multiplexed RPCs to a known peer.
    Rpc = 3,
    /// One bidirectional bulk stream.
    Bulk = 4,
    /// A single RPC. Also allowed if either side has not joined a cluster yet.
    Ask = 5,
    /// A single RPC between servers of any datacenter and cluster.
    Abroad = 6,
}

impl Lane {
    fn from_byte(byte: u8) -> Option<Self> {
        const ALL: [Lane; 6] = [
            Lane::Urgent,
            Lane::Append,
            Lane::Rpc,
            Lane::Bulk,
            Lane::Ask,
            Lane::Abroad,
        ];
        ALL.into_iter().find(|lane| *lane as u8 == byte)
    }
}

/// The state of this server that the handshake needs, whether dialing or accepting.
pub(crate) struct Local {
    pub(crate) identity: Identity,
    pub(crate) cluster: RwLock<Option<ClusterId>>,
    pub(crate) security: Security,
    pub(crate) limits: Limits,
    pub(crate) handler: Arc<dyn Handler>,
}

impl std::fmt::Debug for Local {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LocalPeer")
            .field("identity", &self.identity)
            .finish_non_exhaustive()
    }
}

/// Connects to `address` and runs the handshake. If `expected` is set, rejects a server with any other Raft
/// ID.
pub(crate) async fn dial(
    local: &Local,
    address: &str,
    lane: Lane,
    expected: Option<RaftId>,
) -> Result<(Stream, Remote), HandshakeError> {
    let socket = timeout(local.limits.connect_timeout, connect(address))
        .await
        .map_err(|_| {
            std::io::Error::new(
                std::io::ErrorKind::TimedOut,
                "timeout while establishing the TCP connection",
            )
        })??;
    tune(&socket)?;
    timeout(
        local.limits.handshake_timeout,
        introduce(local, socket, lane, expected),
    )
    .await
    .map_err(|_| HandshakeError::Timeout)?
}

async fn connect(address: &str) -> std::io::Result<TcpStream> {
    let mut last = None;
    for resolved in tokio::net::lookup_host(address).await?.take(ADDRESSES_MAX) {
        match TcpStream::connect(resolved).await {
            Ok(socket) => return Ok(socket),
            Err(error) => last = Some(error),
        }
    }
    Err(last.unwrap_or_else(|| {
        std::io::Error::new(
            std::io::ErrorKind::NotFound,
            "the host name did not resolve to any address",
        )
    }))
}

async fn introduce(
    local: &Local,
    mut socket: TcpStream,
    lane: Lane,
    expected: Option<RaftId>,
) -> Result<(Stream, Remote), HandshakeError> {
    let peer = socket.peer_addr()?;
    let mode = local.security.mode();
    let preamble = [VERSIONS.0, VERSIONS.1, lane as u8, mode as u8];
    socket.write_all(&[MAGIC, preamble].concat()).await?;
    let mut answer = [0; 8];
    socket.read_exact(&mut answer).await.map_err(no_peer)?;
    let [magic @ .., status, low, high, their_mode] = answer;
    if magic != MAGIC {
        return Err(HandshakeError::NotAPeer);
    }
    let complaint = match status {
        0 => None,
        1 => Some(version_differs((low, high))),
        2 => Some(mode_differs(mode, their_mode)),
        _ => Some("the peer does not support the requested stream kind".to_owned()),
    };
    if let Some(complaint) = complaint {
        return Err(HandshakeError::Refused(complaint));
    }

    let mut stream = local.security.connect(socket).await?;
    let hello = hello_of(local, &preamble).encode_to_vec();
    write_message(&mut stream, &hello).await?;
    // A rejected client certificate surfaces here, because in TLS 1.3 the client finishes its handshake
    // before the server has verified the certificate.
    let answer: v1::PeerAnswer = read_message(&mut stream).await.map_err(|error| match error {
        HandshakeError::Io(error) => local.security.explain(error),
        error => error,
    })?;
    if answer.itself {
        return Err(HandshakeError::Itself);
    }
    if !answer.refused.is_empty() {
        let text: String = answer.refused.chars().filter(|c| !c.is_control()).collect();
        return Err(HandshakeError::Refused(text));
    }
    let remote = answer
        .hello
        .and_then(|hello| remote_of(hello, Role::Server, peer))
        .ok_or(HandshakeError::NotAPeer)?;
    if expected.is_some_and(|expected| expected != remote.identity.raft_id) {
        let text = format!(
            "the address belongs to server {}, which does not have the expected Raft ID",
            remote.identity.name
        );
        return Err(HandshakeError::Refusing(text));
    }
    Ok((stream, remote))
}

/// Runs the accepting side of the handshake. The caller must apply a timeout.
pub(crate) async fn accept(
    local: &Local,
    mut socket: TcpStream,
    from: SocketAddr,
) -> Result<(Stream, Lane, Remote), HandshakeError> {
    tune(&socket)?;
    let mut start = [0; 8];
    socket.read_exact(&mut start).await.map_err(no_peer)?;
    let [magic @ .., low, high, lane, their_mode] = start;
    if magic != MAGIC || low > high {
        return Err(HandshakeError::NotAPeer);
    }
    let mode = local.security.mode();
    let lane = Lane::from_byte(lane);
    let (status, complaint) = if low > VERSIONS.1 || high < VERSIONS.0 {
        (1, Some(version_differs((low, high))))
    } else if their_mode != mode as u8 {
        (2, Some(mode_differs(mode, their_mode)))
    } else if lane.is_none() {
        (3, Some("the peer requested an unknown stream kind".to_owned()))
    } else {
        (0, None)
    };
    let answer = [status, VERSIONS.0, VERSIONS.1, mode as u8];
    socket.write_all(&[MAGIC, answer].concat()).await?;
    let (None, Some(lane)) = (complaint.as_ref(), lane) else {
        return Err(HandshakeError::Refusing(complaint.unwrap_or_default()));
    };

    let (mut stream, role) = local.security.accept(socket).await?;
    let hello: v1::PeerHello = read_message(&mut stream).await?;
    if hello.preamble[..] != start[4..] {
        return Err(HandshakeError::Tls(
            "the handshake preamble was modified in transit".to_owned(),
        ));
    }
    let remote = remote_of(hello, role, from).ok_or(HandshakeError::NotAPeer)?;
    let itself = remote.identity.raft_id == local.identity.raft_id;
    let verdict = if itself {
        Err(HandshakeError::Itself)
    } else {
        judge(local, &remote, lane).map_err(HandshakeError::Refusing)
    };
    let answer = v1::PeerAnswer {
        refused: verdict
            .as_ref()
            .err()
            .map_or_else(String::new, |error| shortened(&error.to_string())),
        itself,
        hello: verdict.is_ok().then(|| hello_of(local, &start[4..])),
    };
    write_message(&mut stream, &answer.encode_to_vec()).await?;
    verdict.map(|()| (stream, lane, remote))
}

/// Checks whether `remote` may open this kind of stream. Both sides log the error, so it refers to servers by
/// node name.
fn judge(local: &Local, remote: &Remote, lane: Lane) -> Result<(), String> {
    let (here, there) = (&local.identity, &remote.identity);
    let is_for_servers = matches!(lane, Lane::Urgent | Lane::Append | Lane::Abroad);
    if remote.role == Role::Agent && is_for_servers {
        return Err(format!(
            "node {} has a client agent certificate, but this connection requires a server certificate",
            there.name
        ));
    }
    if lane == Lane::Abroad {
        // Any authenticated server may connect over the WAN. The handler decides which RPCs another cluster
        // may make.
        return Ok(());
    }
    if here.datacenter != there.datacenter {
        return Err(format!(
            "different datacenters: {} is in {}, but {} is in {}",
            here.name, here.datacenter, there.name, there.datacenter
        ));
    }
    match (*local.cluster.read(), remote.cluster) {
        (Some(ours), Some(theirs)) if ours != theirs => {
            return Err(format!(
                "different clusters: {} belongs to cluster {ours}, but {} belongs to cluster {theirs}",
                here.name, there.name
            ));
        }
        (ours, theirs) if lane != Lane::Ask && (ours.is_none() || theirs.is_none()) => {
            let outside = if ours.is_none() { here } else { there };
            return Err(format!("{} has not joined a cluster yet", outside.name));
        }
        _ => {}
    }
    local.handler.admit(remote).map_err(|text| shortened(&text))
}

fn version_differs((low, high): (u8, u8)) -> String {
    format!(
        "peer protocol version mismatch: this server supports versions {} to {}, the peer supports \
         {low} to {high}",
        VERSIONS.0, VERSIONS.1
    )
}

fn mode_differs(ours: Mode, theirs: u8) -> String {
    let theirs = Mode::from_byte(theirs)
        .map_or_else(|| "an unknown security mode".to_owned(), |mode| mode.to_string());
    format!("security mode mismatch: this server uses {ours}, the peer uses {theirs}")
}

/// Converts a handshake read error. An early EOF means that the remote endpoint does not speak this protocol.
fn no_peer(error: std::io::Error) -> HandshakeError {
    match error.kind() {
        std::io::ErrorKind::UnexpectedEof => HandshakeError::NotAPeer,
        _ => HandshakeError::Io(error),
    }
}

fn shortened(text: &str) -> String {
    text.chars().take(REFUSAL_MAX_CHARS).collect()
}

fn hello_of(local: &Local, preamble: &[u8]) -> v1::PeerHello {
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
        level: LEVEL_MAX,
    }
}

/// Validates a hello message and converts it. Returns `None` if a field is malformed.
fn remote_of(hello: v1::PeerHello, role: Role, socket: SocketAddr) -> Option<Remote> {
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
    let fits = |text: &&String| text.len() <= TEXT_MAX_BYTES && !text.chars().any(char::is_control);
    let sound = identity.raft_id.0 != 0 && !identity.name.is_empty() && texts.iter().all(fits);
    sound.then_some(Remote {
        identity,
        cluster,
        role,
        level: hello.level,
        socket,
    })
}

async fn write_message(stream: &mut Stream, message: &[u8]) -> std::io::Result<()> {
    let framed = [&length_prefix(message.len()), message].concat();
    stream.write_all(&framed).await?;
    stream.flush().await
}

async fn read_message<M: prost::Message + Default>(stream: &mut Stream) -> Result<M, HandshakeError> {
    let length = stream.read_u32_le().await.map_err(no_peer)? as usize;
    if length > HELLO_MAX_BYTES {
        return Err(HandshakeError::NotAPeer);
    }
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes).await.map_err(no_peer)?;
    M::decode(&bytes[..]).map_err(|_| HandshakeError::NotAPeer)
}
