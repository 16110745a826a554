use lictor_proto::{LogIndex, RaftId, Term};
use raft::eraftpb::{Message, MessageType};

use super::test_cluster::{TestCluster, config};
use crate::{Config, Input, MemberChange, Proposal, ProposalId, ReadId, RejectReason, SimDisk};

#[test]
fn sole_voter_leads_immediately_and_commits_after_its_own_sync() {
    let mut cluster = TestCluster::new(1);
    assert!(
        cluster.node(1).core.status().is_leader,
        "a sole voter should become leader before the first tick"
    );
    assert!(cluster.node(1).core.is_sole_voter());
    cluster.propose(1, 0..3);
    assert_eq!(
        cluster.node(1).core.status().commit,
        LogIndex(1),
        "the commit index should not advance before the entries are durable"
    );

    cluster.settle();

    let node = cluster.node(1);
    let found: Vec<_> = node
        .applied
        .iter()
        .map(|entry| (entry.index.0, entry.proposal))
        .collect();
    let id = |id| Some(ProposalId(id));
    assert_eq!(found, [(2, None), (3, id(0)), (4, id(1)), (5, id(2))]);
    assert!(
        node.applied[0].data.is_empty(),
        "the first applied entry should be the leader's no-op"
    );
    assert_eq!(node.applied[3].data, "command 2");
    assert_eq!(node.roles.last().map(|role| role.no_op), Some(LogIndex(2)));
}

#[test]
fn proposal_batch_is_one_append_per_follower_and_one_log_task() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.sent.clear();

    cluster.propose(1, 0..100);

    let appends = cluster.sent(MessageType::MsgAppend);
    assert_eq!(appends.len(), 2);
    assert!(appends.iter().all(|append| append.entries.len() == 100));
    assert_eq!(cluster.node(1).log_work.len(), 1);
    cluster.settle();
    let proposals = cluster
        .node(1)
        .applied
        .iter()
        .filter_map(|entry| entry.proposal)
        .count();
    assert_eq!(proposals, 100);
}

#[test]
fn leader_sends_before_its_own_sync_and_applies_after_it() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.node(1).stall_disk = true;

    cluster.propose(1, 0..1);
    cluster.settle();

    let last = cluster.node(2).core.status().last;
    assert_eq!(
        cluster.node(1).core.status().commit,
        last,
        "the two followers should form a quorum without the leader"
    );
    assert!(
        cluster
            .node(1)
            .applied
            .iter()
            .all(|entry| entry.proposal.is_none())
    );
    cluster.node(1).stall_disk = false;
    cluster.settle();
    assert_eq!(
        cluster.node(1).applied.last().and_then(|entry| entry.proposal),
        Some(ProposalId(0))
    );
}

#[test]
fn follower_acknowledges_only_after_its_sync() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.node(2).stall_disk = true;
    cluster.sent.clear();

    cluster.propose(1, 0..1);
    cluster.settle();

    let acks = |cluster: &TestCluster| {
        cluster
            .sent(MessageType::MsgAppendResponse)
            .iter()
            .filter(|message| message.from == 2)
            .count()
    };
    assert_eq!(acks(&cluster), 0);
    cluster.node(2).stall_disk = false;
    cluster.settle();
    assert!(acks(&cluster) > 0);
}

#[test]
fn follower_with_stalled_disk_responds_to_heartbeats() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.node(2).stall_disk = true;
    cluster.propose(1, 0..1);
    cluster.settle();
    cluster.sent.clear();

    cluster.ticks(3);

    let responses = cluster.sent(MessageType::MsgHeartbeatResponse);
    assert!(responses.iter().any(|message| message.from == 2));
}

#[test]
fn follower_rejects_proposals_with_leader_hint() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.sent.clear();

    cluster.propose(2, 7..9);

    let reason = RejectReason::NotLeader {
        leader: Some(RaftId(1)),
    };
    assert_eq!(
        cluster.node(2).rejected,
        [(ProposalId(7), reason), (ProposalId(8), reason)]
    );
    assert!(
        cluster.sent(MessageType::MsgPropose).is_empty(),
        "the follower should not forward proposals through raft-rs"
    );
}

