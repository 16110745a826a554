//! Request forwarding on a client agent. Requests for cluster state are proxied to the agent's upstream
//! server, and the responses are streamed back.
//!
//! ```text
//! request ──agent-local?──yes──> local handlers (`routes`)
//!              │ no
//!              ├─ write ──────────> server   sent at most once; if the response is lost, the outcome is unknown
//!              ├─ read ───────────> server   if the response is lost, retried on another server
//!              └─ blocking query ──> coalesced with identical queries ──> server
//! ```
//!
//! Identical blocking queries share one upstream request while it is in flight. A query that joins late may
//! therefore get a result that is stale by the transit time of the response. `?consistent` queries are never
//! coalesced.
//!
//! Clients do not block each other; see [`pool`]. When a client disconnects, its request is cancelled on the
//! server too.

mod exchange;
mod links;
mod polls;
mod question;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use hyper::header::HeaderMap;
use hyper::http::request::Parts;
use hyper::{Response, StatusCode, Version};
use lictor_node::Node;
use lictor_proto::RaftId;

use self::exchange::{Broken, Passing};
use self::links::{Lane, Links};
use self::polls::Polls;
use self::question::Question;
use super::conn;
use super::timed::Progress;
use crate::answer::body::Body;
use crate::answer::error::ApiError;
use crate::answer::reply::Policy;
use crate::request::body::{self, PassedOn};
use crate::request::ctx::Verb;
use crate::request::query::Query;
use crate::request::shared::Shared;
use crate::routes::stream;

/// How long a request is retried while no server responds.
const PATIENCE: Duration = Duration::from_secs(7);
/// Delay between two attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// How long an in-flight request may still complete on the old server after the agent has switched to another
/// one.
const LAST_WORDS: Duration = Duration::from_millis(500);
/// After a forwarded write has been pending for this long, a half-close by its client is treated as a
/// disconnect. Before that, the half-close may only mark the end of the request.
const HALF_CLOSED_MAX: Duration = Duration::from_secs(1);
/// Largest request body that is sent on the connections for small requests.
const SMALL_MAX_BYTES: u64 = 64 * 1024;

/// Forwards a client agent's requests to its upstream server.
#[derive(Debug)]
pub(crate) struct Upstream {
    node: Node,
    links: Arc<Links>,
    polls: Polls,
}

/// The final error of a forwarded request.
#[derive(Debug, Clone)]
enum Refusal {
    /// The maximum number of forwarded requests is already in flight.
    Busy,
    /// This agent is shutting down.
    Stopping,
    Failed(Arc<str>),
}

impl From<Refusal> for ApiError {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Busy => Self::new(
                StatusCode::TOO_MANY_REQUESTS,
                "too many requests are being forwarded to servers by this client agent, try again later",
            ),
            Refusal::Stopping => Self::new(StatusCode::SERVICE_UNAVAILABLE, "the agent is shutting down"),
            Refusal::Failed(why) => Self::internal(why.to_string()),
        }
    }
}

/// The failure of one forwarding attempt.
enum Failure {
    /// All connections are at their stream limit.
    Busy,
    Lost(Lost),
}

/// A failure to reach a server or to receive its response.
struct Lost {
    why: String,
    /// The server that the request was sent to, if any.
    server: Option<RaftId>,
}

impl Upstream {
    /// Creates the forwarder. Must be called within the runtime that will drive the upstream connections.
    pub(crate) fn new(shared: &Shared) -> Self {
        Self {
            links: Arc::new(Links::new(shared.node.clone(), Arc::clone(&shared.metrics))),
            node: shared.node.clone(),
            polls: Polls::default(),
        }
    }

    /// Aborts forwarded blocking requests and stops retrying. Called at shutdown.
    pub(crate) fn stop(&self) {
        self.links.stop();
    }

    /// Returns `true` if requests for `route` are forwarded. Agent-local endpoints and the event list are
    /// not. The member list is forwarded only once an upstream server is known.
    pub(crate) fn serves(&self, route: &str) -> bool {
        if route == "/v1/event/list" {
            return false;
        }
        match route.strip_prefix("/v1/agent/") {
            None => true,
            Some("members") => self.node.attended().is_some(),
            Some(route) => route.starts_with("force-leave") || route.starts_with("connect/"),
        }
    }

