//! Client agents, which run without Raft: `server_connection` is the agent's connection to a server, and `server_side`
//! handles that connection on the server.

pub(crate) mod server_connection;
pub(crate) mod server_side;
