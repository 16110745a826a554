//! Streaming diff of the sorted key listings of the source and the target. Only one entry of each listing is
//! held in memory.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use super::side::{Rows, Trouble};
use crate::commands::kv::Entry;

/// Maps each key that has ever been locked to its holder's session ID (empty if unlocked) and its
/// `LockIndex`, which clients use as a fencing token.
pub(super) type Locks = BTreeMap<String, (String, u64)>;

pub(super) fn note_lock(locks: &mut Locks, entry: &Entry) {
    if entry.session.is_empty() && entry.lock_index == 0 {
        locks.remove(&entry.key);
    } else {
        locks.insert(entry.key.clone(), (entry.session.clone(), entry.lock_index));
    }
}

/// One difference between the source and the target.
#[derive(Debug)]
pub(super) enum Difference {
    /// The key exists only in the source.
    Missing(Entry),
    /// The value or flags differ. Holds the source's entry.
    Changed(Entry),
    /// The key exists only in the target.
    Extra(String),
}

#[derive(Debug)]
pub(super) struct Differences {
    source: Ahead,
    target: Ahead,
    /// Number of source keys compared so far.
    pub(super) keys: u64,
    /// Lock state of the compared source keys that have ever been locked.
    pub(super) locks: Locks,
}

/// A stream of KV entries with one entry of lookahead.
#[derive(Debug)]
struct Ahead {
    rows: Rows,
    next: Option<Entry>,
}

impl Ahead {
    async fn new(mut rows: Rows) -> Result<Self, Trouble> {
        let next = rows.next().await?;
        Ok(Self { rows, next })
    }

    /// Returns the buffered entry and reads the next one. Fails if the keys are not strictly ascending.
    async fn take(&mut self) -> Result<Option<Entry>, Trouble> {
        let next = self.rows.next().await?;
        if let (Some(last), Some(next)) = (&self.next, &next)
            && last.key >= next.key
        {
            let text = format!(
                "Key listing is not sorted: {:?} was returned after {:?}",
                next.key, last.key
            );
            return Err(Trouble::Passes(text));
        }
        Ok(std::mem::replace(&mut self.next, next))
    }
}

impl Differences {
    pub(super) async fn new(source: Rows, target: Rows) -> Result<Self, Trouble> {
        Ok(Self {
            source: Ahead::new(source).await?,
            target: Ahead::new(target).await?,
            keys: 0,
            locks: Locks::default(),
        })
    }

    /// Returns `true` if the source listing has no more entries.
    pub(super) fn has_no_source(&self) -> bool {
        self.source.next.is_none()
    }

    /// Returns the next difference. A key is reported as absent from the source only after the source listing
    /// has passed it or has ended cleanly, so a truncated listing never causes a deletion.
    pub(super) async fn next(&mut self) -> Result<Option<Difference>, Trouble> {
        loop {
            let order = match (&self.source.next, &self.target.next) {
                (None, None) => return Ok(None),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some(source), Some(target)) => source.key.cmp(&target.key),
            };
            let source = if order.is_le() {
                self.source.take().await?
            } else {
                None
            };
            let target = if order.is_ge() {
                self.target.take().await?
            } else {
                None
            };
            if let Some(source) = &source {
                self.keys += 1;
                note_lock(&mut self.locks, source);
            }
            match (source, target) {
                (Some(source), Some(target)) if is_alike(&source, &target) => {}
                (Some(source), Some(_)) => return Ok(Some(Difference::Changed(source))),
                (Some(source), None) => return Ok(Some(Difference::Missing(source))),
                (None, Some(target)) => return Ok(Some(Difference::Extra(target.key))),
                (None, None) => return Ok(None),
            }
        }
    }
}

fn is_alike(one: &Entry, other: &Entry) -> bool {
    let value = |entry: &Entry| entry.value.clone().unwrap_or_default();
    one.flags == other.flags && (one.value == other.value || value(one) == value(other))
}
