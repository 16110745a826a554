//! A client agent's search for an upstream server, and the rules by which it changes its cluster.
//!
//! The agent stays with the first cluster that it finds. It moves to another only if its own has no suitable server:
//!
//! * at once, to a cluster that was recovered from its own;
//! * after [`CLUSTER_LOST_AFTER`] without its own servers, to a cluster at its join addresses whose catalog has the
//!   agent's name and ID. That cluster was rebuilt from a snapshot.
//!
//! It never returns to a cluster that it has left.
//!
//! All agents of a failed server search at the same time. In a large cluster, each therefore waits for a random time first,
//! and gives each address longer to respond. Otherwise their attempts would time out and be repeated without end.

use std::collections::{BTreeSet, VecDeque};
use std::hash::{BuildHasher as _, RandomState};
use std::time::{Duration, Instant};

use futures_util::future::FutureExt as _;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use lictor_core::address;
use lictor_peer::{ClusterId, NotSentReason, RpcError};
use lictor_proto::v1::{AgentHeartbeat, AgentHeartbeatReply, ServerRow};
use lictor_proto::{LogIndex, RaftId};
use prost::Message as _;
use tokio::sync::{Notify, watch};
use uuid::Uuid;

use crate::client_agent::server_connection::{CONTACTS_MAX, HEARTBEAT_INTERVAL, HEARTBEAT_TIMEOUT, Upstream};

/// How long the agent waits for one address to respond before it also tries the next.
const PROBE_STAGGER: Duration = Duration::from_millis(200);
/// The time that each agent of the cluster adds to the interval over which searches are spread, and the longest such
/// interval. Two of them must leave enough of the failure timeout to find another server.
const SPREAD_PER_AGENT: Duration = Duration::from_micros(250);
const SPREAD_MAX: Duration = Duration::from_millis(2500);
/// For each multiple of this many agents, one more search for a replacement omits the join addresses. They usually lead to
/// the known servers again, and all agents repeat that search while there is no leader.
const AGENTS_PER_SHORT_SEARCH: u32 = 1000;
/// Time without a response from any server of its cluster after which the agent may join a rebuilt one.
const CLUSTER_LOST_AFTER: Duration = Duration::from_secs(10);
/// Maximum number of former clusters that the agent remembers.
const FORMER_CLUSTERS_MAX: usize = 64;

/// A server that has responded to a heartbeat and can become the upstream server.
pub(super) struct Candidate {
    pub(super) server: RaftId,
    pub(super) address: String,
    pub(super) cluster: ClusterId,
    /// The time at which the heartbeat was sent.
    pub(super) sent: Instant,
    pub(super) reply: AgentHeartbeatReply,
}

/// The server that the agent is leaving. A search tries it last.
#[derive(Clone, Copy)]
pub(super) enum Previous {
    /// The server has worked. The search starts with the agent's first choice. Otherwise a rolling restart would collect
    /// all agents on the last server.
    Failed(RaftId),
    /// The server responds, but may be full or cut off. The search continues with the server that is ranked after it, so
    /// that the agent does not alternate between two such servers.
    Unusable(RaftId),
}

/// The state that persists between searches for an upstream server.
#[derive(Debug, Default)]
pub(super) struct SearchState {
    /// Addresses of the servers that responded without a cluster. The agent introduces them to each other.
    unjoined: BTreeSet<String>,
    /// The time of the latest response from a server of the agent's cluster.
    last_contact: Option<Instant>,
    /// Whether the agent has ever had an upstream server.
    pub(super) has_had_upstream: bool,
    /// The applied index in the latest response of the upstream server.
    applied: u64,
    /// The committed index in the upstream server's latest response, if the server deduplicates writes.
    pub(super) writes_since: Option<LogIndex>,
    /// The number of live agents in the cluster, according to that response.
    pub(super) agents: u32,
    /// The time that this response took.
    latency: Duration,
    /// The number of responses whose heartbeat has reached the leader.
    pub(super) responses: u64,
    /// The value of `responses` when a search last failed.
    failed_at_response: Option<u64>,
    /// The number of consecutive searches that have omitted the join addresses.
    short_searches: u32,
    /// The clusters that the agent has left, oldest first.
    former_clusters: VecDeque<ClusterId>,
    /// Whether the leader has found that this process is a clone of a running agent.
    is_clone: bool,
    /// The time at which a leader first accepted this process.
    accepted_at: Option<Instant>,
    /// The time of the first refusal since a server last accepted this process.
    refused_at: Option<Instant>,
    /// Why the servers that responded in the latest search are of no use.
    pub(super) refusal: Option<String>,
}

