//! Measures how a fault of one server affects the clients that write through the other servers and through client agents.

use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};

use crate::bench::Bench;
use crate::client_scripts::{Rng, VALUE_BYTES};
use crate::cluster::{Cluster, Fault};
use crate::http_client::{BlockingConnection, Protocol};
use crate::metrics::{Metric, Sample, count_to_f64};
use crate::scenario_runner::{CLIENTS, SETTLE_TIME};
use crate::server_process::{Binary, Server};
use crate::workloads::write_request;

/// Number of times that the leader is killed, and also the number of times that it is paused.
const FAULTS: usize = 20;
/// Minimum duration of a leader's fault. The fault also lasts until another server has acknowledged a write.
const FAULT_TIME_MIN: Duration = Duration::from_secs(2);
/// Time for which the clients write before a fault and after it.
const MARGIN: Duration = Duration::from_millis(500);
const DISK_STALL: Duration = Duration::from_secs(25);
/// Pause after a failed write, so that a refused connection does not count thousands of times.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The effect of a fault on the writing clients.
#[derive(Debug, Clone, Copy, Default)]
struct Impact {
    failed: usize,
    longest: Duration,
}

impl Impact {
    fn add(&mut self, other: Self) {
        (self.failed, self.longest) = (self.failed + other.failed, self.longest.max(other.longest));
    }
}

impl Bench {
    /// Measures the scenario `id` on a new cluster with three client agents. etcd has no agents.
    pub(crate) fn measure_single_faults(&self, id: &str, binary: &Binary) -> Result<Sample> {
        let mut cluster = Cluster::start(binary, &self.dir)?;
        let protocol = cluster.servers()[0].protocol();
        let agents = cluster.servers().iter().filter(|_| protocol == Protocol::Http);
        let agents: Vec<_> = agents
            .map(|server| server.start_client_agent(&self.dir))
            .collect::<Result<_>>()?;
        let addresses = |cluster: &Cluster, faulty: usize| -> Vec<_> {
            let healthy = cluster
                .servers()
                .iter()
                .enumerate()
                .filter(|(at, _)| *at != faulty);
            healthy
                .map(|(_, server)| server)
                .chain(&agents)
                .map(Server::http)
                .collect()
        };
        std::thread::sleep(SETTLE_TIME);
        let mut impact = Impact::default();
        if id == "faults-disk" {
            // Stall the disk of a follower first (offset 1), and then that of the leader (offset 0).
            for offset in [1, 0] {
                let faulty = (cluster.leader()? + offset) % cluster.servers().len();
                let stall = || stall_disk(&cluster.servers()[faulty]);
                impact.add(write_during(&addresses(&cluster, faulty), protocol, stall)?);
                cluster.await_recovery()?;
            }
        } else {
            for fault in [Fault::Kill, Fault::Pause].repeat(FAULTS) {
                let writers = addresses(&cluster, cluster.leader()?);
                let interrupt = || cluster.interrupt_leader(fault, FAULT_TIME_MIN).map(drop);
                impact.add(write_during(&writers, protocol, interrupt)?);
                cluster.await_recovery()?;
            }
        }
        let mut sample = Sample::of(Metric::Worst, impact.longest.as_secs_f64());
        sample.set(Metric::Failed, count_to_f64(impact.failed));
        Ok(sample)
    }
}

/// Runs `fault` while [`CLIENTS`] writers are spread over `addresses`.
fn write_during(
    addresses: &[SocketAddr],
    protocol: Protocol,
    fault: impl FnOnce() -> Result<()>,
) -> Result<Impact> {
    let stop = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        let writers = addresses.iter().cycle().take(CLIENTS).enumerate();
        let writers: Vec<_> = writers
            .map(|(number, address)| scope.spawn(move || write_until(stop, *address, protocol, number)))
            .collect();
        std::thread::sleep(MARGIN);
        let result = fault();
        std::thread::sleep(MARGIN);
        stop.store(true, Ordering::Relaxed);
        let mut impact = Impact::default();
        for writer in writers {
            impact.add(writer.join().map_err(|_| anyhow!("writer thread panicked"))?);
        }
        result.map(|()| impact)
    })
}

fn write_until(stop: &AtomicBool, address: SocketAddr, protocol: Protocol, number: usize) -> Impact {
    let (key, mut rng, mut value) = (format!("bench-faults/{number}"), Rng::unique(), [0; VALUE_BYTES]);
    let (mut impact, mut connection) = (Impact::default(), None);
    while !stop.load(Ordering::Relaxed) {
        rng.fill(&mut value);
        let (request, started) = (write_request(protocol, &key, &value), Instant::now());
        let open = || {
            BlockingConnection::open(address)
                .ok()
                .map(|new| new.with_protocol(protocol))
        };
        connection = connection.or_else(open).and_then(|mut open: BlockingConnection| {
            let is_written = open
                .round_trip(&request)
                .is_ok_and(|response| response.status == 200);
            is_written.then_some(open)
        });
        impact.add(Impact {
            failed: connection.is_none().into(),
            longest: started.elapsed(),
        });
        if connection.is_none() {
            std::thread::sleep(RETRY_DELAY);
        }
    }
    impact
}

/// Blocks the server's fsyncs for [`DISK_STALL`]. A preloaded library could not, because Go bypasses the C library.
fn stall_disk(server: &Server) -> Result<()> {
    let calls = "fsync,fdatasync";
    let mut tracer = Command::new("strace")
        .args([
            "-qq",
            "-f",
            "-o",
            "/dev/null",
            "-e",
            &format!("trace={calls}"),
            "-e",
        ])
        .arg(format!(
            "inject={calls}:delay_enter={}",
            2 * DISK_STALL.as_micros()
        ))
        .args(["-p", &server.pid().to_string()])
        .stdin(Stdio::null())
        .spawn()
        .context("failed to run strace, which stalls the disk")?;
    std::thread::sleep(DISK_STALL);
    let has_exited = tracer.try_wait()?.is_some();
    // The kernel resumes the blocked calls when their tracer exits.
    tracer.kill()?;
    tracer.wait()?;
    ensure!(
        !has_exited,
        "strace failed to attach to the server; run the benchmark as root"
    );
    Ok(())
}
