//! The saver task. It persists check status when it changes, and periodically records a timestamp while TTL
//! checks are being updated.

use std::time::Duration;

use crate::agent::Shared;
use crate::store::StoredCheck;

/// Interval between writes of the TTL timestamp. This is also the precision with which remaining TTLs are
/// restored after a crash.
const TTL_TIMESTAMP_INTERVAL: Duration = Duration::from_secs(5);

/// Runs until the agent stops, then persists any remaining changes.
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
    // Holding the lock prevents a check from being deregistered after it is taken and before its file is
    // written.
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
    let saved = shared.with_store(crate::store::Store::save_ttl_timestamp).await;
    if let Err(error) = saved {
        tracing::error!(%error, "failed to persist timestamp of the last TTL check update");
    }
}
