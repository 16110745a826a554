//! Tracks the Raft snapshots that the leader has pinned for followers that are too far behind to catch up
//! from the log. Each follower has at most one.

use std::collections::BTreeMap;
use std::time::Duration;

use lictor_proto::RaftId;

use crate::Action;

/// Time for a follower to start fetching its Raft snapshot. After that, the follower is assumed to be down or
/// following another leader.
const FETCH_WITHIN: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(crate) struct Pins {
    /// Maps each snapshot ID to its follower and, until the transfer starts, the deadline for starting it.
    views: BTreeMap<u64, (RaftId, Option<Duration>)>,
    last: u64,
}

impl Pins {
    pub(crate) fn pin(&mut self, to: RaftId, now: Duration, actions: &mut Vec<Action>) {
        if let Some((&earlier, _)) = self.views.iter().find(|(_, (other, _))| *other == to) {
            self.unpin(earlier, actions);
        }
        self.last += 1;
        self.views.insert(self.last, (to, Some(now + FETCH_WITHIN)));
        actions.push(Action::Pin(self.last, to));
    }

    pub(crate) fn follower(&self, view: u64) -> Option<RaftId> {
        self.views.get(&view).map(|(to, _)| *to)
    }

    pub(crate) fn fetching(&mut self, view: u64) {
        self.views.entry(view).and_modify(|(_, until)| *until = None);
    }

    /// Releases a snapshot and returns its follower, or `None` if it was already released.
    pub(crate) fn unpin(&mut self, view: u64, actions: &mut Vec<Action>) -> Option<RaftId> {
        actions.push(Action::Unpin(view));
        self.views.remove(&view).map(|(to, _)| to)
    }

    /// Returns the ID of a snapshot whose fetch deadline has passed, if any.
    pub(crate) fn late(&self, now: Duration) -> Option<u64> {
        let mut views = self.views.iter();
        views.find_map(|(view, (_, until))| ((*until)? < now).then_some(*view))
    }

    pub(crate) fn clear(&mut self, actions: &mut Vec<Action>) {
        actions.extend(std::mem::take(&mut self.views).into_keys().map(Action::Unpin));
    }
}
