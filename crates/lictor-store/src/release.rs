//! Records which Lictor version wrote a data directory, so that an older build reports a version mismatch
//! instead of corruption.

use std::fs;

use lictor_proto::v1::MetaRow;

use crate::dir::write_whole;
use crate::{DataDir, OpenedState, StateStore, StoreError};

/// The version of this build.
pub(crate) const RELEASE: &str = env!("CARGO_PKG_VERSION");

impl DataDir {
    /// Opens the checkpoint, creating it if necessary.
    ///
    /// # Errors
    ///
    /// Returns a [`StoreError`] if the checkpoint cannot be loaded. Unreadable data from a newer build is
    /// reported as [`StoreError::NewerVersion`], not as corruption.
    pub fn open_state(&self) -> Result<(StateStore, OpenedState), StoreError> {
        let opened = StateStore::open(&self.state()).map_err(|error| self.by_release(error))?;
        if number(&self.release()) < number(RELEASE) {
            // The file only improves the error messages of older builds, so ignore failures such as a full
            // disk.
            let _ = write_whole(&self.path().join("RELEASE"), format!("{RELEASE}\n").as_bytes());
        }
        Ok(opened)
    }

    /// Verifies the checkpoint without modifying it, and returns its meta row. See [`StateStore::inspect`].
    pub(crate) fn look_at_state(&self) -> Result<Option<MetaRow>, StoreError> {
        StateStore::look(&self.state()).map_err(|error| self.by_release(error))
    }

    /// Returns the newest version that has written to the directory, or an empty string if none is recorded.
    fn release(&self) -> String {
        let written = fs::read_to_string(self.path().join("RELEASE"));
        written.unwrap_or_default().trim_end().to_owned()
    }

    fn by_release(&self, error: StoreError) -> StoreError {
        let written = self.release();
        let is_later = number(&written) > number(RELEASE);
        match error {
            StoreError::Damaged { path, .. } | StoreError::LaterRelease { path, .. } if is_later => {
                StoreError::LaterRelease {
                    path,
                    found: format!("version {written}"),
                    ours: RELEASE,
                }
            }
            error => error,
        }
    }
}

/// Parses a version into comparable major, minor and patch numbers. Returns `None` if it is malformed.
fn number(release: &str) -> Option<[u64; 3]> {
    let mut numbers = release.splitn(3, '.').map(|part| {
        let digits = part.split(|c: char| !c.is_ascii_digit()).next();
        digits.and_then(|digits| digits.parse().ok())
    });
    Some([numbers.next()??, numbers.next()??, numbers.next()??])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::DirIdentity;

    fn identity() -> DirIdentity {
        DirIdentity {
            node_id: "n".to_owned(),
            raft_id: lictor_proto::RaftId(7),
            cluster_id: "c".to_owned(),
        }
    }

    #[test]
    fn what_a_later_release_wrote_is_not_called_damaged_and_left_alone() {
        let root = tempfile::tempdir().unwrap();
        let dir = DataDir::open(root.path(), identity).unwrap();
        drop(dir.open_state().unwrap());
        assert_eq!(
            fs::read_to_string(root.path().join("RELEASE"))
                .unwrap()
                .trim_end(),
            RELEASE
        );
        // An older build can open the directory as long as it understands all of the data.
        fs::write(root.path().join("RELEASE"), "99.10.0\n").unwrap();
        drop(dir.open_state().unwrap());
        assert_eq!(
            fs::read_to_string(root.path().join("RELEASE")).unwrap(),
            "99.10.0\n"
        );

        let add_table = || -> Result<(), rocksdb::Error> {
            let names = rocksdb::DB::list_cf(&rocksdb::Options::default(), dir.state())?;
            let mut db = rocksdb::DB::open_cf(&rocksdb::Options::default(), dir.state(), names)?;
            db.create_cf("of_tomorrow", &rocksdb::Options::default())
        };
        add_table().unwrap();
        let files = || {
            let entries = fs::read_dir(dir.state()).unwrap().map(|entry| entry.unwrap());
            let mut files: Vec<_> = entries
                .map(|entry| (entry.file_name(), entry.metadata().unwrap().modified().unwrap()))
                .collect();
            files.sort_unstable();
            files
        };
        let before = files();
        let refused = |dir: &DataDir| dir.open_state().err().unwrap().to_string();
        let known = refused(&dir);
        fs::remove_file(root.path().join("RELEASE")).unwrap();
        let unknown = refused(&dir);

        assert!(
            known.contains("written by version 99.10.0, but this is version"),
            "{known}"
        );
        assert!(
            unknown.contains("a newer version (found unknown table \"of_tomorrow\")"),
            "{unknown}"
        );
        assert_eq!(files(), before);
    }

    #[test]
    fn releases_are_compared_as_numbers() {
        assert!(number("0.10.0") > number("0.9.1"));
        assert!(number("1.0.0-rc1") == number("1.0.0"));
        assert!(number("") < number("0.0.1") && number("x").is_none());
    }
}