/// Returns the non-empty commands that a member has applied, as strings.
fn commands(cluster: &mut TestCluster, id: u64) -> Vec<String> {
    let applied = cluster.node(id).applied.iter();
    applied
        .map(|entry| String::from_utf8_lossy(&entry.data).into_owned())
        .filter(|data| !data.is_empty())
        .collect()
}

#[test]
fn deposed_leader_reports_replaced_proposals() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.isolated.insert(1);
    cluster.propose(1, 0..2);

    cluster.tick_until(|cluster| cluster.leader().is_some());
    let leader = cluster.leader().unwrap();
    cluster.propose(leader, 10..11);
    cluster.settle();
    assert_eq!(
        cluster.node(1).rejected,
        [],
        "the isolated leader should not know the outcome yet"
    );
    cluster.isolated.clear();
    cluster.ticks(5);

    // The new leader's no-op and command now occupy the indexes of the two proposals.
    let lost = [0, 1].map(|id| (ProposalId(id), RejectReason::Replaced));
    assert_eq!(cluster.node(1).rejected, lost);
    assert_eq!(cluster.node(1).core.pending_proposals(), 0);
    for id in 1..=3 {
        assert_eq!(commands(&mut cluster, id), ["command 10"]);
    }
}

#[test]
fn deposed_leader_completes_proposals_committed_by_its_successor() {
    let mut cluster = TestCluster::with_leader(3);
    // The followers receive the entry, but their acknowledgments do not reach the leader.
    cluster.propose(1, 0..1);
    cluster.blocked_links.extend([(2, 1), (3, 1)]);
    cluster.settle();

    let ticks = cluster.tick_until(|cluster| (2..=3).any(|id| cluster.node(id).core.status().is_leader));
    assert_eq!(
        cluster.node(1).core.pending_proposals(),
        1,
        "the proposal should still be pending after {ticks} ticks"
    );
    cluster.blocked_links.clear();
    cluster.ticks(5);

    assert_eq!(cluster.node(1).rejected, []);
    let found = cluster
        .node(1)
        .applied
        .iter()
        .find(|entry| entry.data == "command 0");
    assert_eq!(found.and_then(|entry| entry.proposal), Some(ProposalId(0)));
    assert_eq!(cluster.node(1).core.pending_proposals(), 0);
}

#[test]
fn isolated_deposed_leader_reports_unknown_outcome() {
    let mut cluster = TestCluster::with_leader(3);
    let term = cluster.node(1).core.status().term;
    cluster.isolated.insert(1);
    cluster.propose(1, 0..1);

    let ticks = cluster.tick_until(|cluster| !cluster.node(1).rejected.is_empty());

    assert!(
        ticks >= 100,
        "expected the proposal to time out 2 s (100 ticks) after the leader stepped down, took {ticks} ticks"
    );
    let unknown = RejectReason::OutcomeUnknown { term };
    assert_eq!(cluster.node(1).rejected, [(ProposalId(0), unknown)]);
    assert_eq!(cluster.node(1).core.pending_proposals(), 0);
}

#[test]
fn leadership_transfer_resolves_every_proposal() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.propose(1, 0..20);
    cluster.input(1, Input::TransferLeadership(RaftId(2)));
    assert!(cluster.node(1).core.is_transferring_leadership());
    cluster.propose(1, 20..21);
    cluster.settle();

    assert_eq!(cluster.leader(), Some(2));
    assert_eq!(
        cluster.node(1).rejected,
        [(ProposalId(20), RejectReason::Transferring)]
    );
    let completed: Vec<_> = cluster
        .node(1)
        .applied
        .iter()
        .filter_map(|entry| entry.proposal)
        .collect();
    assert_eq!(completed, (0..20).map(ProposalId).collect::<Vec<_>>());
}

