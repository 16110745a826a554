//! Tests for point-in-time restore from a snapshot and its backup log.
#![expect(clippy::unwrap_used, reason = "tests may panic")]

use std::io::Cursor;
use std::sync::Arc;

use lictor_archive::log::{HEAD, Place, UNTIMED};
use lictor_archive::{Meta, Moment, Point, ReplayError, Saved, begin, read, replay};
use lictor_proto::v1::{KvSet, Restore};
use lictor_proto::{Command, LogIndex, Term};
use lictor_state::{Effects, State};

/// Returns the command at `index`. Every third entry is empty.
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
    let saved = Saved::new(Arc::new(state), row, Meta::new(index, 1, 1, Vec::new())).unwrap();
    let mut archive = Vec::new();
    saved.send(&mut archive).unwrap();
    archive
}

/// Builds a backup log of the entries after `from` up to `to`. Each entry's timestamp is ten times its index,
/// and a marker follows 5 ms after the last entry.
fn log(from: u64, to: u64) -> Vec<u8> {
    let mut place = Place {
        index: LogIndex(from),
        term: Term(1),
        offset: 0,
        sum: 0,
    };
    let mut log = HEAD.to_vec();
    place.put_mark(from * 10, &mut log);
    for index in from + 1..=to {
        let data = command(index).map(Command::to_entry_bytes).unwrap_or_default();
        place.put_entry(Term(1), index * 10, &data, &mut log);
    }
    place.put_mark(to * 10 + 5, &mut log);
    log
}

fn past(archive: &[u8], parts: &[Vec<u8>], point: Point) -> Result<(State, Moment), ReplayError> {
    let parts = parts.iter().map(|part| Ok(Cursor::new(part)));
    let (saved, moment) = replay(archive, parts, point)?;
    let mut archive = Vec::new();
    saved.send(&mut archive).unwrap();
    let contents = read(&archive[..]).unwrap();
    assert_eq!(contents.meta.index, moment.index);
    Ok((contents.state, moment))
}

fn rows(state: &State) -> Vec<Vec<u8>> {
    state.dump().map(|row| row.value_bytes()).collect()
}

#[test]
fn every_state_from_the_archive_to_the_end_of_the_log_comes_back() {
    // The log starts before the snapshot and has two segments.
    let (archive, parts) = (archive(20), [log(15, 30), log(30, 40)]);

    for index in 20..=40 {
        for point in [
            Point::Index(index),
            Point::Time(index * 10),
            Point::Time(index * 10 + 4),
        ] {
            let (found, moment) = past(&archive, &parts, point).unwrap();

            assert_eq!(found.applied().0, LogIndex(index), "{point:?}");
            assert_eq!(moment.index, index, "{point:?}");
            assert_eq!(rows(&found), rows(&state(index)), "{point:?}");
        }
    }
    assert_eq!(
        begin(&parts[0][..]).unwrap(),
        Moment {
            index: 15,
            time_ms: 150
        }
    );
}

#[test]
fn what_is_not_held_is_refused_with_what_is() {
    let (archive, parts) = (archive(20), [log(15, 40)]);
    let refused = |point| past(&archive, &parts, point).map(|_| ()).unwrap_err();

    for point in [Point::Index(19), Point::Time(199), Point::Time(100)] {
        let error = refused(point);
        assert!(
            matches!(error, ReplayError::Later(Moment { index: 20, .. })),
            "{point:?} {error}"
        );
    }
    for point in [Point::Index(41), Point::Time(406)] {
        let error = refused(point);
        assert!(
            matches!(
                error,
                ReplayError::Earlier(Moment {
                    index: 40,
                    time_ms: 405
                })
            ),
            "{point:?} {error}"
        );
    }
}

#[test]
fn a_log_that_was_cut_off_counts_up_to_there() {
    let (archive, whole) = (archive(20), log(15, 40));
    let cut = [whole[..whole.len() - 60].to_vec()];

    let error = past(&archive, &cut, Point::Index(40)).map(|_| ()).unwrap_err();

    let ReplayError::Earlier(last) = error else {
        panic!("{error}")
    };
    assert!((21..40).contains(&last.index), "{last:?}");
    assert!(past(&archive, &cut, Point::Index(last.index)).is_ok());
}

#[test]
fn a_log_of_another_archive_is_refused() {
    let archive = archive(20);
    for parts in [vec![log(25, 40)], vec![log(15, 30), log(31, 40)]] {
        let error = past(&archive, &parts, Point::Index(39)).map(|_| ()).unwrap_err();
        assert!(matches!(error, ReplayError::Apart), "{error}");
    }
}

#[test]
fn a_restore_ends_the_log() {
    let mut place = Place {
        index: LogIndex(20),
        term: Term(1),
        offset: 0,
        sum: 0,
    };
    let mut log = HEAD.to_vec();
    place.put_mark(200, &mut log);
    place.put_entry(
        Term(1),
        210,
        &Command::Restore(Restore::default()).to_entry_bytes(),
        &mut log,
    );

    let error = past(&archive(20), &[log], Point::Index(21))
        .map(|_| ())
        .unwrap_err();

    assert!(
        matches!(error, ReplayError::Earlier(Moment { index: 20, .. })),
        "{error}"
    );
}

#[test]
fn entries_without_a_time_are_found_by_their_index_alone() {
    let mut place = Place {
        index: LogIndex(21),
        term: Term(1),
        offset: 0,
        sum: 0,
    };
    let mut late = HEAD.to_vec();
    place.put_mark(215, &mut late);
    for index in [22, 23] {
        place.put_entry(
            Term(1),
            UNTIMED,
            &command(index).unwrap().to_entry_bytes(),
            &mut late,
        );
    }
    place.put_mark(900, &mut late);
    let parts = [log(20, 21), late];
    let index = |point| past(&archive(20), &parts, point).map(|(_, moment)| moment.index);

    assert!(matches!(
        index(Point::Time(500)),
        Err(ReplayError::Untimed(
            Moment { index: 21, .. },
            Moment { index: 23, .. }
        ))
    ));
    assert_eq!(
        [Point::Time(212), Point::Index(22), Point::Time(900)].map(|point| index(point).unwrap()),
        [21, 22, 23]
    );
}
