//! Synchronizes the target's keys with the source, either by a full comparison or incrementally from an
//! index.

use std::collections::BTreeSet;
use std::pin::Pin;

use super::differences::{Difference, Differences, note_lock};
use tokio::task::JoinSet;

use super::Mirror;
use super::side::{Names, Side, Trouble, is_plain};
use super::written::Place;
use crate::commands::kv::Entry;

/// Below this number of keys, every sync is a full comparison, because its two requests are cheaper than
/// searching for the changes.
pub(super) const FEW_KEYS: u64 = 2000;
/// A prefix with more direct children than this is compared as a whole, instead of with one request per
/// child.
const NAMES_MAX: usize = 1000;
/// Number of writes and deletes between progress updates.
const PROGRESS_KEYS: u64 = 1000;
/// Maximum number of concurrent reads from the source.
const READS_MAX: usize = 16;

impl Mirror {
    /// Starts a sync step. If the previous step was interrupted, first fences off its in-flight transactions.
    async fn prepare(&mut self) -> Result<(), Trouble> {
        if std::mem::replace(&mut self.is_unsettled, true) {
            self.writer.begin().await?;
        }
        Ok(())
    }

    /// Copies only the keys that clients wrote through the proxy.
    pub(super) async fn keep_up(&mut self) -> Result<(), Trouble> {
        self.prepare().await?;
        self.copy_written().await?;
        self.writer.settle().await?;
        self.is_unsettled = false;
        Ok(())
    }

    /// Brings the target up to date with the source's current keys.
    pub(super) async fn catch_up(&mut self) -> Result<(), Trouble> {
        self.prepare().await?;
        // All subsequent reads include every write up to this index.
        let index = self.source.index().await?;
        let known = self.since.max(self.writer.position.index);
        if index < known {
            self.writer.position.index = known;
            self.writer.position.fell_to = Some(index);
            self.writer.save().await?;
        }
        if let Some(index) = self.writer.position.fell_to {
            return Err(Trouble::Stays(format!(
                "The source's index went backwards from {known} to {index}, so the source was \
                 restored from a snapshot or replaced. The target was not changed. Use -force to \
                 overwrite the target with the source's current data",
            )));
        }
        if self.since == 0 || self.size < FEW_KEYS {
            self.size = self.copy("").await?;
        } else {
            self.copy_changed(self.since).await?;
        }
        self.writer.settle().await?;
        self.is_unsettled = false;
        self.since = index;
        self.metrics.index.set(index);
        self.show(&format!("following, up to index {index}"));
        Ok(())
    }

    /// Compares a prefix on both sides and writes the differences to the target. Returns the number of source
    /// keys under the prefix.
    async fn copy(&mut self, folder: &str) -> Result<u64, Trouble> {
        let (source, target) = (self.source.rows(folder).await?, self.target.rows(folder).await?);
        let mut differences = Differences::new(source, target).await?;
        if differences.has_no_source() {
            if self.is_source_empty().await? {
                return Ok(0);
            }
            if !self.source.names(folder, None).await?.names.is_empty() {
                let address = self.source.client.address();
                return Err(Trouble::Passes(format!(
                    "{address} returned no entries for a prefix that has keys"
                )));
            }
        }
        while let Some(difference) = differences.next().await? {
            match difference {
                Difference::Missing(entry) | Difference::Changed(entry) => {
                    self.writer.set(&self.target, &entry).await?;
                    self.metrics.written.one();
                }
                Difference::Extra(name) => {
                    self.writer.delete(&self.target, &name).await?;
                    self.metrics.deleted.one();
                }
            }
            if (self.metrics.written.get() + self.metrics.deleted.get()).is_multiple_of(PROGRESS_KEYS) {
                self.show(&format!("{} keys compared", differences.keys));
            }
        }
        self.locks.retain(|name, _| !name.starts_with(folder));
        self.locks.append(&mut differences.locks);
        Ok(differences.keys)
    }

    /// Checks whether the source has no keys at all. An empty source may have lost its data, so the mirror
    /// then deletes nothing from the target.
    pub(super) async fn is_source_empty(&mut self) -> Result<bool, Trouble> {
        self.source_is_empty = self.source.names("", None).await?.names.is_empty();
        Ok(self.source_is_empty)
    }

    /// Copies the changes after `since` by descending only into prefixes whose index is greater.
    async fn copy_changed(&mut self, since: u64) -> Result<(), Trouble> {
        let top = self.source.names("", None).await?;
        self.source_is_empty = top.names.is_empty();
        if self.source_is_empty {
            return Ok(());
        }
        let mut listed = vec![(String::new(), top)];
        let mut folders = Vec::new();
        loop {
            for (folder, there) in listed {
                if there.index > since {
                    self.copy_folder(&folder, there, since, &mut folders).await?;
                }
            }
            if folders.is_empty() {
                return Ok(());
            }
            // Copy writes made through the proxy between batches, so that a long scan does not delay them.
            self.copy_written().await?;
            let next = folders.split_off(folders.len().saturating_sub(READS_MAX));
            listed = self.read_all(next, read_names).await?;
        }
    }

