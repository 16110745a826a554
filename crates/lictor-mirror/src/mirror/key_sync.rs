//! Synchronizes the target cluster's keys with the source cluster, either by comparing all keys or by copying
//! only those modified after a given index.

use std::collections::BTreeSet;
use std::pin::Pin;

use lictor_client::KvEntry;
use lictor_kv_diff::{Comparison, is_url_safe};
use tokio::task::JoinSet;

use super::Mirror;
use crate::StepError;
use crate::remote_store::{KeyListing, RemoteStore, record_lock};
use crate::write_tracker::WriteScope;

/// Number of source keys below which every sync compares all keys. Listing both clusters takes only two
/// requests, which is cheaper than searching a small tree for changes.
pub(super) const FULL_SYNC_MAX_KEYS: u64 = 2000;
/// Maximum number of direct children for which the mirror checks a key prefix child by child. A larger prefix
/// is compared with one recursive listing.
const CHILDREN_MAX: usize = 1000;
/// Number of writes and deletes between progress updates.
const PROGRESS_INTERVAL_KEYS: u64 = 1000;
/// Maximum number of concurrent reads from the source.
const CONCURRENT_READS_MAX: usize = 16;

impl Mirror {
    /// Starts a sync step. If the previous step was interrupted, first makes the target cluster reject that
    /// step's in-flight transactions, which could overwrite newer values.
    async fn begin_step(&mut self) -> Result<(), StepError> {
        if std::mem::replace(&mut self.step_in_progress, true) {
            self.writer.fence().await?;
        }
        Ok(())
    }

    /// Copies to the target cluster only the keys that API clients wrote through the mirror's proxy.
    pub(super) async fn sync_proxied_writes(&mut self) -> Result<(), StepError> {
        self.begin_step().await?;
        self.copy_tracked_writes().await?;
        self.writer.drain().await?;
        self.step_in_progress = false;
        Ok(())
    }

    /// Brings the target cluster up to date with the source cluster's current keys.
    pub(super) async fn sync_keys(&mut self) -> Result<(), StepError> {
        self.begin_step().await?;
        // Read the source's KV index before its keys, so that the copy below includes every write up to this
        // index.
        let index = self.source.index().await?;
        let last_index = self.synced_index.max(self.writer.state.index);
        if index < last_index {
            self.writer.state.index = last_index;
            self.writer.state.regressed_to_index = Some(index);
            self.writer.save_state().await?;
        }
        if let Some(index) = self.writer.state.regressed_to_index {
            return Err(StepError::Permanent(format!(
                "The source's index went backwards from {last_index} to {index}, so the source was \
                 restored from a snapshot or replaced. The target was not changed. Use -force to \
                 overwrite the target with the source's current data",
            )));
        }
        if self.synced_index == 0 || self.key_count < FULL_SYNC_MAX_KEYS {
            self.key_count = self.copy_prefix("").await?;
        } else {
            self.copy_changed(self.synced_index).await?;
        }
        self.writer.drain().await?;
        self.step_in_progress = false;
        self.synced_index = index;
        self.metrics.index.set(index);
        self.show_progress(&format!("replicating changes; synced to source index {index}"));
        Ok(())
    }

    /// Compares the keys under `prefix` in both clusters and writes the differences to the target. Returns
    /// the number of source keys under the prefix.
    async fn copy_prefix(&mut self, prefix: &str) -> Result<u64, StepError> {
        let (source, target) = (
            self.source.stream_entries(prefix).await?,
            self.target.stream_entries(prefix).await?,
        );
        let mut differences = Comparison::new(source, target).await?;
        if !differences.has_wanted() {
            if self.is_source_empty().await? {
                return Ok(0);
            }
            if !self.source.list_keys(prefix, None).await?.names.is_empty() {
                let address = self.source.client.address();
                return Err(StepError::Transient(format!(
                    "source {address} returned no KV entries for the mirrored prefix, although it \
                     lists keys under that prefix"
                )));
            }
        }
        while let Some(difference) = differences.next().await? {
            if let Some(entry) = difference.wanted() {
                self.writer.set(&self.target, entry).await?;
                self.metrics.written.increment();
            } else {
                self.writer.delete(&self.target, difference.key()).await?;
                self.metrics.deleted.increment();
            }
            if (self.metrics.written.get() + self.metrics.deleted.get())
                .is_multiple_of(PROGRESS_INTERVAL_KEYS)
            {
                self.show_progress(&format!("{} keys compared", differences.wanted.count));
            }
        }
        self.locks.retain(|name, _| !name.starts_with(prefix));
        self.locks.append(&mut differences.wanted.locks);
        Ok(differences.wanted.count)
    }

    /// Checks whether the source has no keys at all. An empty source may have lost its data, so the mirror
    /// then deletes nothing from the target.
    pub(super) async fn is_source_empty(&mut self) -> Result<bool, StepError> {
        self.source_is_empty = self.source.list_keys("", None).await?.names.is_empty();
        Ok(self.source_is_empty)
    }

    /// Copies the keys modified after index `since`, by descending only into the key prefixes whose
    /// `X-Consul-Index` is greater.
    async fn copy_changed(&mut self, since: u64) -> Result<(), StepError> {
        let root = self.source.list_keys("", None).await?;
        self.source_is_empty = root.names.is_empty();
        if self.source_is_empty {
            return Ok(());
        }
        let mut listed = vec![(String::new(), root)];
        let mut pending = Vec::new();
        loop {
            for (prefix, source_listing) in listed {
                if source_listing.index > since {
                    self.copy_level(&prefix, source_listing, since, &mut pending)
                        .await?;
                }
            }
            if pending.is_empty() {
                return Ok(());
            }
            // Copy writes made through the proxy between batches, so that a long scan does not delay them.
            self.copy_tracked_writes().await?;
            let next = pending.split_off(pending.len().saturating_sub(CONCURRENT_READS_MAX));
            listed = self.read_all(next, read_names).await?;
        }
    }

