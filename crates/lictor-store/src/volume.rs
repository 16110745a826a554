//! The file system of the data directory, and the ballast file that holds a part of its reserve.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use lictor_core::{DiskUsage, Volume};
use lictor_raft::DiskStatus;
use rustix::fs::{FallocateFlags, fallocate, statvfs};

/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

#[derive(Debug)]
pub(crate) struct DataVolume {
    dir: PathBuf,
    ballast: PathBuf,
}

impl DataVolume {
    /// Returns the volume of the data directory that contains `child`.
    pub(crate) fn containing(child: &Path) -> Self {
        Self {
            dir: child.with_file_name("."),
            ballast: child.with_file_name("BALLAST"),
        }
    }

    /// Measures the volume before a store is opened. A volume that cannot be measured counts as unlimited; the
    /// running server reports the error.
    pub(crate) fn usage_or_unlimited(&self) -> DiskUsage {
        let usage = self.usage().ok().filter(|usage| usage.total_bytes > 0);
        usage.unwrap_or(DiskUsage::UNLIMITED)
    }

    /// Releases the ballast file if the disk is full, because RocksDB writes files when it opens a database.
    pub(crate) fn prepare_for_open(&self) -> io::Result<()> {
        let usage = self.usage()?;
        if usage.wanted_ballast_bytes(usage.status(DiskStatus::Ok)) == 0 {
            self.set_ballast(0)?;
        }
        Ok(())
    }
}

impl Volume for DataVolume {
    fn usage(&self) -> io::Result<DiskUsage> {
        let stats = statvfs(&self.dir)?;
        // Count allocated blocks, because a copy of the data directory may have made the file sparse.
        let ballast = fs::metadata(&self.ballast);
        Ok(DiskUsage {
            total_bytes: stats.f_blocks.saturating_mul(stats.f_frsize),
            free_bytes: stats.f_bavail.saturating_mul(stats.f_frsize),
            ballast_bytes: ballast.map_or(0, |file| file.len().min(file.blocks() * BLOCK_BYTES)),
            ..DiskUsage::default()
        })
    }

    fn set_ballast(&self, bytes: u64) -> io::Result<()> {
        if bytes == 0 {
            return match fs::remove_file(&self.ballast) {
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
                removed => removed,
            };
        }
        let mut options = File::options();
        options.write(true).create(true).truncate(false).mode(0o600);
        let file = options.open(&self.ballast)?;
        if file.metadata()?.len() > bytes {
            file.set_len(bytes)?;
        }
        Ok(fallocate(&file, FallocateFlags::empty(), 0, bytes)?)
    }
}
