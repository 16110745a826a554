//! Simulates cluster bootstrap while RPCs are delayed or lost and processes crash.
//!
//! After the faults end, exactly one cluster must exist, and each of its initial members must have started as
//! one. Otherwise the cluster would have a voter that never votes.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use lictor_node::{Formed, Forming, JoinPace, Strangers, VowStore};
use lictor_peer::{CallError, Lost, NotSent};
use lictor_proto::LEVEL_MAX;
use lictor_proto::v1::{ServerRow, Vow};
use lictor_raft::SplitMix;
use parking_lot::Mutex;
use tokio::time::{sleep, sleep_until, timeout};

use crate::check::{Breach, Checked, ensure};
use crate::server::member;

/// Duration of the fault phase. The servers then have `RECOVERY_TIMEOUT` to bootstrap.
const FAULTS: Duration = Duration::from_secs(8);
const HEALING: Duration = Duration::from_secs(20);

/// The bootstrap record, which survives a process crash.
#[derive(Clone, Default)]
struct Disk(Arc<Mutex<Option<Vow>>>);

impl VowStore for Disk {
    fn load(&self) -> io::Result<Option<Vow>> {
        Ok(self.0.lock().clone())
    }

    fn save(&self, vow: Option<&Vow>) -> io::Result<()> {
        *self.0.lock() = vow.cloned();
        Ok(())
    }
}

struct Machine {
    server: ServerRow,
    address: String,
    disk: Disk,
    process: Mutex<Option<Arc<Forming>>>,
}

struct Site {
    machines: Vec<Machine>,
    expect: u32,
    random: Mutex<SplitMix>,
    heals_at: tokio::time::Instant,
}

/// Runs the bootstrap simulation for a seed. Requires tokio's clock to be paused.
pub(crate) async fn found(seed: u64) -> Checked {
    let mut random = SplitMix(seed);
    let expect = if random.below(4) == 0 { 5 } else { 3 };
    // Stay below twice the expected number of servers, which could legitimately form two clusters.
    let count = u64::from(expect) + random.below(3);
    let machine = |id| {
        let server = ServerRow {
            address: format!("10.0.0.{id}"),
            ..member(id, LEVEL_MAX)
        };
        Machine {
            address: format!("{}:{}", server.address, server.port),
            server,
            disk: Disk::default(),
            process: Mutex::default(),
        }
    };
    let site = Site {
        machines: (1..=count).map(machine).collect(),
        expect,
        random: Mutex::new(random),
        heals_at: tokio::time::Instant::now() + FAULTS,
    };
    tokio::select! {
        biased;
        _ = join_all(site.machines.iter().map(|machine| site.run(machine))) => {}
        () = sleep(FAULTS + HEALING) => {}
        () = site.until_founded() => {}
    }
    site.is_founded()
}

impl Site {
    fn up_to(&self, millis: u64) -> Duration {
        Duration::from_millis(self.random.lock().below(millis))
    }

    fn goes_wrong(&self, one_in: u64) -> bool {
        tokio::time::Instant::now() < self.heals_at && self.random.lock().below(one_in) == 0
    }

    /// Runs one server, restarting it after each crash, until it is a member.
    async fn run(&self, machine: &Machine) {
        let others = self
            .machines
            .iter()
            .filter(|other| other.address != machine.address);
        let contacts: Vec<String> = others.map(|other| other.address.clone()).collect();
        loop {
            sleep(self.up_to(1000)).await;
            let Ok(forming) = Forming::new(machine.server.clone(), self.expect, machine.disk.clone()) else {
                return;
            };
            let forming = Arc::new(forming);
            *machine.process.lock() = Some(Arc::clone(&forming));
            let lives = if self.goes_wrong(3) {
                self.up_to(3000)
            } else {
                FAULTS + HEALING
            };
            if timeout(lives, forming.form(self, &contacts, JoinPace::default()))
                .await
                .is_ok()
            {
                return;
            }
            *machine.process.lock() = None;
        }
    }

    /// Simulates the delay or loss of one RPC request or response.
    async fn travel(&self, deadline: Instant) -> Result<(), CallError> {
        if self.goes_wrong(30) {
            sleep_until(deadline.into()).await;
            return Err(Lost::Deadline.into());
        }
        sleep(self.up_to(if self.goes_wrong(10) { 900 } else { 5 })).await;
        Ok(())
    }

    async fn until_founded(&self) {
        while self.is_founded().is_err() {
            sleep(Duration::from_millis(500)).await;
        }
    }

    fn is_founded(&self) -> Checked {
        let mut begun = Vec::new();
        for machine in &self.machines {
            let formed = machine
                .process
                .lock()
                .as_ref()
                .and_then(|forming| forming.formed());
            if let Some(Formed::Founder { cluster_id, servers }) = formed {
                let founders: Vec<u64> = servers.iter().map(|server| server.raft_id).collect();
                begun.push((machine.server.raft_id, (cluster_id, founders)));
            }
        }
        let (_, first) = begun
            .first()
            .ok_or_else(|| Breach("no cluster was bootstrapped".to_owned()))?;
        ensure(begun.iter().all(|(_, cluster)| cluster == first), || {
            "two different clusters were bootstrapped".to_owned()
        })?;
        let ids: Vec<u64> = begun.iter().map(|(id, _)| *id).collect();
        ensure(ids == first.1, || {
            format!(
                "the initial members are {:?}, but only {ids:?} started as initial members",
                first.1
            )
        })
    }
}

impl Strangers for Site {
    fn call<'a>(
        &'a self,
        address: &'a str,
        kind: u16,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        Box::pin(async move {
            self.travel(deadline).await?;
            let machine = self.machines.iter().find(|machine| machine.address == address);
            let process = machine.and_then(|machine| machine.process.lock().clone());
            let answer = process
                .ok_or(NotSent::Unreachable(String::new()))?
                .answer(kind, body);
            self.travel(deadline).await?;
            Ok(answer)
        })
    }
}

#[cfg(test)]
mod tests {
    #[tokio::test(start_paused = true)]
    async fn all_founders_begin_in_one_cluster() {
        for seed in 1..=300 {
            assert_eq!(super::found(seed).await, Ok(()), "seed {seed}");
        }
    }
}
