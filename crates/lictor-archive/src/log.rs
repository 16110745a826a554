//! The log beside an archive: committed entries one after the other, each with the time at which a server gave it out.
//!
//! A log begins with the line `LICTOR-LOG 1`. Records follow, their numbers little-endian:
//!
//! | at | bytes | what |
//! |---|---|---|
//! | 0 | 4 | length of the data |
//! | 4 | 4 | CRC-32 of all that follows in the record |
//! | 8 | 8 | index of the entry |
//! | 16 | 8 | its term |
//! | 24 | 8 | time in milliseconds since 1970, or [`UNTIMED`] |
//! | 32 | | the data |
//!
//! The index says what a record is. One above the index before it: an entry, whose data are the bytes in the Raft log; none for
//! those that change no row. The same index again: a mark, which says that nothing came after that entry up to this time. The
//! first record is a mark. The data of a mark are what is to be added to an index to make the one that clients see (8), and the
//! CRC-32 of the data of the entry where the log stands (4), 0 if that is not known.
//!
//! What lies behind a record that is not whole or not right counts for nothing: a log may end in the middle of one, where its
//! writer was cut off.

use bytes::{Buf as _, Bytes, BytesMut};
use lictor_proto::limits::ENTRY_MAX_BYTES;
use lictor_proto::{LogIndex, Term};

/// What a log begins with.
pub const HEAD: &[u8] = b"LICTOR-LOG 1\n";
/// The time of an entry that was given out late: it came at some time between the records around it that have one.
pub const UNTIMED: u64 = 0;
const RECORD_HEAD: usize = 32;
const MARK_BYTES: usize = 12;

/// Where a log stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Place {
    /// The last entry.
    pub index: LogIndex,
    /// Its term.
    pub term: Term,
    /// What is to be added to an index to make the one that clients see.
    pub offset: u64,
    /// The CRC-32 of the entry's data; 0 if it is not known.
    pub sum: u32,
}

impl Place {
    /// Whether the other may be the same place in the same log.
    pub fn is_same(&self, other: &Self) -> bool {
        let sums = [self.sum, other.sum];
        let same_data = sums[0] == sums[1] || sums.contains(&0);
        self.index == other.index && self.term == other.term && same_data
    }

    /// The same index, with what is known of its entry.
    #[must_use]
    pub fn of(self, term: Term, data: &[u8]) -> Self {
        let sum = crc32fast::hash(data);
        Self { term, sum, ..self }
    }

    /// The index that clients see.
    pub fn visible(&self) -> u64 {
        self.index.0.saturating_add(self.offset)
    }

    /// Writes a mark: nothing came after this place up to that time.
    pub fn put_mark(&self, time_ms: u64, out: &mut Vec<u8>) {
        let mut data = self.offset.to_le_bytes().to_vec();
        data.extend_from_slice(&self.sum.to_le_bytes());
        put(self, time_ms, &data, out);
    }

    /// Goes on to the next entry, and writes it.
    pub fn put_entry(&mut self, term: Term, time_ms: u64, data: &[u8], out: &mut Vec<u8>) {
        self.index.0 += 1;
        *self = self.of(term, data);
        put(self, time_ms, data, out);
    }
}

fn put(place: &Place, time_ms: u64, data: &[u8], out: &mut Vec<u8>) {
    let begin = out.len();
    // An entry is far shorter than 4 GiB.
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

/// A record that was read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// Where the log stands after it.
    pub place: Place,
    /// Its time in milliseconds since 1970.
    pub time_ms: u64,
    /// The entry's data; `None` for a mark.
    pub entry: Option<Bytes>,
}

impl Record {
    /// Writes it.
    pub fn put(&self, out: &mut Vec<u8>) {
        match &self.entry {
            Some(data) => put(&self.place, self.time_ms, data, out),
            None => self.place.put_mark(self.time_ms, out),
        }
    }
}

/// The bytes are no log, or not any more.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not a Lictor backup log, or the log is corrupt")]
pub struct NoLog;

/// Reads a log piece by piece.
#[derive(Debug, Default)]
pub struct Decoder {
    bytes: BytesMut,
    has_head: bool,
    last: Option<Place>,
}

impl Decoder {
    /// Takes the next bytes, of any number.
    pub fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// The next record; `None` until there are more bytes.
    ///
    /// # Errors
    /// [`NoLog`]. The reader is of no use after it.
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