    /// Forwards a request to the upstream server and returns its response. Each kind of request is boxed
    /// separately, which keeps the many blocking queries small.
    pub(crate) fn pass_on(
        self: &Arc<Self>,
        shared: &Arc<Shared>,
        route: &'static str,
        verb: Verb,
        parts: Parts,
        body: Incoming,
    ) -> BoxFuture<'static, Response<Body>> {
        let (this, shared) = (Arc::clone(self), Arc::clone(shared));
        let lane = lane(route, verb, &parts, body.size_hint().exact());
        if verb != Verb::Get {
            return Box::pin(async move {
                let answer = this.write_for_client(lane, route, parts, body).await;
                passed_back(&shared, answer)
            });
        }
        let query = Query::new(parts.uri.query().unwrap_or_default().as_bytes());
        let is_poll = query.non_empty("index").is_some() || query.non_empty("hash").is_some();
        // Event streams cannot be coalesced, because their response never completes.
        let is_shared = is_poll && !query.has("consistent") && !stream::are_wanted(&parts.headers);
        let question = Question::new(&parts);
        drop((parts, body));
        if is_shared {
            return Box::pin(async move {
                let answer = this.poll(question).await;
                passed_back(&shared, answer.map_err(ApiError::from))
            });
        }
        Box::pin(async move {
            let answer = this.read(lane, &question).await;
            passed_back(&shared, answer.map(passed).map_err(ApiError::from))
        })
    }

    /// Forwards a write while watching for its client to disconnect.
    async fn write_for_client(
        &self,
        lane: Lane,
        route: &'static str,
        mut parts: Parts,
        body: Incoming,
    ) -> Result<Response<Body>, ApiError> {
        let progress = parts.extensions.remove::<Arc<Progress>>();
        let (body, broke_off) = PassedOn::new(body);
        let mut answer = std::pin::pin!(self.write(lane, parts, body));
        let mut told = None;
        // Watch only small requests: for a large body, half-close detection would read it byte by byte.
        if let Some(progress) = progress.filter(|_| lane == Lane::Small) {
            told = tokio::time::timeout(HALF_CLOSED_MAX, answer.as_mut()).await.ok();
            if told.is_none() {
                progress.wait();
            }
        }
        let answer = match told {
            Some(answer) => answer,
            None => answer.await,
        };
        answer.map_err(|refusal| {
            if broke_off.load(Ordering::Acquire) {
                body::broken_off(route)
            } else {
                refusal.into()
            }
        })
    }

    /// Sends a write at most once. Retries only if the request was certainly not sent.
    async fn write(&self, lane: Lane, parts: Parts, mut body: PassedOn) -> Result<Response<Body>, Refusal> {
        let request = question::write(parts);
        let deadline = Instant::now() + PATIENCE;
        loop {
            let lost = match self.links.seat(lane, deadline).await {
                Err(Failure::Busy) => return Err(Refusal::Busy),
                Err(Failure::Lost(lost)) => lost,
                Ok(seat) => {
                    let server = seat.server();
                    let gone = async {
                        self.node.attends_another(server).await;
                        tokio::time::sleep(LAST_WORDS).await;
                    };
                    let answer = tokio::select! {
                        biased;
                        answer = seat.write(request.clone(), &mut body) => answer,
                        () = gone => return Err(unknown("lost connection to the server")),
                    };
                    match answer {
                        Ok(answer) => return Ok(passed(answer)),
                        Err(Broken::Unanswered(why)) => return Err(unknown(&why)),
                        Err(Broken::Unsent(error)) => Lost {
                            why: error.to_string(),
                            server: Some(server),
                        },
                    }
                }
            };
            self.before_retry(lost, deadline).await?;
        }
    }

    /// Sends a read, retrying until a server responds or the retry timeout expires.
    async fn read(&self, lane: Lane, question: &Question) -> Result<Response<Passing>, Refusal> {
        let began = Instant::now();
        let again = match self.ask(lane, question, began + PATIENCE).await {
            Ok(answer) => return Ok(answer),
            // Box the retry path, so that it does not enlarge the future of every blocking query.
            Err(failure) => Box::pin(self.read_again(lane, question, began, failure)),
        };
        again.await
    }

    async fn read_again(
        &self,
        lane: Lane,
        question: &Question,
        mut began: Instant,
        mut failure: Failure,
    ) -> Result<Response<Passing>, Refusal> {
        let mut deadline = began + PATIENCE;
        loop {
            let lost = match failure {
                Failure::Busy => return Err(Refusal::Busy),
                Failure::Lost(lost) => lost,
            };
            if lost.server.is_some() && began.elapsed() > RETRY_PAUSE {
                // The server had accepted the request and it was blocking, so restart the retry timeout.
                deadline = Instant::now() + PATIENCE;
            }
            self.before_retry(lost, deadline).await?;
            began = Instant::now();
            failure = match self.ask(lane, question, deadline).await {
                Ok(answer) => return Ok(answer),
                Err(failure) => failure,
            };
        }
    }

    async fn before_retry(&self, lost: Lost, deadline: Instant) -> Result<(), Refusal> {
        if self.links.is_stopping() {
            return Err(Refusal::Stopping);
        }
        if let Some(server) = lost.server {
            self.node.avoid(server);
        }
        let nobody_is_known = lost.server.is_none() && self.node.known_servers().is_empty();
        if nobody_is_known || Instant::now() >= deadline {
            return Err(Refusal::Failed(lost.why.into()));
        }
        tokio::time::sleep(RETRY_PAUSE).await;
        Ok(())
    }

    async fn ask(
        &self,
        lane: Lane,
        question: &Question,
        deadline: Instant,
    ) -> Result<Response<Passing>, Failure> {
        let seat = self.links.seat(lane, deadline).await?;
        let server = seat.server();
        let lost = |error: h2::Error| {
            Failure::Lost(Lost {
                why: error.to_string(),
                server: Some(server),
            })
        };
        let answer = seat.ask(question.request()).map_err(lost)?;
        if lane == Lane::Waiting {
            // No separate check is needed: connections of this class close shortly after the agent switches
            // servers.
            return answer.await.map_err(lost);
        }
        let gone = Box::pin(self.node.attends_another(server));
        tokio::select! {
            biased;
            answer = answer => answer.map_err(lost),
            () = gone => Err(Failure::Lost(Lost {
                why: "lost connection to the server".to_owned(),
                server: Some(server),
            })),
        }
    }
}

