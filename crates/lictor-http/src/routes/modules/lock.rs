//! Handlers for `/mod/v2/lock/NAME`: acquiring, renewing, releasing and reading fair locks.

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;
use hyper::StatusCode;
use lictor_node::{Ask, Consistency, ProposeError};
use lictor_proto::Command;
use lictor_proto::v1::{QueueEnter, QueueRelease, QueueRenew};
use lictor_state::{Outcome, QueueAnswer};
use tokio::time::Instant;

use super::{Code, Failed, Params, Refused, answer, form, plain};
use crate::answer::reply::Reply;
use crate::request::acl::{Access, Resource};
use crate::request::ctx::{Ctx, Verb};
use crate::routes::line;
use crate::routes::table::Answer;

/// A timeout of this length or more is treated as infinite and needs no timer.
const PATIENCE_MAX_SECONDS: u64 = 10 * 365 * 24 * 60 * 60;
/// The value returned for a lock holder that has no value.
const NO_VALUE: &[u8] = b"-";

/// Dispatches a fair lock request by method.
pub(crate) fn serve(ctx: Ctx) -> Answer {
    match ctx.verb {
        Verb::Post => Box::pin(async move { answer(acquire(ctx).await) }),
        Verb::Put => Box::pin(async move { answer(renew(ctx).await) }),
        Verb::Delete => Box::pin(async move { answer(release(&ctx).await) }),
        Verb::Get => Box::pin(async move { answer(show(&ctx).await) }),
    }
}

async fn acquire(mut ctx: Ctx) -> Result<Reply, Refused> {
    let name = name(&ctx, "Acquire", Access::Write)?;
    let form = form(&mut ctx).await?;
    let params = Params {
        query: ctx.query(),
        form,
    };
    let value = params.bytes("value");
    enter(&ctx, name, value, &params).await
}

async fn renew(mut ctx: Ctx) -> Result<Reply, Refused> {
    const CAUSE: &str = "Renew";
    let name = name(&ctx, CAUSE, Access::Write)?;
    let form = form(&mut ctx).await?;
    let params = Params {
        query: ctx.query(),
        form,
    };
    let ttl_ms = params.ttl_ms(CAUSE)?;
    let (index, value) = (index(&params), params.bytes("value"));
    if index.is_none() && value.is_none() {
        return Err(Failed::new(Code::IndexOrValueIsRequired, CAUSE).into());
    }
    let command = Command::QueueRenew(QueueRenew {
        name: name.clone(),
        index,
        value,
        ttl_ms,
    });
    done(&ctx, command, CAUSE, &name, index.is_some()).await
}

async fn release(ctx: &Ctx) -> Result<Reply, Refused> {
    const CAUSE: &str = "Release";
    let name = name(ctx, CAUSE, Access::Write)?;
    let params = Params::of_query(ctx);
    match (index(&params), params.bytes("value")) {
        (None, None) => Err(Failed::new(Code::IndexOrValueIsRequired, CAUSE).into()),
        (Some(_), Some(_)) => Err(Failed::new(Code::IndexAndValue, CAUSE).into()),
        (index, value) => take_out(ctx, name, index, value).await,
    }
}

async fn show(ctx: &Ctx) -> Result<Reply, Refused> {
    let name = name(ctx, "Get", Access::Read)?;
    let params = Params::of_query(ctx);
    let field = params.get("field").unwrap_or(Cow::Borrowed(b"value"));
    holder(ctx, &name, &field).await
}

/// Returns the lock name from the path, after authorizing `access` to the key of that name.
pub(super) fn name(ctx: &Ctx, cause: &'static str, access: Access) -> Result<Bytes, Refused> {
    if ctx.param().is_empty() {
        return Err(Failed::new(Code::NameIsRequired, cause).into());
    }
    ctx.authorize(Resource::Key(ctx.param()), access)?;
    Ok(Bytes::copy_from_slice(ctx.param()))
}

/// Parses the `index` parameter. An invalid value becomes 0, which matches no entry.
fn index(params: &Params<'_>) -> Option<u64> {
    let number = params.number("index")?;
    Some(
        number
            .ok()
            .and_then(|index| u64::try_from(index).ok())
            .unwrap_or(0),
    )
}

