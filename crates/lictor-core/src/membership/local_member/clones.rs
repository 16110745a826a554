//! Decides which of two running processes with one Raft ID is the clone.
//!
//! Only the process with the lower address decides. If both did, each could yield to an outdated greeting of the other.

use std::time::Duration;

use lictor_proto::RaftId;
use lictor_proto::v1::Hello;

use super::{LocalMember, MemberContext, MemberEffect, SEEN_FOR};
use crate::address;

/// The advice for a server that has halted as a clone. The decision can be wrong, so it must not tell the operator to delete
/// this server's data unchecked.
pub const CLONE_REMEDY: &str = "one of the two data directories is a clone. Stop the clone, and replace it with a new \
    server with an empty data directory. If this server is the original, keep its data directory and restart it afterwards";

/// How long to retry the decision about a possible clone after it was deferred.
const UNDECIDED_FOR: Duration = Duration::from_secs(60);

/// Another process that this one has prevailed against.
#[derive(Debug)]
pub(super) struct KnownClone {
    pub(super) address: String,
    pub(super) incarnation: u64,
    last_contact: Duration,
}

impl LocalMember {
    pub(super) fn running_clone(&self, now: Duration) -> Option<&KnownClone> {
        self.known_clone
            .as_ref()
            .filter(|clone| now < clone.last_contact + SEEN_FOR)
    }

    /// Returns whether `hello` comes from another process with this server's Raft ID. A recovery keeps the Raft ID, but
    /// starts another cluster.
    pub(super) fn has_own_raft_id(&self, hello: &Hello) -> bool {
        let records = hello
            .record
            .as_ref()
            .filter(|record| record.is_complete)
            .zip(self.cluster());
        hello
            .server
            .as_ref()
            .is_some_and(|server| server.raft_id == self.me.raft_id)
            && records.is_none_or(|(theirs, ours)| theirs.cluster_id == ours.cluster_id)
    }

    /// Returns whether a majority of the voters accepts this process.
    pub(super) fn has_quorum(&self, context: MemberContext<'_>) -> bool {
        let is_connected = |id: &RaftId| id.0 == self.me.raft_id || (context.link)(*id).is_alive();
        let voters = context.membership.members().voters();
        let (connected, others): (Vec<_>, Vec<_>) = voters.partition(is_connected);
        connected.len() > others.len()
    }

    /// Handles a greeting or response of another process with this server's Raft ID.
    pub(super) fn resolve_clone(&mut self, theirs: &Hello, is_response: bool, context: MemberContext<'_>) {
        let (own, other) = (
            address(&self.me),
            theirs.server.as_ref().map(address).unwrap_or_default(),
        );
        let ours = self.hello(false, context);
        // A known clone never prevails, so a restart of the original does not cost it its place.
        let must_yield = if theirs.is_clone || ours.is_clone {
            false
        } else if theirs.clone_incarnation == Some(self.incarnation) {
            true
        } else if (&own, self.incarnation) > (&other, theirs.incarnation) || !is_response && !ours.has_quorum
        {
            // A process without a quorum may have been stalled, and so may be reading an old greeting.
            return self.add_contacts([other]);
        } else if [&ours, theirs]
            .iter()
            .any(|hello| hello.was_stalled && hello.has_had_peers)
        {
            // The stalled process cannot tell yet whether the other has taken its place.
            self.undecided = Some((other, context.now + UNDECIDED_FOR));
            return;
        } else {
            // The other process may already have acted on an earlier decision.
            ours.clone_incarnation != Some(theirs.incarnation) && claim(theirs) > claim(&ours)
        };
        self.undecided = None;
        if must_yield {
            (self.original, self.known_clone) = (Some(other.clone()), None);
            self.contacts.clear();
            self.effects.push(MemberEffect::Halt);
        } else if self.original.is_none() {
            self.known_clone = Some(KnownClone {
                address: other.clone(),
                incarnation: theirs.incarnation,
                last_contact: context.now,
            });
        }
        if !self.is_log_due("duplicate", context) {
            return;
        }
        if let Some(original) = &self.original {
            tracing::error!(
                original,
                duplicate = own,
                "this server is a duplicate of a running server with the same Raft ID and node ID, and serves no \
                 requests; {CLONE_REMEDY}"
            );
        } else {
            tracing::error!(
                original = own,
                duplicate = other,
                "refused a duplicate of this server, which runs on a clone of its data directory; stop the duplicate"
            );
        }
    }
}

/// Ranks a process. The one with the higher claim prevails.
///
/// A clone from the time when the cluster had one server is a quorum by itself, so the history counts first. A server that
/// restarts accepts the first process that reaches it, so a quorum without a leader proves little. The size of a quorum does
/// not count, because clones of all servers would then outrank originals of which one is down.
fn claim(hello: &Hello) -> (bool, bool, bool, u64) {
    (
        hello.has_had_peers,
        hello.has_had_leader,
        hello.has_quorum,
        hello.uptime_ms,
    )
}
