//! Handler for `/v1/txn`, which applies several operations atomically at one index.
//!
//! A read-only transaction is served from a snapshot of the state. As in Consul, its response has additional
//! fields and different headers.

use std::collections::BTreeSet;
use std::sync::Arc;

use lictor_node::{ProposeError, ReadMeta, RequestWrite};
use lictor_proto::limits::TXN_OPS_MAX;
use lictor_proto::{Command, v1};
use lictor_state::{ApplyError, CachePolicy, Outcome, State, TxnError, TxnOutcome, TxnResult};

use crate::request::acl::{Access, Permit, Resource};
use crate::request::body;
use crate::request::context::RequestContext;
use crate::request::rate_limit::RateClass;
use crate::response::error::ApiError;
use crate::response::json_list_encoder::{self, ListWriter};
use crate::response::reply::{QueryHeaders, Reply};
use crate::routes::{catalog_acl, kv};
use crate::wire;
use crate::wire::json;
use lictor_proto::go_compat;

mod hidden_keys;
mod request;

/// Handles `PUT /v1/txn`.
pub(crate) async fn apply(mut ctx: RequestContext) -> Result<Reply, ApiError> {
    let limit_bytes = ctx.size_limits().txn_bytes;
    if let Some(len) = ctx.content_length().filter(|len| *len > limit_bytes as u64) {
        return Err(body::exceeds_setting(len, limit_bytes, "limits.txn_max_req_len"));
    }
    let body = ctx.body(limit_bytes).await?;
    let datacenter = &ctx.api.node.identity().datacenter;
    let request = request::decode(&body, datacenter)
        .map_err(|cause| ApiError::bad_request(format!("Failed to parse body: {cause}")))?;
    drop(body);
    let ops_max = ctx.api.limits.txn_ops_max;
    if request.count > ops_max {
        return Err(too_many_ops(request.count, ops_max));
    }
    if request.writes {
        ctx.admit_unless_held(|state| only_releases(state, &request.txn))
            .await?;
        write(&ctx, request).await
    } else {
        RequestWrite::mark_read_only();
        ctx.admit(RateClass::Read)?;
        read(&ctx, request).await
    }
}

/// Returns whether `txn` would succeed, and every operation releases a lock or checks a condition. A transaction that
/// fails leaves its locks held, so it could be repeated without limit.
fn only_releases(state: &State, txn: &v1::Txn) -> bool {
    let mut released = BTreeSet::new();
    txn.ops.iter().all(|op| match &op.op {
        Some(v1::txn_op::Op::Kv(op)) if !released.contains(&op.key) => match op.verb() {
            v1::KvVerb::Unlock => {
                kv::is_holder(state, &op.key, &op.session) && released.insert(op.key.clone())
            }
            v1::KvVerb::CheckSession => kv::is_holder(state, &op.key, &op.session),
            v1::KvVerb::CheckIndex => state
                .kv_get(&op.key)
                .is_some_and(|row| row.modify_index() == op.index),
            _ => false,
        },
        _ => false,
    })
}

/// Builds Consul's error for a transaction with too many operations. Names the Lictor setting for the limit
/// only if its value differs from Consul's fixed limit.
fn too_many_ops(count: usize, ops_max: usize) -> ApiError {
    let text = format!("Transaction contains too many operations ({count} > {ops_max})");
    let setting = if ops_max == TXN_OPS_MAX {
        ""
    } else {
        ". See limits.txn_max_ops"
    };
    ApiError::too_large(text + setting).at_limit("limits.txn_max_ops")
}

/// Serves a read-only transaction from a snapshot of the state, at the requested consistency mode.
async fn read(ctx: &RequestContext, mut request: request::TxnRequest) -> Result<Reply, ApiError> {
    let options = ctx.read_options()?;
    authorize(ctx, &mut request)?;
    if !request.errors.is_empty() {
        let unknown = ReadMeta {
            known_leader: false,
            last_contact_ms: 0,
        };
        return Ok(read_reply(failed_outcome(request.errors), 0, unknown, false));
    }
    // All operations read from one snapshot of the state, so the results are consistent with each other.
    let meta = ctx.read_barrier(options.consistency).await?;
    let state = Arc::clone(&ctx.api.node.view());
    let txn = hidden_keys::restrict(ctx.authz(), request.txn);
    let hides_keys = hidden_keys::affect_results(&state, &txn);
    let mut outcome = if txn.ops.iter().any(reads_tree) {
        // A `get-tree` operation can return many keys. Run the transaction off the HTTP thread, so that it does
        // not delay small requests.
        let read = ctx.api.writer_pool.run_blocking(move || state.txn_read(&txn));
        read.await
            .ok_or_else(|| ApiError::internal("the server is shutting down"))?
    } else {
        state.txn_read(&txn)
    };
    let is_filtered = filter(ctx, &mut outcome, hides_keys);
    ctx.api
        .read_values(read_reply(outcome, 1, meta, is_filtered), ctx.authz())
        .await
}

