//! Tracks the current checkpoint directory, so that a new checkpoint can replace the old one atomically.
//!
//! The initial checkpoint is `DIR/state`. Each replacement is written to `DIR/state-N`, and is activated by
//! atomically and durably writing its name to the pointer file `DIR/state.at`. A crash can leave behind an
//! incomplete or a replaced checkpoint directory, which is removed at the next startup.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use lictor_fs::write_atomic;

use crate::StoreError;

/// Returns the current checkpoint directory and removes all others. `base_path` is the path of the initial
/// checkpoint.
pub(super) fn resolve_and_clean_up(base_path: &Path) -> Result<PathBuf, StoreError> {
    let io_error = |cause| StoreError::Io {
        path: base_path.to_owned(),
        cause,
    };
    let current = resolve(base_path)?;
    if current != base_path && !pointer_path(base_path).exists() {
        tracing::warn!(path = %current.display(), "the file state.at is missing; using the only checkpoint");
        activate(base_path, &current).map_err(io_error)?;
    }
    for other in checkpoint_dirs(base_path).map_err(io_error)? {
        if other != current {
            fs::remove_dir_all(&other).map_err(io_error)?;
        }
    }
    Ok(current)
}

/// Returns the current checkpoint directory without modifying anything.
pub(super) fn resolve(base_path: &Path) -> Result<PathBuf, StoreError> {
    match fs::read_to_string(pointer_path(base_path)) {
        Ok(name) => {
            let dir = base_path.with_file_name(name.trim_end());
            if generation(base_path, &dir).is_none() || !dir.join("CURRENT").exists() {
                return Err(StoreError::Corrupt {
                    path: pointer_path(base_path),
                    detail: format!(
                        "it names {:?} as the current checkpoint, which is missing or has no CURRENT file",
                        name.trim_end()
                    ),
                });
            }
            Ok(dir)
        }
        Err(error) if error.kind() == ErrorKind::NotFound => resolve_without_pointer(base_path),
        Err(cause) => Err(StoreError::Io {
            path: base_path.to_owned(),
            cause,
        }),
    }
}

/// The initial directory is removed only after the pointer file is durable. If both are missing while a replacement
/// exists, the pointer file was lost.
fn resolve_without_pointer(base_path: &Path) -> Result<PathBuf, StoreError> {
    let dirs = checkpoint_dirs(base_path).map_err(|cause| StoreError::Io {
        path: base_path.to_owned(),
        cause,
    })?;
    match &dirs[..] {
        [only] => Ok(only.clone()),
        _ if dirs.is_empty() || dirs.iter().any(|dir| dir == base_path) => Ok(base_path.to_owned()),
        _ => Err(StoreError::Corrupt {
            path: pointer_path(base_path),
            detail: "the file state.at is missing, and several directories may hold the current checkpoint"
                .to_owned(),
        }),
    }
}

/// Returns the directory for the checkpoint that will replace `current`.
pub(super) fn next_dir(base_path: &Path, current: &Path) -> PathBuf {
    let next = generation(base_path, current).unwrap_or(0) + 1;
    let mut name = base_path.file_name().unwrap_or_default().to_owned();
    name.push(format!("-{next}"));
    base_path.with_file_name(name)
}

/// Durably makes `dir` the current checkpoint directory.
pub(super) fn activate(base_path: &Path, dir: &Path) -> io::Result<()> {
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    write_atomic(&pointer_path(base_path), format!("{name}\n").as_bytes())
}

fn pointer_path(base_path: &Path) -> PathBuf {
    let mut name = base_path.as_os_str().to_owned();
    name.push(".at");
    name.into()
}

/// Returns the `N` of a `state-N` directory, or `None` for any other path, including the initial directory.
fn generation(base_path: &Path, dir: &Path) -> Option<u64> {
    let name = dir.file_name()?.to_str()?;
    let rest = name.strip_prefix(base_path.file_name()?.to_str()?)?;
    rest.strip_prefix('-')?.parse().ok()
}

/// Returns all checkpoint directories.
fn checkpoint_dirs(base_path: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(base_path.parent().unwrap_or(base_path)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let paths = entries.map(|entry| entry.map(|entry| entry.path()));
    let is_checkpoint = |path: &PathBuf| path == base_path || generation(base_path, path).is_some();
    paths
        .filter(|path| path.as_ref().map_or(true, is_checkpoint))
        .collect()
}
