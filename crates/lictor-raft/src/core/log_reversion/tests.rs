//! Tests of log reversion and of diverged logs.

use lictor_proto::RaftId;

use super::MessageType;
use crate::core::test_cluster::{TestCluster, config};
use crate::{Config, Input, MemberChange, ProposalId, SimDisk};

/// Returns a three-member cluster led by member 1, in which member 3 restarted with an empty disk after
/// 20 entries were committed.
fn cluster_with_reverted_member() -> TestCluster {
    let mut cluster = TestCluster::with_leader(3);
    cluster.propose(1, 0..20);
    cluster.ticks(10);
    cluster.nodes.remove(&3);
    cluster.start(config(3, 2), SimDisk::default());
    cluster
}

#[test]
fn reverted_member_reports_itself_and_catches_up_without_new_writes() {
    let mut cluster = cluster_with_reverted_member();
    assert_eq!(
        cluster.node(1).core.peers()[1].lag_entries,
        0,
        "the leader should not have detected the reversion yet"
    );

    cluster.tick_until(|cluster| cluster.node(1).core.peers()[1].is_log_reverted);
    cluster.ticks(20);

    let last = cluster.node(1).core.status().last;
    assert_eq!(cluster.node(3).core.status().persisted, last);
    assert_eq!(cluster.node(1).core.peers()[1].matched, last);
    assert_eq!(cluster.leader(), Some(1));
    let demote = Input::ChangeMembers {
        id: ProposalId(100),
        changes: vec![MemberChange::AddLearner(RaftId(3))],
        context: Vec::new(),
    };
    cluster.input(1, demote);
    cluster.settle();
    let peer = cluster.node(1).core.peers()[1];
    assert!(peer.is_learner && !peer.is_log_reverted);
}

#[test]
fn reverted_member_does_not_vote_for_a_lagging_candidate() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.isolated.insert(2);
    cluster.propose(1, 0..20);
    cluster.ticks(10);
    // Only the leader and member 3 have the committed entries. Member 3 loses them and receives one
    // heartbeat, and then the leader is isolated.
    cluster.nodes.remove(&3);
    cluster.start(config(3, 2), SimDisk::default());
    cluster.blocked_links.insert((3, 1));
    cluster.tick_until(|cluster| cluster.node(3).core.is_log_reverted());
    cluster.isolated = [1].into();
    cluster.ticks(200);
    assert_eq!(
        cluster.leader(),
        None,
        "electing a leader would lose committed entries"
    );

    cluster.isolated.clear();
    cluster.blocked_links.clear();
    cluster.tick_until(|cluster| cluster.leader().is_some());
    cluster.ticks(20);
    let commands = cluster
        .node(2)
        .applied
        .iter()
        .filter(|entry| !entry.data.is_empty());
    assert_eq!(commands.count(), 20);
}

/// Crashes and restarts a member, preserving its disk and its record of the log positions that members
/// have acknowledged.
fn restart(cluster: &mut TestCluster, id: u64) {
    let acked_positions = cluster.node(id).core.acked_positions().clone();
    let (disk, _) = cluster.crash(id, 0);
    cluster.start(
        Config {
            acked_positions,
            ..config(id, 3)
        },
        disk,
    );
}

#[test]
fn later_leader_detects_an_earlier_reversion() {
    let mut cluster = cluster_with_reverted_member();
    cluster.isolated.insert(3);
    restart(&mut cluster, 1);
    restart(&mut cluster, 2);
    cluster.tick_until(|cluster| cluster.leader() == Some(1));

    cluster.isolated.clear();

    cluster.tick_until(|cluster| cluster.node(1).core.peers()[1].is_log_reverted);
    cluster.tick_until(|cluster| !cluster.node(3).core.is_log_reverted());
}

#[test]
fn reverted_and_lagging_members_cannot_elect_a_leader() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.propose(1, 0..20);
    cluster.ticks(10);
    cluster.isolated = [2].into();
    cluster.propose(1, 20..40);
    cluster.ticks(10);
    cluster.isolated = [1].into();
    cluster.start(config(3, 2), SimDisk::default());
    restart(&mut cluster, 2);

    cluster.ticks(200);

    assert_eq!(
        cluster.leader(),
        None,
        "electing a leader would lose the last 20 committed entries"
    );
    restart(&mut cluster, 3);
    assert!(cluster.node(3).core.is_log_reverted());
}

#[test]
fn reverted_members_vote_if_the_others_are_not_a_quorum() {
    let mut cluster = cluster_with_reverted_member();
    cluster.start(config(2, 2), SimDisk::default());
    restart(&mut cluster, 1);

    cluster.tick_until(|cluster| cluster.leader().is_some());

    assert_eq!(cluster.leader(), Some(1));
}

#[test]
fn reverted_majority_is_notified_before_it_elects_a_leader() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.propose(1, 0..20);
    cluster.ticks(10);
    for id in [1, 2] {
        cluster.start(config(id, 2), SimDisk::default());
    }
    restart(&mut cluster, 3);

    cluster.tick_until(|cluster| cluster.leader().is_some());

    assert_eq!(cluster.leader(), Some(3));
}

