//! The one way to have something done by the leader, whoever that is.

use std::time::{Duration, Instant};

use lictor_core::Role;
use lictor_proto::RaftId;
use lictor_telemetry::journey;
use tokio::sync::watch;

use crate::node::{LEADER_WAIT, RETRY_PAUSE};
use crate::pipeline::now;
use crate::{Node, ProposeError};

impl Node {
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
