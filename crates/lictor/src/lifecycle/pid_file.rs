//! The agent's PID file.

use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use lictor_config::ConfigError;

/// A PID file, which is removed when this value is dropped.
#[derive(Debug)]
pub(crate) struct PidFile(PathBuf);

impl PidFile {
    /// Writes the ID of this process to `path`.
    pub(crate) fn create(path: &Path) -> Result<Self, ConfigError> {
        // Service managers may read the file as another user, but only the owner may change the ID.
        let mut options = std::fs::File::options();
        let file = options
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o644)
            .open(path);
        let line = format!("{}\n", std::process::id());
        file.and_then(|mut file| file.write_all(line.as_bytes()))
            .map_err(|error| {
                ConfigError::Invalid(format!("pid_file: failed to write {}: {error}", path.display()))
            })?;
        Ok(Self(path.to_owned()))
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        // Ignore the error: at worst, a stale PID file remains.
        let _ = std::fs::remove_file(&self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pid_file_contains_pid_and_is_removed_on_drop() {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let path = dir.path().join("pid");

        let file = PidFile::create(&path).expect("failed to create the PID file");
        let text = std::fs::read_to_string(&path).expect("failed to read the PID file");
        drop(file);

        assert_eq!(text.trim(), std::process::id().to_string());
        assert!(!path.exists());
    }

    #[test]
    fn unwritable_path_is_named_in_error() {
        let error =
            PidFile::create(Path::new("/nowhere/pid")).expect_err("a missing directory should be an error");

        assert!(
            error
                .to_string()
                .starts_with("pid_file: failed to write /nowhere/pid: "),
            "{error}"
        );
    }
}
