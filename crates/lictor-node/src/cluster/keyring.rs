//! Lists and changes the keyrings of all servers, through any one server.
//!
//! Each server stores its own keyring. The keys authenticate connections, so they cannot be distributed
//! through the Raft log or snapshots. The server that receives a request fans it out to all others and
//! reports which ones failed. Client agents get their keys from their upstream server.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use lictor_core::HEALTH_CHECK;
use lictor_peer::{KEYS_MAX, Peers, SecurityError};
use lictor_proto::RaftId;
use lictor_proto::v1::keyring_order::Order;
use lictor_proto::v1::{KeyringOrder, KeyringReply, ServerRow};
use lictor_state::{State, fold_name};
use parking_lot::Mutex;
use prost::Message as _;

use super::kind;
use crate::Node;

/// Timeout for a keyring RPC to one server.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(7);
/// How long a key removal waits for client agents to receive the current primary key.
const AGENTS_PATIENCE: Duration = Duration::from_secs(4);
/// Interval for polling the client agents' keyring status.
const LOOK_AGAIN: Duration = Duration::from_millis(100);
/// Time without a heartbeat after which a client agent no longer counts as connected to this server.
const ATTENDS_WITHIN: Duration = Duration::from_secs(5);
/// Maximum number of client agents whose keyring status is tracked. Further agents still receive keys.
const AGENTS_MAX: usize = 16 * 1024;
/// Key lengths in bytes that Consul accepts.
const KEY_LENGTHS: [usize; 3] = [16, 24, 32];

/// The reason why a keyring operation failed on one server.
#[derive(Debug, thiserror::Error)]
enum KeyringError {
    #[error("Keyring is empty (encryption not enabled)")]
    NothingToList,
    #[error("No keyring to modify (encryption not enabled)")]
    NothingToModify,
    #[error("key size must be 16, 24 or 32 bytes")]
    Length,
    #[error("Requested key is not in the keyring")]
    Unknown,
    #[error("Removing the primary key is not allowed")]
    Primary,
    #[error("the keyring is full ({KEYS_MAX} keys); remove a key first")]
    Full,
    #[error("{0} client agents have not received the primary key yet; try again")]
    AgentsBehind(usize),
    #[error("{0}")]
    Ring(#[from] SecurityError),
}

/// The result of a keyring operation on one server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerKeys {
    /// Node name of the server.
    pub server: String,
    /// The server's keyring or error message, or `None` if the RPC failed or timed out.
    pub answer: Option<Result<Keys, String>>,
}

/// A server's keyring and the keyring status of its client agents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Keys {
    /// The keys, with the primary key first.
    pub keys: Vec<Vec<u8>>,
    /// Number of client agents connected to the server.
    pub agents: u32,
    /// Number of connected client agents that do not have the server's current keyring yet.
    pub agents_behind: u32,
}

/// A change to the keyrings of all servers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyringChange {
    /// Adds a key, which servers accept from then on.
    Install(Vec<u8>),
    /// Makes an installed key the primary key, which servers use to authenticate themselves.
    MakePrimary(Vec<u8>),
    /// Removes a key other than the primary key.
    Remove(Vec<u8>),
}

/// Time of the last heartbeat and keyring digest of each client agent connected to this server.
#[derive(Debug, Default)]
pub(crate) struct AgentKeys(Mutex<BTreeMap<Bytes, (Instant, Bytes)>>);

impl AgentKeys {
    pub(super) fn note(&self, agent: &str, digest: Bytes) {
        let (name, mut known) = (fold_name(agent), self.0.lock());
        if known.len() >= AGENTS_MAX {
            known.retain(|_, (heard, _)| heard.elapsed() < ATTENDS_WITHIN);
        }
        if known.len() < AGENTS_MAX || known.contains_key(&name) {
            known.insert(name, (Instant::now(), digest));
        }
    }

    /// Returns the number of connected agents, and how many of them have a keyring digest other than
    /// `digest`.
    fn count(&self, digest: &[u8]) -> (usize, usize) {
        let mut known = self.0.lock();
        known.retain(|_, (heard, _)| heard.elapsed() < ATTENDS_WITHIN);
        let behind = known.values().filter(|(_, theirs)| *theirs != digest).count();
        (known.len(), behind)
    }
}

