//! Tracks this server's clients that are waiting in lock queues, and which of their departures the leader
//! knows about.
//!
//! The presence of a waiter is not written to the Raft log; only the leader's timers track it. Before a queue
//! entry expires, the leader checks its own waiters here, and other servers report theirs (see
//! `cluster::lock_waiter_report`). A queue entry counts all requests that joined it, and this module counts
//! the local ones for as long as the entry exists. When all of those have left without the lock, the leader
//! is notified. It removes the entry once that is true on every server.
//!
//! Lock order: the session manager in `Timers`, then [`LocalWaiters`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lictor_core::Event;
use lictor_proto::RaftId;
use lictor_proto::limits::QUEUE_WAIT_TTL;
use lictor_proto::v1::QueueReport;
use lictor_state::{Effect, Explained, State};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use crate::node::Shared;

/// Number of times that a waiter is reported within its TTL.
const REPORTS_PER_TTL: u64 = 3;
/// Upper and lower bounds of the interval between reports.
const REPORT_EVERY_MAX_MS: u64 = 20_000;
const REPORT_EVERY_MIN_MS: u64 = 300;
/// Minimum number of tracked queue entries at which removed ones are pruned.
const KEPT_MAX: usize = 64;

/// This server's clients that are waiting in lock queues.
#[derive(Debug, Default)]
pub(crate) struct Callers {
    inner: Mutex<Inner>,
    /// Wakes the reporter task when there is a change to report, or the report interval has become shorter.
    changed: Arc<Notify>,
}

#[derive(Debug, Default)]
struct Inner {
    /// The queue entries that local clients have joined, by index. Each is kept until it is removed from the
    /// state.
    places: BTreeMap<u64, Place>,
    /// Number of tracked entries at which removed ones are next pruned.
    room: usize,
    /// The reporter's current interval; 0 if no periodic report is scheduled.
    report_every_ms: u64,
    /// In-flight KV lock requests by request ID, each with its grant once there is one.
    locks: BTreeMap<Bytes, Option<Explained>>,
}

/// The local waiters of one lock queue entry.
#[derive(Debug)]
struct Place {
    /// Name of the fair lock, or the key.
    name: Bytes,
    ttl_ms: u64,
    /// Number of clients that are waiting now. `joined` counts all that ever did.
    standing: usize,
    came: u64,
    /// Whether a client has, or may have, been granted the lock. The entry then ends only when its lease
    /// expires, even if other clients join and leave.
    is_answered: bool,
    /// Whether the current leader knows that all local waiters have left. Reset when the leader changes.
    is_noted: bool,
    /// Notifies the last client that left whether the leader is removing the entry.
    told: Option<oneshot::Sender<bool>>,
}

impl Place {
    /// Returns whether all local clients have left without the lock.
    fn is_left(&self) -> bool {
        self.standing == 0 && !self.is_answered
    }

    fn is_to_tell(&self) -> bool {
        self.is_left() && !self.is_noted
    }
}

impl Callers {
    /// Returns whether a client of this server is waiting on the queue entry at `index`.
    pub(crate) fn is_waited_for(&self, index: u64) -> bool {
        let inner = self.inner.lock();
        inner.places.get(&index).is_some_and(|place| place.standing > 0)
    }

    pub(crate) fn changed(&self) -> Arc<Notify> {
        Arc::clone(&self.changed)
    }

    /// Adds a local waiter to the queue entry at `index`.
    pub(crate) fn add(&self, name: &Bytes, index: u64, ttl_ms: u64, state: &State) {
        let mut inner = self.inner.lock();
        if inner.places.len() >= inner.room {
            inner.prune(state);
            inner.room = (2 * inner.places.len()).max(KEPT_MAX);
        }
        let every_ms = report_every_ms(ttl_ms);
        let is_sooner = inner.report_every_ms == 0 || every_ms < inner.report_every_ms;
        if is_sooner {
            inner.report_every_ms = every_ms;
        }
        let place = inner.places.entry(index).or_insert_with(|| Place {
            name: name.clone(),
            ttl_ms,
            standing: 0,
            came: 0,
            is_answered: false,
            is_noted: false,
            told: None,
        });
        let was_left = place.came > 0 && place.is_left();
        place.standing += 1;
        place.came += 1;
        // Dropping the sender signals to a client that left earlier that the entry stays, because it has a
        // waiter again.
        place.told = None;
        if was_left || is_sooner {
            self.changed.notify_one();
        }
    }

