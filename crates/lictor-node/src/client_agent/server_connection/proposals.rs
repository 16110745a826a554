//! Sends a client agent's own catalog updates to its upstream server, and retries them like any other write.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use lictor_core::{ProposeError, Verdict};
use lictor_peer::RpcError;
use lictor_proto::v1::AgentProposal;
use lictor_proto::{Command, LogIndex, RaftId, Term};
use lictor_state::{Effects, Outcome};
use prost::Message as _;

use crate::client_agent::server_connection::{RETRY_PAUSE, Upstream};
use crate::published_state::RPC_HOLD_TIMEOUT;
use crate::transport::{leader_reply, rpc_kind};
use crate::write::forward::decode_write_reply;
use crate::write::identity::{OutgoingWrite, WriteIdentity};

impl Upstream {
    /// Proposes a command through the upstream server, authorized by `token`, and waits until that server has
    /// applied it.
    pub(crate) async fn propose(&self, command: &Command, token: &str) -> Result<Outcome, ProposeError> {
        let entry = Bytes::from(command.clone().to_entry_bytes());
        if !Command::fits_in_entry(entry.len()) {
            return Err(ProposeError::TooLarge(entry.len()));
        }
        let proposal = AgentProposal {
            token: token.to_owned(),
            entry,
            ..AgentProposal::default()
        };
        let (mut write, mut cluster) = (OutgoingWrite::exactly_once(), None);
        let deadline = Instant::now() + RPC_HOLD_TIMEOUT;
        let (mut current, _in_flight) = (self.current.subscribe(), self.proposals.read().await);
        let error = loop {
            if *self.has_left.borrow() {
                break ProposeError::Stopping;
            }
            let server = *current.borrow_and_update();
            if std::mem::replace(&mut cluster, self.cluster()) != cluster && write.is_in_doubt() {
                break ProposeError::OutcomeUnknown;
            }
            if let Some(server) = server
                && let Some(identity) = write.start(self.writes_since(server))
            {
                let result = self.attempt(server, &proposal, identity, deadline).await;
                match write.finish_with(&result) {
                    Verdict::Respond => {
                        let (applied, outcome) = result?;
                        self.apply_locally(applied, command);
                        return Ok(outcome);
                    }
                    Verdict::Unknown => break ProposeError::OutcomeUnknown,
                    Verdict::Retry => {}
                }
            }
            let Some(left) = deadline.checked_duration_since(Instant::now()) else {
                break ProposeError::NoLeader;
            };
            let pause = if server.is_some() {
                RETRY_PAUSE
            } else {
                RPC_HOLD_TIMEOUT
            };
            // Pause before retrying the proposal. A change of upstream server ends the pause early.
            let _ = tokio::time::timeout(pause.min(left), current.changed()).await;
        };
        Err(if write.is_in_doubt() {
            ProposeError::OutcomeUnknown
        } else {
            error
        })
    }

    /// Sends a proposal once. Returns the server's applied index, and the outcome.
    async fn attempt(
        &self,
        server: RaftId,
        proposal: &AgentProposal,
        identity: Option<WriteIdentity>,
        deadline: Instant,
    ) -> Result<(LogIndex, Outcome), ProposeError> {
        let mut proposal = proposal.clone();
        if let Some(identity) = identity {
            proposal.nonce = Bytes::copy_from_slice(&identity.nonce);
            (proposal.since, proposal.is_repeat) = (identity.since.0, identity.attempt > 0);
        }
        let call = self.peers.call(
            server,
            rpc_kind::AGENT_PROPOSE,
            proposal.encode_to_vec().into(),
            deadline,
        );
        let response = tokio::select! {
            biased;
            response = call => response,
            () = self.server_changed(server), if identity.is_some() => return Err(ProposeError::OutcomeUnknown),
        };
        let body = response.map_err(|error| match error {
            RpcError::NotSent(_) => ProposeError::NoLeader,
            RpcError::OutcomeUnknown(_) => ProposeError::OutcomeUnknown,
        })?;
        let (applied, _, outcome) = leader_reply::decode(body).and_then(decode_write_reply)?;
        Ok((applied.index, outcome))
    }

    /// Applies a committed command to the local state, so that it is visible before the next heartbeat.
    fn apply_locally(&self, applied: LogIndex, command: &Command) {
        let mut local_node = self.local_node.lock();
        let at = applied.max(local_node.state.applied().0);
        local_node
            .state
            .apply(at, Term(0), command, &mut Effects::default());
        self.replica.view.store(Arc::new(local_node.state.clone()));
    }
}
