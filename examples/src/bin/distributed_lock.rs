//! Writes the report once, under a lock.

use anyhow::{Context as _, Result, anyhow};
use lictor_client::{Client, Lock};
use lictor_examples::write_report;

#[tokio::main]
async fn main() -> Result<()> {
    // region: lock
    let client = Client::from_env()?; // CONSUL_HTTP_ADDR may list several servers
    let lock = Lock::new(&client, "report/.lock");
    let guard = lock.acquire().await?; // renews its session and watches the key
    let token = guard.fencing_token().context("no fencing token")?;
    let result = tokio::select! {
        loss = guard.lost() => Err(anyhow!("lost the lock: {loss}")),
        result = write_report(token) => result, // the database refuses an outdated token
    };
    guard.release().await?;
    result
    // endregion
}
