//! A simulated disk with one file. A simulated power loss can drop, tear and reorder unsynced writes.

use std::fmt;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

const SECTOR: usize = 512;

/// A simulated disk that holds one append-only file. Clones share the file, so it outlives the log stored on
/// it.
#[derive(Clone, Default)]
pub struct SimDisk {
    inner: Arc<Mutex<Inner>>,
}

type SyncHook = Box<dyn FnMut() -> io::Result<()> + Send>;

#[derive(Default)]
struct Inner {
    /// The file contents, including unsynced data.
    bytes: Vec<u8>,
    /// The length of the prefix that survives a power loss.
    durable_len: usize,
    /// Total number of syncs.
    syncs: u64,
    /// A hook that runs on each sync. It may block to simulate a slow disk, or fail.
    on_sync: Option<SyncHook>,
}

impl fmt::Debug for SimDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let inner = self.lock();
        f.debug_struct("SimDisk")
            .field("len", &inner.bytes.len())
            .field("durable_len", &inner.durable_len)
            .finish_non_exhaustive()
    }
}

impl SimDisk {
    /// Simulates a power loss. Each unsynced sector independently survives, is lost or is torn.
    ///
    /// The result is deterministic for a given seed and file. Logs that are open on this disk must not be
    /// used afterwards.
    pub fn crash(&self, seed: u64) {
        let mut random = SplitMix(seed);
        let mut inner = self.lock();
        let durable = inner.durable_len;
        let unsynced = inner.bytes.len() - durable;
        let kept = usize::try_from(random.below(unsynced as u64 + 1)).unwrap_or(unsynced);
        inner.bytes.truncate(durable + kept);
        let mut at = durable;
        while at < inner.bytes.len() {
            let end = ((at / SECTOR + 1) * SECTOR).min(inner.bytes.len());
            let from = match random.below(4) {
                0 => at,
                1 => at + usize::try_from(random.below((end - at) as u64)).unwrap_or(0),
                _ => end,
            };
            inner.bytes[from..end].fill(0);
            at = end;
        }
        inner.durable_len = inner.bytes.len();
    }

    /// Returns an independent copy of the data that is currently durable.
    #[must_use]
    pub fn image(&self) -> Self {
        let (image, inner) = (Self::default(), self.lock());
        image.replace(inner.bytes[..inner.durable_len].to_vec());
        image
    }

    /// Inverts the byte at `offset`, whether it is durable or not. Does nothing if `offset` is past the end.
    pub fn corrupt_byte(&self, offset: usize) {
        if let Some(byte) = self.lock().bytes.get_mut(offset) {
            *byte = !*byte;
        }
    }

    /// Shortens the file to `len` bytes, whether the removed data is durable or not.
    pub fn truncate(&self, len: usize) {
        let mut inner = self.lock();
        inner.bytes.truncate(len);
        inner.durable_len = inner.durable_len.min(len);
    }

    /// Sets a hook that runs on each sync. It may block to simulate a slow disk, or return an error to fail
    /// the sync.
    pub fn on_sync(&self, hook: impl FnMut() -> io::Result<()> + Send + 'static) {
        self.lock().on_sync = Some(Box::new(hook));
    }

    /// Returns the total number of syncs.
    pub fn syncs(&self) -> u64 {
        self.lock().syncs
    }

    /// Returns the length of the file in bytes.
    pub fn len_bytes(&self) -> usize {
        self.lock().bytes.len()
    }

    /// Returns the length of the prefix that survives a power loss.
    pub fn durable_bytes(&self) -> usize {
        self.lock().durable_len
    }

    pub(super) fn append(&self, bytes: &[u8]) {
        self.lock().bytes.extend_from_slice(bytes);
    }

    /// Makes all data appended before this call durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        // The hook may block, so run it without holding the lock that readers need.
        let (hook, len) = {
            let mut inner = self.lock();
            inner.syncs += 1;
            (inner.on_sync.take(), inner.bytes.len())
        };
        if let Some(mut hook) = hook {
            let done = hook();
            self.lock().on_sync.get_or_insert(hook);
            done?;
        }
        let mut inner = self.lock();
        inner.durable_len = inner.durable_len.max(len);
        Ok(())
    }

    /// Replaces the file atomically and durably, like writing a temporary file and renaming it.
    pub(super) fn replace(&self, bytes: Vec<u8>) {
        let mut inner = self.lock();
        inner.durable_len = bytes.len();
        inner.bytes = bytes;
    }

    pub(super) fn read(&self) -> Vec<u8> {
        self.lock().bytes.clone()
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        // Ignore poisoning, because no critical section leaves the data inconsistent.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The `SplitMix64` pseudorandom number generator (Steele, Lea and Flood, 2014). Its seed makes simulations
/// reproducible. Not cryptographically secure.
#[derive(Debug, Clone)]
pub struct SplitMix(pub u64);

impl SplitMix {
    /// Returns the next pseudorandom number.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut word = self.0;
        word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        word ^ (word >> 31)
    }

    /// Returns a pseudorandom number in `0..bound`. `bound` must not be 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.next_u64() % bound
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(synced: usize, unsynced: usize) -> SimDisk {
        let disk = SimDisk::default();
        disk.append(&vec![1; synced]);
        disk.sync().unwrap();
        disk.append(&vec![2; unsynced]);
        disk
    }

    #[test]
    fn crash_preserves_synced_data() {
        for seed in 0..200 {
            let disk = disk(700, 3000);

            disk.crash(seed);

            assert!(disk.read()[..700].iter().all(|&byte| byte == 1), "seed {seed}");
        }
    }

    #[test]
    fn crash_tears_loses_and_reorders_unsynced_sectors() {
        let (mut whole, mut torn, mut holes) = (0, 0, 0);

        for seed in 0..200 {
            let disk = disk(0, 4 * SECTOR);
            disk.crash(seed);
            let sectors: Vec<(bool, bool)> = disk
                .read()
                .chunks(SECTOR)
                .map(|sector| (sector.iter().all(|&byte| byte == 2), sector.contains(&2)))
                .collect();
            whole += usize::from(sectors.first().is_some_and(|&(all, _)| all));
            torn += usize::from(sectors.iter().any(|&(all, any)| any && !all));
            holes += usize::from(sectors.windows(2).any(|pair| !pair[0].1 && pair[1].1));
        }

        assert!(
            whole > 20 && torn > 20 && holes > 20,
            "too few cases of some kind: {whole} intact, {torn} torn, {holes} reordered"
        );
    }

    #[test]
    fn crash_is_deterministic_for_a_seed() {
        let (one, two) = (disk(10, 2000), disk(10, 2000));

        one.crash(7);
        two.crash(7);

        assert_eq!(one.read(), two.read());
    }
}
