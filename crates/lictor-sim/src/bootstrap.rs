//! Simulates cluster bootstrap while RPCs are delayed or lost and processes crash.
//!
//! Only some servers may have `bootstrap_expect`, and the join addresses may point in one direction only.
//!
//! After the faults end, exactly one cluster must exist, and every server in its initial membership must have
//! started as a member of it. Otherwise the cluster would have a voter that never votes.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use lictor_node::{BootstrapOutcome, BootstrapStore, Bootstrapper, DiscoveryTransport, JoinRetry};
use lictor_peer::{NotSentReason, ResponseLost, RpcError};
use lictor_proto::CLUSTER_VERSION_MAX;
use lictor_proto::v1::{BootstrapRecord, ServerRow};
use lictor_raft::SplitMix;
use parking_lot::Mutex;
use tokio::time::{sleep, sleep_until, timeout};

use crate::invariants::{CheckResult, InvariantViolation, ensure};
use crate::random::stream;
use crate::server::member;

/// Duration of the fault phase. The servers then have `RECOVERY_TIMEOUT` to bootstrap.
const FAULT_DURATION: Duration = Duration::from_secs(8);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);

/// A server's simulated disk, which survives a process crash. It holds only the bootstrap record: the
/// server's persisted decision about which cluster it belongs to.
#[derive(Clone, Default)]
struct Disk(Arc<Mutex<Option<BootstrapRecord>>>);

impl BootstrapStore for Disk {
    fn load(&self) -> io::Result<Option<BootstrapRecord>> {
        Ok(self.0.lock().clone())
    }

    fn save(&self, record: Option<&BootstrapRecord>) -> io::Result<()> {
        *self.0.lock() = record.cloned();
        Ok(())
    }
}

struct Machine {
    server: ServerRow,
    address: String,
    expect: u32,
    contacts: Vec<String>,
    disk: Disk,
    process: Mutex<Option<Arc<Bootstrapper>>>,
}

struct BootstrapSim {
    machines: Vec<Machine>,
    seed: u64,
    /// The random streams by name. Each kind of fault has its own.
    streams: Mutex<BTreeMap<&'static str, SplitMix>>,
    heals_at: tokio::time::Instant,
}

/// Runs the bootstrap simulation for a seed. Requires tokio's clock to be paused.
pub(crate) async fn simulate_bootstrap(seed: u64) -> CheckResult {
    let mut random = SplitMix(seed);
    let expect = if random.below(4) == 0 { 5 } else { 3 };
    // Start fewer than twice `bootstrap_expect` servers, because that many could legitimately form two
    // clusters.
    let count = u64::from(expect) + random.below(3);
    let (hub, configured) = (1 + random.below(count), 1 + random.below(count));
    let (topology, settings) = (random.below(3), random.below(4));
    let machine = |id| {
        let names = |other: &u64| {
            *other != id && [true, id == hub, *other == hub][usize::try_from(topology).unwrap_or(0)]
        };
        let expect = match settings {
            0 => u32::from(id == configured),
            1 if id != configured && random.below(3) > 0 => 0,
            _ => expect,
        };
        let server = ServerRow {
            address: format!("10.0.0.{id}"),
            ..member(id, CLUSTER_VERSION_MAX)
        };
        Machine {
            address: format!("{}:{}", server.address, server.port),
            expect,
            contacts: (1..=count)
                .filter(names)
                .map(|id| format!("10.0.0.{id}:{}", server.port))
                .collect(),
            server,
            disk: Disk::default(),
            process: Mutex::default(),
        }
    };
    let sim = BootstrapSim {
        machines: (1..=count).map(machine).collect(),
        seed,
        streams: Mutex::default(),
        heals_at: tokio::time::Instant::now() + FAULT_DURATION,
    };
    tokio::select! {
        biased;
        _ = join_all(sim.machines.iter().map(|machine| sim.run(machine))) => {}
        () = sleep(FAULT_DURATION + RECOVERY_TIMEOUT) => {}
        () = sim.wait_for_bootstrap() => {}
    }
    sim.check_bootstrapped()
}

