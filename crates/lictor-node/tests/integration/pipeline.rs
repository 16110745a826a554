//! Tests of the full write pipeline on an in-memory log.

#![allow(
    clippy::unwrap_used,
    reason = "a panic on unwrap is the intended way to fail a test"
)]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lictor_node::{
    CheckpointError, CheckpointStore, Consistency, DiskUsage, Identity, InitialState, Node, NodeOptions,
    ProposeError, Topic, Volume, WriteSet,
};
use lictor_proto::v1::{KvLock, KvSet, NodeRow, Register, SessionCreate, SessionRow};
use lictor_proto::{Command, LogIndex, RaftId, SessionId};
use lictor_raft::{Config, MemLog};
use lictor_state::{ApplyError, Outcome, State};

fn identity() -> Identity {
    Identity {
        node: "n".to_owned(),
        node_id: "11111111-2222-3333-4444-555555555555".to_owned(),
        datacenter: "dc1".to_owned(),
        address: "127.0.0.1".to_owned(),
        server_port: 8300,
        http_address: String::new(),
    }
}

fn node() -> Node {
    Node::in_memory(identity()).unwrap()
}

/// A checkpoint store on a full disk.
struct FullDisk {
    /// Whether writes still succeed, as on a disk that is only nearly full.
    accepts_writes: bool,
    volume: Arc<FillableVolume>,
}

/// A file system that reports no free space once the flag is set, and has no ballast file.
#[derive(Debug, Default)]
struct FillableVolume(AtomicBool);

impl Volume for FillableVolume {
    fn usage(&self) -> std::io::Result<DiskUsage> {
        Ok(DiskUsage {
            total_bytes: 1 << 30,
            free_bytes: if self.0.load(Ordering::Relaxed) {
                0
            } else {
                1 << 30
            },
            ..DiskUsage::default()
        })
    }

    fn set_ballast(&self, _: u64) -> std::io::Result<()> {
        Ok(())
    }
}

impl CheckpointStore for FullDisk {
    fn write(&mut self, _: &WriteSet) -> Result<(), CheckpointError> {
        if self.accepts_writes {
            return Ok(());
        }
        Err(CheckpointError::Full("No space left on device".to_owned()))
    }

    fn install(&mut self, _: &State, _: Option<&[u8]>) -> Result<LogIndex, CheckpointError> {
        Err(CheckpointError::Full("No space left on device".to_owned()))
    }

    fn flush(&mut self) -> Result<LogIndex, CheckpointError> {
        Err(CheckpointError::Full("No space left on device".to_owned()))
    }

    fn volume(&self) -> Option<Arc<dyn Volume>> {
        Some(Arc::<FillableVolume>::clone(&self.volume))
    }
}

fn node_on_full_disk(accepts_writes: bool, volume: Arc<FillableVolume>) -> Node {
    let me = RaftId(1);
    let options = NodeOptions {
        identity: identity(),
        raft_id: me,
        limit_watches: 10,
        staging_dir: std::env::temp_dir().join("lictor-unused"),
    };
    let initial = InitialState::bootstrap(Config::new(me, 1), [options.identity.to_member(me)]);
    let node = Node::new(options).unwrap();
    node.start(
        initial,
        MemLog::default(),
        FullDisk {
            accepts_writes,
            volume,
        },
    )
    .unwrap();
    node
}

