//! The subset of `MessagePack` that Consul snapshots need. Decoding uses bounded memory, and encoding uses
//! the same formats as Consul's encoder.

use std::io::{BufRead, Read};

use serde_json::{Number, json};

use crate::ArchiveError;

/// Maximum nesting depth of lists and maps.
const DEPTH_MAX: u32 = 32;
/// Memory budget for one decoded value. The largest legitimate value is a KV entry, which is limited to 512
/// KiB by default.
const VALUE_MAX_BYTES: u64 = 64 << 20;
/// Overhead charged against the memory budget for each element, in addition to its payload.
const ELEMENT_BYTES: u64 = 64;
/// 2^53. An `f64` represents every integer below this value exactly.
const EXACT_INTEGER_FLOAT_MAX: f64 = 9_007_199_254_740_992.0;

/// A `MessagePack` value. Strings and binary data share one variant, because older encoders do not
/// distinguish them.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Value {
    Nil,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Float(f64),
    Bytes(Vec<u8>),
    List(Vec<Self>),
    Map(Vec<(Self, Self)>),
    /// An extension type. Its payload is discarded.
    Extension,
}

/// Decodes consecutive `MessagePack` values from a reader.
pub(crate) struct MsgpackReader<'a> {
    inner: &'a mut dyn BufRead,
    /// Number of bytes read so far.
    pub(crate) read_bytes: u64,
    /// Bytes of memory that the value being decoded may still allocate before it is rejected as too large.
    budget_bytes: u64,
}

impl<'a> MsgpackReader<'a> {
    pub(crate) fn new(inner: &'a mut dyn BufRead) -> Self {
        Self {
            inner,
            read_bytes: 0,
            budget_bytes: 0,
        }
    }

    /// Reads one raw byte. Returns `None` at the end of the input.
    pub(crate) fn byte(&mut self) -> Result<Option<u8>, ArchiveError> {
        let next = self.inner.fill_buf().map_err(ArchiveError::Io)?.first().copied();
        if next.is_some() {
            self.inner.consume(1);
            self.read_bytes += 1;
        }
        Ok(next)
    }

    /// Decodes the next value.
    pub(crate) fn value(&mut self) -> Result<Value, ArchiveError> {
        self.budget_bytes = VALUE_MAX_BYTES;
        self.nested(0)
    }

    /// Decodes the next value into `buffer`. The value must be a `bin 32` of at most `max_bytes`.
    pub(crate) fn bytes_into(&mut self, max_bytes: usize, buffer: &mut Vec<u8>) -> Result<(), ArchiveError> {
        self.budget_bytes = max_bytes as u64;
        buffer.clear();
        match self.array()? {
            [0xc6] => {
                let len = self.number(4)?;
                self.fill(len, buffer)
            }
            _ => Err(malformed("snapshot record is not a MessagePack binary value")),
        }
    }

