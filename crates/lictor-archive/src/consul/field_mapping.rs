//! Bidirectional mapping between Consul's `MessagePack` messages and Lictor's rows. Each message lists its
//! fields once, and that list drives both decoding and encoding.

use std::collections::BTreeMap;

use bytes::Bytes;
use lictor_proto::v1::StringList;
use lictor_proto::{SessionId, Sha256};

use crate::msgpack::Value;

/// Visits the fields of a message, either to decode them into a row or to encode them from a row.
pub(super) enum FieldVisitor<'a> {
    Read(&'a Value),
    Write(Vec<(Value, Value)>),
}

/// A pair of decode and encode functions for a field that Consul represents differently from Lictor.
pub(super) type Codec<T> = (fn(&Value) -> Option<T>, fn(&T) -> Value);

impl FieldVisitor<'_> {
    /// Decodes the field `name` into `slot`, or encodes it from `slot`. Returns `None` if the decoded value
    /// is malformed.
    pub(super) fn field<T: FieldValue>(&mut self, name: &str, slot: &mut T) -> Option<()> {
        self.field_with(name, slot, (T::read, T::write))
    }

    pub(super) fn field_with<T>(&mut self, name: &str, slot: &mut T, codec: Codec<T>) -> Option<()> {
        match self {
            Self::Read(value) => *slot = codec.0(value.field(name))?,
            Self::Write(fields) => fields.push((Value::from(name), codec.1(slot))),
        }
        Some(())
    }

    /// When encoding, appends a `Hash` field with the SHA-256 of the preceding fields. Consul only compares
    /// the hash after a restore and does not recompute it, so the algorithm need not match.
    pub(super) fn add_hash(&mut self) {
        if let Self::Write(fields) = self {
            let mut bytes = Vec::new();
            for (_, value) in &*fields {
                value.encode(&mut bytes);
            }
            let hash = Value::Bytes(Sha256::digest(bytes).to_vec());
            fields.push((Value::from("Hash"), hash));
        }
    }

    /// Decodes or encodes a field for which Consul distinguishes nil from empty. `is_null` records whether it
    /// is nil.
    pub(super) fn nullable<T: FieldValue + Default>(
        &mut self,
        name: &str,
        slot: &mut T,
        is_null: &mut bool,
    ) -> Option<()> {
        let mut value = (!*is_null).then(|| std::mem::take(slot));
        self.field(name, &mut value)?;
        *is_null = value.is_none();
        *slot = value.unwrap_or_default();
        Some(())
    }
}

/// A type that Consul encodes as a map of named fields.
pub(super) trait Message: Clone + Default {
    fn fields(&mut self, fields: &mut FieldVisitor<'_>) -> Option<()>;
}

/// A type that can be the value of a field. Nil decodes to the empty value, or to `None` for an `Option`.
pub(super) trait FieldValue: Sized {
    fn read(value: &Value) -> Option<Self>;
    fn write(&self) -> Value;
}

impl<M: Message> FieldValue for M {
    fn read(value: &Value) -> Option<Self> {
        let Value::Map(_) = value else {
            return None;
        };
        let mut message = Self::default();
        message.fields(&mut FieldVisitor::Read(value))?;
        Some(message)
    }

    fn write(&self) -> Value {
        let mut fields = FieldVisitor::Write(Vec::new());
        // Ignore the result: `fields` can fail only when decoding, and this call encodes.
        let _ = self.clone().fields(&mut fields);
        match fields {
            FieldVisitor::Write(fields) => Value::Map(fields),
            FieldVisitor::Read(_) => Value::Nil,
        }
    }
}

impl FieldValue for String {
    fn read(value: &Value) -> Option<Self> {
        value.text().map(str::to_owned)
    }

    fn write(&self) -> Value {
        Value::from(self.as_str())
    }
}

impl FieldValue for bool {
    fn read(value: &Value) -> Option<Self> {
        match value {
            Value::Nil => Some(false),
            Value::Bool(flag) => Some(*flag),
            _ => None,
        }
    }

    fn write(&self) -> Value {
        Value::Bool(*self)
    }
}

impl FieldValue for u64 {
    fn read(value: &Value) -> Option<Self> {
        value.uint()
    }

    fn write(&self) -> Value {
        Value::Uint(*self)
    }
}

impl FieldValue for i64 {
    fn read(value: &Value) -> Option<Self> {
        value.int()
    }

    fn write(&self) -> Value {
        Value::Int(*self)
    }
}

impl FieldValue for i32 {
    fn read(value: &Value) -> Option<Self> {
        value.int()?.try_into().ok()
    }

    fn write(&self) -> Value {
        Value::Int((*self).into())
    }
}

impl FieldValue for u32 {
    fn read(value: &Value) -> Option<Self> {
        value.uint()?.try_into().ok()
    }

    fn write(&self) -> Value {
        Value::Uint((*self).into())
    }
}

/// A UUID, which Lictor stores as 16 bytes and Consul stores as a string.
impl FieldValue for Bytes {
    fn read(value: &Value) -> Option<Self> {
        let id = SessionId::parse(value.text()?)?;
        Some(Self::copy_from_slice(&id.0))
    }

    fn write(&self) -> Value {
        let id = SessionId::from_slice(self).unwrap_or_default();
        Value::from(id.to_string().as_str())
    }
}

impl<T: FieldValue> FieldValue for Option<T> {
    fn read(value: &Value) -> Option<Self> {
        match value {
            Value::Nil => Some(None),
            value => T::read(value).map(Some),
        }
    }

    fn write(&self) -> Value {
        self.as_ref().map_or(Value::Nil, T::write)
    }
}

impl<T: FieldValue> FieldValue for Vec<T> {
    fn read(value: &Value) -> Option<Self> {
        match value {
            Value::Nil => Some(Self::new()),
            Value::List(items) => items.iter().map(T::read).collect(),
            _ => None,
        }
    }

    fn write(&self) -> Value {
        Value::List(self.iter().map(T::write).collect())
    }
}

impl FieldValue for StringList {
    fn read(value: &Value) -> Option<Self> {
        FieldValue::read(value).map(|items| Self { items })
    }

    fn write(&self) -> Value {
        self.items.write()
    }
}

impl<T: FieldValue> FieldValue for BTreeMap<String, T> {
    fn read(value: &Value) -> Option<Self> {
        match value {
            Value::Nil => Some(Self::new()),
            Value::Map(entries) => {
                let entry = |(name, value): &(Value, Value)| Some((String::read(name)?, T::read(value)?));
                entries.iter().map(entry).collect()
            }
            _ => None,
        }
    }

    fn write(&self) -> Value {
        Value::Map(
            self.iter()
                .map(|(name, value)| (name.write(), value.write()))
                .collect(),
        )
    }
}
