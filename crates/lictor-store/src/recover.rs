//! How a cluster goes on that has lost most of its servers for good: from the log of one that is left.
//!
//! A server alone can commit nothing, and cannot tell what of its log was committed. So all of its log counts from now on, and
//! it becomes the only member of a cluster of another id: should the lost ones come back, they have nothing to do with it.
//!
//! ```text
//! CLUSTER: the new id ─> log: changes of members mean nothing, the lost nodes go ─> state: one member
//! ```
//! Cut short after any of the steps, the server finds no leader when it is started, and the recovery can be done again.

use std::io;

use bytes::Bytes;
use lictor_node::{CheckpointError, Roster, Shown, VowStore as _};
use lictor_proto::v1::{Deregister, ServerRow, Vow};
use lictor_proto::{Command, LogIndex, RaftId, ReadyNo};
use lictor_raft::{
    Acknowledged, EntryKind, LogEntry, LogError, LogPosition, LogStore as _, LogTask, LogWriter as _,
};

use crate::log::{LogOptions, RocksLog};
use crate::{DataDir, StoreError};

/// Why a server cannot go on alone.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RecoverError {
    /// The directory or the state in it cannot be used.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The log cannot be used.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The state could not be written.
    #[error("failed to write the checkpoint: {0}")]
    State(#[from] CheckpointError),
    /// A file could not be read or written.
    #[error("failed to read or write the CLUSTER or SHOWN file in the data directory")]
    Vow(#[from] io::Error),
    /// There is nothing to go on from.
    #[error("no cluster state was found, or this server is not a member of the stored cluster")]
    Empty,
}

/// What the data directory of a stopped server holds.
#[derive(Debug)]
pub struct Survivor<'a> {
    dir: &'a DataDir,
    /// The server, as the others know it.
    pub server: ServerRow,
    /// The members, at the end of its log.
    pub roster: Roster,
    /// The members before each change that the log alone has: nobody knows which of these were committed.
    earlier: Vec<Roster>,
    /// The cluster's uuid as text.
    pub cluster_id: String,
    /// Its last entry.
    pub last: LogPosition,
    /// Up to here its log is in the durable state.
    pub applied: LogIndex,
    /// What it knows the members to have had.
    acknowledged: Acknowledged,
}

impl<'a> Survivor<'a> {
    /// Looks at a directory, and changes nothing.
    ///
    /// # Errors
    /// See [`RecoverError`]. It is one too if the server is no member any more.
    pub fn look(dir: &'a DataDir) -> Result<Self, RecoverError> {
        let meta = dir.look_at_state()?.unwrap_or_default();
        let roster = Roster::decode(&meta.conf_state).filter(|_| meta.applied_index > 0);
        let mut roster = roster.ok_or(RecoverError::Empty)?;
        let applied = LogPosition::new(meta.applied_index, meta.applied_term);
        let is_installed = meta.installed_index == meta.applied_index || applied <= LogPosition::FOUNDING;
        let log = RocksLog::look(
            &dir.raft(),
            if is_installed { LogIndex(0) } else { applied.index },
        )?;
        let (last, mut earlier) = (log.last(), Vec::new());
        for entry in log.member_changes(applied.index)? {
            if let Some(next) = roster.after(&entry) {
                earlier.push(std::mem::replace(&mut roster, next));
            }
        }
        let server = earlier
            .iter()
            .chain([&roster])
            .rev()
            .find_map(|roster| roster.get(dir.identity().raft_id))
            .cloned();
        let vow = dir.vow().load()?;
        Ok(Self {
            dir,
            server: server.ok_or(RecoverError::Empty)?,
            roster,
            earlier,
            cluster_id: vow.map_or_else(|| dir.identity().cluster_id.clone(), |vow| vow.cluster_id),
            // A state that was installed whole may be ahead.
            last: if last.index < applied.index { applied } else { last },
            applied: applied.index,
            acknowledged: Shown::acknowledged_in(&dir.shown()),
        })
    }

