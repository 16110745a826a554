//! Forwards a write to a server, and retries it if the response is lost and its [`OutgoingWrite`] allows that.
//!
//! A retry is safe because every attempt carries the write's *identity*, an idempotency key by which the leader
//! recognizes a duplicate.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use hyper::header::HeaderValue;
use hyper::{Request, Response, StatusCode};
use lictor_http_transport::RequestProgress;
use lictor_node::{AttemptEnd, OutgoingWrite, RPC_HOLD_TIMEOUT, Verdict, WriteIdentity, hold_timeout};
use lictor_proto::RaftId;
use tokio_util::sync::CancellationToken;

use crate::connection_pool::StreamPermit;
use crate::http2_exchange::{UpstreamBody, WriteError};
use crate::write_headers::{X_APPLIED, X_WRITE, encode_identity, take_applied, take_attempt_end};
use crate::{AttemptError, Body, ConnectionError, ForwardError, Guard, Proxy, ReplayBody, RequestClass};
use crate::{RETRY_DELAY, box_body, forwarded_request};

/// Some API clients half-close their connection just to mark the end of a request. A half-close therefore
/// counts as a disconnect only after a forwarded write has been pending for this long, or before it is repeated.
const HALF_CLOSE_GRACE: Duration = Duration::from_secs(1);
/// Minimum time left for the retries of a write after its connection is lost. Detecting the dead connection can use up
/// the whole hold timeout, which would leave no time for a retry.
const REPEAT_TIME_MIN: Duration = Duration::from_secs(2);

type Exchange = BoxFuture<'static, Result<Response<UpstreamBody>, WriteError>>;

/// A write to forward.
#[derive(Debug)]
pub struct ForwardedWrite {
    /// The request without its body, from [`write_request`](crate::write_request) or
    /// [`ForwardedRequest::to_request`](crate::ForwardedRequest::to_request).
    pub request: Request<()>,
    /// The request body, positioned at its start.
    pub body: ReplayBody,
    /// The write's identity (its idempotency key), and the record of its attempts so far.
    pub write: OutgoingWrite,
    /// Where to get the committed log index that the write's identity includes.
    pub since: WritesSince,
    /// When the request arrived at the first agent. Each attempt tells the server how much time has passed since then.
    pub arrived: Instant,
    /// The API client's connection, if its disconnect is visible only as a TCP half-close. Used to cancel the write.
    pub progress: Option<Arc<RequestProgress>>,
    /// Whether a client agent sends the first attempt straight to the leader, if it has a connection there. Set it only
    /// for a write that is safe to retry, because a failed attempt is retried at the upstream server.
    pub is_for_leader: bool,
}

/// Where a write gets the committed log index that its identity includes. The leader looks for an earlier attempt of
/// the write among the entries after that index.
#[derive(Debug, Clone)]
pub enum WritesSince {
    /// Use an index of the cluster of the server that receives the write.
    Destination,
    /// Use an index of the datacenter with this name, to which the receiving server forwards the write. If that server
    /// knows no such index, the write is sent without an identity.
    Datacenter(Box<str>),
    /// Use no index, and send the write without an identity.
    Omitted,
}

/// The state of a write between its attempts.
struct Attempts {
    forwarded: ForwardedWrite,
    class: RequestClass,
    deadline: Instant,
    has_lost_connection: bool,
    /// An earlier attempt that may still be waiting in a lock's queue at the previous server. It stays open during the
    /// retry, because cancelling it would make the session lose its position in the queue.
    abandoned: Option<Exchange>,
}

