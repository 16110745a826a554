//! The open file limit of a test.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Raises the open file limit of this process and its future children. Returns whether it is at least `files`.
pub fn has_open_files(files: u64) -> bool {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let raised = Rlimit {
        current: maximum,
        maximum,
    };
    setrlimit(Resource::Nofile, raised).is_ok() && maximum.is_none_or(|maximum| maximum >= files)
}
