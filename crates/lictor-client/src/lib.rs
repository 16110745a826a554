//! A client for Consul's HTTP API, used by the CLI commands, the mirror and the agent's configured watches.
//!
//! ```text
//! EndpointOptions + environment ─> Endpoint ─> Client ─> ApiResponse, ResponseStream
//! ```
//!
//! A request that may have reached the server is never resent, except by [`Client::send_hedged`].
//! Error messages follow those of Consul's
//! client, because scripts match on them.
//!
//! Start reading at [`Endpoint::resolve`] and [`Client::send`].

mod client;
mod connection_settings;
mod dial;
mod error;
mod kv;
mod request_body;
mod tls;
mod write_first;

pub use client::{ApiRequest, ApiResponse, Client, ResponseStream};
pub use connection_settings::{Address, Endpoint, EndpointOptions};
pub use error::{ClientError, TransportError, os_error};
pub use kv::{DecodeValueError, KvEntry, strip_leading_slash};
pub use request_body::RequestBody;
