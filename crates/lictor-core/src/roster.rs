//! Who the members are. Replicated: it changes with the entries that change the members.

use std::collections::BTreeMap;

use lictor_proto::v1::{AutopilotRow, Members, MembersContext, ServerRow, SetAutopilot};
use lictor_proto::{LogIndex, RaftId};
use lictor_raft::{LogEntry, Membership};
use prost::Message as _;

/// So many that were taken out are remembered; of one that comes back later still nobody knows why it was removed.
const TAKEN_OUT_MAX: usize = 256;

/// The members and who they are, as of some entry.
#[derive(Debug, Clone, Default)]
pub struct Roster {
    members: Membership,
    servers: BTreeMap<u64, ServerRow>,
    autopilot: Option<AutopilotRow>,
    /// Servers that a person took out, the last one last.
    taken_out: Vec<u64>,
    level: u32,
}

impl Roster {
    /// The founders of a cluster, all of them voters.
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

    /// The same cluster when this server alone is left of it: what was set for all stays.
    #[must_use]
    pub fn left_with(&self, server: ServerRow) -> Self {
        Self {
            autopilot: self.autopilot,
            ..Self::founding([server])
        }
    }

    /// What a server knows that has joined a cluster and has no state yet: where others are, and no members.
    pub fn joining(servers: impl IntoIterator<Item = ServerRow>) -> Self {
        Self {
            servers: servers
                .into_iter()
                .map(|server| (server.raft_id, server))
                .collect(),
            ..Self::default()
        }
    }

    /// Reads what [`Self::encode`] wrote; `None` for anything else.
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

    /// The bytes to store. Equal rosters have equal bytes.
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

    /// Who votes and who learns.
    pub fn members(&self) -> &Membership {
        &self.members
    }

    /// All servers, by raft id.
    pub fn servers(&self) -> impl Iterator<Item = &ServerRow> {
        self.servers.values()
    }

    /// One server.
    pub fn get(&self, id: RaftId) -> Option<&ServerRow> {
        self.servers.get(&id.0)
    }

    /// Where a server is reached: host and port.
    pub fn address(&self, id: RaftId) -> Option<String> {
        self.get(id).map(address)
    }

    /// The server of this node name.
    pub fn named(&self, name: &str) -> Option<&ServerRow> {
        self.servers.values().find(|server| server.name == name)
    }

    /// Whether a person took this server out, and nobody has taken it in again.
    pub fn was_taken_out(&self, id: RaftId) -> bool {
        self.taken_out.contains(&id.0)
    }

    /// The cluster level (see [`lictor_proto::LEVEL_MAX`]). It rises by itself once all members can read a higher one, and
    /// never falls.
    pub fn level(&self) -> u32 {
        self.level
    }

    /// Refuses the server of this name if it reads up to a level below the cluster's.
    ///
    /// # Errors
    /// One line with what to do.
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

    /// Whether a server has this node name, in whatever case.
    pub fn has_name(&self, name: &str) -> bool {
        self.servers()
            .any(|server| server.name.eq_ignore_ascii_case(name))
    }

    /// How the group looks after itself, if that was ever set.
    pub fn autopilot(&self) -> Option<&AutopilotRow> {
        self.autopilot.as_ref()
    }

    /// The roster after an entry of the log of a server that does not run; `None` for an entry that is no change of the members.
    pub fn after(&self, entry: &LogEntry) -> Option<Self> {
        let (members, context) = self.members.after(entry)?;
        Some(self.changed(members, entry.index, &context).0)
    }

    /// The roster after an entry that changed the members, whose context is `context`; and whether all of it took
    /// effect: autopilot is only set if it is what the entry expects.
    pub fn changed(&self, members: Membership, index: LogIndex, context: &[u8]) -> (Self, bool) {
        let mut servers = self.servers.clone();
        let mut autopilot = self.autopilot;
        let mut taken_out = self.taken_out.clone();
        let mut took = true;
        // Written by this code: anything else would be another release's, which is refused before this.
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

/// The highest cluster level that all of them can read.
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

/// Where a server is reached.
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
