//! Forwards writes from a follower to the leader.
//!
//! The response carries the leader's applied index, and the follower waits until it has applied that index too, unless it
//! lags. The follower's clients therefore see their own writes in stale reads too.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_core::ProposeError;
use lictor_proto::v1::{Entry, OutcomeMessage, ProposeReply, ProposeRequest, RefusalKind};
use lictor_proto::{Command, LogIndex, RaftId, Term, WriteId};
use lictor_raft::LogPosition;
use lictor_state::{Outcome, TxnError, TxnOutcome};
use lictor_telemetry::request_trace;
use prost::Message as _;

use crate::clock::now;
use crate::transport::leader_forwarding::RetryPolicy;
use crate::transport::{leader_reply, rpc_kind};
use crate::write::deduplication::IdentifiedAttempt;
use crate::write::pending_proposals::ResultDetail;
use crate::write::repetition::Write;
use crate::write::{Proposer, encode_entry};

/// Maximum size of the transaction results that the leader returns to a follower. It is below the size limit
/// of an RPC response.
const RESULTS_MAX_BYTES: usize = 15 * 1024 * 1024;
/// Maximum number of forwarded transactions whose results are read from disk at a time.
pub(super) const RESULT_READS_MAX: usize = 4;
/// Maximum time that a follower waits for its own apply stage after a lock queue command. The entry's TTL is
/// running on the leader, and a longer wait would delay the client's next renewal or the report of the waiter.
const LOCK_QUEUE_CATCH_UP_MAX: Duration = Duration::from_millis(250);

impl Proposer {
    /// Forwards a command to the leader. [`ProposeError::NoLeader`] means that the command had no effect and
    /// never will.
    pub(crate) async fn forward(
        &self,
        leader: RaftId,
        write: &Write<'_>,
        command: Option<&Command>,
        attempt: Option<IdentifiedAttempt>,
        deadline: Instant,
    ) -> Result<Outcome, ProposeError> {
        // Skip this check for a write with an ID. The ID proves that the cluster has reached version 2, even if this server has
        // not applied that change yet.
        if let (None, Some(command)) = (attempt, command) {
            self.replica
                .check_cluster_version(command.min_cluster_version())?;
        }
        let (kind, retry, body) = encode_request(command, write.detail, attempt)?;
        let from = Instant::now();
        let response = self
            .transport
            .call_leader(leader, kind, body, retry, deadline)
            .await;
        request_trace::add(request_trace::Stage::Forward, from.elapsed());
        let (applied, written, outcome) = decode_write_reply(response?)?;
        request_trace::record_write(written.0);
        let deadline = match outcome {
            Outcome::Queue(_) => deadline.min(now() + LOCK_QUEUE_CATCH_UP_MAX),
            _ => deadline,
        };
        // The write has succeeded even if this server does not catch up.
        tokio::select! {
            biased;
            _ = self.replica.catch_up_to_committed(applied, deadline) => {}
            () = async { self.replica.lag_signal().await }, if !write.awaits_local_apply => {}
        }
        Ok(outcome)
    }

    /// Handles [`rpc_kind::PROPOSE`] and [`rpc_kind::PROPOSE_EXPLAINED`].
    pub(crate) async fn handle_forwarded(&self, entry: Bytes, detail: ResultDetail) -> Bytes {
        match Command::from_entry_bytes(entry) {
            Ok(Some(command)) => self.execute_forwarded(Some(command), detail, None).await,
            _ => malformed(),
        }
    }

    /// Handles [`rpc_kind::PROPOSE_ONCE`].
    pub(crate) async fn handle_identified(&self, request: ProposeRequest) -> Bytes {
        let ProposeRequest {
            entry,
            since,
            is_repeat,
        } = request;
        let entry = Entry::decode(entry).unwrap_or_default();
        let Some(id) = WriteId::from_slice(&entry.write_id) else {
            return malformed();
        };
        let detail = if entry.is_explained {
            ResultDetail::Explained
        } else {
            ResultDetail::Plain
        };
        let command = match entry.kind {
            0 => None,
            _ => match Command::from_entry(entry) {
                Ok(Some(command)) => Some(command),
                _ => return malformed(),
            },
        };
        let attempt = IdentifiedAttempt {
            id,
            since: LogIndex(since),
            is_repeat,
        };
        self.execute_forwarded(command, detail, Some(attempt)).await
    }

    async fn execute_forwarded(
        &self,
        command: Option<Command>,
        detail: ResultDetail,
        attempt: Option<IdentifiedAttempt>,
    ) -> Bytes {
        // Reject a transaction whose results would be too large to forward, before anything is written. The
        // size is only an estimate: concurrent writes and the transaction's own writes are known only after
        // it has been applied.
        if let Some(Command::Txn(txn)) = &command
            && attempt.is_none_or(|attempt| !attempt.is_repeat)
            && self.replica.raft_status.is_serving()
            && let Some(op_index) = self
                .replica
                .view()
                .txn_first_oversized_read(txn, RESULTS_MAX_BYTES)
        {
            return self
                .encode_write_reply(Ok(Outcome::Txn(results_too_large(op_index))), 0)
                .await;
        }
        let (result, trace) =
            request_trace::with_new_trace(self.propose_local(command.map(Cow::Owned), detail, attempt)).await;
        self.encode_write_reply(result, trace.index).await
    }

