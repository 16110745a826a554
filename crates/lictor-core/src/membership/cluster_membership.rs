//! The replicated cluster membership. It changes only when a membership change entry is applied.

use std::collections::BTreeMap;

use lictor_proto::v1::{AutopilotRow, Members, MembersContext, ServerRow, SetAutopilot};
use lictor_proto::{LogIndex, RaftId};
use lictor_raft::{LogEntry, Membership};
use prost::Message as _;

use crate::federation::table::FederationTable;

/// Maximum number of operator-removed servers that are remembered. A server that was evicted from this list
/// can rejoin like any other.
const REMOVED_MAX: usize = 256;
/// Maximum number of former members that are remembered.
const DEPARTED_MAX: usize = 64;

/// The Raft configuration, the members' names and addresses, and the cluster-wide settings, as of one log
/// entry.
#[derive(Debug, Clone, Default)]
pub struct ClusterMembership {
    members: Membership,
    servers: BTreeMap<u64, ServerRow>,
    autopilot: Option<AutopilotRow>,
    /// Raft IDs of servers that an operator removed or that another server replaced, oldest first.
    removed: Vec<u64>,
    /// Former members whose names no member has taken, oldest first.
    departed: Vec<ServerRow>,
    version: u32,
    federation: FederationTable,
}

/// A server's build is too old for the cluster version.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "server {name} supports cluster versions up to {supported}, but the cluster is at version {required}; \
     upgrade that server"
)]
pub struct UnsupportedClusterVersion {
    name: String,
    supported: u32,
    required: u32,
}

impl ClusterMembership {
    /// Returns the initial membership of a new cluster, in which all servers are voters.
    pub fn initial(servers: impl IntoIterator<Item = ServerRow>) -> Self {
        let servers: BTreeMap<u64, ServerRow> = servers
            .into_iter()
            .map(|server| (server.raft_id, server))
            .collect();
        Self {
            members: Membership::from_voters(servers.keys().map(|&id| RaftId(id))),
            version: max_common_version(servers.values()),
            servers,
            ..Self::default()
        }
    }

    /// Returns the membership for recovery from quorum loss: `server` is the only member, and the autopilot
    /// settings and the other datacenters are kept.
    #[must_use]
    pub fn with_sole_member(&self, server: ServerRow) -> Self {
        let mut federation = self.federation.clone();
        federation.retain_members(|_| false);
        Self {
            autopilot: self.autopilot.clone(),
            federation,
            ..Self::initial([server])
        }
    }

    /// Returns the membership of a server that has joined but has not received the replicated state yet. The
    /// result holds peer addresses and an empty Raft configuration.
    pub fn joining(servers: impl IntoIterator<Item = ServerRow>) -> Self {
        Self {
            servers: servers
                .into_iter()
                .map(|server| (server.raft_id, server))
                .collect(),
            ..Self::default()
        }
    }

