//! Directs the large values of a state that is being loaded, from a snapshot file or from another server, to this
//! server's value store.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use lictor_state::{SpaceLimit, ValueError, ValueLoader};

use crate::published_state::Replica;

/// Delay before a load is repeated after its values could not be written.
pub(crate) const LOAD_RETRY_DELAY: Duration = Duration::from_secs(10);

impl Replica {
    /// Returns the loader for one load of a state. It fails before the disk becomes nearly full, so a load never
    /// takes the space that is reserved for essential writes. Values that the current state has too are not written
    /// again. Using the loader blocks on the disk.
    pub(crate) fn value_loader(self: &Arc<Self>) -> ValueLoader {
        self.value_loader_replacing(0)
    }

    /// Like [`Self::value_loader`], for loading a Raft snapshot that replaces `log_bytes` of the Raft log. That space is freed
    /// afterwards, so the load may borrow as much of the disk's reserve.
    pub(crate) fn value_loader_replacing(self: &Arc<Self>, log_bytes: u64) -> ValueLoader {
        let Some(store) = self.value_store.get() else {
            return ValueLoader::default();
        };
        ValueLoader::writing_to(Arc::clone(store))
            .reusing(self.view.load_full())
            .with_space_limit(Arc::new(SpareSpace {
                replica: Arc::clone(self),
                log_bytes,
                unmeasured_bytes_left: AtomicU64::new(self.disk.measure_after_bytes()),
            }))
    }
}

/// Limits a load to the spare space of the disk. A load that is too small to cause a measurement always fits, so
/// that a server with a nearly full disk can still catch up with a cluster whose data was deleted.
#[derive(Debug)]
struct SpareSpace {
    replica: Arc<Replica>,
    /// Size of the log that is discarded after the load.
    log_bytes: u64,
    /// Number of bytes that may still be written before the next measurement.
    unmeasured_bytes_left: AtomicU64,
}

impl SpaceLimit for SpareSpace {
    fn admit(&self, len_bytes: usize) -> Result<(), ValueError> {
        let left = self.unmeasured_bytes_left.load(Ordering::Relaxed);
        if let Some(left) = left.checked_sub(len_bytes as u64) {
            self.unmeasured_bytes_left.store(left, Ordering::Relaxed);
            return Ok(());
        }
        let (usage, _) = self.replica.measure_disk();
        if usage.loadable_bytes(self.log_bytes) < len_bytes as u64 {
            return Err(ValueError::DiskFull(format!(
                "the remaining {} bytes are reserved; the disk needs space for the old values and the new ones",
                usage.free_bytes
            )));
        }
        self.unmeasured_bytes_left
            .store(usage.measure_after_bytes(), Ordering::Relaxed);
        Ok(())
    }
}
