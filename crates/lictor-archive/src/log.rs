//! File format of the backup log that accompanies a snapshot: consecutive committed Raft entries, each with
//! the time at which the server streamed it.
//!
//! A log starts with the line `LICTOR-LOG 1`, followed by records. Integers are little-endian.
//!
//! | offset | bytes | field |
//! |---|---|---|
//! | 0 | 4 | length of the data |
//! | 4 | 4 | CRC-32 of the rest of the record |
//! | 8 | 8 | index of the entry |
//! | 16 | 8 | term of the entry |
//! | 24 | 8 | Unix time in milliseconds, or [`UNKNOWN_TIME`] |
//! | 32 | | data |
//!
//! The index determines the record type:
//!
//! * An *entry* has the previous record's index plus one. Its data is the payload of the Raft entry, or empty
//!   if the entry changes no row.
//! * A *marker* repeats the previous record's index and states that no later entry existed up to its
//!   timestamp. Its data is the offset from Raft indexes to client-visible indexes (8 bytes), then the CRC-32
//!   of the data of the entry at that index (4 bytes, 0 if unknown).
//!
//! The first record is always a marker. Readers ignore everything from the first incomplete or corrupt record
//! on, because an interrupted writer can leave a partial record at the end.

use bytes::{Buf as _, Bytes, BytesMut};
use lictor_proto::limits::ENTRY_MAX_BYTES;
use lictor_proto::{LogIndex, Term};

/// Magic bytes at the start of every backup log.
pub const HEAD: &[u8] = b"LICTOR-LOG 1\n";
/// Timestamp of an entry that was streamed late. The entry's real time lies between the nearest records that
/// have a timestamp.
pub const UNTIMED: u64 = 0;
const RECORD_HEAD: usize = 32;
const MARK_BYTES: usize = 12;

/// A position in the backup log, identified by the last entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Place {
    /// Raft index of the last entry.
    pub index: LogIndex,
    /// Term of the last entry.
    pub term: Term,
    /// Offset to add to a Raft index to get the client-visible index.
    pub offset: u64,
    /// CRC-32 of the last entry's data, or 0 if unknown.
    pub sum: u32,
}

impl Place {
    /// Returns `true` if `other` can be the same position in the same log. An unknown checksum matches any
    /// checksum.
    pub fn is_same(&self, other: &Self) -> bool {
        let sums = [self.sum, other.sum];
        let same_data = sums[0] == sums[1] || sums.contains(&0);
        self.index == other.index && self.term == other.term && same_data
    }

    /// Returns this position with the given term and the checksum of the entry's `data`.
    #[must_use]
    pub fn of(self, term: Term, data: &[u8]) -> Self {
        let sum = crc32fast::hash(data);
        Self { term, sum, ..self }
    }

    /// Returns the client-visible index.
    pub fn visible(&self) -> u64 {
        self.index.0.saturating_add(self.offset)
    }

    /// Appends a marker to `out`, stating that no entry followed this position up to `time_ms`.
    pub fn put_mark(&self, time_ms: u64, out: &mut Vec<u8>) {
        let mut data = self.offset.to_le_bytes().to_vec();
        data.extend_from_slice(&self.sum.to_le_bytes());
        put(self, time_ms, &data, out);
    }

    /// Advances this position by one entry and appends that entry to `out`.
    pub fn put_entry(&mut self, term: Term, time_ms: u64, data: &[u8], out: &mut Vec<u8>) {
        self.index.0 += 1;
        *self = self.of(term, data);
        put(self, time_ms, data, out);
    }
}

fn put(place: &Place, time_ms: u64, data: &[u8], out: &mut Vec<u8>) {
    let begin = out.len();
    // Entries are limited to far less than 4 GiB.
    let len = u32::try_from(data.len()).unwrap_or(u32::MAX);
    out.extend_from_slice(&len.to_le_bytes());
    out.extend_from_slice(&[0; 4]);
    for number in [place.index.0, place.term.0, time_ms] {
        out.extend_from_slice(&number.to_le_bytes());
    }
    out.extend_from_slice(data);
    let sum = crc32fast::hash(&out[begin + 8..]);
    out[begin + 4..begin + 8].copy_from_slice(&sum.to_le_bytes());
}

/// A decoded record of the backup log: an entry or a marker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// Position of the log after this record.
    pub place: Place,
    /// Unix time of the record, in milliseconds.
    pub time_ms: u64,
    /// Payload of the entry, or `None` for a marker.
    pub entry: Option<Bytes>,
}

impl Record {
    /// Appends the encoded record to `out`.
    pub fn put(&self, out: &mut Vec<u8>) {
        match &self.entry {
            Some(data) => put(&self.place, self.time_ms, data, out),
            None => self.place.put_mark(self.time_ms, out),
        }
    }
}

