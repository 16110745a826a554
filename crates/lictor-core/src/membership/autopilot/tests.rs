//! Autopilot tests. Server 1 is the leader.

use std::sync::Arc;

use lictor_proto::v1::{CheckRow, ClientAgent, Join, NodeRow, ProbeReply, Removal, RemovalKind, Silence};
use lictor_proto::{LogIndex, MonoTime, Term};
use lictor_raft::{Membership, Status};
use prost::Message as _;

use super::*;
use crate::membership::health::NodeKind;
use crate::{AutopilotConfig, FAILURE_TIMEOUT_MIN, MonitoredNodes};

const COMMIT: LogIndex = LogIndex(7);
const REQUEST: ProposalId = ProposalId(1);
const PROMOTION: MemberChange = MemberChange::AddVoter(RaftId(4));

/// A leader, and the unchanging input of its runs.
struct Leader {
    autopilot: Autopilot,
    requests: Requests,
    health: ClusterHealth,
    input: AutopilotInput,
    now: Duration,
}

fn server(raft_id: u64, name: u64) -> ServerRow {
    ServerRow {
        raft_id,
        name: format!("server-{name}"),
        node_id: raft_id.to_string(),
        port: u32::try_from(raft_id).unwrap(),
        ..ServerRow::default()
    }
}

fn leader_status() -> Status {
    Status {
        term: Term(2),
        leader: Some(RaftId(1)),
        is_leader: true,
        is_candidate: false,
        commit: COMMIT,
        applied: COMMIT,
        first: COMMIT,
        last: COMMIT,
        persisted: COMMIT,
        last_contact: None,
    }
}

/// Returns the leader of servers 1 to `voters` and of the `learners` after them. Each pair in `silences` is a server and the
/// seconds for which no other has heard from it.
fn leader(voters: u64, learners: u64, silences: &[(u64, u64)]) -> Leader {
    let (now, all) = (1_000_000, 1..=voters + learners);
    let silence_ms = |id| {
        silences
            .iter()
            .find(|(silent, _)| *silent == id)
            .map_or(0, |(_, secs)| secs * 1000)
    };
    let peer = |id| PeerProgress {
        id: RaftId(id),
        is_learner: id > voters,
        matched: COMMIT,
        next: COMMIT,
        state: ReplicationState::Replicating,
        recent_active: true,
        lag_entries: 0,
        last_contact: Some(MonoTime(now - silence_ms(id))),
        is_log_reverted: false,
        disk: DiskStatus::Ok,
    };
    let report = |raft_id| Silence {
        raft_id,
        with_quorum_ms: silence_ms(raft_id),
        since_contact_ms: Some(silence_ms(raft_id)),
    };
    let reply = ProbeReply {
        applied: COMMIT.0,
        silences: all.clone().map(report).collect(),
    };
    let replies = all
        .clone()
        .filter(|id| silence_ms(*id) == 0)
        .map(|id| (RaftId(id), reply.clone()));
    let health = ClusterHealth {
        status: leader_status(),
        now: MonoTime(now),
        peers: all.clone().skip(1).map(peer).collect(),
        disk: DiskStatus::Ok,
        healthy_for: BTreeMap::new(),
        promotion_blockers: BTreeMap::new(),
        survey: Survey::default(),
        caught_up: BTreeSet::new(),
    };
    let members = Membership::from_voters((1..=voters).map(RaftId))
        .with_learners(all.clone().skip_while(|id| *id <= voters).map(RaftId));
    let (membership, _) =
        ClusterMembership::initial(all.clone().map(|id| server(id, id))).apply_change(members, COMMIT, &[]);
    let input = AutopilotInput {
        membership: Arc::new(membership),
        autopilot: Arc::default(),
        failure_timeout: FAILURE_TIMEOUT_MIN,
        survey_age: Duration::ZERO,
        clock_ms: 0,
        reconnect_timeout: Duration::ZERO,
        survey: Survey {
            commit: COMMIT,
            replies: replies.collect(),
        },
        replaced_at: LogIndex(0),
        updated_members: Vec::new(),
        nodes: MonitoredNodes::default(),
    };
    Leader {
        autopilot: Autopilot::default(),
        requests: Requests::default(),
        health,
        input,
        now: Duration::ZERO,
    }
}

impl Leader {
    fn with(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }

