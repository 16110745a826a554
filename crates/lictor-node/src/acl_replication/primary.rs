//! The primary's end of a stream. Any of its servers can serve a secondary.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use lictor_peer::{BulkStream, BulkWriter, Peers, RemotePeer};
use lictor_proto::v1::{
    AclCopyEnd, AclCopyReply, AclCopyRequest, AclReplicationCause as Cause, AclReplicationError,
};
use lictor_state::{AclCopy, AclDiff, State, WatchScope};
use lictor_watch::Topic;
use tokio::time::{Instant, sleep_until, timeout};

use crate::acl_replication::message_stream::{MessageReader, send};
use crate::acl_replication::{AclReplication, BATCH_BYTES, compute, failure};
use crate::read::Consistency;

/// The longest interval between change sets. An empty one tells the secondary that its copy is current.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest interval between comparisons. It bounds the work of a stream while logins create tokens all the time.
const COMPARISON_INTERVAL_MIN: Duration = Duration::from_millis(5);
/// How long a new stream may be silent, and how long a refused one stays open, so that the reason is not lost in a reset.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const REQUEST_MAX_BYTES: usize = 64 * 1024;

impl AclReplication {
    /// Handles [`WAN_ACL_COPY`](crate::transport::rpc_kind::WAN_ACL_COPY).
    pub(crate) async fn serve_secondary(&self, from: &RemotePeer, stream: BulkStream) {
        let (mut reader, mut writer) = (
            MessageReader::new(stream.reader, REQUEST_MAX_BYTES),
            stream.writer,
        );
        let Err(error) = self.send_changes(from, &mut reader, &mut writer).await;
        tracing::debug!(peer = %from, error = error.message, "ended the ACL replication stream of a secondary datacenter");
        let reply = AclCopyReply {
            error: Some(error),
            ..AclCopyReply::default()
        };
        if send(&mut writer, &reply).await.is_ok() {
            let closed = async { while reader.next::<AclCopyRequest>(None).await.is_ok() {} };
            // The stream is closed in either case.
            let _ = timeout(REQUEST_TIMEOUT, closed).await;
        }
    }

    async fn send_changes(
        &self,
        from: &RemotePeer,
        reader: &mut MessageReader,
        writer: &mut BulkWriter,
    ) -> Result<Infallible, AclReplicationError> {
        let lost = |error| failure(Cause::Unreachable, error);
        let request: AclCopyRequest = reader.next(Some(REQUEST_TIMEOUT)).await.map_err(lost)?;
        let topics = [WatchScope::AclTokens, WatchScope::AclPolicies].map(|scope| Topic::Row(scope, b""));
        // If blocking queries have filled the registry, changes go out with the heartbeats.
        let mut waiter = self.replica.watches.register(&topics).ok();
        let (mut sent, mut their_digests) = (AclCopy::default(), Some(request.digests));
        let (mut barrier, mut due) = (request.barrier, Instant::now());
        loop {
            let started = Instant::now();
            // A server that lags or has lost its leader must not bring back a token that another one has revoked.
            let read = self.reads.read(Consistency::Default).await;
            read.map_err(|error| failure(Cause::Unreachable, error))?;
            let state = self.replica.view.load_full();
            self.admit(from, &request.token)?;
            let theirs = their_digests.take();
            let (cleared_buckets, diff, end);
            (sent, cleared_buckets, diff, end) =
                compute(move || compare(sent, &state, theirs, barrier)).await?;
            if !diff.is_empty() || started >= due {
                send_change_set(writer, cleared_buckets, diff, end)
                    .await
                    .map_err(lost)?;
                due = Instant::now() + HEARTBEAT_INTERVAL;
            }
            sleep_until(started + COMPARISON_INTERVAL_MIN).await;
            let changed = async {
                match &mut waiter {
                    Some(waiter) => waiter.changed().await,
                    None => std::future::pending().await,
                }
            };
            let mut next = tokio::select! {
                next = reader.next::<AclCopyRequest>(None) => Some(next),
                () = changed => None,
                () = sleep_until(due) => None,
            };
            while let Some(request) = next {
                (barrier, due) = (request.map_err(lost)?.barrier, Instant::now());
                next = reader.next(None).now_or_never();
            }
        }
    }

    /// Checks that a server may receive the secrets of all global tokens. A token or a cluster can lose that right at any time.
    fn admit(&self, from: &RemotePeer, token: &str) -> Result<(), AclReplicationError> {
        let refuse = |reason: &dyn std::fmt::Display| Err(failure(Cause::Refused, reason));
        if self.transport.peers().is_none_or(Peers::requires_encryption)
            && !from.has_cluster_key
            && !from.has_certificate
        {
            return refuse(
                &"the link is not authenticated and encrypted; give the secondary's servers the cluster key or certificates, \
                  and enable encrypt_verify_outgoing or verify_outgoing there",
            );
        }
        if let Err(reason) = self.federation.admit(from) {
            return refuse(&reason);
        }
        if let Some(primary) = self.replica.acl_primary.get() {
            return refuse(&format_args!(
                "it is itself a secondary of {primary}; check primary_datacenter"
            ));
        }
        let Some(hooks) = self.hooks.get() else {
            return refuse(&"ACLs are disabled there");
        };
        (hooks.authorize)(token).or_else(|reason| {
            refuse(&format_args!(
                "the replication token is invalid or lacks acl = \"write\": {reason}"
            ))
        })
    }
}

/// Advances `sent` to `state`, and returns the parts of the change set. The first one is relative to `their_digests`.
fn compare(
    mut sent: AclCopy,
    state: &Arc<State>,
    their_digests: Option<Bytes>,
    barrier: u64,
) -> (AclCopy, Bytes, AclDiff, AclCopyEnd) {
    let diff = sent.advance(state);
    let (cleared_buckets, diff) = match their_digests {
        Some(theirs) => sent.differing_buckets(&theirs),
        None => (Bytes::new(), diff),
    };
    let end = AclCopyEnd {
        digest: sent.digest(),
        barrier,
        policies_index: state.scope_index(WatchScope::AclPolicies).0,
        tokens_index: state.scope_index(WatchScope::AclTokens).0,
    };
    (sent, cleared_buckets, diff, end)
}

async fn send_change_set(
    writer: &mut BulkWriter,
    mut cleared_buckets: Bytes,
    diff: AclDiff,
    end: AclCopyEnd,
) -> std::io::Result<()> {
    for (changes, is_last) in diff.into_batches(BATCH_BYTES) {
        let reply = AclCopyReply {
            error: None,
            cleared_buckets: std::mem::take(&mut cleared_buckets),
            changes: Some(changes),
            end: is_last.then(|| end.clone()),
        };
        send(writer, &reply).await?;
    }
    Ok(())
}
