//! Background task that persists health check status when it changes. While TTL checks are being updated, it
//! also periodically persists the current time, from which their remaining TTLs are computed after a restart.

use std::time::Duration;

use crate::agent::Shared;
use crate::state_files::StoredCheck;

/// Interval at which the time of the latest TTL check update is persisted. This is also the precision with
/// which remaining TTLs are restored after a crash.
const TTL_TIMESTAMP_INTERVAL: Duration = Duration::from_secs(5);

/// Persists check status changes until the agent stops, then persists any remaining ones.
pub(crate) async fn run(shared: &Shared) {
    let mut ticker = tokio::time::interval(TTL_TIMESTAMP_INTERVAL);
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = shared.stop.cancelled() => break,
            _ = ticker.tick() => save_ttl_timestamp(shared).await,
            () = shared.wake_saver.notified() => save(shared).await,
        }
    }
    save(shared).await;
    save_ttl_timestamp(shared).await;
}

async fn save(shared: &Shared) {
    // Hold the registration lock until the files are written. Otherwise a check could be deregistered in
    // between, and its deleted state file would be recreated.
    let _guard = shared.registrations.lock().await;
    let unsaved: Vec<StoredCheck> = shared
        .local
        .lock()
        .take_unsaved()
        .iter()
        .map(StoredCheck::from)
        .collect();
    if unsaved.is_empty() {
        return;
    }
    let saved = shared
        .with_store(move |store| unsaved.iter().try_for_each(|check| store.save_check(check)))
        .await;
    if let Err(error) = saved {
        tracing::error!(%error, "failed to persist check status");
    }
}

async fn save_ttl_timestamp(shared: &Shared) {
    if !shared.local.lock().take_ttl_updated() {
        return;
    }
    let saved = shared
        .with_store(crate::state_files::Store::save_ttl_timestamp)
        .await;
    if let Err(error) = saved {
        tracing::error!(%error, "failed to persist timestamp of the last TTL check update");
    }
}
