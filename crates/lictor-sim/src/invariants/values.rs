//! Checks a server's value store: it has every value that the checkpoint or a reader needs, and at rest no other.

use std::collections::BTreeSet;

use lictor_proto::Sha256;
use lictor_state::{LargeValue, MemValueStore, State, ValueStub};

use super::{CheckResult, InvariantViolation, ensure};

/// Checks that the values with the IDs `referenced`, those of a checkpoint that a crash could leave, would survive it.
pub(crate) fn check_values_durable(
    store: &MemValueStore,
    mut referenced: impl Iterator<Item = u64>,
) -> CheckResult {
    match referenced.find(|id| !store.is_durable(*id)) {
        None => Ok(()),
        Some(id) if store.ids().contains(&id) => Err(InvariantViolation(format!(
            "the checkpoint refers to value {id}, which is not flushed"
        ))),
        Some(id) => Err(InvariantViolation(format!(
            "the checkpoint refers to value {id}, which was deleted or lost"
        ))),
    }
}

/// Checks that `store` holds exactly the large values of `state`, so that neither disk space nor memory has leaked,
/// and that all of them are intact.
pub(crate) fn check_values_at_rest(store: &MemValueStore, state: &State) -> CheckResult {
    let stub = |value: &LargeValue| value.stub().filter(|_| !value.is_in_memory());
    let stubs: Option<BTreeSet<_>> = state.large_values().map(stub).collect();
    let stubs = stubs.ok_or_else(|| InvariantViolation("a large value stays in memory".to_owned()))?;
    let (stored, referenced): (_, Vec<_>) = (store.ids(), stubs.iter().map(|stub| stub.id).collect());
    ensure(stored == referenced, || {
        format!("the value store holds the values {stored:?} at rest, but the state refers to {referenced:?}")
    })?;
    let corrupt: Vec<_> = stored.into_iter().filter(|id| store.is_corrupt(*id)).collect();
    ensure(corrupt.is_empty(), || {
        format!("the corrupt values {corrupt:?} were not repaired")
    })
}

/// Checks the bytes that a store has for a value. A row keeps its value in the store for as long as it is held.
pub(crate) fn check_value_read(stub: &ValueStub, bytes: Option<&[u8]>) -> CheckResult {
    let bytes = bytes.ok_or_else(|| InvariantViolation(format!("a row has lost its value {}", stub.id)))?;
    ensure(Sha256::digest(bytes) == stub.sha256, || {
        format!("value {} has the contents of another value", stub.id)
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use lictor_proto::v1::KvSet;
    use lictor_proto::{Command, LogIndex, Term};
    use lictor_state::{Effects, ValueStore};

    use super::*;

    fn put(store: &MemValueStore, value: &[u8]) -> ValueStub {
        let sha256 = Sha256::digest(value);
        ValueStub {
            id: store.put(value, &sha256).unwrap(),
            len_bytes: value.len().try_into().unwrap(),
            sha256,
        }
    }

    #[test]
    fn unflushed_or_deleted_value_of_the_checkpoint_is_a_violation() {
        let store = MemValueStore::new(1);
        let stub = put(&store, b"one");
        let check = || check_values_durable(&store, [stub.id].into_iter());

        assert!(check().unwrap_err().0.contains("not flushed"));
        store.flush().unwrap();
        assert_eq!(check(), Ok(()));
        // The deletion is not flushed, but the store may flush it at any time.
        store.delete(&[stub]).unwrap();
        assert!(check().unwrap_err().0.contains("deleted"));
    }

    #[test]
    fn value_in_memory_or_corrupt_or_without_a_row_is_a_violation_at_rest() {
        let store = Arc::new(MemValueStore::new(1));
        let mut state = State::default();
        state.set_large_value_min_bytes(1);
        let set = Command::KvSet(KvSet {
            key: "key".into(),
            value: "one".into(),
            ..KvSet::default()
        });
        state.apply(LogIndex(1), Term(1), &set, &mut Effects::default());
        assert!(check_values_at_rest(&store, &state).is_err());

        let target: Arc<dyn ValueStore> = Arc::<MemValueStore>::clone(&store);
        state
            .large_values()
            .try_for_each(|value| value.move_to(&target))
            .unwrap();
        assert_eq!(check_values_at_rest(&store, &state), Ok(()));

        store.flush().unwrap();
        store.corrupt(0);
        let stub = state.large_values().next().unwrap().stub().unwrap();
        store.repair(&stub, b"one").unwrap();
        assert!(
            check_values_at_rest(&store, &state)
                .unwrap_err()
                .0
                .contains("not repaired")
        );
        store.flush().unwrap();
        assert_eq!(check_values_at_rest(&store, &state), Ok(()));

        put(&store, b"two");
        assert!(check_values_at_rest(&store, &state).is_err());
    }

    #[test]
    fn missing_or_different_value_is_a_violation() {
        let stub = put(&MemValueStore::new(1), b"one");

        assert_eq!(check_value_read(&stub, Some(b"one")), Ok(()));
        assert!(check_value_read(&stub, Some(b"two")).is_err());
        assert!(check_value_read(&stub, None).is_err());
    }
}
