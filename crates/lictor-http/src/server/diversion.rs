//! Forwards the requests of a server that lags to the leader, which serves them like those of a client agent.
//!
//! For each request that needs current state, the server saves what it would need to forward the request. If the server
//! starts to lag before the handler has finished, it abandons the handler and forwards the request. A write keeps its
//! identity (its idempotency key), so it is applied once even if the handler has proposed it already. Stale reads,
//! snapshots and requests with `?noforward` stay with this server.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Context;

use futures_util::future::BoxFuture;
use hyper::Response;
use hyper::header::HeaderValue;
use hyper::http::request::Parts;
use lictor_http_transport::{Caller, ForeignOrigin, RequestProgress};
use lictor_node::{
    AttemptEnd, Consistency, LagSignal, Node, OutgoingWrite, ProposeError, RequestWrite, TunnelPeer,
    WriteStatus,
};
use lictor_proxy::{
    BodyBudget, ForwardError, ForwardedRequest, ForwardedWrite, Proxy, ReplayBody, RequestClass,
};
use lictor_proxy::{WritesSince, X_APPLIED, X_ORIGIN_DATACENTER, X_ORIGIN_NODE, attempt_header};
use percent_encoding::{NON_ALPHANUMERIC, percent_decode, utf8_percent_encode};
use tokio::sync::Semaphore;

use super::forwarding;
use super::request_defaults::Hold;
use super::request_timing::Trace;
use crate::request::acl::RequestAuthorizer;
use crate::request::api_state::ApiState;
use crate::request::context::{RequestContext, Verb, X_TOKEN};
use crate::request::datacenters::X_SIZE_LIMITS;
use crate::request::rate_limit::X_ABOVE_RPC_RATE;
use crate::request::read_options;
use crate::request::route::{BodyKind, HandlerFuture, Leader, Repeat, Route, RunsOn};
use crate::response::body::Body;
use crate::response::error::ApiError;
use crate::response::rendering::X_BASE;

/// Maximum length of the node name in a request from another datacenter. The peer handshake has the same limit.
const NODE_NAME_MAX_BYTES: usize = 512;

/// The connections and limits with which a lagging server forwards requests to its leader.
pub(crate) struct Diverter {
    pub(super) proxy: Proxy,
    api: Arc<ApiState>,
    bodies: BodyBudget,
    /// Limits the forwarded requests of each class. A request above the limit stays with its handler on this server.
    room: [Arc<Semaphore>; RequestClass::ALL.len()],
}

/// A request that this server is executing, saved so that it can be forwarded to the leader if this server starts to lag.
pub(crate) struct Diversion {
    diverter: Arc<Diverter>,
    signal: LagSignal,
    route: &'static Route,
    class: RequestClass,
    hold: Hold,
    request: ForwardedRequest,
    authz: RequestAuthorizer,
    caller: Caller,
    write: Option<Box<DivertedWrite>>,
}

struct DivertedWrite {
    body: ReplayBody,
    /// The write's idempotency key. `None` if the write is not safe to retry, so it can be forwarded only before its
    /// handler starts.
    identity: Option<Arc<RequestWrite>>,
    progress: Option<Arc<RequestProgress>>,
    /// Whether this server's `rpc_rate` applies to the request, but is checked by the handler instead of on admission.
    is_rate_left_to_handler: bool,
}

impl Diverter {
    /// Must be called within the runtime that will drive the connections to the leader.
    pub(super) fn new(api: &Arc<ApiState>, node: &Node) -> Arc<Self> {
        let proxy = Proxy::new(node.destination(), Arc::clone(&api.forwarding));
        Arc::new(Self {
            room: RequestClass::ALL.map(|class| Arc::new(Semaphore::new(proxy.capacity(class)))),
            proxy,
            api: Arc::clone(api),
            bodies: BodyBudget::default(),
        })
    }

    /// Returns whether this server would forward a request if it lagged.
    pub(super) fn accepts(ctx: &RequestContext) -> bool {
        let (route, query) = (ctx.route, ctx.query());
        let is_stale = || {
            // A transaction with `?stale` counts as a stale read only without ACLs. With ACLs, its token is resolved in
            // the current state, which a lagging server lacks.
            let may_read =
                ctx.verb == Verb::Get || route.body == BodyKind::Transaction && !ctx.api.acl.is_enabled();
            may_read
                && (route.is_cached(ctx.param(), query)
                    || matches!(read_options::consistency(query), Ok(Consistency::Stale)))
        };
        // A write that is not safe to retry cannot be forwarded once its handler has started. It qualifies only if this
        // server lags already.
        let is_repeatable = || ctx.verb == Verb::Get || route.repeat != Repeat::Never;
        route.policy.runs_on == RunsOn::Server
            && route.policy.leader != Leader::Optional
            && route.body != BodyKind::Snapshot
            && ctx.caller.peer() != Some(TunnelPeer::Server)
            && ctx.api.node.can_divert()
            && !is_stale()
            && !query.has("noforward")
            && (is_repeatable() || ctx.api.node.replica().is_lagging())
    }