    fn nested(&mut self, depth: u32) -> Result<Value, ArchiveError> {
        self.charge(ELEMENT_BYTES)?;
        if depth > DEPTH_MAX {
            return Err(malformed(
                "MessagePack values in the snapshot are nested too deeply",
            ));
        }
        let [tag] = self.array()?;
        Ok(match tag {
            0x00..=0x7f => Value::Uint(u64::from(tag)),
            0x80..=0x8f => self.map(u64::from(tag & 0x0f), depth)?,
            0x90..=0x9f => self.list(u64::from(tag & 0x0f), depth)?,
            0xa0..=0xbf => self.bytes(u64::from(tag & 0x1f))?,
            0xc0 => Value::Nil,
            0xc2 | 0xc3 => Value::Bool(tag == 0xc3),
            0xc4 | 0xd9 => self.sized(1, Self::bytes)?,
            0xc5 | 0xda => self.sized(2, Self::bytes)?,
            0xc6 | 0xdb => self.sized(4, Self::bytes)?,
            0xc7..=0xc9 => {
                let len = self.number(1 << (tag - 0xc7))?;
                self.skip(len + 1)?
            }
            0xca => Value::Float(f32::from_be_bytes(self.array()?).into()),
            0xcb => Value::Float(f64::from_be_bytes(self.array()?)),
            0xcc..=0xcf => Value::Uint(self.number(1 << (tag - 0xcc))?),
            0xd0 => Value::Int(i64::from(i8::from_be_bytes(self.array()?))),
            0xd1 => Value::Int(i64::from(i16::from_be_bytes(self.array()?))),
            0xd2 => Value::Int(i64::from(i32::from_be_bytes(self.array()?))),
            0xd3 => Value::Int(i64::from_be_bytes(self.array()?)),
            0xd4..=0xd8 => self.skip((1 << (tag - 0xd4)) + 1)?,
            0xdc => self.sized(2, |source, len| source.list(len, depth))?,
            0xdd => self.sized(4, |source, len| source.list(len, depth))?,
            0xde => self.sized(2, |source, len| source.map(len, depth))?,
            0xdf => self.sized(4, |source, len| source.map(len, depth))?,
            0xc1 => return Err(malformed("invalid MessagePack type byte in the snapshot")),
            0xe0..=0xff => Value::Int(i64::from(i8::from_be_bytes([tag]))),
        })
    }

    fn sized(
        &mut self,
        len_bytes: usize,
        read: impl FnOnce(&mut Self, u64) -> Result<Value, ArchiveError>,
    ) -> Result<Value, ArchiveError> {
        let len = self.number(len_bytes)?;
        read(self, len)
    }

    fn list(&mut self, len: u64, depth: u32) -> Result<Value, ArchiveError> {
        (0..len)
            .map(|_| self.nested(depth + 1))
            .collect::<Result<_, _>>()
            .map(Value::List)
    }

    fn map(&mut self, len: u64, depth: u32) -> Result<Value, ArchiveError> {
        let mut entry = || Ok((self.nested(depth + 1)?, self.nested(depth + 1)?));
        (0..len)
            .map(|_| entry())
            .collect::<Result<_, _>>()
            .map(Value::Map)
    }

    fn bytes(&mut self, len: u64) -> Result<Value, ArchiveError> {
        let mut bytes = Vec::new();
        self.fill(len, &mut bytes)?;
        Ok(Value::Bytes(bytes))
    }

    fn fill(&mut self, len: u64, buffer: &mut Vec<u8>) -> Result<(), ArchiveError> {
        self.charge(len)?;
        let read = Read::take(&mut *self.inner, len)
            .read_to_end(buffer)
            .map_err(ArchiveError::Io)?;
        self.read_bytes += read as u64;
        if read as u64 == len {
            Ok(())
        } else {
            Err(truncated())
        }
    }

    fn skip(&mut self, len: u64) -> Result<Value, ArchiveError> {
        self.fill(len, &mut Vec::new())?;
        Ok(Value::Extension)
    }

    /// Reads a big-endian unsigned integer of 1, 2, 4 or 8 bytes.
    fn number(&mut self, len_bytes: usize) -> Result<u64, ArchiveError> {
        let mut number = 0;
        for _ in 0..len_bytes {
            let [byte] = self.array()?;
            number = number << 8 | u64::from(byte);
        }
        Ok(number)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], ArchiveError> {
        let mut bytes = [0; N];
        self.inner.read_exact(&mut bytes).map_err(|_| truncated())?;
        self.read_bytes += N as u64;
        Ok(bytes)
    }

    fn charge(&mut self, bytes: u64) -> Result<(), ArchiveError> {
        let left = self.budget_bytes.checked_sub(bytes);
        self.budget_bytes =
            left.ok_or_else(|| malformed("MessagePack value in the snapshot exceeds the size limit"))?;
        Ok(())
    }
}

impl Value {
    /// Returns the map entry with the key `name`, or nil if the key is missing or `self` is not a map.
    pub(crate) fn field(&self, name: &str) -> &Self {
        let Self::Map(entries) = self else {
            return &Self::Nil;
        };
        let has_name = |key: &Self| matches!(key, Self::Bytes(bytes) if bytes == name.as_bytes());
        entries
            .iter()
            .find(|(key, _)| has_name(key))
            .map_or(&Self::Nil, |(_, value)| value)
    }

