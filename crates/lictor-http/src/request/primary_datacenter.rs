//! Passes requests from a server of a secondary datacenter to the primary, which authorizes them.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};
use hyper::{Method, Request, StatusCode};
use lictor_http_transport::UnreadBody;
use lictor_node::{AttemptEnd, OutgoingWrite, RequestWrite};
use lictor_proto::v1::AclReplicationStatus;
use lictor_proxy::{ForwardError, ForwardedWrite, ReplayBody, RequestClass, WritesSince};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde_json::{Value, json};

use crate::request::context::{RequestContext, X_TOKEN};
use crate::request::datacenters::Pool;
use crate::response::error::ApiError;
use crate::response::quota::CallerId;
use crate::response::reply::Reply;

/// Marks a request that a secondary has forwarded to its primary. If two datacenters name each other as the primary,
/// they would otherwise forward the request back and forth forever.
const PASSED_ON_PARAM: &str = "lictor-for-primary";
/// Maximum size of the primary's response. JSON escapes can make a policy's rules six times longer.
const RESPONSE_MAX_BYTES: usize = 8 << 20;

/// Proof that the primary datacenter gives a request's token `acl:write`.
pub(crate) struct PrimaryApproval(());

/// Executes a write of a policy, a role or a global token in the datacenter `primary`. Waits until the change has been
/// replicated to this server.
///
/// # Errors
///
/// Returns the primary's error, or 500 if the primary is unreachable or replication has stopped. The text says so if the write
/// has taken effect, or may have.
pub(crate) async fn write(ctx: &RequestContext, primary: &str, body: Bytes) -> Result<Reply, ApiError> {
    ctx.reject_enterprise_params()?;
    let node = &ctx.api.node;
    if ctx.query().has(PASSED_ON_PARAM) {
        let own = &node.identity().datacenter;
        let text = format!("datacenter {own} is itself a secondary of {primary}; check primary_datacenter");
        return Err(ApiError::internal(text));
    }
    // Skip the token check on a retry. The write may delete the caller's own token, and its first attempt may have succeeded.
    if !RequestWrite::is_repeat() {
        ctx.authz().check_token()?;
    }
    let pool = pool(ctx, primary)?;
    if node.acl_replication_status().await?.error.is_some()
        && let Err(reason) = check_replicated(node.wait_for_acl_replication().await?)
    {
        return Err(ApiError::internal(format!(
            "the write was not sent to the primary datacenter, because it would not take effect here: {reason}. To write there \
             anyway, add ?dc={primary}"
        )));
    }
    let flags = ["create", "pretty"]
        .into_iter()
        .filter(|name| ctx.query().has(name));
    let query: Vec<_> = flags.chain([PASSED_ON_PARAM]).collect();
    let param = ctx.param().split(|byte| *byte == b'/');
    let param: Vec<_> = param
        .map(|part| percent_encode(part, NON_ALPHANUMERIC).to_string())
        .collect();
    let target = format!("{}{}?{}", ctx.route.path, param.join("/"), query.join("&"));
    let attempt = async {
        let response = send(
            ctx,
            &pool,
            (ctx.verb.method(), &target),
            body,
            OutgoingWrite::exactly_once(),
        )
        .await;
        let end = match &response {
            Err(ForwardError::OutcomeUnknown(_)) => AttemptEnd::Lost,
            _ => AttemptEnd::Completed,
        };
        (response, end)
    };
    let response = RequestWrite::pass_on(attempt).await.unwrap_or_else(|| {
        let reason = "an earlier attempt may have reached the primary datacenter";
        Err(ForwardError::OutcomeUnknown(reason.to_owned()))
    });
    let body = to_result(response)?;
    let status = node
        .wait_for_acl_replication()
        .await
        .map_err(|error| error.to_string());
    status.and_then(check_replicated).map_err(|reason| {
        ApiError::internal(format!(
            "the write was applied in the primary datacenter {primary}, but has not been replicated here yet: {reason}"
        ))
    })?;
    Ok(Reply::json_verbatim(body))
}

