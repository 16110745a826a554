//! The event loop of one simulation run. The seed and the profile determine every event, and all time is virtual.

mod data_loss;
mod disk_space;
mod faults;
mod lifetimes;
mod long_delays;
mod membership_checks;
mod membership_faults;
mod network_faults;
mod operator;
mod packets;
mod process_faults;
mod profiles;
mod recovery;
mod repeated_writes;
mod single_faults;
mod snapshot_restore;
mod stalls;
mod values;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::fmt;
use std::pin::pin;
use std::task::{Context as Task, Waker};
use std::time::{Duration, Instant};

use lictor_proto::CLUSTER_VERSION_MAX;
use lictor_raft::SplitMix;
use slab::Slab;
use tokio::runtime::Runtime;

use crate::bootstrap::simulate_bootstrap;
use crate::client::{Client, ClientContext, Histories};
use crate::invariants::{
    CheckResult, InvariantViolation, LockChecker, QueueChecker, RaftChecker, ReferenceModel,
};
use crate::network::Network;
use crate::random::{choose, fork, stream};
use crate::request::{Packet, Reply, Request};
use crate::server::{
    Micros, Process, RunStats, ServerAction, ServerEvent, SimContext, SimServer, host_address,
};
pub use faults::Profile;
use faults::ScheduledFault;
use lifetimes::Lifetimes;
use long_delays::ConnectionEvent;
use membership_checks::MembershipWatch;
use operator::Operator;
pub use profiles::PROFILES;

const SECOND: Micros = 1_000_000;
/// Time after which a client gives up on a request.
const CLIENT_TIMEOUT: Micros = 2 * SECOND;

/// A run that violated an invariant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// The time of the violation, in microseconds since the start of the run.
    pub at: u64,
    /// The violated invariant.
    pub violation: InvariantViolation,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at {} us: {}", self.at, self.violation.0)
    }
}

/// The summary of a run without violations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Report {
    /// The event counters of the run.
    pub stats: RunStats,
    /// Number of keys whose history was too complex for the linearizability checker to decide.
    pub undecided: u64,
    /// A checksum of the event schedule. It is identical for all runs of one seed and profile.
    pub digest: u32,
}

/// A later step of a fault.
type FaultStep = Box<dyn FnOnce(&mut World) -> CheckResult>;

enum Event {
    Server {
        id: u64,
        incarnation: u64,
        server_event: ServerEvent,
    },
    Arrival {
        /// The receiving machine, or `None` if there is none at the address.
        to: Option<u64>,
        /// The process that the packet is for, unless any on that machine may receive it.
        incarnation: Option<u64>,
        packet: Packet,
    },
    Start(u64),
    Resume {
        id: u64,
        incarnation: u64,
    },
    Client(usize),
    ClientTimeout {
        client: usize,
        request_id: u64,
    },
    /// A delayed event on the connection of a (client, request ID).
    Connection(usize, u64, ConnectionEvent),
    FaultStep(FaultStep),
    /// Runs the checkpoint threads, in a run that keeps values on disk.
    ValueTick,
    Lifetimes,
    Operate,
    Heal,
    CheckRecovery,
}

/// The complete state of a simulation run.
pub(crate) struct World {
    now: Micros,
    epoch: Instant,
    /// Logical clock that orders simultaneous events and all client operations.
    sequence: u64,
    /// The scheduled events as (due time, sequence number, key in `events`).
    queue: BinaryHeap<Reverse<(Micros, u64, usize)>>,
    events: Slab<Event>,
    /// The faults that are still to come, latest first. They are not events, because each event takes a sequence
    /// number, on which the clients' requests depend.
    faults: Vec<ScheduledFault>,
    /// The stream of the workloads, and of the timing of healthy threads and links. Faults have their own.
    random: SplitMix,
    /// The machines that must end the run as the voters of the cluster.
    servers: BTreeMap<u64, SimServer>,
    /// The machines that must stay out of the cluster: clones, replaced servers and servers of other clusters.
    outsiders: BTreeMap<u64, SimServer>,
    /// The IDs that the replacements of lost machines have had. Each is used once.
    replacement_ids: BTreeSet<u64>,
    membership: MembershipWatch,
    network: Network,
    clients: Vec<Client>,
    /// The ID of each client's in-flight request.
    in_flight: Vec<Option<u64>>,
    histories: Histories,
    raft: RaftChecker,
    model: ReferenceModel,
    locks: LockChecker,
    queues: QueueChecker,
    stats: RunStats,
    operator: Operator,
    lifetimes: Lifetimes,
    writes: repeated_writes::RepeatedWrites,
    /// Set in a run in which at most one server is faulty at a time.
    single_faults: Option<single_faults::SingleFaults>,
    disks: disk_space::Disks,
    /// Clients send no requests before this time.
    quiet_until: Micros,
    /// Until this time, only the faults that are harmless to a healthy cluster occur.
    calm_until: Micros,
    /// The time at which all faults end.
    heals_at: Micros,
    healed: bool,
    done: bool,
    digest: u32,
    verbose: bool,
}

