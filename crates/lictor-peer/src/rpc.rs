//! RPCs multiplexed over one connection. Each has an ID, a deadline and a single response.

mod client;
mod server;

pub(crate) use client::{RpcClient, drive, expire};
pub(crate) use server::serve;

use std::time::Duration;

/// Interval between deadline checks while RPCs are pending. One timer serves all RPCs of a connection.
pub(crate) const SWEEP_INTERVAL: Duration = Duration::from_millis(25);
/// High-water mark of an RPC connection's write buffer. Above it, the connection accepts no more requests or
/// responses.
const WRITE_HIGH_BYTES: usize = 1024 * 1024;