impl Node {
    /// Lists the keyring of every server that is not marked as failed, starting with this server.
    pub async fn cluster_keys(&self) -> Vec<ServerKeys> {
        self.order_keys(Order::List(true)).await
    }

    /// Applies `change` on every server that is not marked as failed. Returns each server's result, starting
    /// with this server. The change is not atomic: a server that rejects it or is unreachable keeps its old
    /// keyring.
    pub async fn change_cluster_keys(&self, change: KeyringChange) -> Vec<ServerKeys> {
        let order = match change {
            KeyringChange::Install(key) => Order::Install(key.into()),
            KeyringChange::MakePrimary(key) => Order::MakePrimary(key.into()),
            KeyringChange::Remove(key) => Order::Remove(key.into()),
        };
        self.order_keys(order).await
    }

    async fn order_keys(&self, order: Order) -> Vec<ServerKeys> {
        let (roster, view, me) = (self.roster(), self.view(), self.raft_id());
        let others = roster.servers().filter(|server| server.raft_id != me.0);
        let others = others.filter(|server| !has_failed(&view, server));
        let asked = others.map(|server| self.order_keys_at(server, &order));
        let here = async {
            ServerKeys {
                server: self.identity().node.clone(),
                answer: Some(self.obey(order.clone()).await.map_err(|error| error.to_string())),
            }
        };
        let (here, others) = tokio::join!(here, join_all(asked));
        std::iter::once(here).chain(others).collect()
    }

    async fn order_keys_at(&self, server: &ServerRow, order: &Order) -> ServerKeys {
        let answer = async {
            let peers = self.peers()?;
            // If this server has no keys, encryption is off in the whole cluster, and the new key would be
            // sent in plaintext.
            if peers.keys().is_none() {
                return Some(Err(none_to(order).to_string()));
            }
            let body = KeyringOrder {
                order: Some(order.clone()),
            };
            let deadline = Instant::now() + ANSWER_TIMEOUT;
            let body = body.encode_to_vec().into();
            let answer = peers.call(RaftId(server.raft_id), kind::KEYRING, body, deadline);
            let reply = KeyringReply::decode(answer.await.ok()?).ok()?;
            Some(if reply.refused.is_empty() {
                Ok(Keys {
                    keys: reply.keys.into_iter().map(Vec::from).collect(),
                    agents: reply.agents,
                    agents_behind: reply.agents_behind,
                })
            } else {
                Err(reply.refused)
            })
        };
        ServerKeys {
            server: server.name.clone(),
            answer: answer.await,
        }
    }

    /// Handles [`rpc_kind::KEYRING`].
    pub(super) async fn take_keyring_order(&self, body: Bytes) -> Bytes {
        let order = KeyringOrder::decode(body).ok().and_then(|order| order.order);
        let done = match order {
            Some(order) => self.obey(order).await.map_err(|error| error.to_string()),
            None => Err("malformed keyring request".to_owned()),
        };
        let reply = match done {
            Ok(keys) => KeyringReply {
                refused: String::new(),
                keys: keys.keys.into_iter().map(Bytes::from).collect(),
                agents: keys.agents,
                agents_behind: keys.agents_behind,
            },
            Err(refused) => KeyringReply {
                refused,
                ..KeyringReply::default()
            },
        };
        reply.encode_to_vec().into()
    }

    /// Executes a keyring operation on this server.
    async fn obey(&self, order: Order) -> Result<Keys, KeyringError> {
        let Some(peers) = self.peers().filter(|peers| peers.keys().is_some()) else {
            return Err(none_to(&order));
        };
        let agents = &self.shared().agents.keys;
        if let Order::Remove(key) = &order
            && peers
                .keys()
                .is_some_and(|keys| keys.iter().skip(1).any(|known| known == key))
        {
            let deadline = Instant::now() + AGENTS_PATIENCE;
            loop {
                let (_, behind) = agents.count(&peers.keys_digest());
                if behind == 0 {
                    break;
                }
                if Instant::now() >= deadline {
                    return Err(KeyringError::AgentsBehind(behind));
                }
                tokio::time::sleep(LOOK_AGAIN).await;
            }
        }
        let what = match &order {
            Order::List(_) => None,
            Order::Install(_) => Some("installed"),
            Order::MakePrimary(_) => Some("made primary"),
            Order::Remove(_) => Some("removed"),
        };
        self.change_keys_here(peers, order).await?;
        if let Some(what) = what {
            tracing::info!("keyring changed: a key was {what}");
        }
        let (agents, behind) = agents.count(&peers.keys_digest());
        let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        Ok(Keys {
            keys: peers.keys().unwrap_or_default(),
            agents: count(agents),
            agents_behind: count(behind),
        })
    }

