//! Measures what one change of a long list costs a server whose clients watch that list.

use std::collections::HashMap;
use std::io::Read as _;
use std::ops::RangeInclusive;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::bench::Bench;
use crate::client_scripts::{KeyRange, Register, Rng, VALUE_BYTES};
use crate::http_client::{BlockingConnection, Response, request};
use crate::load_generator::{LoadOptions, run_load};
use crate::metrics::{Metric, Sample, count_to_f64};
use crate::phase::Phase;
use crate::scenario_runner::{CLIENTS, SETTLE_TIME, clients};
use crate::server_process::{Binary, Server, ServerMode};

const AGENTS: usize = 10;
/// Number of instances or keys in a list.
const ELEMENTS: usize = 1000;
/// The keys of the list, except the one that changes.
pub(crate) const KEYS: KeyRange = KeyRange::flat("bench/fleet/", ELEMENTS - 1);
/// Time before each change, in which the watchers reach the server.
const CHANGE_INTERVAL: Duration = Duration::from_millis(100);
/// Longest time over which the server's CPU use without changes is measured. That use is deducted.
const IDLE_WINDOW_MAX: Duration = Duration::from_secs(10);
const CHANGES_MIN: usize = 5;

/// A list, and the way in which one of its elements changes.
#[derive(Debug, Clone, Copy)]
enum List {
    /// The health of a service. One instance alternates between passing and critical.
    Instances,
    Keys,
    /// The keys in the datacenter `dc2`. One of them gets random values.
    RemoteKeys,
}

impl List {
    fn target(self) -> &'static str {
        match self {
            Self::Instances => "/v1/health/service/web?wait=5m",
            Self::Keys => "/v1/kv/bench/fleet/?recurse&wait=5m",
            Self::RemoteKeys => "/v1/kv/bench/fleet/?recurse&wait=5m&dc=dc2",
        }
    }

    /// Returns the request for the change `number`, and a text that the list contains only after it.
    fn change(self, number: usize) -> (Vec<u8>, String) {
        let marker = format!("change-{number:08}");
        match self {
            Self::Instances => {
                let status = ["passing", "critical"][number % 2];
                (instance_request(ELEMENTS / 2, status, &marker), marker)
            }
            Self::Keys => (
                request("PUT", "/v1/kv/bench/fleet/changing", marker.as_bytes()),
                base64_simd::STANDARD.encode_to_string(&marker),
            ),
            Self::RemoteKeys => {
                let mut value = [0; VALUE_BYTES];
                Rng::new(number).fill(&mut value);
                (
                    request("PUT", "/v1/kv/bench/fleet/changing", &value),
                    base64_simd::STANDARD.encode_to_string(value),
                )
            }
        }
    }

    /// Returns whether `response` has the change with this marker. Fails if the list is incomplete.
    fn has_change(self, response: &Response<'_>, marker: &str) -> Result<bool> {
        ensure!(
            response.status == 200,
            "a watcher got {}: {}",
            response.status,
            response.excerpt()
        );
        let mut text = Vec::new();
        flate2::bufread::GzDecoder::new(response.body).read_to_end(&mut text)?;
        let field = match self {
            Self::Instances => "\"Checks\":",
            Self::Keys | Self::RemoteKeys => "\"Key\":",
        };
        let count = memchr::memmem::find_iter(&text, field).count();
        ensure!(count == ELEMENTS, "a watcher got {count} of {ELEMENTS} elements");
        Ok(memchr::memmem::find(&text, marker.as_bytes()).is_some())
    }
}

fn instance_request(number: usize, status: &str, output: &str) -> Vec<u8> {
    let address = format!("10.0.{}.{}", number / 250, number % 250 + 1);
    let body = format!(
        r#"{{"Node":"host-{number:05}","Address":"{address}","NodeMeta":{{"rack":"r{}"}},
        "Service":{{"ID":"web-{number}","Service":"web","Tags":["v1","http"],"Port":8080}},
        "Checks":[{{"CheckID":"disk","Name":"Disk space","Status":"passing"}},
        {{"CheckID":"service:web-{number}","Name":"Service 'web' check","ServiceID":"web-{number}","Status":"{status}","Output":"{output}"}}]}}"#,
        number % 40
    );
    request("PUT", "/v1/catalog/register", body.as_bytes())
}

