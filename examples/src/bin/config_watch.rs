//! Logs the settings under `config/` whenever they change.

use anyhow::Result;
use lictor_client::Client;

#[tokio::main]
async fn main() -> Result<()> {
    // region: watch
    let mut watch = Client::from_env()?.watch_prefix("config/");
    loop {
        match watch.changed().await {
            Ok(entries) => {
                let settings: Vec<_> = entries.iter().map(|entry| (&entry.key, &entry.value)).collect();
                eprintln!("settings: {settings:?}");
            }
            Err(error) => eprintln!("failed to read the settings; will retry: {error}"),
        }
    }
    // endregion
}
