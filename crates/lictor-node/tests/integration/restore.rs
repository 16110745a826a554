//! Tests of snapshot restore through the full pipeline.

#![allow(
    clippy::unwrap_used,
    reason = "a panic on unwrap is the intended way to fail a test"
)]

use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use lictor_node::{
    CheckpointError, CheckpointStore, Consistency, Identity, InitialState, MemCheckpoint, Node, NodeOptions,
    RestoreError, SnapshotUpload, Topic, WriteSet,
};
use lictor_proto::v1::{
    KvLock, KvSet, NodeRow, Register, ServerRow, ServiceRow, SessionCreate, SessionDestroy, SessionRow,
};
use lictor_proto::{CLUSTER_VERSION_MAX, Command, LogIndex, RaftId, SessionId};
use lictor_raft::{Config, MemLog, SimDisk};
use lictor_state::{Outcome, State};

const SESSION: &str = "aaaaaaaa-bbbb-cccc-dddd-eeeeeeeeeeee";

fn start(dir: &Path, disk: &SimDisk, checkpoint: impl CheckpointStore) -> Node {
    start_at(CLUSTER_VERSION_MAX, dir, disk, checkpoint)
}

/// Starts a single-server cluster at the given cluster version.
fn start_at(version: u32, dir: &Path, disk: &SimDisk, checkpoint: impl CheckpointStore) -> Node {
    let me = RaftId(1);
    let options = NodeOptions {
        identity: Identity {
            node: "n".to_owned(),
            node_id: "11111111-2222-3333-4444-555555555555".to_owned(),
            datacenter: "dc1".to_owned(),
            address: "127.0.0.1".to_owned(),
            server_port: 8300,
            http_address: String::new(),
        },
        raft_id: me,
        limit_watches: 100,
        staging_dir: dir.to_owned(),
    };
    let server = ServerRow {
        max_cluster_version: version,
        ..options.identity.to_member(me)
    };
    let initial = InitialState::bootstrap(Config::new(me, 1), [server]);
    let node = Node::new(options).unwrap();
    node.start(initial, MemLog::open(disk).unwrap(), checkpoint)
        .unwrap();
    node
}

fn node(dir: &Path) -> Node {
    start(dir, &SimDisk::default(), MemCheckpoint::default())
}

async fn set(node: &Node, key: &str, value: &str) -> u64 {
    let set = KvSet {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..KvSet::default()
    };
    node.propose(Command::KvSet(set)).await.unwrap();
    node.view().kv_get(key.as_bytes()).unwrap().modify_index()
}

fn value(node: &Node, key: &str) -> Option<String> {
    let view = node.view();
    let row = view.kv_get(key.as_bytes())?;
    Some(String::from_utf8_lossy(&row.value().read_cached().unwrap()).into_owned())
}

fn save_snapshot(node: &Node) -> Vec<u8> {
    let mut snapshot = Vec::new();
    node.save().unwrap().write_to(&mut snapshot).unwrap();
    snapshot
}

fn upload(node: &Node, snapshot: &[u8]) -> SnapshotUpload {
    let mut upload = node.restorer().upload().unwrap();
    snapshot
        .chunks(100)
        .for_each(|chunk| upload.write(chunk).unwrap());
    upload
}

async fn restore(node: &Node, snapshot: &[u8]) -> Result<(), RestoreError> {
    node.restorer().restore(None, None, upload(node, snapshot)).await
}

async fn stop(node: Node) {
    tokio::task::spawn_blocking(move || node.stop()).await.unwrap();
}

