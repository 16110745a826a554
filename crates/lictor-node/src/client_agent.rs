//! Client agents, which run without Raft: `upstream` is the agent's connection to a server, and `server_side`
//! handles that connection on the server.

pub(crate) mod server_side;
pub(crate) mod upstream;
