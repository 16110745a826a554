//! Lictor's HTTP/1 framing layer, which tracks request boundaries in the bytes that hyper reads, must agree
//! with hyper on where each request begins.
//!
//! The fuzz target feeds the input to hyper through the framing layer, once byte by byte and once in larger
//! reads. hyper must parse the same requests both times, and the framing layer must never lose track of the
//! stream.

#![no_main]

use std::cell::RefCell;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};

use http_body_util::{BodyExt as _, Empty};
use hyper::body::{Body as _, Bytes, Incoming};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

// Include the source file by path, because the module is private to `lictor-http-transport`. It depends on nothing else
// in that crate.
#[path = "../../../crates/lictor-http-transport/src/http1_framing.rs"]
mod http1_framing;

use http1_framing::{BodyLength, Framing};

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let expected = parse_requests(data, 1);
    assert_eq!(parse_requests(data, 2 + data.len() % 61), expected);
    assert_eq!(parse_requests(data, usize::MAX), expected);
});

/// Returns the target and body of each complete request that hyper parses from reads of `read_len` bytes.
fn parse_requests(input: &[u8], read_len: usize) -> Vec<(String, Bytes)> {
    let (framing, requests) = (&RefCell::new(Framing::default()), RefCell::new(Vec::new()));
    let service = hyper::service::service_fn(|request: Request<Incoming>| {
        let length = request.body().size_hint().exact();
        let mut framing = framing.borrow_mut();
        framing.on_request_start(length.map_or(BodyLength::Chunked, BodyLength::Exact));
        assert!(
            framing.has_buffered() || !framing.is_within_head(),
            "the HTTP framing layer lost track of the request boundaries"
        );
        let requests = &requests;
        async move {
            let target = request.uri().to_string();
            let body = request.into_body().collect().await?.to_bytes();
            requests.borrow_mut().push((target, body));
            Ok::<_, hyper::Error>(Response::new(Empty::<Bytes>::new()))
        }
    });
    {
        let socket = TokioIo::new(Socket {
            input,
            read_len,
            framing,
        });
        let mut builder = hyper::server::conn::http1::Builder::new();
        let mut connection = pin!(
            builder
                .half_close(true)
                .auto_date_header(false)
                .serve_connection(socket, service)
        );
        // The socket is always ready, so every poll makes progress.
        while connection
            .as_mut()
            .poll(&mut Context::from_waker(Waker::noop()))
            .is_pending()
        {}
    }
    requests.into_inner()
}

/// An in-memory socket that reads through the framing layer as the server does, and discards all writes.
struct Socket<'a> {
    input: &'a [u8],
    read_len: usize,
    framing: &'a RefCell<Framing>,
}

impl AsyncRead for Socket<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut framing = self.framing.borrow_mut();
        if framing.has_buffered() {
            framing.fill(buf);
        } else {
            let (read, rest) = self
                .input
                .split_at(self.read_len.min(self.input.len()).min(buf.remaining()));
            let before = buf.filled().len();
            buf.put_slice(read);
            framing.filter(buf, before);
            self.input = rest;
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket<'_> {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Poll::Ready(Ok(buf.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