/// Returns the registration of a healthy node with one instance of the service `web`.
pub(crate) fn healthy_instance_request(number: usize) -> Vec<u8> {
    instance_request(number, "passing", "HTTP GET /health: 200 OK")
}

/// A server with both lists, and its client agents.
struct Site {
    server: Server,
    agents: Vec<Server>,
    changes: usize,
    window: Duration,
}

/// A blocking query that is sent again after each response.
struct Watcher {
    connection: BlockingConnection,
    token: String,
    index: u64,
}

/// The place of the watchers, and the way in which their list is changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// The watchers are at the server. Each change waits until all have the previous one.
    AtServer,
    /// Like [`Self::AtServer`], with the watchers at the agents.
    AtAgents,
    /// The watchers are at the agents, and the changes come at a fixed rate. Consul's agents need about a second for each
    /// change, and its server would do more periodic work in that time than the change costs.
    FixedRate,
}

impl Site {
    /// Changes `list` repeatedly. There is one watcher for each of `tokens`.
    fn measure(&mut self, list: List, tokens: &[String], mode: Mode) -> Result<Sample> {
        let mut watchers = Vec::new();
        for (token, agent) in tokens.iter().zip(self.agents.iter().cycle()) {
            let address = if mode == Mode::AtServer {
                &self.server
            } else {
                agent
            }
            .http();
            watchers.push(Watcher {
                connection: BlockingConnection::open(address)?,
                token: token.clone(),
                index: 1,
            });
        }
        // The first changes bring each watcher the whole list.
        for _ in 0..2 {
            self.change(list, 1, &mut watchers)?;
        }
        let (first, sent_before, mut responses) = (self.changes, sent_bytes(&self.server)?, 0);
        let (started, cpu_before) = (Instant::now(), self.server.precise_cpu_seconds()?);
        let batch = match mode {
            Mode::FixedRate => usize::try_from(self.window.as_millis() / CHANGE_INTERVAL.as_millis())?,
            _ => 1,
        };
        while started.elapsed() < self.window || self.changes < first + CHANGES_MIN {
            responses += self.change(list, batch.max(1), &mut watchers)?;
        }
        let (busy, elapsed) = (self.server.precise_cpu_seconds()? - cpu_before, started.elapsed());
        let (changes, responses) = (count_to_f64(self.changes - first), count_to_f64(responses));
        let sent = sent_bytes(&self.server)?.into_iter();
        let sent: f64 = sent
            .map(|(peer, bytes)| bytes - sent_before.get(&peer).unwrap_or(&0.0))
            .sum();
        // The server's periodic work does not count.
        let idle = idle_cpu(
            std::slice::from_ref(&self.server),
            (elapsed / 2).min(IDLE_WINDOW_MAX),
        )?;
        let cpu = busy - idle * elapsed.as_secs_f64();
        ensure!(
            cpu > 0.0,
            "the server used more CPU while it was idle than during the changes"
        );
        let mut sample = Sample::of(Metric::Cpu, cpu / changes);
        sample.set(Metric::CpuPerDelivery, cpu / responses);
        sample.set(Metric::IdleCpu, idle);
        sample.set(Metric::Sent, sent / responses);
        sample.set(
            Metric::Delivered,
            responses / changes / count_to_f64(watchers.len()),
        );
        Ok(sample)
    }

    /// Makes `count` changes, and waits until all watchers have the last. Returns the number of their responses.
    fn change(&mut self, list: List, count: usize, watchers: &mut [Watcher]) -> Result<usize> {
        let numbers = self.changes + 1..=self.changes + count;
        self.changes += count;
        change_and_watch(list, &self.server, numbers, watchers)
    }

