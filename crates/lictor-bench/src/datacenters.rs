//! Measures requests from one datacenter to another, and the effect of a silent remote server or link on them.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use lictor_tests::{ServerOptions, wait_until};

use crate::bench::Bench;
use crate::child_process::is_interrupted;
use crate::client_scripts::{Get, Put, Script as _};
use crate::http_client::{Connection, request};
use crate::list_watchers::{KEYS, RemoteWatchers};
use crate::load_generator::{Endpoints, run_load};
use crate::metrics::{Metric, Sample, count_to_f64};
use crate::phase::Phase;
use crate::scenario_runner::{CLIENTS, SETTLE_TIME, SMALL, Scripts, clients};
use crate::server_process::{Binary, Ports, Server, ServerMode};
use crate::wan_link::{Host, ROUND_TRIP, WanLink};

/// The query string that sends a request from the origin to the destination.
const REMOTE: &str = "?dc=dc2";
/// Maximum time for the datacenters to find each other, and for the origin to notice a fault or its end.
const DEADLINE: Duration = Duration::from_secs(300);
/// Number of changes of the watched list that are measured.
const CHANGES: usize = 10;
const WATCHERS: usize = 100;
/// Interval between the reads that detect when the origin has noticed a cut link. It bounds the error of the measured time.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout of each of the reads that [`PROBE_INTERVAL`] describes.
const PROBE_TIMEOUT: Duration = Duration::from_millis(250);
/// Number of consecutive reads that must get the expected response. A single one can be luck.
const PROBES_IN_A_ROW: usize = 20;
/// Number of requests that are sent to the unreachable datacenter while local latency is measured.
const CUT_REQUESTS: usize = 5_000;
/// Number of times that local latency is measured, both with and without [`CUT_REQUESTS`].
const CUT_TRIALS: usize = 5;

/// Two federated datacenters. The origin, `dc1`, has one server and gets all requests.
struct Datacenters {
    origin: Server,
    remote: Vec<Server>,
}

impl Datacenters {
    /// Starts the servers on the hosts of `link`, or one per datacenter on loopback.
    fn start(binary: &Binary, parent: &Path, link: Option<&WanLink>) -> Result<Self> {
        let origin = (link.map(|link| &link.origin), Ports::free()?);
        let hosts = link.map_or(vec![None], |link| link.remote.iter().map(Some).collect());
        let remote = hosts.into_iter().map(|host| Ok((host, Ports::free()?)));
        let remote: Vec<Placement<'_>> = remote.collect::<Result<_>>()?;
        let launch = |own: Placement<'_>, servers: &[Placement<'_>], hcl: &str| {
            Server::launch_with(binary, ServerMode::Durable, parent, own.1, &[], |options| {
                place(options, own.0, servers);
                options.hcl.push_str(hcl);
            })
        };
        let join = format!(
            "datacenter = \"dc2\"\nretry_join_wan = [\"{}\"]\nretry_interval_wan = \"1s\"\n",
            socket_address(origin.0, origin.1.serf_wan)
        );
        let origin = launch(origin, &[origin], "")?;
        let remote = remote.iter().map(|own| launch(*own, &remote, &join));
        let remote: Vec<Server> = remote.collect::<Result<_>>()?;
        let datacenters = Self {
            origin: origin.ready()?,
            remote: remote.into_iter().map(Server::ready).collect::<Result<_>>()?,
        };
        datacenters.await_federated()?;
        Ok(datacenters)
    }

    /// Waits until the origin lists all remote servers as alive, and can read from their datacenter.
    fn await_federated(&self) -> Result<()> {
        wait_until("the origin to reach the other datacenter", DEADLINE, || {
            if is_interrupted() {
                return Ok(Some(()));
            }
            let mut connection = self.origin.connect()?;
            let members = connection.round_trip(&request("GET", "/v1/agent/members?wan=1", b""))?;
            let alive = memchr::memmem::find_iter(members.body, b"\"Status\":1").count();
            let is_reachable = connection.round_trip(&probe_request())?.status == 200;
            Ok((alive == 1 + self.remote.len() && is_reachable).then_some(()))
        })
    }

    /// Returns endpoints that send requests to the origin, but count the resource usage of both datacenters.
    fn endpoints(&self) -> Endpoints<'_> {
        Endpoints {
            addrs: vec![self.origin.http()],
            servers: self.remote.iter().chain([&self.origin]).collect(),
        }
    }
}

