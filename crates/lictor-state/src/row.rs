//! The in-memory row types. Each row is either a single allocation or a shared protobuf message.

use std::sync::Arc;

use lictor_proto::v1;
use triomphe::ThinArc;

use crate::btree::Row;
use crate::value::{CachePolicy, LargeValue, Value, ValueError};

/// Estimated memory that a tree uses per row for its own nodes, which are rarely full.
pub(crate) const TREE_BYTES_PER_ROW: u64 = 16;
/// Size of a `ThinArc`'s reference count, header and length.
const THIN_ARC_BYTES: usize = 24;
/// Estimated memory of a [`LargeValue`] that is on disk.
pub(crate) const LARGE_VALUE_BYTES: u64 = 112;

/// Returns the estimated memory of a tree row that consists of one allocation with `len` bytes of data. The
/// allocator rounds each size up to one of four steps between two powers of two.
pub(crate) fn row_size_bytes(len: usize) -> u64 {
    let len = (THIN_ARC_BYTES + len) as u64;
    let step = (1 << (len.ilog2() - 2)).max(16);
    len.next_multiple_of(step) + TREE_BYTES_PER_ROW
}

/// A KV row. Cloning only increments a reference count.
///
/// One allocation holds the reference count, the `ModifyIndex`, a reference to the value if that is large, and
/// the bytes below. Fields that most rows do not need are omitted.
///
/// | length | field | present if |
/// |---|---|---|
/// | 4 | header: the key length, shifted left past four presence bits and [`Self::had_ttl`] | |
/// | any | the key | |
/// | 8 | CreateIndex | it differs from the ModifyIndex |
/// | 16 | LockIndex and flags | either is non-zero |
/// | 24 | the author | an author is recorded |
/// | 9 + S | the index of the acquisition, length S, then the session ID as sent by the client | the key is locked |
/// | rest | the value | it is not large |
#[derive(Clone)]
pub struct KvRow(ThinArc<(u64, Option<LargeValue>), u8>);

const HEADER_BYTES: usize = 4;
/// Maximum total size of the fixed-length fields.
const FIXED_MAX_BYTES: usize = HEADER_BYTES + 8 + 16 + Author::BYTES + 8 + 1;
/// The bits in the row header that mark which optional fields are present, in field order.
const HAS_CREATE_INDEX: u32 = 1;
const HAS_LOCK_INDEX_OR_FLAGS: u32 = 2;
const HAS_AUTHOR: u32 = 4;
const HAS_SESSION: u32 = 8;
const HAD_TTL: u32 = 16;
const KEY_SHIFT: u32 = 5;

/// The ACL token and time of the last write to a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Author {
    /// The accessor ID of the token; all zeros if the request had no token.
    pub accessor: [u8; 16],
    /// Unix time in milliseconds; 0 if the time was not recorded.
    pub at_ms: u64,
}

impl Author {
    pub(crate) const BYTES: usize = 24;

    pub(crate) fn from_proto(author: &v1::Author) -> Self {
        Self {
            accessor: (*author.accessor).try_into().unwrap_or_default(),
            at_ms: author.at_ms,
        }
    }

    pub(crate) fn to_proto(self) -> v1::Author {
        v1::Author {
            accessor: self.accessor.to_vec().into(),
            at_ms: self.at_ms,
        }
    }

    pub(crate) fn to_bytes(self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        bytes[..16].copy_from_slice(&self.accessor);
        bytes[16..].copy_from_slice(&self.at_ms.to_be_bytes());
        bytes
    }

    pub(crate) fn from_bytes(bytes: &[u8; Self::BYTES]) -> Self {
        let (accessor, at_ms) = bytes.split_at(16);
        Self {
            accessor: accessor.try_into().unwrap_or_default(),
            at_ms: at_ms.try_into().map_or(0, u64::from_be_bytes),
        }
    }
}