fn reads_tree(op: &v1::TxnOp) -> bool {
    matches!(&op.op, Some(v1::txn_op::Op::Kv(op)) if op.verb() == v1::KvVerb::GetTree)
}

async fn write(ctx: &RequestContext, mut request: request::TxnRequest) -> Result<Reply, ApiError> {
    let permit = authorize(ctx, &mut request)?;
    // If validation or authorization fails, report only those errors and do not propose the transaction.
    let lock_keys = request.lock_keys();
    let Some(permit) = permit.filter(|_| request.errors.is_empty()) else {
        // Consul checks lock-delays in the same pass, so it reports them too.
        let view = ctx.api.node.view();
        for (at, key) in &lock_keys {
            if view.is_lock_delayed(key) && request.errors.iter().all(|error| error.op_index != *at) {
                request.errors.push(lock_delay_error(*at, key));
            }
        }
        return Ok(write_reply(failed_outcome(request.errors)));
    };
    let (permit, no_history) = kv::permit_nohistory(ctx, permit)?;
    request.txn.no_history = no_history;
    let command = ctx.with_author(Command::Txn(hidden_keys::restrict_write(ctx, request.txn)?));
    ctx.api.node.view().check_copy_limit(&command)?;
    match ctx.api.node.propose(&permit, command).await? {
        Ok(Outcome::Txn(mut outcome)) => {
            filter(ctx, &mut outcome, false);
            applied_reply(ctx, outcome).await.map_err(ApiError::after_commit)
        }
        Ok(Outcome::Failed(ApplyError::HistoryLimit(text))) => Err(ApiError::too_large(text + "\n")),
        Ok(Outcome::Failed(error)) => Err(ApiError::internal(format!("raft apply failed: {error}"))),
        Ok(outcome) => {
            tracing::error!(?outcome, "unexpected result type for transaction; this is a bug");
            Err(ApiError::internal("unexpected outcome"))
        }
        Err(ProposeError::LockDelay(ops)) => {
            let delayed =
                |(at, key): &(usize, bytes::Bytes)| ops.contains(at).then(|| lock_delay_error(*at, key));
            Ok(write_reply(failed_outcome(
                lock_keys.iter().filter_map(delayed).collect(),
            )))
        }
        Err(error) => Err(error.into()),
    }
}

/// Renders the outcome of a transaction that went through the log. The caller must report any error as one that
/// occurred after the commit.
async fn applied_reply(ctx: &RequestContext, outcome: TxnOutcome) -> Result<Reply, ApiError> {
    let is_applied = outcome.errors.is_empty();
    let rows: Vec<_> = outcome.rows_with_large_values().cloned().collect();
    let reply = ctx.api.read_values(write_reply(outcome), ctx.authz()).await?;
    if reply.is_streamed_list() {
        // An aborted body could not tell the client that the transaction was applied, so check the values first.
        for row in rows
            .iter()
            .filter(|row| row.large_value().is_some_and(|value| !value.is_in_memory()))
        {
            ctx.api
                .writer_pool
                .values()
                .read(row, CachePolicy::Bypass)
                .await?;
        }
    }
    Ok(if is_applied { reply.committed() } else { reply })
}

fn lock_delay_error(op_index: usize, key: &[u8]) -> TxnError {
    let what = format!("failed to lock key {} due to lock delay", go_compat::quote(key));
    TxnError { op_index, what }
}

fn failed_outcome(mut errors: Vec<TxnError>) -> TxnOutcome {
    errors.sort_by_key(|error| error.op_index);
    TxnOutcome {
        results: Vec::new(),
        errors,
    }
}

