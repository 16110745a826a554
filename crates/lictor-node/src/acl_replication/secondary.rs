//! A secondary datacenter's end of the ACL replication stream, which runs on its leader.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt as _;
use lictor_core::Role;
use lictor_peer::BulkStream;
use lictor_proto::limits::ENTRY_MAX_BYTES;
use lictor_proto::v1::{
    AclReplicaEnd, AclReplicaReply, AclReplicaRequest, AclReplicate, AclReplicationCause as Cause,
    AclReplicationError, AclReplicationStatus, AclSource,
};
use lictor_proto::{Command, Term, is_recovered_cluster};
use lictor_state::{AclDiff, AclLosses, AclReplica, Outcome, State};
use prost::Message as _;
use tokio::sync::watch;

use crate::acl_replication::message_stream::{MessageReader, send};
use crate::acl_replication::{AclReplication, BATCH_BYTES, Progress, compute, failure, format_id};
use crate::clock::unix_time_ns;
use crate::federation::remote_datacenter::{NO_PATH_MESSAGE, RemoteDatacenter};
use crate::transport::rpc_kind;

/// The initial delay before the stream is reopened after an error. A waiting request or a new replication token shortens any
/// longer delay to this one.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
/// The longest delay before reopening the stream while the primary is unreachable. It can be short, because an attempt then
/// fails locally, without sending anything.
const UNREACHABLE_DELAY_MAX: Duration = Duration::from_millis(500);
/// The longest delay before reopening the stream after any other error.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);
/// The stream is reopened after this time without data. A primary without a leader sends an error before this timeout, so the
/// status shows the real cause.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// The size up to which change sets that have already arrived are stored together.
const MERGED_MAX_BYTES: u64 = 4 << 20;
/// Maximum length of an error text from the primary.
const ERROR_MAX_CHARS: usize = 512;

type Result<T> = std::result::Result<T, AclReplicationError>;

/// Follows the primary during one term.
struct Replicator<'a> {
    replication: &'a AclReplication,
    primary: &'a str,
    term: Term,
    /// The primary's objects as of the last change set. It is kept when the stream is reopened, so that its digests are
    /// computed only once.
    acl_replica: AclReplica,
    barriers: watch::Receiver<u64>,
    retry_delay: Duration,
}

/// Collects the messages of a stream into change sets.
struct Receiver {
    reader: MessageReader,
    /// The messages that are not applied yet. The last change set may be incomplete.
    replies: Vec<AclReplicaReply>,
    len_bytes: u64,
    max_bytes: u64,
}

impl AclReplication {
    /// Follows `primary` whenever this server is the leader. Returns when the node stops.
    pub(super) async fn run(self: Arc<Self>, primary: String) {
        let status = &self.replica.raft_status;
        let mut roles = status.subscribe_role();
        while *roles.borrow_and_update() != Role::Stopping {
            let term = status.serving_term();
            self.progress.send_replace(term.map(|term| Progress {
                term,
                status: AclReplicationStatus::default(),
                current_at: Instant::now(),
                passed_barrier: 0,
                failed_barrier: 0,
                confirmed_cluster: Bytes::new(),
            }));
            let replicator = term.map(|term| Replicator {
                replication: &self,
                primary: &primary,
                term,
                acl_replica: AclReplica::default(),
                barriers: self.barriers.subscribe(),
                retry_delay: RETRY_DELAY_MIN,
            });
            let run = async {
                match replicator {
                    Some(replicator) => replicator.run().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                // This cannot fail, because `self` keeps the sender.
                _ = roles.changed() => {}
                never = run => match never {},
            }
        }
        self.progress.send_replace(None);
    }
}

impl Replicator<'_> {
    async fn run(mut self) -> Infallible {
        loop {
            let (token, barrier) = (self.token(), *self.barriers.borrow_and_update());
            let Err(error) = self.connect(&token, barrier).await else {
                continue;
            };
            let delay_max = match error.cause() {
                Cause::Unreachable => UNREACHABLE_DELAY_MAX,
                _ => RETRY_DELAY_MAX,
            };
            let retry_at = Instant::now() + self.retry_delay.min(delay_max);
            self.retry_delay = (2 * self.retry_delay).min(delay_max);
            self.record_error(error, barrier);
            loop {
                tokio::time::sleep(RETRY_DELAY_MIN).await;
                if Instant::now() >= retry_at || *self.barriers.borrow() > barrier || self.token() != token {
                    break;
                }
            }
        }
    }