#[test]
fn empty_proposal_is_rejected_without_affecting_its_batch() {
    let mut cluster = TestCluster::with_leader(1);
    let proposal = |id, data: &[u8]| Proposal {
        id: ProposalId(id),
        data: data.to_vec(),
    };

    cluster.input(
        1,
        Input::Propose(vec![proposal(0, b"a"), proposal(1, b""), proposal(2, b"c")]),
    );
    cluster.settle();

    assert_eq!(cluster.node(1).rejected, [(ProposalId(1), RejectReason::Invalid)]);
    let found: Vec<_> = cluster
        .node(1)
        .applied
        .iter()
        .filter_map(|entry| entry.proposal)
        .collect();
    assert_eq!(found, [ProposalId(0), ProposalId(2)]);
}

#[test]
fn proposals_are_rejected_while_apply_is_too_far_behind() {
    let mut cluster = TestCluster::with_leader(1);
    cluster.node(1).stall_apply = true;
    for batch in 0..6 {
        cluster.propose(1, batch * 1000..(batch + 1) * 1000);
        cluster.settle();
    }
    assert_eq!(cluster.node(1).rejected, []);

    cluster.propose(1, 6000..6001);

    assert_eq!(
        cluster.node(1).rejected,
        [(ProposalId(6000), RejectReason::Overloaded)]
    );
    cluster.node(1).stall_apply = false;
    cluster.settle();
    cluster.propose(1, 6001..6002);
    cluster.settle();
    assert_eq!(
        cluster.node(1).applied.last().and_then(|entry| entry.proposal),
        Some(ProposalId(6001))
    );
}

#[test]
fn proposals_are_rejected_while_too_many_bytes_are_uncommitted() {
    let disk = SimDisk::default();
    let mut cluster = TestCluster::new(1);
    cluster.start(
        crate::Config {
            max_uncommitted_bytes: 2 << 20,
            ..config(1, 1)
        },
        disk,
    );
    cluster.settle();
    cluster.node(1).stall_disk = true;
    let mut big = |id| {
        let data = vec![b'x'; 800 << 10];
        cluster.input(
            1,
            Input::Propose(vec![Proposal {
                id: ProposalId(id),
                data,
            }]),
        );
    };

    (0..3).for_each(&mut big);

    assert_eq!(
        cluster.node(1).rejected,
        [(ProposalId(2), RejectReason::Overloaded)]
    );
}

#[test]
fn busy_apply_thread_delays_entries_but_keeps_their_order() {
    let mut cluster = TestCluster::with_leader(1);
    let node = cluster.node(1);
    node.stall_apply = true;
    let before = node.applied.len();
    for batch in 0..12 {
        cluster.propose(1, batch * 500..(batch + 1) * 500);
        cluster.settle();
    }
    let dispatched = cluster.node(1).applied.len() - before;
    assert!(
        (5000..5600).contains(&dispatched),
        "{dispatched} entries were dispatched to a stalled apply thread"
    );

    cluster.node(1).stall_apply = false;
    cluster.settle();

    let found: Vec<u64> = cluster
        .node(1)
        .applied
        .iter()
        .filter_map(|entry| entry.proposal)
        .map(|id| id.0)
        .collect();
    let accepted = 6000 - cluster.node(1).rejected.len() as u64;
    assert_eq!(found, (0..accepted).collect::<Vec<_>>());
}

#[test]
fn conf_change_is_a_barrier_for_apply() {
    let mut cluster = TestCluster::with_leader(1);
    cluster.node(1).stall_apply = true;
    let change = vec![MemberChange::AddLearner(RaftId(9))];
    cluster.propose(1, 0..1);
    cluster.input(
        1,
        Input::ChangeMembers {
            id: ProposalId(1),
            changes: change,
            context: b"addr".to_vec(),
        },
    );
    cluster.propose(1, 2..3);
    cluster.settle();
    let applied = |cluster: &mut TestCluster| -> Vec<_> {
        cluster
            .node(1)
            .applied
            .iter()
            .filter_map(|entry| entry.proposal)
            .map(|id| id.0)
            .collect()
    };
    assert_eq!(
        applied(&mut cluster),
        [0, 1],
        "entries after the membership change should be held back"
    );

    cluster.node(1).stall_apply = false;
    cluster.settle();

    assert_eq!(applied(&mut cluster), [0, 1, 2]);
    let node = cluster.node(1);
    let entry = node
        .applied
        .iter()
        .find(|entry| entry.proposal == Some(ProposalId(1)))
        .unwrap();
    assert_eq!(entry.data, "addr");
    let (index, members) = node.members.last().unwrap();
    assert_eq!(*index, entry.index);
    assert_eq!(members.learners().collect::<Vec<_>>(), [RaftId(9)]);
    assert!(node.core.is_sole_voter(), "a learner should not count as a voter");
}

