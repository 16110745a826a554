//! The part of the [`Node`] API that operators use: membership and diagnostics.

use std::time::Duration;

use lictor_core::ProposeError;
use lictor_proto::v1::{Join, MemberSettings, RemovalKind, ServerRow};

use crate::node::Node;
use crate::published_state::rebuild_request::RebuildReason;

/// Membership and diagnostics.
impl Node {
    /// Removes this server from the cluster and its node from the catalog, before a shutdown. The server rejoins
    /// at its next start. The last voter remains a member, and so keeps the cluster.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Members::remove_member`](crate::membership::Members::remove_member).
    pub async fn leave_as_server(&self) -> Result<(), ProposeError> {
        self.subsystems().members.leave().await?;
        // The last server must notify the other datacenters itself. For any other server, the remaining ones do that.
        if self.membership().members().is_sole_voter(self.raft_id()) {
            self.subsystems().federation.leave().await;
        }
        Ok(())
    }

    /// Waits until this server should be rebuilt from the others. The caller must then stop it at once. A server whose
    /// state is only old keeps voting until the others have a quorum without it. Cancel safe.
    pub async fn needs_rebuild(&self) -> RebuildReason {
        /// Interval at which a server that waits for a rebuild asks whether the cluster can do without it.
        const OUTAGE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
        let (request, members) = (&self.replica().rebuild, &self.subsystems().members);
        loop {
            request.wait().await;
            if let Some(reason @ RebuildReason::StateMismatch(_)) = request.reason() {
                return reason;
            }
            let outage = members.request_removal(None, self.raft_id(), RemovalKind::CheckOutage);
            if let (Ok(()), Some(reason)) = (outage.await, request.reason()) {
                return reason;
            }
            tokio::time::sleep(OUTAGE_CHECK_INTERVAL).await;
        }
    }

    /// Adds `server` as a learner without contacting it. Must be called on the leader.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::Refused`] if the server conflicts with a live member, [`ProposeError::NoLeader`] if this
    /// server is not the leader, and otherwise the same errors as [`Self::propose`].
    pub async fn add_learner(&self, server: ServerRow) -> Result<(), ProposeError> {
        let join = Join {
            server: Some(server),
            is_operator_request: true,
        };
        self.subsystems().members.handle_join(join).await.map(drop)
    }

    /// Sets the function that returns this member's security settings, which it reports to the servers.
    pub fn set_member_settings(&self, source: impl Fn() -> MemberSettings + Send + 'static) {
        self.replica().settings.set(Box::new(source));
    }

    /// Sets the duration at which an operation is logged as slow. Zero disables slow logging.
    pub fn set_slow_threshold(&self, threshold: Duration) {
        self.replica().metrics.slow.set_threshold(threshold);
    }
}
