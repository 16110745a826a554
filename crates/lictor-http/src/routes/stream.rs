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

use crate::answer::body::Flow;
use crate::answer::error::ApiError;
use crate::answer::reply::{Layout, Reply, Text};
use crate::request::ctx::{Ctx, Follow};
use crate::request::extras;
use crate::routes::kv::changes;
use crate::routes::table::Route;

/// Maximum number of body chunks queued for the connection.
const PIECES_MAX: usize = 2;

const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");
const EVENT_STREAM: &str = "text/event-stream";

/// Returns whether the request asks for an event stream, by listing `text/event-stream` first in `Accept`. A
/// client that lists JSON first gets JSON.
pub(crate) fn are_wanted(headers: &HeaderMap) -> bool {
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
pub(crate) fn is_one(headers: &HeaderMap) -> bool {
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
pub(crate) async fn serve(ctx: Ctx, route: Route, last_id: Option<HeaderValue>) -> Result<Reply, ApiError> {
    let slot = ctx
        .shared
        .streams
        .enter()
        .inspect_err(|_| ctx.shared.metrics.streams_refused.one())?;
    // Without `Last-Event-ID`, the stream starts after `?index`, like a blocking query.
    let known = match last_id.as_ref().map(HeaderValue::as_bytes) {
        Some(id) if !id.is_empty() => parse_id(id)?,
        _ => ctx.read_options()?.min_index,
    };
    let seen = applied(&ctx);
    let first = route.answer(ctx.following(Follow::Now(known))).await?;
    let Some(meta) = first.meta().filter(|_| first.is_read()) else {
        return Ok(first);
    };
    let Some(index) = meta.index else {
        return Ok(first);
    };
    let is_full = first.has(&changes::X_FULL);
    let text = first.into_text().ok_or_else(|| {
        ApiError::bad_request("Invalid Accept: only JSON responses can be sent as text/event-stream\n")
    })?;
    let (pieces, body) = mpsc::channel(PIECES_MAX);
    let stream = Stream {
        ctx,
        route,
        pieces,
        seen: Seen::new(index, seen),
        _slot: slot,
    };
    tokio::spawn(stream.run((known == 0 || known != index).then_some((text, is_full))));
    let reply = Reply::flow(Flow::new(body)).with_meta(meta);
    Ok(reply
        .with_header(header::CONTENT_TYPE, HeaderValue::from_static(EVENT_STREAM))
        .with_header(header::CACHE_CONTROL, HeaderValue::from_static("no-store")))
}

fn parse_id(id: &[u8]) -> Result<u64, ApiError> {
    lictor_proto::go::parse_uint(id).map_err(|_| extras::refused("Last-Event-ID", id, "not a valid index"))
}

/// An open event stream to one client.
struct Stream {
    ctx: Ctx,
    route: Route,
    pieces: mpsc::Sender<io::Result<Bytes>>,
    seen: Seen,
    _slot: OwnedSemaphorePermit,
}

/// The position of an event stream.
#[derive(Debug, Clone, Copy)]
struct Seen {
    /// The index of the last event sent.
    told: u64,
    /// The client has all changes up to this index. It advances even while the watched keys do not change, so
    /// that reaping older tombstones does not force a full resend.
    through: u64,
}

impl Seen {
    fn new(told: u64, applied: u64) -> Self {
        let through = told.max(applied);
        Self { told, through }
    }
}

/// Returns the current applied index. Any read that starts later includes all changes up to it.
fn applied(ctx: &Ctx) -> u64 {
    let state = ctx.shared.node.view();
    state.visible(state.applied().0).0
}

/// The client has disconnected or stopped reading.
struct Gone;

impl Stream {
    async fn run(mut self, first: Option<(Text, bool)>) {
        // The stream has ended, so there is no client left to report an error to.
        let _ = self.tell_all(first).await;
    }

    async fn tell_all(&mut self, first: Option<(Text, bool)>) -> Result<(), Gone> {
        match first {
            Some((text, is_full)) => self.tell(self.seen.told, text, is_full).await?,
            // Send a heartbeat, so that the client sees immediately that the stream is open.
            None => self.send(Bytes::from_static(b":\n\n")).await?,
        }
        while !self.ctx.shared.is_stopping() {
            let now = applied(&self.ctx);
            let since = if self.ctx.query().has("changed") {
                self.seen.through
            } else {
                self.seen.told
            };
            let read = self.route.answer(self.ctx.following(Follow::Change(since)));
            let answer = tokio::select! {
                answer = read => answer,
                () = self.pieces.closed() => return Err(Gone),
            };
            self.seen.through = self.seen.through.max(now);
            let reply = answer.unwrap_or_else(ApiError::into_reply);
            if reply.is_unchanged() {
                self.send(Bytes::from_static(b":\n\n")).await?;
                continue;
            }
            let now = reply
                .meta()
                .filter(|_| reply.is_read())
                .and_then(|meta| meta.index);
            let is_full = reply.has(&changes::X_FULL);
            let (Some(now), Some(text)) = (now, reply.into_text()) else {
                // The client gets the details of the error when it reconnects.
                return self
                    .send(Bytes::from_static(b"event: error\ndata: null\n\n"))
                    .await;
            };
            if now == self.seen.told {
                self.send(Bytes::from_static(b":\n\n")).await?;
            } else {
                self.tell(now, text, is_full).await?;
                self.seen = Seen::new(now, self.seen.through);
            }
        }
        Ok(())
    }

    /// Sends one event. `is_full` marks a complete list sent instead of a list of changes; the client must
    /// then discard its local copy.
    async fn tell(&self, index: u64, text: Text, is_full: bool) -> Result<(), Gone> {
        let event = if is_full { "event: full\n" } else { "" };
        let head = format!("id: {index}\n{event}");
        match text {
            Text::Missing => {
                self.send(format!("{head}event: missing\ndata: null\n\n").into())
                    .await
            }
            Text::Whole(json) => {
                let event = [head.as_bytes(), b"data: ", &json, b"\n\n"].concat();
                self.send(event.into()).await
            }
            Text::Long(list) => {
                self.send(format!("{head}data: ").into()).await?;
                let shared = &self.ctx.shared;
                let patience = shared.limits.piece_timeout();
                let pieces = shared.writers.write(*list, Layout::default(), patience);
                while let Some(piece) = pieces.next().await {
                    self.send(piece.map_err(|_| Gone)?).await?;
                }
                self.send(Bytes::from_static(b"\n\n")).await
            }
        }
    }

    async fn send(&self, bytes: Bytes) -> Result<(), Gone> {
        match timeout(self.ctx.shared.limits.write_timeout, self.pieces.send(Ok(bytes))).await {
            Ok(Ok(())) => Ok(()),
            _ => Err(Gone),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_is_asked_for_by_name() {
        let wanted = |accept: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::ACCEPT, HeaderValue::from_static(accept));
            are_wanted(&headers)
        };

        for accept in ["text/event-stream", "Text/Event-Stream;q=0.9, application/json"] {
            assert!(wanted(accept), "{accept}");
        }
        for accept in [
            "*/*",
            "application/json, text/event-stream",
            "text/event-streams",
            "",
        ] {
            assert!(!wanted(accept), "{accept}");
        }
        assert!(!are_wanted(&HeaderMap::new()));
    }
}
