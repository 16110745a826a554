//! A keyed queue ordered by deadline, used for the timers of sessions, lock waiters and keys.

use std::borrow::Borrow;
use std::collections::{BTreeSet, HashMap};
use std::hash::Hash;

use lictor_proto::MonoTime;

/// A deadline that never expires.
pub(crate) const NEVER: MonoTime = MonoTime(u64::MAX);
/// Maximum number of due timers that one call to `visit_due` processes, so that rescheduling a million
/// renewed sessions cannot block the caller.
const VISITS_PER_CALL_MAX: usize = 4_096;

#[derive(Debug)]
pub(crate) struct DeadlineQueue<K, V> {
    by_key: HashMap<K, (MonoTime, V)>,
    due: BTreeSet<(MonoTime, K)>,
}

impl<K: Clone + Ord + Hash, V> DeadlineQueue<K, V> {
    pub(crate) fn from_items(items: impl IntoIterator<Item = (K, (MonoTime, V))>) -> Self {
        let by_key: HashMap<_, _> = items.into_iter().collect();
        // Collecting sorts once and builds the set in bulk, which is faster than inserting items one by one.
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

    /// Inserts an item that is due at `at`, replacing any item with the same key.
    pub(crate) fn insert(&mut self, key: K, at: MonoTime, value: V) {
        if let Some((old_deadline, _)) = self.by_key.insert(key.clone(), (at, value)) {
            self.due.remove(&(old_deadline, key.clone()));
        }
        self.due.insert((at, key));
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        let (key, (at, value)) = self.by_key.remove_entry(key)?;
        self.due.remove(&(at, key));
        Some(value)
    }

    /// Visits the items that are due at `now`, earliest first. `visit` returns the item's next deadline, or
    /// `None` to leave the item unchanged and stop.
    pub(crate) fn visit_due(&mut self, now: MonoTime, mut visit: impl FnMut(&K, &mut V) -> Option<MonoTime>) {
        let mut step = || {
            let (_, key) = self.due.first().filter(|(at, _)| *at <= now)?;
            let (at, value) = self.by_key.get_mut(key)?;
            *at = visit(key, value)?;
            let (_, key) = self.due.pop_first()?;
            self.due.insert((*at, key));
            Some(())
        };
        (0..VISITS_PER_CALL_MAX).try_for_each(|_| step());
    }

    /// Returns the items, in the order in which they are due.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.due.iter().filter_map(|(_, key)| Some((key, self.get(key)?)))
    }

    pub(crate) fn next_deadline(&self) -> Option<MonoTime> {
        self.due.first().map(|(at, _)| *at).filter(|at| *at != NEVER)
    }

    pub(crate) fn len(&self) -> usize {
        self.by_key.len()
    }
}
