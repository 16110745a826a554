//! A file system of limited size, for tests of full disks.

use std::path::PathBuf;

use anyhow::Result;
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use tempfile::TempDir;

/// A small tmpfs mount.
#[derive(Debug)]
pub struct SmallDisk {
    dir: TempDir,
}

impl SmallDisk {
    /// Mounts a file system of `bytes` bytes. Returns `None` if mounting is not permitted.
    pub fn mount(bytes: usize) -> Result<Option<Self>> {
        let dir = tempfile::tempdir()?;
        let options = std::ffi::CString::new(format!("size={bytes}"))?;
        let mounted = mount(
            "tmpfs",
            dir.path(),
            "tmpfs",
            MountFlags::empty(),
            Some(options.as_c_str()),
        );
        Ok(mounted.is_ok().then_some(Self { dir }))
    }

    /// Returns the path of `name` on this file system.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // The directory cannot be removed while it is a mount point.
        let _ = unmount(self.dir.path(), UnmountFlags::DETACH);
    }
}
