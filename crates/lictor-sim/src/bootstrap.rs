//! Simulates the bootstrap part of the membership state machine in many more configurations than the full simulation, while
//! messages are delayed or lost and processes crash.
//!
//! Only some servers may have `bootstrap_expect`, and the join addresses may point in one direction only.
//!
//! After the faults end, exactly one cluster must exist, and every server in its initial membership must have
//! started as a member of it. Otherwise the cluster would have a voter that never votes.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use lictor_core::{
    ClusterMembership, JoinSettings, Link, LocalMember, MEMBER_TICK, MemberContext, MemberEffect,
};
use lictor_proto::CLUSTER_VERSION_MAX;
use lictor_proto::v1::{BootstrapRecord, Hello};
use lictor_raft::SplitMix;

use crate::invariants::{CheckResult, InvariantViolation, ensure};
use crate::random::stream;
use crate::server::{host_address, member};

/// Duration of the fault phase. The servers then have `RECOVERY_TIMEOUT` to bootstrap.
const FAULT_DURATION: Duration = Duration::from_secs(8);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);
/// Time after which a greeting without a response fails.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);

struct Machine {
    settings: JoinSettings,
    join_addresses: Vec<String>,
    /// The bootstrap record, which survives a crash.
    disk: Option<BootstrapRecord>,
    /// The running process, and the time of its start.
    process: Option<(Duration, LocalMember)>,
}

/// A process: its machine, and the time of its start.
type Process = (u64, Duration);

enum Event {
    Start(u64),
    Crash(u64),
    Tick(Process),
    /// A greeting from the process arrives at the address.
    Request(Process, String, Box<Hello>),
    /// The process's greeting to the address ends.
    Response(Process, String, Option<Box<Hello>>),
}

struct BootstrapSim {
    machines: BTreeMap<u64, Machine>,
    seed: u64,
    /// The random streams by name. Each kind of fault has its own.
    streams: BTreeMap<&'static str, SplitMix>,
    now: Duration,
    /// The pending events, by time and number.
    events: BTreeMap<(Duration, u64), Event>,
    /// The last number that was used for an event or a cluster ID.
    counter: Cell<u64>,
}

/// Runs the bootstrap simulation for a seed.
pub(crate) fn simulate_bootstrap(seed: u64) -> CheckResult {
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
        let join_addresses: Vec<_> = (1..=count).filter(names).map(host_address).collect();
        let settings = JoinSettings {
            expect: match settings {
                0 => u32::from(id == configured),
                1 if id != configured && random.below(3) > 0 => 0,
                _ => expect,
            },
            has_join_addresses: !join_addresses.is_empty(),
            ..JoinSettings::default()
        };
        (
            id,
            Machine {
                settings,
                join_addresses,
                disk: None,
                process: None,
            },
        )
    };
    let mut sim = BootstrapSim {
        machines: (1..=count).map(machine).collect(),
        seed,
        streams: BTreeMap::new(),
        now: Duration::ZERO,
        events: BTreeMap::new(),
        counter: Cell::new(0),
    };
    (1..=count).for_each(|id| sim.handle(Event::Crash(id)));
    while let Some(((at, _), event)) = sim.events.pop_first() {
        // A second cluster could still appear while some servers are unreachable.
        if at > FAULT_DURATION + RECOVERY_TIMEOUT || at > FAULT_DURATION && sim.check_bootstrapped().is_ok() {
            break;
        }
        sim.now = at;
        sim.handle(event);
    }
    sim.check_bootstrapped()
}

impl BootstrapSim {
    fn random_delay(&mut self, name: &'static str, millis: u64) -> Duration {
        let random = self
            .streams
            .entry(name)
            .or_insert_with(|| stream(self.seed, name));
        Duration::from_millis(random.below(millis))
    }

    fn inject_fault(&mut self, name: &'static str, one_in: u64) -> bool {
        self.now < FAULT_DURATION && self.random_delay(name, one_in).is_zero()
    }

    fn schedule(&mut self, after: Duration, event: Event) {
        self.counter.set(self.counter.get() + 1);
        self.events.insert((self.now + after, self.counter.get()), event);
    }

