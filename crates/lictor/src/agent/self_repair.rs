//! Repairs a server whose Raft log, checkpoint or state is corrupt, by replacing it with a new member. This is the only
//! way to refill a server. The node repairs single values by itself.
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

use std::io;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use lictor_config::RuntimeConfig;
use lictor_node::{BootstrapStore, JoinAddresses as _, JoinSettings, Node, NodeOptions};
use lictor_peer::{ClusterId, Peers};
use lictor_proto::RaftId;
use lictor_proto::v1::BootstrapRecord;
use lictor_store::{DataDir, StoreError};
use parking_lot::Mutex;
use uuid::Uuid;

use super::cluster_setup;
use super::retry_join::RetryJoinAddresses;
use super::storage_backend::Backend;

/// How long a corrupt server waits for a leader. It covers an election and the time after which the leader
/// considers the old member dead.
const LEADER_TIMEOUT: Duration = Duration::from_secs(15);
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
        Err(Ok(StoreError::Corrupt { path, detail })) => Ok(Err(match path.strip_prefix(dir.path()) {
            Ok(name) if !name.as_os_str().is_empty() => format!("{}: {detail}", name.display()),
            _ => detail,
        })),
        Err(Ok(error)) => Err(error.into()),
        Err(Err(error)) => Err(error),
    }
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
            // An upgrade may have replaced the file. Its usual path is preferred, because it also names the process.
            let mut command = Command::new(if program.exists() {
                program
            } else {
                "/proc/self/exe".into()
            });
            command.arg0(arguments.next().unwrap_or_default()).args(arguments);
            command.env(CORRUPTION_VARIABLE, detail);
            lictor_agent::umask::with_mode(None, || command.exec())
        },
    );
    tracing::error!(%error, "failed to restart the process; to repair the server, move its data directory aside and start it with -retry-join");
    std::process::abort();
}

/// Has the leader replace this server with the new member `raft_id`, and prepares `dir` for that member.
/// `detail` describes the corruption.
pub(super) async fn repair(
    config: &RuntimeConfig,
    dir: &mut DataDir,
    raft_id: RaftId,
    detail: &str,
) -> anyhow::Result<()> {
    let path = dir.path().display().to_string();
    let record = match join_as_new_member(config, dir, raft_id, detail).await {
        Ok(record) => record,
        Err(error) => bail!(
            "data directory {path}: corrupt ({detail}); no data was modified. Failed to rebuild it from other \
             servers: {error:#}. If they have a quorum, start this server again, with -retry-join. Otherwise \
             copy the directory and run `lictor recover -discard-corrupt-log {path}`, which needs an intact \
             checkpoint and can lose recent writes, or restore a backup with `lictor snapshot restore`"
        ),
    };
    dir.reset_as_new_member(raft_id, &record)?;
    tracing::warn!(
        path = %dir.corrupt_files_path().display(),
        %raft_id,
        "moved the corrupt files aside; rejoining as a learner under a new Raft ID. Check the disk, then delete them"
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
