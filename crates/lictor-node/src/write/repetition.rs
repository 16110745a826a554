//! Sends a write to the leader, and retries it until its outcome is known.
//!
//! The same loop serves a follower that has lost the leader's response, and a leader that was deposed before its entry was
//! committed. Below cluster version 2, the leader does not deduplicate writes, so a write is retried only if it certainly had
//! no effect.

use std::borrow::Cow;
use std::time::{Duration, Instant};

use lictor_core::{Attempt, AttemptEnd, ProposeError, Verdict, WriteAttempts};
use lictor_proto::{Command, RaftId, WriteId};
use parking_lot::Mutex;

use crate::clock::now;
use crate::write::deduplication::IdentifiedAttempt;
use crate::write::pending_proposals::{ProposalResult, ResultDetail};
use crate::write::{Precondition, Proposer};

/// Pause before retrying a write whose response was lost. It lets the HTTP server notice that the client has disconnected, and
/// cancel the write.
const REPEAT_DELAY: Duration = Duration::from_millis(2);

/// A write that this server sends to the leader.
pub(crate) struct Write<'a> {
    pub(crate) id: WriteId,
    pub(crate) attempts: &'a Mutex<WriteAttempts>,
    /// `None` only asks for the result of an earlier attempt.
    pub(crate) command: Option<&'a Command>,
    pub(crate) detail: ResultDetail,
    pub(crate) precondition: Option<&'a Precondition<'a>>,
    /// Returns whether the client has disconnected. The write is then not retried: the client may have sent a newer write,
    /// which the retry would overwrite.
    pub(crate) is_cancelled: &'a (dyn Fn() -> bool + Sync),
    /// Whether to wait until this server has applied the write, even if it lags. The caller then handles the lag itself.
    pub(crate) awaits_local_apply: bool,
}

impl Proposer {
    /// Sends `write` until it has a result, or until the RPC hold timeout.
    pub(crate) async fn send(&self, write: Write<'_>) -> ProposalResult {
        let (mut search, checked_at) = (self.transport.search_leader(), now());
        let give_up = |error| {
            if write.attempts.lock().is_in_doubt() {
                ProposeError::OutcomeUnknown
            } else {
                error
            }
        };
        loop {
            let leader = search.next().await.map_err(give_up)?;
            let command = match self.recheck(write.precondition, checked_at).await {
                Ok(()) => write.command,
                Err(ProposeError::NoLeader) => continue,
                // The permission check now fails, but an earlier attempt may have caused that, for example by deleting its own
                // token. Send no command, and only ask for the outcome of that attempt.
                Err(_) if write.attempts.lock().is_in_doubt() => None,
                Err(error) => return Err(error),
            };
            if (write.is_cancelled)() {
                return Err(give_up(ProposeError::Stopping));
            }
            let (committed, before) = (self.replica.writes_since(), *write.attempts.lock());
            let Some(attempt) = write.attempts.lock().start(committed) else {
                // The agent has sent a write ID, because another server told it that the cluster deduplicates writes. This
                // server has not applied that cluster version yet, so wait and try again.
                continue;
            };
            let result = self
                .attempt(&write, command, attempt, leader, search.response_deadline)
                .await;
            let end = classify(&result, &before);
            let verdict = write.attempts.lock().finish(end);
            match (verdict, result) {
                // The `since` index is too old for the leader. `NoLeader` makes the process that chose it retry with a newer
                // one.
                (Verdict::Respond, Err(ProposeError::Unverifiable)) => return Err(ProposeError::NoLeader),
                (Verdict::Respond, result) => return result,
                (Verdict::Unknown, _) => return Err(ProposeError::OutcomeUnknown),
                (Verdict::Retry, _) if end == AttemptEnd::Lost => {
                    self.replica.metrics.writes_repeated.inc();
                    search.extend();
                    tokio::time::sleep(REPEAT_DELAY).await;
                }
                (Verdict::Retry, _) => {}
            }
        }
    }

    /// Makes one attempt at `leader`, or at this server if that is `None`.
    async fn attempt(
        &self,
        write: &Write<'_>,
        command: Option<&Command>,
        attempt: Attempt,
        leader: Option<RaftId>,
        deadline: Instant,
    ) -> ProposalResult {
        let identified = match attempt {
            Attempt::Identified { since, earlier } => Some(IdentifiedAttempt {
                id: write.id,
                since,
                is_repeat: earlier > 0,
            }),
            Attempt::Unidentified => None,
        };
        match leader {
            None => {
                self.propose_local(command.map(Cow::Borrowed), write.detail, identified)
                    .await
            }
            Some(leader) => self.forward(leader, write, command, identified, deadline).await,
        }
    }
}

/// Returns how an attempt has ended. `before` is the state of its write before it started.
fn classify(result: &ProposalResult, before: &WriteAttempts) -> AttemptEnd {
    match result {
        Ok(_) | Err(ProposeError::ResultsTooLarge(_) | ProposeError::ResultsUnavailable(_)) => {
            AttemptEnd::Completed
        }
        Err(ProposeError::OutcomeUnknown) => AttemptEnd::Lost,
        Err(ProposeError::NoLeader) => AttemptEnd::Declined,
        // An earlier attempt may have been applied, so giving up now would report an unknown outcome, which the client cannot
        // safely retry. Keep retrying through these temporary errors.
        Err(ProposeError::Overloaded | ProposeError::Stopping) if before.is_in_doubt() => {
            AttemptEnd::Declined
        }
        // No attempt can have been applied, so it is safe to retry with a newer `since` index.
        Err(ProposeError::Unverifiable) if !before.is_in_doubt() && !before.is_relayed() => {
            AttemptEnd::Declined
        }
        Err(_) => AttemptEnd::Refused,
    }
}
