//! Runs three servers and two client agents under random faults, records the clients' requests, and checks the
//! history for linearizability, mutual exclusion, fencing and the guarantees of watches and backups. A second datacenter
//! has two servers and a client agent. Its clients use the keys and locks of the first, across a link that is cut at times.
//!
//! ```text
//! epoch ─┬─ clients, watchers ── requests ──┐
//!        ├─ remote ── permanent reads ──────┤
//!        ├─ counters ── anomalies ──────────┤
//!        ├─ lock commands ── jobs ──────────┤
//!        ├─ guards ── fenced writes ────────┤
//!        ├─ faults ── every kind once ──────┼──> history ──> checks
//!        ├─ snapshot agents ── restores ────┤
//!        └─ probes ── health and stalls ────┘
//! ```
//!
//! An epoch takes two to three minutes. Its history is then checked and dropped, and the next epoch uses the same
//! cluster. `ROBUSTNESS_SECONDS` sets the duration (default 60; `make robustness` runs for an hour). `ROBUSTNESS_SEED`
//! repeats the random choices of a run, but not the timing. Times in reports are microseconds into the epoch.

mod backups;
mod checks;
mod clients;
mod counters;
mod epoch;
mod faults;
mod guards;
mod history;
mod lock_commands;
mod remote;
mod watchers;

use std::collections::BTreeMap;
use std::io::{BufWriter, Write as _, stderr};
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, bail, ensure};
use lictor_tests::{Cluster, Network, Rng, skip};

use crate::backups::SnapshotAgent;
use crate::checks::Violations;
use crate::epoch::{Epoch, STORE_READS, VALUES_RECEIVED};
use crate::faults::{FAULTS, Injector};
use crate::history::{AGENTS, Cursor, ENDPOINTS, Group, History, LOCAL, MS, REMOTE, SECOND, SERVERS, Time};
use crate::watchers::{FORMS, Route, Watcher};

/// Dead servers stay members, so that a quorum is always two of the three.
const HCL: &str = r#"
    autopilot { cleanup_dead_servers = false }
    session_ttl_min = "1s"
    tombstone_ttl = "1s"
"#;

/// The capacity of each server's value cache. The first server therefore waits for every value, and the others for the
/// large ones.
const VALUE_CACHE_BYTES: [usize; 3] = [0, 64 << 10, 64 << 10];

/// The group of keys of each writer, and its longest pause.
const WRITERS: [(Group, Time); 5] = [
    (Group::Hot, 400 * MS),
    (Group::Hot, 400 * MS),
    (Group::Hot, 400 * MS),
    (Group::Warm, 3 * SECOND),
    (Group::Cold, 20 * SECOND),
];

/// The counted events that every run must have, apart from the faults and the forms of watch.
const REQUIRED: [&str; 37] = [
    "increment",
    "get",
    "put",
    "cas",
    "delete",
    "recursive delete",
    "txn",
    "list after own write",
    "acquire",
    "queued acquire",
    "renew",
    "job finished",
    "job stopped",
    "guard kept",
    "stale write refused",
    "watch ?default",
    "watch ?consistent",
    "watch ?stale",
    "colliding index",
    "tombstone GC",
    "agent with list deltas",
    "agent on the direct path",
    "watcher notified of a cut-off",
    "wait at a healthy endpoint",
    "restore to a time",
    "restore to an index",
    "backup log with checked times",
    "remote increment",
    "remote get",
    "remote put",
    "remote queued acquire",
    "remote renew",
    "remote watcher notified of a cut-off",
    "lock passed to dc1",
    "lock passed to dc2",
    "remote permanent read",
    "remote permanent read that failed",
];

