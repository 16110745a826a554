//! A minimal HTTP/1.1 client for the load generator. Its connections can carry gRPC instead, for etcd.
//!
//! Requests are built once and patched in place, and [`parse`] locates responses without copying. Client and
//! server share the machine's cores, so CPU time saved here is available to the server.

use std::fmt::Write as _;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::ops::Range;
use std::time::Duration;

use rustix::io::Errno;
use rustix::net::{RecvFlags, recv};

use crate::grpc_codec::GrpcCodec;

/// Maximum response size. A larger response fails the measurement.
const RESPONSE_MAX_BYTES: usize = 256 * 1024 * 1024;
const READ_CHUNK_BYTES: usize = 16 * 1024;

/// The protocol of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Http,
    /// Requests come from [`crate::grpc_codec::request`]. A response has status 200 and a protobuf message as its body.
    Grpc,
}

/// An HTTP response, borrowed from the connection's buffer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Response<'a> {
    /// HTTP status code.
    pub(crate) status: u16,
    /// Value of the `X-Consul-Index` header, if present.
    pub(crate) index: Option<u64>,
    /// Response body, with chunked encoding removed.
    pub(crate) body: &'a [u8],
}

impl<'a> Response<'a> {
    fn from_grpc(codec: &'a GrpcCodec) -> Self {
        Self {
            status: 200,
            index: None,
            body: codec.message(),
        }
    }

    /// Returns the first 200 bytes of the body as text, for error messages.
    pub(crate) fn excerpt(&self) -> String {
        String::from_utf8_lossy(&self.body[..self.body.len().min(200)])
            .trim()
            .to_owned()
    }
}

/// The parsed status line and headers. Offsets are relative to the start of the response.
struct ResponseHead {
    status: u16,
    index: Option<u64>,
    len_bytes: Option<usize>,
    chunked: bool,
    body_start: usize,
}

/// The location of a complete response at the start of a buffer.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ResponseFrame {
    status: u16,
    index: Option<u64>,
    body: Range<usize>,
    /// Length of the whole response in bytes, including headers and chunk framing.
    total_bytes: usize,
}

/// The result of [`parse`].
#[derive(Debug, PartialEq, Eq)]
enum ParseResult {
    /// The response is incomplete. Parse again when the buffer holds at least this many bytes.
    Incomplete(usize),
    Complete(ResponseFrame),
}

/// Parses one response at the start of `buf`. The chunks of a complete response are joined in place. If the
/// response is incomplete, `buf` is not modified.
fn parse(buf: &mut [u8]) -> io::Result<ParseResult> {
    let Some(head) = parse_head(buf)? else {
        return Ok(ParseResult::Incomplete(buf.len() + 1));
    };
    let (body_end, total_bytes) = if head.chunked {
        match join_chunks(buf, head.body_start)? {
            Some(ends) => ends,
            None => return Ok(ParseResult::Incomplete(buf.len() + 1)),
        }
    } else {
        let end = head.body_start + head.len_bytes.unwrap_or(0);
        if buf.len() < end {
            return Ok(ParseResult::Incomplete(end));
        }
        (end, end)
    };
    Ok(ParseResult::Complete(ResponseFrame {
        status: head.status,
        index: head.index,
        body: head.body_start..body_end,
        total_bytes,
    }))
}

fn invalid_data(message: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, message)
}

fn parse_head(buf: &[u8]) -> io::Result<Option<ResponseHead>> {
    let Some(end) = memchr::memmem::find(buf, b"\r\n\r\n") else {
        return Ok(None);
    };
    let status = buf
        .get(9..12)
        .and_then(number)
        .ok_or_else(|| invalid_data("invalid HTTP status line"))?;
    let status = u16::try_from(status).map_err(|_| invalid_data("invalid HTTP status line"))?;
    let mut head = ResponseHead {
        status,
        index: None,
        len_bytes: None,
        chunked: false,
        body_start: end + 4,
    };
    for line in buf[..end].split(|&byte| byte == b'\n').skip(1) {
        let Some(colon) = memchr::memchr(b':', line) else {
            continue;
        };
        let (name, value) = (&line[..colon], line[colon + 1..].trim_ascii());
        // Match on the length of the header name first, which rules out most headers without a string
        // comparison.
        match colon {
            14 if name.eq_ignore_ascii_case(b"content-length") => {
                let len = number(value).ok_or_else(|| invalid_data("invalid Content-Length header"))?;
                head.len_bytes = usize::try_from(len).ok();
            }
            14 if name.eq_ignore_ascii_case(b"x-consul-index") => head.index = number(value),
            17 if name.eq_ignore_ascii_case(b"transfer-encoding") => head.chunked = true,
            _ => {}
        }
    }
    Ok(Some(head))
}

