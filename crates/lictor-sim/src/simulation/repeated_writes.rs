//! The workload for the checkers of exactly-once writes and of availability, and the loss of responses.
//!
//! Its clients wait for as long as a request takes. Half of the writes go through a client agent, which retries them with the
//! production code's [`OutgoingWrite`]. The agent's connections are simulated here: an attempt can lose its response, or arrive
//! long after the agent has given it up.

use std::collections::BTreeMap;
use std::sync::Arc;

use lictor_node::{Consistency, OutgoingWrite, ProposeError, RequestWrite, Verdict, WriteIdentity};
use lictor_proto::v1::KvSet;
use lictor_proto::{Command, LogIndex};
use lictor_raft::SplitMix;
use lictor_state::Outcome;
use parking_lot::Mutex;

use super::faults::FaultKind;
use super::{SECOND, World};
use crate::invariants::{CheckResult, NUMBERED_PREFIX, WriteResult};
use crate::network::{LONG_DELAY_MAX, Resets};
use crate::random::{choose, fork};
use crate::server::Micros;

/// Interval between two steps of the workload.
const STEP: Micros = 20_000;
/// Time without a response after which the agent moves to another server.
const AGENT_PATIENCE: Micros = 3 * SECOND / 2;
/// Time after which the agent gives up a write, as with the default `rpc_hold_timeout`.
const AGENT_HOLD: Micros = 7 * SECOND;

/// Resets the connection of up to one in ten RPCs and write attempts of the client agent, for the whole run.
pub(super) const LOST_RESPONSES: FaultKind = FaultKind::new("lost responses", |world, random| {
    world.network.resets = Some(Resets {
        permille: 5 + random.below(95),
        random: fork(random),
    });
    Ok(())
});

type ProposeResult = Result<Outcome, ProposeError>;

/// The state of the workload.
#[derive(Debug, Default)]
pub(super) struct RepeatedWrites {
    last_number: u64,
    /// The agent's upstream server, and the committed index from that server's last heartbeat response.
    upstream: Option<(u64, Option<LogIndex>)>,
    /// The agent's open writes, by number.
    open: BTreeMap<u64, AgentWrite>,
    /// The responses since the last step.
    pub(super) responses: Arc<Mutex<Vec<Response>>>,
}

#[derive(Debug)]
struct AgentWrite {
    write: OutgoingWrite,
    arrived: Micros,
    /// The time at which the attempt in flight was sent, which identifies it.
    in_flight: Option<Micros>,
}

/// A server's response to the workload.
#[derive(Debug)]
pub(super) enum Response {
    /// The result of a write that was sent to the server directly.
    Write {
        server: u64,
        sent: Micros,
        number: u64,
        result: ProposeResult,
    },
    /// The result of the agent's attempt.
    Attempt {
        sent: Micros,
        number: u64,
        result: ProposeResult,
    },
    /// The error of a read or a renewal.
    Failure {
        server: u64,
        sent: Micros,
        error: String,
    },
}

impl World {
    /// Runs one step of the workload, and schedules the next.
    pub(super) fn step_repeated_writes(&mut self, random: &mut SplitMix) -> CheckResult {
        self.watch_single_fault(STEP)?;
        let responses = std::mem::take(&mut *self.writes.responses.lock());
        for response in responses {
            self.handle_response(response)?;
        }
        if self.now > self.heals_at + 2 * SECOND {
            return Ok(());
        }
        self.later(STEP, random, Self::step_repeated_writes);
        if self.now < self.quiet_until {
            return Ok(());
        }
        if !self.healed {
            self.start_request(random)?;
        }
        let numbers: Vec<_> = self.writes.open.keys().copied().collect();
        numbers
            .into_iter()
            .try_for_each(|number| self.step_agent(number, random))
    }

