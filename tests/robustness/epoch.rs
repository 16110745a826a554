//! The state that the threads of an epoch share, and the requests that record themselves in its history.

use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use lictor_sim::invariants::linearizability::Action;
use lictor_tests::{Client, Response};
use serde_json::{Value, json};

use crate::guards::Reservation;
use crate::history::{ENDPOINTS, History, Key, MS, REMOTE, Read, Row, SECOND, SERVERS, Time, View, all_keys};
use crate::lock_commands::Locks;
use crate::remote::in_dc1;

/// Longer than every deadline, so that a request that times out has missed its deadline.
pub(crate) const CLIENT_TIMEOUT: Duration = Duration::from_secs(25);
/// The start of the names of the large values. They sort after all other keys of the epoch.
pub(crate) const BALLAST: &str = "WithBallast/ballast";
/// The count of the values in the responses that clients received, apart from the large values.
pub(crate) const VALUES_RECEIVED: &str = "values received";
/// The count of the reads that the servers' value stores served.
pub(crate) const STORE_READS: &str = "value store reads";
/// The error for a request that was not sent to another datacenter.
const UNREACHABLE: &str = "Remote DC has no server currently reachable";

pub(crate) struct Epoch {
    /// Each epoch has its own keys, so a delayed write cannot disturb the next epoch.
    pub(crate) prefix: String,
    pub(crate) endpoints: Vec<SocketAddr>,
    /// Suspends the writers, whose next write would otherwise hide a missed wake-up.
    pub(crate) is_quiet: AtomicBool,
    /// Suspends each watcher after its next response or event.
    pub(crate) suspend_watchers: AtomicBool,
    /// For each endpoint that forwards its requests, the time until which dropped packets may still delay some of its
    /// connections. The test's health probes cannot measure that delay, because they use another connection than the watchers.
    pub(crate) delayed_until: [AtomicU64; ENDPOINTS.end],
    pub(crate) locks: Locks,
    pub(crate) guard_reservation: Reservation,
    pub(crate) stop_clients: AtomicBool,
    pub(crate) stop_probes: AtomicBool,
    started: Instant,
    started_at: SystemTime,
    next_value: AtomicU64,
    /// For each server, the reads of its value store that belong to earlier epochs.
    earlier_store_reads: [AtomicU64; SERVERS.end],
    history: Mutex<History>,
}

impl Epoch {
    pub(crate) fn new(number: u64, endpoints: Vec<SocketAddr>) -> Self {
        let epoch = Self {
            prefix: format!("epoch-{number}/"),
            endpoints,
            is_quiet: AtomicBool::new(false),
            suspend_watchers: AtomicBool::new(false),
            delayed_until: Default::default(),
            locks: Locks::default(),
            guard_reservation: Reservation::default(),
            stop_clients: AtomicBool::new(false),
            stop_probes: AtomicBool::new(false),
            started: Instant::now(),
            started_at: SystemTime::now(),
            next_value: AtomicU64::new(1),
            earlier_store_reads: Default::default(),
            history: Mutex::default(),
        };
        for (server, reads) in epoch.earlier_store_reads.iter().enumerate() {
            reads.store(epoch.store_reads(server).unwrap_or(0), Ordering::Relaxed);
        }
        epoch
    }

    pub(crate) fn now(&self) -> Time {
        Time::try_from(self.started.elapsed().as_micros()).unwrap_or(Time::MAX)
    }

    pub(crate) fn system_time(&self, time: Time) -> SystemTime {
        self.started_at + Duration::from_micros(time)
    }

    /// Returns how far the system's clock has moved against [`Self::now`] since the epoch began, in either direction.
    pub(crate) fn clock_step(&self) -> Time {
        let measure = |_| {
            let difference = SystemTime::now().duration_since(self.system_time(self.now()));
            difference.unwrap_or_else(|error| error.duration())
        };
        // Take the smallest of three measurements, because this thread may be preempted between its reads of the two clocks.
        let step = (0..3).map(measure).min().unwrap_or_default();
        Time::try_from(step.as_micros()).unwrap_or(SECOND)
    }

    /// Sleeps for `duration` or until the clients must stop. Returns whether they may continue.
    pub(crate) fn pace(&self, duration: Time) -> bool {
        let until = self.now() + duration;
        while !self.stop_clients.load(Ordering::Relaxed) {
            match until.saturating_sub(self.now()) {
                0 => return true,
                left => std::thread::sleep(Duration::from_micros(left.min(500 * MS))),
            }
        }
        false
    }