/// Adds an error to `request` for each operation that the token may not perform, and returns the permit for the
/// other writes, if there are any. Plain reads do not fail here; their results are filtered afterwards.
///
/// # Errors
///
/// Returns 403 if the token does not exist.
fn authorize(ctx: &RequestContext, request: &mut request::TxnRequest) -> Result<Option<Permit>, ApiError> {
    use v1::KvVerb::{CheckIndex, CheckNotExists, CheckSession, DeleteTree};
    use v1::txn_op::Op;

    if !ctx.api.acl.is_enabled() {
        return ctx.permit(Resource::KeyPrefix(b"")).map(Some);
    }
    ctx.authz().check_token()?;
    let authorized = |op: &v1::TxnOp| match &op.op {
        Some(Op::Kv(op)) => match op.verb() {
            DeleteTree => ctx.permit(Resource::KeyPrefix(&op.key)).map(Some),
            CheckIndex | CheckSession => ctx.authorize(Resource::Key(&op.key), Access::Read).map(|()| None),
            verb if verb == CheckNotExists || request::kv_writes(verb) => {
                ctx.permit(Resource::Key(&op.key)).map(Some)
            }
            _ => Ok(None),
        },
        Some(Op::Node(op)) if writes(op.verb()) => match &op.node {
            Some(row) => catalog_acl::authorize_node(ctx, &row.node, &row.id).map(Some),
            None => Ok(None),
        },
        Some(Op::Service(op)) if writes(op.verb()) => match &op.service {
            Some(row) => catalog_acl::authorize_service(ctx, &row.node, &row.id, &row.service).map(Some),
            None => Ok(None),
        },
        Some(Op::Check(op)) if writes(op.verb()) => match &op.check {
            Some(row) => {
                let view = ctx.api.node.view();
                let service = view.service(&row.node, &row.service_id);
                let name = match (&*row.service_id, service) {
                    // A check without a service ID is a node check, regardless of its service name.
                    ("", _) => "",
                    (_, Some(service)) => &*service.service,
                    // The service is not in the catalog, but the same transaction may create it, so authorize
                    // against the service name in the request.
                    (_, None) => &*row.service_name,
                };
                catalog_acl::authorize_check(ctx, &row.node, &row.check_id, &row.service_id, name).map(Some)
            }
            None => Ok(None),
        },
        _ => Ok(None),
    };
    let mut collected = None;
    for (op_index, op) in request.txn.ops.iter().enumerate() {
        match authorized(op) {
            Ok(Some(permit)) => permit.add_to(&mut collected),
            Ok(None) => {}
            Err(error) => request.errors.push(TxnError {
                op_index,
                what: error.into_text(),
            }),
        }
    }
    Ok(collected)
}

fn writes(verb: v1::CatalogVerb) -> bool {
    verb != v1::CatalogVerb::Get
}

/// Removes the results that the token may not read. Returns whether to report that any were removed, here
/// or by the state machine (`hides_keys`), which is never reported to a request without a token.
fn filter(ctx: &RequestContext, outcome: &mut TxnOutcome, hides_keys: bool) -> bool {
    let results = &mut outcome.results;
    let count = results.len();
    if ctx.api.acl.is_enabled() {
        let can_read = |resource: Resource<'_>| ctx.authorize(resource, Access::Read).is_ok();
        results.retain(|result| match result {
            TxnResult::Kv { row, .. } => can_read(Resource::Key(row.key())),
            TxnResult::Node(row) => can_read(Resource::Node(&row.node)),
            TxnResult::Service(row) => can_read(Resource::Service(&row.service)),
            TxnResult::Check(row) if row.service_name.is_empty() => can_read(Resource::Node(&row.node)),
            TxnResult::Check(row) => can_read(Resource::Service(&row.service_name)),
        });
    }
    (results.len() < count || (hides_keys && outcome.errors.is_empty())) && !ctx.authz().is_anonymous()
}

fn write_reply(outcome: TxnOutcome) -> Reply {
    reply(outcome, b"}")
}

