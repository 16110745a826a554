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
pub(crate) enum BodyLength {
    /// A body of exactly this many bytes.
    Exact(u64),
    /// A body with chunked transfer encoding.
    Chunked,
}

/// The framing state of one HTTP/1 connection.
#[derive(Debug, Default)]
pub(crate) struct Framing {
    state: FramingState,
    buffered: Option<Box<ReadAhead>>,
}

/// The part of a request that the next byte belongs to.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum FramingState {
    /// Before the request line. Leading line breaks are skipped.
    #[default]
    Start,
    /// In the request line. `spaces` counts the spaces seen so far, which locates the request target.
    Line {
        spaces: u8,
    },
    /// In the headers. `is_blank` is set if the current line is empty so far.
    Headers {
        is_blank: bool,
    },
    /// At the end of the head. The next state is unknown until hyper starts the request.
    HeadComplete,
    Body(u64),
    /// In a chunk-size line.
    ChunkSize {
        size: u64,
        has_digits: bool,
    },
    /// In chunk data, with this many bytes left including the trailing CRLF.
    Chunk(u64),
    /// In the trailers of a chunked body. `is_blank` is set at the start of a line. Unlike in the head, only
    /// CRLF ends a line, as in hyper.
    Trailers {
        is_blank: bool,
    },
    /// Between the CR and the LF that end a trailer line.
    TrailerLineFeed,
    /// The request boundaries are unknown because the input is malformed, and hyper will reject it. All
    /// further bytes pass through unchanged.
    Desynced,
}

/// Bytes that were read from the socket but not yet passed to hyper. Bounded by the size of one read.
#[derive(Debug, Default)]
struct ReadAhead {
    /// Bytes that have been scanned, with their request target escaped, and are ready for hyper.
    ready: Bytes,
    /// Unprocessed bytes, which are scanned once `ready` has been consumed.
    raw: Bytes,
}

/// A prefix of the input that can be passed to hyper.
#[derive(Debug, PartialEq, Eq)]
struct Segment {
    len: usize,
    /// Position of the request target within the segment. Empty if there is none.
    target: Range<usize>,
}

impl Framing {
    /// Records that hyper has accepted a request head with the given body length.
    pub(crate) fn on_request_start(&mut self, length: BodyLength) {
        self.state = match (self.state, length) {
            (FramingState::HeadComplete, BodyLength::Exact(0)) => FramingState::Start,
            (FramingState::HeadComplete, BodyLength::Exact(len)) => FramingState::Body(len),
            (FramingState::HeadComplete, BodyLength::Chunked) => FramingState::CHUNK_SIZE,
            _ => FramingState::Desynced,
        };
    }

    /// Returns `true` if a request head, or unparseable data, has been partly received.
    pub(crate) fn is_within_head(&self) -> bool {
        self.buffered.is_some()
            || matches!(
                self.state,
                FramingState::Line { .. }
                    | FramingState::Headers { .. }
                    | FramingState::HeadComplete
                    | FramingState::Desynced
            )
    }

    /// Returns `true` if bytes are buffered that hyper has not read yet.
    pub(crate) fn has_buffered(&self) -> bool {
        self.buffered.is_some()
    }

    /// Buffers bytes that were read ahead. The buffer must be empty.
    pub(crate) fn buffer(&mut self, raw: Bytes) {
        self.buffered = Some(Box::new(ReadAhead {
            ready: Bytes::new(),
            raw,
        }));
    }

    /// Copies buffered bytes into `buf`, up to the end of the current head or body.
    pub(crate) fn fill(&mut self, buf: &mut ReadBuf<'_>) {
        let Some(mut buffered) = self.buffered.take() else {
            return;
        };
        if buffered.ready.is_empty() {
            let segment = self.scan(&buffered.raw);
            let raw = buffered.raw.split_to(segment.len);
            buffered.ready = if is_plain(&raw[segment.target.clone()]) {
                raw
            } else {
                escape_target(&raw, segment.target).into()
            };
        }
        let len = buffered.ready.len().min(buf.remaining());
        buf.put_slice(&buffered.ready[..len]);
        buffered.ready.advance(len);
        if !(buffered.ready.is_empty() && buffered.raw.is_empty()) {
            self.buffered = Some(buffered);
        }
    }

