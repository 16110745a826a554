//! Write workload for a cluster, with checks on the responses.
//!
//! Each worker talks to one server and writes only its own keys, of two kinds:
//!
//! * Write-once keys. An acknowledged key must exist at the end. A key with an unknown outcome may exist.
//! * A register: a counter that is incremented with check-and-set. A `default` or `consistent` read must see
//!   every acknowledged increment, and no value that was not sent. The same holds for a `stale` read on the
//!   server and connection that accepted the write, unless that server lagged and had the leader serve the write.
//!
//! A write with an unknown outcome may still be applied at any later time, so its key is never reused. The
//! register continues from a consistent read, and check-and-set rejects a delayed write that arrives
//! afterwards.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};

use crate::client::{Client, Response};
use crate::cluster::Cluster;
use crate::wait::wait_until;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay before a worker retries after a failed request.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(5);
/// Number of write workers per server in `Load::start_batching`. With two servers, the workers keep twice as
/// many Raft proposals in flight as the leader needs to start batching them.
const BATCHING_WORKERS_PER_SERVER: usize = 16;

/// The log message of a server that starts to forward its requests to the leader. A stale read there may then miss a write
/// through the same server.
pub const LAG_MESSAGE: &str = "this server lags behind the leader";

/// Worker threads that write until stopped.
#[derive(Debug)]
pub struct Load {
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
    workers: Vec<JoinHandle<Result<WriteHistory>>>,
}

impl Load {
    /// Starts enough workers per address to make the leader batch their proposals.
    pub fn start_batching(name: &str, addresses: &[SocketAddr]) -> Self {
        Self::start(name, &addresses.repeat(BATCHING_WORKERS_PER_SERVER))
    }

