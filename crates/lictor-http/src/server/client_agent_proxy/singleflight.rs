//! Request coalescing (singleflight). Identical blocking queries share one upstream request while it is in
//! flight.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{Bytes, BytesMut};
use futures_util::future::{BoxFuture, FutureExt as _, Shared, WeakShared};
use http_body_util::{BodyExt as _, Full};
use hyper::header::HeaderMap;
use hyper::{Response, StatusCode};
use parking_lot::Mutex;

use super::connection_pool::RequestClass;
use super::forwarded_request::ForwardedRead;
use super::http2_exchange::UpstreamBody;
use super::{ForwardError, Upstream};
use crate::response::body::Body;

/// Largest response that is buffered and shared between identical blocking queries. For a larger response,
/// each waiting API client needs its own upstream request.
const SHARED_MAX_BYTES: usize = 8 * 1024 * 1024;
/// Largest response that is buffered when only one client is waiting for it. Larger ones are streamed.
const UNSHARED_BUFFER_MAX_BYTES: usize = 64 * 1024;
/// Maximum number of attempts for a coalesced blocking query whose response body the server aborts.
const ATTEMPTS: usize = 3;

type ReadFuture = BoxFuture<'static, Result<Arc<BufferedResponse>, CoalesceError>>;
/// An in-flight request and a sequence number that distinguishes it from a later identical request.
type InFlightEntry = (u64, WeakShared<ReadFuture>);

/// The coalesced requests in flight. Each one lives for as long as a client is waiting for it.
#[derive(Debug, Default)]
pub(super) struct InFlightReads {
    /// The in-flight upstream requests, keyed by their content. A request's future must not be dropped while
    /// this lock is held, because its [`InFlightGuard`] takes the lock on drop.
    requests: Mutex<HashMap<Arc<ForwardedRead>, InFlightEntry>>,
    next_sequence: AtomicU64,
}

/// A fully buffered response that several clients share.
#[derive(Debug)]
struct BufferedResponse {
    status: StatusCode,
    headers: HeaderMap,
    body: Bytes,
}

/// The reason why a coalesced request produced no shareable response.
#[derive(Debug, Clone)]
enum CoalesceError {
    /// The response is too large to buffer. One of the waiting API clients can take it as a stream.
    TooLarge(Arc<Mutex<Option<Response<UpstreamBody>>>>),
    Failed(ForwardError),
}

/// Removes a request from the in-flight map when it completes or is cancelled.
struct InFlightGuard {
    upstream: Arc<Upstream>,
    request: Arc<ForwardedRead>,
    sequence: u64,
}

impl InFlightGuard {
    /// Returns `true` if more than one client is waiting for this request.
    fn is_shared(&self) -> bool {
        let requests = self.upstream.in_flight.requests.lock();
        let future = requests
            .get(&self.request)
            .and_then(|(_, future)| future.upgrade());
        drop(requests);
        // Each waiting API client holds one reference to the shared request, and upgrading the weak reference
        // added another. A count above two therefore means that at least two clients are waiting.
        future.is_some_and(|future| future.strong_count().is_some_and(|refs| refs > 2))
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        let mut requests = self.upstream.in_flight.requests.lock();
        if requests
            .get(&self.request)
            .is_some_and(|(sequence, _)| *sequence == self.sequence)
        {
            requests.remove(&self.request);
        }
    }
}

impl Upstream {
    /// Forwards a blocking query, joining an identical request if one is in flight.
    pub(super) async fn read_coalesced(
        self: Arc<Self>,
        request: Arc<ForwardedRead>,
    ) -> Result<Response<Body>, ForwardError> {
        let large = match self.join_or_start(&request).await {
            Ok(buffered) => {
                let mut response = Response::new(Body::Buffered(Full::new(buffered.body.clone())));
                *response.status_mut() = buffered.status;
                *response.headers_mut() = buffered.headers.clone();
                return Ok(response);
            }
            Err(CoalesceError::Failed(error)) => return Err(error),
            Err(CoalesceError::TooLarge(response)) => response.lock().take(),
        };
        match large {
            Some(response) => Ok(super::box_body(response)),
            // The response was too large to share, and another waiting API client took it as a stream. Send a
            // separate upstream request for this client.
            None => Box::pin(self.read(RequestClass::Large, &request))
                .await
                .map(super::box_body),
        }
    }

    fn join_or_start(self: &Arc<Self>, request: &Arc<ForwardedRead>) -> Shared<ReadFuture> {
        let mut requests = self.in_flight.requests.lock();
        if let Some(future) = requests.get(request).and_then(|(_, future)| future.upgrade()) {
            return future;
        }
        let sequence = self.in_flight.next_sequence.fetch_add(1, Ordering::Relaxed);
        let guard = InFlightGuard {
            upstream: Arc::clone(self),
            request: Arc::clone(request),
            sequence,
        };
        let future = async move {
            let response = guard.upstream.read_buffered(&guard).await;
            // Dropping the guard removes this request from the in-flight map, so a later identical query
            // starts a new one.
            drop(guard);
            response
        };
        let future = future.boxed().shared();
        if let Some(weak) = future.downgrade() {
            requests.insert(Arc::clone(request), (sequence, weak));
        }
        future
    }

    async fn read_buffered(&self, guard: &InFlightGuard) -> Result<Arc<BufferedResponse>, CoalesceError> {
        let mut attempt = 0;
        loop {
            attempt += 1;
            let result = match self.read(RequestClass::Blocking, &guard.request).await {
                // Box the buffering step, so that it takes no space while the query is blocking.
                Ok(response) => Box::pin(buffer_response(response, guard)),
                Err(forward_error) => return Err(CoalesceError::Failed(forward_error)),
            };
            match result.await {
                Ok(result) => return result,
                Err(_) if attempt < ATTEMPTS => {}
                Err(error) => {
                    return Err(CoalesceError::Failed(ForwardError::Failed(
                        error.to_string().into(),
                    )));
                }
            }
        }
    }
}

/// Buffers a response, up to the size limits.
///
/// # Errors
///
/// Returns an error if the server aborts the body.
async fn buffer_response(
    response: Response<UpstreamBody>,
    guard: &InFlightGuard,
) -> io::Result<Result<Arc<BufferedResponse>, CoalesceError>> {
    let (head, mut body) = response.into_parts();
    let mut first = Bytes::new();
    let mut all = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let Ok(data) = frame?.into_data() else { continue };
        if first.is_empty() {
            first = data;
            continue;
        }
        if all.is_empty() {
            all.extend_from_slice(&first);
        }
        all.extend_from_slice(&data);
        if all.len() > SHARED_MAX_BYTES || (all.len() > UNSHARED_BUFFER_MAX_BYTES && !guard.is_shared()) {
            let response = Response::from_parts(head, body.with_prefix(all.freeze()));
            return Ok(Err(CoalesceError::TooLarge(Arc::new(Mutex::new(Some(response))))));
        }
    }
    Ok(Ok(Arc::new(BufferedResponse {
        status: head.status,
        headers: head.headers,
        body: if all.is_empty() { first } else { all.freeze() },
    })))
}
