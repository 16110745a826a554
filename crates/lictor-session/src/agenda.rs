//! Things that are to be looked at, each at a time of its own: sessions, places in line, keys.

use std::borrow::Borrow;
use std::collections::{BTreeSet, HashMap};
use std::hash::Hash;

use lictor_proto::MonoTime;

/// What is put down for this time is never looked at.
pub(crate) const NEVER: MonoTime = MonoTime(u64::MAX);
/// Things looked at in one turn, so that a million renewed sessions cannot hold the caller up.
const STEPS_PER_TURN_MAX: usize = 4_096;

#[derive(Debug)]
pub(crate) struct Agenda<K, V> {
    by_key: HashMap<K, (MonoTime, V)>,
    due: BTreeSet<(MonoTime, K)>,
}

impl<K: Clone + Ord + Hash, V> Agenda<K, V> {
    pub(crate) fn of(things: impl IntoIterator<Item = (K, (MonoTime, V))>) -> Self {
        let by_key: HashMap<_, _> = things.into_iter().collect();
        // Collected at once, which sorts and builds in bulk.
        let due = by_key.iter().map(|(key, (at, _))| (*at, key.clone())).collect();
        Self { by_key, due }
    }

    pub(crate) fn get<Q: Eq + Hash + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.by_key.get(key).map(|(_, value)| value)
    }

    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.by_key.get_mut(key).map(|(_, value)| value)
    }

    /// Takes the place of what had this key.
    pub(crate) fn put(&mut self, key: K, at: MonoTime, value: V) {
        if let Some((was_at, _)) = self.by_key.insert(key.clone(), (at, value)) {
            self.due.remove(&(was_at, key.clone()));
        }
        self.due.insert((at, key));
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        let (key, (at, value)) = self.by_key.remove_entry(key)?;
        self.due.remove(&(at, key));
        Some(value)
    }

    /// Looks at what is due, the earliest first. `look` answers when to look at it again, or `None` to stop before it.
    pub(crate) fn go_through(&mut self, now: MonoTime, mut look: impl FnMut(&K, &mut V) -> Option<MonoTime>) {
        let mut step = || {
            let (_, key) = self.due.first().filter(|(at, _)| *at <= now)?;
            let (at, value) = self.by_key.get_mut(key)?;
            *at = look(key, value)?;
            let (_, key) = self.due.pop_first()?;
            self.due.insert((*at, key));
            Some(())
        };
        (0..STEPS_PER_TURN_MAX).try_for_each(|_| step());
    }

    pub(crate) fn first(&self) -> Option<MonoTime> {
        self.due.first().map(|(at, _)| *at).filter(|at| *at != NEVER)
    }

    pub(crate) fn len(&self) -> usize {
        self.by_key.len()
    }
}