    fn reply(&mut self, id: u64) -> &mut ProbeReply {
        self.input.survey.replies.get_mut(&RaftId(id)).unwrap()
    }

    fn run_at(&mut self, second: u64) -> AutopilotPlan {
        self.now = Duration::from_secs(second);
        self.requests.start_survey();
        self.autopilot
            .run(self.health.clone(), &self.input, &mut self.requests, self.now)
    }

    /// Runs autopilot once a second, and returns the membership changes of the run at `last_second`.
    fn changes_at(mut self, last_second: u64) -> Vec<MemberChange> {
        (0..last_second).for_each(|second| drop(self.run_at(second)));
        changes(self.run_at(last_second))
    }

    /// Returns the first change that `request` causes, or its error.
    fn serve(mut self, request: MemberRequest) -> Result<Vec<MemberChange>, String> {
        let mut result = self
            .requests
            .push(REQUEST, request, &self.input.membership, self.now);
        for second in 0..=3 {
            let mut plan = self.run_at(second);
            result = result.or(plan.results.pop().map(|(_, result)| result));
            if result.is_none() && plan.change.is_some() {
                return Ok(changes(plan));
            }
        }
        result
            .unwrap()
            .map(|()| Vec::new())
            .map_err(|error| error.to_string())
    }

    fn remove(self, raft_id: u64, kind: RemovalKind) -> Result<Vec<MemberChange>, String> {
        self.serve(MemberRequest::Remove(Removal {
            raft_id,
            kind: kind.into(),
        }))
    }

    fn join(self, server: ServerRow) -> Result<Vec<MemberChange>, String> {
        self.serve(MemberRequest::Join(Join {
            server: Some(server),
            is_operator_request: false,
        }))
    }

    /// Returns what the run at the last of `seconds` proposes for a node whose check has the status `before`.
    fn health(mut self, kind: NodeKind, before: &str, seconds: impl Iterator<Item = u64>) -> String {
        let check = CheckRow {
            status: before.to_owned(),
            ..CheckRow::default()
        };
        let node = self
            .input
            .nodes
            .0
            .pop()
            .map(|(_, node, _)| node)
            .unwrap_or_default();
        self.input.nodes = MonitoredNodes(vec![(kind, node, Some(Arc::new(check)))]);
        match seconds
            .fold(AutopilotPlan::default(), |_, second| self.run_at(second))
            .commands
            .first()
        {
            None => "stays".to_owned(),
            Some(Command::Register(register)) => register.checks[0].status.clone(),
            Some(_) => "removed".to_owned(),
        }
    }
}

fn changes(plan: AutopilotPlan) -> Vec<MemberChange> {
    plan.change
        .map(|change| change.into_parts().0)
        .unwrap_or_default()
}

fn removal(id: u64) -> MemberChange {
    MemberChange::Remove(RaftId(id))
}

#[test]
fn stable_learner_is_promoted_and_replaces_only_a_dead_voter() {
    let changes = |second, silences| leader(3, 1, silences).changes_at(second);

    assert_eq!(changes(9, &[]), []);
    assert_eq!(changes(10, &[]), [PROMOTION]);
    assert_eq!(changes(10, &[(2, 3)]), [PROMOTION]);
    assert_eq!(changes(10, &[(3, 11)]), [PROMOTION, removal(3)]);
    assert_eq!(
        changes(10, &[(2, 3), (3, 3)]),
        [],
        "two of four voters would be no quorum"
    );
}

#[test]
fn learner_is_promoted_only_once_it_has_applied_the_state_and_a_recent_entry() {
    let changes = |change: fn(&mut Leader)| leader(3, 1, &[]).with(change).changes_at(20);
    let mut behind = leader(3, 1, &[]);
    behind.run_at(0);
    behind.input.survey.commit.0 += 1;
    behind.reply(2).applied += 1;
    behind.reply(3).applied += 1;

    assert_eq!(changes(|leader| leader.reply(4).applied = 0), []);
    assert_eq!(
        changes(|leader| leader.health.peers[2].state = ReplicationState::Snapshotting),
        []
    );
    assert_eq!(changes(|leader| leader.input.replaced_at = LogIndex(8)), []);
    assert_eq!(behind.changes_at(20), []);
}