#[test]
fn second_conf_change_is_rejected_while_one_is_pending() {
    let mut cluster = TestCluster::with_leader(1);
    let add = |id| vec![MemberChange::AddLearner(RaftId(id))];

    cluster.input(
        1,
        Input::ChangeMembers {
            id: ProposalId(0),
            changes: add(8),
            context: Vec::new(),
        },
    );
    cluster.input(
        1,
        Input::ChangeMembers {
            id: ProposalId(1),
            changes: add(9),
            context: Vec::new(),
        },
    );
    cluster.settle();

    assert_eq!(
        cluster.node(1).rejected,
        [(ProposalId(1), RejectReason::ChangePending)]
    );
    assert_eq!(
        cluster.node(1).core.members().learners().collect::<Vec<_>>(),
        [RaftId(8)]
    );
}

#[test]
fn new_leader_leaves_inherited_joint_consensus() {
    let mut cluster = TestCluster::with_leader(3);
    let changes = vec![
        MemberChange::AddLearner(RaftId(8)),
        MemberChange::AddLearner(RaftId(9)),
    ];
    cluster.node(1).stall_apply = true;
    cluster.input(
        1,
        Input::ChangeMembers {
            id: ProposalId(0),
            changes,
            context: Vec::new(),
        },
    );
    cluster.ticks(3);
    assert!(
        cluster.node(2).core.members().is_joint(),
        "member 2 should have entered joint consensus, although the leader has not applied the change"
    );

    cluster.isolated.insert(1);
    cluster.tick_until(|cluster| cluster.leader().is_some());
    cluster.tick_until(|cluster| !cluster.node(2).core.members().is_joint());

    assert_eq!(
        cluster.node(2).core.members().learners().collect::<Vec<_>>(),
        [RaftId(8), RaftId(9)]
    );
}

#[test]
fn restarted_member_withholds_its_vote_for_one_election_timeout() {
    let mut cluster = TestCluster::with_leader(3);
    let disk = cluster.node(3).disk.clone();
    cluster.isolated.insert(1);
    // Member 2 is about to campaign.
    cluster.ticks(12);
    cluster.start(config(3, 2), disk);

    let ticks = cluster.tick_until(|cluster| cluster.leader().is_some());

    assert!(
        ticks >= 15,
        "member 3 should withhold its vote for 15 ticks, but a leader was elected after {ticks}"
    );
}

#[test]
fn vote_that_overtakes_the_persisted_report_is_dropped() {
    let mut cluster = TestCluster::with_leader(3);
    // Member 2 becomes a candidate while it still has unpersisted entries.
    cluster.node(2).stall_disk = true;
    cluster.propose(1, 0..1);
    cluster.settle();
    cluster.isolated.insert(1);
    cluster.ticks(20);
    let term = cluster.node(2).core.status().term;
    let mut vote = raft::eraftpb::Message {
        from: 3,
        to: 2,
        term: term.0,
        ..Default::default()
    };
    for kind in [
        MessageType::MsgRequestPreVoteResponse,
        MessageType::MsgRequestVoteResponse,
    ] {
        vote.set_msg_type(kind);
        vote.term =
            cluster.node(2).core.status().term.0 + u64::from(kind == MessageType::MsgRequestPreVoteResponse);
        cluster.input(2, Input::Peer(crate::PeerMessage::from_raft(&vote)));
    }
    assert!(!cluster.node(2).core.status().is_leader);

    cluster.node(2).stall_disk = false;
    cluster.tick_until(|cluster| cluster.leader().is_some());

    let leader = cluster.leader().unwrap();
    assert!(cluster.node(leader).core.status().last >= LogIndex(3));
}

