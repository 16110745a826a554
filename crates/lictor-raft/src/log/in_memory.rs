//! An in-memory Raft log. Development mode uses it without a disk. Tests and the simulator back it with a
//! [`SimDisk`], from which it recovers like a real log.
//!
//! The file is a sequence of records: magic (4 bytes), payload length (4), CRC-32C of the payload (4), and
//! payload. The payload holds the length-prefixed sync mark, flags (1: discard all entries first), the index
//! and term of the last compacted entry, and then the index and length-prefixed bytes of each entry. Header
//! fields are little-endian, and all other numbers are varints.
//!
//! Recovery stops at the first invalid record. Sync marks in valid records *after* that point distinguish
//! corruption from a torn write, because a mark proves that the log was once durable up to its index.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use lictor_proto::{LogIndex, Term};

use super::codec::{put_varint, take_varint};
use super::{
    DecodeError, LogEntry, LogError, LogPosition, LogReader, LogStore, LogTask, LogWriter, RecoveredLog,
    SimDisk, SyncMark,
};

const MAGIC: [u8; 4] = *b"lrec";
const HEADER_BYTES: usize = 12;
const FLAG_RESET: u64 = 1;
/// The file is rewritten when it has grown to this multiple of its size after the previous rewrite.
const REWRITE_FACTOR: usize = 4;
const REWRITE_MIN_BYTES: usize = 256 << 10;

/// An in-memory Raft log. [`MemLog::default`] creates one without a backing disk.
#[derive(Debug, Default)]
pub struct MemLog {
    disk: Option<SimDisk>,
    contents: LogContents,
}

/// The reader half of a [`MemLog`].
#[derive(Debug, Clone)]
pub struct MemReader {
    shared: Arc<Mutex<LogContents>>,
}

/// The writer half of a [`MemLog`].
#[derive(Debug)]
pub struct MemWriter {
    shared: Arc<Mutex<LogContents>>,
    disk: Option<SimDisk>,
    rewritten_bytes: usize,
}

#[derive(Debug, Default, Clone)]
struct LogContents {
    entries: VecDeque<LogEntry>,
    truncated: LogPosition,
    mark: SyncMark,
    /// The index of the last entry in the last synced batch.
    synced: LogIndex,
}

/// The decoded form of one record in the file.
#[derive(Debug, Default)]
struct Record {
    mark: SyncMark,
    reset: bool,
    truncated: LogPosition,
    entries: Vec<LogEntry>,
}

impl MemLog {
    /// Recovers the log from `disk`, and truncates a torn write at the end of the file.
    ///
    /// # Errors
    ///
    /// Returns [`LogError::Corrupt`] if a record has a valid checksum but cannot be decoded.
    pub fn open(disk: &SimDisk) -> Result<Self, LogError> {
        let bytes = disk.read();
        let mut contents = LogContents::default();
        let mut at = 0;
        while let Some((payload, next)) = record_at(&bytes, at) {
            let record = Record::decode(payload).map_err(|DecodeError| {
                LogError::Corrupt(format!("failed to decode the log record at byte offset {at}"))
            })?;
            contents.apply_record(record);
            at = next;
        }
        // Look for valid records after the invalid one, because they would prove that synced data was lost.
        // The invalid record's length field may be corrupt too, so try every offset.
        let later_records = (at..bytes.len()).filter_map(|offset| record_at(&bytes, offset));
        let proven = later_records.filter_map(|(payload, _)| Record::decode(payload).ok());
        let proven = proven
            .map(|record| record.mark.synced_through)
            .max()
            .unwrap_or_default();
        contents.mark.synced_through = contents.mark.synced_through.max(proven);
        if proven <= contents.last().index {
            disk.replace(bytes[..at].to_vec());
        }
        contents.synced = contents.last().index;
        Ok(Self {
            disk: Some(disk.clone()),
            contents,
        })
    }
}

impl LogStore for MemLog {
    type Reader = MemReader;
    type Writer = MemWriter;

    fn split(self) -> (RecoveredLog, MemReader, MemWriter) {
        let recovered = RecoveredLog {
            hard_state: self.contents.mark.hard_state,
            truncated: self.contents.truncated,
            last: self.contents.last(),
            synced_through: self.contents.mark.synced_through,
        };
        let shared = Arc::new(Mutex::new(self.contents));
        let rewritten_bytes = self.disk.as_ref().map_or(0, SimDisk::len_bytes);
        let reader = MemReader {
            shared: Arc::clone(&shared),
        };
        (
            recovered,
            reader,
            MemWriter {
                shared,
                disk: self.disk,
                rewritten_bytes,
            },
        )
    }
}

