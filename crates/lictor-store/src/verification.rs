//! Verifies a server's checkpoint and Raft log at startup. Opening a RocksDB database for writing modifies
//! it, so both are first read completely in read-only mode.

use std::fmt;
use std::path::PathBuf;

use lictor_core::{BootstrapStore as _, ClusterMembership, address};
use lictor_fs::write_atomic;
use lictor_proto::v1::MetaRow;
use lictor_proto::{Command, LogIndex};
use lictor_raft::{EntryKind, LogError, LogPosition, LogReader, LogStore, MemLog, OpenError, StateMetadata};

use crate::checkpoint::LoadedCheckpoint;
use crate::log::RocksLog;
use crate::version_check::VERSION;
use crate::{DataDir, OpenedState, StateStore, StoreError, ValueOptions, WatermarkFile};

/// Maximum size of the Raft log entries that are in memory at a time.
const READ_BATCH_BYTES: u64 = 4 << 20;

/// A checkpoint that is loaded, but not open for writing yet. A server that drops it has changed none of its files.
pub struct VerifiedState {
    pub(crate) checkpoint: LoadedCheckpoint,
    /// The file `RELEASE`, unless it names this version or a newer one.
    pub(crate) outdated_release_file: Option<PathBuf>,
}

impl fmt::Debug for VerifiedState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("VerifiedState").finish_non_exhaustive()
    }
}

impl VerifiedState {
    /// Returns the encoded membership as of the last flush, or `None` if none has been stored yet.
    pub fn members(&self) -> Option<&[u8]> {
        let members = &self.checkpoint.meta.as_ref()?.conf_state;
        (!members.is_empty()).then_some(members)
    }

    /// Opens the checkpoint and the value store for writing. Open the log with [`RocksLog::open_verified`] afterwards.
    pub fn open(self) -> Result<(StateStore, OpenedState), StoreError> {
        let opened = self.checkpoint.open()?;
        if let Some(path) = self.outdated_release_file {
            // The file only improves the error messages of older builds, so ignore failures such as a full disk.
            let _ = write_atomic(&path, format!("{VERSION}\n").as_bytes());
        }
        Ok(opened)
    }
}

impl DataDir {
    /// Verifies the checkpoint and every entry of the Raft log, without modifying any file. Corrupt or missing values
    /// are no error.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::Corrupt`] if the server cannot start from this data, and another [`StoreError`] if
    /// the data cannot be accessed or is from another version.
    pub fn verify_state(&self, options: ValueOptions) -> Result<VerifiedState, StoreError> {
        if self.has_interrupted_repair() {
            return Err(self.corrupt("an earlier repair was interrupted".to_owned()));
        }
        let state = self.read_state(options)?;
        let metadata = self.state_metadata(&state.checkpoint.meta.clone().unwrap_or_default());
        let verified = metadata.and_then(|metadata| self.verify_log(&metadata));
        verified.map_err(|error| self.attribute_to_newer_version(error))?;
        Ok(state)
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
        let path = self.raft_log_path();
        let verify = || {
            if RocksLog::exists(&path)? {
                self.verify_entries(RocksLog::open_read_only(&path, LogIndex(0))?, state)
            } else {
                self.verify_entries(MemLog::default(), state)
            }
        };
        match verify() {
            Ok(None) => Ok(()),
            Ok(Some(detail)) => Err(self.corrupt(detail)),
            Err(OpenError::Log(LogError::Io { operation, source })) => Err(StoreError::Io {
                path,
                cause: std::io::Error::other(format!("{operation}: {source}")),
            }),
            Err(error) => Err(self.corrupt(error.to_string())),
        }
    }

    /// Checks that Raft can start from the log. Returns the reason if the server could then not apply its entries.
    fn verify_entries(&self, log: impl LogStore, state: &StateMetadata) -> Result<Option<String>, OpenError> {
        let me = self.identity().raft_id;
        let watermark = WatermarkFile::load_log_watermark(&self.read_watermark_path());
        let (reader, unapplied) = lictor_raft::verify(log, me, &watermark, state)?;
        // A server with peers fetches the file of a restore from them.
        if !state.members.is_sole_voter(me) || state.members.learners().next().is_some() {
            return Ok(None);
        }
        let (mut next, mut missing) = (unapplied.start, None);
        while next < unapplied.end {
            for entry in reader.entries(next, unapplied.end, READ_BATCH_BYTES)? {
                next = LogIndex(entry.index.0 + 1);
                if entry.kind == EntryKind::ConfV2 {
                    return Ok(None);
                }
                if Command::rebases_indexes(&entry.data)
                    && let Ok(Some(Command::Restore(restore))) = Command::from_entry_bytes(entry.data)
                {
                    let name = format!("restore/{}", hex::encode(restore.sha256));
                    missing = missing.or((!self.path().join(&name).exists()).then_some((entry.index, name)));
                }
            }
        }
        Ok(missing.map(|(index, name)| {
            format!(
                "the restore at index {index} needs the file {name}; copy the restored snapshot file there"
            )
        }))
    }

    fn corrupt(&self, detail: String) -> StoreError {
        let path = self.path().to_owned();
        StoreError::Corrupt { path, detail }
    }
}
