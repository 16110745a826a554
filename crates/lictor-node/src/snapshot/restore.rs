//! Saves and restores snapshots (`/v1/snapshot`).
//!
//! ```text
//! upload ──> file in the staging directory ──verify──> renamed to its SHA-256, synced, loaded ──> other servers
//!                                                          │
//!            Restore{digest} is committed ──> apply installs the staged rows ──> state, timers, all watchers
//!                                                          └──> checkpoint thread replaces the checkpoint, deletes the file
//! ```
//! A crash leaves either the old or the new state, never a mix. Nothing changes before the entry is
//! committed. After that, a restart reapplies the entry from the file, which is kept until the whole
//! checkpoint has been replaced. The test `interrupted_restore_completes_after_restart` checks this.
//!
//! Every reachable server loads the file, and writes its large values to the value store, before the entry is proposed.
//! If a voter lacks disk space, the restore fails while nothing has changed. A server that missed
//! this step loads the file on its apply thread, and gives up any leadership until it has succeeded.
//!
//! Only the apply stage changes the state, and it does no network I/O. If the file is missing, the apply
//! stage blocks until a task has fetched the file from another server (see `restore_transfer`). In a cluster,
//! each server keeps the last two files for that purpose. A server that lags further rejoins as a learner
//! instead.

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{SystemTime, UNIX_EPOCH};

use lictor_archive::{SnapshotMetadata, SnapshotServer, SnapshotWriter};
use lictor_core::ProposeError;
use lictor_proto::Command;
use lictor_proto::v1::Restore;
use lictor_state::Outcome;

use crate::clock::now;
use crate::published_state::Replica;
use crate::snapshot::restore_error::RestoreError;
use crate::snapshot::staging_dir::{SnapshotUpload, StagedSnapshot, StagingDir};
use crate::transport::Transport;
use crate::write::{Precondition, Proposer};

/// Returns whether the ACL token with the given secret may restore a snapshot.
pub type RestoreAuthorizer = Box<dyn Fn(&str) -> bool + Send + Sync>;

#[derive(Default)]
struct AuthorizerSlot(OnceLock<RestoreAuthorizer>);

impl fmt::Debug for AuthorizerSlot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AuthorizerSlot")
    }
}

/// Saves snapshots, and restores them on the whole cluster.
#[derive(Debug)]
pub struct Restorer {
    pub(super) replica: Arc<Replica>,
    pub(super) transport: Arc<Transport>,
    pub(super) proposer: Arc<Proposer>,
    pub(crate) staging: StagingDir,
    /// Serializes restores.
    restore_lock: tokio::sync::Mutex<()>,
    authorizer: AuthorizerSlot,
}

impl Restorer {
    pub(crate) fn new(
        replica: &Arc<Replica>,
        transport: &Arc<Transport>,
        proposer: &Arc<Proposer>,
        staging_dir: PathBuf,
    ) -> Arc<Self> {
        Arc::new(Self {
            replica: Arc::clone(replica),
            transport: Arc::clone(transport),
            proposer: Arc::clone(proposer),
            staging: StagingDir::new(staging_dir),
            restore_lock: tokio::sync::Mutex::new(()),
            authorizer: AuthorizerSlot::default(),
        })
    }

    /// Installs the ACL check for restores that other servers forward. Only the first call has an effect.
    pub fn set_authorizer(&self, authorizer: RestoreAuthorizer) {
        // Ignore the result: the HTTP server is the only caller and sets the authorizer once.
        let _ = self.authorizer.0.set(authorizer);
    }

    /// Returns whether a token may restore a snapshot. No token may until the authorizer is installed.
    pub(super) fn may_restore(&self, token: &str) -> bool {
        self.authorizer
            .0
            .get()
            .is_some_and(|is_allowed| is_allowed(token))
    }

    /// Starts the upload of a snapshot file for [`Self::restore`].
    ///
    /// # Errors
    ///
    /// Returns `ErrorKind::ResourceBusy` if too many uploads are in progress, or any I/O error from
    /// creating the file.
    pub fn upload(&self) -> io::Result<SnapshotUpload> {
        self.staging.create_upload(self.replica.disk.checkpoint_bytes())
    }

