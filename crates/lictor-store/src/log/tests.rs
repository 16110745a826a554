use std::fs;

use bytes::Bytes;
use lictor_proto::{RaftId, ReadyNo};
use lictor_raft::{
    Config, EntryKind, HardState, MemLog, Membership, OpenError, SimDisk, StateMetadata, open,
};
use proptest::prelude::*;
use rocksdb::WaitForCompactOptions;

use super::*;

fn small_options() -> LogOptions {
    LogOptions {
        write_buffer_bytes: 64 << 10,
        block_cache_bytes: 64 << 10,
        preallocated_bytes: 0,
    }
}

fn entry(index: u64, term: u64) -> LogEntry {
    let data = Bytes::from(vec![
        index.to_le_bytes()[0];
        usize::try_from(index % 5).unwrap() * 60
    ]);
    LogEntry {
        index: LogIndex(index),
        term: Term(term),
        kind: EntryKind::Normal,
        data,
    }
}

fn task(range: std::ops::Range<u64>, term: u64, must_sync: bool) -> LogTask {
    let hard_state = Some(HardState {
        term: Term(term),
        vote: RaftId(3),
        commit: LogIndex(0),
    });
    let entries = range.map(|index| entry(index, term)).collect();
    LogTask {
        ready_no: ReadyNo(1),
        entries,
        hard_state,
        must_sync,
        messages: Vec::new(),
    }
}

fn open_log(path: &Path) -> (RecoveredLog, RocksReader, RocksWriter) {
    RocksLog::open(path, small_options(), LogIndex(0))
        .unwrap()
        .split()
}

/// Copies the files of a log, simulating a power failure that loses no data.
fn copy(from: &Path) -> tempfile::TempDir {
    let to = tempfile::tempdir().unwrap();
    for file in fs::read_dir(from).unwrap() {
        let file = file.unwrap();
        if file.file_name() == "LOCK" {
            continue;
        }
        match fs::copy(file.path(), to.path().join(file.file_name())) {
            // RocksDB deletes obsolete files in the background.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            copied => assert!(copied.is_ok(), "failed to copy a log file: {copied:?}"),
        }
    }
    to
}

/// Returns the path of the newest WAL file.
fn wal_file(directory: &Path) -> std::path::PathBuf {
    let files = fs::read_dir(directory).unwrap().map(|file| file.unwrap().path());
    files
        .filter(|path| path.extension().is_some_and(|kind| kind == "log"))
        .max()
        .unwrap()
}

fn check(path: &Path) -> Result<(), OpenError> {
    let members = Membership::from_voters([RaftId(1)]);
    let state = StateMetadata {
        applied: LogPosition::ZERO,
        installed: true,
        members,
    };
    open(
        RocksLog::open(path, small_options(), LogIndex(0))?,
        Config::new(RaftId(1), 1),
        &state,
    )
    .map(|_| ())
}

#[test]
fn log_survives_reopening() {
    let directory = tempfile::tempdir().unwrap();
    let (empty, _, mut writer) = open_log(directory.path());
    assert_eq!(empty, RecoveredLog::default());
    writer
        .append(&[task(1..6, 2, true), task(6..9, 3, true)])
        .unwrap();
    writer.compact(LogPosition::new(4, 2)).unwrap();
    drop(writer);

    let (recovered, reader, _writer) = open_log(directory.path());

    assert_eq!(
        (recovered.truncated, recovered.last),
        (LogPosition::new(4, 2), LogPosition::new(8, 3))
    );
    assert_eq!(
        recovered.hard_state,
        HardState {
            term: Term(3),
            vote: RaftId(3),
            commit: LogIndex(0)
        }
    );
    let entries = reader.entries(LogIndex(5), LogIndex(9), u64::MAX).unwrap();
    assert_eq!(entries, [entry(5, 2), entry(6, 3), entry(7, 3), entry(8, 3)]);
    assert!(
        reader.term(LogIndex(4)).is_err(),
        "a compacted entry should not be readable"
    );
}

#[test]
fn later_task_in_a_batch_can_overwrite_earlier_entries() {
    let directory = tempfile::tempdir().unwrap();
    let (_, reader, mut writer) = open_log(directory.path());
    writer.append(&[task(1..9, 1, true)]).unwrap();

    writer
        .append(&[task(4..8, 2, true), task(5..6, 3, true)])
        .unwrap();

    let terms: Vec<u64> = (1..6)
        .map(|index| reader.term(LogIndex(index)).unwrap().0)
        .collect();
    assert_eq!(terms, [1, 1, 1, 2, 3]);
    assert!(
        reader.term(LogIndex(6)).is_err(),
        "overwriting an entry should remove all later entries"
    );
}

