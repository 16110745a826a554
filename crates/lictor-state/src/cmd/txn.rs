//! Transactions. Either all operations are applied, at the same index, or none is.

use std::sync::Arc;

use lictor_proto::go_compat::quote;
use lictor_proto::limits::{TXN_RESULT_BYTES_MAX, TXN_RESULT_ROWS_MAX};
use lictor_proto::v1::txn_op::Op;
use lictor_proto::v1::{
    CatalogVerb, CheckTxnOp, KvTxnOp, KvVerb, NodeTxnOp, ServiceTxnOp, SessionEndReason, Txn, TxnOp,
};

use super::Apply;
use crate::row::{KvFields, KvRow};
use crate::{ApplyError, KeyMask, Outcome, State, TxnError, TxnOutcome, TxnResult};

/// The error for an unknown verb. It is only a fallback, because verbs are validated before a transaction is
/// proposed.
const UNKNOWN_KV: &str = "unknown KV operation: ";

/// The rows that an operation returns, or its error message.
type OpResult = Result<Vec<TxnResult>, String>;

/// Evaluates a read-only transaction.
pub(crate) fn txn_read(state: &State, txn: &Txn) -> TxnOutcome {
    collect(&txn.ops, |op| {
        read(state, op, KeyMask(&txn.hidden_keys))
            .unwrap_or_else(|| Err("write operation is not allowed in a read-only transaction".to_owned()))
    })
}

/// Returns the position of the first transaction operation at which the total encoded size of the read
/// results would exceed `max_bytes`, if any.
pub(crate) fn txn_first_oversized_read(state: &State, txn: &Txn, max_bytes: usize) -> Option<usize> {
    let mut bytes = 0;
    txn.ops.iter().position(|op| {
        let rows = op
            .op
            .as_ref()
            .and_then(|op| read(state, op, KeyMask(&txn.hidden_keys))?.ok());
        rows.into_iter().flatten().any(|row| {
            bytes += row.message_bytes();
            bytes > max_bytes
        })
    })
}

/// Runs all operations and collects their results. Continues after a failure, so that all errors are reported
/// together. Stops early only if the results exceed their size limits, which prevents a small request from
/// reading the whole store many times over.
fn collect(ops: &[TxnOp], mut run: impl FnMut(&Op) -> OpResult) -> TxnOutcome {
    let mut outcome = TxnOutcome::default();
    let mut size = ResultSize::default();
    for (op_index, op) in ops.iter().enumerate() {
        match op.op.as_ref().map_or(Ok(Vec::new()), &mut run) {
            Ok(rows) => {
                if !rows.iter().all(|row| size.add(row)) {
                    return too_large(op_index);
                }
                outcome.results.extend(rows);
            }
            Err(what) => outcome.errors.push(TxnError { op_index, what }),
        }
    }
    if !outcome.errors.is_empty() {
        outcome.results.clear();
    }
    outcome
}

/// The accumulated size of a transaction's results.
#[derive(Debug, Default)]
struct ResultSize {
    rows: usize,
    bytes: usize,
}

impl ResultSize {
    /// Adds a row and returns whether the results are still within the limits. The bytes of catalog rows are
    /// not counted, because a catalog operation returns at most one row.
    fn add(&mut self, row: &TxnResult) -> bool {
        self.rows += 1;
        if let TxnResult::Kv { row, with_value } = row {
            self.bytes += row.key().len();
            if *with_value {
                self.bytes += row.value().len();
            }
        }
        self.rows <= TXN_RESULT_ROWS_MAX && self.bytes <= TXN_RESULT_BYTES_MAX
    }
}

fn too_large(op_index: usize) -> TxnOutcome {
    let message = format!(
        "transaction results are too large: the limit is {TXN_RESULT_ROWS_MAX} rows and \
         {TXN_RESULT_BYTES_MAX} bytes of keys and values"
    );
    TxnOutcome {
        results: Vec::new(),
        errors: vec![TxnError {
            op_index,
            what: message,
        }],
    }
}

