//! A restore writes its large values to each server's value store, as far as the disk has spare space.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use lictor_node::{CheckpointError, CheckpointStore, Consistency, DiskUsage, RestoreError, Volume, WriteSet};
use lictor_proto::LogIndex;
use lictor_state::{CachePolicy, MemValueStore, State, ValueStore};

use super::{Server, ServerSpec, TIMEOUT, new_spec, roles, save_snapshot, set};

const KEYS: usize = 20;
const VALUE_BYTES: usize = 256 << 10;
const DISK_BYTES: u64 = 128 << 20;
/// The reserve of a disk of that size.
const RESERVE_BYTES: u64 = 16 << 20;

/// A disk whose only contents are the values and the files of another program.
#[derive(Debug)]
struct Disk {
    values: Arc<MemValueStore>,
    other_bytes: AtomicU64,
    min_free_bytes: AtomicU64,
    /// Without this, the log is never compacted, so a server can restart from an empty state.
    is_durable: bool,
}

impl Disk {
    fn free_bytes(&self) -> u64 {
        DISK_BYTES - self.other_bytes.load(Ordering::SeqCst) - (self.values.ids().len() * VALUE_BYTES) as u64
    }

    /// Leaves spare space for only a part of the values.
    fn fill(&self) {
        let other_bytes = self.free_bytes() - RESERVE_BYTES - (4 << 20);
        self.other_bytes.store(other_bytes, Ordering::SeqCst);
    }
}

impl Volume for Disk {
    fn usage(&self) -> io::Result<DiskUsage> {
        let free_bytes = self.free_bytes();
        self.min_free_bytes.fetch_min(free_bytes, Ordering::SeqCst);
        Ok(DiskUsage {
            total_bytes: DISK_BYTES,
            free_bytes,
            ..DiskUsage::default()
        })
    }