    pub(crate) async fn encode_write_reply(
        &self,
        result: Result<Outcome, ProposeError>,
        written: u64,
    ) -> Bytes {
        let (index, term) = self.replica.view().applied();
        let outcome = match result {
            Ok(outcome) => self.outcome_message(outcome).await,
            Err(error) => Err(error),
        };
        leader_reply::encode(outcome.map(|outcome| ProposeReply {
            applied: index.0,
            applied_term: term.0,
            entry_index: written,
            outcome: Some(outcome),
        }))
    }

    /// Converts an outcome, on a blocking thread if it has values that may be on disk.
    async fn outcome_message(&self, outcome: Outcome) -> Result<OutcomeMessage, ProposeError> {
        let may_block = match &outcome {
            Outcome::Txn(txn) if txn.message_bytes() > RESULTS_MAX_BYTES => {
                return Err(ProposeError::ResultsTooLarge(txn.message_bytes()));
            }
            Outcome::Txn(txn) => txn.rows_with_large_values().next().is_some(),
            _ => false,
        };
        let message = if may_block {
            let permit = Arc::clone(&self.result_reads).acquire_owned().await;
            let repair = self.values.blocking();
            // The thread owns the permit, because it keeps running if the request is cancelled.
            let read = self
                .replica
                .clock
                .unblock(move || (outcome.to_message(Some(&repair)), permit));
            let stopping = || ProposeError::ResultsUnavailable(ProposeError::Stopping.to_string());
            read.await.ok_or_else(stopping)?.0
        } else {
            outcome.to_message(None)
        };
        message.map_err(|error| ProposeError::ResultsUnavailable(error.to_string()))
    }
}

/// Returns the RPC that forwards an attempt, how its loss is handled, and its body.
fn encode_request(
    command: Option<&Command>,
    detail: ResultDetail,
    attempt: Option<IdentifiedAttempt>,
) -> Result<(u16, RetryPolicy, Bytes), ProposeError> {
    let entry = match (command, attempt) {
        (Some(command), None) => command.to_entry_bytes_with(None, false),
        (Some(command), Some(_)) => encode_entry(command, detail, attempt),
        (None, Some(attempt)) => Entry {
            write_id: Bytes::copy_from_slice(&attempt.id.0),
            ..Entry::default()
        }
        .encode_to_vec(),
        (None, None) => return Err(ProposeError::OutcomeUnknown),
    };
    if !Command::fits_in_entry(entry.len()) {
        return Err(ProposeError::TooLarge(entry.len()));
    }
    let Some(IdentifiedAttempt { since, is_repeat, .. }) = attempt else {
        let kind = match detail {
            ResultDetail::Plain => rpc_kind::PROPOSE,
            ResultDetail::Explained => rpc_kind::PROPOSE_EXPLAINED,
        };
        return Ok((kind, RetryPolicy::AtMostOnce, entry.into()));
    };
    let request = ProposeRequest {
        entry: entry.into(),
        since: since.0,
        is_repeat,
    };
    Ok((
        rpc_kind::PROPOSE_ONCE,
        RetryPolicy::Idempotent,
        request.encode_to_vec().into(),
    ))
}

fn malformed() -> Bytes {
    leader_reply::encode_refusal(
        RefusalKind::Malformed,
        "forwarded command is malformed or unknown to this version",
    )
}

/// Decodes the response to a forwarded command into the responder's applied position, the command's log index
/// (0 if none) and the outcome.
pub(crate) fn decode_write_reply(
    reply: ProposeReply,
) -> Result<(LogPosition, LogIndex, Outcome), ProposeError> {
    let outcome = reply.outcome.and_then(Outcome::from_message);
    let applied = log_position(reply.applied, reply.applied_term);
    Ok((
        applied,
        LogIndex(reply.entry_index),
        outcome.ok_or(ProposeError::OutcomeUnknown)?,
    ))
}

pub(crate) fn log_position(index: u64, term: u64) -> LogPosition {
    LogPosition {
        index: LogIndex(index),
        term: Term(term),
    }
}

/// Returns the failed outcome of a transaction whose results would be too large to forward. None of its
/// operations are applied.
fn results_too_large(op_index: usize) -> TxnOutcome {
    let message = format!(
        "results of this write transaction exceed the limit of {RESULTS_MAX_BYTES} bytes for \
         requests forwarded by a follower; send it to the leader"
    );
    TxnOutcome {
        results: Vec::new(),
        errors: vec![TxnError {
            op_index,
            what: message,
        }],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_limit_fits_in_rpc_response() {
        let limits = lictor_peer::Limits::default();

        assert!(RESULTS_MAX_BYTES + 1024 < limits.rpc_max_bytes);
    }
}
