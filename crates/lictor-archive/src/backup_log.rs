//! File format of the backup log that accompanies a snapshot: consecutive committed Raft entries, and bounds on their
//! times.
//!
//! A log starts with the line `LICTOR-LOG 4`, followed by records. Integers are little-endian.
//!
//! | offset | bytes | field |
//! |---|---|---|
//! | 0 | 4 | length of the data |
//! | 4 | 4 | CRC-32 of the rest of the record |
//! | 8 | 8 | index of the entry |
//! | 16 | 8 | term of the entry |
//! | 24 | 8 | Unix time in milliseconds |
//! | 32 | | data |
//!
//! The index determines the record type:
//!
//! * An *entry* has the previous record's index plus one. Its data is the payload of the Raft entry, or empty
//!   if the entry changes no row. The entry was committed before the record's time.
//! * A *marker* repeats the previous record's index. Every write that was acknowledged before its time is at or before
//!   that index. Its data is the offset from Raft indexes to client-visible indexes (8 bytes), then the CRC-32
//!   of the data of the entry at that index (4 bytes, 0 if unknown).
//!
//! The first record is the *header*. It has the layout of a marker, but its time means the same as that of an entry.
//! Readers ignore everything from the first incomplete or corrupt record on, because an interrupted writer can leave a
//! partial record at the end.

use std::io::{self, Read};

use bytes::{Buf as _, Bytes, BytesMut};
use lictor_proto::limits::ENTRY_MAX_BYTES;
use lictor_proto::{LogIndex, Term};

/// The first line of every backup log. Its number is the format version, which must be raised whenever an
/// existing entry would decode or apply differently.
pub const MAGIC: &[u8] = b"LICTOR-LOG 4\n";
/// The part of [`MAGIC`] that all format versions share.
const MAGIC_PREFIX: &[u8] = b"LICTOR-LOG ";
/// The resolution of a restore to a time, in milliseconds. The state may lack the writes that were acknowledged this
/// long before that time, but no earlier ones.
pub const RESOLUTION_MS: u64 = 500;
const READ_BUFFER_BYTES: usize = 256 << 10;
const RECORD_HEADER_BYTES: usize = 32;
const MARKER_DATA_BYTES: usize = 12;

/// A position in the backup log, identified by the last Raft entry written up to that point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackupLogPosition {
    /// Raft index of the last entry.
    pub index: LogIndex,
    /// Term of the last entry.
    pub term: Term,
    /// Offset to add to a Raft index to get the index that API clients see, as in `X-Consul-Index`.
    pub offset: u64,
    /// CRC-32 of the last entry's data, or 0 if unknown.
    pub checksum: u32,
}

impl BackupLogPosition {
    /// Returns `true` if `other` can be the same position in the same log. An unknown checksum matches any
    /// checksum.
    pub fn matches(&self, other: &Self) -> bool {
        let checksums = [self.checksum, other.checksum];
        let same_data = checksums[0] == checksums[1] || checksums.contains(&0);
        self.index == other.index && self.term == other.term && same_data
    }

    /// Returns this position with the given term and the checksum of the entry's `data`.
    #[must_use]
    pub fn with_entry(self, term: Term, data: &[u8]) -> Self {
        let checksum = crc32fast::hash(data);
        Self {
            term,
            checksum,
            ..self
        }
    }

    /// Returns the index that API clients see for this position: the Raft index plus `offset`.
    pub fn visible_index(&self) -> u64 {
        self.index.0.saturating_add(self.offset)
    }

    /// Appends a marker record to `out`, which states that no write after this position was acknowledged before
    /// `time_ms`. As the first record of a log, it is the header.
    pub fn write_marker(&self, time_ms: u64, out: &mut Vec<u8>) {
        let mut data = self.offset.to_le_bytes().to_vec();
        data.extend_from_slice(&self.checksum.to_le_bytes());
        write_record(self, time_ms, &data, out);
    }

    /// Advances this position by one Raft entry and appends that entry's record to `out`.
    pub fn write_entry(&mut self, term: Term, time_ms: u64, data: &[u8], out: &mut Vec<u8>) {
        self.index.0 += 1;
        *self = self.with_entry(term, data);
        write_record(self, time_ms, data, out);
    }
}