/// Evaluates a read operation. Returns `None` for a write operation. The keys that `mask` hides are left out
/// here, so that they do not count towards the size limits.
fn read(state: &State, op: &Op, mask: KeyMask<'_>) -> Option<OpResult> {
    match op {
        Op::Kv(op) => read_kv(state, op, mask),
        Op::Node(op) if op.verb() == CatalogVerb::Get => Some(read_node(state, op)),
        Op::Service(op) if op.verb() == CatalogVerb::Get => Some(read_service(state, op)),
        Op::Check(op) if op.verb() == CatalogVerb::Get => Some(read_check(state, op)),
        Op::Node(_) | Op::Service(_) | Op::Check(_) => None,
    }
}

fn read_kv(state: &State, op: &KvTxnOp, mask: KeyMask<'_>) -> Option<OpResult> {
    if is_write(op) {
        return None;
    }
    let key = || quote(&op.key);
    let row = state.kv_get(&op.key);
    Some(match op.verb() {
        // As in Consul, `get` fails if the key does not exist, even if it is hidden.
        KvVerb::Get if row.is_some() && mask.hides(&op.key) => Ok(Vec::new()),
        KvVerb::GetOrEmpty if mask.hides(&op.key) => Ok(Vec::new()),
        KvVerb::Get => match row {
            Some(row) => Ok(kv_result(row, true)),
            None => Err(format!("key {} doesn't exist", key())),
        },
        KvVerb::GetOrEmpty => match row {
            Some(row) => Ok(kv_result(row, true)),
            None => Ok(kv_result(&row_from_op(op), false)),
        },
        KvVerb::GetTree => {
            let rows = state.kv_list_visible(&op.key, &op.key, mask);
            // Take one row more than the limit, so that the caller detects the overflow.
            Ok(rows
                .take(TXN_RESULT_ROWS_MAX + 1)
                .map(|row| TxnResult::Kv {
                    row: row.clone(),
                    with_value: true,
                })
                .collect())
        }
        KvVerb::CheckIndex => match row {
            None => Err(format!("failed to check index, key {} doesn't exist", key())),
            Some(row) if row.modify_index() != op.index => {
                let (key, found, requested) = (key(), row.modify_index(), op.index);
                Err(format!(
                    "failed index check for key {key}, current modify index {found} != {requested}"
                ))
            }
            Some(row) => Ok(kv_result(row, false)),
        },
        KvVerb::CheckSession => match row {
            None => Err(format!("failed to check session, key {} doesn't exist", key())),
            Some(row) if state.lock_holder(row).unwrap_or_default() != op.session => {
                let (key, found) = (
                    key(),
                    quote(state.lock_holder(row).unwrap_or_default().as_bytes()),
                );
                let requested = quote(op.session.as_bytes());
                Err(format!(
                    "failed session check for key {key}, current session {found} != {requested}"
                ))
            }
            Some(row) => Ok(kv_result(row, false)),
        },
        KvVerb::CheckNotExists => match row {
            Some(_) => Err(format!("key {} exists", key())),
            None => Ok(Vec::new()),
        },
        _ => Err(UNKNOWN_KV.to_owned()),
    })
}

fn is_write(op: &KvTxnOp) -> bool {
    use KvVerb::{Cas, Delete, DeleteCas, DeleteTree, Lock, Set, Unlock};
    matches!(
        op.verb(),
        Set | Cas | Lock | Unlock | Delete | DeleteTree | DeleteCas
    )
}

fn kv_result(row: &KvRow, with_value: bool) -> Vec<TxnResult> {
    vec![TxnResult::Kv {
        row: row.clone(),
        with_value,
    }]
}

/// Returns the row that `get-or-empty` reports for a missing key, which echoes the fields of the operation.
fn row_from_op(op: &KvTxnOp) -> KvRow {
    KvRow::new(&KvFields {
        key: &op.key,
        value: crate::Value::default(),
        flags: op.flags,
        session: Some(&*op.session).filter(|session| !session.is_empty()),
        acquire_index: 0,
        create_index: 0,
        modify_index: op.index,
        lock_index: 0,
        author: None,
    })
}

/// Looks up a node by its ID if the operation has one, otherwise by its name.
fn read_node(state: &State, op: &NodeTxnOp) -> OpResult {
    let requested = op.node.clone().unwrap_or_default();
    let found = if requested.id.is_empty() {
        state.node(&requested.node)
    } else {
        state.node_by_id(&requested.id)
    };
    match found {
        Some(row) => Ok(vec![TxnResult::Node(Arc::clone(row))]),
        None => Err(format!("node {} doesn't exist", quote(requested.node.as_bytes()))),
    }
}

