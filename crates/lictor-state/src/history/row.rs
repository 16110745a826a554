//! The rows of the history tables, and their encoding.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lictor_proto::limits::HISTORY_ROW_BYTES;
use lictor_proto::v1::KvRetentionRow;
use smallvec::SmallVec;
use triomphe::ThinArc;

use crate::btree::Row;
use crate::composite_key::{NAME_END, escape_name, unescape_name};
use crate::indexed_table::Keyed as _;
use crate::row::row_size_bytes;
use crate::row_codec::{Stored, corrupt_row};
use crate::{CodecError, KvFields, KvRow, Table, ValueLoader};

/// The length of a rule ID followed by an index.
const POSITION_BYTES: usize = 16;
const INDEX_BYTES: usize = 8;

/// A retention rule, which keeps the history of the keys under a prefix.
#[derive(Debug, Clone)]
pub struct RetentionRule {
    pub(crate) row: Arc<KvRetentionRow>,
    /// The total [`counted_bytes`] of the rule's rows. It is not stored.
    pub(crate) bytes: u64,
}

impl RetentionRule {
    /// Returns the prefix of the keys that the rule covers.
    pub fn prefix(&self) -> &[u8] {
        &self.row.prefix
    }

    /// Returns how long a version is kept after it was replaced.
    pub fn max_age(&self) -> Duration {
        Duration::from_millis(self.row.max_age_ms)
    }

    /// Returns the limit on [`Self::bytes`].
    pub fn max_bytes(&self) -> u64 {
        self.row.max_bytes
    }

    /// Returns the oldest client-visible index at which the keys can be read.
    pub fn floor(&self) -> u64 {
        self.row.floor
    }

    /// Returns the size of the history. Each change counts its key, the replaced value and [`HISTORY_ROW_BYTES`].
    pub fn bytes(&self) -> u64 {
        self.bytes
    }
}

impl Row for RetentionRule {
    fn key(&self) -> &[u8] {
        self.prefix()
    }
    fn index(&self) -> u64 {
        0
    }
    fn size_bytes(&self) -> u64 {
        row_size_bytes(size_of::<Self>()) + self.row.size_bytes()
    }
}

impl Stored for RetentionRule {
    fn key_bytes(&self) -> Bytes {
        self.row.key_bytes()
    }

    fn value_bytes(&self) -> Vec<u8> {
        self.row.value_bytes()
    }

    fn value_len(&self) -> usize {
        self.row.value_len()
    }

    fn decode(table: Table, key: &[u8], value: &[u8], values: &ValueLoader) -> Result<Self, CodecError> {
        let row = Stored::decode(table, key, value, values)?;
        Ok(Self { row, bytes: 0 })
    }
}

/// A key as it was before one change. Cloning only increments a reference count.
///
/// One allocation holds the replaced row, whether the key existed, and the keys of both orders:
///
/// ```text
/// rule ID (8) │ index (8) │ escaped key │ 00 01 │ index (8)
/// └───────── key in the table ──────────────────┘
///                         └────────── key of `ByKey` ─────┘
/// ```
///
/// The stored value is that of the replaced [`KvRow`], or empty if the key did not exist.
#[derive(Clone)]
pub struct HistoryRow(ThinArc<(KvRow, bool), u8>);

/// A [`HistoryRow`] in the order of (key, index).
#[derive(Clone)]
pub(crate) struct ByKey(pub(crate) HistoryRow);

/// Returns the start of the table keys with this rule ID and index.
pub(super) fn position(id: u64, index: u64) -> [u8; POSITION_BYTES] {
    (u128::from(id) << 64 | u128::from(index)).to_be_bytes()
}

/// Returns how much the replacement of `row` counts against `MaxBytes`. The result is the same on all servers.
pub(crate) fn counted_bytes(row: &KvRow) -> u64 {
    HISTORY_ROW_BYTES + (row.key().len() + row.value().len()) as u64
}

