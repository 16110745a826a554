//! The views of the state that a leader keeps for followers which are too far behind for the log: one for each at most.

use std::collections::BTreeMap;
use std::time::Duration;

use lictor_proto::RaftId;

use crate::Action;

/// A follower that was told of a snapshot and does not come for it has gone, or another leads.
const FETCH_WITHIN: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(crate) struct Pins {
    /// By their numbers: the follower, and until when it is waited for if it has not come yet.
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

    /// Answers whose it was, unless it was let go before.
    pub(crate) fn unpin(&mut self, view: u64, actions: &mut Vec<Action>) -> Option<RaftId> {
        actions.push(Action::Unpin(view));
        self.views.remove(&view).map(|(to, _)| to)
    }

    /// A view that nobody came for.
    pub(crate) fn late(&self, now: Duration) -> Option<u64> {
        let mut views = self.views.iter();
        views.find_map(|(view, (_, until))| ((*until)? < now).then_some(*view))
    }

    pub(crate) fn clear(&mut self, actions: &mut Vec<Action>) {
        actions.extend(std::mem::take(&mut self.views).into_keys().map(Action::Unpin));
    }
}
