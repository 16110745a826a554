//! Implements the transport's [`Service`] for the API.

use std::sync::Arc;

use hyper::body::{Body as _, Incoming};
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use hyper::{Request, Response, StatusCode, Uri};
use lictor_http_transport::{Caller, Service};

use super::request_dispatch::{self, ResponseFuture};
use super::{Server, other_datacenter};
use crate::response::body::Body;
use crate::response::json_list_encoder::CHUNK_BYTES;
use crate::response::reply::{AclPolicyHeader, Reply};
use crate::routes::event_stream;

impl Service for Server {
    type Body = Body;
    type Future = ResponseFuture;

    fn call(self: &Arc<Self>, request: Request<Incoming>, caller: &Caller) -> ResponseFuture {
        request_dispatch::call(self, request, caller)
    }

    fn needs_progress(&self) -> bool {
        self.api.node.can_divert() || other_datacenter::may_forward(&self.api)
    }

    fn may_block(uri: &Uri) -> bool {
        request_dispatch::is_potentially_blocking(uri)
    }

    fn is_woken_remotely(future: &ResponseFuture) -> bool {
        matches!(future, ResponseFuture::Handler(..) | ResponseFuture::Logged(_))
    }

    fn is_open_ended(response: &Response<Body>) -> bool {
        let is_text = |kind: &HeaderValue| kind.as_bytes().starts_with(b"text/");
        match response.body() {
            Body::Stream(_) => response.headers().get(CONTENT_TYPE).is_none_or(is_text),
            Body::Forwarded(body) => {
                body.size_hint().exact().is_none()
                    && response.headers().get(CONTENT_TYPE).is_some_and(is_text)
            }
            Body::Buffered(_) | Body::PendingList(..) | Body::Chunked(_) => false,
        }
    }

    fn buffered_bytes(response: &Response<Body>) -> u64 {
        const STREAMED_ESTIMATE_BYTES: u64 = 2 * CHUNK_BYTES as u64;
        match response.body() {
            Body::Buffered(buffered) => buffered.size_hint().exact().unwrap_or(0),
            Body::PendingList(..) | Body::Chunked(_) => STREAMED_ESTIMATE_BYTES,
            // A forwarded body is buffered only up to the flow-control window of the upstream connection.
            Body::Forwarded(forwarded) if !event_stream::is_event_stream(response.headers()) => forwarded
                .size_hint()
                .exact()
                .unwrap_or(STREAMED_ESTIMATE_BYTES)
                .min(STREAMED_ESTIMATE_BYTES),
            // Event streams have nothing to send most of the time.
            Body::Stream(_) | Body::Forwarded(_) => 0,
        }
    }

    fn rejection(status: StatusCode, text: String) -> Response<Body> {
        let reply = if text.is_empty() {
            Reply::empty(status)
        } else {
            Reply::text(status, text)
        };
        reply.into_response(HeaderMap::new(), AclPolicyHeader::Omit, &HeaderMap::new())
    }
}

impl From<Response<Body>> for ResponseFuture {
    fn from(response: Response<Body>) -> Self {
        Self::Ready(Some(response))
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;

    use super::*;

    #[test]
    fn forwarded_responses_count_except_event_streams() {
        let forwarded = |kind: &str| {
            let chunks = http_body_util::StreamBody::new(futures_util::stream::pending());
            let response = Response::builder().header("Content-Type", kind);
            Server::buffered_bytes(&response.body(Body::Forwarded(chunks.boxed_unsync())).unwrap())
        };

        assert_eq!(forwarded("text/event-stream"), 0);
        assert_eq!(forwarded("application/json"), 2 * CHUNK_BYTES as u64);
    }
}
