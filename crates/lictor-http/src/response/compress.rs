//! Indentation and gzip compression of response bodies.
//!
//! Each chunk of a streamed body is compressed independently, so a response does not hold a compressor while
//! it waits for its client. Clients that request the same list at about the same time share the encoded
//! chunks through a [`ChunkCache`].

use std::cell::RefCell;
use std::collections::{HashMap, VecDeque};

use bytes::Bytes;
use flate2::{Compress, Compression, Crc, FlushCompress};
use parking_lot::Mutex;

use super::cache_key::ListKey;
use super::reply::{BodyFormat, Indent};
use crate::wire::json::Indenter;

/// Fixed gzip header (RFC 1952): deflate, no file name, no timestamp, fastest compression, unknown OS.
const GZIP_HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 4, 0xff];

thread_local! {
    /// One compressor per thread, because each takes about 300 KB and is slow to create.
    static DEFLATE: RefCell<Compress> = RefCell::new(Compress::new(Compression::fast(), false));
}

/// Compresses a body in gzip format. Favours speed over ratio, because most bodies are sent only once.
pub(crate) fn gzip(text: &[u8]) -> Vec<u8> {
    let mut crc = Crc::new();
    crc.update(text);
    let mut out = Vec::with_capacity(GZIP_HEADER.len() + text.len() / 2 + 64);
    out.extend_from_slice(&GZIP_HEADER);
    deflate(text, true, &mut out);
    push_gzip_trailer(&crc, &mut out);
    out
}

