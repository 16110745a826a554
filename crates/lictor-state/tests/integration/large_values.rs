//! Moving a value to the value store changes nothing but the memory that it needs.
#![expect(clippy::unwrap_used, reason = "tests may panic")]

use std::ops::ControlFlow;
use std::sync::Arc;

use lictor_proto::v1::{KvDelete, KvSet, KvTxnOp, KvVerb, Txn, TxnOp, txn_op};
use lictor_proto::{Command, LogIndex, Term};
use lictor_state::snapshot::{self, SnapshotLoader};
use lictor_state::{
    CachePolicy, Effects, Loader, MemValueStore, State, TableRow, ValueError, ValueLoader, ValueStore,
};

const MIN_BYTES: usize = 4;

struct Fixture {
    state: State,
    disk: Arc<MemValueStore>,
}

impl Fixture {
    fn new() -> Self {
        let mut state = State::default();
        state.set_large_value_min_bytes(MIN_BYTES);
        let disk = Arc::new(MemValueStore::new(MIN_BYTES));
        Self { state, disk }
    }

    fn store(&self) -> Arc<dyn ValueStore> {
        Arc::<MemValueStore>::clone(&self.disk)
    }

    /// Applies a command and moves its values to the store.
    fn apply(&mut self, command: &Command) {
        apply(&mut self.state, command);
        for value in self.state.large_values() {
            value.move_to(&self.store()).unwrap();
        }
    }
}

fn apply(state: &mut State, command: &Command) {
    let index = LogIndex(state.applied().0.0 + 1);
    state.apply(index, Term(1), command, &mut Effects::default());
}

fn set(key: &'static str, value: &'static str, flags: u64) -> Command {
    Command::KvSet(KvSet {
        key: key.into(),
        value: value.into(),
        flags,
        ..KvSet::default()
    })
}

fn read(state: &State, key: &str) -> Result<Vec<u8>, ValueError> {
    let value = state.kv_get(key.as_bytes()).unwrap().value();
    Ok(value.read(CachePolicy::Fill)?.to_vec())
}

fn hash(state: &State) -> Option<[u8; 32]> {
    state.state_hash(|| ControlFlow::Continue(()))
}

fn snapshot_of(state: &State) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    snapshot::write(state, &state.meta(), &mut bytes)?;
    Ok(bytes)
}

#[test]
fn apply_and_the_state_hash_do_not_read_or_depend_on_the_store() {
    let (mut on_disk, mut in_memory) = (Fixture::new(), State::default());
    on_disk.disk.set_unreadable(true);

    for (value, flags) in [("large", 0), ("large", 0), ("large", 1), ("LARGE", 1), ("s", 1)] {
        on_disk.apply(&set("a", value, flags));
        apply(&mut in_memory, &set("a", value, flags));

        assert_eq!(hash(&on_disk.state), hash(&in_memory), "{value} {flags}");
    }
    assert_eq!(on_disk.disk.ids().len(), 2, "an unchanged value is stored once");
}

#[test]
fn failed_transaction_that_writes_a_value_again_does_not_keep_it_in_memory() {
    let mut fixture = Fixture::new();
    fixture.apply(&set("a", "large", 0));
    let op = |verb: KvVerb| {
        let op = KvTxnOp {
            verb: verb.into(),
            key: "a".into(),
            value: "large".into(),
            ..KvTxnOp::default()
        };
        TxnOp {
            op: Some(txn_op::Op::Kv(op)),
        }
    };

    for (last, is_in_memory) in [(KvVerb::CheckNotExists, false), (KvVerb::Get, true)] {
        let ops = vec![op(KvVerb::Set), op(last)];
        apply(
            &mut fixture.state,
            &Command::Txn(Txn {
                ops,
                ..Txn::default()
            }),
        );

        assert!(
            fixture
                .state
                .large_values()
                .all(|value| value.is_in_memory() == is_in_memory)
        );
    }
}

#[test]
fn value_is_released_when_the_last_view_of_it_is_dropped() {
    let mut fixture = Fixture::new();
    fixture.apply(&set("a", "large", 0));
    let view = fixture.state.clone();
    let stub = view.large_values().next().unwrap().stub().unwrap();

    fixture.apply(&Command::KvDelete(KvDelete {
        key: "a".into(),
        ..KvDelete::default()
    }));

    assert_eq!(
        (view.large_value_bytes(), fixture.state.large_value_bytes()),
        (5, 0)
    );
    assert_eq!(fixture.disk.take_released(), []);
    assert_eq!(read(&view, "a").unwrap(), b"large");
    drop(view);
    assert_eq!(fixture.disk.take_released(), [stub]);
}

#[test]
fn snapshot_contains_the_values_and_loads_into_another_store() {
    let (mut source, target, mut in_memory) = (Fixture::new(), Fixture::new(), State::default());
    for command in [set("a", "large", 0), set("b", "s", 0)] {
        source.apply(&command);
        apply(&mut in_memory, &command);
    }

    let bytes = snapshot_of(&source.state).unwrap();
    let loader = SnapshotLoader::new(u64::MAX).with_values(ValueLoader::writing_to(target.store()));
    let state = loader.read(&mut &bytes[..]).unwrap().state;

    assert_eq!(bytes, snapshot_of(&in_memory).unwrap());
    assert_eq!(
        (target.disk.ids().len(), read(&state, "a").unwrap()),
        (1, b"large".to_vec())
    );
    source.disk.set_unreadable(true);
    assert!(snapshot_of(&source.state).is_err());
}

#[test]
fn only_a_checkpoint_may_contain_stubs() {
    let mut fixture = Fixture::new();
    fixture.apply(&set("a", "large", 0));
    let row: TableRow = fixture.state.dump().next().unwrap();
    let load = |values: &ValueLoader| {
        let mut loader = Loader::new(&fixture.state.meta()).with_values(values.clone());
        let pushed = loader.push_bytes(row.table(), &row.key_bytes(), &row.value_bytes());
        pushed.map(|()| loader.finish())
    };

    let values = ValueLoader::for_checkpoint(fixture.store());
    let state = load(&values).unwrap();

    assert_eq!(
        (values.stubs().len(), read(&state, "a").unwrap()),
        (1, b"large".to_vec())
    );
    assert_eq!(row.value_len(), row.value_bytes().len());
    assert!(load(&ValueLoader::default()).is_err());
    assert!(load(&ValueLoader::writing_to(fixture.store())).is_err());
}

#[test]
fn restore_keeps_the_local_threshold() {
    let restored = Fixture::new()
        .state
        .restored(State::default(), LogIndex(1), Term(1));

    assert_eq!(restored.large_value_min_bytes(), MIN_BYTES);
}
