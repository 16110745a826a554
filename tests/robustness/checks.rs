//! Checks a recorded history against the promises in `docs/guarantees.md`.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use lictor_sim::invariants::linearizability::{self, Action, Operation, Value, Verdict};
use lictor_sim::invariants::{Acquisition, FencingChecker, LockChecker};

use crate::history::{
    Cursor, DELIVERY_TIME, History, Key, MS, REMOTE, REMOTE_AGENT, Read, SECOND, SERVERS, SESSION_TTL, Time,
    View, all_keys, overlap,
};
use crate::{counters, guards, lock_commands, remote};

/// The time after which a request fails if there is no leader.
const NO_LEADER_TIMEOUT: Time = 7 * SECOND;
/// The time that a server may need to notice that it has no leader: two election timeouts.
const DETECTION_TIME: Time = 1200 * MS;
/// The time that a server of `dc2` adds to the wait of a query before it gives up on `dc1`. A client agent adds twice as much.
const DISTANCE_GRACE: Time = 2 * SECOND;
/// Allowance for delays that the probes miss, because they are short or affect only one thread.
const SLACK: Time = SECOND;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Violation {
    MalformedResponse,
    NotLinearizable,
    /// A result has a value that was overwritten too long ago for its consistency mode, or was never written.
    OutdatedResult,
    WrongReplay,
    ChangedResultWithSameIndex,
    IndexWentBack,
    SleptThroughChange,
    MissedDeadline,
    CutOffWatcherNotNotified,
    MutualExclusion,
    Fencing,
    /// A job of `lictor lock` ran without its lock.
    UnlockedJob,
    /// A backup lacks a write that its agent had the time to save.
    BackupGap,
    /// A counter shows that a write was applied twice, or that its client got the result of a repeat.
    NotExactlyOnce,
    /// A request failed at a healthy member while only one process or the link between the datacenters was faulty.
    FailedRequest,
    /// A client in `dc2` got a 404 or an empty list for data that always exists.
    FailureAsAbsence,
}

/// The evidence for each kind of violation.
pub(crate) type Violations = BTreeMap<Violation, Vec<String>>;

/// Runs all checks. Also returns the number of keys for which the linearizability search gave no verdict.
pub(crate) fn check(history: &History) -> (Violations, usize) {
    let mut checker = Checker::new(history);
    for response in &history.malformed {
        checker.report(Violation::MalformedResponse, response.clone());
    }
    for gap in &history.backup_gaps {
        checker.report(Violation::BackupGap, gap.clone());
    }
    for evidence in lock_commands::check(history, SLACK) {
        checker.report(Violation::UnlockedJob, evidence);
    }
    for evidence in guards::overlaps(history) {
        checker.report(Violation::MutualExclusion, evidence);
    }
    for evidence in guards::fencing_failures(history) {
        checker.report(Violation::Fencing, evidence);
    }
    for evidence in counters::wrong_results(history) {
        checker.report(Violation::NotExactlyOnce, evidence);
    }
    for evidence in counters::failed_requests(history) {
        checker.report(Violation::FailedRequest, evidence);
    }
    for evidence in remote::false_absences(history) {
        checker.report(Violation::FailureAsAbsence, evidence);
    }
    let undecided = all_keys().filter(|&key| !checker.check_linearizable(key)).count();
    for read in &history.reads {
        checker.check_result(read);
        checker.check_woken(read);
        checker.check_deadline(read);
        checker.check_cut_off(read);
    }
    checker.check_indexes_identify_results();
    checker.check_watchers_advance();
    checker.check_locks();
    (checker.violations, undecided)
}

struct Checker<'a> {
    history: &'a History,
    writes: BTreeMap<Key, Vec<Operation>>,
    /// The time at which a client first saw each value.
    first_seen: BTreeMap<u64, Time>,
    /// The periods outside of which a key certainly did not have a value.
    lifetimes: BTreeMap<(Key, Value), Vec<Range<Time>>>,
    violations: Violations,
}

