use lictor_proto::RaftId;

use super::*;
use crate::core::test_cluster::{TestCluster, config};
use crate::{Config, Input, Proposal, ProposalId};

fn measure(cluster: &mut TestCluster, id: u64, status: DiskStatus) {
    let budget = match status {
        DiskStatus::Ok => DiskBudget::UNLIMITED,
        DiskStatus::NearlyFull | DiskStatus::Full => DiskBudget {
            status,
            append_bytes: if status == DiskStatus::Full { 0 } else { 1 << 20 },
            trailing_bytes: 0,
            lagging_bytes: 0,
        },
    };
    cluster.input(id, Input::DiskMeasured(budget));
    cluster.ticks(10);
}

#[test]
fn follower_with_full_disk_drops_appends_and_catches_up_later() {
    let mut cluster = TestCluster::with_leader(3);
    let before = cluster.node(3).core.status().last;
    measure(&mut cluster, 3, DiskStatus::Full);
    for batch in 0..5 {
        cluster.propose(1, batch * 10..batch * 10 + 10);
        cluster.settle();
        cluster.ticks(10);
    }

    let commit = cluster.node(1).core.status().commit;
    assert!(commit.0 >= before.0 + 50, "the others should keep committing");
    assert_eq!(cluster.node(3).core.status().last, before);
    assert_eq!(cluster.leader(), Some(1));

    measure(&mut cluster, 3, DiskStatus::Ok);
    cluster.tick_until(|cluster| cluster.node(3).core.status().commit >= commit);
}

#[test]
fn proposals_are_limited_by_the_disks_of_a_responsive_quorum() {
    let mut cluster = TestCluster::with_leader(3);
    let limit = |cluster: &mut TestCluster| cluster.node(1).core.quorum_disk_status();

    measure(&mut cluster, 3, DiskStatus::Full);
    assert_eq!(limit(&mut cluster), DiskStatus::Ok);
    assert_eq!(cluster.node(1).core.best_successor(), Some(RaftId(2)));
    measure(&mut cluster, 2, DiskStatus::NearlyFull);
    assert_eq!(limit(&mut cluster), DiskStatus::NearlyFull);
    measure(&mut cluster, 2, DiskStatus::Ok);
    assert_eq!(limit(&mut cluster), DiskStatus::Ok);

    cluster.isolated.insert(2);
    cluster.ticks(100);
    assert_eq!(limit(&mut cluster), DiskStatus::Full);
}

#[test]
fn members_with_full_disks_commit_a_no_op_and_nothing_else() {
    let mut cluster = TestCluster::with_leader(3);
    for id in 1..=3 {
        measure(&mut cluster, id, DiskStatus::Full);
    }
    let before = cluster.node(2).core.status().commit;

    cluster.input(1, Input::TransferLeadership(RaftId(2)));
    cluster.ticks(10);
    cluster.propose(2, 0..5);
    cluster.ticks(10);

    let status = cluster.node(2).core.status();
    assert!(status.is_leader);
    assert_eq!((status.commit.0, status.last.0), (before.0 + 1, before.0 + 1));
}

#[test]
fn no_op_behind_an_entry_that_full_disks_lack_is_committed_when_space_is_freed() {
    let mut cluster = TestCluster::with_leader(3);
    measure(&mut cluster, 2, DiskStatus::Full);
    measure(&mut cluster, 3, DiskStatus::Full);
    let before = cluster.node(1).core.status();
    cluster.propose(1, 0..1);
    cluster.ticks(10);
    // The leader loses its quorum and steps down. It is elected again, because member 2 stays unreachable and
    // member 3 has a shorter log.
    cluster.isolated.extend([2, 3]);
    cluster.tick_until(|cluster| cluster.leader().is_none());
    cluster.isolated.remove(&3);
    cluster.tick_until(|cluster| cluster.leader() == Some(1));

    cluster.ticks(200);
    let status = cluster.node(1).core.status();
    assert!(status.is_leader && status.term > before.term);
    assert_eq!(status.commit, before.commit);

    measure(&mut cluster, 3, DiskStatus::NearlyFull);
    cluster.tick_until(|cluster| cluster.node(1).core.status().commit == status.last);
}

#[test]
fn nearly_full_disk_compacts_the_entries_retained_for_a_follower() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.node(3).stall_disk = true;
    cluster.propose(1, 0..30);
    cluster.ticks(5);
    cluster.flush(1);
    assert_eq!(cluster.node(1).core.status().first.0, 3);

    measure(&mut cluster, 1, DiskStatus::NearlyFull);

    let status = cluster.node(1).core.status();
    assert_eq!(status.first.0, status.applied.0 + 1);
}

