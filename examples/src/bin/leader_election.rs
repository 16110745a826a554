//! Leader election with fencing. Each candidate waits to become the leader, writes to a resource for a moment, and resigns.
//! If a leader crashes, its session expires and another candidate takes over.

#![expect(clippy::print_stdout, reason = "examples print their progress to stdout")]

use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use lictor_client::{Client, Election};
use lictor_examples::{run_example, unique_prefix};
use tokio::sync::Mutex;

const CANDIDATES: usize = 3;

/// Stands for a database or a storage service, which only the current leader may change.
#[derive(Default)]
struct Resource {
    highest_token: Mutex<Option<u64>>,
}

impl Resource {
    /// Rejects a write from a former leader. Consul has no tokens, so every write passes there.
    async fn write(&self, token: Option<u64>) -> Result<()> {
        let mut highest = self.highest_token.lock().await;
        ensure!(token >= *highest, "a later leader has written to the resource");
        *highest = token;
        Ok(())
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    run_example(std::env::args().nth(1), run).await
}

pub(crate) async fn run(client: Client) -> Result<()> {
    let prefix = unique_prefix("election");
    let (election, resource) = (
        Election::new(&client, &format!("{prefix}leader")),
        Resource::default(),
    );
    try_join_all(
        (0..CANDIDATES).map(|number| candidate(&election, &resource, format!("candidate-{number}"))),
    )
    .await?;

    client.delete_prefix(&prefix).await?;
    println!("every candidate has been the leader once");
    Ok(())
}

async fn candidate(election: &Election, resource: &Resource, name: String) -> Result<()> {
    let guard = election.campaign(name.clone()).await?;
    println!(
        "{name} is the leader, with the fencing token {:?}",
        guard.fencing_token()
    );
    tokio::select! {
        loss = guard.lost() => println!("{name} is no longer the leader: {loss}"),
        result = lead(resource, guard.fencing_token()) => result?,
    }
    Ok(guard.release().await?)
}

async fn lead(resource: &Resource, token: Option<u64>) -> Result<()> {
    for _ in 0..5 {
        resource.write(token).await?;
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}