impl HistoryRow {
    /// Creates the row for a change at `index` to `key`, whose row was `before`.
    pub(crate) fn new(rule_id: u64, index: u64, key: &[u8], before: Option<&KvRow>) -> Self {
        let mut bytes = SmallVec::<[u8; 256]>::from_slice(&position(rule_id, index));
        escape_name(key, |part| bytes.extend_from_slice(part));
        bytes.extend_from_slice(&index.to_be_bytes());
        let row = before.cloned().unwrap_or_else(|| {
            KvRow::new(&KvFields {
                key,
                ..KvFields::default()
            })
        });
        Self(ThinArc::from_header_and_slice((row, before.is_some()), &bytes))
    }

    pub(crate) fn rule_id(&self) -> u64 {
        self.number(0)
    }

    /// Returns the index of the change.
    pub(crate) fn index(&self) -> u64 {
        self.number(INDEX_BYTES)
    }

    /// Returns the key that changed.
    pub(crate) fn kv_key(&self) -> &[u8] {
        self.0.header.header.0.key()
    }

    /// Returns the row that the change replaced or deleted, or `None` if it created the key.
    pub(crate) fn before(&self) -> Option<&KvRow> {
        let (row, existed) = &self.0.header.header;
        existed.then_some(row)
    }

    pub(crate) fn counted_bytes(&self) -> u64 {
        counted_bytes(&self.0.header.header.0)
    }

    /// Returns this row's key in the order of [`ByKey`].
    pub(crate) fn key_and_index(&self) -> &[u8] {
        &self.0.slice[POSITION_BYTES..]
    }

    fn number(&self, offset: usize) -> u64 {
        self.0.slice[offset..]
            .first_chunk()
            .map_or(0, |bytes| u64::from_be_bytes(*bytes))
    }
}

impl std::fmt::Debug for HistoryRow {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        (self.rule_id(), self.index(), &self.0.header.header).fmt(f)
    }
}

impl Row for HistoryRow {
    fn key(&self) -> &[u8] {
        &self.0.slice[..self.0.slice.len() - INDEX_BYTES]
    }
    fn index(&self) -> u64 {
        0
    }
    fn size_bytes(&self) -> u64 {
        row_size_bytes(size_of::<KvRow>() + self.0.slice.len()) + self.0.header.header.0.size_bytes()
    }
    fn large_value_bytes(&self) -> u64 {
        self.0.header.header.0.large_value_bytes()
    }
}

impl Row for ByKey {
    fn key(&self) -> &[u8] {
        self.0.key_and_index()
    }
    fn index(&self) -> u64 {
        self.0.index()
    }
    /// Counts only the tree's nodes, because the row is shared with the table.
    fn size_bytes(&self) -> u64 {
        crate::row::TREE_BYTES_PER_ROW
    }
}

impl Stored for HistoryRow {
    fn key_bytes(&self) -> Bytes {
        Bytes::copy_from_slice(self.key())
    }

    fn value_bytes(&self) -> Vec<u8> {
        self.before().map(KvRow::value_bytes).unwrap_or_default()
    }

    fn value_len(&self) -> usize {
        self.before().map_or(0, KvRow::value_len)
    }

    fn kv_row(&self) -> Option<&KvRow> {
        self.before()
    }

    fn decode(table: Table, key: &[u8], value: &[u8], values: &ValueLoader) -> Result<Self, CodecError> {
        let invalid = || corrupt_row(table, "invalid key of a history row");
        let (id, rest) = key.split_first_chunk().ok_or_else(invalid)?;
        let (index, rest) = rest.split_first_chunk().ok_or_else(invalid)?;
        let name = rest
            .strip_suffix(&NAME_END)
            .and_then(unescape_name)
            .ok_or_else(invalid)?;
        let before = (!value.is_empty()).then(|| KvRow::decode(table, &name, value, values));
        let (id, index) = (u64::from_be_bytes(*id), u64::from_be_bytes(*index));
        let row = Self::new(id, index, &name, before.transpose()?.as_ref());
        // Creating a `KvRow` drops a key that is too long.
        if row.kv_key() == name {
            Ok(row)
        } else {
            Err(invalid())
        }
    }
}