#[test]
fn compacting_below_a_reset_point_has_no_effect() {
    let directory = tempfile::tempdir().unwrap();
    let (_, _, mut writer) = open_log(directory.path());
    writer.append(&[task(1..200, 1, true)]).unwrap();
    writer.reset(LogPosition::new(500, 1)).unwrap();

    writer.compact(LogPosition::new(100, 1)).unwrap();

    writer.append(&[task(501..510, 1, true)]).unwrap();
    drop(writer);
    let (recovered, ..) = open_log(directory.path());
    assert_eq!(
        (recovered.truncated, recovered.last),
        (LogPosition::new(500, 1), LogPosition::new(509, 1))
    );
}

#[test]
fn torn_write_is_truncated() {
    let directory = tempfile::tempdir().unwrap();
    let (_, _, mut writer) = open_log(directory.path());
    for first in (1..200).step_by(4) {
        writer.append(&[task(first..first + 4, 1, true)]).unwrap();
    }
    drop(writer);
    let crashed = copy(directory.path());
    let path = wal_file(crashed.path());
    let bytes = fs::read(&path).unwrap();
    let end = bytes.iter().rposition(|&byte| byte != 0).unwrap();
    fs::write(&path, &bytes[..end - 10]).unwrap();

    check(crashed.path()).unwrap();

    let (recovered, reader, _writer) = open_log(crashed.path());
    assert_eq!(
        recovered.last.index,
        LogIndex(197 - 1),
        "the torn batch of four entries should be dropped completely"
    );
    assert_eq!(
        reader
            .entries(LogIndex(1), LogIndex(197), u64::MAX)
            .unwrap()
            .len(),
        196
    );
}

#[test]
fn bad_data_is_corruption_before_a_sync_marker_and_a_torn_write_after_it() {
    let directory = tempfile::tempdir().unwrap();
    let (_, _, mut writer) = open_log(directory.path());
    for first in (1..200).step_by(4) {
        writer.append(&[task(first..first + 4, 1, true)]).unwrap();
    }
    drop(writer);
    let original = fs::read(wal_file(directory.path())).unwrap();
    let end = original.iter().rposition(|&byte| byte != 0).unwrap() + 1;
    let (mut rejected, mut truncated_count) = (0, 0);
    for at in (0..end).step_by(end / 60) {
        let crashed = copy(directory.path());
        let mut bytes = original.clone();
        bytes[at] ^= 0x55;
        fs::write(wal_file(crashed.path()), &bytes).unwrap();

        match check(crashed.path()) {
            Ok(()) => {
                let (recovered, ..) = open_log(crashed.path());
                assert!(
                    recovered.last.index >= LogIndex(192),
                    "corrupting byte {at} silently lost the entries after {}",
                    recovered.last
                );
                truncated_count += 1;
            }
            Err(OpenError::LogLost { .. } | OpenError::Log(LogError::Corrupt(_))) => rejected += 1,
            Err(other) => panic!("corrupting byte {at} caused an unexpected error: {other}"),
        }
    }
    assert!(
        rejected > 50 && truncated_count < 8,
        "{rejected} cases were reported as corrupt and {truncated_count} were truncated"
    );
}

#[test]
fn losing_any_unsynced_batch_is_a_torn_write() {
    let directory = tempfile::tempdir().unwrap();
    let (_, _, mut writer) = open_log(directory.path());
    writer.append(&[task(1..50, 1, true)]).unwrap();
    let synced = fs::read(wal_file(directory.path())).unwrap();
    let from = synced.iter().rposition(|&byte| byte != 0).unwrap() + 1;
    for first in (50..90).step_by(4) {
        writer.append(&[task(first..first + 4, 1, false)]).unwrap();
    }
    drop(writer);
    let original = fs::read(wal_file(directory.path())).unwrap();
    let end = original.iter().rposition(|&byte| byte != 0).unwrap() + 1;
    for at in (from..end).step_by(97) {
        let crashed = copy(directory.path());
        let mut bytes = original.clone();
        bytes[at] ^= 0x55;
        fs::write(wal_file(crashed.path()), &bytes).unwrap();

        check(crashed.path()).unwrap_or_else(|error| {
            panic!("corrupting unsynced byte {at} prevented opening the log: {error}")
        });

        assert!(
            open_log(crashed.path()).0.last.index >= LogIndex(49),
            "corrupting unsynced byte {at} lost synced entries"
        );
    }
}