#[test]
fn demoted_sole_voter_waits_for_its_disk_then_leads_again() {
    let mut cluster = TestCluster::with_leader(1);
    cluster.node(1).stall_disk = true;
    cluster.propose(1, 0..1);
    let mut foreign_heartbeat = raft::eraftpb::Message {
        from: 5,
        to: 1,
        term: 99,
        ..Default::default()
    };
    foreign_heartbeat.set_msg_type(MessageType::MsgHeartbeat);
    cluster.input(1, Input::Peer(crate::PeerMessage::from_raft(&foreign_heartbeat)));

    cluster.ticks(60);
    assert!(!cluster.node(1).core.status().is_leader);
    cluster.node(1).stall_disk = false;
    cluster.ticks(60);

    assert!(cluster.node(1).core.status().is_leader);
    assert_eq!(
        cluster
            .node(1)
            .applied
            .iter()
            .filter(|entry| entry.data == "command 0")
            .count(),
        1
    );
    // The disk stalled for so long that the proposal was reported with an unknown outcome.
    let term = Term(2);
    assert_eq!(
        cluster.node(1).rejected,
        [(ProposalId(0), RejectReason::OutcomeUnknown { term })]
    );
}

#[test]
fn leader_with_stalled_disk_transfers_leadership() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.node(1).stall_disk = true;
    cluster.propose(1, 0..1);
    cluster.settle();

    let ticks = cluster.tick_until(|cluster| cluster.leader().is_some_and(|leader| leader != 1));

    assert!(
        (19..=25).contains(&ticks),
        "expected a transfer after 400 ms (20 ticks), took {ticks} ticks"
    );
    // The old leader fails its pending proposal instead of waiting for the disk.
    let term = Term(2);
    cluster.ticks(2);
    let unknown = RejectReason::OutcomeUnknown { term };
    assert_eq!(cluster.node(1).rejected, [(ProposalId(0), unknown)]);
}

/// A leader whose disk is slow but completes writes does not transfer leadership, because the next leader
/// would have the same write load.
#[test]
fn leader_with_busy_but_progressing_disk_keeps_leadership() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.node(1).stall_disk = true;
    for n in 0..5 {
        cluster.propose(1, n..n + 1);
    }
    for n in 5..30 {
        cluster.propose(1, n..n + 1);
        cluster.ticks(8);
        cluster.write_first(1);
    }

    assert_eq!(cluster.leader(), Some(1));
    assert!(cluster.node(1).rejected.is_empty());
}

/// If all disks are slow, the leader does not transfer leadership. Each new leader would do the same, and
/// every transfer restarts all session TTLs.
#[test]
fn leader_keeps_leadership_if_all_disks_are_slow() {
    let mut cluster = TestCluster::with_leader(3);
    for n in 0..4 {
        (1..=3).for_each(|id| cluster.node(id).stall_disk = true);
        cluster.propose(1, n..n + 1);
        cluster.settle();
        cluster.ticks(50);
        // The followers' writes complete after one second, and the leader's write takes one second longer.
        (2..=3).for_each(|id| cluster.node(id).stall_disk = false);
        cluster.ticks(50);
        cluster.node(1).stall_disk = false;
        cluster.ticks(5);
    }

    assert_eq!(cluster.leader(), Some(1));
    assert!(cluster.node(1).rejected.is_empty());
}

#[test]
fn leadership_transfer_needs_no_election_timeout() {
    let mut cluster = TestCluster::with_leader(3);

    cluster.input(1, Input::TransferLeadership(RaftId(3)));
    cluster.settle();

    assert_eq!(cluster.leader(), Some(3));
    assert_eq!(
        cluster.node(1).roles.last().map(|role| role.leader),
        Some(Some(RaftId(3)))
    );
}

