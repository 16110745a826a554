//! Serves simulated client requests in the same way as the HTTP handlers.

use std::time::Duration;

use bytes::Bytes;
use lictor_node::{Consistency, LockRequest, Node, ProposeError, Topic};
use lictor_proto::Command;
use lictor_state::{CachePolicy, KvFields, KvRow, Outcome, State, ValueBytes, ValueError, WatchScope};

use super::RunStats;
use super::values::{Reader, SimValueStore};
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

/// The result of a request, before its values are read.
pub(super) enum Response {
    Complete(Reply),
    Rows(Vec<KvRow>),
    /// The result of a blocking query.
    Changed(Vec<KvRow>),
}

impl Response {
    /// Reads the values. During a slow read, only the rows keep their values from being deleted.
    pub(super) async fn into_reply(self, node: &Node, values: &SimValueStore) -> Reply {
        let (rows, version) = match self {
            Self::Complete(reply) => return reply,
            Self::Rows(rows) => (rows, None),
            Self::Changed(rows) => {
                let version = version_of(&rows);
                (rows, Some(version))
            }
        };
        let is_stored = |row: &&KvRow| row.large_value().is_some_and(|value| value.stub().is_some());
        let stored: Vec<_> = rows.iter().filter(is_stored).collect();
        if let Some(delay) = stored.first().and_then(|_| values.next_delay()) {
            tokio::time::sleep(delay).await;
            let view = node.view();
            let is_outdated = |row: &KvRow| {
                view.kv_get(row.key())
                    .is_none_or(|now| now.value() != row.value())
            };
            let outdated = stored.iter().filter(|row| is_outdated(row)).count();
            values.count(|stats| stats.outdated_value_reads += outdated as u64);
        }
        values.count_reads(&rows);
        match (read_or_repair(&rows, node, values).await, version) {
            (Ok(rows), None) => Reply::Rows(rows),
            (Ok(rows), Some(version)) => Reply::Changed(rows, version),
            (Err(_), _) => Reply::Rejected,
        }
    }
}

async fn read_or_repair(rows: &[KvRow], node: &Node, values: &SimValueStore) -> Result<Vec<Row>, ValueError> {
    let mut result = Vec::new();
    for row in rows {
        let read = || row.value().read(CachePolicy::Fill).map(ValueBytes::into_bytes);
        let value = match values.read_as(Reader::Client, read) {
            Err(ValueError::Corrupt(cause)) => {
                let value = values
                    .read_during(Reader::Repair, node.repair_value(row, cause))
                    .await?;
                values.count(|stats| stats.repairing_reads += 1);
                value
            }
            read => read?,
        };
        result.push(with_value(row, value));
    }
    Ok(result)
}

pub(super) async fn serve(node: &Node, request: Request) -> (Response, Option<bool>) {
    let reply = match request {
        Request::Read(query, mode) => return read(node, &query, mode).await,
        Request::Watch(query, known) => return (watch(node, &query, known).await, None),
        Request::Write(command) => write(node, *command).await,
        Request::Renew(id) => match node.sessions().renew_session(id, None).await {
            Ok(session) => Reply::Renewed(session.is_some()),
            Err(error) => error_reply(&error),
        },
    };
    (Response::Complete(reply), None)
}

async fn read(node: &Node, query: &Query, mode: ReadMode) -> (Response, Option<bool>) {
    let consistency = match mode {
        ReadMode::Stale => Consistency::Stale,
        ReadMode::Default => Consistency::Default,
        ReadMode::Consistent => Consistency::Consistent,
    };
    let immediate = node.reads().try_read(consistency).is_some();
    let response = match node.read(consistency).await {
        Ok(_) => Response::Rows(select(&node.view(), query)),
        Err(_) => Response::Complete(Reply::Rejected),
    };
    (response, (mode != ReadMode::Stale).then_some(immediate))
}

/// Runs a blocking query: registers for change notifications, yields once so that a write can intervene, and
/// then waits while the result's keys and modify indexes equal `known`.
async fn watch(node: &Node, query: &Query, known: ResultVersion) -> Response {
    let topic = match query {
        Query::Key(key) => Topic::Key(key),
        Query::Prefix(prefix) => Topic::Prefix(prefix),
        Query::Policy(_) => Topic::Row(WatchScope::AclPolicies, b""),
    };
    let Ok(mut waiter) = node.watches().register(&[topic]) else {
        return Response::Complete(Reply::Rejected);
    };
    tokio::task::yield_now().await;
    let deadline = tokio::time::Instant::now() + QUERY_TIMEOUT;
    let mut timed_out = false;
    loop {
        {
            let state = node.view();
            if version(&state, query) != known || timed_out {
                return Response::Changed(select(&state, query));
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
    let mut attempt = match node.lock_queues().acquire_or_wait(None, request).await {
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
        ProposeError::OutcomeUnknown | ProposeError::ResultsUnavailable(_) => Reply::Unknown,
        _ => Reply::Rejected,
    }
}

/// Returns the rows that match `query`. An ACL policy is returned as a row whose value is its rules.
pub(crate) fn select(state: &State, query: &Query) -> Vec<KvRow> {
    match query {
        Query::Key(key) => state.kv_get(key).cloned().into_iter().collect(),
        Query::Prefix(prefix) => state.kv_list(prefix).cloned().collect(),
        Query::Policy(name) => {
            let policy = state.acl_policy_by_name(&String::from_utf8_lossy(name));
            let row = policy.map(|policy| {
                KvRow::new(&KvFields {
                    key: name,
                    value: policy.rules.as_bytes().into(),
                    modify_index: policy.modify_index,
                    ..KvFields::default()
                })
            });
            row.into_iter().collect()
        }
    }
}

/// Reads the values of all rows, and fails if any of them is unreadable.
pub(crate) fn read_values(rows: &[KvRow]) -> Result<Vec<Row>, ValueError> {
    let read = |row: &KvRow| Ok(with_value(row, row.value().read(CachePolicy::Fill)?.into_bytes()));
    rows.iter().map(read).collect()
}

fn with_value(row: &KvRow, value: Bytes) -> Row {
    Row {
        key: Bytes::copy_from_slice(row.key()),
        value,
        modify_index: row.modify_index(),
    }
}

/// Returns the keys and modify indexes that match `query`, which suffice to detect a change.
pub(super) fn version(state: &State, query: &Query) -> ResultVersion {
    version_of(&select(state, query))
}

fn version_of(rows: &[KvRow]) -> ResultVersion {
    let version = |row: &KvRow| (Bytes::copy_from_slice(row.key()), row.modify_index());
    rows.iter().map(version).collect()
}
