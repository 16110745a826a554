//! Write workload for a cluster, with checks on the responses.
//!
//! Each worker talks to one server and writes only its own keys, of two kinds:
//!
//! * Write-once keys. An acknowledged key must exist at the end. A key with an unknown outcome may exist.
//! * A register: a counter that is incremented with check-and-set. A `default` or `consistent` read must see
//!   every acknowledged increment, and no value that was not sent. The same holds for a `stale` read on the
//!   server and connection that accepted the write.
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
use crate::wait::until;

const ANSWER_LIMIT: Duration = Duration::from_secs(20);
const PROGRESS_LIMIT: Duration = Duration::from_secs(60);
/// Delay before a worker retries after a failed request.
pub(crate) const PAUSE: Duration = Duration::from_millis(5);
/// Workers per server in a batching load. With two servers, this is twice the number of in-flight proposals
/// at which the leader starts batching.
const CROWD_OF_EACH: usize = 16;

/// Worker threads that write until stopped.
#[derive(Debug)]
pub struct Load {
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
    workers: Vec<JoinHandle<Result<Told>>>,
}

impl Load {
    /// Starts enough workers per address to make the leader batch their proposals.
    pub fn crowd(name: &str, addresses: &[SocketAddr]) -> Self {
        Self::start(name, &addresses.repeat(CROWD_OF_EACH))
    }

    /// Starts one worker per address. `name` is the key prefix, and must be unique among loads.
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
    ///
    /// # Errors
    ///
    /// Returns an error on timeout.
    pub fn await_more(&self, writes: u64) -> Result<()> {
        let wanted = self.acknowledged.load(Ordering::Relaxed) + writes;
        until("more writes to be acknowledged", PROGRESS_LIMIT, || {
            let ended = self.workers.iter().any(JoinHandle::is_finished);
            let enough = self.acknowledged.load(Ordering::Relaxed) >= wanted;
            Ok((enough || ended).then_some(()))
        })
    }

