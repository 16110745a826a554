//! An append-only log file that is rotated by size or age. The file is reopened for each write, so it can be
//! moved or deleted at any time.

use std::ffi::OsStr;
use std::fs::{self, File, Metadata, OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use lictor_config::LogFileSettings;
use rustix::fs::Access;

/// A log file with rotation.
#[derive(Debug)]
pub(crate) struct LogFile {
    settings: LogFileSettings,
    /// The time at which this value was created. It stands in for the file's creation time if the file system
    /// does not record one.
    started: SystemTime,
}

impl LogFile {
    /// Creates the file if necessary and checks that it is writable.
    pub(crate) fn open(settings: LogFileSettings) -> io::Result<Self> {
        if fs::metadata(&settings.path).is_ok_and(|metadata| !metadata.is_file()) {
            return Err(io::Error::other("the log file path is not a regular file"));
        }
        let file = Self {
            settings,
            started: SystemTime::now(),
        };
        file.open_append()?;
        Ok(file)
    }

    /// Checks that the file can be rotated.
    ///
    /// # Errors
    ///
    /// Returns an I/O error if the file's directory is not writable.
    pub(crate) fn check_rotatable(&self) -> io::Result<()> {
        rustix::fs::access(
            parent_dir(&self.settings.path),
            Access::WRITE_OK | Access::EXEC_OK,
        )?;
        Ok(())
    }

    /// Appends complete lines, rotating the file first if it is due. If rotation fails, the lines are
    /// appended to the current file.
    pub(crate) fn write(&self, text: &[u8]) -> io::Result<()> {
        if text.is_empty() {
            return Ok(());
        }
        let (mut file, mut metadata) = self.open_append()?;
        if self.needs_rotation(&metadata, text.len()) {
            let _ = self.rotate();
            (file, metadata) = self.open_append()?;
        }
        file.write_all(text).inspect_err(|_| {
            // Remove a partly written line, which would corrupt the next one. If truncation also fails, the
            // fragment stays.
            let _ = file.set_len(metadata.len());
        })
    }

    /// Checks that `bytes` more bytes can be written, by appending them and truncating the file again.
    ///
    /// # Errors
    ///
    /// Returns the I/O error of the trial write, for example if the disk is full.
    pub(crate) fn check_free_space(&self, bytes: usize) -> io::Result<()> {
        let (mut file, metadata) = self.open_append()?;
        let written = file.write_all(&vec![b'\n'; bytes]);
        file.set_len(metadata.len())?;
        written
    }

    /// Opens the file for appending and returns it with its current metadata.
    fn open_append(&self) -> io::Result<(File, Metadata)> {
        let mode = self.settings.mode;
        let mut options = OpenOptions::new();
        let file = options
            .create(true)
            .append(true)
            .mode(mode)
            .open(&self.settings.path)?;
        let metadata = file.metadata()?;
        if metadata.len() == 0 {
            // Set the mode explicitly so that the process's umask does not apply.
            file.set_permissions(Permissions::from_mode(mode))?;
        } else if metadata.permissions().mode() & 0o777 & !mode != 0 {
            // An existing file loses any permissions beyond the mode. Only its owner can change them, and a
            // file of another user is still usable, so ignore a failure.
            let _ = file.set_permissions(Permissions::from_mode(metadata.permissions().mode() & mode));
        }
        Ok((file, metadata))
    }

    /// Returns whether the file must be rotated before `len` more bytes are written.
    fn needs_rotation(&self, metadata: &Metadata, len: usize) -> bool {
        let size = metadata.len();
        let since = metadata.created().unwrap_or(self.started);
        let age = since.elapsed().unwrap_or_default();
        size > 0
            && (self
                .settings
                .rotate_bytes
                .is_some_and(|max| size + len as u64 > max)
                || self.settings.rotate_after.is_some_and(|max| age >= max))
    }

    /// Renames the file to a timestamped name and deletes the oldest rotated files beyond the limit.
    fn rotate(&self) -> io::Result<()> {
        let path = &self.settings.path;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        fs::rename(path, rotated_path(path, &now.as_nanos().to_string()))?;
        let Some(max) = self.settings.files_max else {
            return Ok(());
        };
        let mut rotated = rotated_files(path)?;
        rotated.sort();
        for old in rotated.iter().rev().skip(max) {
            fs::remove_file(old)?;
        }
        Ok(())
    }
}

fn parent_dir(path: &Path) -> &Path {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    dir.unwrap_or(Path::new("."))
}

/// Returns the name of a rotated file: `audit.json` becomes `audit-SUFFIX.json`, and `audit` becomes
/// `audit-SUFFIX.log`.
fn rotated_path(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.file_stem().unwrap_or_default().to_owned();
    name.push(format!("-{suffix}"));
    name.push(".");
    name.push(path.extension().unwrap_or(OsStr::new("log")));
    path.with_file_name(name)
}

/// Returns the paths of the rotated files.
fn rotated_files(path: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(parent_dir(path))? {
        let name = entry?.file_name();
        let stem = Path::new(&name).file_stem().and_then(|stem| stem.to_str());
        let Some((_, time)) = stem.and_then(|stem| stem.rsplit_once('-')) else {
            continue;
        };
        let rotated = rotated_path(path, time);
        if time.parse::<u128>().is_ok() && rotated.file_name() == Some(&name) {
            paths.push(rotated);
        }
    }
    Ok(paths)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn open(dir: &Path, change: impl FnOnce(&mut LogFileSettings)) -> LogFile {
        let mut settings = LogFileSettings {
            path: dir.join("audit.json"),
            mode: 0o640,
            rotate_bytes: None,
            rotate_after: None,
            files_max: None,
        };
        change(&mut settings);
        LogFile::open(settings).unwrap()
    }

    fn texts(dir: &Path) -> Vec<String> {
        let mut files = rotated_files(&dir.join("audit.json")).unwrap();
        files.sort();
        files.push(dir.join("audit.json"));
        let texts = files.iter().map(|file| fs::read_to_string(file).unwrap());
        texts.collect()
    }

    #[test]
    fn full_file_is_rotated_and_oldest_files_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let other = dir.path().join("audit-of-others.json");
        fs::write(&other, "").unwrap();
        let file = open(dir.path(), |settings| {
            (settings.rotate_bytes, settings.files_max) = (Some(4), Some(2));
        });

        for text in ["a\n", "b\n", "c\n", "longer than a file\n", "d\n", "e\n"] {
            file.write(text.as_bytes()).unwrap();
        }

        assert_eq!(texts(dir.path()), ["c\n", "longer than a file\n", "d\ne\n"]);
        assert!(other.exists());
        let mode = fs::metadata(dir.path().join("audit.json")).unwrap().permissions();
        assert_eq!(mode.mode() & 0o777, 0o640);
    }

    #[test]
    fn old_file_is_rotated_unless_empty() {
        let dir = tempfile::tempdir().unwrap();
        let file = open(dir.path(), |settings| {
            settings.rotate_after = Some(Duration::ZERO);
        });

        file.write(b"a\n").unwrap();
        file.write(b"b\n").unwrap();

        assert_eq!(texts(dir.path()), ["a\n", "b\n"]);
    }

    #[test]
    fn moved_file_is_recreated() {
        let dir = tempfile::tempdir().unwrap();
        let file = open(dir.path(), |_| {});
        file.write(b"a\n").unwrap();

        fs::rename(dir.path().join("audit.json"), dir.path().join("moved")).unwrap();
        file.write(b"b\n").unwrap();

        assert_eq!(texts(dir.path()), ["b\n"]);
    }
}
