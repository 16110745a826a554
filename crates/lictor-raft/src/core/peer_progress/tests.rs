use lictor_proto::{LogIndex, RaftId};
use raft::eraftpb::MessageType;

use crate::core::test_cluster::{StateView, TestCluster, config};
use crate::{
    Config, Input, LogPosition, MemberChange, Membership, MonoTime, ProposalId, ReadId, RejectReason,
    ReplicationState, SimDisk, StateMetadata,
};

fn change_members(cluster: &mut TestCluster, leader: u64, id: u64, changes: &[MemberChange]) {
    let input = Input::ChangeMembers {
        id: ProposalId(id),
        changes: changes.to_vec(),
        context: Vec::new(),
    };
    cluster.input(leader, input);
}

/// Starts a member with an empty log, state and membership.
fn start_empty(cluster: &mut TestCluster, id: u64) {
    let mark = StateMetadata {
        applied: LogPosition::ZERO,
        installed: true,
        members: Membership::default(),
    };
    let applied = Vec::new();
    cluster.flushed.insert(id, StateView { mark, applied });
    cluster.start(config(id, 1), SimDisk::default());
}

#[test]
fn leader_reports_follower_lag_and_last_contact() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.ticks(5);
    cluster.isolated.insert(3);
    let silent_since = cluster.now;
    cluster.ticks(10);
    cluster.propose(1, 0..7);
    cluster.ticks(5);

    let peers = cluster.node(1).core.peers();

    let ids: Vec<_> = peers.iter().map(|peer| (peer.id, peer.lag_entries)).collect();
    assert_eq!(ids, [(RaftId(2), 0), (RaftId(3), 7)]);
    assert!(peers[0].last_contact.unwrap() > MonoTime(silent_since.0 + 200));
    assert!(peers[1].last_contact.unwrap() <= silent_since);
    assert_eq!(peers[0].state, ReplicationState::Replicating);
    assert!(peers.iter().all(|peer| !peer.is_learner));
    assert!(
        cluster.node(2).core.peers().is_empty(),
        "only the leader should report peer progress"
    );
}

#[test]
fn reads_do_not_trigger_repeated_appends_to_a_probed_follower() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.nodes.get_mut(&3).unwrap().paused = true;
    cluster.input(1, Input::Unreachable(RaftId(3)));
    cluster.propose(1, 0..100);
    cluster.settle();
    // Member 3 now receives messages, but its disk is stalled.
    cluster.node(3).paused = false;
    cluster.node(3).stall_disk = true;
    cluster.settle();
    cluster.sent.clear();

    for id in 0..100 {
        let id = ReadId(1000 + id);
        cluster.input(
            1,
            Input::ReadIndex {
                id,
                allow_lease: false,
            },
        );
        cluster.settle();
    }

    assert_eq!(cluster.node(1).reads.len(), 100);
    let appends = cluster.sent(MessageType::MsgAppend);
    let entries: usize = appends.iter().map(|message| message.entries.len()).sum();
    assert!(entries <= 100, "{entries} entries were sent");
}

#[test]
fn follower_reports_last_contact_with_the_leader() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.ticks(10);
    let last_contact = cluster.node(2).core.status().last_contact.unwrap();
    assert!(cluster.now.0 - last_contact.0 <= 60);
    assert_eq!(cluster.node(1).core.status().last_contact, None);

    cluster.isolated.insert(2);
    cluster.ticks(10);

    let later = cluster.node(2).core.status().last_contact.unwrap();
    assert!(cluster.now.0 - later.0 >= 200);
}

#[test]
fn best_successor_is_the_most_up_to_date_active_voter() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.node(2).stall_disk = true;
    cluster.propose(1, 0..5);
    cluster.ticks(5);

    assert_eq!(cluster.node(1).core.best_successor(), Some(RaftId(3)));
    assert_eq!(
        cluster.node(2).core.best_successor(),
        None,
        "a follower should have no successor"
    );
    cluster.isolated.insert(3);
    // Wait for two quorum checks, so that raft-rs marks member 3 as inactive.
    cluster.ticks(40);
    assert_eq!(cluster.node(1).core.best_successor(), Some(RaftId(2)));
}

#[test]
fn leadership_transfer_aborts_after_an_election_timeout() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.isolated.insert(2);
    cluster.propose(1, 0..1);
    cluster.settle();
    cluster.input(1, Input::TransferLeadership(RaftId(2)));
    cluster.propose(1, 1..2);
    assert_eq!(
        cluster.node(1).rejected,
        [(ProposalId(1), RejectReason::Transferring)]
    );

    cluster.ticks(17);

    cluster.propose(1, 2..3);
    cluster.settle();
    assert_eq!(cluster.node(1).rejected.len(), 1);
    assert_eq!(
        cluster.node(1).applied.last().and_then(|entry| entry.proposal),
        Some(ProposalId(2))
    );
}