    /// Saves a request that [`Self::accepts`], so that it can be forwarded later. `identity` is the idempotency key of a write.
    pub(super) fn save(
        self: &Arc<Self>,
        ctx: &mut RequestContext,
        parts: &Parts,
        hold: Hold,
        identity: Option<Arc<RequestWrite>>,
    ) -> Option<Box<Diversion>> {
        let mut request = ForwardedRequest::new(parts, forwarding::requested_wait(ctx.query()), false);
        if ctx.caller.is_agent() {
            request.arrived = request
                .arrived
                .checked_sub(ctx.waited())
                .unwrap_or(request.arrived);
            for name in [X_BASE, X_ABOVE_RPC_RATE, X_SIZE_LIMITS, X_APPLIED] {
                // Copy the value. The original is a slice of hyper's read buffer, and would keep all of it allocated.
                if let Some(Ok(value)) = parts
                    .headers
                    .get(&name)
                    .map(|value| HeaderValue::from_bytes(value.as_bytes()))
                {
                    request.set_header(name, value);
                }
            }
        }
        let class = forwarding::classify(ctx.route, ctx.verb, parts, ctx.content_length());
        let write = match ctx.verb {
            Verb::Get => None,
            _ => Some(Box::new(DivertedWrite {
                body: ctx.record_body(&self.bodies)?,
                identity,
                progress: parts.extensions.get().cloned(),
                is_rate_left_to_handler: !ctx.caller.is_member()
                    && ctx.route.policy.rate.is_left_to_handler(ctx.verb, ctx.query()),
            })),
        };
        Some(Box::new(Diversion {
            diverter: Arc::clone(self),
            signal: ctx.api.node.replica().lag_signal(),
            route: ctx.route,
            class,
            hold,
            request,
            authz: ctx.authz().clone(),
            caller: ctx.caller.clone(),
            write,
        }))
    }
}

impl Diversion {
    /// If this server has started to lag and has capacity, returns a future that forwards the request to the leader.
    /// `handler` is then no longer polled. Call this before each poll of the handler, and [`Self::after_poll`] after it.
    pub(super) fn poll(
        slot: &mut Option<Box<Self>>,
        handler: &mut HandlerFuture,
        trace: &mut Trace,
        cx: &mut Context<'_>,
    ) -> Option<BoxFuture<'static, Response<Body>>> {
        let is_due = Pin::new(&mut slot.as_mut()?.signal).poll(cx).is_ready();
        // A write without an identity is not safe to retry, so it can be forwarded only before its handler is first
        // polled. If this server does not lag now, drop the saved request.
        let is_last_chance = |this: &Self| this.write.as_ref().is_some_and(|write| write.identity.is_none());
        let this = slot
            .take_if(|this| is_due || is_last_chance(this))
            .filter(|_| is_due)?;
        let room = Arc::clone(&this.diverter.room[this.class as usize])
            .try_acquire_owned()
            .ok()?;
        if this.write.as_ref().is_some_and(|write| !write.body.can_rewind()) {
            return None;
        }
        if this.class == RequestClass::Blocking {
            trace.ignore_latency();
        }
        // The handler may be waiting in a lock's queue. Keep it alive until the leader has responded, because dropping
        // it would give up the queue position that the forwarded request takes over.
        let handler = std::mem::replace(handler, Box::pin(std::future::pending()));
        let waiter = Some(handler).filter(|_| this.write.is_some() && this.class == RequestClass::Blocking);
        Some(this.hold.apply(Box::pin(async move {
            let response = this.forward(Box::new(room)).await;
            drop(waiter);
            response
        })))
    }

    /// Once the handler retries its write, makes a half-close by the API client cancel the request. A client that has
    /// given up may send a newer write elsewhere, and the retry would overwrite it.
    pub(super) fn after_poll(&mut self, cx: &Context<'_>) {
        let Some(write) = &mut self.write else { return };
        let is_repeating = |_: &mut _| {
            write
                .identity
                .as_ref()
                .is_some_and(|identity| identity.is_repeating())
        };
        if let Some(progress) = write.progress.take_if(is_repeating) {
            progress.mark_blocking();
            cx.waker().wake_by_ref();
        }
    }

    async fn forward(mut self, room: Box<dyn std::fmt::Debug + Send + Sync>) -> Response<Body> {
        // Send the token and the node name explicitly. Otherwise the leader would use its own default token, and its
        // own name as the request's default node.
        if let Some(Ok(secret)) = self.authz.secret_for_leader().map(HeaderValue::try_from) {
            self.request.set_header(X_TOKEN, secret);
        }
        name_origin(&mut self.request, &self.caller);
        let (Diverter { proxy, api, .. }, route) = (&*self.diverter, self.route);
        let Some(write) = self.write else {
            let response = proxy.read(self.class, &self.request, Some(room)).await;
            return forwarding::with_agent_headers(api, to_response(route, response));
        };
        let write = *write;
        // Apply `rpc_rate` in place of the abandoned handler. If the handler has proposed the write, it has checked the
        // limit already.
        let is_unsent = write
            .identity
            .as_ref()
            .is_none_or(|identity| identity.status() == WriteStatus::NotApplied);
        if write.is_rate_left_to_handler && is_unsent && api.admit_rate(false, None).is_err() {
            self.request
                .set_header(X_ABOVE_RPC_RATE, HeaderValue::from_static("1"));
        }
        let is_relayed = write
            .identity
            .as_ref()
            .is_some_and(|identity| identity.is_relayed());
        let forwarded = ForwardedWrite {
            request: self.request.to_request(),
            body: write.body,
            write: match write.identity {
                Some(_) if route.repeat == Repeat::Freely => OutgoingWrite::idempotent(),
                Some(identity) => identity.to_outgoing(),
                None => OutgoingWrite::at_most_once(),
            },
            since: WritesSince::Destination,
            arrived: self.request.arrived,
            progress: write.progress,
            is_for_leader: false,
        };
        let result = proxy.write(self.class, forwarded, Some(room)).await;
        let end = match &result {
            Ok((_, end)) => *end,
            Err(ForwardError::OutcomeUnknown(_)) => AttemptEnd::Lost,
            Err(ForwardError::BodyAborted) => AttemptEnd::Refused,
            Err(_) => AttemptEnd::Declined,
        };
        let mut response = to_response(route, result.map(|(response, _)| response));
        response
            .headers_mut()
            .extend(attempt_header(end).filter(|_| is_relayed));
        forwarding::with_agent_headers(api, response)
    }
}

