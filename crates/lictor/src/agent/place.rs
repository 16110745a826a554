//! The storage backend of a server's Raft log and state: disk, or memory in development mode.

use anyhow::bail;
use lictor_cli::config::{self, RuntimeConfig};
use lictor_node::{Begin, Formed, MemCheckpoint, Node, Roster, Shown};
use lictor_raft::MemLog;
use lictor_state::State;
use lictor_store::DataDir;

#[cfg(feature = "durable")]
use disk::Disk;

/// An open storage backend.
pub(super) enum Place {
    /// In-memory storage, which is lost when the process exits.
    Memory,
    #[cfg(feature = "durable")]
    Disk(Box<Disk>),
}

/// Rejects a server that needs persistent storage if this binary was built without the `durable` feature.
pub(super) fn check(config: &RuntimeConfig) -> anyhow::Result<()> {
    if cfg!(feature = "durable") || !config.server || config.data_dir == config::DataDir::Temporary {
        return Ok(());
    }
    keeps_nothing()
}

pub(crate) fn keeps_nothing() -> anyhow::Result<()> {
    bail!(
        "data_dir: this development build cannot persist data because it lacks the `durable` \
         feature; run `make install` to build and install the full binary"
    )
}

impl Place {
    #[cfg_attr(
        not(feature = "durable"),
        expect(
            unused_variables,
            reason = "the in-memory backend does not use the data directory"
        )
    )]
    pub(super) fn open(config: &RuntimeConfig, dir: &DataDir) -> anyhow::Result<Self> {
        match config.data_dir {
            #[cfg(feature = "durable")]
            config::DataDir::Kept(_) => {
                crate::recover::as_peers_json_says(dir)?;
                Disk::open(dir).map(Box::new).map(Self::Disk)
            }
            _ => Ok(Self::Memory),
        }
    }

    /// Returns the encoded membership, or `None` if the server has no stored state.
    pub(super) fn members(&self) -> Option<&[u8]> {
        match self {
            Self::Memory => None,
            #[cfg(feature = "durable")]
            Self::Disk(disk) => disk.members(),
        }
    }

    /// Starts the node's Raft pipeline on this backend.
    pub(super) fn start(self, node: &Node, raft: lictor_raft::Config, formed: Formed) -> anyhow::Result<()> {
        match self {
            Self::Memory => {
                let begin = first(raft, formed);
                Ok(node.begin(begin, MemLog::default(), MemCheckpoint::default())?)
            }
            #[cfg(feature = "durable")]
            Self::Disk(disk) => disk.start(node, raft, formed),
        }
    }
}

/// Returns the initial state of a server that has no stored state.
fn first(raft: lictor_raft::Config, formed: Formed) -> Begin {
    match formed {
        Formed::Founder { servers, .. } => Begin::founding(raft, servers),
        Formed::Joined { servers, .. } => Begin {
            raft,
            state: State::default(),
            roster: Roster::joining(servers),
            installed: true,
            shown: Shown::default(),
        },
    }
}

#[cfg(feature = "durable")]
mod disk {
    use std::path::PathBuf;

    use anyhow::Context as _;
    use lictor_proto::LogIndex;
    use lictor_raft::LogPosition;
    use lictor_store::log::{LogOptions, RocksLog};
    use lictor_store::{OpenedState, StateStore};

    use super::{Begin, DataDir, Formed, Node, Roster, Shown, first};

    pub(crate) struct Disk {
        store: StateStore,
        opened: OpenedState,
        log: PathBuf,
        shown: PathBuf,
    }

    impl Disk {
        pub(super) fn open(dir: &DataDir) -> anyhow::Result<Self> {
            let (store, opened) = dir.open_state()?;
            Ok(Self {
                store,
                opened,
                log: dir.raft(),
                shown: dir.shown(),
            })
        }

        pub(super) fn members(&self) -> Option<&[u8]> {
            self.opened.members.as_deref()
        }

        pub(super) fn start(
            mut self,
            node: &Node,
            raft: lictor_raft::Config,
            formed: Formed,
        ) -> anyhow::Result<()> {
            let (index, term) = self.opened.state.applied();
            let position = LogPosition { index, term };
            let is_first = position <= LogPosition::FOUNDING;
            let shown = Shown::open(&self.shown, (!is_first).then_some(position))
                .with_context(|| format!("failed to open read watermark file {}", self.shown.display()))?;
            let mut begin = if let Some(members) = self.opened.members {
                Begin {
                    raft,
                    roster: Roster::decode(&members)
                        .context("the cluster membership in the state checkpoint is corrupt")?,
                    installed: self.opened.is_installed || is_first,
                    state: self.opened.state,
                    shown: Shown::default(),
                }
            } else {
                let founds = matches!(formed, Formed::Founder { .. });
                let begin = first(raft, formed);
                if founds {
                    self.store.found(&begin.state, begin.roster.encode())?;
                }
                begin
            };
            begin.shown = shown;
            // A state that was installed from a snapshot may be ahead of the log. Any other state was built
            // by applying entries, so the log must reach its applied index.
            let proven = if begin.installed {
                LogIndex(0)
            } else {
                begin.state.applied().0
            };
            let log = RocksLog::open(&self.log, LogOptions::default(), proven)?;
            Ok(node.begin(begin, log, self.store)?)
        }
    }
}
