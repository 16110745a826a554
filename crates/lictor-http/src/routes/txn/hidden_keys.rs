//! Keeps the keys that a token may not read out of a transaction. Removing them from the results afterwards would
//! not suffice: the limit on the size of the results would reveal their number and size.

use lictor_proto::v1::txn_op::Op;
use lictor_proto::v1::{KvTxnOp, KvVerb, Txn};
use lictor_state::{KeyMask, State};

use crate::request::acl::RequestAuthorizer;

/// Adds the keys that `reader` may not read to `txn`, if one of its operations could return such a key.
pub(super) fn restrict(reader: &RequestAuthorizer, mut txn: Txn) -> Txn {
    let filter = reader.key_filter();
    let is_affected = reads(&txn).any(|op| match op.verb() {
        KvVerb::GetTree => filter.mask().hides_any(&op.key),
        _ => filter.mask().hides(&op.key),
    });
    if is_affected {
        txn.hidden_keys = filter.mask().0.to_vec();
    }
    txn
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
