//! Tracks request boundaries in an HTTP/1 byte stream, and escapes request targets before hyper parses them.
//!
//! `http::Uri` (1.5) drops everything after a `#`, so a write to `cfg#1` would go to the key `cfg`. It also
//! rejects some bytes that Consul accepts. Those bytes are therefore percent-encoded in the request target,
//! which preserves its meaning. All other bytes pass through unchanged.
//!
//! ```text
//! request line ──\n──> headers ──blank line──> end of head ──hyper accepts──> sized or chunked body ──> request line
//! ```
//!
//! hyper determines the body length. It receives one request head at a time, and later bytes are held back
//! until that request has started. A body is therefore never mistaken for a head, however the client's bytes
//! are split.

use std::ops::Range;

use bytes::{Buf as _, Bytes};
use memchr::memchr;
use tokio::io::ReadBuf;

/// How the length of a request body is determined.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Length {
    /// A body of exactly this many bytes.
    Exact(u64),
    /// A body with chunked transfer encoding.
    Chunked,
}

/// The framing state of one HTTP/1 connection.
#[derive(Debug, Default)]
pub(crate) struct Framing {
    at: At,
    held: Option<Box<Held>>,
}

/// The part of a request that the next byte belongs to.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum At {
    /// Before the request line. Leading line breaks are skipped.
    #[default]
    Start,
    /// In the request line, after this many spaces.
    Line {
        spaces: u8,
    },
    /// In the headers. `is_blank` is set if the current line is empty so far.
    Headers {
        is_blank: bool,
    },
    /// At the end of the head. The next state is unknown until hyper starts the request.
    Head,
    Body(u64),
    /// In a chunk-size line.
    ChunkSize {
        size: u64,
        has_digits: bool,
    },
    /// In chunk data, with this many bytes left including the trailing CRLF.
    Chunk(u64),
    Trailers {
        is_blank: bool,
    },
    /// Out of sync with hyper, which rejects the request. All bytes pass through unchanged.
    Lost,
}

/// Bytes that were read from the socket but not yet passed to hyper. Bounded by the size of one read.
#[derive(Debug, Default)]
struct Held {
    /// Processed bytes that are ready for hyper.
    ready: Bytes,
    /// Unprocessed bytes, which are scanned once `ready` has been consumed.
    raw: Bytes,
}

/// A prefix of the input that can be passed to hyper.
#[derive(Debug, PartialEq, Eq)]
struct Piece {
    len: usize,
    /// Position of the request target within the segment. Empty if there is none.
    target: Range<usize>,
}

impl Framing {
    /// Records that hyper has accepted a request head with the given body length.
    pub(crate) fn began(&mut self, length: Length) {
        self.at = match (self.at, length) {
            (At::Head, Length::Exact(0)) => At::Start,
            (At::Head, Length::Exact(len)) => At::Body(len),
            (At::Head, Length::Chunked) => At::CHUNK_SIZE,
            _ => At::Lost,
        };
    }

    /// Returns `true` if a request head, or unparseable data, has been partly received.
    pub(crate) fn is_within_head(&self) -> bool {
        self.held.is_some()
            || matches!(
                self.at,
                At::Line { .. } | At::Headers { .. } | At::Head | At::Lost
            )
    }

    /// Returns `true` if bytes are buffered that hyper has not read yet.
    pub(crate) fn holds(&self) -> bool {
        self.held.is_some()
    }

    /// Buffers bytes that were read ahead. The buffer must be empty.
    pub(crate) fn hold(&mut self, raw: Bytes) {
        self.held = Some(Box::new(Held {
            ready: Bytes::new(),
            raw,
        }));
    }

    /// Copies buffered bytes into `buf`, up to the end of the current head or body.
    pub(crate) fn fill(&mut self, buf: &mut ReadBuf<'_>) {
        let Some(mut held) = self.held.take() else { return };
        if held.ready.is_empty() {
            let piece = self.piece(&held.raw);
            let raw = held.raw.split_to(piece.len);
            held.ready = if is_plain(&raw[piece.target.clone()]) {
                raw
            } else {
                escaped(&raw, piece.target).into()
            };
        }
        let len = held.ready.len().min(buf.remaining());
        buf.put_slice(&held.ready[..len]);
        held.ready.advance(len);
        if !(held.ready.is_empty() && held.raw.is_empty()) {
            self.held = Some(held);
        }
    }

