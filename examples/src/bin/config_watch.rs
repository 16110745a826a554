//! Dynamic configuration: a writer updates a key under a prefix, and a watcher follows the prefix. The watcher may skip values,
//! but never misses the last one.

#![expect(clippy::print_stdout, reason = "examples print their progress to stdout")]

use anyhow::{Result, ensure};
use lictor_client::Client;
use lictor_examples::{run_example, unique_prefix};

const CHANGES: u32 = 5;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    run_example(std::env::args().nth(1), run).await
}

pub(crate) async fn run(client: Client) -> Result<()> {
    let prefix = unique_prefix("config");
    let (seen, ()) = tokio::try_join!(watch(&client, &prefix), write(&client, &prefix))?;

    client.delete_prefix(&prefix).await?;
    ensure!(seen.is_sorted(), "the watcher saw values out of order: {seen:?}");
    Ok(())
}

async fn write(client: &Client, prefix: &str) -> Result<()> {
    for pool_size in 1..=CHANGES {
        client.put_json(&format!("{prefix}pool_size"), &pool_size).await?;
    }
    Ok(())
}

/// Watches the setting until it reaches its final value, and returns the values seen.
async fn watch(client: &Client, prefix: &str) -> Result<Vec<u32>> {
    let (mut settings, mut seen) = (client.watch_prefix(prefix), Vec::new());
    while seen.last() != Some(&CHANGES) {
        match settings.changed().await {
            Ok(entries) => {
                for entry in entries {
                    let value = entry.json()?;
                    println!("{} = {value} (index {})", entry.key, entry.modify_index);
                    seen.push(value);
                }
            }
            // The watch retries by itself.
            Err(error) => println!("keeping the last settings: {error}"),
        }
    }
    Ok(seen)
}
