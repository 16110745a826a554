//! Lenient decoding of the JSON objects that Consul clients and configuration files contain.
//!
//! Field names are matched ignoring case and underscores, `null` counts as absent, and durations are Go
//! duration strings or nanoseconds. Unknown fields are errors.

use std::collections::BTreeMap;

use lictor_proto::go_compat::ParseDurationError;
use serde_json::{Map, Value};

/// An error decoding a JSON object. The messages follow Go's `encoding/json`, because clients display them.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    /// The object has a field that the target type does not define.
    #[error("json: unknown field {}", lictor_proto::go_compat::quote(.0.as_bytes()))]
    UnknownField(String),
    /// A field has the wrong JSON type.
    #[error("json: cannot unmarshal {found} into field {field} of type {wanted}")]
    WrongType {
        /// The JSON type that was found.
        found: &'static str,
        /// The name of the field.
        field: String,
        /// The expected type.
        wanted: &'static str,
    },
    /// A string is not a valid duration.
    #[error(transparent)]
    Duration(ParseDurationError),
}

/// A JSON object whose fields are consumed one at a time.
#[derive(Debug)]
pub struct Object {
    /// The remaining fields as `(normalized name, original name, value)`.
    fields: Vec<(String, String, Value)>,
}

impl Object {
    /// Wraps a JSON object. `null` is treated as an empty object.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError::WrongType`] for any other value, with `field` as the field name.
    pub fn new(value: Value, field: &str) -> Result<Self, DecodeError> {
        let map = match value {
            Value::Null => Map::new(),
            Value::Object(map) => map,
            other => return Err(wrong_type(&other, field, "object")),
        };
        Ok(Self {
            fields: map
                .into_iter()
                .map(|(name, value)| (normalize(&name), name, value))
                .collect(),
        })
    }

    /// Removes a field and returns its value, or `None` if it is absent or `null`. If several spellings of
    /// the name are present, the last one wins.
    pub fn take(&mut self, name: &str) -> Option<Value> {
        let mut found = None;
        self.fields.retain_mut(|(normalized, _, value)| {
            let hit = matches_normalized(normalized, name);
            if hit {
                found = Some(value.take());
            }
            !hit
        });
        found.filter(|value| !value.is_null())
    }

    /// Takes a string field. Returns an empty string if it is absent.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError::WrongType`] if the value is not a string.
    pub fn string(&mut self, name: &str) -> Result<String, DecodeError> {
        match self.take(name) {
            None => Ok(String::new()),
            Some(Value::String(text)) => Ok(text),
            Some(other) => Err(wrong_type(&other, name, "string")),
        }
    }

    /// Takes a string field that has several alias names. Returns the first non-empty value.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError::WrongType`] if a value is not a string.
    pub fn first_string(&mut self, names: &[&str]) -> Result<String, DecodeError> {
        let mut first = String::new();
        for name in names {
            let text = self.string(name)?;
            if first.is_empty() {
                first = text;
            }
        }
        Ok(first)
    }

    /// Takes a boolean field. Returns `false` if it is absent.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError::WrongType`] if the value is not a boolean.
    pub fn flag(&mut self, name: &str) -> Result<bool, DecodeError> {
        match self.take(name) {
            None => Ok(false),
            Some(Value::Bool(flag)) => Ok(flag),
            Some(other) => Err(wrong_type(&other, name, "bool")),
        }
    }

    /// Takes an integer field. Returns 0 if it is absent.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError::WrongType`] if the value is not an integer or is out of range for `N`.
    pub fn number<N: TryFrom<i64> + Default>(&mut self, name: &str) -> Result<N, DecodeError> {
        let Some(value) = self.take(name) else {
            return Ok(N::default());
        };
        let number = value.as_i64().and_then(|number| N::try_from(number).ok());
        number.ok_or_else(|| wrong_type(&value, name, "int"))
    }

