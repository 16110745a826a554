//! Computes record counts and sizes for `snapshot inspect`.

use std::collections::BTreeMap;
use std::io::{BufRead, Read};

use lictor_state::Table;
use lictor_state::snapshot::{Decoder, Piece, Progress, SnapshotError};

use crate::consul::{self, KVS};
use crate::msgpack::{Source, Value};
use crate::read::{RECORD_MAX_BYTES, last_index};
use crate::{ArchiveError, LICTOR_RECORD, Meta, UNPACKED_MAX_BYTES};

/// The count and total size of the rows of one record type or key prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stat {
    /// Name of the record type, or the key prefix.
    pub name: String,
    /// Total size of the rows in `state.bin`, in bytes.
    pub sum_bytes: u64,
    /// Number of rows.
    pub count: u64,
}

/// Options for breaking down KV usage by key prefix.
#[derive(Debug, Clone)]
pub struct KvSizes {
    /// Number of leading slash-separated segments by which keys are grouped.
    pub depth: usize,
    /// Only keys with this prefix are counted.
    pub filter: String,
}

/// Statistics about a snapshot file. Both lists are sorted by size, largest first.
#[derive(Debug)]
pub struct Inspection {
    /// The snapshot's metadata.
    pub meta: Meta,
    /// Statistics per record type.
    pub kinds: Vec<Stat>,
    /// Statistics per key prefix. Empty unless a KV breakdown was requested.
    pub keys: Vec<Stat>,
}

/// Verifies the checksums of a snapshot file and returns statistics about its contents, without keeping the
/// rows in memory.
///
/// # Errors
///
/// Returns an [`ArchiveError`] if the file is unreadable or corrupt.
pub fn inspect(source: impl Read, keys: Option<&KvSizes>) -> Result<Inspection, ArchiveError> {
    let mut counts = Counts {
        wanted: keys,
        kinds: BTreeMap::new(),
        keys: BTreeMap::new(),
    };
    let (meta, ()) = crate::open::open(source, |state_bin| counts.content(state_bin))?;
    Ok(Inspection {
        meta,
        kinds: sorted(counts.kinds),
        keys: sorted(counts.keys),
    })
}

fn sorted(counts: BTreeMap<String, (u64, u64)>) -> Vec<Stat> {
    let stat = |(name, (count, sum_bytes))| Stat {
        name,
        sum_bytes,
        count,
    };
    let mut stats: Vec<_> = counts.into_iter().map(stat).collect();
    stats.sort_by(|a, b| b.sum_bytes.cmp(&a.sum_bytes).then_with(|| a.name.cmp(&b.name)));
    stats
}

struct Counts<'a> {
    wanted: Option<&'a KvSizes>,
    kinds: BTreeMap<String, (u64, u64)>,
    keys: BTreeMap<String, (u64, u64)>,
}

impl Counts<'_> {
    fn content(&mut self, state_bin: &mut dyn BufRead) -> Result<(), ArchiveError> {
        let mut source = Source::new(state_bin);
        last_index(&mut source)?;
        // Like Consul, attribute the size of the header to the first record.
        let mut before = 0;
        let mut next = source.byte()?;
        if next == Some(LICTOR_RECORD) {
            return self.stream(&mut source);
        }
        while let Some(kind) = next {
            let value = source.value()?;
            let len = source.read_bytes - before;
            count(&mut self.kinds, &consul::name(kind), len);
            if kind == KVS {
                self.key(key_of(&value), len);
            }
            before = source.read_bytes;
            next = source.byte()?;
        }
        Ok(())
    }

    fn stream(&mut self, source: &mut Source<'_>) -> Result<(), ArchiveError> {
        let mut decoder = Decoder::new(UNPACKED_MAX_BYTES);
        let mut bytes = Vec::new();
        loop {
            source.bytes_into(RECORD_MAX_BYTES, &mut bytes)?;
            let progress = decoder.push(&bytes, &mut |piece| {
                if let Piece::Row(table, key, value) = piece {
                    let len = (key.len() + value.len()) as u64;
                    count(&mut self.kinds, table_name(table), len);
                    if table == Table::Kv {
                        self.key(key, len);
                    }
                }
                Ok(())
            })?;
            match source.byte()? {
                Some(LICTOR_RECORD) if progress == Progress::More => {}
                None if progress != Progress::More => return Ok(()),
                None => return Err(SnapshotError::CutOff.into()),
                Some(_) => return Err(consul::damaged("unexpected data after the last record")),
            }
        }
    }

    fn key(&mut self, key: &[u8], len: u64) {
        let Some(KvSizes { depth, filter }) = self.wanted else {
            return;
        };
        if key.starts_with(filter.as_bytes()) {
            let key = String::from_utf8_lossy(key);
            let names: Vec<_> = key.split('/').take(*depth).collect();
            count(&mut self.keys, &names.join("/"), len);
        }
    }
}

fn key_of(value: &Value) -> &[u8] {
    value.field("Key").bytes().unwrap_or_default()
}

fn count(counts: &mut BTreeMap<String, (u64, u64)>, name: &str, len: u64) {
    // Look up before inserting to avoid an allocation, because most names repeat.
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
        Table::Session => "Session",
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
        Table::Meta => "Meta",
    }
}
