//! Dynamic configuration: a writer updates keys under a prefix, and a watcher follows them with blocking
//! queries. An update between two queries is not lost, because the second query blocks on the index that the
//! first one returned.

#![expect(clippy::print_stdout, reason = "examples print their progress to stdout")]

use anyhow::{Result, ensure};
use lictor_examples::{Client, run_example, unique_prefix};

const CHANGES: u32 = 5;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    run_example(run).await
}

pub(crate) async fn run(client: Client) -> Result<()> {
    let prefix = unique_prefix("config");
    let watcher = {
        let (client, prefix) = (client.clone(), prefix.clone());
        tokio::spawn(async move { watch(&client, &prefix).await })
    };
    for change in 1..=CHANGES {
        client
            .write(&format!("{prefix}/pool_size"), "", change.to_string())
            .await?;
    }
    let seen = watcher.await??;

    client.delete_tree(&prefix).await?;
    ensure!(
        seen.last() == Some(&CHANGES),
        "the watcher missed the last update: {seen:?}"
    );
    ensure!(seen.is_sorted(), "the watcher saw values out of order: {seen:?}");
    Ok(())
}

/// Watches the setting until it reaches its final value, and returns the values seen. Values may be skipped,
/// but never arrive out of order.
async fn watch(client: &Client, prefix: &str) -> Result<Vec<u32>> {
    let (mut index, mut seen) = (0, Vec::new());
    loop {
        let result = client
            .read(&format!("{prefix}/"), &format!("recurse&index={index}&wait=10s"))
            .await?;
        // A lower index means that the server was restored from a snapshot, so reset the index to 0.
        index = if result.index < index { 0 } else { result.index };
        for entry in result.entries {
            println!("{} = {} (index {})", entry.key, entry.value, entry.modify_index);
            let value = entry.value.parse()?;
            seen.push(value);
            if value == CHANGES {
                return Ok(seen);
            }
        }
    }
}