impl Proxy {
    /// Forwards a write while watching for its client to disconnect. Also returns how its last attempt has ended.
    ///
    /// # Errors
    ///
    /// Returns [`ForwardError::OutcomeUnknown`] if the write may have had an effect. Any other error means that it had none.
    pub async fn write(
        &self,
        class: RequestClass,
        forwarded: ForwardedWrite,
        guard: Guard,
    ) -> Result<(Response<Body>, AttemptEnd), ForwardError> {
        // Watch for a client disconnect only if the request is small. The check reads one byte at a time from
        // the socket, which would slow down a large upload.
        let progress = forwarded
            .progress
            .clone()
            .filter(|_| class == RequestClass::Small);
        // The hold timeout limits the search for a server. A blocking request may already have waited here for a lock
        // for longer than that, so its timeout starts now, and not at its arrival.
        let deadline = match class {
            RequestClass::Blocking => Instant::now(),
            _ => forwarded.arrived,
        } + hold_timeout();
        let mut attempts = Attempts {
            forwarded,
            class,
            deadline,
            has_lost_connection: false,
            abandoned: None,
        };
        let result = {
            let mut result = std::pin::pin!(self.send_write(&mut attempts));
            match progress {
                Some(progress) => {
                    if let Ok(early) = tokio::time::timeout(HALF_CLOSE_GRACE, result.as_mut()).await {
                        early
                    } else {
                        progress.mark_blocking();
                        result.await
                    }
                }
                None => result.await,
            }
        };
        match result {
            Ok((response, end)) => Ok((box_body(response, guard), end)),
            Err(_) if attempts.forwarded.body.is_aborted() => Err(ForwardError::BodyAborted),
            Err(error) if attempts.forwarded.write.is_in_doubt() => {
                Err(ForwardError::OutcomeUnknown(match error {
                    ForwardError::OutcomeUnknown(reason) => reason,
                    // An earlier attempt may have been applied, and a later one has failed. Do not report the later
                    // error: a client takes a text such as "No cluster leader" to mean that the write had no effect.
                    _ => "the response was lost, and no server has confirmed the write since".to_owned(),
                }))
            }
            Err(ForwardError::OutcomeUnknown(reason)) => {
                Err(ForwardError::Failed(format!("rpc error making call: {reason}")))
            }
            Err(error) => Err(error),
        }
    }

    async fn send_write(
        &self,
        attempts: &mut Attempts,
    ) -> Result<(Response<UpstreamBody>, AttemptEnd), ForwardError> {
        let (mut cluster, mut distant_since) = (None, None);
        if attempts.forwarded.is_for_leader
            && let Some((permit, abandoned)) = self.pool.acquire_direct()
        {
            cluster = self.destination.cluster();
            if let Some(result) = self.write_directly(attempts, permit, abandoned).await? {
                return Ok(result);
            }
        }
        loop {
            // The identity of a write to another datacenter includes a committed index of that datacenter. A leader
            // that has restarted declines an index from before its start, because it cannot look for duplicates that
            // far back. So fetch a new index for each attempt, unless an earlier attempt may have been applied.
            if let WritesSince::Datacenter(name) = &attempts.forwarded.since
                && !attempts.forwarded.write.is_in_doubt()
            {
                let asking = Box::pin(self.destination.writes_since_in(name, attempts.deadline));
                distant_since = asking.await.or(distant_since);
            }
            let permit = match self.pool.acquire(attempts.class, attempts.deadline).await {
                Ok(permit) => permit,
                Err(AttemptError::Busy) => return Err(self.busy()),
                Err(AttemptError::Connection(error)) => {
                    self.before_retry(attempts.class, error, attempts.deadline)
                        .await?;
                    continue;
                }
            };
            let (server, forwarded) = (permit.server(), &mut attempts.forwarded);
            let before = std::mem::replace(&mut cluster, self.destination.cluster());
            if before.is_some() && before != cluster && forwarded.write.is_in_doubt() {
                return Err(ForwardError::OutcomeUnknown(
                    "the cluster was recovered or rebuilt".to_owned(),
                ));
            }
            let Some(body) = forwarded.body.rewind() else {
                return Err(ForwardError::OutcomeUnknown(
                    "the request is too large to send again".to_owned(),
                ));
            };
            let committed = self
                .destination
                .writes_since(server)
                .and_then(|own| match forwarded.since {
                    WritesSince::Destination => Some(own),
                    WritesSince::Datacenter(_) => distant_since,
                    WritesSince::Omitted => None,
                });
            let Some(identity) = forwarded.write.start(committed) else {
                let reason = "the server does not deduplicate writes".to_owned();
                self.before_retry(
                    attempts.class,
                    ConnectionError { reason, server: None },
                    attempts.deadline,
                )
                .await?;
                continue;
            };
            let left = self.destination.changed(server);
            match attempts.send(permit, identity, body, left).await? {
                Ok(result) => return Ok(result),
                Err(error) => {
                    self.before_retry(attempts.class, error, attempts.deadline)
                        .await?;
                }
            }
        }
    }