    /// Changes the local keyring on a blocking thread, because the keys are written to disk.
    async fn change_keys_here(&self, peers: &Peers, order: Order) -> Result<(), KeyringError> {
        let peers = peers.clone();
        let changed = tokio::task::spawn_blocking(move || peers.change_keys(|keys| apply(keys, &order)));
        changed.await.unwrap_or(Err(KeyringError::Unknown))
    }
}

fn none_to(order: &Order) -> KeyringError {
    match order {
        Order::List(_) => KeyringError::NothingToList,
        _ => KeyringError::NothingToModify,
    }
}

fn has_failed(state: &State, server: &ServerRow) -> bool {
    let check = state.check(&server.name, HEALTH_CHECK);
    check.is_some_and(|check| check.status == "critical")
}

/// Applies an operation to a list of keys whose first element is the primary key.
fn apply(keys: &mut Vec<Vec<u8>>, order: &Order) -> Result<(), KeyringError> {
    let place = |key: &[u8]| keys.iter().position(|known| known == key);
    match order {
        Order::List(_) => {}
        Order::Install(key) => {
            if !KEY_LENGTHS.contains(&key.len()) {
                return Err(KeyringError::Length);
            }
            if place(key).is_none() {
                if keys.len() >= KEYS_MAX {
                    return Err(KeyringError::Full);
                }
                keys.push(key.to_vec());
            }
        }
        Order::MakePrimary(key) => {
            let at = place(key).ok_or(KeyringError::Unknown)?;
            keys[..=at].rotate_right(1);
        }
        Order::Remove(key) => match place(key) {
            Some(0) => return Err(KeyringError::Primary),
            Some(at) => {
                keys.remove(at);
            }
            None => {}
        },
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(byte: u8) -> Bytes {
        vec![byte; 16].into()
    }

    #[test]
    fn a_key_is_installed_made_the_primary_and_the_old_one_removed() {
        let mut keys = vec![key(1).to_vec()];

        apply(&mut keys, &Order::Install(key(2))).unwrap();
        apply(&mut keys, &Order::Install(key(2))).unwrap();
        assert_eq!(keys, [key(1), key(2)]);
        apply(&mut keys, &Order::MakePrimary(key(2))).unwrap();
        assert_eq!(keys, [key(2), key(1)]);
        apply(&mut keys, &Order::Remove(key(1))).unwrap();
        apply(&mut keys, &Order::Remove(key(1))).unwrap();
        assert_eq!(keys, [key(2)]);
    }

    #[test]
    fn what_cannot_be_is_refused_and_changes_nothing() {
        let mut keys = vec![key(1).to_vec()];
        let orders = [
            Order::Install(vec![1; 17].into()),
            Order::Install(Bytes::new()),
            Order::MakePrimary(key(2)),
            Order::Remove(key(1)),
        ];

        let texts = orders.map(|order| apply(&mut keys, &order).unwrap_err().to_string());

        assert_eq!(
            texts,
            [
                "key size must be 16, 24 or 32 bytes",
                "key size must be 16, 24 or 32 bytes",
                "Requested key is not in the keyring",
                "Removing the primary key is not allowed",
            ]
        );
        assert_eq!(keys, [key(1)]);
    }

    #[test]
    fn a_ring_has_a_bound() {
        let mut keys = vec![key(0).to_vec()];

        let refused = (1..=u8::MAX).find(|byte| apply(&mut keys, &Order::Install(key(*byte))).is_err());

        assert_eq!(refused.map(usize::from), Some(KEYS_MAX));
    }

    #[test]
    fn agents_with_other_keys_are_behind() {
        let agents = AgentKeys::default();
        agents.note("a", Bytes::from_static(b"new"));
        agents.note("A", Bytes::from_static(b"old"));
        agents.note("b", Bytes::from_static(b"new"));

        assert_eq!(agents.count(b"new"), (2, 1));
    }
}