fn read_reply(outcome: TxnOutcome, index: u64, meta: ReadMeta, is_filtered: bool) -> Reply {
    let mut out = Vec::with_capacity(160);
    out.extend_from_slice(b",\"Index\":");
    json::push_u64(&mut out, index);
    // Go encodes this duration in nanoseconds.
    out.extend_from_slice(b",\"LastContact\":");
    json::push_u64(&mut out, meta.last_contact_ms.saturating_mul(1_000_000));
    out.extend_from_slice(if meta.known_leader {
        b",\"KnownLeader\":true"
    } else {
        &b",\"KnownLeader\":false"[..]
    });
    out.extend_from_slice(
        b",\"ConsistencyLevel\":\"\",\"NotModified\":false,\"Backend\":0,\"ResultsFilteredByACLs\":",
    );
    out.extend_from_slice(if is_filtered { b"true}" } else { &b"false}"[..] });
    let meta = QueryHeaders {
        index: None,
        query_backend: false,
        ..QueryHeaders::new(0, meta)
    };
    reply(outcome, &out).with_meta(meta)
}

/// Renders a transaction's results or its errors as JSON, followed by the closing bytes in `end`.
fn reply(outcome: TxnOutcome, end: &[u8]) -> Reply {
    if outcome.errors.is_empty() {
        let head = b"{\"Results\":[".to_vec();
        let tail = [&b"],\"Errors\":null"[..], end].concat();
        return json_list_encoder::embedded_json_array(head, tail, async move |mut out: ListWriter| {
            for result in &outcome.results {
                out.entry_with_value(result.row_with_value(), |text, value| {
                    push_result(text, result, value);
                })
                .await;
            }
            out
        });
    }
    let mut out = b"{\"Results\":null,\"Errors\":[".to_vec();
    for (at, error) in outcome.errors.iter().enumerate() {
        out.extend_from_slice(if at == 0 {
            b"{\"OpIndex\":"
        } else {
            b",{\"OpIndex\":"
        });
        json::push_u64(&mut out, error.op_index as u64);
        out.extend_from_slice(b",\"What\":");
        json::push_str(&mut out, error.what.as_bytes());
        out.push(b'}');
    }
    out.push(b']');
    out.extend_from_slice(end);
    Reply::json_bytes(out).with_status(hyper::StatusCode::CONFLICT)
}

fn push_result(out: &mut Vec<u8>, result: &TxnResult, value: &[u8]) {
    match result {
        TxnResult::Kv { row, .. } => {
            out.extend_from_slice(b"{\"KV\":");
            wire::kv_json::push_row(out, row, value);
        }
        TxnResult::Node(row) => {
            out.extend_from_slice(b"{\"Node\":");
            json::push(out, &wire::catalog_json::Node::from_row(row));
        }
        TxnResult::Service(row) => {
            out.extend_from_slice(b"{\"Service\":");
            json::push(out, &wire::catalog_json::Service::from_row(row));
        }
        TxnResult::Check(row) => {
            out.extend_from_slice(b"{\"Check\":");
            json::push(out, &wire::catalog_json::Check::from_row(row));
        }
    }
    out.push(b'}');
}

#[cfg(test)]
mod tests {
    use super::*;

    fn body(reply: Reply) -> String {
        use http_body_util::BodyExt as _;

        let response = reply.started().into_response(
            hyper::HeaderMap::new(),
            crate::response::reply::AclPolicyHeader::Allow,
            &hyper::HeaderMap::new(),
        );
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let bytes = runtime
            .block_on(response.into_body().collect())
            .unwrap()
            .to_bytes();
        String::from_utf8(bytes.to_vec()).unwrap()
    }

    #[test]
    fn empty_transaction_returns_empty_results() {
        assert_eq!(
            body(write_reply(TxnOutcome::default())),
            r#"{"Results":[],"Errors":null}"#
        );
    }

    #[test]
    fn failed_transaction_reports_operation_indexes() {
        let errors = vec![TxnError {
            op_index: 2,
            what: "key \"a\" doesn't exist".to_owned(),
        }];

        let encoded = body(write_reply(failed_outcome(errors)));

        assert_eq!(
            encoded,
            r#"{"Results":null,"Errors":[{"OpIndex":2,"What":"key \"a\" doesn't exist"}]}"#
        );
    }

    #[test]
    fn read_only_transaction_includes_query_meta() {
        let meta = ReadMeta {
            known_leader: true,
            last_contact_ms: 0,
        };

        let encoded = body(read_reply(TxnOutcome::default(), 1, meta, false));

        let expected = concat!(
            r#"{"Results":[],"Errors":null,"Index":1,"LastContact":0,"KnownLeader":true,"ConsistencyLevel":"","#,
            r#""NotModified":false,"Backend":0,"ResultsFilteredByACLs":false}"#
        );
        assert_eq!(encoded, expected);
    }
}
