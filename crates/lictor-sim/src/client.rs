//! Simulated clients, each with one request in flight. The workloads are registers and counters, bank
//! transfers, locks, fair locks, blocking queries and ACL tokens.

mod bank;
mod contenders;
mod fair_locks;
mod locks;
mod registers;
mod tokens;
mod watchers;

use lictor_raft::SplitMix;

use crate::invariants::linearizability::Operation;
use crate::invariants::{CheckResult, FencingChecker, LockChecker, QueueChecker};
use crate::request::{Reply, Request};
use bytes::Bytes;
use std::collections::BTreeMap;

pub(crate) use bank::{BankClient, check_total};
pub(crate) use registers::{RegisterClient, parse_value};

/// The operation histories that all clients record.
#[derive(Debug, Default)]
pub(crate) struct Histories {
    /// The operations on each key.
    pub(crate) keys: BTreeMap<Bytes, Vec<Operation>>,
    /// For each counter, the number of acknowledged increments and the number that may have been applied.
    pub(crate) counters: BTreeMap<Bytes, (u64, u64)>,
    /// The most recent number assigned to a write. Each write stores a new number, so that a read identifies
    /// the write that it observed.
    pub(crate) last_value: u64,
    pub(crate) fencing: FencingChecker,
}

/// The simulation state that a client can access.
pub(crate) struct ClientContext<'a> {
    /// The current time in milliseconds on the simulator's drift-free clock.
    pub(crate) now_ms: u64,
    /// Logical time, which orders invocations and responses.
    pub(crate) sequence: u64,
    pub(crate) random: &'a mut SplitMix,
    /// Whether the servers of this run keep values on disk.
    pub(crate) has_values_on_disk: bool,
    pub(crate) histories: &'a mut Histories,
    pub(crate) locks: &'a mut LockChecker,
    pub(crate) queues: &'a mut QueueChecker,
}

/// The state machine of one simulated client.
pub(crate) enum Client {
    Registers(RegisterClient),
    Bank(BankClient),
    Locks(Box<locks::LockClient>),
    Contender(Box<contenders::Contender>),
    Watcher(Box<watchers::WatchClient>),
    Queues(Box<fair_locks::FairLockClient>),
    Tokens,
}

impl Client {
    /// Creates client number `number`. The number determines the workload.
    pub(crate) fn new(number: usize) -> Self {
        match number % 6 {
            0 | 1 => Self::Registers(RegisterClient::default()),
            2 => Self::Locks(Box::default()),
            3 => Self::Watcher(Box::default()),
            4 => Self::Queues(Box::default()),
            _ => Self::Bank(BankClient::default()),
        }
    }

    /// Returns additional clients that make lock queues form: three for one KV lock, and two for the fair
    /// locks.
    pub(crate) fn contenders() -> impl Iterator<Item = Self> {
        let kv = (0..3).map(|_| Self::Contender(Box::default()));
        kv.chain((0..2).map(|_| Self::Queues(Box::default())))
    }

    /// Returns the client's next request, or `None` if it is idle.
    pub(crate) fn next_request(&mut self, context: &mut ClientContext<'_>) -> Option<Request> {
        match self {
            Self::Registers(client) => Some(client.next_request(context)),
            Self::Bank(client) => Some(client.next_request(context)),
            Self::Locks(client) => client.next_request(context),
            Self::Contender(client) => client.next_request(context),
            Self::Watcher(client) => Some(client.next_request(context)),
            Self::Queues(client) => client.next_request(context),
            Self::Tokens => tokens::next_request(context),
        }
    }

    /// Processes the reply to the client's last request.
    pub(crate) fn on_reply(&mut self, reply: &Reply, context: &mut ClientContext<'_>) -> CheckResult {
        match self {
            Self::Registers(client) => client.on_reply(reply, context),
            Self::Bank(client) => client.on_reply(reply),
            Self::Locks(client) => client.on_reply(reply, context),
            Self::Contender(client) => client.on_reply(reply, context),
            Self::Watcher(client) => client.on_reply(reply),
            Self::Queues(client) => client.on_reply(reply, context),
            Self::Tokens => Ok(()),
        }
    }
}
