//! What a server decides, without a clock, a thread, a socket or a file.
//!
//! ```text
//!            ┌─ Server ──────────────────────────────────────────────────┐
//! Event ───> │ consensus   role, serving   proposals   rounds for reads  │ ───> Action
//! Moment ──> │ timers      members         snapshots   stopping          │ ───> when to come again
//!            └───────────────────────────────────────────────────────────┘
//! ```
//! [`Server::turn`] takes what happened and answers what is to be done, in order. The threads of `lictor-node` do it, and
//! what comes of it is the next [`Event`]. A simulation plays those threads, and so runs this very code.
//!
//! A turn is short, since heartbeats wait for it. Work that grows with the state is an action too: to arm all timers
//! ([`Action::Arm`]), to go through the catalog ([`Action::Look`]).
//!
//! One part is shared: the [`Timers`]. A renewal and the check of a lock-delay are a look-up there, which costs far less than
//! to wake a thread.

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
