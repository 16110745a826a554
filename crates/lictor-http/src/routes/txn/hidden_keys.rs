//! Keeps the keys that a token may not read out of a transaction. Removing them from the results afterwards would
//! not suffice: the limit on the size of the results would reveal their number and size.

use bytes::Bytes;
use lictor_proto::v1::txn_op::Op;
use lictor_proto::v1::{KvTxnOp, KvVerb, Txn};
use lictor_state::{KeyMask, KeySelector, State};

use crate::request::acl::RequestAuthorizer;
use crate::request::context::RequestContext;
use crate::response::error::ApiError;

/// Maximum total size of the boundaries of the hidden keys in a log entry, in bytes.
const LOGGED_MASK_MAX_BYTES: usize = 64 * 1024;

/// Adds the keys to `txn` that its operations could return, but that `reader` may not read.
pub(super) fn restrict(reader: &RequestAuthorizer, mut txn: Txn) -> Txn {
    let filter = reader.key_filter();
    if !filter.mask().is_empty() {
        txn.hidden_keys = filter.mask().within(reads(&txn).map(|op| match op.verb() {
            KvVerb::GetTree => KeySelector::Prefix(&op.key),
            _ => KeySelector::Key(&op.key),
        }));
    }
    txn
}

/// Like [`restrict`], for a transaction that is written to the log.
///
/// # Errors
///
/// Returns 413 if the hidden keys exceed [`LOGGED_MASK_MAX_BYTES`].
pub(super) fn restrict_write(ctx: &RequestContext, txn: Txn) -> Result<Txn, ApiError> {
    let txn = restrict(ctx.authz(), txn);
    if txn.hidden_keys.iter().map(Bytes::len).sum::<usize>() > LOGGED_MASK_MAX_BYTES {
        return Err(ApiError::too_large(
            "Transaction reads keys that too many of the token's ACL rules apply to. Read narrower prefixes, or \
             use a read-only transaction",
        ));
    }
    Ok(txn)
}

/// Returns whether the results of `txn` in `state` omit a hidden key.
pub(super) fn affect_results(state: &State, txn: &Txn) -> bool {
    let mask = KeyMask(&txn.hidden_keys);
    reads(txn).any(|op| match op.verb() {
        KvVerb::GetTree => state.kv_has_hidden(&op.key, mask),
        _ => mask.hides(&op.key),
    })
}

/// Returns the KV operations that need no permission, because their results are filtered.
fn reads(txn: &Txn) -> impl Iterator<Item = &KvTxnOp> {
    txn.ops.iter().filter_map(|op| match &op.op {
        Some(Op::Kv(op)) if matches!(op.verb(), KvVerb::Get | KvVerb::GetOrEmpty | KvVerb::GetTree) => {
            Some(op)
        }
        _ => None,
    })
}
