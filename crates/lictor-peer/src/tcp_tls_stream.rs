//! A peer connection over plain TCP or TLS.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Buf as _;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf, ReadHalf, WriteHalf};
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::wire::WriteBuf;

#[derive(Debug)]
pub(crate) enum Stream {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>, KeyWatch),
}

/// Notifies a connection of changes to the keyring or the certificates that affect it. On a plaintext
/// connection, the tokens are never cancelled.
#[derive(Debug, Clone, Default)]
pub(crate) struct KeyWatch {
    /// Cancelled when this agent's primary key or certificate changes.
    pub(crate) primary_changed: CancellationToken,
    /// Cancelled when the key that the peer presented, or the CA of its certificate, is removed.
    pub(crate) removed: CancellationToken,
    /// Ends the task of [`Self::and`] when the connection is dropped.
    _forwarder: Option<Arc<DropGuard>>,
}

/// Returns the error with which a connection fails once [`KeyWatch::removed`] is cancelled.
pub(crate) fn revoked() -> io::Error {
    io::Error::new(
        io::ErrorKind::ConnectionAborted,
        "the peer's cluster key or CA is no longer trusted",
    )
}

/// The reason why an outbound connection closed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum CloseReason {
    /// The connection was closed gracefully after a change of keys or certificates, to reconnect with the
    /// current ones.
    KeyChanged,
    /// The connection failed. Contains the error message.
    Lost(String),
}

impl KeyWatch {
    pub(crate) fn new(primary_changed: CancellationToken, removed: CancellationToken) -> Self {
        Self {
            primary_changed,
            removed,
            _forwarder: None,
        }
    }

    /// Returns a watch that is notified by both this one and `other`.
    pub(crate) fn and(self, other: Self) -> Self {
        let (primary_changed, removed) = (self.primary_changed.child_token(), self.removed.child_token());
        // A token has only one parent, so a task forwards the other notifications.
        let forward = |from: CancellationToken, to: CancellationToken| async move {
            from.cancelled().await;
            to.cancel();
        };
        let both = futures_util::future::join(
            forward(other.primary_changed, primary_changed.clone()),
            forward(other.removed, removed.clone()),
        );
        let dropped = CancellationToken::new();
        tokio::spawn(dropped.clone().run_until_cancelled_owned(both));
        Self {
            primary_changed,
            removed,
            _forwarder: Some(Arc::new(dropped.drop_guard())),
        }
    }

    /// Resolves when a key change requires the connection to be reestablished.
    pub(crate) async fn changed(&self) {
        tokio::select! {
            () = self.primary_changed.cancelled() => {}
            () = self.removed.cancelled() => {}
        }
    }
}

impl Stream {
    pub(crate) fn key_watch(&self) -> KeyWatch {
        match self {
            Self::Plain(_) => KeyWatch::default(),
            Self::Tls(_, key_watch) => key_watch.clone(),
        }
    }
}

/// The write half of a connection.
#[derive(Debug)]
pub(crate) struct Writer {
    half: WriteHalf<Stream>,
    /// Whether the stream buffers writes until it is flushed, as TLS does.
    is_buffered: bool,
    unflushed: bool,
}

/// Splits a connection into its read and write halves.
pub(crate) fn split(stream: Stream) -> (ReadHalf<Stream>, Writer) {
    let is_buffered = matches!(stream, Stream::Tls(..));
    let (reader, half) = tokio::io::split(stream);
    let writer = Writer {
        half,
        is_buffered,
        unflushed: false,
    };
    (reader, writer)
}

impl Writer {
    /// Returns `true` if [`step`](Self::step) has data to write or flush.
    pub(crate) fn has_work(&self, out: &WriteBuf) -> bool {
        out.has_remaining() || self.unflushed
    }

    /// Performs one write from `out`, or flushes the stream if `out` is empty. Returns the number of bytes
    /// written. Cancel safe.
    pub(crate) async fn step(&mut self, out: &mut WriteBuf) -> io::Result<usize> {
        if out.has_remaining() {
            let count = self.half.write_buf(out).await?;
            self.unflushed = self.is_buffered;
            if count == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            return Ok(count);
        }
        self.half.flush().await?;
        self.unflushed = false;
        Ok(0)
    }
}

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_read(cx, buf),
            Self::Tls(stream, _) => Pin::new(stream).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write(cx, buf),
            Self::Tls(stream, _) => Pin::new(stream).poll_write(cx, buf),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
            Self::Tls(stream, _) => Pin::new(stream).poll_write_vectored(cx, bufs),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Self::Plain(stream) => stream.is_write_vectored(),
            Self::Tls(stream, _) => stream.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_flush(cx),
            Self::Tls(stream, _) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Tls(stream, _) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}
