//! Runs the programs in `examples/` against a real server.
//!
//! They are compiled into this test, because Cargo does not build the binaries of another package for it.

#![expect(dead_code, reason = "the tests replace the `main` function of each example")]

#[path = "../../examples/src/bin/config_watch.rs"]
mod config_watch;
#[path = "../../examples/src/bin/distributed_lock.rs"]
mod distributed_lock;
#[path = "../../examples/src/bin/leader_election.rs"]
mod leader_election;

use anyhow::{Result, ensure};
use lictor_client::Client;
use lictor_examples::run_example;
use lictor_tests::Server;

async fn check<F: Future<Output = Result<()>>>(example: impl FnOnce(Client) -> F) -> Result<()> {
    let server = Server::start()?;

    run_example(Some(server.http_addr().to_string()), example).await?;

    let remaining = server.get("/v1/kv/examples/?keys")?;
    ensure!(
        remaining.status == 404,
        "the example did not delete its keys: {}",
        remaining.text()
    );
    Ok(())
}

#[tokio::test]
async fn leader_election_succeeds_and_deletes_its_keys() -> Result<()> {
    check(leader_election::run).await
}

#[tokio::test]
async fn distributed_lock_succeeds_and_deletes_its_keys() -> Result<()> {
    check(distributed_lock::run).await
}

#[tokio::test]
async fn config_watch_succeeds_and_deletes_its_keys() -> Result<()> {
    check(config_watch::run).await
}
