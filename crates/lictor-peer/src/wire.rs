//! The wire format. Every stream carries frames that consist of a 4-byte little-endian length and a payload.
//!
//! | stream | payload |
//! | --- | --- |
//! | Raft | one Raft message |
//! | RPC, one-shot RPC | one [`Frame`] |
//! | bulk | first frame: kind (2 bytes, little endian) and header; then one chunk per frame; an empty frame ends the stream |
//!
//! A [`Frame`] starts with a type byte. Integers are little endian, and sizes are in bytes:
//!
//! | type | fields |
//! | --- | --- |
//! | 1 request | ID (8), milliseconds until the deadline (4), kind (2), body |
//! | 2 response | ID (8), body |
//! | 3 failure | ID (8), reason (1): 1 too many RPCs, 2 response too large |
//! | 4 cancel | ID (8) |
//! | 5 ping, 6 pong | an arbitrary number (8), which the pong echoes |
//! | 7 closing | number of bytes consumed (8); requests that start at or after this offset were not and will not be processed |

use std::collections::VecDeque;
use std::io::{self, IoSlice};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _};

/// Size of a frame's length prefix.
pub(crate) const LENGTH_BYTES: usize = 4;
/// Minimum number of bytes by which the read buffer grows.
const READ_BYTES: usize = 64 * 1024;
/// Bodies up to this size are copied into a contiguous write buffer. Larger bodies are written without
/// copying.
const COPY_MAX_BYTES: usize = 8 * 1024;

/// Returns the length prefix for a payload of `len_bytes`.
#[expect(clippy::expect_used, reason = "all frame size limits are far below 4 GiB")]
pub(crate) fn length_prefix(len_bytes: usize) -> [u8; LENGTH_BYTES] {
    u32::try_from(len_bytes)
        .expect("frame length should fit in a u32 because all size limits are far below 4 GiB")
        .to_le_bytes()
}

/// Removes and returns the payload of the first frame in `buf`, or returns `None` if the frame is incomplete.
///
/// # Errors
///
/// Returns `InvalidData` if the length prefix exceeds `max_bytes`.
pub(crate) fn split_frame(buf: &mut BytesMut, max_bytes: usize) -> io::Result<Option<Bytes>> {
    let Some((length, _)) = buf.split_first_chunk::<LENGTH_BYTES>() else {
        return Ok(None);
    };
    let length = u32::from_le_bytes(*length) as usize;
    if length > max_bytes {
        let text = format!("frame size of {length} bytes exceeds the limit of {max_bytes} bytes");
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }
    if buf.len() - LENGTH_BYTES < length {
        return Ok(None);
    }
    buf.advance(LENGTH_BYTES);
    Ok(Some(buf.split_to(length).freeze()))
}

/// Reads at least one byte into `buf`. The buffer grows with the data actually received, never with a
/// declared frame length. Cancel safe.
///
/// # Errors
///
/// Returns the stream's I/O error, or `UnexpectedEof` at the end of the stream.
pub(crate) async fn read_more(stream: &mut (impl AsyncRead + Unpin), buf: &mut BytesMut) -> io::Result<()> {
    if buf.capacity() - buf.len() < READ_BYTES / 4 {
        buf.reserve(buf.len().max(READ_BYTES));
    }
    let closed = || io::Error::new(io::ErrorKind::UnexpectedEof, "connection closed by peer");
    match stream.read_buf(buf).await {
        Ok(0) => Err(closed()),
        // rustls reports a killed peer as a missing `close_notify` alert, which reads like a TLS fault.
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(closed()),
        result => result.map(drop),
    }
}

/// Reads one frame. If the future is cancelled, partial data stays in `buf`, so the next read must use the
/// same buffer.
pub(crate) async fn read_frame(
    stream: &mut (impl AsyncRead + Unpin),
    buf: &mut BytesMut,
    max_bytes: usize,
) -> io::Result<Bytes> {
    loop {
        if let Some(frame) = split_frame(buf, max_bytes)? {
            return Ok(frame);
        }
        read_more(stream, buf).await?;
    }
}

/// An outbound buffer that coalesces small frames and holds large bodies by reference.
#[derive(Debug, Default)]
pub(crate) struct WriteBuf {
    sealed: VecDeque<Bytes>,
    tail: BytesMut,
    sealed_bytes: usize,
}

impl WriteBuf {
    /// Appends bytes without framing them.
    pub(crate) fn put_raw(&mut self, bytes: &[u8]) {
        self.tail.put_slice(bytes);
    }