impl SearchState {
    fn record_contact(&mut self) {
        self.last_contact = Some(Instant::now());
    }

    /// Records a response of the upstream server.
    pub(super) fn record_response(&mut self, reply: &AgentHeartbeatReply, latency: Duration) {
        self.record_contact();
        self.has_had_upstream = true;
        (self.applied, self.latency) = (reply.applied, latency);
        self.writes_since = reply.writes_since.map(LogIndex);
        self.responses += u64::from(reply.leader_notified);
        // A server that has just started has not counted the agents yet.
        if reply.leader_notified || reply.agents > self.agents {
            self.agents = reply.agents;
        }
    }

    pub(super) fn spread(&self) -> Duration {
        spread(self.agents)
    }

    /// Returns the time after which an agent that waits for its upstream server looks for a replacement. It grows with the
    /// latency of a large cluster.
    pub(super) fn overdue_after(&self) -> Duration {
        HEARTBEAT_TIMEOUT + (2 * self.latency).min(self.spread())
    }

    /// Returns how long the agent waits for a server while it also tries others.
    pub(super) fn response_timeout(&self) -> Duration {
        HEARTBEAT_TIMEOUT + 2 * self.spread()
    }

    /// Returns the random time to wait before a search. The first search of an outage starts at most two spreads after the
    /// last contact with the leader, however long it took to notice the outage. `silence` is the time since that contact, and
    /// `agent_hash` is a random number that is constant for this agent.
    fn jitter(&self, agent_hash: u64, silence: Duration) -> Duration {
        if self.failed_at_response == Some(self.responses) {
            return random_up_to(self.spread());
        }
        fraction_of(2 * self.spread(), agent_hash).saturating_sub(silence)
    }

    /// Returns whether the next search omits the join addresses.
    fn is_short_search(&mut self, is_for_replacement: bool) -> bool {
        let is_short = is_for_replacement && self.short_searches < self.agents / AGENTS_PER_SHORT_SEARCH;
        self.short_searches = if is_short { self.short_searches + 1 } else { 0 };
        is_short
    }

    /// Records that a leader has accepted a heartbeat.
    pub(super) fn record_acceptance(&mut self) {
        self.accepted_at.get_or_insert_with(Instant::now);
    }

    /// Returns the fields of a heartbeat by which the leader decides between this process and another with its identity.
    pub(super) fn claim(&self) -> AgentHeartbeat {
        let elapsed_ms = |at: Instant| u64::try_from(at.elapsed().as_millis()).unwrap_or(u64::MAX);
        AgentHeartbeat {
            held_for_ms: self.accepted_at.map_or(0, elapsed_ms),
            refused_for_ms: self.refused_at.map_or(0, elapsed_ms),
            is_clone: self.is_clone,
            ..AgentHeartbeat::default()
        }
    }

    /// Records that a server has accepted the agent.
    pub(super) fn finish(&mut self) {
        self.unjoined.clear();
        (self.is_clone, self.refused_at, self.refusal) = (false, None, None);
    }
}

/// The reason why the server at an address cannot become the upstream server.
enum Failure {
    Unreachable(String),
    /// The handshake failed, possibly because the server belongs to another cluster.
    Rejected(String),
    /// The server responded, but will not serve this agent.
    Refused(String),
}

/// Returns the interval over which the agents of a cluster of this size spread their searches. The servers can be slow for
/// that long.
pub(in crate::client_agent) fn spread(agents: u32) -> Duration {
    SPREAD_PER_AGENT.saturating_mul(agents).min(SPREAD_MAX)
}