    /// Decodes the output of [`Self::encode`]. Returns `None` if the bytes are invalid.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let stored = Members::decode(bytes).ok()?;
        Some(Self {
            members: Membership::decode(&stored.raft)?,
            servers: stored
                .servers
                .into_iter()
                .map(|server| (server.raft_id, server))
                .collect(),
            autopilot: stored.autopilot,
            removed: stored.removed_by_operator,
            departed: stored.departed,
            version: stored.cluster_version,
            federation: FederationTable::from_rows(stored.datacenters, stored.wan_addresses),
        })
    }

    /// Encodes the membership for storage. The encoding is deterministic.
    pub fn encode(&self) -> Vec<u8> {
        let (datacenters, wan_addresses) = self.federation.to_rows();
        Members {
            raft: self.members.encode().into(),
            servers: self.servers.values().cloned().collect(),
            autopilot: self.autopilot.clone(),
            removed_by_operator: self.removed.clone(),
            departed: self.departed.clone(),
            cluster_version: self.version,
            datacenters,
            wan_addresses,
        }
        .encode_to_vec()
    }

    /// Returns the Raft configuration: the voters and learners.
    pub fn members(&self) -> &Membership {
        &self.members
    }

    /// Returns all servers, ordered by Raft ID.
    pub fn servers(&self) -> impl Iterator<Item = &ServerRow> {
        self.servers.values()
    }

    /// Returns the server with this Raft ID.
    pub fn get(&self, id: RaftId) -> Option<&ServerRow> {
        self.servers.get(&id.0)
    }

    /// Returns the RPC address of a server as `host:port`.
    pub fn address(&self, id: RaftId) -> Option<String> {
        self.get(id).map(address)
    }

    /// Returns the server with exactly this node name.
    pub fn by_name(&self, name: &str) -> Option<&ServerRow> {
        self.servers.values().find(|server| server.name == name)
    }

    /// Returns whether an operator removed this server, or another server replaced it, and it has not been added back.
    pub fn was_removed_by_operator(&self, id: RaftId) -> bool {
        self.removed.contains(&id.0)
    }

    /// Returns the Raft ID of the former member with this node name, ignoring ASCII case. Returns `None` if a
    /// member has taken the name since.
    pub fn departed(&self, name: &str) -> Option<RaftId> {
        let mut departed = self.departed.iter();
        let server = departed.find(|server| server.name.eq_ignore_ascii_case(name))?;
        Some(RaftId(server.raft_id))
    }

    /// Returns the last record of a former member that may rejoin by itself.
    pub fn may_rejoin(&self, id: RaftId) -> Option<&ServerRow> {
        let server = self.departed.iter().find(|server| server.raft_id == id.0);
        server.filter(|_| !self.was_removed_by_operator(id))
    }

    /// Returns whether `id` is the only member, and the cluster has never had another.
    pub(crate) fn has_only_had(&self, id: RaftId) -> bool {
        self.members.is_sole_voter(id) && !self.has_had_several_members()
    }

    /// Returns whether more than one server is, or has been, a member.
    pub(crate) fn has_had_several_members(&self) -> bool {
        self.servers.len() > 1 || !self.departed.is_empty() || !self.removed.is_empty()
    }

    /// Returns whether `id` is a voter. During joint consensus, only the new configuration counts.
    pub fn is_voter(&self, id: RaftId) -> bool {
        self.members.voters().any(|voter| voter == id)
    }

    /// Returns the cluster version, which determines the features that the cluster may use. Autopilot raises
    /// it once all members are running a build that supports a higher version. It never decreases.
    pub fn cluster_version(&self) -> u32 {
        self.version
    }

    /// Checks that a server can take part in this cluster. `name` is its node name, and `version` is the
    /// highest cluster version that it supports.
    ///
    /// # Errors
    ///
    /// Returns an error if `version` is below the cluster version.
    pub fn check_cluster_version(&self, name: &str, version: u32) -> Result<(), UnsupportedClusterVersion> {
        if version >= self.version {
            return Ok(());
        }
        Err(UnsupportedClusterVersion {
            name: name.to_owned(),
            supported: version,
            required: self.version,
        })
    }

    /// Returns the node name of a member.
    pub fn name(&self, id: RaftId) -> Option<&str> {
        self.get(id).map(|server| server.name.as_str())
    }

    /// Returns whether any server has this node name, ignoring ASCII case.
    pub fn has_name(&self, name: &str) -> bool {
        self.servers()
            .any(|server| server.name.eq_ignore_ascii_case(name))
    }

    /// Returns the replicated autopilot settings, or `None` if they were never set.
    pub fn autopilot(&self) -> Option<&AutopilotRow> {
        self.autopilot.as_ref()
    }

    /// Returns the other datacenters.
    pub fn federation(&self) -> &FederationTable {
        &self.federation
    }

    /// Returns the membership after `entry`, for reading the log of a stopped server. Returns `None` if the
    /// entry is not a membership change.
    pub fn after_entry(&self, entry: &LogEntry) -> Option<Self> {
        let (members, context) = self.members.after_entry(entry)?;
        Some(self.apply_change(members, entry.index, &context).0)
    }

    /// Applies a membership change entry with the encoded `context`. Returns the new membership, and `false`
    /// if the check-and-set of the autopilot settings failed.
    pub fn apply_change(&self, members: Membership, index: LogIndex, context: &[u8]) -> (Self, bool) {
        let mut servers = self.servers.clone();
        let mut autopilot = self.autopilot.clone();
        let mut removed = self.removed.clone();
        let mut federation = self.federation.clone();
        let (mut version, mut is_applied) = (self.version, true);
        // Decoding the change's context should not fail: one written by an incompatible build is rejected
        // before this point.
        if let Ok(context) = MembersContext::decode(context) {
            removed.retain(|id| !context.servers.iter().any(|server| server.raft_id == *id));
            servers.extend(context.servers.into_iter().map(|server| (server.raft_id, server)));
            removed.extend(context.removed_by_operator);
            version = version.max(context.cluster_version);
            context
                .federation
                .into_iter()
                .for_each(|change| federation.apply(change));
            if let Some(set) = context.autopilot {
                is_applied = set_autopilot(&mut autopilot, set, index);
            }
        }
        let mut departed = self.departed.clone();
        let leaving = servers
            .values()
            .filter(|server| !members.contains(RaftId(server.raft_id)));
        departed.extend(leaving.cloned());
        servers.retain(|&id, _| members.contains(RaftId(id)));
        federation.retain_members(|id| servers.contains_key(&id));
        departed.retain(|old| !servers.contains_key(&old.raft_id));
        // A replaced server must stay out. It could otherwise take its place back while its successor restarts.
        let is_replaced =
            |old: &mut ServerRow| servers.values().any(|new| shared_identity(old, new).is_some());
        for old in departed.extract_if(.., is_replaced) {
            removed.extend((!removed.contains(&old.raft_id)).then_some(old.raft_id));
        }
        departed.drain(..departed.len().saturating_sub(DEPARTED_MAX));
        removed.drain(..removed.len().saturating_sub(REMOVED_MAX));
        let changed = Self {
            members,
            servers,
            autopilot,
            removed,
            departed,
            version,
            federation,
        };
        (changed, is_applied)
    }
}

