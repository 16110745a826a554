//! The receiving server's side of write retries. It runs the handler under the write's identity (its idempotency key),
//! and reports to the forwarding agent whether the attempt had an effect.

use std::sync::Arc;

use hyper::http::request::Parts;
use lictor_node::{AttemptEnd, RequestWrite, TunnelPeer, WriteStatus};
use lictor_proxy::{attempt_header, decode_identity};
use lictor_state::Outcome;

use crate::request::context::{self, RequestContext, Verb};
use crate::request::route::{HandlerFuture, Repeat, Route};
use crate::response::error::ApiError;
use crate::response::reply::Reply;

/// Returns the identity (the idempotency key) of a write. A write has one if the forwarding agent has sent one, or if
/// `can_divert` is set, because this server may then retry the write at the leader.
///
/// # Errors
///
/// Returns 400 if the identity is malformed, or the route cannot honour it.
pub(super) fn identify(
    ctx: &RequestContext,
    parts: &Parts,
    can_divert: bool,
) -> Result<Option<Arc<RequestWrite>>, ApiError> {
    if ctx.verb == Verb::Get {
        return Ok(None);
    }
    let is_repeatable = ctx.route.repeat != Repeat::Never;
    let received = match ctx.caller.peer() {
        Some(TunnelPeer::Agent | TunnelPeer::Server | TunnelPeer::ForeignServer) => {
            decode_identity(&parts.headers)
        }
        Some(TunnelPeer::OldAgent) | None => Some(None),
    };
    let received = received.filter(|received| is_repeatable || received.is_none());
    let received = received.ok_or_else(|| ApiError::bad_request("invalid identity of a forwarded write"))?;
    if received.is_none() && !(can_divert && is_repeatable) {
        return Ok(None);
    }
    // The write's ID is a hash that includes the token. Use the token even if this server has ACLs disabled. Otherwise
    // a retry at a server with ACLs enabled would get another ID, and the write would be applied twice.
    Ok(Some(if ctx.api.acl.is_enabled() {
        RequestWrite::new(received, ctx.authz().secret(), can_divert)
    } else {
        let secret = context::token(ctx.query(), &parts.headers);
        RequestWrite::new(received, &secret.unwrap_or_default(), can_divert)
    }))
}

/// Runs the handler that `start` returns for `ctx` under the identity `write`.
pub(super) fn run(
    ctx: RequestContext,
    write: Arc<RequestWrite>,
    start: fn(RequestContext) -> HandlerFuture,
) -> HandlerFuture {
    if !write.is_relayed() {
        return Box::pin(write.scope(start(ctx)));
    }
    let (api, route, verb) = (Arc::clone(&ctx.api), ctx.route, ctx.verb);
    let handler = start(ctx);
    Box::pin(Arc::clone(&write).scope(async move {
        let mut result = handler.await;
        if let (Err(error), Some((method, reply))) = (&result, route.removal_reply)
            && method == verb
            && !error.is_unavailable()
            && RequestWrite::is_repeat()
            && matches!(
                Box::pin(api.node.remembered_outcome()).await,
                Some(Outcome::Bool(true))
            )
        {
            result = Ok(reply());
        }
        let header = attempt_header(attempt_end(route, write.status(), &result));
        let reply = result.unwrap_or_else(ApiError::into_reply);
        Ok(match header {
            Some((name, value)) => reply.with_header(name, value),
            None => reply,
        })
    }))
}

fn attempt_end(route: &Route, status: WriteStatus, result: &Result<Reply, ApiError>) -> AttemptEnd {
    let is_unavailable = result
        .as_ref()
        .map_or_else(ApiError::is_unavailable, Reply::is_unavailable);
    match status {
        // The write may have been applied, and a retry could not find out. Keep the sender from retrying.
        WriteStatus::Abandoned => AttemptEnd::Refused,
        WriteStatus::NotApplied if is_unavailable => AttemptEnd::Declined,
        WriteStatus::InDoubt | WriteStatus::Completed if is_unavailable => AttemptEnd::Lost,
        WriteStatus::Completed => AttemptEnd::Completed,
        // A handler succeeds without proposing a command only if the write has nothing to do. That also holds for any
        // earlier attempt, so the result is final.
        _ if route.repeat == Repeat::Freely
            || result.as_ref().is_ok_and(|reply| reply.status().is_success()) =>
        {
            AttemptEnd::Completed
        }
        WriteStatus::NotApplied | WriteStatus::InDoubt => AttemptEnd::Refused,
    }
}