/// The fields of a [`KvRow`], as passed to [`KvRow::new`].
///
/// Code that must handle a new field, such as the encoding and apply, names every field, and so fails to compile until it
/// does. Other code uses `..`.
#[derive(Debug, Clone, Copy, Default)]
pub struct KvFields<'a> {
    /// The full key.
    pub key: &'a [u8],
    /// The value, as opaque bytes.
    pub value: Value<'a>,
    /// The opaque `Flags` that the client set.
    pub flags: u64,
    /// The ID of the session that holds the lock, as sent by the client. At most 255 bytes.
    pub session: Option<&'a str>,
    /// The index at which `session` acquired the lock; 0 if it is unknown, as in an imported row. Not stored
    /// if the key is not locked.
    pub acquire_index: u64,
    /// The index at which the key was created.
    pub create_index: u64,
    /// The index at which the key was last modified.
    pub modify_index: u64,
    /// The number of times that the lock went from free to held.
    pub lock_index: u64,
    /// The ACL token and time of the last write, if recorded.
    pub author: Option<Author>,
}

impl KvRow {
    /// Creates a row. A session ID longer than 255 bytes, or a key of 128 MiB or more, is treated as empty;
    /// no command stores either.
    pub fn new(fields: &KvFields<'_>) -> Self {
        let session = fields.session.unwrap_or_default().as_bytes();
        let mut header = u32::try_from((fields.key.len() as u64) << KEY_SHIFT).unwrap_or(0);
        let key = &fields.key[..(header >> KEY_SHIFT) as usize];
        let (inline, large) = match fields.value {
            Value::Inline(bytes) => (bytes, None),
            Value::Large(value) => (&[][..], Some(value.clone())),
        };
        // Assemble rows of typical size on the stack, to avoid a temporary allocation.
        let (mut stack, mut heap) = ([0; 512], Vec::new());
        let max_len = FIXED_MAX_BYTES + key.len() + session.len() + inline.len();
        let bytes = stack.get_mut(..max_len).unwrap_or_else(|| {
            heap.resize(max_len, 0);
            &mut heap
        });
        let mut len = HEADER_BYTES;
        let mut put = |field: &[u8]| {
            bytes[len..][..field.len()].copy_from_slice(field);
            len += field.len();
        };
        put(key);
        if fields.create_index != fields.modify_index {
            header |= HAS_CREATE_INDEX;
            put(&fields.create_index.to_ne_bytes());
        }
        if fields.lock_index != 0 || fields.flags != 0 {
            header |= HAS_LOCK_INDEX_OR_FLAGS;
            put(&fields.lock_index.to_ne_bytes());
            put(&fields.flags.to_ne_bytes());
        }
        if let Some(author) = fields.author {
            header |= HAS_AUTHOR;
            put(&author.to_bytes());
        }
        if let Ok(len @ 1..) = u8::try_from(session.len()) {
            header |= HAS_SESSION;
            put(&fields.acquire_index.to_ne_bytes());
            put(&[len]);
            put(session);
        }
        put(inline);
        bytes[..HEADER_BYTES].copy_from_slice(&header.to_ne_bytes());
        Self(ThinArc::from_header_and_slice(
            (fields.modify_index, large),
            &bytes[..len],
        ))
    }