/// Returns the value that an action leaves behind, unless the action certainly wrote nothing.
fn written(action: Action) -> Option<Value> {
    match action {
        Action::Read(_)
        | Action::Cas {
            done: Some(false), ..
        } => None,
        Action::Write(new) | Action::Cas { new, .. } => Some(Some(new)),
        Action::Delete => Some(None),
    }
}

impl<'a> Checker<'a> {
    fn new(history: &'a History) -> Self {
        let mut first_seen = BTreeMap::new();
        for read in &history.reads {
            for row in read.view.values().flatten() {
                let seen = first_seen.entry(row.value).or_insert(read.received);
                *seen = read.received.min(*seen);
            }
        }
        let mut writes = BTreeMap::<Key, Vec<Operation>>::new();
        for &(key, mut write) in &history.writes {
            // A write with an unknown outcome is complete once a client has seen its value. That does not hold
            // for a restore, whose values have been written before.
            let is_restore = history
                .restores
                .iter()
                .any(|it| it.during.start == write.invoked_at);
            if let (Action::Write(value), None, false) = (write.action, write.completed_at, is_restore) {
                write.completed_at = first_seen.get(&value).copied();
            }
            writes.entry(key).or_default().push(write);
        }
        let mut lifetimes = BTreeMap::<_, Vec<_>>::new();
        for (&key, writes) in &writes {
            let overwritten_by = |completed_at: Time| {
                let later = writes.iter().filter(|it| it.invoked_at > completed_at);
                let later = later.filter(|it| written(it.action).is_some());
                later.filter_map(|it| it.completed_at).min()
            };
            let initially_absent = 0..overwritten_by(0).unwrap_or(Time::MAX);
            lifetimes.insert((key, None), vec![initially_absent]);
            for write in writes {
                let Some(value) = written(write.action) else {
                    continue;
                };
                let end = write.completed_at.and_then(overwritten_by).unwrap_or(Time::MAX);
                lifetimes
                    .entry((key, value))
                    .or_default()
                    .push(write.invoked_at..end);
            }
        }
        Self {
            history,
            writes,
            first_seen,
            lifetimes,
            violations: Violations::new(),
        }
    }

    fn report(&mut self, violation: Violation, evidence: String) {
        self.violations.entry(violation).or_default().push(evidence);
    }

    /// Describes a value in `view` that its key did not have at any time in `during`, if there is one.
    fn outdated(&self, view: &View, during: &Range<Time>) -> Option<String> {
        view.iter().find_map(|(&key, row)| {
            let lifetimes = self.lifetimes.get(&(key, row.map(|row| row.value)));
            let lifetimes = lifetimes.map_or(&[][..], Vec::as_slice);
            if lifetimes.iter().any(|lifetime| overlap(lifetime, during)) {
                return None;
            }
            let last = lifetimes.iter().rfind(|lifetime| lifetime.start <= during.end);
            Some(format!(
                "{key:?} was not {row:?} in {during:?}, but last in {last:?}"
            ))
        })
    }

    /// Returns whether the search reached a verdict.
    fn check_linearizable(&mut self, key: Key) -> bool {
        let mut operations = self.writes.get(&key).cloned().unwrap_or_default();
        // Each write with an unknown outcome doubles the search. If no client saw its value, it can explain only
        // a failed CAS, so both can be left out.
        let is_unseen = |it: &Operation| {
            it.completed_at.is_none()
                && matches!(it.action, Action::Write(value) if !self.first_seen.contains_key(&value))
        };
        let first_unseen = operations
            .iter()
            .filter(|it| is_unseen(it))
            .map(|it| it.invoked_at)
            .min();
        operations.retain(|it| {
            let is_explained = first_unseen.is_some_and(|first| Some(first) <= it.completed_at);
            !(is_unseen(it) || is_explained && written(it.action).is_none())
        });
        for read in &self.history.reads {
            if let Some(row) = read
                .view
                .get(&key)
                .filter(|_| !read.is_stale && read.cursor != Cursor::Event)
            {
                operations.push(Operation {
                    invoked_at: read.sent,
                    completed_at: Some(read.received),
                    action: Action::Read(row.map(|row| row.value)),
                });
            }
        }
        let verdict = linearizability::check(&operations, None);
        if verdict == Verdict::Violation {
            let evidence = format!("no order explains the {} operations on {key:?}", operations.len());
            self.report(Violation::NotLinearizable, evidence);
        }
        verdict != Verdict::Undecided
    }

