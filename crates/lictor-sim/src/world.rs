//! The event loop of one simulation run. The seed determines every event, and all time is virtual.

mod end;
mod faults;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::pin::pin;
use std::task::{Context as Task, Waker};
use std::time::{Duration, Instant};

use lictor_proto::LEVEL_MAX;
use lictor_raft::SplitMix;
use slab::Slab;
use tokio::runtime::Runtime;

use crate::check::{Breach, Checked, Locks, Model, Queues, Raft};
use crate::client::{Client, Histories, Surroundings};
use crate::founding::found;
use crate::network::Network;
use crate::request::{Body, Reply};
use crate::server::{Act, Context, Counts, Inner, Micros, Server, member};
use faults::Operator;

const SECOND: Micros = 1_000_000;
/// Time after which a client gives up on a request.
const PATIENCE: Micros = 2 * SECOND;

/// A run that violated an invariant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// The seed of the run.
    pub seed: u64,
    /// The time of the violation, in microseconds since the start of the run.
    pub at: u64,
    /// The violated invariant.
    pub breach: Breach,
}

/// The summary of a run without violations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Report {
    /// The event counters of the run.
    pub counts: Counts,
    /// Number of keys whose history was too complex for the linearizability checker to decide.
    pub undecided: u64,
    /// A checksum of the event schedule. It is identical for all runs of one seed.
    pub digest: u32,
}

#[derive(Debug)]
enum Event {
    Server {
        id: u64,
        life: u64,
        inner: Inner,
    },
    Arrival {
        from: u64,
        to: u64,
        body: Body,
    },
    Start(u64),
    Resume {
        id: u64,
        life: u64,
    },
    Client(usize),
    GiveUp {
        client: usize,
        call: u64,
    },
    Fault,
    /// Partitions a follower from the leader.
    CutOff {
        leader: u64,
        tempted: u64,
    },
    /// Restarts a voter that is still in contact with the leader, and partitions it from the leader.
    RestartApart {
        leader: u64,
        voter: u64,
    },
    Operate,
    Heal,
    Look,
}

/// The complete state of a simulation run.
pub(crate) struct World {
    now: Micros,
    epoch: Instant,
    /// Logical clock that orders simultaneous events and all client operations.
    moment: u64,
    /// The scheduled events as (due time, sequence number, key in `events`).
    queue: BinaryHeap<Reverse<(Micros, u64, usize)>>,
    events: Slab<Event>,
    random: SplitMix,
    servers: BTreeMap<u64, Server>,
    network: Network,
    clients: Vec<Client>,
    /// The ID of each client's in-flight request.
    calls: Vec<Option<u64>>,
    histories: Histories,
    raft: Raft,
    model: Model,
    locks: Locks,
    queues: Queues,
    counts: Counts,
    operator: Operator,
    /// Clients send no requests before this time.
    quiet_until: Micros,
    /// The time at which all faults end.
    heals_at: Micros,
    healed: bool,
    done: bool,
    digest: u32,
    verbose: bool,
}

/// Runs the simulation for one seed. With `verbose`, prints a trace to stderr.
///
/// # Errors
///
/// Returns a [`Failure`] with the first invariant violation.
pub fn run(seed: u64, verbose: bool) -> Result<Report, Failure> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build();
    let runtime = runtime.map_err(|error| Failure {
        seed,
        at: 0,
        breach: Breach(format!("failed to build the tokio runtime: {error}")),
    })?;
    let _context = runtime.enter();
    let mut world = World::new(seed, verbose);
    let outcome = world.live(&runtime);
    let failure = |breach| Failure {
        seed,
        at: world.now,
        breach,
    };
    let undecided = outcome.map_err(failure)?;
    runtime.block_on(found(seed)).map_err(failure)?;
    Ok(Report {
        counts: world.counts,
        undecided,
        digest: world.digest,
    })
}

impl World {
    fn new(seed: u64, verbose: bool) -> Self {
        let mut random = SplitMix(seed);
        let size = [3, 3, 3, 5][usize::try_from(random.below(4)).unwrap_or(0)];
        // Some clusters start at cluster version 0 and are upgraded during the run.
        let reads = if random.below(3) == 0 { 0 } else { LEVEL_MAX };
        let members: Vec<_> = (1..=size).map(|id| member(id, reads)).collect();
        let found = |id| Server::new(id, clock(&mut random), reads, members.clone(), true);
        let servers: BTreeMap<u64, Server> =
            (1..=size).map(found).map(|server| (server.id, server)).collect();
        let clients = 6 + usize::try_from(random.below(5)).unwrap_or(0);
        let mut world = Self {
            now: 0,
            epoch: tokio::time::Instant::now().into_std(),
            moment: 0,
            queue: BinaryHeap::new(),
            events: Slab::new(),
            servers,
            network: Network::default(),
            clients: (0..clients).map(Client::new).collect(),
            calls: vec![None; clients],
            histories: Histories::default(),
            raft: Raft::default(),
            model: Model::default(),
            locks: Locks::default(),
            queues: Queues::default(),
            counts: Counts::default(),
            operator: Operator::default(),
            quiet_until: 0,
            heals_at: (5 + random.below(10)) * SECOND,
            healed: false,
            done: false,
            digest: 0,
            verbose,
            random,
        };
        for id in 1..=size {
            let at = world.random.below(200_000);
            world.schedule(at, Event::Start(id));
        }
        for client in 0..clients {
            let at = SECOND / 2 + world.random.below(SECOND);
            world.schedule(at, Event::Client(client));
        }
        world.schedule(2 * SECOND, Event::Fault);
        world.schedule(SECOND, Event::Operate);
        world.schedule(world.heals_at, Event::Heal);
        world
    }

