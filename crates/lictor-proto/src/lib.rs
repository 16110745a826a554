//! Types shared by all Lictor crates: IDs, indexes, limits, settings, and the commands of the Raft log with
//! their encoding. This crate performs no I/O and never reads a clock.
//!
//! ```text
//! HTTP request ──> Command ──encode──> Raft Entry.data ──decode──> Command ──> lictor_state::State::apply
//! ```

mod address;
pub mod builtin_acl;
mod command;
pub mod go_compat;
pub mod go_json;
mod ids;
mod json_splitter;
pub mod limits;
pub mod lock_session_name;
pub mod settings;
mod sha256;

/// Protobuf messages that `make proto` generates from `proto/lictor/v1/`, where they are documented.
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

pub use address::{HostPort, ParseHostPortError};
pub use command::{CLUSTER_VERSION_MAX, Command, DecodeError};
pub use ids::{
    ConsulIndex, LogIndex, MonoTime, RaftId, ReadyNo, SessionId, Term, WriteId, is_recovered_cluster,
};
pub use json_splitter::{JsonArraySplitter, JsonSplitError};
pub use sha256::Sha256;
