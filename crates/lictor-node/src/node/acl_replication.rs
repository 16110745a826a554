//! The part of the [`Node`] API that concerns the replication of ACLs between datacenters.

use lictor_core::ProposeError;
use lictor_proto::v1::{AclReplicationRequest, AclReplicationStatus};
use lictor_state::State;
use uuid::Uuid;

use crate::acl_replication::AclReplicationHooks;
use crate::node::{Node, NodeReader};

/// ACL replication.
impl Node {
    /// Makes this agent part of a secondary datacenter, which replicates its ACLs from the datacenter `name`. Call it once,
    /// before the agent serves requests.
    pub fn set_acl_primary(&self, name: &str) {
        self.replica().acl_primary.get_or_init(|| name.to_owned());
    }

    /// Lets this server take part in ACL replication: as the leader of a secondary, or as any server of a primary. Call it once,
    /// if ACLs are enabled. Does nothing on a client agent.
    pub fn start_acl_replication(&self, hooks: AclReplicationHooks) {
        if !self.is_client() {
            self.subsystems().acl_replication.start(hooks);
        }
    }

    /// Lets the primary's cluster with this ID replace the global ACL objects, and then waits like
    /// [`NodeReader::wait_for_acl_replication`].
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::Refused`] if replication is not waiting for a confirmation of this cluster, and otherwise the
    /// errors of [`NodeReader::acl_replication_status`].
    pub async fn confirm_acl_primary(&self, cluster: Uuid) -> Result<AclReplicationStatus, ProposeError> {
        let request = AclReplicationRequest {
            awaits_replication: true,
            confirmed_cluster: cluster.as_bytes().to_vec().into(),
        };
        self.subsystems().acl_replication.ask_leader(&request).await
    }
}

/// ACL replication.
impl NodeReader {
    /// Returns the name of the primary datacenter if ACLs are enabled and this datacenter is a secondary.
    pub fn acl_primary(&self) -> Option<&str> {
        self.replica().acl_primary.get().map(String::as_str)
    }

    /// Returns the name of the primary datacenter if this is a server of a secondary, and the primary's ACLs have not been
    /// replicated into `state` yet.
    pub fn unreplicated_primary(&self, state: &State) -> Option<&str> {
        self.replica()
            .unreplicated_primary(state)
            .filter(|_| !self.is_client())
    }

    /// Returns the state of ACL replication at the leader.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::NoLeader`] if no leader responds before the timeout, and [`ProposeError::Refused`] if the leader
    /// is not configured as a secondary.
    pub async fn acl_replication_status(&self) -> Result<AclReplicationStatus, ProposeError> {
        let request = AclReplicationRequest::default();
        self.subsystems().acl_replication.ask_leader(&request).await
    }

    /// Waits until this server has applied the ACLs that the primary had at the time of the call, or newer ones. The result has
    /// no `replicated_at` if replication fails, or takes more than a few seconds.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Self::acl_replication_status`].
    pub async fn wait_for_acl_replication(&self) -> Result<AclReplicationStatus, ProposeError> {
        let request = AclReplicationRequest {
            awaits_replication: true,
            ..AclReplicationRequest::default()
        };
        self.subsystems().acl_replication.ask_leader(&request).await
    }
}
