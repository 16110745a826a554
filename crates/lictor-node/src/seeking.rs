//! Runs a request on the leader: finds the current leader, forwards the request to it, and retries after
//! leader changes.

use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_core::Role;
use lictor_peer::CallError;
use lictor_proto::RaftId;
use lictor_proto::v1::{self, operate_reply, times_reply};
use lictor_telemetry::journey;
use tokio::sync::watch;

use crate::node::{LEADER_WAIT, RETRY_PAUSE};
use crate::pipeline::now;
use crate::{Node, ProposeError};

/// How long to wait for the old leader's response after a leader change, if the old leader is unreachable.
const LAST_WORDS: Duration = Duration::from_millis(200);
/// How long to wait for the old leader's response if it is still reachable. Within this time, it either
/// learns the outcome of its last entries from the new leader or gives up.
const LAST_WORDS_ALIVE: Duration = Duration::from_secs(3);
/// A server is considered reachable if its last contact is more recent than this. It exceeds the transport's
/// heartbeat interval.
const ALIVE_WITHIN: Duration = Duration::from_millis(700);

/// A response to an RPC that only the leader can handle. Each message type signals "not the leader"
/// differently, as the wire format requires.
pub(crate) trait Reply: prost::Message + Default {
    /// Returns whether the responder was not the leader, so that the request had no effect and can be
    /// retried.
    fn is_not_leader(&self) -> bool;
}

macro_rules! not_leader {
    ($($reply:ident: $says:expr,)*) => {$(
        impl Reply for v1::$reply {
            fn is_not_leader(&self) -> bool {
                let says: fn(&Self) -> bool = $says;
                says(self)
            }
        }
    )*};
}

not_leader! {
    // These two replies signal "not the leader" as a rejection, which their callers decode.
    ProposeReply: |_| false,
    RenewReply: |_| false,
    DoneReply: |reply| !reply.done,
    JoinReply: |reply| reply.outcome() == v1::join_reply::Outcome::NotLeader,
    LeaveReply: |reply| reply.not_leader,
    OperateReply: |reply| matches!(reply.result, Some(operate_reply::Result::NotNow(_))),
    QueueReportReply: |reply| !reply.leads,
    TimesReply: |reply| matches!(reply.result, Some(times_reply::Result::NotLeader(_))),
}

fn of_leader<R: Reply>(reply: R) -> Result<R, ProposeError> {
    Some(reply)
        .filter(|reply| !reply.is_not_leader())
        .ok_or(ProposeError::NoLeader)
}

/// How to handle a request that was sent but got no response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unanswered {
    /// The request is safe to repeat, so it is retried.
    AskAgain,
    /// The request is not retried and fails with [`ProposeError::OutcomeUnknown`].
    GiveUp,
}

impl Node {
    /// Sends an RPC of the given `kind` to the leader, or calls `local` if this server is the leader.
    pub(crate) async fn ask_leader<R: Reply, Here: Future<Output = Result<R, ProposeError>>>(
        &self,
        kind: u16,
        question: &impl prost::Message,
        unanswered: Unanswered,
        here: impl Fn() -> Here,
    ) -> Result<R, ProposeError> {
        let here = &here;
        self.at_leader(|leader, deadline| async move {
            let Some(leader) = leader else {
                return of_leader(here().await?);
            };
            match self
                .call_leader(leader, kind, question.encode_to_vec().into(), deadline)
                .await
            {
                Err(_) if unanswered == Unanswered::AskAgain => Err(ProposeError::NoLeader),
                answer => answer,
            }
        })
        .await
    }

    /// Sends one RPC to `leader` without retrying. Returns [`ProposeError::NoLeader`] if the request was not
    /// sent or that server is not the leader.
    pub(crate) async fn call_leader<R: Reply>(
        &self,
        leader: RaftId,
        kind: u16,
        body: Bytes,
        deadline: Instant,
    ) -> Result<R, ProposeError> {
        let link = self.shared().link.get().ok_or(ProposeError::NoLeader)?;
        tokio::select! {
            biased;
            answer = link.call(leader, kind, body, deadline) => match answer {
                Ok(answer) => R::decode(answer).map_or(Err(ProposeError::OutcomeUnknown), of_leader),
                Err(CallError::NotSent(_)) => Err(ProposeError::NoLeader),
                Err(CallError::OutcomeUnknown(_)) => Err(ProposeError::OutcomeUnknown),
            },
            // A deposed or stalled leader may never respond, so fail now instead of waiting for the deadline.
            () = self.replaced(leader) => Err(ProposeError::OutcomeUnknown),
        }
    }

    /// Waits until `leader` is no longer the leader and its grace period for responding has passed.
    async fn replaced(&self, leader: RaftId) {
        self.leader_changed(Some(leader)).await;
        let since = now();
        loop {
            tokio::time::sleep(LAST_WORDS).await;
            let heard = self.shared().link.get().and_then(|link| link.silence(leader));
            let lives = heard.is_some_and(|silence| silence < ALIVE_WITHIN);
            if !lives || now() - since > LAST_WORDS_ALIVE {
                return;
            }
        }
    }

    /// Runs `attempt` against the current leader, and retries until the RPC hold timeout.
    ///
    /// `attempt` receives the leader (`None` for this server) and the deadline. It must return
    /// [`ProposeError::NoLeader`] only if the request had no effect and never will, because that error
    /// triggers a retry.
    pub(crate) async fn at_leader<T, Asked>(
        &self,
        ask: impl Fn(Option<RaftId>, Instant) -> Asked,
    ) -> Result<T, ProposeError>
    where
        Asked: Future<Output = Result<T, ProposeError>>,
    {
        // A removed server fails immediately: its request could be committed, but it would never see the
        // entry applied.
        let removed = self.was_removed();
        let wait = if removed { Duration::ZERO } else { LEADER_WAIT };
        let mut seeking = Seeking {
            roles: self.shared().progress.roles(),
            deadline: now() + wait,
            tried: removed,
        };
        loop {
            let leader = seeking.next().await?;
            match ask(leader, seeking.deadline).await {
                Err(ProposeError::NoLeader) => {}
                done => return done,
            }
        }
    }
}

/// State of the retry loop that looks for a leader to accept a request.
struct Seeking {
    roles: watch::Receiver<Role>,
    /// Time at which to stop retrying.
    deadline: Instant,
    /// Whether the current leader has just been tried.
    tried: bool,
}

impl Seeking {
    /// Returns the leader to try next, or `None` for this server. Waits while there is no leader, and before
    /// returning the same leader again.
    async fn next(&mut self) -> Result<Option<RaftId>, ProposeError> {
        loop {
            let leader = match *self.roles.borrow_and_update() {
                Role::Stopping => return Err(ProposeError::Stopping),
                Role::NoLeader => None,
                Role::Leads => Some(None),
                Role::Follows(leader) => Some(Some(leader)),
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
                RETRY_PAUSE
            } else {
                LEADER_WAIT
            };
            // After either a role change or the timeout, the loop checks again.
            let _ = tokio::time::timeout(pause.min(self.deadline - from), self.roles.changed()).await;
            journey::add(journey::Stage::Leader, from.elapsed());
            self.tried = false;
        }
    }
}