    /// Processes the newly read bytes, which start at offset `before` in `buf`. Leaves in `buf` only the
    /// bytes that hyper may see now, and buffers the rest.
    pub(crate) fn filter(&mut self, buf: &mut ReadBuf<'_>, before: usize) {
        let read = &buf.filled()[before..];
        let piece = self.piece(read);
        let is_plain = is_plain(&read[piece.target.clone()]);
        if is_plain && piece.len == read.len() {
            return;
        }
        let raw = Bytes::copy_from_slice(&read[piece.len..]);
        if is_plain {
            buf.set_filled(before + piece.len);
            self.hold(raw);
            return;
        }
        let ready = escaped(&read[..piece.len], piece.target).into();
        buf.set_filled(before);
        self.held = Some(Box::new(Held { ready, raw }));
        self.fill(buf);
    }

    /// Advances the state over `bytes`, stopping at the end of a head or body.
    fn piece(&mut self, bytes: &[u8]) -> Piece {
        let mut piece = Piece { len: 0, target: 0..0 };
        while piece.len < bytes.len() {
            let (rest, was) = (&bytes[piece.len..], self.at);
            let (len, at) = was.after(rest);
            if let At::Line { spaces } = was {
                let target = target(&rest[..len], spaces);
                piece.target = piece.len + target.start..piece.len + target.end;
            }
            piece.len += len;
            self.at = at;
            if at == At::Head || (at == At::Start && was != At::Start) {
                break;
            }
        }
        piece
    }
}

impl At {
    const CHUNK_SIZE: Self = Self::ChunkSize {
        size: 0,
        has_digits: true,
    };

    /// Returns how many leading bytes belong to the current state, and the state that follows them. `bytes`
    /// must not be empty.
    fn after(self, bytes: &[u8]) -> (usize, Self) {
        match self {
            Self::Start => match bytes.iter().position(|byte| !matches!(byte, b'\r' | b'\n')) {
                Some(at) => (at, Self::Line { spaces: 0 }),
                None => (bytes.len(), Self::Start),
            },
            Self::Line { spaces } => {
                if let Some(at) = memchr(b'\n', bytes) {
                    return (at + 1, Self::Headers { is_blank: true });
                }
                let more = bytes.iter().filter(|byte| **byte == b' ').take(2).count();
                let spaces = spaces.saturating_add(u8::try_from(more).unwrap_or(2));
                (bytes.len(), Self::Line { spaces })
            }
            Self::Headers { is_blank } => match blank_line(bytes, is_blank) {
                Ok(len) => (len, Self::Head),
                Err(is_blank) => (bytes.len(), Self::Headers { is_blank }),
            },
            Self::Body(len) => match taken(len, bytes) {
                (taken, 0) => (taken, Self::Start),
                (taken, left) => (taken, Self::Body(left)),
            },
            Self::ChunkSize { size, has_digits } => chunk_size(bytes, size, has_digits),
            Self::Chunk(len) => match taken(len, bytes) {
                (taken, 0) => (taken, Self::CHUNK_SIZE),
                (taken, left) => (taken, Self::Chunk(left)),
            },
            Self::Trailers { is_blank } => match blank_line(bytes, is_blank) {
                Ok(len) => (len, Self::Start),
                Err(is_blank) => (bytes.len(), Self::Trailers { is_blank }),
            },
            Self::Head | Self::Lost => (bytes.len(), Self::Lost),
        }
    }
}

/// Returns how many of the `len` outstanding bytes are in `bytes`, and how many remain outstanding.
fn taken(len: u64, bytes: &[u8]) -> (usize, u64) {
    let taken = usize::try_from(len).map_or(bytes.len(), |len| len.min(bytes.len()));
    (taken, len - taken as u64)
}

/// Returns the offset after the first blank line. If there is none, the error holds whether the last line is
/// blank so far.
fn blank_line(bytes: &[u8], mut is_blank: bool) -> Result<usize, bool> {
    let is_nothing = |line: &[u8]| matches!(line, b"" | b"\r");
    let mut at = 0;
    while let Some(len) = memchr(b'\n', &bytes[at..]) {
        let line = &bytes[at..at + len];
        at += len + 1;
        if is_blank && is_nothing(line) {
            return Ok(at);
        }
        is_blank = true;
    }
    Err(is_blank && is_nothing(&bytes[at..]))
}

fn chunk_size(bytes: &[u8], mut size: u64, mut has_digits: bool) -> (usize, At) {
    for (at, byte) in bytes.iter().enumerate() {
        match char::from(*byte).to_digit(16) {
            _ if *byte == b'\n' && size == 0 => return (at + 1, At::Trailers { is_blank: true }),
            // Add 2 for the CRLF after the chunk data.
            _ if *byte == b'\n' => return (at + 1, size.checked_add(2).map_or(At::Lost, At::Chunk)),
            Some(digit) if has_digits => {
                let longer = size
                    .checked_mul(16)
                    .and_then(|size| size.checked_add(digit.into()));
                let Some(longer) = longer else {
                    return (bytes.len(), At::Lost);
                };
                size = longer;
            }
            _ => has_digits = false,
        }
    }
    (bytes.len(), At::ChunkSize { size, has_digits })
}

