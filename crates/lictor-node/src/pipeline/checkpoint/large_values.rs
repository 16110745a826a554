//! Moves large values to the value store, and deletes them from it, in an order that a crash cannot break.
//!
//! The checkpoint and the value store become durable independently. Two rules ensure that the store has every value
//! that the durable checkpoint refers to:
//!
//! * A value is durable before a row that refers to it is written to the checkpoint.
//! * A value is deleted only once no row in memory refers to it, and the checkpoint is durable at an index at which
//!   the value's last row was gone.
//!
//! A crash can therefore leave only unreferenced values, which the store removes at startup.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use lictor_proto::LogIndex;
use lictor_state::{LargeValue, RowWrite, TableRow, ValueError, ValueStore, ValueStub};

/// The checkpoint thread's use of the value store.
#[derive(Debug)]
pub(super) struct LargeValues {
    store: Arc<dyn ValueStore>,
    /// Released values, oldest first, each group with the index at which the checkpoint must be durable before they
    /// are deleted.
    released: VecDeque<(LogIndex, Vec<ValueStub>)>,
}

impl LargeValues {
    pub(super) fn new(store: Arc<dyn ValueStore>) -> Self {
        Self {
            store,
            released: VecDeque::new(),
        }
    }

    /// Moves the values of `writes[start..]` out of memory, after applying [`drop_overwritten`] to that range. They are
    /// not durable until [`Self::persist`].
    pub(super) fn move_from(&self, writes: &mut Vec<RowWrite>, start: usize) -> Result<(), ValueError> {
        if of_writes(&writes[start..]).next().is_none() {
            return Ok(());
        }
        let mut recent = writes.split_off(start);
        drop_overwritten(&mut recent);
        writes.append(&mut recent);
        of_writes(&writes[start..]).try_for_each(|value| value.move_to(&self.store))
    }

    /// Moves `values` out of memory and makes them durable.
    pub(super) fn persist<'a>(&self, values: impl Iterator<Item = &'a LargeValue>) -> Result<(), ValueError> {
        let mut values = values.peekable();
        if values.peek().is_none() {
            return Ok(());
        }
        values.try_for_each(|value| value.move_to(&self.store))?;
        self.store.flush()
    }

    /// Takes over the values that were released so far. `published` returns the
    /// applied index of the published state.
    ///
    /// That state holds a reference to each of its values. A released value is therefore absent from any state that
    /// is published after the release, so the index must be read after the values are taken.
    pub(super) fn collect_released(&mut self, published: impl FnOnce() -> LogIndex) {
        let stubs = self.store.take_released();
        if !stubs.is_empty() {
            self.released.push_back((published(), stubs));
        }
    }

    /// Deletes the released values that a checkpoint at index `durable` cannot refer to. Returns whether there were any.
    pub(super) fn delete_released(&mut self, durable: LogIndex) -> Result<bool, ValueError> {
        let groups = self.released.len();
        while let Some((_, stubs)) = self.released.front().filter(|(index, _)| *index <= durable) {
            self.store.delete(stubs)?;
            self.released.pop_front();
        }
        Ok(self.released.len() < groups)
    }
}

/// Returns the large values of the rows that `writes` put.
pub(super) fn of_writes(writes: &[RowWrite]) -> impl Iterator<Item = &LargeValue> {
    writes.iter().filter_map(|write| match write {
        RowWrite::Put(row) => row.kv_row()?.large_value(),
        RowWrite::Delete(..) | RowWrite::DeletePrefix(..) => None,
    })
}

/// Removes each put of a large value that a later one to the same key replaces, so that a key that is rewritten
/// frequently costs one value per batch.
pub(super) fn drop_overwritten(writes: &mut Vec<RowWrite>) {
    let mut keys = BTreeSet::new();
    let mut overwritten = Vec::new();
    for (at, write) in writes.iter().enumerate().rev() {
        if let RowWrite::Put(TableRow::Kv(row)) = write
            && row.large_value().is_some()
            && !keys.insert(row.key())
        {
            overwritten.push(at);
        }
    }
    if overwritten.is_empty() {
        return;
    }
    let mut positions = 0..;
    writes.retain(|_| {
        let at = positions.next();
        overwritten.pop_if(|next| Some(*next) == at).is_none()
    });
}

#[cfg(test)]
mod tests {
    use lictor_proto::v1::KvSet;
    use lictor_proto::{Command, Term};
    use lictor_state::{Effects, MemValueStore, State};

    use super::*;

    /// Returns the row writes that setting each key to its value causes.
    fn writes_of(sets: &[(&'static str, &'static str)]) -> Vec<RowWrite> {
        let (mut state, mut effects) = (State::default(), Effects::default());
        state.set_large_value_min_bytes(2);
        for (index, (key, value)) in (1..).zip(sets) {
            let set = KvSet {
                key: (*key).into(),
                value: (*value).into(),
                ..KvSet::default()
            };
            state.apply(LogIndex(index), Term(1), &Command::KvSet(set), &mut effects);
        }
        effects.writes
    }

    #[test]
    fn released_value_is_kept_until_the_checkpoint_is_durable_without_it() {
        let store = Arc::new(MemValueStore::new(2));
        let mut values = LargeValues::new(Arc::<MemValueStore>::clone(&store));
        let writes = writes_of(&[("a", "large")]);

        values.persist(of_writes(&writes)).unwrap();
        assert_eq!(store.after_crash().ids(), [0]);

        drop(writes);
        values.collect_released(|| LogIndex(7));
        values.delete_released(LogIndex(6)).unwrap();
        assert_eq!(store.ids(), [0]);
        values.delete_released(LogIndex(7)).unwrap();
        assert_eq!(store.ids(), [0; 0]);
    }

    #[test]
    fn only_the_last_large_value_of_a_key_is_written() {
        let mut writes = writes_of(&[("a", "a1"), ("b", "b1"), ("a", "a2"), ("c", "c"), ("a", "a3")]);

        drop_overwritten(&mut writes);

        let indexes = writes.iter().map(|write| match write {
            RowWrite::Put(TableRow::Kv(row)) => row.modify_index(),
            _ => 0,
        });
        assert_eq!(indexes.collect::<Vec<_>>(), [2, 4, 5]);
    }
}
