//! Simulated clients, each with one request in flight. The workloads are registers and counters, bank
//! transfers, locks, fair locks and blocking queries.

mod bank;
mod locks;
mod queues;
mod registers;
mod watchers;

use lictor_raft::SplitMix;

use crate::check::linear::Operation;
use crate::check::{Checked, Locks, Queues};
use crate::request::{Reply, Request};
use bytes::Bytes;
use std::collections::BTreeMap;

pub(crate) use bank::{Bank, check_total};
pub(crate) use registers::{Registers, parse};

/// The operation histories that all clients record.
#[derive(Debug, Default)]
pub(crate) struct Histories {
    /// The operations on each key.
    pub(crate) keys: BTreeMap<Bytes, Vec<Operation>>,
    /// For each counter, the number of acknowledged increments and the number that may have been applied.
    pub(crate) counters: BTreeMap<Bytes, (u64, u64)>,
    /// The last unique value assigned to a write.
    pub(crate) last_value: u64,
}

/// The simulation state that a client can access.
pub(crate) struct Surroundings<'a> {
    /// True simulation time in milliseconds.
    pub(crate) now_ms: u64,
    /// Logical time, which orders invocations and responses.
    pub(crate) moment: u64,
    pub(crate) random: &'a mut SplitMix,
    pub(crate) histories: &'a mut Histories,
    pub(crate) locks: &'a mut Locks,
    pub(crate) queues: &'a mut Queues,
}

/// The state machine of one simulated client.
pub(crate) enum Client {
    Registers(Registers),
    Bank(Bank),
    Locks(Box<locks::Locker>),
    Watcher(Box<watchers::Watcher>),
    Queues(Box<queues::Queuer>),
}

impl Client {
    /// Creates client number `number`. The number determines the workload.
    pub(crate) fn new(number: usize) -> Self {
        match number % 6 {
            0 | 1 => Self::Registers(Registers::default()),
            2 => Self::Locks(Box::default()),
            3 => Self::Watcher(Box::default()),
            4 => Self::Queues(Box::default()),
            _ => Self::Bank(Bank::default()),
        }
    }

    /// Returns the client's next request, or `None` if it is idle.
    pub(crate) fn ask(&mut self, around: &mut Surroundings<'_>) -> Option<Request> {
        match self {
            Self::Registers(client) => Some(client.ask(around)),
            Self::Bank(client) => Some(client.ask(around)),
            Self::Locks(client) => client.ask(around),
            Self::Watcher(client) => Some(client.ask(around)),
            Self::Queues(client) => client.ask(around),
        }
    }

    /// Processes the reply to the client's last request.
    ///
    /// # Errors
    ///
    /// Returns a violation if the reply breaks an invariant.
    pub(crate) fn hear(&mut self, reply: &Reply, around: &mut Surroundings<'_>) -> Checked {
        match self {
            Self::Registers(client) => client.hear(reply, around),
            Self::Bank(client) => client.hear(reply),
            Self::Locks(client) => client.hear(reply, around),
            Self::Watcher(client) => client.hear(reply),
            Self::Queues(client) => client.hear(reply, around),
        }
    }
}