/// Returns the pause until the next heartbeat of one of `agents`, which is 0.75 to 1 s. `now` is the time since the Unix epoch.
///
/// Waking an idle server takes more CPU time than handling a heartbeat. Agents therefore align their heartbeats to a few
/// instants in each second of the wall clock, so that about twenty arrive together. An agent with a wrong clock only loses that
/// saving.
pub(super) fn heartbeat_pause(agents: u32, now: Duration) -> Duration {
    let slot = HEARTBEAT_INTERVAL / (agents / 20).clamp(4, 500);
    let into_slot = Duration::from_nanos((now.subsec_nanos() % slot.subsec_nanos()).into());
    HEARTBEAT_INTERVAL.saturating_sub(into_slot)
}

/// Runs `search` whenever `suspect` is notified, until it has a result. A new contact with the leader cancels a search: the
/// upstream server was only slow, and the search would add to the load of all servers.
pub(super) async fn search_while_suspect<T, F: Future<Output = Option<T>>>(
    suspect: &Notify,
    leader_contact: &watch::Sender<Instant>,
    search: impl Fn() -> F,
) -> T {
    loop {
        suspect.notified().await;
        let mut contacts = leader_contact.subscribe();
        tokio::select! {
            biased;
            _ = contacts.changed() => {
                // Discard a notification that arrived during the search.
                let _ = suspect.notified().now_or_never();
            }
            found = search() => if let Some(found) = found {
                return found;
            },
        }
    }
}

/// Orders the servers for a search. `servers` starts with the agent's first choice.
fn order_for_search(servers: &mut [ServerRow], previous: Previous) {
    let (Previous::Failed(id) | Previous::Unusable(id)) = previous;
    match (servers.iter().position(|server| server.raft_id == id.0), previous) {
        (Some(at), Previous::Failed(_)) => servers[at..].rotate_left(1),
        (Some(at), Previous::Unusable(_)) => servers.rotate_left(at + 1),
        (None, _) => {}
    }
}

/// Returns a random duration of at most `max`.
pub(in crate::client_agent) fn random_up_to(max: Duration) -> Duration {
    fraction_of(max, RandomState::new().hash_one(()))
}

fn fraction_of(max: Duration, hash: u64) -> Duration {
    max / 1000 * u32::try_from(hash % 1000).unwrap_or_default()
}

/// Returns whether the server that sent `reply` has a leader, accepts more connections, does not lag, and has reached the index
/// `applied`.
fn can_move_to(reply: &AgentHeartbeatReply, applied: u64) -> bool {
    reply.leader_notified && !reply.is_full && !reply.is_lagging && reply.applied >= applied
}

impl Upstream {
    /// Returns the random time to wait before a search.
    pub(super) fn search_jitter(&self) -> Duration {
        let silence = self.leader_contact.borrow().elapsed();
        self.search.lock().jitter(self.ranking.hash_one(()), silence)
    }

    /// Tries the known addresses, and returns the first server that accepts this agent. A replacement for the server
    /// `instead_of` must also have a leader.
    pub(super) async fn find_server(
        &self,
        previous: Option<Previous>,
        instead_of: Option<RaftId>,
    ) -> Result<Candidate, String> {
        let mut join_addresses = self.configured.resolve().await;
        join_addresses.extend(self.contacts.lock().iter().cloned());
        let mut servers = self.ranked_servers();
        if let Some(previous) = previous {
            order_for_search(&mut servers, previous);
        }
        let mut addresses: Vec<String> = servers.iter().map(address).collect();
        let (is_short, stagger) = {
            let mut search = self.search.lock();
            (
                search.is_short_search(instead_of.is_some()),
                PROBE_STAGGER + search.spread() / 2,
            )
        };
        if is_short {
            servers.retain(|server| Some(RaftId(server.raft_id)) != instead_of);
            addresses = servers.iter().map(address).collect();
        }
        for contact in join_addresses.iter().filter(|_| !is_short) {
            if !addresses.contains(contact) {
                addresses.push(contact.clone());
            }
        }
        addresses[servers.len()..].sort_by_key(|address| self.ranking.hash_one(address));
        let is_suitable = |found: &Candidate| {
            self.peers
                .cluster()
                .is_none_or(|cluster| cluster == found.cluster)
                && instead_of.is_none_or(|old| found.server != old && found.reply.leader_notified)
        };
        let (mut addresses, mut probes, mut failures) =
            (addresses.into_iter(), FuturesUnordered::new(), Vec::new());
        loop {
            // Overlap the attempts. Otherwise a few silent addresses would cost the agent its sessions.
            probes.extend(
                addresses
                    .next()
                    .map(|at| async { (self.probe(&at, None).await, at) }),
            );
            match tokio::time::timeout(stagger, probes.next()).await {
                Ok(Some((Ok(found), _))) if is_suitable(&found) => return Ok(found),
                Ok(Some((Err(failure), at))) => failures.push((at, failure)),
                Ok(None) => break,
                Ok(Some((Ok(_), _))) | Err(_) => {}
            }
        }
        // Report a join address first. Any other address is refused only because it is not a join address.
        failures.sort_by_key(|(at, _)| !join_addresses.contains(at));
        // Leaving a cluster cannot be undone, so do it only if that cluster has no suitable server.
        for (at, failure) in &mut failures {
            if matches!(failure, Failure::Rejected(_)) {
                match self.probe_other_cluster(at, join_addresses.contains(at)).await {
                    Some(Ok(found)) => return Ok(found),
                    Some(Err(reason)) => *failure = Failure::Refused(reason),
                    None => {}
                }
            }
        }
        Err(self.record_failures(&failures))
    }

