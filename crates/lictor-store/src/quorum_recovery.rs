//! Recovery from permanent quorum loss, using the log of one surviving server.
//!
//! A server without a quorum cannot commit entries, and cannot determine which of its entries were committed.
//! Recovery therefore treats its entire log as committed, and makes it the only member of a cluster with a
//! new ID. If the lost servers return, they cannot interfere with the new cluster.
//!
//! ```text
//! 1. CLUSTER file: write the new cluster ID
//! 2. Raft log:     discard membership changes, deregister the lost nodes
//! 3. checkpoint:   record a single member
//! ```
//!
//! If recovery is interrupted between steps, the server finds no leader when it starts, and recovery can be
//! run again.

use std::{fs, io};

use bytes::Bytes;
use lictor_core::{BootstrapStore as _, CheckpointError, ClusterMembership};
use lictor_proto::v1::{BootstrapRecord, Deregister, ServerRow};
use lictor_proto::{Command, LogIndex, RaftId, ReadyNo};
use lictor_raft::{
    AckedPositions, EntryKind, LogEntry, LogError, LogPosition, LogStore as _, LogTask, LogWriter as _,
};
use rustix::fs::{CWD, RenameFlags, renameat_with};

use crate::data_dir::repair::remove_dir_if_present;
use crate::log::{LogOptions, RocksLog, salvage};
use crate::{DataDir, StoreError, WatermarkFile};

/// The error returned when recovery from quorum loss fails.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RecoverError {
    /// The data directory or its checkpoint could not be opened.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The Raft log could not be read or written.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The Raft log is corrupt.
    #[error(
        "the Raft log is corrupt: {0}; to recover from the checkpoint and the entries that are still readable, \
         add -discard-corrupt-log"
    )]
    CorruptLog(String),
    /// The corrupt Raft log could not be replaced.
    #[error("failed to replace the corrupt Raft log")]
    ReplaceLog(#[source] io::Error),
    /// The checkpoint could not be written.
    #[error("failed to write the checkpoint: {0}")]
    State(#[from] CheckpointError),
    /// The `CLUSTER` file (cluster ID and initial members) or the `WATERMARKS` file (served and acknowledged log
    /// positions) could not be read or written.
    #[error(
        "failed to read or write the bootstrap record (file CLUSTER) or the highest served log index \
     (file WATERMARKS) in the data directory"
    )]
    Io(#[from] io::Error),
    /// The data directory contains no state to recover from.
    #[error("no cluster state was found, or this server is not a member of the stored cluster")]
    Empty,
}

/// A stopped server that survived a quorum loss, as described by its data directory.
#[derive(Debug)]
pub struct SurvivingServer<'a> {
    dir: &'a DataDir,
    /// The membership record of this server.
    pub server: ServerRow,
    /// The membership after the last entry in the log.
    pub membership: ClusterMembership,
    /// The membership before each change that is in the log but not in the checkpoint. It is unknown which of
    /// these changes were committed.
    earlier_memberships: Vec<ClusterMembership>,
    /// The cluster ID as a UUID string.
    pub cluster_id: String,
    /// The position of the server's last log entry.
    pub last: LogPosition,
    /// The applied index of the checkpoint.
    pub applied: LogIndex,
    /// Describes the large values that the directory lacks, if any. The contents of the others are not verified.
    pub missing_values: Option<String>,
    /// The log positions that the members had acknowledged, as far as this server knows.
    acknowledged: AckedPositions,
    /// Whether the server's own log watermark shows that its log has lost its end.
    has_lost_end: bool,
    /// If the log is to be discarded: its readable entries after the checkpoint.
    salvaged: Option<Vec<LogEntry>>,
}

