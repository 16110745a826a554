//! The debug bundle: a directory of captured files that is optionally compressed into a `.tar.gz` archive.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Map, Value};

/// A failure to create or write the debug bundle.
#[derive(Debug, thiserror::Error)]
pub(super) enum BundleError {
    #[error("output path {} already exists", .0.display())]
    Exists(PathBuf),
    #[error("failed to write {}: {source}", path.display())]
    Write { path: PathBuf, source: io::Error },
}

#[derive(Debug)]
pub(super) struct Bundle {
    dir: PathBuf,
    archive: bool,
    missing: Map<String, Value>,
}

impl Bundle {
    /// Creates the bundle directory.
    ///
    /// # Errors
    ///
    /// Returns an error if the directory or the archive already exists, or if the directory cannot be
    /// created.
    pub(super) fn create(dir: PathBuf, archive: bool) -> Result<Self, BundleError> {
        let bundle = Self {
            dir,
            archive,
            missing: Map::new(),
        };
        let existing = [&bundle.dir, &bundle.output_path()]
            .into_iter()
            .find(|path| path.exists())
            .cloned();
        if let Some(path) = existing {
            return Err(BundleError::Exists(path));
        }
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&bundle.dir)
            .map_err(write_error(&bundle.dir))?;
        Ok(bundle)
    }

    /// Returns the path of the finished bundle: the archive, or the directory if archiving is disabled.
    pub(super) fn output_path(&self) -> PathBuf {
        if !self.archive {
            return self.dir.clone();
        }
        let mut name = self.dir.clone().into_os_string();
        name.push(".tar.gz");
        PathBuf::from(name)
    }

    pub(super) fn write(&self, name: &str, bytes: &[u8]) -> Result<(), BundleError> {
        let path = self.dir.join(name);
        let file = owner_only().create(true).truncate(true).write(true).open(&path);
        file.and_then(|mut file| file.write_all(bytes))
            .map_err(write_error(&path))
    }

    pub(super) fn append(&self, name: &str, bytes: &[u8]) -> Result<(), BundleError> {
        let path = self.dir.join(name);
        let file = owner_only().create(true).append(true).open(&path);
        file.and_then(|mut file| file.write_all(bytes))
            .map_err(write_error(&path))
    }

    /// Records that one kind of data, such as `metrics`, could not be captured, and the reason.
    pub(super) fn record_missing(&mut self, name: &str, reason: String) {
        self.missing.insert(name.to_owned(), Value::String(reason));
    }

    pub(super) fn missing(&self) -> Value {
        Value::Object(self.missing.clone())
    }

    /// Replaces the directory with an archive if archiving is enabled. Returns the path of the finished
    /// bundle.
    pub(super) fn finish(self) -> Result<PathBuf, BundleError> {
        let output = self.output_path();
        if self.archive {
            create_archive(&self.dir, &output).map_err(write_error(&output))?;
            fs::remove_dir_all(&self.dir).map_err(write_error(&self.dir))?;
        }
        Ok(output)
    }
}

/// Returns options that create a file with mode 0600, because a bundle contains sensitive server details.
fn owner_only() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.mode(0o600);
    options
}

fn write_error(path: &Path) -> impl FnOnce(io::Error) -> BundleError {
    let path = path.to_owned();
    move |source| BundleError::Write { path, source }
}

fn create_archive(dir: &Path, archive: &Path) -> io::Result<()> {
    let file = owner_only().create_new(true).write(true).open(archive)?;
    let mut tar = tar::Builder::new(GzEncoder::new(file, Compression::default()));
    let name = dir.file_name().map_or_else(|| Path::new("debug"), Path::new);
    tar.append_dir_all(name, dir)?;
    tar.into_inner()?.finish()?.sync_all()
}
