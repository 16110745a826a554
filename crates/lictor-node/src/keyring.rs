//! Lists and changes the keyrings of all servers, through any one server.
//!
//! Each server stores its own keyring. The keys authenticate connections, so they cannot be distributed
//! through the Raft log or snapshots. The server that receives a request fans it out to all others and
//! reports which ones failed. Client agents get their keys from their upstream server.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use lictor_core::HEALTH_CHECK;
use lictor_peer::{KEYS_MAX, Peers, SecurityError};
use lictor_proto::RaftId;
use lictor_proto::v1::keyring_request::Operation;
use lictor_proto::v1::{KeyringReply, KeyringRequest, ServerRow};
use lictor_state::State;
use prost::Message as _;

use crate::published_state::Replica;
use crate::transport::{Transport, rpc_kind};

/// Timeout for a keyring RPC to one server.
const RPC_TIMEOUT: Duration = Duration::from_secs(7);
/// How long a key removal waits for client agents to receive the current primary key.
const AGENT_SYNC_TIMEOUT: Duration = Duration::from_secs(4);
/// Interval for polling the client agents' keyring status.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Key lengths in bytes that Consul accepts.
const KEY_LENGTHS: [usize; 3] = [16, 24, 32];

/// The reason why a keyring operation failed on one server.
#[derive(Debug, thiserror::Error)]
enum KeyringError {
    #[error("Keyring is empty (encryption not enabled)")]
    NothingToList,
    #[error("No keyring to modify (encryption not enabled)")]
    NothingToModify,
    #[error(
        "cluster keys are sent only over connections that a key secures; set encrypt_verify_outgoing = true"
    )]
    Unsecured,
    #[error("key size must be 16, 24 or 32 bytes")]
    InvalidLength,
    #[error("Requested key is not in the keyring")]
    UnknownKey,
    #[error("Removing the primary key is not allowed")]
    RemovesPrimary,
    #[error("the keyring is full ({KEYS_MAX} keys); remove a key first")]
    Full,
    #[error("{0} client agents have not received the primary key yet; try again")]
    AgentsBehind(usize),
    #[error("{0}")]
    Security(#[from] SecurityError),
}

/// The result of a keyring operation on one server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyringResponse {
    /// Node name of the server.
    pub server: String,
    /// The server's keyring or error message, or `None` if the RPC failed or timed out.
    pub result: Option<Result<KeyringStatus, KeyringRefusal>>,
}

/// A server's reason for rejecting a keyring operation. Servers report it to each other as text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct KeyringRefusal(pub String);

impl From<KeyringError> for KeyringRefusal {
    fn from(error: KeyringError) -> Self {
        Self(error.to_string())
    }
}

/// A server's keyring and the keyring status of its client agents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyringStatus {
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

/// Runs keyring operations, and passes the keys on to client agents.
#[derive(Debug)]
pub struct Keyrings {
    replica: Arc<Replica>,
    transport: Arc<Transport>,
}

impl Keyrings {
    pub(crate) fn new(replica: &Arc<Replica>, transport: &Arc<Transport>) -> Arc<Self> {
        Arc::new(Self {
            replica: Arc::clone(replica),
            transport: Arc::clone(transport),
        })
    }

    /// Lists the keyring of every server that is not marked as failed, starting with this server.
    pub async fn cluster_keys(&self) -> Vec<KeyringResponse> {
        self.fan_out_keyring_op(Operation::List(true)).await
    }

    /// Applies `change` on every server that is not marked as failed. Returns each server's result, starting
    /// with this server. The change is not atomic: a server that rejects it or is unreachable keeps its old
    /// keyring.
    pub async fn change_cluster_keys(&self, change: KeyringChange) -> Vec<KeyringResponse> {
        let operation = match change {
            KeyringChange::Install(key) => Operation::Install(key.into()),
            KeyringChange::MakePrimary(key) => Operation::MakePrimary(key.into()),
            KeyringChange::Remove(key) => Operation::Remove(key.into()),
        };
        self.fan_out_keyring_op(operation).await
    }

