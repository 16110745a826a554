//! Runs the examples, which use `lictor-client` and work with Lictor and Consul.
//!
//! Each example is a binary in `src/bin`. It takes an address or a list of addresses (default: `CONSUL_HTTP_ADDR`, or
//! `127.0.0.1:8500`), works under a unique key prefix, finishes in bounded time and deletes its keys.
//!
//! ```text
//! cargo run -p lictor-examples --bin leader_election -- http://127.0.0.1:8500
//! ```

use std::time::Duration;

use anyhow::{Context as _, Result};
use lictor_client::{Client, EndpointOptions};

/// Timeout for a whole example, generous enough for a loaded machine.
const EXAMPLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs an example against `http_addr`, or else against the default address.
///
/// # Errors
///
/// Returns an error if the address is invalid, or if the example fails or times out.
pub async fn run_example<F: Future<Output = Result<()>>>(
    http_addr: Option<String>,
    run: impl FnOnce(Client) -> F,
) -> Result<()> {
    let client = Client::with_options(&EndpointOptions {
        http_addr,
        ..EndpointOptions::default()
    })?;
    let result = tokio::time::timeout(EXAMPLE_TIMEOUT, run(client)).await;
    result.context("the example timed out")?
}

/// Returns a key prefix that includes the process ID, so that concurrent runs do not collide.
pub fn unique_prefix(name: &str) -> String {
    format!("examples/{name}-{}/", std::process::id())
}