    fn token(&self) -> String {
        let hooks = self.replication.hooks.get();
        hooks.map(|hooks| (hooks.token)()).unwrap_or_default()
    }

    /// Opens a stream and follows it. Returns `Ok` if it must be replaced, because the token or the chosen server has changed.
    async fn connect(&mut self, token: &str, barrier: u64) -> Result<()> {
        let state = self.replication.replica.view.load_full();
        let datacenter = self.check_preconditions(token, &state)?;
        let mut acl_replica = std::mem::take(&mut self.acl_replica);
        self.acl_replica = compute(move || {
            acl_replica.advance(&state);
            acl_replica
        })
        .await?;
        let opened = datacenter.open_bulk_stream(rpc_kind::WAN_ACL_REPLICATE).await;
        let (server, remote, stream) = opened.map_err(|error| self.unreachable(error))?;
        let source = AclSource {
            datacenter: self.primary.to_owned(),
            cluster_id: (remote.cluster.map(|cluster| cluster.0.as_bytes().to_vec().into()))
                .unwrap_or_default(),
            is_modified: false,
        };
        let request = AclReplicaRequest {
            token: token.to_owned(),
            digests: self.acl_replica.bucket_digests(),
            barrier,
        };
        let result = (self.follow(stream, request, &source, datacenter.changed(server.raft_id))).await;
        if result
            .as_ref()
            .is_err_and(|error| error.cause() == Cause::Unreachable)
        {
            datacenter.report_failure(server.raft_id);
        }
        result
    }

    fn check_preconditions(&self, token: &str, state: &State) -> Result<Arc<RemoteDatacenter>> {
        let (node, federation) = (
            &self.replication.replica.identity.node,
            &self.replication.federation,
        );
        if token.is_empty() {
            let text = format!(
                "the leader {node} has no replication token; set acl.tokens.replication on every server"
            );
            return Err(failure(Cause::NoToken, text));
        }
        if state.acl_token_by_secret(token).is_some_and(|token| token.local) {
            let text = format!(
                "the replication token of the leader {node} is a local token; use a token of the primary"
            );
            return Err(failure(Cause::NoToken, text));
        }
        federation
            .check_enabled()
            .map_err(|error| self.unreachable(error))?;
        let datacenter = federation.datacenter(self.primary);
        let datacenter =
            datacenter.ok_or_else(|| self.unreachable(format!("{NO_PATH_MESSAGE}; check retry_join_wan")))?;
        datacenter
            .outage()
            .map_or(Ok(datacenter), |reason| Err(self.unreachable(reason)))
    }

    async fn follow(
        &mut self,
        stream: BulkStream,
        request: AclReplicaRequest,
        source: &AclSource,
        server_changed: impl Future<Output = ()>,
    ) -> Result<()> {
        let (mut writer, mut server_changed) = (stream.writer, std::pin::pin!(server_changed));
        let mut receiver = Receiver {
            reader: MessageReader::new(stream.reader, ENTRY_MAX_BYTES),
            replies: Vec::new(),
            len_bytes: 0,
            max_bytes: self.replication.proposer.quota.restore_max_bytes(),
        };
        send(&mut writer, &request)
            .await
            .map_err(|error| self.unreachable(error))?;
        while self.token() == request.token {
            tokio::select! {
                replies = receiver.next_change_sets() => {
                    let replies = replies.map_err(|error| self.in_context(&error))?;
                    self.store(replies, source).await?;
                }
                // This cannot fail, because `replication` keeps the sender.
                _ = self.barriers.changed() => {
                    let request = AclReplicaRequest {
                        barrier: *self.barriers.borrow_and_update(),
                        ..AclReplicaRequest::default()
                    };
                    send(&mut writer, &request).await.map_err(|error| self.unreachable(error))?;
                }
                () = &mut server_changed => break,
            }
        }
        Ok(())
    }

