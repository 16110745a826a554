//! The operator's `join` command on a running server. It connects this server with the one at a given address.
//!
//! | This server | The other server | Effect |
//! | --- | --- | --- |
//! | No cluster | No cluster | Both count the other towards `bootstrap_expect` |
//! | One has a cluster | The other has none | The new server joins that cluster |
//! | A cluster | The same cluster | Either is readmitted if it was removed |
//! | A cluster | Another cluster | The handshake fails |

use std::time::{Duration, Instant};

use lictor_core::ProposeError;
use lictor_peer::RpcError;
use lictor_proto::RaftId;
use lictor_proto::v1::{Hello, Join, ServerRow};

use crate::membership::Members;

/// Maximum number of addresses of one host name that are contacted.
const ADDRESSES_MAX: usize = 64;
/// How long to look for a leader that can readmit a server.
const READMIT_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between attempts to readmit a server.
const READMIT_INTERVAL: Duration = Duration::from_millis(200);

/// The reason why a running server failed to join another.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum JoinError {
    /// This node has no peer transport, or is a client agent.
    #[error("this agent has no server RPC port")]
    NoTransport,
    /// The address is malformed, or its host name does not resolve.
    #[error("failed to resolve the address: {0}")]
    Resolve(#[from] std::io::Error),
    /// The other server is unreachable, or rejected the handshake.
    #[error(transparent)]
    Rpc(#[from] RpcError),
    /// The leader refused to readmit a server, or another datacenter could not be joined, with this message.
    #[error("{0}")]
    Refused(String),
    /// The server at this address has this server's Raft ID.
    #[error("{0} is a duplicate of this server, or this server is a duplicate of it; see the logs of both")]
    Cloned(String),
    /// A server was removed, and no leader responded.
    #[error("failed to readmit removed server {0}: the cluster has no leader")]
    NoLeader(String),
}

/// Calls `join` for all addresses of `contact` (`host:port`) at once. Succeeds if one call does.
pub(crate) async fn join_each_address<E, F>(contact: &str, join: impl Fn(String) -> F) -> Result<(), E>
where
    E: From<std::io::Error>,
    F: Future<Output = Result<(), E>>,
{
    let addresses = tokio::net::lookup_host(contact).await?.take(ADDRESSES_MAX);
    let joins: Vec<F> = addresses.map(|address| join(address.to_string())).collect();
    let results = futures_util::future::join_all(joins).await;
    let not_found = || Err(std::io::Error::from(std::io::ErrorKind::NotFound).into());
    results.into_iter().reduce(Result::or).unwrap_or_else(not_found)
}

impl Members {
    /// Connects this server with the servers at `contact` (`host:port`), for the `join` command. A server without
    /// a cluster then bootstraps or joins one in the background. If both have the same cluster, the leader readmits
    /// whichever was removed. If `contact` has several addresses, one success is enough.
    ///
    /// # Errors
    ///
    /// Returns a [`JoinError`] if no server of this cluster, or without a cluster, responds, or if the leader
    /// does not readmit a removed server.
    pub async fn join_server(&self, contact: &str) -> Result<(), JoinError> {
        self.transport.peers().ok_or(JoinError::NoTransport)?;
        if let Some(original) = self
            .discovery
            .step(|member, _| member.original().map(str::to_owned))
        {
            return Err(JoinError::Cloned(original));
        }
        join_each_address(contact, |address| self.join_address(address)).await
    }

    async fn join_address(&self, address: String) -> Result<(), JoinError> {
        let deadline = Instant::now() + READMIT_TIMEOUT;
        let me = self.replica.identity.to_member(self.replica.me);
        loop {
            let Some(hello) = self.discovery.greet(&address, true).await? else {
                return Ok(());
            };
            let other = hello.server.clone().unwrap_or_default();
            if other.raft_id == me.raft_id || hello.is_clone {
                return Err(JoinError::Cloned(address));
            }
            // The state machine of a server without a cluster does the rest.
            if self.discovery.cluster().is_none()
                || !hello.record.as_ref().is_some_and(|record| record.is_complete)
            {
                return Ok(());
            }
            // A removed server does not always know of its removal, so ask for both.
            let readmitted = async {
                self.readmit(&me, &hello).await?;
                self.readmit(&other, &hello).await
            };
            match readmitted.await {
                Ok(()) => return Ok(()),
                Err(ProposeError::Refused(text)) => return Err(JoinError::Refused(text)),
                Err(_) if Instant::now() < deadline => tokio::time::sleep(READMIT_INTERVAL).await,
                Err(_) => {
                    let membership = self.replica.membership();
                    let barred = [me, other]
                        .into_iter()
                        .find(|server| membership.was_removed_by_operator(RaftId(server.raft_id)));
                    // Otherwise the servers have exchanged their addresses, which may be all that an election needs.
                    return barred.map_or(Ok(()), |server| Err(JoinError::NoLeader(server.name)));
                }
            }
        }
    }

    /// Has the leader add `server`, unless it is a member. The leader is this server's, or else the one in `hello`.
    async fn readmit(&self, server: &ServerRow, hello: &Hello) -> Result<(), ProposeError> {
        let join = Join {
            server: Some(server.clone()),
            is_operator_request: true,
        };
        if self.replica.raft_status.is_serving() {
            return self.handle_join(join).await.map(drop);
        }
        let own = self
            .discovery
            .step(|member, context| member.hello(false, context));
        let leader = [&own, hello].into_iter().find_map(|hello| {
            hello
                .server
                .iter()
                .chain(&hello.servers)
                .find(|server| server.raft_id == hello.leader)
        });
        self.discovery
            .call_join(leader.ok_or(ProposeError::NoLeader)?, &join)
            .await
            .map(drop)
    }

    /// Returns whether one of the servers at `contacts` reports, within one second, that this cluster has another leader.
    pub async fn has_other_leader(&self, contacts: &[String]) -> bool {
        let membership = self.replica.membership();
        let is_rival = |hello: Hello| {
            let is_leader = hello.leader != self.replica.me.0 && hello.leader != 0;
            // A server that lists a member whose removal this server has applied has the outdated membership itself.
            let mut members = hello.servers.iter().map(|server| RaftId(server.raft_id));
            is_leader && !members.any(|id| membership.was_removed_by_operator(id))
        };
        let ask = |to| async move {
            let hello = tokio::time::timeout(Duration::from_secs(1), self.discovery.greet(to, false)).await;
            hello.ok().and_then(Result::ok).flatten().is_some_and(is_rival)
        };
        futures_util::future::join_all(contacts.iter().map(|to| ask(to)))
            .await
            .contains(&true)
    }
}
