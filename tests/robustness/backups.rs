//! Runs snapshot agents through an epoch, and then restores their backups to random times and indexes.
//!
//! Each restored state is added to the history as a linearizable read. For a restore to a time, the read ends at that
//! time, and starts one backup resolution earlier. For a restore to an index, it spans the write with that index. Only
//! a few times are restored, so the time of every record in the logs is also compared with the writes.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};
use std::thread::Scope;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use lictor_archive::backup_log::records;
use lictor_sim::invariants::linearizability::{Action, Operation};
use lictor_tests::{Rng, Server, binary, format_time, run_binary, wait_until};
use tempfile::TempDir;

use crate::epoch::Epoch;
use crate::faults::{contents, scratch_server};
use crate::history::{AGENTS, History, Key, MS, Read, Row, SECOND, SERVERS, Time, View};

/// The resolution of a restore to a time, according to `docs/guarantees.md`.
const RESOLUTION: Time = 500 * MS;
/// Allowance for rounding a time to milliseconds.
const ROUNDING: Time = 2 * MS;

/// One snapshot agent with its own directory and lock. It is killed on drop.
pub(crate) struct SnapshotAgent {
    endpoint: usize,
    dir: TempDir,
    process: Child,
}

/// A write of a client, with the index at which a read saw it.
#[derive(Debug, Clone, Copy)]
struct IndexedWrite {
    key: Key,
    row: Row,
    sent: Time,
    acknowledged: Time,
}

