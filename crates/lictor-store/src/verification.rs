//! Verifies a server's checkpoint and Raft log at startup. Opening a RocksDB database for writing modifies
//! it, so both are first read completely in read-only mode.

use lictor_core::{BootstrapStore as _, ClusterMembership, address};
use lictor_proto::LogIndex;
use lictor_proto::v1::MetaRow;
use lictor_raft::{LogError, LogPosition, MemLog, OpenError, StateMetadata};

use crate::log::RocksLog;
use crate::{DataDir, OpenedState, StateStore, StoreError, ValueOptions, WatermarkFile};

impl DataDir {
    /// Verifies the checkpoint and every entry of the Raft log, and then opens the checkpoint. Open the log with
    /// [`RocksLog::open_verified`] afterwards. Corrupt or missing values are no error.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::Corrupt`] if the server cannot start from this data, and another [`StoreError`] if
    /// the data cannot be accessed or is from another version. Nothing has been modified then.
    pub fn verify_and_open_state(
        &self,
        options: ValueOptions,
    ) -> Result<(StateStore, OpenedState), StoreError> {
        if self.has_interrupted_repair() {
            return Err(self.corrupt("an earlier repair was interrupted".to_owned()));
        }
        self.open_state_after(options, |meta| self.verify_log(&self.state_metadata(meta)?))
    }

    /// Returns the RPC addresses of the other servers, as far as the directory is still readable.
    pub fn known_peer_addresses(&self) -> Vec<String> {
        let record = self.bootstrap_file().load().ok().flatten().unwrap_or_default();
        let meta = StateStore::read_meta(&self.checkpoint_path()).unwrap_or_default();
        let membership = ClusterMembership::decode(&meta.conf_state).unwrap_or_default();
        let servers = membership.servers().chain(&record.servers);
        let others = servers.filter(|server| server.raft_id != self.identity().raft_id.0);
        others.map(address).collect()
    }

    /// Describes the state from which the server will start, given the meta row of its checkpoint.
    fn state_metadata(&self, meta: &MetaRow) -> Result<StateMetadata, StoreError> {
        if meta.conf_state.is_empty() {
            // An unreadable bootstrap record is reported when the server loads it.
            let record = self.bootstrap_file().load().ok().flatten();
            let initial = record.filter(|record| record.is_complete && record.coordinator != 0);
            return Ok(match initial {
                Some(record) => {
                    StateMetadata::bootstrap(ClusterMembership::initial(record.servers).members().clone())
                }
                None => StateMetadata {
                    applied: LogPosition::ZERO,
                    installed: true,
                    members: ClusterMembership::default().members().clone(),
                },
            });
        }
        let membership = ClusterMembership::decode(&meta.conf_state)
            .ok_or_else(|| self.corrupt("failed to decode the membership in the checkpoint".to_owned()))?;
        let applied = LogPosition::new(meta.applied_index, meta.applied_term);
        Ok(StateMetadata {
            applied,
            installed: meta.installed_index == meta.applied_index || applied <= LogPosition::BOOTSTRAP,
            members: membership.members().clone(),
        })
    }

    fn verify_log(&self, state: &StateMetadata) -> Result<(), StoreError> {
        let (path, me) = (self.raft_log_path(), self.identity().raft_id);
        let watermark = WatermarkFile::load_log_watermark(&self.read_watermark_path());
        let verify = || {
            if RocksLog::exists(&path)? {
                lictor_raft::verify(
                    RocksLog::open_read_only(&path, LogIndex(0))?,
                    me,
                    &watermark,
                    state,
                )
            } else {
                lictor_raft::verify(MemLog::default(), me, &watermark, state)
            }
        };
        verify().map_err(|error| match error {
            OpenError::Log(LogError::Io { operation, source }) => StoreError::Io {
                path: path.clone(),
                cause: std::io::Error::other(format!("{operation}: {source}")),
            },
            error => self.corrupt(error.to_string()),
        })
    }

    fn corrupt(&self, detail: String) -> StoreError {
        let path = self.path().to_owned();
        StoreError::Corrupt { path, detail }
    }
}