fn push_gzip_trailer(crc: &Crc, out: &mut Vec<u8>) {
    out.extend_from_slice(&crc.sum().to_le_bytes());
    out.extend_from_slice(&crc.amount().to_le_bytes());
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
pub(crate) struct ChunkEncoder {
    indenter: Option<Indenter>,
    ends_in_newline: bool,
    /// Running CRC of the uncompressed bytes. `None` if gzip is disabled.
    gzip: Option<Crc>,
    is_started: bool,
}

impl ChunkEncoder {
    pub(crate) fn new(format: BodyFormat) -> Self {
        Self {
            indenter: (format.indent != Indent::None).then(Indenter::default),
            ends_in_newline: format.indent == Indent::Pretty,
            gzip: format.gzip.then(Crc::new),
            is_started: false,
        }
    }

    /// Encodes the next chunk for sending.
    pub(crate) fn encode(&mut self, text: Vec<u8>, is_last: bool) -> Vec<u8> {
        let is_first = !std::mem::replace(&mut self.is_started, true);
        let text = self.apply_indent(text, is_last);
        let Some(crc) = &mut self.gzip else { return text };
        let mut out = Vec::new();
        if is_first {
            out.extend_from_slice(&GZIP_HEADER);
        }
        crc.update(&text);
        deflate(&text, is_last, &mut out);
        if is_last {
            push_gzip_trailer(crc, &mut out);
        }
        out
    }

    /// Updates the indentation and CRC state for a chunk without compressing it, because its encoded form was
    /// taken from the [`ChunkCache`]. The chunk must not be the last.
    pub(crate) fn skip(&mut self, text: Vec<u8>) {
        self.is_started = true;
        let text = self.apply_indent(text, false);
        if let Some(crc) = &mut self.gzip {
            crc.update(&text);
        }
    }

    fn apply_indent(&mut self, text: Vec<u8>, is_last: bool) -> Vec<u8> {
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
pub(crate) struct ChunkCache {
    /// The cached chunks. The lock is held only for lookups and inserts, not while a chunk is encoded.
    inner: Mutex<ChunkCacheInner>,
}

/// Identifies a chunk by the list's cache key, the body format and the chunk number.
type ChunkKey = (ListKey, BodyFormat, usize);

#[derive(Debug, Clone)]
pub(crate) struct CachedChunk {
    pub(crate) bytes: Bytes,
    pub(crate) is_last: bool,
}

#[derive(Debug, Default)]
struct ChunkCacheInner {
    chunks: HashMap<ChunkKey, CachedChunk>,
    /// Eviction order, oldest first.
    order: VecDeque<ChunkKey>,
    len_bytes: usize,
}

impl ChunkCache {
    const MAX_BYTES: usize = 32 * 1024 * 1024;

    pub(crate) fn get(&self, key: &ChunkKey) -> Option<CachedChunk> {
        self.inner.lock().chunks.get(key).cloned()
    }

    /// Caches a chunk and returns its bytes. If another response cached the same chunk first, returns that copy, so that
    /// slow clients hold one copy between them.
    pub(crate) fn get_or_insert(&self, key: ChunkKey, chunk: CachedChunk) -> Bytes {
        let mut inner = self.inner.lock();
        if let Some(cached) = inner.chunks.get(&key) {
            return cached.bytes.clone();
        }
        let bytes = chunk.bytes.clone();
        inner.chunks.insert(key.clone(), chunk);
        inner.order.push_back(key);
        inner.len_bytes += bytes.len();
        while inner.len_bytes > Self::MAX_BYTES
            && let Some(oldest) = inner.order.pop_front()
        {
            inner.len_bytes -= inner.chunks.remove(&oldest).map_or(0, |chunk| chunk.bytes.len());
        }
        bytes
    }

    /// Clears the cache. Called when no streamed response is left that could use it.
    pub(crate) fn clear(&self) {
        // Move the contents out first, so that they are freed without holding the lock.
        drop(std::mem::take(&mut *self.inner.lock()));
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    fn gunzip(compressed: &[u8]) -> Vec<u8> {
        let mut text = Vec::new();
        flate2::read::GzDecoder::new(compressed)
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
    fn chunks_form_one_gzip_stream() {
        let format = BodyFormat {
            indent: Indent::None,
            gzip: true,
        };
        for chunks in [
            vec![noise(70_000), vec![b'a'; 70_000], vec![b'a'; 70_000], noise(1)],
            vec![noise(1), Vec::new()],
            vec![Vec::new()],
        ] {
            let mut encoder = ChunkEncoder::new(format);
            let mut file = Vec::new();
            for (at, chunk) in chunks.iter().enumerate() {
                file.extend(encoder.encode(chunk.clone(), at + 1 == chunks.len()));
            }
            assert!(gunzip(&file) == chunks.concat());
        }
    }

    #[test]
    fn gzip_round_trips_any_length() {
        for len in [0, 1, 100, 1400, 65_535, 65_536, 300_000] {
            assert!(gunzip(&gzip(&noise(len))) == noise(len));
        }
    }

    #[test]
    fn skipped_chunks_keep_encoder_state_consistent() {
        for indent in [Indent::None, Indent::Pretty] {
            let format = BodyFormat { indent, gzip: true };
            let chunks = ["[{\"a\":1},", "{\"b\":", "2}]"];
            let (mut one, mut other) = (ChunkEncoder::new(format), ChunkEncoder::new(format));
            let mut file = Vec::new();
            for (at, chunk) in chunks.iter().enumerate() {
                let is_last = at + 1 == chunks.len();
                let compressed = one.encode(chunk.as_bytes().to_vec(), is_last);
                if is_last {
                    file.extend(other.encode(chunk.as_bytes().to_vec(), is_last));
                } else {
                    other.skip(chunk.as_bytes().to_vec());
                    file.extend(compressed);
                }
            }

            let parsed: serde_json::Value = serde_json::from_slice(&gunzip(&file)).unwrap();
            assert_eq!(parsed, serde_json::json!([{"a": 1}, {"b": 2}]));
        }
    }

    #[test]
    fn chunk_cache_is_bounded_and_can_be_cleared() {
        let (cache, name) = (ChunkCache::default(), ListKey::Shared(std::num::NonZeroU64::MIN));
        let key = |at| (name.clone(), BodyFormat::default(), at);
        for at in 0..500 {
            let bytes = Bytes::from(vec![0; 100_000]);
            cache.get_or_insert(
                key(at),
                CachedChunk {
                    bytes,
                    is_last: false,
                },
            );
        }

        assert!(cache.get(&key(0)).is_none() && cache.get(&key(499)).is_some());
        let cached_bytes = cache
            .inner
            .lock()
            .chunks
            .values()
            .map(|chunk| chunk.bytes.len())
            .sum::<usize>();
        assert!(cached_bytes <= ChunkCache::MAX_BYTES && cached_bytes == cache.inner.lock().len_bytes);
        cache.clear();
        assert!(cache.get(&key(499)).is_none());
    }
}
