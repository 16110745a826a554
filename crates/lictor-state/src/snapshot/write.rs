//! Encoding of a state as a snapshot stream.

use std::io;

use lictor_proto::Sha256;
use lictor_proto::v1::{MetaRow, SnapshotRow, SnapshotTrailer};
use prost::Message;
use prost::encoding::{encode_varint, encoded_len_varint};

use super::{
    FORMAT, FORMAT_OF_LEVEL_0, FRAME_BYTES, FRAME_MAX_BYTES, KEY_TAG, MAGIC, Summary, TABLE_TAG, TABLES,
    VALUE_TAG, table_count,
};
use crate::codec::{kv_len, put_kv};
use crate::tree::Tree;
use crate::{KvRow, State, Table};

/// Computes one shard of the size of the stream that [`write()`] would produce, without writing it.
///
/// The results for the shards `0..shard_count` add up to the total size. Each shard compresses only its own
/// frames, so the shards can run on separate threads.
///
/// # Errors
///
/// Returns [`io::ErrorKind::InvalidData`] if a row is too large for a frame.
pub fn measure(state: &State, meta: &MetaRow, share: usize, shares: usize) -> io::Result<u64> {
    let (mut len, mut room) = (0, Vec::new());
    let rows = frames(
        state,
        meta,
        |number| number % shares == share,
        |plain| {
            len += pack(plain, &mut room)?.len() as u64;
            Ok(())
        },
    )?;
    if share == 0 {
        let summary = Summary {
            rows,
            ..Summary::default()
        };
        len += (head(state).len() + trailer(state, &summary).len()) as u64;
    }
    Ok(len)
}

/// Writes a snapshot of `state` to `out`. `meta` is [`State::meta`] plus the fields that the caller adds,
/// such as the membership and the cluster ID.
///
/// This blocks on `out` and buffers one frame at a time. Call it with a clone of the published state, on a
/// thread that may block.
///
/// # Errors
///
/// Returns any I/O error of `out`, or [`io::ErrorKind::InvalidData`] if a row is too large for a frame. No
/// command creates such a row.
pub fn write(state: &State, meta: &MetaRow, out: &mut impl io::Write) -> io::Result<Summary> {
    let (mut digest, mut room) = (Sha256::default(), Vec::new());
    let mut put = |bytes: &[u8]| {
        digest.update(bytes);
        out.write_all(bytes)
    };
    put(&head(state))?;
    let rows = frames(state, meta, |_| true, |plain| put(pack(plain, &mut room)?))?;
    let summary = Summary {
        rows,
        sha256: digest.finalize(),
    };
    out.write_all(&trailer(state, &summary))?;
    Ok(summary)
}

fn format(state: &State) -> u32 {
    if state.has_acl() {
        FORMAT
    } else {
        FORMAT_OF_LEVEL_0
    }
}

fn head(state: &State) -> Vec<u8> {
    [&MAGIC[..], &format(state).to_le_bytes()].concat()
}

fn trailer(state: &State, summary: &Summary) -> Vec<u8> {
    let trailer = SnapshotTrailer {
        rows: summary.rows[..table_count(format(state)).unwrap_or(TABLES.len())].to_vec(),
        sha256: summary.sha256.to_vec().into(),
    };
    let trailer = trailer.encode_to_vec();
    [&number(0)[..], &number(trailer.len()), &trailer].concat()
}

/// Splits the records into frames, and calls `each` with the uncompressed contents of every frame whose
/// number `is_wanted` selects. Returns the row count of each table.
fn frames(
    state: &State,
    meta: &MetaRow,
    is_wanted: impl Fn(usize) -> bool,
    mut each: impl FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<[u64; TABLES.len()]> {
    let (mut plain, mut rows) = (meta.encode_length_delimited_to_vec(), [0; TABLES.len()]);
    let (mut number, mut wanted, mut filled) = (0, is_wanted(0), plain.len());
    let mut add = |table: Table, len: usize, put: &dyn Fn(&mut Vec<u8>)| {
        if filled >= FRAME_BYTES {
            if wanted {
                each(&plain)?;
            }
            plain.clear();
            (number, wanted, filled) = (number + 1, is_wanted(number + 1), 0);
        }
        rows[table as usize] += 1;
        filled += encoded_len_varint(len as u64) + len;
        if wanted {
            encode_varint(len as u64, &mut plain);
            put(&mut plain);
        }
        io::Result::Ok(())
    };
    // Fast path for KV rows, which are the vast majority: encode them directly, without cloning or
    // intermediate copies.
    for row in state.kv.rows.iter() {
        let lens = [row.key().len(), kv_len(row)];
        let fields = lens.map(|len| 1 + encoded_len_varint(len as u64) + len);
        // The table number is below 128, so its tag and value take 2 bytes.
        add(Table::Kv, 2 + fields[0] + fields[1], &|plain| {
            put_kv_record(row, lens[1], plain);
        })?;
    }
    let mut rest = state.clone();
    rest.kv.rows = Tree::default();
    for row in rest.dump() {
        let record = SnapshotRow {
            table: row.table().number(),
            key: row.key_bytes(),
            value: row.value_bytes().into(),
        };
        let record = record.encode_to_vec();
        add(row.table(), record.len(), &|plain| {
            plain.extend_from_slice(&record);
        })?;
    }
    if wanted {
        each(&plain)?;
    }
    Ok(rows)
}

/// Appends a KV row, encoded as a `SnapshotRow`.
fn put_kv_record(row: &KvRow, value_len: usize, plain: &mut Vec<u8>) {
    plain.push(TABLE_TAG);
    encode_varint(Table::Kv.number().into(), plain);
    plain.push(KEY_TAG);
    encode_varint(row.key().len() as u64, plain);
    plain.extend_from_slice(row.key());
    plain.push(VALUE_TAG);
    encode_varint(value_len as u64, plain);
    put_kv(row, plain);
}

/// Compresses the records into a frame, using `buffer` as storage.
fn pack<'a>(plain: &[u8], room: &'a mut Vec<u8>) -> io::Result<&'a [u8]> {
    if plain.len() > FRAME_MAX_BYTES {
        let text = format!("a row of {} bytes is too large for a snapshot", plain.len());
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }
    room.resize(8 + lz4_flex::block::get_maximum_output_size(plain.len()), 0);
    let mut len = lz4_flex::block::compress_into(plain, &mut room[8..]).map_err(io::Error::other)?;
    if len >= plain.len() {
        len = plain.len();
        room[8..8 + len].copy_from_slice(plain);
    }
    room[..4].copy_from_slice(&number(plain.len()));
    room[4..8].copy_from_slice(&number(len));
    Ok(&room[..8 + len])
}

/// Encodes a length of at most [`FRAME_MAX_BYTES`].
fn number(len: usize) -> [u8; 4] {
    u32::try_from(len).unwrap_or(u32::MAX).to_le_bytes()
}