fn write_record(position: &BackupLogPosition, time_ms: u64, data: &[u8], out: &mut Vec<u8>) {
    let start = out.len();
    // The length always fits in a `u32`, because Raft entries are limited to far less than 4 GiB.
    let len = u32::try_from(data.len()).unwrap_or(u32::MAX);
    out.extend_from_slice(&len.to_le_bytes());
    out.extend_from_slice(&[0; 4]);
    for number in [position.index.0, position.term.0, time_ms] {
        out.extend_from_slice(&number.to_le_bytes());
    }
    out.extend_from_slice(data);
    let checksum = crc32fast::hash(&out[start + 8..]);
    out[start + 4..start + 8].copy_from_slice(&checksum.to_le_bytes());
}

/// A decoded record of the backup log: a Raft entry, a marker or the header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// Position of the log after this record.
    pub position: BackupLogPosition,
    /// Unix time of the record, in milliseconds.
    pub time_ms: u64,
    /// Payload of the Raft entry, or `None` for a marker and for the header.
    pub entry: Option<Bytes>,
}

impl Record {
    /// Appends the encoded record to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match &self.entry {
            Some(data) => write_record(&self.position, self.time_ms, data, out),
            None => self.position.write_marker(self.time_ms, out),
        }
    }
}

/// The reason why a backup log cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidLogError {
    /// The input is not a backup log, or contains a corrupt record.
    #[error("not a Lictor backup log, or the log is corrupt")]
    Corrupt,
    /// The log has another format version. Replaying it could yield a state that the cluster never had.
    #[error("the backup log has an unsupported format; use the Lictor version that wrote it")]
    UnsupportedFormat,
}

/// Returns the records of a log, up to the first one that is incomplete or corrupt.
///
/// An item is an error if reading fails, or [`io::ErrorKind::Unsupported`] if the log has another format version.
pub fn records(mut log: impl Read) -> impl Iterator<Item = io::Result<Record>> {
    let (mut decoder, mut buffer) = (Decoder::default(), vec![0; READ_BUFFER_BYTES]);
    let mut next = move || loop {
        match decoder.next() {
            Ok(None) => {}
            Ok(record) => return Ok(record),
            Err(InvalidLogError::Corrupt) => return Ok(None),
            Err(error) => return Err(io::Error::new(io::ErrorKind::Unsupported, error)),
        }
        match log.read(&mut buffer)? {
            0 => return Ok(None),
            len => decoder.push(&buffer[..len]),
        }
    };
    let mut has_failed = false;
    let next_item = move || {
        let item = (!has_failed).then(&mut next)?;
        has_failed = item.is_err();
        item.transpose()
    };
    std::iter::from_fn(next_item).fuse()
}

/// Incremental decoder for the backup log.
#[derive(Debug, Default)]
pub struct Decoder {
    bytes: BytesMut,
    has_magic: bool,
    last: Option<BackupLogPosition>,
}

