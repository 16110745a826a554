//! Transfers snapshot files between servers during a snapshot restore.
//!
//! ```text
//! PUT /v1/snapshot ─at a follower─> SNAPSHOT_RESTORE ─> leader stages the file ─SNAPSHOT_STAGE─> other members stage it
//!                                                       staged on a quorum: Restore{digest} is proposed
//! a member reaches the entry without the file: apply blocks ─SNAPSHOT_FETCH─> any member that has the file
//! ```
//! A quorum persists the file before the entry is proposed, and each server keeps the last two files that it staged.
//! A blocked member that cannot get the file asks to be rebuilt, and then receives a Raft snapshot as a learner.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_core::ProposeError;
use lictor_peer::{BulkReader, BulkStream, BulkWriter, NotSentReason, RemotePeer};
use lictor_proto::v1::{SnapshotFileHeader, SnapshotFileReply};
use lictor_proto::{LogIndex, RaftId};
use prost::Message as _;
use tokio::io::AsyncReadExt as _;
use tokio::sync::mpsc;

use crate::published_state::rebuild_request::RebuildReason;
use crate::snapshot::restore::Restorer;
use crate::snapshot::restore_error::RestoreError;
use crate::snapshot::staging_dir::{SnapshotChecksum, SnapshotUpload, StagedSnapshot};
use crate::transport::peer_transport::PeerTransport as _;
use crate::transport::stream_timeout::{STREAM_IDLE_TIMEOUT, with_idle_timeout};
use crate::transport::{leader_reply, rpc_kind};

/// Time that a server has to load and fsync a received snapshot file and respond.
const STAGE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time that the leader has to verify, distribute and apply a received snapshot file and respond.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(600);
/// The timeouts above apply again for each this many bytes of the file, as long as the peer stays reachable.
const TIMEOUT_STEP_BYTES: u64 = 64 << 20;
/// Delay before asking all members for a snapshot file again.
const FETCH_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Number of times that all members are asked for a snapshot file before this server asks to be rebuilt.
const FETCH_ATTEMPTS_BEFORE_REBUILD: u32 = 5;
/// Number of chunks buffered between the connection and the disk.
const CHUNK_BUFFER: usize = 4;
const CHUNK_BYTES: usize = 256 * 1024;

fn encode_head(digest: &SnapshotChecksum, token: Option<&str>) -> Vec<u8> {
    let (sha256, token) = (Bytes::copy_from_slice(digest), token.map(str::to_owned));
    SnapshotFileHeader { sha256, token }.encode_to_vec()
}

/// Returns how many times a timeout applies to a file of `len_bytes`.
fn timeout_steps(len_bytes: u64) -> u32 {
    u32::try_from(1 + len_bytes / TIMEOUT_STEP_BYTES).unwrap_or(u32::MAX)
}

/// Writes the file to the stream and finishes the stream. Returns the length of the file.
async fn write_file(path: &Path, writer: &mut BulkWriter) -> io::Result<u64> {
    let mut file = tokio::fs::File::open(path).await?;
    let (mut chunk, mut len_bytes) = (vec![0; CHUNK_BYTES], 0);
    loop {
        let count = file.read(&mut chunk).await?;
        if count == 0 {
            return with_idle_timeout(writer.finish()).await.map(|()| len_bytes);
        }
        len_bytes += count as u64;
        with_idle_timeout(writer.write(&chunk[..count])).await?;
    }
}

/// Converts the failure of a forwarded restore into the error that the sender receives.
fn to_forwarded_error(error: RestoreError) -> ProposeError {
    match error {
        RestoreError::Propose(ProposeError::NoLeader) => ProposeError::NoLeader,
        RestoreError::Propose(ProposeError::OutcomeUnknown | ProposeError::Stopping) => {
            ProposeError::OutcomeUnknown
        }
        error => ProposeError::Refused(error.to_string()),
    }
}

