//! Tests for point-in-time restore from a snapshot and its backup log.
#![expect(clippy::unwrap_used, reason = "tests may panic")]

use std::io::Cursor;
use std::sync::Arc;

use lictor_archive::backup_log::{BackupLogPosition, MAGIC, UNKNOWN_TIME};
use lictor_archive::{
    ReplayError, RestorePoint, RestoreTarget, SnapshotMetadata, SnapshotWriter, first_restore_point, read,
    replay,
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
        flags: 0,
        cas: None,
        author: None,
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

/// Builds a backup log of the entries after `from` up to `to`. Each entry's timestamp is ten times its index,
/// and a marker follows 5 ms after the last entry.
fn log(from: u64, to: u64) -> Vec<u8> {
    let mut position = BackupLogPosition {
        index: LogIndex(from),
        term: Term(1),
        offset: 0,
        checksum: 0,
    };
    let mut log = MAGIC.to_vec();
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

            assert_eq!(restored.applied().0, LogIndex(index), "{target:?}");
            assert_eq!(restored_at.index, index, "{target:?}");
            assert_eq!(rows(&restored), rows(&state(index)), "{target:?}");
        }
    }
    assert_eq!(
        first_restore_point(&segments[0][..]).unwrap(),
        RestorePoint {
            index: 15,
            time_ms: 150
        }
    );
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
    for segments in [vec![log(25, 40)], vec![log(15, 30), log(31, 40)]] {
        let error = restore(&archive, &segments, RestoreTarget::Index(39))
            .map(|_| ())
            .unwrap_err();
        assert!(matches!(error, ReplayError::LogMismatch), "{error}");
    }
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

#[test]
fn entries_without_timestamps_are_reachable_only_by_index() {
    let mut position = BackupLogPosition {
        index: LogIndex(21),
        term: Term(1),
        offset: 0,
        checksum: 0,
    };
    let mut late = MAGIC.to_vec();
    position.write_marker(215, &mut late);
    for index in [22, 23] {
        position.write_entry(
            Term(1),
            UNKNOWN_TIME,
            &command(index).unwrap().to_entry_bytes(),
            &mut late,
        );
    }
    position.write_marker(900, &mut late);
    let segments = [log(20, 21), late];
    let index = |target| restore(&archive(20), &segments, target).map(|(_, restored_at)| restored_at.index);

    assert!(matches!(
        index(RestoreTarget::Time(500)),
        Err(ReplayError::UnknownTime(
            RestorePoint { index: 21, .. },
            RestorePoint { index: 23, .. }
        ))
    ));
    assert_eq!(
        [
            RestoreTarget::Time(212),
            RestoreTarget::Index(22),
            RestoreTarget::Time(900)
        ]
        .map(|target| index(target).unwrap()),
        [21, 22, 23]
    );
}
