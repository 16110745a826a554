//! A server's observations of one other datacenter, and its choice of the server to which it forwards requests.
//!
//! ```text
//!               a reply                        4 s without a reply             7 s without a reply
//! Searching ──────────────> Up ─────────────────────────────────────> Silent ──────────────────────> Down
//!     ^  └─ all refuse ─────┼─────────────────────────────────────────────────────────────────────────^
//!     └── its server fails ─┘          A reply from any server leads back to Up.
//! ```

use std::time::Duration;

use lictor_proto::v1::{DatacenterRow, WanGreetingReply, WanHint, WanServer};
use lictor_proto::{LogIndex, RaftId};

use crate::federation::table::present_servers;

/// The reply to a greeting (the heartbeat between datacenters) is late after this time plus two round trips. That allows for
/// one TCP retransmission.
const LATE_AFTER: Duration = Duration::from_millis(500);
/// New requests for a datacenter fail once it has not replied for this time plus four round trips.
const SILENT_AFTER: Duration = Duration::from_secs(4);
/// Open blocking queries fail once the datacenter has not replied for this long, as they do after the loss of the local leader.
/// A client that holds a lock there thus learns of a network partition before its session can expire.
const DOWN_AFTER: Duration = Duration::from_secs(7);
/// For how long another server is preferred after a request to the chosen one has failed.
const AVOID_FOR: Duration = Duration::from_secs(2);

/// Whether requests can be forwarded to a datacenter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkStatus {
    /// No server is chosen yet. Requests wait.
    Searching,
    /// Requests go to this server.
    Up(ChosenServer),
    /// No server has responded for some seconds. New requests fail, but open blocking queries keep waiting, in case the network
    /// partition is short.
    Silent,
    /// All servers refuse connections, or none has responded for 7 seconds. All requests fail.
    Down,
}

/// The server of another datacenter to which requests are forwarded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChosenServer {
    /// Its Raft ID in its own cluster.
    pub raft_id: RaftId,
    /// Its address, as `host:port`.
    pub address: String,
    /// Increases each time a server is chosen, so that connections from before the choice are not reused. After a network
    /// partition, such a connection may stay in TCP's retransmission backoff for a long time.
    pub generation: u64,
}

/// A server's observations of one other datacenter.
#[derive(Debug, Clone, PartialEq)]
pub struct DatacenterLink {
    /// The ID of the cluster that these observations are about.
    pub cluster_id: Vec<u8>,
    /// Whether requests can be forwarded.
    pub status: LinkStatus,
    /// The smoothed round-trip time of the greetings, once one has been answered.
    pub round_trip: Option<Duration>,
    /// A recent committed index of the datacenter. Forwarded writes carry it, so that the leader there can recognize their
    /// retries.
    pub writes_since: Option<LogIndex>,
    /// Whether the chosen server knows a leader.
    pub has_leader: bool,
    /// Whether the servers that have replied have all been without a leader for 7 seconds. Open blocking queries that need a
    /// leader then fail, even if they have only just moved to the chosen server.
    pub is_leader_lost: bool,
    /// The error of the latest refused connection or handshake. It is cleared when a server is chosen.
    pub last_refusal: Option<String>,
    /// The Raft IDs of the servers with which the chosen one has lost contact.
    unreachable: Vec<u64>,
    pub(super) hints: Vec<WanHint>,
    /// The datacenter's servers as last read from the replicated table, for detecting changes.
    pub(super) servers: Vec<WanServer>,
    /// The time of the latest reply, or else of this link's creation.
    pub(super) last_contact: Duration,
    /// The time at which the leader counts as lost, unless a server reports a later contact. `None` until the first report.
    leader_deadline: Option<Duration>,
    avoid_until: Option<Duration>,
    generation: u64,
}

impl DatacenterLink {
    /// `generation` must be at least that of the link that this one replaces.
    pub(super) fn new(row: &DatacenterRow, generation: u64, now: Duration) -> Self {
        Self {
            cluster_id: row.cluster_id.to_vec(),
            status: LinkStatus::Searching,
            round_trip: None,
            writes_since: None,
            has_leader: false,
            is_leader_lost: false,
            last_refusal: None,
            unreachable: Vec::new(),
            hints: Vec::new(),
            servers: row.servers.clone(),
            last_contact: now,
            leader_deadline: None,
            avoid_until: None,
            generation,
        }
    }

    /// Returns the server to which requests are forwarded, if there is one.
    pub fn chosen(&self) -> Option<&ChosenServer> {
        match &self.status {
            LinkStatus::Up(server) => Some(server),
            _ => None,
        }
    }

