//! A table of waiters (blocking queries), ordered by the key that they watch. The registry holds several
//! tables, each behind its own lock.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::task::Waker;

use bytes::Bytes;
use slab::Slab;
use smallvec::SmallVec;

use super::waiter_signal::{SignalOutcome, Slot};

/// Waiters indexed by the KV key, KV prefix or key of a non-KV record that they watch.
#[derive(Debug, Default)]
pub(super) struct WaiterTable {
    lists: BTreeMap<Arc<[u8]>, WaiterList>,
}

/// The location of a waiter in a table, needed to remove it.
#[derive(Debug)]
pub(super) struct Registration {
    /// The watched key, shared with the table and with all other waiters on that key.
    pub(super) key: Arc<[u8]>,
    position: usize,
}

/// A range of watched keys in one waiter table: a single key, or all keys with a prefix.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Span {
    /// Exactly this watched key.
    Exact(Bytes),
    /// All watched keys that start with this prefix.
    Prefix(Bytes),
}

/// The resume point of an incremental scan: a watched key, and the next position in that key's list of
/// waiters.
#[derive(Debug)]
pub(super) struct Cursor {
    key: Arc<[u8]>,
    position: usize,
}

/// The wakers of signalled waiters, collected so that they can be invoked after the table is unlocked.
#[derive(Debug, Default)]
pub(super) struct Wakers {
    wakers: SmallVec<[Waker; 16]>,
    signalled: u64,
}

/// The waiters on one key, optimized for the common case of a single waiter.
#[derive(Debug)]
enum WaiterList {
    /// A single waiter, at position 0.
    One(Arc<Slot>),
    Many(Box<Slab<Arc<Slot>>>),
}

impl WaiterTable {
    pub(super) fn insert(&mut self, key: &[u8], slot: Arc<Slot>) -> Registration {
        let found = self
            .lists
            .range_mut::<[u8], _>((Bound::Included(key), Bound::Included(key)))
            .next();
        if let Some((key, list)) = found {
            return Registration {
                key: Arc::clone(key),
                position: list.insert(slot),
            };
        }
        let key: Arc<[u8]> = key.into();
        self.lists.insert(Arc::clone(&key), WaiterList::One(slot));
        Registration { key, position: 0 }
    }

    pub(super) fn remove(&mut self, registration: &Registration) {
        let empty = match self.lists.get_mut(&registration.key) {
            None | Some(WaiterList::One(_)) => true,
            Some(WaiterList::Many(slots)) => {
                slots.try_remove(registration.position);
                slots.is_empty()
            }
        };
        if empty {
            self.lists.remove(&registration.key);
        }
    }

    /// Returns the lowest sequence number among the waiters on the key of `registration`.
    pub(super) fn oldest(&self, registration: &Registration) -> u64 {
        match self.lists.get(&registration.key) {
            Some(WaiterList::One(slot)) => slot.sequence,
            Some(WaiterList::Many(slots)) => slots.iter().map(|(_, slot)| slot.sequence).min().unwrap_or(0),
            None => 0,
        }
    }

    /// Returns the number of waiters on the keys in `span`, capped at `limit`. Visits at most `limit` keys,
    /// because every key in the table has a waiter.
    pub(super) fn count(&self, span: &Span, limit: usize) -> usize {
        let mut waiters = 0;
        for (_, list) in self.lists_in(span, None) {
            waiters += list.len();
            if waiters >= limit {
                return limit;
            }
        }
        waiters
    }

    /// Signals all waiters in `span`. Use it only for a span that [`Self::count`] found to be small.
    pub(super) fn signal_all(&mut self, span: &Span) -> Wakers {
        let mut wakers = Wakers::default();
        for (_, list) in self.lists_in(span, None) {
            list.signal(0, usize::MAX, &mut wakers);
        }
        wakers
    }