#[test]
fn flushed_entries_are_compacted_and_appends_continue() {
    let mut cluster = TestCluster::with_leader(1);
    cluster.propose(1, 0..50);
    cluster.settle();

    cluster.report_flush(1, LogIndex(40));
    cluster.propose(1, 50..51);
    cluster.settle();

    assert_eq!(cluster.node(1).core.status().first, LogIndex(41));
    let (_, recovered) = cluster.crash(1, 1);
    assert_eq!(
        (recovered.truncated.index, recovered.last.index),
        (LogIndex(40), LogIndex(53))
    );
}

#[test]
fn compaction_never_passes_the_applied_index() {
    let mut cluster = TestCluster::with_leader(1);
    cluster.node(1).stall_apply = true;
    cluster.propose(1, 0..50);
    cluster.settle();

    cluster.report_flush(1, LogIndex(40));

    assert_eq!(cluster.node(1).core.status().first, LogIndex(3));
}

#[test]
fn acknowledged_entries_survive_the_crash_of_any_member() {
    for seed in 0..30 {
        let mut cluster = TestCluster::with_leader(3);
        cluster.propose(1, 0..20);
        cluster.settle();
        cluster.node(1).stall_disk = true;
        cluster.propose(1, 20..40);
        cluster.node(2).stall_disk = true;
        cluster.settle();
        let applied = cluster.node(3).applied.len();

        let disks: Vec<_> = [1, 2, 3]
            .map(|id| (id, cluster.crash(id, seed * 3 + id).0))
            .into();
        cluster.network.clear();
        for (id, disk) in disks {
            cluster.start(config(id, 2), disk);
        }
        cluster.tick_until(|cluster| cluster.leader().is_some());
        cluster.ticks(10);

        for id in 1..=3 {
            let data: Vec<_> = cluster
                .node(id)
                .applied
                .iter()
                .map(|entry| entry.data.clone())
                .collect();
            let commands: Vec<_> = data.iter().filter(|data| !data.is_empty()).collect();
            assert!(commands.len() >= 20 && applied >= 20, "seed {seed}");
            assert!(
                commands
                    .iter()
                    .enumerate()
                    .all(|(i, data)| **data == format!("command {i}")),
                "seed {seed}"
            );
        }
    }
}

#[test]
fn clock_going_backwards_is_ignored() {
    let mut cluster = TestCluster::with_leader(1);
    cluster.node(1).clock = 0;

    cluster.input(
        1,
        Input::ReadIndex {
            id: ReadId(1),
            allow_lease: false,
        },
    );
    cluster.tick();

    assert_eq!(cluster.node(1).reads.len(), 1);
}

#[test]
fn appends_to_a_lagging_follower_respect_the_size_limit() {
    const ENTRY_BYTES: usize = 500_000;
    let mut cluster = TestCluster::with_leader(3);
    cluster.isolated.insert(3);
    for id in 0..40 {
        let data = vec![7; ENTRY_BYTES];
        let id = ProposalId(id);
        cluster.input(1, Input::Propose(vec![Proposal { id, data }]));
        cluster.settle();
    }
    let last = cluster.node(1).core.status().last;
    cluster.isolated.clear();
    cluster.sent.clear();

    cluster.tick_until(|cluster| cluster.node(3).core.status().last == last);

    let bytes = |message: &Message| {
        message
            .entries
            .iter()
            .map(|entry| entry.data.len())
            .sum::<usize>()
    };
    let appends = cluster.sent(MessageType::MsgAppend);
    let largest = appends.iter().map(|append| bytes(append)).max();
    let limit = usize::try_from(config(1, 1).max_append_bytes).unwrap();
    assert!(
        largest <= Some(limit),
        "the largest append has {largest:?} bytes, which exceeds the limit"
    );
}

