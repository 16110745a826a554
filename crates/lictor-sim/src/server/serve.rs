//! Serves simulated client requests in the same way as the HTTP handlers.

use std::time::Duration;

use bytes::Bytes;
use lictor_node::{Ask, Consistency, Node, ProposeError, Topic};
use lictor_proto::Command;
use lictor_state::{Area, KvRow, Outcome, State};

use super::Counts;
use crate::request::{Mode, Query, Reply, Request, Row, Version};

/// Timeout of a blocking query.
const WAIT: Duration = Duration::from_secs(1);

/// The reply to a completed client request.
#[derive(Debug)]
pub(super) struct Served {
    pub(super) client: usize,
    pub(super) call: u64,
    pub(super) reply: Reply,
    /// For a non-stale read, whether it was served without waiting.
    pub(super) at_once: Option<bool>,
}

impl Served {
    pub(super) fn count(&self, counts: &mut Counts) {
        counts.lease_reads += u64::from(self.at_once == Some(true));
        counts.round_reads += u64::from(self.at_once == Some(false));
        counts.woken += u64::from(matches!(self.reply, Reply::Changed(..)));
    }
}

pub(super) async fn serve(node: &Node, request: Request) -> (Reply, Option<bool>) {
    let reply = match request {
        Request::Read(query, mode) => return read(node, &query, mode).await,
        Request::Watch(query, known) => watch(node, &query, known).await,
        Request::Write(command) => write(node, *command).await,
        Request::Renew(id) => match node.renew_session(id).await {
            Ok(session) => Reply::Renewed(session.is_some()),
            Err(error) => refusal(&error),
        },
    };
    (reply, None)
}

async fn read(node: &Node, query: &Query, mode: Mode) -> (Reply, Option<bool>) {
    let consistency = match mode {
        Mode::Stale => Consistency::Stale,
        Mode::Default => Consistency::Default,
        Mode::Consistent => Consistency::Consistent,
    };
    let at_once = node.try_read(consistency).is_some();
    let reply = match node.read(consistency).await {
        Ok(_) => Reply::Rows(rows(&node.view(), query)),
        Err(_) => Reply::Refused,
    };
    (reply, (mode != Mode::Stale).then_some(at_once))
}

/// Runs a blocking query: registers the watch, yields once, and then waits while the result matches `known`.
async fn watch(node: &Node, query: &Query, known: Version) -> Reply {
    let topic = match query {
        Query::Key(key) => Topic::Key(key),
        Query::Below(prefix) => Topic::Prefix(prefix),
        Query::Policy(_) => Topic::Row(Area::AclPolicies, b""),
    };
    let Ok(mut waiter) = node.watches().register(&[topic]) else {
        return Reply::Refused;
    };
    tokio::task::yield_now().await;
    let deadline = tokio::time::Instant::now() + WAIT;
    let mut is_late = false;
    loop {
        {
            let state = node.view();
            let version = version(&state, query);
            if version != known || is_late {
                return Reply::Changed(rows(&state, query), version);
            }
        }
        is_late = tokio::time::timeout_at(deadline, waiter.changed()).await.is_err();
    }
}

async fn write(node: &Node, command: Command) -> Reply {
    match command {
        Command::QueueEnter(enter) => stand_in_line(node, Ask::Fair(enter)).await,
        Command::KvLockEnter(enter) => stand_in_line(node, Ask::Key(enter.lock.unwrap_or_default())).await,
        command => match node.propose(command).await {
            Ok(outcome) => done(outcome),
            Err(ProposeError::LockDelay(_)) => done(Outcome::Bool(false)),
            Err(error) => refusal(&error),
        },
    }
}

async fn stand_in_line(node: &Node, ask: Ask) -> Reply {
    let mut attempt = match node.stand_in_line(ask).await {
        Ok(attempt) => attempt,
        Err(error) => return refusal(&error),
    };
    loop {
        match attempt.outcome() {
            Ok(Some(outcome)) => return done(outcome),
            Ok(None) if attempt.changed().await.is_ok() => {}
            Ok(None) | Err(_) => return Reply::Unknown,
        }
    }
}

fn done(outcome: Outcome) -> Reply {
    Reply::Done(Box::new(outcome))
}

fn refusal(error: &ProposeError) -> Reply {
    match error {
        ProposeError::OutcomeUnknown => Reply::Unknown,
        _ => Reply::Refused,
    }
}

/// Returns the rows that match `query`.
pub(crate) fn rows(state: &State, query: &Query) -> Vec<Row> {
    let row = |row: &KvRow| Row {
        key: Bytes::copy_from_slice(row.key()),
        value: Bytes::copy_from_slice(row.value()),
        modify_index: row.modify_index(),
    };
    match query {
        Query::Key(key) => state.kv_get(key).map(row).into_iter().collect(),
        Query::Below(prefix) => state.kv_list(prefix).map(row).collect(),
        Query::Policy(name) => {
            let policy = state.acl_policy_named(&String::from_utf8_lossy(name));
            let row = policy.map(|policy| Row {
                key: name.clone(),
                value: policy.rules.clone().into(),
                modify_index: policy.modify_index,
            });
            row.into_iter().collect()
        }
    }
}

/// Returns the keys and modify indexes that match `query`, which suffice to detect a change.
pub(super) fn version(state: &State, query: &Query) -> Version {
    let rows = rows(state, query).into_iter();
    rows.map(|row| (row.key, row.modify_index)).collect()
}