    fn check_result(&mut self, read: &Read) {
        let allowed = self.history.fresh_as_of(read)..read.received;
        if let Some(evidence) = self.outdated(&read.view, &allowed) {
            let violation = if read.is_replayed {
                Violation::WrongReplay
            } else {
                Violation::OutdatedResult
            };
            self.report(violation, format!("{evidence}: {read:?}"));
        }
    }

    /// Returns whether the query may have had, in `window`, a bare `?index` that a snapshot uses for other data. A
    /// server cannot detect that, unless the query was already waiting when the server applied a restore.
    fn has_ambiguous_index(&self, read: &Read, window: &Range<Time>) -> bool {
        let restores = || {
            self.history
                .restores
                .iter()
                .filter(|it| it.during.start <= window.end)
        };
        let was_waiting = restores().filter(|it| it.during.end <= window.start).any(|it| {
            let around = it.during.start.saturating_sub(DELIVERY_TIME)..it.during.end;
            read.sent <= around.start && self.history.was_healthy(read.endpoint, &around)
        });
        // A write after a restore gets a higher index than any in the snapshot.
        let is_newer = read.held.iter().any(|(&key, row)| {
            let first = row.and_then(|row| {
                self.lifetimes
                    .get(&(key, Some(row.value)))?
                    .iter()
                    .map(|it| it.start)
                    .min()
            });
            first.is_some_and(|written| restores().all(|it| it.during.end < written))
        });
        read.cursor == Cursor::Index && restores().any(|it| it.is_foreign) && !was_waiting && !is_newer
    }

    /// A watcher at a healthy endpoint does not keep waiting with an outdated cache.
    fn check_woken(&mut self, read: &Read) {
        let window = self.history.last_delivery(read.endpoint, read.received);
        let window = window.filter(|window| window.start >= read.waiting_since);
        if let Some(window) = window
            && let Some(evidence) = self.outdated(&read.held, &window)
            && !self.has_ambiguous_index(read, &window)
        {
            self.report(Violation::SleptThroughChange, format!("{evidence}: {read:?}"));
        }
    }

    fn check_deadline(&mut self, read: &Read) {
        let during = read.sent..read.received;
        let was_healthy = self.history.was_healthy(read.endpoint, &during);
        let wait = match read.endpoint {
            _ if was_healthy || read.cursor == Cursor::None => read.wait,
            REMOTE_AGENT => read.wait + 2 * DISTANCE_GRACE,
            endpoint if REMOTE.contains(&endpoint) => read.wait + DISTANCE_GRACE,
            _ => read.wait,
        };
        let mut limit = wait + wait / 16;
        if read.cursor == Cursor::None || !was_healthy {
            limit = limit.max(NO_LEADER_TIMEOUT);
        }
        let (took, stalled) = (
            read.received - read.sent,
            self.history.stalled(read.endpoint, &during),
        );
        if read.cursor != Cursor::Event && took > limit + stalled + SLACK {
            let evidence = format!("took {took}, with a limit of {limit} and stalls of {stalled}: {read:?}");
            self.report(Violation::MissedDeadline, evidence);
        }
    }

