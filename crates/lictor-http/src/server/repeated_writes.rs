//! The executing server's part in writes that may be repeated: it runs the handler under the write's identity, and tells
//! the sender how the attempt has ended.

use std::sync::Arc;

use hyper::http::request::Parts;
use lictor_node::{AttemptEnd, RequestWrite, TunnelPeer, WriteStatus};
use lictor_proxy::{attempt_header, decode_identity};
use lictor_state::Outcome;

use crate::request::context::{self, RequestContext, Verb};
use crate::request::route::{HandlerFuture, Repeat, Route};
use crate::response::error::ApiError;
use crate::response::reply::Reply;

/// Returns the identity of a request's write, if another process has sent one or this server may have to repeat the request
/// at the leader (`can_divert`).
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
    // Servers must agree on the token even while only some of them have ACLs enabled.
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
        // Another attempt would not end the doubt either.
        WriteStatus::Abandoned => AttemptEnd::Refused,
        WriteStatus::NotApplied if is_unavailable => AttemptEnd::Declined,
        WriteStatus::InDoubt | WriteStatus::Completed if is_unavailable => AttemptEnd::Lost,
        WriteStatus::Completed => AttemptEnd::Completed,
        // A handler succeeds without a command only if there is nothing to do, for this attempt or for any other.
        _ if route.repeat == Repeat::Freely
            || result.as_ref().is_ok_and(|reply| reply.status().is_success()) =>
        {
            AttemptEnd::Completed
        }
        WriteStatus::NotApplied | WriteStatus::InDoubt => AttemptEnd::Refused,
    }
}