    /// Takes a duration field, given as a Go duration string or as a number of nanoseconds. Returns
    /// nanoseconds, or 0 if it is absent.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError::Duration`] for an invalid string, or [`DecodeError::WrongType`] if the value is
    /// neither a string nor a number.
    pub fn duration(&mut self, name: &str) -> Result<i64, DecodeError> {
        match self.take(name) {
            None => Ok(0),
            Some(Value::String(text)) if text.is_empty() => Ok(0),
            Some(Value::String(text)) => {
                lictor_proto::go_compat::parse_duration(&text).map_err(DecodeError::Duration)
            }
            #[expect(
                clippy::cast_possible_truncation,
                reason = "fractions of a nanosecond are truncated on purpose"
            )]
            Some(Value::Number(number)) => Ok(number
                .as_i64()
                .unwrap_or_else(|| number.as_f64().unwrap_or_default() as i64)),
            Some(other) => Err(wrong_type(&other, name, "duration")),
        }
    }

    /// Takes a list of strings. Returns `None` if the field is absent.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError::WrongType`] if the value is not a list of strings.
    pub fn strings(&mut self, name: &str) -> Result<Option<Vec<String>>, DecodeError> {
        self.take(name).map(|value| strings(value, name)).transpose()
    }

    /// Takes a map of strings. Returns `None` if the field is absent.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError::WrongType`] if the value is not a map of strings.
    pub fn string_map(&mut self, name: &str) -> Result<Option<BTreeMap<String, String>>, DecodeError> {
        self.map(name, |value, field| match value {
            Value::String(text) => Ok(text),
            Value::Null => Ok(String::new()),
            other => Err(wrong_type(&other, field, "string")),
        })
    }

    /// Takes a map and decodes its values with `decode_value`. Keys are not normalized. Returns `None` if the
    /// field is absent.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError::WrongType`] if the value is not an object, or the first error from
    /// `decode_value`.
    pub fn map<T>(
        &mut self,
        name: &str,
        decode_value: impl Fn(Value, &str) -> Result<T, DecodeError>,
    ) -> Result<Option<BTreeMap<String, T>>, DecodeError> {
        match self.take(name) {
            None => Ok(None),
            Some(Value::Object(map)) => map
                .into_iter()
                .map(|(key, value)| Ok((key, decode_value(value, name)?)))
                .collect::<Result<_, _>>()
                .map(Some),
            Some(other) => Err(wrong_type(&other, name, "map")),
        }
    }

    /// Takes a list of objects, skipping `null` entries. Returns an empty list if the field is absent.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError::WrongType`] if the value is not a list of objects.
    pub fn objects(&mut self, name: &str) -> Result<Vec<Self>, DecodeError> {
        match self.take(name) {
            None => Ok(Vec::new()),
            Some(Value::Array(items)) => items
                .into_iter()
                .filter(|item| !item.is_null())
                .map(|item| Self::new(item, name))
                .collect(),
            Some(other) => Err(wrong_type(&other, name, "list")),
        }
    }

    /// Discards fields that are accepted for compatibility but ignored.
    pub fn skip(&mut self, names: &[&str]) {
        for name in names {
            self.take(name);
        }
    }

    /// Returns `true` if no non-null field remains.
    pub fn is_empty(&self) -> bool {
        self.fields.iter().all(|(_, _, value)| value.is_null())
    }

    /// Checks that every field has been consumed.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError::UnknownField`] for the first remaining field.
    pub fn finish(self) -> Result<(), DecodeError> {
        match self.fields.into_iter().next() {
            None => Ok(()),
            Some((_, original_name, _)) => Err(DecodeError::UnknownField(original_name)),
        }
    }
}

/// Decodes a list of strings. `null` entries become empty strings.
///
/// # Errors
///
/// Returns [`DecodeError::WrongType`] if the value is not a list of strings.
pub fn strings(value: Value, field: &str) -> Result<Vec<String>, DecodeError> {
    let Value::Array(items) = value else {
        return Err(wrong_type(&value, field, "list"));
    };
    items
        .into_iter()
        .map(|item| match item {
            Value::String(text) => Ok(text),
            Value::Null => Ok(String::new()),
            other => Err(wrong_type(&other, field, "string")),
        })
        .collect()
}

fn normalize(name: &str) -> String {
    name.chars()
        .filter(|c| *c != '_')
        .flat_map(char::to_lowercase)
        .collect()
}

/// Returns `true` if `normalized` equals [`normalize`] applied to `name`, without allocating. `name` must be
/// ASCII.
fn matches_normalized(normalized: &str, name: &str) -> bool {
    let wanted = name.bytes().filter(|byte| *byte != b'_');
    normalized
        .bytes()
        .eq(wanted.map(|byte| byte.to_ascii_lowercase()))
}

/// Returns the name that Go's JSON decoder uses for the value's type.
pub fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

fn wrong_type(found: &Value, field: &str, wanted: &'static str) -> DecodeError {
    DecodeError::WrongType {
        found: type_name(found),
        field: field.to_owned(),
        wanted,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn object(value: Value) -> Object {
        Object::new(value, "Thing").unwrap()
    }

    #[test]
    fn field_names_ignore_case_and_underscores() {
        let mut fields = object(json!({"lockdelay": "1s", "Enable_Tag_Override": true, "ID": null}));

        assert_eq!(fields.duration("LockDelay"), Ok(1_000_000_000));
        assert_eq!(fields.flag("EnableTagOverride"), Ok(true));
        assert_eq!(fields.string("ID"), Ok(String::new()));
        assert_eq!(fields.finish(), Ok(()));
    }

    #[test]
    fn unknown_field_is_reported_with_its_original_name() {
        let mut fields = object(json!({"a": 1, "Foo_Bar": 1}));
        fields.skip(&["A"]);

        assert_eq!(
            fields.finish().unwrap_err().to_string(),
            "json: unknown field \"Foo_Bar\""
        );
    }

    #[test]
    fn durations_are_strings_or_nanoseconds() {
        let mut fields = object(json!({"a": 5, "b": 1.9, "c": "", "d": "x"}));

        assert_eq!(fields.duration("a"), Ok(5));
        assert_eq!(fields.duration("b"), Ok(1));
        assert_eq!(fields.duration("c"), Ok(0));
        assert_eq!(
            fields.duration("d").unwrap_err().to_string(),
            "time: invalid duration \"x\""
        );
    }

    #[test]
    fn values_of_wrong_type_are_rejected() {
        let mut fields = object(json!({"a": "x", "b": 1.5, "c": {}, "d": [1], "e": {"k": 1}, "f": -1}));

        assert!(fields.number::<i64>("a").is_err());
        assert!(fields.number::<i64>("b").is_err());
        assert!(fields.string("c").is_err());
        assert!(fields.strings("d").is_err());
        assert!(fields.string_map("e").is_err());
        assert!(fields.number::<u16>("f").is_err());
        assert!(Object::new(json!([]), "Thing").is_err());
        assert!(Object::new(Value::Null, "Thing").is_ok());
    }
}