    /// Checks that a watcher without `?stale` stops waiting at a server that has no leader. A client agent or an agent
    /// of `dc2` may reach another server and keep the watcher waiting, but only while the watcher's data is current. If
    /// the link between the datacenters is cut, even the stale watchers in `dc2` must stop waiting.
    fn check_cut_off(&mut self, read: &Read) {
        for cut_off in self
            .history
            .cut_offs
            .iter()
            .filter(|it| !read.is_stale || it.is_link_cut)
        {
            let silence = read.waiting_since.max(cut_off.during.start)..read.received.min(cut_off.during.end);
            let limit =
                NO_LEADER_TIMEOUT + DETECTION_TIME + SLACK + self.history.stalled(read.endpoint, &silence);
            if silence.end <= silence.start + limit {
                continue;
            }
            let window = silence.end - limit..silence.end;
            let is_misled = !SERVERS.contains(&read.endpoint)
                && !read.is_stale
                && self.outdated(&read.held, &window).is_some()
                && !self.has_ambiguous_index(read, &window);
            if is_misled || cut_off.endpoints.contains(&read.endpoint) {
                let evidence = format!("silent in {silence:?} of {cut_off:?}: {read:?}");
                self.report(Violation::CutOffWatcherNotNotified, evidence);
            }
        }
    }

    /// Between two restores, all responses with one index agree on each key, whichever client or form of read
    /// they belong to. A replayed list of changes therefore equals a full read at its index.
    fn check_indexes_identify_results(&mut self) {
        let mut first = BTreeMap::new();
        for read in &self.history.reads {
            let Some(version) = read.index.zip(self.history.restores_before(read)) else {
                continue;
            };
            let conflict = read.view.iter().find_map(|(key, row)| {
                let other: &Read = first.entry((version, key)).or_insert(read);
                (other.view[key] != *row).then_some(other)
            });
            if let Some(other) = conflict {
                let violation = if read.is_replayed || other.is_replayed {
                    Violation::WrongReplay
                } else {
                    Violation::ChangedResultWithSameIndex
                };
                self.report(violation, format!("{other:?} differs from {read:?}"));
            }
        }
    }

    /// A watcher's position changes with its result, even across a restore. Its indexes go back only across a
    /// restore, or if it reads with `?stale` through a client agent or `dc2`, which may change servers.
    fn check_watchers_advance(&mut self) {
        let mut previous = BTreeMap::new();
        for read in self.history.reads.iter().filter(|read| read.error.is_none()) {
            let Some(last) = read.watcher.and_then(|watcher| previous.insert(watcher, read)) else {
                continue;
            };
            if read.position.is_some() && read.position == last.position && read.view != last.view {
                self.report(
                    Violation::ChangedResultWithSameIndex,
                    format!("{last:?} differs from {read:?}"),
                );
            }
            let mut rows = read.view.values().zip(last.view.values());
            let went_back = read.index < last.index
                || rows.any(|(new, old)| new.zip(*old).is_some_and(|(new, old)| new.index < old.index));
            let between = self.history.fresh_as_of(last)..read.received;
            let may_go_back = self
                .history
                .restores
                .iter()
                .any(|it| overlap(&it.during, &between))
                || read.is_stale && !SERVERS.contains(&read.endpoint);
            if went_back && !may_go_back {
                self.report(
                    Violation::IndexWentBack,
                    format!("{last:?} was followed by {read:?}"),
                );
            }
        }
    }

