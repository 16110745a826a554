//! Raft streams. Messages flow in one direction, from the dialing side. The peer sends Raft responses over
//! its own outbound stream.

use std::convert::Infallible;
use std::io::{self, IoSlice};
use std::sync::Arc;

use bytes::{Buf as _, Bytes, BytesMut};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;

use crate::config::Limits;
use crate::outbox::Outbox;
use crate::stream::{Ended, Stream, split};
use crate::wire::{WriteBuf, read_more, split_frame};

/// The task stops dequeuing while this many bytes await writing, so that the queue's limit bounds total
/// memory.
const WRITE_HIGH_BYTES: usize = 256 * 1024;
/// Maximum number of buffers in one vectored write.
const CHUNKS_MAX: usize = 64;

/// Writes queued messages in batches until the connection closes. A plaintext socket is lent to the senders
/// while there is nothing to write.
pub(crate) async fn drive(stream: Stream, outbox: &Outbox<Bytes>) -> Ended {
    let ended = match stream {
        Stream::Plain(socket) => write_and_lend(Arc::new(socket), outbox)
            .await
            .map(|never| match never {}),
        Stream::Tls(..) => write_all(stream, outbox).await,
    };
    match ended {
        Ok(()) => Ended::Outdated,
        Err(error) => Ended::Lost(error.to_string()),
    }
}

async fn write_and_lend(socket: Arc<TcpStream>, outbox: &Outbox<Bytes>) -> io::Result<Infallible> {
    let mut out = WriteBuf::default();
    let mut nothing = [0];
    loop {
        if !out.has_remaining() {
            outbox.lend(&socket);
        }
        tokio::select! {
            () = outbox.filled(), if out.remaining() < WRITE_HIGH_BYTES => take(outbox, &mut out),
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
                match socket.try_read(&mut nothing) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    read => return Err(not_to_be_read(read?)),
                }
            }
        }
    }
}

fn take(outbox: &Outbox<Bytes>, out: &mut WriteBuf) {
    out.put_raw(&outbox.take_begun());
    outbox.drain(|message| {
        out.put_frame(&[], message);
        out.remaining() < WRITE_HIGH_BYTES
    });
}

/// Returns the error for a completed read of `count` bytes. The peer never writes on a Raft stream, so
/// reading serves only to detect a closed connection.
fn not_to_be_read(count: usize) -> io::Error {
    let (kind, text) = match count {
        0 => (io::ErrorKind::UnexpectedEof, "connection closed by peer"),
        _ => (
            io::ErrorKind::InvalidData,
            "peer sent unexpected data on a one-way Raft stream",
        ),
    };
    io::Error::new(kind, text)
}

/// Writes queued messages to a TLS stream. Returns `Ok` if a key change requires a reconnect, once all
/// dequeued messages are written.
async fn write_all(stream: Stream, outbox: &Outbox<Bytes>) -> io::Result<()> {
    let hold = stream.hold();
    let outdated = hold.outdated();
    tokio::pin!(outdated);
    let (mut reader, mut writer) = split(stream);
    let mut out = WriteBuf::default();
    let mut nothing = [0];
    let mut is_outdated = false;
    loop {
        if is_outdated && !writer.has_work(&out) {
            return Ok(());
        }
        tokio::select! {
            () = outbox.filled(), if !is_outdated && out.remaining() < WRITE_HIGH_BYTES => take(outbox, &mut out),
            written = writer.step(&mut out), if writer.has_work(&out) => {
                written?;
            }
            () = &mut outdated, if !is_outdated => is_outdated = true,
            read = reader.read(&mut nothing) => return Err(not_to_be_read(read?)),
        }
    }
}

/// Passes each inbound message to `on_message` until the connection closes. Returns the error that closed it.
pub(crate) async fn receive(mut stream: Stream, limits: &Limits, take: impl Fn(Bytes)) -> io::Error {
    let mut incoming = BytesMut::new();
    loop {
        if let Err(error) = read_more(&mut stream, &mut incoming).await {
            return error;
        }
        loop {
            match split_frame(&mut incoming, limits.raft_message_max_bytes) {
                Ok(Some(message)) => take(message),
                Ok(None) => break,
                Err(error) => return error,
            }
        }
    }
}
