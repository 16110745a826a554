//! Finite disks. In some runs every machine has a small disk, a client keeps rewriting a few large values, and
//! another program fills disks at random.
//!
//! Availability cannot be judged while arbitrary faults are active. So once the cluster has recovered from them,
//! a second period follows whose faults must not cause an outage: nearly full disks, restarts and leadership
//! transfers.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use lictor_node::{Consistency, DiskStatus, Node};
use lictor_proto::v1::{KvDeleteTree, KvSet, KvUnlock, SessionDestroy};
use lictor_proto::{Command, SessionId};
use lictor_raft::SplitMix;
use parking_lot::Mutex;

use super::faults::FaultKind;
use super::{Event, SECOND, World};
use crate::invariants::{CheckResult, DiskChecker, Probe};
use crate::server::{Micros, SimServer};

const TICK: Micros = 20_000;
const CAPACITY_MIN_BYTES: u64 = 256 << 10;
const PREFIX: &str = "bulk/";
/// Number of keys that are rewritten. Together they take a few percent of a disk.
const KEYS: u64 = 3;
/// Maximum time for which new keys are written in order to fill the disks.
const GROWTH_TIMEOUT: Micros = 10 * SECOND;
/// A session that no client creates. Requests for it take the usual path, but do not affect other checkers.
const NO_SESSION: SessionId = SessionId([0xd1; 16]);
/// The requests that must succeed on nearly full disks. The delete is last, because it may end the condition.
const ESSENTIAL: [Probe; 5] = [
    Probe::Read,
    Probe::Renew,
    Probe::Release,
    Probe::DestroySession,
    Probe::Delete,
];

/// The state of the disks in one run.
#[derive(Debug, Default)]
pub(super) struct Disks {
    /// Size of each disk, or 0 if disks are unlimited in this run.
    pub(super) capacity: u64,
    /// Whether the servers have a low threshold for large values in this run.
    pub(super) has_values: bool,
    stage: Stage,
    checker: DiskChecker,
    /// The probes that have succeeded since the last tick, each with the time at which it was sent.
    succeeded: Arc<Mutex<Vec<(Probe, Micros)>>>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    /// All kinds of faults are active.
    #[default]
    Faults,
    /// The cluster is recovering from them.
    Recovery,
    /// The state is small and the disks are otherwise empty, so writes must succeed.
    Empty,
    /// A client writes new keys until they are rejected, or until this time.
    Growing(Micros),
    /// Servers restart and leadership moves on nearly full disks, until this time.
    Disturbed(Micros),
    /// Essential requests must succeed.
    NearlyFull,
    /// The data and the other program's files are deleted, so writes must succeed again.
    Freed,
    Done,
}

/// Gives every machine a small disk. Without it, the other faults of this module have no effect.
pub(super) const SMALL_DISKS: FaultKind = FaultKind::new("small disks", |world, random| {
    world.disks.capacity = CAPACITY_MIN_BYTES + random.below(CAPACITY_MIN_BYTES);
    world.later(TICK, random, World::tick_disks);
    Ok(())
});

/// Makes another program fill one disk.
pub(super) const FILL_DISK: FaultKind = FaultKind::new("fill disk", |world, random| {
    world.fill_disk(world.pick(random), random);
    Ok(())
});

/// Makes another program fill most of the disks.
pub(super) const FILL_MOST_DISKS: FaultKind = FaultKind::new("fill most disks", |world, random| {
    world.fill_disks(random);
    Ok(())
});

/// Deletes the other program's files from all disks.
pub(super) const CLEAR_DISKS: FaultKind = FaultKind::new("clear disks", |world, _| {
    if world.disks.capacity > 0 {
        world.clear_disks();
    }
    Ok(())
});

impl World {
    /// Returns whether the second period of faults is in progress.
    pub(super) fn is_testing_disks(&self) -> bool {
        !matches!(self.disks.stage, Stage::Faults | Stage::Recovery | Stage::Done)
    }

    /// Starts the second period of faults if it is due, and returns whether it did. The cluster must have
    /// recovered from the first.
    pub(super) fn start_testing_disks(&mut self) -> bool {
        let is_small = |server: &SimServer| server.checkpoint_bytes() < self.disks.capacity / 8;
        if self.disks.stage != Stage::Recovery || !self.servers.values().all(is_small) {
            return false;
        }
        self.expect(
            Stage::Empty,
            &[Probe::Put],
            "although the state is small and the disks hold nothing else",
        );
        true
    }

    /// Runs the checkpoint threads, the workload and the checks.
    fn tick_disks(&mut self, random: &mut SplitMix) -> CheckResult {
        self.later(TICK, random, Self::tick_disks);
        self.run_checkpoint_threads()?;
        for (probe, sent_at) in std::mem::take(&mut *self.disks.succeeded.lock()) {
            self.disks.checker.on_success(probe, sent_at);
        }
        if let Some(probe) = self.disks.checker.next(self.now)? {
            return self.send_probe(probe, random);
        }
        self.advance_disk_stage(random)
    }

