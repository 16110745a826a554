//! Tests the effect of a stalled pipeline stage on other servers and on clients.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lictor_node::{CheckpointError, CheckpointStore, Consistency, MemCheckpoint, Node, WriteSet};
use lictor_proto::v1::KvSet;
use lictor_proto::{Command, LogIndex};
use lictor_state::State;

use super::{new_spec, set, wait_until};

/// A write that takes longer than this is assumed to be blocked by the checkpoint store.
const STALL_THRESHOLD: Duration = Duration::from_secs(1);
/// Upper bound on the writes needed to fill the checkpoint thread's mailbox.
const WRITES_MAX: usize = 1000;

/// A checkpoint store whose writes block while `stalled` is set, which eventually blocks the apply stage.
struct StallingCheckpoint {
    inner: MemCheckpoint,
    stalled: Arc<AtomicBool>,
}

impl CheckpointStore for StallingCheckpoint {
    fn write(&mut self, set: &WriteSet) -> Result<(), CheckpointError> {
        while self.stalled.load(Ordering::Relaxed) {
            std::thread::sleep(Duration::from_millis(1));
        }
        self.inner.write(set)
    }

    fn install(&mut self, state: &State, members: Option<&[u8]>) -> Result<LogIndex, CheckpointError> {
        self.inner.install(state, members)
    }

    fn flush(&mut self) -> Result<LogIndex, CheckpointError> {
        self.inner.flush()
    }
}

fn write(node: &Node, key: String, value: Vec<u8>) -> impl Future<Output = ()> + use<> {
    let set = KvSet {
        key: key.into(),
        value: value.into(),
        ..KvSet::default()
    };
    let node = node.clone();
    async move {
        // Retry, because proposals are rejected while the queue is full.
        while node.propose(Command::KvSet(set.clone())).await.is_err() {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_read_is_never_older_than_learner_state() {
    let dir = tempfile::tempdir().unwrap();
    let ((voter, voter_listener), (learner, learner_listener)) =
        (new_spec(dir.path(), 1).await, new_spec(dir.path(), 2).await);
    let stalled = Arc::new(AtomicBool::new(false));
    let checkpoint = StallingCheckpoint {
        inner: MemCheckpoint::default(),
        stalled: Arc::clone(&stalled),
    };
    let leader = voter.start_with(voter_listener, &[voter.row()], 1, |_| {}, checkpoint);
    leader.node.read(Consistency::Default).await.unwrap();
    let learner_row = learner.row();
    let learner = learner.start_on(learner_listener, &[voter.row()], 1, |_| {});
    leader.node.add_learner(learner_row).await.unwrap();
    set(&leader.node, "k", "old").await;

    stalled.store(true, Ordering::Relaxed);
    let mut writes = Vec::new();
    // Write until the apply stage blocks, so that committed entries stay unapplied.
    for n in 0..WRITES_MAX {
        let mut write = tokio::spawn(write(&leader.node, format!("fill/{}", n % 10), vec![0; 500_000]));
        if tokio::time::timeout(STALL_THRESHOLD, &mut write).await.is_err() {
            writes.push(write);
            break;
        }
    }
    writes.push(tokio::spawn(write(&leader.node, "k".to_owned(), b"new".to_vec())));
    let value = |node: &Node| {
        node.view()
            .kv_get(b"k")
            .unwrap()
            .value()
            .read_cached()
            .unwrap()
            .to_vec()
    };
    wait_until("the learner to apply the write", || {
        value(&learner.node) == b"new"
    })
    .await;

    for consistency in [Consistency::Default, Consistency::Consistent] {
        let read = leader.node.read(consistency);
        if tokio::time::timeout(Duration::from_millis(100), read)
            .await
            .is_ok()
        {
            assert_eq!(value(&leader.node), b"new", "{consistency:?}");
        }
    }
    stalled.store(false, Ordering::Relaxed);
    leader.node.read(Consistency::Default).await.unwrap();
    assert_eq!(value(&leader.node), b"new");
    for write in writes {
        write.await.unwrap();
    }
    learner.stop().await;
    leader.stop().await;
}