#[test]
fn requests_and_the_removal_of_a_dead_voter_take_turns() {
    let mut leader = leader(5, 1, &[(5, 60)]);
    let request = MemberRequest::Remove(Removal {
        raft_id: 6,
        kind: RemovalKind::Operator.into(),
    });

    let removed = (0..4).flat_map(|second| {
        let (membership, now) = (&leader.input.membership, leader.now);
        leader.requests.push(REQUEST, request.clone(), membership, now);
        changes(leader.run_at(second))
    });

    assert_eq!(removed.collect::<Vec<_>>(), [6, 5, 6, 5].map(removal));
}

#[test]
fn member_that_always_trails_a_little_counts_as_caught_up() {
    let mut leader = leader(1, 1, &[]);

    for second in 0..12 {
        leader.reply(2).applied = leader.input.survey.commit.0;
        leader.input.survey.commit.0 += 100;
        assert_eq!(
            changes(leader.run_at(second)).len(),
            usize::from(second == 11),
            "{second}"
        );
    }
}

#[test]
fn dead_voters_are_removed_one_at_a_time_after_ten_seconds_or_the_failure_timeout() {
    let slow = |leader: &mut Leader| leader.input.failure_timeout = Duration::from_secs(30);

    assert_eq!(leader(5, 0, &[(2, 10)]).changes_at(20), []);
    assert_eq!(leader(5, 0, &[(2, 30)]).with(slow).changes_at(40), []);
    let plan = leader(5, 0, &[(3, 11), (4, 11)]).run_at(0);
    assert_eq!(
        plan.commands,
        [deregister_command("server-3")],
        "a new leader must not restart the count"
    );
    let (changes, context) = plan.change.unwrap().into_parts();
    assert_eq!(changes, [removal(3)]);
    assert!(
        context.removed_by_operator.is_empty(),
        "the server must be able to rejoin"
    );
}

#[test]
fn cleanup_keeps_three_voters_and_follows_its_settings() {
    let removals = |cleanup_dead_servers, min_quorum| {
        let config = AutopilotConfig {
            cleanup_dead_servers,
            min_quorum,
            ..AutopilotConfig::default()
        };
        leader(4, 0, &[(2, 90)])
            .with(|leader| leader.input.autopilot = Arc::new(config))
            .changes_at(0)
            .len()
    };

    assert_eq!(
        [removals(true, 3), removals(true, 4), removals(false, 0)],
        [1, 0, 0]
    );
    assert_eq!(
        leader(3, 1, &[(2, 90), (4, 90)]).changes_at(0),
        [removal(4)],
        "of three voters and a learner, only the learner may be removed"
    );
}

#[test]
fn member_fails_only_if_a_quorum_misses_it_and_no_server_hears_from_it() {
    let health = |change: fn(&mut Leader)| {
        leader(5, 0, &[(2, 11)])
            .with(change)
            .health(NodeKind::Member(RaftId(2)), "passing", 0..=0)
    };
    let restarted = |leader: &mut Leader, id| {
        leader.reply(id).silences[1] = Silence {
            raft_id: 2,
            ..Silence::default()
        }
    };

    assert_eq!(health(|_| {}), "critical");
    assert_eq!(
        health(|leader| leader.reply(5).silences[1].since_contact_ms = Some(300)),
        "stays"
    );
    assert_eq!(
        health(|leader| leader.input.survey.replies.retain(|id, _| id.0 < 4)),
        "stays"
    );
    assert_eq!(health(|leader| leader.input.failure_timeout *= 2), "stays");
    for (ids, expected) in [(&[1][..], "critical"), (&[1, 3], "stays")] {
        let leader = leader(5, 0, &[(2, 11)]).with(|leader| ids.iter().for_each(|id| restarted(leader, *id)));
        assert_eq!(
            leader.health(NodeKind::Member(RaftId(2)), "passing", 0..=0),
            expected
        );
    }
}

#[test]
fn survey_from_before_a_stall_is_ignored() {
    let health = |seconds: [u64; 2]| {
        leader(3, 0, &[(2, 11)]).health(NodeKind::Member(RaftId(2)), "passing", seconds.into_iter())
    };

    assert_eq!([health([0, 2]), health([0, 3])], ["critical", "stays"]);
}