    /// Processes events until the run ends, then runs the final checks. Returns the number of undecided
    /// histories.
    fn live(&mut self, runtime: &Runtime) -> Result<u64, Breach> {
        while !self.done {
            let Some(Reverse((at, moment, place))) = self.queue.pop() else {
                return Err(Breach(
                    "the event queue became empty before the run finished".to_owned(),
                ));
            };
            self.move_on(at, runtime);
            self.digest = crc32c::crc32c_append(self.digest, &at.to_le_bytes());
            self.digest = crc32c::crc32c_append(self.digest, &moment.to_le_bytes());
            let event = self.events.remove(place);
            self.happen(event)?;
        }
        self.final_checks()
    }

    /// Advances virtual time to `to`.
    fn move_on(&mut self, to: Micros, runtime: &Runtime) {
        let from = std::mem::replace(&mut self.now, to);
        if to > from {
            // The first poll advances the clock, so the future does not have to complete.
            let moves = pin!(tokio::time::advance(Duration::from_micros(to - from)));
            let _ = moves.poll(&mut Task::from_waker(Waker::noop()));
        }
        // Let tokio fire its timers, whose resolution is one millisecond.
        if to / 1000 > from / 1000 {
            runtime.block_on(tokio::task::yield_now());
        }
    }

    fn schedule(&mut self, after: Micros, event: Event) {
        self.moment += 1;
        let (at, moment) = (self.now + after, self.moment);
        self.queue.push(Reverse((at, moment, self.events.insert(event))));
    }

    fn say(&self, what: impl FnOnce() -> String) {
        if self.verbose {
            eprintln!("{:>7}.{:03} ms  {}", self.now / 1000, self.now % 1000, what());
        }
    }

    fn happen(&mut self, event: Event) -> Checked {
        match event {
            Event::Server { id, life, inner } => self.in_server(id, life, inner),
            Event::Arrival { from, to, body } => {
                let runs = self.servers.get(&to).filter(|server| server.process.is_some());
                let reads = self.servers.get(&from).map(|server| server.reads);
                match runs.map(|server| server.life) {
                    Some(life) if !self.network.is_cut(from, to) => {
                        self.in_server(to, life, Inner::Packet { from, reads, body })
                    }
                    _ => self.unreachable(from, to, &body),
                }
            }
            Event::Start(id) => self.start(id),
            Event::Resume { id, life } => self.resume(id, life),
            Event::Client(client) => self.client_asks(client),
            Event::GiveUp { client, call } => {
                for server in self.servers.values_mut().filter(|server| !server.paused) {
                    server.hang_up(client, call);
                }
                self.answer(client, call, &Reply::Unknown)
            }
            Event::Fault => self.fault(),
            Event::CutOff { .. } if self.healed => Ok(()),
            Event::CutOff { leader, tempted } => {
                self.network.reconnect();
                self.network.cut(leader, tempted);
                self.network.cut(tempted, leader);
                Ok(())
            }
            Event::RestartApart { leader, voter } => self.restart_apart(leader, voter),
            Event::Operate => self.operate(),
            Event::Heal => {
                self.heal();
                Ok(())
            }
            Event::Look => self.look(),
        }
    }

    fn in_server(&mut self, id: u64, life: u64, inner: Inner) -> Checked {
        let Some(server) = self.servers.get_mut(&id).filter(|server| server.life == life) else {
            return Ok(());
        };
        if server.paused {
            server.stash.push(inner);
            return Ok(());
        }
        let is_turn = matches!(inner, Inner::Turn);
        let leads = self.with(id, |server, context| {
            server.handle(inner, context)?;
            Ok(is_turn && server.status().is_some_and(|status| status.is_leader))
        })?;
        // Leadership and leases are gained only in a Raft step of the leader, so check them only then.
        if leads { self.check_leases() } else { Ok(()) }
    }

    /// Fails an RPC to an unreachable server, so that the caller gets an error.
    fn unreachable(&mut self, from: u64, to: u64, body: &Body) -> Checked {
        let (Body::Call { call, .. } | Body::Fetch { call, .. }) = *body else {
            return Ok(());
        };
        let life = self.servers.get(&from).map_or(0, |server| server.life);
        let body = Body::Answer { call, answer: None };
        let (from, server, reads) = (to, from, None);
        self.in_server(server, life, Inner::Packet { from, reads, body })
    }

