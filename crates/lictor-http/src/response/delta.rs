//! The difference between two versions of a response body, as a server sends it to a client agent.
//!
//! ```text
//! common prefix │ common suffix │ length of the result │ CRC-32 of the result │ Zstandard frame
//!       4       │       4       │          4           │          4           │ the bytes in between
//! ```
//!
//! The numbers are little-endian. The frame's dictionary is the corresponding part of the base, with some of its
//! surroundings. A new element of a list therefore compresses against its neighbours.

use zstd_safe::{CCtx, CParameter, DCtx};

/// Length of the numbers before the frame.
const HEADER_BYTES: usize = 16;
/// Number of unchanged bytes on each side of a difference that are part of the dictionary.
const CONTEXT_BYTES: usize = 4096;
/// Size of a dictionary above which Zstandard needs its long-distance matcher to find the unchanged elements.
const LONG_DISTANCE_MIN_BYTES: usize = 64 * 1024;
/// The highest of the levels that use Zstandard's fast match finders.
const LEVEL: i32 = 3;

/// Returns the delta that turns `base` into `target`, or `None` if one of them has 4 GiB or more.
pub(crate) fn encode(base: &[u8], target: &[u8]) -> Option<Vec<u8>> {
    let prefix = common_prefix_len(base, target);
    let suffix = common_suffix_len(&base[prefix..], &target[prefix..]);
    let changed = &target[prefix..target.len() - suffix];
    let dictionary = dictionary(base, prefix, suffix)?;

    let mut context = CCtx::try_create()?;
    let window = (dictionary.len() + changed.len()).next_power_of_two();
    for parameter in [
        CParameter::CompressionLevel(LEVEL),
        CParameter::WindowLog(window.ilog2().max(10)),
        CParameter::EnableLongDistanceMatching(dictionary.len() > LONG_DISTANCE_MIN_BYTES),
    ] {
        context.set_parameter(parameter).ok()?;
    }
    context.ref_prefix(dictionary).ok()?;
    let mut frame = Vec::with_capacity(zstd_safe::compress_bound(changed.len()));
    context.compress2(&mut frame, changed).ok()?;

    let mut delta = Vec::with_capacity(HEADER_BYTES + frame.len());
    for len in [prefix, suffix, target.len()] {
        delta.extend_from_slice(&u32::try_from(len).ok()?.to_le_bytes());
    }
    delta.extend_from_slice(&crc32fast::hash(target).to_le_bytes());
    delta.extend_from_slice(&frame);
    Some(delta)
}

/// Applies a delta to `base`. Returns `None` if the delta is malformed, or if the result does not have the length `len`
/// or the delta's checksum.
pub(crate) fn apply(base: &[u8], delta: &[u8], len: usize) -> Option<Vec<u8>> {
    let (header, frame) = delta.split_first_chunk::<HEADER_BYTES>()?;
    let (numbers, _) = header.as_chunks();
    let [prefix, suffix, stated_len, checksum] = [0, 1, 2, 3].map(|at| u32::from_le_bytes(numbers[at]));
    let (prefix, suffix) = (prefix as usize, suffix as usize);
    let changed_len = len.checked_sub(prefix)?.checked_sub(suffix)?;
    let dictionary = dictionary(base, prefix, suffix).filter(|_| stated_len as usize == len)?;

    let mut target = Vec::with_capacity(len);
    target.extend_from_slice(&base[..prefix]);
    target.resize(prefix + changed_len, 0);
    let mut context = DCtx::try_create()?;
    context.ref_prefix(dictionary).ok()?;
    let written = context.decompress(&mut target[prefix..], frame).ok()?;
    target.extend_from_slice(&base[base.len() - suffix..]);
    (written == changed_len && crc32fast::hash(&target) == checksum).then_some(target)
}

fn dictionary(base: &[u8], prefix: usize, suffix: usize) -> Option<&[u8]> {
    let end = base.len().checked_sub(suffix).filter(|end| *end >= prefix)?;
    Some(&base[prefix.saturating_sub(CONTEXT_BYTES)..base.len().min(end + CONTEXT_BYTES)])
}

/// Size of the blocks that are compared at once, which is many times faster than comparing bytes.
const BLOCK_BYTES: usize = 1024;

fn common_prefix_len(one: &[u8], other: &[u8]) -> usize {
    let blocks = one.chunks_exact(BLOCK_BYTES).zip(other.chunks_exact(BLOCK_BYTES));
    let len = blocks.take_while(|(a, b)| a == b).count() * BLOCK_BYTES;
    let rest = one[len..].iter().zip(&other[len..]);
    len + rest.take_while(|(a, b)| a == b).count()
}

fn common_suffix_len(one: &[u8], other: &[u8]) -> usize {
    let blocks = one
        .rchunks_exact(BLOCK_BYTES)
        .zip(other.rchunks_exact(BLOCK_BYTES));
    let len = blocks.take_while(|(a, b)| a == b).count() * BLOCK_BYTES;
    let (one, other) = (&one[..one.len() - len], &other[..other.len() - len]);
    let rest = one.iter().rev().zip(other.iter().rev());
    len + rest.take_while(|(a, b)| a == b).count()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns a list of 1,000 elements of about 1 kB, without those in `missing`. Each has 64 random characters.
    fn list(missing: &[u32]) -> Vec<u8> {
        let element = |at: u32| {
            let random =
                (0..8).map(|part| format!("{:08x}", crc32fast::hash(format!("{at} {part}").as_bytes())));
            let fields = (0..60).map(|field| format!("\"Field{field}\":null"));
            format!(
                "{{\"ID\":\"{}\",{}}},",
                random.collect::<String>(),
                fields.collect::<Vec<_>>().join(",")
            )
        };
        let present = (0..1000).filter(|at| !missing.contains(at));
        present.map(element).collect::<String>().into_bytes()
    }

    #[test]
    fn size_depends_on_the_changes_and_not_on_their_distance() {
        let (base, full) = (list(&[3, 500, 990]), list(&[]));
        for (target, max_bytes) in [(base.clone(), 32), (list(&[3, 990]), 150), (full, 1000)] {
            let delta = encode(&base, &target).unwrap();

            assert!(delta.len() <= max_bytes, "{} bytes", delta.len());
            assert!(apply(&base, &delta, target.len()) == Some(target));
        }
    }

    #[test]
    fn another_base_is_detected() {
        let delta = encode(b"one two three", b"one 2 three").unwrap();

        for base in [&b"One two three"[..], b"one", b""] {
            assert_eq!(apply(base, &delta, 11), None);
        }
        assert_eq!(apply(b"one two three", &delta, 12), None);
    }

    proptest! {
        #[test]
        fn delta_restores_the_target(
            base in prop::collection::vec(0..3_u8, 0..5000),
            edits in prop::collection::vec((0..5000_usize, 0..1500_usize, prop::collection::vec(0..3_u8, 0..50)), 0..4),
        ) {
            let mut target = base.clone();
            for (at, removed, inserted) in edits {
                let at = at.min(target.len());
                target.splice(at..target.len().min(at + removed), inserted);
            }

            let delta = encode(&base, &target).unwrap();

            prop_assert_eq!(apply(&base, &delta, target.len()), Some(target));
        }

        #[test]
        fn damaged_delta_gives_no_wrong_result(at in any::<prop::sample::Index>(), byte: u8) {
            let (base, target) = (b"a list with an old element", b"a list with one new element");
            let mut delta = encode(base, target).unwrap();
            *at.get_mut(&mut delta) = byte;

            prop_assert!(apply(base, &delta, target.len()).is_none_or(|result| result == target));
        }
    }
}
