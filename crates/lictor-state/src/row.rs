//! The in-memory row types. Each row is either a single allocation or a shared protobuf message.

use std::sync::Arc;

use lictor_proto::v1;
use triomphe::ThinArc;

use crate::tree::Row;

/// A KV row. Cloning only increments a reference count.
///
/// One allocation holds the reference count, the `ModifyIndex` and the bytes below. Fields that most rows do
/// not need are omitted.
///
/// | length | field | present if |
/// |---|---|---|
/// | 4 | header: the key length, shifted left past four presence bits | |
/// | any | the key | |
/// | 8 | CreateIndex | it differs from the ModifyIndex |
/// | 16 | LockIndex and flags | either is non-zero |
/// | 24 | the author | an author is recorded |
/// | 1 + S | length S, then the session ID as sent by the client | the key is locked |
/// | rest | the value | |
#[derive(Clone)]
pub struct KvRow(ThinArc<u64, u8>);

const HEAD_BYTES: usize = 4;
/// Maximum total size of the fixed-length fields.
const FIXED_MAX_BYTES: usize = HEAD_BYTES + 8 + 16 + Author::BYTES + 1;
/// The presence bits in the row header, in field order.
const REWRITTEN: u32 = 1;
const MARKED: u32 = 2;
const SIGNED: u32 = 4;
const LOCKED: u32 = 8;
const KEY_SHIFT: u32 = 4;

/// The token and time of the last write to a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Author {
    /// The accessor ID of the token; all zeros if the request had no token.
    pub accessor: [u8; 16],
    /// Unix time in milliseconds; 0 if the time was not recorded.
    pub at_ms: u64,
}

impl Author {
    pub(crate) const BYTES: usize = 24;

    pub(crate) fn of(author: &v1::Author) -> Self {
        Self {
            accessor: (*author.accessor).try_into().unwrap_or_default(),
            at_ms: author.at_ms,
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
#[derive(Debug, Clone, Copy, Default)]
pub struct KvParts<'a> {
    /// The full key.
    pub key: &'a [u8],
    /// The value, as opaque bytes.
    pub value: &'a [u8],
    /// The opaque `Flags` that the client set.
    pub flags: u64,
    /// The ID of the session that holds the lock, as sent by the client. At most 255 bytes.
    pub session: Option<&'a str>,
    /// The index at which the key was created.
    pub create_index: u64,
    /// The index at which the key was last modified.
    pub modify_index: u64,
    /// The number of times that the lock went from free to held.
    pub lock_index: u64,
    /// The author of the last write, if recorded.
    pub author: Option<Author>,
}

impl KvRow {
    /// Creates a row. A session ID longer than 255 bytes, or a key of 256 MiB or more, is treated as empty;
    /// no command stores either.
    pub fn new(parts: &KvParts<'_>) -> Self {
        let session = parts.session.unwrap_or_default().as_bytes();
        let mut head = u32::try_from((parts.key.len() as u64) << KEY_SHIFT).unwrap_or(0);
        let key = &parts.key[..(head >> KEY_SHIFT) as usize];
        // Assemble rows of typical size on the stack, to avoid a temporary allocation.
        let (mut stack, mut heap) = ([0; 512], Vec::new());
        let most = FIXED_MAX_BYTES + key.len() + session.len() + parts.value.len();
        let bytes = stack.get_mut(..most).unwrap_or_else(|| {
            heap.resize(most, 0);
            &mut heap
        });
        let mut len = HEAD_BYTES;
        let mut put = |part: &[u8]| {
            bytes[len..][..part.len()].copy_from_slice(part);
            len += part.len();
        };
        put(key);
        if parts.create_index != parts.modify_index {
            head |= REWRITTEN;
            put(&parts.create_index.to_ne_bytes());
        }
        if parts.lock_index != 0 || parts.flags != 0 {
            head |= MARKED;
            put(&parts.lock_index.to_ne_bytes());
            put(&parts.flags.to_ne_bytes());
        }
        if let Some(author) = parts.author {
            head |= SIGNED;
            put(&author.to_bytes());
        }
        if let Ok(len @ 1..) = u8::try_from(session.len()) {
            head |= LOCKED;
            put(&[len]);
            put(session);
        }
        put(parts.value);
        bytes[..HEAD_BYTES].copy_from_slice(&head.to_ne_bytes());
        Self(ThinArc::from_header_and_slice(parts.modify_index, &bytes[..len]))
    }

    /// Returns the key.
    pub fn key(&self) -> &[u8] {
        &self.0.slice[HEAD_BYTES..][..(self.head() >> KEY_SHIFT) as usize]
    }
    /// Returns the value.
    pub fn value(&self) -> &[u8] {
        match self.part(LOCKED) {
            Some(rest) => &rest[1 + usize::from(rest[0])..],
            None => self.rest_at(LOCKED),
        }
    }
    /// Returns the opaque `Flags` that the client set.
    pub fn flags(&self) -> u64 {
        self.number(MARKED, 8).unwrap_or(0)
    }
    /// Returns the index at which the key was created.
    pub fn create_index(&self) -> u64 {
        self.number(REWRITTEN, 0).unwrap_or(self.modify_index())
    }
    /// Returns the index at which the key was last modified.
    pub fn modify_index(&self) -> u64 {
        self.0.header.header
    }
    /// Returns the number of times that the lock went from free to held.
    pub fn lock_index(&self) -> u64 {
        self.number(MARKED, 0).unwrap_or(0)
    }
    /// Returns the author of the last write, if recorded.
    pub fn author(&self) -> Option<Author> {
        self.part(SIGNED)?.first_chunk().map(Author::from_bytes)
    }
    /// Returns the ID of the session that holds the lock, exactly as the client sent it.
    pub fn session(&self) -> Option<&str> {
        let (len, rest) = self.part(LOCKED)?.split_first()?;
        std::str::from_utf8(&rest[..usize::from(*len)]).ok()
    }

    /// Returns all fields, from which a modified row can be built.
    pub fn parts(&self) -> KvParts<'_> {
        KvParts {
            key: self.key(),
            value: self.value(),
            flags: self.flags(),
            session: self.session(),
            create_index: self.create_index(),
            modify_index: self.modify_index(),
            lock_index: self.lock_index(),
            author: self.author(),
        }
    }

    fn head(&self) -> u32 {
        self.0
            .slice
            .first_chunk()
            .map_or(0, |head| u32::from_ne_bytes(*head))
    }

    /// Returns the bytes starting at the offset of the given optional field, whether or not the field is
    /// present.
    fn rest_at(&self, part: u32) -> &[u8] {
        let head = self.head();
        let before = |bit: u32, len: usize| if bit < part && head & bit != 0 { len } else { 0 };
        let parts = before(REWRITTEN, 8) + before(MARKED, 16) + before(SIGNED, Author::BYTES);
        &self.0.slice[HEAD_BYTES + (head >> KEY_SHIFT) as usize + parts..]
    }

    /// Returns the bytes starting at the given optional field, or `None` if the field is absent.
    fn part(&self, part: u32) -> Option<&[u8]> {
        (self.head() & part != 0).then(|| self.rest_at(part))
    }

    fn number(&self, part: u32, offset: usize) -> Option<u64> {
        let bytes = self.part(part)?[offset..].first_chunk()?;
        Some(u64::from_ne_bytes(*bytes))
    }
}

impl std::fmt::Debug for KvRow {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.parts().fmt(f)
    }
}