#[test]
fn corruption_is_detected_past_the_first_block_of_a_recycled_file() {
    let directory = tempfile::tempdir().unwrap();
    let options = LogOptions {
        preallocated_bytes: 0,
        ..LogOptions::default()
    };
    let (_, reader, mut writer) = RocksLog::open(directory.path(), options, LogIndex(0))
        .unwrap()
        .split();
    let mut last = 0;
    let mut append = |batches: u64, writer: &mut RocksWriter| {
        for _ in 0..batches {
            writer.append(&[task(last + 1..last + 9, 1, true)]).unwrap();
            last += 8;
        }
        writer.compact(LogPosition::new(8, 1)).unwrap();
    };
    for _ in 0..8 {
        append(200, &mut writer);
        writer.db.flush().unwrap();
    }
    append(60, &mut writer);
    // Wait for compaction, which could otherwise delete files while they are being copied.
    writer
        .db
        .wait_for_compact(&WaitForCompactOptions::default())
        .unwrap();
    // Copy before closing. Closing truncates the WAL file to its used length, but a power failure does not.
    let crashed = copy(directory.path());
    drop((reader, writer));
    let path = wal_file(crashed.path());
    let mut bytes = fs::read(&path).unwrap();
    let written = bytes.iter().rposition(|&byte| byte != 0).unwrap();
    assert!(
        written > 150_000,
        "expected a recycled WAL file, but it has only {written} bytes"
    );
    let open_at = |path: &Path| {
        let members = Membership::from_voters([RaftId(1)]);
        let state = StateMetadata {
            applied: LogPosition::new(8, 1),
            installed: false,
            members,
        };
        open(
            RocksLog::open(path, small_options(), LogIndex(0))?,
            Config::new(RaftId(1), 1),
            &state,
        )
        .map(|(core, _)| core.status().last)
    };
    assert_eq!(open_at(copy(crashed.path()).path()).unwrap(), LogIndex(last));
    bytes[33_000] ^= 0x55;
    fs::write(&path, &bytes).unwrap();

    let error = open_at(crashed.path()).unwrap_err();

    assert!(matches!(error, OpenError::Log(LogError::Corrupt(_))), "{error}");
    assert_eq!(
        fs::read(&path).unwrap(),
        bytes,
        "a corrupt log should be left unmodified"
    );
}

#[test]
fn log_cannot_be_opened_twice() {
    let directory = tempfile::tempdir().unwrap();
    let _held = open_log(directory.path());

    assert!(matches!(
        RocksLog::open(directory.path(), small_options(), LogIndex(0)),
        Err(LogError::Io { .. })
    ));
}

#[test]
fn entries_are_written_to_preallocated_files() {
    let directory = tempfile::tempdir().unwrap();
    let options = LogOptions {
        write_buffer_bytes: 256 << 10,
        preallocated_bytes: 320 << 10,
        ..LogOptions::default()
    };
    let (found, _, mut writer) = RocksLog::open(directory.path(), options, LogIndex(0))
        .unwrap()
        .split();
    assert_eq!(found, RecoveredLog::default());
    let length = |path: &Path| fs::metadata(path).unwrap().len();
    let first = wal_file(directory.path());
    let ahead = length(&first);
    assert!(ahead >= 320 << 10, "the first WAL file has only {ahead} bytes");

    let mut last = 0;
    let mut append = || {
        writer.append(&[task(last + 1..last + 9, 1, true)]).unwrap();
        last += 8;
        wal_file(directory.path())
    };
    let second = loop {
        let path = append();
        if path != first {
            break path;
        }
        assert_eq!(length(&path), ahead);
    };
    for _ in 0..20 {
        assert_eq!(append(), second);
        assert!(
            length(&second) >= 320 << 10,
            "the second WAL file has only {} bytes",
            length(&second)
        );
    }

    drop(writer);
    let (found, _, _) = RocksLog::open(directory.path(), options, LogIndex(0))
        .unwrap()
        .split();
    assert_eq!(found.last, LogPosition::new(last, 1));
}

#[test]
fn promptly_compacted_entries_never_reach_an_sst_file() {
    let directory = tempfile::tempdir().unwrap();
    let (_, _, mut writer) = open_log(directory.path());
    for first in (1..20_000).step_by(10) {
        writer.append(&[task(first..first + 10, 1, true)]).unwrap();
        writer.compact(LogPosition::new(first + 9, 1)).unwrap();
    }
    writer.db.flush().unwrap();

    let files = fs::read_dir(directory.path()).unwrap().map(|file| file.unwrap());
    let tables = files.filter(|file| file.path().extension().is_some_and(|kind| kind == "sst"));
    let bytes: u64 = tables.map(|file| file.metadata().unwrap().len()).sum();
    assert!(
        bytes < 400 << 10,
        "3 MB of compacted entries produced {bytes} bytes of SST files"
    );
}

#[derive(Debug, Clone)]
enum Step {
    Append { count: u64, back: u64, sync: bool },
    Compact { percent: u64 },
    Reset { ahead: u64 },
    Reopen,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        8 => (1..40u64, 0..6u64, any::<bool>()).prop_map(|(count, back, sync)| Step::Append { count, back, sync }),
        2 => (0..=100u64).prop_map(|percent| Step::Compact { percent }),
        1 => (0..9u64).prop_map(|ahead| Step::Reset { ahead }),
        1 => Just(Step::Reopen),
    ];
    prop::collection::vec(step, 1..60)
}

