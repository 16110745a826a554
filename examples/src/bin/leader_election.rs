//! Writes the report for as long as this process is the leader.

use std::time::Duration;

use anyhow::{Context as _, Result};
use lictor_client::{Client, Election};
use lictor_examples::write_report;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

#[tokio::main]
async fn main() -> Result<()> {
    let election = Election::new(&Client::from_env()?, "report/.lock");
    let mut interrupt = signal(SignalKind::interrupt())?;
    loop {
        let guard = tokio::select! {
            guard = election.campaign(std::process::id().to_string()) => guard?,
            _ = interrupt.recv() => return Ok(()),
        };
        let token = guard.fencing_token().context("no fencing token")?;
        eprintln!("leading with token {token}");
        tokio::select! {
            loss = guard.lost() => eprintln!("stopped leading: {loss}"),
            Err(error) = lead(token) => eprintln!("stopped leading: {error}"),
            _ = interrupt.recv() => return Ok(guard.release().await?),
        }
        if let Err(error) = guard.release().await {
            eprintln!("failed to resign; the session will expire: {error}");
        }
        sleep(Duration::from_secs(1)).await;
    }
}

async fn lead(token: u64) -> Result<()> {
    loop {
        write_report(token).await?;
        sleep(Duration::from_millis(250)).await;
    }
}