    async fn fan_out_keyring_op(&self, operation: Operation) -> Vec<KeyringResponse> {
        let (membership, view, me) = (self.replica.membership(), self.replica.view(), self.replica.me);
        let others = membership.servers().filter(|server| server.raft_id != me.0);
        let others = others.filter(|server| !has_failed(&view, server));
        let remote = others.map(|server| self.send_keyring_op(server, &operation));
        let local = async {
            KeyringResponse {
                server: self.replica.identity.node.clone(),
                result: Some(
                    self.execute_keyring_op(operation.clone())
                        .await
                        .map_err(KeyringRefusal::from),
                ),
            }
        };
        let (local, others) = tokio::join!(local, join_all(remote));
        std::iter::once(local).chain(others).collect()
    }

    async fn send_keyring_op(&self, server: &ServerRow, operation: &Operation) -> KeyringResponse {
        let result = async {
            let peers = self.transport.peers()?;
            // If this server has no keys, encryption is off in the whole cluster, and the new key would be
            // sent in plaintext.
            if peers.keys().is_none() {
                return Some(Err(no_keyring_error(operation).into()));
            }
            if !peers.authenticates_servers() {
                return Some(Err(KeyringError::Unsecured.into()));
            }
            let body = KeyringRequest {
                operation: Some(operation.clone()),
            };
            let deadline = Instant::now() + RPC_TIMEOUT;
            let body = body.encode_to_vec().into();
            let response = peers.call(RaftId(server.raft_id), rpc_kind::KEYRING, body, deadline);
            let reply = KeyringReply::decode(response.await.ok()?).ok()?;
            Some(if reply.refused.is_empty() {
                Ok(KeyringStatus {
                    keys: reply.keys.into_iter().map(Vec::from).collect(),
                    agents: reply.agents,
                    agents_behind: reply.agents_behind,
                })
            } else {
                Err(KeyringRefusal(reply.refused))
            })
        };
        KeyringResponse {
            server: server.name.clone(),
            result: result.await,
        }
    }

