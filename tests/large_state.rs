//! A cluster holds several times more data than its servers have memory. Under writes and lock renewals, the leader
//! is killed and restarts, an empty server catches up, and a snapshot is saved and restored. Every value is then
//! correct on every server, no session is lost, and no process exceeds the memory limit.
//!
//! `LARGE_STATE_MIB` sets the total size of the values, and `LARGE_STATE_MEMORY_MIB` the limit on the peak resident
//! set of each process. `make large-state` runs with 4096 and 1024. The test needs about ten times the size of the values on
//! the disk of the temporary directory.

use std::collections::BTreeMap;
use std::io::{Write as _, stderr};
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{self, ScopedJoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use lictor_tests::{Client, Cluster, Response, Rng, binary, wait_until};
use serde_json::json;

const MIB: usize = 1 << 20;
const DEFAULT_STATE_MIB: usize = 384;
const DEFAULT_MEMORY_MIB: usize = 320;
/// The lengths of consecutive values.
const VALUE_KIB: [usize; 8] = [16, 16, 16, 16, 16, 16, 16, 400];
const AVERAGE_VALUE_BYTES: usize = 64 << 10;
/// Size of the random data from which values are cut. It is far larger than the window of any compressor in use.
const NOISE_BYTES: usize = 16 * MIB;
const FILL_THREADS: usize = 4;
/// Number of keys that are overwritten in turn throughout the test.
const LIVE_KEYS: usize = 32;
const WRITE_INTERVAL: Duration = Duration::from_millis(20);
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for a request, including its retries on other servers.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for a step that takes time in proportion to the data.
const STEP_TIMEOUT: Duration = Duration::from_secs(20 * 60);

fn setting(name: &str, default: usize) -> Result<usize> {
    let value = std::env::var(name).map_or(Ok(default), |text| text.parse());
    value.with_context(|| format!("{name} must be a whole number"))
}

/// Generates incompressible values at the speed of a copy, because this test is built without optimization.
struct Values(Vec<u8>);

impl Values {
    fn new() -> Self {
        let (mut rng, mut noise) = (Rng::new(1), Vec::with_capacity(NOISE_BYTES + 3));
        while noise.len() < NOISE_BYTES {
            noise.extend_from_slice(&rng.below(1 << 24).to_le_bytes()[..3]);
        }
        Self(noise)
    }

    /// Returns the value with this number. No two are equal.
    fn get(&self, number: usize) -> Vec<u8> {
        let len = VALUE_KIB[number % VALUE_KIB.len()] << 10;
        let start = Rng::new(number as u64).pick(0..NOISE_BYTES - len);
        let mut value = self.0[start..start + len].to_vec();
        value[..8].copy_from_slice(&(number as u64).to_le_bytes());
        value
    }
}

/// A client that repeats a failed request on the next server.
struct FailoverClient {
    clients: Vec<Client>,
    current: usize,
}

impl FailoverClient {
    fn new(addrs: &[SocketAddr], first: usize) -> Self {
        Self {
            clients: addrs.iter().map(|addr| Client::new(*addr)).collect(),
            current: first % addrs.len(),
        }
    }

    /// Returns the first response that is a success, or that says that the target does not exist.
    fn put(&mut self, target: &str, body: &[u8]) -> Result<Response> {
        wait_until(&format!("PUT {target}"), REQUEST_TIMEOUT, || {
            let response = self.clients[self.current].put(target, body).and_then(|response| {
                ensure!(
                    matches!(response.status, 200 | 404),
                    "{} {}",
                    response.status,
                    response.text()
                );
                Ok(Some(response))
            });
            response.inspect_err(|_| self.current = (self.current + 1) % self.clients.len())
        })
    }

    fn set(&mut self, key: &str, value: &[u8]) -> Result<()> {
        let response = self.put(&format!("/v1/kv/{key}"), value)?;
        ensure!(response.is_true(), "failed to write {key}: {}", response.text());
        Ok(())
    }
}

fn join<T>(thread: ScopedJoinHandle<'_, Result<T>>) -> Result<T> {
    thread.join().map_err(|_| anyhow!("a client thread panicked"))?
}

/// Returns the peak resident set size of a running process, in MiB.
fn peak_resident_mib(pid: u32) -> Result<usize> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kib = line.and_then(|line| line.trim().strip_suffix(" kB"));
    Ok(kib.context("the process has exited")?.parse::<usize>()? / 1024)
}