    /// Removes a waiter that has, or may have, been granted the lock.
    pub(crate) fn answered(&self, index: u64) {
        if let Some(place) = self.inner.lock().places.get_mut(&index) {
            place.standing -= 1;
            place.is_answered = true;
        }
    }

    /// Removes a waiter that leaves without the lock. If that abandons the entry, returns the number of local
    /// clients that ever joined it, and `on_removal` later receives whether the leader is removing the entry.
    fn left(&self, index: u64, told: oneshot::Sender<bool>) -> Option<u64> {
        let mut inner = self.inner.lock();
        let place = inner.places.get_mut(&index)?;
        place.standing -= 1;
        if !place.is_left() {
            return None;
        }
        place.is_noted = false;
        place.told = Some(told);
        Some(place.came)
    }

    /// Records the leader's acknowledgement that `joined` clients have left an entry, and whether it is
    /// removing the entry.
    fn noted(&self, index: u64, came: u64, is_going: bool) {
        let mut inner = self.inner.lock();
        let place = inner.places.get_mut(&index);
        // Ignore the acknowledgement if more clients have joined since the report.
        if let Some(place) = place.filter(|place| place.is_left() && place.came == came) {
            place.is_noted = true;
            if let Some(told) = place.told.take() {
                // Sending fails only if the client that left is not waiting for the result.
                let _ = told.send(is_going);
            }
        }
    }

    /// Starts tracking a KV lock request, so that [`Self::granted`] can return its grant.
    pub(crate) fn expect(&self, request: Bytes) {
        self.inner.lock().locks.insert(request, None);
    }

    /// Stops tracking a KV lock request.
    pub(crate) fn forget(&self, request: &Bytes) {
        self.inner.lock().locks.remove(request);
    }

    /// Returns the grant of a tracked request, if any. It is recorded before the state that reflects it is
    /// published.
    pub(crate) fn granted(&self, request: &Bytes) -> Option<Explained> {
        self.inner.lock().locks.get(request)?.clone()
    }

    /// Records the lock grants among the effects of an applied batch. Called by the apply stage.
    pub(crate) fn note(&self, effects: &[Effect]) {
        for effect in effects {
            if let Effect::LockGranted { request, granted, .. } = effect
                && let Some(told) = self.inner.lock().locks.get_mut(request)
            {
                *told = Some(granted.clone());
            }
        }
    }

    /// Marks all abandoned entries as unreported, because a new leader does not know about them.
    pub(crate) fn leader_changed(&self) {
        for place in self.inner.lock().places.values_mut() {
            place.is_noted = false;
        }
    }

    /// Builds the report for the leader: entries with waiters, and abandoned entries that it has not
    /// acknowledged.
    pub(crate) fn report(&self, state: &State) -> QueueReport {
        let mut inner = self.inner.lock();
        inner.prune(state);
        let mut report = QueueReport::default();
        for (index, place) in &inner.places {
            if place.standing > 0 {
                report.waiting.push(*index);
            } else if place.is_to_tell() {
                report.left.push(*index);
                report.left_callers.push(place.came);
            }
        }
        report
    }

    /// Records that the leader has accepted `report` and is removing the entries in `removing`.
    pub(crate) fn reported(&self, report: &QueueReport, going: &[u64]) {
        for (index, came) in report.left.iter().zip(&report.left_callers) {
            self.noted(*index, *came, going.contains(index));
        }
    }

    /// Returns the delay until the next report, or `None` if there is nothing to report.
    pub(crate) fn next_report(&self) -> Option<Duration> {
        let mut inner = self.inner.lock();
        let standing = inner.places.values().filter(|place| place.standing > 0);
        let every_ms = standing.map(|place| report_every_ms(place.ttl_ms)).min();
        inner.report_every_ms = every_ms.unwrap_or(0);
        let is_to_tell = inner.places.values().any(Place::is_to_tell);
        let next_ms = if is_to_tell {
            Some(REPORT_EVERY_MIN_MS)
        } else {
            every_ms
        };
        next_ms.map(Duration::from_millis)
    }
}

