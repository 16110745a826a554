//! The operator's `join` command on a running server. It connects this server with the one at a given address.
//!
//! | This server | The other server | Effect |
//! | --- | --- | --- |
//! | No cluster | No cluster | Both count the other towards `bootstrap_expect` |
//! | One has a cluster | The other has none | The new server joins that cluster |
//! | A cluster | The same cluster | Either is readmitted if it was removed |
//! | A cluster | Another cluster | The handshake fails |

use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use lictor_core::ProposeError;
use lictor_peer::{Peers, RpcError};
use lictor_proto::RaftId;
use lictor_proto::v1::Join;

use crate::membership::Members;
use crate::membership::bootstrap::Bootstrapper;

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
    /// The leader refused to readmit a server, with this message.
    #[error("{0}")]
    Refused(String),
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
    /// Joins the servers at all addresses of `contact` (`host:port`). Succeeds if that works for one of them.
    pub(crate) async fn join_server(
        &self,
        bootstrapper: &Bootstrapper,
        contact: &str,
    ) -> Result<(), JoinError> {
        let peers = self.transport.peers().ok_or(JoinError::NoTransport)?;
        join_each_address(contact, |address| self.join_address(peers, bootstrapper, address)).await
    }

    async fn join_address(
        &self,
        peers: &Peers,
        bootstrapper: &Bootstrapper,
        address: String,
    ) -> Result<(), JoinError> {
        let Some(reply) = bootstrapper.greet(peers, &address).await? else {
            return Ok(());
        };
        // The discovery loop of a server without a cluster does the rest.
        if bootstrapper.outcome().is_none()
            || !reply.bootstrap_record.is_some_and(|record| record.is_complete)
        {
            return Ok(());
        }
        // A removed server does not always know of its removal, so ask for both.
        let other = Join {
            server: reply.server,
            is_operator_request: true,
        };
        let deadline = Instant::now() + READMIT_TIMEOUT;
        for join in [self.own_join_request(true), other] {
            self.readmit(peers, &address, &join, deadline).await?;
        }
        Ok(())
    }

    /// Has the leader add the server in `join`, unless that server is a member.
    async fn readmit(
        &self,
        peers: &Peers,
        contact: &str,
        join: &Join,
        deadline: Instant,
    ) -> Result<(), JoinError> {
        let server = join.server.clone().unwrap_or_default();
        loop {
            match self.add_learner_on_leader(server.clone(), true).await {
                Ok(()) => return Ok(()),
                Err(ProposeError::Refused(text)) => return Err(JoinError::Refused(text)),
                Err(_) => {}
            }
            match self
                .request_join(peers, vec![contact.to_owned()], join)
                .next()
                .await
            {
                Some((_, Ok(_))) => return Ok(()),
                Some((_, Err(refusal))) => return Err(JoinError::Refused(refusal.text)),
                None if Instant::now() < deadline => tokio::time::sleep(READMIT_INTERVAL).await,
                None => break,
            }
        }
        if self
            .replica
            .membership()
            .was_removed_by_operator(RaftId(server.raft_id))
        {
            return Err(JoinError::NoLeader(server.name));
        }
        // The servers have exchanged their addresses, which may be all that an election needs.
        Ok(())
    }
}
