//! Storage for snapshots and their backup logs: a local directory or a bucket in an S3-compatible object
//! store.
//!
//! | name | contents |
//! |---|---|
//! | `lictor-TIME-CLUSTER.snap` | a snapshot |
//! | `lictor-TIME-CLUSTER.SEGMENT.log` | a segment of that snapshot's backup log, numbered from 1 |
//!
//! `TIME` is the Unix time in nanoseconds at which the save started. `CLUSTER` is the end of the cluster's ID. It is
//! absent if the server has no such ID, like Consul.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::{self, File};
use std::io::{self, Seek as _};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use super::s3::{Bucket, S3Error};
use indicatif::ProgressBar;
use lictor_client::{Client, os_error};

use super::{CommandError, Ui, progress_bar, save_to};

/// Prefix of all snapshot and backup log file names.
const FILE_PREFIX: &str = "lictor-";
/// The number of characters of a cluster's ID in a file name. They are the last ones, which `lictor recover` changes.
const CLUSTER_CHARS: usize = 8;

/// Identifies a snapshot and its backup log. It is displayed as the start of their file names.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BackupId {
    pub(super) time_ns: u128,
    /// Empty if the cluster is unknown.
    pub(super) cluster: String,
}

impl BackupId {
    pub(super) fn new(time_ns: u128, cluster_id: &str) -> Self {
        let digits: Vec<_> = cluster_id.chars().filter(char::is_ascii_hexdigit).collect();
        let cluster = digits[digits.len().saturating_sub(CLUSTER_CHARS)..]
            .iter()
            .collect();
        Self { time_ns, cluster }
    }

    /// Returns the file name of a backup log segment.
    pub(super) fn log_name(&self, segment: u32) -> String {
        format!("{self}.{segment}.log")
    }

    /// Splits a file name into the ID and the text after the first dot.
    pub(super) fn parse(name: &str) -> Option<(Self, &str)> {
        let (stem, rest) = name.split_once('.')?;
        let fields = stem.strip_prefix(FILE_PREFIX)?;
        let (time_ns, cluster) = fields.split_once('-').unwrap_or((fields, ""));
        let id = Self::new(time_ns.parse().ok()?, cluster);
        let is_own = id.to_string() == stem && [0, CLUSTER_CHARS].contains(&cluster.len());
        is_own.then_some((id, rest))
    }
}

impl fmt::Display for BackupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if self.cluster.is_empty() { "" } else { "-" };
        write!(f, "{FILE_PREFIX}{}{separator}{}", self.time_ns, self.cluster)
    }
}

/// The destination to which the snapshot agent saves snapshots.
pub(super) struct SnapshotDestination {
    pub(super) storage: SnapshotStorage,
    /// If set, every snapshot is uploaded under this S3 key.
    pub(super) static_name: Option<String>,
    /// Directory for temporary files that are uploaded to a bucket.
    pub(super) scratch: PathBuf,
}

/// A local directory or an S3 bucket that holds snapshots and backup logs.
pub(super) enum SnapshotStorage {
    Directory(PathBuf),
    Bucket {
        bucket: Box<Bucket>,
        /// Prefix of all object keys, without a trailing slash.
        prefix: String,
    },
}

/// File names of one snapshot and its backup log.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct BackupFiles {
    pub(super) snapshot: Option<String>,
    /// Backup log segments, by segment number.
    pub(super) log: BTreeMap<u32, String>,
}

impl From<S3Error> for CommandError {
    fn from(error: S3Error) -> Self {
        Self(format!("Error storing snapshot: {error}"))
    }
}

impl SnapshotDestination {
    /// Creates the local directory that snapshots are written to, and its parents, if they are missing. Only the
    /// owner can access them, because a snapshot contains every token secret.
    pub(super) fn create_directory(&self) -> Result<(), CommandError> {
        let SnapshotStorage::Directory(dir) = &self.storage else {
            return Ok(());
        };
        let is_missing = |dir: &&Path| !dir.as_os_str().is_empty() && !dir.exists();
        let missing: Vec<_> = dir.ancestors().take_while(is_missing).collect();
        let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
        created.map_err(|error| {
            let (dir, reason) = (dir.display(), os_error(&error));
            CommandError(format!("Error creating directory {dir}: {reason}"))
        })?;
        for dir in missing {
            // As for the snapshot itself, the parent may be write-only or unable to fsync.
            let _ = lictor_fs::sync_parent(dir);
        }
        Ok(())
    }

