//! Indentation and gzip compression of response bodies.
//!
//! Each chunk of a streamed body is compressed independently, so a response does not hold a compressor while
//! it waits for its client. Clients that request the same list at about the same time share the encoded
//! chunks through a [`ChunkCache`].

use std::cell::RefCell;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use flate2::{Compress, Compression, Crc, FlushCompress};
use parking_lot::Mutex;

use super::reply::{Indent, Layout};
use crate::wire::json::Indenter;

/// Fixed gzip header (RFC 1952): deflate, no file name, no timestamp, fastest compression, unknown OS.
const GZIP_HEAD: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 4, 0xff];

thread_local! {
    /// One compressor per thread, because each takes about 300 KB and is slow to create.
    static DEFLATE: RefCell<Compress> = RefCell::new(Compress::new(Compression::fast(), false));
}

/// Compresses a body in gzip format. Favours speed over ratio, because most bodies are sent only once.
pub(crate) fn gzip(text: &[u8]) -> Vec<u8> {
    let mut sum = Crc::new();
    sum.update(text);
    let mut out = Vec::with_capacity(GZIP_HEAD.len() + text.len() / 2 + 64);
    out.extend_from_slice(&GZIP_HEAD);
    deflate(text, true, &mut out);
    push_end(&sum, &mut out);
    out
}

fn push_end(sum: &Crc, out: &mut Vec<u8>) {
    out.extend_from_slice(&sum.sum().to_le_bytes());
    out.extend_from_slice(&sum.amount().to_le_bytes());
}

/// Appends deflate blocks that have no back-references to earlier input and that end on a byte boundary.
fn deflate(text: &[u8], is_last: bool, out: &mut Vec<u8>) {
    let flush = if is_last {
        FlushCompress::Finish
    } else {
        FlushCompress::Sync
    };
    DEFLATE.with_borrow_mut(|deflate| {
        deflate.reset();
        loop {
            out.reserve(text.len() / 4 + 64);
            let done = usize::try_from(deflate.total_in()).unwrap_or(usize::MAX);
            let left = text.get(done..).unwrap_or_default();
            // Compression fails only if the compressor is used after its stream has finished.
            let done = deflate.compress_vec(left, out, flush);
            if done.is_err() || out.len() < out.capacity() {
                return;
            }
        }
    });
}

/// Indents and compresses the successive chunks of one response body.
pub(crate) struct Packer {
    indenter: Option<Indenter>,
    ends_in_newline: bool,
    /// Running CRC of the uncompressed bytes. `None` if gzip is disabled.
    gzip: Option<Crc>,
    is_begun: bool,
}

impl Packer {
    pub(crate) fn new(layout: Layout) -> Self {
        Self {
            indenter: (layout.indent != Indent::None).then(Indenter::default),
            ends_in_newline: layout.indent == Indent::Pretty,
            gzip: layout.gzip.then(Crc::new),
            is_begun: false,
        }
    }

    /// Encodes the next chunk for sending.
    pub(crate) fn pack(&mut self, text: Vec<u8>, is_last: bool) -> Vec<u8> {
        let is_first = !std::mem::replace(&mut self.is_begun, true);
        let text = self.laid_out(text, is_last);
        let Some(sum) = &mut self.gzip else { return text };
        let mut out = Vec::new();
        if is_first {
            out.extend_from_slice(&GZIP_HEAD);
        }
        sum.update(&text);
        deflate(&text, is_last, &mut out);
        if is_last {
            push_end(sum, &mut out);
        }
        out
    }

    /// Advances the indentation and CRC state past a non-final chunk that was served from the cache.
    pub(crate) fn pass_over(&mut self, text: Vec<u8>) {
        self.is_begun = true;
        let text = self.laid_out(text, false);
        if let Some(sum) = &mut self.gzip {
            sum.update(&text);
        }
    }

    fn laid_out(&mut self, text: Vec<u8>, is_last: bool) -> Vec<u8> {
        let Some(indenter) = &mut self.indenter else {
            return text;
        };
        let mut out = Vec::with_capacity(text.len() * 2);
        indenter.push(&text, &mut out);
        if is_last && self.ends_in_newline {
            out.push(b'\n');
        }
        out
    }
}

/// Bounded cache of recently encoded chunks of streamed lists.
#[derive(Debug, Default)]
pub(crate) struct Pieces {
    /// Locked only for lookups and inserts.
    kept: Mutex<Kept>,
}

/// Identifies a chunk by the list's cache key, the body format and the chunk number.
type Place = (Arc<str>, Layout, usize);

