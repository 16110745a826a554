//! Transfers snapshot files between servers during a snapshot restore.
//!
//! ```text
//! PUT /v1/snapshot ─at a follower─> SNAPSHOT_RESTORE ─> leader stages the file ─SNAPSHOT_STAGE─> other members stage it
//!                                                       staged on a quorum: Restore{digest} is proposed
//! a member reaches the entry without the file: apply blocks ─SNAPSHOT_FETCH─> any member that has the file
//!                                                           ─FETCH_STATE────> else any member that applied the entry
//! ```
//! A blocked member always makes progress. A quorum persists the file before the entry is proposed, and each
//! server keeps the last two files that it staged. The leader distributes no further files until it has
//! applied the entry. So if every server has deleted the file, some server has a state that already includes
//! the restore.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_peer::{BulkReader, BulkStream, BulkWriter, NotSent};
use lictor_proto::v1::archive_reply::Result as Done;
use lictor_proto::v1::{ArchiveHead, ArchiveReply};
use lictor_proto::{LogIndex, RaftId};
use lictor_state::State;
use prost::Message as _;
use tokio::io::AsyncReadExt as _;
use tokio::sync::mpsc;

use super::stall::moving;
use super::{compare, kind};
use crate::node::Shared;
use crate::restore::{Digest, Staged};
use crate::{Node, ProposeError, RestoreError, Upload};

/// Time that a server has to fsync a received snapshot file and respond.
const STAGED_WITHIN: Duration = Duration::from_secs(60);
/// Time that the leader has to verify, distribute and apply a received snapshot file and respond.
const RESTORED_WITHIN: Duration = Duration::from_secs(600);
/// Delay before asking all members for a snapshot file again.
const FETCH_AGAIN: Duration = Duration::from_secs(1);
/// Number of chunks buffered between the connection and the disk.
const PIECES: usize = 4;
const PIECE_BYTES: usize = 256 * 1024;

/// The result of sending a snapshot file to another server.
pub(crate) enum Sent {
    Answered(ArchiveReply),
    /// The file was not delivered and had no effect.
    Lost,
    /// The file was delivered, but no valid response arrived.
    Unknown,
}

/// Streams a snapshot file to a server and waits for the response.
pub(crate) async fn send(shared: &Shared, to: RaftId, kind: u16, digest: &Digest, path: &Path) -> Sent {
    let Some(net) = shared.net.get() else {
        return Sent::Lost;
    };
    let opened: Result<BulkStream, NotSent> = net.peers.bulk(to, kind, &head(digest)).await;
    let Ok(BulkStream {
        mut reader,
        mut writer,
    }) = opened
    else {
        return Sent::Lost;
    };
    if let Err(error) = pour(path, &mut writer).await {
        tracing::debug!(%to, %error, "an archive could not be sent");
        // The receiver discards an incomplete stream.
        return Sent::Lost;
    }
    let time = if kind == kind::ARCHIVE_RESTORE {
        RESTORED_WITHIN
    } else {
        STAGED_WITHIN
    };
    let answer = tokio::time::timeout(time, reader.read()).await;
    match answer {
        Ok(Ok(Some(answer))) => ArchiveReply::decode(answer).map_or(Sent::Unknown, Sent::Answered),
        _ => Sent::Unknown,
    }
}

fn head(digest: &Digest) -> Vec<u8> {
    let sha256 = Bytes::copy_from_slice(digest);
    ArchiveHead { sha256 }.encode_to_vec()
}

/// Writes the file to the stream and finishes the stream.
async fn pour(path: &Path, writer: &mut BulkWriter) -> io::Result<()> {
    let mut file = tokio::fs::File::open(path).await?;
    let mut piece = vec![0; PIECE_BYTES];
    loop {
        let count = file.read(&mut piece).await?;
        if count == 0 {
            return moving(writer.finish()).await;
        }
        moving(writer.write(&piece[..count])).await?;
    }
}

