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

use super::exchange::Passing;
use super::links::Lane;
use super::question::Question;
use super::{Refusal, Upstream};
use crate::answer::body::Body;

/// Largest response that is buffered and shared. For a larger one, each waiter needs its own request.
const SHARED_MAX_BYTES: usize = 8 * 1024 * 1024;
/// Largest response that is buffered when only one client is waiting for it. Larger ones are streamed.
const GATHERED_MAX_BYTES: usize = 64 * 1024;
/// Maximum number of attempts when the server aborts the response body.
const ATTEMPTS: usize = 3;

type Asking = BoxFuture<'static, Result<Arc<Whole>, Unshared>>;
/// An in-flight request and a sequence number that distinguishes it from a later identical request.
type Numbered = (u64, WeakShared<Asking>);

/// The coalesced requests in flight. Each one lives for as long as a client is waiting for it.
#[derive(Debug, Default)]
pub(super) struct Polls {
    /// Locked only for map operations. A request future must not be dropped under this lock, because its
    /// guard takes the lock too.
    open: Mutex<HashMap<Arc<Question>, Numbered>>,
    count: AtomicU64,
}

/// A fully buffered response that several clients share.
#[derive(Debug)]
struct Whole {
    status: StatusCode,
    headers: HeaderMap,
    body: Bytes,
}

/// The reason why a coalesced request produced no shareable response.
#[derive(Debug, Clone)]
enum Unshared {
    /// The response is too large to buffer. One waiter can take it as a stream.
    TooLarge(Arc<Mutex<Option<Response<Passing>>>>),
    Refused(Refusal),
}

/// Removes a request from the in-flight map when it completes or is cancelled.
struct Open {
    upstream: Arc<Upstream>,
    question: Arc<Question>,
    number: u64,
}

impl Open {
    /// Returns `true` if more than one client is waiting for this request.
    fn is_shared(&self) -> bool {
        let open = self.upstream.polls.open.lock();
        let asking = open.get(&self.question).and_then(|(_, asking)| asking.upgrade());
        drop(open);
        // One of the references is the one upgraded here.
        asking.is_some_and(|asking| asking.strong_count().is_some_and(|count| count > 2))
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        let mut open = self.upstream.polls.open.lock();
        if open
            .get(&self.question)
            .is_some_and(|(number, _)| *number == self.number)
        {
            open.remove(&self.question);
        }
    }
}

impl Upstream {
    /// Forwards a blocking query, joining an identical request if one is in flight.
    pub(super) async fn poll(self: Arc<Self>, question: Arc<Question>) -> Result<Response<Body>, Refusal> {
        let large = match self.asking(&question).await {
            Ok(whole) => {
                let mut answer = Response::new(Body::Whole(Full::new(whole.body.clone())));
                *answer.status_mut() = whole.status;
                *answer.headers_mut() = whole.headers.clone();
                return Ok(answer);
            }
            Err(Unshared::Refused(refusal)) => return Err(refusal),
            Err(Unshared::TooLarge(answer)) => answer.lock().take(),
        };
        match large {
            Some(answer) => Ok(super::passed(answer)),
            // Another waiter took the large response, so send a separate request.
            None => Box::pin(self.read(Lane::Long, &question))
                .await
                .map(super::passed),
        }
    }

    fn asking(self: &Arc<Self>, question: &Arc<Question>) -> Shared<Asking> {
        let mut open = self.polls.open.lock();
        if let Some(asking) = open.get(question).and_then(|(_, asking)| asking.upgrade()) {
            return asking;
        }
        let number = self.polls.count.fetch_add(1, Ordering::Relaxed);
        let entry = Open {
            upstream: Arc::clone(self),
            question: Arc::clone(question),
            number,
        };
        let asking = async move {
            let answer = entry.upstream.read_whole(&entry).await;
            // From here on, an identical query starts a new request.
            drop(entry);
            answer
        };
        let asking = asking.boxed().shared();
        if let Some(weak) = asking.downgrade() {
            open.insert(Arc::clone(question), (number, weak));
        }
        asking
    }

    async fn read_whole(&self, entry: &Open) -> Result<Arc<Whole>, Unshared> {
        let mut attempt = 0;
        loop {
            attempt += 1;
            let told = match self.read(Lane::Waiting, &entry.question).await {
                // Box the buffering step, so that it takes no space while the query is blocking.
                Ok(answer) => Box::pin(gather(answer, entry)),
                Err(refusal) => return Err(Unshared::Refused(refusal)),
            };
            match told.await {
                Ok(told) => return told,
                Err(_) if attempt < ATTEMPTS => {}
                Err(error) => return Err(Unshared::Refused(Refusal::Failed(error.to_string().into()))),
            }
        }
    }
}

/// Buffers a response, up to the size limits.
///
/// # Errors
///
/// Returns an error if the server aborts the body.
async fn gather(answer: Response<Passing>, entry: &Open) -> io::Result<Result<Arc<Whole>, Unshared>> {
    let (head, mut body) = answer.into_parts();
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
        if all.len() > SHARED_MAX_BYTES || (all.len() > GATHERED_MAX_BYTES && !entry.is_shared()) {
            let answer = Response::from_parts(head, body.after(all.freeze()));
            return Ok(Err(Unshared::TooLarge(Arc::new(Mutex::new(Some(answer))))));
        }
    }
    Ok(Ok(Arc::new(Whole {
        status: head.status,
        headers: head.headers,
        body: if all.is_empty() { first } else { all.freeze() },
    })))
}
