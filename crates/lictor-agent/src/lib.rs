//! The local agent. It holds the services and checks registered on this node, runs the checks, and syncs both
//! to the replicated catalog (anti-entropy). It also holds user events and the Connect CA.
//!
//! The HTTP API is in `lictor-http`. The agent never modifies the catalog directly; it proposes Raft commands
//! like any API client.
//!
//! ```text
//! API, config files ──> Agent ──> local services, checks, deadlines ──> files in <data-dir>/agent
//!                                   ^          │ changed IDs
//!                  probe ──── check_runner     └──> anti_entropy ── diff with catalog ──> Register, Deregister
//! ```
//!
//! The background tasks are `check_runner` (one timer for all checks), `anti_entropy` and
//! `check_status_saver`. Each check run is a separate short-lived task. A TTL update that changes neither
//! status nor output needs no timer, file write or proposal, so an agent can hold tens of thousands of TTL
//! checks.

mod agent;
mod alias_check;
mod anti_entropy;
mod catalog_diff;
mod check_runner;
mod check_status_saver;
mod connect_ca;
pub mod consul_state;
mod content_hash;
mod local_state;
mod mesh_validation;
mod node_row;
mod probe;
pub mod service_definition;
mod state_files;
mod sync_queue;
mod tokens;
pub mod umask;
mod user_events;

pub use agent::{
    Agent, AgentReader, Config, DefinitionListError, Definitions, Error, LeaveCallback, ReloadCallback,
    ReloadError, rfc3339, timestamp,
};
pub use alias_check::{AliasAuthorizer, AliasPermissions, AliasTarget};
pub use connect_ca::CertificateAuthority;
pub use content_hash::content_hash;
pub use local_state::{LocalError, ScriptPolicy, is_reserved_for_others};
pub use node_row::node_row;
pub use service_definition::{
    CheckDefinition, CheckKind, DefinitionError, Health, InvalidDefinition, ServiceDefinition,
};
pub use tokens::{Secret, TokenKind, TokenMap, Tokens};
pub use user_events::{Event, Events};