    /// Restores a snapshot atomically on the whole cluster, forwarding it to the leader if necessary. The
    /// restore continues even if the future is cancelled.
    ///
    /// # Errors
    ///
    /// Returns a [`RestoreError`] if the snapshot is invalid, cannot be staged on a quorum, or cannot be committed. Fails with
    /// [`ProposeError::Refused`] if `precondition` stops holding before this server proposes or forwards the restore. A forwarded
    /// restore fails with [`RestoreError::Leader`] if the leader's [`RestoreAuthorizer`] rejects `token`, the secret of an ACL
    /// token.
    pub async fn restore(
        self: &Arc<Self>,
        precondition: Option<Box<Precondition<'static>>>,
        token: Option<String>,
        upload: SnapshotUpload,
    ) -> Result<(), RestoreError> {
        let restorer = Arc::clone(self);
        let task = tokio::spawn(async move {
            restorer
                .restore_via_leader(precondition.as_deref(), token.as_deref(), upload)
                .await
        });
        task.await
            .unwrap_or_else(|error| Err(io::Error::other(error).into()))
    }

    async fn restore_via_leader(
        self: &Arc<Self>,
        precondition: Option<&Precondition<'_>>,
        token: Option<&str>,
        upload: SnapshotUpload,
    ) -> Result<(), RestoreError> {
        let since = now();
        let done = self.transport.retry_on_leader(|leader, _| {
            let upload = &upload;
            async move {
                self.proposer.recheck(precondition, since).await?;
                match leader {
                    None => Ok(None),
                    Some(leader) => self.forward_restore(leader, token, upload).await.map(Some),
                }
            }
        });
        match done.await? {
            Some(done) => done,
            None => self.restore_on_leader(precondition, upload).await,
        }
    }

    /// Restores a snapshot. Must be called on the leader.
    pub(crate) async fn restore_on_leader(
        self: &Arc<Self>,
        precondition: Option<&Precondition<'_>>,
        upload: SnapshotUpload,
    ) -> Result<(), RestoreError> {
        let _restore_guard = self.restore_lock.lock().await;
        let restorer = Arc::clone(self);
        let staged = tokio::task::spawn_blocking(move || {
            let values = restorer.replica.value_loader();
            restorer.staging.stage(upload, &values, &restorer.proposer.quota)
        })
        .await;
        let (staged, version) = staged.map_err(io::Error::other)??;
        let restored = match self.replica.check_cluster_version(version) {
            Ok(()) => self.distribute_and_propose(&staged, precondition).await,
            Err(refused) => Err(refused.into()),
        };
        self.staging.unload();
        let is_unknown = matches!(restored, Err(RestoreError::Propose(ProposeError::OutcomeUnknown)));
        if restored.is_err() && !is_unknown {
            self.staging.remove(&staged.digest);
        }
        restored
    }

    async fn distribute_and_propose(
        &self,
        staged: &StagedSnapshot,
        precondition: Option<&Precondition<'_>>,
    ) -> Result<(), RestoreError> {
        let voters = self.replica.membership().members().voters().count();
        let staged_count = self.distribute(staged).await?;
        if staged_count <= voters / 2 {
            return Err(RestoreError::Leader(format!(
                "failed to stage the snapshot on a quorum: only {staged_count} of {voters} voters \
                 accepted it"
            )));
        }
        if let Some(holds) = precondition {
            self.proposer.check(holds).await?;
        }
        let restore = Restore {
            sha256: staged.digest.to_vec().into(),
            keeps_replicated_acls: self.replica.has_replicated_acls(),
        };
        let outcome = self.proposer.propose(Command::Restore(restore)).await;
        match outcome {
            Ok(Outcome::Failed(error)) => Err(io::Error::other(error).into()),
            Ok(_) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Creates a snapshot of the current state without blocking writes. May block the calling thread for a pass
    /// over all rows.
    ///
    /// # Errors
    ///
    /// Returns an error if the state is too large for the snapshot format.
    pub fn save(&self) -> io::Result<SnapshotWriter> {
        let state = Arc::new(
            self.replica
                .view()
                .with_value_repair(self.proposer.values.blocking()),
        );
        let identity = &self.replica.identity;
        let server = SnapshotServer {
            suffrage: 0,
            id: identity.node_id.clone(),
            address: format!("{}:{}", identity.address, identity.server_port),
        };
        let (index, term) = state.applied();
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let now_ms = u64::try_from(since.as_millis()).unwrap_or_default();
        let meta = SnapshotMetadata::new(state.consul_index(index).0, term.0, now_ms, vec![server]);
        let row = state.meta();
        SnapshotWriter::new(state, row, meta)
    }
}
