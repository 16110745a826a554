//! Serves any blocking query as a stream of server-sent events, with one event per change.
//!
//! ```text
//! initial read ──> first event ──> blocking read ── changed? ──yes──> event
//!                                        ^             │ no
//!                                        └─ heartbeat ─┘
//! ```
//! An event's ID is the index of its result. A reconnecting client sends the last ID that it saw and receives
//! later changes.
//!
//! The stream calls the endpoint's own handler in a loop, so it always sends the latest state and keeps no
//! backlog. A slow client misses intermediate states, and a client that stops reading is disconnected after
//! the write timeout.

use std::io;

use bytes::Bytes;
use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::timeout;

use crate::request::context::{RequestContext, StreamRead};
use crate::request::kv_extensions;
use crate::response::body::ChunkReceiver;
use crate::response::error::ApiError;
use crate::response::reply::{BodyFormat, JsonBody, Reply};
use crate::routes::kv::changes_since_index;
use crate::routes::route_table::Route;

/// Maximum number of body chunks queued for the connection.
const CHUNKS_MAX: usize = 2;

const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");
const EVENT_STREAM: &str = "text/event-stream";

/// Returns whether the request asks for an event stream, by listing `text/event-stream` first in `Accept`. A
/// client that lists JSON first gets JSON.
pub(crate) fn is_requested(headers: &HeaderMap) -> bool {
    let Some(accepted) = headers.get(header::ACCEPT) else {
        return false;
    };
    let first = accepted
        .as_bytes()
        .split(|byte| matches!(byte, b',' | b';'))
        .next();
    first.is_some_and(|kind| kind.trim_ascii().eq_ignore_ascii_case(EVENT_STREAM.as_bytes()))
}

/// Returns whether a response with these headers is an event stream.
pub(crate) fn is_event_stream(headers: &HeaderMap) -> bool {
    headers
        .get(header::CONTENT_TYPE)
        .is_some_and(|kind| kind == EVENT_STREAM)
}

/// Returns the request's `Last-Event-ID` header, unparsed.
pub(crate) fn last_id(headers: &HeaderMap) -> Option<HeaderValue> {
    headers.get(LAST_EVENT_ID).cloned()
}

/// Serves a read as an event stream. If the endpoint does not support blocking queries, or the first read
/// fails, returns the ordinary response instead.
pub(crate) async fn serve(
    ctx: RequestContext,
    route: Route,
    last_id: Option<HeaderValue>,
) -> Result<Reply, ApiError> {
    let slot = ctx
        .api
        .streams
        .acquire()
        .inspect_err(|_| ctx.api.metrics.streams_refused.inc())?;
    // Without `Last-Event-ID`, the stream starts after `?index`, like a blocking query.
    let start_index = match last_id.as_ref().map(HeaderValue::as_bytes) {
        Some(id) if !id.is_empty() => parse_id(id)?,
        _ => ctx.read_options()?.min_index,
    };
    let applied_index = applied(&ctx);
    let first = route
        .handle(ctx.for_stream(StreamRead::Initial(start_index)))
        .await?;
    let Some(meta) = first.meta().filter(|_| first.is_completed_read()) else {
        return Ok(first);
    };
    let Some(index) = meta.index else {
        return Ok(first);
    };
    let is_full = first.has_header(&changes_since_index::X_FULL);
    let text = first.into_json_body().ok_or_else(|| {
        ApiError::bad_request("Invalid Accept: only JSON responses can be sent as text/event-stream\n")
    })?;
    let (chunks, body) = mpsc::channel(CHUNKS_MAX);
    let stream = EventStream {
        ctx,
        route,
        chunks,
        position: StreamPosition::new(index, applied_index),
        _slot: slot,
    };
    tokio::spawn(stream.run((start_index == 0 || start_index != index).then_some((text, is_full))));
    let reply = Reply::stream(ChunkReceiver::new(body)).with_meta(meta);
    Ok(reply
        .with_header(header::CONTENT_TYPE, HeaderValue::from_static(EVENT_STREAM))
        .with_header(header::CACHE_CONTROL, HeaderValue::from_static("no-store")))
}

fn parse_id(id: &[u8]) -> Result<u64, ApiError> {
    lictor_proto::go_compat::parse_uint(id)
        .map_err(|_| kv_extensions::invalid_param("Last-Event-ID", id, "not a valid index"))
}

/// An open event stream to one client.
struct EventStream {
    ctx: RequestContext,
    route: Route,
    chunks: mpsc::Sender<io::Result<Bytes>>,
    position: StreamPosition,
    _slot: OwnedSemaphorePermit,
}