#[test]
fn transfer_to_a_learner_non_member_or_self_is_ignored() {
    let mut cluster = TestCluster::with_leader(3);
    change_members(&mut cluster, 1, 0, &[MemberChange::AddLearner(RaftId(9))]);
    cluster.settle();

    cluster.input(1, Input::TransferLeadership(RaftId(9)));
    cluster.input(1, Input::TransferLeadership(RaftId(77)));
    cluster.input(1, Input::TransferLeadership(RaftId(1)));
    cluster.propose(1, 1..2);
    cluster.settle();

    assert_eq!(cluster.node(1).rejected, []);
    assert_eq!(cluster.leader(), Some(1));
}

#[test]
fn isolated_member_is_replaced_through_joint_consensus() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.propose(1, 0..20);
    cluster.ticks(5);
    cluster.isolated.insert(3);
    cluster.ticks(5);
    let term = cluster.node(1).core.status().term;

    start_empty(&mut cluster, 4);
    let replace = [
        MemberChange::AddLearner(RaftId(4)),
        MemberChange::Remove(RaftId(3)),
    ];
    change_members(&mut cluster, 1, 100, &replace);
    cluster.tick_until(|cluster| cluster.node(4).installs == 1);
    cluster.ticks(10);
    change_members(&mut cluster, 1, 101, &[MemberChange::AddVoter(RaftId(4))]);
    cluster.ticks(10);

    let members = cluster.node(4).core.members();
    assert_eq!(
        members.voters().collect::<Vec<_>>(),
        [RaftId(1), RaftId(2), RaftId(4)]
    );
    assert!(!members.is_joint());
    // The removed member reconnects and must not disrupt the cluster.
    cluster.isolated.clear();
    cluster.ticks(100);
    assert_eq!(cluster.leader(), Some(1));
    assert_eq!(cluster.node(1).core.status().term, term);
    // The new member counts toward the quorum: it and the leader can commit without member 2.
    cluster.isolated.extend([2, 3]);
    cluster.propose(1, 200..201);
    cluster.ticks(5);
    assert_eq!(
        cluster.node(4).applied.last().map(|entry| entry.data.clone()),
        Some("command 200".into())
    );
}

#[test]
fn removed_leader_steps_down_and_cluster_continues() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.ticks(5);

    change_members(&mut cluster, 1, 0, &[MemberChange::Remove(RaftId(1))]);
    cluster.settle();

    assert!(!cluster.node(1).core.status().is_leader);
    assert!(!cluster.has_lease(1));
    let ticks = cluster.tick_until(|cluster| cluster.leader().is_some());
    assert!(ticks <= 20, "the election took {ticks} ticks");
    let leader = cluster.leader().unwrap();
    cluster.propose(leader, 1..2);
    cluster.ticks(5);
    assert_eq!(
        cluster
            .node(leader)
            .applied
            .last()
            .and_then(|entry| entry.proposal),
        Some(ProposalId(1))
    );
}

#[test]
fn leader_demoted_to_learner_steps_down() {
    let mut cluster = TestCluster::with_leader(3);

    change_members(&mut cluster, 1, 0, &[MemberChange::AddLearner(RaftId(1))]);
    cluster.ticks(60);

    assert!(matches!(cluster.leader(), Some(2 | 3)));
    assert_eq!(
        cluster.node(1).core.members().learners().collect::<Vec<_>>(),
        [RaftId(1)]
    );
}

#[test]
fn follower_read_waits_for_first_commit_of_new_leader() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.propose(1, 0..5);
    cluster.ticks(5);
    let floor = cluster.node(1).core.status().commit;
    cluster.isolated.insert(1);
    cluster.node(3).stall_disk = true;
    cluster.node(2).stall_disk = false;
    // Let member 2 become leader while member 3 cannot persist the new leader's no-op.
    cluster.ticks(16);
    cluster.node(3).stall_disk = false;
    cluster.tick_until(|cluster| cluster.node(2).core.status().is_leader);
    cluster.node(3).stall_disk = true;
    cluster.input(
        3,
        Input::ReadIndex {
            id: ReadId(1),
            allow_lease: false,
        },
    );
    cluster.ticks(5);

    cluster.node(3).stall_disk = false;
    cluster.tick_until(|cluster| !cluster.node(3).reads.is_empty());

    assert!(
        cluster.node(3).reads[0].1 > floor,
        "the read index should include the new leader's no-op"
    );
}