/// Runs the simulation for one seed with the faults of `profile`. With `verbose`, prints a trace to stderr.
pub fn run(profile: &Profile, seed: u64, verbose: bool) -> Result<Report, Failure> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build();
    let runtime = runtime.map_err(|error| Failure {
        at: 0,
        violation: InvariantViolation(format!("failed to build the tokio runtime: {error}")),
    })?;
    let _context = runtime.enter();
    let mut world = World::new(profile, seed, verbose);
    world.trace(|| format!("running seed {seed} with the profile {}", profile.name));
    let outcome = world.run_events(&runtime);
    let failure = |violation| Failure {
        at: world.now,
        violation,
    };
    let undecided = outcome.map_err(failure)?;
    simulate_bootstrap(profile.run_seed(seed)).map_err(failure)?;
    Ok(Report {
        stats: world.stats,
        undecided,
        digest: world.digest,
    })
}

impl World {
    fn new(profile: &Profile, seed: u64, verbose: bool) -> Self {
        let mut random = stream(profile.run_seed(seed), "world");
        let size = if random.below(4) == 0 { 5 } else { 3 };
        let initial_member = |id| {
            let mut server = SimServer::new(id, id, CLUSTER_VERSION_MAX);
            server.expect = u32::try_from(size).unwrap_or(0);
            (id, server)
        };
        let servers = (1..=size).map(initial_member).collect();
        let numbered = 6 + usize::try_from(random.below(5)).unwrap_or(0);
        let mut clients: Vec<_> = (0..numbered).map(Client::new).chain([Client::Tokens]).collect();
        if random.below(3) == 0 {
            clients.extend(Client::contenders());
        }
        let heals_at = (5 + random.below(10)) * SECOND * profile.length;
        Self {
            now: 0,
            epoch: tokio::time::Instant::now().into_std(),
            sequence: 0,
            queue: BinaryHeap::new(),
            events: Slab::new(),
            faults: profile.schedule(seed, heals_at),
            servers,
            outsiders: BTreeMap::new(),
            replacement_ids: BTreeSet::new(),
            membership: MembershipWatch::default(),
            network: Network::default(),
            in_flight: Vec::new(),
            clients,
            histories: Histories::default(),
            raft: RaftChecker::default(),
            model: ReferenceModel::default(),
            locks: LockChecker::default(),
            queues: QueueChecker::default(),
            stats: RunStats::default(),
            operator: Operator::default(),
            lifetimes: Lifetimes::default(),
            writes: repeated_writes::RepeatedWrites::default(),
            single_faults: None,
            disks: disk_space::Disks::default(),
            quiet_until: 0,
            calm_until: 0,
            heals_at,
            healed: false,
            done: false,
            digest: 0,
            verbose,
            random,
        }
    }

    /// Injects the faults that last for the whole run. Then schedules the first event of each server, each client
    /// and each periodic activity.
    fn set_up(&mut self) -> CheckResult {
        while let Some(fault) = self.faults.pop_if(|fault| fault.at == 0) {
            fault.inject(self)?;
        }
        self.in_flight = vec![None; self.clients.len()];
        for id in self.server_ids() {
            let at = self.random.below(200_000);
            self.schedule(at, Event::Start(id));
        }
        for client in 0..self.clients.len() {
            let at = SECOND / 2 + self.random.below(SECOND);
            self.schedule(at, Event::Client(client));
        }
        self.schedule(SECOND, Event::Lifetimes);
        let random = &mut fork(&mut self.random);
        self.later(SECOND, random, Self::step_repeated_writes);
        self.schedule(SECOND, Event::Operate);
        self.schedule(self.heals_at, Event::Heal);
        Ok(())
    }

