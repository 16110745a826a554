//! Identifiers of the RPCs and streams between servers and client agents. The values are part of the wire
//! protocol.
//!
//! A *result* is a response in the envelope of `leader_reply`, which may hold a refusal instead.
//!
//! Each identifier needs a row in [`ALLOWED_CALLERS`]. Without one, it is refused.

use lictor_peer::Role;

/// Forwards a write to the leader. Request: an encoded log entry. Result: `ProposeReply`.
pub(crate) const PROPOSE: u16 = 1;
/// Forwards a write like `PROPOSE`, and also requests the command's effect or the reason why it failed.
pub(crate) const PROPOSE_EXPLAINED: u16 = 50;
/// Forwards a write whose retries the leader deduplicates, from cluster version 2 on. Request: `ProposeRequest`. Result:
/// `ProposeReply`.
pub(crate) const PROPOSE_ONCE: u16 = 51;
/// Asks a server whether it has applied a write that is too old for the leader to remember, from cluster version 2 on. Request:
/// `RecallRequest`. Result: `ProposeReply`, without an outcome if no entry up to its applied index has the write.
pub(crate) const RECALL_WRITE: u16 = 52;
/// Forwards a session renewal to the leader. Request: `RenewRequest`. Result: `RenewReply`.
pub(crate) const RENEW_SESSION: u16 = 2;
/// Stream on which a follower fetches a Raft snapshot from the leader. Header: `SnapshotDescriptor`.
pub(crate) const RAFT_SNAPSHOT: u16 = 3;
/// Exchanges addresses and bootstrap records. Request and response: `Hello`.
pub(crate) const HELLO: u16 = 4;
/// The leader's periodic probe of a member. Request: `ProbeRequest`. Response: `ProbeReply`.
pub(crate) const PROBE: u16 = 13;
/// Asks the leader to add or update a member. Request: `Join`. Result: `JoinReply`.
pub(crate) const JOIN: u16 = 6;
/// Asks the leader to remove a member. Request: `Removal`. The result is empty.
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
pub(crate) const STATE_MISMATCH: u16 = 71;
/// Requests a value whose replica on the sender's disk is corrupt. Request: `ValueRequest`. Response: `ValueReply`.
pub(crate) const FETCH_VALUE: u16 = 73;
/// Requests the condition of a server's stored values. The request is empty. Response: `ValueHealth`.
pub(crate) const VALUE_HEALTH: u16 = 74;
/// Passes on a snapshot agent's report. Request: a Unix time in milliseconds, big-endian. The response is empty.
pub(crate) const BACKUP_PROGRESS: u16 = 75;
/// Heartbeat from a client agent. Request: `AgentHeartbeat`. Response: `AgentHeartbeatReply`.
pub(crate) const AGENT_HEARTBEAT: u16 = 60;
/// Write from a client agent. Any server accepts it and forwards it to the leader. Request: `AgentProposal`.
/// Result: `ProposeReply`.
pub(crate) const AGENT_PROPOSE: u16 = 61;
/// Relays a client agent's heartbeat to the leader. Request: `AgentAlive`. Result: `AgentAliveReply`.
pub(crate) const AGENT_ALIVE: u16 = 62;
/// Relays a second's heartbeats to the leader. Request: `AgentAliveBatch`. Result: `AgentAliveBatchReply`.
pub(crate) const AGENT_ALIVE_BATCH: u16 = 87;
/// Graceful leave of a client agent. Request: the agent's `NodeRow`. The result is empty.
pub(crate) const AGENT_LEAVE: u16 = 63;
/// Notifies a server that a client agent has left. Request: the agent's `NodeRow`. The response is empty.
pub(crate) const AGENT_LEFT: u16 = 64;
/// Unframed stream that carries the HTTP/2 connection of a client agent, or of a server that lags.
pub(crate) const AGENT_TUNNEL: u16 = 65;
/// Resolves an ACL token for a client agent. Request: the token's secret. Response: `ResolveTokenReply`.
pub(crate) const RESOLVE_TOKEN: u16 = 67;
/// Stream that sends a client agent the catalog rows that were too large for its heartbeat response. Content:
/// `AgentHeartbeatReply`.
pub(crate) const AGENT_ROWS: u16 = 68;
/// Stream that resolves a token that was too large for `RESOLVE_TOKEN`. Header: the token's secret. Content:
/// `ResolveTokenReply`.
pub(crate) const RESOLVE_LARGE_TOKEN: u16 = 69;
/// Looks up catalog rows for a DNS query at a client agent. Request: `DnsLookup`. Response: `DnsLookupReply`.
pub(crate) const DNS_LOOKUP: u16 = 53;
/// Lists or changes a server's keyring. Request: `KeyringRequest`. Response: `KeyringReply`.
pub(crate) const KEYRING: u16 = 80;
/// Requests the security settings of a server and its client agents. Request: `MemberSettingsRequest`. Response:
/// `MemberSettingsReply`.
pub(crate) const MEMBER_SETTINGS: u16 = 82;
/// Requests a server's CA of `auto_encrypt`. Request: the certificate of the sender's. Response: `AgentCa`.
pub(crate) const AGENT_CA: u16 = 85;
/// Requests a certificate for a client agent. Request: `AgentCertificateRequest`. Response: `AgentCertificateReply`.
pub(crate) const AGENT_CERTIFICATE: u16 = 86;
/// Reports to the leader which lock queue entries have HTTP requests waiting on the sender. Request:
/// `WaiterReport`. Result: `WaiterReportReply`.
pub(crate) const WAITER_REPORT: u16 = 40;
/// Queries remaining TTLs from the leader. Request: `RemainingTtlRequest`. Result: `RemainingTtlsMessage`.
pub(crate) const REMAINING_TTL: u16 = 90;
/// Passes a deposed leader's timers to the leader, from cluster version 2 on. Request: `TimerHandover`. The result is empty.
pub(crate) const TIMER_HANDOVER: u16 = 92;
/// Requests the session endings that a server has recorded. The request is empty. Response: `SessionEndingList`.
pub(crate) const SESSION_ENDINGS: u16 = 91;
/// The heartbeat from a server of another datacenter. Request: `WanGreeting`. Response: `WanGreetingReply`.
pub(crate) const WAN_GREETING: u16 = 100;
/// Unframed stream that carries the HTTP/2 connection of a server of another datacenter.
pub(crate) const WAN_TUNNEL: u16 = 101;
/// Looks up catalog rows for a DNS query or a prepared query in another datacenter. Request: `DnsLookup`. Response:
/// `DnsLookupReply`.
pub(crate) const WAN_LOOKUP: u16 = 102;
/// Requests a committed index of another datacenter for a client agent's write. Request: the datacenter's name. Response:
/// `WritesSinceReply`.
pub(crate) const WAN_WRITES_SINCE: u16 = 103;
/// Stream on which a secondary datacenter's leader follows the ACLs of its primary. It sends `AclReplicaRequest` messages and
/// receives `AclReplicaReply` messages, each after its length.
pub(crate) const WAN_ACL_REPLICATE: u16 = 104;
/// Asks the leader about ACL replication. Request: `AclReplicationRequest`. Result: `AclReplicationStatus`.
pub(crate) const ACL_REPLICATION: u16 = 105;

