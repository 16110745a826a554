//! The binary encoding of rows in checkpoints and snapshots.
//!
//! | rows | key | value |
//! |---|---|---|
//! | [`KvRow`] | the KV key | see below |
//! | [`IndexedKey`] | a key, prefix or name | the index, 8 bytes |
//! | [`HistoryRow`](crate::HistoryRow) | rule ID, index and escaped KV key | the replaced [`KvRow`], or empty |
//! | messages in `command.proto` | [`Keyed::key`] | the encoded message |
//! | `meta` | empty | `MetaRow` |
//!
//! Integers are big-endian. Catalog names are converted to lowercase. In a composite key, each name is
//! terminated by `00 01`, and a `00` inside it is escaped as `00 FF`, so that keys sort name by name.
//!
//! The value of a [`KvRow`] has this layout:
//!
//! | offset | length | field |
//! |---|---|---|
//! | 0 | 8 | CreateIndex; bit 63 is set in the history if the version had a TTL |
//! | 8 | 8 | ModifyIndex; bit 63 is set if an author follows, bit 62 for an acquire index, and bit 61 for a stub |
//! | 16 | 8 | LockIndex |
//! | 24 | 8 | flags |
//! | 32 | 1 | length S of the session ID; 0 if the key is not locked |
//! | 33 | S | the session ID as sent by the client |
//! | 33 + S | 24 | only with an author: the token's accessor ID (16 bytes) and Unix time in milliseconds |
//! | next | 8 | only with an acquire index: the index at which the session acquired the lock |
//! | next | rest | the value, or in a checkpoint its [`ValueStub`] if the value store holds it |

use std::sync::Arc;

use bytes::Bytes;

use crate::Table;
use crate::indexed_table::Keyed;
use crate::row::{Author, IndexedKey, KvFields, KvRow};
use crate::value::{LargeValue, Value, ValueError, ValueLoader, ValueStub};

const KV_HEADER_BYTES: usize = 33;
/// The flag bit that is set in the stored `ModifyIndex` if the row records its author (the ACL token and time
/// of the last write). Real indexes never reach this bit.
const HAS_AUTHOR: u64 = 1 << 63;
/// The flag bit that is set in the stored `ModifyIndex` if the row records when its lock was acquired.
const HAS_ACQUIRE_INDEX: u64 = 1 << 62;
/// The flag bit that is set in the stored `ModifyIndex` if the row has a stub in place of its value.
const HAS_STUB: u64 = 1 << 61;
/// The flag bit that is set in the stored `CreateIndex` for [`KvRow::had_ttl`].
const HAD_TTL: u64 = 1 << 63;

/// The error returned when stored bytes cannot be turned into a row.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CodecError {
    /// The value does not match the row format of its table.
    #[error("corrupt row in table {}: {detail}", table.name())]
    Corrupt {
        /// The table that contains the row.
        table: Table,
        /// A description of the corruption.
        detail: String,
    },
    /// The key under which the row is stored does not match the row's contents.
    #[error("corrupt row in table {}: the stored key does not match the row", table.name())]
    KeyMismatch {
        /// The table that contains the row.
        table: Table,
    },
    /// The row is valid, but its value could not be written to the value store.
    #[error(transparent)]
    Value(#[from] ValueError),
}

/// A row that can be encoded as a key and a value.
pub(crate) trait Stored: Sized {
    fn key_bytes(&self) -> Bytes;
    fn value_bytes(&self) -> Vec<u8>;
    fn value_len(&self) -> usize;
    fn decode(table: Table, key: &[u8], value: &[u8], values: &ValueLoader) -> Result<Self, CodecError>;

    /// Returns the KV row that this row is or contains, if any. The encoded value of such a row must be that of
    /// the KV row.
    fn kv_row(&self) -> Option<&KvRow> {
        None
    }
}

impl<T: Keyed> Stored for Arc<T> {
    fn key_bytes(&self) -> Bytes {
        self.key().into_bytes().into()
    }

    fn value_bytes(&self) -> Vec<u8> {
        self.encode_to_vec()
    }

    fn value_len(&self) -> usize {
        self.encoded_len()
    }

    fn decode(table: Table, key: &[u8], value: &[u8], _: &ValueLoader) -> Result<Self, CodecError> {
        let row = T::decode(value).map_err(|error| corrupt_row(table, &error.to_string()))?;
        if *row.key() != *key || T::KEY_BYTES.is_some_and(|len| key.len() != len) {
            return Err(CodecError::KeyMismatch { table });
        }
        Ok(Self::new(row))
    }
}

impl Stored for IndexedKey {
    fn key_bytes(&self) -> Bytes {
        Bytes::copy_from_slice(self.key())
    }

    fn value_bytes(&self) -> Vec<u8> {
        self.index().to_be_bytes().to_vec()
    }

    fn value_len(&self) -> usize {
        size_of::<u64>()
    }