    pub(crate) fn set_delayed_until(&self, endpoints: Range<usize>, until: Time) {
        for delayed_until in &self.delayed_until[endpoints] {
            delayed_until.store(until, Ordering::Relaxed);
        }
    }

    pub(crate) fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn count(&self, kind: impl Into<String>) {
        *self.history().counts.entry(kind.into()).or_default() += 1;
    }

    /// Counts an operation. Those of the clients in `dc2` have their own counts.
    pub(crate) fn count_at(&self, endpoint: usize, kind: &str) {
        let place = if REMOTE.contains(&endpoint) { "remote " } else { "" };
        self.count(format!("{place}{kind}"));
    }

    /// Returns the number of reads that a server's value store has served since the process started.
    fn store_reads(&self, server: usize) -> Option<u64> {
        self.sum_of_counters(
            server,
            &["lictor_values_cache_hits", "lictor_values_cache_misses"],
        )
    }

    /// Returns whether the client agent at `endpoint` has received a list as a delta since it started.
    pub(crate) fn has_received_delta(&self, endpoint: usize) -> bool {
        self.sum_of_counters(endpoint, &["lictor_client_lists_total{result=\"delta\"}"]) > Some(0)
    }

    /// Returns the number of requests that the client agent at `endpoint` has sent directly to a leader since it started.
    pub(crate) fn direct_requests(&self, endpoint: usize) -> u64 {
        self.sum_of_counters(endpoint, &["lictor_client_direct_requests"])
            .unwrap_or(0)
    }

    fn sum_of_counters(&self, endpoint: usize, names: &[&str]) -> Option<u64> {
        let page = self
            .client(endpoint)
            .get("/v1/agent/metrics?format=prometheus")
            .ok()?
            .text();
        let counters = page
            .lines()
            .filter(|line| names.iter().any(|name| line.starts_with(name)));
        counters
            .map(|line| line.rsplit(' ').next()?.parse::<u64>().ok())
            .sum()
    }

    /// Counts the reads of a server's value store. Must be called once per process: before it is killed, or when the
    /// epoch ends.
    pub(crate) fn count_store_reads(&self, server: usize) {
        let before = self.earlier_store_reads[server].swap(0, Ordering::Relaxed);
        let reads = self.store_reads(server).unwrap_or(0).saturating_sub(before);
        *self.history().counts.entry(STORE_READS.to_owned()).or_default() += reads;
    }

