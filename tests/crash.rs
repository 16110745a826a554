//! Kills a server with `SIGKILL` repeatedly under write load. After each restart, every acknowledged write
//! must be present, every in-flight write must be applied completely or not at all, and no index may have
//! decreased.
//!
//! `CRASH_KILLS` sets the number of kills (default 20). `CRASH_SEED` replays the random choices of a run, but
//! not its timing.

use std::collections::BTreeSet;
use std::io::{self, Write as _};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use lictor_tests::{Client, Effect, History, LockClaim, Rng, Row, Rows, Server, check_counter};

const WORKERS: usize = 6;
/// Number of keys per worker. Kept small so that each key sees every kind of change.
const KEYS: usize = 8;
/// Approximate number of additional keys per worker, which are written and deleted 100 at a time.
const BULK_KEYS: u64 = 400;
const SESSIONS_MAX: usize = 3;
const LOAD_MS: std::ops::Range<u64> = 20..300;
/// On average, the server is killed again during startup in one of this many restarts.
const STARTUP_KILL_ONE_IN: u64 = 6;
const COUNTER: &str = "/v1/kv/crash-shared/counter";
const LOCK: &str = "/v1/kv/crash-shared/lock";

/// State shared by all workers.
#[derive(Default)]
struct Shared {
    /// Numbers of acknowledged and in-flight counter increments.
    counter: Mutex<(u64, u64)>,
    /// Highest index seen in any response.
    index: Mutex<u64>,
}

impl Shared {
    fn observe_index(&self, index: u64) -> Result<()> {
        let mut highest = self
            .index
            .lock()
            .map_err(|_| anyhow!("a worker thread panicked"))?;
        *highest = (*highest).max(index);
        Ok(())
    }
}

/// A client that owns the keys under `crash/N/` and the sessions named `crash-N`.
struct Worker {
    number: usize,
    rng: Rng,
    history: History,
    /// The session that this worker uses for the shared lock, and whether the worker believes that it holds
    /// the lock.
    claim: (String, LockClaim),
    sequence: u64,
    acknowledged: u64,
}

impl Worker {
    fn new(number: usize, seed: u64) -> Self {
        Self {
            number,
            rng: Rng::new(seed + number as u64),
            history: History::default(),
            claim: (String::new(), LockClaim::None),
            sequence: 0,
            acknowledged: 0,
        }
    }

    fn prefix(&self) -> String {
        format!("crash/{}/", self.number)
    }

    fn pick_key(&mut self) -> String {
        format!("{}{}", self.prefix(), self.rng.below(KEYS as u64))
    }

    fn pick_session(&mut self) -> Option<String> {
        let count = self.history.sessions().len() as u64;
        let n = (count > 0).then(|| self.rng.below(count))?;
        self.history
            .sessions()
            .iter()
            .nth(usize::try_from(n).ok()?)
            .cloned()
    }

    fn next_value(&mut self) -> String {
        self.sequence += 1;
        format!("{}-{}", self.number, self.sequence)
    }