    /// Copies the keys directly under a prefix and appends its child prefixes to `pending`. Falls back to
    /// comparing the whole prefix if descending is not worthwhile or not possible.
    async fn copy_folder(
        &mut self,
        folder: &str,
        there: Names,
        since: u64,
        later: &mut Vec<String>,
    ) -> Result<(), Trouble> {
        let is_folder = |name: &str| name.ends_with('/') && name != folder;
        let is_mixed = there.names.iter().any(|name| is_folder(name));
        let all_plain = there.names.iter().all(|name| is_plain(&self.source.full(name)));
        if !is_mixed || !all_plain || there.names.len() > NAMES_MAX {
            return self.copy(folder).await.map(drop);
        }
        let there: BTreeSet<String> = there.names.into_iter().collect();
        let here = self.target.names(folder, None).await?.names;
        let (gone, mut keys): (Vec<_>, Vec<_>) = here
            .into_iter()
            .filter(|name| !there.contains(name))
            .partition(|name| is_folder(name));
        for name in gone {
            self.copy(&name).await?;
        }
        for name in there {
            if is_folder(&name) {
                later.push(name);
            } else {
                keys.push(name);
            }
        }
        self.copy_keys(keys, since).await
    }

    /// Copies the keys that clients wrote through the proxy since the last call. Does nothing if the proxy is
    /// not running.
    pub(super) async fn copy_written(&mut self) -> Result<(), Trouble> {
        let Some(written) = self.written.clone() else {
            return Ok(());
        };
        let places = written.take();
        let done = self.copy_places(&places).await;
        if done.is_err() {
            written.add(places);
        }
        done
    }

    /// Copies the given keys and prefixes. Flushes the writer before each step, so that an in-flight older
    /// value cannot overwrite a newer one.
    async fn copy_places(&mut self, places: &BTreeSet<Place>) -> Result<(), Trouble> {
        let mut names = Vec::new();
        for place in places {
            match place {
                Place::Key(key) => names.extend(self.source.name(key).map(str::to_owned)),
                Place::Below(begin) => {
                    if let Some(folder) = self.source.folder(begin) {
                        self.writer.settle().await?;
                        self.copy(folder).await?;
                    }
                }
            }
        }
        self.writer.settle().await?;
        self.copy_keys(names, 0).await?;
        self.writer.settle().await
    }

    /// Copies each of the given keys that was modified after `since`, and deletes those that the source no
    /// longer has.
    pub(super) async fn copy_keys(&mut self, names: Vec<String>, since: u64) -> Result<(), Trouble> {
        for names in names.chunks(READS_MAX) {
            for (name, entry) in self.read_all(names.to_vec(), read_entry).await? {
                self.take_key(&name, entry, since).await?;
            }
        }
        Ok(())
    }

    /// Runs `read` concurrently for all names, each on its own connection to the source.
    async fn read_all<T: Send + 'static>(
        &mut self,
        names: Vec<String>,
        read: fn(Side, String) -> Read<T>,
    ) -> Result<Vec<(String, T)>, Trouble> {
        let mut reads = JoinSet::new();
        for name in names {
            let side = self.readers.pop().unwrap_or_else(|| self.source.another());
            reads.spawn(read(side, name));
        }
        let mut all = Vec::new();
        while let Some(read) = reads.join_next().await {
            let (side, name, found) = read.map_err(|error| Trouble::Passes(error.to_string()))?;
            self.readers.push(side);
            all.push((name, found?));
        }
        Ok(all)
    }

    async fn take_key(&mut self, name: &str, entry: Option<Entry>, since: u64) -> Result<(), Trouble> {
        match entry {
            Some(entry) if entry.modify_index <= since => {}
            Some(entry) => {
                note_lock(&mut self.locks, &entry);
                self.writer.set(&self.target, &entry).await?;
                self.metrics.written.one();
            }
            None => {
                self.locks.remove(name);
                self.writer.delete(&self.target, name).await?;
                self.metrics.deleted.one();
            }
        }
        Ok(())
    }

    fn show(&self, what: &str) {
        let (written, deleted) = self.untold();
        self.bar
            .set_message(format!("{what}: {written} written, {deleted} deleted"));
    }
}

type Read<T> = Pin<Box<dyn Future<Output = (Side, String, Result<T, Trouble>)> + Send>>;

fn read_names(mut side: Side, folder: String) -> Read<Names> {
    Box::pin(async move {
        let names = side.names(&folder, None).await;
        (side, folder, names)
    })
}

fn read_entry(mut side: Side, name: String) -> Read<Option<Entry>> {
    Box::pin(async move {
        let entry = side.entry(&name).await;
        (side, name, entry)
    })
}