#[test]
fn follower_accepts_the_part_of_an_append_that_fits() {
    let mut cluster = TestCluster::with_leader(3);
    let budget = DiskBudget {
        status: DiskStatus::NearlyFull,
        append_bytes: 40,
        ..DiskBudget::UNLIMITED
    };
    cluster.input(3, Input::DiskMeasured(budget));

    cluster.propose(1, 0..30);
    cluster.ticks(100);

    assert_eq!(cluster.node(1).core.peers()[1].lag_entries, 0);
}

#[test]
fn follower_with_a_stalled_apply_thread_leaves_space_for_the_checkpoint() {
    let mut cluster = TestCluster::with_leader(3);
    let budget = DiskBudget {
        append_bytes: 8 << 10,
        ..DiskBudget::UNLIMITED
    };
    cluster.input(3, Input::DiskMeasured(budget));
    cluster.node(3).stall_apply = true;

    for batch in 0..100 {
        cluster.propose(1, batch * 20..batch * 20 + 20);
        cluster.ticks(1);
    }

    // Each entry takes about 28 bytes.
    let last = cluster.node(3).core.status().last;
    assert!((400..800).contains(&last.0), "{last}");
    cluster.node(3).stall_apply = false;
    cluster.tick_until(|cluster| {
        // Flushed entries stop counting even if the log must retain them.
        let (durable, compactable) = (cluster.node(3).core.status().applied, LogIndex(0));
        cluster.input(3, Input::Flushed { durable, compactable });
        cluster.node(1).core.peers()[1].lag_entries == 0
    });
    assert!(cluster.node(3).compacted.is_empty());
}

#[test]
fn replication_resumes_after_a_snapshot_that_the_follower_does_not_need() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.propose(1, 0..30);
    cluster.ticks(5);
    cluster.flush(1);
    measure(&mut cluster, 1, DiskStatus::NearlyFull);
    // A stale rejection moves the follower's next index into the compacted part of the log.
    cluster.input(1, Input::Unreachable(RaftId(2)));
    cluster.deliver_stale_rejection();
    cluster.ticks(10);
    assert!(!cluster.sent(MessageType::MsgSnapshot).is_empty());

    cluster.propose(1, 30..31);
    cluster.ticks(10);

    assert_eq!(cluster.node(1).core.peers()[0].lag_entries, 0);
}

#[test]
fn follower_that_needs_a_snapshot_is_not_preferred_for_its_disk() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.isolated.insert(3);
    cluster.propose(1, 0..30);
    cluster.ticks(5);
    cluster.flush(1);
    measure(&mut cluster, 1, DiskStatus::NearlyFull);
    measure(&mut cluster, 2, DiskStatus::NearlyFull);
    cluster.node(1).stall_snapshots = true;

    cluster.isolated.clear();

    for _ in 0..20 {
        cluster.ticks(1);
        assert_ne!(cluster.node(1).core.best_successor(), Some(RaftId(3)));
    }
}

#[test]
fn follower_with_a_stalled_disk_buffers_few_entries_and_catches_up_later() {
    const LIMIT: u64 = 64 << 10;
    const ENTRY_BYTES: usize = 4 << 10;
    let mut cluster = TestCluster::with_settings(3, |id, incarnation| Config {
        max_uncommitted_bytes: LIMIT,
        max_append_bytes: ENTRY_BYTES as u64,
        max_retained_entries: 1000,
        ..config(id, incarnation)
    });
    cluster.tick_until(|cluster| cluster.has_lease(1));
    cluster.node(3).stall_disk = true;

    for id in (0..200).map(ProposalId) {
        let data = vec![b'x'; ENTRY_BYTES];
        cluster.input(1, Input::Propose(vec![Proposal { id, data }]));
        cluster.ticks(3);
    }

    let commit = cluster.node(1).core.status().commit;
    assert!(commit.0 > 200, "the others should keep committing");
    let buffered = cluster.node(3).core.pending_write_bytes();
    assert!(
        buffered <= LIMIT + ENTRY_BYTES as u64,
        "the follower holds {buffered} bytes"
    );

    cluster.node(3).stall_disk = false;
    cluster.tick_until(|cluster| cluster.node(3).core.status().commit >= commit);
    assert_eq!(cluster.leader(), Some(1));
}