fn files(dir: &Path) -> usize {
    std::fs::read_dir(dir).map_or(0, Iterator::count)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_reverts_rows_and_indexes_keep_increasing() {
    let dir = tempfile::tempdir().unwrap();
    let node = node(dir.path());
    let then = set(&node, "k", "then").await;
    let snapshot = save_snapshot(&node);
    set(&node, "k", "now").await;
    let now = set(&node, "other", "now").await;

    restore(&node, &snapshot).await.unwrap();

    assert_eq!(
        (value(&node, "k").as_deref(), value(&node, "other")),
        (Some("then"), None)
    );
    assert_eq!(node.view().kv_get(b"k").unwrap().modify_index(), then);
    assert_eq!(node.view().kv_table_index().0, then);
    assert!(set(&node, "k", "later").await > now);
    stop(node).await;
    assert_eq!(files(dir.path()), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_requiring_newer_cluster_version_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let source_dir = tempfile::tempdir().unwrap();
    let source = node(source_dir.path());
    let without = save_snapshot(&source);
    let register = Register {
        node: Some(NodeRow {
            node: "web".to_owned(),
            ..NodeRow::default()
        }),
        service: Some(ServiceRow {
            node: "web".to_owned(),
            id: "web".to_owned(),
            service: "web".to_owned(),
            port: -1,
            ..ServiceRow::default()
        }),
        ..Register::default()
    };
    source
        .propose(Command::Register(Box::new(register)))
        .await
        .unwrap();
    let with_negative_port = save_snapshot(&source);
    stop(source).await;
    let node = start_at(0, dir.path(), &SimDisk::default(), MemCheckpoint::default());
    set(&node, "k", "now").await;

    let rejected = restore(&node, &with_negative_port).await.unwrap_err().to_string();

    assert!(rejected.contains("cluster version 1"), "{rejected}");
    assert_eq!(value(&node, "k").as_deref(), Some("now"));
    restore(&node, &without).await.unwrap();
    assert_eq!(value(&node, "k"), None);
    stop(node).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_wakes_every_watcher() {
    let dir = tempfile::tempdir().unwrap();
    let node = node(dir.path());
    set(&node, "k", "1").await;
    let snapshot = save_snapshot(&node);
    let topics = [Topic::Key(b"elsewhere"), Topic::Prefix(b"no/such/")];
    let mut waiters = topics.map(|topic| node.watches().register(&[topic]).unwrap());
    let before = node.view().replaced_at();

    restore(&node, &snapshot).await.unwrap();

    for waiter in &mut waiters {
        tokio::time::timeout(Duration::from_secs(30), waiter.changed())
            .await
            .expect("a restore should wake all watchers, including those of unchanged keys");
    }
    assert!(node.view().replaced_at() > before);
    stop(node).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_snapshot_changes_nothing_and_leaves_no_files() {
    let dir = tempfile::tempdir().unwrap();
    let node = node(dir.path());
    set(&node, "k", "1").await;
    let mut snapshot = save_snapshot(&node);
    let middle = snapshot.len() / 2;
    snapshot[middle] ^= 1;

    for bad in [&b""[..], b"junk", &snapshot, &snapshot[..middle]] {
        let rejected = restore(&node, bad).await;
        assert!(matches!(rejected, Err(RestoreError::Invalid(_))), "{rejected:?}");
    }
    drop(upload(&node, b"never finished"));

    assert_eq!(value(&node, "k").as_deref(), Some("1"));
    assert_eq!(node.view().replaced_at(), LogIndex(0));
    assert_eq!(files(dir.path()), 0);
    stop(node).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_rearms_session_ttls_and_lock_delays() {
    let dir = tempfile::tempdir().unwrap();
    let node = node(dir.path());
    node.propose(Command::Register(Box::new(Register {
        node: Some(NodeRow {
            node: "n".to_owned(),
            ..NodeRow::default()
        }),
        ..Register::default()
    })))
    .await
    .unwrap();
    let id = SessionId::parse(SESSION).unwrap();
    let held = SessionId([7; 16]);
    for id in [id, held] {
        let session = SessionRow {
            id: id.0.to_vec().into(),
            node: "n".to_owned(),
            ttl: "10s".to_owned(),
            ttl_ms: 10_000,
            lock_delay_ns: 60_000_000_000,
            ..SessionRow::default()
        };
        node.propose(Command::SessionCreate(SessionCreate {
            session: Some(session),
        }))
        .await
        .unwrap();
    }
    assert!(lock(&node, held).await);
    let destroy = |id: SessionId| {
        Command::SessionDestroy(SessionDestroy {
            id: id.0.to_vec().into(),
            ..SessionDestroy::default()
        })
    };
    node.propose(destroy(held)).await.unwrap();
    let snapshot = save_snapshot(&node);
    node.propose(destroy(id)).await.unwrap();
    assert!(node.sessions().renew_session(id, None).await.unwrap().is_none());

    restore(&node, &snapshot).await.unwrap();

    assert!(node.sessions().renew_session(id, None).await.unwrap().is_some());
    assert!(!lock(&node, id).await);
    stop(node).await;
}

/// Returns whether the session acquired the lock. A lock-delay makes it fail.
async fn lock(node: &Node, id: SessionId) -> bool {
    let lock = KvLock {
        key: "held".into(),
        session: id.to_string(),
        ..KvLock::default()
    };
    matches!(node.propose(Command::KvLock(lock)).await, Ok(Outcome::Bool(true)))
}

/// A checkpoint store whose `install` blocks until the test releases it.
struct BlockingCheckpoint {
    inner: MemCheckpoint,
    reached: mpsc::Sender<()>,
    resume: mpsc::Receiver<()>,
}

impl CheckpointStore for BlockingCheckpoint {
    fn write(&mut self, set: &WriteSet) -> Result<(), CheckpointError> {
        self.inner.write(set)
    }

    fn install(&mut self, state: &State, members: Option<&[u8]>) -> Result<LogIndex, CheckpointError> {
        self.reached.send(()).unwrap();
        self.resume.recv().unwrap();
        self.inner.install(state, members)
    }

    fn flush(&mut self) -> Result<LogIndex, CheckpointError> {
        self.inner.flush()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_restore_completes_after_restart() {
    let (dir, after_crash) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let ((reached, has_reached), (release, resume)) = (mpsc::channel(), mpsc::channel());
    let checkpoint = BlockingCheckpoint {
        inner: MemCheckpoint::default(),
        reached,
        resume,
    };
    let disk = SimDisk::default();
    let node = start(dir.path(), &disk, checkpoint);
    set(&node, "k", "then").await;
    let snapshot = save_snapshot(&node);
    set(&node, "k", "now").await;

    restore(&node, &snapshot).await.unwrap();
    let after = set(&node, "after", "1").await;
    let reached = tokio::task::spawn_blocking(move || has_reached.recv());
    reached.await.unwrap().unwrap();
    // Copy the disk as a crash would leave it now: the log has the restore entry, the snapshot file is
    // staged, and no checkpoint exists.
    for entry in std::fs::read_dir(dir.path()).unwrap() {
        let path = entry.unwrap().path();
        std::fs::copy(&path, after_crash.path().join(path.file_name().unwrap())).unwrap();
    }
    let restarted = start(after_crash.path(), &disk, MemCheckpoint::default());
    restarted.read(Consistency::Default).await.unwrap();

    assert_eq!(value(&restarted, "k").as_deref(), Some("then"));
    assert_eq!(restarted.view().kv_get(b"after").unwrap().modify_index(), after);
    stop(restarted).await;
    assert_eq!(files(after_crash.path()), 0);
    release.send(()).unwrap();
    stop(node).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consul_snapshot_is_restored_with_its_indexes() {
    let dir = tempfile::tempdir().unwrap();
    let node = node(dir.path());
    let snapshot = include_bytes!("../../../lictor-archive/tests/data/consul-snapshot.tgz");

    restore(&node, snapshot).await.unwrap();

    let view = node.view();
    assert_eq!(view.kv_get(b"app/a").unwrap().modify_index(), 7);
    assert_eq!(view.sessions().count(), 2);
    drop(view);
    assert!(set(&node, "app/a", "new").await > 18);
    stop(node).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_uploads_are_limited() {
    let dir = tempfile::tempdir().unwrap();
    let node = node(dir.path());
    node.read(Consistency::Default).await.unwrap();
    let mut uploads = Vec::new();

    let rejected = loop {
        match node.restorer().upload() {
            Ok(upload) => uploads.push(upload),
            Err(error) => break error,
        }
        assert!(uploads.len() < 100);
    };
    assert_eq!(rejected.kind(), std::io::ErrorKind::ResourceBusy);
    uploads.pop();

    assert!(node.restorer().upload().is_ok());
    drop(uploads);
    stop(node).await;
    assert_eq!(files(dir.path()), 0);
}