    /// Delivers a request or a response after a delay, or loses it.
    fn transmit(&mut self, event: Event) {
        let delay = if self.inject_fault("bootstrap delay", 10) {
            self.random_delay("bootstrap delay", 900)
        } else {
            self.random_delay("bootstrap latency", 5)
        };
        match event {
            Event::Request(from, to, _) | Event::Response(from, to, _)
                if self.inject_fault("bootstrap loss", 30) =>
            {
                self.schedule(HELLO_TIMEOUT, Event::Response(from, to, None));
            }
            event => self.schedule(delay, event),
        }
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Start(id) => self.start(id),
            Event::Crash(id) => {
                self.machines
                    .entry(id)
                    .and_modify(|machine| machine.process = None);
                let delay = Duration::from_millis(1) + self.random_delay("bootstrap start", 1000);
                self.schedule(delay, Event::Start(id));
            }
            Event::Tick(process) => {
                if self.step(process, LocalMember::tick).is_some() {
                    self.schedule(MEMBER_TICK, Event::Tick(process));
                }
            }
            Event::Request(from, to, hello) => {
                let receiver = self.machines.iter().find(|(id, _)| host_address(**id) == to);
                let receiver = receiver.and_then(|(id, machine)| Some((*id, machine.process.as_ref()?.0)));
                let respond = |member: &mut LocalMember, context: MemberContext<'_>| {
                    member.handle_hello(&hello, context)
                };
                let response = receiver.and_then(|receiver| self.step(receiver, respond));
                self.transmit(Event::Response(from, to, response.map(Box::new)));
            }
            Event::Response(from, to, hello) => {
                let result = hello.map(|hello| Some(*hello)).ok_or_else(String::new);
                self.step(from, |member, context| {
                    member.handle_hello_result(&to, result, context);
                });
            }
        }
    }

    fn start(&mut self, id: u64) {
        let Some(machine) = self.machines.get_mut(&id) else {
            return;
        };
        let member = LocalMember::new(
            member(id, id, CLUSTER_VERSION_MAX),
            0,
            machine.settings.clone(),
            machine.disk.clone(),
        );
        machine.process = Some((self.now, member));
        let addresses = machine.join_addresses.clone();
        self.step((id, self.now), |member, context| {
            member.set_join_addresses(addresses, context);
        });
        self.schedule(Duration::ZERO, Event::Tick((id, self.now)));
        if self.inject_fault("bootstrap crash", 3) {
            let lifetime = self.random_delay("bootstrap crash", 3000);
            self.schedule(lifetime, Event::Crash(id));
        }
    }

    /// Calls the state machine of a process and carries out the effects. Returns `None` if the process has ended.
    fn step<T>(
        &mut self,
        process: Process,
        call: impl FnOnce(&mut LocalMember, MemberContext<'_>) -> T,
    ) -> Option<T> {
        let machine = self.machines.get_mut(&process.0)?;
        let (started, member) = machine
            .process
            .as_mut()
            .filter(|(started, _)| *started == process.1)?;
        let context = MemberContext {
            now: self.now.saturating_sub(*started),
            membership: &ClusterMembership::default(),
            leader: None,
            link: &|_| Link::default(),
            new_cluster_id: &|| self.counter.replace(self.counter.get() + 1).to_string(),
        };
        let (result, mut requests) = (call(member, context), Vec::new());
        for effect in member.take_effects() {
            match effect {
                MemberEffect::Save(record) => machine.disk = record,
                // A server does not greet itself.
                MemberEffect::Greet(to, hello) if to != host_address(process.0) => {
                    requests.push(Event::Request(process, to, hello));
                }
                _ => {}
            }
        }
        for request in requests {
            self.transmit(request);
        }
        Some(result)
    }

    fn check_bootstrapped(&self) -> CheckResult {
        let records = self
            .machines
            .iter()
            .filter_map(|(id, machine)| Some((*id, machine.disk.as_ref()?)));
        let started: Vec<_> = records.filter(|(_, record)| record.is_complete).collect();
        let (_, first) = started
            .first()
            .ok_or_else(|| InvariantViolation("no cluster was bootstrapped".to_owned()))?;
        ensure(started.iter().all(|(_, record)| record == first), || {
            "two different clusters were bootstrapped".to_owned()
        })?;
        let initial: Vec<u64> = first.servers.iter().map(|server| server.raft_id).collect();
        let ids: Vec<u64> = started.iter().map(|(id, _)| *id).collect();
        ensure(ids == initial, || {
            format!("the initial members are {initial:?}, but only {ids:?} started as initial members")
        })
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn all_initial_members_start_in_one_cluster() {
        for seed in 1..=300 {
            assert_eq!(super::simulate_bootstrap(seed), Ok(()), "seed {seed}");
        }
    }
}
