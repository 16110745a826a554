//! Read consistency: determines when the locally applied state is recent enough for a read's consistency
//! mode.

pub(crate) mod read_index;

use std::sync::Arc;

use lictor_core::{Event, ReadPolicy, Role};
use lictor_proto::LogIndex;
use lictor_telemetry::request_trace;

use crate::clock::now;
use crate::published_state::raft_status::Stopped;
use crate::published_state::{LEADER_RETRY_DELAY, Replica, hold_timeout};
use crate::read::read_index::ReadIndexWaiters;

/// The consistency mode of a read, as in Consul.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Consistency {
    /// Reads the local state, which may be arbitrarily stale.
    Stale,
    /// Linearizable as long as clock drift is bounded. Uses the leader lease if it is valid, and otherwise a
    /// ReadIndex request.
    #[default]
    Default,
    /// Always linearizable, without relying on clocks.
    Consistent,
}

/// Staleness information for a read, reported in the `X-Consul-KnownLeader` and `X-Consul-LastContact`
/// headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadMeta {
    /// Whether a leader is known.
    pub known_leader: bool,
    /// Milliseconds since this server last heard from the leader; 0 on the leader.
    pub last_contact_ms: u64,
}

impl ReadMeta {
    /// Returns how old the state may be, in milliseconds. That is `u64::MAX` on a server that has had no leader since it
    /// started.
    pub fn staleness_ms(self) -> u64 {
        if !self.known_leader && self.last_contact_ms == 0 {
            return u64::MAX;
        }
        self.last_contact_ms
    }
}

/// The reason why a read cannot be served.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// No leader confirmed the read before the timeout.
    #[error("No cluster leader")]
    NoLeader,
    /// This server has applied entries that conflict with those of the cluster. An operator must repair it.
    #[error("this server's Raft log has diverged from the cluster's; retry on another server")]
    Diverged,
    /// This process is a clone of a running server: it runs on a copy of that server's data directory.
    #[error(
        "this server is a duplicate of a running server, and serves no requests; retry on another server"
    )]
    Cloned,
    /// The server is shutting down.
    #[error("the server is shutting down")]
    Stopping,
}

impl From<Stopped> for ReadError {
    fn from(_: Stopped) -> Self {
        Self::Stopping
    }
}

/// Metadata of a linearizable read.
const LINEARIZABLE: ReadMeta = ReadMeta {
    known_leader: true,
    last_contact_ms: 0,
};

/// Decides when the locally applied state is recent enough to serve a read.
///
/// HTTP handlers reach this type without a permit, so its public methods must have no effects.
#[derive(Debug)]
pub struct Reads {
    replica: Arc<Replica>,
    pub(crate) waiters: ReadIndexWaiters,
}

impl Reads {
    pub(crate) fn new(replica: &Arc<Replica>) -> Arc<Self> {
        Arc::new(Self {
            replica: Arc::clone(replica),
            waiters: ReadIndexWaiters::default(),
        })
    }

    /// Returns whether a read of the locally applied state is linearizable now, without a ReadIndex request.
    ///
    /// A local read is linearizable on a leader that has a valid lease and has applied every entry that other
    /// members, including learners, may have served. Those members learn of a commit only after the leader
    /// has published its commit index. A server without peers need not wait for apply, because it
    /// acknowledges a write only after the write is visible to readers.
    pub(crate) fn can_serve_lease_read(&self) -> bool {
        let raft_status = &self.replica.raft_status;
        raft_status.is_serving()
            && !raft_status.has_diverged()
            && raft_status.has_lease(|| self.replica.clock.now())
            && raft_status.has_applied_exposed()
    }

    /// Returns whether this server is the leader, as confirmed by its lease or by a ReadIndex request. Does not
    /// wait for the apply stage.
    ///
    /// The applied state then contains every acknowledged write, because the leader applies a write before it
    /// is acknowledged. It may lack committed entries that a follower has already applied.
    pub(crate) async fn confirm_leadership(&self) -> bool {
        let raft_status = &self.replica.raft_status;
        let is_serving = || raft_status.is_serving() && !raft_status.has_diverged();
        if !is_serving() {
            return false;
        }
        if raft_status.has_lease(|| self.replica.clock.now()) {
            return true;
        }
        let confirmed = tokio::time::timeout(hold_timeout(), self.read_index(ReadPolicy::LeaseRead)).await;
        // The request also succeeds on a server that has become a follower in the meantime.
        matches!(confirmed, Ok(Some(_))) && is_serving()
    }

    /// Returns the read metadata if the locally applied state already satisfies `consistency`, which is the
    /// usual case on a leader. Returns `None` if the caller must use [`Self::read`].
    pub fn try_read(&self, consistency: Consistency) -> Option<ReadMeta> {
        let raft_status = &self.replica.raft_status;
        if raft_status.has_diverged() {
            return None;
        }
        let is_ready = match consistency {
            Consistency::Stale => {
                let from = raft_status.stale_reads_from()?;
                return (raft_status.applied_index() >= from).then(|| self.leader_contact());
            }
            Consistency::Default => self.can_serve_lease_read(),
            Consistency::Consistent => raft_status.is_sole_voter() && self.can_serve_lease_read(),
        };
        is_ready.then_some(LINEARIZABLE)
    }

    /// Returns whether this server is replaying its log after a restart, or is new and is catching up with its leader. It may
    /// then not know all other datacenters yet.
    pub fn is_loading_state(&self) -> bool {
        let raft_status = &self.replica.raft_status;
        match raft_status.stale_reads_from() {
            Some(from) => raft_status.applied_index() < from,
            None => self.replica.leader().is_some(),
        }
    }