    /// Creates tokens that may read the catalog and write one node each, as the hosts of a cluster have them.
    fn create_host_tokens(&self, count: usize) -> Result<Vec<String>> {
        let mut connection = BlockingConnection::open(self.server.http())?;
        let policy = br#"{"Name":"nodes","Rules":"node_prefix \"\" { policy = \"read\" }"}"#;
        ensure!(
            connection
                .round_trip(&request("PUT", "/v1/acl/policy", policy))?
                .status
                == 200
        );
        let create = |number| {
            let secret = format!("00000000-0000-4000-8000-1{number:011}");
            let identity = format!(r#"{{"NodeName":"host-{number:05}","Datacenter":"dc1"}}"#);
            let token = format!(
                r#"{{"SecretID":"{secret}","Policies":[{{"Name":"nodes"}}],"NodeIdentities":[{identity}]}}"#
            );
            let response = connection.round_trip(&request("PUT", "/v1/acl/token", token.as_bytes()))?;
            ensure!(
                response.status == 200,
                "failed to create a token: {}",
                response.excerpt()
            );
            Ok(secret)
        };
        (0..count).map(create).collect()
    }
}

/// Watchers of [`KEYS`] and one more key in another datacenter.
pub(crate) struct RemoteWatchers<'a> {
    remote: &'a Server,
    watchers: Vec<Watcher>,
    changes: usize,
}

impl<'a> RemoteWatchers<'a> {
    /// Opens `count` watchers at `origin`, and waits until each has the list that `remote` stores.
    pub(crate) fn open(origin: &Server, remote: &'a Server, count: usize) -> Result<Self> {
        remote.connect()?.round_trip(&List::RemoteKeys.change(0).0)?;
        let open = |_| {
            Ok(Watcher {
                connection: origin.connect()?,
                token: String::new(),
                index: 1,
            })
        };
        let mut watchers = Self {
            remote,
            watchers: (0..count).map(open).collect::<Result<_>>()?,
            changes: 0,
        };
        for _ in 0..2 {
            watchers.change()?;
        }
        Ok(watchers)
    }

    /// Changes one key in the other datacenter, and waits until all watchers have the change.
    pub(crate) fn change(&mut self) -> Result<()> {
        self.changes += 1;
        let numbers = self.changes..=self.changes;
        change_and_watch(List::RemoteKeys, self.remote, numbers, &mut self.watchers).map(drop)
    }
}

/// Makes the changes `numbers` at `server`, and waits until all watchers have the last. Returns the number of their responses.
fn change_and_watch(
    list: List,
    server: &Server,
    numbers: RangeInclusive<usize>,
    watchers: &mut [Watcher],
) -> Result<usize> {
    let marker = list.change(*numbers.end()).1;
    let mut writer = BlockingConnection::open(server.http())?;
    std::thread::scope(|scope| {
        let writing = scope.spawn(move || {
            let mut due = Instant::now();
            for number in numbers {
                due += CHANGE_INTERVAL;
                std::thread::sleep(due.saturating_duration_since(Instant::now()));
                ensure!(
                    writer.round_trip(&list.change(number).0)?.status == 200,
                    "a change failed"
                );
            }
            Ok(())
        });
        let responses = watch_until(list, &marker, watchers);
        writing.join().ok().context("the writer panicked")?.and(responses)
    })
}

/// Repeats each watcher's query until its response has `marker`. Returns the number of responses.
fn watch_until(list: List, marker: &str, watchers: &mut [Watcher]) -> Result<usize> {
    let (mut waiting, mut responses) = (watchers.iter_mut().collect::<Vec<_>>(), 0);
    while !waiting.is_empty() {
        for Watcher {
            connection,
            token,
            index,
        } in &mut waiting
        {
            let headers = format!("Host: localhost\r\nAccept-Encoding: gzip\r\nX-Consul-Token: {token}");
            connection.send(
                format!(
                    "GET {}&index={index} HTTP/1.1\r\n{headers}\r\n\r\n",
                    list.target()
                )
                .as_bytes(),
            )?;
        }
        // Equal bodies are decompressed and checked only once.
        let mut verified = HashMap::new();
        for watcher in std::mem::take(&mut waiting) {
            let response = watcher.connection.receive()?;
            let has_change = match verified.get(response.body) {
                Some(has_change) => *has_change,
                None => *verified
                    .entry(response.body.to_vec())
                    .or_insert(list.has_change(&response, marker)?),
            };
            watcher.index = response.index.context("a watcher got no index")?;
            responses += 1;
            if !has_change {
                waiting.push(watcher);
            }
        }
    }
    Ok(responses)
}