    /// Sends a write to the leader. Returns `None` if it must continue at the upstream server.
    async fn write_directly(
        &self,
        attempts: &mut Attempts,
        permit: StreamPermit,
        abandoned: CancellationToken,
    ) -> Result<Option<(Response<UpstreamBody>, AttemptEnd)>, ForwardError> {
        let forwarded = &mut attempts.forwarded;
        let committed =
            (self.destination.server()).and_then(|upstream| self.destination.writes_since(upstream));
        let Some((committed, body)) =
            committed.and_then(|committed| Some((committed, forwarded.body.rewind()?)))
        else {
            return Ok(None);
        };
        let Some(identity) = forwarded.write.start(Some(committed)) else {
            return Ok(None);
        };
        // Ask the leader for its applied index, so that this agent's next stale reads can wait for the write. An
        // idempotent write, such as a session renewal, changes nothing that a read returns.
        if !forwarded.write.is_idempotent() {
            (forwarded.request.headers_mut()).insert(X_APPLIED, HeaderValue::from_static(""));
        }
        self.metrics.direct.inc();
        let result = attempts
            .send(permit, identity, body, abandoned.cancelled())
            .await?;
        // If the leader's rate limit has refused the write, retry at the upstream server, which applies a limit of its own.
        let is_over_limit = |(response, end): &(Response<_>, AttemptEnd)| {
            *end == AttemptEnd::Refused
                && matches!(
                    response.status(),
                    StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE
                )
        };
        if let Some((mut response, end)) = result.ok().filter(|result| !is_over_limit(result)) {
            if let Some(applied) = take_applied(response.headers_mut()) {
                self.destination.record_direct_write(applied);
            }
            return Ok(Some((response, end)));
        }
        attempts.forwarded.request.headers_mut().remove(X_APPLIED);
        self.metrics.direct_fallbacks.inc();
        // Pause before the retry. The API client may have disconnected, and sent a newer write to another agent, which
        // the retry would overwrite. The pause lets this agent notice the disconnect and cancel the write.
        tokio::time::sleep(RETRY_DELAY).await;
        Ok(None)
    }
}

impl Attempts {
    /// Sends the write once. Returns `Ok(Ok(_))` with a response to pass to the client, or `Ok(Err(_))` with the reason
    /// for a retry.
    async fn send(
        &mut self,
        permit: StreamPermit,
        identity: Option<WriteIdentity>,
        body: ReplayBody,
        left: impl Future<Output = ()>,
    ) -> Result<Result<(Response<UpstreamBody>, AttemptEnd), ConnectionError>, ForwardError> {
        let server = permit.server();
        match self.exchange(permit, identity, body, left).await {
            Ok(mut response) => {
                // A server reports how an attempt has ended only if the attempt had an identity. Any other response is final.
                let end = identity.map_or(AttemptEnd::Completed, |_| {
                    take_attempt_end(response.headers_mut())
                });
                Ok(self
                    .judge_response(server, response, end)?
                    .map(|response| (response, end)))
            }
            Err(error) => self.judge_failure(server, error).map(Err),
        }
    }

    /// Sends the write once, and waits for the response. `left` completes when this process switches to another server.
    /// A write that is safe to retry stops waiting then. Any other write waits for as long as the server is reachable.
    async fn exchange(
        &mut self,
        permit: StreamPermit,
        identity: Option<WriteIdentity>,
        body: ReplayBody,
        left: impl Future<Output = ()>,
    ) -> Result<Response<UpstreamBody>, WriteError> {
        let forwarded = &self.forwarded;
        let mut request =
            forwarded_request::with_time_waited(forwarded.request.clone(), forwarded.arrived.elapsed());
        if let Some(value) = identity.as_ref().and_then(encode_identity) {
            request.headers_mut().insert(X_WRITE, value);
        }
        let mut exchange: Exchange = Box::pin(permit.send_write(request, body));
        if forwarded.write.can_repeat(identity.as_ref()) {
            tokio::select! {
                biased;
                result = &mut exchange => return result,
                () = left => {}
            }
            if self.forwarded.body.can_rewind() {
                self.abandoned = Some(exchange).filter(|_| self.class == RequestClass::Blocking);
                return Err(WriteError::NoResponse("lost connection to the server".to_owned()));
            }
        }
        exchange.await
    }

