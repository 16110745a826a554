use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use lictor_core::{CheckpointStore, WriteSet};
use lictor_proto::v1::{
    FairLockAcquire, FairLockRelease, KvDelete, KvDeleteTree, KvSet, NodeRow, Register, SessionCreate,
    SessionRow,
};
use lictor_proto::{Command, LogIndex, Term};
use lictor_state::{Effects, State, TableRow};
use proptest::prelude::*;
use rocksdb::LiveFile;

use super::*;
use crate::small_disk_test::on_small_disk;

/// Applies commands to a state machine and writes each batch to a checkpoint store, as the apply and
/// checkpoint threads do.
struct Harness {
    state: State,
    store: StateStore,
}

impl Harness {
    fn open(path: &Path) -> Self {
        Self::open_with(path, open::MEMTABLES_BYTES)
    }

    fn open_with(path: &Path, memtables_bytes: usize) -> Self {
        let (store, opened) = StateStore::open_with(path, memtables_bytes).unwrap();
        Self {
            state: opened.state,
            store,
        }
    }

    fn apply(&mut self, command: &Command) {
        self.apply_batch(std::slice::from_ref(command));
    }

    fn apply_batch(&mut self, commands: &[Command]) {
        let set = self.apply_in_memory(commands);
        self.store.write(&set).unwrap();
    }

    fn apply_in_memory(&mut self, commands: &[Command]) -> WriteSet {
        let mut effects = Effects::default();
        for command in commands {
            let next = LogIndex(self.state.applied().0.0 + 1);
            self.state.apply(next, Term(1), command, &mut effects);
        }
        WriteSet {
            meta: self.state.meta(),
            members: None,
            writes: effects.writes,
        }
    }

    /// Simulates a crash by copying the files on disk, which do not include the memtables.
    fn crash(&self, dir: &Path) -> tempfile::TempDir {
        let crashed = tempfile::tempdir().unwrap();
        self.store.db.disable_file_deletions().unwrap();
        let files = || {
            let entries = std::fs::read_dir(dir).unwrap();
            entries.map(|entry| entry.unwrap().file_name())
        };
        let is_manifest = |name: &std::ffi::OsString| {
            let name = name.to_string_lossy();
            name == "CURRENT" || name.starts_with("MANIFEST")
        };
        // Copy the manifests first and list the other files afterwards, so that every file that a manifest
        // references is copied.
        let first: Vec<_> = files().filter(is_manifest).collect();
        let rest = files().filter(|name| !is_manifest(name));
        for name in first.into_iter().chain(rest) {
            match std::fs::copy(dir.join(&name), crashed.path().join(&name)) {
                // RocksDB was already deleting this file. If the file is needed after all, opening the copy
                // fails.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                copied => drop(copied.unwrap()),
            }
        }
        self.store.db.enable_file_deletions().unwrap();
        crashed
    }
}

fn set(key: &str, value: &str) -> Command {
    Command::KvSet(KvSet {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        flags: 1,
        ..KvSet::default()
    })
}

fn register(node: &str) -> Command {
    let node = NodeRow {
        node: node.to_owned(),
        address: "127.0.0.1".to_owned(),
        ..NodeRow::default()
    };
    Command::Register(Box::new(Register {
        node: Some(node),
        ..Register::default()
    }))
}

fn session(node: &str, id: u8) -> Command {
    let row = SessionRow {
        id: vec![id; 16].into(),
        node: node.to_owned(),
        ..SessionRow::default()
    };
    Command::SessionCreate(SessionCreate { session: Some(row) })
}

fn acquire_fair_lock(queue: u64, request: u64) -> Command {
    Command::FairLockAcquire(FairLockAcquire {
        name: format!("queue/{queue}").into(),
        value: request
            .is_multiple_of(2)
            .then(|| format!("value {request}").into()),
        ttl_ms: 60_000,
        request_id: request.to_be_bytes().to_vec().into(),
        ..FairLockAcquire::default()
    })
}

