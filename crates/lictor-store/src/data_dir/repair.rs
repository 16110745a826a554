//! Moves the files of a corrupt server aside, so that it can rejoin as a new member.
//!
//! ```text
//! create corrupt.new/ ── move the log and checkpoint into it ── write CLUSTER and FORMAT ── rename to corrupt/
//! ```
//! A server must never run under its old Raft ID with a part of its files. As long as `corrupt.new/` exists, the
//! directory therefore counts as corrupt, and the next start repeats the repair.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use lictor_core::BootstrapStore as _;
use lictor_fs::{sync_parent, write_atomic};
use lictor_proto::RaftId;
use lictor_proto::v1::BootstrapRecord;

use super::{DataDir, is_replicated_entry, render};
use crate::StoreError;

impl DataDir {
    /// Returns the directory that holds the corrupt files from the latest repair.
    pub fn corrupt_files_path(&self) -> PathBuf {
        self.path.join("corrupt")
    }

    /// Returns whether [`Self::reset_as_new_member`] was started and has not completed.
    pub fn has_interrupted_repair(&self) -> bool {
        self.repair_path().exists()
    }

    /// Moves the Raft log, the checkpoint, the values and the watermarks to [`Self::corrupt_files_path`], replacing
    /// the files of an earlier repair. The directory then belongs to the new member `raft_id` of the cluster in `record`.
    /// The node ID, the keyring and the agent's files are kept.
    ///
    /// The cluster must already have removed the old Raft ID.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::Io`] if a file cannot be moved or written. It is safe to retry.
    pub fn reset_as_new_member(
        &mut self,
        raft_id: RaftId,
        record: &BootstrapRecord,
    ) -> Result<(), StoreError> {
        self.identity.raft_id = raft_id;
        let reset = || {
            let aside = self.repair_path();
            fs::create_dir_all(&aside)?;
            sync_parent(&aside)?;
            for entry in fs::read_dir(&self.path)?.collect::<io::Result<Vec<_>>>()? {
                let name = entry.file_name();
                if is_replicated_entry(&name.to_string_lossy()) {
                    let target = aside.join(name);
                    fs::rename(entry.path(), &target)?;
                    sync_parent(&target)?;
                }
            }
            self.bootstrap_file().save(Some(record))?;
            write_atomic(&self.path.join("FORMAT"), render(&self.identity).as_bytes())?;
            remove_dir_if_present(&self.corrupt_files_path())?;
            fs::rename(&aside, self.corrupt_files_path())?;
            sync_parent(&aside)
        };
        reset().map_err(|cause| StoreError::Io {
            path: self.path.clone(),
            cause,
        })
    }

    fn repair_path(&self) -> PathBuf {
        self.path.join("corrupt.new")
    }
}

pub(crate) fn remove_dir_if_present(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::DirIdentity;

    #[test]
    fn interrupted_reset_is_completed_and_keeps_the_agent_files() {
        let root = tempfile::tempdir().unwrap();
        let identity = || DirIdentity {
            node_id: "n".to_owned(),
            raft_id: RaftId(7),
            cluster_id: "c".to_owned(),
        };
        let mut dir = DataDir::open(root.path(), identity).unwrap();
        for name in [
            "corrupt/earlier",
            "corrupt.new/raft",
            "state-2",
            "values",
            "agent/services",
            "statements",
        ] {
            fs::create_dir_all(root.path().join(name)).unwrap();
        }
        dir.keyring().save(&[vec![1]]).unwrap();
        assert!(dir.has_interrupted_repair());

        dir.reset_as_new_member(RaftId(8), &BootstrapRecord::default())
            .unwrap();

        drop(dir);
        let dir = DataDir::open_existing(root.path()).unwrap();
        assert_eq!(
            (dir.identity().raft_id, &*dir.identity().node_id),
            (RaftId(8), "n")
        );
        let exists = |name: &str| root.path().join(name).exists();
        assert!(
            [
                "corrupt/raft",
                "corrupt/state-2",
                "corrupt/values",
                "agent/services",
                "statements",
                "KEYRING"
            ]
            .into_iter()
            .all(exists)
        );
        assert!(
            !["corrupt.new", "corrupt/earlier", "state-2"]
                .into_iter()
                .any(exists)
        );
    }
}