    /// Saves and verifies a snapshot, and returns its location and index. The destination is unchanged on
    /// failure.
    pub(super) async fn save(
        &mut self,
        id: &BackupId,
        client: &Client,
        ui: &Ui<'_>,
    ) -> Result<(String, u64), CommandError> {
        let name = format!("{id}.snap");
        let (bucket, prefix) = match &mut self.storage {
            SnapshotStorage::Bucket { bucket, prefix } => (bucket, prefix),
            SnapshotStorage::Directory(dir) => {
                let file = dir.join(name);
                let index = save_to(client, &file.to_string_lossy(), ui).await?;
                return Ok((file.display().to_string(), index));
            }
        };
        let dir = tempfile::Builder::new()
            .prefix(FILE_PREFIX)
            .permissions(fs::Permissions::from_mode(0o700))
            .tempdir_in(&self.scratch);
        let dir = dir.map_err(|error| scratch_error(&self.scratch, &error))?;
        let file = dir.path().join(&name);
        let index = save_to(client, &file.to_string_lossy(), ui).await?;
        let file = File::open(&file)?;
        let key = self
            .static_name
            .clone()
            .unwrap_or_else(|| object_key(prefix, &name));
        let bar = progress_bar(ui, Some(file.metadata()?.len()));
        let put = bucket.put(&key, file, &bar).await;
        bar.finish_and_clear();
        put?;
        Ok((format!("s3://{}/{key}", bucket.name()), index))
    }

    /// Deletes all but the latest `retain` snapshots, together with their logs. Does nothing if `retain` is 0.
    ///
    /// The backups of other clusters are neither counted nor deleted, so that an empty cluster cannot displace those of
    /// its predecessor. The same holds for files after `newest`, which were written while a clock was ahead.
    pub(super) async fn prune(&mut self, retain: usize, newest: &BackupId) -> Result<(), CommandError> {
        // With a static snapshot name, each upload overwrites the same S3 object, and the bucket's versioning
        // handles retention.
        if retain == 0 || self.static_name.is_some() {
            return Ok(());
        }
        let mut backups = group_by_id(self.storage.list().await?);
        backups.retain(|id, _| id <= newest && id.cluster == newest.cluster);
        for name in expired_files(backups, retain) {
            self.storage.remove(&name).await?;
        }
        Ok(())
    }
}

pub(super) fn scratch_error(scratch: &Path, error: &io::Error) -> CommandError {
    let (dir, reason) = (scratch.display(), os_error(error));
    CommandError(format!("Error writing to {dir} (-local-scratch-path): {reason}"))
}

impl SnapshotStorage {
    /// Returns a copy that uses its own connection.
    pub(super) fn with_new_connection(&self) -> Self {
        match self {
            Self::Directory(dir) => Self::Directory(dir.clone()),
            Self::Bucket { bucket, prefix } => Self::Bucket {
                bucket: Box::new(bucket.with_new_connection()),
                prefix: prefix.clone(),
            },
        }
    }

    /// Lists the names of the files that may be snapshots or backup logs.
    pub(super) async fn list(&mut self) -> Result<Vec<String>, CommandError> {
        let mut names = Vec::new();
        match self {
            Self::Directory(dir) => {
                let unreadable = |error| {
                    let reason = os_error(&error);
                    CommandError(format!("Error reading {}: {reason}", dir.display()))
                };
                for entry in fs::read_dir(&*dir).map_err(unreadable)? {
                    names.extend(entry.map_err(unreadable)?.file_name().into_string());
                }
            }
            Self::Bucket { bucket, prefix } => {
                let keys = bucket.list(&object_key(prefix, FILE_PREFIX)).await;
                let keys =
                    keys.map_err(|error| CommandError(format!("Error listing the backups: {error}")))?;
                names.extend(
                    keys.iter()
                        .filter_map(|key| Some(key.rsplit('/').next()?.to_owned())),
                );
            }
        }
        Ok(names)
    }

    /// Opens a file, downloading it first if it is in a bucket. The cursor is at the start.
    pub(super) async fn fetch(&mut self, name: &str) -> Result<File, CommandError> {
        if let Self::Directory(dir) = self {
            return File::open(dir.join(name)).map_err(|error| read_error(name, &os_error(&error)));
        }
        Ok(self.fetch_all([name]).await?.0)
    }