fn rows(state: &State) -> Vec<(Table, Vec<u8>, Vec<u8>)> {
    let bytes = |row: TableRow| (row.table(), row.key_bytes().to_vec(), row.value_bytes());
    state.dump().map(bytes).collect()
}

fn assert_same(a: &State, b: &State) {
    assert_eq!(rows(a), rows(b));
    assert_eq!(a.meta(), b.meta());
}

#[test]
fn flushed_state_survives_reopening() {
    let dir = tempfile::tempdir().unwrap();
    let mut harness = Harness::open(dir.path());
    for command in [set("a", "1"), set("b/c", "2"), register("n"), session("n", 1)] {
        harness.apply(&command);
    }

    assert_eq!(harness.store.flush().unwrap(), LogIndex(4));
    drop(harness.store);

    let (_, opened) = StateStore::open(dir.path()).unwrap();
    assert_same(&opened.state, &harness.state);
    assert_eq!(opened.members, None);
}

#[test]
fn crash_preserves_the_last_flushed_state() {
    let dir = tempfile::tempdir().unwrap();
    let mut harness = Harness::open(dir.path());
    harness.apply(&set("a", "1"));
    harness.apply(&register("n"));
    harness.store.flush().unwrap();
    let flushed = harness.state.clone();
    harness.apply(&set("a", "2"));
    harness.apply(&session("n", 1));

    let crashed = harness.crash(dir.path());

    let (_, opened) = StateStore::open(crashed.path()).unwrap();
    assert_same(&opened.state, &flushed);
}

#[test]
fn initial_membership_is_persisted() {
    let dir = tempfile::tempdir().unwrap();
    let mut harness = Harness::open(dir.path());
    harness
        .store
        .bootstrap(&harness.state, b"members".to_vec())
        .unwrap();
    harness.apply(&set("a", "1"));
    harness.store.flush().unwrap();
    drop(harness.store);

    let (_, opened) = StateStore::open(dir.path()).unwrap();

    assert_eq!(opened.members.as_deref(), Some(&b"members"[..]));
}

#[test]
fn recursive_delete_works_for_prefixes_without_an_upper_bound() {
    let dir = tempfile::tempdir().unwrap();
    let mut harness = Harness::open(dir.path());
    let key = |key: &'static [u8]| {
        Command::KvSet(KvSet {
            key: key.into(),
            value: "v".into(),
            ..KvSet::default()
        })
    };
    for command in [
        key(b"\xff\xff"),
        key(b"\xff\xff1"),
        key(b"\xfe"),
        set("p/a", "1"),
        set("p/b", "1"),
        set("q", "1"),
    ] {
        harness.apply(&command);
    }
    harness.store.flush().unwrap();

    for prefix in [&b"\xff\xff"[..], b"p/"] {
        harness.apply(&Command::KvDeleteTree(KvDeleteTree {
            prefix: Bytes::from_static(prefix),
            no_history: false,
        }));
    }
    harness.store.flush().unwrap();
    drop(harness.store);

    let (_, opened) = StateStore::open(dir.path()).unwrap();
    assert_same(&opened.state, &harness.state);
    assert_eq!(opened.state.kv_len(), 2);
}

#[test]
fn missing_current_file_is_corruption_and_is_not_recreated() {
    let dir = tempfile::tempdir().unwrap();
    let mut harness = Harness::open(dir.path());
    harness.apply(&set("a", "1"));
    harness.store.flush().unwrap();
    drop(harness.store);
    std::fs::remove_file(dir.path().join("CURRENT")).unwrap();

    let failure = StateStore::open(dir.path()).err().unwrap();

    assert!(matches!(failure, StoreError::Corrupt { .. }), "{failure}");
    assert!(!dir.path().join("CURRENT").exists());
}

