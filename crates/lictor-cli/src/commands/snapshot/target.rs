//! Storage for snapshots and their backup logs: a local directory or a bucket in an S3-compatible object
//! store.
//!
//! | name | contents |
//! |---|---|
//! | `lictor-ID.snap` | a snapshot; the ID is the Unix time in nanoseconds at which the save started |
//! | `lictor-ID.SEGMENT.log` | a segment of that snapshot's backup log, numbered from 1; a local directory has only one |

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Seek as _};
use std::path::PathBuf;

use indicatif::ProgressBar;
use tempfile::TempDir;

use super::{Failure, Ui, progress, save_to};
use crate::client::s3::{Bucket, S3Error};
use crate::client::{Client, os_error};

/// Prefix of all snapshot and backup log file names.
const NAME: &str = "lictor-";

/// The destination to which the snapshot agent saves snapshots.
pub(super) struct Target {
    pub(super) place: Place,
    /// If set, every snapshot is uploaded under this S3 key.
    pub(super) static_name: Option<String>,
    /// Directory for temporary files that are uploaded to a bucket.
    pub(super) scratch: PathBuf,
}

/// A local directory or an S3 bucket that holds snapshots and backup logs.
pub(super) enum Place {
    Folder(PathBuf),
    Bucket {
        bucket: Box<Bucket>,
        /// Prefix of all object keys, without a trailing slash.
        prefix: String,
    },
}

/// File names of one snapshot and its backup log.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Kept {
    pub(super) archive: Option<String>,
    /// Backup log segments, by segment number.
    pub(super) log: BTreeMap<u32, String>,
}

impl From<S3Error> for Failure {
    fn from(error: S3Error) -> Self {
        Self(format!("Error storing snapshot: {error}"))
    }
}

impl Target {
    /// Saves and verifies a snapshot, and returns its location and index. The destination is unchanged on
    /// failure.
    pub(super) async fn save(
        &mut self,
        id: u128,
        client: &mut Client,
        ui: &Ui<'_>,
    ) -> Result<(String, u64), Failure> {
        let name = format!("{NAME}{id}.snap");
        let (bucket, prefix) = match &mut self.place {
            Place::Bucket { bucket, prefix } => (bucket, prefix),
            Place::Folder(folder) => {
                let file = folder.join(name);
                let index = save_to(client, &file.to_string_lossy(), ui).await?;
                return Ok((file.display().to_string(), index));
            }
        };
        let folder = TempDir::with_prefix_in(NAME, &self.scratch);
        let folder = folder.map_err(|error| unscratched(&self.scratch, &error))?;
        let file = folder.path().join(&name);
        let index = save_to(client, &file.to_string_lossy(), ui).await?;
        let file = File::open(&file)?;
        let key = self.static_name.clone().unwrap_or_else(|| below(prefix, &name));
        let bar = progress(ui, Some(file.metadata()?.len()));
        let put = bucket.put(&key, file, &bar).await;
        bar.finish_and_clear();
        put?;
        Ok((format!("s3://{}/{key}", bucket.name()), index))
    }

    /// Deletes all but the latest `retain` snapshots, together with their logs. Does nothing if `retain`
    /// is 0. Files with an ID after `newest`, written while a clock was ahead, are neither counted nor
    /// deleted.
    pub(super) async fn clear(&mut self, retain: usize, newest: u128) -> Result<(), Failure> {
        // With a static name, retention is left to the bucket's versioning.
        if retain == 0 || self.static_name.is_some() {
            return Ok(());
        }
        let mut all = sorted(self.place.names().await?);
        all.retain(|id, _| *id <= newest);
        for name in too_old(all, retain) {
            self.place.remove(&name).await?;
        }
        Ok(())
    }
}

pub(super) fn unscratched(scratch: &std::path::Path, error: &std::io::Error) -> Failure {
    let (place, reason) = (scratch.display(), os_error(error));
    Failure(format!(
        "Error writing to {place} (-local-scratch-path): {reason}"
    ))
}

impl Place {
    /// Returns a copy that uses its own connection.
    pub(super) fn another(&self) -> Self {
        match self {
            Self::Folder(folder) => Self::Folder(folder.clone()),
            Self::Bucket { bucket, prefix } => Self::Bucket {
                bucket: Box::new(bucket.another()),
                prefix: prefix.clone(),
            },
        }
    }