    fn check_locks(&mut self) {
        let name = Bytes::from_static(b"lock");
        let (mut fencing, mut locks) = (FencingChecker::default(), LockChecker::default());
        let mut holds: Vec<_> = self.history.holds.iter().collect();
        holds.sort_by_key(|hold| hold.acquire.end);
        for (number, hold) in holds.iter().enumerate() {
            let acquisition = Acquisition {
                holder: hold.session.to_string(),
                token: hold.token,
                sent_ms: hold.acquire.start / MS,
                acknowledged_ms: hold.acquire.end / MS,
            };
            if let Err(violation) = fencing.on_acquired(&name, acquisition) {
                self.report(Violation::Fencing, violation.0);
            }
            // A restore discards sessions and grants. Only the fencing tokens promise anything across it.
            let promised = hold.lifetime.start..hold.lifetime.end + SESSION_TTL;
            if self
                .history
                .restores
                .iter()
                .any(|it| overlap(&it.during, &promised))
            {
                continue;
            }
            for earlier in &holds[..number] {
                if earlier
                    .released
                    .is_some_and(|released| released <= hold.acquire.end)
                {
                    locks.on_lock_released(&name, earlier.session);
                }
            }
            let result = locks
                .on_session_created(hold.session, SESSION_TTL / MS, hold.renewed / MS)
                .and_then(|()| locks.on_lock_acknowledged(&name, hold.session, hold.acquire.end / MS))
                .and_then(|()| {
                    hold.expired
                        .map_or(Ok(()), |at| locks.on_session_removed(hold.session, at / MS))
                });
            if let Err(violation) = result {
                self.report(Violation::MutualExclusion, format!("{}: {hold:?}", violation.0));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use lictor_proto::SessionId;

    use super::Violation::*;
    use super::*;
    use crate::history::{AGENTS, CutOff, Group, Hold, Restore, Row};
    use crate::remote::PermanentRead;

    const KEY: Key = (Group::Hot, 0);

    fn seconds(period: Range<u64>) -> Range<Time> {
        period.start * SECOND..period.end * SECOND
    }

    /// Returns a history with healthy endpoints, in which value 1 is written at 1 s and value 2 from 20 to 22 s.
    fn history(reads: impl Into<Vec<Read>>) -> History {
        let mut history = History {
            reads: reads.into(),
            ..History::default()
        };
        history.write(KEY, Action::Write(1), SECOND, Some(SECOND));
        history.write(KEY, Action::Write(2), 20 * SECOND, Some(22 * SECOND));
        for health in &mut history.health {
            health.healthy.push(seconds(0..100));
        }
        history
    }

    fn view(value: u64) -> View {
        View::from([(KEY, Some(Row { value, index: value }))])
    }

    /// Returns a blocking query with a wait of 10 s that returns `value`, with the same number as its index.
    fn query(during: Range<u64>, value: u64) -> Read {
        let during = seconds(during);
        Read {
            cursor: Cursor::Index,
            wait: 10 * SECOND,
            sent: during.start,
            waiting_since: during.start,
            received: during.end,
            view: view(value),
            index: Some(value),
            ..Read::default()
        }
    }

    fn with(mut read: Read, change: impl FnOnce(&mut Read)) -> Read {
        change(&mut read);
        read
    }

    fn restore(history: &mut History, during: Range<u64>) {
        history.restores.push(Restore {
            during: seconds(during),
            is_foreign: true,
        });
    }

    fn found(history: &History) -> Vec<Violation> {
        check(history).0.into_keys().collect()
    }

    #[test]
    fn value_that_reappears_during_a_write_is_not_linearizable() {
        assert_eq!(found(&history([query(20..20, 1), query(21..21, 2)])), []);
        assert_eq!(
            found(&history([query(20..20, 2), query(21..21, 1)])),
            [NotLinearizable]
        );
    }

    #[test]
    fn write_with_unknown_outcome_is_optional_until_it_is_seen() {
        for (values, expected) in [
            ([2, 2], vec![]),
            ([2, 3], vec![]),
            ([3, 2], vec![NotLinearizable, OutdatedResult]),
        ] {
            let mut history = history([query(31..31, values[0]), query(32..32, values[1])]);
            history.write(KEY, Action::Write(3), 30 * SECOND, None);
            assert_eq!(found(&history), expected);
        }
    }

    #[test]
    fn stale_read_may_lag_only_briefly_at_a_healthy_endpoint() {
        let stale = |at| history([with(query(at..at, 1), |read| read.is_stale = true)]);
        assert_eq!(found(&stale(23)), []);
        let mut late = stale(30);
        assert_eq!(found(&late), [OutdatedResult]);
        late.health[0].healthy = vec![seconds(0..19)];
        assert_eq!(found(&late), []);
    }

    #[test]
    fn changed_result_with_the_same_index_is_detected_except_across_a_restore() {
        let mut history = history([
            query(5..5, 1),
            with(query(30..30, 2), |read| read.index = Some(1)),
        ]);
        assert_eq!(found(&history), [ChangedResultWithSameIndex]);
        history.reads[1].is_replayed = true;
        assert_eq!(found(&history), [WrongReplay]);
        restore(&mut history, 20..22);
        assert_eq!(found(&history), []);
        for read in &mut history.reads {
            (read.watcher, read.position) = (Some(0), Some("same".to_owned()));
        }
        assert_eq!(found(&history), [ChangedResultWithSameIndex]);
    }

    #[test]
    fn index_that_goes_back_is_detected_except_across_a_restore() {
        let watched = |at, index| {
            with(query(at..at, 2), |read| {
                (read.watcher, read.index) = (Some(0), Some(index));
            })
        };
        let mut history = history([watched(30, 5), watched(40, 4)]);
        restore(&mut history, 20..22);
        assert_eq!(found(&history), [IndexWentBack]);
        restore(&mut history, 35..36);
        assert_eq!(found(&history), []);
    }

    #[test]
    fn sleeping_through_a_change_is_detected_unless_a_bare_index_is_ambiguous() {
        let waiting = |during| history([with(query(during, 2), |read| read.held = view(1))]);
        assert_eq!(found(&waiting(17..23)), []);
        for (during, expected) in [(17..27, vec![SleptThroughChange]), (23..33, vec![])] {
            let mut history = waiting(during);
            assert_eq!(found(&history), [SleptThroughChange]);
            restore(&mut history, 20..22);
            assert_eq!(found(&history), expected);
            history.reads[0].cursor = Cursor::Position;
            assert_eq!(found(&history), [SleptThroughChange]);
        }
    }

    #[test]
    fn slow_read_that_does_not_block_need_only_be_current_on_arrival() {
        let mut history = history([query(19..25, 1)]);
        assert_eq!(found(&history), [OutdatedResult]);
        history.reads[0].cursor = Cursor::None;
        assert_eq!(found(&history), []);
    }

    #[test]
    fn long_stall_excuses_a_late_wake_up() {
        let mut history = history([with(query(23..26, 2), |read| read.held = view(1))]);
        assert_eq!(found(&history), [SleptThroughChange]);
        history.health[0].stalls.push(seconds(23..26));
        assert_eq!(found(&history), []);
    }

    #[test]
    fn bare_index_is_ambiguous_from_a_restore_until_a_newer_write_or_a_restore_that_wakes_it() {
        let found_with = |restores: &[u64]| {
            let mut history = history([with(query(23..33, 2), |read| read.held = view(1))]);
            for &at in restores {
                restore(&mut history, at..at);
            }
            found(&history)
        };
        assert_eq!(found_with(&[0]), [SleptThroughChange]);
        assert_eq!(found_with(&[21, 33]), []);
        assert_eq!(found_with(&[21, 27]), [SleptThroughChange]);
    }

    #[test]
    fn late_response_is_detected_unless_a_stall_explains_it() {
        assert_eq!(found(&history([query(30..41, 2)])), []);
        let mut history = history([query(30..44, 2)]);
        history.health[0].stalls = vec![seconds(20..31), seconds(30..31)];
        assert_eq!(found(&history), [MissedDeadline]);
        history.health[0].stalls.push(seconds(40..42));
        assert_eq!(found(&history), []);
    }

    #[test]
    fn remote_query_has_a_later_deadline_only_during_an_outage() {
        let ended = |at, endpoint, is_healthy: bool| {
            let mut history = history([with(query(30..at, 2), |read| read.endpoint = endpoint)]);
            history.health[endpoint].healthy.truncate(is_healthy.into());
            found(&history)
        };
        assert_eq!(ended(42, REMOTE.start, true), [MissedDeadline]);
        assert_eq!(ended(42, AGENTS.start, false), [MissedDeadline]);
        assert_eq!(ended(43, REMOTE.start, false), []);
        assert_eq!(ended(44, REMOTE.start, false), [MissedDeadline]);
        assert_eq!(ended(45, REMOTE_AGENT, false), []);
        assert_eq!(ended(46, REMOTE_AGENT, false), [MissedDeadline]);
    }

    #[test]
    fn silent_stream_at_a_cut_off_server_is_detected() {
        let ended = |at, is_stale, endpoint| {
            let mut history = history([with(query(5..at, 1), |read| {
                read.held = std::mem::take(&mut read.view);
                (read.cursor, read.is_stale, read.endpoint) = (Cursor::Event, is_stale, endpoint);
            })]);
            history.health[0].healthy.clear();
            history.cut_offs.push(CutOff {
                endpoints: vec![0],
                is_link_cut: false,
                during: seconds(15..50),
            });
            found(&history)
        };
        assert_eq!(ended(23, false, 0), []);
        assert_eq!(ended(26, true, 0), []);
        assert_eq!(ended(26, false, 0), [CutOffWatcherNotNotified]);
        assert_eq!(ended(26, false, AGENTS.start), []);
        assert_eq!(ended(33, false, AGENTS.start), [CutOffWatcherNotNotified]);
    }

    #[test]
    fn even_a_stale_stream_must_end_if_the_link_is_cut() {
        let ended = |at, is_link_cut| {
            let mut history = history([with(query(25..at, 2), |read| {
                read.held = std::mem::take(&mut read.view);
                (read.cursor, read.is_stale, read.endpoint) = (Cursor::Event, true, REMOTE.start);
            })]);
            history.cut_offs.push(CutOff {
                endpoints: REMOTE.collect(),
                is_link_cut,
                during: seconds(30..50),
            });
            found(&history)
        };
        assert_eq!(ended(38, true), []);
        assert_eq!(ended(41, false), []);
        assert_eq!(ended(41, true), [CutOffWatcherNotNotified]);
    }

    #[test]
    fn remote_read_that_misses_an_acknowledged_write_is_detected_during_an_outage() {
        let mut history = history([with(query(30..30, 1), |read| read.endpoint = REMOTE_AGENT)]);
        history.health[REMOTE_AGENT].healthy.clear();
        assert_eq!(found(&history), [NotLinearizable, OutdatedResult]);
    }

    #[test]
    fn failure_that_looks_like_missing_data_is_detected() {
        for (status, body, expected) in [
            (200, r#"["permanent/key"]"#, vec![]),
            (500, "Remote DC has no server currently reachable", vec![]),
            (404, "", vec![FailureAsAbsence]),
            (200, "[]", vec![FailureAsAbsence]),
            (200, "null", vec![FailureAsAbsence]),
        ] {
            let mut history = history([]);
            history.permanent_reads.push(PermanentRead {
                status,
                body: body.to_owned(),
                ..PermanentRead::default()
            });
            assert_eq!(found(&history), expected, "{status} {body}");
        }
    }

    #[test]
    fn backup_must_cover_outages_but_not_the_time_around_a_restore() {
        let mut history = history([]);
        history.health[0].healthy = vec![seconds(0..10), seconds(20..52), seconds(55..100)];
        restore(&mut history, 49..50);
        let backed_up = |history: &History| history.backed_up(0, 100 * SECOND);

        assert_eq!(backed_up(&history), [seconds(0..47), seconds(59..98)]);
        history.backup_standby[0].push(50 * SECOND..70 * SECOND - 1);
        assert_eq!(backed_up(&history)[1], seconds(74..98));
        history.backup_gaps.push("index 7".to_owned());
        assert_eq!(found(&history), [BackupGap]);
    }

    #[test]
    fn second_holder_and_decreasing_token_are_detected() {
        let hold = |id: u8, at: u64| Hold {
            session: SessionId([id; 16]),
            is_remote: id == 2,
            token: Some(id.into()),
            lifetime: seconds(at..at + 1),
            acquire: seconds(at..at),
            renewed: at * SECOND,
            released: None,
            expired: None,
        };
        let mut history = history([]);
        history.holds = vec![hold(1, 10), hold(2, 13)];
        assert_eq!(found(&history), []);
        history.holds[0].renewed = 12 * SECOND;
        assert_eq!(found(&history), [MutualExclusion]);
        history.holds[0].released = Some(12 * SECOND);
        assert_eq!(found(&history), []);
        history.holds[1].expired = Some(14 * SECOND);
        assert_eq!(found(&history), [MutualExclusion]);
        history.holds[0].token = Some(3);
        restore(&mut history, 12..13);
        assert_eq!(found(&history), [Fencing]);
    }
}
