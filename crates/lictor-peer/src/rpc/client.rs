//! The client side of an RPC connection.
//!
//! An RPC counts as **not sent** until its first byte is written to the connection. From then until the
//! response arrives, its **outcome is unknown**. To distinguish the two, the client records the stream offset
//! of each request, and compares it with the number of bytes written when the connection closes. A server
//! that shuts down reports how many bytes it has read, and requests beyond that offset also count as not
//! sent.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};

use super::{SWEEP_INTERVAL, WRITE_HIGH_BYTES};
use crate::config::Limits;
use crate::error::{NotSentReason, ResponseLost, RpcError};
use crate::health::HealthTracker;
use crate::send_queue::{ByteSize, PushError, SendQueue};
use crate::tcp_tls_stream::{CloseReason, Stream, revoked, split};
use crate::wire::{FRAME_HEADER_MAX_BYTES, FailureReason, Frame, WriteBuf, read_more, split_frame};

type RpcResult = Result<Bytes, RpcError>;

/// How long new RPCs are held back after a cluster key change, so that in-flight RPCs can finish and the
/// connection can be reopened. An in-flight RPC may take minutes, so the connection alternates between
/// holding and accepting new RPCs at this interval.
const DRAIN_HOLD_INTERVAL: Duration = Duration::from_secs(1);
/// How long in-flight RPCs may take to finish after the peer's cluster key or CA was removed. No new RPC is sent
/// in that time.
const REVOKED_GRACE: Duration = Duration::from_secs(1);

/// The error text for RPCs that fail because the peer announced a graceful shutdown.
const PEER_SHUTTING_DOWN: &str = "the peer is shutting down";

/// A command from a caller to the connection task.
#[derive(Debug)]
pub(crate) enum ClientCommand {
    Call {
        id: u64,
        kind: u16,
        body: Bytes,
        deadline: Instant,
        reply: oneshot::Sender<RpcResult>,
    },
    /// Cancels the RPC with this ID, because its caller dropped the future.
    Cancel(u64),
}

impl ByteSize for ClientCommand {
    fn size_bytes(&self) -> usize {
        match self {
            Self::Call { body, .. } => body.len(),
            Self::Cancel(_) => 0,
        }
    }
}

impl ClientCommand {
    /// Fails an RPC that was never sent.
    pub(crate) fn fail(self, reason: NotSentReason) {
        if let Self::Call { reply, .. } = self {
            // Ignore a send error: it means that the caller no longer waits for the RPC.
            let _ = reply.send(Err(reason.into()));
        }
    }
}

/// The handle through which callers queue RPCs. It outlives individual connections.
#[derive(Debug)]
pub(crate) struct RpcClient {
    pub(crate) send_queue: SendQueue<ClientCommand>,
    next_id: AtomicU64,
    max_bytes: usize,
}

impl RpcClient {
    pub(crate) fn new(limits: &Limits) -> Self {
        Self {
            send_queue: SendQueue::new(limits.inflight_rpcs_max, limits.rpc_queue_max_bytes),
            next_id: AtomicU64::new(1),
            max_bytes: limits.rpc_max_bytes,
        }
    }

    /// Sends an RPC and waits for the response. Dropping the future sends a cancellation to the peer.
    pub(crate) async fn call(
        &self,
        kind: u16,
        body: Bytes,
        deadline: Instant,
        closed_reason: impl Fn() -> NotSentReason,
    ) -> RpcResult {
        if body.len() > self.max_bytes {
            let (len_bytes, max_bytes) = (body.len(), self.max_bytes);
            return Err(NotSentReason::TooLarge { len_bytes, max_bytes }.into());
        }
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let (reply, response) = oneshot::channel();
        let command = ClientCommand::Call {
            id,
            kind,
            body,
            deadline,
            reply,
        };
        self.send_queue.push(command).map_err(|error| match error {
            PushError::Full => NotSentReason::Busy,
            PushError::Closed => closed_reason(),
        })?;
        let mut guard = CancelGuard {
            send_queue: &self.send_queue,
            id: Some(id),
        };
        let response = response.await;
        guard.id = None;
        // The connection task completes every RPC that it dequeues, unless the runtime shuts down and drops
        // the task.
        response.unwrap_or_else(|_| {
            Err(ResponseLost::Connection("this server is shutting down".to_owned()).into())
        })
    }
}

