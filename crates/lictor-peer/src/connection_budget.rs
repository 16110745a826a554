//! Divides the process's file descriptors among its inbound connections.
//!
//! ```text
//! │ heartbeats │ first tunnels │ API clients, further tunnels │ files, other servers, handshakes │
//! └── reserved for all live agents ──┘                        └── an eighth of the limit ────────┘
//! ```
//!
//! A class may use the room of the classes after it, but not the room that is reserved for those before it. Other
//! clients therefore cannot keep out the client agents of a failed server, whose sessions would be invalidated.

use std::sync::Arc;

use parking_lot::Mutex;

/// The number of agents for which room is reserved in addition to the known ones. Joining servers also use it.
const SPARE_AGENTS: usize = 32;

/// The purpose of an inbound connection, from the most to the least important.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionClass {
    /// The connection that carries a client agent's heartbeats, or a connection of a server that is not a member yet.
    Heartbeat,
    /// The first stream of a client agent. It is enough to renew the sessions of the agent's clients.
    FirstTunnel,
    /// A client of the HTTP API, or a further stream of a client agent.
    Api,
}

/// The use of one [`ConnectionClass`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectionUsage {
    /// The number of open connections.
    pub open: usize,
    /// The number of connections that the class can have while the other classes keep theirs.
    pub limit: usize,
    /// The number of connections refused since startup.
    pub refused: u64,
}

/// The limit on the inbound connections of a process. Clones share their counts.
#[derive(Debug, Clone)]
pub struct ConnectionBudget(Arc<Mutex<Counts>>);

#[derive(Debug)]
struct Counts {
    capacity: usize,
    agents: usize,
    /// Indexed by [`ConnectionClass`].
    open: [usize; 3],
    refused: [u64; 3],
}

/// Counts one connection against a [`ConnectionBudget`] until it is dropped.
#[derive(Debug)]
pub struct ConnectionSlot {
    budget: ConnectionBudget,
    class: ConnectionClass,
}

/// Returns the process's limit on open files.
pub(crate) fn open_files_max() -> usize {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    limit
        .and_then(|limit| usize::try_from(limit).ok())
        .unwrap_or(usize::MAX)
}

impl Default for ConnectionBudget {
    /// Returns a budget of about seven eighths of the open file limit.
    fn default() -> Self {
        let files = open_files_max();
        Self::new(files - (files / 8).max(256).min(files / 2))
    }
}

impl ConnectionBudget {
    /// Creates a budget of `capacity` connections.
    pub fn new(capacity: usize) -> Self {
        Self(Arc::new(Mutex::new(Counts {
            capacity,
            agents: 0,
            open: [0; 3],
            refused: [0; 3],
        })))
    }

    /// Reserves room for two connections of each of the cluster's live client agents, but at most three quarters of the
    /// capacity. Returns [`Self::has_room_for_all_agents`].
    pub fn reserve_for_agents(&self, agents: usize) -> bool {
        self.0.lock().agents = agents;
        self.has_room_for_all_agents()
    }

    /// Returns whether the connection limit is high enough to reserve two connections for every client agent in the cluster.
    pub fn has_room_for_all_agents(&self) -> bool {
        let counts = self.0.lock();
        counts.agents.saturating_mul(2) <= counts.reserved_max()
    }

    /// Returns the number of agents for which room is reserved.
    pub fn agents(&self) -> usize {
        self.0.lock().agents
    }

    /// Admits a connection, or returns `None` if its class has no room.
    pub fn try_admit(&self, class: ConnectionClass) -> Option<ConnectionSlot> {
        let mut counts = self.0.lock();
        if counts.room(class) == 0 {
            counts.refused[class as usize] += 1;
            return None;
        }
        counts.open[class as usize] += 1;
        Some(ConnectionSlot {
            budget: self.clone(),
            class,
        })
    }

    /// Returns the current use of `class`.
    pub fn usage(&self, class: ConnectionClass) -> ConnectionUsage {
        let counts = self.0.lock();
        let open = counts.open[class as usize];
        ConnectionUsage {
            open,
            limit: open + counts.room(class),
            refused: counts.refused[class as usize],
        }
    }
}

impl Counts {
    fn reserved_max(&self) -> usize {
        self.capacity / 4 * 3
    }

    /// Returns the number of further connections that `class` may open.
    fn room(&self, class: ConnectionClass) -> usize {
        let (before, others) = self.open.split_at(class as usize);
        let reserved = (self.agents + SPARE_AGENTS).saturating_mul(before.len());
        let taken = before
            .iter()
            .sum::<usize>()
            .max(reserved.min(self.reserved_max()));
        self.capacity.saturating_sub(taken + others.iter().sum::<usize>())
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.budget.0.lock().open[self.class as usize] -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::ConnectionClass::{Api, FirstTunnel, Heartbeat};
    use super::*;

    fn fill(budget: &ConnectionBudget, class: ConnectionClass) -> Vec<ConnectionSlot> {
        std::iter::from_fn(|| budget.try_admit(class)).collect()
    }

    #[test]
    fn each_class_leaves_the_room_of_more_important_ones() {
        let budget = ConnectionBudget::new(1000);
        assert!(budget.reserve_for_agents(100 - SPARE_AGENTS));

        let slots = [Api, FirstTunnel, Heartbeat].map(|class| fill(&budget, class));

        assert_eq!(slots.each_ref().map(Vec::len), [800, 100, 100]);
        let usage = ConnectionUsage {
            open: 800,
            limit: 800,
            refused: 1,
        };
        assert_eq!(budget.usage(Api), usage);
        drop(slots);
        assert_eq!(fill(&budget, Heartbeat).len(), 1000);
    }

    #[test]
    fn too_many_agents_leave_a_quarter_to_other_clients() {
        let budget = ConnectionBudget::new(1000);

        assert!(budget.reserve_for_agents(375) && !budget.reserve_for_agents(5000));

        assert_eq!(fill(&budget, Api).len(), 250);
    }
}
