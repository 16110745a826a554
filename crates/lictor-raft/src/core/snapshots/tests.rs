use lictor_proto::{LogIndex, RaftId};
use raft::eraftpb::{Message, MessageType};

use crate::core::test_cluster::{ApplyWork, TestCluster, config};
use crate::{Input, LogPosition, PeerMessage, Proposal, ProposalId, ReplicationState};

/// Returns a cluster in which member 3 was isolated while the others wrote 100 entries and compacted their
/// logs.
fn cluster_with_lagging_follower() -> TestCluster {
    let mut cluster = TestCluster::with_leader(3);
    cluster.isolated.insert(3);
    // Wait until the leader stops retaining entries for member 3.
    cluster.ticks(60);
    cluster.propose(1, 0..100);
    cluster.ticks(5);
    cluster.flush(1);
    cluster.flush(2);
    cluster.settle();
    let (first, last) = (
        cluster.node(1).core.status().first,
        cluster.node(3).core.status().last,
    );
    assert!(
        first > last,
        "the leader's log should be compacted past the follower's last entry"
    );
    cluster
}

/// Returns a cluster whose leader waits for a snapshot for member 3 and has deferred an append to member 2. The
/// leader's next input starts a new step.
fn cluster_with_snapshot_request_and_deferred_append() -> TestCluster {
    let mut cluster = cluster_with_lagging_follower();
    cluster.node(1).stall_snapshots = true;
    cluster.isolated.clear();
    cluster.tick_until(|cluster| !cluster.node(1).snapshot_requests.is_empty());
    let data = vec![7; usize::try_from(config(1, 1).max_append_bytes).unwrap()];
    let proposal = |id| Proposal {
        id: ProposalId(id),
        data: data.clone(),
    };
    cluster.input(1, Input::Propose((100..106).map(proposal).collect()));
    cluster.settle();
    assert!(
        cluster.node(2).core.status().last < cluster.node(1).core.status().last,
        "the entries should not fit in one step"
    );
    cluster.advance(1);
    cluster
}

fn same_state(cluster: &mut TestCluster, one: u64, two: u64) -> bool {
    let contents = |cluster: &mut TestCluster, id| -> Vec<_> {
        let applied = &cluster.node(id).applied;
        applied
            .iter()
            .map(|entry| (entry.index, entry.term, entry.data.clone()))
            .collect()
    };
    contents(cluster, one) == contents(cluster, two)
        && cluster.nodes[&one].applied_to == cluster.nodes[&two].applied_to
}

#[test]
fn follower_behind_compaction_gets_a_snapshot_then_the_log() {
    let mut cluster = cluster_with_lagging_follower();

    cluster.isolated.clear();
    cluster.ticks(10);
    cluster.propose(1, 100..110);
    cluster.ticks(5);

    assert_eq!(cluster.node(3).installs, 1);
    assert!(same_state(&mut cluster, 1, 3));
    assert!(
        cluster.node(3).core.status().first > LogIndex(90),
        "the follower's log should start after the snapshot"
    );
    let peer = cluster.node(1).core.peers().pop().unwrap();
    assert_eq!((peer.id, peer.state), (RaftId(3), ReplicationState::Replicating));
}

#[test]
fn snapshot_is_requested_once_until_the_runtime_responds() {
    let mut cluster = cluster_with_lagging_follower();
    cluster.node(1).stall_snapshots = true;

    cluster.isolated.clear();
    cluster.ticks(30);
    assert_eq!(cluster.node(1).snapshot_requests, [RaftId(3)]);

    let (to, ok) = (RaftId(3), false);
    cluster.node(1).snapshot_requests.clear();
    cluster.input(1, Input::SnapshotSent { to, ok });
    cluster.ticks(10);
    assert_eq!(
        cluster.node(1).snapshot_requests,
        [RaftId(3)],
        "the snapshot should be requested again after a failure"
    );
    cluster.create_snapshot(1);
    cluster.ticks(10);
    assert!(same_state(&mut cluster, 1, 3));
}

#[test]
fn deferred_append_does_not_request_a_snapshot_that_was_just_sent() {
    let mut cluster = cluster_with_snapshot_request_and_deferred_append();

    cluster.create_snapshot(1);

    assert_eq!(cluster.sent(MessageType::MsgSnapshot).len(), 1);
    assert_eq!(cluster.node(1).snapshot_requests, []);
    cluster.tick_until(|cluster| same_state(cluster, 1, 3));
}