/// Converts the failure to stage a file into the error that the leader receives.
fn to_staging_error(error: &RestoreError) -> ProposeError {
    match error {
        RestoreError::Value(_) => ProposeError::Storage(error.to_string()),
        RestoreError::Staging(cause) if cause.kind() == io::ErrorKind::StorageFull => {
            ProposeError::Storage(error.to_string())
        }
        _ => ProposeError::Refused(error.to_string()),
    }
}

impl Restorer {
    /// Forwards an uploaded snapshot file to `leader` for restoring. Returns [`ProposeError::NoLeader`] if
    /// that server is unreachable or is not the leader.
    pub(crate) async fn forward_restore(
        &self,
        leader: RaftId,
        token: Option<&str>,
        upload: &SnapshotUpload,
    ) -> Result<Result<(), RestoreError>, ProposeError> {
        let sent = self
            .send_file(
                leader,
                rpc_kind::SNAPSHOT_RESTORE,
                &encode_head(&upload.digest(), token),
                upload.path(),
            )
            .await;
        match sent {
            Ok(reply) => {
                // The restore has succeeded even if this server does not catch up before the deadline.
                let deadline = Instant::now() + RESTORE_TIMEOUT;
                let _ = self.replica.catch_up(LogIndex(reply.applied), deadline).await;
                Ok(Ok(()))
            }
            Err(ProposeError::Refused(text)) => Ok(Err(RestoreError::Leader(text))),
            Err(error) => Err(error),
        }
    }

    /// Streams a snapshot file to a server and waits for the response. [`ProposeError::NoLeader`] also means
    /// that the file did not reach the server.
    pub(crate) async fn send_file(
        &self,
        to: RaftId,
        kind: u16,
        head: &[u8],
        path: &Path,
    ) -> Result<SnapshotFileReply, ProposeError> {
        let Some(net) = self.transport.net.get() else {
            return Err(ProposeError::NoLeader);
        };
        let opened: Result<BulkStream, NotSentReason> = net.peers.open_bulk_stream(to, kind, head).await;
        let Ok(BulkStream {
            mut reader,
            mut writer,
        }) = opened
        else {
            return Err(ProposeError::NoLeader);
        };
        let len_bytes = write_file(path, &mut writer).await.map_err(|error| {
            let membership = self.replica.membership.load();
            tracing::debug!(peer = membership.name(to), peer_id = %to, %error, "failed to send snapshot file");
            // The snapshot file counts as not delivered, because the receiver discards an incomplete stream.
            ProposeError::NoLeader
        })?;
        let timeout = if kind == rpc_kind::SNAPSHOT_RESTORE {
            RESTORE_TIMEOUT
        } else {
            STAGE_TIMEOUT
        };
        let mut response = std::pin::pin!(reader.read());
        for _ in 0..timeout_steps(len_bytes) {
            match tokio::time::timeout(timeout, &mut response).await {
                Ok(Ok(Some(response))) => return leader_reply::decode(response),
                Err(_)
                    if net
                        .link(to)
                        .since_contact
                        .is_some_and(|since| since < STREAM_IDLE_TIMEOUT) => {}
                _ => break,
            }
        }
        Err(ProposeError::OutcomeUnknown)
    }