/// The leader sends no heartbeat during a step, so it must not fill a follower's whole window at once.
#[test]
fn lagging_followers_share_a_few_appends_per_step() {
    const ENTRY_BYTES: usize = 1000;
    fn cached(id: u64, incarnation: u64) -> Config {
        Config {
            max_append_bytes: ENTRY_BYTES as u64,
            ..config(id, incarnation)
        }
    }
    fn stored(id: u64, incarnation: u64) -> Config {
        Config {
            cache_bytes: 0,
            ..cached(id, incarnation)
        }
    }

    for settings in [cached, stored] {
        let mut cluster = TestCluster::with_settings(5, settings);
        cluster.tick_until(|cluster| cluster.leader() == Some(1));
        cluster.isolated.extend([4, 5]);
        for id in 0..40 {
            let (id, data) = (ProposalId(id), vec![7; ENTRY_BYTES]);
            cluster.input(1, Input::Propose(vec![Proposal { id, data }]));
            cluster.settle();
        }
        cluster.ticks(30);
        let last = cluster.node(1).core.status().last;
        cluster.isolated.clear();
        cluster.sent.clear();

        let mut bursts = Vec::new();
        cluster.tick_until(|cluster| {
            bursts.push(
                cluster
                    .sent
                    .drain(..)
                    .map(|message| message.entries.len())
                    .sum::<usize>(),
            );
            [4, 5]
                .iter()
                .all(|&id| cluster.node(id).core.status().last == last)
        });

        assert_eq!(bursts.iter().max(), Some(&2), "{bursts:?}");
        let mut transfer = bursts.iter().skip_while(|&&burst| burst == 0);
        assert!(
            transfer.all(|&burst| burst > 0),
            "the leader waited for a heartbeat: {bursts:?}"
        );
    }
}

#[test]
fn deferred_appends_starve_no_follower() {
    const ENTRY_BYTES: usize = 1000;
    let mut cluster = TestCluster::with_settings(5, |id, incarnation| Config {
        max_append_bytes: ENTRY_BYTES as u64,
        ..config(id, incarnation)
    });
    cluster.tick_until(|cluster| cluster.leader() == Some(1));
    let proposal = |id| Proposal {
        id: ProposalId(id),
        data: vec![7; ENTRY_BYTES],
    };
    cluster.input(1, Input::Propose((0..40).map(proposal).collect()));
    cluster.settle();
    let last_indexes = |cluster: &mut TestCluster| [2, 3, 4, 5].map(|id| cluster.node(id).core.status().last);
    let before = last_indexes(&mut cluster);

    cluster.ticks(4);

    let after = last_indexes(&mut cluster);
    let leader_last = cluster.node(1).core.status().last;
    for (old, new) in before.iter().zip(&after) {
        assert!(old < new && *new < leader_last, "{before:?} became {after:?}");
    }
}

#[test]
fn sole_voter_with_a_learner_is_not_the_only_member() {
    let mut cluster = TestCluster::new(1);
    cluster.settle();
    assert!(cluster.node(1).core.is_only_member());

    let changes = vec![MemberChange::AddLearner(RaftId(2))];
    let (id, context) = (ProposalId(0), Vec::new());
    cluster.input(1, Input::ChangeMembers { id, changes, context });
    cluster.settle();

    assert!(cluster.node(1).core.is_sole_voter());
    assert!(!cluster.node(1).core.is_only_member());
}

/// A learner must stop reporting a silent leader although it never campaigns, because it may have been
/// removed from the cluster without being notified.
#[test]
fn learner_forgets_an_unresponsive_leader() {
    let mut cluster = TestCluster::with_leader(3);
    let changes = vec![MemberChange::AddLearner(RaftId(3))];
    let (id, context) = (ProposalId(0), Vec::new());
    cluster.input(1, Input::ChangeMembers { id, changes, context });
    cluster.ticks(10);
    assert_eq!(cluster.node(3).core.status().leader, Some(RaftId(1)));

    cluster.isolated.insert(3);
    cluster.ticks(100);
    assert_eq!(cluster.node(3).core.status().leader, None);

    cluster.isolated.clear();
    cluster.ticks(10);
    assert_eq!(cluster.node(3).core.status().leader, Some(RaftId(1)));
}