    /// Returns the key.
    pub fn key(&self) -> &[u8] {
        &self.0.slice[HEADER_BYTES..][..(self.header() >> KEY_SHIFT) as usize]
    }
    /// Returns the value.
    pub fn value(&self) -> Value<'_> {
        match (self.large_value(), self.optional_field(HAS_SESSION)) {
            (Some(value), _) => Value::Large(value),
            (None, Some(rest)) => Value::Inline(&rest[9 + usize::from(rest[8])..]),
            (None, None) => Value::Inline(self.bytes_from_field(HAS_SESSION)),
        }
    }
    /// Returns the value unless it is part of the row.
    pub fn large_value(&self) -> Option<&LargeValue> {
        self.0.header.header.1.as_ref()
    }
    /// Returns the opaque `Flags` that the client set.
    pub fn flags(&self) -> u64 {
        self.read_u64(HAS_LOCK_INDEX_OR_FLAGS, 8).unwrap_or(0)
    }
    /// Returns the index at which the key was created.
    pub fn create_index(&self) -> u64 {
        self.read_u64(HAS_CREATE_INDEX, 0).unwrap_or(self.modify_index())
    }
    /// Returns the index at which the key was last modified.
    pub fn modify_index(&self) -> u64 {
        self.0.header.header.0
    }
    /// Returns the number of times that the lock went from free to held.
    pub fn lock_index(&self) -> u64 {
        self.read_u64(HAS_LOCK_INDEX_OR_FLAGS, 0).unwrap_or(0)
    }
    /// Returns the ACL token and time of the last write, if recorded.
    pub fn author(&self) -> Option<Author> {
        self.optional_field(HAS_AUTHOR)?
            .first_chunk()
            .map(Author::from_bytes)
    }
    /// Returns the ID of the session that holds the lock, exactly as the client sent it.
    pub fn session(&self) -> Option<&str> {
        let (len, rest) = self.optional_field(HAS_SESSION)?[8..].split_first()?;
        std::str::from_utf8(&rest[..usize::from(*len)]).ok()
    }
    /// Returns the index at which the holder acquired the lock, or 0 if it is unknown or the key is not locked.
    pub(crate) fn acquire_index(&self) -> u64 {
        self.read_u64(HAS_SESSION, 0).unwrap_or(0)
    }

    /// Returns whether this is a replaced version of a key that had a TTL. It is never set on a current row, whose TTL
    /// [`State::kv_ttl`](crate::State::kv_ttl) returns.
    pub fn had_ttl(&self) -> bool {
        self.header() & HAD_TTL != 0
    }

    /// Returns the row with [`Self::had_ttl`] set if `had_ttl` is.
    pub(crate) fn marked_if(self, had_ttl: bool) -> Self {
        if !had_ttl {
            return self;
        }
        let mut bytes = self.0.slice.to_vec();
        bytes[..HEADER_BYTES].copy_from_slice(&(self.header() | HAD_TTL).to_ne_bytes());
        Self(ThinArc::from_header_and_slice(
            self.0.header.header.clone(),
            &bytes,
        ))
    }

    /// Returns all fields, from which a modified row can be built.
    pub fn fields(&self) -> KvFields<'_> {
        KvFields {
            key: self.key(),
            value: self.value(),
            flags: self.flags(),
            session: self.session(),
            acquire_index: self.acquire_index(),
            create_index: self.create_index(),
            modify_index: self.modify_index(),
            lock_index: self.lock_index(),
            author: self.author(),
        }
    }

    /// Returns an equal row that contains its value. This may block on the disk.
    pub fn with_inline_value(&self, cache: CachePolicy) -> Result<Self, ValueError> {
        if self.large_value().is_none() {
            return Ok(self.clone());
        }
        let row = Self::new(&KvFields {
            value: Value::Inline(&self.value().read(cache)?),
            ..self.fields()
        });
        Ok(row.marked_if(self.had_ttl()))
    }

    fn header(&self) -> u32 {
        self.0
            .slice
            .first_chunk()
            .map_or(0, |header| u32::from_ne_bytes(*header))
    }

    /// Returns the bytes starting at the offset of the given optional field, whether or not the field is
    /// present.
    fn bytes_from_field(&self, field: u32) -> &[u8] {
        let header = self.header();
        let before = |bit: u32, len: usize| if bit < field && header & bit != 0 { len } else { 0 };
        let skipped_bytes = before(HAS_CREATE_INDEX, 8)
            + before(HAS_LOCK_INDEX_OR_FLAGS, 16)
            + before(HAS_AUTHOR, Author::BYTES);
        &self.0.slice[HEADER_BYTES + (header >> KEY_SHIFT) as usize + skipped_bytes..]
    }

    /// Returns the bytes starting at the given optional field, or `None` if the field is absent.
    fn optional_field(&self, field: u32) -> Option<&[u8]> {
        (self.header() & field != 0).then(|| self.bytes_from_field(field))
    }

    fn read_u64(&self, field: u32, offset: usize) -> Option<u64> {
        let bytes = self.optional_field(field)?[offset..].first_chunk()?;
        Some(u64::from_ne_bytes(*bytes))
    }
}

impl std::fmt::Debug for KvRow {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.fields().fmt(f)
    }
}

