//! An asynchronous client for Lictor and Consul: keys, transactions, watches, sessions, locks, elections and semaphores.
//!
//! ```no_run
//! # async fn work(_: Option<u64>) {}
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use lictor_client::{Client, Lock};
//!
//! let client = Client::from_env()?;
//! let guard = Lock::new(&client, "jobs/report").acquire().await?;
//! tokio::select! {
//!     loss = guard.lost() => eprintln!("lost the lock: {loss}"),
//!     () = work(guard.fencing_token()) => {}
//! }
//! guard.release().await?;
//! # Ok(())
//! # }
//! ```
//!
//! | Task | Start at |
//! | --- | --- |
//! | Connect, with one address or several | [`Client`], [`EndpointOptions`] |
//! | Read and write keys | [`Client::get`], [`Client::put`], [`Client::txn`] |
//! | Follow changes | [`Client::watch_key`], [`Client::watch_prefix`] |
//! | Exclude other processes | [`Lock`], [`Semaphore`], [`Election`], [`Guard`] |
//! | Call any other endpoint | [`Client::send`] |
//!
//! The crate needs a tokio runtime with I/O and timers, on Linux or macOS. Error messages follow those of Consul's client,
//! because scripts match on them.

mod agent;
mod api_request;
mod api_response;
mod client;
mod clock;
mod cluster_identity;
mod connection_settings;
mod dial;
mod error;
mod failover;
mod kv;
mod lease;
mod lock;
mod loss;
mod request_body;
mod session;
mod tls;
mod txn;
mod watch;
mod write_first;

pub use api_request::ApiRequest;
pub use api_response::{ApiResponse, ResponseStream};
pub use client::Client;
pub use connection_settings::{Address, Endpoint, EndpointOptions};
pub use error::{ClientError, TransportError, os_error};
pub use hyper::StatusCode;
pub use kv::{KvEntry, strip_leading_slash};
pub use lock::{
    Cleanup, Confirmation, Contender, Election, Guard, Lock, LockError, LockOptions, Semaphore, Wait,
};
pub use loss::{Destroyer, Loss, Outage, SessionEnding};
pub use request_body::RequestBody;
pub use session::{Session, SessionOptions};
pub use txn::{TxnFailure, TxnOp, TxnOutcome};
pub use watch::{Watch, WatchError};