#[test]
fn flipped_bits_are_detected_at_startup() {
    let dir = tempfile::tempdir().unwrap();
    let mut harness = Harness::open(dir.path());
    for key in 0..100 {
        harness.apply(&set(&format!("k{key}"), &"v".repeat(100)));
    }
    harness.store.flush().unwrap();
    drop(harness.store);
    let is_sst = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "sst");
    let size = |path: &PathBuf| std::fs::metadata(path).unwrap().len();
    let files = std::fs::read_dir(dir.path())
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let largest = files.filter(is_sst).max_by_key(size).unwrap();
    let mut bytes = std::fs::read(&largest).unwrap();
    bytes[100] ^= 0x55;
    std::fs::write(&largest, bytes).unwrap();

    let failure = StateStore::open(dir.path()).err().unwrap();

    assert!(matches!(failure, StoreError::Corrupt { .. }), "{failure}");
}

#[test]
fn crash_leaves_a_consistent_applied_index() {
    const MEMTABLES_BYTES: usize = 256 << 10;
    let dir = tempfile::tempdir().unwrap();
    let mut harness = Harness::open_with(dir.path(), MEMTABLES_BYTES);
    let mut states = vec![harness.state.clone()];
    let mut found = BTreeSet::new();

    // The memtables are small, so RocksDB flushes on its own at unpredictable points, and the simulated
    // crashes can interrupt those flushes.
    for round in 0..12_u8 {
        harness.apply(&register(&format!("n{round}")));
        states.push(harness.state.clone());
        for number in 0..200 {
            harness.apply_batch(&[
                set(
                    &format!("k{number}"),
                    &incompressible(2_000, u64::from(round) << 32 | number),
                ),
                session(&format!("n{round}"), round),
            ]);
            let applied = usize::try_from(harness.state.applied().0.0).unwrap();
            states.resize_with(applied, State::default);
            states.push(harness.state.clone());
        }
        let crashed = harness.crash(dir.path());
        let (_, opened) = StateStore::open(crashed.path()).unwrap();
        let applied = usize::try_from(opened.state.applied().0.0).unwrap();
        assert_same(&opened.state, &states[applied]);
        found.insert(applied);
    }

    assert!(
        found.len() > 3,
        "expected RocksDB to flush on its own several times; recovered indexes: {found:?}"
    );
}

#[test]
fn recursive_delete_removes_rows_from_the_same_batch() {
    for prefix in ["", "\u{10ffff}"] {
        let dir = tempfile::tempdir().unwrap();
        let mut harness = Harness::open(dir.path());
        harness.apply(&set("a", "1"));

        let tree = Command::KvDeleteTree(KvDeleteTree {
            prefix: prefix.into(),
            no_history: false,
        });
        harness.apply_batch(&[set("\u{10ffff}b", "2"), set("b", "3"), tree, set("c", "4")]);
        harness.store.flush().unwrap();
        drop(harness.store);

        let (_, opened) = StateStore::open(dir.path()).unwrap();
        assert_same(&opened.state, &harness.state);
    }
}

#[test]
fn rows_without_a_meta_row_are_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let mut harness = Harness::open(dir.path());
    harness.apply(&set("a", "1"));
    harness
        .store
        .db
        .delete_cf(&harness.store.column(Table::Meta).unwrap(), b"")
        .unwrap();
    drop(harness.store);

    let failure = StateStore::open(dir.path()).err().unwrap();

    assert!(matches!(failure, StoreError::Corrupt { .. }), "{failure}");
}

#[test]
fn unsupported_format_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let harness = Harness::open(dir.path());
    let meta = MetaRow {
        format: 99,
        ..MetaRow::default()
    };
    let column = harness.store.column(Table::Meta).unwrap();
    harness
        .store
        .db
        .put_cf(&column, b"", meta.encode_to_vec())
        .unwrap();
    harness.store.db.flush_cf(&column).unwrap();
    drop(column);
    drop(harness.store);

    let failure = StateStore::open(dir.path()).err().unwrap();

    assert!(
        matches!(failure, StoreError::UnsupportedFormat { .. }),
        "{failure}"
    );
}