#[test]
#[ignore = "needs root to create network namespaces"]
fn guarantees_hold_under_random_faults() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    let Some(network) = Network::new(u8::try_from(ENDPOINTS.len())?)? else {
        return skip("needs root to create network namespaces");
    };
    let duration = Duration::from_secs(setting("ROBUSTNESS_SECONDS", 60)?);
    let seed = setting(
        "ROBUSTNESS_SEED",
        SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs(),
    )?;
    writeln!(stderr(), "ROBUSTNESS_SEED={seed}")?;
    network.cluster(SERVERS.len())?.with_hcl(HCL).run_test(|cluster| {
        remote::launch_dc2(cluster, HCL)?;
        for agent in AGENTS {
            cluster.launch_with(agent, |options| options.client = true)?;
        }
        for (server, cache_bytes) in SERVERS.zip(VALUE_CACHE_BYTES) {
            let hcl =
                format!("{HCL} storage {{ large_value_min_bytes = 1 value_cache_bytes = {cache_bytes} }}");
            cluster.launch_with(server, |options| options.hcl = hcl)?;
        }
        cluster.start()?;
        remote::prepare(cluster)?;
        let (started, mut rng, mut counts) = (Instant::now(), Rng::new(seed), BTreeMap::<String, u64>::new());
        for number in 1.. {
            writeln!(
                stderr(),
                "epoch {number} starts at Unix time {:.3?}",
                SystemTime::now().duration_since(UNIX_EPOCH)?
            )?;
            let history = run_epoch(number, cluster, &network, &mut rng)?;
            check(&history).with_context(|| format!("epoch {number} of ROBUSTNESS_SEED={seed} failed"))?;
            for (kind, count) in history.counts {
                *counts.entry(kind).or_default() += count;
            }
            // Stop at the end of the epoch that is nearest to the requested duration.
            if started.elapsed() + Duration::from_secs(30) >= duration {
                break;
            }
        }
        writeln!(stderr(), "{counts:?}\n{}", remote::summary(&counts))?;
        let forms = FORMS
            .iter()
            .flat_map(|&form| ENDPOINTS.map(move |endpoint| watchers::kind(form, endpoint)));
        let required = forms
            .chain(FAULTS.map(|fault| format!("{fault:?}")))
            .chain(REQUIRED.map(str::to_owned));
        let missing: Vec<_> = required.filter(|kind| !counts.contains_key(kind)).collect();
        ensure!(missing.is_empty(), "the run had none of these: {missing:?}");
        let count = |kind: &str| counts.get(kind).copied().unwrap_or(0);
        let (reads, received) = (count(STORE_READS), count(VALUES_RECEIVED));
        ensure!(
            received > 0 && 2 * reads > received,
            "the value stores served only {reads} reads for {received} values"
        );
        Ok(())
    })
}

fn setting(name: &str, default: u64) -> Result<u64> {
    let number = std::env::var(name).map_or(Ok(default), |text| text.parse());
    number.with_context(|| format!("{name} must be a whole number"))
}

fn run_epoch(number: u64, cluster: &mut Cluster, network: &Network, rng: &mut Rng) -> Result<History> {
    let epoch = &Epoch::new(number, cluster.http_addrs(&cluster.all()));
    let mut new_rng = || Rng::new(rng.below(1 << 31));
    let (backups, end) = thread::scope(|scope| {
        let mut backups = SnapshotAgent::start_all(epoch, scope)?;
        for endpoint in ENDPOINTS {
            scope.spawn(move || clients::probe_health(epoch, endpoint));
            scope.spawn(move || clients::probe_stalls(epoch, endpoint));
        }
        let threads = start_clients(epoch, network, scope, &mut new_rng);
        let result = Injector {
            epoch,
            cluster,
            network,
            rng: new_rng(),
        }
        .run();
        epoch.stop_clients.store(true, Ordering::Relaxed);
        // A write ends the wait of every watcher.
        while !threads.iter().all(thread::ScopedJoinHandle::is_finished) {
            epoch.write_all(0);
            thread::sleep(Duration::from_millis(250));
        }
        epoch.stop_probes.store(true, Ordering::Relaxed);
        result?;
        let end = epoch.now();
        backups.iter_mut().try_for_each(SnapshotAgent::stop)?;
        anyhow::Ok((backups, end))
    })?;
    SERVERS.for_each(|server| epoch.count_store_reads(server));
    AGENTS
        .filter(|agent| epoch.has_received_delta(*agent))
        .for_each(|_| epoch.count("agent with list deltas"));
    // If this request fails, the keys only take up some space.
    let _ = epoch
        .client(0)
        .delete(&format!("/v1/kv/{}?recurse", epoch.prefix));
    count_checked_waits(epoch);
    remote::count_handovers(epoch);
    writeln!(
        stderr(),
        "the system's clock has stepped by {} µs",
        epoch.clock_step()
    )?;
    backups
        .iter()
        .try_for_each(|agent| agent.restore_samples(epoch, end, rng))?;
    Ok(std::mem::take(&mut *epoch.history()))
}