    /// Stops the workers and returns their write histories.
    ///
    /// # Errors
    ///
    /// Returns an error if a worker saw a consistency violation or panicked.
    pub fn stop(mut self) -> Result<Vec<Told>> {
        self.stop.store(true, Ordering::Relaxed);
        self.workers
            .drain(..)
            .map(|worker| worker.join().map_err(|_| anyhow!("a worker thread panicked"))?)
            .collect()
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// The writes that one worker sent, and their outcomes.
#[derive(Debug, Clone, Default)]
pub struct Told {
    /// Write-once keys, each with its value and whether the write was acknowledged.
    pub once: BTreeMap<String, (String, bool)>,
    /// Key of the worker's register.
    pub register: String,
    /// Highest register value that was acknowledged.
    pub acknowledged: u64,
    /// Highest register value that was sent.
    pub sent: u64,
    /// Number of writes with an unknown outcome.
    pub unclear: u64,
    /// Response or error of the last write with an unknown outcome.
    pub last_unclear: String,
    /// Longest interval between two acknowledged writes.
    pub longest_pause: Duration,
}

impl Told {
    /// Checks this history against all stored keys.
    ///
    /// # Errors
    ///
    /// Returns an error if an acknowledged write is missing, or if a stored value was never sent.
    pub fn check(&self, stored: &BTreeMap<String, String>) -> Result<()> {
        for (key, (value, acknowledged)) in &self.once {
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

    fn note_unclear(&mut self, answer: &Result<Response>) {
        self.unclear += 1;
        self.last_unclear = match answer {
            Ok(answer) => format!("{} {}", answer.status, answer.text()),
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
    client: Client,
    prefix: String,
    told: Told,
    /// `ModifyIndex` of the register, if known from the last read.
    index: Option<u64>,
    sequence: u64,
}

impl Worker {
    fn new(prefix: String, address: SocketAddr) -> Self {
        let told = Told {
            register: format!("{prefix}/register"),
            ..Told::default()
        };
        Self {
            client: Client::new(address).with_timeout(ANSWER_LIMIT),
            prefix,
            told,
            index: None,
            sequence: 0,
        }
    }

    fn run(mut self, stop: &AtomicBool, acknowledged: &AtomicU64) -> Result<Told> {
        let mut last = Instant::now();
        while !stop.load(Ordering::Relaxed) {
            let done = if self.sequence.is_multiple_of(2) {
                self.write_once()
            } else {
                self.step_register()?
            };
            self.sequence += 1;
            if done {
                acknowledged.fetch_add(1, Ordering::Relaxed);
                self.told.longest_pause = self.told.longest_pause.max(last.elapsed());
                last = Instant::now();
            } else {
                std::thread::sleep(PAUSE);
            }
        }
        Ok(self.told)
    }

    fn write_once(&mut self) -> bool {
        let key = format!("{}/{}", self.prefix, self.sequence);
        let value = format!("value of {key}");
        let answer = self.client.put(&format!("/v1/kv/{key}"), &value);
        let done = answer.as_ref().is_ok_and(Response::is_true);
        if !done {
            self.told.note_unclear(&answer);
        }
        self.told.once.insert(key, (value, done));
        done
    }

    fn step_register(&mut self) -> Result<bool> {
        let Some(index) = self.index.take() else {
            self.look("consistent")?;
            return Ok(false);
        };
        let next = self.told.acknowledged + 1;
        self.told.sent = next;
        let target = format!("/v1/kv/{}?cas={index}", self.told.register);
        match self.client.put(&target, next.to_string()) {
            Ok(answer) if answer.is_true() => {
                self.told.acknowledged = next;
                let mode = ["stale", "default", "consistent"][usize::try_from(self.sequence / 2 % 3)?];
                self.look(mode)?;
                Ok(true)
            }
            Ok(answer) if answer.is_false() => {
                // The index came from an up-to-date read, so only a delayed write with an unknown outcome can
                // make the CAS fail.
                ensure!(
                    self.told.unclear > 0,
                    "register {} changed without a write from its worker",
                    self.told.register
                );
                Ok(false)
            }
            answer => {
                self.told.note_unclear(&answer);
                Ok(false)
            }
        }
    }

    /// Reads and checks the register. After a write with an unknown outcome, it may hold any value from the
    /// acknowledged one to the sent one.
    fn look(&mut self, mode: &str) -> Result<()> {
        let target = format!("/v1/kv/{}?{mode}", self.told.register);
        let Ok(answer) = self.client.get(&target) else {
            return Ok(());
        };
        let (number, index) = match answer.status {
            404 => (0, 0),
            200 => entry(&answer)?,
            _ => return Ok(()),
        };
        self.told
            .check_register(number)
            .with_context(|| format!("{mode} read returned an invalid register value"))?;
        self.told.acknowledged = number;
        self.index = Some(index);
        Ok(())
    }
}

fn entry(answer: &Response) -> Result<(u64, u64)> {
    let index = answer.entry()?["ModifyIndex"]
        .as_u64()
        .context("the response has no ModifyIndex field")?;
    Ok((String::from_utf8(answer.value()?)?.parse()?, index))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn told() -> Told {
        let once = [("once/1", true), ("once/2", false)]
            .map(|(key, acknowledged)| (key.to_owned(), ("v".to_owned(), acknowledged)));
        Told {
            once: once.into(),
            register: "register".to_owned(),
            acknowledged: 5,
            sent: 6,
            ..Told::default()
        }
    }

    fn stored(rows: &[(&str, &str)]) -> BTreeMap<String, String> {
        rows.iter()
            .map(|&(key, value)| (key.to_owned(), value.to_owned()))
            .collect()
    }

    #[test]
    fn what_was_unclear_may_be_there_or_not() {
        for number in ["5", "6"] {
            told()
                .check(&stored(&[("once/1", "v"), ("register", number)]))
                .unwrap();
        }
        told()
            .check(&stored(&[("once/1", "v"), ("once/2", "v"), ("register", "5")]))
            .unwrap();
    }

    #[test]
    fn a_bad_history_is_seen() {
        for rows in [
            &[("once/1", "v")][..],
            &[("register", "5")],
            &[("once/1", "other"), ("register", "5")],
            &[("once/1", "v"), ("register", "4")],
            &[("once/1", "v"), ("register", "7")],
        ] {
            assert!(told().check(&stored(rows)).is_err(), "{rows:?}");
        }
    }
}