    pub(crate) fn is_nil(&self) -> bool {
        *self == Self::Nil
    }

    /// Returns the value as an unsigned integer, treating nil as 0.
    pub(crate) fn uint(&self) -> Option<u64> {
        match *self {
            Self::Nil => Some(0),
            Self::Uint(number) => Some(number),
            Self::Int(number) => number.try_into().ok(),
            _ => None,
        }
    }

    /// Returns the value as a signed integer, treating nil as 0.
    pub(crate) fn int(&self) -> Option<i64> {
        match *self {
            Self::Nil => Some(0),
            Self::Uint(number) => number.try_into().ok(),
            Self::Int(number) => Some(number),
            _ => None,
        }
    }

    /// Returns the value as a byte string, treating nil as empty.
    pub(crate) fn bytes(&self) -> Option<&[u8]> {
        match self {
            Self::Nil => Some(&[]),
            Self::Bytes(bytes) => Some(bytes),
            _ => None,
        }
    }

    /// Returns the value as a UTF-8 string, treating nil as empty.
    pub(crate) fn text(&self) -> Option<&str> {
        std::str::from_utf8(self.bytes()?).ok()
    }

    /// Converts the value to JSON. Returns `None` if JSON cannot represent it.
    pub(crate) fn to_json(&self) -> Option<serde_json::Value> {
        Some(match self {
            Self::Nil => json!(null),
            Self::Bool(flag) => json!(flag),
            Self::Int(number) => json!(number),
            Self::Uint(number) => json!(number),
            // Consul stores every number that it parsed from JSON as a float, so convert integral floats back
            // to integers.
            #[expect(
                clippy::cast_possible_truncation,
                reason = "the guard ensures an integral value in range"
            )]
            Self::Float(number) if number.fract() == 0.0 && number.abs() < EXACT_INTEGER_FLOAT_MAX => {
                json!(*number as i64)
            }
            Self::Float(number) => Number::from_f64(*number)?.into(),
            Self::Bytes(_) => json!(self.text()?),
            Self::List(items) => items.iter().map(Self::to_json).collect::<Option<_>>()?,
            Self::Map(entries) => {
                let entry = |(key, value): &(Self, Self)| Some((key.text()?.to_owned(), value.to_json()?));
                serde_json::Value::Object(entries.iter().map(entry).collect::<Option<_>>()?)
            }
            Self::Extension => return None,
        })
    }

    pub(crate) fn from_json(json: &serde_json::Value) -> Self {
        match json {
            serde_json::Value::Null => Self::Nil,
            serde_json::Value::Bool(flag) => Self::Bool(*flag),
            serde_json::Value::Number(number) => match (number.as_u64(), number.as_i64()) {
                (Some(number), _) => Self::Uint(number),
                (_, Some(number)) => Self::Int(number),
                _ => Self::Float(number.as_f64().unwrap_or_default()),
            },
            serde_json::Value::String(text) => Self::from(text.as_str()),
            serde_json::Value::Array(items) => Self::List(items.iter().map(Self::from_json).collect()),
            serde_json::Value::Object(entries) => Self::Map(
                entries
                    .iter()
                    .map(|(name, value)| (Self::from(name.as_str()), Self::from_json(value)))
                    .collect(),
            ),
        }
    }

    /// Appends the encoded value to `out`, using only formats that every Consul version can decode.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Nil | Self::Extension => out.push(0xc0),
            Self::Bool(flag) => out.push(0xc2 + u8::from(*flag)),
            Self::Int(number) if *number < 0 => {
                out.push(0xd3);
                out.extend_from_slice(&number.to_be_bytes());
            }
            Self::Int(number) => Self::Uint(number.unsigned_abs()).encode(out),
            Self::Uint(number) => {
                if let Ok(small @ 0..=0x7f) = u8::try_from(*number) {
                    return out.push(small);
                }
                out.push(0xcf);
                out.extend_from_slice(&number.to_be_bytes());
            }
            Self::Float(number) => {
                out.push(0xcb);
                out.extend_from_slice(&number.to_be_bytes());
            }
            Self::Bytes(bytes) => {
                encode_len(out, bytes.len(), (0xa0, 0x1f), 0xda);
                out.extend_from_slice(bytes);
            }
            Self::List(items) => {
                encode_len(out, items.len(), (0x90, 0x0f), 0xdc);
                for item in items {
                    item.encode(out);
                }
            }
            Self::Map(entries) => {
                encode_len(out, entries.len(), (0x80, 0x0f), 0xde);
                for (key, value) in entries {
                    key.encode(out);
                    value.encode(out);
                }
            }
        }
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::Bytes(text.as_bytes().to_vec())
    }
}