    /// Makes the server the only member of a cluster of this new id, with all that its log holds. It is to be started then.
    ///
    /// # Errors
    /// See [`RecoverError`]; the same may be done again.
    pub fn go_on_alone(&self, cluster_id: &str) -> Result<(), RecoverError> {
        // First all is read, so that nothing is changed of what is damaged.
        let (mut store, opened) = self.dir.open_state()?;
        let log = RocksLog::open(&self.dir.raft(), LogOptions::default(), LogIndex(0))?;
        self.dir.vow().save(Some(&Vow {
            cluster_id: cluster_id.to_owned(),
            coordinator: self.server.raft_id,
            servers: vec![self.server.clone()],
            formed: true,
        }))?;
        Shown::forget_acknowledged(&self.dir.shown())?;
        log.forget_member_changes(self.applied)?;
        let (found, _, mut writer) = log.split();
        if found.last.index < self.last.index {
            writer.reset(self.last)?;
        }
        writer.append(&[self.farewell()])?;
        store.found(&opened.state, self.roster.left_with(self.server.clone()).encode())?;
        Ok(())
    }

    /// The entries that take the nodes of all others from the catalog, and with them their sessions.
    fn farewell(&self) -> LogTask {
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
        LogTask {
            ready_no: ReadyNo(0),
            entries: (self.last.index.0 + 1..).zip(others).map(entry).collect(),
            hard_state: None,
            must_sync: true,
            messages: Vec::new(),
        }
    }

    /// Whether it knows, or one of `all` does, that it has had entries which it lacks.
    pub fn is_old_copy(&self, all: &[Self]) -> bool {
        let me = RaftId(self.server.raft_id);
        self.acknowledged.names(me)
            || all
                .iter()
                .any(|other| other.acknowledged.is_beyond(me, self.last))
    }

    /// All other members.
    pub fn others(&self) -> impl Iterator<Item = &ServerRow> {
        let me = self.server.raft_id;
        self.roster.servers().filter(move |server| server.raft_id != me)
    }

    /// Whether those who vote and are not among `left` could acknowledge a write without them.
    pub fn may_have_lost(&self, left: &[RaftId]) -> bool {
        self.earlier.iter().chain([&self.roster]).any(|roster| {
            let lost = roster.members().voters().filter(|voter| !left.contains(voter));
            lost.count() > roster.members().voters().count() / 2
        })
    }
}

#[cfg(test)]
mod tests {
    use lictor_node::Checkpoint as _;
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

    #[test]
    fn the_log_of_one_server_is_kept_whole_and_the_others_are_no_members() {
        let root = tempfile::tempdir().unwrap();
        let identity = || DirIdentity {
            node_id: "n".to_owned(),
            raft_id: RaftId(2),
            cluster_id: "old".to_owned(),
        };
        let dir = DataDir::open(root.path(), identity).unwrap();
        assert!(matches!(Survivor::look(&dir), Err(RecoverError::Empty)));
        let mut state = State::default();
        state.apply_empty(LogIndex(1), Term(1));
        {
            let (mut store, _) = dir.open_state().unwrap();
            let roster = Roster::founding([1, 2, 3].map(server));
            store.found(&state, roster.encode()).unwrap();
            store.flush().unwrap();
            let log = RocksLog::open(&dir.raft(), LogOptions::default(), LogIndex(0)).unwrap();
            let (_, _, mut writer) = log.split();
            writer.reset(LogPosition::FOUNDING).unwrap();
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

        let survivor = Survivor::look(&dir).unwrap();
        assert_eq!(
            (survivor.last, survivor.applied),
            (LogPosition::new(3, 3), LogIndex(1))
        );
        assert!(survivor.may_have_lost(&[RaftId(2)]) && !survivor.may_have_lost(&[RaftId(1), RaftId(2)]));
        // Twice is as good as once.
        survivor.go_on_alone("new").unwrap();
        Survivor::look(&dir).unwrap().go_on_alone("newer").unwrap();

        let after = Survivor::look(&dir).unwrap();
        assert_eq!(after.cluster_id, "newer");
        assert_eq!(after.roster.members(), &Membership::of_voters([RaftId(2)]));
        let log = RocksLog::open(&dir.raft(), LogOptions::default(), LogIndex(0)).unwrap();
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
