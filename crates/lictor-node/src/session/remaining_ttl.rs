//! Queries the remaining TTL of sessions, lock-delays and fair locks (etcd-style FIFO locks with a TTL). Only
//! the leader knows it, because start times and renewals are kept in its memory and not in the Raft log.

use bytes::Bytes;
use lictor_core::ProposeError;
use lictor_proto::SessionId;
use lictor_proto::v1::{RemainingTtlMessage, RemainingTtlRequest, RemainingTtlsMessage};

use crate::read::Consistency;
use crate::session::Sessions;
use crate::transport::leader_forwarding::RetryPolicy;
use crate::transport::rpc_kind;

/// Maximum total number of sessions, lock-delays and locks in one remaining TTL request. It bounds the time
/// for which the lookup locks the leader's timers.
pub const TTL_QUERY_MAX: usize = 256;

impl Sessions {
    /// Returns the remaining TTL of the sessions, lock-delays and fair (FIFO) locks in `request`, as reported
    /// by the leader. Only the first [`TTL_QUERY_MAX`] are looked up.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::NoLeader`] if no leader responds before the timeout, and
    /// [`ProposeError::Stopping`] during shutdown.
    pub async fn remaining_ttls(
        &self,
        request: RemainingTtlRequest,
    ) -> Result<RemainingTtlsMessage, ProposeError> {
        let reply = self.transport.forward_to_leader(
            rpc_kind::REMAINING_TTL,
            &request,
            RetryPolicy::Idempotent,
            || self.handle_remaining_ttl(&request),
        );
        reply.await
    }

    /// Looks up the remaining TTLs locally, after verifying leadership by lease or ReadIndex. A deposed
    /// leader would not know about recent renewals.
    pub(crate) async fn handle_remaining_ttl(
        &self,
        request: &RemainingTtlRequest,
    ) -> Result<RemainingTtlsMessage, ProposeError> {
        let is_leader =
            self.replica.raft_status.is_serving() && self.reads.read(Consistency::Default).await.is_ok();
        let left = is_leader.then(|| self.lookup_remaining_ttls(request)).flatten();
        left.ok_or(ProposeError::NoLeader)
    }

    fn lookup_remaining_ttls(&self, request: &RemainingTtlRequest) -> Option<RemainingTtlsMessage> {
        let view = self.replica.view();
        let mut budget = TTL_QUERY_MAX;
        let mut take_budget = |list: &[Bytes]| {
            let taken = list.len().min(budget);
            budget -= taken;
            taken
        };
        let sessions = &request.sessions[..take_budget(&request.sessions)];
        let keys = &request.lock_delays[..take_budget(&request.lock_delays)];
        let names = &request.fair_locks[..take_budget(&request.fair_locks)];
        let holders = names
            .iter()
            .map(|name| view.fair_lock_holder(name).map(|entry| entry.index));
        let holders: Vec<_> = holders.collect();
        let lock_delays = self.replica.timers.with_keys(|timers| {
            let now = self.replica.clock.now();
            let lock_delay = |key: &Bytes| RemainingTtlMessage {
                ms: Some(timers.lock_delay_remaining_ms(key, now)).filter(|ms| *ms > 0),
            };
            keys.iter().map(lock_delay).collect()
        });
        self.replica.timers.with(|timers| {
            let times = timers.remaining_ttls(self.replica.clock.now());
            let session = |id: &Bytes| RemainingTtlMessage {
                ms: SessionId::from_slice(id).and_then(|id| times.session_ms(id)),
            };
            let fair_lock = |index: &Option<u64>| RemainingTtlMessage {
                ms: index.and_then(|index| times.fair_lock_ms(index)),
            };
            RemainingTtlsMessage {
                sessions: sessions.iter().map(session).collect(),
                lock_delays,
                fair_locks: holders.iter().map(fair_lock).collect(),
            }
        })
    }
}
