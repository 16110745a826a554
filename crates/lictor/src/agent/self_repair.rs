//! Repairs a server whose Raft log, checkpoint or values are corrupt, by replacing it with a new member.
//!
//! ```text
//! corruption while running ── the process restarts itself ─┐
//! corruption at startup ───────────────────────────────────┴─ join request under a new Raft ID
//!     ├─ accepted: move the files aside, and start as a learner
//!     └─ no leader accepts it: exit, with the files unchanged
//! ```
//! The leader responds to the join request once it has committed a membership change that removes the old Raft
//! ID. The corrupt server takes no part in that, so the response proves that the other servers have a quorum,
//! and with it every committed entry.
//!
//! A server with corrupt values can still vote and serve all other keys. It therefore restarts for a repair only while
//! the others have a quorum without it.

use std::io;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use lictor_config::RuntimeConfig;
use lictor_node::{BootstrapStore, JoinAddresses as _, JoinSettings, Node, NodeOptions};
use lictor_peer::{ClusterId, Peers};
use lictor_proto::RaftId;
use lictor_proto::v1::BootstrapRecord;
use lictor_store::{DataDir, RocksValueStore, StoreError};
use parking_lot::Mutex;
use uuid::Uuid;

use super::cluster_setup;
use super::retry_join::RetryJoinAddresses;
use super::storage_backend::Backend;

/// How long a corrupt server waits for a leader. It covers an election and the time after which the leader
/// considers the old member dead.
const LEADER_TIMEOUT: Duration = Duration::from_secs(15);
/// The interval between checks for corrupt values.
const VALUE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The range of the random delay between finding a corrupt value and a repair, in milliseconds. The failed request gets
/// its response meanwhile, and two servers with corrupt values are unlikely to leave at the same time.
const VALUE_REPAIR_DELAY_MS: (u64, u64) = (1000, 3000);
/// The least time between two leadership transfers because of corrupt values. The next leader may have some too.
const TRANSFER_INTERVAL: Duration = Duration::from_secs(60);
/// Starts the description of corruption that affects only values, with which the server can also run unrepaired.
const VALUES_PREFIX: &str = "unreadable values: ";
/// The environment variable in which a process passes the description of the corruption to its next start.
/// Startup reads only live data, so it would not find every corrupt block again.
const CORRUPTION_VARIABLE: &str = "LICTOR_CORRUPTION";

/// Opens the storage backend. Returns the description of the corruption instead if the server needs a repair.
pub(super) fn open_backend(config: &RuntimeConfig, dir: &DataDir) -> anyhow::Result<Result<Backend, String>> {
    if let Ok(detail) = std::env::var(CORRUPTION_VARIABLE) {
        return Ok(Err(detail));
    }
    match Backend::open(config, dir).map_err(anyhow::Error::downcast::<StoreError>) {
        Ok(backend) => Ok(Ok(backend)),
        Err(Ok(StoreError::Corrupt { detail, .. })) => Ok(Err(detail)),
        Err(Ok(error)) => Err(error.into()),
        Err(Err(error)) => Err(error),
    }
}

/// Waits until `values` has corrupt values and the cluster can do without this server. Returns the description of the
/// corruption.
pub(super) async fn repairable_corruption(node: &Node, values: &RocksValueStore) -> String {
    let (mut is_postponed, mut transfer_at) = (false, Instant::now());
    loop {
        tokio::time::sleep(VALUE_CHECK_INTERVAL).await;
        if values.corruption().is_none() || node.membership().servers().count() < 2 {
            continue;
        }
        let (min_ms, max_ms) = VALUE_REPAIR_DELAY_MS;
        let delay_ms = min_ms + Uuid::new_v4().as_u64_pair().1 % (max_ms - min_ms);
        tokio::time::sleep(Duration::from_millis(delay_ms)).await;
        let reason = if !values.has_space_for_a_copy() {
            "the disk has no space for a second copy of the values"
        } else if node.check_outage().await.is_err() {
            "the other servers have no quorum without this one"
        } else if let Some(detail) = values.corruption() {
            return format!("{VALUES_PREFIX}{detail}");
        } else {
            continue;
        };
        if !std::mem::replace(&mut is_postponed, true) {
            tracing::warn!(reason, "postponing the repair of corrupt values");
        }
        if Instant::now() >= transfer_at && is_needed_for_a_snapshot(node).await {
            transfer_at = Instant::now() + TRANSFER_INTERVAL;
            if let Err(error) = node.request_leadership_transfer(None, None).await {
                tracing::warn!(%error, "failed to transfer leadership away from this server, which has corrupt values");
            }
        }
    }
}

/// Returns whether this server leads while a running member is behind. That member may need a snapshot, which a server
/// with corrupt values cannot send.
async fn is_needed_for_a_snapshot(node: &Node) -> bool {
    if node.leader() != Some(node.raft_id()) || node.membership().members().is_sole_voter(node.raft_id()) {
        return false;
    }
    let servers = node.server_health().await.unwrap_or_default().servers;
    servers
        .iter()
        .any(|server| server.alive && !server.healthy && server.raft_id != node.raft_id().0)
}

