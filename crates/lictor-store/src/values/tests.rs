use std::fs;
use std::time::{Duration, Instant};

use lictor_core::{CheckpointStore as _, WriteSet};
use lictor_proto::v1::KvSet;
use lictor_proto::{Command, LogIndex, Sha256, Term};
use lictor_state::{Effects, RowWrite, State};

use super::blob_files::BlobFile;
use super::collector::files_to_rewrite;
use super::*;
use crate::StateStore;
use crate::small_disk_test::on_small_disk;

const OPTIONS: ValueOptions = ValueOptions {
    cache_bytes: 8 << 20,
    value_min_bytes: 4096,
};
const VALUE_BYTES: usize = 16 << 10;

/// Returns a value that does not compress.
fn value(seed: u64) -> Vec<u8> {
    let mut random = seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1;
    let next = |_| {
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        random.to_le_bytes()
    };
    (0..VALUE_BYTES / 8).flat_map(next).collect()
}

fn open(dir: &Path, stubs: &[ValueStub]) -> RocksValueStore {
    let store = RocksValueStore::new(dir.join("values"), OPTIONS);
    store.open(&store.inspect(stubs).unwrap()).unwrap();
    store
}

/// Stores the value of each seed, and flushes them to one blob file.
fn put_all(store: &RocksValueStore, seeds: std::ops::Range<u64>) -> Vec<ValueStub> {
    let put = |seed| {
        let value = value(seed);
        let sha256 = Sha256::digest(&value);
        ValueStub {
            id: store.put(&value, &sha256).unwrap(),
            len_bytes: value.len().try_into().unwrap(),
            sha256,
        }
    };
    let stubs = seeds.map(put).collect();
    store.flush().unwrap();
    stubs
}

fn is_readable(store: &RocksValueStore, stub: &ValueStub) -> bool {
    let value = store.get(stub, CachePolicy::Bypass);
    value
        .inspect(|value| assert_eq!(Sha256::digest(value), stub.sha256))
        .is_ok()
}

/// Returns the files of a directory that have an extension, oldest first.
fn files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let mut paths: Vec<_> = paths
        .filter(|path| path.extension() == Some(extension.as_ref()))
        .collect();
    paths.sort_unstable();
    paths
}

fn blob_files(dir: &Path) -> Vec<PathBuf> {
    files(&dir.join("values"), "blob")
}

fn total_bytes(files: &[PathBuf]) -> usize {
    let lengths = files.iter().filter_map(|path| fs::metadata(path).ok());
    lengths.map(|file| file.len()).sum::<u64>().try_into().unwrap()
}

fn flip_byte(path: &Path, offset: usize) {
    let mut bytes = fs::read(path).unwrap();
    bytes[offset] ^= 0x55;
    fs::write(path, bytes).unwrap();
}