    /// Processes the newly read bytes, which start at offset `before` in `buf`. Leaves in `buf` only the
    /// bytes that hyper may see now, and buffers the rest.
    pub(crate) fn filter(&mut self, buf: &mut ReadBuf<'_>, before: usize) {
        let read = &buf.filled()[before..];
        let segment = self.scan(read);
        let is_plain = is_plain(&read[segment.target.clone()]);
        if is_plain && segment.len == read.len() {
            return;
        }
        let raw = Bytes::copy_from_slice(&read[segment.len..]);
        if is_plain {
            buf.set_filled(before + segment.len);
            self.buffer(raw);
            return;
        }
        let ready = escape_target(&read[..segment.len], segment.target).into();
        buf.set_filled(before);
        self.buffered = Some(Box::new(ReadAhead { ready, raw }));
        self.fill(buf);
    }

    /// Advances the state over `bytes`, stopping at the end of a head or body.
    fn scan(&mut self, bytes: &[u8]) -> Segment {
        let mut segment = Segment { len: 0, target: 0..0 };
        while segment.len < bytes.len() {
            let (rest, previous) = (&bytes[segment.len..], self.state);
            let (len, state) = previous.advance(rest);
            if let FramingState::Line { spaces } = previous {
                let target = target(&rest[..len], spaces);
                segment.target = segment.len + target.start..segment.len + target.end;
            }
            segment.len += len;
            self.state = state;
            if state == FramingState::HeadComplete
                || (state == FramingState::Start && previous != FramingState::Start)
            {
                break;
            }
        }
        segment
    }
}

impl FramingState {
    const CHUNK_SIZE: Self = Self::ChunkSize {
        size: 0,
        has_digits: true,
    };

    /// Returns how many leading bytes belong to the current state, and the state that follows them. `bytes`
    /// must not be empty.
    fn advance(self, bytes: &[u8]) -> (usize, Self) {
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
                Ok(len) => (len, Self::HeadComplete),
                Err(is_blank) => (bytes.len(), Self::Headers { is_blank }),
            },
            Self::Body(len) => match consume(len, bytes) {
                (consumed, 0) => (consumed, Self::Start),
                (consumed, left) => (consumed, Self::Body(left)),
            },
            Self::ChunkSize { size, has_digits } => chunk_size(bytes, size, has_digits),
            Self::Chunk(len) => match consume(len, bytes) {
                (consumed, 0) => (consumed, Self::CHUNK_SIZE),
                (consumed, left) => (consumed, Self::Chunk(left)),
            },
            Self::Trailers { is_blank } => match memchr(b'\r', bytes) {
                // An empty line ends the body, of which only the final LF is left.
                Some(0) if is_blank => (1, Self::Body(1)),
                Some(at) => (at + 1, Self::TrailerLineFeed),
                None => (bytes.len(), Self::Trailers { is_blank: false }),
            },
            Self::TrailerLineFeed => (1, Self::Trailers { is_blank: true }),
            Self::HeadComplete | Self::Desynced => (bytes.len(), Self::Desynced),
        }
    }
}

/// Returns how many of the `len` outstanding bytes are in `bytes`, and how many remain outstanding.
fn consume(len: u64, bytes: &[u8]) -> (usize, u64) {
    let consumed = usize::try_from(len).map_or(bytes.len(), |len| len.min(bytes.len()));
    (consumed, len - consumed as u64)
}

/// Returns the offset after the first blank line in `bytes`. If there is none, returns `Err` with whether the
/// last, unfinished line is blank so far.
fn blank_line(bytes: &[u8], mut is_blank: bool) -> Result<usize, bool> {
    let is_empty_line = |line: &[u8]| matches!(line, b"" | b"\r");
    let mut at = 0;
    while let Some(len) = memchr(b'\n', &bytes[at..]) {
        let line = &bytes[at..at + len];
        at += len + 1;
        if is_blank && is_empty_line(line) {
            return Ok(at);
        }
        is_blank = true;
    }
    Err(is_blank && is_empty_line(&bytes[at..]))
}

