//! The register workload: reads, writes, CAS operations and deletes on a few keys, recorded for the
//! linearizability check. An ACL policy is treated as one more register, because authorization must never use
//! a stale policy.

use std::collections::BTreeMap;

use bytes::Bytes;
use lictor_proto::Command;
use lictor_proto::v1::{AclDelete, AclPolicyRow, AclSet, KvDelete, KvSet, acl_delete, acl_set};
use lictor_state::Outcome;

use super::ClientContext;
use crate::invariants::linearizability::{Action, Operation, Value};
use crate::invariants::{CheckResult, InvariantViolation};
use crate::request::{Query, ReadMode, Reply, Request, Row};

const REGISTERS: u64 = 5;
const COUNTERS: u64 = 2;
const POLICIES: u64 = 1;

const POLICY: &[u8] = b"0123456789abcdef";

/// The result of a client's last read of a key: the write that it saw, the modify index and the counter
/// value.
#[derive(Debug, Clone, Copy, Default)]
struct LastRead {
    value: Value,
    modify_index: u64,
    count: u64,
}

/// A simulated client that reads, writes and deletes single keys (registers), and increments counter keys
/// with CAS.
#[derive(Debug, Default)]
pub(crate) struct RegisterClient {
    seen: BTreeMap<Bytes, LastRead>,
    pending: Option<PendingOperation>,
}

#[derive(Debug)]
struct PendingOperation {
    key: Bytes,
    invoked_at: u64,
    action: Action,
    /// Whether the request is a stale read.
    stale: bool,
}

/// Parses a value of the form `write:count` into the number of the write and the counter value.
pub(crate) fn parse_value(row: &Row) -> Result<(u64, u64), InvariantViolation> {
    let text = std::str::from_utf8(&row.value).unwrap_or_default();
    let parts = text.split_once(':');
    let parts = parts.and_then(|(value, count)| Some((value.parse().ok()?, count.parse().ok()?)));
    parts.ok_or_else(|| {
        InvariantViolation(format!(
            "key {:?} has the value {text:?}, which no client wrote",
            row.key
        ))
    })
}

impl RegisterClient {
    pub(super) fn next_request(&mut self, context: &mut ClientContext<'_>) -> Request {
        let number = context.random.below(REGISTERS + COUNTERS + POLICIES);
        if number >= REGISTERS + COUNTERS {
            return self.next_policy_request(context);
        }
        let is_counter = number >= REGISTERS;
        let key = if is_counter {
            Bytes::from(format!("count/{number}"))
        } else {
            Bytes::from(format!("reg/{number}"))
        };
        let seen = self.seen.get(&key).copied();
        let (mut action, mut request, mut stale) = (
            Action::Read(None),
            Request::Read(Query::Key(key.clone()), ReadMode::Default),
            false,
        );
        match (context.random.below(100), seen) {
            (40..85, Some(seen)) if is_counter => {
                let (new, expected) = (next_value(context), seen.value);
                let done = None;
                action = Action::Cas { expected, new, done };
                request = set(&key, new, seen.count + 1, Some(seen.modify_index));
            }
            (40..70, _) if !is_counter => {
                let new = next_value(context);
                action = Action::Write(new);
                request = set(&key, new, 0, None);
            }
            (70..85, Some(seen)) => {
                let (new, expected) = (next_value(context), seen.value);
                let done = None;
                action = Action::Cas { expected, new, done };
                request = set(&key, new, 0, Some(seen.modify_index));
            }
            (85..93, _) if !is_counter => {
                action = Action::Delete;
                let (key, cas) = (key.clone(), None);
                request = Request::Write(Box::new(Command::KvDelete(KvDelete { key, cas })));
            }
            (93..97, _) => {
                stale = true;
                request = Request::Read(Query::Key(key.clone()), ReadMode::Stale);
            }
            (0..15, _) => request = Request::Read(Query::Key(key.clone()), ReadMode::Consistent),
            _ => {}
        }
        self.pending = Some(PendingOperation {
            key,
            invoked_at: context.sequence,
            action,
            stale,
        });
        request
    }