    /// Receives a snapshot file. Deletes the file if the stream fails or the content does not match `digest`.
    async fn receive_file(
        &self,
        digest: &SnapshotChecksum,
        reader: &mut BulkReader,
    ) -> io::Result<SnapshotUpload> {
        let mut upload = self.upload()?;
        let (chunks, mut received) = mpsc::channel::<Bytes>(CHUNK_BUFFER);
        let writing = tokio::task::spawn_blocking(move || {
            while let Some(chunk) = received.blocking_recv() {
                upload.write(&chunk)?;
            }
            io::Result::Ok(upload)
        });
        while let Some(chunk) = with_idle_timeout(reader.read()).await? {
            if chunks.send(chunk).await.is_err() {
                // The disk write failed. The error is returned below.
                break;
            }
        }
        drop(chunks);
        let upload = writing.await.map_err(io::Error::other)??;
        if upload.digest() != *digest {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "received snapshot file does not match its SHA-256 checksum",
            ));
        }
        Ok(upload)
    }

    /// Handles an incoming stream that stages, restores or fetches a snapshot file.
    pub(crate) async fn handle_stream(
        self: Arc<Self>,
        from: Arc<RemotePeer>,
        kind: u16,
        head: Bytes,
        mut stream: BulkStream,
    ) {
        let head = SnapshotFileHeader::decode(head).unwrap_or_default();
        let Ok(digest) = SnapshotChecksum::try_from(&*head.sha256) else {
            return;
        };
        if kind == rpc_kind::SNAPSHOT_FETCH {
            let path = self.staging.path(&digest);
            // Closing the stream signals to the peer that this server does not have the file.
            if let Err(error) = write_file(&path, &mut stream.writer).await {
                let (peer, peer_id) = (&from.identity.name, from.identity.raft_id);
                tracing::debug!(peer, %peer_id, %error, "failed to serve snapshot file to peer");
            }
            return;
        }
        if kind == rpc_kind::SNAPSHOT_RESTORE && !self.replica.raft_status.is_serving() {
            self.reply(&from, Err(ProposeError::NoLeader), &mut stream.writer)
                .await;
            return;
        }
        let done = match self.receive_file(&digest, &mut stream.reader).await {
            Ok(upload) if kind == rpc_kind::SNAPSHOT_RESTORE => {
                let is_allowed = || head.token.as_deref().is_none_or(|token| self.may_restore(token));
                let restored = self.restore_on_leader(Some(&is_allowed), upload).await;
                restored.map_err(to_forwarded_error)
            }
            Ok(upload) => self.stage(upload).await.map_err(|error| to_staging_error(&error)),
            Err(error) => {
                // The sender reads the reason only after it has sent the whole file.
                while let Ok(Some(_)) = with_idle_timeout(stream.reader.read()).await {}
                if kind == rpc_kind::SNAPSHOT_STAGE {
                    Err(to_staging_error(&error.into()))
                } else {
                    Err(ProposeError::Refused(error.to_string()))
                }
            }
        };
        self.reply(&from, done, &mut stream.writer).await;
    }

    async fn reply(&self, to: &RemotePeer, done: Result<(), ProposeError>, writer: &mut BulkWriter) {
        let applied = self.replica.raft_status.applied_index().0;
        let reply = leader_reply::encode(done.map(|()| SnapshotFileReply { applied }));
        let sent = async {
            writer.write(&reply).await?;
            writer.finish().await
        };
        if let Err(error) = with_idle_timeout(sent).await {
            let (peer, peer_id) = (&to.identity.name, to.identity.raft_id);
            tracing::debug!(peer, %peer_id, %error, "failed to respond to snapshot file transfer");
        }
    }

    /// Loads and persists a snapshot file that the leader is about to restore.
    async fn stage(self: &Arc<Self>, upload: SnapshotUpload) -> Result<(), RestoreError> {
        // The leader waits for the slowest server about this long, so the restore has been abandoned by then.
        let max_age = 2 * STAGE_TIMEOUT * timeout_steps(upload.len_bytes());
        let restorer = Arc::clone(self);
        let stage = move || {
            restorer
                .staging
                .stage_admitted(upload, &restorer.replica.value_loader())
        };
        tokio::task::spawn_blocking(stage)
            .await
            .map_err(io::Error::other)??;
        let weak = Arc::downgrade(self);
        tokio::spawn(async move {
            tokio::time::sleep(max_age).await;
            if let Some(restorer) = weak.upgrade() {
                tokio::task::spawn_blocking(move || restorer.staging.unload_older_than(max_age));
            }
        });
        Ok(())
    }

    /// Sends a staged snapshot file to all other members. Returns the number of voters that have it, including
    /// this server. Fails if a voter lacks disk space, because the restore would block that voter's apply stage.
    pub(crate) async fn distribute(&self, staged: &StagedSnapshot) -> Result<usize, RestoreError> {
        let membership = self.replica.membership();
        let others = membership.servers().map(|server| RaftId(server.raft_id));
        let others = others.filter(|id| *id != self.replica.me);
        let sent = others.map(|to| async move {
            let sent = self
                .send_file(
                    to,
                    rpc_kind::SNAPSHOT_STAGE,
                    &encode_head(&staged.digest, None),
                    &staged.path,
                )
                .await;
            if let Err(ProposeError::Refused(reason) | ProposeError::Storage(reason)) = &sent {
                tracing::warn!(
                    peer = self.replica.membership().name(to),
                    peer_id = %to,
                    reply = reason,
                    "failed to stage snapshot for restore on peer"
                );
            }
            (to, sent)
        });
        let staged_on = futures_util::future::join_all(sent).await;
        let is_voter = |id: &RaftId| membership.members().voters().any(|voter| voter == *id);
        let mut staged_count = 1;
        for (voter, sent) in staged_on.into_iter().filter(|(id, _)| is_voter(id)) {
            match sent {
                Ok(_) => staged_count += 1,
                Err(ProposeError::Storage(reason)) => {
                    let name = membership.name(voter).unwrap_or("unknown");
                    return Err(RestoreError::Leader(format!(
                        "failed to stage the snapshot on server {name}: {reason}"
                    )));
                }
                Err(_) => {}
            }
        }
        Ok(staged_count)
    }

    /// Fetches and stages the snapshot file for the restore entry at `index`, retrying until a server provides it.
    /// Returns `false` if this server shuts down first.
    pub(crate) async fn fetch(self: Arc<Self>, digest: SnapshotChecksum, index: LogIndex) -> bool {
        let mut attempts = 0;
        while !self.replica.raft_status.is_stopping() {
            let membership = self.replica.membership();
            for server in membership
                .servers()
                .filter(|server| server.raft_id != self.replica.me.0)
            {
                match self.fetch_from(RaftId(server.raft_id), &digest).await {
                    Ok(()) => {
                        tracing::info!(
                            peer = server.name,
                            peer_id = server.raft_id,
                            "fetched snapshot file for restore"
                        );
                        self.replica.rebuild.withdraw();
                        return true;
                    }
                    Err(error) => {
                        tracing::debug!(peer = server.name, peer_id = server.raft_id, %error, "failed to fetch snapshot file");
                    }
                }
            }
            attempts += 1;
            if attempts == FETCH_ATTEMPTS_BEFORE_REBUILD {
                tracing::error!(
                    index = index.0,
                    "failed to fetch the snapshot file of a committed restore from any server; applying no entries \
                     until one provides it, or the others have a quorum without this server and can rebuild it"
                );
                self.replica
                    .rebuild
                    .request(RebuildReason::MissingRestoreFile(index));
            }
            tokio::time::sleep(FETCH_RETRY_DELAY).await;
        }
        false
    }

    async fn fetch_from(self: &Arc<Self>, from: RaftId, digest: &SnapshotChecksum) -> io::Result<()> {
        let peers = self.transport.peers().ok_or(io::ErrorKind::NotConnected)?;
        let stream = peers
            .open_bulk_stream(from, rpc_kind::SNAPSHOT_FETCH, &encode_head(digest, None))
            .await;
        let mut stream = stream.map_err(io::Error::other)?;
        let upload = self.receive_file(digest, &mut stream.reader).await?;
        let restorer = Arc::clone(self);
        let staged = tokio::task::spawn_blocking(move || restorer.staging.persist(&upload)).await;
        staged.map_err(io::Error::other)?.map(drop)
    }
}
