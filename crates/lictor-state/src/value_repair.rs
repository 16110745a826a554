//! The state's part in the repair of stored values: finding the rows that have a value, and walking over all stored
//! values for a scrub. `lictor-node` does the I/O.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use crate::btree::Row;
use crate::composite_key::Key;
use crate::history::HistoryRow;
use crate::{CachePolicy, KvRow, State, ValueBytes, ValueError};

/// The most rows that one [`ScrubBatch`] covers.
const BATCH_ROWS_MAX: usize = 4096;
/// The cost of passing a row, as a number of bytes. It slows the scrub of a state with many small values.
const ROW_COST_BYTES: u64 = 16;

/// Obtains the values whose stored replicas are corrupt.
pub trait ValueRepair: fmt::Debug + Send + Sync {
    /// Returns the value of `row` from another server, and replaces the stored replica. `cause` describes the corruption.
    /// Blocks on the network.
    ///
    /// # Errors
    ///
    /// Returns [`ValueError::Corrupt`] if no server provides the value.
    fn repair_blocking(self: Arc<Self>, row: &KvRow, cause: String) -> Result<Bytes, ValueError>;
}

/// The next row that a scrub examines. It holds no state, so a scrub keeps no deleted value on disk.
///
/// The history comes last, because a row that is replaced during a scrub moves there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ScrubCursor {
    /// A key of the KV table.
    Keys(Vec<u8>),
    /// A key of the history table.
    History(Vec<u8>),
}

impl Default for ScrubCursor {
    fn default() -> Self {
        Self::Keys(Vec::new())
    }
}

/// The work of one step of a scrub.
#[derive(Debug, Default)]
pub struct ScrubBatch {
    /// The rows whose values are on disk.
    pub rows: Vec<KvRow>,
    /// The length of those values, plus a few bytes for each examined row.
    pub cost_bytes: u64,
    /// The start of the next batch, or `None` if this is the last one.
    pub next: Option<ScrubCursor>,
}

impl KvRow {
    /// Returns the value like [`crate::Value::read`], but uses `repair` if the stored replica is corrupt.
    pub fn read_or_repair(
        &self,
        repair: Option<&Arc<dyn ValueRepair>>,
    ) -> Result<ValueBytes<'_>, ValueError> {
        match (self.value().read(CachePolicy::Bypass), repair) {
            (Err(ValueError::Corrupt(cause)), Some(repair)) => Arc::clone(repair)
                .repair_blocking(self, cause)
                .map(ValueBytes::Shared),
            (read, _) => read,
        }
    }
}

impl State {
    /// Returns a copy whose snapshots use `repair` for corrupt values.
    #[must_use]
    pub fn with_value_repair(&self, repair: Arc<dyn ValueRepair>) -> Self {
        Self {
            value_repair: Some(repair),
            ..self.clone()
        }
    }

    /// Returns the current row of `key` and then its retained rows, as far as they have the value with this length and
    /// digest. Does no I/O.
    pub fn rows_with_value<'a>(
        &'a self,
        key: &'a [u8],
        len_bytes: usize,
        sha256: &'a [u8],
    ) -> impl Iterator<Item = &'a KvRow> {
        let changes = self.history.by_key.range(&Key::exact(key));
        let changes = changes.take_while(move |row| row.0.kv_key() == key);
        let rows = (self.kv_get(key).into_iter()).chain(changes.filter_map(|row| row.0.before()));
        rows.filter(move |row| row.value().len() == len_bytes && row.value().sha256() == sha256)
    }

    /// Returns the rows from `cursor` on, until their cost reaches `max_bytes`.
    pub fn scrub_batch(&self, cursor: &ScrubCursor, max_bytes: u64) -> ScrubBatch {
        let mut batch = ScrubBatch::default();
        batch.next = match cursor {
            _ if self.large_value_bytes() == 0 => None,
            ScrubCursor::Keys(from) => {
                let rest = batch.fill(self.kv.rows.range(from), |row| Some(row), max_bytes);
                Some(rest.map_or(ScrubCursor::History(Vec::new()), ScrubCursor::Keys))
            }
            ScrubCursor::History(from) => {
                let rest = batch.fill(self.history.rows.range(from), HistoryRow::before, max_bytes);
                rest.map(ScrubCursor::History)
            }
        };
        batch
    }
}

impl ScrubBatch {
    /// Adds rows of one table. Returns the key of the first row that did not fit.
    fn fill<'a, R: Row + 'a>(
        &mut self,
        rows: impl Iterator<Item = &'a R>,
        kv_row: impl Fn(&R) -> Option<&KvRow>,
        max_bytes: u64,
    ) -> Option<Vec<u8>> {
        for (count, row) in rows.enumerate() {
            if count == BATCH_ROWS_MAX || count > 0 && self.cost_bytes >= max_bytes {
                return Some(row.key().to_vec());
            }
            self.cost_bytes += ROW_COST_BYTES;
            let is_on_disk = |row: &&KvRow| row.large_value().is_some_and(|value| !value.is_in_memory());
            if let Some(row) = kv_row(row).filter(is_on_disk) {
                self.cost_bytes += row.value().len() as u64;
                self.rows.push(row.clone());
            }
        }
        None
    }
}
