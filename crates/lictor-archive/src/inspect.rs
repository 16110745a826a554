//! Computes record counts and sizes for `snapshot inspect`.

use std::collections::BTreeMap;
use std::io::{BufRead, Read};

use lictor_state::Table;
use lictor_state::snapshot::{DecodeStatus, Decoder, SnapshotError, SnapshotRecord};

use crate::consul::{self, KVS};
use crate::msgpack::{MsgpackReader, Value};
use crate::snapshot_reader::{RECORD_MAX_BYTES, read_last_index};
use crate::{ArchiveError, LICTOR_RECORD, SnapshotMetadata};

/// The count and total size of the rows of one record type or key prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordStats {
    /// Name of the record type, or the key prefix.
    pub name: String,
    /// Total size of the rows in `state.bin`, in bytes.
    pub sum_bytes: u64,
    /// Number of rows.
    pub count: u64,
}

/// Options for breaking down KV usage by key prefix.
#[derive(Debug, Clone)]
pub struct KvBreakdownOptions {
    /// Number of leading slash-separated segments by which keys are grouped.
    pub depth: usize,
    /// Only keys with this prefix are counted.
    pub filter: String,
}

/// Statistics about a snapshot file. Both lists are sorted by size, largest first.
#[derive(Debug)]
pub struct SnapshotStats {
    /// The snapshot's metadata.
    pub meta: SnapshotMetadata,
    /// Statistics per record type.
    pub kinds: Vec<RecordStats>,
    /// Statistics per key prefix. Empty unless a KV breakdown was requested.
    pub keys: Vec<RecordStats>,
}

/// Verifies the checksums of a snapshot file and returns statistics about its contents, without keeping the
/// rows in memory.
pub fn inspect(source: impl Read, keys: Option<&KvBreakdownOptions>) -> Result<SnapshotStats, ArchiveError> {
    let mut counts = StatsCollector {
        kv_options: keys,
        kinds: BTreeMap::new(),
        keys: BTreeMap::new(),
    };
    let (meta, ()) =
        crate::tar_container::read_container(source, |state_bin| counts.count_state_bin(state_bin))?;
    Ok(SnapshotStats {
        meta,
        kinds: sorted(counts.kinds),
        keys: sorted(counts.keys),
    })
}

fn sorted(counts: BTreeMap<String, (u64, u64)>) -> Vec<RecordStats> {
    let stat = |(name, (count, sum_bytes))| RecordStats {
        name,
        sum_bytes,
        count,
    };
    let mut stats: Vec<_> = counts.into_iter().map(stat).collect();
    stats.sort_by(|a, b| b.sum_bytes.cmp(&a.sum_bytes).then_with(|| a.name.cmp(&b.name)));
    stats
}

struct StatsCollector<'a> {
    kv_options: Option<&'a KvBreakdownOptions>,
    kinds: BTreeMap<String, (u64, u64)>,
    keys: BTreeMap<String, (u64, u64)>,
}

impl StatsCollector<'_> {
    fn count_state_bin(&mut self, state_bin: &mut dyn BufRead) -> Result<(), ArchiveError> {
        let mut source = MsgpackReader::new(state_bin);
        read_last_index(&mut source)?;
        // Start at offset 0, so that the header of `state.bin` counts toward the size of the first record, as
        // in Consul.
        let mut record_start = 0;
        let mut next = source.byte()?;
        if next == Some(LICTOR_RECORD) {
            return self.count_lictor_records(&mut source);
        }
        while let Some(kind) = next {
            let value = source.value()?;
            let len = source.read_bytes - record_start;
            count(&mut self.kinds, &consul::record_type_name(kind), len);
            if kind == KVS {
                self.count_key(key_of(&value), len);
            }
            record_start = source.read_bytes;
            next = source.byte()?;
        }
        Ok(())
    }

    fn count_lictor_records(&mut self, source: &mut MsgpackReader<'_>) -> Result<(), ArchiveError> {
        let mut decoder = Decoder::default();
        let mut bytes = Vec::new();
        loop {
            source.bytes_into(RECORD_MAX_BYTES, &mut bytes)?;
            let progress = decoder.push(&bytes, &mut |item| {
                if let SnapshotRecord::Row(table, key, value) = item {
                    let len = (key.len() + value.len()) as u64;
                    count(&mut self.kinds, table_name(table), len);
                    if table == Table::Kv {
                        self.count_key(key, len);
                    }
                }
                Ok(())
            })?;
            match source.byte()? {
                Some(LICTOR_RECORD) if progress == DecodeStatus::More => {}
                None if progress != DecodeStatus::More => return Ok(()),
                None => return Err(SnapshotError::Truncated.into()),
                Some(_) => {
                    return Err(consul::corrupt(
                        "unexpected data after the last record of the snapshot",
                    ));
                }
            }
        }
    }

    fn count_key(&mut self, key: &[u8], len: u64) {
        let Some(KvBreakdownOptions { depth, filter }) = self.kv_options else {
            return;
        };
        if key.starts_with(filter.as_bytes()) {
            let key = String::from_utf8_lossy(key);
            let segments: Vec<_> = key.split('/').take(*depth).collect();
            count(&mut self.keys, &segments.join("/"), len);
        }
    }
}

fn key_of(value: &Value) -> &[u8] {
    value.field("Key").bytes().unwrap_or_default()
}

fn count(counts: &mut BTreeMap<String, (u64, u64)>, name: &str, len: u64) {
    // Try `get_mut` first: most names are already in the map, and `entry` would allocate a `String` each
    // time.
    match counts.get_mut(name) {
        Some((count, sum)) => {
            *count += 1;
            *sum += len;
        }
        None => {
            counts.insert(name.to_owned(), (1, len));
        }
    }
}

fn table_name(table: Table) -> &'static str {
    match table {
        Table::Kv => "KVS",
        Table::KvTomb | Table::KvTree => "Tombstone",
        Table::KvRetention => "KVRetention",
        Table::KvHistory => "KVHistory",
        Table::KvMark => "DeletionMark",
        Table::Session => "Session",
        Table::InvalidatedSession => "InvalidatedSession",
        Table::LockDelay => "LockDelay",
        Table::Node => "Node",
        Table::Service => "Service",
        Table::Check => "Check",
        Table::PreparedQuery => "PreparedQuery",
        Table::Queue | Table::QueueFree => "FairLock",
        Table::KvTtl => "KVTTL",
        Table::LockWait => "LockWait",
        Table::AclToken => "ACLToken",
        Table::AclPolicy => "ACLPolicy",
        Table::AclRole => "ACLRole",
        Table::AclAuthMethod => "ACLAuthMethod",
        Table::AclBindingRule => "ACLBindingRule",
        Table::AclStaged => "ACLStagedBatch",
        Table::Meta => "Meta",
    }
}
