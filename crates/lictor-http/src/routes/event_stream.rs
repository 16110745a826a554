//! Serves any blocking query as a stream of server-sent events, with one event per change.
//!
//! ```text
//! initial read ──> first event ──> blocking read ── changed? ──yes──> event
//!                                        ^             │ no
//!                                        └─ heartbeat ─┘
//! ```
//! An event's ID is the position of its result. A reconnecting client sends the last ID that it saw and receives
//! later changes.
//!
//! The stream calls the endpoint's own handler in a loop, so it always sends the latest state and keeps no
//! backlog. A slow client misses intermediate states, and a client that stops reading is disconnected after
//! the write timeout.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use crate::request::context::{RequestContext, StreamRead};
use crate::request::kv_extensions;
use crate::request::position::{Cursor, Position, X_POSITION};
use crate::request::route::RunsOn;
use crate::response::body::ChunkReceiver;
use crate::response::error::ApiError;
use crate::response::json_list_encoder::CHUNK_BYTES;
use crate::response::quota::Charge;
use crate::response::reply::{BodyFormat, JsonBody, Reply};
use crate::routes::kv::changes_since_index;
use lictor_node::{Consistency, ReadError};

/// Maximum number of body chunks queued for the connection.
const CHUNKS_MAX: usize = 2;
/// Maximum size of an event that is copied into one chunk.
const COPIED_MAX_BYTES: usize = 16 * 1024;

/// Maximum time that a stream stays idle before a heartbeat is sent. Heartbeats let both sides detect a dead
/// connection.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(15);

/// Interval at which a stream with a large event checks whether the limits on streamed responses allow it.
const CAPACITY_POLL_INTERVAL: Duration = Duration::from_millis(100);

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
pub(crate) async fn serve(ctx: RequestContext, last_id: Option<HeaderValue>) -> Result<Reply, ApiError> {
    // Without `Last-Event-ID`, the stream starts after `?position` or `?index`, like a blocking query.
    let cursor = match last_id.as_ref().map(HeaderValue::as_bytes) {
        Some(id) if !id.is_empty() => parse_id(id)?,
        _ => ctx.read_options()?.cursor,
    };
    let wait = Duration::ZERO;
    let first = ctx
        .route
        .handle(ctx.for_stream(StreamRead { cursor, wait }))
        .await?;
    let (Some(meta), Some(position)) = (first.meta(), position_of(&first)) else {
        return Ok(first);
    };
    let first = Update::new(position, first).ok_or_else(|| {
        ApiError::bad_request("Invalid Accept: only JSON responses can be sent as text/event-stream\n")
    })?;
    let slot = ctx.api.admit_event_stream(ctx.authz())?;
    let (chunks, body) = mpsc::channel(CHUNKS_MAX);
    let stream = EventStream {
        ctx,
        chunks,
        _slot: slot,
    };
    tokio::spawn(async move {
        // The stream has ended, so there is no client left to report an error to.
        let _ = stream.run(cursor, first).await;
    });
    let reply = Reply::stream(ChunkReceiver::new(body)).with_meta(meta);
    Ok(reply
        .with_header(header::CONTENT_TYPE, HeaderValue::from_static(EVENT_STREAM))
        .with_header(header::CACHE_CONTROL, HeaderValue::from_static("no-store")))
}

/// Parses an event ID, or a bare index in its place.
fn parse_id(id: &[u8]) -> Result<Cursor, ApiError> {
    if let Some(position) = Position::parse(id) {
        return Ok(position.into());
    }
    let index = lictor_proto::go_compat::parse_uint(id)
        .map_err(|_| kv_extensions::invalid_param("Last-Event-ID", id, "not an event ID or an index"))?;
    Ok(Cursor { history: None, index })
}

/// Returns the position of a handler's reply, or `None` if the read failed or cannot block.
fn position_of(reply: &Reply) -> Option<Position> {
    let is_success = reply.is_completed_read() || reply.is_unchanged();
    let header = reply.extra_header(&X_POSITION).filter(|_| is_success)?;
    Position::parse(header.as_bytes())
}

/// The result of one of a stream's reads.
struct Update {
    position: Position,
    /// The data of the event, or `None` if the result has not changed.
    data: Option<JsonBody>,
    /// Whether the data is a complete list instead of a list of changes.
    is_full: bool,
}

impl Update {
    /// Returns `None` if the body of `reply` is not JSON.
    fn new(position: Position, reply: Reply) -> Option<Self> {
        let is_full = reply.has_header(&changes_since_index::X_FULL);
        let data = if reply.is_unchanged() {
            None
        } else {
            Some(reply.into_json_body()?)
        };
        Some(Self {
            position,
            data,
            is_full,
        })
    }
}

/// An open event stream to one client.
struct EventStream {
    ctx: RequestContext,
    chunks: mpsc::Sender<io::Result<Bytes>>,
    _slot: Charge,
}

/// Error returned when the client of an event stream has disconnected or stopped reading, or an event has failed.
struct StreamEnded;