    /// Copies the keys directly under a prefix and appends its child prefixes to `pending`. Falls back to
    /// comparing the whole prefix if descending is not worthwhile or not possible.
    async fn copy_level(
        &mut self,
        prefix: &str,
        source_listing: KeyListing,
        since: u64,
        pending: &mut Vec<String>,
    ) -> Result<(), StepError> {
        let is_child_prefix = |name: &str| name.ends_with('/') && name != prefix;
        let has_child_prefixes = source_listing.names.iter().any(|name| is_child_prefix(name));
        let all_url_safe = source_listing
            .names
            .iter()
            .all(|name| is_url_safe(&self.source.full_key(name)));
        if !has_child_prefixes || !all_url_safe || source_listing.names.len() > CHILDREN_MAX {
            return self.copy_prefix(prefix).await.map(drop);
        }
        let source_names: BTreeSet<String> = source_listing.names.into_iter().collect();
        let target_names = self.target.list_keys(prefix, None).await?.names;
        let (deleted_prefixes, mut keys): (Vec<_>, Vec<_>) = target_names
            .into_iter()
            .filter(|name| !source_names.contains(name))
            .partition(|name| is_child_prefix(name));
        for name in deleted_prefixes {
            self.copy_prefix(&name).await?;
        }
        for name in source_names {
            if is_child_prefix(&name) {
                pending.push(name);
            } else {
                keys.push(name);
            }
        }
        self.copy_keys(keys, since).await
    }

    /// Copies the keys that clients wrote through the proxy since the last call. Does nothing if the proxy is
    /// not running.
    pub(super) async fn copy_tracked_writes(&mut self) -> Result<(), StepError> {
        let Some(tracker) = self.write_tracker.clone() else {
            return Ok(());
        };
        let scopes = tracker.take();
        let result = self.copy_scopes(&scopes).await;
        if result.is_err() {
            tracker.add(scopes);
        }
        result
    }

    /// Copies the given keys and prefixes to the target cluster. Waits for pending transactions before each
    /// copy, so that an in-flight older value cannot overwrite a newer one.
    async fn copy_scopes(&mut self, scopes: &BTreeSet<WriteScope>) -> Result<(), StepError> {
        let mut names = Vec::new();
        for scope in scopes {
            match scope {
                WriteScope::Key(key) => names.extend(self.source.relative_name(key).map(str::to_owned)),
                WriteScope::Prefix(full_prefix) => {
                    if let Some(prefix) = self.source.relative_prefix(full_prefix) {
                        self.writer.drain().await?;
                        self.copy_prefix(prefix).await?;
                    }
                }
            }
        }
        self.writer.drain().await?;
        self.copy_keys(names, 0).await?;
        self.writer.drain().await
    }

    /// Copies each of the given keys that was modified after `since`, and deletes those that the source no
    /// longer has.
    pub(super) async fn copy_keys(&mut self, names: Vec<String>, since: u64) -> Result<(), StepError> {
        for names in names.chunks(CONCURRENT_READS_MAX) {
            for (name, entry) in self.read_all(names.to_vec(), read_entry).await? {
                self.apply_entry(&name, entry, since).await?;
            }
        }
        Ok(())
    }

    /// Runs `read` concurrently for all names, each on its own connection to the source.
    async fn read_all<T: Send + 'static>(
        &mut self,
        names: Vec<String>,
        read: fn(RemoteStore, String) -> ReadFuture<T>,
    ) -> Result<Vec<(String, T)>, StepError> {
        let mut reads = JoinSet::new();
        for name in names {
            let store = self.readers.pop().unwrap_or_else(|| self.source.clone());
            reads.spawn(read(store, name));
        }
        let mut results = Vec::new();
        while let Some(read) = reads.join_next().await {
            let (store, name, found) = read.map_err(|error| StepError::Transient(error.to_string()))?;
            self.readers.push(store);
            results.push((name, found?));
        }
        Ok(results)
    }

    async fn apply_entry(&mut self, name: &str, entry: Option<KvEntry>, since: u64) -> Result<(), StepError> {
        match entry {
            Some(entry) if entry.modify_index <= since => {}
            Some(entry) => {
                record_lock(&mut self.locks, &entry);
                self.writer.set(&self.target, &entry).await?;
                self.metrics.written.increment();
            }
            None => {
                self.locks.remove(name);
                self.writer.delete(&self.target, name).await?;
                self.metrics.deleted.increment();
            }
        }
        Ok(())
    }

    fn show_progress(&self, status: &str) {
        let (written, deleted) = self.unreported_counts();
        self.bar
            .set_message(format!("{status}: {written} written, {deleted} deleted"));
    }
}

type ReadFuture<T> = Pin<Box<dyn Future<Output = (RemoteStore, String, Result<T, StepError>)> + Send>>;

fn read_names(mut store: RemoteStore, prefix: String) -> ReadFuture<KeyListing> {
    Box::pin(async move {
        let names = store.list_keys(&prefix, None).await;
        (store, prefix, names)
    })
}

fn read_entry(mut store: RemoteStore, name: String) -> ReadFuture<Option<KvEntry>> {
    Box::pin(async move {
        let entry = store.entry(&name).await;
        (store, name, entry)
    })
}