    /// Concatenates files into a temporary file that is deleted when it is closed. Also returns the length of
    /// each file in bytes.
    pub(super) async fn fetch_all(
        &mut self,
        names: impl IntoIterator<Item = &str>,
    ) -> Result<(File, Vec<u64>), CommandError> {
        let mut combined = tempfile::tempfile()?;
        let (mut lengths, mut end) = (Vec::new(), 0);
        for name in names {
            match self {
                Self::Directory(dir) => {
                    let copied =
                        File::open(dir.join(name)).and_then(|mut file| io::copy(&mut file, &mut combined));
                    copied.map_err(|error| read_error(name, &os_error(&error)))?;
                }
                Self::Bucket { bucket, prefix } => {
                    let fetched = bucket
                        .get(&object_key(prefix, name), &mut combined, &ProgressBar::hidden())
                        .await;
                    fetched.map_err(|error| read_error(name, &error))?;
                }
            }
            let start = std::mem::replace(&mut end, combined.stream_position()?);
            lengths.push(end - start);
        }
        combined.rewind()?;
        Ok((combined, lengths))
    }

    pub(super) async fn remove(&mut self, name: &str) -> Result<(), CommandError> {
        match self {
            Self::Directory(dir) => Ok(fs::remove_file(dir.join(name))?),
            Self::Bucket { bucket, prefix } => Ok(bucket.delete(&object_key(prefix, name)).await?),
        }
    }
}

pub(super) fn read_error(name: &str, error: &dyn std::fmt::Display) -> CommandError {
    CommandError(format!("Error reading {name}: {error}"))
}

pub(super) fn object_key(prefix: &str, name: &str) -> String {
    if prefix.is_empty() {
        name.to_owned()
    } else {
        format!("{prefix}/{name}")
    }
}

/// Groups snapshot and backup log file names by backup, oldest first. Ignores all other names.
pub(super) fn group_by_id(names: Vec<String>) -> BTreeMap<BackupId, BackupFiles> {
    let mut backups = BTreeMap::<BackupId, BackupFiles>::new();
    for name in names {
        let Some((id, rest)) = BackupId::parse(&name) else {
            continue;
        };
        if rest == "snap" {
            backups.entry(id).or_default().snapshot = Some(name);
        } else if let Some(Ok(segment)) = rest.strip_suffix(".log").map(str::parse) {
            backups.entry(id).or_default().log.insert(segment, name);
        }
    }
    backups
}

/// Returns the names of the files that are older than the latest `retain` snapshots.
fn expired_files(mut backups: BTreeMap<BackupId, BackupFiles>, retain: usize) -> Vec<String> {
    let snapshots = backups
        .iter()
        .rev()
        .filter(|(_, backup)| backup.snapshot.is_some());
    let Some(first_kept) = snapshots.take(retain).last().map(|(id, _)| id.clone()) else {
        return Vec::new();
    };
    let _ = backups.split_off(&first_kept);
    // Delete each snapshot before its log, so that no snapshot is left with a partial log.
    backups
        .into_values()
        .flat_map(|backup| backup.snapshot.into_iter().chain(backup.log.into_values()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_keeps_latest_snapshots_with_logs_and_ignores_other_files() {
        let names = |retain| {
            let all = [
                "lictor-9.snap",
                "lictor-9.1.log",
                "lictor-9.2.log",
                "lictor-10.snap",
                "lictor-10.1.log",
                "lictor-11-0123abcd.snap",
                "lictor-1-keep.snap",
                "lictor-1-abc.snap",
                "lictor-12.1.log",
                "lictor-x.snap",
                "lictor-1.snap.unverified.tmp7",
                "other-1.snap",
            ];
            expired_files(group_by_id(all.map(str::to_owned).to_vec()), retain)
        };

        assert_eq!(names(2), ["lictor-9.snap", "lictor-9.1.log", "lictor-9.2.log"]);
        let expected = [
            "lictor-9.snap",
            "lictor-9.1.log",
            "lictor-9.2.log",
            "lictor-10.snap",
            "lictor-10.1.log",
        ];
        assert_eq!(names(1), expected);
        assert!(names(3).is_empty());
    }
}
