use lictor_proto::{LogIndex, Term};
use raft::eraftpb::MessageType;

use crate::core::test_cluster::TestCluster;
use crate::{Input, LogPosition, Status};

#[test]
fn commit_index_is_piggybacked_or_sent_when_idle() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.propose(1, 0..1);
    cluster.sent.clear();
    while !cluster.node(1).core.has_unsent_commit() {
        assert!(cluster.step());
    }
    let commit = cluster.node(1).core.status().commit;
    let appends_with_commit = |cluster: &TestCluster, commit: LogIndex| {
        let appends = cluster.sent(MessageType::MsgAppend);
        appends
            .iter()
            .filter(|message| message.commit == commit.0)
            .count()
    };
    assert_eq!(appends_with_commit(&cluster, commit), 0);

    cluster.propose(1, 1..2);

    assert_eq!(appends_with_commit(&cluster, commit), 2);
    assert!(!cluster.node(1).core.has_unsent_commit());
    cluster.settle();
    let commit = cluster.node(1).core.status().commit;
    assert_eq!(
        appends_with_commit(&cluster, commit),
        2,
        "an idle leader should send the commit index once to each follower"
    );
    assert_eq!(cluster.node(3).core.status().commit, commit);
}

#[test]
fn commit_hint_applies_only_if_log_contains_the_entry() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.propose(1, 0..1);
    cluster.isolated.insert(3);
    let before = cluster.node(2).core.status().commit;
    while cluster.node(2).core.status().last == before || cluster.node(1).core.status().commit == before {
        assert!(cluster.step());
    }
    let Status { commit, term, .. } = cluster.node(1).core.status();
    assert_eq!(cluster.node(2).core.status().commit, before);
    let other = Term(term.0 + 1);

    cluster.input(
        2,
        Input::Committed(LogPosition {
            index: commit,
            term: other,
        }),
    );
    assert_eq!(
        cluster.node(2).core.status().commit,
        before,
        "a hint with a different term should be ignored"
    );
    cluster.input(3, Input::Committed(LogPosition { index: commit, term }));
    assert_eq!(
        cluster.node(3).core.status().commit,
        before,
        "a member that lacks the entry should not commit it"
    );

    let next = LogIndex(commit.0 + 1);
    cluster.input(2, Input::Committed(LogPosition { index: next, term }));
    assert_eq!(
        cluster.node(2).core.status().commit,
        before,
        "a hint beyond the end of the log should not advance the commit index"
    );
    cluster.isolated.clear();
    cluster.settle();
    assert_eq!(cluster.node(3).core.status().commit, commit);
}

#[test]
fn early_commit_hint_applies_once_the_entry_arrives() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.propose(1, 0..1);
    let Status { last, term, .. } = cluster.node(1).core.status();

    cluster.input(2, Input::Committed(LogPosition { index: last, term }));
    while cluster.node(2).core.status().last < last {
        assert!(cluster.step());
    }

    assert_eq!(cluster.node(2).core.status().commit, last);
}