    /// Appends one frame whose payload is `header` followed by `body`.
    pub(crate) fn put_frame(&mut self, header: &[u8], body: Bytes) {
        self.tail.put_slice(&length_prefix(header.len() + body.len()));
        self.tail.put_slice(header);
        if body.len() <= COPY_MAX_BYTES {
            self.tail.put_slice(&body);
        } else {
            let tail = self.tail.split().freeze();
            self.sealed_bytes += tail.len() + body.len();
            self.sealed.extend([tail, body]);
        }
    }
}

impl Buf for WriteBuf {
    fn remaining(&self) -> usize {
        self.sealed_bytes + self.tail.len()
    }

    fn chunk(&self) -> &[u8] {
        self.sealed.front().map_or(&self.tail[..], |first| &first[..])
    }

    fn chunks_vectored<'a>(&'a self, dst: &mut [IoSlice<'a>]) -> usize {
        let tail = (!self.tail.is_empty()).then_some(&self.tail[..]);
        let chunks = self.sealed.iter().map(|chunk| &chunk[..]).chain(tail);
        let mut filled = 0;
        for (slot, chunk) in dst.iter_mut().zip(chunks) {
            *slot = IoSlice::new(chunk);
            filled += 1;
        }
        filled
    }

    fn advance(&mut self, mut count: usize) {
        while let Some(first) = self.sealed.front_mut() {
            if count < first.len() {
                first.advance(count);
                self.sealed_bytes -= count;
                return;
            }
            count -= first.len();
            self.sealed_bytes -= first.len();
            self.sealed.pop_front();
        }
        self.tail.advance(count);
    }
}

/// A frame on an RPC connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Frame {
    Request {
        id: u64,
        deadline_ms: u32,
        kind: u16,
        body: Bytes,
    },
    Response {
        id: u64,
        body: Bytes,
    },
    Failure {
        id: u64,
        reason: FailureReason,
    },
    Cancel {
        id: u64,
    },
    Ping {
        timestamp: u64,
    },
    Pong {
        timestamp: u64,
    },
    Closing {
        consumed: u64,
    },
}

/// The reason why the server sends no response body for an RPC.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FailureReason {
    /// The handler was not started because too many RPCs are running.
    Busy,
    /// The handler completed, but its response exceeds the size limit.
    ResponseTooLarge,
}

/// Maximum size of the fields that precede the body of a [`Frame`].
pub(crate) const FRAME_HEADER_MAX_BYTES: usize = 15;

impl Frame {
    /// Encodes the frame and appends it to `out`.
    pub(crate) fn encode(self, out: &mut WriteBuf) {
        let mut header = [0; FRAME_HEADER_MAX_BYTES];
        let mut rest = &mut header[..];
        let body = match self {
            Self::Request {
                id,
                deadline_ms,
                kind,
                body,
            } => {
                rest.put_u8(1);
                rest.put_u64_le(id);
                rest.put_u32_le(deadline_ms);
                rest.put_u16_le(kind);
                body
            }
            Self::Response { id, body } => {
                rest.put_u8(2);
                rest.put_u64_le(id);
                body
            }
            Self::Failure { id, reason } => {
                rest.put_u8(3);
                rest.put_u64_le(id);
                rest.put_u8(match reason {
                    FailureReason::Busy => 1,
                    FailureReason::ResponseTooLarge => 2,
                });
                Bytes::new()
            }
            Self::Cancel { id: number }
            | Self::Ping { timestamp: number }
            | Self::Pong { timestamp: number }
            | Self::Closing { consumed: number } => {
                rest.put_u8(match self {
                    Self::Cancel { .. } => 4,
                    Self::Ping { .. } => 5,
                    Self::Pong { .. } => 6,
                    _ => 7,
                });
                rest.put_u64_le(number);
                Bytes::new()
            }
        };
        let unused = rest.len();
        out.put_frame(&header[..FRAME_HEADER_MAX_BYTES - unused], body);
    }

