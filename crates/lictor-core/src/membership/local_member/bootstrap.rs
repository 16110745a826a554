//! Forms a new cluster, with a two-phase commit of the bootstrap record.
//!
//! # Why bootstrap cannot create two clusters
//!
//! A cluster starts only when all of its initial members have accepted the same bootstrap record, and each
//! server durably holds at most one record at a time. Only the coordinator commits a record, so it can safely
//! abort before that. Each attempt has a unique cluster ID, and an aborted attempt is never resumed. A member
//! discards an accepted record only after querying the coordinator itself and finding that the coordinator no
//! longer holds the record. If two coordinators conflict, the one with the higher Raft ID aborts.
//!
//! That separates only groups that overlap. So that servers which can find each other do not form disjoint
//! groups, a coordinator proposes and commits a record only after it has asked all servers, and no new one appeared.
//!
//! # Different values of `bootstrap_expect`
//!
//! A server with 0 never coordinates, but can be an initial member. A server with 1 bootstraps alone, and the others
//! join it. Different values above 1 are a configuration error, and no cluster forms.

use std::collections::BTreeMap;

use lictor_proto::v1::{BootstrapRecord, Hello, ServerRow};

use super::{JoinObstacle, LocalMember, MemberContext};
use crate::address;
use crate::membership::cluster_membership::shared_identity;

/// The latest response of each other server, by Raft ID.
type Responses = BTreeMap<u64, (ServerRow, Hello)>;

impl LocalMember {
    /// Accepts the record that a coordinator proposes, or learns that this server's record was committed.
    pub(super) fn adopt_record(&mut self, hello: &Hello) {
        let Some((theirs, sender)) = hello.record.as_ref().zip(hello.server.as_ref()) else {
            return;
        };
        let is_acceptable = match &self.record {
            Some(ours) => !ours.is_complete && theirs.is_complete && ours.cluster_id == theirs.cluster_id,
            None => {
                !theirs.is_complete
                    && theirs.coordinator == sender.raft_id
                    && theirs.servers.iter().any(|server| server.raft_id == self.me.raft_id)
                    && [0, theirs.servers.len()].contains(&(self.settings.expect as usize))
                    // A leader may be about to add this server to its cluster.
                    && self.next_join.is_some()
            }
        };
        if is_acceptable {
            // The sender may have joined later, and then its record does not list the initial members.
            let record = self.record.as_ref().unwrap_or(theirs).clone();
            self.save(Some(BootstrapRecord {
                is_complete: theirs.is_complete,
                ..record
            }));
        }
    }

    /// Takes the next step. Each known address has responded or failed since the last change.
    pub(super) fn bootstrap(&mut self, context: MemberContext<'_>) {
        let responses = self
            .responses()
            .filter_map(|hello| Some((hello.server.clone()?, hello.clone())));
        let responses: Responses = responses.map(|response| (response.0.raft_id, response)).collect();
        let records = || responses.values().filter_map(|(_, hello)| hello.record.as_ref());
        let has_cluster = records().any(|record| record.is_complete);
        let conflict = self.conflict(&responses).filter(|_| !has_cluster);
        if let Some(conflict) = &conflict {
            self.obstacle = Some((JoinObstacle::Conflict, context.now));
            self.log_problem(conflict, context);
        }
        let Some(record) = self.record.clone() else {
            if conflict.is_none() && records().next().is_none() && self.next_join.is_some() {
                self.propose(&responses, context);
            }
            return;
        };
        let holds_record = |id: u64| {
            let (_, hello) = responses.get(&id)?;
            Some(
                hello
                    .record
                    .as_ref()
                    .is_some_and(|theirs| theirs.cluster_id == record.cluster_id),
            )
        };
        let me = self.me.raft_id;
        if record.coordinator != me {
            match holds_record(record.coordinator) {
                Some(true) => {}
                Some(false) => {
                    tracing::info!("discarding bootstrap record: the coordinator aborted the bootstrap");
                    self.save(None);
                }
                None => {
                    let problem = format!(
                        "bootstrap with initial members {} is waiting for an unreachable coordinator; if that server is \
                         permanently lost, stop this server and empty its data directory, which holds no user data yet",
                        names(&record.servers)
                    );
                    self.log_problem(&problem, context);
                }
            }
        } else if has_cluster || conflict.is_some() || records().any(|other| other.coordinator < me) {
            tracing::info!(
                "aborting bootstrap: another server is bootstrapping or has bootstrapped a cluster"
            );
            self.save(None);
        } else if record
            .servers
            .iter()
            .all(|server| server.raft_id == me || holds_record(server.raft_id) == Some(true))
        {
            tracing::info!(servers = names(&record.servers), "cluster bootstrap complete");
            self.save(Some(BootstrapRecord {
                is_complete: true,
                ..record
            }));
        }
    }

    /// Describes a configuration error that must keep the servers from forming a cluster.
    fn conflict(&self, responses: &Responses) -> Option<String> {
        let servers = || responses.values().map(|(server, _)| server).chain([&self.me]);
        let duplicate = servers().find_map(|one| {
            let (other, attribute) =
                servers().find_map(|other| Some((other, shared_identity(one, other)?)))?;
            let value = if attribute == "name" {
                &one.name
            } else {
                &one.node_id
            };
            Some(format!(
                "servers {} at {} and {} at {} have the same {attribute}, {value}; give each server its own",
                one.name,
                address(one),
                other.name,
                address(other)
            ))
        });
        let expect = self.settings.expect;
        let differing = responses
            .values()
            .find(|(_, hello)| expect > 1 && ![0, expect].contains(&hello.expect));
        duplicate.or(differing.map(|(server, hello)| {
            format!(
                "server {} has bootstrap_expect = {}, but this server has {expect}; use one value",
                server.name, hello.expect
            )
        }))
    }

    /// Starts to coordinate if enough new servers are available, and this one has the lowest Raft ID of those with its
    /// `bootstrap_expect`.
    fn propose(&mut self, responses: &Responses, context: MemberContext<'_>) {
        let expect = self.settings.expect;
        let has_precedence = responses
            .range(..self.me.raft_id)
            .any(|(_, (_, hello))| hello.expect == expect);
        let servers = [&self.me]
            .into_iter()
            .chain(responses.values().map(|(server, _)| server));
        let mut servers: Vec<_> = servers.take(expect as usize).cloned().collect();
        if expect == 0 || has_precedence || servers.len() < expect as usize {
            return;
        }
        servers.sort_unstable_by_key(|server| server.raft_id);
        tracing::info!(
            servers = names(&servers),
            "starting cluster bootstrap as coordinator"
        );
        self.save(Some(BootstrapRecord {
            cluster_id: (context.new_cluster_id)(),
            coordinator: self.me.raft_id,
            servers,
            // A single server needs no agreement from others.
            is_complete: expect == 1,
        }));
    }
}

pub(super) fn names(servers: &[ServerRow]) -> String {
    servers
        .iter()
        .map(|server| server.name.as_str())
        .collect::<Vec<_>>()
        .join(",")
}
