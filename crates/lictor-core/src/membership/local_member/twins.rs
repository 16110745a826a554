//! Decides which of two running processes with one Raft ID is the copy.
//!
//! Only the process with the lower address decides. If both did, each could yield to an outdated greeting of the other.

use lictor_proto::RaftId;
use lictor_proto::v1::Hello;

use super::{LocalMember, MemberContext, MemberEffect};
use crate::address;

impl LocalMember {
    /// Returns whether `hello` comes from another process with this server's Raft ID. A recovery keeps the Raft ID, but
    /// starts another cluster.
    pub(super) fn is_twin(&self, hello: &Hello) -> bool {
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
    pub(super) fn is_connected_to_quorum(&self, context: MemberContext<'_>) -> bool {
        let voters = || context.membership.members().voters();
        let is_connected = |id: &RaftId| id.0 == self.me.raft_id || (context.link)(*id).is_alive();
        2 * voters().filter(is_connected).count() > voters().count()
    }

    /// Handles a greeting or response of another process with this server's Raft ID.
    pub(super) fn meet_twin(&mut self, twin: &Hello, is_response: bool, context: MemberContext<'_>) {
        let (own, other) = (
            address(&self.me),
            twin.server.as_ref().map(address).unwrap_or_default(),
        );
        let claim = |hello: &Hello| {
            (
                hello.is_connected_to_quorum,
                hello.has_had_leader,
                hello.uptime_ms,
            )
        };
        // A known copy never prevails, so a restart of the original does not cost it its place.
        let must_yield = if twin.is_duplicate || self.original.is_some() {
            false
        } else if twin.duplicate_address == own {
            true
        } else if own > other || !(is_response || self.is_connected_to_quorum(context)) {
            // A process without a quorum may have been stalled, and so may be reading an old greeting.
            return self.add_contacts([other]);
        } else {
            // The other process may already have acted on an earlier decision.
            self.copy_address(context.now) != Some(&other) && claim(twin) > claim(&self.hello(false, context))
        };
        if must_yield {
            (self.original, self.copy) = (Some(other.clone()), None);
            self.contacts.clear();
            self.effects.push(MemberEffect::Halt);
        } else if self.original.is_none() {
            self.copy = Some((other.clone(), context.now));
        }
        if !self.is_log_due("duplicate", context) {
            return;
        }
        if let Some(original) = &self.original {
            tracing::error!(
                original,
                duplicate = own,
                "this server is a duplicate of a running server with the same Raft ID and node ID, and serves no \
                 requests; its data directory is a copy. Stop it, and start a new server with an empty data directory"
            );
        } else {
            tracing::error!(
                original = own,
                duplicate = other,
                "refused a duplicate of this server, which runs on a copy of its data directory; stop the duplicate"
            );
        }
    }
}
