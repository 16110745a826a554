//! The replicated cluster membership. It changes only when a membership change entry is applied.

use std::collections::BTreeMap;

use lictor_proto::v1::{AutopilotRow, Members, MembersContext, ServerRow, SetAutopilot};
use lictor_proto::{LogIndex, RaftId};
use lictor_raft::{LogEntry, Membership};
use prost::Message as _;

/// Maximum number of operator-removed servers that are remembered. A server that was evicted from this list
/// can rejoin like any other.
const TAKEN_OUT_MAX: usize = 256;

/// The Raft configuration, the members' names and addresses, and the cluster-wide settings, as of one log
/// entry.
#[derive(Debug, Clone, Default)]
pub struct Roster {
    members: Membership,
    servers: BTreeMap<u64, ServerRow>,
    autopilot: Option<AutopilotRow>,
    /// Raft IDs of servers that an operator removed, oldest first.
    taken_out: Vec<u64>,
    level: u32,
}

impl Roster {
    /// Returns the initial membership of a new cluster, in which all servers are voters.
    pub fn founding(servers: impl IntoIterator<Item = ServerRow>) -> Self {
        let servers: BTreeMap<u64, ServerRow> = servers
            .into_iter()
            .map(|server| (server.raft_id, server))
            .collect();
        Self {
            members: Membership::of_voters(servers.keys().map(|&id| RaftId(id))),
            level: readable(&servers),
            servers,
            ..Self::default()
        }
    }

    /// Returns the membership for recovery from quorum loss: `server` is the only member, and the autopilot
    /// settings are kept.
    #[must_use]
    pub fn left_with(&self, server: ServerRow) -> Self {
        Self {
            autopilot: self.autopilot,
            ..Self::founding([server])
        }
    }