/// Returns the position of the request target in a fragment of the request line. `spaces` is the number of
/// spaces before the fragment.
fn target(line: &[u8], spaces: u8) -> Range<usize> {
    let is_end = |byte: &u8| matches!(byte, b' ' | b'\n');
    let start = match spaces {
        0 => line.iter().position(is_end).map_or(line.len(), |at| at + 1),
        1 => 0,
        _ => line.len(),
    };
    let len = line[start..].iter().position(is_end);
    start..len.map_or(line.len(), |len| start + len)
}

/// Returns `true` if the target needs no escaping.
fn is_plain(target: &[u8]) -> bool {
    !target.iter().copied().any(is_escaped)
}

/// Returns `true` for URI delimiters and for non-ASCII bytes, which may not be valid UTF-8.
fn is_escaped(byte: u8) -> bool {
    matches!(byte, b'#' | b'"' | b'<' | b'>' | b'`' | 0x80..)
}

fn escaped(bytes: &[u8], target: Range<usize>) -> Vec<u8> {
    let mut out = Vec::with_capacity(bytes.len() + 2 * target.len());
    out.extend_from_slice(&bytes[..target.start]);
    for byte in bytes[target.clone()].iter().copied() {
        if is_escaped(byte) {
            out.extend_from_slice(percent_encoding::percent_encode_byte(byte).as_bytes());
        } else {
            out.push(byte);
        }
    }
    out.extend_from_slice(&bytes[target.end..]);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the bytes that hyper would read if `sent` arrived in reads of `read_len` bytes. `bodies` gives
    /// the body length of each request.
    fn through(sent: &[u8], piece_len: usize, room: usize, bodies: &[Length]) -> Vec<u8> {
        let mut framing = Framing::default();
        let mut bodies = bodies.iter();
        let mut all = Vec::new();
        let mut buffer = vec![0; room];
        let mut pieces = sent.chunks(piece_len.min(room));
        loop {
            if framing.at == At::Head {
                framing.began(*bodies.next().unwrap());
            }
            let mut buf = ReadBuf::new(&mut buffer);
            if framing.holds() {
                framing.fill(&mut buf);
            } else {
                let Some(piece) = pieces.next() else { return all };
                buf.put_slice(piece);
                framing.filter(&mut buf, 0);
            }
            assert!(!buf.filled().is_empty());
            all.extend_from_slice(buf.filled());
        }
    }

    const SENT: &[u8] = b"PUT /v1/kv/c#1?x=\"<>\" HTTP/1.1\r\nA: \"#\"\r\nContent-Length: 26\r\n\r\n\
        GET /#\" HTTP/1.1\r\nA:#\r\n\r\n#\
        \r\nPUT /`\xe9 HTTP/1.1\nTransfer-Encoding: chunked\n\n\
        1a;x=#\r\nGET /#\" HTTP/1.1\r\nA:#\r\n\r\n#\r\n0\r\nT: #\r\n\r\n\
        GET /a#b#?c#d HTTP/1.1\r\n\r\n";
    const READ: &[u8] = b"PUT /v1/kv/c%231?x=%22%3C%3E%22 HTTP/1.1\r\nA: \"#\"\r\nContent-Length: 26\r\n\r\n\
        GET /#\" HTTP/1.1\r\nA:#\r\n\r\n#\
        \r\nPUT /%60%E9 HTTP/1.1\nTransfer-Encoding: chunked\n\n\
        1a;x=#\r\nGET /#\" HTTP/1.1\r\nA:#\r\n\r\n#\r\n0\r\nT: #\r\n\r\n\
        GET /a%23b%23?c%23d HTTP/1.1\r\n\r\n";

    #[test]
    fn targets_are_escaped_and_nothing_else_however_the_bytes_come() {
        let bodies = [Length::Exact(26), Length::Chunked, Length::Exact(0)];
        for piece_len in 1..=SENT.len() {
            for room in [1, 2, 3, 7, 64, 4096] {
                let read = through(SENT, piece_len, room, &bodies);
                assert_eq!(read.escape_ascii().to_string(), READ.escape_ascii().to_string());
            }
        }
    }

    #[test]
    fn what_hyper_does_not_take_goes_through_as_it_came() {
        let sent = b"GET / HTTP/1.1\r\n\r\nGET /# HTTP/1.1\r\n\r\n";
        let mut framing = Framing::default();
        let mut buffer = [0; 64];
        let mut buf = ReadBuf::new(&mut buffer);
        buf.put_slice(sent);
        framing.filter(&mut buf, 0);
        assert_eq!(buf.filled(), b"GET / HTTP/1.1\r\n\r\n");

        framing.fill(&mut buf);

        assert_eq!(buf.filled(), sent);
        assert_eq!(framing.at, At::Lost);
    }
}