/// The blocking-query indexes that record which changes an event stream has already sent.
#[derive(Debug, Clone, Copy)]
struct StreamPosition {
    /// The blocking-query index of the last event sent, which is also that event's ID.
    last_sent: u64,
    /// The index up to which the client has received all changes. It advances even while the watched keys do
    /// not change; otherwise it would fall behind the retained tombstones, and all keys would have to be
    /// resent.
    synced_through: u64,
}

impl StreamPosition {
    fn new(last_sent: u64, applied: u64) -> Self {
        let synced_through = last_sent.max(applied);
        Self {
            last_sent,
            synced_through,
        }
    }
}

/// Returns the index of the last change applied to the state. Any read that starts later includes all changes
/// up to it.
fn applied(ctx: &RequestContext) -> u64 {
    let state = ctx.api.node.view();
    state.consul_index(state.applied().0).0
}

/// Error returned when the client of an event stream has disconnected or stopped reading.
struct ClientGone;

impl EventStream {
    async fn run(mut self, first: Option<(JsonBody, bool)>) {
        // The stream has ended, so there is no client left to report an error to.
        let _ = self.send_events(first).await;
    }

    async fn send_events(&mut self, first: Option<(JsonBody, bool)>) -> Result<(), ClientGone> {
        match first {
            Some((text, is_full)) => self.send_event(self.position.last_sent, text, is_full).await?,
            // Send a heartbeat, so that the client sees immediately that the stream is open.
            None => self.send(Bytes::from_static(b":\n\n")).await?,
        }
        while !self.ctx.api.is_stopping() {
            let now = applied(&self.ctx);
            let since = if self.ctx.query().has("changed") {
                self.position.synced_through
            } else {
                self.position.last_sent
            };
            let read = self
                .route
                .handle(self.ctx.for_stream(StreamRead::NextChange(since)));
            let result = tokio::select! {
                result = read => result,
                () = self.chunks.closed() => return Err(ClientGone),
            };
            self.position.synced_through = self.position.synced_through.max(now);
            let reply = result.unwrap_or_else(ApiError::into_reply);
            if reply.is_unchanged() {
                self.send(Bytes::from_static(b":\n\n")).await?;
                continue;
            }
            let now = reply
                .meta()
                .filter(|_| reply.is_completed_read())
                .and_then(|meta| meta.index);
            let is_full = reply.has_header(&changes_since_index::X_FULL);
            let (Some(now), Some(text)) = (now, reply.into_json_body()) else {
                // Send an error event without details and end the stream. The client reconnects, and that
                // request fails with the ordinary HTTP error.
                return self
                    .send(Bytes::from_static(b"event: error\ndata: null\n\n"))
                    .await;
            };
            if now == self.position.last_sent {
                self.send(Bytes::from_static(b":\n\n")).await?;
            } else {
                self.send_event(now, text, is_full).await?;
                self.position = StreamPosition::new(now, self.position.synced_through);
            }
        }
        Ok(())
    }

    /// Sends one event. `is_full` marks a complete list sent instead of a list of changes; the client must
    /// then discard its local copy.
    async fn send_event(&self, index: u64, text: JsonBody, is_full: bool) -> Result<(), ClientGone> {
        let event = if is_full { "event: full\n" } else { "" };
        let head = format!("id: {index}\n{event}");
        match text {
            JsonBody::Empty => {
                self.send(format!("{head}event: missing\ndata: null\n\n").into())
                    .await
            }
            JsonBody::Buffered(json) => {
                let event = [head.as_bytes(), b"data: ", &json, b"\n\n"].concat();
                self.send(event.into()).await
            }
            JsonBody::Streamed(list) => {
                self.send(format!("{head}data: ").into()).await?;
                let api = &self.ctx.api;
                let chunk_timeout = api.limits.chunk_timeout();
                let chunks = api
                    .writer_pool
                    .stream_list(*list, BodyFormat::default(), chunk_timeout);
                while let Some(chunk) = chunks.next().await {
                    self.send(chunk.map_err(|_| ClientGone)?).await?;
                }
                self.send(Bytes::from_static(b"\n\n")).await
            }
        }
    }

    async fn send(&self, bytes: Bytes) -> Result<(), ClientGone> {
        match timeout(self.ctx.api.limits.write_timeout, self.chunks.send(Ok(bytes))).await {
            Ok(Ok(())) => Ok(()),
            _ => Err(ClientGone),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_requires_event_stream_first_in_accept() {
        let requests_stream = |accept: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::ACCEPT, HeaderValue::from_static(accept));
            is_requested(&headers)
        };

        for accept in ["text/event-stream", "Text/Event-Stream;q=0.9, application/json"] {
            assert!(requests_stream(accept), "{accept}");
        }
        for accept in [
            "*/*",
            "application/json, text/event-stream",
            "text/event-streams",
            "",
        ] {
            assert!(!requests_stream(accept), "{accept}");
        }
        assert!(!is_requested(&HeaderMap::new()));
    }
}
