//! Mutual exclusion with a KV lock. Several workers increment one counter with a separate read and write,
//! each while holding the lock. Without the lock, increments would be lost.

#![expect(clippy::print_stdout, reason = "examples print their progress to stdout")]

use anyhow::{Result, ensure};
use lictor_examples::{Client, run_example, unique_prefix};

const WORKERS: u64 = 4;
const ROUNDS: u64 = 5;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    run_example(run).await
}

pub(crate) async fn run(client: Client) -> Result<()> {
    let prefix = unique_prefix("lock");
    client.write(&format!("{prefix}/counter"), "", "0").await?;
    let workers = (0..WORKERS).map(|number| {
        let (client, prefix) = (client.clone(), prefix.clone());
        tokio::spawn(async move { worker(&client, &prefix, number).await })
    });
    for worker in workers.collect::<Vec<_>>() {
        worker.await??;
    }

    let total = counter(&client, &prefix).await?;
    client.delete_tree(&prefix).await?;
    println!("{WORKERS} workers incremented the counter {ROUNDS} times each; total: {total}");
    ensure!(total == WORKERS * ROUNDS, "a counter increment was lost");
    Ok(())
}

async fn worker(client: &Client, prefix: &str, number: u64) -> Result<()> {
    let session = client.create_session(&format!("worker-{number}")).await?;
    for _ in 0..ROUNDS {
        lock(client, prefix, &session).await?;
        let total = counter(client, prefix).await?;
        client
            .write(&format!("{prefix}/counter"), "", (total + 1).to_string())
            .await?;
        ensure!(
            client
                .write(&format!("{prefix}/lock"), &format!("release={session}"), "")
                .await?,
            "failed to release the lock: the session no longer holds it"
        );
    }
    client.destroy_session(&session).await
}

/// Blocks until `session` holds the lock.
async fn lock(client: &Client, prefix: &str, session: &str) -> Result<()> {
    let key = format!("{prefix}/lock");
    while !client.write(&key, &format!("acquire={session}"), "").await? {
        let result = client.read(&key, "").await?;
        if result.entries.iter().any(|entry| entry.session.is_some()) {
            client
                .read(&key, &format!("index={}&wait=2s", result.index))
                .await?;
        }
        client.renew_session(session).await?;
    }
    Ok(())
}

async fn counter(client: &Client, prefix: &str) -> Result<u64> {
    let result = client.read(&format!("{prefix}/counter"), "consistent").await?;
    Ok(result
        .entries
        .first()
        .map_or(Ok(0), |entry| entry.value.parse())?)
}
