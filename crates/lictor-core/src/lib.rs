//! The decision logic of a server, free of I/O: it uses no clock, thread, socket or file.
//!
//! ```text
//!                 ┌─ Server ──────────────────────────────────────────────┐
//! Event ────────> │ Raft     role        proposals        ReadIndex       │ ───> Action
//! StepContext ──> │ timers   autopilot   Raft snapshots   shutdown        │ ───> next deadline
//!                 └───────────────────────────────────────────────────────┘
//! ```
//! [`Server::step`] consumes events and returns an ordered list of actions. The threads of `lictor-node`
//! execute the actions and report each result as a new [`Event`]. The simulator replaces those threads, so it
//! runs this same code.
//!
//! A step must be short, because it delays heartbeats. Work that is proportional to the size of the state is
//! therefore also an action: arming all timers ([`Action::ArmTimers`]) and scanning the catalog
//! ([`Action::CollectHealth`]).
//!
//! Only the [`Timers`] are shared with other threads. A session renewal or a lock-delay check is a single
//! lookup there, which is much cheaper than waking the Raft thread.

mod convoy;
mod gate;
mod io;
mod keeper;
mod pins;
mod roster;
mod server;
mod signs;
mod timers;

pub use gate::Proof;
pub use io::{Action, Asker, Event, Moment, ProposeError, Reign, Role};
pub use keeper::{Autopilot, Joiner, TAKEN_OUT, deregistration, renewed};
pub use roster::{Roster, address};
pub use server::Server;
pub use signs::{
    ALIVE_WITHIN, DEAD_AFTER, HEALTH_CHECK, Heard, Nodes, Signs, Survey, client_agents, former_servers,
};
pub use timers::Timers;