impl Row for KvRow {
    fn key(&self) -> &[u8] {
        Self::key(self)
    }
    fn index(&self) -> u64 {
        self.modify_index()
    }
}

/// A key paired with an index, used for tombstones, prefix tombstones and derived indexes. Cloning only
/// increments a reference count.
#[derive(Debug, Clone)]
pub struct Mark(ThinArc<u64, u8>);

impl Mark {
    /// Pairs `key` with `index`.
    pub fn new(key: &[u8], index: u64) -> Self {
        Self(ThinArc::from_header_and_slice(index, key))
    }

    /// Returns the key.
    pub fn key(&self) -> &[u8] {
        &self.0.slice
    }

    /// Returns the Consul index associated with the key, such as the index of its deletion.
    pub fn index(&self) -> u64 {
        self.0.header.header
    }
}

impl Row for Mark {
    fn key(&self) -> &[u8] {
        Self::key(self)
    }
    fn index(&self) -> u64 {
        Self::index(self)
    }
}

/// A shared protobuf row, paired with the key by which a tree orders it.
#[derive(Debug)]
pub(crate) struct Entry<T> {
    key: Arc<[u8]>,
    pub(crate) row: Arc<T>,
}

impl<T> Entry<T> {
    pub(crate) fn new(key: &[u8], row: Arc<T>) -> Self {
        Self { key: key.into(), row }
    }
}

impl<T> Clone for Entry<T> {
    fn clone(&self) -> Self {
        Self {
            key: Arc::clone(&self.key),
            row: Arc::clone(&self.row),
        }
    }
}

impl<T> Row for Entry<T> {
    fn key(&self) -> &[u8] {
        &self.key
    }
    fn index(&self) -> u64 {
        0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_gives_back_its_parts() {
        for bits in 0..32 {
            let has = |bit: u32| bits >> bit & 1 == 1;
            let parts = KvParts {
                key: b"a/b",
                value: b"value",
                flags: if has(0) { u64::MAX } else { 0 },
                session: has(1).then_some("8A3BDA11-bf72-ec79-f42e-244e89801e8c"),
                create_index: if has(2) { 3 } else { 9 },
                modify_index: 9,
                lock_index: if has(3) { 2 } else { 0 },
                author: has(4).then_some(Author {
                    accessor: [7; 16],
                    at_ms: 8,
                }),
            };

            let row = KvRow::new(&parts);

            assert_eq!(row.key(), parts.key);
            assert_eq!(row.value(), parts.value);
            assert_eq!(row.flags(), parts.flags);
            assert_eq!(row.session(), parts.session);
            assert_eq!(row.create_index(), parts.create_index);
            assert_eq!(row.modify_index(), parts.modify_index);
            assert_eq!(row.lock_index(), parts.lock_index);
            assert_eq!(row.author(), parts.author);
        }
    }

    #[test]
    fn a_plain_row_costs_28_bytes_beside_its_key_and_value() {
        let row = KvRow::new(&KvParts::default());

        // Includes the reference count. This overhead determines the memory usage of a store with many small
        // keys.
        assert_eq!(
            size_of::<usize>() + size_of_val(&row.0.header) + row.0.slice.len(),
            28
        );
        assert_eq!(size_of::<KvRow>(), size_of::<usize>());
    }
}