/// Receives a snapshot file. Deletes the file if the stream fails or the content does not match `digest`.
async fn receive(node: &Node, digest: &Digest, reader: &mut BulkReader) -> io::Result<Upload> {
    let mut upload = node.upload()?;
    let (pieces, mut arrived) = mpsc::channel::<Bytes>(PIECES);
    let writing = tokio::task::spawn_blocking(move || {
        while let Some(piece) = arrived.blocking_recv() {
            upload.write(&piece)?;
        }
        io::Result::Ok(upload)
    });
    while let Some(piece) = moving(reader.read()).await? {
        if pieces.send(piece).await.is_err() {
            // The disk write failed. The error is returned below.
            break;
        }
    }
    drop(pieces);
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
pub(super) async fn answer(node: Node, kind: u16, head: Bytes, mut stream: BulkStream) {
    let digest = ArchiveHead::decode(head).ok();
    let Some(digest) = digest.and_then(|head| Digest::try_from(&*head.sha256).ok()) else {
        return;
    };
    if kind == kind::ARCHIVE_FETCH {
        let path = node.shared().staging.path(&digest);
        // Closing the stream signals to the peer that this server does not have the file.
        if let Err(error) = pour(&path, &mut stream.writer).await {
            tracing::debug!(%error, "failed to serve snapshot file to peer");
        }
        return;
    }
    if kind == kind::ARCHIVE_RESTORE && !node.shared().progress.is_serving() {
        reply(&node, Done::NotLeader(true), &mut stream.writer).await;
        return;
    }
    let done = match receive(&node, &digest, &mut stream.reader).await {
        Ok(upload) if kind == kind::ARCHIVE_RESTORE => restored(node.restore_here(upload).await),
        Ok(upload) => match stage(&node, upload).await {
            Ok(()) => Done::Done(true),
            Err(error) => Done::Refused(error.to_string()),
        },
        Err(error) => Done::Refused(error.to_string()),
    };
    reply(&node, done, &mut stream.writer).await;
}

fn restored(result: Result<(), RestoreError>) -> Done {
    match result {
        Ok(()) => Done::Done(true),
        Err(RestoreError::Propose(ProposeError::NoLeader)) => Done::NotLeader(true),
        Err(RestoreError::Propose(ProposeError::OutcomeUnknown | ProposeError::Stopping)) => {
            Done::Unknown(true)
        }
        Err(error) => Done::Refused(error.to_string()),
    }
}

async fn reply(node: &Node, done: Done, writer: &mut BulkWriter) {
    let reply = ArchiveReply {
        applied: node.shared().progress.applied_index().0,
        result: Some(done),
    };
    let sent = async {
        writer.write(&reply.encode_to_vec()).await?;
        writer.finish().await
    };
    if let Err(error) = moving(sent).await {
        tracing::debug!(%error, "failed to respond to snapshot file transfer");
    }
}

/// Persists a snapshot file that another server has already verified.
async fn stage(node: &Node, upload: Upload) -> io::Result<()> {
    let shared = Arc::clone(node.shared());
    let staged = tokio::task::spawn_blocking(move || shared.staging.keep(&upload)).await;
    staged.map_err(io::Error::other)?.map(|_| ())
}

/// Sends a staged snapshot file to all other members. Returns the number of voters that have it, including
/// this server.
pub(crate) async fn spread(node: &Node, staged: &Staged) -> usize {
    let roster = node.roster();
    let others = roster.servers().map(|server| RaftId(server.raft_id));
    let others = others.filter(|id| *id != node.raft_id());
    let sent = others.map(|to| async move {
        let sent = send(
            node.shared(),
            to,
            kind::ARCHIVE_STAGE,
            &staged.digest,
            &staged.path,
        )
        .await;
        let has_it = matches!(
            &sent,
            Sent::Answered(ArchiveReply {
                result: Some(Done::Done(true)),
                ..
            })
        );
        if let Sent::Answered(ArchiveReply {
            result: Some(Done::Refused(why)),
            ..
        }) = sent
        {
            tracing::warn!(%to, why, "a server does not take an archive");
        }
        has_it.then_some(to)
    });
    let have_it = futures_util::future::join_all(sent).await;
    let is_voter = |id: &RaftId| roster.members().voters().any(|voter| voter == *id);
    1 + have_it.into_iter().flatten().filter(is_voter).count()
}

/// The data fetched for an apply thread that reached a restore entry without having the snapshot file.
pub(crate) enum Fetched {
    /// The snapshot file was fetched and is now staged.
    Archive,
    /// No server had the file, so this is the state of a server that has applied the restore.
    State(Box<State>),
}

/// Fetches the snapshot file for the restore entry at `index`, or else a state that includes the entry.
/// Retries until it succeeds. Returns `None` if the server shuts down.
pub(crate) async fn fetch(shared: Arc<Shared>, digest: Digest, index: LogIndex) -> Option<Fetched> {
    let node = Node::of(shared);
    while !node.shared().progress.is_stopping() {
        let roster = node.roster();
        for server in roster
            .servers()
            .filter(|server| server.raft_id != node.raft_id().0)
        {
            match fetch_from(&node, RaftId(server.raft_id), &digest).await {
                Ok(()) => {
                    tracing::info!(from = server.name, "fetched the archive of a restore");
                    return Some(Fetched::Archive);
                }
                Err(error) => tracing::debug!(from = server.name, %error, "no archive from there"),
            }
        }
        if let Some(state) = compare::fetch_from_any(node.shared(), index).await {
            return Some(Fetched::State(Box::new(state)));
        }
        tokio::time::sleep(FETCH_AGAIN).await;
    }
    None
}

async fn fetch_from(node: &Node, from: RaftId, digest: &Digest) -> io::Result<()> {
    let peers = node.peers().ok_or(io::ErrorKind::NotConnected)?;
    let stream = peers.bulk(from, kind::ARCHIVE_FETCH, &head(digest)).await;
    let mut stream = stream.map_err(io::Error::other)?;
    let upload = receive(node, digest, &mut stream.reader).await?;
    stage(node, upload).await
}

impl Node {
    /// Forwards an uploaded snapshot file to `leader` for restoring. Returns [`ProposeError::NoLeader`] if
    /// that server is unreachable or is not the leader.
    pub(crate) async fn restore_at(
        &self,
        leader: RaftId,
        upload: &Upload,
    ) -> Result<Result<(), RestoreError>, ProposeError> {
        let shared = self.shared();
        let sent = send(
            shared,
            leader,
            kind::ARCHIVE_RESTORE,
            &upload.digest(),
            upload.path(),
        )
        .await;
        let (done, applied) = match sent {
            Sent::Answered(ArchiveReply {
                result: Some(done),
                applied,
            }) => (done, applied),
            Sent::Answered(_) | Sent::Unknown => return Err(ProposeError::OutcomeUnknown),
            Sent::Lost => return Err(ProposeError::NoLeader),
        };
        match done {
            Done::Done(_) => {
                // The restore has succeeded even if this server does not catch up before the deadline.
                let deadline = Instant::now() + RESTORED_WITHIN;
                let _ = self.caught_up(LogIndex(applied), deadline).await;
                Ok(Ok(()))
            }
            Done::NotLeader(_) => Err(ProposeError::NoLeader),
            Done::Refused(text) => Ok(Err(RestoreError::Leader(text))),
            Done::Unknown(_) => Err(ProposeError::OutcomeUnknown),
        }
    }
}