fn number(digits: &[u8]) -> Option<u64> {
    std::str::from_utf8(digits).ok()?.parse().ok()
}

/// Decodes a body with chunked transfer encoding in place. Returns the end offsets of the decoded body and of
/// the whole response, or `None` if the response is incomplete.
fn join_chunks(buf: &mut [u8], start: usize) -> io::Result<Option<(usize, usize)>> {
    // Check that all chunks have arrived before moving any, because a later call could not parse a partly
    // joined body.
    let mut at = start;
    loop {
        let Some((len, data)) = chunk_head(buf, at)? else {
            return Ok(None);
        };
        if buf.len() < data + len + 2 {
            return Ok(None);
        }
        at = data + len + 2;
        if len == 0 {
            break;
        }
    }
    let (mut from, mut to) = (start, start);
    while from < at {
        let Some((len, data)) = chunk_head(buf, from)? else {
            break;
        };
        buf.copy_within(data..data + len, to);
        to += len;
        from = data + len + 2;
    }
    Ok(Some((to, at)))
}

fn chunk_head(buf: &[u8], at: usize) -> io::Result<Option<(usize, usize)>> {
    let rest = buf.get(at..).unwrap_or_default();
    let Some(end) = memchr::memmem::find(rest, b"\r\n") else {
        return Ok(None);
    };
    let text = std::str::from_utf8(&rest[..end]).map_err(|_| invalid_data("invalid HTTP chunk size"))?;
    let len = usize::from_str_radix(text.trim(), 16).map_err(|_| invalid_data("invalid HTTP chunk size"))?;
    if len > RESPONSE_MAX_BYTES {
        return Err(invalid_data("HTTP chunk too large"));
    }
    Ok(Some((len, at + end + 2)))
}

/// Serializes a request. Pass `b""` for an empty body.
pub(crate) fn request(method: &str, target: &str, body: &[u8]) -> Vec<u8> {
    let mut head = String::with_capacity(96 + target.len());
    // Writing to a String cannot fail.
    let _ = write!(head, "{method} {target} HTTP/1.1\r\nHost: localhost\r\n");
    if method != "GET" {
        let _ = write!(head, "Content-Length: {}\r\n", body.len());
    }
    head.push_str("\r\n");
    let mut bytes = head.into_bytes();
    bytes.extend_from_slice(body);
    bytes
}

/// Adds an `X-Consul-Token` header to a serialized request.
pub(crate) fn add_token(request: &mut Vec<u8>, token: &str) {
    let end = memchr::memmem::find(request, b"\r\n\r\n").map_or(request.len(), |end| end + 2);
    request.splice(end..end, format!("X-Consul-Token: {token}\r\n").into_bytes());
}

/// An asynchronous HTTP connection with its receive buffer, for tokio's single-threaded runtime.
pub(crate) struct Connection {
    stream: tokio::net::TcpStream,
    buf: Buffer,
    grpc: Option<GrpcCodec>,
}

impl Connection {
    pub(crate) async fn open(addr: SocketAddr) -> io::Result<Self> {
        let stream = tokio::net::TcpStream::connect(addr).await?;
        stream.set_nodelay(true)?;
        Ok(Self {
            stream,
            buf: Buffer::default(),
            grpc: None,
        })
    }

    /// Selects the protocol of a new connection.
    pub(crate) fn with_protocol(mut self, protocol: Protocol) -> Self {
        self.grpc = (protocol == Protocol::Grpc).then(GrpcCodec::default);
        self
    }

    /// Sends one request and waits for its response.
    pub(crate) async fn round_trip(&mut self, request: &[u8]) -> io::Result<Response<'_>> {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};

