//! Bulk streams: large transfers between two servers over a dedicated connection.
//!
//! A slow reader applies backpressure to the writer, so a stream uses one chunk of memory on each side.
//!
//! A stream may outlive the task that accepted it, so it watches the peer's credential itself: it fails once
//! the peer's cluster key or CA is removed.

use std::io;
use std::os::fd::AsFd as _;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf as _, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf, ReadHalf, WriteHalf};
use tokio::net::TcpStream;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use crate::tcp_tls_stream::{Stream, revoked};
use crate::wire::{WriteBuf, length_prefix, read_frame};

/// Maximum size of a chunk. Larger writes are split into several chunks.
pub const BULK_CHUNK_MAX_BYTES: usize = 1024 * 1024;
/// Maximum size of the header that opens a bulk stream.
pub const BULK_HEADER_MAX_BYTES: usize = 64 * 1024;

/// The read and write halves of a bulk stream. Dropping both closes the connection.
#[derive(Debug)]
pub struct BulkStream {
    /// Reads chunks from the peer.
    pub reader: BulkReader,
    /// Writes chunks to the peer.
    pub writer: BulkWriter,
}

/// The read half of a [`BulkStream`].
#[derive(Debug)]
pub struct BulkReader {
    stream: ReadHalf<Stream>,
    buf: BytesMut,
    finished: bool,
    removed: CancellationToken,
}

/// The write half of a [`BulkStream`].
#[derive(Debug)]
pub struct BulkWriter {
    stream: WriteHalf<Stream>,
    removed: CancellationToken,
}

impl BulkStream {
    /// Creates a bulk stream over the connection `stream`. `buf` holds chunk data that has already been read
    /// from the connection.
    pub(crate) fn new(stream: Stream, buf: BytesMut) -> Self {
        let removed = stream.key_watch().removed;
        let (reader, writer) = tokio::io::split(stream);
        Self {
            reader: BulkReader {
                stream: reader,
                buf,
                finished: false,
                removed: removed.clone(),
            },
            writer: BulkWriter {
                stream: writer,
                removed,
            },
        }
    }
}

impl BulkStream {
    /// Returns the underlying connection, for a protocol that does its own framing. Both sides must call this
    /// before exchanging any chunk.
    pub fn into_raw(self) -> RawStream {
        RawStream {
            stream: self.reader.stream.unsplit(self.writer.stream),
            buffered: self.reader.buf,
            removed: Box::pin(self.reader.removed.cancelled_owned()),
        }
    }
}

/// A bidirectional byte stream to a peer, without chunk framing.
#[derive(Debug)]
pub struct RawStream {
    stream: Stream,
    /// Bytes read from the connection but not yet returned to the caller.
    buffered: BytesMut,
    removed: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl RawStream {
    /// Registers the socket with the current runtime, so that the runtime that accepted the connection no
    /// longer has to relay its events.
    ///
    /// # Errors
    ///
    /// Returns an error if no file descriptor is available. The stream remains usable.
    pub fn move_to_current_runtime(&mut self) -> io::Result<()> {
        let socket = match &mut self.stream {
            Stream::Plain(socket) => socket,
            Stream::Tls(tls, _) => tls.get_mut().0,
        };
        *socket = TcpStream::from_std(socket.as_fd().try_clone_to_owned()?.into())?;
        Ok(())
    }

    /// Waits until the peer has sent at least one byte, which shows that it accepted the stream. The byte is
    /// not consumed.
    ///
    /// # Errors
    ///
    /// Returns the connection's I/O error, or `UnexpectedEof` if the peer closed the connection.
    pub async fn wait_for_data(&mut self) -> io::Result<()> {
        if self.buffered.is_empty() && self.stream.read_buf(&mut self.buffered).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(())
    }
}

impl AsyncRead for RawStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.removed.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(revoked()));
        }
        if self.buffered.is_empty() {
            return Pin::new(&mut self.stream).poll_read(cx, buf);
        }
        let count = self.buffered.len().min(buf.remaining());
        buf.put_slice(&self.buffered.split_to(count));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for RawStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl BulkReader {
    /// Returns the next chunk, or `None` once the peer has finished the stream. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns the connection's I/O error, or `UnexpectedEof` if the connection closed before the peer
    /// finished the stream.
    pub async fn read(&mut self) -> io::Result<Option<Bytes>> {
        if self.finished {
            return Ok(None);
        }
        let read = read_frame(&mut self.stream, &mut self.buf, BULK_CHUNK_MAX_BYTES);
        let chunk = self
            .removed
            .run_until_cancelled(read)
            .await
            .ok_or_else(revoked)??;
        self.finished = chunk.is_empty();
        Ok((!self.finished).then_some(chunk))
    }
}

impl BulkWriter {
    /// Writes `bytes`, split into chunks of at most [`BULK_CHUNK_MAX_BYTES`].
    ///
    /// Not cancel safe: the stream is unusable after a write is cancelled.
    pub async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        for chunk in bytes.chunks(BULK_CHUNK_MAX_BYTES) {
            self.write_chunk(chunk).await?;
        }
        Ok(())
    }

    /// Sends the end-of-stream marker. Without the marker, the peer treats the stream as truncated.
    pub async fn finish(&mut self) -> io::Result<()> {
        self.write_chunk(&[]).await
    }

    async fn write_chunk(&mut self, chunk: &[u8]) -> io::Result<()> {
        let write = async {
            self.stream.write_all(&length_prefix(chunk.len())).await?;
            self.stream.write_all(chunk).await?;
            self.stream.flush().await
        };
        self.removed
            .run_until_cancelled(write)
            .await
            .ok_or_else(revoked)?
    }
}

/// Starts a bulk stream on the dialing side by sending its kind and header.
pub(crate) async fn open(mut stream: Stream, kind: u16, header: &[u8]) -> io::Result<BulkStream> {
    let mut out = WriteBuf::default();
    out.put_frame(&kind.to_le_bytes(), Bytes::copy_from_slice(header));
    stream.write_all_buf(&mut out).await?;
    stream.flush().await?;
    Ok(BulkStream::new(stream, BytesMut::new()))
}

/// Reads the kind and header of an inbound bulk stream.
pub(crate) async fn accept(mut stream: Stream) -> io::Result<(u16, Bytes, BulkStream)> {
    let mut buf = BytesMut::new();
    let mut header = read_frame(&mut stream, &mut buf, size_of::<u16>() + BULK_HEADER_MAX_BYTES).await?;
    let kind = header.try_get_u16_le().map_err(|_| {
        io::Error::new(
            io::ErrorKind::InvalidData,
            "peer sent a malformed bulk stream header",
        )
    })?;
    Ok((kind, header, BulkStream::new(stream, buf)))
}
