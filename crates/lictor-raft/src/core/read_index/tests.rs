use lictor_proto::LogIndex;
use raft::eraftpb::MessageType;

use crate::core::ready_handler::MAX_PENDING_WRITES;
use crate::core::test_cluster::{TestCluster, config};
use crate::{Config, Input, PeerMessage, ReadId};

#[test]
fn lease_read_needs_two_messages_and_falls_back_to_quorum() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.propose(1, 0..3);
    cluster.settle();
    cluster.tick_until(|cluster| cluster.has_lease(1));
    cluster.settle();
    let commit = cluster.node(1).core.status().commit;
    let heartbeats = |cluster: &TestCluster| cluster.sent(MessageType::MsgHeartbeat).len();
    cluster.sent.clear();

    cluster.input(
        2,
        Input::ReadIndex {
            id: ReadId(1),
            allow_lease: true,
        },
    );
    cluster.settle();
    assert_eq!(cluster.node(2).reads, [(ReadId(1), commit)]);
    assert_eq!((cluster.sent.len(), heartbeats(&cluster)), (2, 0));

    cluster.input(
        2,
        Input::ReadIndex {
            id: ReadId(2),
            allow_lease: false,
        },
    );
    cluster.settle();
    assert_eq!(cluster.node(2).reads.len(), 2);
    assert_eq!(heartbeats(&cluster), 2);

    // Advance the leader's clock without any heartbeat responses, so that its lease expires.
    cluster.node(1).clock += 100_000;
    cluster.sent.clear();
    cluster.input(
        3,
        Input::ReadIndex {
            id: ReadId(1),
            allow_lease: true,
        },
    );
    cluster.settle();
    assert_eq!(cluster.node(3).reads.len(), 1);
    assert!(heartbeats(&cluster) >= 2);
}

#[test]
fn follower_read_index_covers_earlier_commits() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.propose(1, 0..5);
    cluster.settle();
    let commit = cluster.node(1).core.status().commit;

    cluster.input(
        3,
        Input::ReadIndex {
            id: ReadId(1),
            allow_lease: false,
        },
    );
    cluster.settle();

    assert_eq!(cluster.node(3).reads, [(ReadId(1), commit)]);
}

#[test]
fn read_waits_for_first_commit_of_the_term() {
    let mut cluster = TestCluster::new(1);
    cluster.input(
        1,
        Input::ReadIndex {
            id: ReadId(1),
            allow_lease: false,
        },
    );
    assert_eq!(
        cluster.node(1).reads,
        [],
        "the read should not complete before the first commit"
    );

    cluster.settle();

    assert_eq!(cluster.node(1).reads, [(ReadId(1), LogIndex(2))]);
}

#[test]
fn read_without_a_leader_completes_after_an_election() {
    let mut cluster = TestCluster::new(3);
    cluster.input(
        2,
        Input::ReadIndex {
            id: ReadId(1),
            allow_lease: false,
        },
    );

    cluster.tick_until(|cluster| !cluster.node(2).reads.is_empty());

    assert_eq!(cluster.node(2).reads.len(), 1);
}

#[test]
fn lost_read_index_request_is_resent() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.isolated.insert(2);
    cluster.input(
        2,
        Input::ReadIndex {
            id: ReadId(1),
            allow_lease: false,
        },
    );
    cluster.settle();
    cluster.isolated.clear();

    let ticks = cluster.tick_until(|cluster| !cluster.node(2).reads.is_empty());

    assert!(
        (9..=11).contains(&ticks),
        "expected a retry after 200 ms (10 ticks), took {ticks} ticks"
    );
}

#[test]
fn read_without_a_quorum_times_out() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.isolated.extend([2, 3]);
    cluster.input(
        1,
        Input::ReadIndex {
            id: ReadId(1),
            allow_lease: false,
        },
    );

    cluster.ticks(249);
    assert_eq!(cluster.node(1).failed_reads, []);
    cluster.ticks(1);

    assert_eq!(cluster.node(1).failed_reads, [ReadId(1)]);
    assert_eq!(cluster.node(1).reads, []);
}

#[test]
fn read_ids_do_not_collide_across_followers_and_restarts() {
    let mut cluster = TestCluster::with_leader(3);

    cluster.input(
        2,
        Input::ReadIndex {
            id: ReadId(1),
            allow_lease: false,
        },
    );
    cluster.input(
        3,
        Input::ReadIndex {
            id: ReadId(1),
            allow_lease: false,
        },
    );
    // Member 2 restarts and reuses the read ID while its earlier request is still in flight.
    let network = std::mem::take(&mut cluster.network);
    let disk = cluster.node(2).disk.clone();
    cluster.start(config(2, 2), disk);
    cluster.tick_until(|cluster| cluster.node(2).core.status().leader.is_some());
    cluster.input(
        2,
        Input::ReadIndex {
            id: ReadId(1),
            allow_lease: false,
        },
    );
    cluster.network.extend(network);
    cluster.settle();

    assert_eq!(cluster.node(2).reads.len(), 1);
    assert_eq!(cluster.node(3).reads.len(), 1);
    let contexts: std::collections::BTreeSet<_> = cluster
        .sent(MessageType::MsgReadIndex)
        .iter()
        .map(|message| message.entries[0].data.clone())
        .collect();
    assert_eq!(contexts.len(), 3);
}

