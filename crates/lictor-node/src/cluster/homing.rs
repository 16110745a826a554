//! Reconnects a member that has lost contact with the leader, or detects that it was removed from the
//! cluster.
//!
//! ```text
//! no leader known ──hello to the configured servers──> both sides learn each other's current address
//!     for longer than an election ──join──> leader: ── still a member: the leader resumes contact
//!                                                   ├─ replaced by another server: added again as a learner
//!                                                   └─ removed by an operator: logs a warning and stays out
//! ```

use std::time::{Duration, Instant};

use lictor_core::TAKEN_OUT;
use lictor_proto::RaftId;
use lictor_proto::v1::{Join, JoinReply, join_reply::Outcome};

use super::form::ask;
use super::{Forming, address, kind};
use crate::Node;

/// Interval between hellos to the configured servers.
const GREET_EVERY: Duration = Duration::from_millis(500);
/// Time without a leader after which a member sends a join request. It is far longer than an election takes.
const ASK_AFTER: Duration = Duration::from_secs(2);
/// Interval between join requests.
const ASK_EVERY: Duration = Duration::from_secs(3);

impl Node {
    /// Restores contact with the leader whenever it is lost. Runs until the node stops.
    ///
    /// `contacts` are the configured servers, as `host:port`. They are needed because members' addresses may
    /// have changed while this server was offline.
    pub async fn keep_in_touch(&self, forming: &Forming, contacts: &[String]) {
        let Some(peers) = self.peers() else { return };
        let (mut lost, mut asked) = (Instant::now(), None::<Instant>);
        let mut told = String::new();
        while !self.shared().progress.is_stopping() {
            let leader = self.leader();
            // A leader that joined while this server was offline is unusable until its address is known.
            if leader.is_some_and(|leader| self.roster().get(leader).is_some()) {
                self.leader_changed(leader).await;
                lost = Instant::now();
                continue;
            }
            if !contacts.is_empty() {
                forming.announce(peers, contacts).await;
            }
            if lost.elapsed() > ASK_AFTER && asked.is_none_or(|asked| asked.elapsed() > ASK_EVERY) {
                asked = Some(Instant::now());
                let words = self.ask_to_come_back(contacts).await;
                if let Some(words) = words.filter(|words| *words != told) {
                    tracing::warn!("{words}");
                    told = words;
                }
            }
            // Wake early when a leader is found. A timeout just starts the next iteration.
            let _ = tokio::time::timeout(GREET_EVERY, self.leader_changed(leader)).await;
        }
    }

    /// Asks the leader to add this server again if it is no longer a member. Returns the warning to log, if
    /// any.
    async fn ask_to_come_back(&self, contacts: &[String]) -> Option<String> {
        let reply = self.ask_to_join(contacts).await?;
        if reply.outcome() == Outcome::Refused {
            return Some(reply.text);
        }
        // The leader may be a server that this one does not know yet.
        for server in &reply.servers {
            self.shared().net.get()?.note_stranger(&self.roster(), server);
        }
        let words = "this server was removed from the cluster and replaced while it was offline; rejoining as a \
         learner until it has caught up";
        reply.is_new.then(|| words.to_owned())
    }

    /// Returns whether the members or the configured servers report, within one second, that this cluster has
    /// another leader.
    pub async fn is_led_elsewhere(&self, contacts: &[String]) -> bool {
        let reply = tokio::time::timeout(Duration::from_secs(1), self.ask_to_join(contacts)).await;
        let (Ok(Some(reply)), roster) = (reply, self.roster()) else {
            return false;
        };
        // If the responder still lists servers that this server knows to be removed, the responder's
        // membership is the outdated one.
        let is_older = reply
            .servers
            .iter()
            .any(|server| roster.was_taken_out(RaftId(server.raft_id)));
        reply.outcome() == Outcome::Joined && !is_older || reply.text == TAKEN_OUT
    }

    /// Sends join requests to the members and `contacts`. Returns the first response that accepts or rejects
    /// this server.
    async fn ask_to_join(&self, contacts: &[String]) -> Option<JoinReply> {
        let (peers, roster) = (self.peers()?, self.roster());
        let others = roster
            .servers()
            .filter(|server| server.raft_id != self.raft_id().0);
        let mut to: Vec<String> = others.map(address).chain(contacts.iter().cloned()).collect();
        let join = Join {
            server: Some(self.identity().server(self.raft_id())),
        };
        // A server may redirect to the leader, which is tried next.
        let mut left = 2 * to.len();
        while let (Some(next), 1..) = (to.pop(), left) {
            left -= 1;
            let Ok(reply) = ask::<JoinReply>(peers, &next, kind::JOIN, &join).await else {
                continue;
            };
            match reply.outcome() {
                Outcome::Joined | Outcome::Refused => return Some(reply),
                Outcome::NotLeader => to.extend(reply.leader.as_ref().map(address)),
                Outcome::Later | Outcome::Unspecified => {}
            }
        }
        None
    }
}