    /// Handles [`rpc_kind::KEYRING`]. `has_key` says whether the sender has proved a cluster key.
    pub(crate) async fn handle_keyring(&self, body: Bytes, has_key: bool) -> Bytes {
        let operation = KeyringRequest::decode(body)
            .ok()
            .and_then(|operation| operation.operation);
        let done = match operation {
            Some(_) if !has_key && self.transport.peers().and_then(Peers::keys).is_some() => {
                Err(KeyringError::Unsecured.to_string())
            }
            Some(operation) => self
                .execute_keyring_op(operation)
                .await
                .map_err(|error| error.to_string()),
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
    async fn execute_keyring_op(&self, operation: Operation) -> Result<KeyringStatus, KeyringError> {
        let Some(peers) = self.transport.peers().filter(|peers| peers.keys().is_some()) else {
            return Err(no_keyring_error(&operation));
        };
        let agents = &self.replica.connected_agents;
        if let Operation::Remove(key) = &operation
            && peers
                .keys()
                .is_some_and(|keys| keys.iter().skip(1).any(|known| known == key))
        {
            let deadline = Instant::now() + AGENT_SYNC_TIMEOUT;
            loop {
                let (_, behind) = agents.count_keyrings(&peers.keyring_hash());
                if behind == 0 {
                    break;
                }
                if Instant::now() >= deadline {
                    return Err(KeyringError::AgentsBehind(behind));
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        let action = match &operation {
            Operation::List(_) => None,
            Operation::Install(_) => Some("installed"),
            Operation::MakePrimary(_) => Some("made primary"),
            Operation::Remove(_) => Some("removed"),
        };
        self.change_local_keys(peers, operation).await?;
        if let Some(action) = action {
            tracing::info!("keyring changed: a key was {action}");
        }
        let (agents, behind) = agents.count_keyrings(&peers.keyring_hash());
        let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        Ok(KeyringStatus {
            keys: peers.keys().unwrap_or_default(),
            agents: count(agents),
            agents_behind: count(behind),
        })
    }

    /// Changes the local keyring on a blocking thread, because the keys are written to disk.
    async fn change_local_keys(&self, peers: &Peers, operation: Operation) -> Result<(), KeyringError> {
        let peers = peers.clone();
        let changed = tokio::task::spawn_blocking(move || peers.update_keys(|keys| apply(keys, &operation)));
        changed.await.unwrap_or(Err(KeyringError::UnknownKey))
    }

    /// Returns the cluster keys to send to an agent, or an empty list if the agent's keyring `digest` is
    /// already current.
    pub(crate) fn keys_for(&self, digest: &[u8]) -> Vec<Bytes> {
        let peers = self.transport.peers();
        let keys = peers
            .filter(|peers| peers.keyring_hash() != digest)
            .and_then(Peers::keys);
        keys.into_iter().flatten().map(Bytes::from).collect()
    }
}

fn no_keyring_error(operation: &Operation) -> KeyringError {
    match operation {
        Operation::List(_) => KeyringError::NothingToList,
        _ => KeyringError::NothingToModify,
    }
}

fn has_failed(state: &State, server: &ServerRow) -> bool {
    let check = state.check(&server.name, HEALTH_CHECK);
    check.is_some_and(|check| check.status == "critical")
}

/// Applies an operation to a list of keys whose first element is the primary key.
fn apply(keys: &mut Vec<Vec<u8>>, operation: &Operation) -> Result<(), KeyringError> {
    let position = |key: &[u8]| keys.iter().position(|known| known == key);
    match operation {
        Operation::List(_) => {}
        Operation::Install(key) => {
            if !KEY_LENGTHS.contains(&key.len()) {
                return Err(KeyringError::InvalidLength);
            }
            if position(key).is_none() {
                if keys.len() >= KEYS_MAX {
                    return Err(KeyringError::Full);
                }
                keys.push(key.to_vec());
            }
        }
        Operation::MakePrimary(key) => {
            let at = position(key).ok_or(KeyringError::UnknownKey)?;
            keys[..=at].rotate_right(1);
        }
        Operation::Remove(key) => match position(key) {
            Some(0) => return Err(KeyringError::RemovesPrimary),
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
    fn key_is_installed_made_primary_and_old_key_removed() {
        let mut keys = vec![key(1).to_vec()];

        apply(&mut keys, &Operation::Install(key(2))).unwrap();
        apply(&mut keys, &Operation::Install(key(2))).unwrap();
        assert_eq!(keys, [key(1), key(2)]);
        apply(&mut keys, &Operation::MakePrimary(key(2))).unwrap();
        assert_eq!(keys, [key(2), key(1)]);
        apply(&mut keys, &Operation::Remove(key(1))).unwrap();
        apply(&mut keys, &Operation::Remove(key(1))).unwrap();
        assert_eq!(keys, [key(2)]);
    }

    #[test]
    fn invalid_operations_are_rejected_without_changes() {
        let mut keys = vec![key(1).to_vec()];
        let operations = [
            Operation::Install(vec![1; 17].into()),
            Operation::Install(Bytes::new()),
            Operation::MakePrimary(key(2)),
            Operation::Remove(key(1)),
        ];

        let texts = operations.map(|operation| apply(&mut keys, &operation).unwrap_err().to_string());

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
    fn keyring_size_is_limited() {
        let mut keys = vec![key(0).to_vec()];

        let refused = (1..=u8::MAX).find(|byte| apply(&mut keys, &Operation::Install(key(*byte))).is_err());

        assert_eq!(refused.map(usize::from), Some(KEYS_MAX));
    }
}
