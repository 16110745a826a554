//! Point-in-time restore (`snapshot restore -at`): rebuilds an earlier state from a snapshot and its backup
//! log.
//!
//! One location can hold the backups of several clusters, such as a lost one and its successor. Their indexes overlap,
//! so the command never chooses between two histories that cover the target.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufWriter, ErrorKind, Read as _, Seek as _, Write as _};
use std::path::Path;

use lictor_archive::backup_log::{Record, records};
use lictor_archive::{ReplayError, RestorePoint, RestoreTarget, SnapshotWriter};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::storage::{BackupFiles, BackupId, SnapshotStorage, group_by_id, read_error};
use super::{CommandError, Ui, settings};
use crate::args::s3::StoreArgs;

/// A snapshot with a readable backup log.
struct Backup {
    /// Empty if the cluster is unknown.
    cluster: String,
    snapshot: String,
    segments: Vec<String>,
    /// The start of the log, which may be a little before the snapshot.
    first: RestorePoint,
    last: RestorePoint,
}

/// The backups in one directory or bucket.
struct Backups {
    storage: SnapshotStorage,
    /// Oldest first.
    all: Vec<Backup>,
    /// The reason why the newest unreadable log cannot be read.
    unreadable: Option<String>,
}

/// Builds a snapshot of the state at `at`, in a temporary file that is deleted when it is closed. `location` is a
/// directory or an S3 prefix, or one snapshot in it.
pub(super) async fn build_snapshot(
    at: &str,
    location: &str,
    store: StoreArgs,
    ui: &mut Ui<'_>,
) -> Result<File, CommandError> {
    let target = parse_restore_target(at)?;
    let (dir, name) = location.rsplit_once('/').unwrap_or((".", location));
    let (dir, only) = match BackupId::parse(name) {
        Some((id, "snap")) => (if dir.is_empty() { "/" } else { dir }, Some(id)),
        _ => (location, None),
    };
    if only.is_none() && Path::new(dir).is_file() {
        return Err(CommandError(format!(
            "Error restoring snapshot: {dir} has no backup log; -at needs the files of `snapshot agent -log`"
        )));
    }
    let Backups {
        mut storage,
        all,
        unreadable,
    } = Backups::read(settings::parse_location(dir, store, ui.env)?, only).await?;
    let candidates: Vec<_> = all.iter().filter(|backup| backup.covers(target)).collect();
    let Some((backup, writer, point)) =
        replay_unambiguous((at, dir), target, &candidates, &mut storage).await?
    else {
        if all.is_empty() && unreadable.is_none() {
            let text = format!(
                "there is no snapshot with a backup log at {location} (enable the log with snapshot agent -log)"
            );
            return Err(not_covered_error(at, &text));
        }
        return Err(explain_coverage(at, target, (&all, unreadable), &mut storage).await);
    };
    let is_mixed = all.iter().any(|other| other.cluster != backup.cluster);
    let cluster = if is_mixed {
        format!(", from {}", backup.cluster_name())
    } else {
        String::new()
    };
    let (snapshot, point) = (&backup.snapshot, format_restore_point(point));
    ui.flush_line(format_args!(
        "Replayed the backup log of {snapshot} up to {point}{cluster}"
    ))?;
    write_temporary_file(&writer).map_err(temporary_file_error)
}

/// Replays the oldest of the `candidates` that reaches the target, unless another one belongs to another history.
///
/// Consecutive logs of a cluster overlap, and yield the same state at an index. A cluster that is started from clones
/// of its data directories also keeps its ID, but uses its indexes again. Only the states tell these cases apart.
async fn replay_unambiguous<'a>(
    (at, dir): (&str, &str),
    target: RestoreTarget,
    candidates: &[&'a Backup],
    storage: &mut SnapshotStorage,
) -> Result<Option<(&'a Backup, SnapshotWriter, RestorePoint)>, CommandError> {
    let mut clusters = BTreeSet::new();
    let oldest: Vec<_> = candidates
        .iter()
        .copied()
        .filter(|backup| clusters.insert(&backup.cluster))
        .collect();
    if oldest.len() > 1 {
        return Err(ambiguous_error(at, dir, &oldest));
    }
    let compares = candidates.len() > 1 && matches!(target, RestoreTarget::Index(_));
    let (mut first, mut failure, mut hashes, mut choices) = (None, None, BTreeSet::new(), Vec::new());
    for &backup in candidates {
        match backup.replay(target, storage).await {
            Ok(Ok((writer, point))) if !compares => return Ok(Some((backup, writer, point))),
            Ok(Ok((writer, point))) => {
                choices.extend(hashes.insert(writer.state_hash()).then_some(backup));
                first.get_or_insert((backup, writer, point));
            }
            Ok(Err(ReplayError::SnapshotTooNew(_))) => {}
            Ok(Err(error)) => failure = failure.or(Some(replay_error(at, backup, error))),
            Err(error) => failure = failure.or(Some(error)),
        }
    }
    match (first, failure) {
        _ if choices.len() > 1 => Err(ambiguous_error(at, dir, &choices)),
        (None, Some(failure)) => Err(failure),
        (first, _) => Ok(first),
    }
}

