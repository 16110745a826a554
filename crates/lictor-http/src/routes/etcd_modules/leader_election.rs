//! Handlers for `/mod/v2/leader/NAME`, etcd's leader election for applications. An election is a fair lock
//! (an etcd-style FIFO lock with a TTL) named `NAME`; the lock's value is the candidate's name.

use bytes::Bytes;

use super::{EtcdError, EtcdErrorCode, ModuleError, Params, form, into_api_result, lock};
use crate::request::context::{RequestContext, Verb};
use crate::request::route::HandlerFuture;
use crate::response::reply::Reply;

/// Dispatches a `/mod/v2/leader` request by HTTP method.
pub(crate) fn serve(ctx: RequestContext) -> HandlerFuture {
    match ctx.verb {
        Verb::Put => Box::pin(async move { into_api_result(set(ctx).await) }),
        Verb::Delete => Box::pin(async move { into_api_result(delete(&ctx).await) }),
        _ => Box::pin(async move { into_api_result(get(&ctx).await) }),
    }
}

async fn set(mut ctx: RequestContext) -> Result<Reply, ModuleError> {
    let form = form(&mut ctx).await?;
    let params = Params {
        query: ctx.query(),
        form,
    };
    let candidate = candidate(&params, "Set")?;
    let (name, permit) = lock::writable_name(&ctx, "Set")?;
    // A candidate renews its entry by repeating this request.
    lock::admit_unless_queued(&ctx, &name, None, Some(&candidate)).await?;
    lock::enqueue(&ctx, &permit, name, Some(candidate), &params).await
}

async fn delete(ctx: &RequestContext) -> Result<Reply, ModuleError> {
    let candidate = candidate(&Params::from_query(ctx), "Delete")?;
    let (name, permit) = lock::writable_name(ctx, "Delete")?;
    lock::remove_entry(ctx, &permit, name, None, Some(candidate)).await
}

async fn get(ctx: &RequestContext) -> Result<Reply, ModuleError> {
    let name = lock::readable_name(ctx)?;
    lock::holder(ctx, &name, b"value").await
}

fn candidate(params: &Params<'_>, cause: &'static str) -> Result<Bytes, EtcdError> {
    let missing = || EtcdError::new(EtcdErrorCode::NameIsRequired, cause);
    params.bytes("name").ok_or_else(missing)
}
