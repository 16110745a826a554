//! Replaces files atomically and durably: a crash leaves either the old or the new contents, and the new
//! contents survive a power loss once the call has returned.
//!
//! [`write_atomic`] covers small files in Lictor's own directories. A caller that streams its contents, or
//! writes to a directory that other users share, creates the temporary file itself and calls [`persist`].
//! All functions block.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

/// The suffix that [`write_atomic`] appends to the name of its temporary file. `lictor-store` expects this
/// suffix when it checks that a new data directory contains only Lictor's own files.
const TEMP_SUFFIX: &str = ".new";

/// Replaces the file at `path` with `contents`. The new file has mode 0600, because it may hold credentials.
///
/// The temporary file is `path` with `.new` appended, so a path must have only one writer at a time. A crash
/// or an error can leave that file behind, and the next write reuses it.
pub fn write_atomic(path: &Path, contents: &[u8]) -> io::Result<()> {
    let mut temp_path = path.as_os_str().to_owned();
    temp_path.push(TEMP_SUFFIX);
    let mut options = File::options();
    options.write(true).create(true).truncate(true).mode(0o600);
    let mut file = options.open(&temp_path)?;
    file.write_all(contents)?;
    persist(&file, Path::new(&temp_path), path)
}

/// Fsyncs `file`, renames it from `temp_path` to `path` in the same directory, and fsyncs that directory.
///
/// # Errors
///
/// Returns the I/O error of the step that failed. If that is the last step, the file already has its new name.
pub fn persist(file: &File, temp_path: &Path, path: &Path) -> io::Result<()> {
    file.sync_all()?;
    fs::rename(temp_path, path)?;
    sync_parent(path)
}

/// Like [`persist`], for a file that the user has named, such as a saved snapshot. Its directory may be
/// write-only or on a file system that cannot fsync directories; the last step is then omitted.
///
/// # Errors
///
/// Returns any other I/O error, as [`persist`] does.
pub fn persist_user_file(file: &File, temp_path: &Path, path: &Path) -> io::Result<()> {
    file.sync_all()?;
    fs::rename(temp_path, path)?;
    sync_parent(path).or_else(|error| match error.kind() {
        ErrorKind::PermissionDenied | ErrorKind::InvalidInput | ErrorKind::Unsupported => Ok(()),
        _ => Err(error),
    })
}

/// Fsyncs the directory that contains `path`, which makes the creation, renaming or removal of `path` durable.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn replaced_file_has_new_contents_and_is_owner_only() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.json");
        fs::write(&path, "old contents").unwrap();
        write_atomic(&path, b"new").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn leftover_temporary_file_is_reused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.json");
        fs::write(dir.path().join("state.json.new"), "interrupted write").unwrap();
        write_atomic(&path, b"new").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn failed_write_keeps_old_contents() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        write_atomic(&path, b"old").unwrap();
        fs::create_dir(dir.path().join("state.new")).unwrap();
        write_atomic(&path, b"new").unwrap_err();
        assert_eq!(fs::read(&path).unwrap(), b"old");
    }

    #[test]
    fn directory_that_cannot_be_fsynced_is_an_error() {
        let error = sync_parent(Path::new("/proc/version")).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidInput);
    }

    #[test]
    fn parent_of_a_bare_file_name_is_the_working_directory() {
        sync_parent(Path::new("file")).unwrap();
        sync_parent(Path::new("missing-directory/file")).unwrap_err();
    }
}
