//! Handlers for `/mod/v2/lock/NAME`: acquiring, renewing, releasing and reading fair locks (etcd-style FIFO
//! locks with a TTL).

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;
use hyper::StatusCode;
use lictor_node::{Consistency, LockRequest, ProposeError};
use lictor_proto::Command;
use lictor_proto::v1::{FairLockAcquire, FairLockRelease, FairLockRenew};
use lictor_state::{Outcome, QueueOutcome};
use tokio::time::Instant;

use super::{EtcdError, EtcdErrorCode, ModuleError, Params, form, into_api_result, plain_text};
use crate::request::acl::{Access, Permit, Resource};
use crate::request::context::{RequestContext, Verb};
use crate::request::route::HandlerFuture;
use crate::response::error::ApiError;
use crate::response::reply::Reply;
use crate::routes::lock_queue::{self, X_FENCING_TOKEN};

/// A lock acquisition timeout of this many seconds or more is treated as infinite and needs no timer.
const TIMEOUT_MAX_SECONDS: u64 = 10 * 365 * 24 * 60 * 60;
/// The placeholder returned as a lock's value if its holder did not set one.
const NO_VALUE: &[u8] = b"-";

/// Dispatches a `/mod/v2/lock` request by HTTP method.
pub(crate) fn serve(ctx: RequestContext) -> HandlerFuture {
    match ctx.verb {
        Verb::Post => Box::pin(async move { into_api_result(acquire(ctx).await) }),
        Verb::Put => Box::pin(async move { into_api_result(renew(ctx).await) }),
        Verb::Delete => Box::pin(async move { into_api_result(release(&ctx).await) }),
        Verb::Get => Box::pin(async move { into_api_result(get(&ctx).await) }),
    }
}

async fn acquire(mut ctx: RequestContext) -> Result<Reply, ModuleError> {
    let (name, permit) = writable_name(&ctx, "Acquire")?;
    let form = form(&mut ctx).await?;
    let params = Params {
        query: ctx.query(),
        form,
    };
    let value = params.bytes("value");
    enqueue(&ctx, &permit, name, value, &params).await
}

async fn renew(mut ctx: RequestContext) -> Result<Reply, ModuleError> {
    const CAUSE: &str = "Renew";
    let (name, permit) = writable_name(&ctx, CAUSE)?;
    let form = form(&mut ctx).await?;
    let params = Params {
        query: ctx.query(),
        form,
    };
    let ttl_ms = params.ttl_ms(CAUSE)?;
    let (index, value) = (index(&params), params.bytes("value"));
    if index.is_none() && value.is_none() {
        return Err(EtcdError::new(EtcdErrorCode::IndexOrValueIsRequired, CAUSE).into());
    }
    admit_unless_queued(&ctx, &name, index, value.as_ref()).await?;
    let command = Command::FairLockRenew(FairLockRenew {
        name: name.clone(),
        index,
        value,
        ttl_ms,
    });
    propose_for_entry(&ctx, &permit, command, CAUSE, &name, index.is_some()).await
}

async fn release(ctx: &RequestContext) -> Result<Reply, ModuleError> {
    const CAUSE: &str = "Release";
    let (name, permit) = writable_name(ctx, CAUSE)?;
    let params = Params::from_query(ctx);
    match (index(&params), params.bytes("value")) {
        (None, None) => Err(EtcdError::new(EtcdErrorCode::IndexOrValueIsRequired, CAUSE).into()),
        (Some(_), Some(_)) => Err(EtcdError::new(EtcdErrorCode::IndexAndValue, CAUSE).into()),
        (index, value) => remove_entry(ctx, &permit, name, index, value).await,
    }
}

async fn get(ctx: &RequestContext) -> Result<Reply, ModuleError> {
    let name = readable_name(ctx)?;
    let params = Params::from_query(ctx);
    let field = params.get("field").unwrap_or(Cow::Borrowed(b"value"));
    holder(ctx, &name, &field).await
}

/// Returns the lock name from the path, if the token may read the KV key of the same name. ACL `key` rules also
/// govern these locks.
pub(super) fn readable_name(ctx: &RequestContext) -> Result<Bytes, ModuleError> {
    let name = lock_name(ctx, "Get")?;
    ctx.authorize(Resource::Key(&name), Access::Read)?;
    Ok(name)
}

/// Returns the lock name from the path, with a permit to write the KV key of the same name.
pub(super) fn writable_name(
    ctx: &RequestContext,
    cause: &'static str,
) -> Result<(Bytes, Permit), ModuleError> {
    let name = lock_name(ctx, cause)?;
    let permit = ctx.permit(Resource::Key(&name))?;
    Ok((name, permit))
}

fn lock_name(ctx: &RequestContext, cause: &'static str) -> Result<Bytes, EtcdError> {
    if ctx.param().is_empty() {
        return Err(EtcdError::new(EtcdErrorCode::NameIsRequired, cause));
    }
    Ok(Bytes::copy_from_slice(ctx.param()))
}

/// Parses the `index` parameter, which identifies a lock's holder or one of its waiters. An invalid value
/// becomes 0, which matches none of them.
fn index(params: &Params<'_>) -> Option<u64> {
    let number = params.number("index")?;
    Some(
        number
            .ok()
            .and_then(|index| u64::try_from(index).ok())
            .unwrap_or(0),
    )
}

