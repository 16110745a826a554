//! Mutual exclusion with a KV lock. Several workers increment one counter with a separate read and write,
//! each while holding the lock. Without the lock, increments would be lost.

#![expect(clippy::print_stdout, reason = "examples print their progress to stdout")]

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use lictor_client::{Client, Lock, TxnOp};
use lictor_examples::{run_example, unique_prefix};

const WORKERS: u64 = 4;
const ROUNDS: u64 = 5;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    run_example(std::env::args().nth(1), run).await
}

pub(crate) async fn run(client: Client) -> Result<()> {
    let prefix = unique_prefix("lock");
    let (lock, counter) = (
        Lock::new(&client, &format!("{prefix}lock")),
        format!("{prefix}counter"),
    );
    try_join_all((0..WORKERS).map(|_| worker(&client, &lock, &counter))).await?;

    let total: u64 = client.get_json(&counter).await?.unwrap_or(0);
    client.delete_prefix(&prefix).await?;
    println!("{WORKERS} workers incremented the counter {ROUNDS} times each; total: {total}");
    ensure!(total == WORKERS * ROUNDS, "a counter increment was lost");
    Ok(())
}

async fn worker(client: &Client, lock: &Lock, counter: &str) -> Result<()> {
    for _ in 0..ROUNDS {
        let guard = lock.acquire().await?;
        let total: u64 = client.get_json(counter).await?.unwrap_or(0);
        // The worker may have been paused since its read, for so long that the lock has passed on. The check rejects the
        // write then.
        let write = [guard.check(), TxnOp::put(counter, (total + 1).to_string())];
        ensure!(client.txn(&write).await?.is_committed(), "the lock was lost");
        guard.release().await?;
    }
    Ok(())
}
