//! Point-in-time restore (`snapshot restore -at`): rebuilds an earlier state from a snapshot and its backup
//! log.

use std::fs::File;
use std::io::{BufWriter, Read as _, Seek as _, Write as _};

use lictor_archive::{Moment, Point, ReplayError};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::target::{Kept, Place, sorted};
use super::{Failure, Ui};

/// Builds a snapshot of the state at `at`, in a temporary file that is deleted when it is closed.
pub(super) async fn archive(at: &str, place: &mut Place, ui: &mut Ui<'_>) -> Result<File, Failure> {
    let point = point(at)?;
    let mut after = None;
    let kept = sorted(place.names().await?).into_values().rev();
    let mut kept = kept
        .filter(|kept| kept.archive.is_some() && !kept.log.is_empty())
        .peekable();
    while let Some(Kept { archive, log }) = kept.next() {
        let (Some(archive), Some(first)) = (archive, log.values().next()) else {
            continue;
        };
        // Skip a log that has no readable first record.
        let Ok(begin) = lictor_archive::begin(place.fetch(first).await?) else {
            continue;
        };
        // Replay the oldest backup even if it is too new, so that the error can report its snapshot's index.
        if point.is_before(begin) && kept.peek().is_some() {
            after = Some(begin);
            continue;
        }
        let source = place.fetch(&archive).await?;
        // The segments share one file cursor, which works because each is read to its end before the next.
        let (parts, lengths) = place.fetch_all(log.values().map(String::as_str)).await?;
        let log = lengths.into_iter().map(|len| Ok((&parts).take(len)));
        match lictor_archive::replay(source, log, point) {
            Ok((saved, moment)) => {
                let failed = |error| Failure(format!("Error writing a temporary file: {error}"));
                let mut file = BufWriter::new(tempfile::tempfile().map_err(failed)?);
                saved
                    .send(&mut file)
                    .and_then(|()| file.flush())
                    .map_err(failed)?;
                let mut file = file.into_inner().map_err(|error| failed(error.into_error()))?;
                file.rewind().map_err(failed)?;
                ui.tell(format_args!(
                    "Replayed the backup log of {archive} up to {}",
                    told(moment)
                ))?;
                return Ok(file);
            }
            Err(ReplayError::Later(first)) => {
                let time_ms = begin.time_ms;
                after = Some(Moment { time_ms, ..first });
            }
            Err(ReplayError::Earlier(last)) => return Err(not_held(at, Some(last), after)),
            Err(ReplayError::Untimed(before, after)) => {
                return Err(Failure(format!(
                    "Error restoring snapshot: the backup log has no timestamps between {} and {}, \
                     because the snapshot agent was disconnected; pass an index to -at instead",
                    told(before),
                    told(after)
                )));
            }
            Err(error) => return Err(Failure(format!("Error reading {archive}: {error}"))),
        }
    }
    Err(not_held(at, None, after))
}

/// Parses the value of `-at`: an index or an RFC 3339 timestamp.
fn point(text: &str) -> Result<Point, Failure> {
    if let Ok(index) = text.parse() {
        return Ok(Point::Index(index));
    }
    let time = OffsetDateTime::parse(text, &Rfc3339).ok();
    let time_ms = time.and_then(|time| u64::try_from(time.unix_timestamp_nanos() / 1_000_000).ok());
    time_ms.map(Point::Time).ok_or_else(|| {
        Failure(format!(
            "Invalid -at={text}: expected an index or an RFC 3339 time, such as 480 or \
             2026-12-20T14:05:00Z"
        ))
    })
}

fn not_held(at: &str, before: Option<Moment>, after: Option<Moment>) -> Failure {
    let held = match (before, after) {
        (None, None) => "no snapshot has a backup log (enable it with snapshot agent -log)".to_owned(),
        (None, Some(after)) => format!("the earliest restore point is {}", told(after)),
        (Some(before), None) => format!("the latest restore point is {}", told(before)),
        (Some(before), Some(after)) => {
            format!(
                "the backups have a gap between {} and {}",
                told(before),
                told(after)
            )
        }
    };
    Failure(format!("Error restoring snapshot: no backup covers {at}: {held}"))
}

fn told(at: Moment) -> String {
    let time = OffsetDateTime::from_unix_timestamp_nanos(i128::from(at.time_ms) * 1_000_000);
    let time = time.ok().and_then(|time| time.format(&Rfc3339).ok());
    format!("index {} at {}", at.index, time.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_point_is_an_index_or_a_time() {
        let read = |text| point(text).map_err(|failure| failure.0);

        assert_eq!(read("480"), Ok(Point::Index(480)));
        for time in ["2026-12-20T14:05:00.25Z", "2026-12-20T15:05:00.25+01:00"] {
            assert_eq!(read(time), Ok(Point::Time(1_797_775_500_250)), "{time}");
        }
        for none in ["", "-1", "14:05", "2026-12-20", "1969-12-31T00:00:00Z"] {
            assert!(
                read(none).is_err_and(|text| text.contains("expected an index or an RFC 3339 time")),
                "{none}"
            );
        }
    }

    #[test]
    fn who_asks_for_what_is_not_held_is_told_what_is() {
        let at = |index| {
            Some(Moment {
                index,
                time_ms: 1_797_775_500_000,
            })
        };

        assert_eq!(
            not_held("500", at(480), at(700)).0,
            "Error restoring snapshot: no backup covers 500: the backups have a gap between index \
             480 at 2026-12-20T14:05:00Z and index 700 at 2026-12-20T14:05:00Z"
        );
        assert!(
            not_held("5", None, at(7))
                .0
                .ends_with("the earliest restore point is index 7 at 2026-12-20T14:05:00Z")
        );
        assert!(not_held("5", None, None).0.ends_with("snapshot agent -log)"));
    }
}
