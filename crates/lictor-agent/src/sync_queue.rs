//! Tracks the local changes that may not be in the catalog yet.
//!
//! Anti-entropy syncs changes in numbered batches, one at a time. A request that must not return before its
//! change is in the catalog waits for the batch that contains the change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lictor_proto::v1::CheckRow;

/// IDs of the services and checks that may be out of sync with the catalog.
#[derive(Debug, Clone, Default)]
pub(crate) struct PendingSync {
    pub(crate) services: BTreeSet<String>,
    pub(crate) checks: BTreeSet<String>,
    /// The `services` whose local row changed. They are written even if the agent's view of the catalog
    /// already matches, because that view can be stale.
    pub(crate) changed_services: BTreeSet<String>,
    /// The `checks` whose local row changed; see `changed_services`.
    pub(crate) changed_checks: BTreeSet<String>,
    /// Checks that were critical (with their row at that time) or deregistered (`None`), and recovered before
    /// they were synced. That state is written first, because it invalidates sessions.
    pub(crate) interrupted: BTreeMap<String, Option<Arc<CheckRow>>>,
}

impl PendingSync {
    pub(crate) fn is_empty(&self) -> bool {
        self.services.is_empty() && self.checks.is_empty()
    }

    fn contains(&self, check: Option<&str>) -> bool {
        check.map_or(!self.is_empty(), |id| self.checks.contains(id))
    }

    fn merge(&mut self, newer: Self) {
        self.services.extend(newer.services);
        self.checks.extend(newer.checks);
        self.changed_services.extend(newer.changed_services);
        self.changed_checks.extend(newer.changed_checks);
        self.interrupted.extend(newer.interrupted);
    }
}

/// The result of a batch, in order of severity.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum BatchResult {
    #[default]
    Synced,
    /// The leader rejected some changes, for example for lack of space, and the others were synced.
    Rejected,
    /// No leader confirmed the changes.
    Unavailable,
}

/// The changes that wait for the next batch, and those of the last batch until it succeeds.
#[derive(Debug, Clone, Default)]
pub(crate) struct SyncQueue {
    pending: PendingSync,
    unconfirmed: PendingSync,
    /// The number of the last batch.
    batch: u64,
    /// The result of the last completed batch.
    result: BatchResult,
}

impl SyncQueue {
    pub(crate) fn add_service(&mut self, id: &str, has_changed: bool) {
        self.pending.services.insert(id.to_owned());
        if has_changed {
            self.pending.changed_services.insert(id.to_owned());
        }
    }

    pub(crate) fn add_check(&mut self, id: &str, has_changed: bool) {
        self.pending.checks.insert(id.to_owned());
        if has_changed {
            self.pending.changed_checks.insert(id.to_owned());
        }
    }

    /// Records that a check is about to leave the critical state (`row`), or to be registered while it does
    /// not exist (`None`). Without a leader, only a check's latest state is kept, as in Consul.
    pub(crate) fn note_recovery(&mut self, id: &str, row: Option<&Arc<CheckRow>>) {
        if self.result != BatchResult::Unavailable && self.pending.checks.contains(id) {
            self.pending.interrupted.insert(id.to_owned(), row.cloned());
        }
    }

    /// Returns whether the next batch will write an earlier failure of a check before its current state.
    pub(crate) fn is_interrupted(&self, id: &str) -> bool {
        self.pending.interrupted.contains_key(id)
    }

    /// Makes the next batch write only the rows that differ from the catalog. Called at startup, when the
    /// rows are new to the local state but usually not to the catalog.
    pub(crate) fn compare_all(&mut self) {
        self.pending.changed_services.clear();
        self.pending.changed_checks.clear();
        self.pending.interrupted.clear();
    }

    pub(crate) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Starts a batch with the pending changes and those of earlier batches that failed.
    pub(crate) fn start_batch(&mut self) -> PendingSync {
        self.batch += 1;
        if self.result == BatchResult::Synced {
            self.unconfirmed = PendingSync::default();
        }
        self.unconfirmed.merge(std::mem::take(&mut self.pending));
        self.unconfirmed.clone()
    }

    /// Records the result of the batch in flight, and returns its number.
    ///
    /// After a rejection, a comparison with the catalog finds the rejected rows again. It ignores overridable
    /// tags, so a service for which `has_unsynced_tags` returns `true` is still written without a comparison.
    pub(crate) fn finish_batch(
        &mut self,
        result: BatchResult,
        has_unsynced_tags: impl Fn(&str) -> bool,
    ) -> u64 {
        self.result = result;
        self.unconfirmed.interrupted.clear();
        match result {
            BatchResult::Synced => self.unconfirmed = PendingSync::default(),
            // Do not rewrite the rows that were synced at every retry.
            BatchResult::Rejected => {
                self.unconfirmed.changed_checks.clear();
                self.unconfirmed
                    .changed_services
                    .retain(|id| has_unsynced_tags(id));
            }
            BatchResult::Unavailable => self.pending.interrupted.clear(),
        }
        self.batch
    }

    /// Returns the number of the batch that will sync the current state of `check`, or of all services and
    /// checks if `check` is `None`. Returns `None` if that state is already synced.
    pub(crate) fn batch_for(&self, check: Option<&str>) -> Option<u64> {
        if self.pending.contains(check) {
            Some(self.batch + 1)
        } else {
            let batch = self.batch + u64::from(self.result != BatchResult::Synced);
            self.unconfirmed.contains(check).then_some(batch)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_is_unsynced_until_its_batch_succeeds() {
        let mut queue = SyncQueue::default();
        queue.add_check("c", true);
        assert_eq!(queue.batch_for(Some("c")), Some(1));
        assert_eq!(queue.batch_for(Some("other")), None);

        queue.start_batch();
        assert_eq!(queue.batch_for(Some("c")), Some(1));
        queue.finish_batch(BatchResult::Unavailable, |_| false);
        assert_eq!(queue.batch_for(None), Some(2));

        assert!(queue.start_batch().changed_checks.contains("c"));
        assert_eq!(queue.finish_batch(BatchResult::Synced, |_| false), 2);
        assert_eq!(queue.batch_for(None), None);
    }

    #[test]
    fn interruption_is_recorded_only_while_there_is_a_leader() {
        let mut queue = SyncQueue::default();
        queue.add_check("c", true);
        queue.note_recovery("c", None);
        assert!(queue.start_batch().interrupted.contains_key("c"));
        queue.finish_batch(BatchResult::Unavailable, |_| false);

        queue.add_check("c", true);
        queue.note_recovery("c", None);

        assert!(queue.start_batch().interrupted.is_empty());
    }
}
