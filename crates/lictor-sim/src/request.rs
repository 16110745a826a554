//! The requests and replies between simulated clients and servers, and the messages between servers.

use std::sync::Arc;

use bytes::Bytes;
use lictor_proto::v1::ServerRow;
use lictor_proto::{Command, SessionId};
use lictor_state::Outcome;

/// The consistency mode of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadMode {
    Stale,
    Default,
    Consistent,
}

/// The key, key prefix or ACL policy that a client reads.
#[derive(Debug, Clone)]
pub(crate) enum Query {
    Key(Bytes),
    Prefix(Bytes),
    /// The ACL policy with this name.
    Policy(Bytes),
}

/// The keys in a query result with their ModifyIndex values. A blocking query compares this list to detect a
/// change.
pub(crate) type ResultVersion = Vec<(Bytes, u64)>;

/// A client request.
#[derive(Debug, Clone)]
pub(crate) enum Request {
    Read(Query, ReadMode),
    /// A blocking query, which returns when its keys or their modify indexes differ from the given ones, or
    /// when it times out.
    Watch(Query, ResultVersion),
    Write(Box<Command>),
    Renew(SessionId),
}

/// A KV row as returned to a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Row {
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
    pub(crate) modify_index: u64,
}

/// The reply to a client request.
#[derive(Debug, Clone)]
pub(crate) enum Reply {
    Rows(Vec<Row>),
    /// The rows that a blocking query returned, and the keys and modify indexes to pass to the next blocking
    /// query.
    Changed(Vec<Row>, ResultVersion),
    Done(Box<Outcome>),
    Renewed(bool),
    /// The request was rejected and will never take effect.
    Rejected,
    /// The outcome is unknown: the request may have taken effect or may still do so.
    Unknown,
}

/// One run of a server's process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ProcessId {
    pub(crate) machine: u64,
    pub(crate) incarnation: u64,
}

/// The sender of a packet, as its handshake would describe it.
#[derive(Debug)]
pub(crate) struct Sender {
    pub(crate) process: ProcessId,
    pub(crate) server: ServerRow,
}

/// The destination of a packet.
#[derive(Debug, Clone)]
pub(crate) enum Route {
    /// The lasting connection to the server with this Raft ID, at this address.
    Stream(u64, String),
    /// A new connection to whichever process has this address.
    OneShot(String),
    /// The connection on which a request from this machine arrived. It is a lasting one if the flag is set.
    Reply(u64, bool),
}

/// A message on the network.
#[derive(Debug, Clone)]
pub(crate) struct Packet {
    pub(crate) sender: Arc<Sender>,
    /// Whether the packet travels on a lasting connection, which the receiver must admit.
    pub(crate) is_stream: bool,
    pub(crate) body: PeerMessage,
}

/// A message between servers.
#[derive(Debug, Clone)]
pub(crate) enum PeerMessage {
    Raft(Bytes),
    /// The transport's sign of life on an idle connection.
    Ping,
    Rpc {
        request_id: u64,
        kind: u16,
        body: Bytes,
    },
    /// A follower's request to download the data of the Raft snapshot that `head` identifies.
    Fetch {
        request_id: u64,
        head: Bytes,
    },
    /// The response to `Rpc` or `Fetch`. `None` means that the request failed without any effect.
    Response {
        request_id: u64,
        response: Option<Bytes>,
    },
}