fn start_clients<'scope>(
    epoch: &'scope Epoch,
    network: &'scope Network,
    scope: &'scope thread::Scope<'scope, '_>,
    mut new_rng: impl FnMut() -> Rng,
) -> Vec<thread::ScopedJoinHandle<'scope, ()>> {
    let mut threads = Vec::new();
    for (endpoint, rng) in ENDPOINTS.map(|endpoint| (endpoint, new_rng())) {
        threads.push(scope.spawn(move || counters::run(epoch, endpoint, rng)));
    }
    for (group, pause_max) in WRITERS {
        let rng = new_rng();
        threads.push(scope.spawn(move || clients::write_and_read(epoch, rng, group, pause_max)));
    }
    for key in Group::WithBallast.keys() {
        let (rng, lock_rng) = (new_rng(), new_rng());
        threads.push(scope.spawn(move || clients::list_own_write(epoch, rng, key)));
        threads.push(scope.spawn(move || clients::lock(epoch, lock_rng, &LOCAL)));
    }
    for (form, endpoint) in FORMS
        .into_iter()
        .flat_map(|form| ENDPOINTS.map(move |endpoint| (form, endpoint)))
    {
        let mut groups = vec![[Group::Hot, Group::Warm][new_rng().pick(0..2)], Group::Cold];
        if REMOTE.contains(&endpoint) {
            groups.swap_remove(new_rng().pick(0..2));
        }
        for group in groups {
            let watcher = Watcher::new(epoch, new_rng(), threads.len(), form, endpoint, group);
            threads.push(scope.spawn(move || watcher.run()));
        }
    }
    for endpoint in AGENTS.flat_map(|agent| [agent; 4]) {
        let form = (Route::Key, false, Cursor::Index);
        let watcher = Watcher::new(epoch, new_rng(), threads.len(), form, endpoint, Group::Idle);
        threads.push(scope.spawn(move || watcher.run()));
    }
    for endpoint in REMOTE {
        let rng = new_rng();
        threads.push(scope.spawn(move || remote::read_permanent_data(epoch, endpoint, rng)));
    }
    for rng in [new_rng(), new_rng()] {
        threads.push(scope.spawn(move || clients::lock(epoch, rng, &REMOTE)));
    }
    for host in lock_commands::HOSTS {
        let rng = new_rng();
        threads.push(scope.spawn(move || lock_commands::run(epoch, network, host, rng)));
    }
    for client in guards::CLIENTS {
        let rng = new_rng();
        threads.push(scope.spawn(move || guards::run(epoch, client, rng)));
    }
    threads
}

/// Counts the waits to which the checks for cut-off and sleeping watchers apply.
fn count_checked_waits(epoch: &Epoch) {
    let history = epoch.history();
    let mut kinds = Vec::new();
    for read in history.reads.iter().filter(|read| !read.held.is_empty()) {
        let is_cut_off = |it: &history::CutOff| {
            it.endpoints.contains(&read.endpoint)
                && read.sent < it.during.start
                && it.during.contains(&read.received)
        };
        if read.error.is_some() && !AGENTS.contains(&read.endpoint) && history.cut_offs.iter().any(is_cut_off)
        {
            kinds.push((read.endpoint, "watcher notified of a cut-off"));
        }
        let window = history.last_delivery(read.endpoint, read.received);
        if window.is_some_and(|window| window.start >= read.waiting_since) {
            kinds.push((read.endpoint, "wait at a healthy endpoint"));
        }
    }
    drop(history);
    for (endpoint, kind) in kinds {
        epoch.count_at(endpoint, kind);
    }
}

/// Checks a history. If it has violations, saves it and fails with examples of each kind.
fn check(history: &History) -> Result<()> {
    let started = Instant::now();
    let (violations, undecided) = checks::check(history);
    let (reads, writes, holds) = (history.reads.len(), history.writes.len(), history.holds.len());
    writeln!(
        stderr(),
        "checked {reads} reads, {writes} writes and {holds} lock grants in {:.1?}; undecided keys: {undecided}",
        started.elapsed()
    )?;
    if violations.is_empty() {
        return Ok(());
    }
    let examples = violations.iter().map(|(violation, evidence)| {
        format!(
            "{violation:?}, {} times:\n  {}",
            evidence.len(),
            evidence[..evidence.len().min(2)].join("\n  ")
        )
    });
    let examples = examples.collect::<Vec<_>>().join("\n");
    bail!(
        "{examples}\nall violations and the history are in {}",
        save(history, &violations)?
    )
}

/// Writes the violations and the history to a new file, one item per line, and returns its path.
fn save(history: &History, violations: &Violations) -> Result<String> {
    let (file, path) = tempfile::Builder::new()
        .prefix("lictor-history-")
        .tempfile()?
        .keep()?;
    let mut file = BufWriter::new(file);
    for (violation, evidence) in violations {
        evidence
            .iter()
            .try_for_each(|line| writeln!(file, "{violation:?}: {line}"))?;
    }
    writeln!(
        file,
        "{:?}\n{:?}\n{:?}\n{:?}\n{:?}",
        history.restores, history.cut_offs, history.health, history.jobs, history.lock_deletions
    )?;
    writeln!(file, "{:?}\n{:?}", history.guards, history.fenced_resource)?;
    history
        .writes
        .iter()
        .try_for_each(|write| writeln!(file, "{write:?}"))?;
    history
        .reads
        .iter()
        .try_for_each(|read| writeln!(file, "{read:?}"))?;
    history
        .holds
        .iter()
        .try_for_each(|hold| writeln!(file, "{hold:?}"))?;
    file.flush()?;
    Ok(path.display().to_string())
}