    /// Signals about `steps` of the waiters on the keys in `span`, starting at `cursor`. Returns their wakers
    /// and the next cursor, which is `None` once all waiters have been visited.
    pub(super) fn signal_slice(
        &mut self,
        span: &Span,
        cursor: Option<&Cursor>,
        steps: usize,
    ) -> (Wakers, Option<Cursor>) {
        let mut wakers = Wakers::default();
        let mut steps_left = steps;
        for (key, list) in self.lists_in(span, cursor) {
            let from = cursor
                .filter(|cursor| cursor.key == *key)
                .map_or(0, |cursor| cursor.position);
            let until = list.signal(from, from.saturating_add(steps_left), &mut wakers);
            steps_left = steps_left.saturating_sub((until - from).max(1));
            if steps_left == 0 {
                return (
                    wakers,
                    Some(Cursor {
                        key: Arc::clone(key),
                        position: until,
                    }),
                );
            }
        }
        (wakers, None)
    }

    /// Returns the lengths of all prefixes of `key` that are in the table, longest first, including `key`
    /// itself.
    ///
    /// Each step finds the greatest entry that is not greater than the current prefix of `key`. If that entry
    /// is not a prefix, it differs from `key` at some byte, and no longer prefix can be in the table because
    /// it would sort between the two. Every step thus yields a result or shortens the prefix, so there are at
    /// most `key.len() + 1` steps regardless of the table's size.
    pub(super) fn ancestors(&self, key: &[u8]) -> SmallVec<[usize; 8]> {
        let mut lengths = SmallVec::new();
        let mut upto = Bound::Included(key);
        while let Some((entry, _)) = self.lists.range::<[u8], _>((Bound::Unbounded, upto)).next_back() {
            let shared = entry.iter().zip(key).take_while(|(a, b)| a == b).count();
            if shared == entry.len() {
                lengths.push(shared);
                upto = Bound::Excluded(&key[..shared]);
            } else {
                upto = Bound::Included(&key[..shared]);
            }
        }
        lengths
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.lists.is_empty()
    }

    fn lists_in<'a>(
        &'a self,
        span: &'a Span,
        cursor: Option<&'a Cursor>,
    ) -> impl Iterator<Item = (&'a Arc<[u8]>, &'a WaiterList)> {
        let (start, end) = match span {
            Span::Exact(key) => (&key[..], Bound::Included(&key[..])),
            Span::Prefix(prefix) => (&prefix[..], Bound::Unbounded),
        };
        let start = cursor.map_or(start, |cursor| &cursor.key[..]);
        let lists = self.lists.range::<[u8], _>((Bound::Included(start), end));
        lists.take_while(move |(key, _)| span.contains(key))
    }
}

impl Span {
    fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::Exact(one) => one == key,
            Self::Prefix(prefix) => key.starts_with(prefix),
        }
    }
}

impl WaiterList {
    fn insert(&mut self, slot: Arc<Slot>) -> usize {
        if let Self::One(first) = self {
            let mut slots = Slab::with_capacity(2);
            slots.insert(Arc::clone(first));
            *self = Self::Many(Box::new(slots));
        }
        match self {
            Self::One(_) => 0,
            Self::Many(slots) => slots.insert(slot),
        }
    }

    fn len(&self) -> usize {
        match self {
            Self::One(_) => 1,
            Self::Many(slots) => slots.len(),
        }
    }

    /// Signals the waiters at positions `from..to`, and returns the first position not visited.
    fn signal(&self, from: usize, to: usize, wakers: &mut Wakers) -> usize {
        match self {
            Self::One(slot) if from == 0 && to > 0 => {
                wakers.add(slot);
                1
            }
            Self::One(_) => from,
            Self::Many(slots) => {
                let to = to.min(slots.capacity()).max(from);
                (from..to)
                    .filter_map(|position| slots.get(position))
                    .for_each(|slot| wakers.add(slot));
                to
            }
        }
    }
}

impl Wakers {
    /// Returns the number of signalled waiters, including those that had not started waiting and so had no
    /// waker.
    pub(super) fn signalled(&self) -> u64 {
        self.signalled
    }

    fn add(&mut self, slot: &Slot) {
        if let SignalOutcome::NewlySet(waker) = slot.signal() {
            self.signalled += 1;
            self.wakers.extend(waker);
        }
    }
}

impl IntoIterator for Wakers {
    type Item = Waker;
    type IntoIter = smallvec::IntoIter<[Waker; 16]>;

    fn into_iter(self) -> Self::IntoIter {
        self.wakers.into_iter()
    }
}