#[test]
fn every_removal_passes_the_safety_check() {
    let with_failed_voter = || leader(3, 0, &[(2, 1)]);
    let is_refused =
        |result: Result<_, String>| result.is_err_and(|text| text.contains("first restart server-2"));

    for kind in [
        RemovalKind::Operator,
        RemovalKind::Leave,
        RemovalKind::CheckLeave,
        RemovalKind::CheckOutage,
    ] {
        assert!(is_refused(with_failed_voter().remove(3, kind)), "{kind:?}");
        assert!(is_refused(with_failed_voter().remove(1, kind)), "{kind:?}");
        assert!(
            is_refused(
                leader(3, 0, &[])
                    .with(|leader| leader.reply(2).applied = 0)
                    .remove(3, kind)
            ),
            "{kind:?}"
        );
    }
    assert!(is_refused(leader(3, 0, &[(2, 1), (3, 11)]).join(server(9, 3))));
    assert!(is_refused(
        leader(3, 0, &[(2, 1), (3, 11)]).remove(3, RemovalKind::ForceLeave)
    ));
    assert_eq!(
        with_failed_voter().remove(2, RemovalKind::ForceLeave),
        Ok(vec![removal(2)])
    );
    assert_eq!(
        with_failed_voter().remove(3, RemovalKind::ForceLeave),
        Ok(Vec::new())
    );
    assert_eq!(
        leader(2, 0, &[]).remove(2, RemovalKind::CheckLeave),
        Ok(Vec::new())
    );
    assert!(leader(2, 0, &[]).remove(2, RemovalKind::CheckOutage).is_err());
}

#[test]
fn request_waits_for_a_survey_that_began_after_it() {
    let mut leader = leader(3, 0, &[]);
    let request = MemberRequest::Remove(Removal {
        raft_id: 3,
        kind: RemovalKind::Operator.into(),
    });
    leader.requests.start_survey();
    assert!(
        leader
            .requests
            .push(REQUEST, request, &leader.input.membership, leader.now)
            .is_none()
    );

    let early = leader.autopilot.run(
        leader.health.clone(),
        &leader.input,
        &mut leader.requests,
        leader.now,
    );

    assert!(early.change.is_none() && leader.requests.needs_survey());
    assert_eq!(leader.run_at(0).requested_by, Some(REQUEST));
}

#[test]
fn request_times_out_on_a_leader_that_keeps_stalling() {
    let mut leader = leader(3, 0, &[]);
    leader.run_at(0);
    let request = MemberRequest::Remove(Removal {
        raft_id: 3,
        kind: RemovalKind::Operator.into(),
    });
    leader
        .requests
        .push(REQUEST, request, &leader.input.membership, leader.now);

    let plan = leader.run_at(3);

    assert!(matches!(
        plan.results[..],
        [(REQUEST, Err(ProposeError::Overloaded))]
    ));
}

#[test]
fn only_an_up_to_date_learner_succeeds_a_leaving_voter() {
    let first_change =
        |leaving, change: fn(&mut Leader)| leader(3, 1, &[]).with(change).remove(leaving, RemovalKind::Leave);

    assert_eq!(first_change(2, |_| {}), Ok(vec![PROMOTION]));
    assert_eq!(first_change(4, |_| {}), Ok(vec![removal(4)]));
    assert_eq!(
        first_change(2, |leader| leader.health.peers[2].last_contact = None),
        Ok(vec![removal(2)])
    );
    assert_eq!(
        first_change(2, |leader| leader.reply(4).applied = 0),
        Ok(vec![removal(2)])
    );
}

#[test]
fn leaving_voter_waits_only_for_a_learner_that_is_running() {
    let leaving = |mut leader: Leader| {
        let request = MemberRequest::Remove(Removal {
            raft_id: 2,
            kind: RemovalKind::Leave.into(),
        });
        let membership = &leader.input.membership;
        leader.requests.push(REQUEST, request, membership, leader.now);
        leader
    };
    let mut trailing = leaving(leader(3, 1, &[]).with(|leader| leader.reply(4).applied = COMMIT.0 - 1));

    assert_eq!(changes(trailing.run_at(0)), []);
    trailing.reply(4).applied = COMMIT.0;
    assert_eq!(changes(trailing.run_at(1)), [PROMOTION]);

    assert_eq!(changes(leaving(leader(3, 1, &[(4, 1)])).run_at(0)), [removal(2)]);
}

