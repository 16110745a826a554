//! Read consistency: determines when the published state satisfies a read's consistency mode.

use std::time::Instant;

use lictor_core::{Event, Proof, Role};
use lictor_proto::LogIndex;
use lictor_raft::{Input, LogPosition};
use lictor_telemetry::journey;

use crate::node::{LEADER_WAIT, Node, RETRY_PAUSE};
use crate::pipeline::now;
use crate::{Consistency, ReadError, ReadMeta};

/// Metadata of a linearizable read.
const FRESH: ReadMeta = ReadMeta {
    known_leader: true,
    last_contact_ms: 0,
};

impl Node {
    /// Returns whether the published state is linearizable now, without a ReadIndex request.
    ///
    /// That holds on a leader with a valid lease that has applied every entry that other members, including
    /// learners, may have served. They learn of a commit only after the leader has published its commit
    /// index. A server without peers need not wait for apply, because it acknowledges a write only after
    /// publishing it.
    pub(crate) fn is_fresh(&self) -> bool {
        let progress = &self.shared().progress;
        progress.is_serving()
            && !progress.is_barred()
            && progress.has_lease(|| self.shared().clock.now())
            && progress.shows_all()
    }

    /// Returns the read metadata if the published state already satisfies `consistency`, which is the usual
    /// case on a leader. Returns `None` if the caller must use [`Self::read`].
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

    /// Returns whether a leader is known and the time since the last contact with it, without waiting.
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

    /// Waits until the published state satisfies `consistency`. Call [`Self::view`] afterwards to read it.
    ///
    /// # Errors
    ///
    /// Returns [`ReadError::NoLeader`] if that takes longer than the RPC hold timeout,
    /// [`ReadError::Resyncing`] if the server is still quarantined by then, and [`ReadError::Stopping`]
    /// during shutdown.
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
                // Box this rarely used, large future to keep the future of other reads small.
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

    /// Waits until this server has applied its read watermark from before the restart or, without one, has
    /// caught up with the leader. Otherwise stale reads would make existing data appear deleted.
    async fn come_to_show(&self) -> Result<(), ReadError> {
        let shared = self.shared();
        if let Some(index) = shared.progress.shows_from() {
            return shared.progress.applied(index).await;
        }
        self.become_fresh(Consistency::Default).await
    }

    /// Waits until this server has applied the leader's read index. After the first success, stale reads are
    /// served even without a leader.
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
                    // Read the commit index before checking the lease. Entries committed later are concurrent
                    // with this read.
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
                    // There is no leader or no quorum. Retry until the caller's timeout.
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

    /// Joins the next ReadIndex request. Returns the index that must be applied before a linearizable read,
    /// or `None` if the request failed.
    async fn read_index(&self, proof: Proof) -> Option<LogIndex> {
        self.shared().metrics.reads_joined.one();
        let (answer, begins) = self.shared().gate.join(proof);
        if begins {
            self.shared().tell(Event::Read(proof));
        }
        answer.await.ok()?
    }

    /// Waits until this server has applied `index`. Returns `false` at the deadline, which is needed because
    /// a removed server would wait forever.
    pub(crate) async fn caught_up(&self, with: LogIndex, deadline: Instant) -> bool {
        let applied = self.shared().progress.applied(with);
        matches!(
            tokio::time::timeout_at(deadline.into(), applied).await,
            Ok(Ok(()))
        )
    }

    /// Waits like [`Self::catch_up`] for an entry that the leader has applied. The entry is known to be
    /// committed, so this reports the commit to Raft instead of waiting for the leader's next message.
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