impl BootstrapSim {
    fn draw(&self, name: &'static str, bound: u64) -> u64 {
        let mut streams = self.streams.lock();
        streams
            .entry(name)
            .or_insert_with(|| stream(self.seed, name))
            .below(bound)
    }

    fn random_delay(&self, name: &'static str, millis: u64) -> Duration {
        Duration::from_millis(self.draw(name, millis))
    }

    fn inject_fault(&self, name: &'static str, one_in: u64) -> bool {
        tokio::time::Instant::now() < self.heals_at && self.draw(name, one_in) == 0
    }

    /// Runs one server, restarting it after each crash, until it has bootstrapped or joined a cluster.
    async fn run(&self, machine: &Machine) {
        loop {
            sleep(self.random_delay("bootstrap start", 1000)).await;
            let Ok(bootstrap) =
                Bootstrapper::new(machine.server.clone(), machine.expect, machine.disk.clone())
            else {
                return;
            };
            let bootstrap = Arc::new(bootstrap);
            *machine.process.lock() = Some(Arc::clone(&bootstrap));
            let lifetime = if self.inject_fault("bootstrap crash", 3) {
                self.random_delay("bootstrap crash", 3000)
            } else {
                FAULT_DURATION + RECOVERY_TIMEOUT
            };
            if timeout(
                lifetime,
                bootstrap.run(self, &machine.contacts, JoinRetry::default()),
            )
            .await
            .is_ok()
            {
                return;
            }
            *machine.process.lock() = None;
        }
    }

    /// Simulates the delay or loss of one RPC request or response.
    async fn transmit(&self, deadline: Instant) -> Result<(), RpcError> {
        if self.inject_fault("bootstrap loss", 30) {
            sleep_until(deadline.into()).await;
            return Err(ResponseLost::Timeout.into());
        }
        let delay = if self.inject_fault("bootstrap delay", 10) {
            self.random_delay("bootstrap delay", 900)
        } else {
            self.random_delay("bootstrap latency", 5)
        };
        sleep(delay).await;
        Ok(())
    }

    async fn wait_for_bootstrap(&self) {
        while self.check_bootstrapped().is_err() {
            sleep(Duration::from_millis(500)).await;
        }
    }

    fn check_bootstrapped(&self) -> CheckResult {
        let mut started = Vec::new();
        for machine in &self.machines {
            let formed = machine
                .process
                .lock()
                .as_ref()
                .and_then(|bootstrap| bootstrap.outcome());
            if let Some(BootstrapOutcome::InitialMember { cluster_id, servers }) = formed {
                let initial_members: Vec<u64> = servers.iter().map(|server| server.raft_id).collect();
                started.push((machine.server.raft_id, (cluster_id, initial_members)));
            }
        }
        let (_, first) = started
            .first()
            .ok_or_else(|| InvariantViolation("no cluster was bootstrapped".to_owned()))?;
        ensure(started.iter().all(|(_, cluster)| cluster == first), || {
            "two different clusters were bootstrapped".to_owned()
        })?;
        let ids: Vec<u64> = started.iter().map(|(id, _)| *id).collect();
        ensure(ids == first.1, || {
            format!(
                "the initial members are {:?}, but only {ids:?} started as initial members",
                first.1
            )
        })
    }
}

impl DiscoveryTransport for BootstrapSim {
    fn call<'a>(
        &'a self,
        address: &'a str,
        kind: u16,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Bytes, RpcError>> {
        Box::pin(async move {
            self.transmit(deadline).await?;
            let machine = self.machines.iter().find(|machine| machine.address == address);
            let process = machine.and_then(|machine| machine.process.lock().clone());
            let response = process
                .ok_or(NotSentReason::Unreachable(String::new()))?
                .handle_rpc(kind, body);
            self.transmit(deadline).await?;
            Ok(response)
        })
    }
}

#[cfg(test)]
mod tests {
    #[tokio::test(start_paused = true)]
    async fn all_initial_members_start_in_one_cluster() {
        for seed in 1..=300 {
            assert_eq!(super::simulate_bootstrap(seed).await, Ok(()), "seed {seed}");
        }
    }
}