/// Returns the highest cluster version that all of `servers` support.
pub(crate) fn max_common_version<'a>(servers: impl Iterator<Item = &'a ServerRow>) -> u32 {
    let versions = servers.map(|server| server.max_cluster_version);
    versions.min().unwrap_or(0)
}

fn set_autopilot(autopilot: &mut Option<AutopilotRow>, set: SetAutopilot, index: LogIndex) -> bool {
    let current_index = autopilot.as_ref().map_or(0, |row| row.modify_index);
    let Some(requested) = set
        .autopilot
        .filter(|_| set.cas.is_none_or(|cas| cas == current_index))
    else {
        return false;
    };
    *autopilot = Some(AutopilotRow {
        create_index: autopilot.as_ref().map_or(index.0, |row| row.create_index),
        modify_index: index.0,
        ..requested
    });
    true
}

/// Returns the attribute that two servers with different Raft IDs have in common, although it must be unique.
pub(crate) fn shared_identity(one: &ServerRow, other: &ServerRow) -> Option<&'static str> {
    if one.raft_id == other.raft_id {
        None
    } else if one.name.eq_ignore_ascii_case(&other.name) {
        Some("name")
    } else {
        one.node_id
            .eq_ignore_ascii_case(&other.node_id)
            .then_some("node ID")
    }
}