    /// Waits while [`Self::is_loading_state`], but at most for the RPC hold timeout.
    pub async fn wait_for_state(&self) {
        if self.is_loading_state() {
            // After a failure, the caller makes do with the part of the state that is loaded.
            let _ = self.read(Consistency::Stale).await;
        }
    }

    /// Returns whether a leader is known and the time since the last contact with it, without waiting.
    pub fn leader_contact(&self) -> ReadMeta {
        let raft_status = &self.replica.raft_status;
        let (known_leader, last_contact_ms) = match raft_status.role() {
            Role::Leader => (true, 0),
            Role::Follower(_) => (true, raft_status.last_contact_ms(self.replica.clock.now())),
            Role::NoLeader | Role::Stopping => (false, raft_status.last_contact_ms(self.replica.clock.now())),
        };
        ReadMeta {
            known_leader,
            last_contact_ms,
        }
    }

    /// Waits until the locally applied state satisfies `consistency`. Call [`Replica::view`] afterwards to read it.
    ///
    /// # Errors
    ///
    /// Returns [`ReadError::NoLeader`] if the wait exceeds the RPC hold timeout, and [`ReadError::Stopping`]
    /// during shutdown. Returns [`ReadError::Diverged`] if this server's log has diverged.
    pub async fn read(&self, consistency: Consistency) -> Result<ReadMeta, ReadError> {
        if let Some(meta) = self.try_read(consistency) {
            return Ok(meta);
        }
        let raft_status = &self.replica.raft_status;
        if raft_status.is_clone() {
            return Err(ReadError::Cloned);
        }
        if raft_status.has_diverged() {
            return Err(ReadError::Diverged);
        }
        let from = now();
        let deadline = from + hold_timeout();
        let ready = async {
            if consistency == Consistency::Stale {
                // Box this rarely used, large future to keep the future of other reads small.
                Box::pin(self.wait_for_stale_reads()).await?;
                return Ok(self.leader_contact());
            }
            self.wait_for_linearizable(consistency)
                .await
                .map(|()| LINEARIZABLE)
        };
        let ready = tokio::time::timeout_at(deadline.into(), ready).await;
        let waited = from.elapsed();
        request_trace::add(request_trace::Stage::ReadIndex, waited);
        if consistency == Consistency::Consistent {
            self.replica.metrics.consistent_reads.observe(waited);
        }
        match ready {
            _ if raft_status.has_diverged() => Err(ReadError::Diverged),
            Ok(done) => done,
            Err(_) => Err(ReadError::NoLeader),
        }
    }

    /// Waits until this server has applied every entry that it served before its restart. A server that never
    /// served reads waits until it has caught up with the leader. Without this wait, stale reads would make
    /// existing data appear deleted.
    async fn wait_for_stale_reads(&self) -> Result<(), ReadError> {
        if let Some(index) = self.replica.raft_status.stale_reads_from() {
            return Ok(self.replica.raft_status.wait_applied(index).await?);
        }
        self.wait_for_linearizable(Consistency::Default).await
    }

    /// Waits until this server has applied the leader's read index. After the first success, stale reads are
    /// served even without a leader.
    async fn wait_for_linearizable(&self, consistency: Consistency) -> Result<(), ReadError> {
        let raft_status = &self.replica.raft_status;
        let mut roles = raft_status.subscribe_role();
        let policy = match consistency {
            Consistency::Consistent => ReadPolicy::ReadIndex,
            Consistency::Default | Consistency::Stale => ReadPolicy::LeaseRead,
        };
        let index = loop {
            let role = *roles.borrow_and_update();
            match role {
                Role::Stopping => return Err(ReadError::Stopping),
                Role::NoLeader => {}
                Role::Leader | Role::Follower(_) => {
                    // Read the commit index before checking the lease. Entries committed later are concurrent
                    // with this read.
                    let commit = raft_status.commit_index();
                    let has_lease = consistency == Consistency::Default
                        && raft_status.is_serving()
                        && raft_status.has_lease(|| self.replica.clock.now());
                    if has_lease {
                        break commit;
                    }
                    if let Some(index) = self.read_index(policy).await {
                        break index;
                    }
                    // There is no leader or no quorum. Retry until the caller's timeout.
                    let _ = tokio::time::timeout(LEADER_RETRY_DELAY, roles.changed()).await;
                    continue;
                }
            }
            if roles.changed().await.is_err() {
                return Err(ReadError::Stopping);
            }
        };
        raft_status.wait_applied(index).await?;
        if raft_status.stale_reads_from().is_none() {
            raft_status.allow_stale_reads_from(LogIndex(0));
            self.replica.advance_read_watermark(self.replica.view().applied());
        }
        Ok(())
    }

    /// Queues this read for the next ReadIndex request. Returns the log index that must be applied before a
    /// linearizable read, or `None` if the request failed.
    async fn read_index(&self, policy: ReadPolicy) -> Option<LogIndex> {
        self.replica.metrics.read_index_reads.inc();
        let (receiver, is_first) = self.waiters.enqueue(policy);
        if is_first {
            self.replica.notify(Event::Read(policy));
        }
        receiver.await.ok()?
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::clock::SUSPENDED;

    #[test]
    fn lease_expires_while_machine_is_suspended() {
        let replica = Replica::for_test();
        let reads = Reads::new(&replica);
        let (raft_status, now) = (&replica.raft_status, replica.clock.now());
        raft_status.set_role(Role::Leader);
        raft_status.set_lease(Some(now.plus_ms(100_000)));
        assert!(reads.try_read(Consistency::Default).is_some());

        SUSPENDED.set(Duration::from_secs(101));

        assert!(reads.try_read(Consistency::Default).is_none());
    }
}