/// A guard that queues a cancellation if the RPC's future is dropped before the response arrives.
struct CancelGuard<'a> {
    send_queue: &'a SendQueue<ClientCommand>,
    id: Option<u64>,
}

impl Drop for CancelGuard<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            // If the queue is full, the cancellation is lost, and the peer aborts the RPC at its deadline
            // instead.
            let _ = self.send_queue.push(ClientCommand::Cancel(id));
        }
    }
}

/// An RPC that has been encoded into the write buffer and awaits its response.
struct PendingRpc {
    reply: oneshot::Sender<RpcResult>,
    deadline: Instant,
    /// The offset of the request frame in the connection's outbound byte stream.
    offset: u64,
}

/// The client-side state of one RPC connection.
struct ClientConnection<'a> {
    pending: HashMap<u64, PendingRpc>,
    out: WriteBuf,
    /// Total number of bytes written to the connection.
    written_bytes: u64,
    health: &'a HealthTracker,
    /// Number of pings sent since data was last read, used to detect a dead peer. A timer would fire falsely
    /// after this process was paused, while the pongs wait unread in the socket.
    unacked_pings: u32,
    /// Why the connection closed. Reported to the RPCs that are still pending at that time.
    close_reason: String,
}

/// Drives one connection until it closes, and returns the reason. Sends periodic pings if `send_pings` is
/// set.
///
/// All dequeued RPCs are completed when the future returns or is dropped. RPCs that are still queued stay in
/// the queue.
pub(crate) async fn drive(
    stream: Stream,
    client: &RpcClient,
    health: &Arc<HealthTracker>,
    limits: &Limits,
    send_pings: bool,
) -> CloseReason {
    let mut connection = ClientConnection {
        pending: HashMap::new(),
        out: WriteBuf::default(),
        written_bytes: 0,
        health,
        unacked_pings: 0,
        close_reason: "connection closed by this server".to_owned(),
    };
    let removed = stream.key_watch().removed;
    let grace_ended = async {
        removed.cancelled().await;
        tokio::time::sleep(REVOKED_GRACE).await;
    };
    let ended = tokio::select! {
        ended = connection.run(stream, &client.send_queue, limits, send_pings) => ended,
        () = grace_ended => Err(revoked()),
    };
    match ended {
        Ok(()) => CloseReason::KeyChanged,
        Err(error) => {
            connection.close_reason = error.to_string();
            CloseReason::Lost(connection.close_reason.clone())
        }
    }
}

/// Fails the queued RPCs whose deadline expired before they could be sent.
pub(crate) fn expire(send_queue: &SendQueue<ClientCommand>, now: Instant) {
    let is_expired =
        |command: &ClientCommand| matches!(command, ClientCommand::Call { deadline, .. } if *deadline <= now);
    for command in send_queue.remove_if(is_expired) {
        command.fail(NotSentReason::Timeout);
    }
}

