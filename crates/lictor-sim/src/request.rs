//! The requests and replies between simulated clients and servers, and the messages between servers.

use bytes::Bytes;
use lictor_proto::{Command, SessionId};
use lictor_state::Outcome;

/// The consistency mode of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadMode {
    Stale,
    Default,
    Consistent,
}

/// The target of a read.
#[derive(Debug, Clone)]
pub(crate) enum Query {
    Key(Bytes),
    Prefix(Bytes),
    /// The ACL policy with this name.
    Policy(Bytes),
}

/// The version of a query result: its keys and their ModifyIndex values.
pub(crate) type ResultVersion = Vec<(Bytes, u64)>;

/// A client request.
#[derive(Debug, Clone)]
pub(crate) enum Request {
    Read(Query, ReadMode),
    /// A blocking query, which returns when its result differs from this version or when it times out.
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
    /// The result of a blocking query, with its version.
    Changed(Vec<Row>, ResultVersion),
    Done(Box<Outcome>),
    Renewed(bool),
    /// The request was rejected and will never take effect.
    Rejected,
    /// The outcome is unknown: the request may have taken effect or may still do so.
    Unknown,
}

/// A message between servers.
#[derive(Debug, Clone)]
pub(crate) enum PeerMessage {
    Raft(Bytes),
    Rpc {
        request_id: u64,
        kind: u16,
        body: Bytes,
    },
    /// Requests the rows of a Raft snapshot.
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