impl Inner {
    /// Drops the entries that have no local waiters and no longer exist in `state`.
    fn prune(&mut self, state: &State) {
        self.places
            .retain(|index, place| place.standing > 0 || is_place(state, &place.name, *index));
    }
}

/// Returns whether the queue of a fair lock or key has an entry at `index`. Also returns `true` if `state`
/// has not reached that index, since the entry may still appear.
pub(crate) fn is_place(state: &State, name: &[u8], index: u64) -> bool {
    state.queue_entry(name, index).is_some()
        || state.lock_wait(name, index).is_some()
        || state.visible(state.applied().0).0 < index
}

fn report_every_ms(ttl_ms: u64) -> u64 {
    let wait_ms = u64::try_from(QUEUE_WAIT_TTL.as_millis()).unwrap_or(u64::MAX);
    let ttl_ms = if ttl_ms == 0 { wait_ms } else { ttl_ms };
    (ttl_ms / REPORTS_PER_TTL).clamp(REPORT_EVERY_MIN_MS, REPORT_EVERY_MAX_MS)
}

impl Shared {
    /// Removes a local waiter that leaves without the lock. The receiver yields whether the leader is
    /// removing the queue entry, or is closed if other local clients keep the entry.
    pub(crate) fn leave_line(&self, index: u64) -> oneshot::Receiver<bool> {
        let (tell, told) = oneshot::channel();
        if let Some(came) = self.callers.left(index, tell) {
            match self.left_line(self.me, index, came) {
                Some(is_going) => self.callers.noted(index, came, is_going),
                None => self.callers.changed.notify_one(),
            }
        }
        told
    }

    /// Processes a server's waiter report. Returns the indexes of the entries to be removed, or `None` if
    /// this server is not the leader.
    pub(crate) fn take_queue_report(&self, from: RaftId, report: &QueueReport) -> Option<Vec<u64>> {
        let waiting = report.waiting.iter().copied();
        self.timers
            .with(|timers| timers.queue_waited_for(waiting, self.clock.now()))?;
        let mut going = Vec::new();
        for (&index, &callers) in report.left.iter().zip(&report.left_callers) {
            going.extend(self.left_line(from, index, callers)?.then_some(index));
        }
        Some(going)
    }

    /// Records that all `count` clients of `server` have left a queue entry. Returns whether the entry will
    /// be removed, or `None` if this server is not the leader.
    fn left_line(&self, of: RaftId, index: u64, callers: u64) -> Option<bool> {
        let is_going = self
            .timers
            .with(|timers| timers.queue_left(of, index, callers, self.clock.now()))?;
        if is_going {
            self.tell(Event::Due);
        }
        Some(is_going)
    }
}

#[cfg(test)]
mod tests {
    use lictor_proto::{LogIndex, Term};

    use super::*;

    #[test]
    fn a_wait_of_a_second_is_reported_three_times_a_second_and_a_long_one_seldom() {
        assert_eq!(report_every_ms(1_000), 333);
        assert_eq!(report_every_ms(1), 300);
        assert_eq!(report_every_ms(0), 20_000);
        assert_eq!(report_every_ms(u64::MAX), 20_000);
    }

    fn add(callers: &Callers, index: u64, ttl_ms: u64) {
        callers.add(&Bytes::from_static(b"n"), index, ttl_ms, &State::default());
    }

    /// Removes one waiter. Returns the number of clients that joined if it was the last, and the receiver of
    /// the leader's decision.
    fn leave(callers: &Callers, index: u64) -> (Option<u64>, oneshot::Receiver<bool>) {
        let (tell, told) = oneshot::channel();
        (callers.left(index, tell), told)
    }

    #[test]
    fn whoever_was_told_that_he_has_the_lock_is_not_left_by_the_others() {
        let callers = Callers::default();
        add(&callers, 1, 1_000);
        add(&callers, 1, 1_000);

        callers.answered(1);
        assert_eq!(
            leave(&callers, 1).0,
            None,
            "the entry must stay because the other client holds the lock"
        );

        add(&callers, 1, 1_000);
        assert_eq!(
            leave(&callers, 1).0,
            None,
            "a later waiter must not abandon a granted entry"
        );
        add(&callers, 2, 1_000);
        assert_eq!(leave(&callers, 2).0, Some(1));
        assert!(!callers.is_waited_for(2));
    }