fn free_disk_mib() -> Result<usize> {
    let stats = rustix::fs::statvfs(std::env::temp_dir())?;
    Ok(usize::try_from(stats.f_bavail * stats.f_frsize)? / MIB)
}

/// The clients that run throughout the test.
struct Workload {
    addrs: Vec<SocketAddr>,
    values: Values,
    /// Number of acknowledged writes to the live keys.
    writes: AtomicUsize,
    is_done: AtomicBool,
}

impl Workload {
    /// Overwrites the live keys in turn. Returns after an acknowledged write.
    fn write(&self) -> Result<()> {
        let mut client = FailoverClient::new(&self.addrs, 0);
        while !self.is_done.load(Ordering::SeqCst) {
            let number = self.writes.load(Ordering::SeqCst);
            client.set(&format!("live/{}", number % LIVE_KEYS), &self.values.get(number))?;
            self.writes.store(number + 1, Ordering::SeqCst);
            thread::sleep(WRITE_INTERVAL);
        }
        Ok(())
    }

    /// Waits until every live key has been written again.
    fn await_writes(&self) -> Result<()> {
        let target = self.writes.load(Ordering::SeqCst) + LIVE_KEYS + 1;
        wait_until("more writes", REQUEST_TIMEOUT, || {
            Ok((self.writes.load(Ordering::SeqCst) >= target).then_some(()))
        })
    }

    /// Renews a session, at first through the server `first`. Returns the longest time that a renewal took.
    fn renew(&self, session: &str, first: usize) -> Result<Duration> {
        let (mut client, mut longest) = (FailoverClient::new(&self.addrs, first), Duration::ZERO);
        while !self.is_done.load(Ordering::SeqCst) {
            let started = Instant::now();
            let renewed = client.put(&format!("/v1/session/renew/{session}"), b"")?;
            ensure!(renewed.status == 200, "session {session} was lost");
            longest = longest.max(started.elapsed());
            thread::sleep(RENEW_INTERVAL);
        }
        Ok(longest)
    }
}

struct Scenario<'a> {
    cluster: &'a mut Cluster,
    workload: &'a Workload,
    state_mib: usize,
    memory_mib: usize,
    /// The peak resident set of each process so far, in MiB.
    peaks: BTreeMap<String, usize>,
    step_started: Instant,
}

