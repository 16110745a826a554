//! The bank workload: transactions transfer money between accounts, and every read must see the same total.

use bytes::Bytes;
use lictor_proto::Command;
use lictor_proto::v1::{KvTxnOp, KvVerb, Txn, TxnOp, txn_op};
use lictor_state::{Outcome, TxnResult};

use super::ClientContext;
use crate::invariants::{CheckResult, InvariantViolation, ensure};
use crate::request::{Query, ReadMode, Reply, Request, Row};

const ACCOUNTS: u64 = 4;
const INITIAL_BALANCE: u64 = 100;
/// The sum of all account balances.
pub(crate) const TOTAL: u64 = ACCOUNTS * INITIAL_BALANCE;

/// A client that transfers money between accounts.
#[derive(Debug, Default)]
pub(crate) struct BankClient {
    rows: Option<Vec<Row>>,
    /// The rows on which the transfer in flight is based.
    before_transfer: Vec<Row>,
}

impl BankClient {
    pub(super) fn next_request(&mut self, context: &mut ClientContext<'_>) -> Request {
        match self.rows.take() {
            None => {
                let modes = [ReadMode::Default, ReadMode::Consistent, ReadMode::Stale];
                let mode = modes[usize::try_from(context.random.below(3)).unwrap_or(0)];
                Request::Read(Query::Prefix(Bytes::from_static(b"bank/")), mode)
            }
            Some(rows) if rows.is_empty() => open_accounts(),
            Some(rows) => {
                self.before_transfer = rows;
                transfer(&self.before_transfer, context)
            }
        }
    }

    pub(super) fn on_reply(&mut self, reply: &Reply) -> CheckResult {
        let before = std::mem::take(&mut self.before_transfer);
        match reply {
            Reply::Rows(rows) => {
                check_total(rows)?;
                self.rows = Some(rows.clone());
            }
            Reply::Done(outcome) => check_results(outcome, &before)?,
            _ => {}
        }
        Ok(())
    }
}

/// Checks that either no account exists or the balances add up to `TOTAL`.
pub(crate) fn check_total(rows: &[Row]) -> CheckResult {
    let mut total = 0;
    for row in rows {
        let text = std::str::from_utf8(&row.value).unwrap_or_default();
        let balance: u64 = text.parse().map_err(|_| {
            InvariantViolation(format!(
                "account {:?} has the non-numeric balance {text:?}",
                row.key
            ))
        })?;
        total += balance;
    }
    ensure(rows.is_empty() || total == TOTAL, || {
        format!("account balances add up to {total}, expected {TOTAL}")
    })
}

/// Checks that the values which a transfer returned are those that its index checks guarded.
fn check_results(outcome: &Outcome, before: &[Row]) -> CheckResult {
    let Outcome::Txn(txn) = outcome else {
        return Ok(());
    };
    txn.results.iter().try_for_each(|result| {
        let TxnResult::Kv {
            row,
            with_value: true,
        } = result
        else {
            return Ok(());
        };
        let is_same = |old: &Row| old.key == row.key() && row.value() == &old.value;
        ensure(before.iter().any(is_same), || {
            format!("a transaction returned {row:?}, but the accounts were {before:?}")
        })
    })
}

fn open_accounts() -> Request {
    let mut ops = Vec::new();
    for number in 0..ACCOUNTS {
        let key = Bytes::from(format!("bank/{number}"));
        ops.push(op(KvVerb::CheckNotExists, &key, 0, 0));
        ops.push(op(KvVerb::Set, &key, INITIAL_BALANCE, 0));
    }
    txn(ops)
}

fn transfer(rows: &[Row], context: &mut ClientContext<'_>) -> Request {
    let mut pick = || &rows[usize::try_from(context.random.below(rows.len() as u64)).unwrap_or(0)];
    let (from, to) = (pick(), pick());
    let balance = |row: &Row| -> u64 {
        let text = std::str::from_utf8(&row.value).unwrap_or_default();
        text.parse().unwrap_or(0)
    };
    let amount = 1.min(balance(from));
    let mut ops = vec![
        op(KvVerb::CheckIndex, &from.key, 0, from.modify_index),
        op(KvVerb::CheckIndex, &to.key, 0, to.modify_index),
    ];
    if context.has_values_on_disk {
        // The leader reads this value for a forwarded transaction, after the transfer has replaced it.
        ops.push(op(KvVerb::Get, &from.key, 0, 0));
    }
    if from.key != to.key {
        ops.push(op(KvVerb::Set, &from.key, balance(from) - amount, 0));
        ops.push(op(KvVerb::Set, &to.key, balance(to) + amount, 0));
    }
    txn(ops)
}

fn op(verb: KvVerb, key: &Bytes, value: u64, index: u64) -> TxnOp {
    TxnOp {
        op: Some(txn_op::Op::Kv(KvTxnOp {
            verb: verb.into(),
            key: key.clone(),
            value: value.to_string().into(),
            index,
            ..KvTxnOp::default()
        })),
    }
}

fn txn(ops: Vec<TxnOp>) -> Request {
    let checked_at = 0;
    Request::Write(Box::new(Command::Txn(Txn {
        ops,
        checked_at,
        author: None,
        hidden_keys: Vec::new(),
        no_history: false,
    })))
}

#[cfg(test)]
mod tests {
    use lictor_state::{KvFields, KvRow, TxnOutcome};

    use super::*;

    #[test]
    fn wrong_total_is_detected() {
        let rows = |last: &'static str| {
            let row = |number: usize, value| Row {
                key: format!("bank/{number}").into(),
                value: Bytes::from_static(value),
                modify_index: 1,
            };
            vec![
                row(0, b"100"),
                row(1, b"101"),
                row(2, b"99"),
                row(3, last.as_bytes()),
            ]
        };

        assert_eq!(check_total(&[]), Ok(()));
        assert_eq!(check_total(&rows("100")), Ok(()));
        assert!(check_total(&rows("99")).is_err());
        assert!(check_total(&rows("x")).is_err());
    }

    #[test]
    fn wrong_value_in_the_results_of_a_transfer_is_detected() {
        let before = [Row {
            key: "bank/0".into(),
            value: "100".into(),
            modify_index: 1,
        }];
        let returning = |value: &str| {
            let row = KvRow::new(&KvFields {
                key: b"bank/0",
                value: value.into(),
                ..KvFields::default()
            });
            Outcome::Txn(TxnOutcome {
                results: vec![TxnResult::Kv {
                    row,
                    with_value: true,
                }],
                errors: Vec::new(),
            })
        };

        assert_eq!(check_results(&returning("100"), &before), Ok(()));
        assert!(check_results(&returning(""), &before).is_err());
    }
}
