//! Autopilot tests. Server 1 is the leader, servers 2 and 3 are voters, and server 4 is a learner.

use std::sync::Arc;

use lictor_proto::{LogIndex, MonoTime, Term};
use lictor_raft::{ReplicationState, Status};

use super::*;
use crate::MonitoredNodes;

/// Returns the leader's view of cluster health, in which servers 2, 3 and 4 were last heard from `silences`
/// seconds ago.
fn cluster_health(silences: [u64; 3]) -> ClusterHealth {
    let (now, index) = (1_000_000, LogIndex(7));
    let peer = |(id, silence): (u64, u64)| PeerProgress {
        id: RaftId(id),
        is_learner: id == 4,
        matched: index,
        next: index,
        state: ReplicationState::Replicating,
        recent_active: true,
        lag_entries: 0,
        last_contact: Some(MonoTime(now - silence * 1000)),
        is_log_reverted: false,
        disk: lictor_raft::DiskStatus::Ok,
    };
    let status = Status {
        term: Term(2),
        leader: Some(RaftId(1)),
        is_leader: true,
        is_candidate: false,
        commit: index,
        applied: index,
        first: index,
        last: index,
        persisted: index,
        last_contact: None,
    };
    ClusterHealth {
        status,
        now: MonoTime(now),
        peers: (2..).zip(silences).map(peer).collect(),
        disk: lictor_raft::DiskStatus::Ok,
        healthy_for: BTreeMap::new(),
        promotion_blockers: BTreeMap::new(),
    }
}

/// Runs autopilot with the same input at each of the given times, in seconds, and returns the last plan.
fn last_plan(
    run_times: impl Iterator<Item = u64>,
    silences: [u64; 3],
    nodes: MonitoredNodes,
) -> AutopilotPlan {
    let voters = (1..=3).map(|raft_id| ServerRow {
        raft_id,
        ..ServerRow::default()
    });
    let membership = Arc::new(ClusterMembership::initial(voters));
    let input = AutopilotInput {
        membership,
        autopilot: Arc::default(),
        last_contacts: LastContacts::new(),
        updated_members: Vec::new(),
        nodes,
    };
    let (mut autopilot, cluster) = (Autopilot::default(), cluster_health(silences));
    run_times.fold(AutopilotPlan::default(), |_, at| {
        autopilot.run(&cluster, &input, Duration::from_secs(at))
    })
}

/// Returns the change that autopilot proposes for a node's health check while server 2 is unreachable.
fn health(kind: NodeKind, before: &str, run_times: impl Iterator<Item = u64>) -> String {
    let check = CheckRow {
        status: before.to_owned(),
        ..CheckRow::default()
    };
    let nodes = MonitoredNodes(vec![(kind, Arc::default(), Some(Arc::new(check)))]);
    match last_plan(run_times, [60, 0, 60], nodes).commands.pop() {
        None => "stays".to_owned(),
        Some(Command::Register(register)) => register.checks[0].status.clone(),
        Some(_) => "removed".to_owned(),
    }
}

/// Returns the servers 1 to `count`, named after their Raft IDs, as voters.
fn voters(count: u64) -> ClusterMembership {
    ClusterMembership::initial((1..=count).map(|id| server(id, id)))
}

fn server(raft_id: u64, name: u64) -> ServerRow {
    ServerRow {
        raft_id,
        name: format!("server-{name}"),
        node_id: raft_id.to_string(),
        ..ServerRow::default()
    }
}

/// Returns the plan after `seconds` of leadership, if server 4 is a voter too.
fn plan_with_four_voters(seconds: u64, silences: [u64; 3], config: AutopilotConfig) -> AutopilotPlan {
    let input = AutopilotInput {
        membership: Arc::new(voters(4)),
        autopilot: Arc::new(config),
        last_contacts: LastContacts::new(),
        updated_members: Vec::new(),
        nodes: MonitoredNodes::default(),
    };
    let (mut autopilot, mut cluster) = (Autopilot::default(), cluster_health(silences));
    cluster.peers[2].is_learner = false;
    (0..=seconds).fold(AutopilotPlan::default(), |_, at| {
        autopilot.run(&cluster, &input, Duration::from_secs(at))
    })
}

#[test]
fn stable_learner_is_promoted_and_replaces_only_a_dead_voter() {
    let changes = |seconds, silences| last_plan(0..=seconds, silences, MonitoredNodes::default()).changes;

    assert_eq!(changes(9, [0, 0, 0]), []);
    let promotion = MemberChange::AddVoter(RaftId(4));
    assert_eq!(changes(10, [0, 0, 0]), [promotion]);
    assert_eq!(changes(10, [3, 0, 0]), [promotion]);
    assert_eq!(
        changes(10, [3, 6, 0]),
        [promotion, MemberChange::Remove(RaftId(3))]
    );
}

