//! Renews sessions and reports remaining TTLs. Both use the leader's timers and bypass the Raft log, so a
//! follower forwards them to the leader.

pub(crate) mod remaining_ttl;

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use lictor_core::ProposeError;
use lictor_proto::v1::{RenewReply, SessionRow};
use lictor_proto::{RaftId, SessionId, v1};
use lictor_session::RenewOutcome;
use lictor_state::WatchScope;
use lictor_watch::Topic;
use prost::Message as _;

use crate::published_state::{RPC_HOLD_TIMEOUT, Replica};
use crate::read::{Consistency, Reads};
use crate::transport::{Transport, rpc_kind};
use crate::write::forward::{log_position, to_error, to_refusal};

/// Gives requests access to the leader's session timers.
#[derive(Debug)]
pub(crate) struct Sessions {
    replica: Arc<Replica>,
    transport: Arc<Transport>,
    reads: Arc<Reads>,
}

impl Sessions {
    pub(crate) fn new(replica: &Arc<Replica>, transport: &Arc<Transport>, reads: &Arc<Reads>) -> Arc<Self> {
        Arc::new(Self {
            replica: Arc::clone(replica),
            transport: Arc::clone(transport),
            reads: Arc::clone(reads),
        })
    }

    /// Renews a session, forwarding to the leader if necessary. Returns `None` if the session does not exist.
    /// Renewals are not written to the Raft log.
    pub(crate) async fn renew_session(&self, id: SessionId) -> Result<Option<Arc<SessionRow>>, ProposeError> {
        let renewed = self.transport.retry_on_leader(|leader, deadline| async move {
            match leader {
                None => self.renew_local(id).await,
                Some(leader) => self.forward_renewal(leader, id, deadline).await,
            }
        });
        let renewed = renewed.await?;
        Ok(self.replica.view().session(id).filter(|_| renewed).cloned())
    }

    /// Renews a session on the leader. Returns `false` if the session does not exist.
    ///
    /// Leadership is first verified by lease or ReadIndex, because a deposed leader must not acknowledge a
    /// renewal that the new leader never sees.
    pub(crate) async fn renew_local(&self, id: SessionId) -> Result<bool, ProposeError> {
        if !self.replica.raft_status.is_serving() {
            return Err(ProposeError::NoLeader);
        }
        self.reads
            .read(Consistency::Default)
            .await
            .map_err(|_| ProposeError::NoLeader)?;
        if self.replica.view().session(id).is_none() {
            return Ok(false);
        }
        let renewal = self
            .replica
            .timers
            .with(|timers| timers.renew(id, self.replica.clock.now()));
        match renewal.ok_or(ProposeError::NoLeader)? {
            RenewOutcome::Renewed | RenewOutcome::NoTimer => {
                self.replica.metrics.sessions_renewed.inc();
                Ok(true)
            }
            RenewOutcome::Expiring => {
                // The leader has already decided to expire this session, so the renewal waits for the expiry to
                // be applied. A full disk could delay that indefinitely, so the renewal then fails at once.
                self.replica.raft_status.check_disk()?;
                match tokio::time::timeout(RPC_HOLD_TIMEOUT, self.wait_for_expiry(id)).await {
                    Ok(ended) => ended.map(|()| false),
                    Err(_) => Err(ProposeError::OutcomeUnknown),
                }
            }
        }
    }

    /// Waits until an expiring session has been removed from the state.
    async fn wait_for_expiry(&self, id: SessionId) -> Result<(), ProposeError> {
        let topics = [Topic::Row(WatchScope::Session, &id.0)];
        let registered = self.replica.watches.register(&topics);
        let mut waiter = registered.map_err(|_| ProposeError::Overloaded)?;
        while self.replica.view().session(id).is_some() {
            waiter.changed().await;
        }
        Ok(())
    }

    /// Forwards a session renewal to the leader. Returns `false` if the session does not exist.
    pub(crate) async fn forward_renewal(
        &self,
        leader: RaftId,
        id: SessionId,
        deadline: Instant,
    ) -> Result<bool, ProposeError> {
        let body = Bytes::copy_from_slice(&id.0);
        let response = self
            .transport
            .call_leader(leader, rpc_kind::RENEW_SESSION, body, deadline)
            .await;
        // Renewal is idempotent, so report every failure as `NoLeader`, which triggers a retry.
        let reply: RenewReply = response.or(Err(ProposeError::NoLeader))?;
        let renewed = match reply.outcome() {
            v1::RenewOutcome::Renewed => true,
            v1::RenewOutcome::NotFound => false,
            v1::RenewOutcome::NotLeader | v1::RenewOutcome::Unspecified => {
                return Err(reply.refusal.map_or(ProposeError::NoLeader, to_error));
            }
        };
        let applied = log_position(reply.applied, reply.applied_term);
        let is_caught_up = self.replica.catch_up_to_committed(applied, deadline).await;
        if is_caught_up {
            Ok(renewed)
        } else {
            Err(ProposeError::NoLeader)
        }
    }

    /// Handles a renewal that another server sent with [`Self::forward_renewal`].
    pub(crate) async fn handle_forwarded_renewal(&self, id: &[u8]) -> Bytes {
        let renewed = match SessionId::from_slice(id) {
            None => Ok(false),
            Some(id) => self.renew_local(id).await,
        };
        let (outcome, refusal) = match renewed {
            Ok(true) => (v1::RenewOutcome::Renewed, None),
            Ok(false) => (v1::RenewOutcome::NotFound, None),
            Err(ProposeError::NoLeader) => (v1::RenewOutcome::NotLeader, None),
            Err(reason) => (v1::RenewOutcome::NotLeader, Some(to_refusal(&reason))),
        };
        let (index, term) = self.replica.view().applied();
        RenewReply {
            outcome: outcome.into(),
            applied: index.0,
            applied_term: term.0,
            refusal,
        }
        .encode_to_vec()
        .into()
    }
}