    fn next_policy_request(&mut self, context: &mut ClientContext<'_>) -> Request {
        let name = Bytes::from_static(b"policy");
        let is_known = self.seen.get(&name).is_some_and(|seen| seen.value.is_some());
        let (action, request) = match context.random.below(100) {
            0..60 => {
                let mode = if context.random.below(4) == 0 {
                    ReadMode::Consistent
                } else {
                    ReadMode::Default
                };
                (
                    Action::Read(None),
                    Request::Read(Query::Policy(name.clone()), mode),
                )
            }
            60..95 => {
                let new = next_value(context);
                let row = AclPolicyRow {
                    id: Bytes::from_static(POLICY),
                    name: "policy".to_owned(),
                    rules: format!("{new}:0"),
                    ..AclPolicyRow::default()
                };
                let set = AclSet {
                    row: Some(acl_set::Row::Policy(row)),
                    is_new: !is_known,
                    token_ttl_ns: 0,
                };
                (
                    Action::Write(new),
                    Request::Write(Box::new(Command::AclSet(Box::new(set)))),
                )
            }
            _ => {
                let row = Some(acl_delete::Row::Policy(Bytes::from_static(POLICY)));
                let delete = Command::AclDelete(AclDelete {
                    row,
                    keeps_replicated_acls: false,
                });
                (Action::Delete, Request::Write(Box::new(delete)))
            }
        };
        self.pending = Some(PendingOperation {
            key: name,
            invoked_at: context.sequence,
            action,
            stale: false,
        });
        request
    }

    pub(super) fn on_reply(&mut self, reply: &Reply, context: &mut ClientContext<'_>) -> CheckResult {
        let Some(pending) = self.pending.take() else {
            return Ok(());
        };
        let mut operation = Operation {
            invoked_at: pending.invoked_at,
            completed_at: Some(context.sequence),
            action: pending.action,
        };
        match reply {
            Reply::Rows(rows) => {
                let mut seen = LastRead::default();
                if let Some(row) = rows.first() {
                    let (value, count) = parse_value(row)?;
                    seen = LastRead {
                        value: Some(value),
                        modify_index: row.modify_index,
                        count,
                    };
                }
                operation.action = Action::Read(seen.value);
                if pending.stale {
                    // A stale read need not be linearizable, so leave it out of the checked history. Its
                    // result was once current, so a later CAS can still use it as the expected value.
                    self.seen.insert(pending.key, seen);
                    return Ok(());
                }
                self.seen.insert(pending.key.clone(), seen);
            }
            // The ACL policy write failed because the client was wrong about whether the policy exists. The
            // server changed nothing, so record no operation and only flip the client's assumption.
            Reply::Done(outcome) if matches!(**outcome, Outcome::Failed(_)) && pending.key == "policy" => {
                let is_known = self.seen.entry(pending.key).or_default();
                is_known.value = is_known.value.xor(Some(0));
                return Ok(());
            }
            Reply::Done(outcome) => {
                let Outcome::Bool(succeeded) = **outcome else {
                    return Err(InvariantViolation(format!(
                        "unexpected outcome for {:?}: {outcome:?}",
                        pending.action
                    )));
                };
                if let Action::Cas { done, .. } = &mut operation.action {
                    *done = Some(succeeded);
                }
            }
            Reply::Unknown => operation.completed_at = None,
            Reply::Rejected | Reply::Renewed(_) | Reply::Changed(..) => return Ok(()),
        }
        if pending.key.starts_with(b"count/")
            && let Action::Cas { done, .. } = operation.action
        {
            let count = context.histories.counters.entry(pending.key.clone()).or_default();
            count.0 += u64::from(done == Some(true));
            count.1 += u64::from(done != Some(false));
        }
        context
            .histories
            .keys
            .entry(pending.key)
            .or_default()
            .push(operation);
        Ok(())
    }
}

fn next_value(context: &mut ClientContext<'_>) -> u64 {
    context.histories.last_value += 1;
    context.histories.last_value
}

fn set(key: &Bytes, value: u64, count: u64, cas: Option<u64>) -> Request {
    let (key, value) = (key.clone(), Bytes::from(format!("{value}:{count}")));
    Request::Write(Box::new(Command::KvSet(KvSet {
        key,
        value,
        cas,
        ..KvSet::default()
    })))
}