#[track_caller]
fn wait_until(mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(90);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// A state and its checkpoint, driven as the apply and checkpoint threads do.
struct Server {
    state: State,
    checkpoint: StateStore,
}

impl Server {
    fn open(dir: &Path, options: ValueOptions) -> Self {
        let (checkpoint, opened) = StateStore::read(&dir.join("state"), options)
            .unwrap()
            .open()
            .unwrap();
        let mut state = opened.state;
        state.set_large_value_min_bytes(options.value_min_bytes);
        Self { state, checkpoint }
    }

    fn move_values(&self) {
        let store = self.checkpoint.value_store().unwrap();
        self.state
            .large_values()
            .for_each(|value| value.move_to(&store).unwrap());
        store.flush().unwrap();
    }

    /// Sets a key and makes its value durable. Returns the rows that the checkpoint does not have yet.
    fn set_value(&mut self, key: &str, seed: u64) -> WriteSet {
        let set = Command::KvSet(KvSet {
            key: key.to_owned().into(),
            value: value(seed).into(),
            ..KvSet::default()
        });
        let (index, mut effects) = (LogIndex(self.state.applied().0.0 + 1), Effects::default());
        self.state.apply(index, Term(1), &set, &mut effects);
        self.move_values();
        WriteSet {
            meta: self.state.meta(),
            members: None,
            writes: effects.writes,
        }
    }

    fn set(&mut self, key: &str, seed: u64) {
        let set = self.set_value(key, seed);
        self.checkpoint.write(&set).unwrap();
        self.checkpoint.flush().unwrap();
    }

    fn get(&self, key: &str) -> Result<Vec<u8>, ValueError> {
        let row = self.state.kv_get(key.as_bytes()).unwrap();
        Ok(row.value().read(CachePolicy::Bypass)?.to_vec())
    }
}

#[test]
fn only_a_read_that_fills_the_cache_makes_a_value_available_without_io() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), &[]);
    assert!(!dir.path().join("values").exists());
    let stubs = put_all(&store, 0..2);
    drop(store);
    let store = open(dir.path(), &stubs);

    assert!(is_readable(&store, &stubs[0]));
    assert_eq!(store.get_cached(&stubs[0]), None);
    // The collector's first compaction may replace the cached block that locates the value.
    wait_until(|| {
        assert_eq!(store.get(&stubs[0], CachePolicy::Fill).unwrap(), value(0));
        store
            .get_cached(&stubs[0])
            .is_some_and(|cached| cached == value(0))
    });
    assert_eq!(store.get_cached(&stubs[1]), None);
    assert!(!store.stats().was_incomplete);
}

#[test]
fn crash_between_the_two_flushes_keeps_the_old_value_and_frees_the_new_one() {
    let dir = tempfile::tempdir().unwrap();
    let mut server = Server::open(dir.path(), OPTIONS);
    server.set("a", 1);
    drop(server.set_value("a", 2));
    drop(server);
    let before = blob_files(dir.path());
    assert_eq!(before.len(), 2);

    let server = Server::open(dir.path(), OPTIONS);

    wait_until(|| blob_files(dir.path()) == before[..1]);
    assert_eq!(server.get("a").unwrap(), value(1));
}

#[test]
fn failed_verification_modifies_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let mut server = Server::open(dir.path(), OPTIONS);
    server.set("a", 1);
    drop(server.set_value("orphan", 2));
    drop(server);
    let contents = || {
        let paths = fs::read_dir(dir.path().join("values"))
            .unwrap()
            .map(|entry| entry.unwrap().path());
        paths
            .map(|path| (fs::read(&path).unwrap(), path))
            .collect::<std::collections::BTreeSet<_>>()
    };
    let before = contents();

    assert!(StateStore::read(&dir.path().join("state"), OPTIONS).is_ok());
    assert!(StateStore::inspect(&dir.path().join("state")).unwrap().is_some());

    assert!(contents() == before);
}

#[test]
fn values_survive_a_replacement_of_the_checkpoint() {
    let dir = tempfile::tempdir().unwrap();
    let mut server = Server::open(dir.path(), OPTIONS);
    server.set("a", 1);
    server.checkpoint.install(&server.state, None).unwrap();
    server.set("b", 2);
    assert!(server.checkpoint.size_bytes() > 2 * VALUE_BYTES as u64);
    drop(server);

    let server = Server::open(dir.path(), OPTIONS);

    assert_eq!((server.get("a"), server.get("b")), (Ok(value(1)), Ok(value(2))));
}

#[test]
fn checkpoint_shrinks_when_a_lower_threshold_has_moved_its_values() {
    let dir = tempfile::tempdir().unwrap();
    let mut server = Server::open(dir.path(), ValueOptions::OFFLINE);
    (0..20).for_each(|seed| server.set(&format!("k{seed}"), seed));
    server
        .checkpoint
        .bootstrap(&server.state, b"members".to_vec())
        .unwrap();
    let meta = server.state.meta();
    drop(server);

    let mut server = Server::open(dir.path(), OPTIONS);
    server.move_values();
    let rewrite = WriteSet {
        meta: server.state.meta(),
        members: None,
        writes: server.state.dump().map(RowWrite::Put).collect(),
    };
    server.checkpoint.write(&rewrite).unwrap();
    server.checkpoint.flush().unwrap();
    drop((server, rewrite));

    assert!(total_bytes(&files(&dir.path().join("state"), "sst")) < 2 * VALUE_BYTES);
    let moved = blob_files(dir.path());
    let server = Server::open(dir.path(), OPTIONS);
    assert_eq!((server.state.meta(), blob_files(dir.path())), (meta, moved));
    assert!((0..20).all(|seed| server.get(&format!("k{seed}")) == Ok(value(seed))));
    drop(server);
    let (_, opened) = StateStore::open(&dir.path().join("state")).unwrap();
    assert_eq!(
        (opened.members, opened.is_installed),
        (Some(b"members".to_vec()), false)
    );
}