impl<'a> SurvivingServer<'a> {
    /// Inspects a data directory without modifying it. With `discard_log`, the server keeps only the log entries
    /// between the checkpoint and the first unreadable one.
    ///
    /// # Errors
    ///
    /// Returns [`RecoverError::Empty`] if the directory has no cluster state or the server is not a member,
    /// and another [`RecoverError`] if the data cannot be read.
    pub fn inspect(dir: &'a DataDir, discard_log: bool) -> Result<Self, RecoverError> {
        let (meta, missing_values) = dir.inspect_state()?.unwrap_or_default();
        let membership = ClusterMembership::decode(&meta.conf_state).filter(|_| meta.applied_index > 0);
        let mut membership = membership.ok_or(RecoverError::Empty)?;
        let applied = LogPosition::new(meta.applied_index, meta.applied_term);
        let is_installed = meta.installed_index == meta.applied_index || applied <= LogPosition::BOOTSTRAP;
        let path = dir.raft_log_path();
        let salvaged = discard_log.then(|| salvage::readable_entries(&path, applied));
        let (term, last, changes) = if let Some(entries) = &salvaged {
            let last = entries
                .last()
                .map_or(applied, |entry| LogPosition::new(entry.index.0, entry.term.0));
            let changes = entries.iter().filter(|entry| entry.kind != EntryKind::Normal);
            (last.term, last, changes.cloned().collect())
        } else {
            let known_index = if is_installed { LogIndex(0) } else { applied.index };
            let log = RocksLog::open_read_only(&path, known_index).map_err(|error| match error {
                LogError::Corrupt(detail) => RecoverError::CorruptLog(detail),
                error => error.into(),
            })?;
            (log.term(), log.last(), log.membership_changes(applied.index)?)
        };
        // A checkpoint that was installed from a snapshot may be ahead of the log.
        let last = if last.index < applied.index { applied } else { last };
        let mut earlier_memberships = Vec::new();
        for entry in changes {
            if let Some(next) = membership.after_entry(&entry) {
                earlier_memberships.push(std::mem::replace(&mut membership, next));
            }
        }
        let server = earlier_memberships
            .iter()
            .chain([&membership])
            .rev()
            .find_map(|membership| membership.get(dir.identity().raft_id))
            // If all servers left one by one and the last is lost, only former members have the data.
            .or_else(|| membership.may_rejoin(dir.identity().raft_id))
            .cloned();
        let record = dir.bootstrap_file().load()?;
        Ok(Self {
            dir,
            server: server.ok_or(RecoverError::Empty)?,
            membership,
            earlier_memberships,
            cluster_id: record.map_or_else(|| dir.identity().cluster_id.clone(), |record| record.cluster_id),
            last,
            applied: applied.index,
            missing_values,
            acknowledged: WatermarkFile::load_acknowledged(&dir.read_watermark_path()),
            has_lost_end: WatermarkFile::load_log_watermark(&dir.read_watermark_path())
                .proves_lost_entries(term, last),
            salvaged,
        })
    }

    /// Makes the server the only member of a new cluster with the given ID, keeping its entire log. The
    /// server can then be started normally.
    ///
    /// # Errors
    ///
    /// Returns a [`RecoverError`] if the data cannot be read or written. It is safe to retry.
    pub fn force_new_cluster(&self, cluster_id: &str) -> Result<(), RecoverError> {
        // Open both stores before writing, so that a corrupt data directory is not modified.
        let (mut store, opened) = self.dir.open_state()?;
        if let Some(entries) = &self.salvaged {
            let (index, term) = opened.state.applied();
            self.replace_log(LogPosition { index, term }, entries)?;
        }
        let log = RocksLog::open(&self.dir.raft_log_path(), LogOptions::default(), LogIndex(0))?;
        self.dir.bootstrap_file().save(Some(&BootstrapRecord {
            cluster_id: cluster_id.to_owned(),
            coordinator: self.server.raft_id,
            servers: vec![self.server.clone()],
            is_complete: true,
        }))?;
        WatermarkFile::clear(&self.dir.read_watermark_path())?;
        log.discard_membership_changes(self.applied)?;
        let (found, _, mut writer) = log.split();
        if found.last.index < self.last.index {
            writer.reset(self.last)?;
        }
        writer.append(&[self.deregister_others_task()])?;
        store.bootstrap(
            &opened.state,
            self.membership.with_sole_member(self.server.clone()).encode(),
        )?;
        Ok(())
    }

    /// Writes a log with `entries`, which follow `applied`, and atomically exchanges it for the corrupt log.
    fn replace_log(&self, applied: LogPosition, entries: &[LogEntry]) -> Result<(), RecoverError> {
        let (current, aside) = (
            self.dir.raft_log_path(),
            self.dir.corrupt_files_path().join("raft"),
        );
        remove_dir_if_present(&aside)
            .and_then(|()| fs::create_dir_all(&aside))
            .map_err(RecoverError::ReplaceLog)?;
        {
            let (_, _, mut writer) = RocksLog::open(&aside, LogOptions::default(), LogIndex(0))?.split();
            writer.reset(applied)?;
            writer.append(&[synced_task(entries.to_vec())])?;
        }
        let exchange = || {
            fs::create_dir_all(&current)?;
            renameat_with(CWD, &aside, CWD, &current, RenameFlags::EXCHANGE)?;
            lictor_fs::sync_parent(&aside)?;
            lictor_fs::sync_parent(&current)
        };
        exchange().map_err(RecoverError::ReplaceLog)
    }

    /// Returns whether the recovery discards a part of this server's log.
    pub fn discards_log(&self) -> bool {
        self.salvaged.is_some()
    }

    /// Returns the log entries that deregister the nodes of all other members, which also invalidates their
    /// sessions.
    fn deregister_others_task(&self) -> LogTask {
        let others = self.others().map(|other| {
            let node = other.name.clone();
            Command::Deregister(Deregister {
                node,
                ..Deregister::default()
            })
        });
        let entry = |(index, command): (u64, Command)| LogEntry {
            index: LogIndex(index),
            term: self.last.term,
            kind: EntryKind::Normal,
            data: Bytes::from(command.to_entry_bytes()),
        };
        synced_task((self.last.index.0 + 1..).zip(others).map(entry).collect())
    }