fn read_service(state: &State, op: &ServiceTxnOp) -> OpResult {
    let requested = op.service.clone().unwrap_or_default();
    match state.service(&requested.node, &requested.id) {
        Some(row) => Ok(vec![TxnResult::Service(Arc::clone(row))]),
        None => Err(format!(
            "{} doesn't exist",
            describe_service(&requested.node, &requested.id)
        )),
    }
}

fn read_check(state: &State, op: &CheckTxnOp) -> OpResult {
    let requested = op.check.clone().unwrap_or_default();
    match state.check(&requested.node, &requested.check_id) {
        Some(row) => Ok(vec![TxnResult::Check(Arc::clone(row))]),
        None => Err(format!(
            "{} doesn't exist",
            describe_check(&requested.node, &requested.check_id)
        )),
    }
}

fn describe_service(node: &str, id: &str) -> String {
    format!(
        "service {} on node {}",
        quote(id.as_bytes()),
        quote(node.as_bytes())
    )
}

fn describe_check(node: &str, id: &str) -> String {
    format!(
        "check {} on node {}",
        quote(id.as_bytes()),
        quote(node.as_bytes())
    )
}

/// Returns whether an operation can fail, in which case the previous state must be retained for rollback.
fn can_fail(op: &TxnOp) -> bool {
    match &op.op {
        None => false,
        Some(Op::Kv(op)) => !matches!(op.verb(), KvVerb::Set | KvVerb::Delete | KvVerb::DeleteTree),
        Some(_) => true,
    }
}