/// Replaces the process with a new start of the same command, which then repairs the server. Like a crash, this
/// stops all threads at once, so nothing that was read from the corrupt files is used.
pub(super) fn restart_for_repair(detail: &str) -> ! {
    tracing::error!(
        detail,
        "the data directory is corrupt; restarting to repair this server"
    );
    let error = std::env::current_exe().map_or_else(
        |error| error,
        |program| {
            let mut arguments = std::env::args_os();
            let mut command = Command::new(program);
            command.arg0(arguments.next().unwrap_or_default()).args(arguments);
            command.env(CORRUPTION_VARIABLE, detail);
            lictor_agent::umask::with_mode(None, || command.exec())
        },
    );
    tracing::error!(%error, "failed to restart the process; start the server again to repair it");
    std::process::abort();
}

/// Has the leader replace this server with the new member `raft_id`, and prepares `dir` for that member.
/// `detail` describes the corruption. If it affects only values and no leader responds, `dir` stays as it is.
pub(super) async fn repair(
    config: &RuntimeConfig,
    dir: &mut DataDir,
    raft_id: RaftId,
    detail: &str,
) -> anyhow::Result<()> {
    let path = dir.path().display().to_string();
    let record = match join_as_new_member(config, dir, raft_id, detail).await {
        Ok(record) => record,
        // Another server may have left at the same time, and the cluster then needs this one.
        Err(error) if detail.starts_with(VALUES_PREFIX) => {
            let error = format!("{error:#}");
            tracing::warn!(
                error,
                "failed to repair corrupt values; starting with the existing files"
            );
            return Ok(());
        }
        Err(error) => bail!(
            "data directory {path}: corrupt ({detail}); no data was modified. Failed to resync from other \
             servers: {error:#}. If they have a quorum, start this server again, with -retry-join. Otherwise \
             copy the directory and run `lictor recover -discard-corrupt-log {path}`, which needs an intact \
             checkpoint and can lose recent writes, or restore a backup with `lictor snapshot restore`"
        ),
    };
    dir.reset_as_new_member(raft_id, &record)?;
    tracing::warn!(
        path = %dir.corrupt_files_path().display(),
        %raft_id,
        "moved the corrupt files aside; resyncing as a learner under a new Raft ID. Check the disk, then delete them"
    );
    Ok(())
}

/// Sends join requests until a leader of this server's cluster accepts one. Writes no file and accepts no
/// connection.
async fn join_as_new_member(
    config: &RuntimeConfig,
    dir: &DataDir,
    raft_id: RaftId,
    detail: &str,
) -> anyhow::Result<BootstrapRecord> {
    let own_record = dir
        .bootstrap_file()
        .load()
        .context("failed to read the file CLUSTER")?;
    let contacts = contacts(config, dir).await;
    let Some(own_record) = own_record.filter(|record| record.is_complete && !contacts.is_empty()) else {
        bail!("no other server is known");
    };
    tracing::error!(
        detail,
        "the data directory is corrupt; waiting for a leader to confirm a quorum without this server"
    );
    let node = Node::new(NodeOptions {
        identity: cluster_setup::identity(config, dir),
        raft_id,
        limit_watches: 1,
        staging_dir: dir.path().join("restore"),
    })?;
    let store = MemoryStore::default();
    let settings = JoinSettings {
        has_join_addresses: true,
        ..JoinSettings::default()
    };
    node.load_bootstrap_record(settings, store.clone())?;
    let peers_config = cluster_setup::peers_config(config, dir, &node)?;
    let peers = node.connect(|handler| Peers::new(peers_config, handler));
    // Only a quorum of the same cluster has this server's data.
    let cluster = Uuid::parse_str(&own_record.cluster_id).context("cluster ID is not a valid UUID")?;
    peers.set_cluster(ClusterId(cluster));
    let joining = node.join_cluster(contacts, None);
    // The store shows whether the join succeeded.
    let _ = tokio::time::timeout(LEADER_TIMEOUT, joining).await;
    node.stop();
    peers.stop().await;
    store.load()?.with_context(|| {
        let seconds = LEADER_TIMEOUT.as_secs();
        format!("no leader confirmed a quorum without this server within {seconds} s")
    })
}

/// Returns the addresses of the other servers, from the configuration and from the data directory.
async fn contacts(config: &RuntimeConfig, dir: &DataDir) -> Vec<String> {
    let own_ports = [Some(config.ports.server), config.ports.serf_lan];
    let is_own = |address: SocketAddr| {
        address.ip() == config.advertise_addr && own_ports.contains(&Some(address.port()))
    };
    let mut contacts = RetryJoinAddresses::new(config).resolve().await;
    contacts.extend(dir.known_peer_addresses());
    contacts.retain(|address| !address.parse().is_ok_and(is_own));
    contacts
}

/// Holds the result of the join until the data directory is ready for it.
#[derive(Clone, Default)]
struct MemoryStore(Arc<Mutex<Option<BootstrapRecord>>>);

impl BootstrapStore for MemoryStore {
    fn load(&self) -> io::Result<Option<BootstrapRecord>> {
        Ok(self.0.lock().clone())
    }

    fn save(&self, record: Option<&BootstrapRecord>) -> io::Result<()> {
        *self.0.lock() = record.cloned();
        Ok(())
    }
}
