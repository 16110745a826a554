//! The record of one epoch: every request of the clients, the faults, and the health of each endpoint.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;

use lictor_proto::SessionId;
use lictor_sim::invariants::linearizability::{Action, Operation};

use crate::counters::{Anomaly, SingleFault};
use crate::guards::{FencedResource, GuardedWork};
use crate::lock_commands::Job;
use crate::remote::PermanentRead;

/// Microseconds, usually since the start of the epoch.
pub(crate) type Time = u64;
pub(crate) const MS: Time = 1000;
pub(crate) const SECOND: Time = 1000 * MS;

/// Endpoints are numbered. The servers of `dc1` come first, and its client agents follow.
pub(crate) const SERVERS: Range<usize> = 0..3;
pub(crate) const AGENTS: Range<usize> = 3..5;
pub(crate) const LOCAL: Range<usize> = 0..5;
/// The endpoints of `dc2`. Their clients send every request to `dc1`, which has all data.
pub(crate) const REMOTE: Range<usize> = 5..8;
pub(crate) const REMOTE_SERVERS: Range<usize> = 5..7;
pub(crate) const REMOTE_AGENT: usize = 7;
pub(crate) const ENDPOINTS: Range<usize> = 0..8;

/// The pause between two probes of an endpoint.
pub(crate) const PROBE_INTERVAL: Time = 150 * MS;
/// The longest time from one consistent probe to the response to the next, on an endpoint that is healthy.
const HEALTHY_GAP_MAX: Time = 700 * MS;
/// An endpoint that was healthy for this long must have delivered every earlier change to its watchers.
pub(crate) const DELIVERY_TIME: Time = 2 * SECOND;

/// The time for which a snapshot agent needs a healthy server to start a new backup log.
pub(crate) const BACKUP_RESTART_TIME: Time = 4 * SECOND;

/// The keys under one prefix. Frequent writes expose races, and rare writes expose missed wake-ups.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Group {
    Hot,
    Warm,
    Cold,
    /// Has no writer of its own, so that long waits run to their deadline.
    Idle,
    /// Shares its prefix with large values, so that a list stays in transit for a while.
    WithBallast,
}

pub(crate) type Key = (Group, u64);

impl Group {
    pub(crate) const KEYS: u64 = 4;

    pub(crate) fn keys(self) -> impl Iterator<Item = Key> {
        (0..Self::KEYS).map(move |number| (self, number))
    }
}

pub(crate) fn all_keys() -> impl Iterator<Item = Key> {
    let groups = [
        Group::Hot,
        Group::Warm,
        Group::Cold,
        Group::Idle,
        Group::WithBallast,
    ];
    groups.into_iter().flat_map(Group::keys)
}

/// A key's value, which no other write uses, and its `ModifyIndex`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Row {
    pub(crate) value: u64,
    pub(crate) index: u64,
}

impl fmt::Debug for Row {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} at index {}", self.value, self.index)
    }
}

/// A client's cache of the keys that it reads. `None` stands for a missing key.
pub(crate) type View = BTreeMap<Key, Option<Row>>;

/// The way in which a read names the data that its client has already seen.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Cursor {
    /// The read does not block.
    #[default]
    None,
    Index,
    Position,
    /// The read is one event of a stream, or the end of the stream.
    Event,
}

/// One read, blocking query or event.
#[derive(Debug, Clone, Default)]
pub(crate) struct Read {
    /// The request target, for reports.
    pub(crate) target: String,
    pub(crate) endpoint: usize,
    /// The number of the watcher that sent the request, if any.
    pub(crate) watcher: Option<usize>,
    pub(crate) cursor: Cursor,
    pub(crate) is_stale: bool,
    /// Whether the client built the result by replaying a list of changes.
    pub(crate) is_replayed: bool,
    pub(crate) wait: Time,
    pub(crate) sent: Time,
    /// The time of the stream's previous event, or else `sent`.
    pub(crate) waiting_since: Time,
    pub(crate) received: Time,
    /// The client's cache while it waited.
    pub(crate) held: View,
    /// The client's cache after the response. It is empty if the request failed.
    pub(crate) view: View,
    pub(crate) index: Option<u64>,
    /// `X-Lictor-Position`, or the ID of an event.
    pub(crate) position: Option<String>,
    pub(crate) error: Option<String>,
}

/// The TTL of the sessions that hold the lock.
pub(crate) const SESSION_TTL: Time = 2 * SECOND;