/// Converts the leader's response. Errors get the texts that this server would have sent itself.
fn to_response(route: &Route, result: Result<Response<lictor_proxy::Body>, ForwardError>) -> Response<Body> {
    let error: ApiError = match result {
        Ok(response) => return forwarding::passed_through(response),
        Err(ForwardError::Failed(_)) => ProposeError::NoLeader.into(),
        Err(ForwardError::OutcomeUnknown(_)) => ProposeError::OutcomeUnknown.into(),
        Err(error) => forwarding::to_api_error(route, &error),
    };
    forwarding::error_response(error)
}

/// If `caller` is another agent, adds headers with its node name and datacenter to a request that this server forwards.
pub(super) fn name_origin(request: &mut ForwardedRequest, caller: &Caller) {
    let datacenter = caller.foreign().map(|origin| &*origin.datacenter);
    for (header, name) in [(X_ORIGIN_NODE, caller.agent()), (X_ORIGIN_DATACENTER, datacenter)] {
        let encoded = name.map(|name| utf8_percent_encode(name, NON_ALPHANUMERIC).to_string());
        if let Some(Ok(value)) = encoded.map(HeaderValue::try_from) {
            request.set_header(header, value);
        }
    }
}

/// For a request that another server has forwarded, returns the agent that first received it, as named by [`name_origin`].
pub(super) fn original_caller(caller: &Caller, headers: &hyper::HeaderMap) -> Option<Caller> {
    let Caller::Agent {
        peer: peer @ (TunnelPeer::Server | TunnelPeer::ForeignServer),
        may_exchange_keys,
        ref foreign,
        ..
    } = *caller
    else {
        return None;
    };
    let name = |header| percent_decode(headers.get(header)?.as_bytes()).decode_utf8().ok();
    let node = name(X_ORIGIN_NODE)?;
    let (node, foreign) = if let Some(origin) = foreign {
        // The caller is named `NODE.DATACENTER`. Take only the node from the header, and the datacenter from the
        // handshake, so that a server of one datacenter cannot pose as an agent of another.
        let is_valid = (1..=NODE_NAME_MAX_BYTES).contains(&node.len()) && !node.contains(char::is_control);
        (
            is_valid.then(|| format!("{node}.{}", origin.datacenter).into())?,
            foreign.clone(),
        )
    } else {
        let origin = name(X_ORIGIN_DATACENTER).map(|datacenter| ForeignOrigin {
            datacenter: datacenter.into(),
            address: None,
        });
        (node.into(), origin.map(Arc::new))
    };
    Some(Caller::Agent {
        node,
        may_exchange_keys,
        peer,
        foreign,
    })
}
