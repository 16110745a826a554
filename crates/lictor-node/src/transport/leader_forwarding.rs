//! Runs a request on the leader: finds the current leader, forwards the request to it, and retries after
//! leader changes.

use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_core::{ProposeError, Role};
use lictor_peer::RpcError;
use lictor_proto::RaftId;
use lictor_telemetry::request_trace;
use tokio::sync::watch;

use crate::clock::now;
use crate::published_state::{LEADER_RETRY_DELAY, RPC_HOLD_TIMEOUT, hold_timeout};
use crate::transport::{Transport, leader_reply};

/// How long a request that cannot be retried waits for the old leader's response after a leader change, if the old leader is
/// unreachable.
const OLD_LEADER_GRACE: Duration = Duration::from_millis(200);
/// How long to wait for the old leader's response if it is still reachable. Within this time, the old leader
/// either learns the outcome of its last entries from the new leader or gives up.
const OLD_LEADER_GRACE_MAX: Duration = Duration::from_secs(3);
/// A server is considered reachable if its last contact is more recent than this. It exceeds the transport's
/// heartbeat interval.
const ALIVE_WITHIN: Duration = Duration::from_millis(700);

/// How to handle a request that was sent but got no response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RetryPolicy {
    /// The request is safe to repeat, so it is retried as soon as the leader changes.
    Idempotent,
    /// The request is not retried and fails with [`ProposeError::OutcomeUnknown`].
    AtMostOnce,
}

impl Transport {
    /// Sends an RPC of the given `kind` to the leader, or calls `local` if this server is the leader.
    pub(crate) async fn forward_to_leader<
        R: prost::Message + Default,
        LocalFuture: Future<Output = Result<R, ProposeError>>,
    >(
        &self,
        kind: u16,
        request: &impl prost::Message,
        retry: RetryPolicy,
        local: impl Fn() -> LocalFuture,
    ) -> Result<R, ProposeError> {
        self.forward_to_leader_if(|| std::future::ready(Ok(())), kind, request, retry, local)
            .await
    }

    /// Like [`Self::forward_to_leader`], but calls `check` before each attempt and returns its error.
    pub(crate) async fn forward_to_leader_if<
        R: prost::Message + Default,
        CheckFuture: Future<Output = Result<(), ProposeError>>,
        LocalFuture: Future<Output = Result<R, ProposeError>>,
    >(
        &self,
        check: impl Fn() -> CheckFuture,
        kind: u16,
        request: &impl prost::Message,
        retry: RetryPolicy,
        local: impl Fn() -> LocalFuture,
    ) -> Result<R, ProposeError> {
        let (check, local) = (&check, &local);
        self.retry_on_leader(|leader, deadline| async move {
            check().await?;
            let Some(leader) = leader else {
                return local().await;
            };
            match self
                .call_leader(leader, kind, request.encode_to_vec().into(), retry, deadline)
                .await
            {
                Err(ProposeError::OutcomeUnknown) if retry == RetryPolicy::Idempotent => {
                    Err(ProposeError::NoLeader)
                }
                response => response,
            }
        })
        .await
    }

    /// Sends one RPC to `leader` without retrying. Returns [`ProposeError::NoLeader`] if the request was not
    /// sent or that server is not the leader.
    pub(crate) async fn call_leader<R: prost::Message + Default>(
        &self,
        leader: RaftId,
        kind: u16,
        body: Bytes,
        retry: RetryPolicy,
        deadline: Instant,
    ) -> Result<R, ProposeError> {
        let link = self.link.get().ok_or(ProposeError::NoLeader)?;
        tokio::select! {
            biased;
            response = link.call(leader, kind, body, deadline) => match response {
                Ok(response) => leader_reply::decode(response),
                Err(RpcError::NotSent(_)) => Err(ProposeError::NoLeader),
                Err(RpcError::OutcomeUnknown(_)) => Err(ProposeError::OutcomeUnknown),
            },
            // A deposed or stalled leader may never respond, so fail now instead of waiting for the deadline.
            () = self.old_leader_timed_out(leader, retry) => Err(ProposeError::OutcomeUnknown),
        }
    }

