//! Client agents, which run without Raft: `server_connection` is the agent's connection to a server, and `server_side`
//! handles that connection on the server. `ownership` decides which node an agent may change, and
//! `heartbeat_relay` informs the leader.
//! `enrollment` and `certificate_issuer` are the two ends of `auto_encrypt`.

pub(crate) mod certificate_issuer;
pub(crate) mod destination;
pub(crate) mod direct_path;
pub(crate) mod dns_lookup;
pub(crate) mod enrollment;
mod event_deduplicator;
pub(crate) mod heartbeat_relay;
mod large_reply;
mod local_node;
mod ownership;
pub(crate) mod server_connection;
pub(crate) mod server_side;