    /// Returns whether this server's data directory is outdated or truncated. That is the case if this server, or
    /// one of the survivors in `all`, has recorded that this server acknowledged log entries that it no
    /// longer has.
    pub fn has_stale_data_dir(&self, all: &[Self]) -> bool {
        let me = RaftId(self.server.raft_id);
        self.has_lost_end
            || self.acknowledged.contains(me)
            || all
                .iter()
                .any(|other| other.acknowledged.has_acked_beyond(me, self.last))
    }

    /// Returns all members other than this server.
    pub fn others(&self) -> impl Iterator<Item = &ServerRow> {
        let me = self.server.raft_id;
        self.membership
            .servers()
            .filter(move |server| server.raft_id != me)
    }

    /// Returns whether the voters that are not in `survivors` formed a quorum, in which case they may have
    /// committed writes that no survivor has.
    pub fn may_have_lost_writes(&self, survivors: &[RaftId]) -> bool {
        self.earlier_memberships
            .iter()
            .chain([&self.membership])
            .any(|membership| {
                let lost = membership
                    .members()
                    .voters()
                    .filter(|voter| !survivors.contains(voter));
                lost.count() > membership.members().voters().count() / 2
            })
    }
}

fn synced_task(entries: Vec<LogEntry>) -> LogTask {
    LogTask {
        ready_no: ReadyNo(0),
        entries,
        hard_state: None,
        must_sync: true,
        messages: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use lictor_core::CheckpointStore as _;
    use lictor_proto::Term;
    use lictor_proto::v1::KvSet;
    use lictor_raft::{LogReader as _, Membership};
    use lictor_state::{Effects, State};

    use super::*;
    use crate::DirIdentity;

    fn server(raft_id: u64) -> ServerRow {
        ServerRow {
            raft_id,
            name: format!("n{raft_id}"),
            ..ServerRow::default()
        }
    }

    fn identity() -> DirIdentity {
        DirIdentity {
            node_id: "n".to_owned(),
            raft_id: RaftId(2),
            cluster_id: "old".to_owned(),
        }
    }

    #[test]
    fn recovery_keeps_the_whole_log_and_removes_other_members() {
        let root = tempfile::tempdir().unwrap();
        let dir = DataDir::open(root.path(), identity).unwrap();
        assert!(matches!(
            SurvivingServer::inspect(&dir, false),
            Err(RecoverError::Empty)
        ));
        let mut state = State::default();
        state.apply_empty(LogIndex(1), Term(1));
        {
            let (mut store, _) = dir.open_state().unwrap();
            let membership = ClusterMembership::initial([1, 2, 3].map(server));
            store.bootstrap(&state, membership.encode()).unwrap();
            store.flush().unwrap();
            let log = RocksLog::open(&dir.raft_log_path(), LogOptions::default(), LogIndex(0)).unwrap();
            let (_, _, mut writer) = log.split();
            writer.reset(LogPosition::BOOTSTRAP).unwrap();
            let entry = |(index, kind, data)| LogEntry {
                index: LogIndex(index),
                term: Term(3),
                kind,
                data,
            };
            let set = Command::KvSet(KvSet {
                key: "k".into(),
                ..KvSet::default()
            });
            let entries = [
                (2, EntryKind::Normal, Bytes::from(set.to_entry_bytes())),
                (3, EntryKind::ConfV2, Bytes::from_static(b"x")),
            ];
            let task = LogTask {
                ready_no: ReadyNo(0),
                entries: entries.map(entry).to_vec(),
                hard_state: None,
                must_sync: true,
                messages: Vec::new(),
            };
            writer.append(&[task]).unwrap();
        }

        let survivor = SurvivingServer::inspect(&dir, false).unwrap();
        assert_eq!(
            (survivor.last, survivor.applied),
            (LogPosition::new(3, 3), LogIndex(1))
        );
        assert!(
            survivor.may_have_lost_writes(&[RaftId(2)])
                && !survivor.may_have_lost_writes(&[RaftId(1), RaftId(2)])
        );
        // Running the recovery a second time is harmless.
        survivor.force_new_cluster("new").unwrap();
        SurvivingServer::inspect(&dir, false)
            .unwrap()
            .force_new_cluster("newer")
            .unwrap();

        let after = SurvivingServer::inspect(&dir, false).unwrap();
        assert_eq!(after.cluster_id, "newer");
        assert_eq!(after.membership.members(), &Membership::from_voters([RaftId(2)]));
        let log = RocksLog::open(&dir.raft_log_path(), LogOptions::default(), LogIndex(0)).unwrap();
        let (found, reader, _) = log.split();
        assert_eq!(found.last, LogPosition::new(5, 3));
        let entries = reader.entries(LogIndex(2), LogIndex(6), u64::MAX).unwrap();
        assert!(entries.iter().all(|entry| entry.kind == EntryKind::Normal));
        let mut effects = Effects::default();
        for entry in entries {
            match Command::from_entry_bytes(entry.data.clone()) {
                Ok(Some(command)) => drop(state.apply(entry.index, entry.term, &command, &mut effects)),
                _ => assert!(entry.data.is_empty()),
            }
        }
        assert!(state.kv_get(b"k").is_some());
    }
}
