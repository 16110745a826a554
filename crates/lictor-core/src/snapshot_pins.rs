//! Tracks the Raft snapshots that the leader retains in memory ("pins") for followers that are too far behind
//! to catch up from the log. Each follower has at most one.

use std::collections::BTreeMap;
use std::time::Duration;

use lictor_proto::RaftId;

use crate::Action;

/// Time for a follower to start fetching its Raft snapshot. After that, the follower is assumed to be down or
/// following another leader.
const FETCH_START_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(crate) struct SnapshotPins {
    /// Maps each snapshot ID to its follower and, until the transfer starts, the deadline for starting it.
    snapshots: BTreeMap<u64, (RaftId, Option<Duration>)>,
    last_id: u64,
}

impl SnapshotPins {
    pub(crate) fn pin(&mut self, to: RaftId, now: Duration, actions: &mut Vec<Action>) {
        if let Some((&earlier, _)) = self.snapshots.iter().find(|(_, (other, _))| *other == to) {
            self.unpin(earlier, actions);
        }
        self.last_id += 1;
        self.snapshots
            .insert(self.last_id, (to, Some(now + FETCH_START_TIMEOUT)));
        actions.push(Action::PinSnapshot(self.last_id, to));
    }

    pub(crate) fn follower(&self, id: u64) -> Option<RaftId> {
        self.snapshots.get(&id).map(|(to, _)| *to)
    }

    pub(crate) fn mark_fetching(&mut self, id: u64) {
        self.snapshots
            .entry(id)
            .and_modify(|(_, deadline)| *deadline = None);
    }

    /// Stops tracking a Raft snapshot that the leader retained for a follower. Returns that follower, or
    /// `None` if the snapshot was already released.
    pub(crate) fn unpin(&mut self, id: u64, actions: &mut Vec<Action>) -> Option<RaftId> {
        actions.push(Action::UnpinSnapshot(id));
        self.snapshots.remove(&id).map(|(to, _)| to)
    }

    /// Returns the ID of a snapshot whose fetch deadline has passed, if any.
    pub(crate) fn find_expired(&self, now: Duration) -> Option<u64> {
        let mut snapshots = self.snapshots.iter();
        snapshots.find_map(|(id, (_, deadline))| ((*deadline)? < now).then_some(*id))
    }

    pub(crate) fn clear(&mut self, actions: &mut Vec<Action>) {
        actions.extend(
            std::mem::take(&mut self.snapshots)
                .into_keys()
                .map(Action::UnpinSnapshot),
        );
    }
}