        if let Some(codec) = &mut self.grpc {
            self.stream.write_all(&codec.encode(request)?).await?;
            codec.clear_message();
            self.buf.clear();
            while !codec.decode(self.buf.take())? {
                let bytes_read = self.stream.read(self.buf.free_space()?).await?;
                self.buf.filled(bytes_read)?;
            }
            return Ok(Response::from_grpc(codec));
        }
        self.stream.write_all(request).await?;
        self.buf.clear();
        while !self.buf.is_complete()? {
            let free_space = self.buf.free_space()?;
            let bytes_read = self.stream.read(free_space).await?;
            self.buf.filled(bytes_read)?;
        }
        self.buf.response()
    }
}

/// An HTTP connection with blocking I/O. It is used for setup requests and to hold idle blocking queries open
/// without an async task for each.
pub(crate) struct BlockingConnection {
    stream: TcpStream,
    timeout: Duration,
    buf: Buffer,
    grpc: Option<GrpcCodec>,
}

impl BlockingConnection {
    pub(crate) fn open(addr: SocketAddr) -> io::Result<Self> {
        Self::open_with_timeout(addr, Duration::from_secs(60))
    }

    /// Opens a connection whose reads time out after `timeout`.
    pub(crate) fn open_with_timeout(addr: SocketAddr, timeout: Duration) -> io::Result<Self> {
        let stream = TcpStream::connect_timeout(&addr, Duration::from_secs(10))?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(timeout))?;
        Ok(Self {
            stream,
            timeout,
            buf: Buffer::default(),
            grpc: None,
        })
    }

    /// Selects the protocol of a new connection.
    pub(crate) fn with_protocol(mut self, protocol: Protocol) -> Self {
        self.grpc = (protocol == Protocol::Grpc).then(GrpcCodec::default);
        self
    }

    pub(crate) fn round_trip(&mut self, request: &[u8]) -> io::Result<Response<'_>> {
        self.send(request)?;
        self.receive()
    }

    pub(crate) fn send(&mut self, request: &[u8]) -> io::Result<()> {
        match &mut self.grpc {
            Some(codec) => self.stream.write_all(&codec.encode(request)?),
            None => self.stream.write_all(request),
        }
    }

    /// Waits for the response to the oldest outstanding request.
    pub(crate) fn receive(&mut self) -> io::Result<Response<'_>> {
        self.buf
            .receive(self.grpc.as_mut(), |free_space| self.stream.read(free_space))
    }

    /// Waits for the next response and reads it into a buffer shared by many connections.
    pub(crate) fn receive_with<'a>(&'a mut self, buffer: &'a mut Buffer) -> io::Result<Response<'a>> {
        buffer.receive(self.grpc.as_mut(), |free_space| self.stream.read(free_space))
    }

    /// Polls for the next response every `interval` until the read timeout expires. A blocking read would
    /// instead make the server spend CPU time on waking this thread.
    pub(crate) fn poll_with<'a>(
        &'a mut self,
        buffer: &'a mut Buffer,
        interval: Duration,
    ) -> io::Result<Response<'a>> {
        let mut left = self.timeout;
        buffer.receive(self.grpc.as_mut(), |free_space| {
            loop {
                match recv(&self.stream, &mut *free_space, RecvFlags::DONTWAIT) {
                    Err(Errno::AGAIN) if !left.is_zero() => std::thread::sleep(interval),
                    bytes_read => return Ok(bytes_read?.0),
                }
                left = left.saturating_sub(interval);
            }
        })
    }
}

/// A receive buffer. It holds at most one response, because requests are not pipelined.
#[derive(Default)]
pub(crate) struct Buffer {
    bytes: Vec<u8>,
    used: usize,
    needed: usize,
    frame: Option<ResponseFrame>,
}

