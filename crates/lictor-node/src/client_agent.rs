//! Client agents, which run without Raft: `upstream` is the agent's side of the connection, and `service` is
//! the server's side.

pub(crate) mod service;
pub(crate) mod upstream;
