//! The rows of the tables, each a single allocation or a shared message.

use std::sync::Arc;

use lictor_proto::v1;
use triomphe::ThinArc;

use crate::tree::Row;

/// A KV row. Cloning shares it.
///
/// One allocation holds the reference count, the ModifyIndex, and these bytes. What most rows do without is left out.
///
/// | length | what | there if |
/// |---|---|---|
/// | 4 | the key's length, above four bits that say which parts are there | |
/// | any | the key | |
/// | 8 | CreateIndex | it is not the ModifyIndex |
/// | 16 | LockIndex and flags | one of them is not 0 |
/// | 24 | who wrote it | that is known |
/// | 1 + S | the session as its client wrote it (rule R13), after its length | it is locked |
/// | rest | the value | |
#[derive(Clone)]
pub struct KvRow(ThinArc<u64, u8>);

const HEAD_BYTES: usize = 4;
/// All parts whose length is fixed.
const FIXED_MAX_BYTES: usize = HEAD_BYTES + 8 + 16 + Author::BYTES + 1;
/// The bits of a row's head, in the order of their parts.
const REWRITTEN: u32 = 1;
const MARKED: u32 = 2;
const SIGNED: u32 = 4;
const LOCKED: u32 = 8;
const KEY_SHIFT: u32 = 4;

/// Who wrote a row last, and when.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Author {
    /// The accessor of the token; all 0 without one.
    pub accessor: [u8; 16],
    /// Milliseconds since 1970; 0 where nobody took note of it.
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

/// What [`KvRow::new`] makes a row of.
#[derive(Debug, Clone, Copy, Default)]
pub struct KvParts<'a> {
    /// The key.
    pub key: &'a [u8],
    /// The value.
    pub value: &'a [u8],
    /// The client's flags.
    pub flags: u64,
    /// The holder as its client wrote it; at most 255 bytes.
    pub session: Option<&'a str>,
    /// Index of the creation.
    pub create_index: u64,
    /// Index of the last change.
    pub modify_index: u64,
    /// How often the lock passed from nobody to somebody.
    pub lock_index: u64,
    /// Who made the last change, if that was noted.
    pub author: Option<Author>,
}

impl KvRow {
    /// A row of these parts. A session of more than 255 bytes or a key of 256 MiB, neither of which is ever
    /// stored, counts as none.
    pub fn new(parts: &KvParts<'_>) -> Self {
        let session = parts.session.unwrap_or_default().as_bytes();
        let mut head = u32::try_from((parts.key.len() as u64) << KEY_SHIFT).unwrap_or(0);
        let key = &parts.key[..(head >> KEY_SHIFT) as usize];
        // Rows of common size are put together on the stack.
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

    /// The key's bytes.
    pub fn key(&self) -> &[u8] {
        &self.0.slice[HEAD_BYTES..][..(self.head() >> KEY_SHIFT) as usize]
    }
    /// The value's bytes.
    pub fn value(&self) -> &[u8] {
        match self.part(LOCKED) {
            Some(rest) => &rest[1 + usize::from(rest[0])..],
            None => self.rest_at(LOCKED),
        }
    }
    /// The client's flags.
    pub fn flags(&self) -> u64 {
        self.number(MARKED, 8).unwrap_or(0)
    }
    /// Index of the creation.
    pub fn create_index(&self) -> u64 {
        self.number(REWRITTEN, 0).unwrap_or(self.modify_index())
    }
    /// Index of the last change.
    pub fn modify_index(&self) -> u64 {
        self.0.header.header
    }
    /// How often the lock passed from nobody to somebody.
    pub fn lock_index(&self) -> u64 {
        self.number(MARKED, 0).unwrap_or(0)
    }
    /// Who made the last change, if that was noted.
    pub fn author(&self) -> Option<Author> {
        self.part(SIGNED)?.first_chunk().map(Author::from_bytes)
    }
    /// The holder as its client wrote it (rule R13).
    pub fn session(&self) -> Option<&str> {
        let (len, rest) = self.part(LOCKED)?.split_first()?;
        std::str::from_utf8(&rest[..usize::from(*len)]).ok()
    }

    /// All parts, to make another row of.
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

    /// The bytes from where the part of this bit is, or would be.
    fn rest_at(&self, part: u32) -> &[u8] {
        let head = self.head();
        let before = |bit: u32, len: usize| if bit < part && head & bit != 0 { len } else { 0 };
        let parts = before(REWRITTEN, 8) + before(MARKED, 16) + before(SIGNED, Author::BYTES);
        &self.0.slice[HEAD_BYTES + (head >> KEY_SHIFT) as usize + parts..]
    }

    /// The same, if the part is there.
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

/// A key with an index: tombstones, tree-delete marks, and the rows of derived tables. Cloning shares it.
#[derive(Debug, Clone)]
pub struct Mark(ThinArc<u64, u8>);

impl Mark {
    /// A mark of these.
    pub fn new(key: &[u8], index: u64) -> Self {
        Self(ThinArc::from_header_and_slice(index, key))
    }

    /// The key's bytes.
    pub fn key(&self) -> &[u8] {
        &self.0.slice
    }

    /// The visible index of what happened to the key.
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

/// A shared message under the key that a table orders it by.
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

        // With the reference count: what the memory of a million keys depends on.
        assert_eq!(
            size_of::<usize>() + size_of_val(&row.0.header) + row.0.slice.len(),
            28
        );
        assert_eq!(size_of::<KvRow>(), size_of::<usize>());
    }
}