    /// Processes events until the run ends, then runs the final checks. Returns the number of keys whose
    /// history was too complex for the linearizability checker to decide.
    fn run_events(&mut self, runtime: &Runtime) -> Result<u64, InvariantViolation> {
        self.set_up()?;
        while !self.done {
            let Some(&Reverse((at, sequence, key))) = self.queue.peek() else {
                return Err(InvariantViolation(
                    "the event queue became empty before the run finished".to_owned(),
                ));
            };
            if let Some(fault) = self.faults.pop_if(|fault| fault.at <= at) {
                self.advance_time(fault.at, runtime);
                fault.inject(self)?;
                continue;
            }
            self.queue.pop();
            self.advance_time(at, runtime);
            self.digest = crc32c::crc32c_append(self.digest, &at.to_le_bytes());
            self.digest = crc32c::crc32c_append(self.digest, &sequence.to_le_bytes());
            let event = self.events.remove(key);
            self.handle_event(event)?;
        }
        self.final_checks()
    }

    /// Advances virtual time to `to`.
    fn advance_time(&mut self, to: Micros, runtime: &Runtime) {
        let from = std::mem::replace(&mut self.now, to);
        if to > from {
            // tokio's `advance` future moves the clock on its first poll, so poll it once and drop it.
            let moves = pin!(tokio::time::advance(Duration::from_micros(to - from)));
            let _ = moves.poll(&mut Task::from_waker(Waker::noop()));
        }
        // Let tokio fire its timers, whose resolution is one millisecond.
        if to / 1000 > from / 1000 {
            runtime.block_on(tokio::task::yield_now());
        }
    }

    fn schedule(&mut self, after: Micros, event: Event) {
        self.sequence += 1;
        let (at, sequence) = (self.now + after, self.sequence);
        self.queue
            .push(Reverse((at, sequence, self.events.insert(event))));
    }

    /// Schedules a later step of a fault, with a stream that is forked from the fault's. The step runs even if the
    /// faults have ended by then.
    fn later(
        &mut self,
        after: Micros,
        random: &mut SplitMix,
        step: impl FnOnce(&mut Self, &mut SplitMix) -> CheckResult + 'static,
    ) {
        let mut random = fork(random);
        self.schedule(
            after,
            Event::FaultStep(Box::new(move |world| step(world, &mut random))),
        );
    }

    /// Returns a server or an outsider.
    fn machine(&self, id: u64) -> Option<&SimServer> {
        self.servers.get(&id).or(self.outsiders.get(&id))
    }

    fn machines(&self) -> impl Iterator<Item = &SimServer> {
        self.servers.values().chain(self.outsiders.values())
    }

    fn server_ids(&self) -> Vec<u64> {
        self.servers.keys().copied().collect()
    }

    /// Returns the ID of a random server.
    fn pick(&self, random: &mut SplitMix) -> u64 {
        choose(self.servers.keys().copied(), random).unwrap_or(0)
    }

    /// Returns the leader two times out of three, and otherwise a random server.
    fn pick_mostly_leader(&self, random: &mut SplitMix) -> u64 {
        let (any, prefers_leader) = (self.pick(random), random.below(3) > 0);
        self.leader().filter(|_| prefers_leader).unwrap_or(any)
    }

    fn leader(&self) -> Option<u64> {
        let leaders = self.servers.values().filter_map(|server| {
            let status = server.status().filter(|status| status.is_leader)?;
            (!server.paused).then_some((status.term, server.id))
        });
        leaders.max().map(|(_, id)| id)
    }

    fn trace(&self, message: impl FnOnce() -> String) {
        if self.verbose {
            eprintln!("{:>7}.{:03} ms  {}", self.now / 1000, self.now % 1000, message());
        }
    }

    fn handle_event(&mut self, event: Event) -> CheckResult {
        match event {
            Event::Server {
                id,
                incarnation,
                server_event,
            } => self.deliver(id, incarnation, server_event),
            Event::Arrival {
                to,
                incarnation,
                packet,
            } => self.receive_packet(to, incarnation, packet),
            Event::Start(id) => self.start(id),
            Event::Resume { id, incarnation } => self.resume(id, incarnation),
            Event::Client(client) => self.send_client_request(client),
            Event::ClientTimeout { client, request_id } => {
                if self.in_flight[client] == Some(request_id) {
                    self.close_connection(client, request_id);
                }
                self.deliver_reply(client, request_id, &Reply::Unknown)
            }
            Event::Connection(client, request_id, event) => {
                self.handle_connection_event(client, request_id, event)
            }
            Event::FaultStep(step) => step(self),
            Event::ValueTick => self.tick_values(),
            Event::Lifetimes => self.step_lifetimes(),
            Event::Operate => self.operate(),
            Event::Heal => {
                self.heal();
                Ok(())
            }
            Event::CheckRecovery => self.check_recovery(),
        }
    }

