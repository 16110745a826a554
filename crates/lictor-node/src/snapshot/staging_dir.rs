//! The staging directory, which holds uploaded snapshot files until their restore is durable.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use lictor_archive::{ArchiveError, SnapshotContents};
use lictor_core::DiskUsage;
use lictor_proto::Sha256;
use lictor_state::{State, ValueLoader};
use lictor_telemetry::Counter;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::metrics::QueueStats;
use crate::snapshot::restore_error::RestoreError;
use crate::write::state_quota::StateQuota;

/// SHA-256 checksum of a snapshot file.
pub(crate) type SnapshotChecksum = [u8; 32];

/// Number of bytes written between checks of the free disk space, and between fsyncs.
const SPACE_CHECK_BYTES: u64 = 16 << 20;
/// Maximum number of concurrent snapshot uploads. Each can be as large as the state.
const UPLOADS_MAX: usize = 8;
/// File extension of incomplete uploads.
const PARTIAL_EXTENSION: &str = "new";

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
    refused_uploads: Counter,

    /// Held while files are renamed into or pruned from the directory.
    dir_lock: Mutex<()>,
    /// Held while a file is read, so that the values of only one file are written at a time.
    load_lock: Mutex<()>,
    /// The decoded contents of the snapshot being restored, so that the apply stage need not read the file
    /// again.
    loaded: Mutex<Option<LoadedFile>>,
}