#[test]
fn new_server_replaces_only_silent_members_with_its_name_or_node_id() {
    let learner = MemberChange::AddLearner(RaftId(9));
    let same_address = ServerRow {
        port: 3,
        ..server(9, 3)
    };
    let two_members = ServerRow {
        node_id: "4".to_owned(),
        ..server(9, 3)
    };

    assert!(
        leader(3, 0, &[(3, 9)])
            .join(server(9, 3))
            .unwrap_err()
            .contains("already has this name")
    );
    assert_eq!(
        leader(3, 0, &[(3, 10)]).join(server(9, 3)),
        Ok(vec![removal(3), learner])
    );
    assert_eq!(
        leader(3, 0, &[(3, 1)]).join(same_address),
        Ok(vec![removal(3), learner])
    );
    assert!(
        leader(5, 0, &[(3, 10)])
            .join(two_members.clone())
            .unwrap_err()
            .contains("already has this node ID")
    );
    assert_eq!(
        leader(5, 0, &[(3, 10), (4, 10)]).join(two_members),
        Ok(vec![removal(3), removal(4), learner])
    );
}

#[test]
fn join_request_does_not_move_a_running_member() {
    let elsewhere = || ServerRow {
        port: 99,
        ..server(3, 3)
    };

    let refusal = leader(3, 0, &[]).join(elsewhere()).unwrap_err();
    assert!(refusal.contains(":99 is refused as a duplicate"), "{refusal}");
    assert_eq!(
        leader(3, 0, &[(3, 2)]).join(elsewhere()),
        Ok(vec![MemberChange::AddVoter(RaftId(3))])
    );
}

#[test]
fn member_that_has_just_restarted_elsewhere_is_not_refused_as_a_clone() {
    let mut leader = leader(3, 0, &[]);
    leader.input.survey.replies.remove(&RaftId(3));
    let join = Join {
        server: Some(ServerRow {
            port: 99,
            ..server(3, 3)
        }),
        is_operator_request: false,
    };
    let (request, membership) = (MemberRequest::Join(join), &leader.input.membership);
    assert!(
        leader
            .requests
            .push(REQUEST, request, membership, leader.now)
            .is_none()
    );

    let plan = leader.run_at(0);
    assert!(plan.results.is_empty() && plan.change.is_none());

    leader.input.survey = self::leader(3, 0, &[(3, 1)]).input.survey;
    assert_eq!(leader.run_at(1).requested_by, Some(REQUEST));
}

#[test]
fn former_server_fails_after_thirty_seconds_and_a_member_recovers_at_once() {
    let health = |kind, before, last| leader(3, 0, &[]).health(kind, before, 0..=last);

    assert_eq!(health(NodeKind::Member(RaftId(3)), "critical", 0), "passing");
    assert_eq!(health(NodeKind::FormerServer, "passing", 30), "stays");
    assert_eq!(health(NodeKind::FormerServer, "passing", 31), "critical");
}

#[test]
fn agent_health_follows_its_heartbeats() {
    let (heard, never) = (
        |ago| NodeKind::Agent(Some(Duration::from_secs(ago))),
        NodeKind::Agent(None),
    );
    let health = |kind, before, last| leader(1, 0, &[]).health(kind, before, 0..=last);

    assert_eq!(health(heard(9), "passing", 11), "stays");
    assert_eq!(health(heard(11), "passing", 11), "critical");
    assert_eq!(
        [health(never, "passing", 10), health(never, "passing", 11)],
        ["stays", "critical"]
    );
    assert_eq!(health(heard(1), "critical", 1), "passing");
    assert_eq!(
        health(never, "critical", 1),
        "stays",
        "a leader change alone must not mark a failed agent as healthy"
    );
    assert_eq!(health(heard(11), "critical", 11), "stays");
    assert_eq!(
        leader(1, 0, &[]).health(never, "passing", (0..=9).chain(12..=21)),
        "stays"
    );
    assert_eq!(
        leader(1, 0, &[]).health(never, "critical", (0..=72 * 3600 + 12).step_by(2)),
        "removed"
    );
}

