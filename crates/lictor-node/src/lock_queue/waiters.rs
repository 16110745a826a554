//! Tracks this server's open HTTP requests that wait in lock queues ("local waiters"). Also tracks whether
//! the leader has been notified of the requests that stopped waiting.
//!
//! A queue entry is a replicated position in a lock's queue. Several HTTP requests can wait on one entry. The
//! Raft log does not record whether those requests are still open; only the leader's timers do. Before an
//! entry expires, the leader looks here for its own open requests. Other servers report theirs (see
//! `lock_queue::waiter_report`). The entry counts all requests that joined it, and this module counts the
//! local ones for as long as the entry exists. This server notifies the leader when all local requests have
//! left without the lock. The leader removes the entry once the requests on every server have left.
//!
//! Lock order: the session manager in `Timers`, then [`LocalWaiters`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lictor_proto::limits::FAIR_LOCK_WAITER_TTL;
use lictor_proto::v1::WaiterReport;
use lictor_state::{Effect, KvWriteDetails, State};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

/// Number of times per TTL that this server reports to the leader that an HTTP request is still waiting on a
/// lock queue entry.
const REPORTS_PER_TTL: u64 = 3;
/// Upper and lower bounds of the interval at which this server reports its waiting lock requests to the
/// leader.
const REPORT_EVERY_MAX_MS: u64 = 20_000;
const REPORT_EVERY_MIN_MS: u64 = 300;
/// Minimum number of tracked lock queue entries before those that no longer exist in the state are pruned.
const PRUNE_MIN: usize = 64;

/// This server's clients that are waiting in lock queues.
#[derive(Debug, Default)]
pub(crate) struct LocalWaiters {
    inner: Mutex<Inner>,
    /// Wakes the task that reports waiting lock requests to the leader. Signalled when there is a change to
    /// report or the report interval has become shorter.
    changed: Arc<Notify>,
}

#[derive(Debug, Default)]
struct Inner {
    /// The lock queue entries that this server's clients have joined, by index. Each is kept until it is
    /// removed from the replicated state.
    entries: BTreeMap<u64, EntryWaiters>,
    /// When the `entries` map reaches this size, lock queue entries that no longer exist in the state machine
    /// are pruned from the map.
    prune_at: usize,
    /// Current interval at which waiting lock requests are reported to the leader; 0 if no periodic report is
    /// scheduled.
    report_every_ms: u64,
    /// In-flight KV lock requests by request ID, each with its result once it has acquired the lock.
    locks: BTreeMap<Bytes, Option<KvWriteDetails>>,
}

/// Counts this server's HTTP requests that wait, or have waited, on one lock queue entry.
#[derive(Debug)]
struct EntryWaiters {
    /// Name of the fair (FIFO) lock, or the key of the KV lock.
    name: Bytes,
    ttl_ms: u64,
    /// Number of HTTP requests that are waiting on the entry now. The `joined` field also counts those that
    /// have left.
    waiting: usize,
    joined: u64,
    /// Whether a client has, or may have, acquired the lock through this queue entry. The entry is then
    /// removed only when its TTL expires, even if other clients join and leave.
    is_granted: bool,
    /// Whether the current leader has acknowledged that all of this server's HTTP requests stopped waiting on
    /// the entry. Reset when the leader changes.
    is_acked: bool,
    /// Channel to the last HTTP request that stopped waiting. It carries whether the leader is removing the
    /// lock queue entry.
    on_removal: Option<oneshot::Sender<bool>>,
}

impl EntryWaiters {
    /// Returns whether all of this server's HTTP requests stopped waiting on the entry without getting the
    /// lock.
    fn is_abandoned(&self) -> bool {
        self.waiting == 0 && !self.is_granted
    }

    fn needs_report(&self) -> bool {
        self.is_abandoned() && !self.is_acked
    }
}

impl LocalWaiters {
    /// Returns whether this server has an open HTTP request waiting on the lock queue entry at `index`.
    pub(crate) fn has_waiter(&self, index: u64) -> bool {
        let inner = self.inner.lock();
        inner.entries.get(&index).is_some_and(|entry| entry.waiting > 0)
    }

    pub(crate) fn changed(&self) -> Arc<Notify> {
        Arc::clone(&self.changed)
    }

    /// Wakes the task that reports this server's waiting lock requests to the leader.
    pub(super) fn wake_reporter(&self) {
        self.changed.notify_one();
    }