    fn set_ballast(&self, _: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// A checkpoint on a disk, with its applied index.
struct Checkpoint(Arc<Disk>, LogIndex);

impl CheckpointStore for Checkpoint {
    fn write(&mut self, set: &WriteSet) -> Result<(), CheckpointError> {
        self.1 = LogIndex(set.meta.applied_index);
        Ok(())
    }

    fn install(&mut self, state: &State, _: Option<&[u8]>) -> Result<LogIndex, CheckpointError> {
        self.1 = state.applied().0;
        self.flush()
    }

    fn flush(&mut self) -> Result<LogIndex, CheckpointError> {
        Ok(if self.0.is_durable { self.1 } else { LogIndex(0) })
    }

    fn value_store(&self) -> Option<Arc<dyn ValueStore>> {
        Some(Arc::<MemValueStore>::clone(&self.0.values))
    }

    fn volume(&self) -> Option<Arc<dyn Volume>> {
        Some(Arc::<Disk>::clone(&self.0))
    }
}

fn value(number: usize) -> String {
    format!("{number:4}").repeat(VALUE_BYTES / 4)
}

async fn wait_until(what: &str, condition: impl Fn() -> bool) {
    let waiting = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    assert!(
        tokio::time::timeout(TIMEOUT, waiting).await.is_ok(),
        "timed out waiting for {what}"
    );
}

/// Starts three servers. Also returns a snapshot with `KEYS` large values, which the servers do not have.
async fn cluster(dir: &Path, is_durable: bool) -> (Vec<ServerSpec>, Vec<Server>, Vec<Arc<Disk>>, Vec<u8>) {
    let (mut specs, mut listeners) = (Vec::new(), Vec::new());
    for id in 1..=3 {
        let (spec, listener) = new_spec(dir, id).await;
        specs.push(spec);
        listeners.push(listener);
    }
    let source = lictor_node::Node::in_memory(specs[0].identity.clone()).unwrap();
    for number in 0..KEYS {
        set(&source, &number.to_string(), &value(number)).await;
    }
    let snapshot = save_snapshot(&source);
    tokio::task::spawn_blocking(move || source.stop()).await.unwrap();
    let members: Vec<_> = specs.iter().map(ServerSpec::row).collect();
    let (mut servers, mut disks) = (Vec::new(), Vec::new());
    for (spec, listener) in specs.iter().zip(listeners) {
        let disk = Arc::new(Disk {
            values: Arc::new(MemValueStore::new(4096)),
            other_bytes: AtomicU64::new(0),
            min_free_bytes: AtomicU64::new(u64::MAX),
            is_durable,
        });
        servers.push(spec.start_with(
            listener,
            &members,
            1,
            |_| {},
            Checkpoint(Arc::clone(&disk), LogIndex(0)),
        ));
        disks.push(disk);
    }
    for server in &servers {
        server.node.read(Consistency::Default).await.unwrap();
    }
    (specs, servers, disks, snapshot)
}

async fn try_restore(server: &Server, snapshot: &[u8]) -> Result<(), RestoreError> {
    let mut upload = server.node.restorer().upload().unwrap();
    upload.write(snapshot).unwrap();
    server.node.restorer().restore(None, None, upload).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_fails_cleanly_if_any_voter_lacks_space() {
    let dir = tempfile::tempdir().unwrap();
    let (_, servers, disks, snapshot) = cluster(dir.path(), true).await;
    for disk in &disks {
        disk.fill();
    }

    let error = try_restore(&servers[0], &snapshot).await.unwrap_err().to_string();
    assert!(
        error.contains("disk is full") && !error.contains("corrupt"),
        "{error}"
    );

    let (leader, follower) = roles(&servers);
    for (_, disk) in disks.iter().enumerate().filter(|(at, _)| *at != follower) {
        disk.other_bytes.store(0, Ordering::SeqCst);
    }
    let error = try_restore(&servers[0], &snapshot).await.unwrap_err().to_string();
    assert!(error.contains("disk is full"), "{error}");

    set(&servers[0].node, "after", "1").await;
    for (server, disk) in servers.iter().zip(&disks) {
        assert!(disk.min_free_bytes.load(Ordering::SeqCst) > RESERVE_BYTES);
        assert_eq!(server.node.view().large_value_bytes(), 0);
    }
    // The third server has staged the snapshot, and keeps it for two minutes.
    for disk in [&disks[leader], &disks[follower]] {
        // Values are deleted after the next flush of the checkpoint, which comes sooner on a nearly full disk.
        disk.other_bytes
            .store(DISK_BYTES - RESERVE_BYTES, Ordering::SeqCst);
        wait_until("the abandoned values to be deleted", || {
            disk.values.ids().is_empty()
        })
        .await;
    }
    for server in servers {
        server.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_needs_no_space_for_values_that_a_server_has() {
    let dir = tempfile::tempdir().unwrap();
    let (_, servers, disks, snapshot) = cluster(dir.path(), true).await;
    try_restore(&servers[0], &snapshot).await.unwrap();
    for (server, disk) in servers.iter().zip(&disks) {
        server.node.read(Consistency::Default).await.unwrap();
        disk.fill();
    }

    try_restore(&servers[0], &snapshot).await.unwrap();

    for (server, disk) in servers.iter().zip(&disks) {
        server.node.read(Consistency::Default).await.unwrap();
        assert_eq!(disk.values.ids().len(), KEYS);
    }
    for server in servers {
        server.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_that_lacks_space_for_a_missed_restore_does_not_lead_and_catches_up_later() {
    let dir = tempfile::tempdir().unwrap();
    let (specs, mut servers, disks, snapshot) = cluster(dir.path(), false).await;
    let (_, follower) = roles(&servers);
    let (spec, disk) = (&specs[follower], &disks[follower]);
    servers.remove(follower).stop().await;
    try_restore(&servers[0], &snapshot).await.unwrap();
    disk.fill();
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", spec.identity.server_port)).await;
    let members: Vec<_> = specs.iter().map(ServerSpec::row).collect();
    let blocked = spec.start_with(
        listener.unwrap(),
        &members,
        2,
        |_| {},
        Checkpoint(Arc::clone(disk), LogIndex(0)),
    );
    wait_until("the load to start", || !disk.values.ids().is_empty()).await;

    let term = servers[0].node.status().term;
    // The request may fail, because the target never starts to serve.
    let _ = servers[0]
        .node
        .members()
        .request_leadership_transfer(None, Some(spec.id))
        .await;

    let is_new_leader = |server: &Server| server.node.status().is_leader && server.node.status().term > term;
    wait_until("another server to lead", || servers.iter().any(is_new_leader)).await;
    set(&servers[0].node, "after", "1").await;
    assert_eq!(blocked.node.view().large_value_bytes(), 0);
    disk.other_bytes.store(0, Ordering::SeqCst);
    wait_until("the restore", || blocked.node.view().kv_get(b"after").is_some()).await;
    let row = blocked.node.view().kv_get(b"7").unwrap().clone();
    assert_eq!(
        *row.value().read(CachePolicy::Fill).unwrap(),
        *value(7).as_bytes()
    );
    for server in servers.into_iter().chain([blocked]) {
        server.stop().await;
    }
}