#[test]
fn reverted_member_does_not_apply_its_uncommitted_tail() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.isolated = [1].into();
    cluster.propose(1, 100..140);
    cluster.tick_until(|cluster| cluster.leader() == Some(2));
    let copy = cluster.node(1).disk.image();
    cluster.isolated.clear();
    cluster.propose(2, 0..20);
    cluster.ticks(20);

    cluster.start(config(1, 2), copy);
    cluster.ticks(20);

    let [one, other] = [1, 2].map(|id| {
        cluster
            .node(id)
            .applied
            .iter()
            .map(|entry| entry.data.clone())
            .collect::<Vec<_>>()
    });
    assert_eq!(one, other);
}

#[test]
fn diverged_member_does_not_count_toward_a_quorum() {
    for written in [1, 60] {
        check_diverged_member_returns(written);
    }
}

fn check_diverged_member_returns(written: u64) {
    let mut cluster = TestCluster::with_leader(3);
    cluster.propose(1, 0..20);
    cluster.ticks(10);
    cluster.isolated = [3].into();
    for id in [1, 2] {
        cluster.start(config(id, 2), SimDisk::default());
    }
    cluster.ticks(60);
    restart(&mut cluster, 1);
    cluster.tick_until(|cluster| cluster.leader().is_some());
    let leader = cluster.leader().unwrap();
    cluster.propose(leader, 200..200 + written);
    cluster.ticks(10);
    cluster.isolated.clear();
    cluster.ticks(10);
    let commit = cluster.node(leader).core.status().commit;

    cluster.isolated = [3 - leader].into();
    cluster.propose(leader, 100..105);
    cluster.ticks(5);

    assert_eq!(cluster.node(leader).core.status().commit, commit);
    assert!(cluster.node(3).core.has_diverged());
    restart(&mut cluster, 3);
    assert!(cluster.node(3).core.has_diverged());
}

#[test]
fn reverted_member_forgets_an_unresponsive_leader() {
    let mut cluster = cluster_with_reverted_member();
    cluster.blocked_links.insert((3, 1));
    cluster.tick_until(|cluster| cluster.node(3).core.is_log_reverted());

    cluster.isolated = [3].into();

    cluster.tick_until(|cluster| cluster.node(3).core.status().leader.is_none());
}

#[test]
fn diverged_sole_voter_does_not_lead_after_a_restart() {
    let mut cluster = TestCluster::with_leader(1);
    let mut later = TestCluster::with_leader(3);
    later.propose(1, 0..20);
    later.ticks(10);
    later.isolated = [1].into();
    later.tick_until(|later| later.leader() == Some(2));
    later.ticks(10);
    let heartbeat = later
        .sent(MessageType::MsgHeartbeat)
        .into_iter()
        .rfind(|sent| sent.to == 1)
        .unwrap()
        .clone();

    cluster.input(1, Input::Peer(later.node(2).core.encode_message(&heartbeat)));
    restart(&mut cluster, 1);
    cluster.ticks(100);

    assert_eq!(cluster.leader(), None);
}

/// Returns a heartbeat with the positions that member 1, the leader, knows now.
fn heartbeat_to_member_2(cluster: &mut TestCluster) -> crate::PeerMessage {
    let mut heartbeat = super::Message {
        from: 1,
        to: 2,
        term: cluster.node(1).core.status().term.0,
        ..Default::default()
    };
    heartbeat.set_msg_type(MessageType::MsgHeartbeat);
    cluster.node(1).core.encode_message(&heartbeat)
}

#[test]
fn delayed_heartbeat_does_not_erase_later_acknowledgements() {
    let mut cluster = TestCluster::with_leader(3);
    let mut delayed = Vec::new();
    // The first heartbeat may have no position for member 3. The second has an older one.
    for proposals in [0..20, 20..40] {
        delayed.push(heartbeat_to_member_2(&mut cluster));
        cluster.propose(1, proposals);
        cluster.ticks(10);
    }
    let last = cluster.node(1).core.last_term_index();

    for heartbeat in delayed {
        cluster.input(2, Input::Peer(heartbeat));

        let known = cluster.node(2).core.acked_positions();
        assert_eq!([known.get(1), known.get(3)], [last, last]);
    }
}

#[test]
fn leader_replaces_the_positions_of_a_lost_history() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.isolated.insert(3);
    cluster.ticks(10);
    // Member 2 has heard of entries of an earlier term that no server has any more.
    let lost = (lictor_proto::Term(1), lictor_proto::LogIndex(70));
    let known = &mut cluster.node(2).core.reversion.acked_positions;
    known.0.insert(3, lost);
    cluster.node(1).core.reversion.acked_positions.0.remove(&3);
    let heartbeat = heartbeat_to_member_2(&mut cluster);

    cluster.input(2, Input::Peer(heartbeat));

    assert!(!cluster.node(2).core.acked_positions().contains(RaftId(3)));
}