#[test]
fn deferred_append_does_not_make_a_deposed_leader_replicate() {
    let mut cluster = cluster_with_snapshot_request_and_deferred_append();
    let term = cluster.node(1).core.status().term.0 + 1;
    let mut heartbeat = Message {
        from: 2,
        to: 1,
        term,
        ..Message::default()
    };
    heartbeat.set_msg_type(MessageType::MsgHeartbeat);

    cluster.input(1, Input::Peer(PeerMessage::from_raft(&heartbeat)));
    assert_eq!(cluster.node(1).core.status().leader, Some(RaftId(2)));
    while !cluster.node(1).snapshot_requests.is_empty() {
        cluster.create_snapshot(1);
    }
    cluster.settle();

    let mut appends = cluster.sent(MessageType::MsgAppend);
    appends.retain(|append| append.term == term);
    assert_eq!(appends, [] as [&Message; 0]);
}

#[test]
fn snapshot_older_than_the_log_is_not_sent() {
    let mut cluster = cluster_with_lagging_follower();
    cluster.node(1).stall_snapshots = true;
    cluster.isolated.clear();
    cluster.ticks(5);
    let members = cluster.node(1).core.members();
    let position = LogPosition::new(20, 2);
    let (to, descriptor) = (RaftId(3), Vec::new());

    cluster.input(
        1,
        Input::SnapshotReady {
            to,
            position,
            members,
            descriptor,
        },
    );
    cluster.ticks(5);

    assert!(cluster.sent(MessageType::MsgSnapshot).is_empty());
    assert_eq!(
        cluster.node(1).snapshot_requests,
        [RaftId(3), RaftId(3)],
        "a newer snapshot should be requested"
    );
}

#[test]
fn nothing_is_applied_or_appended_during_snapshot_install() {
    let mut cluster = cluster_with_lagging_follower();
    cluster.node(3).stall_install = true;
    cluster.isolated.clear();
    cluster.tick_until(|cluster| cluster.node(3).installs == 1);
    let before = cluster.node(3).core.status();

    cluster.propose(1, 100..150);
    cluster.ticks(100);

    let after = cluster.node(3).core.status();
    assert_eq!((after.last, after.commit), (before.last, before.commit));
    assert_eq!(cluster.node(3).apply_queue.len(), 1);
    assert_eq!(
        cluster.node(3).installs,
        1,
        "repeated snapshot messages should start only one installation"
    );
    assert_eq!(
        after.leader,
        Some(RaftId(1)),
        "the follower should keep processing heartbeats during the installation"
    );
    cluster.node(3).stall_install = false;
    cluster.ticks(10);
    assert!(same_state(&mut cluster, 1, 3));
}

#[test]
fn lost_snapshot_message_is_resent() {
    let mut cluster = cluster_with_lagging_follower();
    cluster.isolated.clear();
    while cluster.sent(MessageType::MsgSnapshot).is_empty() {
        if !cluster.step() {
            cluster.tick();
        }
    }
    let lost = cluster.network.pop_back().unwrap();
    assert_eq!(lost.to, RaftId(3));

    let ticks = cluster.tick_until(|cluster| cluster.node(3).installs == 1);

    assert!(
        ticks <= 51,
        "expected a resend within 1000 ms (50 ticks), took {ticks} ticks"
    );
    cluster.ticks(10);
    assert!(same_state(&mut cluster, 1, 3));
}

#[test]
fn failed_install_keeps_the_old_state_and_is_retried() {
    let mut cluster = cluster_with_lagging_follower();
    cluster.node(3).stall_install = true;
    cluster.isolated.clear();
    cluster.tick_until(|cluster| cluster.node(3).installs == 1);
    let before = cluster.node(3).core.status().last;

    // Block the link, so that fetching the snapshot data fails.
    cluster.blocked_links.insert((1, 3));
    cluster.node(3).stall_install = false;
    cluster.settle();
    assert_eq!(cluster.node(3).core.status().last, before);
    assert!(cluster.node(3).applied_to <= before);

    cluster.blocked_links.clear();
    cluster.ticks(60);
    assert_eq!(cluster.node(3).installs, 2);
    assert!(same_state(&mut cluster, 1, 3));
}

#[test]
fn snapshot_installs_despite_leader_change() {
    let mut cluster = cluster_with_lagging_follower();
    cluster.node(3).stall_install = true;
    cluster.isolated.clear();
    cluster.tick_until(|cluster| cluster.node(3).installs == 1);
    let term = cluster.node(1).core.status().term;

    cluster.input(1, Input::TransferLeadership(RaftId(2)));
    cluster.ticks(10);
    assert!(cluster.node(3).core.status().term > term);
    cluster.propose(2, 200..210);
    cluster.node(3).stall_install = false;
    cluster.ticks(20);

    assert_eq!(cluster.node(3).installs, 1);
    assert!(same_state(&mut cluster, 2, 3));
}