impl Decoder {
    /// Appends a chunk of input, which may have any length.
    pub fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// Returns the next record, or `None` if more input is needed.
    ///
    /// # Errors
    ///
    /// Returns [`InvalidLogError`] if the header or a record is invalid. The decoder must not be used
    /// afterwards.
    #[expect(
        clippy::should_implement_trait,
        reason = "unlike an iterator, the decoder can return more records after `None`"
    )]
    pub fn next(&mut self) -> Result<Option<Record>, InvalidLogError> {
        if !self.has_magic {
            let len = self.bytes.len().min(MAGIC.len());
            if self.bytes[..len] != MAGIC[..len] {
                return Err(if self.bytes.starts_with(MAGIC_PREFIX) {
                    InvalidLogError::UnsupportedFormat
                } else {
                    InvalidLogError::Corrupt
                });
            }
            if len < MAGIC.len() {
                return Ok(None);
            }
            self.bytes.advance(len);
            self.has_magic = true;
        }
        let Some(mut header) = self.bytes.get(..RECORD_HEADER_BYTES) else {
            return Ok(None);
        };
        let (len, checksum) = (header.get_u32_le() as usize, header.get_u32_le());
        if len > ENTRY_MAX_BYTES {
            return Err(InvalidLogError::Corrupt);
        }
        let (index, term, time_ms) = (header.get_u64_le(), header.get_u64_le(), header.get_u64_le());
        if self.bytes.len() < RECORD_HEADER_BYTES + len {
            return Ok(None);
        }
        let record = self.bytes.split_to(RECORD_HEADER_BYTES + len).freeze();
        if crc32fast::hash(&record[8..]) != checksum {
            return Err(InvalidLogError::Corrupt);
        }
        let data = record.slice(RECORD_HEADER_BYTES..);
        let position = BackupLogPosition {
            index: LogIndex(index),
            term: Term(term),
            offset: 0,
            checksum: 0,
        };
        let record = match self.last {
            Some(last) if index == last.index.0 + 1 => Record {
                position: BackupLogPosition {
                    offset: last.offset,
                    ..position.with_entry(position.term, &data)
                },
                time_ms,
                entry: Some(data),
            },
            last if data.len() == MARKER_DATA_BYTES && last.is_none_or(|last| last.index.0 == index) => {
                let mut data = data;
                let (offset, checksum) = (data.get_u64_le(), data.get_u32_le());
                Record {
                    position: BackupLogPosition {
                        offset,
                        checksum,
                        ..position
                    },
                    time_ms,
                    entry: None,
                }
            }
            _ => return Err(InvalidLogError::Corrupt),
        };
        self.last = Some(record.position);
        Ok(Some(record))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: BackupLogPosition = BackupLogPosition {
        index: LogIndex(7),
        term: Term(2),
        offset: 100,
        checksum: 0,
    };

    fn log() -> Vec<u8> {
        let (mut position, mut log) = (START, MAGIC.to_vec());
        position.write_marker(1000, &mut log);
        position.write_entry(Term(2), 1001, b"one", &mut log);
        position.write_entry(Term(3), 1002, b"", &mut log);
        position.write_marker(2000, &mut log);
        log
    }

    fn read(log: &[u8]) -> Result<Vec<Record>, InvalidLogError> {
        let (mut decoder, mut records) = (Decoder::default(), Vec::new());
        for chunk in log.chunks(5) {
            decoder.push(chunk);
            while let Some(record) = decoder.next()? {
                records.push(record);
            }
        }
        Ok(records)
    }

    #[test]
    fn encoding_matches_documented_format() {
        let expected = [
            &b"LICTOR-LOG 4\n"[..],
            &[12, 0, 0, 0],
            &crc32fast::hash(&log()[MAGIC.len() + 8..][..36]).to_le_bytes(),
            &[7, 0, 0, 0, 0, 0, 0, 0],
            &[2, 0, 0, 0, 0, 0, 0, 0],
            &[0xe8, 3, 0, 0, 0, 0, 0, 0],
            &[100, 0, 0, 0, 0, 0, 0, 0],
            &[0, 0, 0, 0],
        ]
        .concat();

        assert_eq!(log()[..expected.len()], expected);
    }

    #[test]
    fn records_round_trip_in_small_chunks() {
        let records = read(&log()).unwrap();

        let seen: Vec<_> = records
            .iter()
            .map(|record| {
                (
                    record.position.visible_index(),
                    record.position.term.0,
                    record.time_ms,
                    record.entry.as_deref(),
                )
            })
            .collect();
        let expected = [
            (107, 2, 1000, None),
            (108, 2, 1001, Some(&b"one"[..])),
            (109, 3, 1002, Some(b"")),
            (109, 3, 2000, None),
        ];
        assert_eq!(seen, expected);
        let mut reencoded = MAGIC.to_vec();
        for record in &records {
            record.encode(&mut reencoded);
        }
        assert_eq!(reencoded, log());
        assert!(records[3].position.matches(&records[2].position));
        assert!(!records[3].position.matches(&records[1].position));
    }

    #[test]
    fn decoding_stops_at_a_corrupt_byte() {
        let intact = read(&log()).unwrap();
        for offset in 0..log().len() {
            let mut corrupt = log();
            corrupt[offset] ^= 1;
            let (mut decoder, mut records) = (Decoder::default(), Vec::new());
            decoder.push(&corrupt);
            while let Ok(Some(record)) = decoder.next() {
                records.push(record);
            }
            assert!(records.len() < intact.len(), "byte {offset}");
            assert_eq!(records[..], intact[..records.len()], "byte {offset}");
        }
    }

    #[test]
    fn index_gap_and_oversized_length_are_rejected() {
        let mut log = MAGIC.to_vec();
        START.write_marker(1, &mut log);
        let mut after_gap = BackupLogPosition {
            index: LogIndex(8),
            ..START
        };
        after_gap.write_entry(Term(2), 2, b"x", &mut log);
        assert_eq!(read(&log), Err(InvalidLogError::Corrupt));

        let long = [MAGIC, &[0xff; RECORD_HEADER_BYTES]].concat();
        assert_eq!(read(&long), Err(InvalidLogError::Corrupt));
    }
}