/// One session that acquired the lock.
#[derive(Debug, Clone)]
pub(crate) struct Hold {
    pub(crate) session: SessionId,
    /// Whether the client is in `dc2`.
    pub(crate) is_remote: bool,
    pub(crate) token: Option<u64>,
    /// From the request that created the session to the last response about it.
    pub(crate) lifetime: Range<Time>,
    /// From the successful acquire request to its response.
    pub(crate) acquire: Range<Time>,
    /// The time at which the last acknowledged create or renew request was sent.
    pub(crate) renewed: Time,
    /// The time at which the client began to give up the lock, unless it left the session to expire.
    pub(crate) released: Option<Time>,
    /// The time at which a renewal reported that the session had ended.
    pub(crate) expired: Option<Time>,
}

/// One attempt to restore a snapshot.
#[derive(Debug, Clone)]
pub(crate) struct Restore {
    /// From the request to its acknowledgement. It ends at `Time::MAX` if the outcome is unknown.
    pub(crate) during: Range<Time>,
    pub(crate) is_foreign: bool,
}

/// A period in which some endpoints certainly could not reach a leader.
#[derive(Debug, Clone)]
pub(crate) struct CutOff {
    pub(crate) endpoints: Vec<usize>,
    /// Whether they could reach no server of `dc1` at all, so that even stale reads must fail.
    pub(crate) is_link_cut: bool,
    pub(crate) during: Range<Time>,
}

/// The measured health of one endpoint. The checkers take their allowances for faults and for an overloaded
/// machine from these measurements.
#[derive(Debug, Clone, Default)]
pub(crate) struct Health {
    /// Periods in which consistent reads succeeded promptly and without interruption, in order.
    pub(crate) healthy: Vec<Range<Time>>,
    /// Periods in which the process, or the test itself, was too slow for a request that needs no other process.
    pub(crate) stalls: Vec<Range<Time>>,
}

