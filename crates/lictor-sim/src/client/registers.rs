//! The register workload: reads, writes, CAS operations and deletes on a few keys, recorded for the
//! linearizability check. An ACL policy is treated as one more register, because authorization must never use
//! a stale policy.

use std::collections::BTreeMap;

use bytes::Bytes;
use lictor_proto::Command;
use lictor_proto::v1::{AclDelete, AclPolicyRow, AclSet, KvDelete, KvSet, acl_delete, acl_set};
use lictor_state::Outcome;

use super::Surroundings;
use crate::check::linear::{Action, Operation, Value};
use crate::check::{Breach, Checked};
use crate::request::{Mode, Query, Reply, Request, Row};

const REGISTERS: u64 = 5;
const COUNTERS: u64 = 2;
const POLICIES: u64 = 1;

const POLICY: &[u8] = b"0123456789abcdef";

/// The result of a client's last read of a key: the write that it saw, the modify index and the counter
/// value.
#[derive(Debug, Clone, Copy, Default)]
struct Seen {
    value: Value,
    modify_index: u64,
    count: u64,
}

/// A client that operates on registers and counters.
#[derive(Debug, Default)]
pub(crate) struct Registers {
    seen: BTreeMap<Bytes, Seen>,
    asked: Option<Asked>,
}

#[derive(Debug)]
struct Asked {
    key: Bytes,
    called: u64,
    action: Action,
    /// Whether the request is a stale read.
    stale: bool,
}

/// Parses a value of the form `write:count` into the number of the write and the counter value.
pub(crate) fn parse(row: &Row) -> Result<(u64, u64), Breach> {
    let text = std::str::from_utf8(&row.value).unwrap_or_default();
    let parts = text.split_once(':');
    let parts = parts.and_then(|(value, count)| Some((value.parse().ok()?, count.parse().ok()?)));
    parts.ok_or_else(|| {
        Breach(format!(
            "key {:?} has the value {text:?}, which no client wrote",
            row.key
        ))
    })
}

impl Registers {
    pub(super) fn ask(&mut self, around: &mut Surroundings<'_>) -> Request {
        let number = around.random.below(REGISTERS + COUNTERS + POLICIES);
        if number >= REGISTERS + COUNTERS {
            return self.ask_for_rules(around);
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
            Request::Read(Query::Key(key.clone()), Mode::Default),
            false,
        );
        match (around.random.below(100), seen) {
            (40..85, Some(seen)) if is_counter => {
                let (new, expected) = (number_of(around), seen.value);
                let done = None;
                action = Action::Cas { expected, new, done };
                request = set(&key, new, seen.count + 1, Some(seen.modify_index));
            }
            (40..70, _) if !is_counter => {
                let new = number_of(around);
                action = Action::Write(new);
                request = set(&key, new, 0, None);
            }
            (70..85, Some(seen)) => {
                let (new, expected) = (number_of(around), seen.value);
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
                request = Request::Read(Query::Key(key.clone()), Mode::Stale);
            }
            (0..15, _) => request = Request::Read(Query::Key(key.clone()), Mode::Consistent),
            _ => {}
        }
        self.asked = Some(Asked {
            key,
            called: around.moment,
            action,
            stale,
        });
        request
    }

    fn ask_for_rules(&mut self, around: &mut Surroundings<'_>) -> Request {
        let name = Bytes::from_static(b"policy");
        let is_known = self.seen.get(&name).is_some_and(|seen| seen.value.is_some());
        let (action, request) = match around.random.below(100) {
            0..60 => {
                let mode = if around.random.below(4) == 0 {
                    Mode::Consistent
                } else {
                    Mode::Default
                };
                (
                    Action::Read(None),
                    Request::Read(Query::Policy(name.clone()), mode),
                )
            }
            60..95 => {
                let new = number_of(around);
                let row = AclPolicyRow {
                    id: Bytes::from_static(POLICY),
                    name: "policy".to_owned(),
                    rules: format!("{new}:0"),
                    ..AclPolicyRow::default()
                };
                let set = AclSet {
                    row: Some(acl_set::Row::Policy(row)),
                    is_new: !is_known,
                };
                (Action::Write(new), Request::Write(Box::new(Command::AclSet(set))))
            }
            _ => {
                let row = Some(acl_delete::Row::Policy(Bytes::from_static(POLICY)));
                let delete = Command::AclDelete(AclDelete { row });
                (Action::Delete, Request::Write(Box::new(delete)))
            }
        };
        self.asked = Some(Asked {
            key: name,
            called: around.moment,
            action,
            stale: false,
        });
        request
    }

    pub(super) fn hear(&mut self, reply: &Reply, around: &mut Surroundings<'_>) -> Checked {
        let Some(asked) = self.asked.take() else {
            return Ok(());
        };
        let mut operation = Operation {
            called: asked.called,
            answered: Some(around.moment),
            action: asked.action,
        };
        match reply {
            Reply::Rows(rows) => {
                let mut seen = Seen::default();
                if let Some(row) = rows.first() {
                    let (value, count) = parse(row)?;
                    seen = Seen {
                        value: Some(value),
                        modify_index: row.modify_index,
                        count,
                    };
                }
                operation.action = Action::Read(seen.value);
                if asked.stale {
                    // A stale read is not part of the history, but its result was once current and can be the
                    // basis of a CAS.
                    self.seen.insert(asked.key, seen);
                    return Ok(());
                }
                self.seen.insert(asked.key.clone(), seen);
            }
            // The write failed because the client was wrong about whether the policy exists. Nothing changed,
            // so only correct that assumption.
            Reply::Done(outcome) if matches!(**outcome, Outcome::Failed(_)) && asked.key == "policy" => {
                let is_known = self.seen.entry(asked.key).or_default();
                is_known.value = is_known.value.xor(Some(0));
                return Ok(());
            }
            Reply::Done(outcome) => {
                let Outcome::Bool(answer) = **outcome else {
                    return Err(Breach(format!(
                        "unexpected outcome for {:?}: {outcome:?}",
                        asked.action
                    )));
                };
                if let Action::Cas { done, .. } = &mut operation.action {
                    *done = Some(answer);
                }
            }
            Reply::Unknown => operation.answered = None,
            Reply::Refused | Reply::Renewed(_) | Reply::Changed(..) => return Ok(()),
        }
        if asked.key.starts_with(b"count/")
            && let Action::Cas { done, .. } = operation.action
        {
            let count = around.histories.counters.entry(asked.key.clone()).or_default();
            count.0 += u64::from(done == Some(true));
            count.1 += u64::from(done != Some(false));
        }
        around
            .histories
            .keys
            .entry(asked.key)
            .or_default()
            .push(operation);
        Ok(())
    }
}

fn number_of(around: &mut Surroundings<'_>) -> u64 {
    around.histories.last_value += 1;
    around.histories.last_value
}

fn set(key: &Bytes, value: u64, count: u64, cas: Option<u64>) -> Request {
    let (key, value) = (key.clone(), Bytes::from(format!("{value}:{count}")));
    Request::Write(Box::new(Command::KvSet(KvSet {
        key,
        value,
        flags: 0,
        cas,
        author: None,
    })))
}
