//! Locates files of the repository, such as manuals and fixtures.

use std::path::{Path, PathBuf};

/// Returns the absolute path of `relative`, which is a path from the root of the repository.
pub fn repository_path(relative: &str) -> PathBuf {
    let harness = Path::new(env!("CARGO_MANIFEST_DIR"));
    harness.ancestors().nth(2).unwrap_or(harness).join(relative)
}
