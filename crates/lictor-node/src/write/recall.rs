//! Lets the leader ask the other servers whether a retried write was applied, if its own record of recent writes does not reach
//! back far enough.
//!
//! For example, a client agent sends a write to a server that crashes before it responds. That server restarts with an empty
//! record, and becomes the leader before the agent retries. Only the servers that kept running know whether the write was
//! applied.

use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use lictor_core::{ProposeError, RememberedResult};
use lictor_proto::v1::{ProposeReply, RecallRequest};
use lictor_proto::{LogIndex, RaftId, WriteId};
use lictor_state::Outcome;
use prost::Message as _;

use crate::clock::now;
use crate::transport::{leader_reply, rpc_kind};
use crate::write::Proposer;
use crate::write::deduplication::IdentifiedAttempt;

/// Maximum time that the leader waits for the other servers. The sender of the write then retries.
const RECALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Another server's response about a write.
enum Recalled {
    Applied(LogIndex, Outcome),
    /// The write was applied, but the server cannot send its results.
    AppliedWithoutResults(ProposeError),
    /// No entry up to this index has the write.
    AbsentThrough(LogIndex),
    /// The server's record of writes does not reach back far enough either, or it has discarded the outcome.
    Forgotten,
    NoResponse,
}

impl Proposer {
    /// Asks the other servers about `attempt`. If one confirms that the write was not applied up to an index that this server's
    /// own record covers, returns the attempt with that index as `since`. Otherwise returns the response to the attempt.
    pub(super) async fn recall(
        &self,
        attempt: IdentifiedAttempt,
    ) -> Result<IdentifiedAttempt, RememberedResult> {
        let membership = self.replica.membership();
        let servers = membership.servers().map(|server| RaftId(server.raft_id));
        let others = servers.filter(|server| *server != self.replica.me);
        let mut responses: FuturesUnordered<_> = others.map(|server| self.ask(server, attempt)).collect();
        let (mut error, mut without_results) = (ProposeError::Unverifiable, None);
        while let Some(recalled) = responses.next().await {
            // A follower can apply an entry before the leader does. Report the write as applied only once this server has
            // applied it too, or a read here could miss a write that was acknowledged.
            let applied = self.replica.raft_status.applied_index();
            match recalled {
                Recalled::Applied(index, outcome) if index <= applied => return Err((index, Ok(outcome))),
                Recalled::AbsentThrough(index) if self.recent.lock().covers(index.min(applied)) => {
                    let since = index.min(applied);
                    return Ok(IdentifiedAttempt { since, ..attempt });
                }
                // Keep waiting, because another server may still have the results.
                Recalled::AppliedWithoutResults(error) => without_results = Some(error),
                Recalled::Forgotten => {}
                // That server is unreachable, or is at another index than this one. The sender retries.
                Recalled::Applied(..) | Recalled::AbsentThrough(_) | Recalled::NoResponse => {
                    error = ProposeError::NoLeader;
                }
            }
        }
        Err((LogIndex(0), Err(without_results.unwrap_or(error))))
    }

    async fn ask(&self, server: RaftId, attempt: IdentifiedAttempt) -> Recalled {
        let Some(link) = self.transport.link.get() else {
            return Recalled::NoResponse;
        };
        let request = RecallRequest {
            write_id: Bytes::copy_from_slice(&attempt.id.0),
            since: attempt.since.0,
        };
        let (body, deadline) = (request.encode_to_vec().into(), now() + RECALL_TIMEOUT);
        let Ok(response) = link.call(server, rpc_kind::RECALL_WRITE, body, deadline).await else {
            return Recalled::NoResponse;
        };
        match leader_reply::decode::<ProposeReply>(response) {
            Ok(reply) => match reply.outcome.map(Outcome::from_message) {
                None => Recalled::AbsentThrough(LogIndex(reply.applied)),
                Some(Some(outcome)) => Recalled::Applied(LogIndex(reply.entry_index), outcome),
                Some(None) => Recalled::NoResponse,
            },
            Err(error @ (ProposeError::ResultsUnavailable(_) | ProposeError::ResultsTooLarge(_))) => {
                Recalled::AppliedWithoutResults(error)
            }
            Err(ProposeError::Unverifiable) => Recalled::Forgotten,
            Err(_) => Recalled::NoResponse,
        }
    }

    /// Handles [`rpc_kind::RECALL_WRITE`].
    pub(crate) async fn handle_recall(&self, request: RecallRequest) -> Bytes {
        let (status, since) = (&self.replica.raft_status, LogIndex(request.since));
        let Some(id) = WriteId::from_slice(&request.write_id).filter(|_| !status.has_diverged()) else {
            return leader_reply::encode(Err::<(), _>(ProposeError::Unverifiable));
        };
        let known = {
            let recent = self.recent.lock();
            (recent.find(id, since), recent.absent_through(id, since))
        };
        match known {
            (Some((index, result)), _) => self.encode_write_reply(result, index.0).await,
            (None, Some(absent_through)) => leader_reply::encode(Ok(ProposeReply {
                applied: absent_through.0,
                ..ProposeReply::default()
            })),
            (None, None) => leader_reply::encode(Err::<(), _>(ProposeError::Unverifiable)),
        }
    }
}