impl SnapshotAgent {
    /// Starts an agent at each server, and one at a client agent. Only the last one saves snapshots on a schedule,
    /// because those would hide a log that does not resume.
    pub(crate) fn start_all<'scope>(
        epoch: &'scope Epoch,
        scope: &'scope Scope<'scope, '_>,
    ) -> Result<Vec<Self>> {
        let intervals = SERVERS.map(|server| (server, "1h")).chain([(AGENTS.start, "7s")]);
        intervals
            .map(|(endpoint, interval)| Self::start(epoch, scope, endpoint, interval))
            .collect()
    }

    fn start<'scope>(
        epoch: &'scope Epoch,
        scope: &'scope Scope<'scope, '_>,
        endpoint: usize,
        interval: &str,
    ) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let process = Command::new(binary()?)
            .args([
                "snapshot",
                "agent",
                "-log",
                "-retain=0",
                "-max-failures=1000",
                "-interval",
                interval,
            ])
            .arg(format!("-http-addr={}", epoch.endpoints[endpoint]))
            .arg(format!("-lock-key=backup-{}{endpoint}", epoch.prefix))
            .arg(format!("-local-path={}", dir.path().display()))
            .stdout(Stdio::piped())
            .stderr(std::fs::File::create(dir.path().join("warnings"))?)
            .spawn()?;
        let mut agent = Self {
            endpoint,
            dir,
            process,
        };
        let output = BufReader::new(agent.process.stdout.take().context("the agent has no output")?);
        scope.spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                let standby = &mut epoch.history().backup_standby[endpoint];
                match (line.split(' ').next(), standby.last_mut()) {
                    (Some("Lost"), _) => standby.push(epoch.now()..Time::MAX),
                    (Some("Acquired"), Some(period)) => period.end = epoch.now(),
                    _ => {}
                }
            }
        });
        wait_until("the first backup", Duration::from_secs(60), || {
            let mut files = std::fs::read_dir(agent.dir.path())?.flatten();
            Ok(files.find(|file| file.path().extension().is_some_and(|kind| kind == "snap")))
        })?;
        Ok(agent)
    }

    /// Kills the agent, which must still be running.
    pub(crate) fn stop(&mut self) -> Result<()> {
        ensure!(
            self.process.try_wait()?.is_none(),
            "a snapshot agent exited: {}",
            self.warnings()
        );
        Ok(self.process.kill()?)
    }

    fn warnings(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("warnings")).unwrap_or_default()
    }

    /// Restores some times and indexes, and records the results.
    pub(crate) fn restore_samples(&self, epoch: &Epoch, end: Time, rng: &mut Rng) -> Result<()> {
        let (scratch, history) = (scratch_server()?, epoch.history());
        let writes = indexed_writes(&history);
        let promised = history.backed_up(self.endpoint, end);
        // Prefer the times at which the agent's server was not healthy.
        let healthy = history.health[self.endpoint].healthy.windows(2);
        let faults: Vec<_> = healthy.map(|pair| pair[0].end..pair[1].start).collect();
        drop(history);
        // Backups use the system's clock, so widen the tolerance by any jump of that clock during the epoch.
        let tolerance = ROUNDING + epoch.clock_step();
        self.check_times(epoch, &writes, tolerance)?;
        let in_faults = faults
            .iter()
            .filter(|fault| fault.end > fault.start + SECOND)
            .take(4);
        for period in [0..end, 0..end, 0..end].iter().chain(in_faults) {
            let time = period.start + rng.below(period.end - period.start);
            let during = time.saturating_sub(RESOLUTION + tolerance)..time + tolerance;
            let restored = self.restore(epoch, &scratch, &format_time(epoch.system_time(time))?, during)?;
            epoch.count(if restored.is_ok() {
                "restore to a time"
            } else {
                "refused time"
            });
        }
        for period in [0..end, 0..end].iter().chain(&promised) {
            let candidates: Vec<_> = writes
                .iter()
                .filter(|it| period.contains(&it.sent) && period.contains(&it.acknowledged))
                .collect();
            let Some(write) = candidates.get(rng.pick(0..candidates.len().max(1))) else {
                continue;
            };
            let index = write.row.index;
            let is_promised = promised
                .iter()
                .any(|period| period.contains(&write.sent) && period.contains(&write.acknowledged));
            match self.restore(
                epoch,
                &scratch,
                &index.to_string(),
                write.sent..write.acknowledged,
            )? {
                Ok(view) if view[&write.key] == Some(write.row) => epoch.count("restore to an index"),
                Ok(view) => epoch
                    .history()
                    .malformed
                    .push(format!("the restore to {index} lacks its write: {view:?}")),
                Err(error) if is_promised => epoch.history().backup_gaps.push(format!(
                    "endpoint {}, write at {} in {period:?}: {error}{}",
                    self.endpoint,
                    write.sent,
                    self.warnings()
                )),
                Err(_) => epoch.count("refused index"),
            }
        }
        Ok(())
    }

    /// Checks the timestamps in the backup logs against the clients' writes. A marker states that the log is complete up to its
    /// time, so no later entry may have been acknowledged before then. An entry's time must not precede the sending of its write.
    fn check_times(&self, epoch: &Epoch, writes: &[IndexedWrite], tolerance: Time) -> Result<()> {
        let start = Time::try_from(epoch.system_time(0).duration_since(UNIX_EPOCH)?.as_micros())?;
        for file in std::fs::read_dir(self.dir.path())? {
            let path = file?.path();
            if path.extension().is_none_or(|kind| kind != "log") {
                continue;
            }
            // The first record is the header.
            for record in records(std::fs::File::open(&path)?).skip(1) {
                let record = record?;
                let (index, is_entry) = (record.position.visible_index(), record.entry.is_some());
                let time = (record.time_ms * MS).saturating_sub(start);
                let contradicts = |write: &&IndexedWrite| {
                    if is_entry {
                        write.row.index == index && write.sent > time + tolerance
                    } else {
                        write.row.index > index && write.acknowledged + tolerance < time
                    }
                };
                if let Some(write) = writes.iter().find(contradicts) {
                    let (endpoint, kind) = (self.endpoint, if is_entry { "an entry" } else { "a marker" });
                    epoch.history().malformed.push(format!(
                        "the backup log of endpoint {endpoint} has {kind} with index {index} and time {time}, despite {write:?}"
                    ));
                }
            }
            epoch.count("backup log with checked times");
        }
        Ok(())
    }

    /// Restores into `scratch`, and records the state as a read that lasts for `during`. The inner error is a refusal.
    fn restore(
        &self,
        epoch: &Epoch,
        scratch: &Server,
        at: &str,
        during: std::ops::Range<Time>,
    ) -> Result<Result<View, String>> {
        let (address, dir) = (
            format!("-http-addr={}", scratch.http_addr()),
            self.dir.path().display().to_string(),
        );
        let output = run_binary(&["snapshot", "restore", &address, "-at", at, &dir])?;
        if !output.status.success() {
            let error = String::from_utf8(output.stderr)?;
            ensure!(
                error.contains("no backup covers") && !error.contains("corrupt")
                    || error.contains("is uncertain"),
                "-at={at}: {error}"
            );
            return Ok(Err(error));
        }
        let view = contents(epoch, scratch)?;
        epoch.history().reads.push(Read {
            target: format!("snapshot restore -at={at}: {}", String::from_utf8(output.stdout)?),
            endpoint: self.endpoint,
            // The read has no deadline, and is no waiting watcher.
            wait: during.end - during.start,
            sent: during.start,
            waiting_since: during.end,
            received: during.end,
            view: view.clone(),
            ..Read::default()
        });
        Ok(Ok(view))
    }
}

impl Drop for SnapshotAgent {
    fn drop(&mut self) {
        // The process has usually been killed already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Returns the acknowledged writes of clients whose values have been read.
fn indexed_writes(history: &History) -> Vec<IndexedWrite> {
    let rows = history.reads.iter().flat_map(|read| read.view.values().flatten());
    let rows: BTreeMap<_, _> = rows.map(|row| (row.value, *row)).collect();
    let indexed = |&(key, write): &(Key, Operation)| {
        let is_restore = history
            .restores
            .iter()
            .any(|it| it.during.start == write.invoked_at);
        let (Action::Write(value), false) = (write.action, is_restore) else {
            return None;
        };
        Some(IndexedWrite {
            key,
            row: *rows.get(&value)?,
            sent: write.invoked_at,
            acknowledged: write.completed_at?,
        })
    };
    history.writes.iter().filter_map(indexed).collect()
}
