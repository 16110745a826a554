use bytes::Bytes;
use lictor_proto::Sha256;
use lictor_proto::v1::{KvSet, NodeRow, Register};
use lictor_proto::{Command, LogIndex, Term};
use prost::Message as _;

use super::*;
use crate::{Effects, State};

/// Returns a state machine with the given number of keys and one node.
fn state(keys: u64) -> State {
    let mut state = State::default();
    let mut out = Effects::default();
    let node = NodeRow {
        node: "n".to_owned(),
        ..NodeRow::default()
    };
    let register = Register {
        node: Some(node),
        ..Register::default()
    };
    state.apply(
        LogIndex(1),
        Term(1),
        &Command::Register(Box::new(register)),
        &mut out,
    );
    for index in 2..keys + 2 {
        let set = KvSet {
            key: format!("some/key/{index:08}").into(),
            value: Bytes::from(vec![b'v'; 100]),
            flags: index,
            ..KvSet::default()
        };
        state.apply(LogIndex(index), Term(1), &Command::KvSet(set), &mut out);
    }
    state
}

fn stream(state: &State) -> Vec<u8> {
    let mut stream = Vec::new();
    write(state, &state.meta(), &mut stream).unwrap();
    stream
}

fn read(stream: &[u8]) -> Result<LoadedSnapshot, SnapshotError> {
    let mut loader = SnapshotLoader::new(u64::MAX);
    loader.push(stream)?;
    loader.finish()
}

#[test]
fn stream_matches_the_documented_layout() {
    let stream = stream(&State::default());

    // The meta row contains only empty table indexes, so the frame is too short to compress.
    let mut expected = b"LICTOR-SNAPSHOT\n\x06\0\0\0".to_vec();
    expected.extend_from_slice(b"\x03\0\0\0\x03\0\0\0\x02\x42\0");
    assert_eq!(stream[..expected.len()], expected);
    // The trailer holds a row count per table and the digest; each of the two fields has a tag and a length.
    let len = 2 + TABLES.len() + 2 + 32;
    assert_eq!(
        stream[expected.len()..][..8],
        [0, 0, 0, 0, u8::try_from(len).unwrap(), 0, 0, 0]
    );
    assert_eq!(stream.len(), expected.len() + 8 + len);
}

#[test]
fn multi_frame_stream_round_trips() {
    let state = state(10_000);
    let stream = stream(&state);

    let loaded = read(&stream).unwrap();

    assert!(
        loaded
            .state
            .dump()
            .map(|row| row.value_bytes())
            .eq(state.dump().map(|row| row.value_bytes()))
    );
    assert_eq!(loaded.summary.rows[..6], [10_000, 0, 0, 0, 0, 1]);
    assert!(loaded.summary.rows[6..].iter().all(|count| *count == 0));
    assert!(
        stream.len() < 10_000 * 100,
        "the stream should be compressed, but has {} bytes",
        stream.len()
    );
}

#[test]
fn any_flipped_bit_is_detected() {
    let stream = stream(&state(4));

    for at in 0..stream.len() {
        for bit in 0..8 {
            let mut corrupted = stream.clone();
            corrupted[at] ^= 1 << bit;
            assert!(read(&corrupted).is_err(), "bit {bit} of byte {at}");
        }
    }
}

#[test]
fn any_truncation_is_detected() {
    let stream = stream(&state(4));

    for len in 0..stream.len() {
        assert_eq!(
            read(&stream[..len]).unwrap_err(),
            SnapshotError::Truncated,
            "{len}"
        );
    }
}

