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
//! Only the apply stage changes the state, and it does no network I/O. If the file is missing, it blocks
//! until a task has fetched it from another server (see `cluster::restore_transfer`). In a cluster, each
//! server keeps the last two files for that purpose. A server that lags further fetches the whole state
//! instead.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use lictor_archive::{ArchiveError, SnapshotContents, SnapshotMetadata, SnapshotServer, SnapshotWriter};
use lictor_proto::Command;
use lictor_proto::Sha256;
use lictor_proto::v1::Restore;
use lictor_state::{Outcome, State};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::cluster::restore_transfer;
use crate::pipeline::SPACE_MIN_BYTES;
use crate::{Node, ProposeError};

/// SHA-256 checksum of a snapshot file.
pub(crate) type SnapshotChecksum = [u8; 32];

/// Maximum size of an uploaded snapshot file.
const UPLOAD_MAX_BYTES: u64 = 16 << 30;
/// Number of bytes written between checks of the free disk space.
const SPACE_CHECK_BYTES: u64 = 16 << 20;
/// Maximum number of concurrent snapshot uploads. Each can be as large as the state.
const UPLOADS_MAX: usize = 8;
/// File extension of incomplete uploads.
const PARTIAL_EXTENSION: &str = "new";

/// The reason why a snapshot restore failed. The state is unchanged, except after [`RestoreError::Propose`]
/// with an unknown outcome.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The file is not a snapshot or is corrupt.
    #[error(transparent)]
    Invalid(#[from] ArchiveError),
    /// The file could not be stored in the staging directory.
    #[error("failed to stage snapshot file: {0}")]
    Staging(#[from] io::Error),
    /// The leader rejected the snapshot, or it could not be staged on a quorum.
    #[error("{0}")]
    Leader(String),
    /// The restore entry could not be committed.
    #[error(transparent)]
    Propose(#[from] ProposeError),
}

/// A snapshot file that is durably stored in the staging directory.
#[derive(Debug)]
pub(crate) struct StagedSnapshot {
    pub(crate) digest: SnapshotChecksum,
    pub(crate) path: PathBuf,
}

/// The staging directory for snapshot files that are waiting to be applied.
#[derive(Debug)]
pub(crate) struct StagingDir {
    dir: PathBuf,
    /// Limits the number of concurrent uploads.
    slots: Arc<Semaphore>,
    /// Serializes restores.
    restore_lock: tokio::sync::Mutex<()>,
    /// Held while files are renamed into or pruned from the directory.
    dir_lock: Mutex<()>,
    /// The decoded contents of the snapshot being restored, so that the apply stage need not read the file
    /// again.
    loaded: Mutex<Option<(SnapshotChecksum, State)>>,
}

impl StagingDir {
    /// Opens the staging directory `dir`, which is created on the first upload. Removes incomplete files left
    /// by a crash.
    pub(crate) fn new(dir: PathBuf) -> Self {
        let is_partial = |path: &PathBuf| {
            path.extension()
                .is_some_and(|extension| extension == PARTIAL_EXTENSION)
        };
        let entries = fs::read_dir(&dir).into_iter().flatten().flatten();
        for path in entries.map(|entry| entry.path()).filter(is_partial) {
            if let Err(error) = fs::remove_file(&path) {
                tracing::warn!(path = %path.display(), %error, "failed to remove incomplete snapshot file");
            }
        }
        Self {
            dir,
            slots: Arc::new(Semaphore::new(UPLOADS_MAX)),
            restore_lock: tokio::sync::Mutex::new(()),
            dir_lock: Mutex::default(),
            loaded: Mutex::new(None),
        }
    }

    /// Returns the contents of a staged snapshot. Reads the file if they are not cached, as on a follower or
    /// after a restart.
    pub(crate) fn take(&self, digest: &SnapshotChecksum) -> Result<State, RestoreError> {
        if let Some((_, state)) = self.loaded.lock().take_if(|(loaded, _)| loaded == digest) {
            return Ok(state);
        }
        let file = File::open(self.path(digest))?;
        Ok(lictor_archive::read(file)?.state)
    }

    /// Deletes a staged snapshot file that is no longer needed.
    pub(crate) fn remove(&self, digest: &SnapshotChecksum) {
        let path = self.path(digest);
        if let Err(error) = fs::remove_file(&path)
            && error.kind() != ErrorKind::NotFound
        {
            tracing::warn!(path = %path.display(), %error, "failed to remove staged snapshot file");
        }
    }

    /// Returns the path of the staged file with this checksum. The file may not exist.
    pub(crate) fn path(&self, digest: &SnapshotChecksum) -> PathBuf {
        self.dir.join(hex::encode(digest))
    }

    /// Deletes all staged files except the newest, whose restore may not be durable on all servers yet.
    fn prune(&self) -> io::Result<()> {
        fs::create_dir_all(&self.dir)?;
        let mut staged = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            if entry.path().extension().is_none() {
                staged.push((entry.metadata()?.modified()?, entry.path()));
            }
        }
        staged.sort_unstable();
        staged.pop();
        for (_, path) in staged {
            fs::remove_file(path)?;
        }
        Ok(())
    }

    /// Verifies an upload, persists it and caches its contents. Also returns the cluster version that the
    /// contents require. The caller must hold `restore_lock`.
    fn stage(&self, mut upload: SnapshotUpload) -> Result<(StagedSnapshot, u32), RestoreError> {
        upload.temp_file.seek(io::SeekFrom::Start(0))?;
        let contents = lictor_archive::read(&mut upload.temp_file)?;
        let version = contents.min_cluster_version();
        let SnapshotContents { state, skipped, .. } = contents;
        if !skipped.is_empty() {
            let kinds: Vec<_> = skipped
                .iter()
                .map(|(kind, count)| format!("{kind} ({count})"))
                .collect();
            tracing::warn!(
                kinds = kinds.join(", "),
                "snapshot contains unsupported record types, which will not be restored"
            );
        }
        let staged = self.persist(&upload)?;
        *self.loaded.lock() = Some((staged.digest, state));
        Ok((staged, version))
    }

    /// Persists an upload under its checksum.
    pub(crate) fn persist(&self, upload: &SnapshotUpload) -> io::Result<StagedSnapshot> {
        let digest = upload.digest();
        let path = self.path(&digest);
        // Serialize with uploads that arrive from other servers.
        let _dir_guard = self.dir_lock.lock();
        if !path.exists() {
            self.prune()?;
        }
        lictor_fs::persist(&upload.temp_file.file, &upload.temp_file.path, &path)?;
        Ok(StagedSnapshot { digest, path })
    }

    /// Creates a temporary file for an upload.
    fn create_temp_file(&self) -> io::Result<TempFile> {
        let slot = Arc::clone(&self.slots).try_acquire_owned();
        let slot = slot.map_err(|_| {
            io::Error::new(
                ErrorKind::ResourceBusy,
                "too many concurrent snapshot uploads; try again later",
            )
        })?;
        fs::create_dir_all(&self.dir)?;
        let path = self
            .dir
            .join(format!("{}.{PARTIAL_EXTENSION}", uuid::Uuid::new_v4()));
        let file = File::options()
            .read(true)
            .write(true)
            .create_new(true)
            .open(&path)?;
        Ok(TempFile {
            file,
            path,
            bytes_until_space_check: 0,
            _slot: slot,
        })
    }

    /// Drops the cached contents. The file is kept, because a restart may need it.
    fn unload(&self) {
        *self.loaded.lock() = None;
    }
}

impl Drop for StagingDir {
    fn drop(&mut self) {
        // This removes the directory only if it exists and is empty.
        let _ = fs::remove_dir(&self.dir);
    }
}

/// A snapshot file that is being uploaded. Dropping it deletes the file.
#[derive(Debug)]
pub struct SnapshotUpload {
    temp_file: TempFile,
    digest: Sha256,
    len_bytes: u64,
}

impl SnapshotUpload {
    /// Returns the SHA-256 checksum of the bytes received so far.
    pub(crate) fn digest(&self) -> SnapshotChecksum {
        self.digest.clone().finalize()
    }

    /// Returns the path of the temporary file.
    pub(crate) fn path(&self) -> &Path {
        &self.temp_file.path
    }

    /// Appends bytes to the upload. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::StorageFull`] if the disk is nearly full, [`ErrorKind::FileTooLarge`] if the
    /// upload exceeds 16 GiB, or any other I/O error.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        let len_bytes = self.len_bytes + bytes.len() as u64;
        if len_bytes > UPLOAD_MAX_BYTES {
            return Err(ErrorKind::FileTooLarge.into());
        }
        self.digest.update(bytes);
        self.temp_file.write_all(bytes)?;
        self.len_bytes = len_bytes;
        Ok(())
    }
}

