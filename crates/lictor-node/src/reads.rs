//! The read gate: when the published view is fresh enough for a read.

use std::time::Instant;

use lictor_core::{Event, Proof, Role};
use lictor_proto::LogIndex;
use lictor_raft::{Input, LogPosition};
use lictor_telemetry::journey;

use crate::node::{LEADER_WAIT, Node, RETRY_PAUSE};
use crate::pipeline::now;
use crate::{Consistency, ReadError, ReadMeta};

/// What an answer says that is as fresh as can be.
const FRESH: ReadMeta = ReadMeta {
    known_leader: true,
    last_contact_ms: 0,
};

impl Node {
    /// Whether the published view is linearizable now.
    ///
    /// It is on a leader with a lease that has applied all that other members may show: they learn of a commit only after it
    /// is known here (rule R1). Learners are among them. A server without others need not wait: a write is acknowledged
    /// only after the view that shows it was published.
    pub(crate) fn is_fresh(&self) -> bool {
        let progress = &self.shared().progress;
        progress.is_serving()
            && !progress.is_barred()
            && progress.has_lease(|| self.shared().clock.now())
            && progress.shows_all()
    }

    /// Answers at once where no waiting is needed, which is the usual case on a leader.
    pub fn try_read(&self, consistency: Consistency) -> Option<ReadMeta> {
        let progress = &self.shared().progress;
        if progress.is_barred() {
            return None;
        }
        let is_enough = match consistency {
            Consistency::Stale => {
                let from = progress.shows_from()?;
                return (progress.applied_index() >= from).then(|| self.contact());
            }
            Consistency::Default => self.is_fresh(),
            Consistency::Consistent => progress.votes_alone() && self.is_fresh(),
        };
        is_enough.then_some(FRESH)
    }

    /// What this server knows of its leader, however old its view is.
    pub fn contact(&self) -> ReadMeta {
        let progress = &self.shared().progress;
        let (known_leader, last_contact_ms) = match progress.role() {
            Role::Leads => (true, 0),
            Role::Follows(_) => (true, progress.silence_ms(self.shared().clock.now())),
            Role::NoLeader | Role::Stopping => (false, progress.silence_ms(self.shared().clock.now())),
        };
        ReadMeta {
            known_leader,
            last_contact_ms,
        }
    }

    /// Waits until a [`Self::view`] taken afterwards is fresh enough.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn read(&self, consistency: Consistency) -> Result<ReadMeta, ReadError> {
        if let Some(meta) = self.try_read(consistency) {
            return Ok(meta);
        }
        let from = now();
        let deadline = from + LEADER_WAIT;
        let progress = &self.shared().progress;
        let fresh = async {
            progress.unbarred().await;
            if consistency == Consistency::Stale {
                // Seldom, and large: other reads are not to carry it.
                Box::pin(self.come_to_show()).await?;
                return Ok(self.contact());
            }
            self.become_fresh(consistency).await.map(|()| FRESH)
        };
        let fresh = tokio::time::timeout_at(deadline.into(), fresh).await;
        journey::add(journey::Stage::Gate, from.elapsed());
        match fresh {
            Ok(done) => done,
            Err(_) if progress.is_barred() => Err(ReadError::Rebuilding),
            Err(_) => Err(ReadError::NoLeader),
        }
    }

    /// Waits until this server shows as much as it did in an earlier life, or, if there was none, until it has been as new
    /// as its leader: else clients would see that nothing is there.
    async fn come_to_show(&self) -> Result<(), ReadError> {
        let shared = self.shared();
        if let Some(index) = shared.progress.shows_from() {
            return shared.progress.applied(index).await;
        }
        self.become_fresh(Consistency::Default).await
    }

    /// Waits until this server is as new as its leader. From then on it shows its state to stale reads, whatever becomes of
    /// the others.
    async fn become_fresh(&self, consistency: Consistency) -> Result<(), ReadError> {
        let progress = &self.shared().progress;
        let mut roles = progress.roles();
        let proof = match consistency {
            Consistency::Consistent => Proof::Quorum,
            Consistency::Default | Consistency::Stale => Proof::Lease,
        };
        let index = loop {
            let role = *roles.borrow_and_update();
            match role {
                Role::Stopping => return Err(ReadError::Stopping),
                Role::NoLeader => {}
                Role::Leads | Role::Follows(_) => {
                    // Commit first, lease second: what is committed later is of no concern to this read.
                    let commit = progress.commit_index();
                    let has_lease = consistency == Consistency::Default
                        && progress.is_serving()
                        && progress.has_lease(|| self.shared().clock.now());
                    if has_lease {
                        break commit;
                    }
                    if let Some(index) = self.read_index(proof).await {
                        break index;
                    }
                    // No leader, or no contact to a quorum: the caller's time bounds how often.
                    let _ = tokio::time::timeout(RETRY_PAUSE, roles.changed()).await;
                    continue;
                }
            }
            if roles.changed().await.is_err() {
                return Err(ReadError::Stopping);
            }
        };
        progress.applied(index).await?;
        if progress.shows_from().is_none() {
            progress.show_from(LogIndex(0));
            self.shared().note_shown(self.view().applied());
        }
        Ok(())
    }

    /// Joins the next round with the voters; answers the index that a linearizable read must have applied.
    async fn read_index(&self, proof: Proof) -> Option<LogIndex> {
        self.shared().metrics.reads_joined.one();
        let (answer, begins) = self.shared().gate.join(proof);
        if begins {
            self.shared().tell(Event::Read(proof));
        }
        answer.await.ok()?
    }

    /// Waits until what a leader has done shows here too. `false` when that takes too long; a server that is none of the
    /// members any more would wait for ever.
    pub(crate) async fn caught_up(&self, with: LogIndex, deadline: Instant) -> bool {
        let applied = self.shared().progress.applied(with);
        matches!(
            tokio::time::timeout_at(deadline.into(), applied).await,
            Ok(Ok(()))
        )
    }

    /// As [`Self::caught_up`], with an entry that a leader has applied: it is committed, and this server need not wait
    /// until raft tells it so.
    pub(crate) async fn caught_up_with(&self, entry: LogPosition, deadline: Instant) -> bool {
        if self.shared().progress.commit_index() < entry.index {
            self.shared().tell(Input::Committed(entry));
        }
        self.caught_up(entry.index, deadline).await
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::pipeline::SUSPENDED;

    #[test]
    fn a_lease_does_not_outlive_a_time_in_which_the_machine_was_suspended() {
        let node = Node::of_a_test();
        let (progress, now) = (&node.shared().progress, node.shared().clock.now());
        progress.set_role(Role::Leads);
        progress.set_lease(Some(now.plus_ms(100_000)));
        assert!(node.try_read(Consistency::Default).is_some());

        SUSPENDED.set(Duration::from_secs(101));

        assert!(node.try_read(Consistency::Default).is_none());
    }
}
