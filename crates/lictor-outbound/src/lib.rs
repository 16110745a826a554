//! Outbound HTTP and TLS for health checks, auth methods, watch handlers, S3 and cloud auto-join.
//!
//! reqwest sends the requests. This crate configures it to behave like Go's HTTP client, which Consul uses,
//! where the two differ: the choice of a proxy, the trusted CA certificates, the headers that follow a
//! redirect, and error messages. Responses are never decompressed.
//!
//! Start reading at [`Request::send`].

mod address_race;
pub mod aws;
mod cloud_request;
mod environment;
mod error;
mod fetch;
mod proxy;
mod request;
mod tls;
mod webhook;

pub use cloud_request::{CloudRequest, encode_query, escape, xml_text};
pub use environment::{Environment, read_file};
pub use error::{Context, LookupError, OutboundError, dial_error, go_error_message};
pub use fetch::{FetchError, HttpRequest, HttpResponse};
pub use request::{Request, client_builder, read_body, redact_password};
pub use tls::{InvalidCaPem, TlsOptions, parse_ca_pem};
pub use webhook::{Webhook, WebhookError};