    /// Records that one more HTTP request on this server is waiting on the lock queue entry at `index`.
    pub(crate) fn add(&self, name: &Bytes, index: u64, ttl_ms: u64, state: &State) {
        let mut inner = self.inner.lock();
        if inner.entries.len() >= inner.prune_at {
            inner.prune(state);
            inner.prune_at = (2 * inner.entries.len()).max(PRUNE_MIN);
        }
        let every_ms = report_every_ms(ttl_ms);
        let is_sooner = inner.report_every_ms == 0 || every_ms < inner.report_every_ms;
        if is_sooner {
            inner.report_every_ms = every_ms;
        }
        let entry = inner.entries.entry(index).or_insert_with(|| EntryWaiters {
            name: name.clone(),
            ttl_ms,
            waiting: 0,
            joined: 0,
            is_granted: false,
            is_acked: false,
            on_removal: None,
        });
        let was_abandoned = entry.joined > 0 && entry.is_abandoned();
        entry.waiting += 1;
        entry.joined += 1;
        // An earlier HTTP request may still be waiting for this queue entry to be removed. The entry now
        // stays, because a new request waits on it. Dropping the sender signals that to the earlier request.
        entry.on_removal = None;
        if was_abandoned || is_sooner {
            self.changed.notify_one();
        }
    }

    /// Records that an HTTP request stopped waiting on a lock queue entry because the lock was, or may have
    /// been, granted.
    pub(crate) fn remove_granted(&self, index: u64) {
        if let Some(entry) = self.inner.lock().entries.get_mut(&index) {
            entry.waiting -= 1;
            entry.is_granted = true;
        }
    }

    /// Records that an HTTP request stopped waiting on a lock queue entry without getting the lock. Returns
    /// `None` if other local requests still wait on the entry, or if the entry may have been granted the
    /// lock. Otherwise returns the number of local requests that ever waited on the entry. The `on_removal`
    /// channel then later receives whether the leader is removing the entry.
    pub(super) fn remove_ungranted(&self, index: u64, on_removal: oneshot::Sender<bool>) -> Option<u64> {
        let mut inner = self.inner.lock();
        let entry = inner.entries.get_mut(&index)?;
        entry.waiting -= 1;
        if !entry.is_abandoned() {
            return None;
        }
        entry.is_acked = false;
        entry.on_removal = Some(on_removal);
        Some(entry.joined)
    }

    /// Records that the leader acknowledged the departure of this server's HTTP requests from a lock queue
    /// entry. `joined` is the number of requests that was reported. Also passes on whether the leader is
    /// removing the entry.
    pub(super) fn record_ack(&self, index: u64, joined: u64, is_removing: bool) {
        let mut inner = self.inner.lock();
        let entry = inner.entries.get_mut(&index);
        // Ignore the leader's acknowledgement if more clients have joined the queue entry since the report
        // was sent.
        if let Some(entry) = entry.filter(|entry| entry.is_abandoned() && entry.joined == joined) {
            entry.is_acked = true;
            if let Some(on_removal) = entry.on_removal.take() {
                // Sending fails only if the client that left is not waiting for the result.
                let _ = on_removal.send(is_removing);
            }
        }
    }

    /// Starts tracking a KV lock request, so that [`Self::granted`] can return its result once it acquires
    /// the lock.
    pub(crate) fn track_request(&self, request: Bytes) {
        self.inner.lock().locks.insert(request, None);
    }

    /// Stops tracking a KV lock request.
    pub(crate) fn untrack_request(&self, request: &Bytes) {
        self.inner.lock().locks.remove(request);
    }

    /// Returns the result of a tracked KV lock request if it has acquired the lock. The result is recorded
    /// before the new state becomes visible to readers.
    pub(crate) fn granted(&self, request: &Bytes) -> Option<KvWriteDetails> {
        self.inner.lock().locks.get(request)?.clone()
    }

    /// Records which tracked requests acquired their lock in a batch of applied log entries. Called by the
    /// apply stage.
    pub(crate) fn record_grants(&self, effects: &[Effect]) {
        for effect in effects {
            if let Effect::LockGranted {
                request_id: request,
                details: granted,
                ..
            } = effect
                && let Some(grant) = self.inner.lock().locks.get_mut(request)
            {
                *grant = Some(granted.clone());
            }
        }
    }

    /// Schedules a new report for every lock queue entry that this server's HTTP requests have abandoned. A
    /// new leader has not received the earlier reports.
    pub(crate) fn leader_changed(&self) {
        for entry in self.inner.lock().entries.values_mut() {
            entry.is_acked = false;
        }
    }

