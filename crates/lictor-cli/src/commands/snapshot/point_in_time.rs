//! Point-in-time restore (`snapshot restore -at`): rebuilds an earlier state from a snapshot and its backup
//! log.

use std::fs::File;
use std::io::{BufWriter, ErrorKind, Read as _, Seek as _, Write as _};

use lictor_archive::{ReplayError, RestorePoint, RestoreTarget};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::storage::{BackupFiles, SnapshotStorage, group_by_id};
use super::{CommandError, Ui};

/// Builds a snapshot of the state at `at`, in a temporary file that is deleted when it is closed.
pub(super) async fn build_snapshot(
    at: &str,
    storage: &mut SnapshotStorage,
    ui: &mut Ui<'_>,
) -> Result<File, CommandError> {
    let target = parse_restore_target(at)?;
    let mut after = None;
    let backups = group_by_id(storage.list().await?).into_values().rev();
    let mut backups = backups
        .filter(|backup| backup.snapshot.is_some() && !backup.log.is_empty())
        .peekable();
    while let Some(BackupFiles { snapshot, log }) = backups.next() {
        let (Some(snapshot), Some(first)) = (snapshot, log.values().next()) else {
            continue;
        };
        let log_start = match lictor_archive::first_restore_point(storage.fetch(first).await?) {
            Ok(log_start) => log_start,
            Err(error) if error.kind() == ErrorKind::Unsupported => {
                let earliest = after.map(format_restore_point);
                let earliest = earliest.map(|point| format!("; the next restore point is {point}"));
                return Err(CommandError(format!(
                    "Error reading {first}: {error}, or restore {snapshot} without -at{}",
                    earliest.unwrap_or_default()
                )));
            }
            // Skip this backup if the first record of its log is unreadable, because its starting point is
            // then unknown.
            Err(_) => continue,
        };
        // Skip a backup that starts after the requested index or time. The oldest backup is replayed anyway,
        // so that the error can report the earliest restorable index.
        if target.is_before(log_start) && backups.peek().is_some() {
            after = Some(log_start);
            continue;
        }
        let source = storage.fetch(&snapshot).await?;
        // All log segments are read from one temporary file through a shared cursor. This works because
        // `replay` reads each segment to its end before the next.
        let (segments, lengths) = storage.fetch_all(log.values().map(String::as_str)).await?;
        let log = lengths.into_iter().map(|len| Ok((&segments).take(len)));
        let failed = |error| CommandError(format!("Error writing a temporary file: {error}"));
        let values = lictor_archive::spill_to(tempfile::tempfile().map_err(failed)?);
        match lictor_archive::replay(source, log, target, &values) {
            Ok((writer, restored_at)) => {
                let mut file = BufWriter::new(tempfile::tempfile().map_err(failed)?);
                writer
                    .write_to(&mut file)
                    .and_then(|()| file.flush())
                    .map_err(failed)?;
                let mut file = file.into_inner().map_err(|error| failed(error.into_error()))?;
                file.rewind().map_err(failed)?;
                ui.flush_line(format_args!(
                    "Replayed the backup log of {snapshot} up to {}",
                    format_restore_point(restored_at)
                ))?;
                return Ok(file);
            }
            Err(ReplayError::SnapshotTooNew(first)) => {
                let time_ms = log_start.time_ms;
                after = Some(RestorePoint { time_ms, ..first });
            }
            Err(ReplayError::LogTooShort(last)) => return Err(not_covered_error(at, Some(last), after)),
            Err(ReplayError::UnknownTime(before, after)) => {
                return Err(CommandError(format!(
                    "Error restoring snapshot: the backup log has no timestamps between {} and {}, \
                     because the snapshot agent was disconnected; pass an index to -at instead",
                    format_restore_point(before),
                    format_restore_point(after)
                )));
            }
            Err(error) => return Err(CommandError(format!("Error reading {snapshot}: {error}"))),
        }
    }
    Err(not_covered_error(at, None, after))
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

fn not_covered_error(at: &str, before: Option<RestorePoint>, after: Option<RestorePoint>) -> CommandError {
    let coverage = match (before, after) {
        (None, None) => "no snapshot has a backup log (enable it with snapshot agent -log)".to_owned(),
        (None, Some(after)) => format!("the earliest restore point is {}", format_restore_point(after)),
        (Some(before), None) => format!("the latest restore point is {}", format_restore_point(before)),
        (Some(before), Some(after)) => {
            format!(
                "the backups have a gap between {} and {}",
                format_restore_point(before),
                format_restore_point(after)
            )
        }
    };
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
            not_covered_error("500", at(480), at(700)).0,
            "Error restoring snapshot: no backup covers 500: the backups have a gap between index \
             480 at 2026-12-20T14:05:00Z and index 700 at 2026-12-20T14:05:00Z"
        );
        assert!(
            not_covered_error("5", None, at(7))
                .0
                .ends_with("the earliest restore point is index 7 at 2026-12-20T14:05:00Z")
        );
        assert!(
            not_covered_error("5", None, None)
                .0
                .ends_with("snapshot agent -log)")
        );
    }
}
