//! Two lists in the same order, read side by side: only a key of each is in memory.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use super::side::{Rows, Trouble};
use crate::commands::kv::Entry;

/// By name who holds a key, "" for nobody, and its `LockIndex`, by which a holder proves that it is the last one.
pub(super) type Locks = BTreeMap<String, (String, u64)>;

pub(super) fn note_lock(locks: &mut Locks, entry: &Entry) {
    if entry.session.is_empty() && entry.lock_index == 0 {
        locks.remove(&entry.key);
    } else {
        locks.insert(entry.key.clone(), (entry.session.clone(), entry.lock_index));
    }
}

/// What makes the target another than the source.
#[derive(Debug)]
pub(super) enum Difference {
    /// The target does not have this key.
    Missing(Entry),
    /// The target has another value or other flags; this is the source's.
    Changed(Entry),
    /// The source does not have this key.
    Extra(String),
}

#[derive(Debug)]
pub(super) struct Differences {
    source: Ahead,
    target: Ahead,
    /// Keys of the source that were looked at.
    pub(super) keys: u64,
    /// Those of them that were ever locked.
    pub(super) locks: Locks,
}

/// A list whose next key is known.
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

    /// Steps on, and answers the key that it leaves.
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

    /// Whether the source has nothing more.
    pub(super) fn has_no_source(&self) -> bool {
        self.source.next.is_none()
    }

    /// The next difference. That a key is missing is said only once the source has gone past its place, or has come to the
    /// end of a whole list.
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
