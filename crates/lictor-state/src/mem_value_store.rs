//! A value store without a disk, for the simulator and for the tests of dependent crates.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use crate::{CachePolicy, ValueError, ValueStore, ValueStub};

/// A [`ValueStore`] in memory that can fail and lose unflushed changes. It has no cache, so every read takes the
/// path of a read from disk.
#[derive(Debug)]
pub struct MemValueStore {
    value_min_bytes: usize,
    contents: Mutex<Contents>,
}

#[derive(Debug, Default)]
struct Contents {
    next_id: u64,
    values: BTreeMap<u64, Stored>,
    flushed: BTreeMap<u64, Stored>,
    released: Vec<ValueStub>,
    is_unreadable: bool,
    /// The number of values from which a put fails as on a full disk.
    capacity: Option<usize>,
}

#[derive(Debug, Clone)]
struct Stored {
    bytes: Bytes,
    is_corrupt: bool,
}

impl Stored {
    fn new(value: &[u8]) -> Self {
        Self {
            bytes: Bytes::copy_from_slice(value),
            is_corrupt: false,
        }
    }
}

impl MemValueStore {
    /// Creates an empty store for values of at least `value_min_bytes`.
    pub fn new(value_min_bytes: usize) -> Self {
        Self {
            value_min_bytes,
            contents: Mutex::default(),
        }
    }

    /// Returns the store that a restart after a crash would find: one with only the flushed changes.
    #[must_use]
    pub fn after_crash(&self) -> Self {
        let contents = self.contents();
        Self {
            value_min_bytes: self.value_min_bytes,
            contents: Mutex::new(Contents {
                next_id: contents.next_id,
                values: contents.flushed.clone(),
                flushed: contents.flushed.clone(),
                ..Contents::default()
            }),
        }
    }

    /// Returns the IDs of the stored values in ascending order.
    pub fn ids(&self) -> Vec<u64> {
        self.contents().values.keys().copied().collect()
    }

    /// Returns whether a crash would keep a value: it has been flushed, and not deleted since.
    pub fn is_durable(&self, id: u64) -> bool {
        let contents = self.contents();
        contents.flushed.contains_key(&id) && contents.values.contains_key(&id)
    }

    /// Returns the total length of the stored values.
    pub fn size_bytes(&self) -> u64 {
        self.contents()
            .values
            .values()
            .map(|value| value.bytes.len() as u64)
            .sum()
    }

    /// Makes the reads of a stored value fail until it is repaired. A crash undoes a repair that was not flushed.
    pub fn corrupt(&self, id: u64) {
        let contents = &mut *self.contents();
        for values in [&mut contents.values, &mut contents.flushed] {
            values.entry(id).and_modify(|value| value.is_corrupt = true);
        }
    }

    /// Returns whether a value is corrupt, or would be after a crash.
    pub fn is_corrupt(&self, id: u64) -> bool {
        let contents = self.contents();
        [&contents.values, &contents.flushed]
            .iter()
            .any(|values| values.get(&id).is_some_and(|value| value.is_corrupt))
    }

    /// Returns the bytes that were last written under `id`, even if they have been corrupted since.
    pub fn written(&self, id: u64) -> Option<Bytes> {
        self.contents().values.get(&id).map(|value| value.bytes.clone())
    }

    /// Makes all reads fail, or succeed again.
    pub fn set_unreadable(&self, is_unreadable: bool) {
        self.contents().is_unreadable = is_unreadable;
    }

    /// Makes puts fail with [`ValueError::DiskFull`] while the store holds `capacity` values. `None` means no limit.
    pub fn set_capacity(&self, capacity: Option<usize>) {
        self.contents().capacity = capacity;
    }

    fn contents(&self) -> MutexGuard<'_, Contents> {
        self.contents.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ValueStore for MemValueStore {
    fn value_min_bytes(&self) -> usize {
        self.value_min_bytes
    }

    fn put(&self, value: &[u8], _sha256: &[u8; 32]) -> Result<u64, ValueError> {
        let mut contents = self.contents();
        if contents
            .capacity
            .is_some_and(|capacity| contents.values.len() >= capacity)
        {
            return Err(ValueError::DiskFull("injected fault".to_owned()));
        }
        let id = contents.next_id;
        contents.next_id += 1;
        contents.values.insert(id, Stored::new(value));
        Ok(id)
    }

    fn repair(&self, stub: &ValueStub, value: &[u8]) -> Result<bool, ValueError> {
        let old = self.contents().values.insert(stub.id, Stored::new(value));
        Ok(old.is_none_or(|old| old.is_corrupt))
    }

    fn get_cached(&self, _stub: &ValueStub) -> Option<Bytes> {
        None
    }

    fn get(&self, stub: &ValueStub, _cache: CachePolicy) -> Result<Bytes, ValueError> {
        let contents = self.contents();
        if contents.is_unreadable {
            return Err(ValueError::Read("injected fault".to_owned()));
        }
        let value = contents.values.get(&stub.id).filter(|value| !value.is_corrupt);
        value
            .map(|value| value.bytes.clone())
            .ok_or_else(|| ValueError::Corrupt(format!("value {} is corrupt or missing", stub.id)))
    }

    fn release(&self, stub: ValueStub) {
        self.contents().released.push(stub);
    }

    fn take_released(&self) -> Vec<ValueStub> {
        std::mem::take(&mut self.contents().released)
    }

    fn delete(&self, stubs: &[ValueStub]) -> Result<(), ValueError> {
        let mut contents = self.contents();
        for stub in stubs {
            contents.values.remove(&stub.id);
        }
        Ok(())
    }

    fn flush(&self) -> Result<(), ValueError> {
        let mut contents = self.contents();
        contents.flushed = contents.values.clone();
        Ok(())
    }
}