    /// Builds the report for the leader. It lists the lock queue entries on which this server has open HTTP
    /// requests waiting. It also lists the entries that all local requests have left, unless the leader has
    /// already acknowledged that.
    pub(crate) fn report(&self, state: &State) -> WaiterReport {
        let mut inner = self.inner.lock();
        inner.prune(state);
        let mut report = WaiterReport::default();
        for (index, entry) in &inner.entries {
            if entry.waiting > 0 {
                report.waiting.push(*index);
            } else if entry.needs_report() {
                report.abandoned.push(*index);
                report.abandoned_request_counts.push(entry.joined);
            }
        }
        report
    }

    /// Records that the leader has accepted a report about waiting lock requests. `removing` lists the lock
    /// queue entries that the leader is evicting.
    pub(crate) fn record_report_ack(&self, report: &WaiterReport, removing: &[u64]) {
        let removing: BTreeSet<u64> = removing.iter().copied().collect();
        for (index, joined) in report.abandoned.iter().zip(&report.abandoned_request_counts) {
            self.record_ack(*index, *joined, removing.contains(index));
        }
    }

    /// Returns the delay until the next report, or `None` if there is nothing to report.
    pub(crate) fn next_report(&self) -> Option<Duration> {
        let mut inner = self.inner.lock();
        let waiting = inner.entries.values().filter(|entry| entry.waiting > 0);
        let every_ms = waiting.map(|entry| report_every_ms(entry.ttl_ms)).min();
        inner.report_every_ms = every_ms.unwrap_or(0);
        let needs_report = inner.entries.values().any(EntryWaiters::needs_report);
        let next_ms = if needs_report {
            Some(REPORT_EVERY_MIN_MS)
        } else {
            every_ms
        };
        next_ms.map(Duration::from_millis)
    }
}

impl Inner {
    /// Stops tracking the lock queue entries that no longer exist in the state machine and on which no local
    /// HTTP request waits.
    fn prune(&mut self, state: &State) {
        self.entries
            .retain(|index, entry| entry.waiting > 0 || has_queue_entry(state, &entry.name, *index));
    }
}

/// Returns whether the queue of the lock `name` has an entry at `index`. Also returns `true` if `state` has
/// not reached that index, since the entry may still appear.
pub(crate) fn has_queue_entry(state: &State, name: &[u8], index: u64) -> bool {
    state.fair_lock_entry(name, index).is_some()
        || state.lock_waiter(name, index).is_some()
        || state.consul_index(state.applied().0).0 < index
}

fn report_every_ms(ttl_ms: u64) -> u64 {
    let wait_ms = u64::try_from(FAIR_LOCK_WAITER_TTL.as_millis()).unwrap_or(u64::MAX);
    let ttl_ms = if ttl_ms == 0 { wait_ms } else { ttl_ms };
    (ttl_ms / REPORTS_PER_TTL).clamp(REPORT_EVERY_MIN_MS, REPORT_EVERY_MAX_MS)
}

#[cfg(test)]
mod tests {
    use lictor_proto::{LogIndex, Term};

    use super::*;

    #[test]
    fn report_interval_is_third_of_ttl_within_bounds() {
        assert_eq!(report_every_ms(1_000), 333);
        assert_eq!(report_every_ms(1), 300);
        assert_eq!(report_every_ms(0), 20_000);
        assert_eq!(report_every_ms(u64::MAX), 20_000);
    }

    fn add(waiters: &LocalWaiters, index: u64, ttl_ms: u64) {
        waiters.add(&Bytes::from_static(b"n"), index, ttl_ms, &State::default());
    }

    /// Makes one HTTP request stop waiting on a lock queue entry. If it was the last request, returns the
    /// number of requests that ever waited on the entry. Also returns a receiver that yields whether the
    /// leader removes the entry.
    fn leave(waiters: &LocalWaiters, index: u64) -> (Option<u64>, oneshot::Receiver<bool>) {
        let (sender, receiver) = oneshot::channel();
        (waiters.remove_ungranted(index, sender), receiver)
    }

    #[test]
    fn granted_entry_is_not_abandoned_when_other_waiters_leave() {
        let waiters = LocalWaiters::default();
        add(&waiters, 1, 1_000);
        add(&waiters, 1, 1_000);

        waiters.remove_granted(1);
        assert_eq!(
            leave(&waiters, 1).0,
            None,
            "the entry must stay because the other client holds the lock"
        );

        add(&waiters, 1, 1_000);
        assert_eq!(
            leave(&waiters, 1).0,
            None,
            "a later waiter must not abandon a granted entry"
        );
        add(&waiters, 2, 1_000);
        assert_eq!(leave(&waiters, 2).0, Some(1));
        assert!(!waiters.has_waiter(2));
    }

