//! Load generator: runs client scripts against servers and collects the metrics.
//!
//! ```text
//! thread 1..T: single-threaded runtime with a share of the connections; records latencies in a vector
//! main thread: waits for all connections and the warm-up, reads the servers' counters before and after
//! ```

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Barrier};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use tokio::sync::watch;
use tokio::task::{JoinSet, LocalSet};

use crate::client_scripts::{OperationStatus, Script};
use crate::http_client::Connection;
use crate::metrics::{Metric, Sample};
use crate::server_process::{ResourceUsage, Server};

/// Time for which the clients send requests before the measurement starts.
const WARM_UP: Duration = Duration::from_millis(500);
/// Interval at which the main thread checks whether all clients have sent their last request.
const COMPLETION_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Settings of the load generator.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LoadOptions {
    /// Number of load generator threads. A single thread leaves the most CPU to the server.
    pub(crate) threads: usize,
    /// Length of the measurement window. If `None`, the measurement lasts until every client has sent all of
    /// its requests.
    pub(crate) window: Option<Duration>,
}

type Scripts = Vec<Box<dyn Script>>;

/// The addresses that clients connect to (round-robin), and the servers whose resource usage is measured.
pub(crate) struct Endpoints<'a> {
    pub(crate) addrs: Vec<SocketAddr>,
    pub(crate) servers: Vec<&'a Server>,
}

impl<'a> From<&'a Server> for Endpoints<'a> {
    fn from(server: &'a Server) -> Self {
        Self {
            addrs: vec![server.http()],
            servers: vec![server],
        }
    }
}

impl Endpoints<'_> {
    /// Returns the combined resource usage of all servers.
    pub(crate) fn usage(&self) -> Result<ResourceUsage> {
        let usages = self.servers.iter().map(|server| server.usage());
        let sum = usages.reduce(|sum, one| Ok(sum?.combine(one?)));
        sum.unwrap_or_else(|| Ok(ResourceUsage::default()))
    }
}

struct SharedState {
    addrs: Vec<SocketAddr>,
    /// A barrier that the main thread and the load threads pass once all client connections are open.
    ready: Barrier,
    stop: watch::Sender<bool>,
    running: AtomicUsize,
}

/// The completion time and latency of one operation.
type OperationRecord = (Instant, Duration);

/// Runs each script as one client and measures all clients together. `units` is the weight of one operation
/// in the per-operation metrics: a transaction of 64 writes counts as 64.
pub(crate) fn run_load<'a>(
    endpoints: impl Into<Endpoints<'a>>,
    scripts: Scripts,
    options: LoadOptions,
    units: f64,
) -> Result<Sample> {
    let endpoints = endpoints.into();
    let threads = options.threads.clamp(1, scripts.len());
    let shared = Arc::new(SharedState {
        addrs: endpoints.addrs.clone(),
        ready: Barrier::new(threads + 1),
        stop: watch::Sender::new(false),
        running: AtomicUsize::new(threads),
    });
    let mut shares: Vec<Scripts> = (0..threads).map(|_| Vec::new()).collect();
    for (n, script) in scripts.into_iter().enumerate() {
        shares[n % threads].push(script);
    }
    let (results, window) = std::thread::scope(|scope| {
        let handles: Vec<_> = shares
            .into_iter()
            .map(|share| scope.spawn(|| run_thread(share, &shared)))
            .collect();
        shared.ready.wait();
        let window = measure_window(&endpoints, options, &shared);
        shared.stop.send_replace(true);
        (
            handles
                .into_iter()
                .map(std::thread::ScopedJoinHandle::join)
                .collect::<Vec<_>>(),
            window,
        )
    });
    let mut records = Vec::new();
    for result in results {
        records.extend(result.map_err(|_| anyhow!("load generator thread panicked"))??);
    }
    let window = window?;
    records.retain(|(ended, _)| (window.start..=window.end).contains(ended));
    sample(
        records.iter().map(|&(_, latency)| latency).collect(),
        &window,
        units,
    )
}

/// The measurement window, with the servers' resource usage at its start and end.
pub(crate) struct MeasurementWindow {
    pub(crate) start: Instant,
    pub(crate) end: Instant,
    pub(crate) before: ResourceUsage,
    pub(crate) after: ResourceUsage,
}

