//! Prints the metrics on SIGUSR1.

use std::io::{self, Write as _};

use anyhow::Context as _;
use lictor_http::MetricsDumper;
use tokio::signal::unix::{SignalKind, signal};

/// Spawns a task that writes the metrics to stderr at each SIGUSR1.
pub(super) fn dump_on_signal(dumper: MetricsDumper) -> anyhow::Result<()> {
    let mut requests = signal(SignalKind::user_defined1()).context("failed to handle SIGUSR1")?;
    tokio::spawn(async move {
        while requests.recv().await.is_some()
            && let Some(text) = dumper.dump().await
        {
            // Ignore the error: stderr may be closed.
            let _ = tokio::task::spawn_blocking(move || io::stderr().write_all(text.as_bytes())).await;
        }
    });
    Ok(())
}
