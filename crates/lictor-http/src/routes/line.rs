//! Holds a request open while it waits in the queue of a KV lock or a fair lock.

use lictor_node::{Attempt, ProposeError, TooManyWaiters, Topic, Waiter};
use lictor_state::{Area, Outcome};
use lictor_telemetry::journey;
use tokio::time::Instant;

use crate::answer::error::ApiError;
use crate::request::acl::{Access, Resource};
use crate::request::ctx::Ctx;

/// Waits for the outcome of a lock attempt. Removes the waiter from the queue if `until` passes or the token
/// loses write permission.
pub(super) async fn outcome<E>(ctx: &Ctx, mut attempt: Attempt, until: Option<Instant>) -> Result<Outcome, E>
where
    E: From<ProposeError> + From<ApiError>,
{
    let patience = over(until);
    tokio::pin!(patience);
    let mut rights = rights(ctx).map_err(ApiError::from)?;
    let still_may = || {
        ctx.reader().refresh()?;
        ctx.authorize(Resource::Key(ctx.param()), Access::Write)
    };
    // The ACL watch does not report changes made before it was registered, so check once now.
    if let Err(refusal) = still_may() {
        attempt.leave().await?;
        return Err(refusal.into());
    }
    loop {
        if let Some(outcome) = attempt.outcome()? {
            return Ok(outcome);
        }
        if ctx.shared.is_stopping() {
            attempt.stay();
            return Err(ProposeError::Stopping.into());
        }
        let _asked_to = journey::waiting(journey::Stage::Change);
        tokio::select! {
            biased;
            heard = attempt.changed() => heard.map_err(ApiError::from)?,
            () = patience.as_mut() => return Ok(attempt.leave().await?),
            () = changed(&mut rights) => {
                if let Err(refusal) = still_may() {
                    attempt.leave().await?;
                    return Err(refusal.into());
                }
            }
        }
    }
}

/// Registers a watch on ACL tokens and policies, or returns `None` if ACLs are disabled.
fn rights(ctx: &Ctx) -> Result<Option<Waiter>, TooManyWaiters> {
    let topics = [
        Topic::Row(Area::AclTokens, b""),
        Topic::Row(Area::AclPolicies, b""),
    ];
    let watches = ctx.shared.node.watches();
    ctx.shared
        .acl
        .is_enabled()
        .then(|| watches.register(&topics))
        .transpose()
}

async fn changed(rights: &mut Option<Waiter>) {
    match rights {
        Some(rights) => rights.changed().await,
        None => std::future::pending().await,
    }
}

/// Sleeps until `until`, or forever if it is `None`.
pub(super) async fn over(until: Option<Instant>) {
    match until {
        Some(until) => tokio::time::sleep_until(until).await,
        None => std::future::pending().await,
    }
}