    fn start_request(&mut self, random: &mut SplitMix) -> CheckResult {
        let (server, sent, responses) = (self.pick(random), self.now, Arc::clone(&self.writes.responses));
        self.writes.last_number += 1;
        let number = self.writes.last_number;
        match random.below(16) {
            0 => self.run_request(server, |node| async move {
                let result = node.propose(command(number)).await;
                responses.lock().push(Response::Write {
                    server,
                    sent,
                    number,
                    result,
                });
            }),
            1 => {
                let write = AgentWrite {
                    write: OutgoingWrite::exactly_once(),
                    arrived: sent,
                    in_flight: None,
                };
                self.writes.open.insert(number, write);
                Ok(())
            }
            mode @ (2 | 3) => self.run_request(server, |node| async move {
                let consistency = if mode == 2 {
                    Consistency::Default
                } else {
                    Consistency::Consistent
                };
                if let Err(error) = node.read(consistency).await {
                    let error = format!("read: {error}");
                    responses.lock().push(Response::Failure { server, sent, error });
                }
            }),
            // The agent sends a heartbeat, which refreshes its committed index.
            4 => {
                self.writes.upstream = self.writes.upstream.and_then(|(server, _)| self.greet(server));
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Returns `server` and its heartbeat response, if it responds.
    fn greet(&self, server: u64) -> Option<(u64, Option<LogIndex>)> {
        let process = self
            .servers
            .get(&server)
            .filter(|server| !server.paused)?
            .process
            .as_ref()?;
        Some((server, process.writes_since()))
    }

    /// Sends the next attempt of a write, or gives up the one in flight.
    fn step_agent(&mut self, number: u64, random: &mut SplitMix) -> CheckResult {
        if self.writes.upstream.is_none() {
            self.writes.upstream = self.greet(self.pick(random));
        }
        let (now, upstream) = (self.now, self.writes.upstream);
        let Some(open) = self.writes.open.get_mut(&number) else {
            return Ok(());
        };
        if let Some(sent) = open.in_flight {
            if now < sent + AGENT_PATIENCE {
                return Ok(());
            }
            let mut others = self.server_ids();
            others.retain(|id| upstream.is_none_or(|(old, _)| old != *id));
            self.writes.upstream = choose(others.into_iter(), random).and_then(|server| self.greet(server));
            return self.finish_attempt(number, sent, &Err(ProposeError::OutcomeUnknown));
        }
        if now >= open.arrived + AGENT_HOLD {
            let error = if open.write.is_in_doubt() {
                ProposeError::OutcomeUnknown
            } else {
                ProposeError::NoLeader
            };
            return self.finish_agent_write(number, &Err(error));
        }
        let Some((server, identity)) =
            upstream.and_then(|(server, since)| Some((server, open.write.start(since)?)))
        else {
            return Ok(());
        };
        open.in_flight = Some(now);
        self.stats.agent_repeats += u64::from(identity.is_some_and(|identity| identity.attempt > 0));
        let Some(delay) = self.network.reset() else {
            return self.deliver_attempt(server, (number, now), identity, random);
        };
        self.stats.responses_lost += 1;
        self.later(delay, random, move |world, random| {
            world.deliver_attempt(server, (number, now), identity, random)
        });
        self.finish_attempt(number, now, &Err(ProposeError::OutcomeUnknown))
    }

    /// Makes a server execute one attempt of the agent's write, as its HTTP layer would. A paused server does so when it
    /// resumes.
    fn deliver_attempt(
        &mut self,
        server: u64,
        (number, sent): (u64, Micros),
        identity: Option<WriteIdentity>,
        random: &mut SplitMix,
    ) -> CheckResult {
        let Some(receiver) = self.servers.get(&server) else {
            return Ok(());
        };
        if receiver.paused && self.now < sent + LONG_DELAY_MAX {
            self.later(STEP, random, move |world, random| {
                world.deliver_attempt(server, (number, sent), identity, random)
            });
            return Ok(());
        }
        let responses = Arc::clone(&self.writes.responses);
        self.run_request(server, |node| async move {
            let write = RequestWrite::new(identity, "", false);
            let result = write.scope(node.propose(command(number))).await;
            responses.lock().push(Response::Attempt { sent, number, result });
        })
    }

    fn handle_response(&mut self, response: Response) -> CheckResult {
        match response {
            Response::Write {
                server,
                sent,
                number,
                result,
            } => self.check_write(Some(server), sent, number, &result),
            Response::Attempt { sent, number, result } => self.finish_attempt(number, sent, &result),
            Response::Failure { server, sent, error } => self.check_failure(Some(server), sent, &error),
        }
    }

    /// Ends the attempt that was sent at `sent`, unless the agent has given it up.
    fn finish_attempt(&mut self, number: u64, sent: Micros, result: &ProposeResult) -> CheckResult {
        let open = self.writes.open.get_mut(&number);
        let Some(open) = open.filter(|open| open.in_flight == Some(sent)) else {
            return Ok(());
        };
        open.in_flight = None;
        match open.write.finish_with(result) {
            Verdict::Respond => self.finish_agent_write(number, result),
            Verdict::Unknown => self.finish_agent_write(number, &Err(ProposeError::OutcomeUnknown)),
            Verdict::Retry => Ok(()),
        }
    }

    fn finish_agent_write(&mut self, number: u64, result: &ProposeResult) -> CheckResult {
        let arrived = self.writes.open.remove(&number).map_or(0, |open| open.arrived);
        self.check_write(None, arrived, number, result)
    }

    fn check_write(
        &mut self,
        server: Option<u64>,
        sent: Micros,
        number: u64,
        result: &ProposeResult,
    ) -> CheckResult {
        let seen = match result {
            Ok(outcome) => WriteResult::Applied(matches!(outcome, Outcome::Bool(true))),
            Err(ProposeError::OutcomeUnknown) => WriteResult::Unknown,
            Err(_) => WriteResult::Refused,
        };
        self.model.writes.on_result(number, seen)?;
        match result {
            Ok(_) => Ok(()),
            Err(error) => self.check_failure(server, sent, &format!("write {number}: {error}")),
        }
    }
}

/// Returns the write with this number. One in three is a check-and-set, which succeeds only for a new key.
fn command(number: u64) -> Command {
    Command::KvSet(KvSet {
        key: format!("{NUMBERED_PREFIX}{}", number / 64).into(),
        flags: number,
        cas: number.is_multiple_of(3).then_some(0),
        ..KvSet::default()
    })
}
