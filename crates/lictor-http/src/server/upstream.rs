//! The API of a client agent: what concerns the cluster is passed on to the server that the agent attends, and what that
//! server answers is passed back as it comes.
//!
//! ```text
//! request ──about this agent?──yes──> routes (see `routes`)
//!              │ no
//!              ├─ write ────────────> server      sent once; lost on the way: the outcome is unknown
//!              ├─ read ─────────────> server      lost on the way: asked again, of another server
//!              └─ read that waits ──> one question for all who ask the same ──> server
//! ```
//! Reads that wait and ask the same share one question as long as it is under way. So who joins may be told what was so
//! just before, by as much as the answer is on its way; with `?consistent` nothing is shared.
//!
//! Clients do not hold each other up: see [`links`]. Whoever leaves takes its request along, at the server too.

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

/// How long servers are asked again and again for something that none answers.
const PATIENCE: Duration = Duration::from_secs(7);
/// The pause between two attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// How long a server that is not attended any more may take to answer a write.
const LAST_WORDS: Duration = Duration::from_millis(500);
/// A client that closes its half of the connection, and has waited for so long, is taken for gone. Before that it may be
/// one that says in this way that its request is over.
const HALF_CLOSED_MAX: Duration = Duration::from_secs(1);
/// Longer bodies do not go where small requests do.
const SMALL_MAX_BYTES: u64 = 64 * 1024;

/// The way to the servers.
#[derive(Debug)]
pub(crate) struct Upstream {
    node: Node,
    links: Arc<Links>,
    polls: Polls,
}

/// Why a client gets no answer of a server.
#[derive(Debug, Clone)]
enum Refusal {
    /// As many requests are under way as may be.
    Busy,
    /// This agent stops.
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

/// Why a request was not answered, or could not be sent.
enum Failure {
    /// All connections are full.
    Busy,
    Lost(Lost),
}

/// Why a server has not answered.
struct Lost {
    why: String,
    /// Whom it was asked of, if anybody.
    server: Option<RaftId>,
}

impl Upstream {
    /// Must be called within the runtime that connections are to live on.
    pub(crate) fn new(shared: &Shared) -> Self {
        Self {
            links: Arc::new(Links::new(shared.node.clone(), Arc::clone(&shared.metrics))),
            node: shared.node.clone(),
            polls: Polls::default(),
        }
    }

    /// From now on nothing is waited for: this agent stops.
    pub(crate) fn stop(&self) {
        self.links.stop();
    }

    /// Whether servers answer on a route: on all but those about this agent and the events that reached it. Before any
    /// server is known the agent tells of itself alone.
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

    /// Passes a request to a route on to a server, and its answer back. Each kind of request has a box of its own size: many
    /// wait.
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
        // A stream of events has no end to wait for.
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

    /// Sends a write for as long as its client is there.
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
        // Of a long body each byte would be looked at.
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

    /// Sends a write once.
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

    /// Asks until a server answers.
    async fn read(&self, lane: Lane, question: &Question) -> Result<Response<Passing>, Refusal> {
        let began = Instant::now();
        let again = match self.ask(lane, question, began + PATIENCE).await {
            Ok(answer) => return Ok(answer),
            // Those that wait are not to keep room for it.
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
                // It was taken and waited for: patience begins anew.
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
            // Its connection ends soon after the server is left.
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

/// What a request holds up, if anything.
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

/// An answer as this agent's clients see it.
fn passed_back(shared: &Shared, answer: Result<Response<Body>, ApiError>) -> Response<Body> {
    let mut answer = answer.unwrap_or_else(|refusal| {
        refusal
            .into_reply()
            .into_response(HeaderMap::new(), Policy::Allow, &HeaderMap::new())
    });
    for (name, value) in &*shared.options().response_headers {
        answer.headers_mut().entry(name).or_insert_with(|| value.clone());
    }
    // The server's is that of its connection with this agent, which says nothing of keeping the client's.
    *answer.version_mut() = Version::HTTP_11;
    answer
}

fn unknown(why: &str) -> Refusal {
    Refusal::Failed(format!("rpc error making call: {why}; the outcome is unknown").into())
}