#[test]
fn interrupted_creation_is_retried() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("IDENTITY"), "x").unwrap();
    std::fs::write(dir.path().join("MANIFEST-000001"), "").unwrap();

    let mut harness = Harness::open(dir.path());
    harness.apply(&set("a", "1"));

    assert_eq!(harness.store.flush().unwrap(), LogIndex(1));
    assert!(
        !dir.path().join("MANIFEST-000001").exists(),
        "a fully created database should no longer use the first manifest"
    );
}

#[test]
fn manifest_is_replaced_instead_of_growing_with_every_flush() {
    let dir = tempfile::tempdir().unwrap();
    let current_manifest = || std::fs::read_to_string(dir.path().join("CURRENT")).unwrap();
    let mut harness = Harness::open(dir.path());
    let first = current_manifest();

    // The manifest records the first and the last key of each file, so these flushes append at least 2 MiB.
    let key = "k".repeat(64 << 10);
    for round in 0..16 {
        harness.apply(&set(&key, &round.to_string()));
        harness.store.flush().unwrap();
    }

    assert_ne!(current_manifest(), first);
}

#[test]
fn compaction_resumes_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    for restart in 0..2 {
        let mut harness = Harness::open(dir.path());
        harness
            .store
            .bootstrap(&harness.state, b"members".to_vec())
            .unwrap();
        for number in 0..3 {
            harness.apply(&set("k", &format!("{restart} {number}")));
            harness.store.flush().unwrap();
        }
    }
    let mut harness = Harness::open(dir.path());

    harness.store.conserve_space(false).unwrap();

    let deadline = Instant::now() + Duration::from_secs(60);
    let flushed_files = || {
        let files = harness.store.db.live_files().unwrap();
        let is_flushed = |file: &&LiveFile| file.column_family_name == "kv" && file.level == 0;
        files.iter().filter(is_flushed).count()
    };
    while flushed_files() > 3 {
        assert!(
            Instant::now() < deadline,
            "timed out waiting for compaction; {} level-0 files remain",
            flushed_files()
        );
        std::thread::yield_now();
    }
}

#[test]
fn rows_in_multiple_sst_files_are_all_loaded() {
    let dir = tempfile::tempdir().unwrap();
    let mut harness = Harness::open(dir.path());
    // Create two overlapping files, so that compaction merges them instead of just moving them.
    for first in 0..2 {
        for number in (first..3_000).step_by(2) {
            harness.apply(&set(&format!("k{number:05}"), &incompressible(20_000, number)));
        }
        harness.store.flush().unwrap();
    }
    let column = harness.store.column(Table::Kv).unwrap();
    harness
        .store
        .db
        .compact_range_cf(&column, None::<&[u8]>, None::<&[u8]>);
    drop(column);
    let files = harness.store.db.live_files().unwrap();
    assert!(
        files
            .iter()
            .filter(|file| file.column_family_name == "kv")
            .count()
            > 2
    );
    drop(harness.store);

    let (_, opened) = StateStore::open(dir.path()).unwrap();

    assert_same(&opened.state, &harness.state);
}

#[test]
#[ignore = "needs permission to create a mount namespace"]
fn full_disk_is_reported_and_writes_succeed_after_space_is_freed() {
    on_small_disk(fill_and_recover);
}