    /// Decides whether a server's response is final. Returns the response if so, or else the reason for a retry.
    fn judge_response(
        &mut self,
        server: RaftId,
        response: Response<UpstreamBody>,
        end: AttemptEnd,
    ) -> Result<Result<Response<UpstreamBody>, ConnectionError>, ForwardError> {
        let write = &mut self.forwarded.write;
        let unknown = |reason: &str| Err(ForwardError::OutcomeUnknown(reason.to_owned()));
        let is_stopping = response.status() == StatusCode::SERVICE_UNAVAILABLE;
        match write.finish(end) {
            Verdict::Unknown if end == AttemptEnd::Refused => {
                tracing::debug!(%server, status = %response.status(), "server refused the repeat of a write");
                return unknown("the response was lost, and the server could not repeat the write");
            }
            Verdict::Unknown => return unknown("the leader did not respond"),
            // A blocking write may have waited for a lock until long after its deadline, and then its server has
            // stopped or lost the leader. Give the write a new deadline, so that it has time to find another server.
            Verdict::Retry
                if self.class == RequestClass::Blocking && (is_stopping || end == AttemptEnd::Lost) =>
            {
                self.record_lost_connection();
            }
            // This process only relays the write. If the leader has declined the index in the identity as too old, a retry
            // from here would be declined again. Pass the response back to the sender, which can choose a newer index.
            Verdict::Retry if write.is_relayed() && !write.is_in_doubt() && !is_stopping => {
                return Ok(Ok(response));
            }
            Verdict::Retry if Instant::now() < self.deadline && self.forwarded.body.can_rewind() => {}
            Verdict::Retry if write.is_in_doubt() => return unknown("the leader did not respond"),
            Verdict::Respond | Verdict::Retry => return Ok(Ok(response)),
        }
        self.watch_for_disconnect();
        let reason = if is_stopping {
            "the server is shutting down"
        } else {
            "No cluster leader"
        };
        Ok(Err(ConnectionError {
            reason: reason.to_owned(),
            server: is_stopping.then_some(server),
        }))
    }

    /// Handles an attempt that got no response. Returns the reason for a retry, or fails if the write cannot be retried.
    fn judge_failure(&mut self, server: RaftId, error: WriteError) -> Result<ConnectionError, ForwardError> {
        let (end, reason) = match error {
            WriteError::NotSent(error) => (AttemptEnd::Declined, error.to_string()),
            WriteError::NoResponse(reason) => (AttemptEnd::Lost, reason),
        };
        if self.forwarded.write.finish(end) == Verdict::Unknown || !self.forwarded.body.can_rewind() {
            return Err(ForwardError::OutcomeUnknown(reason));
        }
        if end == AttemptEnd::Lost {
            self.record_lost_connection();
            self.watch_for_disconnect();
        }
        Ok(ConnectionError {
            reason,
            server: Some(server),
        })
    }

    /// Extends the deadline after a lost connection, so that the write has time for retries. A write that does not
    /// block gets only one extension.
    fn record_lost_connection(&mut self) {
        let is_first = !std::mem::replace(&mut self.has_lost_connection, true);
        let (now, arrived) = (Instant::now(), self.forwarded.arrived);
        if self.class == RequestClass::Blocking {
            self.deadline = now + hold_timeout();
        } else if is_first {
            self.deadline = self
                .deadline
                .max(arrived + RPC_HOLD_TIMEOUT)
                .max(now + REPEAT_TIME_MIN);
        }
    }

    /// From now on, cancels the write if the API client half-closes its connection. A client that has given up may send
    /// a newer write elsewhere, and a retry of the old write would overwrite it.
    fn watch_for_disconnect(&self) {
        if let Some(progress) = &self.forwarded.progress {
            progress.mark_blocking();
        }
    }
}