/// The way in which a request arrives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Channel {
    Rpc,
    Stream,
}

/// The peers that may send a request.
#[derive(Debug, Clone, Copy)]
enum Callers {
    /// Servers and client agents of this datacenter.
    Member,
    Server,
    /// Servers of other datacenters.
    ForeignServer,
    /// Client agents that connected without a certificate, to request one.
    Enrollee,
}

/// The role that each RPC and stream requires. The peer handler consults this table before it dispatches.
const ALLOWED_CALLERS: &[(u16, Channel, Callers)] = &[
    (PROPOSE, Channel::Rpc, Callers::Server),
    (PROPOSE_EXPLAINED, Channel::Rpc, Callers::Server),
    (PROPOSE_ONCE, Channel::Rpc, Callers::Server),
    (RECALL_WRITE, Channel::Rpc, Callers::Server),
    (RENEW_SESSION, Channel::Rpc, Callers::Server),
    (RAFT_SNAPSHOT, Channel::Stream, Callers::Server),
    (HELLO, Channel::Rpc, Callers::Server),
    (PROBE, Channel::Rpc, Callers::Server),
    (JOIN, Channel::Rpc, Callers::Server),
    (LEAVE, Channel::Rpc, Callers::Server),
    (BROADCAST, Channel::Rpc, Callers::Server),
    (OPERATOR, Channel::Rpc, Callers::Server),
    (SNAPSHOT_STAGE, Channel::Stream, Callers::Server),
    (SNAPSHOT_RESTORE, Channel::Stream, Callers::Server),
    (SNAPSHOT_FETCH, Channel::Stream, Callers::Server),
    (STATE_HASH, Channel::Rpc, Callers::Server),
    (STATE_MISMATCH, Channel::Rpc, Callers::Server),
    (FETCH_VALUE, Channel::Rpc, Callers::Server),
    (VALUE_HEALTH, Channel::Rpc, Callers::Server),
    (BACKUP_PROGRESS, Channel::Rpc, Callers::Server),
    (AGENT_HEARTBEAT, Channel::Rpc, Callers::Member),
    (AGENT_PROPOSE, Channel::Rpc, Callers::Member),
    (AGENT_ALIVE, Channel::Rpc, Callers::Server),
    (AGENT_ALIVE_BATCH, Channel::Rpc, Callers::Server),
    (AGENT_LEAVE, Channel::Rpc, Callers::Member),
    (AGENT_LEFT, Channel::Rpc, Callers::Server),
    (AGENT_TUNNEL, Channel::Stream, Callers::Member),
    (RESOLVE_TOKEN, Channel::Rpc, Callers::Member),
    (AGENT_ROWS, Channel::Stream, Callers::Member),
    (RESOLVE_LARGE_TOKEN, Channel::Stream, Callers::Member),
    (DNS_LOOKUP, Channel::Rpc, Callers::Member),
    (KEYRING, Channel::Rpc, Callers::Server),
    (MEMBER_SETTINGS, Channel::Rpc, Callers::Server),
    (AGENT_CA, Channel::Rpc, Callers::Server),
    (AGENT_CERTIFICATE, Channel::Rpc, Callers::Enrollee),
    (WAITER_REPORT, Channel::Rpc, Callers::Server),
    (REMAINING_TTL, Channel::Rpc, Callers::Server),
    (SESSION_ENDINGS, Channel::Rpc, Callers::Server),
    (TIMER_HANDOVER, Channel::Rpc, Callers::Server),
    (WAN_GREETING, Channel::Rpc, Callers::ForeignServer),
    (WAN_TUNNEL, Channel::Stream, Callers::ForeignServer),
    (WAN_LOOKUP, Channel::Rpc, Callers::ForeignServer),
    (WAN_WRITES_SINCE, Channel::Rpc, Callers::Member),
    (WAN_ACL_REPLICATE, Channel::Stream, Callers::ForeignServer),
    (ACL_REPLICATION, Channel::Rpc, Callers::Server),
];