    fn decode(table: Table, key: &[u8], value: &[u8], _: &ValueLoader) -> Result<Self, CodecError> {
        let index = value
            .try_into()
            .map_err(|_| corrupt_row(table, "the Raft index stored in the row is not 8 bytes long"))?;
        Ok(Self::new(key, u64::from_be_bytes(index)))
    }
}

impl Stored for KvRow {
    fn key_bytes(&self) -> Bytes {
        Bytes::copy_from_slice(self.key())
    }

    fn value_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.value_len());
        match self.value() {
            Value::Inline(value) => encode_kv(self, 0, value, &mut bytes),
            Value::Large(value) => match value.contents_or_stub() {
                Ok(value) => encode_kv(self, 0, &value, &mut bytes),
                Err(stub) => encode_kv(self, HAS_STUB, &stub.to_bytes(), &mut bytes),
            },
        }
        bytes
    }

    fn value_len(&self) -> usize {
        match self.large_value().and_then(LargeValue::stub) {
            Some(_) => encoded_kv_len(self) - self.value().len() + ValueStub::BYTES,
            None => encoded_kv_len(self),
        }
    }

    fn kv_row(&self) -> Option<&KvRow> {
        Some(self)
    }

    fn decode(table: Table, key: &[u8], value: &[u8], values: &ValueLoader) -> Result<Self, CodecError> {
        let corrupt = |detail| corrupt_row(table, detail);
        let (header, rest) = value
            .split_first_chunk::<KV_HEADER_BYTES>()
            .ok_or_else(|| corrupt("truncated header"))?;
        let (numbers, _) = header.as_chunks::<8>();
        let number = |at: usize| u64::from_be_bytes(numbers[at]);
        let (session, value) = rest
            .split_at_checked(usize::from(header[KV_HEADER_BYTES - 1]))
            .ok_or_else(|| corrupt("the session ID in a stored KV entry is truncated"))?;
        let session = std::str::from_utf8(session)
            .map_err(|_| corrupt("the session ID in a stored KV entry is not valid UTF-8"))?;
        let (author, value) = if number(1) & HAS_AUTHOR == 0 {
            (None, value)
        } else {
            let (author, value) = value
                .split_first_chunk()
                .ok_or_else(|| corrupt("truncated author"))?;
            (Some(Author::from_bytes(author)), value)
        };
        let (acquire_index, value) = if number(1) & HAS_ACQUIRE_INDEX == 0 {
            (0, value)
        } else {
            let (index, value) = value
                .split_first_chunk()
                .ok_or_else(|| corrupt("truncated acquire index"))?;
            (u64::from_be_bytes(*index), value)
        };
        let modify_index = number(1) & !(HAS_AUTHOR | HAS_ACQUIRE_INDEX | HAS_STUB);
        if acquire_index > modify_index {
            return Err(corrupt(
                "the acquire index of a stored KV entry exceeds its ModifyIndex",
            ));
        }
        let large = if number(1) & HAS_STUB == 0 {
            values.load(value)?
        } else {
            let large = ValueStub::from_bytes(value).and_then(|stub| values.resolve(stub));
            Some(large.ok_or_else(|| corrupt("invalid reference to a stored value"))?)
        };
        let row = Self::new(&KvFields {
            key,
            value: large.as_ref().map_or(Value::Inline(value), Value::Large),
            flags: number(3),
            session: Some(session),
            acquire_index,
            create_index: number(0) & !HAD_TTL,
            modify_index,
            lock_index: number(2),
            author,
        });
        Ok(row.marked_if(number(0) & HAD_TTL != 0))
    }
}

/// Returns the number of bytes that [`encode_kv_with_value`] appends.
pub(crate) fn encoded_kv_len(row: &KvRow) -> usize {
    let author = row.author().map_or(0, |_| Author::BYTES);
    let acquire_index = if row.acquire_index() == 0 { 0 } else { 8 };
    KV_HEADER_BYTES + row.session().unwrap_or_default().len() + author + acquire_index + row.value().len()
}

/// Appends the encoding of a KV row in a snapshot, which always contains the contents of its value.
pub(crate) fn encode_kv_with_value(row: &KvRow, value: &[u8], bytes: &mut Vec<u8>) {
    encode_kv(row, 0, value, bytes);
}

/// Appends the encoding of a KV row with the digest of its value, which does not depend on where the value is.
pub(crate) fn encode_kv_with_digest(row: &KvRow, bytes: &mut Vec<u8>) {
    encode_kv(row, 0, &row.value().sha256(), bytes);
}

