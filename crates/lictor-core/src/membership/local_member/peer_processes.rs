//! Tracks the process that holds each other server's Raft ID, and the time for which that server has been silent.

use std::collections::BTreeMap;
use std::time::Duration;

use lictor_proto::RaftId;
use lictor_proto::v1::{ServerRow, Silence};

use super::{CONTACTS_MAX, MemberContext};
use crate::address;
use crate::membership::{ALIVE_WITHIN, STALL_THRESHOLD, millis};

/// A gap between two observations after which the other servers may have accepted another process in place of this one.
/// It is below [`ALIVE_WITHIN`], because an idle connection was already silent before the gap.
const REPLACEABLE_AFTER: Duration = Duration::from_millis(500);

/// The state of the transport's connection to one server.
#[derive(Debug, Clone, Copy, Default)]
pub struct Link {
    /// Whether the connection is open. It closes at once if the server's process ends.
    pub is_connected: bool,
    /// Time since any data arrived from the server, or `None` if none ever has.
    pub since_contact: Option<Duration>,
}

impl Link {
    /// Returns whether the process at the other end is running.
    pub fn is_alive(self) -> bool {
        self.is_connected && self.since_contact.is_some_and(|ago| ago < ALIVE_WITHIN)
    }
}

/// A connection or a join request was refused because another running process has the peer's Raft ID.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "server {name} is already running at {original}, so the process at {clone_address} is refused as a duplicate; unless the \
     server has just moved, its data directory was copied"
)]
pub struct ClonedProcess {
    pub(crate) name: String,
    pub(crate) original: String,
    pub(crate) clone_address: String,
}

/// The accepted process and the silence of each other server.
#[derive(Debug, Default)]
pub struct PeerProcesses {
    /// The ID of each accepted process, and the name, address and version from its handshake.
    accepted: BTreeMap<RaftId, (u64, ServerRow)>,
    /// The part of each member's current silence during which this server was running and had a leader.
    silences: BTreeMap<RaftId, Duration>,
    observed_at: Duration,
    /// The end of the last gap of more than [`REPLACEABLE_AFTER`] between two observations.
    resumed_at: Option<Duration>,
}

impl PeerProcesses {
    /// Implements [`super::LocalMember::admit`]. Returns whether the process has just become the accepted one.
    pub(super) fn admit(
        &mut self,
        process_id: u64,
        server: &ServerRow,
        carries_raft: bool,
        context: MemberContext<'_>,
    ) -> Result<bool, ClonedProcess> {
        let id = RaftId(server.raft_id);
        let other = self
            .accepted
            .get(&id)
            .filter(|(accepted, _)| *accepted != process_id);
        if let Some((_, original)) = other.filter(|_| (context.link)(id).is_alive()) {
            return Err(ClonedProcess {
                name: original.name.clone(),
                original: address(original),
                clone_address: address(server),
            });
        }
        // A successor is accepted with any connection, because that would make its predecessor look alive.
        let is_new = other.is_some() || carries_raft && !self.accepted.contains_key(&id);
        if is_new {
            if self.accepted.len() >= CONTACTS_MAX {
                self.accepted
                    .retain(|id, _| context.membership.get(*id).is_some());
            }
            self.accepted.insert(id, (process_id, server.clone()));
        }
        Ok(is_new)
    }

    /// Returns the record of `member` with the name, address and version of its accepted process.
    pub fn current_record(&self, member: &ServerRow) -> ServerRow {
        let Some((_, process)) = self.accepted.get(&RaftId(member.raft_id)) else {
            return member.clone();
        };
        ServerRow {
            node_id: member.node_id.clone(),
            http_address: member.http_address.clone(),
            http_address_pinned: member.http_address_pinned,
            ..process.clone()
        }
    }

    /// Returns this server's part of a [`crate::Survey`].
    pub fn silences(&self, context: MemberContext<'_>) -> Vec<Silence> {
        let report = |(id, silence): (&RaftId, &Duration)| Silence {
            raft_id: id.0,
            with_quorum_ms: millis(*silence),
            since_contact_ms: (context.link)(*id).since_contact.map(millis),
        };
        self.silences.iter().map(report).collect()
    }

    pub(super) fn address(&self, id: RaftId) -> Option<String> {
        self.accepted.get(&id).map(|(_, server)| address(server))
    }

    /// Returns whether this process has just resumed from a stall. Until the data in its socket buffers has aged, a
    /// connection that its peer closed long ago looks alive.
    pub(super) fn was_stalled(&self, now: Duration) -> bool {
        self.is_overdue(now) || self.resumed_at.is_some_and(|at| now < at + 2 * ALIVE_WITHIN)
    }

    fn is_overdue(&self, now: Duration) -> bool {
        !self.observed_at.is_zero() && now > self.observed_at + REPLACEABLE_AFTER
    }

    /// Adds the time since the previous call to the silences, unless this server was stalled or has no leader.
    pub(super) fn observe(&mut self, context: MemberContext<'_>) {
        if self.is_overdue(context.now) {
            self.resumed_at = Some(context.now);
        }
        let elapsed = context
            .now
            .saturating_sub(std::mem::replace(&mut self.observed_at, context.now));
        let counted = Some(elapsed).filter(|_| context.leader.is_some() && elapsed <= STALL_THRESHOLD);
        let silence = |member: &ServerRow| {
            let id = RaftId(member.raft_id);
            let silence = self
                .silences
                .get(&id)
                .map_or(Duration::ZERO, |before| *before + counted.unwrap_or_default());
            (
                id,
                silence.min((context.link)(id).since_contact.unwrap_or(silence)),
            )
        };
        self.silences = context.membership.servers().map(silence).collect();
    }
}
