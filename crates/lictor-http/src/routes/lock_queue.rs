//! Holds a request open while it waits in a lock's FIFO queue: for a KV acquire with `?queue`, or for an
//! etcd-style `/mod/v2` lock.

use hyper::header::HeaderName;
use lictor_node::{LockAttempt, ProposeError, TooManyWaiters, Topic, Waiter};
use lictor_state::{Outcome, WatchScope};
use tokio::time::Instant;

use crate::request::acl::Permit;
use crate::request::context::RequestContext;
use crate::response::error::ApiError;

/// The response header with the fencing token of a KV lock or a fair lock that the request holds.
pub(super) const X_FENCING_TOKEN: HeaderName = HeaderName::from_static("x-lictor-fencing-token");

/// Waits for the outcome of a lock attempt. The request leaves the lock queue if the deadline `until` passes
/// or the token loses write permission, but still succeeds if its session got a KV lock in the meantime. It fails if
/// this server loses its leader.
pub(super) async fn wait_for_lock<E>(
    ctx: &RequestContext,
    permit: &Permit,
    mut attempt: LockAttempt,
    until: Option<Instant>,
) -> Result<Outcome, E>
where
    E: From<ProposeError> + From<ApiError>,
{
    let timeout = sleep_until(until);
    tokio::pin!(timeout);
    let (mut admitted, mut acl_watch) = (None, None);
    let error = loop {
        // Check the permit before the outcome, so that a fair lock that was granted after the revocation is
        // given up.
        if attempt.is_waiting()
            && let Err(error) = permit.check()
        {
            break error;
        }
        if let Some(outcome) = attempt.outcome()? {
            return Ok(outcome);
        }
        if ctx.api.is_stopping() {
            attempt.detach();
            return Err(ProposeError::Stopping.into());
        }
        // This server would never learn of a grant. The entry stays, so that a retry through another server can
        // take it over, and the lock may therefore still be granted.
        if ctx.api.time_until_leader_lost().is_zero() {
            attempt.detach();
            return Err(ProposeError::OutcomeUnknown.into());
        }
        // The command has been applied, so only a request that has to wait may be refused for lack of capacity.
        if admitted.is_none() {
            // The request watches its queue entry and the ACL tables.
            match ctx.api.admit_watches(ctx.authz(), 2) {
                Ok(charge) => admitted = Some(charge),
                Err(error) => break error,
            }
            acl_watch = watch_acls(ctx).map_err(ApiError::from)?;
            // Check the permit again, because a change before the registration does not wake the watch.
            continue;
        }
        let _waiting = ctx.api.metrics.start_waiting();
        tokio::select! {
            biased;
            result = attempt.changed() => result.map_err(ApiError::from)?,
            () = timeout.as_mut() => return Ok(attempt.leave().await?),
            () = acls_changed(&mut acl_watch) => {}
        }
    };
    match attempt.abandon().await? {
        // The grant of a KV lock committed before the removal from the queue, and has written the key. Releasing
        // the lock would be unsafe: another request of the same session may have been told that it holds it.
        Outcome::Explained(details) if details.done => Ok(Outcome::Explained(details)),
        _ => Err(error.into()),
    }
}

/// Registers a watch on ACL tokens and policies, or returns `None` if ACLs are disabled.
fn watch_acls(ctx: &RequestContext) -> Result<Option<Waiter>, TooManyWaiters> {
    let topics = [
        Topic::Row(WatchScope::AclTokens, b""),
        Topic::Row(WatchScope::AclPolicies, b""),
    ];
    let watches = ctx.api.node.watches();
    ctx.api
        .acl
        .is_enabled()
        .then(|| watches.register(&topics))
        .transpose()
}

async fn acls_changed(acl_watch: &mut Option<Waiter>) {
    match acl_watch {
        Some(acl_watch) => acl_watch.changed().await,
        None => std::future::pending().await,
    }
}

/// Sleeps until `until`, or forever if it is `None`.
pub(super) async fn sleep_until(until: Option<Instant>) {
    match until {
        Some(until) => tokio::time::sleep_until(until).await,
        None => std::future::pending().await,
    }
}