/// Appends the fields of a KV row, with `value` in place of its value. `stub_bit` is [`HAS_STUB`] or 0.
fn encode_kv(row: &KvRow, stub_bit: u64, value: &[u8], bytes: &mut Vec<u8>) {
    let KvFields {
        key: _,
        value: _,
        flags,
        session,
        acquire_index,
        create_index,
        modify_index,
        lock_index,
        author,
    } = row.fields();
    let session = session.unwrap_or_default().as_bytes();
    let acquire_index = Some(acquire_index).filter(|index| *index != 0);
    for number in [
        create_index | if row.had_ttl() { HAD_TTL } else { 0 },
        modify_index
            | stub_bit
            | author.map_or(0, |_| HAS_AUTHOR)
            | acquire_index.map_or(0, |_| HAS_ACQUIRE_INDEX),
        lock_index,
        flags,
    ] {
        bytes.extend_from_slice(&number.to_be_bytes());
    }
    bytes.push(u8::try_from(session.len()).unwrap_or(0));
    bytes.extend_from_slice(session);
    if let Some(author) = author {
        bytes.extend_from_slice(&author.to_bytes());
    }
    if let Some(index) = acquire_index {
        bytes.extend_from_slice(&index.to_be_bytes());
    }
    bytes.extend_from_slice(value);
}

pub(crate) fn corrupt_row(table: Table, detail: &str) -> CodecError {
    CodecError::Corrupt {
        table,
        detail: detail.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::TableRow;

    fn decode_kv(bytes: &[u8]) -> Result<KvRow, CodecError> {
        KvRow::decode(Table::Kv, b"a", bytes, &ValueLoader::default())
    }

    #[test]
    fn kv_row_encoding_matches_the_documented_layout() {
        let row = KvRow::new(&KvFields {
            key: b"a",
            value: b"xy".into(),
            flags: 4,
            session: Some("S"),
            acquire_index: 0,
            create_index: 1,
            modify_index: 0x0203,
            lock_index: 5,
            author: None,
        });

        let bytes = row.value_bytes();

        let mut expected = vec![
            0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 2, 3, 0, 0, 0, 0, 0, 0, 0, 5,
        ];
        expected.extend([0, 0, 0, 0, 0, 0, 0, 4, 1, b'S', b'x', b'y']);
        assert_eq!(bytes, expected);
        let decoded = TableRow::decode(Table::Kv, b"a", &bytes, &ValueLoader::default()).unwrap();
        assert_eq!(
            (decoded.key_bytes(), decoded.value_bytes()),
            (Bytes::from_static(b"a"), expected)
        );
    }

    #[test]
    fn author_is_stored_with_the_row() {
        let author = Author {
            accessor: [0xAB; 16],
            at_ms: 0x0102,
        };
        let row = KvRow::new(&KvFields {
            key: b"a",
            value: b"xy".into(),
            modify_index: 3,
            author: Some(author),
            ..KvFields::default()
        });

        let bytes = row.value_bytes();

        assert_eq!((bytes.len(), encoded_kv_len(&row)), (33 + 24 + 2, 33 + 24 + 2));
        assert_eq!((bytes[8], &bytes[33..49]), (0x80, &[0xAB; 16][..]));
        let decoded = decode_kv(&bytes).unwrap();
        assert_eq!(
            (decoded.author(), decoded.modify_index(), decoded.value()),
            (Some(author), 3, b"xy".into())
        );
        assert!(decode_kv(&bytes[..56]).is_err());
    }

    #[test]
    fn acquire_index_is_stored_with_a_locked_row() {
        let encode = |acquire_index| {
            let row = KvRow::new(&KvFields {
                value: b"xy".into(),
                session: Some("S"),
                acquire_index,
                modify_index: 9,
                ..KvFields::default()
            });
            assert_eq!(encoded_kv_len(&row), row.value_bytes().len());
            row.value_bytes()
        };

        let bytes = encode(7);

        assert_eq!((bytes[8], &bytes[33..]), (0x40, &b"S\0\0\0\0\0\0\0\x07xy"[..]));
        let decoded = decode_kv(&bytes).unwrap();
        assert_eq!(
            (decoded.acquire_index(), decoded.modify_index(), decoded.value()),
            (7, 9, b"xy".into())
        );
        assert!(decode_kv(&bytes[..41]).is_err());
        assert!(decode_kv(&encode(10)).is_err());
    }

    #[test]
    fn corrupt_rows_are_rejected() {
        for (table, key, value) in [
            (Table::Kv, &b"k"[..], &[0u8; 32][..]),
            (Table::Kv, b"k", &[1u8; 33]),
            (Table::KvTomb, b"k", &[0u8; 7]),
            (Table::Session, b"k", &[]),
            (Table::Session, b"", &[]),
            (Table::Node, b"n", &[0xff, 0xff]),
            (Table::Node, b"other", &[]),
            (Table::Queue, b"n\0\x01\0\0\0\0\0\0\0\x02", &[]),
            (Table::QueueFree, b"n", &[0; 9]),
            (Table::LockWait, b"k\0\x01\0\0\0\0\0\0\0\x02", &[]),
            (Table::Meta, b"", &[]),
        ] {
            assert!(
                TableRow::decode(table, key, value, &ValueLoader::default()).is_err(),
                "{table:?}"
            );
        }
    }
}
