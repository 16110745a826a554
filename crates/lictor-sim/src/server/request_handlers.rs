//! Serves simulated client requests in the same way as the HTTP handlers.

use std::time::Duration;

use bytes::Bytes;
use lictor_node::{Consistency, LockRequest, Node, ProposeError, Topic};
use lictor_proto::Command;
use lictor_state::{KvRow, Outcome, State, WatchScope};

use super::RunStats;
use crate::request::{Query, ReadMode, Reply, Request, ResultVersion, Row};

/// Timeout of a blocking query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// The reply to a completed client request.
#[derive(Debug)]
pub(super) struct CompletedRequest {
    pub(super) client: usize,
    pub(super) request_id: u64,
    pub(super) reply: Reply,
    /// For a non-stale read, whether it was served without waiting.
    pub(super) immediate: Option<bool>,
}

impl CompletedRequest {
    pub(super) fn count(&self, stats: &mut RunStats) {
        stats.lease_reads += u64::from(self.immediate == Some(true));
        stats.read_index_reads += u64::from(self.immediate == Some(false));
        stats.blocking_queries += u64::from(matches!(self.reply, Reply::Changed(..)));
    }
}

pub(super) async fn serve(node: &Node, request: Request) -> (Reply, Option<bool>) {
    let reply = match request {
        Request::Read(query, mode) => return read(node, &query, mode).await,
        Request::Watch(query, known) => watch(node, &query, known).await,
        Request::Write(command) => write(node, *command).await,
        Request::Renew(id) => match node.renew_session(id).await {
            Ok(session) => Reply::Renewed(session.is_some()),
            Err(error) => error_reply(&error),
        },
    };
    (reply, None)
}

async fn read(node: &Node, query: &Query, mode: ReadMode) -> (Reply, Option<bool>) {
    let consistency = match mode {
        ReadMode::Stale => Consistency::Stale,
        ReadMode::Default => Consistency::Default,
        ReadMode::Consistent => Consistency::Consistent,
    };
    let immediate = node.try_read(consistency).is_some();
    let reply = match node.read(consistency).await {
        Ok(_) => Reply::Rows(rows(&node.view(), query)),
        Err(_) => Reply::Rejected,
    };
    (reply, (mode != ReadMode::Stale).then_some(immediate))
}

/// Runs a blocking query: registers for change notifications, yields once so that a write can intervene, and
/// then waits while the result's keys and modify indexes equal `known`.
async fn watch(node: &Node, query: &Query, known: ResultVersion) -> Reply {
    let topic = match query {
        Query::Key(key) => Topic::Key(key),
        Query::Prefix(prefix) => Topic::Prefix(prefix),
        Query::Policy(_) => Topic::Row(WatchScope::AclPolicies, b""),
    };
    let Ok(mut waiter) = node.watches().register(&[topic]) else {
        return Reply::Rejected;
    };
    tokio::task::yield_now().await;
    let deadline = tokio::time::Instant::now() + QUERY_TIMEOUT;
    let mut timed_out = false;
    loop {
        {
            let state = node.view();
            let version = version(&state, query);
            if version != known || timed_out {
                return Reply::Changed(rows(&state, query), version);
            }
        }
        timed_out = tokio::time::timeout_at(deadline, waiter.changed()).await.is_err();
    }
}

async fn write(node: &Node, command: Command) -> Reply {
    match command {
        Command::FairLockAcquire(enter) => wait_for_lock(node, LockRequest::Fair(enter)).await,
        Command::KvLockEnqueue(enter) => {
            wait_for_lock(node, LockRequest::Key(enter.lock.unwrap_or_default())).await
        }
        // Request the fencing token, as `?explain` does.
        Command::KvLock(_) => match node.propose_explained(command).await {
            Ok(outcome) => done(outcome),
            Err(error) => error_reply(&error),
        },
        command => match node.propose(command).await {
            Ok(outcome) => done(outcome),
            Err(ProposeError::LockDelay(_)) => done(Outcome::Bool(false)),
            Err(error) => error_reply(&error),
        },
    }
}

async fn wait_for_lock(node: &Node, request: LockRequest) -> Reply {
    let mut attempt = match node.acquire_or_wait(request).await {
        Ok(attempt) => attempt,
        Err(error) => return error_reply(&error),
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

fn error_reply(error: &ProposeError) -> Reply {
    match error {
        ProposeError::OutcomeUnknown => Reply::Unknown,
        _ => Reply::Rejected,
    }
}

/// Returns the rows that match `query`.
pub(crate) fn rows(state: &State, query: &Query) -> Vec<Row> {
    let row = |row: &KvRow| Row {
        key: Bytes::copy_from_slice(row.key()),
        value: row
            .value()
            .read(lictor_state::CachePolicy::Fill)
            .expect("FIXME")
            .into_bytes(),
        modify_index: row.modify_index(),
    };
    match query {
        Query::Key(key) => state.kv_get(key).map(row).into_iter().collect(),
        Query::Prefix(prefix) => state.kv_list(prefix).map(row).collect(),
        Query::Policy(name) => {
            let policy = state.acl_policy_by_name(&String::from_utf8_lossy(name));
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
pub(super) fn version(state: &State, query: &Query) -> ResultVersion {
    let rows = rows(state, query).into_iter();
    rows.map(|row| (row.key, row.modify_index)).collect()
}