fn same(found: &RecoveredLog, expected: &RecoveredLog) -> bool {
    (found.hard_state, found.truncated, found.last)
        == (expected.hard_state, expected.truncated, expected.last)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, ..ProptestConfig::default() })]

    #[test]
    fn rocksdb_log_matches_the_in_memory_log(steps in steps()) {
        let directory = tempfile::tempdir().unwrap();
        let disk = SimDisk::default();
        let mut rocks = open_log(directory.path());
        let mut memory = MemLog::open(&disk).unwrap().split();
        let (mut truncated, mut last) = (LogPosition::ZERO, LogPosition::ZERO);
        for (number, step) in (1..).zip(steps) {
            match step {
                Step::Append { count, back, sync } => {
                    let first = (last.index.0 + 1).saturating_sub(back).max(truncated.index.0 + 1);
                    let tasks = [task(first..first + count, number, sync), task(first + count..first + count + 1, number, false)];
                    rocks.2.append(&tasks).unwrap();
                    memory.2.append(&tasks).unwrap();
                    last = LogPosition::new(first + count, number);
                }
                Step::Compact { percent } => {
                    let index = truncated.index.0 + (last.index.0 - truncated.index.0) * percent / 100;
                    if index > truncated.index.0 {
                        truncated = LogPosition { index: LogIndex(index), term: memory.1.term(LogIndex(index)).unwrap() };
                        rocks.2.compact(truncated).unwrap();
                        memory.2.compact(truncated).unwrap();
                    }
                }
                Step::Reset { ahead } => {
                    last = LogPosition::new(last.index.0 + ahead, number);
                    truncated = last;
                    rocks.2.reset(last).unwrap();
                    memory.2.reset(last).unwrap();
                }
                Step::Reopen => {
                    drop(rocks);
                    rocks = open_log(directory.path());
                    memory = MemLog::open(&disk).unwrap().split();
                    prop_assert!(same(&rocks.0, &memory.0), "{:?} {:?}", rocks.0, memory.0);
                    prop_assert!(rocks.0.synced_through <= rocks.0.last.index);
                    prop_assert_eq!((rocks.0.truncated, rocks.0.last), (truncated, last));
                }
            }
            let read = |reader: &dyn Fn(LogIndex, LogIndex, u64) -> Vec<LogEntry>| {
                reader(LogIndex(truncated.index.0 + 1), LogIndex(last.index.0 + 1), 3000)
            };
            let found = read(&|low, high, max| rocks.1.entries(low, high, max).unwrap());
            let expected = read(&|low, high, max| memory.1.entries(low, high, max).unwrap());
            prop_assert_eq!(found, expected);
        }
    }
}

#[test]
fn reclaiming_space_drops_compacted_entries_only_if_the_workspace_suffices() {
    let directory = tempfile::tempdir().unwrap();
    let (_, reader, mut writer) = RocksLog::open(directory.path(), LogOptions::default(), LogIndex(0))
        .unwrap()
        .split();
    let file_bytes = |db: &DB| -> usize { db.live_files().unwrap().iter().map(|file| file.size).sum() };
    writer.append(&[task(1..20_000, 1, true)]).unwrap();
    writer.db.flush().unwrap();
    let before = file_bytes(&writer.db);
    writer.compact(LogPosition::new(19_000, 1)).unwrap();

    writer.reclaim_space(0).unwrap();
    assert_eq!(file_bytes(&writer.db), before);

    writer.reclaim_space(64 << 20).unwrap();
    assert!(file_bytes(&writer.db) < before / 10);
    let kept = reader.entries(LogIndex(19_001), LogIndex(20_000), u64::MAX);
    assert_eq!(kept.unwrap(), task(19_001..20_000, 1, true).entries);
}

#[test]
fn rocksdb_does_not_preallocate_files() {
    use std::os::unix::fs::MetadataExt as _;
    let directory = tempfile::tempdir().unwrap();
    let options = LogOptions {
        preallocated_bytes: 0,
        ..LogOptions::default()
    };
    let (_, _, mut writer) = RocksLog::open(directory.path(), options, LogIndex(0))
        .unwrap()
        .split();

    writer.append(&[task(1..2, 1, true)]).unwrap();

    let files = fs::read_dir(directory.path()).unwrap();
    let allocated: u64 = files
        .map(|file| file.unwrap().metadata().unwrap().blocks() * 512)
        .sum();
    assert!(allocated < 1 << 20, "{allocated} bytes are allocated");
}