    /// Lists the names of the files that may be snapshots or backup logs.
    pub(super) async fn names(&mut self) -> Result<Vec<String>, Failure> {
        let mut names = Vec::new();
        match self {
            Self::Folder(folder) => {
                let unreadable = |error| {
                    let reason = os_error(&error);
                    Failure(format!("Error reading {}: {reason}", folder.display()))
                };
                for entry in fs::read_dir(&*folder).map_err(unreadable)? {
                    names.extend(entry.map_err(unreadable)?.file_name().into_string());
                }
            }
            Self::Bucket { bucket, prefix } => {
                let keys = bucket.list(&below(prefix, NAME)).await?;
                names.extend(
                    keys.iter()
                        .filter_map(|key| Some(key.rsplit('/').next()?.to_owned())),
                );
            }
        }
        Ok(names)
    }

    /// Opens a file, downloading it first if it is in a bucket. The cursor is at the start.
    pub(super) async fn fetch(&mut self, name: &str) -> Result<File, Failure> {
        if let Self::Folder(folder) = self {
            return File::open(folder.join(name)).map_err(|error| unread(name, &os_error(&error)));
        }
        Ok(self.fetch_all([name]).await?.0)
    }

    /// Concatenates files into a temporary file that is deleted when it is closed. Also returns the length of
    /// each file in bytes.
    pub(super) async fn fetch_all(
        &mut self,
        names: impl IntoIterator<Item = &str>,
    ) -> Result<(File, Vec<u64>), Failure> {
        let mut all = tempfile::tempfile()?;
        let (mut lengths, mut end) = (Vec::new(), 0);
        for name in names {
            match self {
                Self::Folder(folder) => {
                    let copied =
                        File::open(folder.join(name)).and_then(|mut file| io::copy(&mut file, &mut all));
                    copied.map_err(|error| unread(name, &os_error(&error)))?;
                }
                Self::Bucket { bucket, prefix } => {
                    let fetched = bucket
                        .get(&below(prefix, name), &mut all, &ProgressBar::hidden())
                        .await;
                    fetched.map_err(|error| unread(name, &error))?;
                }
            }
            let begin = std::mem::replace(&mut end, all.stream_position()?);
            lengths.push(end - begin);
        }
        all.rewind()?;
        Ok((all, lengths))
    }

    async fn remove(&mut self, name: &str) -> Result<(), Failure> {
        match self {
            Self::Folder(folder) => Ok(fs::remove_file(folder.join(name))?),
            Self::Bucket { bucket, prefix } => Ok(bucket.delete(&below(prefix, name)).await?),
        }
    }
}

fn unread(name: &str, error: &dyn std::fmt::Display) -> Failure {
    Failure(format!("Error reading {name}: {error}"))
}

pub(super) fn below(prefix: &str, name: &str) -> String {
    if prefix.is_empty() {
        name.to_owned()
    } else {
        format!("{prefix}/{name}")
    }
}

/// Returns the file name of a backup log segment.
pub(super) fn log_name(id: u128, part: u32) -> String {
    format!("{NAME}{id}.{part}.log")
}

/// Groups snapshot and backup log file names by snapshot ID, ignoring all other names.
pub(super) fn sorted(names: Vec<String>) -> BTreeMap<u128, Kept> {
    let mut all = BTreeMap::<u128, Kept>::new();
    for name in names {
        let words: Vec<_> = name
            .strip_prefix(NAME)
            .into_iter()
            .flat_map(|rest| rest.split('.'))
            .collect();
        let Some(id) = words.first().and_then(|id| id.parse().ok()) else {
            continue;
        };
        match words[1..] {
            ["snap"] => all.entry(id).or_default().archive = Some(name),
            [part, "log"] => {
                if let Ok(part) = part.parse() {
                    all.entry(id).or_default().log.insert(part, name);
                }
            }
            _ => {}
        }
    }
    all
}

/// Returns the names of the files that are older than the latest `retain` snapshots.
fn too_old(mut all: BTreeMap<u128, Kept>, retain: usize) -> Vec<String> {
    let archives = all.iter().rev().filter(|(_, kept)| kept.archive.is_some());
    let Some((&first_kept, _)) = archives.take(retain).last() else {
        return Vec::new();
    };
    let _ = all.split_off(&first_kept);
    // Delete each snapshot before its log, so that no snapshot is left with a partial log.
    all.into_values()
        .flat_map(|kept| kept.archive.into_iter().chain(kept.log.into_values()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_archives_are_kept_with_their_logs_and_nothing_else_is_touched() {
        let names = |retain| {
            let all = [
                "lictor-9.snap",
                "lictor-9.1.log",
                "lictor-9.2.log",
                "lictor-10.snap",
                "lictor-10.1.log",
                "lictor-11.snap",
                "lictor-12.1.log",
                "lictor-x.snap",
                "lictor-1.snap.unverified.tmp7",
                "other-1.snap",
            ];
            too_old(sorted(all.map(str::to_owned).to_vec()), retain)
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