fn fill_and_recover(disk: &Path) {
    let deadline = Instant::now() + Duration::from_secs(60);
    let retry = |operation: &mut dyn FnMut() -> Result<(), CheckpointError>| loop {
        match operation() {
            Ok(()) => return,
            Err(CheckpointError::Full(_)) if Instant::now() < deadline => std::thread::yield_now(),
            Err(error) => panic!("the write failed after disk space was freed: {error:?}"),
        }
    };
    let ballast = disk.join("ballast");
    std::fs::write(&ballast, vec![0; 14 << 20]).unwrap();
    let mut harness = Harness::open_with(&disk.join("state"), 1 << 20);

    let mut number = 0;
    let failure = loop {
        number += 1;
        let set = harness.apply_in_memory(&[set(&format!("k{number}"), &incompressible(20_000, number))]);
        if let Err(error) = harness
            .store
            .write(&set)
            .and_then(|()| harness.store.flush().map(drop))
        {
            break (set, error);
        }
        assert!(number < 2_000, "the disk never became full");
    };
    let (set, error) = failure;
    assert!(matches!(error, CheckpointError::Full(_)), "{error:?}");
    // If each of these retries queued a flush, RocksDB would not resume for 100 seconds.
    for _ in 0..100 {
        assert!(matches!(harness.store.flush(), Err(CheckpointError::Full(_))));
    }

    std::fs::remove_file(&ballast).unwrap();
    retry(&mut || harness.store.write(&set));
    retry(&mut || harness.store.flush().map(drop));
    drop(harness.store);
    let (_, opened) = StateStore::open(&disk.join("state")).unwrap();
    assert_same(&opened.state, &harness.state);
}

fn incompressible(bytes: usize, seed: u64) -> String {
    let mut random = seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1;
    let mut next = || {
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        char::from(random.to_le_bytes()[0] & 0x7f)
    };
    (0..bytes).map(|_| next()).collect()
}

