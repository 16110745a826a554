//! Indentation and gzip compression of response bodies.
//!
//! Each chunk of a streamed body is compressed independently, so a response does not hold a compressor while
//! it waits for its client.

use std::cell::RefCell;

use flate2::{Compress, Compression, Crc, FlushCompress};

use super::reply::{BodyFormat, Indent};
use crate::wire::json::Indenter;

/// Bodies smaller than this are never compressed, as in Consul.
pub(crate) const GZIP_MIN_BYTES: usize = 1400;
/// Largest body that is compressed on the request's thread. Larger bodies are compressed chunk by chunk on
/// the thread pool for streamed responses.
pub(crate) const GZIP_INLINE_MAX_BYTES: usize = 64 * 1024;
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
}
