//! Measures DNS queries for a service with three instances, at a server and through a client agent. Every response
//! is compared with the addresses of the healthy instances.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use crate::bench::Bench;
use crate::http_client::{BlockingConnection, request};
use crate::load_generator::{Endpoints, MeasurementWindow, sample};
use crate::metrics::{Metric, Sample};
use crate::phase::Phase;
use crate::scenario_runner::{CLIENTS, percentiles};
use crate::server_process::{Binary, Server, ServerMode};

/// The question for the A records of `web.service.consul`.
const QUESTION: &[u8] = b"\x03web\x07service\x06consul\0\0\x01\0\x01";
/// The header of a query after its ID: recursion desired, one question.
const QUERY_HEADER: [u8; 10] = [1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
/// An A record up to its address: a pointer to the question's name, the type, class IN, TTL 0 and the length.
const RECORD_PREFIX: [u8; 12] = [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4];
/// Sets of instances. Bit N stands for the instance at 10.0.0.N.
const ALL: u8 = 0b1110;
const WITHOUT_FIRST: u8 = 0b1100;
/// Time after which a missing response, or a health change that does not show, fails the scenario.
const TIMEOUT: Duration = Duration::from_secs(10);
const WARM_UP: Duration = Duration::from_millis(500);
/// Number of health changes in one measurement.
const CHANGES: usize = 100;
/// Pause between the queries that wait for a health change.
const POLL_INTERVAL: Duration = Duration::from_micros(200);

impl Bench {
    pub(crate) fn run_dns_phase(&mut self) {
        let scenarios = self.selected(Phase::Dns);
        self.alternate(
            &scenarios,
            Self::start_with_service,
            |bench, id, (server, agent), _| {
                let mut servers = vec![server];
                servers.extend(id.contains("agent").then_some(agent));
                let resolver = Resolver::connect(servers[servers.len() - 1])?;
                if id.ends_with("change") {
                    resolver.measure_changes(server)
                } else {
                    resolver.measure_rate(servers, bench.load_options.window.unwrap_or_default())
                }
            },
        );
    }

    /// Starts a server and a client agent, and registers the service.
    fn start_with_service(&self, binary: &Binary) -> Result<(Server, Server)> {
        let server = Server::start(binary, ServerMode::Durable, &self.dir)?;
        let mut connection = BlockingConnection::open(server.http())?;
        for instance in 1..=3 {
            register(&mut connection, instance, "passing")?;
        }
        let agent = server.start_client_agent(&self.dir)?;
        Ok((server, agent))
    }
}

fn register(connection: &mut BlockingConnection, instance: u8, status: &str) -> Result<()> {
    let body = format!(
        r#"{{"Node":"web-{instance}","Address":"10.0.0.{instance}","Service":{{"Service":"web","Port":80}},
        "Check":{{"Name":"web","ServiceID":"web","Status":"{status}"}}}}"#
    );
    let response = connection.round_trip(&request("PUT", "/v1/catalog/register", body.as_bytes()))?;
    ensure!(
        response.status == 200,
        "failed to register an instance: {}",
        response.excerpt()
    );
    Ok(())
}

/// A UDP socket that is connected to an agent's DNS port.
struct Resolver(UdpSocket);

impl Resolver {
    fn connect(agent: &Server) -> Result<Self> {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
        socket.connect(SocketAddr::from((Ipv4Addr::LOCALHOST, agent.ports().dns)))?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        Ok(Self(socket))
    }

