//! Records which Lictor version wrote a data directory, so that an older build reports a version mismatch
//! instead of corruption.

use std::fs;

use lictor_proto::v1::MetaRow;

use crate::{DataDir, OpenedState, StateStore, StoreError, ValueOptions, VerifiedState};

/// The version of this build.
pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");

impl DataDir {
    /// Opens the checkpoint with [`ValueOptions::OFFLINE`], creating it if necessary.
    ///
    /// # Errors
    ///
    /// Returns a [`StoreError`] if the checkpoint cannot be loaded. Unreadable data from a newer build is
    /// reported as [`StoreError::NewerVersion`], not as corruption.
    pub fn open_state(&self) -> Result<(StateStore, OpenedState), StoreError> {
        self.read_state(ValueOptions::OFFLINE)?.open()
    }

    /// Loads the checkpoint without modifying any file.
    pub(crate) fn read_state(&self, options: ValueOptions) -> Result<VerifiedState, StoreError> {
        let is_older = parse_version(&self.recorded_version()) < parse_version(VERSION);
        Ok(VerifiedState {
            checkpoint: StateStore::read(&self.checkpoint_path(), options)
                .map_err(|error| self.attribute_to_newer_version(error))?,
            outdated_release_file: is_older.then(|| self.path().join("RELEASE")),
        })
    }

    /// Verifies the checkpoint without modifying it, and returns its meta row. See [`StateStore::inspect`].
    pub(crate) fn inspect_state(&self) -> Result<Option<(MetaRow, Option<String>)>, StoreError> {
        StateStore::inspect(&self.checkpoint_path()).map_err(|error| self.attribute_to_newer_version(error))
    }

    /// Returns the newest version that has written to the directory, or an empty string if none is recorded.
    fn recorded_version(&self) -> String {
        let written = fs::read_to_string(self.path().join("RELEASE"));
        written.unwrap_or_default().trim_end().to_owned()
    }

    pub(crate) fn attribute_to_newer_version(&self, error: StoreError) -> StoreError {
        let written = self.recorded_version();
        let is_newer = parse_version(&written) > parse_version(VERSION);
        match error {
            StoreError::Corrupt { path, .. } | StoreError::NewerVersion { path, .. } if is_newer => {
                StoreError::NewerVersion {
                    path,
                    found: format!("version {written}"),
                    current: VERSION,
                }
            }
            error => error,
        }
    }
}

/// Parses a version into comparable major, minor and patch numbers. Returns `None` if it is malformed.
fn parse_version(version: &str) -> Option<[u64; 3]> {
    let mut numbers = version.splitn(3, '.').map(|part| {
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
    fn data_from_a_newer_version_is_not_reported_as_corrupt_or_modified() {
        let root = tempfile::tempdir().unwrap();
        let dir = DataDir::open(root.path(), identity).unwrap();
        drop(dir.open_state().unwrap());
        assert_eq!(
            fs::read_to_string(root.path().join("RELEASE"))
                .unwrap()
                .trim_end(),
            VERSION
        );
        // An older build can open the directory as long as it understands all of the data.
        fs::write(root.path().join("RELEASE"), "99.10.0\n").unwrap();
        drop(dir.open_state().unwrap());
        assert_eq!(
            fs::read_to_string(root.path().join("RELEASE")).unwrap(),
            "99.10.0\n"
        );

        let add_table = || -> Result<(), rocksdb::Error> {
            let names = rocksdb::DB::list_cf(&rocksdb::Options::default(), dir.checkpoint_path())?;
            let mut db = rocksdb::DB::open_cf(&rocksdb::Options::default(), dir.checkpoint_path(), names)?;
            db.create_cf("of_tomorrow", &rocksdb::Options::default())
        };
        add_table().unwrap();
        let files = || {
            let entries = fs::read_dir(dir.checkpoint_path())
                .unwrap()
                .map(|entry| entry.unwrap());
            let mut files: Vec<_> = entries
                .map(|entry| (entry.file_name(), entry.metadata().unwrap().modified().unwrap()))
                .collect();
            files.sort_unstable();
            files
        };
        let before = files();
        let open_error = |dir: &DataDir| dir.open_state().err().unwrap().to_string();
        let known = open_error(&dir);
        fs::remove_file(root.path().join("RELEASE")).unwrap();
        let unknown = open_error(&dir);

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
    fn versions_are_compared_numerically() {
        assert!(parse_version("0.10.0") > parse_version("0.9.1"));
        assert!(parse_version("1.0.0-rc1") == parse_version("1.0.0"));
        assert!(parse_version("") < parse_version("0.0.1") && parse_version("x").is_none());
    }
}
