//! Autopilot tests. Server 1 is the leader, servers 2 and 3 are voters, and server 4 is a learner.

use std::sync::Arc;

use lictor_proto::{LogIndex, MonoTime, Term};
use lictor_raft::{PeerStage, Status};

use super::*;
use crate::Nodes;

/// Returns the leader's view when servers 2, 3 and 4 were last heard from the given numbers of seconds ago.
fn survey(silences: [u64; 3]) -> Survey {
    let (now, index) = (1_000_000, LogIndex(7));
    let peer = |(id, silence): (u64, u64)| PeerProgress {
        id: RaftId(id),
        is_learner: id == 4,
        matched: index,
        next: index,
        stage: PeerStage::Replicating,
        recent_active: true,
        lag_entries: 0,
        last_contact: Some(MonoTime(now - silence * 1000)),
        is_old_copy: false,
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
    Survey {
        status,
        now: MonoTime(now),
        peers: (2..).zip(silences).map(peer).collect(),
        stable: BTreeMap::new(),
    }
}

/// Runs autopilot with the same input at each of the given times, in seconds, and returns the last plan.
fn after(looks: impl Iterator<Item = u64>, silences: [u64; 3], nodes: Nodes) -> Plan {
    let voters = (1..=3).map(|raft_id| ServerRow {
        raft_id,
        ..ServerRow::default()
    });
    let roster = Arc::new(Roster::founding(voters));
    let signs = Signs {
        roster,
        autopilot: Arc::default(),
        heard: Heard::new(),
        said: Vec::new(),
        nodes,
    };
    let (mut keeper, survey) = (Keeper::default(), survey(silences));
    looks.fold(Plan::default(), |_, at| {
        keeper.look(&survey, &signs, Duration::from_secs(at))
    })
}

/// Returns the change that autopilot proposes for a node's health check while server 2 is unreachable.
fn health(whose: Whose, before: &str, looks: impl Iterator<Item = u64>) -> String {
    let check = CheckRow {
        status: before.to_owned(),
        ..CheckRow::default()
    };
    let nodes = Nodes(vec![(whose, Arc::default(), Some(Arc::new(check)))]);
    match after(looks, [60, 0, 60], nodes).commands.pop() {
        None => "stays".to_owned(),
        Some(Command::Register(register)) => register.checks[0].status.clone(),
        Some(_) => "removed".to_owned(),
    }
}

#[test]
fn only_a_dead_voter_gives_up_its_place_and_only_to_a_learner_that_is_stable() {
    let changes = |seconds, silences| after(0..=seconds, silences, Nodes::default()).changes;
    let (votes, goes) = (MemberChange::AddVoter(RaftId(4)), |id| {
        MemberChange::Remove(RaftId(id))
    });

    assert_eq!(changes(60, [60, 0, 60]), []);
    assert_eq!(changes(9, [60, 0, 0]), []);
    assert_eq!(changes(10, [0, 0, 0]), [votes]);
    assert_eq!(
        changes(10, [3, 0, 0]),
        [],
        "promotion must wait while a voter is suspect"
    );
    assert_eq!(changes(10, [3, 6, 0]), [votes, goes(3)]);
    assert_eq!(changes(10, [6, 3, 0]), [votes, goes(2)]);
}

#[test]
fn a_leader_that_is_new_or_stood_still_listens_before_it_calls_a_server_dead() {
    let silent = Whose::Member(RaftId(2));

    assert_eq!(health(silent, "passing", 0..=5), "stays");
    assert_eq!(health(silent, "passing", 0..=6), "critical");
    assert_eq!(health(silent, "passing", (0..=5).chain(8..=13)), "stays");
    assert_eq!(health(Whose::Member(RaftId(3)), "critical", 0..=0), "passing");
    assert_eq!(health(Whose::Former, "passing", 0..=30), "stays");
    assert_eq!(health(Whose::Former, "passing", 0..=31), "critical");
}

#[test]
fn an_agent_is_dead_after_its_silence_and_alive_when_it_was_heard() {
    let (heard, never) = (
        |ago| Whose::Agent(Some(Duration::from_secs(ago))),
        Whose::Agent(None),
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