impl Backups {
    /// Reads the first and the last segment of each backup's log, or `only` of this one.
    async fn read(mut storage: SnapshotStorage, only: Option<BackupId>) -> Result<Self, CommandError> {
        let (mut all, mut unreadable) = (Vec::new(), None);
        for (id, BackupFiles { snapshot, log }) in group_by_id(storage.list().await?) {
            let Some(snapshot) = snapshot.filter(|_| only.as_ref().is_none_or(|only| *only == id)) else {
                continue;
            };
            let segments: Vec<_> = log.into_values().collect();
            let Some(name) = segments.first() else { continue };
            let first = match records(storage.fetch(name).await?).next().transpose() {
                Ok(Some(header)) => point_of(&header),
                Ok(None) => {
                    unreadable = Some(format!(
                        "Error reading {name}: its start is corrupt, so restore {snapshot} without -at"
                    ));
                    continue;
                }
                Err(error) if error.kind() == ErrorKind::Unsupported => {
                    unreadable = Some(format!(
                        "Error reading {name}: {error}, or restore {snapshot} without -at"
                    ));
                    continue;
                }
                Err(error) => return Err(read_error(name, &error)),
            };
            let last = end_of_log(&segments, &mut storage).await?.unwrap_or(first);
            all.push(Backup {
                cluster: id.cluster,
                snapshot,
                segments,
                first,
                last,
            });
        }
        Ok(Self {
            storage,
            all,
            unreadable,
        })
    }
}

/// Returns the last index and the latest time of a log. The last segment is empty if the agent crashed as it began.
async fn end_of_log(
    segments: &[String],
    storage: &mut SnapshotStorage,
) -> Result<Option<RestorePoint>, CommandError> {
    let mut last = None::<RestorePoint>;
    for name in segments.iter().rev() {
        for record in records(storage.fetch(name).await?) {
            let point = point_of(&record.map_err(|error| read_error(name, &error))?);
            let time_ms = last.map_or(0, |last| last.time_ms).max(point.time_ms);
            last = Some(RestorePoint { time_ms, ..point });
        }
        if last.is_some() {
            break;
        }
    }
    Ok(last)
}

impl Backup {
    fn covers(&self, target: RestoreTarget) -> bool {
        !target.is_before(self.first) && !self.ends_before(target)
    }

    fn ends_before(&self, target: RestoreTarget) -> bool {
        match target {
            RestoreTarget::Index(index) => self.last.index < index,
            RestoreTarget::Time(time_ms) => self.last.time_ms < time_ms,
        }
    }

    fn cluster_name(&self) -> String {
        match self.cluster.as_str() {
            "" => "an unknown cluster".to_owned(),
            cluster => format!("cluster {cluster}"),
        }
    }

    /// Returns the outer error if the files cannot be fetched.
    async fn replay(
        &self,
        target: RestoreTarget,
        storage: &mut SnapshotStorage,
    ) -> Result<Result<(SnapshotWriter, RestorePoint), ReplayError>, CommandError> {
        let source = storage.fetch(&self.snapshot).await?;
        // All log segments are read from one temporary file, so that there are few open files.
        let (segments, lengths) = storage
            .fetch_all(self.segments.iter().map(String::as_str))
            .await?;
        let mut end = 0;
        let log = lengths.into_iter().map(|len| {
            (&segments).seek(io::SeekFrom::Start(end))?;
            end += len;
            Ok((&segments).take(len))
        });
        let values = lictor_archive::spill_to(tempfile::tempfile().map_err(temporary_file_error)?);
        Ok(lictor_archive::replay(source, log, target, &values))
    }
}

fn ambiguous_error(at: &str, dir: &str, choices: &[&Backup]) -> CommandError {
    let lines = choices.iter().map(|backup| {
        let [first, last] = [backup.first, backup.last].map(format_restore_point);
        let (dir, snapshot, cluster) = (dir.trim_end_matches('/'), &backup.snapshot, backup.cluster_name());
        format!("  {dir}/{snapshot}\n    {cluster}, from {first} to {last}")
    });
    CommandError(format!(
        "Error restoring snapshot: -at={at} is ambiguous, because the backups of {} cluster histories cover it. Pass one \
         of these snapshots instead of {dir}:\n{}",
        choices.len(),
        lines.collect::<Vec<_>>().join("\n")
    ))
}

fn replay_error(at: &str, backup: &Backup, error: ReplayError) -> CommandError {
    match error {
        ReplayError::UncertainTime(from, to) => CommandError(format!(
            "Error restoring snapshot: the state at {at} is uncertain: the backup log has no exact times between {} \
             and {}, because the snapshot agent or its server was stalled or disconnected; pass a time outside this \
             interval, or an index",
            format_restore_point(from),
            format_restore_point(to)
        )),
        ReplayError::LogTooShort(last) => not_covered_error(
            at,
            &format!(
                "the backup log of {} is corrupt or lacks a segment after {}",
                backup.snapshot,
                format_restore_point(last)
            ),
        ),
        error => read_error(&backup.snapshot, &error),
    }
}