#[test]
fn agent_is_deregistered_after_its_own_reconnect_timeout() {
    let client = Some(ClientAgent {
        reconnect_timeout_ms: 5000,
        ..ClientAgent::default()
    });
    let node = (
        NodeKind::Agent(None),
        Arc::new(NodeRow {
            client,
            ..NodeRow::default()
        }),
        None,
    );
    let health = |last| {
        let leader = leader(1, 0, &[]).with(|leader| leader.input.nodes.0.push(node.clone()));
        leader.health(NodeKind::Agent(None), "critical", 0..=last)
    };

    assert_eq!([health(15), health(16)], ["stays", "removed"]);
}

#[test]
fn server_survives_a_silence_of_ten_seconds() {
    let health = leader(3, 0, &[(2, 10)]).health(NodeKind::Member(RaftId(2)), "passing", 0..=0);

    assert_eq!(health, "stays");
}

#[test]
fn new_leader_continues_the_silence_of_an_agent_that_it_has_not_heard() {
    let health = |kind, silence_ms, seconds: &[u64]| {
        let inherit = |leader: &mut Leader| {
            leader.autopilot.inherit(vec![SilentNode {
                node: String::new(),
                silence_ms,
            }]);
        };
        leader(1, 0, &[])
            .with(inherit)
            .health(kind, "passing", seconds.iter().copied())
    };
    let (never, heard) = (
        NodeKind::Agent(None),
        NodeKind::Agent(Some(Duration::from_secs(3))),
    );

    assert_eq!(health(never, 8_000, &[0, 1, 2]), "stays");
    assert_eq!(health(never, 8_000, &[0, 1, 2, 3]), "critical");
    assert_eq!(health(never, 9_900, &[0, 1]), "stays");
    assert_eq!(health(heard, 8_000, &[0, 1, 2, 3]), "stays");
    assert_eq!(health(never, 8_000, &[0, 5, 6, 7, 8, 9]), "stays");
}

#[test]
fn new_leader_removes_an_agent_that_failed_long_ago_unless_it_returns() {
    let health = |kind, last| {
        let leader = leader(1, 0, &[]).with(|leader| leader.input.clock_ms = 73 * 3_600_000);
        leader.health(kind, "critical", 0..=last)
    };

    assert_eq!(health(NodeKind::Agent(None), 2), "stays");
    assert_eq!(health(NodeKind::Agent(None), 3), "removed");
    assert_eq!(health(NodeKind::Agent(Some(Duration::ZERO)), 3), "passing");
}

#[test]
fn old_survey_permits_no_membership_change() {
    let changes = |survey_age| {
        let leader = leader(5, 0, &[(2, 11)]).with(|leader| leader.input.survey_age = survey_age);
        leader.changes_at(1).len()
    };

    assert_eq!([changes(Duration::ZERO), changes(Duration::from_secs(3))], [1, 0]);
}

#[test]
fn restored_agents_get_time_to_find_the_cluster() {
    let health = |last| {
        let mut leader = leader(1, 0, &[]);
        (0..60).for_each(|second| drop(leader.run_at(second)));
        leader.input.replaced_at = COMMIT;
        leader.health(NodeKind::Agent(None), "passing", 60..=last)
    };

    assert_eq!([health(80), health(81)], ["stays", "critical"]);
}

#[test]
fn cluster_version_rises_only_while_all_members_run_a_build_that_supports_it() {
    let upgraded = |id| ServerRow {
        max_cluster_version: 2,
        ..server(id, id)
    };
    let proposed_version = |silences: &[(u64, u64)], updated_members| {
        let mut leader = leader(3, 0, silences);
        let context = MembersContext {
            servers: (1..=3).map(upgraded).collect(),
            ..MembersContext::default()
        };
        let before = &leader.input.membership;
        let (after, _) = before.apply_change(before.members().clone(), COMMIT, &context.encode_to_vec());
        (leader.input.membership, leader.input.updated_members) = (Arc::new(after), updated_members);
        let change = leader.run_at(0).change;
        change.map_or(0, |change| change.into_parts().1.cluster_version)
    };

    assert_eq!(proposed_version(&[], vec![]), 2);
    assert_eq!(proposed_version(&[(3, 1)], vec![]), 0, "server 3 is restarting");
    assert_eq!(
        proposed_version(&[], vec![server(3, 3)]),
        0,
        "server 3 was rolled back"
    );
    assert_eq!(
        proposed_version(&[], vec![server(3, 2)]),
        0,
        "server 3 was rolled back, and a name conflict keeps its record from being updated"
    );
}