fn passed(answer: Response<Passing>) -> Response<Body> {
    answer.map(|body| Body::Passed(body.boxed_unsync()))
}

/// Classifies a request by how it can occupy a connection.
fn lane(route: &str, verb: Verb, parts: &Parts, body_len: Option<u64>) -> Lane {
    if conn::may_wait(&parts.uri) || stream::are_wanted(&parts.headers) {
        return Lane::Waiting;
    }
    let query = Query::new(parts.uri.query().unwrap_or_default().as_bytes());
    let is_small = match (verb, route) {
        (Verb::Get, "/v1/kv/") => !["recurse", "keys", "export"].iter().any(|name| query.has(name)),
        (Verb::Get, _) => route.starts_with("/v1/session/info/") || route.starts_with("/v1/status/"),
        _ => body_len.is_some_and(|len| len <= SMALL_MAX_BYTES),
    };
    if is_small { Lane::Small } else { Lane::Long }
}

/// Converts a forwarding result into the response for this agent's client, adding the operator-configured
/// headers.
fn passed_back(shared: &Shared, answer: Result<Response<Body>, ApiError>) -> Response<Body> {
    let mut answer = answer.unwrap_or_else(|refusal| {
        refusal
            .into_reply()
            .into_response(HeaderMap::new(), Policy::Allow, &HeaderMap::new())
    });
    for (name, value) in &*shared.options().response_headers {
        answer.headers_mut().entry(name).or_insert_with(|| value.clone());
    }
    // The upstream response is HTTP/2, and its version must not affect keep-alive on the client's connection.
    *answer.version_mut() = Version::HTTP_11;
    answer
}

fn unknown(why: &str) -> Refusal {
    Refusal::Failed(format!("rpc error making call: {why}; the outcome is unknown").into())
}
