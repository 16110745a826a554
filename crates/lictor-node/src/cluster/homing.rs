//! How a member that has lost touch finds its cluster again, or learns that it is none of the members any more.
//!
//! ```text
//! no leader is heard of ──hello to the configured servers──> they know where this one is, and it where they are
//!     for longer than an election takes ──join──> the leader: ── a member: it hears of the leader now
//!                                                             ├─ none, since another took its place: a learner again
//!                                                             └─ none, since a person took it out: it says so, stays out
//! ```

use std::time::{Duration, Instant};

use lictor_core::TAKEN_OUT;
use lictor_proto::RaftId;
use lictor_proto::v1::{Join, JoinReply, join_reply::Outcome};

use super::form::ask;
use super::{Forming, address, kind};
use crate::Node;

/// The pause before the configured servers are greeted again.
const GREET_EVERY: Duration = Duration::from_millis(500);
/// After so long without a leader a member asks whether it is one. An election is over long before.
const ASK_AFTER: Duration = Duration::from_secs(2);
/// The pause before it asks again.
const ASK_EVERY: Duration = Duration::from_secs(3);

impl Node {
    /// Sees to it that this member hears of a leader, from its start until the node stops. `contacts` are the configured
    /// servers, `host:port`: where others are may have changed while this one was away.
    pub async fn keep_in_touch(&self, forming: &Forming, contacts: &[String]) {
        let Some(peers) = self.peers() else { return };
        let (mut lost, mut asked) = (Instant::now(), None::<Instant>);
        let mut told = String::new();
        while !self.shared().progress.is_stopping() {
            let leader = self.leader();
            // One that joined while this server was away cannot be answered until it is known where it is.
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
            // Cut short when a leader is found; that none was is looked at again.
            let _ = tokio::time::timeout(GREET_EVERY, self.leader_changed(leader)).await;
        }
    }

    /// Asks the leader, wherever it is found, to take this member in if it is none any more. Answers what the log is to say.
    async fn ask_to_come_back(&self, contacts: &[String]) -> Option<String> {
        let reply = self.ask_to_join(contacts).await?;
        if reply.outcome() == Outcome::Refused {
            return Some(reply.text);
        }
        // It may be led by one that it has never heard of.
        for server in &reply.servers {
            self.shared().net.get()?.note_stranger(&self.roster(), server);
        }
        let words = "this server was removed from the cluster and replaced while it was offline; rejoining as a \
         learner until it has caught up";
        reply.is_new.then(|| words.to_owned())
    }

    /// Whether another server leads this cluster, as far as the members and the configured servers say within a second.
    pub async fn is_led_elsewhere(&self, contacts: &[String]) -> bool {
        let reply = tokio::time::timeout(Duration::from_secs(1), self.ask_to_join(contacts)).await;
        let (Ok(Some(reply)), roster) = (reply, self.roster()) else {
            return false;
        };
        // Who still counts on servers that were taken out here is the older one.
        let is_older = reply
            .servers
            .iter()
            .any(|server| roster.was_taken_out(RaftId(server.raft_id)));
        reply.outcome() == Outcome::Joined && !is_older || reply.text == TAKEN_OUT
    }

    /// The first answer that takes this server in or refuses it.
    async fn ask_to_join(&self, contacts: &[String]) -> Option<JoinReply> {
        let (peers, roster) = (self.peers()?, self.roster());
        let others = roster
            .servers()
            .filter(|server| server.raft_id != self.raft_id().0);
        let mut to: Vec<String> = others.map(address).chain(contacts.iter().cloned()).collect();
        let join = Join {
            server: Some(self.identity().server(self.raft_id())),
        };
        // Whoever is asked may name the leader, which is asked next.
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
