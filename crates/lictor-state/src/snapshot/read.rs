//! Incremental decoding of a snapshot stream.

use std::io;

use bytes::{Buf, BytesMut};
use lictor_proto::Sha256;
use lictor_proto::v1::{MetaRow, SnapshotTrailer};
use prost::Message;
use prost::encoding::decode_varint;

use super::{
    FORMAT, FORMAT_MIN, FRAME_MAX_BYTES, KEY_TAG, MAGIC, SnapshotError, Summary, TABLE_TAG, TABLES,
    TRAILER_MAX_BYTES, VALUE_TAG,
};
use crate::{LoadError, Loader, State, Table, TableRow, ValueLoader};

const HEADER_LEN: usize = MAGIC.len() + 4;
const LENGTHS_LEN: usize = 8;
const INVALID_RECORD: SnapshotError = SnapshotError::Corrupt("failed to decode a snapshot record");

/// One decoded record of a snapshot stream.
#[derive(Debug)]
pub enum SnapshotRecord<'a> {
    /// The meta row with the applied index. It is always the first record and occurs only once.
    Meta(Box<MetaRow>),
    /// A row, as its table, key and value.
    Row(Table, &'a [u8], &'a [u8]),
}

/// Whether the decoder needs more input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DecodeStatus {
    /// The stream is not complete yet.
    More,
    /// The trailer has been read and verified.
    Done {
        /// The number of bytes that followed the end of the snapshot in the last chunk passed to `push`.
        unused: usize,
    },
}

/// Splits a snapshot stream into records. It verifies the framing and the digest, but not the contents of the
/// rows.
///
/// Records are emitted before the digest is verified, so the caller must not act on them until it receives
/// [`DecodeStatus::Done`].
#[derive(Debug, Default)]
pub struct Decoder {
    /// Buffered input that does not form a complete frame yet.
    pending: BytesMut,
    /// A reusable buffer for the decompressed frame.
    uncompressed: Vec<u8>,
    phase: Phase,
    digest: Sha256,
    rows: [u64; TABLES.len()],
    /// The table number of the previous row, used to reject tables that are out of order.
    table: u32,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Header,
    Meta,
    Rows,
    End,
}

