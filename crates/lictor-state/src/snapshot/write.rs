//! Encoding of the state machine as a snapshot stream.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use lictor_proto::Sha256;
use lictor_proto::v1::{MetaRow, SnapshotRow, SnapshotTrailer};
use prost::Message;
use prost::encoding::{encode_varint, encoded_len_varint};

use super::{FORMAT, FRAME_BYTES, FRAME_MAX_BYTES, KEY_TAG, MAGIC, Summary, TABLE_TAG, TABLES, VALUE_TAG};
use crate::btree::Tree;
use crate::row_codec::{encode_kv_with_value, encoded_kv_len};
use crate::{KvRow, State, Table, ValueError};

/// Computes part of the size of the stream that [`write()`] would produce, without writing it.
///
/// The frames are divided into `shard_count` shards, and this call compresses only the frames of `shard`, so
/// the shards can run on separate threads. The results for all shards add up to the total size in bytes.
///
/// # Errors
///
/// Returns [`io::ErrorKind::InvalidData`] if a row is too large for a frame, a [`ValueError`] as an I/O error, and
/// [`io::ErrorKind::Interrupted`] once `is_cancelled` is set.
pub fn measure(
    state: &State,
    meta: &MetaRow,
    shard: usize,
    shard_count: usize,
    is_cancelled: &AtomicBool,
) -> io::Result<u64> {
    let (mut len, mut buffer) = (0, Vec::new());
    let rows = for_each_frame(
        state,
        meta,
        |frame_number| frame_number % shard_count == shard,
        |records| {
            if is_cancelled.load(Ordering::Relaxed) {
                return Err(io::ErrorKind::Interrupted.into());
            }
            len += compress_frame(records, &mut buffer)?.len() as u64;
            Ok(())
        },
    )?;
    if shard == 0 {
        let summary = Summary {
            rows,
            ..Summary::default()
        };
        len += (header().len() + trailer(&summary).len()) as u64;
    }
    Ok(len)
}

/// Writes a snapshot of `state` to `out`. `meta` is [`State::meta`] plus the fields that the caller adds,
/// such as the membership.
///
/// This blocks on `out` and buffers one frame at a time. Call it with a clone of the latest applied state, on
/// a thread that may block.
///
/// # Errors
///
/// Returns any I/O error of `out`, a [`ValueError`] as an I/O error, or [`io::ErrorKind::InvalidData`] if a row
/// is too large for a frame. No command creates such a row.
pub fn write(state: &State, meta: &MetaRow, out: &mut impl io::Write) -> io::Result<Summary> {
    let (mut digest, mut buffer) = (Sha256::default(), Vec::new());
    let mut put = |bytes: &[u8]| {
        digest.update(bytes);
        out.write_all(bytes)
    };
    put(&header())?;
    let rows = for_each_frame(
        state,
        meta,
        |_| true,
        |records| put(compress_frame(records, &mut buffer)?),
    )?;
    let summary = Summary {
        rows,
        sha256: digest.finalize(),
    };
    out.write_all(&trailer(&summary))?;
    Ok(summary)
}

fn header() -> Vec<u8> {
    [&MAGIC[..], &FORMAT.to_le_bytes()].concat()
}

fn trailer(summary: &Summary) -> Vec<u8> {
    let trailer = SnapshotTrailer {
        rows: summary.rows.to_vec(),
        sha256: summary.sha256.to_vec().into(),
    };
    let trailer = trailer.encode_to_vec();
    [&encode_len(0)[..], &encode_len(trailer.len()), &trailer].concat()
}

