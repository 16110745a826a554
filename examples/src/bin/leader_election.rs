//! Leader election, as in Consul's guide. Each candidate tries to acquire one key with its session. The
//! holder is the leader; the others wait with a blocking query until the key has no session, and then retry.
//! If the leader crashes, its session expires and the key is released.

#![expect(clippy::print_stdout, reason = "examples print their progress to stdout")]

use std::time::Duration;

use anyhow::{Result, ensure};
use lictor_examples::{Client, run_example, unique_prefix};

const CANDIDATES: usize = 3;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    run_example(run).await
}

pub(crate) async fn run(client: Client) -> Result<()> {
    let key = unique_prefix("leader");
    let candidates = (0..CANDIDATES).map(|number| {
        let (client, key) = (client.clone(), key.clone());
        tokio::spawn(async move { candidate(&client, &key, &format!("candidate-{number}")).await })
    });
    for candidate in candidates.collect::<Vec<_>>() {
        candidate.await??;
    }
    client.delete_tree(&key).await?;
    println!("every candidate has been the leader once");
    Ok(())
}

/// Waits to become the leader, holds leadership briefly, and steps down.
async fn candidate(client: &Client, key: &str, name: &str) -> Result<()> {
    let session = client.create_session(name).await?;
    while !client
        .write(key, &format!("acquire={session}"), name.to_owned())
        .await?
    {
        wait_until_released(client, key, &session).await?;
    }

    println!("{name} is the leader");
    // A real leader renews its session periodically, and steps down if a renewal fails.
    client.renew_session(&session).await?;
    tokio::time::sleep(Duration::from_millis(50)).await;
    let leader = client.read(key, "consistent").await?.entries.pop();
    ensure!(
        leader.is_some_and(|entry| entry.session.as_deref() == Some(&*session)),
        "{name} lost leadership"
    );

    ensure!(
        client
            .write(key, &format!("release={session}"), name.to_owned())
            .await?,
        "{name} failed to release the leader key"
    );
    client.destroy_session(&session).await
}

/// Blocks until no session holds `key`. Each query blocks on the index of the previous read, so no change is
/// missed.
async fn wait_until_released(client: &Client, key: &str, session: &str) -> Result<()> {
    let mut query = String::new();
    loop {
        let result = client.read(key, &query).await?;
        if result.entries.iter().all(|entry| entry.session.is_none()) {
            return Ok(());
        }
        // Keep the wait short and renew first, or the session would expire during the query.
        client.renew_session(session).await?;
        query = format!("index={}&wait=5s", result.index);
    }
}