#[test]
fn missing_or_swapped_frames_are_detected() {
    let stream = stream(&state(10_000));
    let mut ends = vec![20];
    while let Some(lengths) = stream[ends[ends.len() - 1]..].first_chunk::<8>() {
        let len = u32::from_le_bytes([lengths[4], lengths[5], lengths[6], lengths[7]]);
        ends.push(ends[ends.len() - 1] + 8 + len as usize);
    }
    assert!(
        ends.len() > 5,
        "expected several frames, found {} frame boundaries",
        ends.len()
    );
    let frame = |at: usize| &stream[ends[at]..ends[at + 1]];

    let without = [&stream[..ends[1]], &stream[ends[2]..]].concat();
    let swapped = [&stream[..ends[1]], frame(2), frame(1), &stream[ends[3]..]].concat();

    assert!(read(&without).is_err());
    assert!(read(&swapped).is_err());
}

/// Returns the stream of a state with 4 keys and a node, with other row counts in its trailer.
fn stream_with_counts(rows: &[u64]) -> Vec<u8> {
    let mut stream = stream(&state(4));
    stream.truncate(stream.len() - 8 - (2 + TABLES.len() + 2 + 32));
    let trailer = lictor_proto::v1::SnapshotTrailer {
        rows: rows.to_vec(),
        sha256: Bytes::copy_from_slice(&Sha256::digest(&stream)),
    };
    let trailer = trailer.encode_to_vec();
    stream.extend_from_slice(&[0; 4]);
    stream.extend_from_slice(&u32::try_from(trailer.len()).unwrap().to_le_bytes());
    stream.extend_from_slice(&trailer);
    stream
}

#[test]
fn trailer_may_omit_only_empty_tables() {
    assert!(read(&stream_with_counts(&[4, 0, 0, 0, 0, 1])).is_ok());
    for wrong in [&[4][..], &[3, 0, 0, 0, 0, 1], &[4, 0, 0, 0, 0, 1, 1]] {
        assert!(read(&stream_with_counts(wrong)).is_err(), "{wrong:?}");
    }
}

#[test]
fn unsupported_format_is_reported() {
    for found in [FORMAT_MIN - 1, FORMAT + 1] {
        let mut stream = stream(&state(1));
        stream[16..20].copy_from_slice(&found.to_le_bytes());

        assert_eq!(
            read(&stream).unwrap_err(),
            SnapshotError::UnsupportedFormat { found }
        );
    }
    assert_eq!(read(b"PK\x03\x04").unwrap_err(), SnapshotError::NotASnapshot);
}

#[test]
fn oversized_stream_is_rejected_early() {
    let stream = stream(&state(10_000));
    let mut loader = SnapshotLoader::new(600_000);
    let mut pushed = 0;

    let error = stream.chunks(1000).find_map(|chunk| {
        pushed += chunk.len();
        loader.push(chunk).err()
    });

    assert_eq!(error, Some(SnapshotError::TooLarge { limit_bytes: 600_000 }));
    assert!(
        pushed < stream.len() / 2,
        "the limit was hit only after {pushed} of {} bytes",
        stream.len()
    );
}

#[test]
fn invalid_frame_length_is_rejected_before_buffering() {
    for lengths in [
        [0xff, 0xff, 0xff, 0xff, 1, 0, 0, 0],
        [1, 0, 0, 0, 0xff, 0xff, 0xff, 0x7f],
        [1, 0, 0, 0, 0, 0, 0, 0],
        [0, 0, 0, 0, 0xff, 0xff, 0, 0],
    ] {
        let stream = [&MAGIC[..], &FORMAT.to_le_bytes(), &lengths].concat();

        assert!(
            matches!(read(&stream), Err(SnapshotError::Corrupt(_))),
            "{lengths:?}"
        );
    }
}

#[test]
fn trailing_data_is_reported_by_push_and_rejected_by_read() {
    let mut stream = stream(&state(3));
    stream.extend_from_slice(b"next");
    let mut loader = SnapshotLoader::new(u64::MAX);

    assert_eq!(loader.push(&stream).unwrap(), DecodeStatus::Done { unused: 4 });
    assert_eq!(loader.push(b"more").unwrap(), DecodeStatus::Done { unused: 4 });
    assert!(loader.finish().is_ok());
    assert!(SnapshotLoader::new(u64::MAX).read(&mut &stream[..]).is_err());
}