impl Health {
    /// Records two consecutive consistent probes that succeeded.
    pub(crate) fn on_probes(&mut self, previous: &Range<Time>, next: &Range<Time>) {
        if next.end - previous.start > HEALTHY_GAP_MAX {
            return;
        }
        match self.healthy.last_mut() {
            Some(period) if period.end == previous.start => period.end = next.start,
            _ => self.healthy.push(previous.start..next.start),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct History {
    /// The writes that took effect or may have, and failed CAS requests. A restore writes every key.
    pub(crate) writes: Vec<(Key, Operation)>,
    pub(crate) reads: Vec<Read>,
    pub(crate) holds: Vec<Hold>,
    pub(crate) jobs: Vec<Job>,
    pub(crate) guards: Vec<GuardedWork>,
    pub(crate) fenced_resource: FencedResource,
    pub(crate) permanent_reads: Vec<PermanentRead>,
    pub(crate) anomalies: Vec<Anomaly>,
    pub(crate) single_faults: Vec<SingleFault>,
    /// For each forced release of a lock of the jobs, its number and the time from the request to its acknowledgement.
    pub(crate) lock_deletions: Vec<(u64, Range<Time>)>,
    pub(crate) restores: Vec<Restore>,
    pub(crate) cut_offs: Vec<CutOff>,
    pub(crate) health: [Health; ENDPOINTS.end],
    /// The indexes at which a foreign snapshot has other values than this cluster had.
    pub(crate) colliding_indexes: BTreeSet<u64>,
    /// For each endpoint, the periods in which its snapshot agent waited for its lock.
    pub(crate) backup_standby: [Vec<Range<Time>>; ENDPOINTS.end],
    /// The failed restores of writes that a backup must have.
    pub(crate) backup_gaps: Vec<String>,
    /// Responses that no fault can explain, such as status 400 or invalid JSON.
    pub(crate) malformed: Vec<String>,
    /// The number of times that each kind of operation succeeded, and that each kind of fault occurred.
    pub(crate) counts: BTreeMap<String, u64>,
}

impl History {
    pub(crate) fn write(&mut self, key: Key, action: Action, invoked_at: Time, completed_at: Option<Time>) {
        let operation = Operation {
            invoked_at,
            completed_at,
            action,
        };
        self.writes.push((key, operation));
    }

    /// Returns the health of the processes that can serve a request. A client agent may use any server of its datacenter, and
    /// a server of `dc2` any server of `dc1`.
    fn path(&self, endpoint: usize) -> impl Iterator<Item = &Health> {
        let is_on_path = move |other: &usize| {
            *other == endpoint
                || !SERVERS.contains(&endpoint) && SERVERS.contains(other)
                || endpoint == REMOTE_AGENT && REMOTE_SERVERS.contains(other)
        };
        ENDPOINTS.filter(is_on_path).map(|other| &self.health[other])
    }

    pub(crate) fn was_healthy(&self, endpoint: usize, during: &Range<Time>) -> bool {
        let covers = |period: &Range<Time>| period.start <= during.start && during.end <= period.end;
        // One thread of a starved process can stall while another still serves the consistent probes.
        let interrupts =
            |stall: &Range<Time>| stall.end.min(during.end) > stall.start.max(during.start) + HEALTHY_GAP_MAX;
        self.path(endpoint)
            .all(|health| health.healthy.iter().any(covers) && !health.stalls.iter().any(interrupts))
    }

    /// Returns the last healthy period of length [`DELIVERY_TIME`] that ends by `until`.
    pub(crate) fn last_delivery(&self, endpoint: usize, until: Time) -> Option<Range<Time>> {
        let periods = self.path(endpoint).flat_map(|health| &health.healthy);
        periods
            .map(|period| period.end.min(until))
            .filter_map(|end| Some(end.checked_sub(DELIVERY_TIME)?..end))
            .filter(|window| self.was_healthy(endpoint, window))
            .max_by_key(|window| window.end)
    }

    /// Returns the time for which at least one process on the path of a request was stalled.
    pub(crate) fn stalled(&self, endpoint: usize, during: &Range<Time>) -> Time {
        let stalls = self.path(endpoint).flat_map(|health| &health.stalls);
        let mut stalls: Vec<_> = stalls.filter(|stall| overlap(stall, during)).collect();
        stalls.sort_by_key(|stall| stall.start);
        let (mut total, mut counted_until) = (0, during.start);
        for stall in stalls {
            let end = stall.end.min(during.end);
            total += end.saturating_sub(stall.start.max(counted_until));
            counted_until = counted_until.max(end);
        }
        total
    }

    /// Returns a time such that the result of `read` must reflect every write acknowledged before it.
    pub(crate) fn fresh_as_of(&self, read: &Read) -> Time {
        // A read that does not block is evaluated on arrival, however long its response takes to transfer.
        let evaluated = if read.cursor == Cursor::None {
            read.sent
        } else {
            read.received
        };
        let delivered = self.last_delivery(read.endpoint, evaluated);
        let promised = if read.is_stale { 0 } else { read.sent };
        delivered.map_or(promised, |window| window.start.max(promised))
    }

    /// Returns the periods before `end` whose writes the snapshot agent at a server must have backed up. Only a restore
    /// may interrupt its log. Crashes, pauses and partitions may not.
    pub(crate) fn backed_up(&self, endpoint: usize, end: Time) -> Vec<Range<Time>> {
        let is_ready = |window: Range<Time>| {
            self.was_healthy(endpoint, &window)
                && !self.backup_standby[endpoint]
                    .iter()
                    .any(|it| overlap(it, &window))
        };
        let starts = [0]
            .into_iter()
            .chain(self.restores.iter().map(|it| it.during.end));
        let ends = self.restores.iter().map(|it| it.during.start).chain([end]);
        let promised = |(start, end): (Time, Time)| {
            let times = || (start / (100 * MS) + 1..end / (100 * MS)).map(|step| step * 100 * MS);
            let is_restarted = |at: &Time| {
                at.checked_sub(BACKUP_RESTART_TIME)
                    .is_some_and(|from| from >= start && is_ready(from..*at))
            };
            let from = if start == 0 {
                0
            } else {
                times().find(is_restarted)?
            };
            let until = times().rfind(|at| at + DELIVERY_TIME <= end && is_ready(*at..at + DELIVERY_TIME))?;
            (from < until).then_some(from..until)
        };
        // After a restore with an unknown outcome, the log may end at any time.
        let certain = starts
            .zip(ends)
            .take_while(|(start, _)| *start < Time::MAX && SERVERS.contains(&endpoint));
        certain.filter_map(promised).collect()
    }

    /// Returns the number of restores that precede the result of `read`, or `None` if that is uncertain.
    pub(crate) fn restores_before(&self, read: &Read) -> Option<usize> {
        let started = || self.restores.iter().filter(|it| it.during.start <= read.received);
        let fresh_as_of = self.fresh_as_of(read);
        let is_certain = started().all(|restore| restore.during.end < fresh_as_of);
        is_certain.then(|| started().count())
    }
}

/// Returns whether two periods have an instant in common, counting their ends.
pub(crate) fn overlap(a: &Range<Time>, b: &Range<Time>) -> bool {
    a.start <= b.end && b.start <= a.end
}
