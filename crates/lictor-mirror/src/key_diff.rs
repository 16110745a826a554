//! Streaming diff of the sorted key listings of the source and target clusters. Only one KV entry of each
//! listing is held in memory.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use lictor_client::KvEntry;

use crate::StepError;
use crate::remote_store::EntryStream;

/// Maps each key that has ever been locked to its holder's session ID (empty if unlocked) and its
/// `LockIndex`.
pub(crate) type LockStates = BTreeMap<String, (String, u64)>;

pub(crate) fn record_lock(locks: &mut LockStates, entry: &KvEntry) {
    if entry.session.is_none() && entry.lock_index == 0 {
        locks.remove(&entry.key);
    } else {
        locks.insert(
            entry.key.clone(),
            (entry.session.clone().unwrap_or_default(), entry.lock_index),
        );
    }
}

/// One key that differs between the source and target clusters.
#[derive(Debug)]
pub(crate) enum Difference {
    /// The key exists only in the source cluster.
    Missing(KvEntry),
    /// The key's value or flags differ between the clusters. Holds the source cluster's KV entry.
    Changed(KvEntry),
    /// The key exists only in the target cluster.
    Extra(String),
}

#[derive(Debug)]
pub(crate) struct KeyDiff {
    source: PeekableEntries,
    target: PeekableEntries,
    /// Number of source keys compared so far.
    pub(crate) keys: u64,
    /// Lock holder and `LockIndex` of each compared source key that has ever been locked.
    pub(crate) locks: LockStates,
}

/// A stream of KV entries with one entry of lookahead.
#[derive(Debug)]
struct PeekableEntries {
    entries: EntryStream,
    next: Option<KvEntry>,
}

impl PeekableEntries {
    async fn new(mut entries: EntryStream) -> Result<Self, StepError> {
        let next = entries.next().await?;
        Ok(Self { entries, next })
    }

    /// Returns the buffered entry and reads the next one. Fails if the keys are not strictly ascending.
    async fn advance(&mut self) -> Result<Option<KvEntry>, StepError> {
        let next = self.entries.next().await?;
        if let (Some(last), Some(next)) = (&self.next, &next)
            && last.key >= next.key
        {
            let text = format!(
                "Key listing is not sorted: {:?} was returned after {:?}",
                next.key, last.key
            );
            return Err(StepError::Transient(text));
        }
        Ok(std::mem::replace(&mut self.next, next))
    }
}

impl KeyDiff {
    pub(crate) async fn new(source: EntryStream, target: EntryStream) -> Result<Self, StepError> {
        Ok(Self {
            source: PeekableEntries::new(source).await?,
            target: PeekableEntries::new(target).await?,
            keys: 0,
            locks: LockStates::default(),
        })
    }

    /// Returns `true` if the source listing has no more entries.
    pub(crate) fn is_source_exhausted(&self) -> bool {
        self.source.next.is_none()
    }

    /// Returns the next difference. A key is reported as absent from the source only after the source listing
    /// has passed it or has ended cleanly, so a truncated listing never causes a deletion.
    pub(crate) async fn next(&mut self) -> Result<Option<Difference>, StepError> {
        loop {
            let order = match (&self.source.next, &self.target.next) {
                (None, None) => return Ok(None),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some(source), Some(target)) => source.key.cmp(&target.key),
            };
            let source = if order.is_le() {
                self.source.advance().await?
            } else {
                None
            };
            let target = if order.is_ge() {
                self.target.advance().await?
            } else {
                None
            };
            if let Some(source) = &source {
                self.keys += 1;
                record_lock(&mut self.locks, source);
            }
            match (source, target) {
                (Some(source), Some(target)) if has_same_content(&source, &target) => {}
                (Some(source), Some(_)) => return Ok(Some(Difference::Changed(source))),
                (Some(source), None) => return Ok(Some(Difference::Missing(source))),
                (None, Some(target)) => return Ok(Some(Difference::Extra(target.key))),
                (None, None) => return Ok(None),
            }
        }
    }
}

fn has_same_content(one: &KvEntry, other: &KvEntry) -> bool {
    one.flags == other.flags && one.value == other.value
}
