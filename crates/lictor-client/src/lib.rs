//! A client for Consul's HTTP API, used by the CLI commands, the mirror and the agent's configured watches.
//!
//! ```text
//! EndpointOptions + environment ─> Endpoint ─> Client ─┬─> ApiResponse, ResponseStream
//!                                                      └─> watch::RunningWatch ─> command or webhook
//! ```
//!
//! A request that may have reached the server is never resent, except by [`Client::send_hedged`].
//! Error messages follow those of Consul's
//! client, because scripts match on them. [`s3`] and [`request_join`] are the other outgoing HTTP requests of
//! the binary: snapshot transfers and the join request of a Raft-KV-Demo node.
//!
//! Start reading at [`Endpoint::resolve`] and [`Client::send`].

mod client;
mod connection_settings;
mod dial;
mod error;
mod kv;
mod raft_kv_demo_join;
mod request_body;
pub mod s3;
pub mod subprocess;
mod tls;
pub mod watch;
mod write_first;

pub use client::{ApiRequest, ApiResponse, Client, ResponseStream};
pub use connection_settings::{Address, Endpoint, EndpointOptions};
pub use error::{ClientError, TransportError, os_error};
pub use kv::{DecodeValueError, KvEntry, strip_leading_slash};
pub use raft_kv_demo_join::{JoinError, request_join};
pub use request_body::RequestBody;