/// Returns the error for a target that no backup covers. It names the nearest restore points of each cluster.
async fn explain_coverage(
    at: &str,
    target: RestoreTarget,
    (all, unreadable): (&[Backup], Option<String>),
    storage: &mut SnapshotStorage,
) -> CommandError {
    let clusters: BTreeSet<_> = all.iter().map(Backup::cluster_name).collect();
    let mut parts = Vec::new();
    for cluster in &clusters {
        let own = all.iter().filter(|backup| backup.cluster_name() == *cluster);
        let (earlier, later): (Vec<_>, Vec<_>) = own.partition(|backup| backup.ends_before(target));
        let mut after = None;
        if let Some(next) = later.first() {
            // Only the snapshot itself shows where the restore points begin.
            after = Some(match next.replay(RestoreTarget::Index(0), storage).await {
                Ok(Err(ReplayError::SnapshotTooNew(point))) => point,
                _ => next.first,
            });
        }
        let coverage = describe_coverage(earlier.last().map(|backup| backup.last), after);
        parts.push(if clusters.len() > 1 {
            format!("for {cluster}, {coverage}")
        } else {
            coverage
        });
    }
    match unreadable {
        Some(text) if parts.is_empty() => CommandError(text),
        Some(text) => CommandError(format!("{text}; of the other backups, {}", parts.join("; "))),
        None => not_covered_error(at, &parts.join("; ")),
    }
}

fn write_temporary_file(writer: &SnapshotWriter) -> io::Result<File> {
    let mut file = BufWriter::new(tempfile::tempfile()?);
    writer.write_to(&mut file)?;
    file.flush()?;
    let mut file = file.into_inner()?;
    file.rewind()?;
    Ok(file)
}

#[expect(clippy::needless_pass_by_value, reason = "passed directly to map_err")]
fn temporary_file_error(error: io::Error) -> CommandError {
    CommandError(format!("Error writing a temporary file: {error}"))
}

fn point_of(record: &Record) -> RestorePoint {
    RestorePoint {
        index: record.position.visible_index(),
        time_ms: record.time_ms,
    }
}

/// Parses the value of `-at`: an index or an RFC 3339 timestamp.
fn parse_restore_target(text: &str) -> Result<RestoreTarget, CommandError> {
    if let Ok(index) = text.parse() {
        return Ok(RestoreTarget::Index(index));
    }
    let time = OffsetDateTime::parse(text, &Rfc3339).ok();
    let time_ms = time.and_then(|time| u64::try_from(time.unix_timestamp_nanos() / 1_000_000).ok());
    time_ms.map(RestoreTarget::Time).ok_or_else(|| {
        CommandError(format!(
            "Invalid -at={text}: expected an index or an RFC 3339 time, such as 480 or \
             2026-12-20T14:05:00Z"
        ))
    })
}

fn describe_coverage(before: Option<RestorePoint>, after: Option<RestorePoint>) -> String {
    match (before, after) {
        (None, None) => "there is no restore point".to_owned(),
        (None, Some(after)) => format!("the earliest restore point is {}", format_restore_point(after)),
        (Some(before), None) => format!("the latest restore point is {}", format_restore_point(before)),
        (Some(before), Some(after)) => {
            format!(
                "the backups have a gap between {} and {}",
                format_restore_point(before),
                format_restore_point(after)
            )
        }
    }
}

fn not_covered_error(at: &str, coverage: &str) -> CommandError {
    CommandError(format!(
        "Error restoring snapshot: no backup covers {at}: {coverage}"
    ))
}

fn format_restore_point(at: RestorePoint) -> String {
    let time = OffsetDateTime::from_unix_timestamp_nanos(i128::from(at.time_ms) * 1_000_000);
    let time = time.ok().and_then(|time| time.format(&Rfc3339).ok());
    format!("index {} at {}", at.index, time.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restore_target_is_an_index_or_a_time() {
        let parse = |text| parse_restore_target(text).map_err(|failure| failure.0);

        assert_eq!(parse("480"), Ok(RestoreTarget::Index(480)));
        for time in ["2026-12-20T14:05:00.25Z", "2026-12-20T15:05:00.25+01:00"] {
            assert_eq!(parse(time), Ok(RestoreTarget::Time(1_797_775_500_250)), "{time}");
        }
        for invalid in ["", "-1", "14:05", "2026-12-20", "1969-12-31T00:00:00Z"] {
            assert!(
                parse(invalid).is_err_and(|text| text.contains("expected an index or an RFC 3339 time")),
                "{invalid}"
            );
        }
    }

    #[test]
    fn uncovered_target_reports_the_nearest_restore_points() {
        let at = |index| {
            Some(RestorePoint {
                index,
                time_ms: 1_797_775_500_000,
            })
        };

        assert_eq!(
            not_covered_error("500", &describe_coverage(at(480), at(700))).0,
            "Error restoring snapshot: no backup covers 500: the backups have a gap between index \
             480 at 2026-12-20T14:05:00Z and index 700 at 2026-12-20T14:05:00Z"
        );
        assert!(
            describe_coverage(None, at(7))
                .ends_with("the earliest restore point is index 7 at 2026-12-20T14:05:00Z")
        );
    }
}
