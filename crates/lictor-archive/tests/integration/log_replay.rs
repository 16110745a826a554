//! Tests for point-in-time restore from a snapshot and its backup log.
#![expect(clippy::unwrap_used, reason = "tests may panic")]

use std::io::Cursor;
use std::sync::Arc;

use lictor_archive::backup_log::{BackupLogPosition, MAGIC, RESOLUTION_MS};
use lictor_archive::{
    ReplayError, RestorePoint, RestoreTarget, SnapshotMetadata, SnapshotWriter, read, replay,
};
use lictor_proto::v1::{KvSet, Restore};
use lictor_proto::{Command, LogIndex, Term};
use lictor_state::{Effects, State, ValueLoader};

/// Returns the KV write that the test's Raft log holds at `index`, or `None` for every third entry, which is
/// empty.
fn command(index: u64) -> Option<Command> {
    let set = KvSet {
        key: format!("key{}", index % 5).into(),
        value: format!("value {index}").into(),
        ..KvSet::default()
    };
    (!index.is_multiple_of(3)).then_some(Command::KvSet(set))
}

/// Returns the state after applying the entries up to `index`.
fn state(index: u64) -> State {
    let (mut state, mut out) = (State::default(), Effects::default());
    for at in 1..=index {
        match command(at) {
            Some(command) => drop(state.apply(LogIndex(at), Term(1), &command, &mut out)),
            None => state.apply_empty(LogIndex(at), Term(1)),
        }
    }
    state
}

fn archive(index: u64) -> Vec<u8> {
    let state = state(index);
    let row = state.meta();
    let saved = SnapshotWriter::new(
        Arc::new(state),
        row,
        SnapshotMetadata::new(index, 1, 1, Vec::new()),
    )
    .unwrap();
    let mut archive = Vec::new();
    saved.write_to(&mut archive).unwrap();
    archive
}

/// Builds a backup log of the entries after `from` up to `to`. Each entry's time is ten times its index.
/// A marker follows the header, and another one 5 ms after the last entry.
fn log(from: u64, to: u64) -> Vec<u8> {
    let mut position = BackupLogPosition {
        index: LogIndex(from),
        term: Term(1),
        offset: 0,
        checksum: 0,
    };
    let mut log = MAGIC.to_vec();
    position.write_marker(from * 10, &mut log);
    position.write_marker(from * 10, &mut log);
    for index in from + 1..=to {
        let data = command(index).map(Command::to_entry_bytes).unwrap_or_default();
        position.write_entry(Term(1), index * 10, &data, &mut log);
    }
    position.write_marker(to * 10 + 5, &mut log);
    log
}

fn restore(
    archive: &[u8],
    segments: &[Vec<u8>],
    target: RestoreTarget,
) -> Result<(State, RestorePoint), ReplayError> {
    let segments = segments.iter().map(|segment| Ok(Cursor::new(segment)));
    let (saved, restored_at) = replay(archive, segments, target, &ValueLoader::default())?;
    let mut archive = Vec::new();
    saved.write_to(&mut archive).unwrap();
    let contents = read(&archive[..]).unwrap();
    assert_eq!(contents.meta.index, restored_at.index);
    Ok((contents.state, restored_at))
}

fn rows(state: &State) -> Vec<Vec<u8>> {
    state.dump().map(|row| row.value_bytes()).collect()
}

#[test]
fn restores_every_state_between_snapshot_and_end_of_log() {
    // The log starts before the snapshot and has two segments.
    let (archive, segments) = (archive(20), [log(15, 30), log(30, 40)]);

    for index in 20..=40 {
        for target in [
            RestoreTarget::Index(index),
            RestoreTarget::Time(index * 10),
            RestoreTarget::Time(index * 10 + 4),
        ] {
            let (restored, restored_at) = restore(&archive, &segments, target).unwrap();

            // A restore to a time includes the empty entries that follow.
            let is_time = matches!(target, RestoreTarget::Time(_));
            let last = index + u64::from(is_time && command(index + 1).is_none());
            assert_eq!(restored.applied().0, LogIndex(last), "{target:?}");
            assert_eq!(restored_at.index, last, "{target:?}");
            assert_eq!(rows(&restored), rows(&state(index)), "{target:?}");
        }
    }
}

#[test]
fn target_out_of_range_reports_the_nearest_restore_point() {
    let (archive, segments) = (archive(20), [log(15, 40)]);
    let restore_error = |target| restore(&archive, &segments, target).map(|_| ()).unwrap_err();

    for target in [
        RestoreTarget::Index(19),
        RestoreTarget::Time(199),
        RestoreTarget::Time(100),
    ] {
        let error = restore_error(target);
        assert!(
            matches!(error, ReplayError::SnapshotTooNew(RestorePoint { index: 20, .. })),
            "{target:?} {error}"
        );
    }
    for target in [RestoreTarget::Index(41), RestoreTarget::Time(406)] {
        let error = restore_error(target);
        assert!(
            matches!(
                error,
                ReplayError::LogTooShort(RestorePoint {
                    index: 40,
                    time_ms: 405
                })
            ),
            "{target:?} {error}"
        );
    }
}

