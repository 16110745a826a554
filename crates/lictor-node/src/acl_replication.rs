//! Replicates policies, roles and global tokens from the primary datacenter to its secondaries.
//!
//! ```text
//! leader of a secondary ── token, digests ──> a server of the primary
//!        │              <── change sets ────  at each change, and once a second
//!        └─ AclReplicate entries ──> its own log
//! ```
//!
//! Each change set brings the secondary to the primary's state at one moment, and ends with the digest of that state.
//! `docs/internals/acl-replication.md` describes the design. One task on the leader owns the stream and writes [`Progress`],
//! which requests read.

mod message_stream;
mod primary;
mod secondary;

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_core::ProposeError;
use lictor_proto::v1::{
    AclReplicationCause as Cause, AclReplicationError, AclReplicationRequest, AclReplicationStatus,
};
use lictor_proto::{LogIndex, Term};
use lictor_telemetry::{MetricKind, MetricsEncoder};
use tokio::sync::watch;

use crate::federation::Federation;
use crate::published_state::{RPC_HOLD_TIMEOUT, Replica};
use crate::read::Reads;
use crate::transport::leader_forwarding::RetryPolicy;
use crate::transport::{Transport, rpc_kind};
use crate::write::Proposer;

/// The size at which ACL changes are split into another message on the stream, or another log entry.
const BATCH_BYTES: usize = 256 * 1024;
/// How long the leader holds a request that waits for replication to catch up. It is shorter than [`RPC_HOLD_TIMEOUT`], for
/// which a follower waits for the leader's response.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(5);

/// The parts of ACL replication that other crates provide.
pub struct AclReplicationHooks {
    /// Returns the secret of this server's replication token, or an empty string.
    pub token: Box<dyn Fn() -> String + Send + Sync>,
    /// Checks that the token with the given secret has `acl:write`. The error is sent to the secondary.
    pub authorize: ReplicationAuthorizer,
}

type ReplicationAuthorizer = Box<dyn Fn(&str) -> Result<(), String> + Send + Sync>;

impl fmt::Debug for AclReplicationHooks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AclReplicationHooks")
    }
}

/// Both ends of ACL replication on one server.
#[derive(Debug)]
pub(crate) struct AclReplication {
    replica: Arc<Replica>,
    transport: Arc<Transport>,
    reads: Arc<Reads>,
    proposer: Arc<Proposer>,
    federation: Arc<Federation>,
    /// Unset while ACLs are disabled.
    hooks: OnceLock<AclReplicationHooks>,
    /// Counts the requests that have waited for replication to catch up. A request's number is its *barrier*. The primary
    /// echoes the latest barrier with each state that it sends, which proves that the state is newer than the request.
    barriers: watch::Sender<u64>,
    /// `None` unless this server is the leader of a secondary.
    progress: watch::Sender<Option<Progress>>,
}

/// The state of replication in one term.
#[derive(Debug)]
struct Progress {
    term: Term,
    /// The status to report. Its `lag_ms` and `replicated_at` are computed for each request instead.
    status: AclReplicationStatus,
    /// The time at which the replicated ACLs were last known to be current, or else that of the election.
    current_at: Instant,
    /// The highest barrier that the primary has echoed with a state that is now stored here. The requests up to it have
    /// succeeded.
    passed_barrier: u64,
    /// A request stops waiting for replication if its number in [`AclReplication::barriers`] is at most this. It rises at each
    /// failure that only an operator can fix, such as a missing replication token.
    failed_barrier: u64,
    /// The ID of the primary's cluster, if an operator has allowed it to overwrite the ACLs here. It is cleared once they are
    /// stored.
    confirmed_cluster: Bytes,
}

impl AclReplication {
    pub(crate) fn new(
        replica: &Arc<Replica>,
        transport: &Arc<Transport>,
        reads: &Arc<Reads>,
        proposer: &Arc<Proposer>,
        federation: &Arc<Federation>,
    ) -> Arc<Self> {
        Arc::new(Self {
            replica: Arc::clone(replica),
            transport: Arc::clone(transport),
            reads: Arc::clone(reads),
            proposer: Arc::clone(proposer),
            federation: Arc::clone(federation),
            hooks: OnceLock::new(),
            barriers: watch::Sender::new(0),
            progress: watch::Sender::new(None),
        })
    }

    /// Installs the hooks and, in a secondary datacenter, starts the replication task. Only the first call has an effect.
    pub(crate) fn start(self: &Arc<Self>, hooks: AclReplicationHooks) {
        if self.hooks.set(hooks).is_ok()
            && let Some(primary) = self.replica.acl_primary.get()
        {
            self.transport.spawn(Arc::clone(self).run(primary.clone()));
        }
    }

    /// Passes a request to the leader. If the leader has replicated the primary's ACLs for it, waits until this server has
    /// applied them too.
    pub(crate) async fn ask_leader(
        &self,
        request: &AclReplicationRequest,
    ) -> Result<AclReplicationStatus, ProposeError> {
        let (kind, local) = (rpc_kind::ACL_REPLICATION, || self.handle_request(request));
        let mut status = (self.transport)
            .forward_to_leader(kind, request, RetryPolicy::Idempotent, local)
            .await?;
        if let Some(index) = status.replicated_at
            && !(self
                .replica
                .catch_up(LogIndex(index), Instant::now() + RPC_HOLD_TIMEOUT))
            .await
        {
            status.replicated_at = None;
        }
        Ok(status)
    }

