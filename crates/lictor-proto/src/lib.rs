//! The shared vocabulary of Lictor: identifiers, indexes, limits, and the commands of the raft log with their
//! checked conversions. It does no I/O and knows no clock.
//!
//! ```text
//! HTTP request ──> Command ──encode──> raft Entry.data ──decode──> Command ──> lictor_state::State::apply
//! ```

mod address;
mod command;
pub mod go;
mod ids;
pub mod limits;
mod objects;
mod sha256;

/// Messages generated from `proto/lictor/v1/`, documented there, by `make proto`.
#[allow(
    missing_docs,
    clippy::all,
    clippy::pedantic,
    unreachable_pub,
    reason = "generated from documented proto files"
)]
pub mod v1 {
    include!("generated/lictor.v1.rs");
}

pub use address::{HostPort, NoHostPort};
pub use command::{ACCESS_LEVEL, AUTHOR_LEVEL, Command, DecodeError, LEVEL_MAX};
pub use ids::{ConsulIndex, LogIndex, MonoTime, RaftId, ReadyNo, SessionId, Term};
pub use objects::Objects;
pub use sha256::Sha256;