/// Joins the lock's queue and waits until the lock is granted or the client's timeout expires.
pub(super) async fn enter(
    ctx: &Ctx,
    name: Bytes,
    value: Option<Bytes>,
    params: &Params<'_>,
) -> Result<Reply, Refused> {
    const CAUSE: &str = "Acquire";
    let timeout = match params.number("timeout") {
        None => None,
        Some(Ok(seconds)) => u64::try_from(seconds).ok(),
        Some(Err(_)) => return Err(Failed::new(Code::TimeoutIsNoNumber, CAUSE).into()),
    };
    let bounded = timeout.filter(|seconds| (1..PATIENCE_MAX_SECONDS).contains(seconds));
    let until = bounded.map(|seconds| Instant::now() + Duration::from_secs(seconds));
    let ask = Ask::Fair(QueueEnter {
        name,
        value,
        ttl_ms: params.ttl_ms(CAUSE)?,
        at_once: timeout == Some(0),
        ..QueueEnter::default()
    });
    let attempt = tokio::select! {
        biased;
        attempt = ctx.shared.node.stand_in_line(ask) => attempt?,
        () = line::over(until) => return Ok(watch_closed()),
    };
    match line::outcome::<Refused>(ctx, attempt, until).await? {
        Outcome::Queue(QueueAnswer::Granted { index } | QueueAnswer::Held { index }) => {
            Ok(plain(index.to_string()))
        }
        Outcome::Queue(QueueAnswer::Busy) => Ok(failed("failed to acquire lock\n")),
        _ => Ok(watch_closed()),
    }
}

/// Removes a holder or waiter, identified by its index or its value.
pub(super) async fn take_out(
    ctx: &Ctx,
    name: Bytes,
    index: Option<u64>,
    value: Option<Bytes>,
) -> Result<Reply, Refused> {
    let command = Command::QueueRelease(QueueRelease {
        name: name.clone(),
        index,
        value,
    });
    done(ctx, command, "Release", &name, index.is_some()).await
}

/// Responds with the lock holder's value or index, as selected by `field`.
pub(super) async fn holder(ctx: &Ctx, name: &[u8], field: &[u8]) -> Result<Reply, Refused> {
    let node = &ctx.shared.node;
    if node.try_read(Consistency::Default).is_none() {
        let read = node.read(Consistency::Default).await;
        read.map_err(|_| Failed::new(Code::DuringElection, ""))?;
    }
    let state = node.view();
    match state.queue_holder(name) {
        Some(entry) => match field {
            b"value" => Ok(plain(entry.value.clone().unwrap_or(Bytes::from_static(NO_VALUE)))),
            b"index" => Ok(plain(entry.index.to_string())),
            _ => Err(Failed::new(Code::InvalidField, "Get").into()),
        },
        None if state.is_queue_known(name) => Ok(plain("")),
        None => Err(unknown(ctx, name).into()),
    }
}

/// Proposes a command on one queue entry and builds the response. As in etcd, a missing entry that was named
/// by index is reported with the lock's path and the store's index.
async fn done(
    ctx: &Ctx,
    command: Command,
    cause: &'static str,
    name: &[u8],
    is_by_index: bool,
) -> Result<Reply, Refused> {
    let Outcome::Queue(answer) = ctx.shared.node.propose(command).await? else {
        return Err(ProposeError::OutcomeUnknown.into());
    };
    match answer {
        QueueAnswer::NoEntry if !is_by_index => Err(Failed::new(Code::KeyNotFound, cause).into()),
        QueueAnswer::NoEntry | QueueAnswer::NoName => Err(unknown(ctx, name).into()),
        QueueAnswer::ValueTaken => Err(Failed::new(Code::KeyExists, cause).into()),
        _ => Ok(plain("")),
    }
}

fn unknown(ctx: &Ctx, name: &[u8]) -> Failed {
    let state = ctx.shared.node.view();
    let path = format!("/mod/v2/lock/{}", String::from_utf8_lossy(name));
    Failed {
        index: state.visible(state.applied().0).0,
        ..Failed::new(Code::KeyNotFound, path)
    }
}

fn watch_closed() -> Reply {
    failed("lock watch closed\n")
}

/// Builds a 500 response, which etcd uses for a failure to acquire the lock.
fn failed(text: &'static str) -> Reply {
    Reply::text(StatusCode::INTERNAL_SERVER_ERROR, text)
}