impl Decoder {
    /// Consumes a chunk of any size, and calls `each` for every record that the chunk completes.
    ///
    /// # Errors
    ///
    /// Returns a [`SnapshotError`] if the stream is invalid or `each` fails. The decoder must not be used
    /// after an error.
    pub fn push(
        &mut self,
        bytes: &[u8],
        each: &mut dyn FnMut(SnapshotRecord<'_>) -> Result<(), SnapshotError>,
    ) -> Result<DecodeStatus, SnapshotError> {
        if self.phase == Phase::End {
            return Ok(DecodeStatus::Done { unused: bytes.len() });
        }
        self.pending.extend_from_slice(bytes);
        if self.phase == Phase::Header && !self.read_header()? {
            return Ok(DecodeStatus::More);
        }
        while let Some((lengths, rest)) = self.pending.split_first_chunk::<LENGTHS_LEN>() {
            let (uncompressed_len, len) = parse_lengths(*lengths);
            check_lengths(uncompressed_len, len)?;
            if rest.len() < len {
                break;
            }
            let frame = self.pending.split_to(LENGTHS_LEN + len);
            if uncompressed_len == 0 {
                self.verify_trailer(&frame[LENGTHS_LEN..])?;
                self.phase = Phase::End;
                let unused = self.pending.len();
                self.pending = BytesMut::new();
                return Ok(DecodeStatus::Done { unused });
            }
            self.digest.update(&frame);
            self.decode_frame(&frame[LENGTHS_LEN..], uncompressed_len, each)?;
        }
        Ok(DecodeStatus::More)
    }

    /// Returns the summary of the complete stream.
    ///
    /// # Errors
    ///
    /// Returns [`SnapshotError::Truncated`] if the trailer has not been read.
    pub fn finish(self) -> Result<Summary, SnapshotError> {
        match self.phase {
            Phase::End => Ok(Summary {
                rows: self.rows,
                sha256: self.digest.finalize(),
            }),
            Phase::Header | Phase::Meta | Phase::Rows => Err(SnapshotError::Truncated),
        }
    }

    /// Parses the header once enough bytes are buffered, and returns whether it has been parsed.
    fn read_header(&mut self) -> Result<bool, SnapshotError> {
        let known = self.pending.len().min(MAGIC.len());
        if self.pending[..known] != MAGIC[..known] {
            return Err(SnapshotError::NotASnapshot);
        }
        if self.pending.len() < HEADER_LEN {
            return Ok(false);
        }
        let header = self.pending.split_to(HEADER_LEN);
        self.digest.update(&header);
        let found = (&header[MAGIC.len()..]).get_u32_le();
        if !(FORMAT_MIN..=FORMAT).contains(&found) {
            return Err(SnapshotError::UnsupportedFormat { found });
        }
        self.phase = Phase::Meta;
        Ok(true)
    }

    fn decode_frame(
        &mut self,
        stored: &[u8],
        uncompressed_len: usize,
        each: &mut dyn FnMut(SnapshotRecord<'_>) -> Result<(), SnapshotError>,
    ) -> Result<(), SnapshotError> {
        let mut uncompressed = std::mem::take(&mut self.uncompressed);
        let mut records = if stored.len() == uncompressed_len {
            stored
        } else {
            uncompressed.resize(uncompressed_len, 0);
            match lz4_flex::block::decompress_into(stored, &mut uncompressed) {
                Ok(len) if len == uncompressed_len => &uncompressed[..],
                _ => {
                    return Err(SnapshotError::Corrupt(
                        "failed to decompress a frame of the snapshot",
                    ));
                }
            }
        };
        if self.phase == Phase::Meta {
            let meta = MetaRow::decode_length_delimited(&mut records).or(Err(INVALID_RECORD))?;
            each(SnapshotRecord::Meta(Box::new(meta)))?;
            self.phase = Phase::Rows;
        }
        while !records.is_empty() {
            let (table, key, value) = parse_row(&mut records).ok_or(INVALID_RECORD)?;
            each(SnapshotRecord::Row(self.count_row(table)?, key, value))?;
        }
        self.uncompressed = uncompressed;
        Ok(())
    }

    /// Counts a row and returns its table. Rejects unknown and out-of-order table numbers.
    fn count_row(&mut self, number: u32) -> Result<Table, SnapshotError> {
        let found = TABLES
            .into_iter()
            .enumerate()
            .find(|(_, table)| table.number() == number);
        let Some((at, table)) = found else {
            return Err(SnapshotError::Corrupt(
                "a snapshot row belongs to an unknown table",
            ));
        };
        if number < self.table {
            return Err(SnapshotError::Corrupt("the snapshot's tables are out of order"));
        }
        self.table = number;
        self.rows[at] += 1;
        Ok(table)
    }

    fn verify_trailer(&self, bytes: &[u8]) -> Result<(), SnapshotError> {
        // The digest does not cover the trailer. Requiring the shortest encoding detects a flipped bit that
        // merges two zero counts.
        let trailer = SnapshotTrailer::decode(bytes).ok();
        let Some(trailer) = trailer.filter(|trailer| trailer.encoded_len() == bytes.len()) else {
            return Err(SnapshotError::Corrupt("failed to decode the snapshot trailer"));
        };
        if trailer.sha256[..] != self.digest.clone().finalize()[..] {
            return Err(SnapshotError::Corrupt("SHA-256 checksum mismatch"));
        }
        // Empty tables are skipped, because the writer may have known fewer tables than this build.
        let [expected, found] =
            [&trailer.rows[..], &self.rows[..]].map(|rows| rows.iter().filter(|rows| **rows > 0));
        if self.phase != Phase::Rows || !expected.eq(found) {
            return Err(SnapshotError::Corrupt(
                "the number of rows read does not match the counts in the snapshot trailer",
            ));
        }
        Ok(())
    }
}

fn parse_lengths(lengths: [u8; LENGTHS_LEN]) -> (usize, usize) {
    let mut lengths = &lengths[..];
    (lengths.get_u32_le() as usize, lengths.get_u32_le() as usize)
}

/// Validates the lengths of a frame before its data is buffered, so that a corrupt length cannot exhaust
/// memory.
fn check_lengths(uncompressed_len: usize, len: usize) -> Result<(), SnapshotError> {
    let is_valid = match uncompressed_len {
        0 => len <= TRAILER_MAX_BYTES,
        _ => len > 0 && len <= uncompressed_len && uncompressed_len <= FRAME_MAX_BYTES,
    };
    is_valid
        .then_some(())
        .ok_or(SnapshotError::Corrupt("a snapshot frame has an invalid length"))
}

/// Parses the next `SnapshotRow` without copying. Returns its table number, key and value.
fn parse_row<'a>(records: &mut &'a [u8]) -> Option<(u32, &'a [u8], &'a [u8])> {
    let delimited = |bytes: &mut &'a [u8]| {
        let len = usize::try_from(decode_varint(bytes).ok()?).ok()?;
        bytes.split_off(..len)
    };
    let mut record = delimited(records)?;
    let (mut table, mut key, mut value) = Default::default();
    while let Some(&tag) = record.split_off_first() {
        match tag {
            TABLE_TAG => table = decode_varint(&mut record).ok()?.try_into().ok()?,
            KEY_TAG => key = delimited(&mut record)?,
            VALUE_TAG => value = delimited(&mut record)?,
            _ => return None,
        }
    }
    Some((table, key, value))
}