#[test]
fn directory_of_another_server_yields_no_wrong_value_and_no_id_is_reused() {
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let stubs = put_all(&open(dir.path(), &[]), 0..3);
    put_all(&open(other.path(), &[]), 10..11);

    let store = open(other.path(), &stubs);

    assert!(store.stats().was_incomplete);
    assert!(!is_readable(&store, &stubs[0]));
    assert_eq!(put_all(&store, 20..21)[0].id, 3);
    store.repair(&stubs[0], &value(0)).unwrap();
    assert!(is_readable(&store, &stubs[0]));
}

#[test]
fn missing_or_truncated_blob_file_is_found_at_startup_and_fails_only_its_values() {
    let truncate = |path: &Path| fs::File::options().write(true).open(path)?.set_len(100);
    let faults: [(fn(&Path) -> _, _); 2] = [
        (|path| fs::remove_file(path), "is missing"),
        (truncate, "has 100 of"),
    ];
    for (fault, cause) in faults {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path(), &[]);
        let stubs = [put_all(&store, 0..1), put_all(&store, 1..2)].concat();
        drop(store);
        fault(&blob_files(dir.path())[0]).unwrap();

        let store = open(dir.path(), &stubs);

        assert!(store.stats().was_incomplete);
        assert!(
            store
                .fault(&store.inspect(&stubs).unwrap())
                .unwrap()
                .contains(cause)
        );
        assert!(matches!(
            store.get(&stubs[0], CachePolicy::Fill),
            Err(ValueError::Corrupt(_))
        ));
        assert!(is_readable(&store, &stubs[1]));
        store.repair(&stubs[0], &value(0)).unwrap();
        wait_until(|| {
            store
                .inspect(&stubs)
                .is_ok_and(|found| store.fault(&found).is_none())
        });
        assert!(is_readable(&store, &stubs[0]));
        assert!(is_readable(&store, &put_all(&store, 2..3)[0]));
    }
}

#[test]
fn space_returns_after_scattered_deletes() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), &[]);
    let intact = put_all(&store, 0..128);
    let intact_files = blob_files(dir.path());
    let stubs = (1..5).flat_map(|file| put_all(&store, file * 128..(file + 1) * 128));
    let (kept, deleted): (Vec<_>, Vec<_>) = stubs.partition(|stub| stub.id % 4 == 0);

    store.delete(&deleted).unwrap();

    let live = [intact, kept].concat();
    wait_until(|| total_bytes(&blob_files(dir.path())) <= live.len() * VALUE_BYTES * 14 / 10);
    assert!(
        intact_files.iter().all(|file| file.exists()),
        "a file without garbage was rewritten"
    );
    assert!(live.iter().all(|stub| is_readable(&store, stub)));
    drop(store);
    let store = RocksValueStore::new(dir.path().join("values"), OPTIONS);
    let inventory = store.inspect(&live).unwrap();
    assert_eq!((inventory.orphans.len(), inventory.missing.len()), (0, 0));
    store.open(&inventory).unwrap();
    store.delete(&live).unwrap();
    wait_until(|| blob_files(dir.path()).is_empty());
}