    /// Returns the server at `address` if it has a leader and room, and has applied as much as the upstream server.
    pub(super) async fn probe_caught_up(&self, address: &str) -> Option<Candidate> {
        let applied = self.search.lock().applied;
        let found = self.probe(address, None).await.ok()?;
        (can_move_to(&found.reply, applied) && self.peers.cluster() == Some(found.cluster)).then_some(found)
    }

    /// Returns the description of a failed search.
    fn record_failures(&self, failures: &[(String, Failure)]) -> String {
        let describe = |(at, failure): &(String, Failure)| {
            let (Failure::Unreachable(text) | Failure::Rejected(text) | Failure::Refused(text)) = failure;
            format!("{at}: {text}")
        };
        let refused = failures
            .iter()
            .find(|(_, failure)| matches!(failure, Failure::Refused(_)));
        let mut search = self.search.lock();
        (search.refusal, search.failed_at_response) = (refused.map(describe), Some(search.responses));
        drop(search);
        match (failures.is_empty(), self.configured.is_empty()) {
            (false, _) => failures.iter().map(describe).collect::<Vec<_>>().join("; "),
            (true, false) => "retry_join found no suitable server".to_owned(),
            (true, true) => "no server address is known; specify one with -retry-join".to_owned(),
        }
    }

    /// Sends one heartbeat to `address` over a new connection. `needs_registration` is set for a server of another cluster.
    async fn probe(&self, address: &str, needs_registration: Option<bool>) -> Result<Candidate, Failure> {
        let (sent, unjoined) = (
            Instant::now(),
            self.search.lock().unjoined.iter().cloned().collect(),
        );
        let mut heartbeat = AgentHeartbeat {
            server_addresses: unjoined,
            ..self.heartbeat()
        };
        if let Some(needs_registration) = needs_registration {
            // No node has this index, so the response includes the catalog rows.
            (heartbeat.needs_registration, heartbeat.node_index) = (needs_registration, u64::MAX);
        }
        let peers = needs_registration.map_or_else(|| self.peers.clone(), |_| self.peers.unjoined());
        let timeout = self.search.lock().response_timeout();
        let response = self
            .enrollment
            .probe(&peers, address, heartbeat.encode_to_vec().into(), timeout);
        let (remote, body) = response.await.map_err(|error| match error {
            RpcError::NotSent(NotSentReason::Rejected(_)) => Failure::Rejected(error.to_string()),
            _ => Failure::Unreachable(error.to_string()),
        })?;
        let (reply, mut search) = (
            AgentHeartbeatReply::decode(body).unwrap_or_default(),
            self.search.lock(),
        );
        if remote.cluster.is_some() && remote.cluster == self.peers.cluster() {
            search.record_contact();
        }
        if !reply.refusal.is_empty() {
            search.refused_at.get_or_insert_with(Instant::now);
            search.is_clone |= !reply.clone_address.is_empty();
            // A clone belongs to its original's cluster. Otherwise it would enter a rebuilt one before the original.
            if search.is_clone
                && self.peers.cluster().is_none()
                && let Some(cluster) = remote.cluster
            {
                search.record_contact();
                self.peers.set_cluster(cluster);
            }
            return Err(Failure::Refused(reply.refusal));
        }
        let Ok(cluster) = Uuid::parse_str(&reply.cluster_id) else {
            if search.unjoined.len() < CONTACTS_MAX {
                search.unjoined.insert(remote.identity.address);
            }
            return Err(Failure::Unreachable(
                "server is not a member of a cluster yet".to_owned(),
            ));
        };
        Ok(Candidate {
            server: remote.identity.raft_id,
            address: address.to_owned(),
            cluster: ClusterId(cluster),
            sent,
            reply,
        })
    }