    /// Runs `work` on a server and carries out the actions that it requests.
    fn with<T>(
        &mut self,
        id: u64,
        work: impl FnOnce(&mut Server, &mut Context<'_>) -> Result<T, Breach>,
    ) -> Result<T, Breach> {
        let mut acts = Vec::new();
        let Some(server) = self.servers.get_mut(&id) else {
            return Err(Breach(format!("server {id} does not exist")));
        };
        let mut context = Context {
            now: self.now,
            epoch: self.epoch,
            random: &mut self.random,
            raft: &mut self.raft,
            model: &mut self.model,
            locks: &mut self.locks,
            queues: &mut self.queues,
            counts: &mut self.counts,
            acts: &mut acts,
        };
        let done = work(server, &mut context)?;
        let life = server.life;
        for act in acts {
            match act {
                Act::Later { after, inner } => self.schedule(after, Event::Server { id, life, inner }),
                Act::Answer { client, call, reply } => self.answer(client, call, &reply)?,
                Act::Send { to, body } => {
                    for after in self.network.arrivals(&body, &mut self.random) {
                        let body = body.clone();
                        self.schedule(after, Event::Arrival { from: id, to, body });
                    }
                }
            }
        }
        Ok(done)
    }

    fn start(&mut self, id: u64) -> Checked {
        if self
            .servers
            .get(&id)
            .is_none_or(|server| server.process.is_some())
        {
            return Ok(());
        }
        self.say(|| format!("starting server {id}"));
        self.with(id, Server::start)
    }

    /// Resumes a paused process and delivers all its deferred events at once.
    fn resume(&mut self, id: u64, life: u64) -> Checked {
        let Some(server) = self.servers.get_mut(&id).filter(|server| server.life == life) else {
            return Ok(());
        };
        if !server.paused {
            return Ok(());
        }
        server.paused = false;
        let stash = std::mem::take(&mut server.stash);
        self.say(|| format!("resuming server {id}"));
        for inner in stash {
            self.in_server(id, life, inner)?;
        }
        Ok(())
    }

    /// Kills a process. Its in-flight client requests end with an unknown outcome.
    fn kill(&mut self, id: u64, power: bool) -> Checked {
        for (client, call) in self.with(id, |server, context| server.die(power, context))? {
            self.answer(client, call, &Reply::Unknown)?;
        }
        Ok(())
    }

    fn client_asks(&mut self, client: usize) -> Checked {
        if self.healed && self.now > self.heals_at + 2 * SECOND {
            return Ok(());
        }
        if self.now < self.quiet_until {
            let after = self.quiet_until - self.now + self.random.below(50_000);
            self.schedule(after, Event::Client(client));
            return Ok(());
        }
        self.moment += 1;
        let call = self.moment;
        let mut around = Surroundings {
            now_ms: self.now / 1000,
            moment: call,
            random: &mut self.random,
            histories: &mut self.histories,
            locks: &mut self.locks,
            queues: &mut self.queues,
        };
        let Some(request) = self.clients[client].ask(&mut around) else {
            self.schedule(50_000, Event::Client(client));
            return Ok(());
        };
        self.calls[client] = Some(call);
        self.schedule(PATIENCE, Event::GiveUp { client, call });
        let at = self.random.below(self.servers.len() as u64);
        let server = self.servers.values().nth(usize::try_from(at).unwrap_or(0));
        let Some((id, runs, paused)) =
            server.map(|server| (server.id, server.process.is_some(), server.paused))
        else {
            return self.answer(client, call, &Reply::Refused);
        };
        if !runs {
            return self.answer(client, call, &Reply::Refused);
        }
        if paused {
            // A paused server does not accept the request, so the client times out.
            return Ok(());
        }
        self.with(id, |server, context| {
            server.request(client, call, request, context)
        })
    }

    fn answer(&mut self, client: usize, call: u64, reply: &Reply) -> Checked {
        if self.calls[client].take_if(|waits| *waits == call).is_none() {
            return Ok(());
        }
        if !matches!(reply, Reply::Unknown | Reply::Refused) {
            self.counts.answered += 1;
        }
        self.moment += 1;
        let mut around = Surroundings {
            now_ms: self.now / 1000,
            moment: self.moment,
            random: &mut self.random,
            histories: &mut self.histories,
            locks: &mut self.locks,
            queues: &mut self.queues,
        };
        self.clients[client].hear(reply, &mut around)?;
        let pause = match reply {
            Reply::Refused => 20_000 + self.random.below(50_000),
            _ => self.random.below(30_000),
        };
        self.schedule(pause, Event::Client(client));
        Ok(())
    }

    fn check_leases(&mut self) -> Checked {
        let members = self.servers.values().filter_map(|server| {
            let status = server.status()?;
            Some((server.id, status.term, status.is_leader, server.has_lease()))
        });
        let members: Vec<_> = members.collect();
        for (id, term, _, _) in members.iter().filter(|member| member.2) {
            self.counts.reigns += u64::from(self.raft.leads(*id, *term)?);
        }
        Raft::leases(&members)
    }
}

/// Returns a random clock rate between 95 and 105 percent.
fn clock(random: &mut SplitMix) -> u32 {
    95 + u32::try_from(random.below(11)).unwrap_or(0)
}
