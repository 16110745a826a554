//! Snapshot files are read and written without holding their large values in memory.
#![expect(clippy::unwrap_used, reason = "tests may panic")]

use std::fs::File;
use std::io::{self, Write};
use std::ops::ControlFlow;
use std::sync::Arc;

use lictor_archive::backup_log::{BackupLogPosition, MAGIC};
use lictor_archive::{
    ArchiveError, ConsulExport, RestoreTarget, SnapshotMetadata, SnapshotWriter, read, read_with, replay,
    spill_to,
};
use lictor_proto::v1::KvSet;
use lictor_proto::{Command, LogIndex, Term};
use lictor_state::{Effects, LargeValue, MemValueStore, State, ValueLoader, ValueStore as _};

const VALUE_BYTES: usize = 100_000;
const KEYS: u8 = 8;

fn set(number: u8, len_bytes: usize) -> Command {
    Command::KvSet(KvSet {
        key: format!("key{number}").into(),
        value: vec![number; len_bytes].into(),
        ..KvSet::default()
    })
}

fn state(keys: u8, len_bytes: usize) -> State {
    let mut state = State::default();
    for number in 1..=keys {
        state.apply(
            LogIndex(number.into()),
            Term(1),
            &set(number, len_bytes),
            &mut Effects::default(),
        );
    }
    state
}

fn writer(state: State) -> SnapshotWriter {
    let (row, meta) = (
        state.meta(),
        SnapshotMetadata::new(state.applied().0.0, 1, 1, Vec::new()),
    );
    SnapshotWriter::new(Arc::new(state), row, meta).unwrap()
}

fn save(state: State) -> Vec<u8> {
    let mut file = Vec::new();
    writer(state).write_to(&mut file).unwrap();
    file
}

/// Returns the same state in Lictor's format and in Consul's.
fn files() -> [Vec<u8>; 2] {
    let (own, mut consul) = (save(state(KEYS, VALUE_BYTES)), Vec::new());
    let export = ConsulExport::new(read(&own[..]).unwrap()).unwrap();
    export.write_to(&mut consul).unwrap();
    [own, consul]
}

fn store() -> (Arc<MemValueStore>, ValueLoader) {
    let store = Arc::new(MemValueStore::new(1000));
    (Arc::clone(&store), ValueLoader::writing_to(store))
}

fn hash(state: &State) -> Option<[u8; 32]> {
    state.state_hash(|| ControlFlow::Continue(()))
}

#[test]
fn values_go_to_the_store_and_do_not_count_as_memory() {
    for file in files() {
        let (_, values) = store();
        let limit_bytes = VALUE_BYTES as u64;

        let stored = read_with(&file[..], &values, limit_bytes).unwrap().state;
        let in_memory = read_with(&file[..], &ValueLoader::default(), limit_bytes);

        assert_eq!(
            stored.large_values().filter_map(LargeValue::stub).count(),
            usize::from(KEYS)
        );
        assert_eq!(hash(&stored), hash(&read(&file[..]).unwrap().state));
        assert_eq!(stored.large_value_min_bytes(), 1000);
        assert!(matches!(in_memory, Err(ArchiveError::TooLarge(_))));
    }
}

#[test]
fn full_disk_is_not_reported_as_corruption_and_releases_the_values() {
    for file in files() {
        let (store, values) = store();
        store.set_capacity(Some(3));

        let error = read_with(&file[..], &values, u64::MAX).unwrap_err().to_string();

        assert_eq!(
            error,
            "failed to write a value because the disk is full: injected fault"
        );
        assert_eq!(store.take_released().len(), 3);
    }
}

#[test]
fn load_shares_the_values_of_the_old_state_unless_they_are_unreadable() {
    for (is_unreadable, written) in [(false, KEYS - 5), (true, KEYS)] {
        let (store, values) = store();
        let old = read_with(&save(state(5, VALUE_BYTES))[..], &values, u64::MAX)
            .unwrap()
            .state;
        store.set_unreadable(is_unreadable);

        let new = read_with(&files()[0][..], &values.reusing(Arc::new(old)), u64::MAX)
            .unwrap()
            .state;

        assert_eq!(store.ids().len(), usize::from(5 + written));
        assert_eq!(store.take_released().len(), if is_unreadable { 5 } else { 0 });
        assert_eq!(hash(&new), hash(&state(KEYS, VALUE_BYTES)));
    }
}

#[test]
fn truncated_file_releases_the_values() {
    for file in files() {
        let (store, values) = store();

        assert!(read_with(&file[..file.len() - 1], &values, u64::MAX).is_err());

        assert_eq!(store.take_released().len(), usize::from(KEYS));
    }
}

#[test]
fn unreadable_value_never_yields_a_valid_file() {
    let (store, values) = store();
    let load = || read_with(&files()[0][..], &values, u64::MAX).unwrap();
    let (own, consul) = (writer(load().state), ConsulExport::new(load()).unwrap());
    let (mut own_file, mut consul_file) = (Vec::new(), Vec::new());
    store.set_unreadable(true);

    assert!(own.write_to(&mut own_file).is_err() && consul.write_to(&mut consul_file).is_err());

    assert!(read(&own_file[..]).is_err() && read(&consul_file[..]).is_err());
}

/// Makes the store readable at the first flush, which is when a client would see the first bytes.
struct FirstFlush<'a>(&'a MemValueStore, Vec<u8>);

impl Write for FirstFlush<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.1.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.set_unreadable(false);
        Ok(())
    }
}

#[test]
fn large_snapshot_starts_its_output_before_it_reads_a_value() {
    let (state, (store, values)) = (state(65, 1 << 20), store());
    for value in state.large_values() {
        values.offload(value).unwrap();
    }
    store.set_unreadable(true);
    let mut out = FirstFlush(&store, Vec::new());

    writer(state.clone()).write_to(&mut out).unwrap();

    assert_eq!(hash(&read(&out.1[..]).unwrap().state), hash(&state));
}

#[test]
fn replay_keeps_the_values_of_the_snapshot_and_the_log_in_a_spill_file() {
    let path = std::env::temp_dir().join(format!("lictor-spill-{}", std::process::id()));
    let spill = File::options()
        .read(true)
        .write(true)
        .create_new(true)
        .open(&path)
        .unwrap();
    std::fs::remove_file(path).unwrap();
    let mut position = BackupLogPosition {
        index: LogIndex(2),
        term: Term(1),
        offset: 0,
        checksum: 0,
    };
    let mut log = MAGIC.to_vec();
    position.write_marker(1, &mut log);
    position.write_entry(Term(1), 2, &set(3, VALUE_BYTES).to_entry_bytes(), &mut log);
    let (snapshot, values) = (save(state(2, VALUE_BYTES)), spill_to(spill.try_clone().unwrap()));

    let (writer, _) = replay(&snapshot[..], [Ok(&log[..])], RestoreTarget::Index(3), &values).unwrap();

    let mut file = Vec::new();
    writer.write_to(&mut file).unwrap();
    assert_eq!(
        hash(&read(&file[..]).unwrap().state),
        hash(&state(3, VALUE_BYTES))
    );
    assert_eq!(spill.metadata().unwrap().len(), 3 * VALUE_BYTES as u64);
    std::os::unix::fs::FileExt::write_all_at(&spill, b"x", 0).unwrap();
    assert!(
        writer.write_to(io::sink()).is_err(),
        "a corrupt spill file is detected"
    );
}