    #[test]
    fn joined_clients_are_counted_while_entry_exists() {
        let waiters = LocalWaiters::default();
        add(&waiters, 5, 1_000);
        add(&waiters, 5, 1_000);
        assert_eq!(leave(&waiters, 5).0, None, "one waiter remains");
        assert_eq!(leave(&waiters, 5).0, Some(2));

        add(&waiters, 5, 1_000);

        assert_eq!(leave(&waiters, 5).0, Some(3));
    }

    #[test]
    fn grant_is_available_only_while_request_is_tracked() {
        let waiters = LocalWaiters::default();
        let granted = KvWriteDetails {
            done: true,
            ..KvWriteDetails::refused(None)
        };
        let [mine, other] = [&b"mine"[..], b"other"].map(Bytes::from_static);
        let effects = [&mine, &other].map(|request| Effect::LockGranted {
            request_id: request.clone(),
            waiter_index: None,
            details: granted.clone(),
        });
        waiters.track_request(mine.clone());
        assert_eq!(waiters.granted(&mine), None);

        waiters.record_grants(&effects);

        assert_eq!(
            (waiters.granted(&mine), waiters.granted(&other)),
            (Some(granted), None)
        );
        waiters.untrack_request(&mine);
        assert_eq!(waiters.granted(&mine), None);
    }

    #[test]
    fn rejoined_entry_is_not_reported_as_abandoned() {
        let (waiters, state) = (LocalWaiters::default(), State::default());
        add(&waiters, 5, 1_000);
        let (_, mut is_removing) = leave(&waiters, 5);
        let before = waiters.report(&state);
        assert_eq!(before.abandoned, [5]);

        add(&waiters, 5, 1_000);

        assert_eq!(waiters.report(&state).abandoned, [] as [u64; 0]);
        assert_eq!(waiters.report(&state).waiting, [5]);
        assert!(
            is_removing.try_recv().is_err(),
            "an entry with a new waiter must not be removed"
        );
        let (_, mut is_removing) = leave(&waiters, 5);
        waiters.record_report_ack(&before, &[]);
        assert_eq!(
            waiters.report(&state).abandoned_request_counts,
            [2],
            "the leader has acknowledged only the first departure"
        );
        assert_eq!(is_removing.try_recv(), Err(oneshot::error::TryRecvError::Empty));
    }

    #[test]
    fn abandoned_entry_is_reported_until_acknowledged_or_removed() {
        let (waiters, mut state) = (LocalWaiters::default(), State::default());
        assert_eq!(waiters.next_report(), None);
        add(&waiters, 3, 30_000);
        assert_eq!(waiters.next_report(), Some(Duration::from_secs(10)));

        add(&waiters, 7, 30_000);
        add(&waiters, 7, 30_000);
        let _ = leave(&waiters, 7);
        let (_, mut is_removing) = leave(&waiters, 7);
        assert_eq!(
            waiters.next_report(),
            Some(Duration::from_millis(REPORT_EVERY_MIN_MS))
        );
        let report = waiters.report(&state);
        assert_eq!(
            (&report.abandoned[..], &report.abandoned_request_counts[..]),
            (&[7][..], &[2][..])
        );
        waiters.record_report_ack(&report, &[7]);
        assert_eq!(is_removing.try_recv(), Ok(true));
        assert_eq!(
            waiters.report(&state).abandoned,
            [] as [u64; 0],
            "an acknowledged departure must not be reported again"
        );
        assert_eq!(waiters.next_report(), Some(Duration::from_secs(10)));
        waiters.leader_changed();
        assert_eq!(
            waiters.report(&state).abandoned,
            [7],
            "a new leader must receive the departure again"
        );

        state.apply_empty(LogIndex(8), Term(1));
        assert!(
            waiters.report(&state).abandoned.is_empty(),
            "an entry that no longer exists must not be reported"
        );
        assert_eq!(waiters.report(&state).waiting, [3]);
    }

    #[test]
    fn removed_entries_are_pruned_when_new_ones_are_added() {
        let (waiters, mut state) = (LocalWaiters::default(), State::default());
        state.apply_empty(LogIndex(1_000), Term(1));
        for index in 1..=1_000 {
            waiters.add(&Bytes::from_static(b"n"), index, 1_000, &state);
            waiters.remove_granted(index);
        }
        assert!(waiters.inner.lock().entries.len() <= PRUNE_MIN);
    }
}