impl Buffer {
    /// Reads one complete response by calling `read` with the buffer's free space.
    fn receive<'a>(
        &'a mut self,
        grpc: Option<&'a mut GrpcCodec>,
        mut read: impl FnMut(&mut [u8]) -> io::Result<usize>,
    ) -> io::Result<Response<'a>> {
        self.clear();
        if let Some(codec) = grpc {
            codec.clear_message();
            while !codec.decode(self.take())? {
                let bytes_read = read(self.free_space()?)?;
                self.filled(bytes_read)?;
            }
            return Ok(Response::from_grpc(codec));
        }
        while !self.is_complete()? {
            let bytes_read = read(self.free_space()?)?;
            self.filled(bytes_read)?;
        }
        self.response()
    }

    /// Removes the received bytes from the buffer, and returns them. If they filled it, the buffer grows, so that a
    /// large response needs as few reads as it does over HTTP/1.1.
    fn take(&mut self) -> &[u8] {
        if self.used == self.bytes.len() {
            self.bytes.resize((self.used * 2).min(RESPONSE_MAX_BYTES), 0);
        }
        &self.bytes[..std::mem::take(&mut self.used)]
    }

    fn clear(&mut self) {
        self.used = 0;
        self.needed = 1;
        self.frame = None;
    }

    fn free_space(&mut self) -> io::Result<&mut [u8]> {
        if self.bytes.len() - self.used < READ_CHUNK_BYTES / 4 {
            if self.bytes.len() > RESPONSE_MAX_BYTES {
                return Err(invalid_data("HTTP response too large"));
            }
            let grown = (self.bytes.len() * 2).max(READ_CHUNK_BYTES);
            self.bytes.resize(grown, 0);
        }
        Ok(&mut self.bytes[self.used..])
    }

    fn filled(&mut self, bytes_read: usize) -> io::Result<()> {
        if bytes_read == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        self.used += bytes_read;
        Ok(())
    }

    fn is_complete(&mut self) -> io::Result<bool> {
        if self.used < self.needed {
            return Ok(false);
        }
        match parse(&mut self.bytes[..self.used])? {
            ParseResult::Incomplete(needed) => self.needed = needed,
            ParseResult::Complete(frame) => self.frame = Some(frame),
        }
        Ok(self.frame.is_some())
    }

    fn response(&self) -> io::Result<Response<'_>> {
        let frame = self
            .frame
            .as_ref()
            .ok_or_else(|| invalid_data("receive buffer holds no complete response"))?;
        Ok(Response {
            status: frame.status,
            index: frame.index,
            body: &self.bytes[frame.body.clone()],
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: &[u8] = b"HTTP/1.1 200 OK\r\nX-Consul-Index: 42\r\nContent-Length: 4\r\n\r\ntrue";
    const CHUNKED: &[u8] =
        b"HTTP/1.1 404 Not Found\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\nA\r\n0123456789\r\n0\r\n\r\n";

    fn parse_complete(bytes: &mut [u8]) -> ResponseFrame {
        match parse(bytes).unwrap() {
            ParseResult::Complete(frame) => frame,
            ParseResult::Incomplete(needed) => panic!("response is incomplete: needs {needed} bytes"),
        }
    }

    #[test]
    fn response_ends_at_content_length() {
        let mut bytes = [PLAIN, b"HTTP"].concat();

        let frame = parse_complete(&mut bytes);

        assert_eq!(
            (frame.status, frame.index, frame.total_bytes),
            (200, Some(42), PLAIN.len())
        );
        assert_eq!(&bytes[frame.body], b"true");
    }

    #[test]
    fn chunks_are_joined() {
        let mut bytes = CHUNKED.to_vec();

        let frame = parse_complete(&mut bytes);

        assert_eq!(
            (frame.status, frame.index, frame.total_bytes),
            (404, None, CHUNKED.len())
        );
        assert_eq!(&bytes[frame.body], b"abc0123456789");
    }

    #[test]
    fn truncated_response_is_incomplete_and_unmodified() {
        for response in [PLAIN, CHUNKED] {
            for len in 0..response.len() {
                let mut bytes = response[..len].to_vec();
                let ParseResult::Incomplete(needed) = parse(&mut bytes).unwrap() else {
                    panic!("response truncated to {len} bytes parsed as complete")
                };
                assert!(needed > len && needed <= response.len());
                assert_eq!(bytes, &response[..len]);
            }
        }
    }

    #[test]
    fn malformed_response_is_an_error() {
        assert!(parse(&mut b"SMTP\r\n\r\n".to_vec()).is_err());
        assert!(
            parse(&mut b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nxyz\r\n".to_vec()).is_err()
        );
    }

    #[test]
    fn put_has_content_length_and_get_does_not() {
        assert_eq!(
            request("GET", "/x", b""),
            b"GET /x HTTP/1.1\r\nHost: localhost\r\n\r\n"
        );
        assert_eq!(
            request("PUT", "/x", b"ab"),
            b"PUT /x HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2\r\n\r\nab"
        );
    }
}