    /// Returns whether the server with this Raft ID counts as alive. Only the chosen server is greeted regularly, and it
    /// reports on the others.
    pub fn is_alive(&self, raft_id: u64) -> bool {
        matches!(self.status, LinkStatus::Up(_) | LinkStatus::Searching)
            && !self.unreachable.contains(&raft_id)
    }

    /// Returns whether the other datacenter's cluster may have a leader, and so may still grant locks. That is assumed while
    /// this server is still searching for a server there.
    pub fn may_have_leader(&self) -> bool {
        match self.status {
            LinkStatus::Searching => true,
            LinkStatus::Up(_) => self.has_leader,
            LinkStatus::Silent | LinkStatus::Down => false,
        }
    }

    pub(super) fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns whether a greeting that was sent at `sent_at` should have been answered.
    pub(super) fn is_late(&self, sent_at: Duration, now: Duration) -> bool {
        now >= sent_at + LATE_AFTER + 2 * self.round_trip.unwrap_or_default()
    }

    /// Returns whether a server that knows a leader would be a better choice, although the chosen one responds.
    pub(super) fn prefers_another(&self) -> bool {
        !self.has_leader || self.is_avoided()
    }

    /// Returns whether a recent request to the chosen server has failed.
    pub fn is_avoided(&self) -> bool {
        self.avoid_until.is_some()
    }

    pub(super) fn avoid_chosen(&mut self, now: Duration) {
        self.avoid_until = Some(now + AVOID_FOR);
    }

    pub(super) fn choose(&mut self, raft_id: RaftId, address: &str) {
        self.generation += 1;
        self.status = LinkStatus::Up(ChosenServer {
            raft_id,
            address: address.to_owned(),
            generation: self.generation,
        });
        (self.avoid_until, self.last_refusal) = (None, None);
    }

    /// Records a reply of the chosen server.
    pub(super) fn record_reply(&mut self, reply: &WanGreetingReply, round_trip: Duration, now: Duration) {
        // Cap each sample. A reply that was held up by a short network partition would otherwise inflate the estimate.
        let smooth = |old: Duration| (old * 3 + round_trip.min(old * 2 + Duration::from_millis(20))) / 4;
        self.round_trip = Some(self.round_trip.map_or(round_trip, smooth));
        self.writes_since = reply.writes_since.map(LogIndex);
        (self.has_leader, self.last_contact) = (reply.has_leader, now);
        if let Some(description) = &reply.description {
            self.unreachable.clone_from(&description.unreachable);
            self.hints.clone_from(&reply.hints);
        }
    }

    /// Records that a server, which need not be the chosen one, has had no contact with a leader for `silence`.
    pub(super) fn record_leader_silence(&mut self, silence: Duration, now: Duration) {
        // The first report may come from a server that is cut off from the others. Give those time to reply.
        let known = self.leader_deadline.unwrap_or(now + LATE_AFTER);
        self.leader_deadline = Some(known.max(now + DOWN_AFTER.saturating_sub(silence)));
    }

    /// Does not count `gap`, for which this process was paused, as silence of the datacenter or of its leader.
    pub(super) fn discount_pause(&mut self, gap: Duration, now: Duration) {
        self.last_contact = (self.last_contact + gap).min(now);
        self.leader_deadline = (self.leader_deadline).map(|deadline| (deadline + gap).min(now + DOWN_AFTER));
    }

    /// Stops using the chosen server if it is silent or has left. `do_all_refuse` tells whether the latest attempt to reach
    /// each server has failed with an error, as opposed to a timeout.
    pub(super) fn update_status(&mut self, row: &DatacenterRow, do_all_refuse: bool, now: Duration) {
        self.avoid_until.take_if(|until| now >= *until);
        self.is_leader_lost = self.leader_deadline.is_some_and(|deadline| now >= deadline);
        let silence = now.saturating_sub(self.last_contact);
        let is_silent = silence >= (SILENT_AFTER + 4 * self.round_trip.unwrap_or_default()).min(DOWN_AFTER);
        let is_present =
            |chosen: &ChosenServer| present_servers(row).any(|server| server.address == chosen.address);
        if self.chosen().is_some_and(is_present) && !is_silent {
            return;
        }
        self.status = if do_all_refuse || silence >= DOWN_AFTER || self.status == LinkStatus::Down {
            LinkStatus::Down
        } else if is_silent {
            LinkStatus::Silent
        } else {
            LinkStatus::Searching
        };
    }
}