impl EventStream {
    /// Sends `update`, which follows `cursor`, and then all later updates.
    async fn run(&self, mut cursor: Cursor, mut update: Update) -> Result<(), StreamEnded> {
        loop {
            let previous = cursor;
            // The cursor advances without events too, or it would fall behind the retained tombstones. It must
            // not go back, which a stale read on a lagging server could make it do.
            if update.data.is_some() || update.position.index >= cursor.index {
                cursor = update.position.into();
            }
            match update.data {
                Some(data) => {
                    self.send_event(previous, update.position, data, update.is_full)
                        .await?;
                }
                None => self.send(Bytes::from_static(b":\n\n")).await?,
            }
            if self.ctx.api.is_stopping() {
                return Ok(());
            }
            let wait = HEARTBEAT_INTERVAL;
            let is_stale = self.ctx.route.policy.runs_on == RunsOn::Local
                || self
                    .ctx
                    .read_options()
                    .is_ok_and(|options| options.consistency == Consistency::Stale);
            let read = self
                .ctx
                .route
                .handle(self.ctx.for_stream(StreamRead { cursor, wait }));
            let result = tokio::select! {
                result = read => result,
                // End the stream if this server starts to lag. The client reconnects, and that request is forwarded to
                // the leader.
                () = self.ctx.api.node.replica().lag_signal(), if !is_stale => Err(ReadError::NoLeader.into()),
                () = self.chunks.closed() => return Err(StreamEnded),
            };
            let next = result
                .ok()
                .and_then(|reply| Update::new(position_of(&reply)?, reply));
            let Some(next) = next else {
                // Send an error event without details and end the stream. The client reconnects, and that
                // request fails with the ordinary HTTP error.
                return self
                    .send(Bytes::from_static(b"event: error\ndata: null\n\n"))
                    .await;
            };
            update = next;
        }
    }

    /// Sends one event. `is_full` marks a complete list sent instead of a list of changes; the client must
    /// then discard its cached data. If the event cannot be completed, it becomes an error event at `previous`.
    async fn send_event(
        &self,
        previous: Cursor,
        id: Position,
        text: JsonBody,
        is_full: bool,
    ) -> Result<(), StreamEnded> {
        let event = if is_full { "event: full\n" } else { "" };
        let head = format!("id: {id}\n{event}");
        match text {
            JsonBody::Empty => {
                self.send(format!("{head}event: missing\ndata: null\n\n").into())
                    .await
            }
            // A large list is shared with other responses, and must not be copied for each stream.
            JsonBody::Buffered(json) if json.len() > COPIED_MAX_BYTES => {
                self.send(format!("{head}data: ").into()).await?;
                for start in (0..json.len()).step_by(CHUNK_BYTES) {
                    self.send(json.slice(start..json.len().min(start + CHUNK_BYTES)))
                        .await?;
                }
                self.send(Bytes::from_static(b"\n\n")).await
            }
            JsonBody::Buffered(json) => {
                let event = [head.as_bytes(), b"data: ", &json, b"\n\n"].concat();
                self.send(event.into()).await
            }
            JsonBody::Streamed(mut list) => {
                self.send(format!("{head}data: ").into()).await?;
                let api = &self.ctx.api;
                list.caller = self.ctx.authz().caller_id();
                let chunk_timeout = api.limits.chunk_timeout();
                let deadline = Instant::now() + chunk_timeout;
                // An open stream cannot be rejected with 429, so it waits for its share of the limits. The wait is
                // bounded, because the list keeps the values of an old state on disk.
                while list.caller.is_some() && !api.can_stream_response(list.caller) {
                    if Instant::now() >= deadline {
                        return self.fail_event(previous).await;
                    }
                    if timeout(CAPACITY_POLL_INTERVAL, self.chunks.closed())
                        .await
                        .is_ok()
                    {
                        return Err(StreamEnded);
                    }
                }
                let chunks = api
                    .writer_pool
                    .stream_list(*list, BodyFormat::default(), chunk_timeout);
                while let Some(chunk) = chunks.next().await {
                    match chunk {
                        Ok(chunk) => self.send(chunk).await?,
                        Err(_) => return self.fail_event(previous).await,
                    }
                }
                self.send(Bytes::from_static(b"\n\n")).await
            }
        }
    }

    /// Turns a partly sent event into an error event, and ends the stream. Later `id` and `event` lines replace
    /// earlier ones, so the client reconnects at `previous` and misses no change.
    async fn fail_event(&self, previous: Cursor) -> Result<(), StreamEnded> {
        let Cursor { history, index } = previous;
        let id = history.map_or_else(
            || index.to_string(),
            |history| Position { history, index }.to_string(),
        );
        self.send(format!("\nid: {id}\nevent: error\n\n").into()).await?;
        Err(StreamEnded)
    }

    async fn send(&self, bytes: Bytes) -> Result<(), StreamEnded> {
        match timeout(self.ctx.api.limits.write_timeout, self.chunks.send(Ok(bytes))).await {
            Ok(Ok(())) => Ok(()),
            _ => Err(StreamEnded),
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