    pub(crate) fn new_value(&self) -> u64 {
        self.next_value.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn name(&self, (group, number): Key) -> String {
        format!("{}{group:?}/{number}", self.prefix)
    }

    pub(crate) fn client(&self, endpoint: usize) -> Client {
        Client::new(self.endpoints[endpoint]).with_timeout(CLIENT_TIMEOUT)
    }

    /// Returns the body of a transaction that performs writes and deletes.
    pub(crate) fn transaction(&self, actions: &[(Key, Action)]) -> String {
        let operations = actions.iter().map(|&(key, action)| match action {
            Action::Write(value) => {
                json!({"KV": {"Verb": "set", "Key": self.name(key), "Value": STANDARD.encode(value.to_string())}})
            }
            _ => json!({"KV": {"Verb": "delete", "Key": self.name(key)}}),
        });
        operations.collect::<Value>().to_string()
    }

    /// Sends a write and records its `actions`. Returns whether it was acknowledged.
    pub(crate) fn write(
        &self,
        endpoint: usize,
        (method, target, body): (&str, &str, &str),
        actions: &[(Key, Action)],
    ) -> bool {
        let sent = self.now();
        let response = self
            .client(endpoint)
            .request(method, &in_dc1(endpoint, target), &[], body.as_bytes());
        let received = self.now();
        if had_no_effect(&response) {
            return false;
        }
        let mut history = self.history();
        if let Ok(response) = &response
            && !matches!(response.status, 200 | 500..)
        {
            history.malformed.push(format!(
                "{method} {target}: {} {}",
                response.status,
                response.text()
            ));
        }
        let response = response.ok().filter(|response| response.status == 200);
        let done = response.map(|response| !response.is_false());
        let cas_index = target
            .split_once("?cas=")
            .and_then(|(_, index)| index.parse().ok());
        // The model compares values and the server compares indexes, which a foreign snapshot can reuse.
        let is_ambiguous = cas_index.is_some_and(|index| history.colliding_indexes.contains(&index));
        for &(key, action) in actions {
            let action = match action {
                Action::Cas { new, .. } if done.is_none() || done == Some(true) && is_ambiguous => {
                    Action::Write(new)
                }
                Action::Cas { expected, new, .. } => Action::Cas { expected, new, done },
                other => other,
            };
            history.write(key, action, sent, done.map(|_| received));
        }
        done.is_some()
    }

    /// Writes every key in one transaction. Returns whether it was acknowledged.
    pub(crate) fn write_all(&self, endpoint: usize) -> bool {
        let actions: Vec<_> = all_keys()
            .map(|key| (key, Action::Write(self.new_value())))
            .collect();
        self.write(
            endpoint,
            ("PUT", "/v1/txn", &self.transaction(&actions)),
            &actions,
        )
    }

    /// Sends the read that `read` describes, and records it. `view` is the client's cache of the keys that the
    /// read covers. Returns the completed record if the read succeeded.
    pub(crate) fn read(&self, client: &mut Client, mut read: Read, view: View) -> Option<Read> {
        read.sent = self.now();
        read.waiting_since = read.sent;
        let response = client.get(&in_dc1(read.endpoint, &read.target));
        read.received = self.now();
        match response {
            Ok(response) if response.status == 429 || response.status >= 500 => {
                read.error = Some(format!("{} {}", response.status, response.text()));
            }
            Ok(response) => {
                read.index = response.index().ok();
                read.position = response.header("X-Lictor-Position").map(str::to_owned);
                read.is_replayed &= response.header("X-Lictor-Full").is_none();
                let view = response
                    .index()
                    .and_then(|_| self.apply(view, &response.body, read.is_replayed));
                return self.finish(read, view.with_context(|| format!("status {}", response.status)));
            }
            Err(error) => read.error = Some(error.to_string().chars().take(200).collect()),
        }
        self.history().reads.push(read);
        None
    }

    /// Records a read that got a result.
    pub(crate) fn finish(&self, mut read: Read, view: Result<View>) -> Option<Read> {
        match view {
            Ok(view) => read.view = view,
            Err(error) => {
                self.history().malformed.push(format!("{error:#}: {read:?}"));
                return None;
            }
        }
        self.history().reads.push(read.clone());
        Some(read)
    }

    /// Applies a list of changes to `view`, or replaces its rows with a full list. An empty body is an empty list.
    pub(crate) fn apply(&self, mut view: View, body: &[u8], is_changes: bool) -> Result<View> {
        if !is_changes {
            for row in view.values_mut() {
                *row = None;
            }
        }
        for entry in parse_without_ballast(body)? {
            if let Some(prefix) = entry["Prefix"].as_str() {
                let deleted = view
                    .iter_mut()
                    .filter(|(key, _)| self.name(**key).starts_with(prefix));
                deleted.for_each(|(_, row)| *row = None);
                continue;
            }
            let Some((_, row)) = view.iter_mut().find(|(key, _)| entry["Key"] == self.name(**key)) else {
                bail!("the response has a key that was not requested: {entry}");
            };
            *row = None;
            if entry["Deleted"] != true {
                self.count(VALUES_RECEIVED);
                let value = STANDARD.decode(entry["Value"].as_str().context("an entry has no value")?)?;
                *row = Some(Row {
                    value: String::from_utf8(value)?.parse()?,
                    index: entry["ModifyIndex"].as_u64().context("an entry has no index")?,
                });
            }
        }
        Ok(view)
    }
}

/// Returns a view in which all of `keys` are missing.
pub(crate) fn empty_view(keys: impl IntoIterator<Item = Key>) -> View {
    keys.into_iter().map(|key| (key, None)).collect()
}

/// Returns whether a write certainly was not applied, according to `docs/concepts/consistency.md`.
pub(crate) fn had_no_effect(response: &Result<Response>) -> bool {
    match response {
        Ok(response) => {
            response.status == 429 || ["No cluster leader", UNREACHABLE].contains(&&*response.text())
        }
        Err(error) => error
            .downcast_ref::<io::Error>()
            .is_some_and(|it| it.kind() == io::ErrorKind::ConnectionRefused),
    }
}

/// Parses a list of entries up to the first large value, because parsing those would dominate the test's CPU time.
fn parse_without_ballast(body: &[u8]) -> Result<Vec<Value>> {
    if body.is_empty() {
        return Ok(Vec::new());
    }
    let ballast = body
        .windows(BALLAST.len())
        .position(|window| window == BALLAST.as_bytes());
    let Some(start) = ballast.and_then(|at| body[..at].iter().rposition(|&byte| byte == b'{')) else {
        return Ok(serde_json::from_slice(body)?);
    };
    let entries = body[..start].trim_ascii_end();
    let entries = entries.strip_suffix(b",").unwrap_or(entries);
    Ok(serde_json::from_slice(&[entries, b"]"].concat())?)
}