impl Apply<'_> {
    pub(super) fn txn(mut self, txn: &Txn) -> Outcome {
        let before = txn
            .ops
            .iter()
            .any(can_fail)
            .then(|| (self.state.clone(), self.savepoint()));
        let outcome = collect(&txn.ops, |op| {
            if let Op::Kv(op) = op {
                self.release_if_invalidated(&op.key);
            }
            read(self.state, op, KeyMask(&txn.hidden_keys))
                .unwrap_or_else(|| self.txn_write(op, txn.checked_at))
        });
        if let Some((before, savepoint)) = before.filter(|_| !outcome.errors.is_empty()) {
            self.rollback(before, &savepoint);
        }
        self.finish();
        Outcome::Txn(outcome)
    }

    fn txn_write(&mut self, op: &Op, checked_at: u64) -> OpResult {
        match op {
            Op::Kv(op) => self.txn_kv(op, checked_at),
            Op::Node(op) => self.txn_node(op),
            Op::Service(op) => self.txn_service(op),
            Op::Check(op) => self.txn_check(op),
        }
    }

    fn txn_kv(&mut self, op: &KvTxnOp, checked_at: u64) -> OpResult {
        let KvTxnOp {
            verb: _,
            key,
            value,
            flags,
            index,
            session,
        } = op;
        let quoted = || quote(key);
        let to_message = |error: ApplyError| error.to_string();
        match op.verb() {
            KvVerb::Set => {
                self.kv_set(key, value, *flags, None);
            }
            KvVerb::Cas => {
                if !self.kv_set(key, value, *flags, Some(*index)) {
                    return Err(format!("failed to set key {}, index is stale", quoted()));
                }
            }
            KvVerb::Lock => {
                if self.has_lock_delay_since(key, checked_at) {
                    return Err(format!("failed to lock key {} due to lock delay", quoted()));
                }
                if !self
                    .kv_lock(key, value, *flags, session, checked_at)
                    .map_err(to_message)?
                {
                    return Err(format!("failed to lock key {}, lock is already held", quoted()));
                }
            }
            KvVerb::Unlock => {
                if !self.kv_unlock(key, value, *flags, session).map_err(to_message)? {
                    let reason = "lock isn't held, or is held by another session";
                    return Err(format!("failed to unlock key {}, {reason}", quoted()));
                }
            }
            KvVerb::Delete => {
                self.kv_delete(key, None);
                return Ok(Vec::new());
            }
            KvVerb::DeleteTree => {
                self.kv_delete_tree(key);
                return Ok(Vec::new());
            }
            KvVerb::DeleteCas if self.kv_delete(key, Some(*index)) => return Ok(Vec::new()),
            KvVerb::DeleteCas => return Err(format!("failed to delete key {}, index is stale", quoted())),
            _ => return Err(UNKNOWN_KV.to_owned()),
        }
        Ok(self
            .state
            .kv_get(key)
            .map(|row| TxnResult::Kv {
                row: row.clone(),
                with_value: false,
            })
            .into_iter()
            .collect())
    }

    fn txn_node(&mut self, op: &NodeTxnOp) -> OpResult {
        let row = op.node.clone().unwrap_or_default();
        let found = self.state.catalog.node(&row.node).map(|found| found.modify_index);
        let stale = |verb| {
            Err(format!(
                "failed to {verb} node {}, index is stale",
                quote(row.node.as_bytes())
            ))
        };
        match op.verb() {
            CatalogVerb::Cas if found.unwrap_or(0) != row.modify_index => return stale("set"),
            CatalogVerb::DeleteCas if found != Some(row.modify_index) => return stale("delete"),
            CatalogVerb::Set | CatalogVerb::Cas => {
                self.ensure_node(&row).map_err(|error| error.to_string())?;
            }
            CatalogVerb::Delete | CatalogVerb::DeleteCas => {
                self.delete_node(&row.node, SessionEndReason::NodeRemoved);
                return Ok(Vec::new());
            }
            _ => return Err("unknown node operation: ".to_owned()),
        }
        Ok(self
            .state
            .catalog
            .node(&row.node)
            .cloned()
            .map(TxnResult::Node)
            .into_iter()
            .collect())
    }

    fn txn_service(&mut self, op: &ServiceTxnOp) -> OpResult {
        let row = op.service.clone().unwrap_or_default();
        let found = self
            .state
            .catalog
            .service(&row.node, &row.id)
            .map(|found| found.modify_index);
        let stale = |verb| {
            Err(format!(
                "failed to {verb} {}, index is stale",
                describe_service(&row.node, &row.id)
            ))
        };
        match op.verb() {
            CatalogVerb::Cas if found.unwrap_or(0) != row.modify_index => return stale("set"),
            CatalogVerb::DeleteCas if found != Some(row.modify_index) => return stale("delete"),
            CatalogVerb::Set | CatalogVerb::Cas => {
                self.ensure_service(&row).map_err(|error| error.to_string())?;
            }
            CatalogVerb::Delete | CatalogVerb::DeleteCas => {
                self.delete_service(&row.node, &row.id, SessionEndReason::CheckDeregistered);
                return Ok(Vec::new());
            }
            _ => return Err("unknown service operation: ".to_owned()),
        }
        let row = self.state.catalog.service(&row.node, &row.id).cloned();
        Ok(row.map(TxnResult::Service).into_iter().collect())
    }

    fn txn_check(&mut self, op: &CheckTxnOp) -> OpResult {
        let row = op.check.clone().unwrap_or_default();
        let found = self
            .state
            .catalog
            .check(&row.node, &row.check_id)
            .map(|found| found.modify_index);
        let name = || describe_check(&row.node, &row.check_id);
        let stale = |verb| Err(format!("failed to {verb} {}, index is stale", name()));
        match op.verb() {
            CatalogVerb::Cas if found.unwrap_or(0) != row.modify_index => return stale("set"),
            CatalogVerb::DeleteCas if found != Some(row.modify_index) => return stale("delete"),
            CatalogVerb::Set | CatalogVerb::Cas => {
                let catalog = &self.state.catalog;
                if !row.service_id.is_empty()
                    && catalog.node(&row.node).is_some()
                    && catalog.service(&row.node, &row.service_id).is_none()
                {
                    return Err("Missing service registration".to_owned());
                }
                self.ensure_check(&row).map_err(|error| error.to_string())?;
            }
            CatalogVerb::Delete | CatalogVerb::DeleteCas => {
                self.delete_check(&row.node, &row.check_id, SessionEndReason::CheckDeregistered);
                return Ok(Vec::new());
            }
            _ => return Err("unknown check operation: ".to_owned()),
        }
        let row = self.state.catalog.check(&row.node, &row.check_id).cloned();
        Ok(row.map(TxnResult::Check).into_iter().collect())
    }
}