/// Appends a length header. A length of at most `small.1` is combined with the tag `small.0` into one byte.
/// Larger lengths follow the tag `wide` as 16 bits, or the tag `wide + 1` as 32 bits.
fn encode_len(out: &mut Vec<u8>, len: usize, small: (u8, u8), wide: u8) {
    match (u8::try_from(len), u16::try_from(len)) {
        (Ok(len), _) if len <= small.1 => out.push(small.0 | len),
        (_, Ok(len)) => {
            out.push(wide);
            out.extend_from_slice(&len.to_be_bytes());
        }
        _ => {
            out.push(wide + 1);
            // The length always fits in a `u32`, because no stored value is that large.
            out.extend_from_slice(&u32::try_from(len).unwrap_or(u32::MAX).to_be_bytes());
        }
    }
}

fn truncated() -> ArchiveError {
    malformed("unexpected end of data while decoding the snapshot")
}

fn malformed(reason: &str) -> ArchiveError {
    ArchiveError::Content(format!("state.bin is corrupt: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(mut bytes: &[u8]) -> Result<Value, ArchiveError> {
        MsgpackReader::new(&mut bytes).value()
    }

    #[test]
    fn values_of_all_sizes_are_decoded() {
        for (bytes, value) in [
            (&b"\x05"[..], Value::Uint(5)),
            (b"\xcd\x01\x02", Value::Uint(0x0102)),
            (b"\xcf\xff\xff\xff\xff\xff\xff\xff\xff", Value::Uint(u64::MAX)),
            (b"\xff", Value::Int(-1)),
            (b"\xd1\xff\x00", Value::Int(-256)),
            (b"\xa2ab", Value::Bytes(b"ab".to_vec())),
            (b"\xda\x00\x01a", Value::Bytes(b"a".to_vec())),
            (b"\x92\xc0\xc3", Value::List(vec![Value::Nil, Value::Bool(true)])),
            (
                b"\x81\xa1a\x01",
                Value::Map(vec![(Value::Bytes(b"a".to_vec()), Value::Uint(1))]),
            ),
            (b"\xcb\0\0\0\0\0\0\0\0", Value::Float(0.0)),
            (b"\xd5\x01ab", Value::Extension),
        ] {
            assert_eq!(read(bytes).unwrap(), value, "{bytes:x?}");
        }
    }

    #[test]
    fn malformed_input_is_rejected_without_large_allocations() {
        for bytes in [
            &b"\xc6\xff\xff\xff\xff"[..],
            b"\xdb\x00\x10\x00\x00abc",
            b"\xdd\xff\xff\xff\xff\xc0",
            b"\xdf\xff\xff\xff\xff",
            b"\xc1",
            b"",
            &[0x91; 1000],
        ] {
            assert!(read(bytes).is_err(), "{bytes:x?}");
        }
    }

    #[test]
    fn many_small_elements_exceed_the_memory_budget() {
        let bytes = [&b"\xdd\x7f\xff\xff\xff"[..], &vec![0xc0; 2 << 20]].concat();

        let error = read(&bytes).unwrap_err();

        assert!(error.to_string().contains("size limit"), "{error}");
    }
}
