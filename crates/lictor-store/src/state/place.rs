//! Tracks the current checkpoint directory, so that a new checkpoint can replace the old one atomically.
//!
//! The initial checkpoint is `DIR/state`. Each replacement is written to `DIR/state-N`, and is activated by
//! atomically and durably writing its name to the pointer file `DIR/state.at`. A crash can leave behind an
//! incomplete or a replaced checkpoint directory, which is removed at the next startup.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use crate::StoreError;
use crate::dir::write_whole;

/// Returns the current checkpoint directory and removes all others. `base_path` is the path of the initial
/// checkpoint.
pub(super) fn find(first: &Path) -> Result<PathBuf, StoreError> {
    let unreadable = |cause| StoreError::Unreadable {
        path: first.to_owned(),
        cause,
    };
    let in_force = in_force(first)?;
    for other in copies(first).map_err(unreadable)? {
        if other != in_force {
            fs::remove_dir_all(&other).map_err(unreadable)?;
        }
    }
    Ok(in_force)
}

/// Returns the current checkpoint directory without modifying anything.
pub(super) fn in_force(first: &Path) -> Result<PathBuf, StoreError> {
    match fs::read_to_string(pointer(first)) {
        Ok(name) => {
            let folder = first.with_file_name(name.trim_end());
            if number(first, &folder).is_none() || !folder.join("CURRENT").exists() {
                return Err(StoreError::Damaged {
                    path: pointer(first),
                    what: "the file does not name a valid checkpoint directory".to_owned(),
                });
            }
            Ok(folder)
        }
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(first.to_owned()),
        Err(cause) => Err(StoreError::Unreadable {
            path: first.to_owned(),
            cause,
        }),
    }
}

/// Returns the directory for the checkpoint that will replace `current`.
pub(super) fn after(first: &Path, in_force: &Path) -> PathBuf {
    let next = number(first, in_force).unwrap_or(0) + 1;
    let mut name = first.file_name().unwrap_or_default().to_owned();
    name.push(format!("-{next}"));
    first.with_file_name(name)
}

/// Durably makes `dir` the current checkpoint directory.
pub(super) fn switch(first: &Path, folder: &Path) -> io::Result<()> {
    let name = folder.file_name().unwrap_or_default().to_string_lossy();
    write_whole(&pointer(first), format!("{name}\n").as_bytes())
}

fn pointer(first: &Path) -> PathBuf {
    let mut name = first.as_os_str().to_owned();
    name.push(".at");
    name.into()
}

/// Returns the `N` of a `state-N` directory, or `None` for any other path, including the initial directory.
fn number(first: &Path, folder: &Path) -> Option<u64> {
    let name = folder.file_name()?.to_str()?;
    let rest = name.strip_prefix(first.file_name()?.to_str()?)?;
    rest.strip_prefix('-')?.parse().ok()
}

/// Returns all checkpoint directories.
fn copies(first: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(first.parent().unwrap_or(first)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let paths = entries.map(|entry| entry.map(|entry| entry.path()));
    let is_copy = |path: &PathBuf| path == first || number(first, path).is_some();
    paths.filter(|path| path.as_ref().map_or(true, is_copy)).collect()
}
