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
    values: BTreeMap<u64, Bytes>,
    flushed: BTreeMap<u64, Bytes>,
    released: Vec<ValueStub>,
    is_unreadable: bool,
    /// The number of values from which a put fails as on a full disk.
    capacity: Option<usize>,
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
            .map(|value| value.len() as u64)
            .sum()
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
        contents.values.insert(id, Bytes::copy_from_slice(value));
        Ok(id)
    }

    fn get_cached(&self, _stub: &ValueStub) -> Option<Bytes> {
        None
    }

    fn get(&self, stub: &ValueStub, _cache: CachePolicy) -> Result<Bytes, ValueError> {
        let contents = self.contents();
        if contents.is_unreadable {
            return Err(ValueError::Read("injected fault".to_owned()));
        }
        let value = contents.values.get(&stub.id).cloned();
        value.ok_or_else(|| ValueError::Read(format!("value {} is missing", stub.id)))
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
