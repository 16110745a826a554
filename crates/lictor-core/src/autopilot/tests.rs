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

#[test]
fn only_dead_voter_is_replaced_and_only_by_stable_learner() {
    let changes = |seconds, silences| last_plan(0..=seconds, silences, MonitoredNodes::default()).changes;
    let (promote, remove) = (MemberChange::AddVoter(RaftId(4)), |id| {
        MemberChange::Remove(RaftId(id))
    });

    assert_eq!(changes(60, [60, 0, 60]), []);
    assert_eq!(changes(9, [60, 0, 0]), []);
    assert_eq!(changes(10, [0, 0, 0]), [promote]);
    assert_eq!(
        changes(10, [3, 0, 0]),
        [],
        "promotion must wait while a voter is suspect"
    );
    assert_eq!(changes(10, [3, 6, 0]), [promote, remove(3)]);
    assert_eq!(changes(10, [6, 3, 0]), [promote, remove(2)]);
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