#[test]
fn candidate_accepts_an_already_installed_snapshot() {
    let mut cluster = cluster_with_lagging_follower();
    cluster.node(3).stall_install = true;
    cluster.isolated.clear();
    cluster.tick_until(|cluster| cluster.node(3).installs == 1);
    // Member 3 receives no messages and campaigns. It cannot win, because its log is too short.
    cluster.blocked_links.extend([(1, 3), (2, 3)]);
    cluster.ticks(40);
    assert_eq!(cluster.node(3).core.status().leader, None);

    cluster.blocked_links.clear();
    cluster.node(3).stall_install = false;
    cluster.settle();
    cluster.ticks(20);

    assert!(same_state(&mut cluster, 1, 3));
}

#[test]
fn crash_between_install_and_log_reset_is_repaired_on_open() {
    let mut cluster = cluster_with_lagging_follower();
    cluster.node(3).stall_disk = true;
    cluster.isolated.clear();
    // Wait until the state is replaced. The stalled disk keeps the log from being reset.
    cluster.tick_until(|cluster| cluster.flushed.contains_key(&3));
    cluster.ticks(3);
    let installed = cluster.flushed[&3].mark.applied;

    let (disk, recovered) = cluster.crash(3, 1);
    assert!(recovered.last.index < installed.index);
    cluster.start(config(3, 2), disk);

    assert_eq!(cluster.node(3).core.status().last, installed.index);
    cluster.ticks(20);
    assert!(same_state(&mut cluster, 1, 3));
}

#[test]
fn member_with_stalled_log_reset_does_not_campaign_or_panic() {
    let mut cluster = cluster_with_lagging_follower();
    cluster.node(3).stall_disk = true;
    cluster.isolated.clear();
    cluster.tick_until(|cluster| cluster.flushed.contains_key(&3));

    cluster.isolated.insert(1);
    cluster.sent.clear();
    cluster.ticks(60);
    let pre_votes = cluster.sent(MessageType::MsgRequestPreVote);
    assert!(pre_votes.iter().all(|message| message.from != 3));
    cluster.node(3).stall_disk = false;
    cluster.tick_until(|cluster| cluster.leader() == Some(2));
    cluster.ticks(10);

    assert!(
        same_state(&mut cluster, 2, 3),
        "member 3 should catch up with the leader that it voted for"
    );
}

#[test]
fn log_is_retained_for_a_snapshot_in_flight() {
    let mut cluster = cluster_with_lagging_follower();
    cluster.node(3).stall_install = true;
    cluster.isolated.clear();
    cluster.tick_until(|cluster| cluster.node(3).installs == 1);
    let Some(ApplyWork::Install { position, .. }) = cluster.node(3).apply_queue.front() else {
        panic!("expected a pending snapshot installation");
    };
    let position = *position;

    cluster.propose(1, 100..130);
    cluster.ticks(2);
    cluster.flush(1);
    assert!(cluster.node(1).core.status().first.0 <= position.index.0 + 1);
    cluster.node(3).stall_install = false;
    cluster.ticks(10);

    assert_eq!(
        cluster.node(3).installs,
        1,
        "the follower should not need a second snapshot"
    );
    assert!(same_state(&mut cluster, 1, 3));
}

#[test]
fn duplicate_snapshot_message_is_installed_once() {
    let mut cluster = cluster_with_lagging_follower();
    cluster.isolated.clear();
    cluster.tick_until(|cluster| cluster.node(3).installs == 1);
    let late = cluster.sent(MessageType::MsgSnapshot)[0].clone();
    cluster.ticks(10);

    cluster.input(3, Input::Peer(crate::PeerMessage::from_raft(&late)));
    cluster.ticks(5);

    assert_eq!(cluster.node(3).installs, 1);
    assert!(same_state(&mut cluster, 1, 3));
}

#[test]
fn installation_reports_the_size_of_the_entries_that_cannot_be_compacted() {
    const ENTRY_BYTES: usize = 4096;
    let propose = |cluster: &mut TestCluster, ids: std::ops::Range<u64>| {
        let proposal = |id| Proposal {
            id: ProposalId(id),
            data: vec![7; ENTRY_BYTES],
        };
        cluster.input(1, Input::Propose(ids.map(proposal).collect()));
        cluster.settle();
    };
    let mut cluster = TestCluster::with_leader(3);
    propose(&mut cluster, 200..220);
    cluster.ticks(10);
    // Member 3 stores three more entries, and never learns that they are committed.
    cluster.blocked_links = [(2, 1), (3, 1)].into();
    propose(&mut cluster, 220..223);
    cluster.blocked_links.clear();
    cluster.isolated.insert(3);
    cluster.ticks(60);
    cluster.propose(1, 0..100);
    cluster.ticks(5);
    cluster.flush(1);

    cluster.isolated.clear();
    cluster.tick_until(|cluster| cluster.node(3).installs == 1);

    assert_eq!(cluster.node(3).replaced_log_bytes / ENTRY_BYTES as u64, 3);
}