impl Row for KvRow {
    fn key(&self) -> &[u8] {
        Self::key(self)
    }
    fn index(&self) -> u64 {
        self.modify_index()
    }
    fn size_bytes(&self) -> u64 {
        let row_bytes = row_size_bytes(size_of::<Option<LargeValue>>() + self.0.slice.len());
        row_bytes + self.large_value().map_or(0, |_| LARGE_VALUE_BYTES)
    }
    fn large_value_bytes(&self) -> u64 {
        self.large_value()
            .map_or(0, |value| Value::Large(value).len() as u64)
    }
}

/// A key paired with a client-visible index, used for tombstones and secondary indexes. Cloning only
/// increments a reference count.
#[derive(Debug, Clone)]
pub struct IndexedKey(ThinArc<u64, u8>);

impl IndexedKey {
    /// Pairs `key` with `index`.
    pub fn new(key: &[u8], index: u64) -> Self {
        Self(ThinArc::from_header_and_slice(index, key))
    }

    /// Returns the key.
    pub fn key(&self) -> &[u8] {
        &self.0.slice
    }

    /// Returns the client-visible index associated with the key, such as the index of its deletion.
    pub fn index(&self) -> u64 {
        self.0.header.header
    }
}

impl Row for IndexedKey {
    fn key(&self) -> &[u8] {
        Self::key(self)
    }
    fn index(&self) -> u64 {
        Self::index(self)
    }
    fn size_bytes(&self) -> u64 {
        row_size_bytes(self.0.slice.len())
    }
}

/// A shared protobuf row, paired with the key by which a tree orders it.
#[derive(Debug)]
pub(crate) struct KeyedRow<T> {
    key: Arc<[u8]>,
    pub(crate) row: Arc<T>,
    /// The estimated memory of `row`. It is 0 in a secondary index, which shares the row with its table.
    row_bytes: u64,
}

impl<T> KeyedRow<T> {
    pub(crate) fn new(key: &[u8], row: Arc<T>, row_bytes: u64) -> Self {
        Self {
            key: key.into(),
            row,
            row_bytes,
        }
    }
}

impl<T> Clone for KeyedRow<T> {
    fn clone(&self) -> Self {
        Self {
            key: Arc::clone(&self.key),
            row: Arc::clone(&self.row),
            row_bytes: self.row_bytes,
        }
    }
}

impl<T> Row for KeyedRow<T> {
    fn key(&self) -> &[u8] {
        &self.key
    }
    fn index(&self) -> u64 {
        0
    }
    fn size_bytes(&self) -> u64 {
        row_size_bytes(size_of::<Self>() + self.key.len()) + self.row_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_returns_the_fields_it_was_built_from() {
        for bits in 0..32 {
            let has = |bit: u32| bits >> bit & 1 == 1;
            let fields = KvFields {
                key: b"a/b",
                value: b"value".into(),
                flags: if has(0) { u64::MAX } else { 0 },
                session: has(1).then_some("8A3BDA11-bf72-ec79-f42e-244e89801e8c"),
                acquire_index: 5,
                create_index: if has(2) { 3 } else { 9 },
                modify_index: 9,
                lock_index: if has(3) { 2 } else { 0 },
                author: has(4).then_some(Author {
                    accessor: [7; 16],
                    at_ms: 8,
                }),
            };

            let row = KvRow::new(&fields);

            assert_eq!(row.key(), fields.key);
            assert_eq!(row.value(), fields.value);
            assert_eq!(row.flags(), fields.flags);
            assert_eq!(row.session(), fields.session);
            assert_eq!(row.acquire_index(), if has(1) { 5 } else { 0 });
            assert_eq!(row.create_index(), fields.create_index);
            assert_eq!(row.modify_index(), fields.modify_index);
            assert_eq!(row.lock_index(), fields.lock_index);
            assert_eq!(row.author(), fields.author);
        }
    }

    #[test]
    fn plain_row_has_36_bytes_of_overhead() {
        let row = KvRow::new(&KvFields::default());

        // The 36 bytes of per-row overhead include the reference count. This overhead determines the memory
        // usage of a store with many small keys.
        assert_eq!(
            size_of::<usize>() + size_of_val(&row.0.header) + row.0.slice.len(),
            36
        );
        assert_eq!(size_of::<KvRow>(), size_of::<usize>());
    }
}