    /// Decodes a frame. Returns `None` if it is malformed or has an unknown type.
    pub(crate) fn decode(mut bytes: Bytes) -> Option<Self> {
        let tag = bytes.try_get_u8().ok()?;
        let number = bytes.try_get_u64_le().ok()?;
        let frame = match tag {
            1 => Self::Request {
                id: number,
                deadline_ms: bytes.try_get_u32_le().ok()?,
                kind: bytes.try_get_u16_le().ok()?,
                body: bytes.split_off(0),
            },
            2 => Self::Response {
                id: number,
                body: bytes.split_off(0),
            },
            3 => Self::Failure {
                id: number,
                reason: match bytes.try_get_u8().ok()? {
                    1 => FailureReason::Busy,
                    2 => FailureReason::ResponseTooLarge,
                    _ => return None,
                },
            },
            4 => Self::Cancel { id: number },
            5 => Self::Ping { timestamp: number },
            6 => Self::Pong { timestamp: number },
            7 => Self::Closing { consumed: number },
            _ => return None,
        };
        bytes.is_empty().then_some(frame)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn bytes() -> impl Strategy<Value = Bytes> {
        let sizes = prop_oneof![0..64usize, COPY_MAX_BYTES - 2..COPY_MAX_BYTES + 3];
        sizes.prop_flat_map(|len| prop::collection::vec(any::<u8>(), len).prop_map(Bytes::from))
    }

    fn frame() -> impl Strategy<Value = Frame> {
        prop_oneof![
            (any::<u64>(), any::<u32>(), any::<u16>(), bytes()).prop_map(|(id, deadline_ms, kind, body)| {
                Frame::Request {
                    id,
                    deadline_ms,
                    kind,
                    body,
                }
            }),
            (any::<u64>(), bytes()).prop_map(|(id, body)| Frame::Response { id, body }),
            any::<u64>().prop_map(|id| Frame::Failure {
                id,
                reason: FailureReason::Busy
            }),
            any::<u64>().prop_map(|id| Frame::Failure {
                id,
                reason: FailureReason::ResponseTooLarge
            }),
            any::<u64>().prop_map(|id| Frame::Cancel { id }),
            any::<u64>().prop_map(|timestamp| Frame::Ping { timestamp }),
            any::<u64>().prop_map(|timestamp| Frame::Pong { timestamp }),
            any::<u64>().prop_map(|consumed| Frame::Closing { consumed }),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn frames_round_trip_across_arbitrary_read_boundaries(
            frames in prop::collection::vec(frame(), 0..6),
            cuts in prop::collection::vec(1..5000usize, 1..20),
        ) {
            let mut out = WriteBuf::default();
            for frame in frames.clone() {
                frame.encode(&mut out);
            }

            let mut decoded = Vec::new();
            let mut buf = BytesMut::new();
            let mut cuts = cuts.into_iter().cycle();
            while out.has_remaining() {
                let chunk = out.chunk();
                let part = chunk.len().min(cuts.next().unwrap());
                buf.extend_from_slice(&chunk[..part]);
                out.advance(part);
                while let Some(frame) = split_frame(&mut buf, 2 * COPY_MAX_BYTES).unwrap() {
                    decoded.push(Frame::decode(frame).unwrap());
                }
            }

            prop_assert_eq!(decoded, frames);
            prop_assert_eq!(out.remaining(), 0);
        }

        #[test]
        fn decoder_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..40)) {
            let _ = Frame::decode(Bytes::from(bytes.clone()));
            let mut buf = BytesMut::from(&bytes[..]);
            while let Ok(Some(frame)) = split_frame(&mut buf, 32) {
                prop_assert!(frame.len() <= 32);
            }
        }

        #[test]
        fn vectored_chunks_cover_all_buffered_bytes(frames in prop::collection::vec(frame(), 0..6)) {
            let mut out = WriteBuf::default();
            for frame in frames {
                frame.encode(&mut out);
            }

            let mut slices = [IoSlice::new(&[]); 16];
            let filled = out.chunks_vectored(&mut slices);

            prop_assert_eq!(slices[..filled].iter().map(|slice| slice.len()).sum::<usize>(), out.remaining());
        }
    }

    #[test]
    fn request_frame_matches_the_documented_encoding() {
        let mut out = WriteBuf::default();

        let call = Frame::Request {
            id: 7,
            deadline_ms: 1000,
            kind: 2,
            body: Bytes::from_static(b"hi"),
        };
        call.encode(&mut out);

        assert_eq!(
            out.chunk(),
            b"\x11\0\0\0\x01\x07\0\0\0\0\0\0\0\xe8\x03\0\0\x02\0hi"
        );
    }

    #[test]
    fn oversized_frame_is_rejected_by_its_length_prefix() {
        let mut buf = BytesMut::from(&[1, 1, 0, 0][..]);

        assert!(split_frame(&mut buf, 257).unwrap().is_none());
        assert!(split_frame(&mut buf, 256).is_err());
    }
}