    /// Keeps [`CLIENTS`] queries in flight for `window`. The CPU time covers all of `servers`.
    fn measure_rate(&self, servers: Vec<&Server>, window: Duration) -> Result<Sample> {
        let endpoints = Endpoints {
            addrs: Vec::new(),
            servers,
        };
        let mut sent_at = [Instant::now(); CLIENTS];
        for id in 0..CLIENTS {
            self.send(u16::try_from(id)?)?;
        }
        let mut run_for = |duration| -> Result<Vec<Duration>> {
            let (end, mut latencies) = (Instant::now() + duration, Vec::new());
            loop {
                let (id, instances) = self.receive()?;
                ensure!(instances == ALL, "a response lacks an instance");
                let (now, sent_at) = (
                    Instant::now(),
                    sent_at.get_mut(usize::from(id)).context("unknown ID")?,
                );
                latencies.push(now - std::mem::replace(sent_at, now));
                self.send(id)?;
                if now >= end {
                    return Ok(latencies);
                }
            }
        };
        run_for(WARM_UP)?;
        let (before, start) = (endpoints.usage()?, Instant::now());
        let latencies = run_for(window)?;
        let window = MeasurementWindow {
            start,
            end: Instant::now(),
            before,
            after: endpoints.usage()?,
        };
        sample(latencies, &window, 1.0)
    }

    /// Fails and restores an instance in turn. Measures the time from the start of each write at `server` to the
    /// first response that reflects it. `Time` is the longest.
    fn measure_changes(&self, server: &Server) -> Result<Sample> {
        let mut connection = BlockingConnection::open(server.http())?;
        let query = || self.send(0).and_then(|()| Ok(self.receive()?.1));
        ensure!(query()? == ALL, "a response lacks an instance");
        let mut latencies = Vec::new();
        for (status, expected) in [("critical", WITHOUT_FIRST), ("passing", ALL)].repeat(CHANGES / 2) {
            // The query for the previous change has just refilled any cache, which is the worst case.
            let started = Instant::now();
            register(&mut connection, 1, status)?;
            while query()? != expected {
                ensure!(
                    started.elapsed() < TIMEOUT,
                    "the change to {status} did not show in DNS"
                );
                std::thread::sleep(POLL_INTERVAL);
            }
            latencies.push(started.elapsed());
        }
        let longest = latencies.iter().max().copied().unwrap_or_default();
        let mut sample = percentiles(latencies);
        sample.set(Metric::Time, longest.as_secs_f64());
        Ok(sample)
    }

    fn send(&self, id: u16) -> Result<()> {
        self.0
            .send(&[&id.to_be_bytes(), &QUERY_HEADER[..], QUESTION].concat())?;
        Ok(())
    }

    /// Returns the ID of the next response, and the set of instances in it.
    fn receive(&self) -> Result<(u16, u8)> {
        let mut buffer = [0; 512];
        let len = self
            .0
            .recv(&mut buffer)
            .context("failed to receive a DNS response")?;
        parse(&buffer[..len]).with_context(|| format!("unexpected DNS response: {:02x?}", &buffer[..len]))
    }
}

/// Parses a successful response that consists of the question and distinct addresses of instances.
fn parse(response: &[u8]) -> Option<(u16, u8)> {
    let (header, rest) = response.split_first_chunk::<12>()?;
    let mut instances = 0_u8;
    for record in rest.strip_prefix(QUESTION)?.chunks(16) {
        match record.strip_prefix(&RECORD_PREFIX)? {
            [10, 0, 0, instance @ 1..=3] if instances & (1 << instance) == 0 => instances |= 1 << instance,
            _ => return None,
        }
    }
    let is_success = header[2] & 0x80 != 0 && header[3].trailing_zeros() >= 4;
    (is_success && u32::from(header[7]) == instances.count_ones())
        .then_some((u16::from_be_bytes([header[0], header[1]]), instances))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(code: u8, hosts: &[u8]) -> Vec<u8> {
        let count = u8::try_from(hosts.len()).unwrap();
        let mut response = [&[0, 7, 0x85, code, 0, 1, 0, count, 0, 0, 0, 0], QUESTION].concat();
        for host in hosts {
            response.extend(RECORD_PREFIX.into_iter().chain([10, 0, 0, *host]));
        }
        response
    }

    #[test]
    fn only_a_successful_response_with_distinct_instances_is_accepted() {
        assert_eq!(parse(&response(0, &[2, 1, 3])), Some((7, ALL)));
        assert_eq!(parse(&response(0, &[3, 2])), Some((7, WITHOUT_FIRST)));
        for wrong in [response(2, &[]), response(0, &[1, 1]), response(0, &[4])] {
            assert_eq!(parse(&wrong), None);
        }
    }
}