    /// Returns the server at `address` if the agent may move to its cluster, or else the reason against that. Returns
    /// `None` if no authenticated server of another cluster is there.
    async fn probe_other_cluster(
        &self,
        address: &str,
        is_join_address: bool,
    ) -> Option<Result<Candidate, String>> {
        let ours = self.peers.cluster()?;
        let theirs = self
            .peers
            .cluster_at(address, Instant::now() + HEARTBEAT_TIMEOUT)
            .await;
        let theirs = theirs.filter(|theirs| *theirs != ours)?;
        let refuse = |reason: &str| {
            Some(Err(format!(
                "different clusters: the server belongs to cluster {theirs}, which this agent refuses because {reason}; \
                 to join it anyway, restart the agent"
            )))
        };
        let (has_left, is_lost) = {
            let search = self.search.lock();
            let is_lost = search
                .last_contact
                .is_none_or(|at| at.elapsed() >= CLUSTER_LOST_AFTER);
            (search.former_clusters.contains(&theirs), is_lost)
        };
        let is_recovered = theirs.is_recovered_from(ours);
        if has_left || ours.is_recovered_from(theirs) {
            return refuse("the agent's own cluster has succeeded it");
        } else if !is_recovered && !is_join_address {
            return refuse("this is not one of the agent's join addresses");
        } else if !is_recovered && !is_lost {
            return refuse("the agent's own servers responded less than 10 s ago");
        }
        match self.probe(address, Some(!is_recovered)).await {
            Ok(found) => (found.cluster == theirs).then_some(Ok(found)),
            Err(Failure::Refused(reason)) => refuse(&reason),
            Err(Failure::Rejected(reason)) => refuse(&format!("the handshake fails ({reason})")),
            Err(Failure::Unreachable(_)) => None,
        }
    }

