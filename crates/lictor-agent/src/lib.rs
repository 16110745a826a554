//! The local agent. It holds the services and checks registered on this node, runs the checks, and syncs both
//! to the replicated catalog (anti-entropy). It also holds user events and the Connect CA.
//!
//! The HTTP API is in `lictor-http`. The agent never modifies the catalog directly; it proposes commands like
//! any client.
//!
//! ```text
//! API, config files ──> Agent ──> local services, checks, deadlines ──> files in <data-dir>/agent
//!                                   ^          │ changed IDs
//!                       probe ──── runner      └──> anti_entropy ── diff with catalog ──> Register, Deregister
//! ```
//!
//! The background tasks are `runner` (one timer for all checks), `anti_entropy` and `saver`. Each check run
//! is a separate short-lived task. A TTL update that changes neither status nor output needs no timer, file
//! write or proposal, so an agent can hold tens of thousands of TTL checks.

mod agent;
mod alias;
mod anti_entropy;
mod ca;
mod content_hash;
pub mod decode;
pub mod definition;
mod events;
mod local;
mod mesh;
mod probe;
mod reconcile;
mod runner;
mod saver;
mod store;
mod tokens;
pub mod umask;

pub use agent::{
    Agent, Config, DefinitionListError, Definitions, Error, LeaveCallback, ReloadCallback, ReloadError,
    node_row, rfc3339, timestamp,
};
pub use ca::CertificateAuthority;
pub use content_hash::content_hash;
pub use definition::{CheckDefinition, CheckKind, DefinitionError, Health, ServiceDefinition};
pub use events::{Event, Events};
pub use local::{LocalError, ScriptPolicy};
pub use probe::http::{FetchError, HttpResponse, InvalidCaPem, fetch, validate_ca_pem};
pub use tokens::{Secret, TokenKind, TokenMap, Tokens};