fn measure_window(
    endpoints: &Endpoints<'_>,
    options: LoadOptions,
    shared: &SharedState,
) -> Result<MeasurementWindow> {
    if options.window.is_some() {
        std::thread::sleep(WARM_UP);
    }
    let (before, start) = (endpoints.usage()?, Instant::now());
    match options.window {
        Some(window) => std::thread::sleep(window),
        None => {
            while shared.running.load(Ordering::Relaxed) > 0 {
                std::thread::sleep(COMPLETION_POLL_INTERVAL);
            }
        }
    }
    Ok(MeasurementWindow {
        start,
        end: Instant::now(),
        before,
        after: endpoints.usage()?,
    })
}

/// Computes the metrics of a window from the latencies of its operations.
pub(crate) fn sample(mut latencies: Vec<Duration>, window: &MeasurementWindow, units: f64) -> Result<Sample> {
    latencies.sort_unstable();
    let percentile = |percent: usize| latencies.get(latencies.len() * percent / 100).copied();
    let p50 = percentile(50).context("no operation completed within the measurement window")?;
    let p99 = percentile(99).context("no operation completed within the measurement window")?;
    let count = crate::metrics::count_to_f64(latencies.len());
    let seconds = (window.end - window.start).as_secs_f64();
    let mut sample = Sample::default();
    sample.set(Metric::Rate, count / seconds);
    sample.set(Metric::P50, p50.as_secs_f64());
    sample.set(Metric::P99, p99.as_secs_f64());
    sample.set(
        Metric::Cpu,
        (window.after.cpu_seconds - window.before.cpu_seconds) / (count * units),
    );
    let load_cpu_seconds = window.after.load_cpu_seconds - window.before.load_cpu_seconds;
    sample.set(Metric::LoadCpu, load_cpu_seconds / (count * units));
    if let (Some(before), Some(after)) = (window.before.written_bytes, window.after.written_bytes) {
        sample.set(Metric::Written, (after - before) / (count * units));
    }
    if let (Some(before), Some(after)) = (window.before.device, window.after.device) {
        sample.set(
            Metric::Device,
            (after.written_bytes - before.written_bytes) / (count * units),
        );
        sample.set(Metric::Flushes, (after.flushes - before.flushes) / seconds);
    }
    Ok(sample)
}

fn run_thread(share: Scripts, shared: &Arc<SharedState>) -> Result<Vec<OperationRecord>> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let result = LocalSet::new().block_on(&runtime, run_share(share, shared));
    shared.running.fetch_sub(1, Ordering::Relaxed);
    result
}

async fn run_share(share: Scripts, shared: &Arc<SharedState>) -> Result<Vec<OperationRecord>> {
    let mut connections = Vec::with_capacity(share.len());
    let mut failed = None;
    for (script, &addr) in share.iter().zip(shared.addrs.iter().cycle()) {
        match Connection::open(addr).await {
            Ok(connection) => connections.push(connection.with_protocol(script.protocol())),
            Err(error) => failed = Some(error),
        }
    }
    // Wait at the start barrier even after a connection error, because the other threads would otherwise
    // block on it forever.
    shared.ready.wait();
    if let Some(error) = failed {
        return Err(error).context("failed to connect to the server");
    }
    let records = Rc::new(RefCell::new(Vec::new()));
    let mut clients = JoinSet::new();
    for (script, connection) in share.into_iter().zip(connections) {
        clients.spawn_local(run_client(script, connection, Rc::clone(&records)));
    }
    let mut stop = shared.stop.subscribe();
    loop {
        tokio::select! {
            ended = clients.join_next() => match ended {
                Some(result) => result??,
                None => break,
            },
            // Drop in-flight requests with their connections, because a blocking query could delay the
            // shutdown for a long time.
            _ = stop.wait_for(|&stop| stop) => break,
        }
    }
    clients.shutdown().await;
    Ok(records.take())
}

/// Sends the requests of one client script and records the latency of each operation. Cancel safe: a
/// cancelled operation is not recorded.
async fn run_client(
    mut script: Box<dyn Script>,
    mut connection: Connection,
    records: Rc<RefCell<Vec<OperationRecord>>>,
) -> Result<()> {
    loop {
        let started = Instant::now();
        loop {
            let Some(request) = script.next() else {
                return Ok(());
            };
            let response = connection.round_trip(request).await?;
            if script.check_response(&response)? == OperationStatus::Done {
                break;
            }
        }
        let ended = Instant::now();
        records.borrow_mut().push((ended, ended - started));
    }
}