impl LogReader for MemReader {
    fn entries(&self, low: LogIndex, high: LogIndex, max_bytes: u64) -> Result<Vec<LogEntry>, LogError> {
        let contents = lock(&self.shared);
        let mut remaining_bytes = max_bytes;
        let mut found = Vec::new();
        for index in low.0..high.0 {
            let entry = contents.get(LogIndex(index))?;
            let size = entry.data.len() as u64;
            if !found.is_empty() && size > remaining_bytes {
                break;
            }
            remaining_bytes = remaining_bytes.saturating_sub(size);
            found.push(entry.clone());
        }
        Ok(found)
    }

    fn term(&self, index: LogIndex) -> Result<Term, LogError> {
        lock(&self.shared).get(index).map(|entry| entry.term)
    }

    fn stored_bytes(&self, low: LogIndex, high: LogIndex) -> u64 {
        let contents = lock(&self.shared);
        let entries = contents.entries.iter();
        entries
            .filter(|entry| (low..high).contains(&entry.index))
            .map(|entry| (HEADER_BYTES + entry.data.len()) as u64)
            .sum()
    }
}

impl LogWriter for MemWriter {
    fn append(&mut self, tasks: &[LogTask]) -> Result<(), LogError> {
        let mut synced = None;
        for task in tasks {
            let record = lock(&self.shared).record_for_task(task);
            self.write_record(&record);
            let mut contents = lock(&self.shared);
            contents.apply_record(record);
            if task.must_sync {
                synced = Some(());
            }
        }
        if synced.is_some() {
            self.sync()?;
        }
        Ok(())
    }

    fn compact(&mut self, to: LogPosition) -> Result<(), LogError> {
        let record = {
            let contents = lock(&self.shared);
            Record {
                mark: contents.mark,
                truncated: to,
                ..Record::default()
            }
        };
        self.write_record(&record);
        lock(&self.shared).apply_record(record);
        if let Some(disk) = &self.disk
            && disk.len_bytes() > REWRITE_MIN_BYTES.max(self.rewritten_bytes * REWRITE_FACTOR)
        {
            self.rewritten_bytes = rewrite(disk, &self.shared);
        }
        Ok(())
    }

    fn reset(&mut self, to: LogPosition) -> Result<(), LogError> {
        let record = {
            let contents = lock(&self.shared);
            let mark = SyncMark {
                synced_through: LogIndex(0),
                ..contents.mark
            };
            Record {
                mark,
                reset: true,
                truncated: to,
                entries: Vec::new(),
            }
        };
        self.write_record(&record);
        lock(&self.shared).apply_record(record);
        self.sync()
    }
}

impl MemWriter {
    fn write_record(&self, record: &Record) {
        if let Some(disk) = &self.disk {
            disk.append(&record.encode());
        }
    }

    fn sync(&self) -> Result<(), LogError> {
        let last = lock(&self.shared).last().index;
        let synced = self.disk.as_ref().map_or(Ok(()), SimDisk::sync);
        synced.map_err(|error| LogError::Io {
            operation: "failed to sync the simulated disk",
            source: error.into(),
        })?;
        lock(&self.shared).synced = last;
        Ok(())
    }
}

/// Rewrites the file as a single record, and returns the new file size.
fn rewrite(disk: &SimDisk, shared: &Mutex<LogContents>) -> usize {
    let mut contents = lock(shared);
    let record = Record {
        mark: contents.mark,
        reset: true,
        truncated: contents.truncated,
        entries: contents.entries.iter().cloned().collect(),
    };
    let bytes = record.encode();
    let written = bytes.len();
    disk.replace(bytes);
    contents.synced = contents.last().index;
    written
}

impl LogContents {
    fn last(&self) -> LogPosition {
        let last = self.entries.back();
        last.map_or(self.truncated, |entry| LogPosition {
            index: entry.index,
            term: entry.term,
        })
    }