    /// Returns the membership of a server that has joined but has no state yet: it holds peer addresses and
    /// an empty Raft configuration.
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
            taken_out: stored.taken_out,
            level: stored.level,
        })
    }

    /// Encodes the membership for storage. The encoding is deterministic.
    pub fn encode(&self) -> Vec<u8> {
        Members {
            raft: self.members.encode().into(),
            servers: self.servers.values().cloned().collect(),
            autopilot: self.autopilot,
            taken_out: self.taken_out.clone(),
            level: self.level,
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
    pub fn named(&self, name: &str) -> Option<&ServerRow> {
        self.servers.values().find(|server| server.name == name)
    }

    /// Returns whether an operator removed this server and it has not been added back.
    pub fn was_taken_out(&self, id: RaftId) -> bool {
        self.taken_out.contains(&id.0)
    }

    /// Returns the cluster version. It increases automatically once all members support a higher version, and
    /// never decreases.
    pub fn level(&self) -> u32 {
        self.level
    }

    /// Checks that the server `name`, which supports cluster versions up to `version`, can take part in this
    /// cluster.
    ///
    /// # Errors
    ///
    /// Returns a one-line message with the remedy if `version` is below the cluster version.
    pub fn check_level(&self, name: &str, level: u32) -> Result<(), String> {
        if level >= self.level {
            return Ok(());
        }
        Err(format!(
            "server {name} supports cluster versions up to {level}, but the cluster is at version \
             {}; upgrade that server",
            self.level
        ))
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

    /// Returns the membership after `entry`, for reading the log of a stopped server. Returns `None` if the
    /// entry is not a membership change.
    pub fn after(&self, entry: &LogEntry) -> Option<Self> {
        let (members, context) = self.members.after(entry)?;
        Some(self.changed(members, entry.index, &context).0)
    }

    /// Applies a membership change entry with the encoded `context`. Returns the new membership, and `false`
    /// if the check-and-set of the autopilot settings failed.
    pub fn changed(&self, members: Membership, index: LogIndex, context: &[u8]) -> (Self, bool) {
        let mut servers = self.servers.clone();
        let mut autopilot = self.autopilot;
        let mut taken_out = self.taken_out.clone();
        let mut took = true;
        // Decoding should not fail: a context from an incompatible build is rejected before this point.
        if let Ok(context) = MembersContext::decode(context) {
            servers.extend(context.servers.into_iter().map(|server| (server.raft_id, server)));
            taken_out.extend(context.taken_out);
            if let Some(set) = context.autopilot {
                took = set_autopilot(&mut autopilot, set, index);
            }
        }
        servers.retain(|&id, _| members.names(RaftId(id)));
        taken_out.retain(|&id| !members.names(RaftId(id)));
        taken_out.drain(..taken_out.len().saturating_sub(TAKEN_OUT_MAX));
        let changed = Self {
            members,
            level: self.level.max(readable(&servers)),
            servers,
            autopilot,
            taken_out,
        };
        (changed, took)
    }
}

/// Returns the highest cluster version that all of `servers` support.
fn readable(servers: &BTreeMap<u64, ServerRow>) -> u32 {
    servers.values().map(|server| server.level).min().unwrap_or(0)
}

fn set_autopilot(autopilot: &mut Option<AutopilotRow>, set: SetAutopilot, index: LogIndex) -> bool {
    let found = autopilot.map_or(0, |row| row.modify_index);
    let Some(wanted) = set.autopilot.filter(|_| set.cas.is_none_or(|cas| cas == found)) else {
        return false;
    };
    *autopilot = Some(AutopilotRow {
        create_index: autopilot.map_or(index.0, |row| row.create_index),
        modify_index: index.0,
        ..wanted
    });
    true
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
            ..ServerRow::default()
        }
    }

    #[test]
    fn what_is_stored_comes_back() {
        let roster = Roster::founding([server(2, "b"), server(1, "a")]);

        let back = Roster::decode(&roster.encode()).unwrap();

        assert_eq!(back.encode(), roster.encode());
        assert_eq!(back.named("b").map(|server| server.raft_id), Some(2));
        assert!(Roster::decode(&[0xff]).is_none());
    }

    #[test]
    fn who_is_no_member_any_more_is_forgotten() {
        let roster = Roster::founding([server(1, "a"), server(2, "b")]);
        let context = MembersContext {
            servers: vec![server(3, "c")],
            ..MembersContext::default()
        };

        let (after, _) = roster.changed(
            Membership::of_voters([RaftId(1), RaftId(3)]),
            LogIndex(7),
            &context.encode_to_vec(),
        );

        let names: Vec<_> = after.servers().map(|server| server.name.as_str()).collect();
        assert_eq!(names, ["a", "c"]);
    }

    #[test]
    fn who_was_taken_out_is_remembered_until_it_is_taken_in_again() {
        let roster = Roster::founding([server(1, "a"), server(2, "b"), server(3, "c")]);
        let change = |roster: &Roster, voters: &[u64], taken_out: Vec<u64>| {
            let context = MembersContext {
                taken_out,
                ..MembersContext::default()
            };
            let members = Membership::of_voters(voters.iter().map(|&id| RaftId(id)));
            let (after, _) = roster.changed(members, LogIndex(7), &context.encode_to_vec());
            Roster::decode(&after.encode()).unwrap()
        };
        let out = |roster: &Roster| [2, 3].map(|id| roster.was_taken_out(RaftId(id)));

        let without = change(&change(&roster, &[1, 3], vec![2]), &[1], vec![]);
        assert_eq!(out(&without), [true, false]);

        let many = change(&without, &[1], (100..100 + TAKEN_OUT_MAX as u64).collect());
        assert_eq!(many.taken_out.len(), TAKEN_OUT_MAX);
        assert_eq!(out(&change(&without, &[1, 2], vec![])), [false, false]);
    }

    #[test]
    fn the_level_rises_once_all_members_can_read_it_and_never_falls() {
        let of_level = |raft_id, level| ServerRow {
            level,
            ..server(raft_id, "a")
        };
        let change = |roster: &Roster, voters: &[u64], servers: Vec<ServerRow>| {
            let context = MembersContext {
                servers,
                ..MembersContext::default()
            };
            let members = Membership::of_voters(voters.iter().map(|&id| RaftId(id)));
            let (after, _) = roster.changed(members, LogIndex(7), &context.encode_to_vec());
            Roster::decode(&after.encode()).unwrap()
        };
        let founded = Roster::founding([of_level(1, 1), of_level(2, 0), of_level(3, 2)]);
        assert_eq!(founded.level(), 0);

        let upgraded = change(&founded, &[1, 2, 3], vec![of_level(2, 2)]);
        assert_eq!(upgraded.level(), 1);
        assert_eq!(
            change(&founded, &[1, 3], vec![]).level(),
            1,
            "removing the outdated server must raise the cluster version"
        );
        assert_eq!(change(&upgraded, &[1, 2, 3], vec![of_level(2, 0)]).level(), 1);
    }

    #[test]
    fn what_was_set_for_all_stays_when_one_server_is_left() {
        let server = |raft_id| ServerRow {
            raft_id,
            ..ServerRow::default()
        };
        let autopilot = AutopilotRow {
            min_quorum: 3,
            ..AutopilotRow::default()
        };
        let before = Roster {
            autopilot: Some(autopilot),
            ..Roster::founding([1, 2, 3].map(server))
        };

        let left = before.left_with(server(2));

        assert!(left.members().is_sole_voter(RaftId(2)) && left.servers().count() == 1);
        assert_eq!(left.autopilot(), Some(&autopilot));
    }

    #[test]
    fn autopilot_is_set_only_if_it_is_what_the_setter_has_seen() {
        let mut roster = Roster::founding([server(1, "a")]);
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
            let members = roster.members().clone();
            let (after, took) = roster.changed(members, LogIndex(index), &context.encode_to_vec());
            roster = Roster::decode(&after.encode()).unwrap();
            let row = roster.autopilot().copied().unwrap_or_default();
            (took, row.min_quorum, row.create_index, row.modify_index)
        };

        assert_eq!(set(5, Some(1), 3), (false, 0, 0, 0));
        assert_eq!(set(6, Some(0), 3), (true, 3, 6, 6));
        assert_eq!(set(7, Some(0), 5), (false, 3, 6, 6));
        assert_eq!(set(8, Some(6), 5), (true, 5, 6, 8));
        assert_eq!(set(9, None, 7), (true, 7, 6, 9));
    }
}
