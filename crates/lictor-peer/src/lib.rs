//! The transport between the servers of a cluster: opaque bytes in small typed frames over TCP. It does not
//! interpret Raft messages or application state, and it never retries a message.
//!
//! ```text
//!             ┌ urgent ─┐                                  ┌─ Handler::on_raft_message
//! send_raft ──┤         ├─> [bounded queue] ═ connection ══╡
//!             └ append ─┘                                  │
//! call ─────────────────────> [bounded queue] ═ connection ╪═ Handler::on_rpc ─> response
//! call_address ──────────────────────────────── connection ╪═ Handler::on_rpc ─> response
//! open_bulk_stream ──────────────────────────── connection ╧═ Handler::on_bulk_stream
//! ```
//!
//! The transport keeps three connections to each peer: for urgent Raft messages, for other Raft messages, and
//! for RPCs. A heartbeat therefore never waits behind a large append. One task drives each connection,
//! batches its writes, and reconnects with backoff. Senders never block: a full queue rejects the message.
//!
//! * [`Peers`] is the entry point, configured by [`Config`] and [`Limits`].
//! * [`Handler`] receives inbound traffic.
//! * [`WanConnection`] leads to a server of another datacenter.
//! * [`RpcError`] indicates whether an RPC is safe to retry.
//! * [`Security`] selects certificates, cluster keys or plaintext. [`certs`] creates a CA and issues
//!   certificates, and [`lictor_net::tls`] verifies them.
//!
//! ```no_run
//! # use std::{sync::Arc, time::{Duration, Instant}};
//! # use bytes::Bytes;
//! # use lictor_peer::{Config, Handler, Peers};
//! # use lictor_proto::RaftId;
//! # async fn example(config: Config, handler: Arc<dyn Handler>) -> Result<(), Box<dyn std::error::Error>> {
//! let peers = Peers::new(config, handler);
//! peers.serve(tokio::net::TcpListener::bind("127.0.0.1:8300").await?);
//! let other = RaftId(7);
//! peers.set_address(other, "10.0.0.2:8300");
//! peers.send_raft(other, true, Bytes::from_static(b"heartbeat"))?;
//! let deadline = Instant::now() + Duration::from_secs(1);
//! let response = peers.call(other, 1, Bytes::from_static(b"request"), deadline).await?;
//! # Ok(()) }
//! ```

mod agent_certificates;
mod authentication;
mod bulk_stream;
pub mod certs;
mod config;
mod connection_budget;
mod error;
mod handler;
mod handshake;
mod health;
mod inbound;
mod keyring;
mod outbound;
mod peers;
mod policy;
mod raft_stream;
mod rpc;
mod security;
mod send_queue;
mod tcp_tls_stream;
mod wan;
mod wire;

pub use agent_certificates::{Certificates, CheckTls, IssuedCertificate};
pub use bulk_stream::{
    BULK_CHUNK_MAX_BYTES, BULK_HEADER_MAX_BYTES, BulkReader, BulkStream, BulkWriter, RawStream,
};
pub use config::{ClusterId, Config, Identity, Limits, RemotePeer, Role};
pub use connection_budget::{ConnectionBudget, ConnectionClass, ConnectionSlot, ConnectionUsage};
pub use error::{AdmitError, NotSentReason, RaftSendError, ResponseLost, RpcError, SecurityError};
pub use handler::Handler;
pub use handshake::IDENTITY_TEXT_MAX_BYTES;
pub use health::PeerHealth;
pub use inbound::bind;
pub use keyring::{CLUSTER_KEY_MIN_BYTES, KEYS_MAX};
pub use peers::{PeerTraffic, Peers};
pub use policy::{KeyPolicy, TlsPolicy, Weakness};
pub use security::Security;
pub use wan::WanConnection;