/// Applies the rate limits, unless `index` or else `value` identifies the lock's holder or one of its waiters.
pub(super) async fn admit_unless_queued(
    ctx: &RequestContext,
    name: &[u8],
    index: Option<u64>,
    value: Option<&Bytes>,
) -> Result<(), ApiError> {
    ctx.admit_unless_held(|state| match (index, value) {
        (Some(index), _) => state.fair_lock_entry(name, index).is_some(),
        (None, value) => value.is_some_and(|value| state.fair_lock_entry_with_value(name, value).is_some()),
    })
    .await
}

/// Joins the lock's queue and waits until the lock is granted or the client's timeout expires.
pub(super) async fn enqueue(
    ctx: &RequestContext,
    permit: &Permit,
    name: Bytes,
    value: Option<Bytes>,
    params: &Params<'_>,
) -> Result<Reply, ModuleError> {
    const CAUSE: &str = "Acquire";
    let timeout = match params.number("timeout") {
        None => None,
        Some(Ok(seconds)) => u64::try_from(seconds).ok(),
        Some(Err(_)) => return Err(EtcdError::new(EtcdErrorCode::TimeoutNotANumber, CAUSE).into()),
    };
    let bounded = timeout.filter(|seconds| (1..TIMEOUT_MAX_SECONDS).contains(seconds));
    let until =
        bounded.map(|seconds| Instant::now() + Duration::from_secs(seconds).saturating_sub(ctx.waited()));
    let request = LockRequest::Fair(FairLockAcquire {
        name,
        value,
        ttl_ms: params.ttl_ms(CAUSE)?,
        no_wait: timeout == Some(0),
        ..FairLockAcquire::default()
    });
    let attempt = tokio::select! {
        biased;
        attempt = ctx.api.node.acquire_or_wait(permit, request) => attempt??,
        () = lock_queue::sleep_until(until) => return Ok(watch_closed()),
    };
    match lock_queue::wait_for_lock::<ModuleError>(ctx, permit, attempt, until).await? {
        Outcome::Queue(
            QueueOutcome::Granted { index, fencing_token }
            | QueueOutcome::AlreadyHeld { index, fencing_token },
        ) => Ok(plain_text(index.to_string()).with_header(X_FENCING_TOKEN, fencing_token.into())),
        Outcome::Queue(QueueOutcome::Busy) => Ok(acquire_failed("failed to acquire lock\n")),
        _ => Ok(watch_closed()),
    }
}

/// Removes a lock's holder or one of its waiters, identified by the request's `index` or value parameter.
pub(super) async fn remove_entry(
    ctx: &RequestContext,
    permit: &Permit,
    name: Bytes,
    index: Option<u64>,
    value: Option<Bytes>,
) -> Result<Reply, ModuleError> {
    admit_unless_queued(ctx, &name, index, value.as_ref()).await?;
    let command = Command::FairLockRelease(FairLockRelease {
        name: name.clone(),
        index,
        value,
    });
    propose_for_entry(ctx, permit, command, "Release", &name, index.is_some()).await
}

/// Responds with the lock holder's value or index, as selected by `field`.
pub(super) async fn holder(ctx: &RequestContext, name: &[u8], field: &[u8]) -> Result<Reply, ModuleError> {
    let node = &ctx.api.node;
    if node.reads().try_read(Consistency::Default).is_none() {
        let read = node.read(Consistency::Default).await;
        read.map_err(|_| EtcdError::new(EtcdErrorCode::DuringElection, ""))?;
    }
    let state = node.view();
    match state.fair_lock_holder(name) {
        Some(entry) => match field {
            b"value" => Ok(plain_text(
                entry.value.clone().unwrap_or(Bytes::from_static(NO_VALUE)),
            )),
            b"index" => Ok(plain_text(entry.index.to_string())),
            _ => Err(EtcdError::new(EtcdErrorCode::InvalidField, "Get").into()),
        },
        None if state.is_fair_lock_known(name) => Ok(plain_text("")),
        None => Err(lock_not_found(ctx, name).into()),
    }
}

/// Proposes a command that renews or removes one holder or waiter of a lock, and builds the response. As in
/// etcd, if the request's `index` matches none of them, the error includes the lock's path and the state
/// store's index.
async fn propose_for_entry(
    ctx: &RequestContext,
    permit: &Permit,
    command: Command,
    cause: &'static str,
    name: &[u8],
    is_by_index: bool,
) -> Result<Reply, ModuleError> {
    let Outcome::Queue(result) = ctx.api.node.propose(permit, command).await?? else {
        return Err(ProposeError::OutcomeUnknown.into());
    };
    match result {
        QueueOutcome::EntryNotFound if !is_by_index => {
            Err(EtcdError::new(EtcdErrorCode::KeyNotFound, cause).into())
        }
        QueueOutcome::EntryNotFound | QueueOutcome::LockNotFound => Err(lock_not_found(ctx, name).into()),
        QueueOutcome::ValueTaken => Err(EtcdError::new(EtcdErrorCode::KeyExists, cause).into()),
        _ => Ok(plain_text("")),
    }
}

fn lock_not_found(ctx: &RequestContext, name: &[u8]) -> EtcdError {
    let state = ctx.api.node.view();
    let path = format!("/mod/v2/lock/{}", String::from_utf8_lossy(name));
    EtcdError {
        index: state.consul_index(state.applied().0).0,
        ..EtcdError::new(EtcdErrorCode::KeyNotFound, path)
    }
}

fn watch_closed() -> Reply {
    acquire_failed("lock watch closed\n")
}

/// Builds a 500 response, which etcd uses for a failure to acquire the lock.
fn acquire_failed(text: &'static str) -> Reply {
    Reply::text(StatusCode::OK, text).with_expected_status(StatusCode::INTERNAL_SERVER_ERROR)
}