#[test]
fn dead_voters_are_removed_one_at_a_time_after_45_seconds() {
    let plan = |seconds, silences| plan_with_four_voters(seconds, silences, AutopilotConfig::default());

    assert_eq!(plan(90, [45, 0, 0]).changes, []);
    assert_eq!(
        plan(45, [90, 0, 0]).changes,
        [],
        "a new leader must observe the silence itself"
    );
    let removal = plan(46, [0, 46, 46]);
    assert_eq!(removal.changes, [MemberChange::Remove(RaftId(3))]);
    assert_eq!(removal.commands, [deregister_command("server-3")]);
    assert!(
        removal.context.removed_by_operator.is_empty(),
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
        plan_with_four_voters(90, [90, 0, 0], config).changes.len()
    };

    assert_eq!(
        [removals(true, 3), removals(true, 4), removals(false, 0)],
        [1, 0, 0]
    );
    assert_eq!(
        last_plan(0..=90, [90, 0, 90], MonitoredNodes::default()).changes,
        [MemberChange::Remove(RaftId(4))],
        "of three voters and a learner, only the learner may be removed"
    );
}

#[test]
fn only_an_up_to_date_learner_succeeds_a_leaving_voter() {
    let changes = |leaving, change: fn(&mut ClusterHealth)| {
        let mut health = cluster_health([0, 0, 0]);
        change(&mut health);
        plan_successor(RaftId(leaving), &voters(3), &health, &AutopilotConfig::default()).changes
    };

    assert_eq!(changes(2, |_| {}), [MemberChange::AddVoter(RaftId(4))]);
    assert_eq!(changes(4, |_| {}), []);
    assert_eq!(changes(2, |health| health.now.0 += 2000), []);
    assert_eq!(changes(2, |health| health.status.commit.0 += 1000), []);
    assert_eq!(
        changes(2, |health| health.peers[2].state = ReplicationState::Snapshotting),
        []
    );
}

#[test]
fn former_member_rejoins_unless_another_server_has_taken_its_name() {
    let (left, _) = voters(3).apply_change(voters(2).members().clone(), LogIndex(8), &[]);
    let join = |server| {
        let request = AddMemberRequest {
            server,
            is_operator_request: false,
            last_contacts: LastContacts::new(),
        };
        plan_add_member(request, &left, &cluster_health([0, 0, 0]))
    };

    let rejoin = join(server(3, 3)).unwrap();
    assert_eq!(rejoin.changes, [MemberChange::AddLearner(RaftId(3))]);
    assert!(rejoin.context.removed_by_operator.is_empty());
    assert_eq!(join(server(9, 3)).unwrap().context.removed_by_operator, [3]);
    assert!(matches!(join(server(3, 2)), Err(JoinRefusal::Conflict { .. })));
}

#[test]
fn new_or_stalled_leader_waits_before_marking_server_dead() {
    let silent = NodeKind::Member(RaftId(2));

    assert_eq!(health(silent, "passing", 0..=5), "stays");
    assert_eq!(health(silent, "passing", 0..=6), "critical");
    assert_eq!(health(silent, "passing", (0..=5).chain(8..=13)), "stays");
    assert_eq!(health(NodeKind::Member(RaftId(3)), "critical", 0..=0), "passing");
    assert_eq!(health(NodeKind::FormerServer, "passing", 0..=30), "stays");
    assert_eq!(health(NodeKind::FormerServer, "passing", 0..=31), "critical");
}

#[test]
fn agent_health_follows_its_heartbeats() {
    let (heard, never) = (
        |ago| NodeKind::Agent(Some(Duration::from_secs(ago))),
        NodeKind::Agent(None),
    );

    assert_eq!(health(heard(9), "passing", 0..=11), "stays");
    assert_eq!(health(heard(11), "passing", 0..=11), "critical");
    assert_eq!(health(never, "passing", 0..=11), "critical");
    assert_eq!(health(heard(1), "critical", 0..=1), "passing");
    assert_eq!(
        health(never, "critical", 0..=1),
        "stays",
        "a leader change alone must not mark a failed agent as healthy"
    );
    assert_eq!(health(heard(11), "critical", 0..=11), "stays");
    assert_eq!(
        health(never, "critical", (0..=72 * 3600 + 2).step_by(2)),
        "removed"
    );
}
