//! TCP connections for networks that lose packets, and the verification of their [TLS certificates](tls).
//!
//! A host that loses power, or a firewall that forgets a flow, sends nothing to say so. Every TCP socket of Lictor
//! therefore gets keepalive from [`configure`]. A [`Connection`] also detects a peer that vanishes while data is in
//! flight. [`connect`] keeps a silent address of a host from delaying the others.

mod connection;
mod dial;
mod keepalive;
pub mod tls;

pub use connection::Connection;
pub use dial::{connect, race};
pub use keepalive::{Keepalive, configure};
