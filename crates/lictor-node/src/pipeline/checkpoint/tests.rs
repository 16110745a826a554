//! Tests of the order in which the checkpoint thread moves and deletes values.

use std::path::PathBuf;

use lictor_proto::v1::KvSet;
use lictor_proto::{Command, RaftId, Term};
use lictor_state::{Effects, MemValueStore, ValueStore};

use super::*;
use crate::{Identity, Node, NodeOptions};

/// A checkpoint of one key, which records the value that it refers to.
struct OneKeyCheckpoint {
    values: Arc<MemValueStore>,
    /// The applied index and the ID of the key's value.
    written: (LogIndex, Option<u64>),
    durable: (LogIndex, Option<u64>),
}

impl OneKeyCheckpoint {
    fn assert_survives_a_crash(&self) {
        for id in [self.written.1, self.durable.1].into_iter().flatten() {
            assert!(self.values.is_durable(id), "a crash would lose value {id}");
        }
    }
}

impl CheckpointStore for OneKeyCheckpoint {
    fn write(&mut self, set: &WriteSet) -> Result<(), CheckpointError> {
        let stub = large_values::of_writes(&set.writes)
            .last()
            .and_then(LargeValue::stub);
        self.written = (LogIndex(set.meta.applied_index), stub.map(|stub| stub.id));
        self.assert_survives_a_crash();
        Ok(())
    }

    fn install(&mut self, state: &State, _: Option<&[u8]>) -> Result<LogIndex, CheckpointError> {
        self.written = (state.applied().0, stored_id(state));
        self.flush()
    }

    fn flush(&mut self) -> Result<LogIndex, CheckpointError> {
        self.assert_survives_a_crash();
        self.durable = self.written;
        Ok(self.durable.0)
    }

    fn value_store(&self) -> Option<Arc<dyn ValueStore>> {
        Some(Arc::<MemValueStore>::clone(&self.values))
    }
}

fn stored_id(state: &State) -> Option<u64> {
    Some(state.large_values().next()?.stub()?.id)
}

/// Returns a checkpoint thread that the test steps, and its value store.
fn start() -> (CheckpointThread<OneKeyCheckpoint>, Arc<MemValueStore>) {
    let options = NodeOptions {
        identity: Identity::for_test(),
        raft_id: RaftId(1),
        limit_watches: 1,
        staging_dir: PathBuf::new(),
    };
    let values = Arc::new(MemValueStore::new(1));
    let checkpoint = OneKeyCheckpoint {
        values: Arc::clone(&values),
        written: Default::default(),
        durable: Default::default(),
    };
    let (node, inbox) = (Node::new(options).unwrap(), Arc::new(Mailbox::new(BACKLOG_BYTES)));
    (
        CheckpointThread::new(node.subsystems(), inbox, checkpoint),
        values,
    )
}

/// Returns the state in which the only key was set at `index`, and the work for that write.
fn set_key(index: u64) -> (State, CheckpointWork) {
    let (mut state, mut effects) = (State::default(), Effects::default());
    state.set_large_value_min_bytes(1);
    let set = Command::KvSet(KvSet {
        key: "key".into(),
        value: "value".into(),
        ..KvSet::default()
    });
    state.apply(LogIndex(index), Term(1), &set, &mut effects);
    let set = WriteSet {
        meta: state.meta(),
        members: None,
        writes: effects.writes,
    };
    (state, CheckpointWork::Write(set, 1))
}

#[test]
fn resync_at_the_durable_index_keeps_the_old_values_until_its_checkpoint_is_installed() {
    let (mut thread, values) = start();
    let (old, write) = set_key(1);
    thread.replica.view.store(Arc::new(old));
    thread.inbox.push(write).unwrap();
    thread.step();
    thread.flush();

    // The apply stage finishes a resync after the thread has drained its mailbox.
    let (state, _) = set_key(1);
    let install = InstallRequest {
        state: state.clone(),
        members: None,
        source: InstallSource::Resync,
    };
    thread
        .inbox
        .push(CheckpointWork::Install(Box::new(install)))
        .unwrap();
    thread.replica.view.store(Arc::new(state));
    thread.maintain();

    thread.checkpoint.assert_survives_a_crash();
    assert_eq!(values.ids(), [1]);
}

#[test]
fn last_value_of_a_batch_leaves_memory_at_once_but_is_flushed_with_the_buffer() {
    let (mut thread, values) = start();
    let (states, writes): (Vec<_>, Vec<_>) = (1..=3).map(set_key).unzip();
    for write in writes {
        thread.inbox.push(write).unwrap();
    }

    thread.step();
    assert_eq!(
        states.iter().map(stored_id).collect::<Vec<_>>(),
        [None, None, Some(0)]
    );
    assert!(!values.is_durable(0));

    thread.flush();
    assert_eq!(thread.checkpoint.durable, (LogIndex(3), Some(0)));
}

#[test]
fn value_that_the_loaded_checkpoint_contains_moves_to_the_store() {
    let (mut thread, _) = start();
    let (state, _) = set_key(5);
    let work = CheckpointWork::MoveLoadedValues(Box::new(state.clone()));
    thread.inbox.push(work).unwrap();

    thread.step();
    thread.flush();

    assert_eq!(stored_id(&state), Some(0));
    assert_eq!(thread.checkpoint.durable, (LogIndex(5), Some(0)));
}