    /// Waits until `leader` is no longer the leader and its grace period for responding has passed.
    async fn old_leader_timed_out(&self, leader: RaftId, retry: RetryPolicy) {
        // If this server's Raft thread has stalled, `leader` may be known only from its probes, while Raft still names an
        // earlier leader. The wait below would then end at once, so first wait until Raft's view changes.
        let known = self.replica.leader();
        if known != Some(leader) && self.replica.lags_behind() == Some(leader) {
            self.replica.leader_changed(known).await;
        }
        self.replica.leader_changed(Some(leader)).await;
        if retry == RetryPolicy::Idempotent {
            return;
        }
        let since = now();
        loop {
            tokio::time::sleep(OLD_LEADER_GRACE).await;
            let last_contact = self.link_to(leader).since_contact;
            let is_alive = last_contact.is_some_and(|elapsed| elapsed < ALIVE_WITHIN);
            if !is_alive || now() - since > OLD_LEADER_GRACE_MAX {
                return;
            }
        }
    }

    /// Runs `attempt` against the current leader, and retries until the RPC hold timeout.
    ///
    /// `attempt` receives the leader (`None` for this server) and the deadline. It must return
    /// [`ProposeError::NoLeader`] only if the request had no effect and never will, because that error
    /// triggers a retry.
    pub(crate) async fn retry_on_leader<T, AttemptFuture>(
        &self,
        attempt: impl Fn(Option<RaftId>, Instant) -> AttemptFuture,
    ) -> Result<T, ProposeError>
    where
        AttemptFuture: Future<Output = Result<T, ProposeError>>,
    {
        let mut search = self.search_leader();
        loop {
            let leader = search.next().await?;
            match attempt(leader, search.response_deadline).await {
                Err(ProposeError::NoLeader) => {}
                done => return done,
            }
        }
    }

    /// Starts the search for a leader that accepts a request. It lasts for the RPC hold timeout.
    pub(crate) fn search_leader(&self) -> LeaderSearch {
        // A removed server fails immediately: its request could be committed, but it would never see the
        // entry applied.
        let removed = self.replica.was_removed();
        let (started, wait) = (now(), if removed { Duration::ZERO } else { hold_timeout() });
        LeaderSearch {
            roles: self.replica.raft_status.subscribe_role(),
            deadline: started + wait,
            // A short `rpc_hold_timeout` limits only the wait for a leader. Giving up that early on a write that was sent would
            // turn a slow commit into an unknown outcome.
            response_deadline: started + if removed { wait } else { wait.max(RPC_HOLD_TIMEOUT) },
            tried: removed,
        }
    }
}

/// State of the retry loop that looks for a leader to accept a request.
pub(crate) struct LeaderSearch {
    roles: watch::Receiver<Role>,
    /// Time at which to stop retrying.
    deadline: Instant,
    /// Time at which to stop waiting for a response.
    pub(crate) response_deadline: Instant,
    /// Whether the current leader has just been tried.
    tried: bool,
}

impl LeaderSearch {
    /// Extends the search for a leader to the deadline for responses. Call it after a response was lost, so that a retry has
    /// time to find out the outcome.
    pub(crate) fn extend(&mut self) {
        self.deadline = self.response_deadline;
    }

    /// Returns the leader to try next, or `None` for this server. Waits while there is no leader, and before
    /// returning the same leader again.
    pub(crate) async fn next(&mut self) -> Result<Option<RaftId>, ProposeError> {
        loop {
            let leader = match *self.roles.borrow_and_update() {
                Role::Stopping => return Err(ProposeError::Stopping),
                Role::NoLeader => None,
                Role::Leader => Some(None),
                Role::Follower(leader) => Some(Some(leader)),
            };
            if let Some(leader) = leader
                && !std::mem::replace(&mut self.tried, true)
            {
                return Ok(leader);
            }
            let from = now();
            if from >= self.deadline {
                return Err(ProposeError::NoLeader);
            }
            // Without a leader, wait for a role change. A known leader may have been only briefly
            // unreachable, so retry it soon.
            let pause = if leader.is_some() {
                LEADER_RETRY_DELAY
            } else {
                RPC_HOLD_TIMEOUT
            };
            // Pause before looking for the leader again. A role change ends the pause early.
            let _ = tokio::time::timeout(pause.min(self.deadline - from), self.roles.changed()).await;
            request_trace::add(request_trace::Stage::Leader, from.elapsed());
            self.tried = false;
        }
    }
}
