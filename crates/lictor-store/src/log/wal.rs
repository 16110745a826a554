//! Scans RocksDB's WAL files for sync markers, including those past the corrupt data at which RocksDB stops.
//! A sync marker starts a write batch and records the highest Raft log index that was already durable.
//!
//! A WAL file is a sequence of 32 KiB blocks, each of which holds fragments. A fragment consists of a masked
//! CRC-32C (4 bytes), the payload length (2), the type (1), the log number (4) and the payload. Integers are
//! little-endian, and the checksum covers the type, log number and payload. In a recycled file, stale
//! fragments have a log number that differs from the file name.
//!
//! The payloads of a first fragment and its continuations form a write batch: a sequence number (8 bytes), a
//! count (4) and the operations. A put is the byte `01` followed by the key and the value, each prefixed with
//! its length as a varint. The scan only trusts fragments with a valid checksum.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use lictor_raft::SyncMark;

const BLOCK_BYTES: usize = 32 << 10;
const FRAGMENT_HEADER_BYTES: usize = 11;
const BATCH_HEADER_BYTES: usize = 12;
const PUT: u8 = 1;
/// The number of bytes to read from the start of each write batch. They are enough to contain the batch's
/// first put, which records the highest synced Raft log index.
const BATCH_PREFIX_BYTES: usize = 128;

/// Fragment types: 5 is a complete batch, 6 is the first fragment of a batch, 7 is a middle fragment and 8 is
/// the last.
const FULL: u8 = 5;
const FIRST: u8 = 6;
const LAST: u8 = 8;

/// A sync marker (a record of the highest synced Raft log index) found at the start of a RocksDB write batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct WalMarker {
    /// The first sequence number of the batch.
    pub(super) sequence: u64,
    pub(super) mark: SyncMark,
}

/// Returns all readable sync markers (records of the highest synced Raft log index) in the WAL files of
/// `directory`. The result is empty if the directory does not exist.
pub(super) fn sync_markers(directory: &Path, key: &[u8]) -> io::Result<Vec<WalMarker>> {
    let mut found = Vec::new();
    for (number, path) in files(directory)? {
        scan(&fs::read(&path)?, number, key, &mut found);
    }
    Ok(found)
}

/// Returns the log number and path of each WAL file in `directory`.
pub(super) fn files(directory: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let files = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        files => files?,
    };
    let mut found = Vec::new();
    for file in files {
        let path = file?.path();
        let number = path
            .file_stem()
            .and_then(|stem| stem.to_str()?.parse::<u64>().ok());
        if let Some(number) = number.filter(|_| path.extension().is_some_and(|kind| kind == "log")) {
            found.push((number, path));
        }
    }
    Ok(found)
}

fn scan(bytes: &[u8], file_number: u64, key: &[u8], found: &mut Vec<WalMarker>) {
    // The fragment header stores only the low 32 bits of the log number.
    let number = (file_number & u64::from(u32::MAX)).to_le_bytes();
    let mut batch_prefix: Vec<u8> = Vec::with_capacity(BATCH_PREFIX_BYTES);
    for block in bytes.chunks(BLOCK_BYTES) {
        let mut at = 0;
        while at + FRAGMENT_HEADER_BYTES <= block.len() {
            let Some((kind, payload)) = parse_fragment(&block[at..], &number[..4]) else {
                // The data is invalid here. Search for the next valid fragment byte by byte.
                batch_prefix.clear();
                at += 1;
                continue;
            };
            at += FRAGMENT_HEADER_BYTES + payload.len();
            if matches!(kind, FULL | FIRST) {
                batch_prefix.clear();
            } else if batch_prefix.is_empty() || batch_prefix.len() >= BATCH_PREFIX_BYTES {
                continue;
            }
            batch_prefix.extend_from_slice(&payload[..payload.len().min(BATCH_PREFIX_BYTES)]);
            if let Some(mark) = parse_marker(&batch_prefix, key) {
                found.push(mark);
                batch_prefix.clear();
            }
        }
    }
}

/// Parses the fragment at the start of `bytes`. Returns its type and payload if it is complete and valid.
fn parse_fragment<'a>(bytes: &'a [u8], number: &[u8]) -> Option<(u8, &'a [u8])> {
    let (header, rest) = bytes.split_first_chunk::<FRAGMENT_HEADER_BYTES>()?;
    let [c0, c1, c2, c3, l0, l1, kind, ..] = *header;
    if !(FULL..=LAST).contains(&kind) || &header[7..] != number {
        return None;
    }
    let payload = rest.get(..usize::from(u16::from_le_bytes([l0, l1])))?;
    let checksum = crc32c::crc32c(&bytes[6..FRAGMENT_HEADER_BYTES + payload.len()]);
    (mask(checksum) == u32::from_le_bytes([c0, c1, c2, c3])).then_some((kind, payload))
}

/// Masks a checksum as RocksDB does, by rotating it and adding a constant. This keeps the CRC effective for
/// data that itself contains CRCs.
fn mask(checksum: u32) -> u32 {
    checksum.rotate_right(15).wrapping_add(0xa282_ead8)
}

fn parse_marker(batch: &[u8], key: &[u8]) -> Option<WalMarker> {
    let (header, rest) = batch.split_first_chunk::<BATCH_HEADER_BYTES>()?;
    let sequence = u64::from_le_bytes(*header.first_chunk()?);
    let rest = rest.strip_prefix(&[PUT])?;
    // The key and the value are each shorter than 128 bytes, so each length varint is one byte.
    let (&key_len, rest) = rest.split_first()?;
    let rest = rest
        .strip_prefix(key)
        .filter(|_| usize::from(key_len) == key.len())?;
    let (&len, rest) = rest.split_first()?;
    let mark = SyncMark::decode(rest.get(..usize::from(len))?).ok()?;
    Some(WalMarker { sequence, mark })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_mask_matches_rocksdb() {
        // As in RocksDB's own unit test, the mask must be reversible and must change the checksum.
        let checksum = crc32c::crc32c(b"foo");

        assert_ne!(mask(checksum), checksum);
        assert_eq!(mask(checksum).wrapping_sub(0xa282_ead8).rotate_left(15), checksum);
    }

    #[test]
    fn garbage_contains_no_sync_markers() {
        let mut found = Vec::new();
        let garbage: Vec<u8> = (0..100_000u32)
            .map(|word| word.wrapping_mul(2_654_435_761).to_le_bytes()[3])
            .collect();

        scan(&garbage, 4, b"key", &mut found);
        scan(&[], 4, b"key", &mut found);

        assert_eq!(found, []);
    }
}