fn chunk_size(bytes: &[u8], mut size: u64, mut has_digits: bool) -> (usize, FramingState) {
    for (at, byte) in bytes.iter().enumerate() {
        match char::from(*byte).to_digit(16) {
            _ if *byte == b'\n' && size == 0 => return (at + 1, FramingState::Trailers { is_blank: true }),
            // Add 2 for the CRLF after the chunk data.
            _ if *byte == b'\n' => {
                return (
                    at + 1,
                    size.checked_add(2)
                        .map_or(FramingState::Desynced, FramingState::Chunk),
                );
            }
            Some(digit) if has_digits => {
                let longer = size
                    .checked_mul(16)
                    .and_then(|size| size.checked_add(digit.into()));
                let Some(longer) = longer else {
                    return (bytes.len(), FramingState::Desynced);
                };
                size = longer;
            }
            _ => has_digits = false,
        }
    }
    (bytes.len(), FramingState::ChunkSize { size, has_digits })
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
    !target.iter().copied().any(needs_escape)
}

/// Returns `true` for URI delimiters and for non-ASCII bytes, which may not be valid UTF-8.
fn needs_escape(byte: u8) -> bool {
    matches!(byte, b'#' | b'"' | b'<' | b'>' | b'`' | 0x80..)
}

fn escape_target(bytes: &[u8], target: Range<usize>) -> Vec<u8> {
    let mut out = Vec::with_capacity(bytes.len() + 2 * target.len());
    out.extend_from_slice(&bytes[..target.start]);
    for byte in bytes[target.clone()].iter().copied() {
        if needs_escape(byte) {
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
    fn run_framing(sent: &[u8], read_len: usize, buffer_len: usize, bodies: &[BodyLength]) -> Vec<u8> {
        let mut framing = Framing::default();
        let mut bodies = bodies.iter();
        let mut all = Vec::new();
        let mut buffer = vec![0; buffer_len];
        let mut reads = sent.chunks(read_len.min(buffer_len));
        loop {
            if framing.state == FramingState::HeadComplete {
                framing.on_request_start(*bodies.next().unwrap());
            }
            let mut buf = ReadBuf::new(&mut buffer);
            if framing.has_buffered() {
                framing.fill(&mut buf);
            } else {
                let Some(segment) = reads.next() else { return all };
                buf.put_slice(segment);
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
    const EXPECTED: &[u8] =
        b"PUT /v1/kv/c%231?x=%22%3C%3E%22 HTTP/1.1\r\nA: \"#\"\r\nContent-Length: 26\r\n\r\n\
        GET /#\" HTTP/1.1\r\nA:#\r\n\r\n#\
        \r\nPUT /%60%E9 HTTP/1.1\nTransfer-Encoding: chunked\n\n\
        1a;x=#\r\nGET /#\" HTTP/1.1\r\nA:#\r\n\r\n#\r\n0\r\nT: #\r\n\r\n\
        GET /a%23b%23?c%23d HTTP/1.1\r\n\r\n";

    #[test]
    fn only_targets_are_escaped_for_any_read_size() {
        let bodies = [BodyLength::Exact(26), BodyLength::Chunked, BodyLength::Exact(0)];
        for read_len in 1..=SENT.len() {
            for buffer_len in [1, 2, 3, 7, 64, 4096] {
                let read = run_framing(SENT, read_len, buffer_len, &bodies);
                assert_eq!(
                    read.escape_ascii().to_string(),
                    EXPECTED.escape_ascii().to_string()
                );
            }
        }
    }

    /// hyper ends a trailer line only at CRLF, although it accepts a bare LF in the head.
    #[test]
    fn bare_line_feed_does_not_end_the_trailers() {
        let first = "PUT /a HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\nT: 1\r\n\r\n";
        let sent = format!("{first}GET /b#c HTTP/1.1\r\n\r\n");
        let bodies = [BodyLength::Chunked, BodyLength::Exact(0)];
        for read_len in 1..=sent.len() {
            let read = run_framing(sent.as_bytes(), read_len, 4096, &bodies);
            assert_eq!(read, format!("{first}GET /b%23c HTTP/1.1\r\n\r\n").as_bytes());
        }
    }

    #[test]
    fn bytes_pass_through_unchanged_after_desync() {
        let sent = b"GET / HTTP/1.1\r\n\r\nGET /# HTTP/1.1\r\n\r\n";
        let mut framing = Framing::default();
        let mut buffer = [0; 64];
        let mut buf = ReadBuf::new(&mut buffer);
        buf.put_slice(sent);
        framing.filter(&mut buf, 0);
        assert_eq!(buf.filled(), b"GET / HTTP/1.1\r\n\r\n");

        framing.fill(&mut buf);

        assert_eq!(buf.filled(), sent);
        assert_eq!(framing.state, FramingState::Desynced);
    }
}