#[derive(Debug)]
struct LoadedFile {
    digest: SnapshotChecksum,
    state: State,
    since: Instant,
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
            refused_uploads: Counter::new(),
            dir_lock: Mutex::default(),
            load_lock: Mutex::default(),
            loaded: Mutex::new(None),
        }
    }

    /// Returns the use of the limit on concurrent uploads.
    pub(crate) fn upload_stats(&self) -> QueueStats {
        QueueStats {
            name: "snapshot_uploads",
            depth: UPLOADS_MAX - self.slots.available_permits(),
            limit: Some(UPLOADS_MAX),
            rejected: Some(self.refused_uploads.get()),
        }
    }

    /// Returns the contents of a staged snapshot. Reads the file if they are not cached, as after a restart.
    pub(crate) fn take(
        &self,
        digest: &SnapshotChecksum,
        values: &ValueLoader,
    ) -> Result<State, RestoreError> {
        let _load_guard = self.load_lock.lock();
        if let Some(loaded) = self.loaded.lock().take_if(|loaded| loaded.digest == *digest) {
            return Ok(loaded.state);
        }
        let file = File::open(self.path(digest))?;
        Ok(lictor_archive::read_with(file, values, u64::MAX)?.state)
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
    /// contents require. Fails if the contents exceed `quota`. The caller must hold the restorer's lock.
    pub(super) fn stage(
        &self,
        mut upload: SnapshotUpload,
        values: &ValueLoader,
        quota: &StateQuota,
    ) -> Result<(StagedSnapshot, u32), RestoreError> {
        let _load_guard = self.load_lock.lock();
        let contents = match self.load(&mut upload, values, quota.restore_max_bytes()) {
            Err(RestoreError::Invalid(error @ ArchiveError::TooLarge(limit_bytes))) => {
                quota.admit_restore_memory(limit_bytes + 1)?;
                // The quota was raised during the load.
                return Err(error.into());
            }
            contents => contents?,
        };
        let version = contents.min_cluster_version();
        let SnapshotContents { state, skipped, .. } = contents;
        quota.admit_restore(&state)?;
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
        self.cache(staged.digest, state);
        Ok((staged, version))
    }

    /// Persists a file that the leader has admitted, and caches its contents.
    pub(super) fn stage_admitted(
        &self,
        mut upload: SnapshotUpload,
        values: &ValueLoader,
    ) -> Result<(), RestoreError> {
        let _load_guard = self.load_lock.lock();
        let state = self.load(&mut upload, values, u64::MAX)?.state;
        self.cache(self.persist(&upload)?.digest, state);
        Ok(())
    }

    /// Reads an upload, after releasing the contents of any earlier one.
    fn load(
        &self,
        upload: &mut SnapshotUpload,
        values: &ValueLoader,
        memory_max_bytes: u64,
    ) -> Result<SnapshotContents, RestoreError> {
        self.unload();
        upload.temp_file.seek(io::SeekFrom::Start(0))?;
        Ok(lictor_archive::read_with(
            &mut upload.temp_file,
            values,
            memory_max_bytes,
        )?)
    }

    /// Caches the contents of a snapshot file for the next [`Self::take`].
    pub(crate) fn cache(&self, digest: SnapshotChecksum, state: State) {
        let since = Instant::now();
        *self.loaded.lock() = Some(LoadedFile { digest, state, since });
    }

    /// Persists an upload under its checksum.
    pub(crate) fn persist(&self, upload: &SnapshotUpload) -> io::Result<StagedSnapshot> {
        let digest = upload.digest();
        let path = self.path(&digest);
        // Lock the staging directory, because snapshot files from other servers may be persisted
        // concurrently.
        let _dir_guard = self.dir_lock.lock();
        if !path.exists() {
            self.prune()?;
        }
        lictor_fs::persist(&upload.temp_file.file, &upload.temp_file.path, &path)?;
        Ok(StagedSnapshot { digest, path })
    }

    /// Starts an upload into a new temporary file. The size of the checkpoint determines the disk reserve.
    pub(super) fn create_upload(&self, checkpoint_bytes: u64) -> io::Result<SnapshotUpload> {
        Ok(SnapshotUpload {
            temp_file: self.create_temp_file(checkpoint_bytes)?,
            digest: Sha256::default(),
            len_bytes: 0,
        })
    }

    /// Creates a temporary file for an upload.
    fn create_temp_file(&self, checkpoint_bytes: u64) -> io::Result<TempFile> {
        let slot = Arc::clone(&self.slots).try_acquire_owned();
        let slot = slot.map_err(|_| {
            self.refused_uploads.inc();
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
            checkpoint_bytes,
            bytes_until_space_check: 0,
            _slot: slot,
        })
    }

    /// Drops the cached contents of the staged snapshot. The file is kept, because a restart may need it.
    pub(super) fn unload(&self) {
        self.unload_older_than(Duration::ZERO);
    }

    /// Like [`Self::unload`], but keeps contents that were cached less than `age` ago.
    pub(super) fn unload_older_than(&self, age: Duration) {
        let expired = self.loaded.lock().take_if(|loaded| loaded.since.elapsed() >= age);
        // Free the state after the mutex is released.
        drop(expired);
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

    /// Returns the number of bytes received so far.
    pub(crate) fn len_bytes(&self) -> u64 {
        self.len_bytes
    }

    /// Returns the path of the temporary file.
    pub(crate) fn path(&self) -> &Path {
        &self.temp_file.path
    }

    /// Appends bytes to the upload. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::StorageFull`] if the disk is nearly full, or any other I/O error.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.digest.update(bytes);
        self.temp_file.write_all(bytes)?;
        self.len_bytes += bytes.len() as u64;
        Ok(())
    }
}

/// A temporary file in the staging directory that is deleted when dropped.
#[derive(Debug)]
pub(crate) struct TempFile {
    file: File,
    path: PathBuf,
    checkpoint_bytes: u64,
    /// Number of bytes that may be written before the next check of the free disk space.
    bytes_until_space_check: u64,
    _slot: OwnedSemaphorePermit,
}

impl TempFile {
    fn check_free_space(&self) -> io::Result<()> {
        let stats = rustix::fs::fstatvfs(&self.file)?;
        let usage = DiskUsage {
            total_bytes: stats.f_blocks * stats.f_frsize,
            free_bytes: stats.f_bavail * stats.f_frsize,
            checkpoint_bytes: self.checkpoint_bytes,
            ..DiskUsage::default()
        };
        if usage.spare_bytes() < SPACE_CHECK_BYTES {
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
            // A single fsync of a large snapshot would block those of the Raft log on the same disk, for long enough that the
            // leader gives up its leadership.
            self.file.sync_data()?;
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