#[test]
fn collection_passes_over_a_corrupt_value() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), &[]);
    let stubs = [put_all(&store, 0..128), put_all(&store, 128..256)].concat();
    let before = blob_files(dir.path());
    flip_byte(&before[0], 1000);
    let (kept, deleted): (Vec<ValueStub>, Vec<_>) = stubs.iter().partition(|stub| stub.id % 16 == 0);

    store.delete(&deleted).unwrap();

    wait_until(|| !before.last().unwrap().exists());
    let error = store.get(&kept[0], CachePolicy::Fill).unwrap_err().to_string();
    assert!(
        error.contains("value 0 in") && error.contains("is corrupt"),
        "{error}"
    );
    assert!(kept[1..].iter().all(|stub| is_readable(&store, stub)));
    assert!(is_readable(&store, &put_all(&store, 300..301)[0]));
    store.repair(&kept[0], &value(0)).unwrap();
    wait_until(|| !before[0].exists());
    assert!(is_readable(&store, &kept[0]));
}

#[test]
fn read_error_that_is_not_corruption_requests_no_repair() {
    let dir = tempfile::tempdir().unwrap();
    let stubs = put_all(&open(dir.path(), &[]), 0..1);
    let store = open(dir.path(), &stubs);
    let path = &blob_files(dir.path())[0];
    // Opening a link to itself fails with ELOOP, even for root.
    fs::rename(path, dir.path().join("aside")).unwrap();
    std::os::unix::fs::symlink(path, path).unwrap();

    let result = store.get(&stubs[0], CachePolicy::Fill);

    assert!(matches!(result, Err(ValueError::Read(_))), "{result:?}");
    assert_eq!(store.stats().read_errors, 1);
    fs::rename(dir.path().join("aside"), path).unwrap();
    assert!(is_readable(&store, &stubs[0]));
}

#[test]
fn repair_of_an_intact_value_writes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), &[]);
    let stubs = put_all(&store, 0..1);
    let before = blob_files(dir.path());

    store.repair(&stubs[0], &value(0)).unwrap();

    store.flush().unwrap();
    assert_eq!(blob_files(dir.path()), before);
}

#[test]
fn small_files_are_merged() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), &[]);

    let stubs: Vec<_> = (0..70).flat_map(|seed| put_all(&store, seed..seed + 1)).collect();

    wait_until(|| blob_files(dir.path()).len() < 10);
    assert!(stubs.iter().all(|stub| is_readable(&store, stub)));
}

#[test]
fn only_much_garbage_or_many_small_files_cause_a_rewrite() {
    let chosen = |sizes: &[(u64, u64)]| {
        let files = (0..)
            .zip(sizes)
            .map(|(number, &(total_bytes, garbage_bytes))| BlobFile {
                number,
                total_bytes,
                garbage_bytes,
            });
        let chosen = files_to_rewrite(files.collect(), 4, 10);
        chosen.iter().map(|file| file.number).collect::<Vec<_>>()
    };

    assert_eq!(chosen(&[(100, 0), (100, 50)]), [0; 0]);
    assert_eq!(chosen(&[(12, 9)]), [0; 0]);
    assert_eq!(chosen(&[(100, 0), (100, 60), (100, 30), (100, 90)]), [3, 1]);
    assert_eq!(chosen(&[(1, 0); 63]).len(), 0);
    assert_eq!(chosen(&[(1, 0); 64]).len(), 64);
}

#[test]
#[ignore = "needs permission to create a mount namespace"]
fn flush_that_is_retried_on_a_full_disk_succeeds_after_space_is_freed() {
    on_small_disk(|disk| {
        let (store, value) = (open(disk, &[]), value(1));
        store.put(&value, &Sha256::digest(&value)).unwrap();
        let foreign = disk.join("foreign");
        fs::write(&foreign, vec![0; 24 << 20]).unwrap_err();
        for _ in 0..100 {
            assert!(matches!(store.flush(), Err(ValueError::DiskFull(_))));
        }

        fs::remove_file(&foreign).unwrap();

        let deadline = Instant::now() + Duration::from_secs(60);
        while let Err(error) = store.flush() {
            assert!(Instant::now() < deadline, "{error}");
            std::thread::sleep(Duration::from_millis(50));
        }
    });
}
