//! Renews sessions and reports remaining TTLs. Both use the leader's timers and bypass the Raft log, so a
//! follower forwards them to the leader.
//!
//! Expiry does not wait for the apply stage, so the renewal of a live session must not wait for it either, on
//! any server. The leader finds the session and authorizes the request in the state that it has already
//! applied, and returns the session to the follower.

pub(crate) mod endings;
mod last_holders;
pub(crate) mod remaining_ttl;

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use bytes::Bytes;
use lictor_core::ProposeError;
use lictor_proto::v1::{RenewReply, RenewRequest, SessionRow};
use lictor_proto::{LogIndex, RaftId, SessionId};
use lictor_session::RenewOutcome;
use lictor_state::WatchScope;
use lictor_watch::Topic;
use prost::Message as _;

use crate::published_state::{RPC_HOLD_TIMEOUT, Replica};
use crate::read::{Consistency, Reads};
use crate::transport::leader_forwarding::RetryPolicy;
use crate::transport::{Transport, rpc_kind};

/// Checks that the ACL token with the given secret exists, and may renew the session if there is one. The error
/// is the message for the client.
pub type RenewalAuthorizer = Box<dyn Fn(&str, Option<&SessionRow>) -> Result<(), String> + Send + Sync>;

/// The renewed session, or `None` if it does not exist.
type RenewResult = Result<Option<Arc<SessionRow>>, ProposeError>;

#[derive(Default)]
struct AuthorizerSlot(OnceLock<RenewalAuthorizer>);

impl fmt::Debug for AuthorizerSlot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AuthorizerSlot")
    }
}

/// Gives requests access to the leader's session timers.
#[derive(Debug)]
pub struct Sessions {
    replica: Arc<Replica>,
    transport: Arc<Transport>,
    reads: Arc<Reads>,
    authorizer: AuthorizerSlot,
}

impl Sessions {
    pub(crate) fn new(replica: &Arc<Replica>, transport: &Arc<Transport>, reads: &Arc<Reads>) -> Arc<Self> {
        Arc::new(Self {
            replica: Arc::clone(replica),
            transport: Arc::clone(transport),
            reads: Arc::clone(reads),
            authorizer: AuthorizerSlot::default(),
        })
    }

    /// Installs the ACL check for renewals. Only the first call has an effect.
    pub fn set_authorizer(&self, authorizer: RenewalAuthorizer) {
        // Ignore the result: the HTTP server is the only caller and sets the authorizer once.
        let _ = self.authorizer.0.set(authorizer);
    }

    /// Renews a session, forwarding to the leader if necessary. Returns `None` if the session does not exist.
    /// Renewals are not written to the Raft log.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::Refused`] if the leader's [`RenewalAuthorizer`] rejects `token`, the secret of an ACL token.
    /// Returns [`ProposeError::NoLeader`] if no leader confirms the renewal. For a session that is already
    /// expiring, returns [`ProposeError::Storage`] if the disk is full, and [`ProposeError::OutcomeUnknown`]
    /// if the expiry is not applied before the timeout.
    pub async fn renew_session(&self, id: SessionId, token: Option<&str>) -> RenewResult {
        let renewed = self.transport.retry_on_leader(|leader, deadline| async move {
            match leader {
                None => self.renew_local(id, token).await,
                Some(leader) => self.forward_renewal(leader, id, token, deadline).await,
            }
        });
        renewed.await
    }

    /// Renews a session on the leader.
    ///
    /// Leadership is first verified by lease or ReadIndex, because a deposed leader must not acknowledge a
    /// renewal that the new leader never sees.
    async fn renew_local(&self, id: SessionId, token: Option<&str>) -> RenewResult {
        if !self.reads.confirm_leadership().await {
            return Err(ProposeError::NoLeader);
        }
        let find = || self.replica.view().session(id).cloned();
        let mut session = find();
        if session.is_none() {
            // A follower may already have applied the session's creation and shown it to the client.
            let read = self.reads.read(Consistency::Default).await;
            read.map_err(|_| ProposeError::NoLeader)?;
            session = find();
        }
        if let Some(token) = token {
            // The authorizer is missing only while the HTTP server is starting, so the caller retries.
            let authorize = self.authorizer.0.get().ok_or(ProposeError::NoLeader)?;
            authorize(token, session.as_deref()).map_err(ProposeError::Refused)?;
        }
        let Some(session) = session else { return Ok(None) };
        let renewal = self
            .replica
            .timers
            .with(|timers| timers.renew(id, self.replica.clock.now()));
        let is_renewed = match renewal.ok_or(ProposeError::NoLeader)? {
            RenewOutcome::Renewed => true,
            RenewOutcome::NoTimer => session.ttl_ms == 0,
            RenewOutcome::Expiring => false,
        };
        if is_renewed {
            self.replica.metrics.sessions_renewed.inc();
            return Ok(Some(session));
        }
        // The session is being removed, so the renewal waits until that is visible. A full disk could delay it
        // indefinitely, so the renewal then fails at once.
        self.replica.raft_status.check_disk()?;
        match tokio::time::timeout(RPC_HOLD_TIMEOUT, self.wait_for_expiry(id)).await {
            Ok(ended) => ended.map(|()| None),
            Err(_) => Err(ProposeError::OutcomeUnknown),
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

    /// Waits until this server has applied the release of all locks of a destroyed session, which takes several Raft log entries
    /// if there are many. Returns `false` if it applies no entry for [`RPC_HOLD_TIMEOUT`], or if the state is replaced, which may
    /// revive the session.
    pub async fn wait_for_lock_release(&self, id: SessionId) -> bool {
        let replaced_at = self.replica.view().replaced_at();
        loop {
            let next = {
                let view = self.replica.view();
                // A lagging follower may not have applied the session's destruction yet.
                if view.session(id).is_none() && !view.is_releasing_locks(id) {
                    return true;
                }
                if view.replaced_at() != replaced_at {
                    return false;
                }
                LogIndex(view.applied().0.0 + 1)
            };
            if !self
                .replica
                .catch_up(next, Instant::now() + RPC_HOLD_TIMEOUT)
                .await
            {
                return false;
            }
        }
    }

    /// Forwards a session renewal to the leader.
    async fn forward_renewal(
        &self,
        leader: RaftId,
        id: SessionId,
        token: Option<&str>,
        deadline: Instant,
    ) -> RenewResult {
        let request = RenewRequest {
            session: Bytes::copy_from_slice(&id.0),
            token: token.map(str::to_owned),
        };
        let body = request.encode_to_vec().into();
        let response = self
            .transport
            .call_leader(
                leader,
                rpc_kind::RENEW_SESSION,
                body,
                RetryPolicy::Idempotent,
                deadline,
            )
            .await;
        match response {
            Ok(RenewReply { session }) => Ok(session.map(Arc::new)),
            // Renewal is idempotent, so report a lost response as `NoLeader`, which triggers a retry.
            Err(ProposeError::OutcomeUnknown) => Err(ProposeError::NoLeader),
            Err(error) => Err(error),
        }
    }

    /// Handles a renewal that another server sent with [`Self::forward_renewal`].
    pub(crate) async fn handle_forwarded_renewal(
        &self,
        request: RenewRequest,
    ) -> Result<RenewReply, ProposeError> {
        let renewed = match SessionId::from_slice(&request.session) {
            None => Ok(None),
            Some(id) => self.renew_local(id, request.token.as_deref()).await,
        };
        let session = renewed?.map(Arc::unwrap_or_clone);
        Ok(RenewReply { session })
    }
}
