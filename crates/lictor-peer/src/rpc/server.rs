//! The server side of an RPC connection.
//!
//! The connection's task polls all of its handler futures. No task is spawned per RPC, and all ready
//! responses are sent in one write.

use std::collections::HashMap;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use futures_util::future::{AbortHandle, Abortable, BoxFuture, FutureExt as _};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::{SWEEP_INTERVAL, WRITE_HIGH_BYTES};
use crate::config::{Limits, RemotePeer};
use crate::handler::Handler;
use crate::tcp_tls_stream::{Stream, split};
use crate::wire::{
    FRAME_HEADER_MAX_BYTES, FailureReason, Frame, LENGTH_BYTES, WriteBuf, read_more, split_frame,
};

/// An RPC that is being handled. Resolves to the RPC's ID and its response, which is `None` if the RPC was
/// aborted.
struct RunningRpc {
    id: u64,
    call: Abortable<BoxFuture<'static, Bytes>>,
}

impl Future for RunningRpc {
    type Output = (u64, Option<Bytes>);

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let response = ready!(self.call.poll_unpin(cx));
        Poll::Ready((self.id, response.ok()))
    }
}

struct ServerConnection<'a> {
    handler: &'a dyn Handler,
    remote: &'a Arc<RemotePeer>,
    limits: &'a Limits,
    running: FuturesUnordered<RunningRpc>,
    aborts: HashMap<u64, RpcAbort>,
    out: WriteBuf,
    /// Total size of the complete frames read so far, including length prefixes.
    consumed_bytes: u64,
}

/// The abort handle and deadline of a running RPC.
struct RpcAbort {
    handle: AbortHandle,
    deadline: Instant,
}

/// Serves RPCs until the connection closes, and returns the error that closed it. Calls `on_contact` whenever
/// data arrives.
///
/// Once `closing` is cancelled, no more requests are read, and the connection closes after the running RPCs
/// complete.
pub(crate) async fn serve(
    stream: Stream,
    handler: &dyn Handler,
    remote: &Arc<RemotePeer>,
    limits: &Limits,
    on_contact: impl Fn(),
    closing: &CancellationToken,
) -> io::Error {
    let mut connection = ServerConnection {
        handler,
        remote,
        limits,
        running: FuturesUnordered::new(),
        aborts: HashMap::new(),
        out: WriteBuf::default(),
        consumed_bytes: 0,
    };
    match connection.run(stream, on_contact, closing).await {
        Ok(()) => io::Error::new(io::ErrorKind::ConnectionAborted, "this server is shutting down"),
        Err(error) => error,
    }
}

impl ServerConnection<'_> {
    async fn run(
        &mut self,
        stream: Stream,
        on_contact: impl Fn(),
        closing: &CancellationToken,
    ) -> io::Result<()> {
        let (mut reader, mut writer) = split(stream);
        let mut incoming = BytesMut::new();
        let mut next_sweep = Instant::now();
        let (mut closing, mut is_closing) = (std::pin::pin!(closing.cancelled()), false);
        while !(is_closing && self.running.is_empty()) {
            let has_capacity = self.out.remaining() < WRITE_HIGH_BYTES;
            tokio::select! {
                read = read_more(&mut reader, &mut incoming), if has_capacity && !is_closing => {
                    read?;
                    on_contact();
                    self.process_frames(&mut incoming)?;
                }
                Some(done) = self.running.next(), if has_capacity && !self.running.is_empty() => self.encode_responses(done),
                written = writer.step(&mut self.out), if writer.has_work(&self.out) => {
                    written?;
                }
                () = sleep_until(next_sweep), if !self.aborts.is_empty() => {
                    let now = Instant::now();
                    next_sweep = now + SWEEP_INTERVAL;
                    self.aborts.values().filter(|abort| abort.deadline <= now).for_each(|stop| stop.handle.abort());
                }
                () = &mut closing, if !is_closing => is_closing = true,
            }
        }
        Frame::Closing {
            consumed: self.consumed_bytes,
        }
        .encode(&mut self.out);
        while writer.has_work(&self.out) {
            writer.step(&mut self.out).await?;
        }
        // The client closes the connection when it reads the `Closing` frame. Closing first, with unread
        // requests in the socket, could reset the connection and discard responses.
        loop {
            incoming.clear();
            read_more(&mut reader, &mut incoming).await?;
        }
    }

    fn process_frames(&mut self, incoming: &mut BytesMut) -> io::Result<()> {
        while let Some(bytes) = split_frame(incoming, self.limits.rpc_max_bytes + FRAME_HEADER_MAX_BYTES)? {
            self.consumed_bytes += (LENGTH_BYTES + bytes.len()) as u64;
            match Frame::decode(bytes) {
                Some(Frame::Request {
                    id,
                    deadline_ms,
                    kind,
                    body,
                }) => self.start_rpc(id, deadline_ms, kind, body)?,
                Some(Frame::Cancel { id }) => {
                    if let Some(abort) = self.aborts.get(&id) {
                        abort.handle.abort();
                    }
                }
                Some(Frame::Ping { timestamp: stamp }) => {
                    Frame::Pong { timestamp: stamp }.encode(&mut self.out);
                }
                _ => return Err(invalid("peer sent an unknown or malformed RPC frame")),
            }
        }
        Ok(())
    }

    fn start_rpc(&mut self, id: u64, deadline_ms: u32, kind: u16, body: Bytes) -> io::Result<()> {
        if self.aborts.len() >= self.limits.inflight_rpcs_max {
            let reason = FailureReason::Busy;
            Frame::Failure { id, reason }.encode(&mut self.out);
            return Ok(());
        }
        if self.aborts.contains_key(&id) {
            return Err(invalid("peer reused the ID of an in-flight RPC"));
        }
        let mut call = self.handler.on_rpc(self.remote, kind, body);
        // A heartbeat completes at once. It then needs no timer, and the task is not scheduled a second time.
        if self.running.is_empty()
            && self.out.remaining() < WRITE_HIGH_BYTES
            && let Some(response) = (&mut call).now_or_never()
        {
            self.encode_responses((id, Some(response)));
            return Ok(());
        }
        let (handle, registration) = AbortHandle::new_pair();
        let deadline = Instant::now() + Duration::from_millis(deadline_ms.into());
        self.aborts.insert(id, RpcAbort { handle, deadline });
        let call = Abortable::new(call, registration);
        self.running.push(RunningRpc { id, call });
        Ok(())
    }

    /// Encodes the response of `first` and of other completed RPCs, until the write buffer is full.
    fn encode_responses(&mut self, first: (u64, Option<Bytes>)) {
        let mut next = Some(first);
        while let Some((id, response)) = next {
            self.aborts.remove(&id);
            match response {
                Some(body) if body.len() <= self.limits.rpc_max_bytes => {
                    Frame::Response { id, body }.encode(&mut self.out);
                }
                Some(_) => {
                    let reason = FailureReason::ResponseTooLarge;
                    Frame::Failure { id, reason }.encode(&mut self.out);
                }
                // The RPC was cancelled or timed out, so the client expects no response.
                None => {}
            }
            if self.out.remaining() >= WRITE_HIGH_BYTES {
                return;
            }
            next = self.running.next().now_or_never().flatten();
        }
    }
}

fn invalid(text: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}