    fn get(&self, index: LogIndex) -> Result<&LogEntry, LogError> {
        let at = index.0.checked_sub(self.truncated.index.0 + 1);
        at.and_then(|at| self.entries.get(usize::try_from(at).ok()?))
            .ok_or_else(|| LogError::Corrupt(format!("log entry {index} is missing")))
    }

    /// Returns the record that stores `task`.
    fn record_for_task(&self, task: &LogTask) -> Record {
        let kept = task.entries.first().map_or(u64::MAX, |entry| entry.index.0 - 1);
        Record {
            mark: SyncMark {
                hard_state: task.hard_state.unwrap_or(self.mark.hard_state),
                synced_through: LogIndex(self.synced.0.min(kept)),
            },
            reset: false,
            truncated: self.truncated,
            entries: task.entries.clone(),
        }
    }

    fn apply_record(&mut self, record: Record) {
        self.mark = record.mark;
        if record.reset {
            self.entries.clear();
        }
        while self
            .entries
            .front()
            .is_some_and(|entry| entry.index <= record.truncated.index)
        {
            self.entries.pop_front();
        }
        self.truncated = record.truncated;
        if let Some(first) = record.entries.first() {
            while self
                .entries
                .back()
                .is_some_and(|entry| entry.index >= first.index)
            {
                self.entries.pop_back();
            }
            self.synced = LogIndex(self.synced.0.min(first.index.0 - 1));
        }
        self.entries.extend(record.entries);
    }
}

impl Record {
    fn encode(&self) -> Vec<u8> {
        let mut payload = Vec::new();
        put_bytes(&mut payload, &self.mark.encode());
        put_varint(&mut payload, if self.reset { FLAG_RESET } else { 0 });
        put_varint(&mut payload, self.truncated.index.0);
        put_varint(&mut payload, self.truncated.term.0);
        let mut value = Vec::new();
        for entry in &self.entries {
            put_varint(&mut payload, entry.index.0);
            value.clear();
            entry.encode(&mut value);
            put_bytes(&mut payload, &value);
        }
        let mut bytes = MAGIC.to_vec();
        let len = u32::try_from(payload.len()).unwrap_or(u32::MAX);
        bytes.extend_from_slice(&len.to_le_bytes());
        bytes.extend_from_slice(&crc32c::crc32c(&payload).to_le_bytes());
        bytes.extend_from_slice(&payload);
        bytes
    }

    fn decode(mut bytes: &[u8]) -> Result<Self, DecodeError> {
        let bytes = &mut bytes;
        let mark = SyncMark::decode(take_bytes(bytes)?)?;
        let reset = take_varint(bytes)? == FLAG_RESET;
        let truncated = LogPosition::new(take_varint(bytes)?, take_varint(bytes)?);
        let mut entries = Vec::new();
        while !bytes.is_empty() {
            let index = LogIndex(take_varint(bytes)?);
            entries.push(LogEntry::decode(index, take_bytes(bytes)?)?);
        }
        Ok(Self {
            mark,
            reset,
            truncated,
            entries,
        })
    }
}

/// Returns the payload of the record at offset `at` and the offset of the next record, or `None` if the
/// record is invalid.
fn record_at(bytes: &[u8], at: usize) -> Option<(&[u8], usize)> {
    let (header, rest) = bytes.get(at..)?.split_first_chunk::<HEADER_BYTES>()?;
    let word = |from: usize| {
        u32::from_le_bytes([header[from], header[from + 1], header[from + 2], header[from + 3]])
    };
    if header[..4] != MAGIC {
        return None;
    }
    let payload = rest.get(..usize::try_from(word(4)).ok()?)?;
    // A header torn after its magic reads as an empty payload with a valid checksum of 0. Real records are
    // never empty, so reject it.
    (!payload.is_empty() && crc32c::crc32c(payload) == word(8))
        .then_some((payload, at + HEADER_BYTES + payload.len()))
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

fn take_bytes<'a>(bytes: &mut &'a [u8]) -> Result<&'a [u8], DecodeError> {
    let len = usize::try_from(take_varint(bytes)?).map_err(|_| DecodeError)?;
    let (taken, rest) = bytes.split_at_checked(len).ok_or(DecodeError)?;
    *bytes = rest;
    Ok(taken)
}

fn lock(shared: &Mutex<LogContents>) -> MutexGuard<'_, LogContents> {
    // Ignore poisoning, because no critical section leaves the contents inconsistent.
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}