    /// Applies complete change sets to `acl_replica`, and proposes its differences from this datacenter's state. Proposes
    /// nothing if an operator must confirm the primary's cluster first.
    async fn store(&mut self, replies: Vec<AclReplicaReply>, source: &AclSource) -> Result<()> {
        let end = replies
            .last()
            .and_then(|reply| reply.end.clone())
            .unwrap_or_default();
        let state = self.replication.replica.view.load_full();
        let (known, restored_index) = (state.acl_source().cloned(), state.restored_at());
        let is_recorded = known.as_ref() == Some(source) && !state.has_staged_acl_changes();
        let is_first = self.replication.replica.unreplicated_primary(&state).is_some();
        let (diff, conflict) = self.compare(replies, state).await?;
        if self.acl_replica.digest() != end.digest {
            let text = "the objects that have arrived differ from those of the primary, so none was stored";
            return Err(failure(Cause::Other, text));
        }
        if !is_first && let Some(error) = self.check_confirmed(known.as_ref(), source, diff.losses()) {
            self.record_error(error, end.barrier);
            let cluster = source.cluster_id.clone();
            (self.replication).update(|progress| progress.status.unconfirmed_cluster = cluster);
            return Ok(());
        }
        let has_changes = !diff.is_empty();
        if has_changes || !is_recorded {
            self.propose(diff, source, restored_index).await?;
        }
        self.record_replicated(&end, conflict);
        if has_changes {
            // Compare once more, so that `acl_replica` shares its tree nodes with the new state. Comparisons skip shared nodes.
            // Otherwise the next change, which may revoke a token, would be delayed by comparing all rows that were just
            // stored.
            self.compare(Vec::new(), self.replication.replica.view.load_full())
                .await?;
        }
        Ok(())
    }

    async fn compare(
        &mut self,
        replies: Vec<AclReplicaReply>,
        state: Arc<State>,
    ) -> Result<(AclDiff, Option<(Bytes, Bytes)>)> {
        let mut acl_replica = std::mem::take(&mut self.acl_replica);
        let (acl_replica, changes) = compute(move || {
            for reply in replies {
                acl_replica.clear_buckets(&reply.cleared_buckets);
                acl_replica.apply(reply.changes.unwrap_or_default());
            }
            let changes = acl_replica.changes_for(&state);
            (acl_replica, changes)
        })
        .await?;
        self.acl_replica = acl_replica;
        Ok(changes)
    }

    /// Returns the reason why an operator must confirm `source` before its objects replace those of this datacenter.
    fn check_confirmed(
        &self,
        known: Option<&AclSource>,
        source: &AclSource,
        losses: AclLosses,
    ) -> Option<AclReplicationError> {
        let (id, progress) = (&source.cluster_id, self.replication.progress.borrow());
        let reason = match known {
            _ if progress
                .as_ref()
                .is_some_and(|progress| progress.confirmed_cluster == id) =>
            {
                return None;
            }
            // This datacenter has changed global ACLs itself. Ask even if replication would only add objects: one of them could
            // be a token that was revoked here.
            Some(known) if known.is_modified => {
                "this datacenter has changed ACLs while it was a primary".to_owned()
            }
            Some(known) if known.cluster_id == id || is_recovered_cluster(id, &known.cluster_id) => {
                return None;
            }
            Some(known) => format!(
                "the ACLs here were replicated from another cluster, in datacenter {}",
                known.datacenter
            ),
            None => "this datacenter has ACL objects of its own".to_owned(),
        };
        let text = format!(
            "replication from {} has stopped, because {reason}. It would delete or overwrite global tokens: {}, policies: {}, \
             roles: {}. To allow that, run `lictor acl replication confirm {}`",
            self.primary,
            losses.tokens,
            losses.policies,
            losses.roles,
            format_id(id)
        );
        Some(failure(Cause::Unconfirmed, text))
    }

    async fn propose(&self, diff: AclDiff, source: &AclSource, restored_index: u64) -> Result<()> {
        let failed = |reason: &dyn std::fmt::Display| {
            failure(
                Cause::Other,
                format_args!("failed to store the replicated ACLs: {reason}"),
            )
        };
        for (batch, (changes, is_last)) in (0..).zip(diff.into_batches(BATCH_BYTES)) {
            let command = Command::AclReplicate(Box::new(AclReplicate {
                changes: Some(changes),
                batch,
                source: is_last.then(|| source.clone()),
                restored_index,
            }));
            if !Command::fits_in_entry(command.encoded_len()) {
                return Err(failed(&"an object is too large for a log entry"));
            }
            match self
                .replication
                .proposer
                .propose_in_term(self.term, command)
                .await
            {
                Ok(Outcome::Failed(error)) => return Err(failed(&error)),
                Ok(_) => {}
                Err(error) => return Err(failed(&error)),
            }
        }
        Ok(())
    }