impl Node {
    /// Starts the upload of a snapshot file for [`Self::restore`].
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::ResourceBusy`] if too many uploads are in progress, or any I/O error from
    /// creating the file.
    pub fn upload(&self) -> io::Result<SnapshotUpload> {
        Ok(SnapshotUpload {
            temp_file: self.shared().staging.create_temp_file()?,
            digest: Sha256::default(),
            len_bytes: 0,
        })
    }

    /// Restores a snapshot atomically on the whole cluster, forwarding it to the leader if necessary. The
    /// restore continues even if the future is cancelled.
    ///
    /// # Errors
    ///
    /// Returns a [`RestoreError`] if the snapshot is invalid, cannot be staged on a quorum, or cannot be
    /// committed.
    pub async fn restore(&self, upload: SnapshotUpload) -> Result<(), RestoreError> {
        let node = self.clone();
        let task = tokio::spawn(async move { node.restore_via_leader(upload).await });
        task.await
            .unwrap_or_else(|error| Err(io::Error::other(error).into()))
    }

    async fn restore_via_leader(&self, upload: SnapshotUpload) -> Result<(), RestoreError> {
        let done = self.retry_on_leader(|leader, _| {
            let upload = &upload;
            async move {
                match leader {
                    None => Ok(None),
                    Some(leader) => self.forward_restore(leader, upload).await.map(Some),
                }
            }
        });
        match done.await? {
            Some(done) => done,
            None => self.restore_on_leader(upload).await,
        }
    }

    /// Restores a snapshot. Must be called on the leader.
    pub(crate) async fn restore_on_leader(&self, upload: SnapshotUpload) -> Result<(), RestoreError> {
        let shared = self.shared();
        let _restore_guard = shared.staging.restore_lock.lock().await;
        let staging = Arc::clone(shared);
        let staged = tokio::task::spawn_blocking(move || staging.staging.stage(upload)).await;
        let (staged, version) = staged.map_err(io::Error::other)??;
        let restored = match self.check_cluster_version(version) {
            Ok(()) => self.distribute_and_propose(&staged).await,
            Err(refused) => Err(refused.into()),
        };
        shared.staging.unload();
        let is_unknown = matches!(restored, Err(RestoreError::Propose(ProposeError::OutcomeUnknown)));
        if restored.is_err() && !is_unknown {
            shared.staging.remove(&staged.digest);
        }
        restored
    }

    async fn distribute_and_propose(&self, staged: &StagedSnapshot) -> Result<(), RestoreError> {
        let voters = self.membership().members().voters().count();
        let staged_count = restore_transfer::distribute(self, staged).await;
        if staged_count <= voters / 2 {
            return Err(RestoreError::Leader(format!(
                "failed to stage the snapshot on a quorum: only {staged_count} of {voters} voters \
                 accepted it"
            )));
        }
        let sha256 = staged.digest.to_vec().into();
        let outcome = self.propose(Command::Restore(Restore { sha256 })).await;
        match outcome {
            Ok(Outcome::Failed(error)) => Err(io::Error::other(error).into()),
            Ok(_) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Creates a snapshot of the current state without blocking writes. Blocks the calling thread for a pass
    /// over all rows.
    ///
    /// # Errors
    ///
    /// Returns an error if the state is too large for the snapshot format.
    pub fn save(&self) -> io::Result<SnapshotWriter> {
        let state = Arc::clone(&self.view());
        let identity = self.identity();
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

/// A temporary file in the staging directory that is deleted when dropped.
#[derive(Debug)]
pub(crate) struct TempFile {
    file: File,
    path: PathBuf,
    /// Number of bytes that may be written before the next check of the free disk space.
    bytes_until_space_check: u64,
    _slot: OwnedSemaphorePermit,
}

impl TempFile {
    fn check_free_space(&self) -> io::Result<()> {
        let stats = rustix::fs::fstatvfs(&self.file)?;
        let min_free = SPACE_MIN_BYTES.min(stats.f_blocks * stats.f_frsize / 8);
        if stats.f_bavail * stats.f_frsize < min_free + SPACE_CHECK_BYTES {
            return Err(ErrorKind::StorageFull.into());
        }
        Ok(())
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        // The path no longer exists if the file was persisted. If the removal fails, the next start cleans
        // up.
        let _ = fs::remove_file(&self.path);
    }
}

impl io::Read for TempFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.file.read(buffer)
    }
}

impl io::Write for TempFile {
    /// Fails with [`ErrorKind::StorageFull`] before the disk is actually full, to leave space for the Raft
    /// log.
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.bytes_until_space_check == 0 {
            self.check_free_space()?;
            self.bytes_until_space_check = SPACE_CHECK_BYTES;
        }
        let written = self.file.write(bytes)?;
        self.bytes_until_space_check = self.bytes_until_space_check.saturating_sub(written as u64);
        Ok(written)
    }
    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl io::Seek for TempFile {
    fn seek(&mut self, to: io::SeekFrom) -> io::Result<u64> {
        self.file.seek(to)
    }
}