/// Splits the records into frames, and calls `each` with the uncompressed contents of every frame whose
/// number `is_wanted` selects. Returns the row count of each table.
fn for_each_frame(
    state: &State,
    meta: &MetaRow,
    is_wanted: impl Fn(usize) -> bool,
    mut each: impl FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<[u64; TABLES.len()]> {
    let (mut records, mut rows) = (meta.encode_length_delimited_to_vec(), [0; TABLES.len()]);
    let (mut frame_number, mut wanted, mut filled) = (0, is_wanted(0), records.len());
    let mut add = |table: Table, len: usize, put: &dyn Fn(&mut Vec<u8>) -> Result<(), ValueError>| {
        if filled >= FRAME_BYTES {
            if wanted {
                each(&records)?;
            }
            records.clear();
            (frame_number, wanted, filled) = (frame_number + 1, is_wanted(frame_number + 1), 0);
        }
        rows[table as usize] += 1;
        filled += encoded_len_varint(len as u64) + len;
        if wanted {
            encode_varint(len as u64, &mut records);
            put(&mut records)?;
        }
        io::Result::Ok(())
    };
    // Fast path for KV rows, which are the vast majority: encode them without cloning.
    for row in state.kv.rows.iter() {
        add(Table::Kv, kv_record_len(row.key(), row), &|records| {
            put_kv_record(state, Table::Kv, row.key(), row, records)
        })?;
    }
    let mut rest = state.clone();
    rest.kv.rows = Tree::default();
    for row in rest.dump() {
        let (table, key) = (row.table(), row.key_bytes());
        if let Some(row) = row.kv_row() {
            add(table, kv_record_len(&key, row), &|records| {
                put_kv_record(state, table, &key, row, records)
            })?;
            continue;
        }
        let record = SnapshotRow {
            table: table.number(),
            key,
            value: row.value_bytes().into(),
        };
        let record = record.encode_to_vec();
        add(table, record.len(), &|records| {
            records.extend_from_slice(&record);
            Ok(())
        })?;
    }
    if wanted {
        each(&records)?;
    }
    Ok(rows)
}

/// Returns the number of bytes that [`put_kv_record`] appends.
fn kv_record_len(key: &[u8], row: &KvRow) -> usize {
    let fields = [key.len(), encoded_kv_len(row)].map(|len| 1 + encoded_len_varint(len as u64) + len);
    // The table number is below 128, so its tag and value take 2 bytes.
    2 + fields[0] + fields[1]
}

/// Appends a KV row of `state`, encoded as a `SnapshotRow`. May block on the disk.
fn put_kv_record(
    state: &State,
    table: Table,
    key: &[u8],
    row: &KvRow,
    records: &mut Vec<u8>,
) -> Result<(), ValueError> {
    records.push(TABLE_TAG);
    encode_varint(table.number().into(), records);
    records.push(KEY_TAG);
    encode_varint(key.len() as u64, records);
    records.extend_from_slice(key);
    records.push(VALUE_TAG);
    encode_varint(encoded_kv_len(row) as u64, records);
    encode_kv_with_value(row, &row.read_or_repair(state.value_repair.as_ref())?, records);
    Ok(())
}

/// Compresses the records into a frame, using `buffer` as storage.
fn compress_frame<'a>(records: &[u8], buffer: &'a mut Vec<u8>) -> io::Result<&'a [u8]> {
    if records.len() > FRAME_MAX_BYTES {
        let text = format!("a row of {} bytes is too large for a snapshot", records.len());
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }
    buffer.resize(8 + lz4_flex::block::get_maximum_output_size(records.len()), 0);
    let mut len = lz4_flex::block::compress_into(records, &mut buffer[8..]).map_err(io::Error::other)?;
    if len >= records.len() {
        len = records.len();
        buffer[8..8 + len].copy_from_slice(records);
    }
    buffer[..4].copy_from_slice(&encode_len(records.len()));
    buffer[4..8].copy_from_slice(&encode_len(len));
    Ok(&buffer[..8 + len])
}

/// Encodes a length of at most [`FRAME_MAX_BYTES`].
fn encode_len(len: usize) -> [u8; 4] {
    u32::try_from(len).unwrap_or(u32::MAX).to_le_bytes()
}