#[test]
fn truncated_log_is_usable_up_to_the_last_complete_record() {
    let (archive, complete) = (archive(20), log(15, 40));
    let truncated = [complete[..complete.len() - 60].to_vec()];

    let error = restore(&archive, &truncated, RestoreTarget::Index(40))
        .map(|_| ())
        .unwrap_err();

    let ReplayError::LogTooShort(last) = error else {
        panic!("{error}")
    };
    assert!((21..40).contains(&last.index), "{last:?}");
    assert!(restore(&archive, &truncated, RestoreTarget::Index(last.index)).is_ok());
}

#[test]
fn log_with_a_gap_is_rejected() {
    let archive = archive(20);
    let error = |segments: &[Vec<u8>]| {
        restore(&archive, segments, RestoreTarget::Index(39))
            .map(|_| ())
            .unwrap_err()
    };

    assert!(matches!(error(&[log(25, 40)]), ReplayError::LogMismatch));
    assert!(matches!(
        error(&[log(15, 30), log(31, 40)]),
        ReplayError::LogTooShort(RestorePoint { index: 30, .. })
    ));
}

#[test]
fn replay_stops_at_a_restore_entry() {
    let mut position = BackupLogPosition {
        index: LogIndex(20),
        term: Term(1),
        offset: 0,
        checksum: 0,
    };
    let mut log = MAGIC.to_vec();
    position.write_marker(200, &mut log);
    position.write_entry(
        Term(1),
        210,
        &Command::Restore(Restore::default()).to_entry_bytes(),
        &mut log,
    );

    let error = restore(&archive(20), &[log], RestoreTarget::Index(21))
        .map(|_| ())
        .unwrap_err();

    assert!(
        matches!(error, ReplayError::LogTooShort(RestorePoint { index: 20, .. })),
        "{error}"
    );
}

/// Returns a log from index 20. `Ok` stands for the time of an entry, and `Err` for that of a marker.
fn timed_log(term: u64, header_ms: u64, records: &[Result<u64, u64>]) -> Vec<u8> {
    let mut position = BackupLogPosition {
        index: LogIndex(20),
        term: Term(term),
        offset: 0,
        checksum: 0,
    };
    let mut log = MAGIC.to_vec();
    position.write_marker(header_ms, &mut log);
    for record in records {
        let data = command(position.index.0 + 1).map(Command::to_entry_bytes);
        match *record {
            Ok(time_ms) => position.write_entry(Term(term), time_ms, &data.unwrap_or_default(), &mut log),
            Err(time_ms) => position.write_marker(time_ms, &mut log),
        }
    }
    log
}

#[test]
fn time_is_restored_only_within_the_resolution_of_a_marker() {
    // Entries 21 and 24 are empty. The server stalled from 1,000 to 4,000, and again before 9,000.
    let records = [
        Ok(900),
        Err(1000),
        Ok(4000),
        Ok(4000),
        Err(3990),
        Ok(9000),
        Err(8990),
    ];
    let segments = [timed_log(1, 200, &records)];
    let index = |target| restore(&archive(20), &segments, target).map(|(_, restored_at)| restored_at.index);

    for time_ms in [1001 + RESOLUTION_MS, 3999] {
        let Err(ReplayError::UncertainTime(from, to)) = index(RestoreTarget::Time(time_ms)) else {
            panic!("the restore to {time_ms} should fail");
        };
        assert_eq!(
            [from.index, from.time_ms, to.index, to.time_ms],
            [21, 1000, 23, 4000]
        );
    }
    assert_eq!(index(RestoreTarget::Index(22)).unwrap(), 22);
    for (time_ms, expected) in [(1000 + RESOLUTION_MS, 21), (4000, 24), (6000, 24), (9000, 24)] {
        assert_eq!(
            index(RestoreTarget::Time(time_ms)).unwrap(),
            expected,
            "{time_ms}"
        );
    }
}

#[test]
fn header_and_late_entries_prove_no_time() {
    let error = |log: Vec<u8>, time_ms| {
        restore(&archive(20), &[log], RestoreTarget::Time(time_ms))
            .map(|_| ())
            .unwrap_err()
    };

    let after_header = error(timed_log(1, 1000, &[Ok(1100), Ok(1100)]), 1050);
    // The server paused between its read barrier and the reading of its clock.
    let after_pause = error(timed_log(1, 1000, &[Ok(4000), Ok(4000), Err(1000)]), 4000);

    assert!(
        matches!(after_header, ReplayError::UncertainTime(..)),
        "{after_header}"
    );
    assert!(
        matches!(after_pause, ReplayError::UncertainTime(..)),
        "{after_pause}"
    );
}

#[test]
fn log_of_another_history_is_rejected() {
    let segments = [timed_log(2, 200, &[Ok(300), Ok(400)])];

    let result = restore(&archive(20), &segments, RestoreTarget::Index(22));

    assert!(matches!(result, Err(ReplayError::LogMismatch)));
}
