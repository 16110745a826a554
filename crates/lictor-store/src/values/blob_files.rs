//! Lists RocksDB's blob files and the keys in them, for which its C API has no functions. The tests of the value
//! store fail if a RocksDB upgrade changes either format.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use super::database::ValueKey;

const FILE_HEADER_BYTES: u64 = 30;
const FILE_FOOTER_BYTES: u64 = 32;
/// A record has the lengths of its key and its blob (8 bytes each, little-endian), 16 other bytes, the key and the blob.
const RECORD_HEADER_BYTES: usize = 32;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct BlobFile {
    pub(super) number: u64,
    /// The size of all records.
    pub(super) total_bytes: u64,
    /// The size of the records that a compaction has found to be deleted or rewritten.
    pub(super) garbage_bytes: u64,
}

/// Returns the blob files in the text of the property `rocksdb.sstables`.
pub(super) fn parse(description: &str) -> Vec<BlobFile> {
    let file = |line: &str| {
        let field = |name| line.split_once(name)?.1.split_whitespace().next()?.parse().ok();
        Some(BlobFile {
            number: field("blob_file_number:")?,
            total_bytes: field("total_blob_bytes:")?,
            garbage_bytes: field("garbage_blob_bytes:")?,
        })
    };
    description.lines().filter_map(file).collect()
}

impl BlobFile {
    pub(super) fn live_bytes(&self) -> u64 {
        self.total_bytes.saturating_sub(self.garbage_bytes)
    }

    /// Describes the fault if the file in `dir` is missing or truncated.
    pub(super) fn fault(&self, dir: &Path) -> Option<String> {
        let path = self.path(dir);
        let expected = FILE_HEADER_BYTES + self.total_bytes + FILE_FOOTER_BYTES;
        let fault = match fs::metadata(&path) {
            Ok(found) if found.len() < expected => format!("has {} of {expected} bytes", found.len()),
            Err(error) if error.kind() == ErrorKind::NotFound => "is missing".to_owned(),
            Ok(_) | Err(_) => return None,
        };
        Some(format!("blob file {} {fault}", path.display()))
    }

    /// Returns the keys of the records, including garbage. A corrupt record may yield a wrong key or end the list.
    pub(super) fn keys(&self, dir: &Path) -> io::Result<Vec<ValueKey>> {
        let file = File::open(self.path(dir))?;
        let (mut keys, mut offset) = (Vec::new(), 0_u64);
        let mut start = [0; RECORD_HEADER_BYTES + ValueKey::ROW_BYTES];
        while offset < self.total_bytes {
            file.read_exact_at(&mut start, FILE_HEADER_BYTES + offset)?;
            keys.extend(ValueKey::from_row(&start[RECORD_HEADER_BYTES..]));
            let blob_bytes = u64::from_le_bytes(start.as_chunks().0[1]);
            offset = blob_bytes.saturating_add(offset + start.len() as u64);
        }
        Ok(keys)
    }

    fn path(&self, dir: &Path) -> PathBuf {
        dir.join(format!("{:06}.blob", self.number))
    }
}