impl Scenario<'_> {
    fn keys(&self) -> usize {
        self.state_mib * MIB / AVERAGE_VALUE_BYTES
    }

    fn record_peak(&mut self, name: &str, mib: usize) {
        let peak = self.peaks.entry(name.to_owned()).or_default();
        *peak = mib.max(*peak);
    }

    /// Prints the duration of a step and the peak memory so far, and checks the latter.
    fn finish_step(&mut self, step: &str) -> Result<()> {
        for number in self.cluster.all() {
            let mib = peak_resident_mib(self.cluster.server(number).pid())?;
            self.record_peak(&format!("server-{number}"), mib);
        }
        let seconds = std::mem::replace(&mut self.step_started, Instant::now())
            .elapsed()
            .as_secs_f64();
        let peaks: Vec<_> = self
            .peaks
            .iter()
            .map(|(name, mib)| format!("{name} {mib}"))
            .collect();
        let peaks = peaks.join(", ");
        writeln!(
            stderr(),
            "{seconds:7.1} s  {step:<44} peak RSS so far, in MiB: {peaks}"
        )?;
        ensure!(
            self.peaks.values().all(|mib| *mib <= self.memory_mib),
            "a process exceeded the memory limit of {} MiB in the step {step:?}: {peaks}",
            self.memory_mib
        );
        Ok(())
    }

    fn run(&mut self) -> Result<()> {
        self.fill()?;
        self.finish_step("wrote the values")?;

        let leader = self.cluster.await_leader(&self.cluster.all())?;
        self.cluster.server_mut(leader).kill()?;
        self.workload.await_writes()?;
        self.cluster.server_mut(leader).relaunch()?;
        self.await_caught_up(leader)?;
        self.finish_step("killed the leader, which restarted")?;

        let added = self.cluster.add_server()?;
        self.cluster.launch(added)?;
        self.await_caught_up(added)?;
        ensure!(
            self.cluster
                .server(added)
                .log()
                .contains("received Raft snapshot")
        );
        self.finish_step("an empty server caught up")?;

        self.verify(0..self.keys(), |number| format!("data/{number}"))?;
        self.finish_step("verified every value on every server")?;

        let dir = tempfile::tempdir()?;
        let file = dir.path().join("backup.snap");
        self.run_snapshot_command("save", added, &file)?;
        let file_mib = usize::try_from(file.metadata()?.len())? / MIB;
        ensure!(file_mib >= self.state_mib * 9 / 10, "the values are compressible");
        self.finish_step(&format!("saved a snapshot of {file_mib} MiB"))?;

        self.delete_values()?;
        self.finish_step("deleted the values")?;

        let leader = self.cluster.await_leader(&self.cluster.all())?;
        self.run_snapshot_command("restore", leader, &file)?;
        self.workload.await_writes()?;
        ensure!(
            self.cluster.await_leader(&self.cluster.all())? == leader,
            "the leader changed during the restore"
        );
        self.finish_step("restored the snapshot")?;

        self.verify(0..self.keys(), |number| format!("data/{number}"))?;
        self.finish_step("verified every value on every server")
    }

    fn fill(&self) -> Result<()> {
        let (workload, keys) = (self.workload, self.keys());
        thread::scope(|scope| {
            let fill = |first| {
                scope.spawn(move || {
                    let mut client = FailoverClient::new(&workload.addrs, first);
                    let mut numbers = keys * first / FILL_THREADS..keys * (first + 1) / FILL_THREADS;
                    numbers.try_for_each(|number| {
                        client.set(&format!("data/{number}"), &workload.values.get(number))
                    })
                })
            };
            let threads: Vec<_> = (0..FILL_THREADS).map(fill).collect();
            threads.into_iter().try_for_each(join)
        })
    }

    /// Waits until a server has applied all writes that were acknowledged so far.
    fn await_caught_up(&self, number: usize) -> Result<()> {
        wait_until(&format!("server-{number} to catch up"), STEP_TIMEOUT, || {
            let response = self
                .cluster
                .server(number)
                .get("/v1/kv/locks/0?consistent&noforward")?;
            Ok((response.status == 200).then_some(()))
        })
    }

    /// Reads the values with these numbers from the local state of every server.
    fn verify(&self, numbers: std::ops::Range<usize>, key: fn(usize) -> String) -> Result<()> {
        let values = &self.workload.values;
        thread::scope(|scope| {
            let mut threads = Vec::new();
            for server in self.cluster.all() {
                self.await_caught_up(server)?;
                let (mut client, numbers) = (self.cluster.server(server).client(), numbers.clone());
                threads.push(scope.spawn(move || {
                    for number in numbers {
                        let response = client.get(&format!("/v1/kv/{}?raw&stale", key(number)))?;
                        ensure!(
                            response.status == 200 && response.body == values.get(number),
                            "server-{server} returned status {} and a wrong value of {} bytes for {}",
                            response.status,
                            response.body.len(),
                            key(number)
                        );
                    }
                    Ok(())
                }));
            }
            threads.into_iter().try_for_each(join)
        })
    }

    /// Deletes the values, so that only the restore can bring them back.
    fn delete_values(&self) -> Result<()> {
        ensure!(self.cluster.server(0).delete("/v1/kv/data/?recurse")?.is_true());
        ensure!(self.cluster.server(0).get("/v1/kv/data/0")?.status == 404);
        // Each server needs space for the file and for the values.
        let needed_mib = self.cluster.all().len() * 2 * self.state_mib + 1024;
        let description = format!("{needed_mib} MiB of free disk space for the restore");
        wait_until(&description, STEP_TIMEOUT, || {
            Ok((free_disk_mib()? >= needed_mib).then_some(()))
        })
    }

    /// Runs `lictor snapshot ACTION FILE` against a server, and records the peak memory of the command.
    fn run_snapshot_command(&mut self, action: &str, server: usize, file: &std::path::Path) -> Result<()> {
        let addr = format!("-http-addr={}", self.cluster.server(server).http_addr());
        let mut command = Command::new(binary()?);
        let mut child = command
            .args(["snapshot", action, &addr])
            .arg(file)
            .stdout(Stdio::null())
            .spawn()?;
        let exited = wait_until(&format!("snapshot {action}"), STEP_TIMEOUT, || {
            self.record_peak("CLI", peak_resident_mib(child.id()).unwrap_or(0));
            Ok(child.try_wait()?)
        });
        if exited.is_err() {
            child.kill()?;
        }
        ensure!(exited?.success(), "snapshot {action} failed");
        Ok(())
    }
}