    /// Sends requests until one fails with an I/O error, which means that the server was killed.
    fn run(&mut self, mut client: Client, shared: &Shared) -> Result<()> {
        loop {
            match self.step(&mut client, shared) {
                Ok(()) => self.acknowledged += 1,
                Err(error) if error.is::<io::Error>() => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    }

    fn step(&mut self, client: &mut Client, shared: &Shared) -> Result<()> {
        match self.rng.below(12) {
            0..=3 => self.write(client),
            4 => self.delete(client),
            5 => self.write_txn(client),
            6 => self.create_session(client),
            7 => self.destroy_session(client),
            8 => self.toggle_own_lock(client),
            9 => Self::increment_counter(client, shared),
            10 => self.toggle_shared_lock(client),
            _ => self.read_keys(client, shared),
        }
    }

    /// Sends a PUT that returns `true` or `false`, and records its effect in the history.
    fn attempt(&mut self, client: &mut Client, target: &str, body: &str, effect: Effect) -> Result<bool> {
        self.history.begin(effect);
        let response = client.put(target, body)?;
        ensure!(
            response.is_true() || response.is_false(),
            "{} {}",
            response.status,
            response.text()
        );
        if response.is_true() {
            self.history.acknowledge(None);
        } else {
            self.history.reject();
        }
        Ok(response.is_true())
    }

    fn write(&mut self, client: &mut Client) -> Result<()> {
        let (key, value) = (self.pick_key(), self.next_value());
        let session = self.history.rows().get(&key).and_then(|row| row.session.clone());
        let row = Row {
            value: value.clone(),
            session,
        };
        let effect = Effect {
            rows: vec![(key.clone(), Some(row))],
            ..Effect::default()
        };
        ensure!(
            self.attempt(client, &format!("/v1/kv/{key}"), &value, effect)?,
            "an unconditional write returned false"
        );
        Ok(())
    }

    /// Deletes one key, or recursively deletes all of the worker's keys, its bulk keys or a subset of those.
    fn delete(&mut self, client: &mut Client) -> Result<()> {
        let tree = match self.rng.below(12) {
            0..=1 => Some(self.prefix()),
            2 => Some(format!("{}many/", self.prefix())),
            3 => Some(format!(
                "{}many/{}",
                self.prefix(),
                self.rng.below(BULK_KEYS / 100)
            )),
            _ => None,
        };
        let (target, deleted) = if let Some(prefix) = tree {
            let below = self.history.rows().keys().filter(|key| key.starts_with(&prefix));
            (format!("/v1/kv/{prefix}?recurse"), below.cloned().collect())
        } else {
            let key = self.pick_key();
            (format!("/v1/kv/{key}"), vec![key])
        };
        let rows = deleted.into_iter().map(|key| (key, None)).collect();
        self.history.begin(Effect {
            rows,
            ..Effect::default()
        });
        ensure!(client.delete(&target)?.is_true(), "a delete did not return true");
        self.history.acknowledge(None);
        Ok(())
    }

    /// Writes two keys in one transaction, or enough keys to fill several B+tree leaves.
    fn write_txn(&mut self, client: &mut Client) -> Result<()> {
        let value = self.next_value();
        let keys: Vec<String> = if self.rng.below(2) == 0 {
            vec![self.pick_key(), format!("{}pair", self.prefix())]
        } else {
            let first = self.rng.below(BULK_KEYS);
            let key = |number| format!("{}many/{number:03}", self.prefix());
            (first..first + 100).map(key).collect()
        };
        let row = |key: &String| {
            let session = self.history.rows().get(key).and_then(|row| row.session.clone());
            (
                key.clone(),
                Some(Row {
                    value: value.clone(),
                    session,
                }),
            )
        };
        let rows = keys.iter().map(row).collect();
        let set = |key: &String| {
            format!(
                "{{\"KV\":{{\"Verb\":\"set\",\"Key\":\"{key}\",\"Value\":\"{}\"}}}}",
                STANDARD.encode(&value)
            )
        };
        let body = format!("[{}]", keys.iter().map(set).collect::<Vec<_>>().join(","));
        self.history.begin(Effect {
            rows,
            ..Effect::default()
        });
        let response = client.put("/v1/txn", body)?;
        ensure!(response.status == 200, "{} {}", response.status, response.text());
        self.history.acknowledge(None);
        Ok(())
    }

    fn create_session(&mut self, client: &mut Client) -> Result<()> {
        if self.history.sessions().len() >= SESSIONS_MAX {
            return self.write(client);
        }
        self.history.begin(Effect {
            creates_session: true,
            ..Effect::default()
        });
        let body = format!("{{\"Name\":\"crash-{}\",\"LockDelay\":\"0s\"}}", self.number);
        let response = client.put("/v1/session/create", body)?;
        ensure!(response.status == 200, "{} {}", response.status, response.text());
        let id = response.json()?["ID"]
            .as_str()
            .context("the response has no ID field")?
            .to_owned();
        self.history.acknowledge(Some(id));
        Ok(())
    }

    /// Destroys a session, which immediately releases all of its locks.
    fn destroy_session(&mut self, client: &mut Client) -> Result<()> {
        let Some(id) = self.pick_session().filter(|id| *id != self.claim.0) else {
            return self.write(client);
        };
        let held = self
            .history
            .rows()
            .iter()
            .filter(|(_, row)| row.session.as_ref() == Some(&id));
        let rows = held
            .map(|(key, row)| {
                (
                    key.clone(),
                    Some(Row {
                        session: None,
                        ..row.clone()
                    }),
                )
            })
            .collect();
        let effect = Effect {
            rows,
            destroys_session: Some(id.clone()),
            ..Effect::default()
        };
        ensure!(
            self.attempt(client, &format!("/v1/session/destroy/{id}"), "", effect)?,
            "a session destroy returned false"
        );
        Ok(())
    }

    fn toggle_own_lock(&mut self, client: &mut Client) -> Result<()> {
        let (key, value) = (self.pick_key(), self.next_value());
        let holder = self.history.rows().get(&key).and_then(|row| row.session.clone());
        let (verb, session, after) = match (holder, self.pick_session()) {
            (Some(holder), _) => ("release", holder, None),
            (None, Some(session)) => ("acquire", session.clone(), Some(session)),
            (None, None) => return self.write(client),
        };
        let row = Row {
            value: value.clone(),
            session: after,
        };
        let effect = Effect {
            rows: vec![(key.clone(), Some(row))],
            ..Effect::default()
        };
        let done = self.attempt(client, &format!("/v1/kv/{key}?{verb}={session}"), &value, effect)?;
        ensure!(done, "{verb} on an uncontended key returned false");
        Ok(())
    }

    /// Increments the shared counter with check-and-set.
    fn increment_counter(client: &mut Client, shared: &Shared) -> Result<()> {
        let current = client.get(COUNTER)?;
        let (index, value) = if current.status == 404 {
            (0, 0)
        } else {
            let index = current.entry()?["ModifyIndex"]
                .as_u64()
                .context("the response has no ModifyIndex field")?;
            (index, String::from_utf8(current.value()?)?.parse::<u64>()?)
        };
        let increments = || {
            shared
                .counter
                .lock()
                .map_err(|_| anyhow!("a worker thread panicked"))
        };
        increments()?.1 += 1;
        let response = client.put(&format!("{COUNTER}?cas={index}"), (value + 1).to_string())?;
        ensure!(
            response.is_true() || response.is_false(),
            "{} {}",
            response.status,
            response.text()
        );
        let mut increments = increments()?;
        increments.1 -= 1;
        increments.0 += u64::from(response.is_true());
        Ok(())
    }

    fn toggle_shared_lock(&mut self, client: &mut Client) -> Result<()> {
        if self.claim.1 == LockClaim::None {
            let Some(id) = self.pick_session() else {
                return self.write(client);
            };
            self.claim = (id, LockClaim::None);
        }
        let (id, before) = self.claim.clone();
        let verb = if before == LockClaim::Held {
            "release"
        } else {
            "acquire"
        };
        self.claim.1 = LockClaim::Unknown;
        let response = client.put(&format!("{LOCK}?{verb}={id}"), &id)?;
        self.claim.1 = match (before, response.is_true(), response.is_false()) {
            (LockClaim::Held, true, _) | (LockClaim::None, _, true) => LockClaim::None,
            (LockClaim::None, true, _) => LockClaim::Held,
            _ => bail!("{verb}: {} {}", response.status, response.text()),
        };
        Ok(())
    }

    fn read_keys(&mut self, client: &mut Client, shared: &Shared) -> Result<()> {
        let response = client.get(&format!("/v1/kv/{}?recurse", self.prefix()))?;
        ensure!(
            response.status == 200 || response.status == 404,
            "{}",
            response.status
        );
        shared.observe_index(response.index()?)
    }

    /// Checks the stored keys and sessions against this worker's history.
    fn reconcile(&mut self, client: &mut Client) -> Result<()> {
        let rows = read_rows(client, &self.prefix())?;
        let name = format!("crash-{}", self.number);
        let list = client.get("/v1/session/list?consistent")?.json()?;
        let sessions: BTreeSet<String> = list
            .as_array()
            .context("the response has no JSON array of sessions")?
            .iter()
            .filter(|session| session["Name"] == name.as_str())
            .filter_map(|session| Some(session["ID"].as_str()?.to_owned()))
            .collect();
        self.history
            .reconcile(&rows, &sessions)
            .with_context(|| format!("history check failed for worker {}", self.number))
    }
}

fn read_rows(client: &mut Client, prefix: &str) -> Result<Rows> {
    let response = client.get(&format!("/v1/kv/{prefix}?recurse&consistent"))?;
    if response.status == 404 {
        return Ok(Rows::new());
    }
    let list = response.json()?;
    list.as_array()
        .context("the response has no JSON array of keys")?
        .iter()
        .map(parse_row)
        .collect()
}

fn parse_row(entry: &serde_json::Value) -> Result<(String, Row)> {
    let key = entry["Key"]
        .as_str()
        .context("the response has no Key field")?
        .to_owned();
    let value = String::from_utf8(STANDARD.decode(entry["Value"].as_str().unwrap_or_default())?)?;
    let session = entry["Session"].as_str().map(str::to_owned);
    Ok((key, Row { value, session }))
}

/// Runs all checks after a restart.
fn verify_after_restart(server: &Server, workers: &mut [Worker], shared: &Shared) -> Result<()> {
    let mut client = server.client();
    for worker in workers.iter_mut() {
        worker.reconcile(&mut client)?;
    }
    let counter = client.get(&format!("{COUNTER}?consistent"))?;
    let value = if counter.status == 404 {
        0
    } else {
        String::from_utf8(counter.value()?)?.parse()?
    };
    let mut increments = shared
        .counter
        .lock()
        .map_err(|_| anyhow!("a worker thread panicked"))?;
    check_counter(value, increments.0, increments.1)?;
    *increments = (value, 0);
    let lock = client.get(&format!("{LOCK}?consistent"))?;
    let holder = if lock.status == 404 {
        None
    } else {
        lock.entry()?["Session"].as_str().map(str::to_owned)
    };
    let claims: Vec<(String, LockClaim)> = workers.iter().map(|worker| worker.claim.clone()).collect();
    LockClaim::check(&claims, holder.as_deref())?;
    for worker in workers.iter_mut() {
        let holds = holder.as_ref() == Some(&worker.claim.0);
        worker.claim.1 = if holds { LockClaim::Held } else { LockClaim::None };
    }
    let highest = *shared
        .index
        .lock()
        .map_err(|_| anyhow!("a worker thread panicked"))?;
    let after = client.get("/v1/kv/?keys&consistent")?.index()?;
    ensure!(
        after >= highest,
        "the index decreased from {highest} to {after} across the restart"
    );
    ensure!(
        client
            .put("/v1/kv/crash-shared/probe", after.to_string())?
            .is_true(),
        "a write after the restart failed"
    );
    let probe = client.get("/v1/kv/crash-shared/probe")?.entry()?["ModifyIndex"]
        .as_u64()
        .context("the index is missing or not a number")?;
    ensure!(
        probe > highest,
        "a new write got index {probe}, but index {highest} was seen before the restart"
    );
    shared.observe_index(probe)
}

fn env_number(variable: &str, default: u64) -> Result<u64> {
    std::env::var(variable).map_or(Ok(default), |text| {
        text.parse().with_context(|| format!("{variable}={text}"))
    })
}

fn load_then_kill(
    server: &mut Server,
    workers: &mut [Worker],
    shared: &Shared,
    load: Duration,
) -> Result<()> {
    std::thread::scope(|scope| {
        let mut running = Vec::new();
        for worker in workers {
            let client = server.client().with_timeout(Duration::from_secs(10));
            running.push(scope.spawn(move || worker.run(client, shared)));
        }
        // Sleep instead of waiting for a condition, because the seed determines how long the load runs before
        // the kill.
        std::thread::sleep(load);
        server.kill()?;
        running
            .into_iter()
            .try_for_each(|worker| worker.join().map_err(|_| anyhow!("a worker thread panicked"))?)
    })
}

#[test]
fn acknowledged_writes_survive_sigkill() -> Result<()> {
    let kills = env_number("CRASH_KILLS", 20)?;
    let seed = env_number("CRASH_SEED", u64::from(std::process::id()))?;
    let mut out = std::io::stderr();
    writeln!(out, "{kills} kills, CRASH_SEED={seed}")?;
    let mut rng = Rng::new(seed);
    let mut workers: Vec<Worker> = (0..WORKERS).map(|number| Worker::new(number, seed)).collect();
    let shared = Shared::default();
    let start = Instant::now();

    let mut server = Server::start()?;
    for kill in 0..kills {
        let load = Duration::from_millis(LOAD_MS.start + rng.below(LOAD_MS.end - LOAD_MS.start));
        load_then_kill(&mut server, &mut workers, &shared, load)?;
        server.relaunch()?;
        if rng.below(STARTUP_KILL_ONE_IN) == 0 {
            std::thread::sleep(Duration::from_millis(rng.below(60)));
            server.kill()?;
            server.relaunch()?;
        }
        server
            .await_ready()
            .with_context(|| format!("failed to restart after kill {kill} (CRASH_SEED={seed})"))?;
        verify_after_restart(&server, &mut workers, &shared)
            .with_context(|| format!("verification failed after kill {kill} (CRASH_SEED={seed})"))?;
    }

    let acknowledged: u64 = workers.iter().map(|worker| worker.acknowledged).sum();
    let increments = shared
        .counter
        .lock()
        .map_err(|_| anyhow!("a worker thread panicked"))?
        .0;
    writeln!(
        out,
        "{kills} kills in {:.1?}: {acknowledged} requests acknowledged, {increments} counter \
         increments, no writes lost",
        start.elapsed()
    )?;
    ensure!(
        acknowledged > kills * 10 && increments > 0,
        "too few requests succeeded for the test to be meaningful"
    );
    Ok(())
}
