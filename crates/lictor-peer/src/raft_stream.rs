//! Raft streams. Messages flow in one direction, from the dialing side. The peer sends Raft responses over
//! its own outbound stream.

use std::convert::Infallible;
use std::io::{self, IoSlice};
use std::sync::Arc;

use bytes::{Buf as _, Bytes, BytesMut};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;

use crate::config::Limits;
use crate::send_queue::SendQueue;
use crate::tcp_tls_stream::{CloseReason, Stream, split};
use crate::wire::{WriteBuf, read_more, split_frame};

/// High-water mark of the write buffer. Above it, the connection task takes no more messages from the send
/// queue, so that the queue's limit bounds total memory.
const WRITE_HIGH_BYTES: usize = 256 * 1024;
/// Maximum number of buffers in one vectored write.
const CHUNKS_MAX: usize = 64;

/// Writes queued Raft messages in batches until the connection closes. While the queue of a plaintext
/// connection is empty, senders may write directly to the socket instead of waking this task.
pub(crate) async fn drive(stream: Stream, send_queue: &SendQueue<Bytes>) -> CloseReason {
    let ended = match stream {
        Stream::Plain(socket) => write_and_lend(Arc::new(socket), send_queue)
            .await
            .map(|never| match never {}),
        Stream::Tls(..) => write_all(stream, send_queue).await,
    };
    match ended {
        Ok(()) => CloseReason::KeyChanged,
        Err(error) => CloseReason::Lost(error.to_string()),
    }
}

async fn write_and_lend(socket: Arc<TcpStream>, send_queue: &SendQueue<Bytes>) -> io::Result<Infallible> {
    let mut out = WriteBuf::default();
    let mut probe_buf = [0];
    loop {
        if !out.has_remaining() {
            send_queue.lend(&socket);
        }
        tokio::select! {
            () = send_queue.wait_non_empty(), if out.remaining() < WRITE_HIGH_BYTES => {
                fill_write_buf(send_queue, &mut out);
            }
            ready = socket.writable(), if out.has_remaining() => {
                ready?;
                let mut chunks = [IoSlice::new(&[]); CHUNKS_MAX];
                let count = out.chunks_vectored(&mut chunks);
                match socket.try_write_vectored(&chunks[..count]) {
                    Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                    Ok(count) => out.advance(count),
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    Err(error) => return Err(error),
                }
            }
            ready = socket.readable() => {
                ready?;
                match socket.try_read(&mut probe_buf) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    read => return Err(unexpected_read_error(read?)),
                }
            }
        }
    }
}

fn fill_write_buf(send_queue: &SendQueue<Bytes>, out: &mut WriteBuf) {
    out.put_raw(&send_queue.take_partial_frame());
    send_queue.drain(|message| {
        out.put_frame(&[], message);
        out.remaining() < WRITE_HIGH_BYTES
    });
}

/// Returns the error for a completed read of `count` bytes. The peer never writes on a Raft stream, so
/// reading serves only to detect a closed connection.
fn unexpected_read_error(count: usize) -> io::Error {
    let (kind, text) = match count {
        0 => (io::ErrorKind::UnexpectedEof, "connection closed by peer"),
        _ => (
            io::ErrorKind::InvalidData,
            "peer sent unexpected data on a one-way Raft stream",
        ),
    };
    io::Error::new(kind, text)
}

/// Writes queued Raft messages to a TLS stream. If a cluster key change requires a reconnect, finishes
/// writing the dequeued messages and returns `Ok`.
async fn write_all(stream: Stream, send_queue: &SendQueue<Bytes>) -> io::Result<()> {
    let key_watch = stream.key_watch();
    let key_changed = key_watch.changed();
    tokio::pin!(key_changed);
    let (mut reader, mut writer) = split(stream);
    let mut out = WriteBuf::default();
    let mut probe_buf = [0];
    let mut is_draining = false;
    loop {
        if is_draining && !writer.has_work(&out) {
            return Ok(());
        }
        tokio::select! {
            () = send_queue.wait_non_empty(), if !is_draining && out.remaining() < WRITE_HIGH_BYTES => {
                fill_write_buf(send_queue, &mut out);
            }
            written = writer.step(&mut out), if writer.has_work(&out) => {
                written?;
            }
            () = &mut key_changed, if !is_draining => is_draining = true,
            read = reader.read(&mut probe_buf) => return Err(unexpected_read_error(read?)),
        }
    }
}

/// Passes each inbound message to `on_message` until the connection closes. Returns the error that closed it.
pub(crate) async fn receive(mut stream: Stream, limits: &Limits, on_message: impl Fn(Bytes)) -> io::Error {
    let mut incoming = BytesMut::new();
    loop {
        if let Err(error) = read_more(&mut stream, &mut incoming).await {
            return error;
        }
        loop {
            match split_frame(&mut incoming, limits.raft_message_max_bytes) {
                Ok(Some(message)) => on_message(message),
                Ok(None) => break,
                Err(error) => return error,
            }
        }
    }
}