/// Returns whether a peer with this role may send a request of this kind.
pub(crate) fn is_allowed(kind: u16, channel: Channel, role: Role) -> bool {
    let row = ALLOWED_CALLERS
        .iter()
        .find(|row| (row.0, row.1) == (kind, channel));
    row.is_some_and(|(.., callers)| match callers {
        Callers::Member => matches!(role, Role::Server | Role::Agent),
        Callers::ForeignServer => role == Role::ForeignServer,
        Callers::Enrollee => role == Role::Enrollee,
        Callers::Server => role == Role::Server,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allowed(channel: Channel, role: Role) -> Vec<u16> {
        let kinds = (0..=u16::MAX).filter(|kind| is_allowed(*kind, channel, role));
        kinds.collect()
    }

    #[test]
    fn every_identifier_has_exactly_one_row() {
        let values = include_str!("rpc_kind.rs").lines().filter_map(|line| {
            let (_, value) = line.strip_prefix("pub(crate) const ")?.split_once(": u16 = ")?;
            Some(value.trim_end_matches(';').parse::<u16>().unwrap())
        });
        let mut declared: Vec<u16> = values.collect();
        let mut listed: Vec<u16> = ALLOWED_CALLERS.iter().map(|row| row.0).collect();
        declared.sort_unstable();
        listed.sort_unstable();
        listed.dedup();

        assert_eq!(listed, declared);
        assert_eq!(listed.len(), ALLOWED_CALLERS.len());
    }

    #[test]
    fn client_agents_are_limited_to_their_own_requests() {
        assert_eq!(
            allowed(Channel::Rpc, Role::Agent),
            [
                DNS_LOOKUP,
                AGENT_HEARTBEAT,
                AGENT_PROPOSE,
                AGENT_LEAVE,
                RESOLVE_TOKEN,
                WAN_WRITES_SINCE
            ]
        );
        assert_eq!(
            allowed(Channel::Stream, Role::Agent),
            [AGENT_TUNNEL, AGENT_ROWS, RESOLVE_LARGE_TOKEN]
        );
        assert_eq!(allowed(Channel::Rpc, Role::Enrollee), [AGENT_CERTIFICATE]);
        assert!(allowed(Channel::Stream, Role::Enrollee).is_empty());
    }

    #[test]
    fn foreign_servers_may_only_greet_forward_look_up_and_replicate_acls() {
        assert_eq!(
            allowed(Channel::Rpc, Role::ForeignServer),
            [WAN_GREETING, WAN_LOOKUP]
        );
        assert_eq!(
            allowed(Channel::Stream, Role::ForeignServer),
            [WAN_TUNNEL, WAN_ACL_REPLICATE]
        );
    }
}