#[derive(Debug, Clone)]
pub(crate) struct Piece {
    pub(crate) bytes: Bytes,
    pub(crate) is_last: bool,
}

#[derive(Debug, Default)]
struct Kept {
    pieces: HashMap<Place, Piece>,
    /// Eviction order, oldest first.
    order: VecDeque<Place>,
    len_bytes: usize,
}

impl Pieces {
    const MAX_BYTES: usize = 32 * 1024 * 1024;

    pub(crate) fn get(&self, place: &Place) -> Option<Piece> {
        self.kept.lock().pieces.get(place).cloned()
    }

    pub(crate) fn keep(&self, place: Place, piece: Piece) {
        let mut kept = self.kept.lock();
        let len = piece.bytes.len();
        if kept.pieces.insert(place.clone(), piece).is_some() {
            return;
        }
        kept.order.push_back(place);
        kept.len_bytes += len;
        while kept.len_bytes > Self::MAX_BYTES
            && let Some(oldest) = kept.order.pop_front()
        {
            kept.len_bytes -= kept.pieces.remove(&oldest).map_or(0, |piece| piece.bytes.len());
        }
    }

    /// Clears the cache. Called when no streamed response is left that could use it.
    pub(crate) fn forget(&self) {
        // Move the contents out first, so that they are freed without holding the lock.
        drop(std::mem::take(&mut *self.kept.lock()));
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    fn unpacked(packed: &[u8]) -> Vec<u8> {
        let mut text = Vec::new();
        flate2::read::GzDecoder::new(packed)
            .read_to_end(&mut text)
            .unwrap();
        text
    }

    /// Returns incompressible pseudo-random bytes.
    fn noise(len: usize) -> Vec<u8> {
        let mut seed = 1_u32;
        let mut next = || {
            seed = seed.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            seed.to_be_bytes()[0]
        };
        (0..len).map(|_| next()).collect()
    }

    #[test]
    fn pieces_are_one_gzip_file() {
        let layout = Layout {
            indent: Indent::None,
            gzip: true,
        };
        for pieces in [
            vec![noise(70_000), vec![b'a'; 70_000], vec![b'a'; 70_000], noise(1)],
            vec![noise(1), Vec::new()],
            vec![Vec::new()],
        ] {
            let mut packer = Packer::new(layout);
            let mut file = Vec::new();
            for (at, piece) in pieces.iter().enumerate() {
                file.extend(packer.pack(piece.clone(), at + 1 == pieces.len()));
            }
            assert!(unpacked(&file) == pieces.concat());
        }
    }

    #[test]
    fn a_text_of_any_length_is_a_gzip_file() {
        for len in [0, 1, 100, 1400, 65_535, 65_536, 300_000] {
            assert!(unpacked(&gzip(&noise(len))) == noise(len));
        }
    }

    #[test]
    fn what_went_out_already_counts_as_sent() {
        for indent in [Indent::None, Indent::Pretty] {
            let layout = Layout { indent, gzip: true };
            let pieces = ["[{\"a\":1},", "{\"b\":", "2}]"];
            let (mut one, mut other) = (Packer::new(layout), Packer::new(layout));
            let mut file = Vec::new();
            for (at, piece) in pieces.iter().enumerate() {
                let is_last = at + 1 == pieces.len();
                let packed = one.pack(piece.as_bytes().to_vec(), is_last);
                if is_last {
                    file.extend(other.pack(piece.as_bytes().to_vec(), is_last));
                } else {
                    other.pass_over(piece.as_bytes().to_vec());
                    file.extend(packed);
                }
            }

            let shown: serde_json::Value = serde_json::from_slice(&unpacked(&file)).unwrap();
            assert_eq!(shown, serde_json::json!([{"a": 1}, {"b": 2}]));
        }
    }

    #[test]
    fn pieces_are_kept_within_their_bound_and_until_nobody_reads() {
        let (pieces, name) = (Pieces::default(), Arc::<str>::from("list"));
        let place = |at| (Arc::clone(&name), Layout::default(), at);
        for at in 0..500 {
            let bytes = Bytes::from(vec![0; 100_000]);
            pieces.keep(
                place(at),
                Piece {
                    bytes,
                    is_last: false,
                },
            );
        }

        assert!(pieces.get(&place(0)).is_none() && pieces.get(&place(499)).is_some());
        let kept = pieces
            .kept
            .lock()
            .pieces
            .values()
            .map(|piece| piece.bytes.len())
            .sum::<usize>();
        assert!(kept <= Pieces::MAX_BYTES && kept == pieces.kept.lock().len_bytes);
        pieces.forget();
        assert!(pieces.get(&place(499)).is_none());
    }
}
