//! The client side of gRPC over HTTP/2, for one call at a time. It does no I/O.
//!
//! A general HTTP/2 library would cost the load generator more than its HTTP/1.1 client does. That CPU time
//! would be missing for etcd, which runs on the same cores. Response headers are not decoded: a call has failed if its
//! stream ends without a message.

use std::io;

use prost::Message;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEADER_BYTES: usize = 9;
/// The default of `SETTINGS_MAX_FRAME_SIZE`.
const FRAME_MAX_BYTES: usize = 16 * 1024;
/// A gRPC message starts with a compression flag (1 byte) and its length (4 bytes).
const MESSAGE_HEADER_BYTES: usize = 5;
/// One request of this size fits in the server's flow control window, so the client does not track that window.
const REQUEST_MAX_BYTES: usize = 32 * 1024;
/// The client's flow control window. It is so large that the server never waits for the client.
const WINDOW_BYTES: u32 = 1 << 30;
/// The index of the newest entry of HPACK's dynamic table (RFC 7541, section 2.3.3).
const NEWEST_HEADER_INDEX: u8 = 62;

// Frame types, flags and settings (RFC 9113, section 6).
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;
const INITIAL_WINDOW_SIZE: [u8; 2] = [0, 4];

/// Serializes a call for [`GrpcCodec::encode`]: the method's path, a newline and the gRPC message.
pub(crate) fn request(path: &str, message: &impl Message) -> Vec<u8> {
    let message = message.encode_to_vec();
    let len = u32::try_from(message.len()).unwrap_or(u32::MAX);
    [path.as_bytes(), b"\n\0", &len.to_be_bytes(), &message].concat()
}

/// The HTTP/2 state of one connection.
#[derive(Default)]
pub(crate) struct GrpcCodec {
    /// The stream of the current call, or 0 before the first call.
    stream: u32,
    /// The headers in the server's HPACK table, oldest first. The few methods of a client never fill that table.
    indexed: Vec<(&'static str, Vec<u8>)>,
    /// Acknowledgements and window updates, which are sent with the next request.
    output: Vec<u8>,
    /// Received bytes that are not yet parsed.
    input: Vec<u8>,
    message: Vec<u8>,
    /// Received payload that the client has not yet returned to the connection's window.
    consumed_bytes: u32,
}

impl GrpcCodec {
    /// Starts the call `request` on a new stream, and returns the bytes to send.
    pub(crate) fn encode(&mut self, request: &[u8]) -> io::Result<Vec<u8>> {
        let newline = memchr::memchr(b'\n', request).filter(|_| request.len() <= REQUEST_MAX_BYTES);
        let newline = newline.ok_or_else(|| io::Error::other("gRPC request is malformed or too large"))?;
        let mut out = std::mem::take(&mut self.output);
        if self.stream == 0 {
            let window = WINDOW_BYTES.to_be_bytes();
            out.extend(PREFACE);
            put_frame(
                &mut out,
                SETTINGS,
                0,
                0,
                &[&INITIAL_WINDOW_SIZE[..], &window].concat(),
            );
            put_frame(&mut out, WINDOW_UPDATE, 0, 0, &window);
        }
        self.stream += if self.stream == 0 { 1 } else { 2 };
        // These are the entries `:method: POST` and `:scheme: http` of HPACK's static table.
        let mut headers = vec![0x83, 0x86];
        self.put_header(&mut headers, ":path", &request[..newline])?;
        self.put_header(&mut headers, ":authority", b"localhost")?;
        self.put_header(&mut headers, "content-type", b"application/grpc")?;
        self.put_header(&mut headers, "te", b"trailers")?;
        put_frame(&mut out, HEADERS, END_HEADERS, self.stream, &headers);
        let mut chunks = request[newline + 1..].chunks(FRAME_MAX_BYTES);
        while let Some(chunk) = chunks.next() {
            let flags = if chunks.len() == 0 { END_STREAM } else { 0 };
            put_frame(&mut out, DATA, flags, self.stream, chunk);
        }
        Ok(out)
    }

    /// Discards the previous message. A streaming call can receive further messages without a new request.
    pub(crate) fn clear_message(&mut self) {
        self.message.clear();
    }

