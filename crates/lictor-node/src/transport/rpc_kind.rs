//! Identifiers of the RPCs and streams between servers and client agents. The values are part of the wire
//! protocol.
//!
//! A *result* is a response in the envelope of `leader_reply`, which may hold a refusal instead.

/// Forwards a write to the leader. Request: an encoded log entry. Result: `ProposeReply`.
pub(crate) const PROPOSE: u16 = 1;
/// Forwards a write like `PROPOSE`, and also requests the command's effect or the reason why it failed.
pub(crate) const PROPOSE_EXPLAINED: u16 = 50;
/// Forwards a session renewal to the leader. Request: `RenewRequest`. Result: `RenewReply`.
pub(crate) const RENEW_SESSION: u16 = 2;
/// Stream on which a follower fetches a Raft snapshot from the leader. Header: `SnapshotDescriptor`.
pub(crate) const RAFT_SNAPSHOT: u16 = 3;
/// Exchanges addresses and bootstrap status. Request: `DiscoveryRequest`. Response: `DiscoveryReply`.
pub(crate) const HELLO: u16 = 4;
/// Asks a server to accept the ID and initial members of a new cluster. Request: `BootstrapRequest`.
/// Response: `BootstrapReply`.
pub(crate) const BOOTSTRAP_PREPARE: u16 = 5;
/// Asks the leader to add or update a member. Request: `Join`. Result: `JoinReply`.
pub(crate) const JOIN: u16 = 6;
/// Asks the leader to remove a member. Request: `Leave`. The result is empty.
pub(crate) const LEAVE: u16 = 7;
/// Delivers an opaque payload to the receiver's broadcast subscribers. The response is empty.
pub(crate) const BROADCAST: u16 = 8;
/// Forwards an operator request to the leader. Request: `OperatorRequest`. Result: `OperatorReply`.
pub(crate) const OPERATOR: u16 = 9;
/// Stream that sends a snapshot file for the receiver to store ahead of a restore. Header:
/// `SnapshotFileHeader`. Result: `SnapshotFileReply`.
pub(crate) const SNAPSHOT_STAGE: u16 = 10;
/// Stream that sends a snapshot file for the leader to restore. Header and result as for
/// `SNAPSHOT_STAGE`.
pub(crate) const SNAPSHOT_RESTORE: u16 = 11;
/// Stream that fetches a staged snapshot file. Header: `SnapshotFileHeader`.
pub(crate) const SNAPSHOT_FETCH: u16 = 12;
/// Requests a server's state hash. Request: `StateHashRequest`. Response: `StateHashReply`, sent once the
/// server has applied the requested index.
pub(crate) const STATE_HASH: u16 = 70;
/// Notifies a server of a state hash mismatch. Request: `StateHashRequest` with the quorum's hash. The
/// response is empty.
pub(crate) const RESYNC: u16 = 71;
/// Stream that fetches a complete copy of a server's state machine. Header: `StateHashRequest` with the
/// minimum applied index.
pub(crate) const FETCH_STATE: u16 = 72;
/// Heartbeat from a client agent. Request: `AgentHeartbeat`. Response: `AgentHeartbeatReply`.
pub(crate) const AGENT_HEARTBEAT: u16 = 60;
/// Write from a client agent. Any server accepts it and forwards it to the leader. Request: `AgentProposal`.
/// Result: `ProposeReply`.
pub(crate) const AGENT_PROPOSE: u16 = 61;
/// Relays a client agent's heartbeat to the leader. Request: the agent's node name. The result is empty.
pub(crate) const AGENT_ALIVE: u16 = 62;
/// Graceful leave of a client agent. Request: the agent's `NodeRow`. The result is empty.
pub(crate) const AGENT_LEAVE: u16 = 63;
/// Notifies a server that a client agent has left. Request: the agent's `NodeRow`. The response is empty.
pub(crate) const AGENT_LEFT: u16 = 64;
/// Unframed stream that carries a client agent's HTTP/2 connection.
pub(crate) const AGENT_TUNNEL: u16 = 65;
/// Resolves an ACL token for a client agent. Request: the token's secret. Response: `ResolveTokenReply`.
pub(crate) const RESOLVE_TOKEN: u16 = 67;
/// The only RPCs and streams that client agents may use.
pub(crate) const AGENT_KINDS: [u16; 5] = [
    AGENT_HEARTBEAT,
    AGENT_PROPOSE,
    AGENT_LEAVE,
    AGENT_TUNNEL,
    RESOLVE_TOKEN,
];
/// Lists or changes a server's keyring. Request: `KeyringRequest`. Response: `KeyringReply`.
pub(crate) const KEYRING: u16 = 80;
/// Exchanges WAN member lists. It is the only RPC accepted from other datacenters. Request and response:
/// `WanHello`.
pub(crate) const WAN_HELLO: u16 = 81;
/// Requests the security settings of a server and its client agents. Request: `MemberSettingsRequest`. Response:
/// `MemberSettingsReply`.
pub(crate) const MEMBER_SETTINGS: u16 = 82;
/// Reports to the leader which lock queue entries have HTTP requests waiting on the sender. Request:
/// `WaiterReport`. Result: `WaiterReportReply`.
pub(crate) const WAITER_REPORT: u16 = 40;
/// Queries remaining TTLs from the leader. Request: `RemainingTtlRequest`. Result: `RemainingTtlsMessage`.
pub(crate) const REMAINING_TTL: u16 = 90;