    /// Starts one write worker per server address. `name` is the key prefix, and must be unique among the
    /// workloads of a test.
    pub fn start(name: &str, addresses: &[SocketAddr]) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let acknowledged = Arc::new(AtomicU64::new(0));
        let worker = |(number, &address): (usize, &SocketAddr)| {
            let (stop, acknowledged) = (Arc::clone(&stop), Arc::clone(&acknowledged));
            let prefix = format!("{name}/{number}");
            std::thread::spawn(move || Worker::new(prefix, address).run(&stop, &acknowledged))
        };
        let workers = addresses.iter().enumerate().map(worker).collect();
        Self {
            stop,
            acknowledged,
            workers,
        }
    }

    /// Waits until `writes` more writes are acknowledged, or until a worker exits.
    pub fn await_more(&self, writes: u64) -> Result<()> {
        let target = self.acknowledged.load(Ordering::Relaxed) + writes;
        wait_until("more writes to be acknowledged", PROGRESS_TIMEOUT, || {
            let has_exited = self.workers.iter().any(JoinHandle::is_finished);
            let enough = self.acknowledged.load(Ordering::Relaxed) >= target;
            Ok((enough || has_exited).then_some(()))
        })
    }

    /// Stops the workers and returns their write histories.
    ///
    /// # Errors
    ///
    /// Returns an error if a worker saw a consistency violation or panicked.
    pub fn stop(mut self, cluster: &Cluster) -> Result<Vec<WriteHistory>> {
        self.stop.store(true, Ordering::Relaxed);
        let histories: Vec<_> = self
            .workers
            .drain(..)
            .map(|worker| worker.join().map_err(|_| anyhow!("a worker thread panicked"))?)
            .collect::<Result<_>>()?;
        for history in &histories {
            history.check_stale_reads(|address| cluster.log_behind(address))?;
        }
        Ok(histories)
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// The writes that one worker sent, and their outcomes.
#[derive(Debug, Clone, Default)]
pub struct WriteHistory {
    /// Keys that the worker writes only once, each with its value and whether the write was acknowledged.
    pub write_once: BTreeMap<String, (String, bool)>,
    /// Key of the worker's register, a counter that it increments with check-and-set.
    pub register: String,
    /// Highest value of the worker's counter (register) whose write was acknowledged.
    pub acknowledged: u64,
    /// Highest value of the worker's counter (register) that was sent in a write, acknowledged or not.
    pub sent: u64,
    /// Number of writes with an unknown outcome.
    pub indeterminate: u64,
    /// Response or error of the last write with an unknown outcome.
    pub last_error: String,
    /// Longest interval between two acknowledged writes.
    pub longest_gap: Duration,
    /// The address at which a stale read missed an acknowledged write, if one did.
    missed_own_write: Option<SocketAddr>,
}

impl WriteHistory {
    /// Checks this history against all stored keys.
    ///
    /// # Errors
    ///
    /// Returns an error if an acknowledged write is missing, or if a stored value was never sent.
    pub fn check(&self, stored: &BTreeMap<String, String>) -> Result<()> {
        for (key, (value, acknowledged)) in &self.write_once {
            match stored.get(key) {
                Some(found) => ensure!(
                    found == value,
                    "{key} has the value {found:?}, but {value:?} was written"
                ),
                None => ensure!(!acknowledged, "acknowledged write to {key} was lost"),
            }
        }
        let number = match stored.get(&self.register) {
            Some(text) => text
                .parse()
                .with_context(|| format!("register {} has the non-numeric value {text:?}", self.register))?,
            None => 0,
        };
        self.check_register(number)
    }

    /// Checks that a stale read has missed the worker's own write only at a server that has lagged.
    fn check_stale_reads(&self, log_behind: impl FnOnce(SocketAddr) -> String) -> Result<()> {
        ensure!(
            self.missed_own_write
                .is_none_or(|address| log_behind(address).contains(LAG_MESSAGE)),
            "a stale read of {} missed an acknowledged write, although its server never lagged",
            self.register
        );
        Ok(())
    }

    fn record_indeterminate(&mut self, response: &Result<Response>) {
        self.indeterminate += 1;
        self.last_error = match response {
            Ok(response) => format!("{} {}", response.status, response.text()),
            Err(error) => format!("{error:#}"),
        };
    }

    fn check_register(&self, number: u64) -> Result<()> {
        ensure!(
            (self.acknowledged..=self.sent).contains(&number),
            "register {} is {number}, outside the range from {} (acknowledged) to {} (sent)",
            self.register,
            self.acknowledged,
            self.sent
        );
        Ok(())
    }
}

struct Worker {
    address: SocketAddr,
    client: Client,
    prefix: String,
    history: WriteHistory,
    /// `ModifyIndex` of the worker's counter key (register), if known from the last read.
    index: Option<u64>,
    sequence: u64,
}

impl Worker {
    fn new(prefix: String, address: SocketAddr) -> Self {
        let history = WriteHistory {
            register: format!("{prefix}/register"),
            ..WriteHistory::default()
        };
        Self {
            address,
            client: Client::new(address).with_timeout(REQUEST_TIMEOUT),
            prefix,
            history,
            index: None,
            sequence: 0,
        }
    }

    fn run(mut self, stop: &AtomicBool, acknowledged: &AtomicU64) -> Result<WriteHistory> {
        let mut last = Instant::now();
        while !stop.load(Ordering::Relaxed) {
            let succeeded = if self.sequence.is_multiple_of(2) {
                self.write_once()
            } else {
                self.increment_register()?
            };
            self.sequence += 1;
            if succeeded {
                acknowledged.fetch_add(1, Ordering::Relaxed);
                self.history.longest_gap = self.history.longest_gap.max(last.elapsed());
                last = Instant::now();
            } else {
                std::thread::sleep(RETRY_DELAY);
            }
        }
        Ok(self.history)
    }

    fn write_once(&mut self) -> bool {
        let key = format!("{}/{}", self.prefix, self.sequence);
        let value = format!("value of {key}");
        let response = self.client.put(&format!("/v1/kv/{key}"), &value);
        let succeeded = response.as_ref().is_ok_and(Response::is_true);
        if !succeeded {
            self.history.record_indeterminate(&response);
        }
        self.history.write_once.insert(key, (value, succeeded));
        succeeded
    }

    fn increment_register(&mut self) -> Result<bool> {
        let Some(index) = self.index.take() else {
            self.read_register("consistent")?;
            return Ok(false);
        };
        let next = self.history.acknowledged + 1;
        self.history.sent = next;
        let target = format!("/v1/kv/{}?cas={index}", self.history.register);
        match self.client.put(&target, next.to_string()) {
            Ok(response) if response.is_true() => {
                self.history.acknowledged = next;
                let mode = ["stale", "default", "consistent"][usize::try_from(self.sequence / 2 % 3)?];
                self.read_register(mode)?;
                Ok(true)
            }
            Ok(response) if response.is_false() => {
                // The CAS index came from an up-to-date read and only this worker writes the key, so the CAS
                // can fail only if an earlier write with an unknown outcome was applied late.
                ensure!(
                    self.history.indeterminate > 0,
                    "register {} changed without a write from its worker",
                    self.history.register
                );
                Ok(false)
            }
            response => {
                self.history.record_indeterminate(&response);
                Ok(false)
            }
        }
    }

    /// Reads and checks the worker's counter (register). After a write with an unknown outcome, it may hold
    /// any value from the highest acknowledged to the highest sent.
    fn read_register(&mut self, mode: &str) -> Result<()> {
        let target = format!("/v1/kv/{}?{mode}", self.history.register);
        let Ok(response) = self.client.get(&target) else {
            return Ok(());
        };
        let (number, index) = match response.status {
            404 => (0, 0),
            200 => parse_register(&response)?,
            _ => return Ok(()),
        };
        if mode == "stale" && number < self.history.acknowledged {
            self.history.missed_own_write = Some(self.address);
            return Ok(());
        }
        self.history
            .check_register(number)
            .with_context(|| format!("{mode} read returned an invalid register value"))?;
        self.history.acknowledged = number;
        self.index = Some(index);
        Ok(())
    }
}

fn parse_register(response: &Response) -> Result<(u64, u64)> {
    let index = response.entry()?["ModifyIndex"]
        .as_u64()
        .context("the response has no ModifyIndex field")?;
    Ok((String::from_utf8(response.value()?)?.parse()?, index))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history() -> WriteHistory {
        let write_once = [("once/1", true), ("once/2", false)]
            .map(|(key, acknowledged)| (key.to_owned(), ("v".to_owned(), acknowledged)));
        WriteHistory {
            write_once: write_once.into(),
            register: "register".to_owned(),
            acknowledged: 5,
            sent: 6,
            ..WriteHistory::default()
        }
    }

    fn stored(rows: &[(&str, &str)]) -> BTreeMap<String, String> {
        rows.iter()
            .map(|&(key, value)| (key.to_owned(), value.to_owned()))
            .collect()
    }

    #[test]
    fn indeterminate_write_may_or_may_not_be_applied() {
        for number in ["5", "6"] {
            history()
                .check(&stored(&[("once/1", "v"), ("register", number)]))
                .unwrap();
        }
        history()
            .check(&stored(&[("once/1", "v"), ("once/2", "v"), ("register", "5")]))
            .unwrap();
    }

    #[test]
    fn stale_read_may_miss_a_write_only_at_a_server_that_lagged() {
        let missed = WriteHistory {
            missed_own_write: Some(SocketAddr::from(([127, 0, 0, 1], 8500))),
            ..history()
        };

        history().check_stale_reads(|_| String::new()).unwrap();
        missed.check_stale_reads(|_| LAG_MESSAGE.to_owned()).unwrap();
        missed.check_stale_reads(|_| String::new()).unwrap_err();
    }

    #[test]
    fn invalid_history_is_detected() {
        for rows in [
            &[("once/1", "v")][..],
            &[("register", "5")],
            &[("once/1", "other"), ("register", "5")],
            &[("once/1", "v"), ("register", "4")],
            &[("once/1", "v"), ("register", "7")],
        ] {
            assert!(history().check(&stored(rows)).is_err(), "{rows:?}");
        }
    }
}