    /// Consumes received bytes, and returns whether a message of the current call is complete.
    pub(crate) fn decode(&mut self, received: &[u8]) -> io::Result<bool> {
        self.input.extend_from_slice(received);
        let mut parsed = 0;
        while !self.has_message()
            && let Some((head, rest)) = self.input[parsed..].split_first_chunk::<FRAME_HEADER_BYTES>()
            && let len = u32::from_be_bytes([0, head[0], head[1], head[2]])
            && let Some(payload) = rest.get(..len as usize)
        {
            let is_current = head[5..] == self.stream.to_be_bytes();
            match (head[3], head[4] & ACK != 0) {
                (DATA, _) if is_current => {
                    self.message.extend_from_slice(payload);
                    self.consumed_bytes += len;
                }
                // `END_STREAM` is the same bit as `ACK`.
                (HEADERS, true) | (RST_STREAM, _) if is_current => {
                    return Err(io::Error::other("the server rejected the gRPC call"));
                }
                (GOAWAY, _) => return Err(io::ErrorKind::ConnectionAborted.into()),
                (SETTINGS, false) => put_frame(&mut self.output, SETTINGS, ACK, 0, &[]),
                (PING, false) => put_frame(&mut self.output, PING, ACK, 0, payload),
                _ => {}
            }
            parsed += FRAME_HEADER_BYTES + payload.len();
        }
        self.input.drain(..parsed);
        if self.consumed_bytes > WINDOW_BYTES / 2 {
            let increment = std::mem::take(&mut self.consumed_bytes).to_be_bytes();
            put_frame(&mut self.output, WINDOW_UPDATE, 0, 0, &increment);
        }
        Ok(self.has_message())
    }

    /// Returns the protobuf message that [`Self::decode`] has completed.
    pub(crate) fn message(&self) -> &[u8] {
        self.message.get(MESSAGE_HEADER_BYTES..).unwrap_or_default()
    }

    fn has_message(&self) -> bool {
        let head = self.message.first_chunk::<MESSAGE_HEADER_BYTES>();
        head.is_some_and(|&[_, len @ ..]| self.message().len() >= u32::from_be_bytes(len) as usize)
    }

    /// Appends a header as a literal the first time, and as an index afterwards (RFC 7541, section 6).
    fn put_header(&mut self, out: &mut Vec<u8>, name: &'static str, value: &[u8]) -> io::Result<()> {
        let byte = |number: usize| u8::try_from(number).map_err(io::Error::other);
        let mut newest_first = self.indexed.iter().rev();
        if let Some(age) = newest_first.position(|header| header.0 == name && header.1 == value) {
            out.push(0x80 | (NEWEST_HEADER_INDEX + byte(age)?));
            return Ok(());
        }
        out.push(0x40);
        for text in [name.as_bytes(), value] {
            out.push(byte(text.len())?);
            out.extend_from_slice(text);
        }
        self.indexed.push((name, value.to_vec()));
        Ok(())
    }
}

fn put_frame(out: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    out.extend_from_slice(&(payload.len() as u64).to_be_bytes()[5..]);
    out.extend([kind, flags]);
    out.extend(stream.to_be_bytes());
    out.extend_from_slice(payload);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a codec whose current call is on stream 3.
    fn second_call() -> GrpcCodec {
        let mut codec = GrpcCodec::default();
        for _ in 0..2 {
            codec.encode(&request("/a/b", &())).unwrap();
        }
        codec
    }

    #[test]
    fn message_is_complete_only_after_its_last_byte() {
        let (mut codec, mut bytes) = (second_call(), Vec::new());
        put_frame(
            &mut bytes,
            HEADERS,
            END_HEADERS | END_STREAM,
            1,
            b"earlier trailers",
        );
        put_frame(&mut bytes, HEADERS, END_HEADERS, 3, b"headers");
        put_frame(&mut bytes, DATA, 0, 3, b"\0\0\0\0\x03a");
        put_frame(&mut bytes, DATA, 0, 3, b"bc");

        for (at, byte) in bytes.iter().enumerate() {
            assert_eq!(codec.decode(&[*byte]).unwrap(), at == bytes.len() - 1);
        }
        assert_eq!(codec.message(), b"abc");
    }

    #[test]
    fn stream_that_ends_without_a_message_is_an_error() {
        for (kind, flags) in [(HEADERS, END_HEADERS | END_STREAM), (RST_STREAM, 0)] {
            let mut bytes = Vec::new();
            put_frame(&mut bytes, kind, flags, 3, b"");

            assert!(second_call().decode(&bytes).is_err());
        }
    }
}