/// The input is not a backup log, or contains a corrupt record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not a Lictor backup log, or the log is corrupt")]
pub struct NoLog;

/// Incremental decoder for the backup log.
#[derive(Debug, Default)]
pub struct Decoder {
    bytes: BytesMut,
    has_head: bool,
    last: Option<Place>,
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
    pub fn next(&mut self) -> Result<Option<Record>, NoLog> {
        if !self.has_head {
            let len = self.bytes.len().min(HEAD.len());
            if self.bytes[..len] != HEAD[..len] {
                return Err(NoLog);
            }
            if len < HEAD.len() {
                return Ok(None);
            }
            self.bytes.advance(len);
            self.has_head = true;
        }
        let Some(mut head) = self.bytes.get(..RECORD_HEAD) else {
            return Ok(None);
        };
        let (len, sum) = (head.get_u32_le() as usize, head.get_u32_le());
        if len > ENTRY_MAX_BYTES {
            return Err(NoLog);
        }
        let (index, term, time_ms) = (head.get_u64_le(), head.get_u64_le(), head.get_u64_le());
        if self.bytes.len() < RECORD_HEAD + len {
            return Ok(None);
        }
        let record = self.bytes.split_to(RECORD_HEAD + len).freeze();
        if crc32fast::hash(&record[8..]) != sum {
            return Err(NoLog);
        }
        let data = record.slice(RECORD_HEAD..);
        let place = Place {
            index: LogIndex(index),
            term: Term(term),
            offset: 0,
            sum: 0,
        };
        let record = match self.last {
            Some(last) if index == last.index.0 + 1 => Record {
                place: Place {
                    offset: last.offset,
                    ..place.of(place.term, &data)
                },
                time_ms,
                entry: Some(data),
            },
            last if data.len() == MARK_BYTES && last.is_none_or(|last| last.index.0 == index) => {
                let mut data = data;
                let (offset, sum) = (data.get_u64_le(), data.get_u32_le());
                Record {
                    place: Place { offset, sum, ..place },
                    time_ms,
                    entry: None,
                }
            }
            _ => return Err(NoLog),
        };
        self.last = Some(record.place);
        Ok(Some(record))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BEGIN: Place = Place {
        index: LogIndex(7),
        term: Term(2),
        offset: 100,
        sum: 0,
    };

    fn log() -> Vec<u8> {
        let (mut place, mut log) = (BEGIN, HEAD.to_vec());
        place.put_mark(1000, &mut log);
        place.put_entry(Term(2), 1001, b"one", &mut log);
        place.put_entry(Term(3), 1002, b"", &mut log);
        place.put_mark(2000, &mut log);
        log
    }

    fn read(log: &[u8]) -> Result<Vec<Record>, NoLog> {
        let (mut decoder, mut records) = (Decoder::default(), Vec::new());
        for piece in log.chunks(5) {
            decoder.push(piece);
            while let Some(record) = decoder.next()? {
                records.push(record);
            }
        }
        Ok(records)
    }

    #[test]
    fn a_log_has_the_documented_bytes() {
        let expected = [
            &b"LICTOR-LOG 1\n"[..],
            &[12, 0, 0, 0],
            &crc32fast::hash(&log()[HEAD.len() + 8..][..36]).to_le_bytes(),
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
    fn what_was_written_is_read_in_pieces_of_any_length() {
        let records = read(&log()).unwrap();

        let seen: Vec<_> = records
            .iter()
            .map(|record| {
                (
                    record.place.visible(),
                    record.place.term.0,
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
        let mut again = HEAD.to_vec();
        for record in &records {
            record.put(&mut again);
        }
        assert_eq!(again, log());
        assert!(records[3].place.is_same(&records[2].place));
        assert!(!records[3].place.is_same(&records[1].place));
    }

    #[test]
    fn nothing_behind_a_changed_byte_is_read() {
        let whole = read(&log()).unwrap();
        for at in 0..log().len() {
            let mut damaged = log();
            damaged[at] ^= 1;
            let (mut decoder, mut records) = (Decoder::default(), Vec::new());
            decoder.push(&damaged);
            while let Ok(Some(record)) = decoder.next() {
                records.push(record);
            }
            assert!(records.len() < whole.len(), "byte {at}");
            assert_eq!(records[..], whole[..records.len()], "byte {at}");
        }
    }

    #[test]
    fn a_gap_and_a_length_out_of_bounds_are_refused() {
        let mut log = HEAD.to_vec();
        BEGIN.put_mark(1, &mut log);
        let mut far = Place {
            index: LogIndex(8),
            ..BEGIN
        };
        far.put_entry(Term(2), 2, b"x", &mut log);
        assert_eq!(read(&log), Err(NoLog));

        let long = [HEAD, &[0xff; RECORD_HEAD]].concat();
        assert_eq!(read(&long), Err(NoLog));
    }
}
