//! A value store in a temporary file, for commands that load a snapshot without a data directory.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use lictor_proto::Sha256;
use lictor_state::{CachePolicy, LARGE_VALUE_MIN_BYTES, ValueError, ValueLoader, ValueStore, ValueStub};

/// Returns a loader that appends large values to `file`, which must be empty, readable and writable. The caller
/// should unlink the file, because values can be secret. It is closed once the loader and all values are dropped,
/// and no space is reused before that.
pub fn spill_to(file: File) -> ValueLoader {
    ValueLoader::writing_to(Arc::new(SpillFile {
        file,
        len_bytes: AtomicU64::new(0),
    }))
}

/// The ID of a value is its offset in the file.
#[derive(Debug)]
struct SpillFile {
    file: File,
    len_bytes: AtomicU64,
}

impl ValueStore for SpillFile {
    fn value_min_bytes(&self) -> usize {
        LARGE_VALUE_MIN_BYTES
    }

    fn put(&self, value: &[u8], _sha256: &[u8; 32]) -> Result<u64, ValueError> {
        let offset = self.len_bytes.fetch_add(value.len() as u64, Ordering::Relaxed);
        let written = self.file.write_all_at(value, offset);
        written.map_err(|error| ValueError::Write(format!("temporary file: {error}")))?;
        Ok(offset)
    }

    fn repair(&self, _stub: &ValueStub, _value: &[u8]) -> Result<bool, ValueError> {
        // The file is short-lived, and a corrupt value fails the command that reads it.
        Ok(false)
    }

    fn get_cached(&self, _stub: &ValueStub) -> Option<Bytes> {
        None
    }

    fn get(&self, stub: &ValueStub, _cache: CachePolicy) -> Result<Bytes, ValueError> {
        let mut value = vec![0; stub.len_bytes as usize];
        let read = self.file.read_exact_at(&mut value, stub.id);
        read.map_err(|error| ValueError::Read(format!("temporary file: {error}")))?;
        if Sha256::digest(&value) != stub.sha256 {
            return Err(ValueError::Read("temporary file: checksum mismatch".to_owned()));
        }
        Ok(value.into())
    }

    fn release(&self, _stub: ValueStub) {}

    fn take_released(&self) -> Vec<ValueStub> {
        Vec::new()
    }

    fn delete(&self, _stubs: &[ValueStub]) -> Result<(), ValueError> {
        Ok(())
    }

    fn flush(&self) -> Result<(), ValueError> {
        Ok(())
    }
}
