//! The primary datacenter's end of an ACL replication stream. Any of its servers can serve a secondary.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use lictor_peer::{BulkStream, BulkWriter, Peers, RemotePeer};
use lictor_proto::v1::{
    AclReplicaEnd, AclReplicaReply, AclReplicaRequest, AclReplicationCause as Cause, AclReplicationError,
};
use lictor_state::{AclDiff, AclReplica, State, WatchScope};
use lictor_watch::Topic;
use tokio::time::{Instant, sleep_until, timeout};

use crate::acl_replication::message_stream::{MessageReader, send};
use crate::acl_replication::{AclReplication, BATCH_BYTES, compute, failure};
use crate::read::Consistency;

/// The longest interval between change sets. An empty one tells the secondary that its replicated ACLs are current.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest interval between two searches for changed ACL objects. It bounds a stream's CPU use when logins create tokens
/// continuously.
const COMPARISON_INTERVAL_MIN: Duration = Duration::from_millis(5);
/// How long to wait for the first message of a stream. It is also how long a refused stream stays open: closing it at once
/// could reset the connection before the secondary has read the error.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const REQUEST_MAX_BYTES: usize = 64 * 1024;

impl AclReplication {
    /// Handles [`WAN_ACL_REPLICATE`](crate::transport::rpc_kind::WAN_ACL_REPLICATE).
    pub(crate) async fn serve_secondary(&self, from: &RemotePeer, stream: BulkStream) {
        let (mut reader, mut writer) = (
            MessageReader::new(stream.reader, REQUEST_MAX_BYTES),
            stream.writer,
        );
        let Err(error) = self.send_changes(from, &mut reader, &mut writer).await;
        tracing::debug!(peer = %from, error = error.message, "ended the ACL replication stream of a secondary datacenter");
        let reply = AclReplicaReply {
            error: Some(error),
            ..AclReplicaReply::default()
        };
        if send(&mut writer, &reply).await.is_ok() {
            let closed = async { while reader.next::<AclReplicaRequest>(None).await.is_ok() {} };
            // Wait for the secondary to read the error and close the stream. After the timeout, this server closes it.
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
        let request: AclReplicaRequest = reader.next(Some(REQUEST_TIMEOUT)).await.map_err(lost)?;
        let topics = [WatchScope::AclTokens, WatchScope::AclPolicies].map(|scope| Topic::Row(scope, b""));
        // Registering fails at the limit on blocking queries. Changes are then sent only once per heartbeat interval.
        let mut waiter = self.replica.watches.register(&topics).ok();
        let (mut sent, mut their_digests) = (AclReplica::default(), Some(request.digests));
        let (mut barrier, mut due) = (request.barrier, Instant::now());
        loop {
            let started = Instant::now();
            // Catch up with the leader before each change set. The secondary may have received a token's revocation from
            // another server. If this server lagged or had lost its leader, it would send that token again.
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
                next = reader.next::<AclReplicaRequest>(None) => Some(next),
                () = changed => None,
                () = sleep_until(due) => None,
            };
            while let Some(request) = next {
                (barrier, due) = (request.map_err(lost)?.barrier, Instant::now());
                next = reader.next(None).now_or_never();
            }
        }
    }

    /// Checks that a server may receive the secrets of all global tokens. This runs before each change set, because the token
    /// may be revoked, or the secondary's cluster replaced, while the stream is open.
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

/// Advances `sent` to `state`, and returns it with the contents of the change set. On a new stream, `their_digests` describes
/// the secondary's objects, and the change set replaces the buckets that differ.
fn compare(
    mut sent: AclReplica,
    state: &Arc<State>,
    their_digests: Option<Bytes>,
    barrier: u64,
) -> (AclReplica, Bytes, AclDiff, AclReplicaEnd) {
    let diff = sent.advance(state);
    let (cleared_buckets, diff) = match their_digests {
        Some(theirs) => sent.differing_buckets(&theirs),
        None => (Bytes::new(), diff),
    };
    let end = AclReplicaEnd {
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
    end: AclReplicaEnd,
) -> std::io::Result<()> {
    for (changes, is_last) in diff.into_batches(BATCH_BYTES) {
        let reply = AclReplicaReply {
            error: None,
            cleared_buckets: std::mem::take(&mut cleared_buckets),
            changes: Some(changes),
            end: is_last.then(|| end.clone()),
        };
        send(writer, &reply).await?;
    }
    Ok(())
}
