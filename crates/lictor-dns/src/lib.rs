//! Consul's DNS interface: finds nodes and healthy service instances by name, over UDP and TCP.
//!
//! ```text
//! udp, tcp ─> request ─> handler ─> name ─> cache ─> catalog ─> the local state, or the upstream server
//!                           │                           │
//!                           └─> recursor             records ─> response (trim and encode)
//! ```
//!
//! Each UDP socket has dedicated threads, which respond without a task or a thread switch. Only a query that must
//! wait, for a leader, a server or a recursor, continues as a tokio task. Each TCP connection is one task.
//!
//! Servers and client agents build responses with the same code and their own settings. They differ only in
//! where `catalog` finds the rows. `lictor-query` selects those rows, as it does for the HTTP API.

mod cache;
mod catalog;
mod handler;
mod metrics;
mod name;
mod records;
mod recursor;
mod request;
mod response;
mod server;
mod settings;
mod tcp;
mod udp;

pub use catalog::Acl;
pub use handler::{Handler, InvalidDomain};
pub use request::{Client, Transport};
pub use server::{Listener, Server};
pub use settings::{Settings, Soa};