fn set(key: &str, value: &str, cas: Option<u64>) -> Command {
    Command::KvSet(KvSet {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        cas,
        ..KvSet::default()
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_is_visible_once_acknowledged() {
    let node = node();
    node.read(Consistency::Consistent).await.unwrap();

    for value in 0..100 {
        let outcome = node.propose(set("k", &value.to_string(), None)).await.unwrap();

        assert!(matches!(outcome, Outcome::Bool(true)));
        assert_eq!(
            node.view().kv_get(b"k").unwrap().value(),
            value.to_string().as_bytes()
        );
    }
    node.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_write_in_batch_has_unique_modify_index() {
    let node = node();
    let writers = (0..200).map(|at| {
        let node = node.clone();
        tokio::spawn(async move { node.propose(set(&format!("k{at}"), "v", None)).await })
    });
    for writer in writers.collect::<Vec<_>>() {
        writer.await.unwrap().unwrap();
    }

    let view = node.view();
    let mut indexes: Vec<u64> = view
        .kv_list(b"k")
        .map(lictor_state::KvRow::modify_index)
        .collect();
    indexes.sort_unstable();
    indexes.dedup();
    assert_eq!(indexes.len(), 200);
    node.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exactly_one_concurrent_cas_write_succeeds() {
    let node = node();
    let writers: Vec<_> = (0..50)
        .map(|at| {
            let node = node.clone();
            tokio::spawn(async move { node.propose(set("leader", &at.to_string(), Some(0))).await })
        })
        .collect();

    let mut winners = 0;
    for writer in writers {
        if matches!(writer.await.unwrap().unwrap(), Outcome::Bool(true)) {
            winners += 1;
        }
    }

    assert_eq!(winners, 1);
    node.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watcher_wakes_after_change_is_published() {
    let node = node();
    node.read(Consistency::Default).await.unwrap();
    let mut waiter = node.watches().register(&[Topic::Prefix(b"a/")]).unwrap();
    assert!(node.view().kv_get(b"a/b").is_none());

    let writer = tokio::spawn({
        let node = node.clone();
        async move { node.propose(set("a/b", "1", None)).await }
    });
    tokio::time::timeout(Duration::from_secs(30), waiter.changed())
        .await
        .expect("the write should wake the watcher");

    assert!(node.view().kv_get(b"a/b").is_some());
    writer.await.unwrap().unwrap();
    node.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopped_node_rejects_writes_and_keeps_last_state() {
    let node = node();
    node.propose(set("k", "1", None)).await.unwrap();
    let stopping = node.clone();
    tokio::task::spawn_blocking(move || stopping.stop())
        .await
        .unwrap();

    let rejected = node.propose(set("k", "2", None)).await;

    assert!(matches!(rejected, Err(ProposeError::Stopping)), "{rejected:?}");
    assert_eq!(node.view().kv_get(b"k").unwrap().value(), b"1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_command_is_rejected_before_logging() {
    let node = node();
    let huge = "x".repeat(lictor_proto::limits::ENTRY_MAX_BYTES);

    let rejected = node.propose(set("k", &huge, None)).await;

    assert!(matches!(rejected, Err(ProposeError::TooLarge(_))), "{rejected:?}");
    node.stop();
}

fn register() -> Command {
    let node = NodeRow {
        node: "n".to_owned(),
        address: "127.0.0.1".to_owned(),
        ..NodeRow::default()
    };
    Command::Register(Box::new(Register {
        node: Some(node),
        ..Register::default()
    }))
}

fn session(id: u8) -> Command {
    let row = SessionRow {
        id: vec![id; 16].into(),
        node: "n".to_owned(),
        ..SessionRow::default()
    };
    Command::SessionCreate(SessionCreate { session: Some(row) })
}

fn lock(id: u8) -> Command {
    let session = SessionId([id; 16]).to_string();
    Command::KvLock(KvLock {
        key: "lock".into(),
        value: "v".into(),
        session,
        ..KvLock::default()
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn held_lock_is_rejected_without_log_entry() {
    let node = node();
    for command in [register(), session(1), session(2), lock(1)] {
        node.propose(command).await.unwrap();
    }
    let last = node.view().applied();

    let rejected = node.propose(lock(2)).await.unwrap();
    assert!(matches!(rejected, Outcome::Bool(false)));
    assert_eq!(node.view().applied(), last);

    let again = node.propose(lock(1)).await.unwrap();
    assert!(
        matches!(again, Outcome::Bool(true)),
        "the holder must be able to reacquire its lock"
    );
    let unknown = node.propose(lock(3)).await.unwrap();
    assert!(
        matches!(unknown, Outcome::Failed(ApplyError::InvalidSession(_))),
        "{unknown:?}"
    );
    node.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_does_not_block_shutdown() {
    let node = node_on_full_disk(false, Arc::default());
    node.propose(set("a", "1", None)).await.unwrap();
    let (done, stopped) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        node.stop();
        done.send(()).unwrap();
    });

    assert_eq!(stopped.recv_timeout(Duration::from_secs(30)), Ok(()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewal_of_expiring_session_fails_fast_on_full_disk() {
    let volume = Arc::<FillableVolume>::default();
    let node = node_on_full_disk(true, Arc::clone(&volume));
    node.propose(register()).await.unwrap();
    let mut timed = session(1);
    if let Command::SessionCreate(create) = &mut timed {
        create.session.as_mut().unwrap().ttl_ms = 1000;
    }
    node.propose(timed).await.unwrap();
    volume.0.store(true, Ordering::Relaxed);
    while !matches!(
        node.propose(set("a", "1", None)).await,
        Err(ProposeError::Storage(_))
    ) {}
    let id = SessionId([1; 16]);

    // Wait until the session has expired before renewing, because an earlier renewal would postpone the
    // expiry. If the machine stalls, the renewal may still succeed, so retry.
    let rejected = loop {
        tokio::time::sleep(Duration::from_millis(2100)).await;
        match node.sessions().renew_session(id, None).await {
            Ok(Some(_)) => {}
            other => break other,
        }
    };

    assert!(matches!(rejected, Err(ProposeError::Storage(_))), "{rejected:?}");
    assert!(node.view().session(id).is_some());
    node.stop();
}