/// The host of a server, or `None` for loopback, and its ports.
pub(crate) type Placement<'a> = (Option<&'a Host>, Ports);

pub(crate) fn socket_address(host: Option<&Host>, port: u16) -> SocketAddr {
    SocketAddr::from((host.map_or([127, 0, 0, 1].into(), |host| host.address), port))
}

/// Makes a server run on `host`, and form a cluster with `servers`, of which it is one.
pub(crate) fn place(options: &mut ServerOptions, host: Option<&Host>, servers: &[Placement<'_>]) {
    let Some((node, host)) = options.node_config.as_mut().zip(host) else {
        return;
    };
    (node.address, node.namespace) = (host.address, Some(host.namespace.clone()));
    node.bootstrap_expect = servers.len();
    let addresses = servers
        .iter()
        .map(|(host, ports)| socket_address(*host, ports.serf_lan));
    node.retry_join = addresses.map(|address| address.to_string()).collect();
}

/// Returns the clients of a scenario that sends remote GET or PUT requests.
fn remote_scripts(id: &str, count: usize) -> Scripts {
    if id.contains("get") {
        clients(count, |n| Get::new(SMALL, REMOTE, n))
    } else {
        clients(count, |_| Put::with_query(SMALL, REMOTE))
    }
}

impl Bench {
    pub(crate) fn run_datacenters_phase(&mut self) {
        let start = |bench: &Self, binary: &Binary| {
            let datacenters = Datacenters::start(binary, &bench.dir, None)?;
            bench.load(&datacenters.remote[0], SMALL)?;
            Ok(datacenters)
        };
        self.alternate(
            &self.selected(Phase::Datacenters),
            start,
            |bench, id, datacenters, _| {
                run_load(
                    datacenters.endpoints(),
                    remote_scripts(id, CLIENTS),
                    bench.load_options,
                    1.0,
                )
            },
        );
    }

    /// Measures the scenario `id` on new datacenters with a [`WanLink`] between them.
    pub(crate) fn measure_over_link(&self, id: &str, binary: &Binary) -> Result<Sample> {
        let has_faults = matches!(id, "wan-link-silent-server" | "wan-link-cut");
        let mut link = WanLink::new(if has_faults { 3 } else { 1 })?;
        let sample = Datacenters::start(binary, &self.dir, Some(&link)).and_then(|datacenters| match id {
            "wan-link-get" | "wan-link-put" => self.round_trips(id, &datacenters),
            "wan-link-prefix" => self.bytes_per_change(&datacenters, &link),
            "wan-link-silent-server" => silence_busiest_server(&datacenters, &link),
            "wan-link-cut" => cut_link(&datacenters, &link),
            "wan-link-local" => self.local_latency_during_cut(&datacenters, &link),
            other => bail!("no measurement defined for scenario {other}"),
        });
        link.verify().and(sample)
    }

    fn round_trips(&self, id: &str, datacenters: &Datacenters) -> Result<Sample> {
        self.load(&datacenters.remote[0], SMALL)?;
        std::thread::sleep(SETTLE_TIME);
        let load = run_load(
            datacenters.endpoints(),
            remote_scripts(id, 1),
            self.load_options,
            1.0,
        )?;
        let median = load.get(Metric::P50).context("no request completed")?;
        let round_trips = median / ROUND_TRIP.as_secs_f64();
        ensure!(round_trips >= 1.0, "the requests did not cross the link");
        let mut sample = Sample::of(Metric::RoundTrips, round_trips.round());
        sample.set(Metric::P50, median);
        Ok(sample)
    }

    fn bytes_per_change(&self, datacenters: &Datacenters, link: &WanLink) -> Result<Sample> {
        self.load(&datacenters.remote[0], KEYS)?;
        let mut watchers = RemoteWatchers::open(&datacenters.origin, &datacenters.remote[0], WATCHERS)?;
        let before = link.bytes(&link.remote[0]);
        for _ in 0..CHANGES {
            watchers.change()?;
        }
        let bytes = link.bytes(&link.remote[0]) - before;
        Ok(Sample::of(
            Metric::LinkBytes,
            count_to_f64(bytes) / count_to_f64(CHANGES),
        ))
    }

    /// Measures how requests to an unreachable datacenter affect local reads. Each trial measures local latency with an
    /// intact link, and again just after cutting the link and sending [`CUT_REQUESTS`].
    fn local_latency_during_cut(&self, datacenters: &Datacenters, link: &WanLink) -> Result<Sample> {
        let origin = &datacenters.origin;
        self.load(origin, SMALL)?;
        let local_p99 = || {
            let reads = clients(CLIENTS, |n| Get::new(SMALL, "", n));
            let sample = run_load(origin, reads, self.load_options, 1.0)?;
            sample.get(Metric::P99).context("no request completed")
        };
        let trial = |_| {
            std::thread::sleep(SETTLE_TIME);
            let control = local_p99()?;
            let streams = (0..CUT_REQUESTS).map(|_| TcpStream::connect(origin.http()));
            let streams: Vec<TcpStream> = streams.collect::<Result<_, _>>()?;
            link.set_cut(&link.remote[0], true);
            send_remote_requests(&streams)?;
            let p99 = local_p99()?;
            let waiting = count_waiting(&streams)?;
            link.set_cut(&link.remote[0], false);
            // Wait for every response. Consul keeps working on a request whose client has disconnected, which would
            // disturb the next trial.
            for mut stream in streams {
                stream.set_read_timeout(Some(DEADLINE))?;
                stream
                    .read_exact(&mut [0])
                    .context("a request into the cut got no response")?;
            }
            origin.wait_for_descriptors_below(CUT_REQUESTS / 2)?;
            datacenters.await_federated()?;
            let mut sample = Sample::of(Metric::P99Ratio, p99 / control);
            sample.set(Metric::P99, p99);
            sample.set(Metric::ControlP99, control);
            sample.set(Metric::Waiting, count_to_f64(waiting));
            Ok(sample)
        };
        let trials: Vec<Sample> = (0..CUT_TRIALS).map(trial).collect::<Result<_>>()?;
        Ok(Sample::median(&trials))
    }
}

/// Sends one request for the other datacenter on each connection, GET and PUT in turn.
fn send_remote_requests(streams: &[TcpStream]) -> Result<()> {
    let (mut get, mut put) = (Get::new(SMALL, REMOTE, 0), Put::with_query(SMALL, REMOTE));
    for (number, mut stream) in streams.iter().enumerate() {
        let request = if number % 2 == 0 { get.next() } else { put.next() };
        stream.write_all(request.context("a script has ended")?)?;
    }
    Ok(())
}

/// Returns the number of connections on which no response has arrived.
fn count_waiting(streams: &[TcpStream]) -> Result<usize> {
    let mut waiting = 0;
    for stream in streams {
        stream.set_nonblocking(true)?;
        waiting += usize::from(stream.peek(&mut [0]).is_err());
        stream.set_nonblocking(false)?;
    }
    Ok(waiting)
}

/// Cuts the origin off from the remote server that it uses, and measures the time until reads succeed promptly again.
fn silence_busiest_server(datacenters: &Datacenters, link: &WanLink) -> Result<Sample> {
    std::thread::sleep(SETTLE_TIME);
    let before: Vec<usize> = link.remote.iter().map(|host| link.bytes(host)).collect();
    probe_until(datacenters.origin.http(), 200)?;
    let hosts = link.remote.iter().zip(before);
    let busiest = hosts.max_by_key(|(host, before)| link.bytes(host) - before);
    link.set_cut(busiest.context("the link has no remote host")?.0, true);
    measure_reaction(datacenters, 200)
}

/// Cuts the origin off from all remote servers, and measures the time until reads fail promptly.
fn cut_link(datacenters: &Datacenters, link: &WanLink) -> Result<Sample> {
    std::thread::sleep(SETTLE_TIME);
    probe_until(datacenters.origin.http(), 200)?;
    for host in &link.remote {
        link.set_cut(host, true);
    }
    measure_reaction(datacenters, 500)
}

fn measure_reaction(datacenters: &Datacenters, status: u16) -> Result<Sample> {
    let (earlier, elapsed) = probe_until(datacenters.origin.http(), status)?;
    ensure!(earlier > 0, "the cut delayed no request");
    Ok(Sample::of(Metric::Time, elapsed.as_secs_f64()))
}

/// Returns a read of the key that each server writes when it starts.
fn probe_request() -> Vec<u8> {
    request("GET", &format!("/v1/kv/bench-ready{REMOTE}"), b"")
}

/// Starts remote reads at a fixed rate, each on a new connection, until [`PROBES_IN_A_ROW`] of them get `status` within
/// [`PROBE_TIMEOUT`]. Returns the number of reads before that series, and the time until its first response.
fn probe_until(origin: SocketAddr, status: u16) -> Result<(usize, Duration)> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let (started, mut ticks) = (Instant::now(), tokio::time::interval(PROBE_INTERVAL));
        let (mut probes, mut outcomes) = (Vec::new(), Vec::new());
        while started.elapsed() < DEADLINE && !is_interrupted() {
            ticks.tick().await;
            probes.push(tokio::spawn(tokio::time::timeout(PROBE_TIMEOUT, async move {
                let mut connection = Connection::open(origin).await.ok()?;
                let response = connection.round_trip(&probe_request()).await.ok()?;
                (response.status == status).then(|| started.elapsed())
            })));
            while probes.first().is_some_and(tokio::task::JoinHandle::is_finished) {
                outcomes.push(probes.remove(0).await?.ok().flatten());
            }
            if let Some(series) = first_series(&outcomes) {
                return Ok(series);
            }
        }
        bail!("timed out waiting for remote reads to get status {status} promptly")
    })
}