    fn deliver(&mut self, id: u64, incarnation: u64, server_event: ServerEvent) -> CheckResult {
        let server = self.servers.get_mut(&id).or(self.outsiders.get_mut(&id));
        let Some(server) = server.filter(|server| server.incarnation == incarnation) else {
            return Ok(());
        };
        if server.paused {
            server.deferred.push(server_event);
            return Ok(());
        }
        let is_raft_step = matches!(server_event, ServerEvent::RaftStep);
        let is_leader = self.with_server(id, |server, context| {
            server.handle(server_event, context)?;
            Ok(is_raft_step && server.status().is_some_and(|status| status.is_leader))
        })?;
        // A server can gain leadership or a leader lease only in a Raft step after which it is the leader, so
        // check those invariants only then.
        if is_leader { self.check_leases() } else { Ok(()) }
    }

    /// Runs `work` on a server and carries out the actions that it requests.
    fn with_server<T>(
        &mut self,
        id: u64,
        work: impl FnOnce(&mut SimServer, &mut SimContext<'_>) -> Result<T, InvariantViolation>,
    ) -> Result<T, InvariantViolation> {
        let mut actions = Vec::new();
        let Some(server) = self.servers.get_mut(&id).or(self.outsiders.get_mut(&id)) else {
            return Err(InvariantViolation(format!("server {id} does not exist")));
        };
        let mut context = SimContext {
            now: self.now,
            epoch: self.epoch,
            random: &mut self.random,
            has_values_on_disk: self.disks.has_values,
            max_trailing_logs: self.operator.max_trailing_logs.unwrap_or(250),
            raft: &mut self.raft,
            model: &mut self.model,
            locks: &mut self.locks,
            queues: &mut self.queues,
            stats: &mut self.stats,
            actions: &mut actions,
        };
        let done = work(server, &mut context)?;
        let incarnation = server.incarnation;
        for action in actions {
            match action {
                ServerAction::Schedule {
                    after,
                    event: server_event,
                } => self.schedule(
                    after,
                    Event::Server {
                        id,
                        incarnation,
                        server_event,
                    },
                ),
                ServerAction::Reply {
                    client,
                    request_id,
                    reply,
                } => self.deliver_reply(client, request_id, &reply)?,
                ServerAction::Send(route, body) => self.send_packet(id, &route, &body),
                ServerAction::Proposed(entry) => self.check_proposal(id, &entry)?,
                ServerAction::Admitted(takeover) => self.check_takeover(id, &takeover)?,
            }
        }
        Ok(done)
    }

    fn with_process(&mut self, id: u64, action: impl FnOnce(&mut Process)) -> CheckResult {
        self.with_server(id, |server, context| {
            if let Some(process) = server.process.as_mut().filter(|_| !server.paused) {
                action(process);
            }
            server.after_step(context)
        })
    }

    fn start(&mut self, id: u64) -> CheckResult {
        if self
            .servers
            .get(&id)
            .is_none_or(|server| server.sender().is_some())
        {
            return Ok(());
        }
        self.trace(|| format!("starting server {id}"));
        // The first packet of an old connection gets a reset.
        self.machines().for_each(|other| other.disconnect(id));
        let addresses = self.join_addresses(id);
        if let Some(server) = self.servers.get_mut(&id) {
            server.volume.set_capacity(self.disks.capacity);
            server.join_addresses = addresses;
        }
        if self
            .servers
            .get(&id)
            .is_some_and(|server| server.corruption.is_some())
        {
            return self.start_corrupt(id);
        }
        self.with_server(id, SimServer::start)
    }

    /// Returns the `retry_join` of a server. Like a DNS name, it has the current address of every server.
    fn join_addresses(&self, id: u64) -> Vec<String> {
        let hosts = self.servers.values().map(|server| server.host);
        let is_initial = self.servers.get(&id).is_some_and(|server| server.expect > 0);
        hosts
            .chain(self.operator.dead_host.filter(|_| is_initial))
            .map(host_address)
            .collect()
    }

    /// Resumes a paused process and delivers all events that arrived while it was paused.
    fn resume(&mut self, id: u64, incarnation: u64) -> CheckResult {
        let Some(server) = self
            .servers
            .get_mut(&id)
            .filter(|server| server.incarnation == incarnation)
        else {
            return Ok(());
        };
        if !server.paused {
            return Ok(());
        }
        server.paused = false;
        let deferred = std::mem::take(&mut server.deferred);
        self.trace(|| format!("resuming server {id}"));
        for server_event in deferred {
            self.deliver(id, incarnation, server_event)?;
        }
        Ok(())
    }

    /// Kills a process. Its in-flight client requests end with an unknown outcome.
    fn kill(&mut self, id: u64, power_loss: bool, random: &mut SplitMix) -> CheckResult {
        self.record_failure(id);
        if !power_loss {
            self.machines().for_each(|other| other.disconnect(id));
        }
        for (client, request_id) in
            self.with_server(id, |server, context| server.crash(power_loss, random, context))?
        {
            self.deliver_reply(client, request_id, &Reply::Unknown)?;
        }
        Ok(())
    }

    fn send_client_request(&mut self, client: usize) -> CheckResult {
        if self.healed && self.now > self.heals_at + 2 * SECOND {
            return Ok(());
        }
        if self.now < self.quiet_until {
            let after = self.quiet_until - self.now + self.random.below(50_000);
            self.schedule(after, Event::Client(client));
            return Ok(());
        }
        self.sequence += 1;
        let request_id = self.sequence;
        let mut client_context = ClientContext {
            now_ms: self.now / 1000,
            sequence: request_id,
            random: &mut self.random,
            has_values_on_disk: self.disks.has_values,
            histories: &mut self.histories,
            locks: &mut self.locks,
            queues: &mut self.queues,
        };
        let Some(request) = self.clients[client].next_request(&mut client_context) else {
            self.schedule(50_000, Event::Client(client));
            return Ok(());
        };
        self.in_flight[client] = Some(request_id);
        self.schedule(CLIENT_TIMEOUT, Event::ClientTimeout { client, request_id });
        self.send_or_delay_request(client, request_id, request)
    }

    /// Delivers a client's request to a random server.
    fn deliver_request(&mut self, client: usize, request_id: u64, request: Request) -> CheckResult {
        let server = choose(self.servers.values(), &mut self.random);
        let Some((id, running, paused)) =
            server.map(|server| (server.id, server.process.is_some(), server.paused))
        else {
            return self.deliver_reply(client, request_id, &Reply::Rejected);
        };
        if !running {
            return self.deliver_reply(client, request_id, &Reply::Rejected);
        }
        if paused {
            // A paused server does not accept the request, so the client times out.
            return Ok(());
        }
        self.with_server(id, |server, context| {
            server.request(client, request_id, request, context)
        })
    }

    fn deliver_reply(&mut self, client: usize, request_id: u64, reply: &Reply) -> CheckResult {
        if self.in_flight[client]
            .take_if(|pending| *pending == request_id)
            .is_none()
        {
            return Ok(());
        }
        if !matches!(reply, Reply::Unknown | Reply::Rejected) {
            self.stats.requests_completed += 1;
        }
        self.sequence += 1;
        let mut client_context = ClientContext {
            now_ms: self.now / 1000,
            sequence: self.sequence,
            random: &mut self.random,
            has_values_on_disk: self.disks.has_values,
            histories: &mut self.histories,
            locks: &mut self.locks,
            queues: &mut self.queues,
        };
        self.clients[client].on_reply(reply, &mut client_context)?;
        let pause = match reply {
            Reply::Rejected => 20_000 + self.random.below(50_000),
            _ => self.random.below(30_000),
        };
        self.schedule(pause, Event::Client(client));
        Ok(())
    }

    fn check_leases(&mut self) -> CheckResult {
        let members = self.servers.values().filter_map(|server| {
            let status = server.status()?;
            Some((server.id, status.term, status.is_leader, server.has_lease()))
        });
        let members: Vec<_> = members.collect();
        for (id, term, _, _) in members.iter().filter(|member| member.2) {
            let is_new = self.raft.check_leader(*id, *term)?;
            self.stats.elections += u64::from(is_new);
            self.stats.slow_link_elections += u64::from(is_new && self.network.link_delay(self.now) > 0);
        }
        RaftChecker::check_leases(&members)
    }
}