#[test]
fn follower_sends_nothing_under_another_id() {
    let mut cluster = TestCluster::with_leader(3);
    let (id, allow_lease) = (ReadId(1), false);
    cluster.input(2, Input::ReadIndex { id, allow_lease });
    let request = cluster.network.pop_front().unwrap();
    cluster.input(1, Input::TransferLeadership(lictor_proto::RaftId(3)));
    cluster.settle();
    assert_eq!(cluster.leader(), Some(3));

    cluster.input(1, Input::Peer(request));
    cluster.input(1, Input::TransferLeadership(lictor_proto::RaftId(2)));

    assert_eq!(cluster.network, []);
    cluster.tick_until(|cluster| cluster.node(2).reads.len() == 1);
}

/// Returns a cluster in which leader 1 was paused and has been replaced, and the two messages that it reads on resuming. They are
/// a retry of a request that it has already answered, and a late acknowledgment of the heartbeats for the first attempt.
fn cluster_with_deposed_leader() -> (TestCluster, [PeerMessage; 2]) {
    let mut cluster = TestCluster::with_leader(3);
    let (id, allow_lease) = (ReadId(1), false);
    cluster.input(2, Input::ReadIndex { id, allow_lease });
    let retry = cluster.network[0].clone();
    let is_acknowledgment = |message: &PeerMessage| (message.from.0, message.to.0) == (3, 1);
    while !cluster.network.back().is_some_and(is_acknowledgment) {
        assert!(cluster.step());
    }
    let acknowledgment = cluster.network.pop_back().unwrap();
    cluster.settle();
    assert_eq!(cluster.node(2).reads.len(), 1);

    cluster.node(1).paused = true;
    cluster.isolated.insert(1);
    cluster.tick_until(|cluster| cluster.has_lease(2));
    assert!(cluster.node(1).core.status().is_leader);
    (cluster, [retry, acknowledgment])
}

#[test]
fn late_acknowledgment_of_a_retried_read_confirms_no_later_read() {
    let (mut cluster, late_messages) = cluster_with_deposed_leader();

    let (id, allow_lease) = (ReadId(1), false);
    cluster.input(1, Input::ReadIndex { id, allow_lease });
    for message in late_messages {
        cluster.input(1, Input::Peer(message));
    }

    assert_eq!(cluster.node(1).reads, []);
}

#[test]
fn late_acknowledgment_of_a_retried_read_renews_no_lease() {
    let (mut cluster, late_messages) = cluster_with_deposed_leader();

    for _ in 0..config(1, 1).heartbeat_ticks {
        cluster.input(1, Input::Tick);
    }
    for message in late_messages {
        cluster.input(1, Input::Peer(message));
    }

    assert_eq!(cluster.check_leases(), Ok(()));
}

/// Member 2 cannot persist the leader's term, and member 3 is gone. The responses of member 2 keep the leader in office, but
/// confirm no read.
#[test]
fn queues_stay_bounded_while_a_leader_can_confirm_no_read() {
    const LIMIT: usize = 8;
    let mut cluster = TestCluster::with_settings(3, |id, incarnation| Config {
        max_pending_reads: LIMIT,
        ..config(id, incarnation)
    });
    cluster.node(2).stall_disk = true;
    cluster.tick_until(|cluster| cluster.has_lease(1));
    cluster.isolated.insert(3);
    let read = |cluster: &mut TestCluster, number| {
        let (id, allow_lease) = (ReadId(number), false);
        for member in [1, 2] {
            cluster.input(member, Input::ReadIndex { id, allow_lease });
        }
    };

    for number in 0..MAX_PENDING_WRITES as u64 {
        read(&mut cluster, number);
        cluster.ticks(3);
    }

    assert_eq!(cluster.leader(), Some(1));
    assert_eq!(cluster.node(1).core.raw.raft.pending_read_count(), LIMIT);
    assert_eq!(cluster.node(2).core.pending_writes.len(), MAX_PENDING_WRITES);
    assert_eq!((cluster.node(1).reads.len(), cluster.node(2).reads.len()), (0, 0));

    cluster.node(2).stall_disk = false;
    cluster.tick_until(|cluster| {
        cluster.has_lease(1) && [1, 2].iter().all(|&id| cluster.node(id).reads.len() == LIMIT)
    });
}
