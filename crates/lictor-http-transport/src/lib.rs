//! The transport of the HTTP server: listeners, HTTP/1.1 and HTTP/2 connections, their limits and timeouts, and the
//! threads that serve them. It knows nothing of the API, which it reaches through a [`Service`].
//!
//! ```text
//! Listener ── accept, connection limits ──> worker thread ── timeouts, framing, hyper ──> Service::call
//! ```

mod conn;
mod connection_limit;
mod cross_thread_wakeups;
mod header_validation;
mod http1_framing;
mod http2_backpressure;
mod https_config;
mod metrics;
mod refusals;
mod server;
mod service;
mod timeouts;
mod unread_body;
mod worker_threads;
mod write_parts;

pub use conn::{TUNNEL_SPARE_STREAMS, TUNNEL_STREAMS_MAX, connection_task_bytes};
pub use https_config::HttpsConfig;
pub use metrics::ConnectionMetrics;
pub use refusals::{X_EXPECTED, X_LIMIT};
pub use server::{Limits, Listener, Transport};
pub use service::{Caller, ForeignOrigin, Service};
pub use timeouts::RequestProgress;
pub use unread_body::UnreadBody;
pub use worker_threads::Workers;