/// Returns the fraction of a core that `servers` use together during the next `window`.
pub(crate) fn idle_cpu(servers: &[Server], window: Duration) -> Result<f64> {
    let total = || {
        servers
            .iter()
            .map(Server::precise_cpu_seconds)
            .sum::<Result<f64>>()
    };
    let before = total()?;
    std::thread::sleep(window);
    Ok((total()? - before) / window.as_secs_f64())
}

/// Returns the TCP payload that `server` has sent on each of its open inbound connections, by their addresses.
fn sent_bytes(server: &Server) -> Result<HashMap<String, f64>> {
    let ports = server.ports();
    let filter = format!(
        "sport = :{} or sport = :{} or sport = :{}",
        ports.http, ports.server, ports.serf_lan
    );
    let output = Command::new("ss").args(["-tinHO", &filter]).output();
    let output = output.context("failed to run ss; install iproute2")?;
    ensure!(
        output.status.success(),
        "ss failed: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    let sockets = String::from_utf8_lossy(&output.stdout);
    let sent = sockets.lines().filter_map(|line| {
        let fields: Vec<_> = line.split_whitespace().collect();
        let bytes = fields
            .iter()
            .find_map(|field| field.strip_prefix("bytes_sent:"))?;
        Some((fields.get(3..5)?.join(" "), bytes.parse().ok()?))
    });
    Ok(sent.collect())
}

impl Bench {
    pub(crate) fn run_list_watchers_phase(&mut self, binary: &Binary) -> Result<()> {
        let mut site = self.start_site(binary, ServerMode::Durable)?;
        self.measure_each(Phase::ListWatchers, binary.product, |_, id| {
            let (list, watchers, mode) = match id {
                "fleet-flap-agents" => (List::Instances, 100, Mode::FixedRate),
                "fleet-flap-server" => (List::Instances, 100, Mode::AtServer),
                _ => (List::Keys, 1000, Mode::AtAgents),
            };
            site.measure(list, &vec![String::new(); watchers], mode)
        });
        Ok(())
    }

    /// Compares watchers that have one token each with watchers that share a token.
    pub(crate) fn watchers_with_tokens(&self, binary: &Binary) -> Result<Sample> {
        let mut site = self.start_site(binary, ServerMode::WithAcls)?;
        let tokens = site.create_host_tokens(100)?;
        let shared = vec![tokens[0].clone(); tokens.len()];
        let control = site.measure(List::Instances, &shared, Mode::AtAgents)?;
        let mut sample = site.measure(List::Instances, &tokens, Mode::AtAgents)?;
        if let (Some(cpu), Some(control)) = (sample.get(Metric::Cpu), control.get(Metric::Cpu)) {
            sample.set(Metric::ControlCpu, control);
            sample.set(Metric::CpuRatio, cpu / control);
        }
        Ok(sample)
    }

    fn start_site(&self, binary: &Binary, mode: ServerMode) -> Result<Site> {
        let server = Server::start(binary, mode, &self.dir)?;
        self.register_healthy_nodes(&server, ELEMENTS)?;
        self.load(&server, KEYS)?;
        BlockingConnection::open(server.http())?.round_trip(&List::Keys.change(0).0)?;
        let agents = (0..AGENTS).map(|_| server.start_client_agent(&self.dir));
        let agents = agents.collect::<Result<_>>()?;
        std::thread::sleep(SETTLE_TIME);
        Ok(Site {
            agents,
            server,
            changes: 0,
            window: self.load_options.window.unwrap_or_default(),
        })
    }

    pub(crate) fn register_healthy_nodes(&self, server: &Server, count: usize) -> Result<()> {
        let scripts = clients(CLIENTS, |n| {
            Register::new(healthy_instance_request, n, CLIENTS, count)
        });
        let once = LoadOptions {
            window: None,
            ..self.load_options
        };
        run_load(server, scripts, once, 1.0).map(drop)
    }
}