fn command() -> impl Strategy<Value = Command> {
    let key = || proptest::sample::select(vec!["", "a", "a/", "a/b", "a/c/d", "b", "\u{10ffff}", "n"]);
    prop_oneof![
        4 => (key(), ".{0,8}").prop_map(|(key, value)| set(key, &value)),
        2 => key().prop_map(|key| Command::KvDelete(KvDelete { key: key.into(), cas: None })),
        1 => key().prop_map(|key| Command::KvDeleteTree(KvDeleteTree { prefix: key.into(), no_history: false })),
        1 => key().prop_map(register),
        1 => (key(), 0..4u8).prop_map(|(node, id)| session(node, id)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn checkpoint_equals_the_in_memory_state(
        batches in proptest::collection::vec((proptest::collection::vec(command(), 1..5), any::<bool>()), 1..30)
    ) {
        let dir = tempfile::tempdir().unwrap();
        let mut harness = Harness::open(dir.path());
        for (commands, flush) in batches {
            harness.apply_batch(&commands);
            if flush {
                harness.store.flush().unwrap();
            }
        }
        harness.store.flush().unwrap();
        drop(harness.store);

        let (_, opened) = StateStore::open(dir.path()).unwrap();

        assert_same(&opened.state, &harness.state);
    }
}

/// Returns the path of the initial checkpoint in the data directory `root`.
fn base_path(root: &tempfile::TempDir) -> PathBuf {
    root.path().join("state")
}

/// Returns an unrelated state with a higher applied index than the tests otherwise reach.
fn other_state() -> State {
    let mut state = State::default();
    let mut out = Effects::default();
    for (at, key) in [(40, "new/a"), (41, "new/b")] {
        state.apply(LogIndex(at), Term(3), &set(key, "other"), &mut out);
    }
    state.apply(LogIndex(42), Term(3), &register("other"), &mut out);
    state
}

fn keys(state: &State) -> Vec<String> {
    let key = |row: &lictor_state::KvRow| String::from_utf8_lossy(row.key()).into_owned();
    state.kv_list(b"").map(key).collect()
}

#[test]
fn installed_state_replaces_the_whole_checkpoint() {
    let root = tempfile::tempdir().unwrap();
    let mut harness = Harness::open(&base_path(&root));
    harness
        .store
        .bootstrap(&harness.state.clone(), b"members".to_vec())
        .unwrap();
    harness.apply_batch(&[set("old", "1"), register("old")]);
    harness.store.flush().unwrap();

    for round in 0..3 {
        assert_eq!(
            harness.store.install(&other_state(), None).unwrap(),
            LogIndex(42),
            "{round}"
        );
    }
    harness.state = other_state();
    harness.apply(&set("later", "1"));
    harness.store.flush().unwrap();
    drop(harness);

    let (_, opened) = StateStore::open(&base_path(&root)).unwrap();
    assert_eq!(keys(&opened.state), ["later", "new/a", "new/b"]);
    assert_eq!(opened.state.nodes().count(), 1);
    assert_eq!(opened.state.applied(), (LogIndex(43), Term(1)));
    assert_eq!(opened.members.as_deref(), Some(&b"members"[..]));
    assert!(!opened.is_installed);
    let entry_count = std::fs::read_dir(root.path()).unwrap().count();
    assert_eq!(
        entry_count, 2,
        "expected only the current checkpoint directory and its pointer file"
    );
}

#[test]
fn installed_state_records_its_membership_and_is_marked_installed() {
    let root = tempfile::tempdir().unwrap();
    let mut harness = Harness::open(&base_path(&root));
    harness.apply(&set("old", "1"));

    harness.store.install(&other_state(), Some(b"others")).unwrap();
    drop(harness);

    let (_, opened) = StateStore::open(&base_path(&root)).unwrap();
    assert_eq!(opened.members.as_deref(), Some(&b"others"[..]));
    assert!(opened.is_installed);
}

#[test]
fn crash_during_install_leaves_the_old_or_the_new_state() {
    let root = tempfile::tempdir().unwrap();
    let base = base_path(&root);
    let mut harness = Harness::open(&base);
    harness.apply(&set("old", "1"));
    harness.store.flush().unwrap();

    // Simulate a crash before the new checkpoint becomes current: first while it is incomplete, then after it
    // is complete.
    std::fs::create_dir(root.path().join("state-1")).unwrap();
    std::fs::write(root.path().join("state-1/000001.sst"), "half").unwrap();
    drop(harness);
    let harness = Harness::open(&base);
    assert_eq!(keys(&harness.state), ["old"]);
    drop(harness.store.write_new_checkpoint(&other_state(), None).unwrap());
    drop(harness);
    let mut harness = Harness::open(&base);
    assert_eq!(keys(&harness.state), ["old"]);
    assert!(!root.path().join("state-1").exists());

    // Simulate a crash after the new checkpoint has become current, but before the old one is removed.
    let checkpoint = harness.store.write_new_checkpoint(&other_state(), None).unwrap();
    directory_switch::activate(&base, &checkpoint.path).unwrap();
    drop(checkpoint);
    drop(harness);
    harness = Harness::open(&base);
    assert_eq!(keys(&harness.state), ["new/a", "new/b"]);
    assert!(!base.exists());
}

#[test]
fn dangling_pointer_file_is_corruption() {
    let root = tempfile::tempdir().unwrap();
    let base = base_path(&root);
    drop(Harness::open(&base));

    for name in ["state-9", "elsewhere", "state-x", ""] {
        std::fs::write(root.path().join("state.at"), name).unwrap();
        let failure = StateStore::open(&base).map(drop);
        assert!(
            matches!(failure, Err(StoreError::Corrupt { .. })),
            "{name}: {failure:?}"
        );
        assert!(base.exists());
    }
}

#[test]
fn lost_pointer_file_is_corruption_only_if_several_replacements_exist() {
    let root = tempfile::tempdir().unwrap();
    let base = base_path(&root);
    drop(Harness::open(&base));
    std::fs::rename(&base, root.path().join("state-2")).unwrap();
    std::fs::create_dir(root.path().join("state-3")).unwrap();

    assert!(matches!(
        StateStore::open(&base).map(drop),
        Err(StoreError::Corrupt { .. })
    ));
    std::fs::remove_dir(root.path().join("state-3")).unwrap();
    drop(StateStore::open(&base).unwrap());

    assert_eq!(
        std::fs::read_to_string(root.path().join("state.at")).unwrap(),
        "state-2\n"
    );
}

#[test]
fn sole_server_does_not_start_without_the_file_of_an_unapplied_restore() {
    use lictor_proto::v1::{Restore, ServerRow};
    use lictor_proto::{RaftId, ReadyNo};
    use lictor_raft::{EntryKind, LogEntry, LogPosition, LogStore as _, LogTask, LogWriter as _};

    use crate::log::{LogOptions, RocksLog};

    let root = tempfile::tempdir().unwrap();
    let identity = || crate::DirIdentity {
        node_id: "n".to_owned(),
        raft_id: RaftId(1),
        cluster_id: "c".to_owned(),
    };
    let dir = crate::DataDir::open(root.path(), identity).unwrap();
    let mut state = State::default();
    state.apply_empty(LogIndex(1), Term(1));
    let members = lictor_core::ClusterMembership::initial([ServerRow {
        raft_id: 1,
        ..ServerRow::default()
    }]);
    dir.open_state()
        .unwrap()
        .0
        .bootstrap(&state, members.encode())
        .unwrap();
    {
        let log = RocksLog::open(&dir.raft_log_path(), LogOptions::default(), LogIndex(0)).unwrap();
        let (_, _, mut writer) = log.split();
        writer.reset(LogPosition::BOOTSTRAP).unwrap();
        let data = Command::Restore(Restore {
            sha256: vec![0xab].into(),
            keeps_replicated_acls: false,
        })
        .to_entry_bytes()
        .into();
        let entries = vec![LogEntry {
            index: LogIndex(2),
            term: Term(1),
            kind: EntryKind::Normal,
            data,
        }];
        let task = LogTask {
            ready_no: ReadyNo(0),
            entries,
            hard_state: None,
            must_sync: true,
            messages: Vec::new(),
        };
        writer.append(&[task]).unwrap();
    }

    let error = dir.verify_state(ValueOptions::OFFLINE).unwrap_err().to_string();

    assert!(
        error.contains("the restore at index 2 needs the file restore/ab"),
        "{error}"
    );
    std::fs::create_dir(root.path().join("restore")).unwrap();
    std::fs::write(root.path().join("restore/ab"), "").unwrap();
    dir.verify_state(ValueOptions::OFFLINE).unwrap();
}

#[test]
fn ten_thousand_fair_lock_entries_survive_a_restart_and_an_install() {
    let dir = tempfile::tempdir().unwrap();
    let mut harness = Harness::open(dir.path());
    let commands: Vec<_> = (0..10_000).map(|at| acquire_fair_lock(at % 7, at)).collect();
    for batch in commands.chunks(512) {
        harness.apply_batch(batch);
    }
    let release = |index| {
        Command::FairLockRelease(FairLockRelease {
            name: "queue/0".into(),
            index: Some(index),
            value: None,
        })
    };
    harness.apply_batch(&[release(1), release(15), acquire_fair_lock(9, 10_001)]);
    harness.store.flush().unwrap();
    let expected = rows(&harness.state);
    let holders = |state: &State| -> Vec<u64> {
        let granted = state.fair_lock_entries().filter(|entry| entry.granted_index > 0);
        granted.map(|entry| entry.index).collect()
    };
    assert_eq!(holders(&harness.state), [8, 2, 3, 4, 5, 6, 7, 10_003]);

    let state = harness.state.clone();
    drop(harness);
    let reopened = Harness::open(dir.path());
    assert_eq!(rows(&reopened.state), expected);
    assert_eq!(holders(&reopened.state), holders(&state));
    assert_eq!(reopened.state.verify(), Ok(()));
    drop(reopened);

    let other = tempfile::tempdir().unwrap();
    let mut harness = Harness::open(other.path());
    harness.apply_batch(&[set("k", "v"), acquire_fair_lock(1, 1)]);
    harness.store.install(&state, None).unwrap();
    drop(harness);
    assert_eq!(rows(&Harness::open(other.path()).state), expected);
}