    #[test]
    fn those_who_came_are_counted_as_long_as_the_place_is_there() {
        let callers = Callers::default();
        add(&callers, 5, 1_000);
        add(&callers, 5, 1_000);
        assert_eq!(leave(&callers, 5).0, None, "one waiter remains");
        assert_eq!(leave(&callers, 5).0, Some(2));

        add(&callers, 5, 1_000);

        assert_eq!(leave(&callers, 5).0, Some(3));
    }

    #[test]
    fn what_a_request_was_given_is_known_while_somebody_wants_to_know() {
        let callers = Callers::default();
        let granted = Explained {
            done: true,
            ..Explained::refused(None)
        };
        let [mine, other] = [&b"mine"[..], b"other"].map(Bytes::from_static);
        let effects = [&mine, &other].map(|request| Effect::LockGranted {
            request: request.clone(),
            place: None,
            granted: granted.clone(),
        });
        callers.expect(mine.clone());
        assert_eq!(callers.granted(&mine), None);

        callers.note(&effects);

        assert_eq!(
            (callers.granted(&mine), callers.granted(&other)),
            (Some(granted), None)
        );
        callers.forget(&mine);
        assert_eq!(callers.granted(&mine), None);
    }

    #[test]
    fn a_place_that_was_left_and_is_waited_for_again_is_not_reported_as_left() {
        let (callers, state) = (Callers::default(), State::default());
        add(&callers, 5, 1_000);
        let (_, mut is_going) = leave(&callers, 5);
        let before = callers.report(&state);
        assert_eq!(before.left, [5]);

        add(&callers, 5, 1_000);

        assert_eq!(callers.report(&state).left, [] as [u64; 0]);
        assert_eq!(callers.report(&state).waiting, [5]);
        assert!(
            is_going.try_recv().is_err(),
            "an entry with a new waiter must not be removed"
        );
        let (_, mut is_going) = leave(&callers, 5);
        callers.reported(&before, &[]);
        assert_eq!(
            callers.report(&state).left_callers,
            [2],
            "the leader has acknowledged only the first departure"
        );
        assert_eq!(is_going.try_recv(), Err(oneshot::error::TryRecvError::Empty));
    }

    #[test]
    fn what_was_left_is_reported_until_it_is_gone_or_others_wait_for_it() {
        let (callers, mut state) = (Callers::default(), State::default());
        assert_eq!(callers.next_report(), None);
        add(&callers, 3, 30_000);
        assert_eq!(callers.next_report(), Some(Duration::from_secs(10)));

        add(&callers, 7, 30_000);
        add(&callers, 7, 30_000);
        let _ = leave(&callers, 7);
        let (_, mut is_going) = leave(&callers, 7);
        assert_eq!(
            callers.next_report(),
            Some(Duration::from_millis(REPORT_EVERY_MIN_MS))
        );
        let report = callers.report(&state);
        assert_eq!((&report.left[..], &report.left_callers[..]), (&[7][..], &[2][..]));
        callers.reported(&report, &[7]);
        assert_eq!(is_going.try_recv(), Ok(true));
        assert_eq!(
            callers.report(&state).left,
            [] as [u64; 0],
            "an acknowledged departure must not be reported again"
        );
        assert_eq!(callers.next_report(), Some(Duration::from_secs(10)));
        callers.leader_changed();
        assert_eq!(
            callers.report(&state).left,
            [7],
            "a new leader must receive the departure again"
        );

        state.apply_empty(LogIndex(8), Term(1));
        assert!(
            callers.report(&state).left.is_empty(),
            "an entry that no longer exists must not be reported"
        );
        assert_eq!(callers.report(&state).waiting, [3]);
    }

    #[test]
    fn places_that_are_gone_are_forgotten_when_others_come() {
        let (callers, mut state) = (Callers::default(), State::default());
        state.apply_empty(LogIndex(1_000), Term(1));
        for index in 1..=1_000 {
            callers.add(&Bytes::from_static(b"n"), index, 1_000, &state);
            callers.answered(index);
        }
        assert!(callers.inner.lock().places.len() <= KEPT_MAX);
    }
}