/// Builds a [`State`] from a snapshot stream.
pub struct SnapshotLoader {
    decoder: Decoder,
    /// The meta row and the loader for the rows; `None` until the meta row has been read.
    loading: Option<(Box<MetaRow>, Loader)>,
    values: ValueLoader,
    /// The estimated memory of the rows so far.
    memory_bytes: u64,
    limit_bytes: u64,
    skips_history: bool,
}

/// The contents of a fully loaded snapshot.
#[derive(Debug)]
pub struct LoadedSnapshot {
    /// The meta row, with the applied index and the fields that the writer added, such as the membership.
    pub meta: MetaRow,
    /// The loaded state.
    pub state: State,
    /// The row counts and digest.
    pub summary: Summary,
}

impl SnapshotLoader {
    /// Creates a loader that fails once the rows need more than `limit_bytes` of memory. Values that go to a value
    /// store do not count.
    pub fn new(limit_bytes: u64) -> Self {
        Self {
            decoder: Decoder::default(),
            memory_bytes: 0,
            skips_history: false,
            limit_bytes,
            loading: None,
            values: ValueLoader::default(),
        }
    }

    /// Skips the history of keys, which a restore discards. The retention rules are still loaded.
    #[must_use]
    pub fn without_history(mut self) -> Self {
        self.skips_history = true;
        self
    }

    /// Sets where large values go, instead of staying in memory.
    #[must_use]
    pub fn with_values(mut self, values: ValueLoader) -> Self {
        self.values = values;
        self
    }

    /// Consumes a chunk of any size.
    ///
    /// # Errors
    ///
    /// Returns a [`SnapshotError`] if the stream is invalid. The loader must not be used after an error.
    pub fn push(&mut self, bytes: &[u8]) -> Result<DecodeStatus, SnapshotError> {
        let (loading, values) = (&mut self.loading, &self.values);
        self.decoder
            .push(bytes, &mut |record| match (record, &mut *loading) {
                (SnapshotRecord::Meta(meta), loading) => {
                    let loader = Loader::new(&meta).with_values(values.clone());
                    *loading = Some((meta, loader));
                    Ok(())
                }
                (SnapshotRecord::Row(Table::KvHistory, ..), Some(_)) if self.skips_history => Ok(()),
                (SnapshotRecord::Row(table, key, value), Some((_, loader))) => {
                    let row = TableRow::decode(table, key, value, values).map_err(LoadError::from)?;
                    self.memory_bytes += row.min_memory_bytes();
                    if self.memory_bytes > self.limit_bytes {
                        return Err(SnapshotError::TooLarge {
                            limit_bytes: self.limit_bytes,
                        });
                    }
                    Ok(loader.push(row)?)
                }
                (SnapshotRecord::Row(..), None) => Err(SnapshotError::Corrupt(
                    "a data row precedes the snapshot's metadata row, which must come first",
                )),
            })
    }

    /// Loads a complete snapshot from `source`.
    ///
    /// # Errors
    ///
    /// Returns any I/O error of `source`. An invalid stream is reported as [`io::ErrorKind::InvalidData`].
    pub fn read(mut self, source: &mut impl io::Read) -> io::Result<LoadedSnapshot> {
        let mut buffer = vec![0; super::FRAME_BYTES];
        loop {
            let len = match source.read(&mut buffer) {
                Ok(0) => break,
                Ok(len) => len,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(error),
            };
            if matches!(self.push(&buffer[..len])?, DecodeStatus::Done { unused } if unused > 0) {
                return Err(SnapshotError::Corrupt("unexpected data after the snapshot trailer").into());
            }
        }
        Ok(self.finish()?)
    }

    /// Returns the loaded snapshot.
    ///
    /// # Errors
    ///
    /// Returns [`SnapshotError::Truncated`] if the trailer has not been read.
    pub fn finish(self) -> Result<LoadedSnapshot, SnapshotError> {
        let summary = self.decoder.finish()?;
        let (meta, loader) = self.loading.ok_or(SnapshotError::Truncated)?;
        Ok(LoadedSnapshot {
            meta: *meta,
            state: loader.finish(),
            summary,
        })
    }
}