    fn advance_disk_stage(&mut self, random: &mut SplitMix) -> CheckResult {
        let is_short = |server: &SimServer| {
            server
                .disk_status()
                .is_some_and(|status| status != DiskStatus::Ok)
        };
        match self.disks.stage {
            Stage::Faults if self.healed => {
                self.clear_disks();
                self.disks.stage = Stage::Recovery;
            }
            Stage::Faults if self.now >= self.quiet_until => {
                return self.write_bulk(random.below(KEYS), random);
            }
            Stage::Empty if random.below(3) == 0 => {
                self.trace(|| "filling the disks with new keys".to_owned());
                self.disks.stage = Stage::Growing(self.now + GROWTH_TIMEOUT);
            }
            Stage::Growing(until) if self.now < until && !self.servers.values().any(is_short) => {
                return self.write_bulk(self.now, random);
            }
            Stage::Empty | Stage::Growing(_) => {
                if self.disks.stage == Stage::Empty {
                    self.fill_disks(random);
                }
                self.disks.stage = Stage::Disturbed(self.now + random.below(2 * SECOND));
            }
            Stage::Disturbed(until) if self.now < until => return self.disturb(random),
            Stage::Disturbed(_) => self.expect(Stage::NearlyFull, &ESSENTIAL, "on nearly full disks"),
            Stage::NearlyFull => {
                self.clear_disks();
                self.expect(
                    Stage::Freed,
                    &[Probe::Put],
                    "after data was deleted and space was freed",
                );
            }
            Stage::Freed => {
                self.disks.stage = Stage::Done;
                self.stats.disk_recoveries += 1;
                // The cluster must recover from this period too.
                self.heals_at = self.now;
            }
            Stage::Faults | Stage::Recovery | Stage::Done => {}
        }
        Ok(())
    }

    fn expect(&mut self, stage: Stage, probes: &[Probe], condition: &'static str) {
        self.trace(|| format!("expecting {probes:?} to succeed {condition}"));
        self.disks.stage = stage;
        self.disks.checker.expect(probes, condition, self.now);
    }

    /// Fills most of the disks.
    fn fill_disks(&mut self, random: &mut SplitMix) {
        for id in self.server_ids() {
            if random.below(6) > 0 {
                self.fill_disk(id, random);
            }
        }
    }

    fn fill_disk(&mut self, id: u64, random: &mut SplitMix) {
        if self.disks.capacity == 0 {
            return;
        }
        let left = random.below(2) * random.below(self.disks.capacity / 8);
        self.trace(|| format!("filling the disk of server {id}, leaving {left} bytes"));
        self.stats.disks_filled += 1;
        if let Some(server) = self.servers.get(&id) {
            server.volume.fill(left);
        }
    }

    fn clear_disks(&mut self) {
        self.trace(|| "deleting the other program's files".to_owned());
        for server in self.servers.values() {
            server.volume.clear();
        }
    }

    /// Occasionally restarts a server or transfers leadership.
    fn disturb(&mut self, random: &mut SplitMix) -> CheckResult {
        let id = self.pick(random);
        match random.below(30) {
            0 => {
                self.trace(|| format!("restarting server {id}"));
                self.kill(id, false, random)?;
                let after = random.below(SECOND);
                self.schedule(after, Event::Start(id));
                Ok(())
            }
            1 => self.spawn_on(id, |node| {
                Box::pin(async move { node.members().transfer_leadership(None) })
            }),
            _ => Ok(()),
        }
    }

    /// Writes a large value. Half of the values are the same, so that many entries change nothing.
    fn write_bulk(&mut self, key: u64, random: &mut SplitMix) -> CheckResult {
        let len = 2048 + random.below(2) * random.below(1024);
        let (id, command) = (self.pick(random), set(key, usize::try_from(len).unwrap_or(0)));
        self.spawn_on(id, |node| {
            Box::pin(async move {
                // The write may be rejected or lost.
                let _ = node.propose(command).await;
            })
        })
    }

    fn send_probe(&mut self, probe: Probe, random: &mut SplitMix) -> CheckResult {
        if random.below(3) > 0 {
            return Ok(());
        }
        let (id, sent_at, succeeded) = (self.pick(random), self.now, Arc::clone(&self.disks.succeeded));
        self.spawn_on(id, move |node| {
            Box::pin(async move {
                if succeeds(&node, probe).await {
                    succeeded.lock().push((probe, sent_at));
                }
            })
        })
    }

    fn spawn_on(&mut self, id: u64, task: impl FnOnce(Node) -> BoxFuture<'static, ()>) -> CheckResult {
        self.with_server(id, |server, context| server.spawn_task(task, context))
    }
}

fn set(key: u64, len: usize) -> Command {
    Command::KvSet(KvSet {
        key: format!("{PREFIX}{key}").into(),
        value: vec![b'x'; len].into(),
        ..KvSet::default()
    })
}

/// Sends a request, and returns whether the cluster executed it.
async fn succeeds(node: &Node, probe: Probe) -> bool {
    let command = match probe {
        Probe::Read => return node.read(Consistency::Consistent).await.is_ok(),
        Probe::Renew => return node.sessions().renew_session(NO_SESSION, None).await.is_ok(),
        Probe::Release => Command::KvUnlock(KvUnlock {
            key: format!("{PREFIX}0").into(),
            session: NO_SESSION.to_string(),
            ..KvUnlock::default()
        }),
        Probe::DestroySession => Command::SessionDestroy(SessionDestroy {
            id: Bytes::copy_from_slice(&NO_SESSION.0),
            ..SessionDestroy::default()
        }),
        Probe::Delete => Command::KvDeleteTree(KvDeleteTree {
            prefix: PREFIX.into(),
            no_history: false,
        }),
        Probe::Put => set(0, 2048),
    };
    node.propose(command).await.is_ok()
}