    /// Records that replication has caught up. `conflict` names a global token that was skipped, and the local token that has
    /// the same accessor ID or secret.
    fn record_replicated(&mut self, end: &AclReplicaEnd, conflict: Option<(Bytes, Bytes)>) {
        self.retry_delay = RETRY_DELAY_MIN;
        self.replication.update(|progress| {
            let status = &mut progress.status;
            (status.policies_index, status.tokens_index) = (end.policies_index, end.tokens_index);
            (status.unconfirmed_cluster, progress.confirmed_cluster) = (Bytes::new(), Bytes::new());
            progress.passed_barrier = progress.passed_barrier.max(end.barrier);
            if conflict.is_none() {
                if status.error.take().is_some() || status.last_success_ns == 0 {
                    tracing::info!(
                        primary = self.primary,
                        "replicated the ACLs of the primary datacenter"
                    );
                }
                (status.last_success_ns, progress.current_at) = (unix_time_ns(), Instant::now());
            }
        });
        if let Some((global, local)) = conflict {
            let text = format!(
                "the global token {} was not replicated, because the local token {} has the same accessor ID or secret; delete one of them",
                format_id(&global),
                format_id(&local)
            );
            self.record_error(failure(Cause::Conflict, text), 0);
        }
    }

    /// Records a replication error, and logs it unless the previous error had the same cause. `barrier` is the number of the
    /// last request that was waiting when the failed attempt began.
    fn record_error(&self, error: AclReplicationError, barrier: u64) {
        self.replication.update(|progress| {
            let status = &mut progress.status;
            if status.error.as_ref().is_none_or(|last| last.cause != error.cause) {
                tracing::warn!(
                    primary = self.primary,
                    error = error.message,
                    "failed to replicate the ACLs of the primary datacenter; existing tokens keep working"
                );
            }
            if matches!(
                error.cause(),
                Cause::NoToken | Cause::Refused | Cause::Unconfirmed
            ) {
                progress.failed_barrier = progress.failed_barrier.max(barrier);
            }
            if error.cause() != Cause::Unconfirmed {
                status.unconfirmed_cluster = Bytes::new();
            }
            (status.last_error, status.last_error_ns) = (error.message.clone(), unix_time_ns());
            status.error = Some(error);
        });
    }

    fn unreachable(&self, reason: impl std::fmt::Display) -> AclReplicationError {
        self.in_context(&failure(Cause::Unreachable, reason))
    }

    /// Prefixes an error with the name of the primary datacenter, and truncates its text.
    fn in_context(&self, error: &AclReplicationError) -> AclReplicationError {
        let reason: String = error.message.chars().take(ERROR_MAX_CHARS).collect();
        let text = format!(
            "failed to replicate from the primary datacenter {}: {reason}",
            self.primary
        );
        failure(error.cause(), text)
    }
}

impl Receiver {
    /// Returns the messages of at least one complete change set. Further messages that have already arrived are included, so
    /// that a burst of changes needs few log writes and a slow disk keeps up. Cancel safe.
    async fn next_change_sets(&mut self) -> Result<Vec<AclReplicaReply>> {
        let is_complete = |reply: &AclReplicaReply| reply.end.is_some();
        while !self.replies.last().is_some_and(is_complete) {
            self.receive().await?;
        }
        while self.len_bytes < MERGED_MAX_BYTES
            && let Some(received) = self.receive().now_or_never()
        {
            received?;
        }
        let complete = self.replies.iter().rposition(is_complete).map_or(0, |at| at + 1);
        let rest = self.replies.split_off(complete);
        self.len_bytes = rest.iter().map(size_bytes).sum();
        Ok(std::mem::replace(&mut self.replies, rest))
    }

    async fn receive(&mut self) -> Result<()> {
        let reply = self.reader.next::<AclReplicaReply>(Some(SILENCE_MAX)).await;
        let mut reply = reply.map_err(|error| failure(Cause::Unreachable, error))?;
        if let Some(error) = reply.error.take() {
            return Err(error);
        }
        self.len_bytes += size_bytes(&reply);
        if self.len_bytes > self.max_bytes {
            return Err(failure(Cause::Other, "its ACLs exceed limits.state_quota_bytes"));
        }
        self.replies.push(reply);
        Ok(())
    }
}

/// Estimates the memory of a message. A row occupies more than its encoding does.
fn size_bytes(reply: &AclReplicaReply) -> u64 {
    let rows = reply.changes.as_ref().map_or(0, |changes| {
        size_of_val(&changes.tokens[..])
            + size_of_val(&changes.policies[..])
            + size_of_val(&changes.roles[..])
    });
    (size_of_val(reply) + reply.encoded_len() + rows) as u64
}
