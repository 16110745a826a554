//! The one way to have something done by the leader, whoever that is.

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

/// How long an answer of a leader may come after another has taken over, if nothing else is heard of it.
const LAST_WORDS: Duration = Duration::from_millis(200);
/// The same if it lives: it learns from the new leader what became of its last entries, or gives up before this.
const LAST_WORDS_ALIVE: Duration = Duration::from_secs(3);
/// A server that was heard of within this time lives. Above the time between two signs of life.
const ALIVE_WITHIN: Duration = Duration::from_millis(700);

/// An answer of the leader. Earlier releases fix how each says that it does not come from one.
pub(crate) trait Reply: prost::Message + Default {
    /// Whether nothing was done, and whoever leads next is to be asked.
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
    // These two say it as one of their refusals.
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

/// What becomes of a question that was sent and not answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unanswered {
    /// To do it twice does no harm.
    AskAgain,
    /// [`ProposeError::OutcomeUnknown`].
    GiveUp,
}

impl Node {
    /// Asks whoever leads: another server by a call of this kind, this one by `here`.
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

    /// Calls another server once. [`ProposeError::NoLeader`]: it was not reached, or does not lead.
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
            // A leader that was deposed, or stands still, may never answer; whoever asked is better told so now.
            () = self.replaced(leader) => Err(ProposeError::OutcomeUnknown),
        }
    }

    /// Resolves when `leader` leads no more, as far as this server knows, and has had the time to say what it did.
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

    /// Has the leader do something. `ask` is told which server that is, `None` for this one, and when it is given up. It answers
    /// [`ProposeError::NoLeader`] where nothing was done and nothing will be: whoever leads next is asked then.
    pub(crate) async fn at_leader<T, Asked>(
        &self,
        ask: impl Fn(Option<RaftId>, Instant) -> Asked,
    ) -> Result<T, ProposeError>
    where
        Asked: Future<Output = Result<T, ProposeError>>,
    {
        // What a server sends that was removed would stand, and it would never hear of it.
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

/// The search for a leader that takes something.
struct Seeking {
    roles: watch::Receiver<Role>,
    /// When it is given up.
    deadline: Instant,
    /// Whether the one that is known was asked just now.
    tried: bool,
}

impl Seeking {
    /// Where to try next: at another server, or here (`None`). Waits if there is nobody to try, and before it names
    /// the same once more.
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
            // Where nobody leads only a change of the role helps. Else the leader may only have been out of reach.
            let pause = if leader.is_some() {
                RETRY_PAUSE
            } else {
                LEADER_WAIT
            };
            // Neither outcome matters: it is looked at anew.
            let _ = tokio::time::timeout(pause.min(self.deadline - from), self.roles.changed()).await;
            journey::add(journey::Stage::Leader, from.elapsed());
            self.tried = false;
        }
    }
}