#[test]
fn stale_rejection_while_probing_does_not_stop_replication() {
    // Reproduces raft-rs bug #555: a stale append rejection moves a follower's next index below its matched
    // index.
    let mut cluster = TestCluster::with_leader(3);
    cluster.propose(1, 0..30);
    cluster.ticks(5);
    let matched = cluster.node(1).core.peers()[0].matched;
    cluster.input(1, Input::Unreachable(RaftId(2)));
    assert_eq!(cluster.node(1).core.peers()[0].state, ReplicationState::Probing);
    cluster.deliver_stale_rejection();
    assert!(
        cluster.node(1).core.peers()[0].next <= matched,
        "expected raft-rs #555 to move the next index back; the bug may have been fixed upstream"
    );
    cluster.propose(1, 30..31);
    cluster.ticks(10);

    assert_eq!(cluster.node(1).core.peers()[0].lag_entries, 0);
}

#[test]
fn follower_with_apply_backlog_votes_but_does_not_campaign() {
    // A member with many unapplied entries must not campaign, because raft-rs would load them all into memory
    // (raft-rs #530).
    let mut cluster = TestCluster::new(3);
    let disk = cluster.node(2).disk.clone();
    let lagging = Config {
        max_unapplied_entries: 20,
        ..config(2, 1)
    };
    cluster.start(lagging, disk);
    cluster.tick_until(|cluster| cluster.node(1).core.status().is_leader);
    cluster.node(2).stall_apply = true;
    cluster.propose(1, 0..50);
    cluster.ticks(5);

    cluster.isolated.insert(1);
    cluster.sent.clear();
    cluster.tick_until(|cluster| cluster.leader().is_some());

    assert_eq!(
        cluster.leader(),
        Some(3),
        "member 3 should be elected with the vote of member 2"
    );
    let pre_votes = cluster.sent(MessageType::MsgRequestPreVote);
    assert!(pre_votes.iter().all(|message| message.from == 3));
}

#[test]
fn log_is_retained_for_a_lagging_follower_up_to_the_limit() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.node(3).stall_disk = true;
    cluster.propose(1, 0..30);
    cluster.ticks(5);
    cluster.flush(1);
    assert_eq!(
        cluster.node(1).core.status().first,
        LogIndex(3),
        "the leader should retain all entries that the follower has not persisted"
    );

    cluster.propose(1, 30..100);
    cluster.ticks(5);
    cluster.flush(1);
    let status = cluster.node(1).core.status();
    assert_eq!(
        status.first.0,
        status.applied.0 - 50 + 1,
        "the leader should retain only `max_retained_entries` entries"
    );
}

#[test]
fn restore_compacts_the_log_unless_a_live_follower_needs_it() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.isolated.insert(3);
    cluster.propose(1, 0..30);
    cluster.ticks(5);
    let restored = cluster.node(1).core.status().applied;

    // Even after a snapshot restore, the leader retains earlier log entries for a follower that has not timed
    // out, because that follower can still obtain the snapshot file and replay the restore.
    cluster.input(1, Input::Restored(restored));
    assert_eq!(cluster.node(1).core.status().first, LogIndex(3));
    cluster.input(2, Input::Restored(restored));
    assert_eq!(cluster.node(2).core.status().first.0, restored.0 + 1);

    cluster.ticks(60);
    cluster.propose(1, 30..32);
    cluster.ticks(5);
    cluster.report_flush(1, LogIndex(restored.0 + 1));
    assert_eq!(cluster.node(1).core.status().first.0, restored.0 + 1);

    // The entries are now compacted, so member 3 needs a Raft snapshot.
    cluster.isolated.clear();
    cluster.tick_until(|cluster| cluster.node(3).installs == 1);
}

#[test]
fn log_is_not_retained_for_an_unresponsive_follower() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.isolated.insert(3);
    cluster.propose(1, 0..30);
    cluster.ticks(5);
    cluster.flush(1);
    assert_eq!(cluster.node(1).core.status().first, LogIndex(3));

    cluster.ticks(60);
    cluster.flush(1);

    let status = cluster.node(1).core.status();
    assert_eq!(
        status.first.0,
        status.applied.0 - 10 + 1,
        "the leader should retain only `trailing_entries` entries"
    );
}

#[test]
fn successor_exists_between_a_quorum_check_and_the_next_heartbeat_response() {
    for ticks in 15..30 {
        let mut cluster = TestCluster::with_leader(3);
        cluster.ticks(ticks);
        cluster.isolated.extend([2, 3]);

        cluster.ticks(1);

        assert!(
            cluster.node(1).core.best_successor().is_some(),
            "after {ticks} ticks"
        );
    }
}