impl ClientConnection<'_> {
    /// Runs the connection's I/O loop. If a cluster key change requires a reconnect, returns `Ok` once all
    /// in-flight RPCs have completed.
    async fn run(
        &mut self,
        stream: Stream,
        send_queue: &SendQueue<ClientCommand>,
        limits: &Limits,
        send_pings: bool,
    ) -> io::Result<()> {
        let key_watch = stream.key_watch();
        let key_changed = key_watch.changed();
        tokio::pin!(key_changed);
        let mut draining_since: Option<Instant> = None;
        let is_holding = |at: Instant| {
            key_watch.removed.is_cancelled()
                || (at.elapsed().as_millis() / DRAIN_HOLD_INTERVAL.as_millis()).is_multiple_of(2)
        };
        let (mut reader, mut writer) = split(stream);
        let mut incoming = BytesMut::new();
        let mut next_ping = Instant::now();
        let mut next_sweep = Instant::now();
        self.health.record_contact();
        loop {
            if draining_since.is_some() && self.pending.is_empty() && !writer.has_work(&self.out) {
                return Ok(());
            }
            let has_capacity = !draining_since.is_some_and(is_holding)
                && self.out.remaining() < WRITE_HIGH_BYTES
                && self.pending.len() < limits.inflight_rpcs_max;
            let wake = if self.pending.is_empty() {
                next_ping
            } else {
                next_ping.min(next_sweep)
            };
            let needs_timer = send_pings || !has_capacity || !self.pending.is_empty();
            tokio::select! {
                read = read_more(&mut reader, &mut incoming) => {
                    read?;
                    self.health.record_contact();
                    self.unacked_pings = 0;
                    self.process_responses(&mut incoming, limits)?;
                }
                () = send_queue.wait_non_empty(), if has_capacity => {
                    if self.pending.is_empty() {
                        // Most responses arrive before the sweep, so that the task need not wake for it.
                        next_sweep = Instant::now() + SWEEP_INTERVAL;
                        if !send_pings {
                            next_ping = next_sweep;
                        }
                    }
                    self.process_commands(send_queue, limits);
                }
                written = writer.step(&mut self.out), if writer.has_work(&self.out) => self.written_bytes += written? as u64,
                () = &mut key_changed, if draining_since.is_none() => draining_since = Some(Instant::now()),
                () = sleep_until(wake), if needs_timer => {
                    let now = Instant::now();
                    if now >= next_ping {
                        next_ping = now + limits.ping_interval;
                        if send_pings {
                            self.ping(limits)?;
                        }
                    }
                    if now >= next_sweep {
                        next_sweep = now + SWEEP_INTERVAL;
                        self.sweep(now);
                        expire(send_queue, now);
                    }
                }
            }
        }
    }

    fn process_commands(&mut self, send_queue: &SendQueue<ClientCommand>, limits: &Limits) {
        let now = Instant::now();
        send_queue.drain(|command| {
            match command {
                // The caller has already dropped the RPC, so skip sending it.
                ClientCommand::Call { reply, .. } if reply.is_closed() => {}
                ClientCommand::Call { deadline, reply, .. } if deadline <= now => {
                    let _ = reply.send(Err(NotSentReason::Timeout.into()));
                }
                ClientCommand::Call {
                    id,
                    kind,
                    body,
                    deadline,
                    reply,
                } => {
                    let offset = self.written_bytes + self.out.remaining() as u64;
                    let remaining_ms = deadline.duration_since(now).as_millis();
                    let call = Frame::Request {
                        id,
                        deadline_ms: u32::try_from(remaining_ms).unwrap_or(u32::MAX),
                        kind,
                        body,
                    };
                    call.encode(&mut self.out);
                    let pending = PendingRpc {
                        reply,
                        deadline,
                        offset,
                    };
                    self.pending.insert(id, pending);
                }
                ClientCommand::Cancel(id) => {
                    if self.pending.remove(&id).is_some() {
                        Frame::Cancel { id }.encode(&mut self.out);
                    }
                }
            }
            self.out.remaining() < WRITE_HIGH_BYTES && self.pending.len() < limits.inflight_rpcs_max
        });
    }

    fn process_responses(&mut self, incoming: &mut BytesMut, limits: &Limits) -> io::Result<()> {
        while let Some(bytes) = split_frame(incoming, limits.rpc_max_bytes + FRAME_HEADER_MAX_BYTES)? {
            let (id, response) = match Frame::decode(bytes) {
                Some(Frame::Response { id, body }) => (id, Ok(body)),
                Some(Frame::Failure { id, reason }) => {
                    let error = match reason {
                        FailureReason::Busy => NotSentReason::Busy.into(),
                        FailureReason::ResponseTooLarge => ResponseLost::ResponseTooLarge.into(),
                    };
                    (id, Err(error))
                }
                Some(Frame::Pong { timestamp }) => {
                    self.health.record_pong(timestamp);
                    continue;
                }
                Some(Frame::Closing { consumed }) => {
                    self.fail_from(consumed);
                    return Err(io::Error::new(
                        io::ErrorKind::ConnectionAborted,
                        PEER_SHUTTING_DOWN,
                    ));
                }
                _ => {
                    return Err(io::Error::new(
                        io::ErrorKind::InvalidData,
                        "peer sent an unknown or malformed RPC frame",
                    ));
                }
            };
            // The RPC is no longer pending if it timed out or was cancelled.
            if let Some(pending) = self.pending.remove(&id) {
                let _ = pending.reply.send(response);
            }
        }
        Ok(())
    }

    /// Fails, as not sent, the RPCs that start at or after byte offset `consumed` of the outbound stream. The
    /// peer is shutting down and has processed only the requests before that offset.
    fn fail_from(&mut self, consumed: u64) {
        for (_, pending) in self.pending.extract_if(|_, pending| pending.offset >= consumed) {
            // Ignore a send error: it means that the caller no longer waits for the RPC.
            let _ = pending.reply.send(Err(
                NotSentReason::Unreachable(PEER_SHUTTING_DOWN.to_owned()).into()
            ));
        }
    }

    fn ping(&mut self, limits: &Limits) -> io::Result<()> {
        if limits.ping_interval * self.unacked_pings >= limits.ping_timeout {
            let text = format!(
                "timeout: the peer has not responded to pings for {} ms",
                limits.ping_timeout.as_millis()
            );
            return Err(io::Error::new(io::ErrorKind::TimedOut, text));
        }
        self.unacked_pings += 1;
        let timestamp = self.health.timestamp();
        Frame::Ping { timestamp }.encode(&mut self.out);
        Ok(())
    }

    /// Removes the in-flight RPCs that timed out or were dropped by their caller.
    fn sweep(&mut self, now: Instant) {
        let is_expired = |pending: &PendingRpc| pending.deadline <= now || pending.reply.is_closed();
        for (_, pending) in self.pending.extract_if(|_, pending| is_expired(pending)) {
            // The outcome is unknown even if the request is still in the write buffer, because it may be
            // written later.
            let _ = pending.reply.send(Err(ResponseLost::Timeout.into()));
        }
    }
}

