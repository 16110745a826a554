use raft::eraftpb::MessageType;

use crate::core::harness::TestCluster;
use crate::{Input, ReadId};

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
