//! The Consul-compatible HTTP API: routing, request parsing, responses and blocking queries.
//!
//! This crate contains no state machine logic. Writes become commands that `lictor-node` proposes. Reads run
//! against an immutable view of `lictor-state` on the connection's own task, without switching threads.
//!
//! ```text
//! lictor-http-transport ───────────────────────> dispatch ── clean path, find route, apply policy ──> route
//!                                                   │                                                 │
//!                     non-blocking single-key read ─┘                            routes/* ─────────> handler
//!                                   │                                                                 │
//!                               response <──── headers, indentation, gzip <──── Reply or ApiError ────┘
//! ```
//!
//! A handler receives its request as a `RequestContext`. `lictor-auth` resolves ACL tokens and verifies
//! logins, and `lictor-filter` evaluates `?filter`.
//!
//! A waiting blocking query holds neither a thread nor hyper's buffers.
//!
//! The modules form layers, from lowest to highest: `wire`, `response`, `request`, `routes`, `server`. A
//! layer never depends on a higher one.

mod request;
mod response;
mod routes;
mod server;
#[cfg(test)]
mod tests;
mod wire;

pub use ipnet::IpNet;
pub use lictor_http_transport::{HttpsConfig, Listener};
pub use request::api_options::{Monitor, Options};
pub use request::audit::{Audit, AuditSettings, AuditSink};
pub use request::cors::Cors;
pub use request::limits::Limits;
pub use request::origin_check::AllowedHosts;
pub use routes::agent::metrics::MetricsDumper;
pub use server::other_datacenter::X_TRANSLATE_ADDRESSES;
pub use server::{Api, Handle, serve};