/// Fails all pending RPCs, regardless of how the connection ended.
impl Drop for ClientConnection<'_> {
    fn drop(&mut self) {
        for (_, pending) in self.pending.drain() {
            let error = if pending.offset < self.written_bytes {
                ResponseLost::Connection(self.close_reason.clone()).into()
            } else {
                NotSentReason::Unreachable(self.close_reason.clone()).into()
            };
            let _ = pending.reply.send(Err(error));
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::io::AsyncReadExt as _;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    /// Number of RPCs in the test. Together they exceed both socket buffers, so that some of them cannot be
    /// written.
    const CALLS: usize = 30;
    const BODY_BYTES: usize = 1024 * 1024;

    #[tokio::test]
    async fn rpc_is_not_sent_only_if_no_byte_was_written() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (mut other, _) = listener.accept().await.unwrap();
        let limits = Limits::default();
        let client = RpcClient::new(&limits);
        let health = Arc::new(HealthTracker::new());
        let deadline = Instant::now() + Duration::from_secs(60);

        let calls = (0..CALLS).map(|_| {
            let body = Bytes::from(vec![0; BODY_BYTES]);
            client.call(1, body, deadline, || NotSentReason::UnknownPeer)
        });
        let connection = async {
            drive(Stream::Plain(stream), &client, &health, &limits, false).await;
            for command in client.send_queue.close() {
                command.fail(NotSentReason::UnknownPeer);
            }
        };
        let reading = async {
            other.read_exact(&mut vec![0; 5 * BODY_BYTES / 2]).await.unwrap();
            drop(other);
        };
        let (responses, (), ()) = tokio::join!(join_all(calls), connection, reading);

        let unknown = |response: &RpcResult| {
            matches!(
                response,
                Err(RpcError::OutcomeUnknown(ResponseLost::Connection(_)))
            )
        };
        let not_sent = |response: &RpcResult| matches!(response, Err(RpcError::NotSent(_)));
        let sent = responses.iter().take_while(|response| unknown(response)).count();
        assert!(
            (3..CALLS).contains(&sent),
            "{sent} RPCs were written to the connection"
        );
        assert!(responses[sent..].iter().all(not_sent));
    }
}