    /// Makes `cluster` this agent's. The servers of its previous cluster reject it from then on.
    pub(super) fn enter_cluster(&self, cluster: ClusterId) {
        let previous = self.peers.cluster();
        if previous != Some(cluster) {
            self.peers.set_cluster(cluster);
        }
        let Some(previous) = previous.filter(|previous| *previous != cluster) else {
            return;
        };
        let origin = if cluster.is_recovered_from(previous) {
            "recovered"
        } else {
            "rebuilt"
        };
        tracing::info!(old_cluster = %previous, new_cluster = %cluster, "joining the cluster that was {origin} from this agent's");
        {
            let former = &mut self.search.lock().former_clusters;
            former.drain(..former.len().saturating_sub(FORMER_CLUSTERS_MAX - 1));
            former.push_back(previous);
        }
        self.local_node.lock().invalidate();
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::pin::pin;

    use super::*;

    #[test]
    fn heartbeats_keep_to_slots_whose_number_grows_with_the_cluster() {
        for (agents, expected_slots) in [(0, 4), (100, 5), (10_000, 500), (u32::MAX, 500)] {
            let mut slots = BTreeSet::new();
            for now in (0..1000).map(Duration::from_millis) {
                let due = now + heartbeat_pause(agents, now);
                assert!((750..=1000).contains(&heartbeat_pause(agents, now).as_millis()));
                let responded = due + Duration::from_millis(1);
                assert_eq!(
                    responded + heartbeat_pause(agents, responded),
                    due + HEARTBEAT_INTERVAL
                );
                slots.insert(due);
            }
            assert_eq!(slots.len(), expected_slots);
        }
    }

    fn healthy_reply(agents: u32) -> AgentHeartbeatReply {
        AgentHeartbeatReply {
            leader_notified: true,
            applied: 7,
            agents,
            ..AgentHeartbeatReply::default()
        }
    }

    #[test]
    fn first_searches_of_a_large_fleet_start_within_five_seconds_of_the_last_contact() {
        let mut search = SearchState::default();
        search.record_response(&healthy_reply(1_000_000), Duration::ZERO);

        for silence in [0, 1, 3, 5].map(Duration::from_secs) {
            let starts = (0..1000).map(|agent_hash| silence + search.jitter(agent_hash, silence));
            let starts: BTreeSet<_> = starts.collect();

            assert!(starts.last().unwrap() <= &Duration::from_secs(5));
            assert!(
                silence.as_secs() == 5 || starts.len() >= 400,
                "the agents search at once"
            );
        }
    }

    #[test]
    fn repeated_searches_stay_spread_during_a_long_outage() {
        let mut search = SearchState::default();
        search.record_response(&healthy_reply(10_000), Duration::ZERO);
        search.failed_at_response = Some(search.responses);

        let delays = (0..1000).map(|_| search.jitter(0, Duration::from_secs(60)));
        let delays: BTreeSet<_> = delays.collect();

        assert!(delays.len() > 100 && delays.last().unwrap() <= &SPREAD_MAX);
    }

    #[test]
    fn rolling_restart_leaves_at_most_two_thirds_of_the_agents_on_one_server() {
        let rankings = [[1, 2, 3], [1, 3, 2], [2, 1, 3], [2, 3, 1], [3, 1, 2], [3, 2, 1]];
        let mut upstreams = rankings.map(|ranking| ranking[0]);

        for restarted in [2, 1, 2, 3] {
            assert!(upstreams.iter().filter(|id| **id == restarted).count() <= 4);
            for (ranking, upstream) in rankings.iter().zip(&mut upstreams) {
                if *upstream == restarted {
                    *upstream = first_in_search(*ranking, Previous::Failed(RaftId(restarted)));
                }
            }
        }
    }

    #[test]
    fn agent_tries_each_of_several_unusable_servers() {
        let next = |id| first_in_search([1, 2, 3], Previous::Unusable(RaftId(id)));

        assert_eq!([1, 2, 3].map(next), [2, 3, 1]);
    }

    #[test]
    fn contact_with_the_leader_ends_the_search_and_all_earlier_suspicions() {
        let (suspect, contact, searches) = (Notify::new(), watch::Sender::new(Instant::now()), Cell::new(0));
        let mut searching = pin!(search_while_suspect(&suspect, &contact, || async {
            searches.set(searches.get() + 1);
            std::future::pending::<Option<()>>().await
        }));
        let mut searches_after = |event: &dyn Fn()| {
            event();
            assert_eq!(searching.as_mut().now_or_never(), None);
            searches.get()
        };

        assert_eq!(searches_after(&|| suspect.notify_one()), 1);
        assert_eq!(searches_after(&|| suspect.notify_one()), 1);
        assert_eq!(searches_after(&|| contact.send_modify(|_| {})), 1);
        assert_eq!(searches_after(&|| suspect.notify_one()), 2);
    }

    fn first_in_search(ranking: [u64; 3], previous: Previous) -> u64 {
        let mut servers = ranking.map(|raft_id| ServerRow {
            raft_id,
            ..ServerRow::default()
        });
        order_for_search(&mut servers, previous);
        servers[0].raft_id
    }

    #[test]
    fn agent_does_not_move_to_a_full_lagging_or_leaderless_server() {
        let (mut full, mut leaderless) = (healthy_reply(1), healthy_reply(1));
        (full.is_full, leaderless.leader_notified) = (true, false);

        assert!(can_move_to(&healthy_reply(1), 7));
        assert!(!can_move_to(&healthy_reply(1), 8));
        assert!(!can_move_to(&full, 7) && !can_move_to(&leaderless, 7));
    }
}
