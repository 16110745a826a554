//! The storage backend of a server's Raft log and state: disk, or memory in development mode.

use anyhow::bail;
use lictor_config::{self as config, RuntimeConfig};
use lictor_node::{ClusterMembership, InitialState, MemCheckpoint, Node, ReadWatermark};
use lictor_proto::v1::BootstrapRecord;
use lictor_raft::MemLog;
use lictor_state::State;
use lictor_store::DataDir;

#[cfg(feature = "durable")]
use disk::DiskBackend;

/// An open storage backend.
pub(super) enum Backend {
    /// In-memory storage, which is lost when the process exits.
    Memory,
    #[cfg(feature = "durable")]
    Disk(Box<DiskBackend>),
}

/// Runs `serving` to its end, unless the server must be rebuilt first. The process then restarts for the repair, or
/// fails if it has no data directory from which it could rejoin.
pub(super) async fn serve_until_rebuild<T>(
    config: &RuntimeConfig,
    node: &Node,
    serving: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let reason = tokio::select! {
        done = serving => return done,
        reason = node.needs_rebuild() => reason,
    };
    match config.data_dir {
        #[cfg(feature = "durable")]
        config::DataDir::Persistent(_) => super::self_repair::restart_for_repair(&reason.to_string()),
        _ => bail!("this development server cannot continue: {reason}; start it again"),
    }
}

/// Rejects a server that needs persistent storage if this binary was built without the `durable` feature.
pub(super) fn check(config: &RuntimeConfig) -> anyhow::Result<()> {
    if cfg!(feature = "durable") || !config.server || config.data_dir == config::DataDir::Temporary {
        return Ok(());
    }
    reject_non_durable_build()
}

pub(crate) fn reject_non_durable_build() -> anyhow::Result<()> {
    bail!(
        "data_dir: this development build cannot persist data because it lacks the `durable` \
         feature; run `make install` to build and install the full binary"
    )
}

impl Backend {
    #[cfg_attr(
        not(feature = "durable"),
        expect(
            unused_variables,
            clippy::unnecessary_wraps,
            reason = "the in-memory backend does not use the data directory"
        )
    )]
    pub(super) fn open(config: &RuntimeConfig, dir: &DataDir) -> anyhow::Result<Self> {
        match config.data_dir {
            #[cfg(feature = "durable")]
            config::DataDir::Persistent(_) => {
                crate::recover::recover_from_peers_json(dir)?;
                DiskBackend::open(config, dir).map(Box::new).map(Self::Disk)
            }
            _ => Ok(Self::Memory),
        }
    }

    /// Returns the encoded cluster membership from the data directory, or `None` if the server has no stored
    /// state.
    pub(super) fn members(&self) -> Option<&[u8]> {
        match self {
            Self::Memory => None,
            #[cfg(feature = "durable")]
            Self::Disk(disk) => disk.members(),
        }
    }

    /// Starts the server's Raft, log and apply threads on this storage backend.
    pub(super) fn start(
        self,
        node: &Node,
        raft: lictor_raft::Config,
        formed: BootstrapRecord,
    ) -> anyhow::Result<()> {
        match self {
            Self::Memory => {
                let initial = initial_state(raft, formed);
                Ok(node.start(initial, MemLog::default(), MemCheckpoint::default())?)
            }
            #[cfg(feature = "durable")]
            Self::Disk(disk) => disk.start(node, raft, formed),
        }
    }
}

/// Returns the initial state of a server that has no stored state.
fn initial_state(raft: lictor_raft::Config, formed: BootstrapRecord) -> InitialState {
    match formed {
        BootstrapRecord {
            coordinator: 1..,
            servers,
            ..
        } => InitialState::bootstrap(raft, servers),
        BootstrapRecord { servers, .. } => InitialState {
            raft,
            state: State::default(),
            membership: ClusterMembership::joining(servers),
            installed: true,
            read_watermark: ReadWatermark::default(),
        },
    }
}

#[cfg(feature = "durable")]
mod disk {
    use std::path::PathBuf;

    use anyhow::Context as _;
    use lictor_raft::LogPosition;
    use lictor_store::log::{LogOptions, RocksLog};
    use lictor_store::{ValueOptions, VerifiedState, WatermarkFile};

    use super::{
        BootstrapRecord, ClusterMembership, DataDir, InitialState, Node, ReadWatermark, RuntimeConfig,
        initial_state,
    };

    /// Writes nothing before [`Self::start`], so that a server that refuses to start leaves its data as it was.
    pub(crate) struct DiskBackend {
        state: VerifiedState,
        log: PathBuf,
        watermark: PathBuf,
    }

    impl DiskBackend {
        pub(super) fn open(config: &RuntimeConfig, dir: &DataDir) -> anyhow::Result<Self> {
            let state = dir.verify_state(ValueOptions {
                cache_bytes: crate::agent::memory_limit::value_cache_bytes(config),
                value_min_bytes: config.storage.large_value_min_bytes,
            })?;
            lictor_store::set_corruption_handler(crate::agent::self_repair::restart_for_repair);
            Ok(Self {
                state,
                log: dir.raft_log_path(),
                watermark: dir.read_watermark_path(),
            })
        }

        pub(super) fn members(&self) -> Option<&[u8]> {
            self.state.members()
        }

        pub(super) fn start(
            self,
            node: &Node,
            raft: lictor_raft::Config,
            formed: BootstrapRecord,
        ) -> anyhow::Result<()> {
            let (mut store, opened) = self.state.open()?;
            let (index, term) = opened.state.applied();
            let position = LogPosition { index, term };
            let is_first = position <= LogPosition::BOOTSTRAP;
            let watermark = WatermarkFile::open(&self.watermark, (!is_first).then_some(position))
                .with_context(|| {
                    format!(
                        "failed to open read watermark file {}, which records the highest index served \
                     to readers",
                        self.watermark.display()
                    )
                })?;
            let mut initial = if let Some(members) = opened.members {
                InitialState {
                    raft,
                    membership: ClusterMembership::decode(&members)
                        .context("the cluster membership in the state checkpoint is corrupt")?,
                    installed: opened.is_installed || is_first,
                    state: opened.state,
                    read_watermark: ReadWatermark::default(),
                }
            } else {
                let is_initial_member = formed.coordinator != 0;
                let initial = initial_state(raft, formed);
                if is_initial_member {
                    store.bootstrap(&initial.state, initial.membership.encode())?;
                }
                initial
            };
            initial.read_watermark = watermark;
            let log = RocksLog::open_verified(&self.log, LogOptions::default())?;
            Ok(node.start(initial, log, store)?)
        }
    }
}
