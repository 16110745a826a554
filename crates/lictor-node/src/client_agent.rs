//! Client agents, which run without Raft: `server_connection` is the agent's connection to a server, and `server_side`
//! handles that connection on the server. `ownership` decides which node an agent may change.

pub(crate) mod dns_lookup;
mod large_reply;
mod local_node;
mod ownership;
pub(crate) mod server_connection;
pub(crate) mod server_side;
