//! Queries the remaining TTL of sessions, lock-delays and fair lock leases. Only the leader knows it, because
//! start times and renewals are kept in its memory and not in the Raft log.

use bytes::Bytes;
use futures_util::FutureExt as _;
use lictor_proto::SessionId;
use lictor_proto::v1::times_reply::Result as Told;
use lictor_proto::v1::{TimeLeft, TimesLeft, TimesOf, TimesReply};

use super::kind;
use crate::seeking::Unanswered;
use crate::{Consistency, Node, ProposeError};

/// Maximum total number of items in one remaining TTL request. The leader's timers are locked during the
/// lookup.
pub const TIMES_MAX: usize = 256;

impl Node {
    /// Returns the remaining TTL of the requested items, as reported by the leader. Items beyond
    /// [`TTL_QUERY_MAX`] are omitted. Returns `None` if the leader runs an older build without this RPC.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::NoLeader`] if no leader responds before the timeout, and
    /// [`ProposeError::Stopping`] during shutdown.
    pub async fn times_left(&self, of: TimesOf) -> Result<Option<TimesLeft>, ProposeError> {
        let reply = self.ask_leader(kind::TIMES, &of, Unanswered::AskAgain, || {
            self.times_here(&of).map(Ok)
        });
        Ok(match reply.await?.result {
            Some(Told::Left(left)) => Some(left),
            _ => None,
        })
    }

    /// Looks up the remaining TTLs locally, after verifying leadership by lease or ReadIndex. A deposed
    /// leader would not know about recent renewals.
    pub(super) async fn times_here(&self, of: &TimesOf) -> TimesReply {
        let leads = self.shared().progress.is_serving() && self.read(Consistency::Default).await.is_ok();
        let left = leads.then(|| self.look_at_times(of)).flatten();
        TimesReply {
            result: Some(left.map_or(Told::NotLeader(true), Told::Left)),
        }
    }

    fn look_at_times(&self, of: &TimesOf) -> Option<TimesLeft> {
        let view = self.view();
        let mut room = TIMES_MAX;
        let mut within = |list: &[Bytes]| {
            let taken = list.len().min(room);
            room -= taken;
            taken
        };
        let sessions = &of.sessions[..within(&of.sessions)];
        let keys = &of.lock_delays[..within(&of.lock_delays)];
        let names = &of.fair_locks[..within(&of.fair_locks)];
        let holders = names
            .iter()
            .map(|name| view.queue_holder(name).map(|entry| entry.index));
        let holders: Vec<_> = holders.collect();
        self.shared().timers.with(|timers| {
            let times = timers.times_left(self.shared().clock.now());
            let session = |id: &Bytes| TimeLeft {
                ms: SessionId::from_slice(id).and_then(|id| times.session_ms(id)),
            };
            let lock_delay = |key: &Bytes| TimeLeft {
                ms: times.lock_delay_ms(key),
            };
            let fair_lock = |index: &Option<u64>| TimeLeft {
                ms: index.and_then(|index| times.fair_lock_ms(index)),
            };
            TimesLeft {
                sessions: sessions.iter().map(session).collect(),
                lock_delays: keys.iter().map(lock_delay).collect(),
                fair_locks: holders.iter().map(fair_lock).collect(),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::Identity;

    fn node() -> Node {
        Node::in_memory(Identity::of_a_test()).unwrap()
    }

    #[tokio::test]
    async fn no_question_holds_the_timers_up_for_long() {
        let node = node();
        node.read(Consistency::Default).await.unwrap();
        let most = TimesOf {
            sessions: vec![vec![7; 16].into(); TIMES_MAX - 1],
            lock_delays: vec!["k".into(); 2],
            fair_locks: vec!["f".into()],
        };

        let reply = node.times_here(&most).await;

        let Some(Told::Left(left)) = reply.result else {
            panic!("expected remaining TTLs, because the node is the leader");
        };
        let told = [left.sessions, left.lock_delays, left.fair_locks].map(|list| list.len());
        assert_eq!(told, [TIMES_MAX - 1, 1, 0]);
        tokio::task::spawn_blocking(move || node.stop()).await.unwrap();
    }

    /// Older builds respond to any unknown RPC with an empty body.
    #[test]
    fn a_leader_that_does_not_know_the_call_is_told_from_one_that_does_not_lead() {
        let not_leader = TimesReply {
            result: Some(Told::NotLeader(true)),
        };

        let unknown = TimesReply::decode(Bytes::new()).unwrap();
        let known = TimesReply::decode(Bytes::from(not_leader.encode_to_vec())).unwrap();

        assert_eq!(unknown.result, None);
        assert_eq!(known, not_leader);
    }
}