/// Returns the RPC address of a server as `host:port`, with brackets around an IPv6 address.
pub fn address(server: &ServerRow) -> String {
    if server.address.contains(':') {
        format!("[{}]:{}", server.address, server.port)
    } else {
        format!("{}:{}", server.address, server.port)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(raft_id: u64, name: &str) -> ServerRow {
        ServerRow {
            raft_id,
            name: name.to_owned(),
            node_id: raft_id.to_string(),
            ..ServerRow::default()
        }
    }

    #[test]
    fn replaced_server_is_barred_whether_it_shares_the_name_or_the_node_id() {
        let same_id = ServerRow {
            node_id: "2".to_owned(),
            ..server(3, "c")
        };
        for (successor, is_barred) in [(server(3, "B"), true), (same_id, true), (server(3, "c"), false)] {
            let voters = |ids: &[u64]| Membership::from_voters(ids.iter().map(|&id| RaftId(id)));
            let context = MembersContext {
                servers: vec![successor],
                ..MembersContext::default()
            };
            let before = ClusterMembership::initial([server(1, "a"), server(2, "b")]);

            // Joint consensus keeps the old server as a member until a second entry.
            let (joint, _) = before.apply_change(voters(&[1, 2, 3]), LogIndex(7), &context.encode_to_vec());
            let (after, _) = joint.apply_change(voters(&[1, 3]), LogIndex(8), &[]);

            assert_eq!(after.was_removed_by_operator(RaftId(2)), is_barred);
        }
    }

    #[test]
    fn membership_round_trips_through_encoding() {
        let membership = ClusterMembership::initial([server(2, "b"), server(1, "a")]);

        let back = ClusterMembership::decode(&membership.encode()).unwrap();

        assert_eq!(back.encode(), membership.encode());
        assert_eq!(back.by_name("b").map(|server| server.raft_id), Some(2));
        assert!(ClusterMembership::decode(&[0xff]).is_none());
    }

    #[test]
    fn former_member_is_dropped() {
        let membership = ClusterMembership::initial([server(1, "a"), server(2, "b")]);
        let context = MembersContext {
            servers: vec![server(3, "c")],
            ..MembersContext::default()
        };

        let (after, _) = membership.apply_change(
            Membership::from_voters([RaftId(1), RaftId(3)]),
            LogIndex(7),
            &context.encode_to_vec(),
        );

        let names: Vec<_> = after.servers().map(|server| server.name.as_str()).collect();
        assert_eq!(names, ["a", "c"]);
        let after = ClusterMembership::decode(&after.encode()).unwrap();
        assert_eq!(
            (after.departed("B"), after.departed("a")),
            (Some(RaftId(2)), None)
        );
        assert!(after.may_rejoin(RaftId(2)).is_some() && after.may_rejoin(RaftId(1)).is_none());
    }

    #[test]
    fn operator_removal_is_remembered_until_server_is_added_again() {
        let membership = ClusterMembership::initial([server(1, "a"), server(2, "b"), server(3, "c")]);
        let change = |membership: &ClusterMembership, voters: &[u64], removed: Vec<u64>| {
            let context = MembersContext {
                servers: voters.iter().map(|&id| server(id, &id.to_string())).collect(),
                removed_by_operator: removed,
                ..MembersContext::default()
            };
            let members = Membership::from_voters(voters.iter().map(|&id| RaftId(id)));
            let (after, _) = membership.apply_change(members, LogIndex(7), &context.encode_to_vec());
            ClusterMembership::decode(&after.encode()).unwrap()
        };
        let is_removed =
            |membership: &ClusterMembership| [2, 3].map(|id| membership.was_removed_by_operator(RaftId(id)));

        let without = change(&change(&membership, &[1, 3], vec![2]), &[1], vec![]);
        assert_eq!(is_removed(&without), [true, false]);

        let many = change(&without, &[1], (100..100 + REMOVED_MAX as u64).collect());
        assert_eq!(many.removed.len(), REMOVED_MAX);
        assert_eq!(is_removed(&change(&without, &[1, 2], vec![])), [false, false]);
    }

    #[test]
    fn cluster_version_rises_only_by_an_explicit_change_and_never_falls() {
        let with_version = |raft_id, version| ServerRow {
            max_cluster_version: version,
            ..server(raft_id, "a")
        };
        let remove_second = |membership: &ClusterMembership, cluster_version| {
            let context = MembersContext {
                cluster_version,
                ..MembersContext::default()
            };
            let members = Membership::from_voters([RaftId(1)]);
            let (after, _) = membership.apply_change(members, LogIndex(7), &context.encode_to_vec());
            ClusterMembership::decode(&after.encode()).unwrap()
        };
        let initial = ClusterMembership::initial([with_version(1, 2), with_version(2, 1)]);
        assert_eq!(initial.cluster_version(), 1);

        assert_eq!(
            remove_second(&initial, 0).cluster_version(),
            1,
            "the remaining server may have been rolled back since its record was written"
        );
        let raised = remove_second(&initial, 2);
        assert_eq!(raised.cluster_version(), 2);
        assert_eq!(remove_second(&raised, 1).cluster_version(), 2);
    }

    #[test]
    fn recovery_to_sole_member_keeps_autopilot_settings() {
        let server = |raft_id| ServerRow {
            raft_id,
            ..ServerRow::default()
        };
        let autopilot = AutopilotRow {
            min_quorum: 3,
            ..AutopilotRow::default()
        };
        let before = ClusterMembership {
            autopilot: Some(autopilot.clone()),
            ..ClusterMembership::initial([1, 2, 3].map(server))
        };

        let left = before.with_sole_member(server(2));

        assert!(left.members().is_sole_voter(RaftId(2)) && left.servers().count() == 1);
        assert_eq!(left.autopilot(), Some(&autopilot));
    }

    #[test]
    fn autopilot_settings_honor_check_and_set() {
        let mut membership = ClusterMembership::initial([server(1, "a")]);
        let mut set = |index, cas, min_quorum| {
            let autopilot = AutopilotRow {
                min_quorum,
                ..AutopilotRow::default()
            };
            let context = MembersContext {
                servers: Vec::new(),
                autopilot: Some(SetAutopilot {
                    autopilot: Some(autopilot),
                    cas,
                }),
                ..MembersContext::default()
            };
            let members = membership.members().clone();
            let (after, is_applied) =
                membership.apply_change(members, LogIndex(index), &context.encode_to_vec());
            membership = ClusterMembership::decode(&after.encode()).unwrap();
            let row = membership.autopilot().cloned().unwrap_or_default();
            (is_applied, row.min_quorum, row.create_index, row.modify_index)
        };

        assert_eq!(set(5, Some(1), 3), (false, 0, 0, 0));
        assert_eq!(set(6, Some(0), 3), (true, 3, 6, 6));
        assert_eq!(set(7, Some(0), 5), (false, 3, 6, 6));
        assert_eq!(set(8, Some(6), 5), (true, 5, 6, 8));
        assert_eq!(set(9, None, 7), (true, 7, 6, 9));
    }
}