/// Creates a session that only its TTL can end, and acquires a lock with it.
fn acquire_lock(cluster: &Cluster, number: usize) -> Result<String> {
    let server = cluster.server(number);
    let session = server.create_session(r#"{"TTL": "10s", "NodeChecks": []}"#)?;
    ensure!(
        server
            .put(&format!("/v1/kv/locks/{number}?acquire={session}"), "")?
            .is_true()
    );
    Ok(session)
}

fn run(cluster: &mut Cluster, state_mib: usize, memory_mib: usize) -> Result<()> {
    let values = Values::new();
    cluster.start()?;
    let sessions: Vec<_> = (0..3)
        .map(|number| acquire_lock(cluster, number))
        .collect::<Result<_>>()?;
    let workload = &Workload {
        addrs: cluster.http_addrs(&cluster.all()),
        values,
        writes: AtomicUsize::new(0),
        is_done: AtomicBool::new(false),
    };
    let mut scenario = Scenario {
        cluster,
        workload,
        state_mib,
        memory_mib,
        peaks: BTreeMap::new(),
        step_started: Instant::now(),
    };
    let longest_renewal = thread::scope(|scope| {
        let writer = scope.spawn(|| workload.write());
        let holders = sessions.iter().enumerate();
        let holders: Vec<_> = holders
            .map(|(number, id)| scope.spawn(move || workload.renew(id, number)))
            .collect();
        let result = scenario.run();
        workload.is_done.store(true, Ordering::SeqCst);
        let renewals: Result<Vec<_>> = holders.into_iter().map(join).collect();
        result.and(join(writer)).and(renewals)
    })?;
    for (number, session) in sessions.iter().enumerate() {
        let lock = scenario
            .cluster
            .server(number)
            .get(&format!("/v1/kv/locks/{number}"))?
            .entry()?;
        ensure!(
            lock["Session"] == json!(session) && lock["LockIndex"] == 1,
            "a lock was lost: {lock}"
        );
    }
    let writes = workload.writes.load(Ordering::SeqCst);
    scenario.verify(writes - LIVE_KEYS..writes, |number| {
        format!("live/{}", number % LIVE_KEYS)
    })?;
    writeln!(
        stderr(),
        "passed: {writes} concurrent writes, no session or lock lost, slowest renewal {:.2?}, highest peak RSS {} of \
         {memory_mib} MiB",
        longest_renewal.into_iter().max().unwrap_or_default(),
        scenario.peaks.values().max().unwrap_or(&0)
    )?;
    Ok(())
}

#[test]
fn cluster_holds_more_data_than_its_servers_have_memory() -> Result<()> {
    let state_mib = setting("LARGE_STATE_MIB", DEFAULT_STATE_MIB)?;
    let memory_mib = setting("LARGE_STATE_MEMORY_MIB", DEFAULT_MEMORY_MIB)?;
    // From a limit of 1 GiB, the cache has its default size.
    let cache_mib = if memory_mib >= 1024 { 256 } else { 8 };
    let (needed_mib, free_mib) = (9 * state_mib + 2048, free_disk_mib()?);
    ensure!(
        free_mib >= needed_mib,
        "the test needs {needed_mib} MiB of disk space, but {} has {free_mib} MiB; set TMPDIR or LARGE_STATE_MIB",
        std::env::temp_dir().display()
    );
    writeln!(
        stderr(),
        "\n{state_mib} MiB of random values of 16 and 400 KiB; each server has a cache of {cache_mib} MiB and may \
         use {memory_mib} MiB of memory (peak resident set size, RSS)"
    )?;
    let hcl = format!("storage {{ value_cache_bytes = {} }}", cache_mib * MIB);
    let mut cluster = Cluster::new(3, 3)?.with_hcl(&hcl);
    // The data directories are too large to keep after a failure.
    run(&mut cluster, state_mib, memory_mib).with_context(|| cluster.log_tails())
}
