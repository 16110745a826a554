//! Fetches a complete copy of another server's state machine. The copy replaces a local state machine that
//! failed the consistency check, or completes a restore whose snapshot file is lost.

use std::io;

use bytes::Bytes;
use lictor_proto::v1::StateHashRequest;
use lictor_proto::{LogIndex, RaftId};
use lictor_state::State;
use lictor_state::snapshot::LoadedSnapshot;
use prost::Message as _;

use crate::published_state::value_loading::LOAD_RETRY_DELAY;
use crate::transport::{Transport, rpc_kind};

impl Transport {
    /// Receives a copy of another server's state machine on a stream of the given `kind`, and writes its large
    /// values to the value store.
    pub(crate) async fn receive_state(
        &self,
        from: RaftId,
        kind: u16,
        head: Bytes,
    ) -> io::Result<LoadedSnapshot> {
        let link = self
            .link
            .get()
            .ok_or_else(|| io::Error::other("peer transport is not configured"))?;
        let received = link.fetch(from, kind, head, self.replica.value_loader()).await;
        if let Err(error) = &received
            && error.kind() == io::ErrorKind::StorageFull
        {
            tracing::error!(
                %error,
                retry_in = ?LOAD_RETRY_DELAY,
                "failed to store the state of another server; free disk space or enlarge the disk"
            );
            // Every caller retries, and each attempt makes the sender read its values again.
            tokio::time::sleep(LOAD_RETRY_DELAY).await;
        }
        received
    }

    /// Asks each other server once for a copy of its state machine. The copy must include the log entry at
    /// `min_index`.
    pub(crate) async fn fetch_state_from_any(&self, min_index: LogIndex) -> Option<State> {
        for server in self.state_sources() {
            match self.fetch_state_from(server, min_index).await {
                Ok(state) => return Some(state),
                Err(error) => tracing::warn!(
                    peer = self.replica.membership.load().name(server),
                    peer_id = %server,
                    %error,
                    "failed to fetch state from peer for resync"
                ),
            }
        }
        None
    }

    /// Returns the servers from which a copy of the state machine can be fetched, with the leader first.
    fn state_sources(&self) -> Vec<RaftId> {
        let leader = self.replica.leader();
        let membership = self.replica.membership();
        let mut others: Vec<RaftId> = membership
            .servers()
            .map(|server| RaftId(server.raft_id))
            .filter(|id| *id != self.replica.me)
            .collect();
        others.sort_by_key(|id| Some(*id) != leader);
        others
    }

    async fn fetch_state_from(&self, server: RaftId, min_index: LogIndex) -> io::Result<State> {
        let request = StateHashRequest {
            min_index: min_index.0,
            ..StateHashRequest::default()
        };
        let head = request.encode_to_vec().into();
        let received = self.receive_state(server, rpc_kind::FETCH_STATE, head).await?;
        let index = received.state.applied().0;
        if index < min_index {
            return Err(io::Error::other(format!(
                "fetched state ends at index {index}, before the required index {min_index}"
            )));
        }
        Ok(received.state)
    }
}