/// Returns the position and value of the first of [`PROBES_IN_A_ROW`] consecutive outcomes that are all `Some`.
fn first_series(outcomes: &[Option<Duration>]) -> Option<(usize, Duration)> {
    let mut series = outcomes.windows(PROBES_IN_A_ROW);
    let at = series.position(|series| series.iter().all(Option::is_some))?;
    Some((at, outcomes[at]?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reaction_time_is_that_of_the_first_unbroken_series() {
        let expected = |seconds, count| vec![Some(Duration::from_secs(seconds)); count];
        let broken = [vec![None], expected(1, PROBES_IN_A_ROW - 1), vec![None]].concat();
        let unbroken = [broken.clone(), expected(7, 1), expected(8, PROBES_IN_A_ROW)].concat();

        assert_eq!(first_series(&broken), None);
        assert_eq!(
            first_series(&unbroken),
            Some((broken.len(), Duration::from_secs(7)))
        );
    }

    #[test]
    fn remote_requests_keep_their_datacenter_when_the_key_changes() {
        for (id, method) in [("wan-get-64", "GET"), ("wan-link-put", "PUT")] {
            let mut script = remote_scripts(id, 1).remove(0);

            let request = String::from_utf8_lossy(script.next().unwrap()).into_owned();

            let (key, rest) = request
                .strip_prefix(&format!("{method} /v1/kv/bench/small/"))
                .unwrap()
                .split_at(7);
            assert!(key.parse::<usize>().unwrap() < SMALL.count);
            assert!(rest.starts_with("?dc=dc2 HTTP/1.1\r\n"), "{rest}");
        }
    }
}
