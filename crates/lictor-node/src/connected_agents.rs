//! The settings, keyring digests and pending heartbeats of the client agents that are connected to this server.
//!
//! An agent's entry is removed a few seconds after its last heartbeat. The number of entries is therefore bounded by the
//! server's connections.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_proto::v1::{AgentAlive, MemberSettings};
use parking_lot::Mutex;

/// Time without a heartbeat after which a client agent no longer counts as connected to this server.
const CONNECTED_WITHIN: Duration = Duration::from_secs(5);
/// A heartbeat that follows a longer silence is relayed at once, because the leader may be about to fail the agent.
const DEFER_WITHIN: Duration = Duration::from_millis(1500);
/// Maximum encoded size of one client agent's settings. Larger ones are reported as unknown.
const SETTINGS_MAX_BYTES: usize = 512;
/// Maximum length of a keyring digest. No valid one is as long.
const DIGEST_MAX_BYTES: usize = 64;

/// The connected client agents, by node name.
#[derive(Debug, Default)]
pub(crate) struct ConnectedAgents(Mutex<HashMap<String, ConnectedAgent>>);

#[derive(Debug)]
struct ConnectedAgent {
    last_heartbeat: Instant,
    settings: Option<MemberSettings>,
    /// The digest of the agent's keyring, if it has proved a cluster key.
    keys_digest: Option<Bytes>,
    /// The process whose last relayed heartbeat the leader accepted without remark.
    confirmed_process: Option<u64>,
    /// The heartbeat that waits for the next batch, and the time of its arrival.
    deferred: Option<(AgentAlive, Instant)>,
}

impl ConnectedAgents {
    /// Records an accepted heartbeat. `confirmed_process` is set if the leader accepted it without remark.
    pub(crate) fn record(
        &self,
        name: &str,
        confirmed_process: Option<u64>,
        settings: Option<MemberSettings>,
        keys_digest: Option<&[u8]>,
    ) {
        use prost::Message as _;

        let (mut agents, now) = (self.0.lock(), Instant::now());
        let agent = match agents.get_mut(name) {
            Some(agent) => agent,
            None => agents.entry(name.to_owned()).or_insert(ConnectedAgent {
                last_heartbeat: now,
                settings: None,
                keys_digest: None,
                confirmed_process: None,
                deferred: None,
            }),
        };
        agent.last_heartbeat = now;
        agent.confirmed_process = confirmed_process;
        agent.settings = settings.filter(|settings| settings.encoded_len() <= SETTINGS_MAX_BYTES);
        let keys_digest = keys_digest.map(|digest| &digest[..digest.len().min(DIGEST_MAX_BYTES)]);
        if agent.keys_digest.as_deref() != keys_digest {
            // Copy the digest, which is a slice of the connection's read buffer.
            agent.keys_digest = keys_digest.map(Bytes::copy_from_slice);
        }
    }

    /// Keeps a heartbeat for the next batch if the leader's decision is foreseeable. Otherwise returns the heartbeat,
    /// which must be relayed at once.
    pub(crate) fn defer(&self, alive: AgentAlive) -> Option<AgentAlive> {
        let (mut agents, now) = (self.0.lock(), Instant::now());
        let agent = agents.get_mut(&alive.node);
        let Some(agent) = agent.filter(|agent| agent.confirmed_process == Some(alive.process_id)) else {
            return Some(alive);
        };
        let is_routine = !alive.has_disconnected && !alive.is_node_vacant && !alive.is_clone;
        if is_routine && now.duration_since(agent.last_heartbeat) < DEFER_WITHIN {
            agent.deferred = Some((alive, now));
            return None;
        }
        // An older heartbeat must not follow a disconnect. The leader would take the process for running again.
        (agent.confirmed_process, agent.deferred) = (None, None);
        Some(alive)
    }

    /// Removes the agents that have fallen silent, and takes the deferred heartbeats.
    pub(crate) fn take_deferred(&self) -> Vec<AgentAlive> {
        let (mut batch, mut agents, now) = (Vec::new(), self.0.lock(), Instant::now());
        agents.retain(|_, agent| {
            if let Some((alive, arrived)) = agent.deferred.take() {
                let age_ms = u64::try_from(now.duration_since(arrived).as_millis()).unwrap_or(u64::MAX);
                batch.push(AgentAlive { age_ms, ..alive });
            }
            now.duration_since(agent.last_heartbeat) < CONNECTED_WITHIN
        });
        batch
    }

    /// Makes the next heartbeat of the named agents wait for the leader's decision.
    pub(crate) fn unconfirm<'a>(&self, names: impl IntoIterator<Item = &'a str>) {
        let mut agents = self.0.lock();
        for name in names {
            if let Some(agent) = agents.get_mut(name) {
                agent.confirmed_process = None;
            }
        }
    }

    /// Returns the name and settings of each agent whose settings are known.
    pub(crate) fn settings(&self) -> Vec<(String, MemberSettings)> {
        let agents = self.0.lock();
        let known = agents
            .iter()
            .filter_map(|(name, agent)| Some((name.clone(), agent.settings.clone()?)));
        known.collect()
    }

    /// Returns the number of agents that have a cluster key, and how many of them have a keyring digest other than
    /// `digest`.
    pub(crate) fn count_keyrings(&self, digest: &[u8]) -> (usize, usize) {
        let agents = self.0.lock();
        let digests = agents.values().filter_map(|agent| agent.keys_digest.as_deref());
        (
            digests.clone().count(),
            digests.filter(|theirs| *theirs != digest).count(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn heartbeat(process_id: u64) -> AgentAlive {
        AgentAlive {
            node: "web".to_owned(),
            process_id,
            ..AgentAlive::default()
        }
    }

    #[test]
    fn agents_with_different_keyring_count_as_behind() {
        let agents = ConnectedAgents::default();
        agents.record("a", None, None, Some(b"new"));
        agents.record("a", None, None, Some(b"old"));
        agents.record("b", None, None, Some(b"new"));
        agents.record("c", None, None, None);

        assert_eq!(agents.count_keyrings(b"new"), (2, 1));
    }

    #[test]
    fn only_heartbeats_of_a_confirmed_process_wait_for_the_batch() {
        let agents = ConnectedAgents::default();
        assert!(agents.defer(heartbeat(1)).is_some());

        agents.record("web", Some(1), None, None);

        assert!(agents.defer(heartbeat(2)).is_some() && agents.defer(heartbeat(1)).is_none());
        assert_eq!([(); 2].map(|()| agents.take_deferred().len()), [1, 0]);
        agents.unconfirm(["web"]);
        assert!(agents.defer(heartbeat(1)).is_some());
    }

    #[test]
    fn disconnect_discards_the_deferred_heartbeat() {
        let agents = ConnectedAgents::default();
        agents.record("web", Some(1), None, None);
        assert!(agents.defer(heartbeat(1)).is_none());

        let relayed = agents.defer(AgentAlive {
            has_disconnected: true,
            ..heartbeat(1)
        });

        assert!(relayed.is_some() && agents.take_deferred().is_empty());
    }
}
