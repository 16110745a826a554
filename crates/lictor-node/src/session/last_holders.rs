//! Remembers, for each recently used KV lock, how its last holder released or lost it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use lictor_proto::v1::{DeletedLock, LockEndReason, LockEnding};

/// Maximum number of records of each kind: locks that were released, locks that were lost, and sessions whose key was deleted.
const RECORDS_MAX: usize = 1024;

/// The newest [`LockEnding`] of each key.
#[derive(Debug, Default)]
pub(super) struct LastHolders {
    by_key: BTreeMap<Bytes, Arc<LockEnding>>,
    /// The keys in the order of their endings, for evicting the oldest. The first set has ordinary releases, and the second has
    /// lost locks, so that frequent releases cannot evict the record of a loss.
    by_age: [BTreeSet<(u64, Bytes)>; 2],
    /// The sessions that lost their last lock because its key was deleted, with that key. `by_key` cannot tell this: another
    /// session may acquire and release the key, and so overwrite the record, before the former holder notices its loss.
    deleted_keys: BTreeMap<Bytes, DeletedLock>,
}

impl LastHolders {
    /// Records an ending that this server has just applied.
    pub(super) fn record(&mut self, ending: LockEnding) {
        if ending.reason() == LockEndReason::KeyDeleted {
            let deleted = DeletedLock {
                key: ending.key.clone(),
                has_others: (self.deleted_keys.remove(&ending.session))
                    .is_some_and(|earlier| earlier.has_others || earlier.key != ending.key),
            };
            if self.deleted_keys.len() == RECORDS_MAX {
                self.deleted_keys.pop_first();
            }
            self.deleted_keys.insert(ending.session.clone(), deleted);
        } else {
            self.deleted_keys.remove(&ending.session);
        }
        self.merge(ending);
    }

    /// Adds an ending, unless a later one of its key is known. If two servers have recorded the same ending, the earlier time
    /// is kept.
    pub(super) fn merge(&mut self, mut ending: LockEnding) {
        if let Some(known) = self.by_key.get(&ending.key) {
            if known.index > ending.index {
                return;
            }
            if known.index == ending.index && known.at_ms != 0 && !(1..known.at_ms).contains(&ending.at_ms) {
                ending.at_ms = known.at_ms;
            }
            self.by_age[class(known)].remove(&(known.index, known.key.clone()));
        }
        let by_age = &mut self.by_age[class(&ending)];
        by_age.insert((ending.index, ending.key.clone()));
        self.by_key.insert(ending.key.clone(), Arc::new(ending));
        if by_age.len() > RECORDS_MAX
            && let Some((_, oldest)) = by_age.pop_first()
        {
            self.by_key.remove(&oldest);
        }
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<Arc<LockEnding>> {
        self.by_key.get(key).cloned()
    }

    pub(super) fn list(&self) -> Vec<Arc<LockEnding>> {
        self.by_key.values().cloned().collect()
    }

    /// Forgets a session that has ended. Returns the key of its last lock, if that ended with the key's deletion.
    pub(super) fn end_session(&mut self, id: &[u8]) -> Option<DeletedLock> {
        self.deleted_keys.remove(id)
    }
}

fn class(ending: &LockEnding) -> usize {
    usize::from(ending.reason() != LockEndReason::Released)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ending(key: &str, index: u64, reason: LockEndReason) -> LockEnding {
        LockEnding {
            key: key.to_owned().into(),
            session: index.to_string().into(),
            index,
            reason: reason.into(),
            ..LockEnding::default()
        }
    }

    #[test]
    fn releases_of_other_keys_displace_no_loss_and_all_records_are_bounded() {
        let mut holders = LastHolders::default();
        holders.record(ending("lost", 1, LockEndReason::SessionEnded));

        (2..3000)
            .for_each(|index| holders.record(ending(&format!("a{index}"), index, LockEndReason::Released)));
        let lost = holders.get(b"lost");
        (3000..6000)
            .for_each(|index| holders.record(ending(&format!("b{index}"), index, LockEndReason::KeyDeleted)));

        assert!(lost.is_some() && holders.get(b"a2999").is_some() && holders.get(b"a2").is_none());
        assert_eq!(
            (holders.list().len(), holders.deleted_keys.len()),
            (2 * RECORDS_MAX, RECORDS_MAX)
        );
    }

    #[test]
    fn merge_keeps_the_newest_ending_with_its_earliest_time() {
        let mut holders = LastHolders::default();

        for (index, at_ms, expected) in [
            (5, 0, 0),
            (5, 90, 90),
            (4, 10, 90),
            (5, 0, 90),
            (5, 95, 90),
            (5, 7, 7),
            (6, 99, 99),
        ] {
            holders.merge(LockEnding {
                at_ms,
                ..ending("k", index, LockEndReason::Released)
            });

            assert_eq!(holders.get(b"k").map(|ending| ending.at_ms), Some(expected));
            assert_eq!(holders.by_age[0].len(), 1);
        }
    }
}