/// Asks the datacenter `primary` whether the request's token has `acl:write` there.
///
/// # Errors
///
/// Returns 403 if it has not, and 500 if the primary is unreachable.
pub(crate) async fn approve(ctx: &RequestContext, primary: &str) -> Result<PrimaryApproval, ApiError> {
    let check = json!([{"Resource": "acl", "Access": "write"}]).to_string().into();
    let (pool, target) = (pool(ctx, primary)?, (Method::POST, "/v1/internal/acl/authorize"));
    let body = to_result(send(ctx, &pool, target, check, OutgoingWrite::idempotent()).await)?;
    if serde_json::from_slice::<Value>(&body).is_ok_and(|results| results[0]["Allow"] == true) {
        return Ok(PrimaryApproval(()));
    }
    Err(ApiError::forbidden(format!(
        "Permission denied: until ACLs have been replicated, this needs the agent recovery token, or a token with permission \
         'acl:write' in the primary datacenter {primary}"
    )))
}

/// Checks the status that a wait for ACL replication has returned. Returns the reason if replication has not caught up.
pub(crate) fn check_replicated(status: AclReplicationStatus) -> Result<(), String> {
    match (status.replicated_at, status.error) {
        (Some(_), _) => Ok(()),
        (None, Some(error)) => Err(error.message),
        (None, None) => Err("replication is still in progress".to_owned()),
    }
}

fn pool(ctx: &RequestContext, primary: &str) -> Result<Arc<Pool>, ApiError> {
    let pool = ctx.api.datacenters.pool(&ctx.api.node, primary);
    let pool = pool.ok_or_else(ApiError::no_path_to_datacenter)?;
    pool.requests.inc();
    match pool
        .datacenter
        .as_ref()
        .and_then(|datacenter| datacenter.outage())
    {
        Some(reason) => {
            pool.failures.inc();
            Err(ApiError::internal(reason))
        }
        None => Ok(pool),
    }
}

/// Sends a request with the token of `ctx`, unless that is a local one.
async fn send(
    ctx: &RequestContext,
    pool: &Pool,
    (method, target): (Method, &str),
    body: Bytes,
    write: OutgoingWrite,
) -> Result<(StatusCode, Bytes), ForwardError> {
    // Each token has its own share of the forwarding capacity. A client could make up secrets to get more shares, so
    // all secrets that this datacenter does not know count as the anonymous token.
    let secret = ctx.authz().checked_token().map_or("", |_| ctx.authz().secret());
    let (class, caller) = (RequestClass::Large, CallerId::of(secret.as_bytes()));
    let charge = pool.quotas[class as usize].try_charge(Some(caller), 1, pool.proxy.capacity(class));
    let _charge = charge.ok_or_else(|| pool.proxy.busy())?;
    let mut request = Request::builder().method(method).uri(target);
    let secret = Some(ctx.authz().secret().to_owned());
    if let Some(secret) = ctx.api.token_for_other_datacenters(secret).await {
        request = request.header(X_TOKEN, secret);
    }
    let request = request
        .body(())
        .map_err(|error| ForwardError::Failed(error.to_string()))?;
    let write = ForwardedWrite {
        request: lictor_proxy::write_request(request.into_parts().0),
        body: ReplayBody::new(UnreadBody::buffered(body), Some(pool.bodies.clone())),
        write,
        since: WritesSince::Destination,
        arrived: Instant::now(),
        progress: None,
        is_for_leader: false,
    };
    let (response, _) = (pool.proxy.write(class, write, None).await).inspect_err(|_| pool.failures.inc())?;
    let (head, body) = response.into_parts();
    let body = Limited::new(body, RESPONSE_MAX_BYTES).collect().await;
    let body = body.map_err(|error| ForwardError::OutcomeUnknown(error.to_string()))?;
    Ok((head.status, body.to_bytes()))
}

fn to_result(response: Result<(StatusCode, Bytes), ForwardError>) -> Result<Bytes, ApiError> {
    match response {
        Ok((StatusCode::OK, body)) => Ok(body),
        // Turn the primary's 503 into a 500. A client agent would take a 503 to mean that this server is shutting down.
        Ok((StatusCode::SERVICE_UNAVAILABLE, body)) => {
            Err(ApiError::internal(String::from_utf8_lossy(&body).into_owned()))
        }
        Ok((status, body)) => Err(ApiError::new(status, String::from_utf8_lossy(&body).into_owned())),
        Err(error @ (ForwardError::Busy | ForwardError::DatacenterBusy)) => {
            Err(ApiError::too_many("forwarded requests", error.to_string()))
        }
        Err(error) => Err(ApiError::internal(error.to_string())),
    }
}