    /// Handles [`rpc_kind::ACL_REPLICATION`].
    pub(crate) async fn handle_request(
        &self,
        request: &AclReplicationRequest,
    ) -> Result<AclReplicationStatus, ProposeError> {
        let term = (self.replica.raft_status.serving_term()).ok_or(ProposeError::NoLeader)?;
        if self.replica.acl_primary.get().is_none() {
            return Err(ProposeError::Refused(format!(
                "ACL replication is not running, because the leader {} has no other datacenter as its primary_datacenter; \
                 give all servers the same value",
                self.replica.identity.node
            )));
        }
        let status = self.status(term, None)?;
        if !request.confirmed_cluster.is_empty() {
            self.confirm(&request.confirmed_cluster, &status)?;
        }
        if !request.awaits_replication {
            return Ok(status);
        }
        let mut barrier = 0;
        self.barriers.send_modify(|last| {
            *last += 1;
            barrier = *last;
        });
        let mut progress = self.progress.subscribe();
        let is_decided = |progress: &Option<Progress>| {
            (progress.as_ref()).is_none_or(|now| now.passed_barrier.max(now.failed_barrier) >= barrier)
        };
        // A timeout needs no handling here: the status shows whether replication has caught up.
        drop(tokio::time::timeout(REPLICATION_TIMEOUT, progress.wait_for(is_decided)).await);
        self.status(term, Some(barrier))
    }

    fn status(&self, term: Term, barrier: Option<u64>) -> Result<AclReplicationStatus, ProposeError> {
        let progress = self.progress.borrow();
        let progress = progress.as_ref().filter(|progress| progress.term == term);
        let progress = progress.ok_or(ProposeError::NoLeader)?;
        let has_passed = barrier.is_some_and(|barrier| progress.passed_barrier >= barrier);
        Ok(AclReplicationStatus {
            lag_ms: u64::try_from(progress.current_at.elapsed().as_millis()).unwrap_or(u64::MAX),
            replicated_at: has_passed.then(|| self.replica.view().applied().0.0),
            ..progress.status.clone()
        })
    }

    fn confirm(&self, cluster: &Bytes, status: &AclReplicationStatus) -> Result<(), ProposeError> {
        // Succeed if the ACLs already come from this cluster. The operator may be retrying a confirmation whose response was
        // lost.
        if (self.replica.view().acl_source())
            .is_some_and(|source| source.cluster_id == cluster && !source.is_modified)
        {
            return Ok(());
        }
        if status.unconfirmed_cluster != cluster {
            return Err(ProposeError::Refused(
                "ACL replication does not wait for a confirmation of this cluster; see `lictor acl replication status`".to_owned(),
            ));
        }
        tracing::warn!(
            cluster = format_id(cluster),
            "an operator has confirmed the primary's cluster; replacing the policies, roles and global tokens"
        );
        self.update(|progress| progress.confirmed_cluster = cluster.clone());
        Ok(())
    }

    fn update(&self, change: impl FnOnce(&mut Progress)) {
        self.progress
            .send_if_modified(|progress| progress.as_mut().map(change).is_some());
    }

    pub(crate) fn encode_metrics(&self, encoder: &mut MetricsEncoder) {
        let family = encoder.family(
            MetricKind::Gauge,
            "lictor.acl.replication.enabled",
            "Whether this server is configured to replicate ACLs from another datacenter (1) or not (0).",
        );
        family.number(&[], f64::from(self.replica.acl_primary.get().is_some()));
        let family = encoder.family(
            MetricKind::Gauge,
            "lictor.acl.replication.lag_seconds",
            "Time since the leader of a secondary datacenter last knew its replica of the primary's ACLs to be current, in seconds, \
             by the error that stops replication.",
        );
        if let Some(progress) = &*self.progress.borrow() {
            let error = progress.status.error.as_ref().map_or("none", cause_label);
            family.number(&[("error", error)], progress.current_at.elapsed().as_secs_f64());
        }
    }
}

/// Returns the name of an error's cause in metrics and in the HTTP API.
pub fn cause_label(error: &AclReplicationError) -> &'static str {
    match error.cause() {
        Cause::Other => "other",
        Cause::Unreachable => "unreachable",
        Cause::NoToken => "no_token",
        Cause::Refused => "refused",
        Cause::Unconfirmed => "unconfirmed",
        Cause::Conflict => "conflict",
    }
}

fn failure(cause: Cause, message: impl fmt::Display) -> AclReplicationError {
    AclReplicationError {
        cause: cause.into(),
        message: message.to_string(),
    }
}

fn format_id(id: &[u8]) -> String {
    uuid::Uuid::from_slice(id).unwrap_or_default().to_string()
}

/// Runs `work` on a blocking thread. A first comparison of 50,000 tokens takes tens of milliseconds.
async fn compute<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, AclReplicationError> {
    (tokio::task::spawn_blocking(work).await).map_err(|error| failure(Cause::Other, error))
}
